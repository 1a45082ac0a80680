//! Calls libvirt's client, and knows where libvirt keeps a domain.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// The PID files of running domains.
pub const RUNNING: &str = "/run/libvirt/qemu";
/// The definitions.
pub const DEFINED: &str = "/etc/libvirt/qemu";
/// Limits of a call, as timeout(1) takes them.
const LIMIT: &str = "5m";
const MIGRATION_LIMIT: &str = "6h";

/// The PID file of a domain's QEMU, and the start of an argument that this has.
pub fn qemu_of(name: &str) -> (PathBuf, String) {
    (PathBuf::from(format!("{RUNNING}/{name}.pid")), format!("guest={name},"))
}

/// Runs virsh with `input` on its stdin, and returns its output.
pub fn run(arguments: &[&str], input: &str) -> Result<String> {
    let mut virsh = Command::new("timeout");
    virsh.arg(if arguments[0] == "migrate" { MIGRATION_LIMIT } else { LIMIT });
    virsh.args(["virsh", "--quiet", "--connect", "qemu:///system"]).args(arguments);
    virsh.env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = virsh.spawn().context("cannot run virsh")?;
    // If it does not read, its message says why.
    drop(child.stdin.take().context("stdin is piped")?.write_all(input.as_bytes()));
    let output = child.wait_with_output()?;
    let said = String::from_utf8_lossy(&output.stderr).replace("error: ", "");
    let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(output.status.success(), "virsh {} failed ({}): {said}", arguments[0], output.status);
    String::from_utf8(output.stdout).context("virsh printed no text")
}
