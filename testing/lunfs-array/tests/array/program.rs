//! The binary and its control socket.

use std::io::{BufRead, BufReader};
use std::process::{self, Child, Output, Stdio};

use lunfs_array::control::Client;
use lunfs_array::{Fault, Operation, Paths, Rule};

use crate::cdb::*;
use crate::fixture::*;
use crate::initiator::Initiator;

const SERVE: &str = "serve lun --size 1M --portal 0 --portal 0 --control socket --write-cache \
                     --alua --thin-pool 1M --lie unmap_keeps_data";

fn command(directory: &Directory, arguments: &str) -> process::Command {
    let mut command = process::Command::new(env!("CARGO_BIN_EXE_lunfs-array"));
    command.current_dir(directory.path()).args(arguments.split(' '));
    command
}

fn run(directory: &Directory, arguments: &str) -> Output {
    command(directory, arguments).output().unwrap()
}

/// A serving process, which is killed when this is dropped.
struct Program {
    child: Child,
    port: u16,
    control: Client,
}

impl Program {
    fn start(directory: &Directory) -> Self {
        let child = command(directory, SERVE).stdout(Stdio::piped()).spawn().unwrap();
        let control = Client::new(directory.path().join("socket"));
        let mut program = Self { child, port: 0, control };
        let mut line = String::new();
        BufReader::new(program.child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let ready: serde_json::Value = serde_json::from_str(&line).unwrap();
        program.port = ready["ports"][1].as_u64().unwrap() as u16;
        program
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_killed_array_keeps_its_reservation_and_loses_its_cache() {
    let directory = Directory::new();
    let program = Program::start(&directory);
    let mut a = Initiator::ready(program.port, "a");
    for command in [
        register(u64::MAX).aptpl(),
        reserve(7, u64::MAX),
        write_block(0, 7).fua(),
        write_block(1, 7),
    ] {
        assert_eq!(a.send(&command), GOOD);
    }
    drop(program);
    let program = Program::start(&directory);
    let mut a = Initiator::log_in(program.port, "a");
    assert_eq!([a.send(&write_block(2, 7)), a.send(&write_block(2, 7))], [POWER_ON, GOOD]);
    assert_eq!(a.execute(&read(0, 2)).data, [[7; 512], [0; 512]].concat());
    assert_eq!(Initiator::ready(program.port, "b").send(&write_block(0, 8)), CONFLICT);
    assert_eq!(program.control.state().unwrap().registrations[0].key, u64::MAX);
}

#[test]
fn the_client_reaches_every_control_of_the_array() -> std::io::Result<()> {
    let directory = Directory::new();
    let Program { port, control, .. } = &Program::start(&directory);
    let mut a = Initiator::ready(*port, "a");
    let start = control.state()?.next_sequence;
    control.inject(Rule::new(Fault::Hold).portal(2).operation(Operation::Register))?;
    control.cut(Paths::all())?;
    a.start(&reserve_out(REGISTER, 0, 0, 1));
    control.restore(&Paths::all())?;
    assert!(control.wait_for_held(1, PATIENCE)?);
    control.clear_faults()?;
    assert_eq!((control.release_held()?, a.finish(&[]).code), (1, GOOD));
    assert_eq!(control.log_since(start)?[0].fault, Some(Fault::Hold));
    assert_eq!(control.state()?.registrations[0].nexus, control.sessions()?[0]);
    control.forget_reservations()?;
    assert_eq!((control.state()?.registrations, control.state()?.rules), (vec![], vec![]));
    control.disconnect(&Paths::all())?;
    assert_eq!(a.receive(), None);
    control.power_loss()?;
    assert_eq!(Initiator::log_in(*port, "a").send(&test_unit_ready()), POWER_ON);
    Ok(())
}

#[test]
fn every_request_in_the_help_text_is_accepted() {
    let directory = Directory::new();
    let _program = Program::start(&directory);
    let help = String::from_utf8(run(&directory, "--help").stdout).unwrap();
    for request in help.split_once("Examples of REQUEST:").unwrap().1.split_whitespace() {
        assert!(
            run(&directory, &format!("control socket {request}")).status.success(),
            "{request}"
        );
    }
}

#[test]
fn mistakes_on_the_command_line_are_named_and_leave_a_running_array_alone() {
    let directory = Directory::new();
    let program = Program::start(&directory);
    for (arguments, named) in [
        (SERVE, "socket: "),
        ("serve other --control lun", "lun: "),
        ("serve missing", "missing: "),
        ("serve lun --portal", "--portal: needs a value"),
        ("serve lun --size 99999999999G", "--size: too large"),
        ("serve lun --fast", "--fast: unknown option"),
        (r#"control socket {"cut":{"host":"a"}}"#, "unknown field `host`"),
    ] {
        let output = run(&directory, arguments);
        assert!(!output.status.success());
        assert!(String::from_utf8_lossy(&output.stderr).contains(named), "{output:?}");
    }
    assert!(program.control.state().is_ok() && directory.path().join("lun").is_file());
}
