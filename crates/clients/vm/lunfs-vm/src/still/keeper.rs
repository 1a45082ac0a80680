//! The process that begins and ends the pauses of one guest: this program once more.
//!
//! Its input is a socket, on which it gets an [`Order`] and answers. Its outputs are the locks. It
//! ends the pauses when the input ends, and outlives its parent and the cgroup of that.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Shutdown;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::refusal;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::notes::{KEEPER, Note};
use crate::command;
use crate::manager::{Outcome, Pause};
use crate::managers::manager_of;
use crate::records::Lock;

/// A manager may fail the end of a pause while it restarts.
const END_ATTEMPTS: u32 = 12;
const END_DELAY: Duration = Duration::from_secs(2);

/// The work of a keeper.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Order {
    pub name: String,
    /// The pauses that it begins, in this order.
    pub pauses: Vec<Pause>,
    /// Those that an earlier keeper has left, in the order in which they end.
    pub left: Vec<Pause>,
}

/// What the manager has answered for each pause, or its error.
pub(super) type Answers = Vec<(Pause, Result<Outcome, String>)>;

/// A keeper that runs.
pub(super) struct Keeper {
    child: Child,
    socket: BufReader<UnixStream>,
}

fn send(mut socket: &UnixStream, value: &impl Serialize) -> Result<()> {
    Ok(socket.write_all(format!("{}\n", serde_json::to_string(value)?).as_bytes())?)
}

fn receive<T: DeserializeOwned>(socket: &mut BufReader<UnixStream>) -> Result<T> {
    let mut line = String::new();
    socket.read_line(&mut line)?;
    serde_json::from_str(&line).context("the process that holds the guest was killed")
}

/// Takes a process out of this one's cgroup, which a service manager or the guard may kill as a
/// whole. Where that is forbidden, the process still outlasts each signal that it can ignore.
fn move_to_root_cgroup(pid: u32) {
    let mut mounts = lunfs_sys::mounts().unwrap_or_default().into_iter();
    if let Some(root) = mounts.find(|mount| mount.kind == "cgroup2") {
        drop(fs::write(root.point.join("cgroup.procs"), pid.to_string()));
    }
}

impl Keeper {
    /// Starts one. After an error it has begun nothing.
    pub fn start(order: &Order, lock: &Lock) -> Result<Keeper> {
        let (socket, of_keeper) = UnixStream::pair()?;
        let [own, older] = lock.for_child()?;
        // An upgrade may have replaced the file of this program.
        let program = format!("/proc/{}/exe", std::process::id());
        let child = command::new("sh")
            .args(["-c", r#"trap '' HUP INT TERM; exec "$0" "$1""#, &program, KEEPER])
            .process_group(0)
            .stdin(OwnedFd::from(of_keeper))
            .stdout(own)
            .stderr(older)
            .spawn()?;
        move_to_root_cgroup(child.id());
        send(&socket, order)?;
        Ok(Keeper { child, socket: BufReader::new(socket) })
    }

    /// Waits until it has begun the pauses. It begins none without [`Pause::Tasks`].
    pub fn begun(&mut self) -> Result<Answers> {
        receive(&mut self.socket)
    }

    /// Lets the guest go on. A pause with an error may still last.
    pub fn end(mut self) -> Result<Answers> {
        // A keeper that was killed has closed its end.
        drop(self.socket.get_ref().shutdown(Shutdown::Write));
        let answers = receive(&mut self.socket);
        self.child.wait()?;
        answers
    }
}

fn begin(note: &Note) -> Result<Outcome> {
    // Before the pause: a kill in between would leave a guest that nothing names.
    if let Err(why) = note.write() {
        return Ok(Outcome::Refused(format!("cannot note that: {why:#}")));
    }
    manager_of(&note.name).pause(&note.name, note.pause)
}

/// Returns once the guest is known to be out of the pause.
fn end(Note { name, pause, .. }: &Note) -> Result<Outcome> {
    let manager = manager_of(name);
    let mut attempts = 0;
    let mut outcome = Outcome::Done;
    loop {
        let failure = match manager.resume(name, *pause) {
            Ok(Outcome::Done) => return Ok(outcome),
            Ok(_) => {
                outcome = Outcome::Lapsed;
                None
            }
            Err(why) => Some(why),
        };
        if manager.is_held(name, *pause).is_ok_and(|is_held| !is_held) {
            return Ok(Outcome::Lapsed);
        }
        attempts += 1;
        if attempts == END_ATTEMPTS {
            return Err(failure.unwrap_or_else(|| refusal!(Failed, "its agent refuses")));
        }
        std::thread::sleep(END_DELAY);
    }
}

fn keep() -> Result<()> {
    let mut socket =
        BufReader::new(UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?));
    let Order { name, pauses, left } = receive(&mut socket)?;
    let note = |pause| Note { name: name.clone(), pause, keeper: std::process::id() };
    let as_text = |answer: Result<Outcome>| answer.map_err(|why| format!("{why:#}"));
    let mut own = left;
    let mut answers = Answers::new();
    for pause in pauses {
        let answer = as_text(begin(&note(pause)));
        match answer {
            Ok(Outcome::Refused(_)) => note(pause).remove(),
            _ => own.insert(0, pause),
        }
        let is_exposed = pause == Pause::Tasks && answer != Ok(Outcome::Done);
        answers.push((pause, answer));
        if is_exposed {
            break;
        }
    }
    // The pauses end whatever has become of the parent.
    drop(send(socket.get_ref(), &answers));
    drop(socket.read_line(&mut String::new()));
    answers.clear();
    for pause in own {
        let answer = end(&note(pause)).inspect(|_| note(pause).remove());
        answers.push((pause, as_text(answer)));
    }
    send(socket.get_ref(), &answers)
}

/// Does the work of a keeper, if this process is one. Each `main` calls it first.
pub fn keep_if_asked() -> Option<ExitCode> {
    if std::env::args_os().nth(1)? != KEEPER {
        return None;
    }
    Some(if keep().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
