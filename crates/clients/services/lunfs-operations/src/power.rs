//! Stops and starts a VM of this machine, through HA if it is under that.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::require;
use lunfs_client::wait::poll;
use lunfs_ha::admin::workloads;
use lunfs_ha::markers;
use lunfs_ha::site::Site;
use lunfs_rules::residence::HaSettings;
use lunfs_rules::{advice, quoted};
use lunfs_vm::{manager_of, proxmox};

fn is_under_ha(name: &str) -> Result<bool> {
    Ok(proxmox::vmid_in(name).is_none() && markers::is_marked(name)?)
}

fn order_ha(words: &[&str]) -> Result<()> {
    let mut command = Command::new("lunfs");
    command.arg("ha").args(words).stdin(Stdio::null()).stdout(Stdio::null());
    let status = command.status().context("cannot run `lunfs ha`")?;
    require!(status.success(), Failed, "{ha} has failed", ha = advice!("lunfs ha {}", words[0]));
    Ok(())
}

/// Makes HA take the definition that this machine has now, whichever it has stored.
pub fn redefine(name: &str) -> Result<()> {
    if is_under_ha(name)? { order_ha(&["add", "--redefine", "--stopped", name]) } else { Ok(()) }
}

/// Puts a domain under HA, which neither starts nor stops it for that.
pub fn put_under_ha(name: &str) -> Result<()> {
    order_ha(&["add", "--stopped", name])
}

/// Puts a stopped VM under HA, with the settings that it has had at another site.
pub(crate) fn restore_ha(name: &str, settings: HaSettings) -> Result<()> {
    if let Some(vmid) = proxmox::vmid_in(name) {
        return proxmox::put_under_ha(vmid);
    }
    let values = [
        format!("--priority={}", settings.priority),
        format!("--attempts={}", settings.attempts),
        format!("--delay={}", settings.delay_ms / 1000),
        format!("--stop-timeout={}", settings.stop_ms / 1000),
    ];
    let mut words = vec!["add", "--stopped"];
    words.extend(values.iter().map(String::as_str));
    if settings.allows_unfenced {
        words.push("--unfenced-devices");
    }
    if settings.allows_local_state {
        words.push("--local-state");
    }
    words.push(name);
    order_ha(&words)
}

/// Starts a VM.
pub fn start(name: &str) -> Result<()> {
    if is_under_ha(name)? { order_ha(&["start", name]) } else { manager_of(name).start(name) }
}

/// The command that does so, for people.
pub fn start_command(name: &str) -> Result<String> {
    if is_under_ha(name)? {
        return Ok(format!("lunfs ha start {}", quoted(name)));
    }
    Ok(manager_of(name).start_command(name))
}

/// Has a guest shut down, and waits for that. It is never killed, which would lose its caches.
pub fn shut_down(name: &str, ha: Option<&Site>, limit: Duration) -> Result<()> {
    let manager = manager_of(name);
    if let Some(site) = ha {
        let has_shut_down = workloads::shut_down(site, name, limit)?;
        require!(has_shut_down, Failed, "its guest has not shut down in time");
        return Ok(());
    }
    manager.shut_down(name, limit)?;
    let has_stopped = || manager.is_off(name).map(|is_off| is_off.then_some(())).transpose();
    poll(limit, has_stopped).context(
        "its guest has not shut down in time. If it does so later, start it again, or repeat the \
         command and then start it at the other site",
    )?
}
