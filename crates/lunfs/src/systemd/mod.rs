//! Mounts under systemd. The units are in `packaging/systemd`.
//!
//! ```text
//!  /etc/fstab --> mnt-ds1.mount --> mount.lunfs --> lunfs@mnt-ds1.service --> parent --> daemon
//!      |               ^                |                   ^                    |          |
//!      `-> generator --' order          `--> request -------'             ready -'  watchdog'
//! ```
//!
//! The mount unit has the order against storage and VMs. The service is ordered only before other
//! units, so it can start at any point of the boot, and stops after its mount. If the mount unit
//! fails for lack of its device, that starts the service too, which waits for the device.

pub mod boot;
pub mod generator;
pub mod logins;
pub mod notify;
pub mod request;
pub mod service;
pub mod units;

use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use lunfs_client::failure::require;

/// Whether systemd manages this mount namespace.
pub fn manages_mounts() -> bool {
    Path::new("/run/systemd/system").is_dir() && shares_mounts_with(1)
}

/// The options of `systemd-run` for a helper that outlives the service which starts it. Like the
/// daemon's service, its scope stops after the VMs.
pub fn scope_options(description: &str) -> [&str; 8] {
    let unordered = "--property=DefaultDependencies=no";
    let slice = "--slice=system.slice";
    ["--scope", "--quiet", "--collect", slice, unordered, "--description", description, "--"]
}

/// Whether a process is in this mount namespace.
pub fn shares_mounts_with(pid: u64) -> bool {
    let [theirs, ours] = [&pid.to_string(), "self"]
        .map(|pid| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).ok());
    theirs.is_some() && theirs == ours
}

/// Whether the machine is shutting down.
pub fn is_stopping() -> bool {
    manages_mounts() && query("systemctl", &["is-system-running"]) == "stopping"
}

/// The output of one of systemd's commands, whatever its exit code. They have their own timeouts.
fn query(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    output
        .map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
        .unwrap_or_default()
}

fn property(unit: &str, name: &str) -> String {
    query("systemctl", &["show", "--value", "--property", name, unit])
}

fn systemctl(arguments: &[&str]) -> Result<()> {
    let output = Command::new("systemctl").args(arguments).stdin(Stdio::null()).output();
    let output = output.context("cannot run systemctl")?;
    require!(output.status.success(), Failed, "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// The name of a mount point in units, as `systemd-escape --path` makes it.
fn escape(point: &Path) -> String {
    let parts = point.components().filter(|part| matches!(part, Component::Normal(_)));
    let path = parts.map(|part| part.as_os_str().as_bytes()).collect::<Vec<_>>().join(&b'/');
    let mut name = String::new();
    for byte in path {
        match byte {
            b'/' => name.push('-'),
            b'.' if !name.is_empty() => name.push('.'),
            b':' | b'_' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => name.push(byte.into()),
            _ => write!(name, "\\x{byte:02x}").expect("a string grows"),
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_escaped_as_systemd_does() {
        assert_eq!(escape(Path::new("/mnt//ds1/")), "mnt-ds1");
        assert_eq!(escape(Path::new("/.a/my vm-1/.b_c")), "\\x2ea-my\\x20vm\\x2d1-.b_c");
    }
}
