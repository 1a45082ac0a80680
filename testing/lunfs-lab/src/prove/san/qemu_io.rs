//! The workloads that drive QEMU's block layer in a machine, through qemu-io.
//!
//! A whole VM in an emulated machine would be emulated twice. The number of a write determines its
//! place and pattern, so the count of flushed writes says what an image must hold.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::workload::STOP_FILE;

/// The program, here and in the machines.
pub const PROGRAM: &str = "/usr/bin/qemu-io";

const PROMPT: &[u8] = b"qemu-io>";
const WRITE_BYTES: u64 = 16 << 10;
/// A prime, so that the writes reach every place of an image before they return to one.
const STRIDE: u64 = 7919;

/// How often a workload flushes.
#[derive(Clone, Copy)]
pub struct Pace {
    writes_per_flush: u64,
    pause: Duration,
}

impl Pace {
    /// Leaves an emulated CPU time for other work.
    pub const CALM: Pace = Pace { writes_per_flush: 4, pause: Duration::from_millis(100) };
    /// Often enough for a flush log.
    pub const COMMITS: Pace = Pace { writes_per_flush: 1, pause: Duration::ZERO };
}

/// How many writes cover an image of `mb` MiB once.
pub fn places(mb: u64) -> u64 {
    (mb << 20) / WRITE_BYTES
}

/// Writes, flushes, reads back and prints the count, until [`STOP_FILE`] exists.
pub fn write(image: &Path, mb: u64, pace: Pace) -> Result<()> {
    let mut qemu = QemuIo::open(image, &[])?;
    let mut count = 0;
    while !Path::new(STOP_FILE).exists() {
        for _ in 0..pace.writes_per_flush {
            qemu.execute(&format!("write {}", arguments(count, mb)))?;
            count += 1;
        }
        qemu.execute("flush")?;
        println!("{count}");
        qemu.execute(&format!("read {}", arguments(count - 1, mb)))?;
        std::thread::sleep(pace.pause);
    }
    qemu.close()
}

/// Reads the first `count` writes, as far as later ones of them have not replaced them.
pub fn verify(image: &Path, mb: u64, count: u64) -> Result<()> {
    let mut qemu = QemuIo::open(image, &["--read-only", "--force-share"])?;
    qemu.verify(mb, count)?;
    qemu.close()
}

/// The pattern, offset and length of write `number`.
pub fn arguments(number: u64, mb: u64) -> String {
    let offset = number * STRIDE % places(mb) * WRITE_BYTES;
    format!("-q -P {} {offset} {WRITE_BYTES}", 1 + number % 251)
}

/// A running qemu-io.
pub struct QemuIo {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl QemuIo {
    /// Opens a raw image.
    pub fn open(image: &Path, options: &[&str]) -> Result<QemuIo> {
        let mut command = Command::new(PROGRAM);
        command.args(["--format=raw", "--cache=none"]).args(options).arg(image);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().context("stdout is piped")?);
        let mut qemu = QemuIo { child, output };
        qemu.wait_for_prompt()?;
        Ok(qemu)
    }

    /// See [`verify`].
    pub fn verify(&mut self, mb: u64, count: u64) -> Result<()> {
        (count.saturating_sub(places(mb))..count).try_for_each(|number| {
            let read = self.execute(&format!("read {}", arguments(number, mb)));
            read.with_context(|| format!("write {number} of {count}"))
        })
    }

    /// Executes a command that prints nothing on success.
    pub fn execute(&mut self, command: &str) -> Result<()> {
        let input = self.child.stdin.as_mut().context("stdin is piped")?;
        input.write_all(format!("{command}\n").as_bytes())?;
        self.wait_for_prompt().with_context(|| command.to_owned())
    }

    /// Quiet commands print nothing unless they fail.
    fn wait_for_prompt(&mut self) -> Result<()> {
        let mut printed = Vec::new();
        self.output.read_until(b'>', &mut printed)?;
        ensure!(printed.trim_ascii() == PROMPT, "qemu-io: {}", String::from_utf8_lossy(&printed));
        Ok(())
    }

    /// Only the exit code tells of a failed flush.
    fn close(mut self) -> Result<()> {
        let status = self.child.wait()?;
        ensure!(status.success(), "qemu-io ended with {status}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_pass_writes_every_place_once_and_the_next_changes_its_pattern() {
        let word = |number, at| arguments(number, 2).split(' ').nth(at).unwrap().to_owned();
        let offsets: BTreeSet<_> = (0..places(2)).map(|number| word(number, 3)).collect();
        assert_eq!(offsets.len() as u64, places(2));
        assert_eq!(word(5, 3), word(5 + places(2), 3));
        assert_ne!(word(5, 2), word(5 + places(2), 2));
    }
}
