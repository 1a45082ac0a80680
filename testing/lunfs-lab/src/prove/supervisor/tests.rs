//! A supervisor reaps and kills all children of its process, so each test runs its own program
//! again: once as the supervisor, and below that as the scenario.

use std::path::PathBuf;

use lunfs_harness::{LIMIT, Scratch, is_mounted, is_running};
use lunfs_needs::test_needs;

use super::*;

/// Names the test's directory in the supervisor and the scenario.
const TEST_DIR: &str = "LUNFS_SUPERVISOR_TEST_DIR";

/// A finished supervisor.
struct Run {
    code: Option<i32>,
    output: String,
    dir: Scratch,
}

fn run(limit: Duration, scenario: fn(&Path)) -> Run {
    if let Some(dir) = std::env::var_os(TEST_DIR).map(PathBuf::from) {
        if enter().expect("a namespace") {
            scenario(&dir);
            std::process::exit(0);
        }
        std::process::exit(match supervise("test", limit).expect("it starts") {
            TaskResult::Passed => 0,
            TaskResult::Exited(code) => code.into(),
            TaskResult::Failed | TaskResult::CouldNotRun => 1,
        });
    }
    let (dir, thread) = (Scratch::dir("supervisor"), std::thread::current());
    let mut supervisor = Command::new(std::env::current_exe().expect("a program"));
    supervisor.args(["--exact", "--include-ignored", "--nocapture"]).args(thread.name());
    let done = supervisor.env(TEST_DIR, dir.path()).output().expect("it starts");
    let output = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    Run { code: done.status.code(), output, dir }
}

/// Leaves a mount, a loop device over a file in that mount, and a detached grandchild.
fn litter(dir: &Path) {
    let script = "mkdir mnt; mount -t tmpfs tmpfs mnt; truncate -s 1M mnt/image
        setsid sleep 600 >/dev/null 2>&1 & echo $! >pid";
    shell::output(shell::command("sh", ["-ec", script]).current_dir(dir)).expect("a mount");
    let device = std::mem::ManuallyDrop::new(LoopDevice::over(&dir.join("mnt/image")));
    let node = device.as_ref().expect("a loop device").0.replace("/dev", "/sys/block");
    fs::write(dir.join("node"), &node).expect("a file");
    fs::write(dir.join("diskseq"), fs::read(node + "/diskseq").expect("sysfs")).expect("a file");
}

fn hang() {
    wait_within("an earlier event", LIMIT, || Ok(true)).expect("it holds");
    let _ = wait_within("an event that never comes", LIMIT, || Ok(false));
}

impl Run {
    #[track_caller]
    fn assert_ended(&self, code: i32, lines: &[&str]) {
        assert_eq!(self.code, Some(code), "{}", self.output);
        lines.iter().for_each(|line| assert!(self.output.contains(line), "{}", self.output));
    }

    #[track_caller]
    fn assert_clean(&self) {
        let read = |name: &str| fs::read_to_string(self.dir.path().join(name)).expect(name);
        let grandchild = Pid::from_raw(read("pid").trim().parse().expect("a pid")).expect("not 0");
        assert!(!is_running(grandchild));
        assert!(!is_mounted(&self.dir.path().join("mnt")));
        assert_ne!(fs::read_to_string(read("node") + "/diskseq").ok(), Some(read("diskseq")));
    }
}

#[test_needs(loop_device)]
fn a_hung_scenario_is_described_and_leaves_nothing() {
    let run = run(Duration::from_secs(10), |dir| {
        litter(dir);
        hang();
    });
    run.assert_ended(1, &["waiting for: an event that never", "] sleep 600", "within 10 s"]);
    assert!(!run.output.contains("an earlier event"), "{}", run.output);
    run.assert_clean();
}

#[test_needs(loop_device)]
fn a_terminated_supervisor_leaves_nothing() {
    let run = run(LIMIT, |dir| {
        litter(dir);
        let supervisor = rustix::process::getppid().expect("a parent");
        rustix::process::kill_process(supervisor, Signal::TERM).expect("a signal");
        hang();
    });
    run.assert_ended(143, &["FAIL: interrupted by signal 15"]);
    run.assert_clean();
}

#[test_needs(loop_device)]
fn a_scenario_that_panics_leaves_nothing() {
    let run = run(LIMIT, |dir| {
        litter(dir);
        panic!("a bug");
    });
    run.assert_ended(1, &["a bug", "FAIL: the scenario exited with 101"]);
    run.assert_clean();
}

#[test_needs(loop_device)]
fn a_scenario_that_passes_leaves_nothing() {
    let run = run(LIMIT, litter);
    run.assert_ended(0, &[]);
    run.assert_clean();
}

#[test_needs(loop_device)]
fn a_loop_device_that_was_attached_again_is_left_alone() {
    let image = Scratch::image("supervisor", 1 << 20);
    let device = LoopDevice::over(image.path()).expect("a loop device");
    LoopDevice::detach_noted(&format!("{} 0", device.0), LIMIT).expect("nothing to do");
    assert!(Path::new(&device.0.replace("/dev", "/sys/block")).join("loop").exists());
}

#[test]
fn building_does_not_count_towards_the_limit() {
    let run = run(Duration::from_secs(5), |dir| {
        std::os::unix::fs::symlink("/bin/sh", dir.join("cargo")).expect("a link");
        shell::run(&mut shell::command(dir.join("cargo"), ["-c", "sleep 7; :"])).expect("a build");
    });
    run.assert_ended(0, &[]);
}
