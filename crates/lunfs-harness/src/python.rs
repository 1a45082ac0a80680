//! Runs Python scripts, for file access that safe Rust cannot express.

use std::process::{Child, Command, Stdio};

use crate::{Fixture, program, wait_until};

/// Starts a script with the path of one file on each host. `None` if Python is missing.
pub fn start(fixture: &Fixture, script: &str, hosts: &[&str]) -> Option<Child> {
    let paths = hosts.iter().map(|host| fixture.0.join(host).join("file"));
    let mut command = Command::new("python3");
    command
        .args(["-c", script])
        .args(paths)
        .env("LUNFS", program())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = command.spawn();
    if child.is_err() {
        eprintln!("skipped: python3 is needed");
    }
    child.ok()
}

/// Runs a script that must succeed. `false` if Python is missing.
pub fn run(fixture: &Fixture, script: &str, hosts: &[&str]) -> bool {
    let Some(mut child) = start(fixture, script, hosts) else { return false };
    wait_until("the script exits", || child.try_wait().expect("a child").is_some());
    let output = child.wait_with_output().expect("it has ended");
    let message = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&message));
    true
}
