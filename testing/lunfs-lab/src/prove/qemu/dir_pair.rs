//! Runs the same commands in a directory on a mount and in a local one.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use xtask::shell;

/// A command is reported as slow if it exceeds both this and `SLOWER` times its local duration.
const SLOW: Duration = Duration::from_millis(500);
const SLOWER: u32 = 4;

/// The two directories and the results so far.
pub struct DirPair {
    /// On the file system of this machine.
    pub local: PathBuf,
    /// On the mount.
    pub on_mount: PathBuf,
    /// The same directory, through another host.
    pub on_other: PathBuf,
    /// Commands that ran on both sides.
    pub commands: u32,
    /// One description per difference.
    pub differences: Vec<String>,
    /// Time of each command, on the mount and locally.
    pub times: Vec<(String, Duration, Duration)>,
}

/// The result of a command.
struct Outcome {
    code: Option<i32>,
    text: String,
    took: Duration,
}

impl DirPair {
    /// Starts without results.
    pub fn new(local: PathBuf, on_mount: PathBuf, on_other: PathBuf) -> DirPair {
        let (differences, times) = (Vec::new(), Vec::new());
        DirPair { local, on_mount, on_other, commands: 0, differences, times }
    }

    /// Runs a command line in both directories. Single quotes group words.
    pub fn run(&mut self, line: &str) -> Result<()> {
        let (here, there) = (outcome(line, &self.local)?, outcome(line, &self.on_mount)?);
        self.commands += 1;
        if (here.code, &here.text) != (there.code, &there.text) {
            let Outcome { code, text, .. } = &there;
            self.mismatch(format!("`{line}` ended with {code:?} and printed {text:?}"));
            println!("  locally with {:?}: {:?}", here.code, here.text);
        } else if here.code != Some(0) {
            self.mismatch(format!("`{line}` fails on both sides: {}", here.text));
        }
        if there.took > SLOW && there.took > here.took * SLOWER {
            let (there, here) = (there.took.as_millis(), here.took.as_millis());
            println!("slow: {there} ms on the mount, {here} ms locally: {line}");
        }
        self.times.push((line.to_owned(), there.took, here.took));
        Ok(())
    }

    /// Records and prints a difference.
    pub fn mismatch(&mut self, what: String) {
        println!("DIFFERENT: {what}");
        self.differences.push(what);
    }
}

fn outcome(line: &str, dir: &Path) -> Result<Outcome> {
    let words = words(line);
    let (program, arguments) = words.split_first().context("an empty line")?;
    let started = Instant::now();
    let output = shell::command(program, arguments).current_dir(dir).output();
    let output = output.with_context(|| format!("cannot start {program}"))?;
    let took = started.elapsed();
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    let text = text.lines().filter(|line| !is_variable(line));
    Ok(Outcome { code: output.status.code(), text: text.collect::<Vec<_>>().join("\n"), took })
}

/// Timings vary between runs, and allocated sizes between file systems.
fn is_variable(line: &str) -> bool {
    ["ops/sec", "disk size: ", "completed in"].iter().any(|what| line.contains(what))
}

fn words(line: &str) -> Vec<&str> {
    let parts = line.split('\'').enumerate();
    parts
        .flat_map(
            |(index, part)| {
                if index % 2 == 1 { vec![part] } else { part.split_whitespace().collect() }
            },
        )
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_keep_a_word_together() {
        let line = "qemu-io -c 'write 0 4k' -c 'flush' x.raw";
        assert_eq!(words(line), ["qemu-io", "-c", "write 0 4k", "-c", "flush", "x.raw"]);
    }
}
