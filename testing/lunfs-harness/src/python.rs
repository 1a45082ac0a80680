//! Runs Python scripts, for file access that safe Rust cannot express.

use std::process::{Child, Command, Stdio};

use crate::{Fixture, finish, program};

/// Starts a script with the path of one file on each host.
pub fn start(fixture: &Fixture, script: &str, hosts: &[&str]) -> Child {
    let paths = hosts.iter().map(|host| fixture.0.join(host).join("file"));
    let mut command = Command::new("python3");
    command
        .args(["-c", script])
        .args(paths)
        .env("LUNFS", program())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.spawn().expect("python3 starts")
}

/// Runs a script that must succeed.
pub fn run(fixture: &Fixture, script: &str, hosts: &[&str]) {
    let output = finish(start(fixture, script, hosts));
    let message = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&message));
}
