//! Commands as lines of a shell, for tests that are tables.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::process::{Command, Output};

use lunfs_harness::{Fixture, output_of, program, stderr_of};

/// A shell in the fixture's directory, in which `lunfs` is the program.
pub fn shell(fixture: &Fixture, line: &str) -> Command {
    let mut command = Command::new("sh");
    command.arg("-ec").arg(format!("lunfs() {{ \"$0\" \"$@\"; }}\n{line}")).arg(program());
    command.current_dir(&fixture.0);
    command
}

#[track_caller]
pub fn run(fixture: &Fixture, line: &str) -> Output {
    output_of(&mut shell(fixture, line))
}

/// The output of a line that must succeed.
#[track_caller]
pub fn ok(fixture: &Fixture, line: &str) -> String {
    let output = run(fixture, line);
    assert!(output.status.success(), "{line}: {}", stderr_of(&output));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Runs a line that must exit with 1, and say `why`.
#[track_caller]
pub fn refused(fixture: &Fixture, line: &str, why: &str) {
    let output = run(fixture, line);
    let said = stderr_of(&output);
    assert!(
        output.status.code() == Some(1) && said.contains(why),
        "{line}: {}: {said}",
        output.status
    );
}

/// The disks of a directory with their sizes, contents and snapshots.
pub fn state(fixture: &Fixture, dir: &str) -> Vec<String> {
    let describe = |entry: std::io::Result<fs::DirEntry>| {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let disk = lunfs_harness::json(fixture, &["disk", "info", &format!("{dir}/{name}")]);
        let snapshots = disk["snapshots"].as_array().unwrap().iter();
        let snapshots: Vec<_> =
            snapshots.map(|it| format!("{} {}", it["name"], it["size"])).collect();
        let sum = ok(fixture, &format!("cksum < {dir}/{name}"));
        format!("{name}: {sum}, {snapshots:?}, renumbered: {}", disk["serial"] == "new")
    };
    let mut all: Vec<String> = fs::read_dir(fixture.0.join(dir)).unwrap().map(describe).collect();
    all.sort();
    all
}

/// A bind mount at `view`, until it is dropped.
pub struct View<'f>(&'f Fixture);

impl View<'_> {
    pub fn of<'f>(fixture: &'f Fixture, dir: &str) -> View<'f> {
        ok(fixture, &format!("mkdir -p view; mount --bind {dir} view"));
        View(fixture)
    }
}

impl Drop for View<'_> {
    fn drop(&mut self) {
        run(self.0, "umount --lazy --internal-only view");
    }
}
