//! Shell commands in a guest, as a client of its agent.
//!
//! Dropping a job kills its command. A program that is to outlive its command must leave the
//! process group and redirect its output.

use std::fs;
use std::io::Write as _;
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use super::agent::{FRAME_MAX, Frame};
use super::{Bed, COMMAND_LIMIT};
use crate::vm::initramfs::Archive;

/// The agent of a machine or of the array's guest.
pub struct Shell<'a> {
    pub(super) bed: &'a Bed,
    pub(super) name: String,
}

/// A command that was started.
pub struct Job {
    what: String,
    connection: TcpStream,
    frames: Receiver<(Frame, Vec<u8>)>,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    code: Option<u8>,
}

/// The result of a command.
pub struct Output {
    /// The exit code, or 128 plus the fatal signal.
    pub code: u8,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

impl Shell<'_> {
    /// Starts `command` in the background.
    pub fn spawn(&self, command: &str) -> Result<Job> {
        self.spawn_with_input(command, &[])
    }

    /// Runs `command`. Exceeding `limit` is an error, an exit code is not.
    pub fn run(&self, command: &str, limit: Duration) -> Result<Output> {
        self.spawn(command)?.wait(limit)
    }

    /// Runs `script` with `set -e` and returns its standard output. It must succeed.
    pub fn check(&self, script: &str) -> Result<String> {
        self.spawn(&format!("set -e; {script}"))?.succeed(COMMAND_LIMIT)
    }

    /// Replaces the guest's file `to` atomically with an executable one that holds `bytes`.
    pub fn write(&self, to: &str, bytes: &[u8]) -> Result<()> {
        let command = format!("cat > '{to}.new' && chmod 755 '{to}.new' && mv '{to}.new' '{to}'");
        self.spawn_with_input(&command, bytes)?.succeed(COMMAND_LIMIT).map(drop)
    }

    /// Copies a file into the guest.
    pub fn copy_in(&self, from: &Path, to: &str) -> Result<()> {
        self.write(to, &fs::read(from).with_context(|| from.display().to_string())?)
    }

    /// Copies a program of this machine, and the libraries that the guest lacks.
    pub fn install(&self, program: &str) -> Result<()> {
        let mut archive = Archive::default();
        archive.program(&program[1..], Path::new(program))?;
        self.unpack(&archive)
    }

    /// Copies those files of `archive` that the guest lacks.
    pub fn unpack(&self, archive: &Archive) -> Result<()> {
        // cpio keeps the files that exist, since those of the archive are not newer.
        let mut unpack = self.spawn_with_input("cd /; cpio -id 2> /dev/null", &archive.bytes())?;
        unpack.succeed(COMMAND_LIMIT).map(drop)
    }

    /// Copies a file out of the guest.
    pub fn copy_out(&self, from: &str, to: &Path) -> Result<()> {
        let mut job = self.spawn(&format!("cat '{from}'"))?;
        job.succeed(COMMAND_LIMIT)?;
        fs::write(to, &job.stdout).with_context(|| to.display().to_string())
    }

    fn spawn_with_input(&self, command: &str, input: &[u8]) -> Result<Job> {
        let what = format!("{}: `{}`", self.name, command.lines().next().unwrap_or_default());
        let port = fs::read_to_string(self.bed.path(&format!("{}.port", self.name)))?.parse()?;
        let mut connection = TcpStream::connect((Ipv4Addr::LOCALHOST, port))
            .with_context(|| format!("{} is off", self.name))?;
        connection.set_nodelay(true)?;
        connection.set_write_timeout(Some(COMMAND_LIMIT))?;
        let mut request = Vec::new();
        Frame::Command.write(&mut request, command.as_bytes())?;
        for part in input.chunks(FRAME_MAX).chain([&[][..]]) {
            Frame::Input.write(&mut request, part)?;
        }
        connection.write_all(&request).with_context(|| what.clone())?;
        let (sender, frames) = channel();
        let mut replies = connection.try_clone()?;
        std::thread::spawn(move || {
            while Frame::read(&mut replies).is_ok_and(|frame| sender.send(frame).is_ok()) {}
        });
        Ok(Job { what, connection, frames, stdout: Vec::new(), stderr: Vec::new(), code: None })
    }
}

