//! Runs the programs of the managers, each within a time limit.

use std::ffi::OsString;
use std::io::Write as _;
use std::process::{self, Command, Stdio};

use anyhow::{Context, Result};
use lunfs_client::failure::require;

/// The usual limit, in the syntax of timeout(1).
pub const LIMIT: &str = "5m";

/// What a program has printed, and how it has ended.
pub struct Output(process::Output);

/// A command that finds the programs of the managers also with the short `PATH` of cron, and gets
/// their messages in English.
pub fn new(program: &str) -> Command {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| OsString::from("/usr/bin:/bin"));
    path.push(":/usr/sbin:/sbin");
    let mut command = Command::new(program);
    command.env("PATH", path).env("LC_ALL", "C");
    command
}

/// Runs a program with `input` on its stdin.
pub fn output(limit: &str, words: &[&str], input: &str) -> Result<Output> {
    let mut command = new("timeout");
    command.arg(limit).args(words);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot run {}", words[0]))?;
    // If it does not read, its message says why.
    drop(child.stdin.take().context("stdin is piped")?.write_all(input.as_bytes()));
    Ok(Output(child.wait_with_output()?))
}

/// Runs a program that must succeed, and returns its output.
pub fn run(words: &[&str]) -> Result<String> {
    run_within(LIMIT, words)
}

/// Like [`run`], with another limit.
pub fn run_within(limit: &str, words: &[&str]) -> Result<String> {
    output(limit, words, "")?.text(&format!("`{}`", words.join(" ")))
}

impl Output {
    /// Its output if it has succeeded. `what` names the command in an error.
    pub fn text(self, what: &str) -> Result<String> {
        let process::Output { status, stdout, stderr } = self.0;
        let said = String::from_utf8_lossy(&stderr).replace("error: ", "");
        let said = Vec::from_iter(said.split_whitespace()).join(" ");
        // That is how timeout(1) reports a missing program.
        let is_missing = status.code() == Some(127) && said.starts_with("timeout: ");
        require!(!is_missing, Failed, "{what} failed, since that program is not installed");
        require!(status.success(), Failed, "{what} failed ({status}): {said}");
        String::from_utf8(stdout).with_context(|| format!("{what} printed no text"))
    }
}