impl Job {
    /// Waits for the end of the command.
    pub fn wait(&mut self, limit: Duration) -> Result<Output> {
        self.receive_until(limit, |_| false)?;
        Ok(Output {
            code: self.code.context("the command has ended")?,
            stdout: String::from_utf8_lossy(&self.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&self.stderr).into_owned(),
        })
    }

    /// Waits for the end of the command, which must succeed, and returns its standard output.
    pub fn succeed(&mut self, limit: Duration) -> Result<String> {
        let Output { code, stdout, .. } = self.wait(limit)?;
        ensure!(code == 0, "{} ended with {code}: {}", self.what, self.last_output());
        Ok(stdout)
    }

    /// Waits until the standard output contains `text`.
    pub fn wait_for(&mut self, text: &str, limit: Duration) -> Result<()> {
        let is_printed = |job: &Job| String::from_utf8_lossy(&job.stdout).contains(text);
        self.receive_until(limit, is_printed)?;
        ensure!(is_printed(self), "{} ended before {text:?}: {}", self.what, self.last_output());
        Ok(())
    }

    /// Fails if the command has ended.
    pub fn ensure_running(&mut self) -> Result<()> {
        self.last_line();
        ensure!(self.code.is_none(), "{} has ended: {}", self.what, self.last_output());
        Ok(())
    }

    /// The last complete line of the standard output so far.
    pub fn last_line(&mut self) -> String {
        // The time limit and a lost machine are expected outcomes, and leave `code` unset.
        let _ = self.receive_until(Duration::ZERO, |_| false);
        let line = self.stdout.rsplit(|byte| *byte == b'\n').nth(1);
        String::from_utf8_lossy(line.unwrap_or_default()).into_owned()
    }

    /// Passes the output through until the command ends, and returns its exit code.
    pub fn follow(&mut self, limit: Duration) -> Result<u8> {
        let started = Instant::now();
        loop {
            let has_output = |job: &Job| !job.stdout.is_empty() || !job.stderr.is_empty();
            self.receive_until(limit.saturating_sub(started.elapsed()), has_output)?;
            std::io::stdout().write_all(&std::mem::take(&mut self.stdout))?;
            std::io::stdout().flush()?;
            std::io::stderr().write_all(&std::mem::take(&mut self.stderr))?;
            if let Some(code) = self.code {
                return Ok(code);
            }
        }
    }

    /// Receives until the command has ended or `is_enough` holds.
    fn receive_until(&mut self, limit: Duration, is_enough: impl Fn(&Job) -> bool) -> Result<()> {
        let started = Instant::now();
        while self.code.is_none() && !is_enough(self) {
            match self.frames.recv_timeout(limit.saturating_sub(started.elapsed())) {
                Ok((Frame::Exit, code)) => self.code = code.first().copied(),
                Ok((Frame::Stdout, bytes)) => self.stdout.extend(bytes),
                Ok((_, bytes)) => self.stderr.extend(bytes),
                Err(RecvTimeoutError::Timeout) => {
                    bail!("{} exceeded its time limit: {}", self.what, self.last_output())
                }
                Err(RecvTimeoutError::Disconnected) => {
                    bail!("{} lost its machine: {}", self.what, self.last_output())
                }
            }
        }
        Ok(())
    }

    fn last_output(&self) -> String {
        let tail = |bytes: &[u8]| {
            String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(1000)..]).into_owned()
        };
        (tail(&self.stdout) + &tail(&self.stderr)).trim().to_owned()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let _ = self.connection.shutdown(Shutdown::Both);
    }
}
