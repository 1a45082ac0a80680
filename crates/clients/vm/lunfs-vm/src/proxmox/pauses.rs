//! Locks a VM, and holds its guest still.
//!
//! Each command of Proxmox VE takes a `flock` before it changes or moves a configuration, or stops
//! a VM. A long task writes a `lock:` into that and lets the `flock` go, and so does a pause.
//!
//! Invariant: nothing here starts `qm`, which takes seconds, while a guest stands still.

use std::fs::{self, TryLockError};

use anyhow::{Context, Result};
use lunfs_client::failure::require;
use lunfs_client::local_files::read;
use lunfs_client::wait::poll;

use super::config::Config;
use super::{config_path, id_of, new, read_config};
use crate::command;
use crate::manager::{LOCK_TIMEOUT, Outcome, Pause};

const LOCKS: &str = "/run/lock/qemu-server";
/// Proxmox VE removes this lock itself after a reboot.
const LOCK: &str = "lock: backup";
/// Sends a command to the QEMU of a VM, or to its guest's agent. It prints a word or a number, or
/// else JSON, as for the error of an agent.
const MONITOR: &str = "my $answer = PVE::QemuServer::Monitor::mon_cmd(@ARGV); \
                       print ref($answer) ? $answer->{status} // encode_json($answer) : $answer";

fn flock(name: &str) -> Result<Option<fs::File>> {
    let path = format!("{LOCKS}/{name}");
    let open = |()| fs::File::options().append(true).create(true).open(&path);
    let file = fs::create_dir_all(LOCKS).and_then(open);
    let file = file.with_context(|| format!("cannot open {path}"))?;
    let attempt = || match file.try_lock() {
        Err(TryLockError::WouldBlock) => None,
        result => Some(result),
    };
    Ok(poll(LOCK_TIMEOUT, attempt).transpose()?.map(|()| file))
}

/// Keeps the commands of Proxmox VE from a VM until the result is closed.
pub(super) fn lock_config(vmid: u32) -> Result<fs::File> {
    flock(&format!("lock-{vmid}.conf"))?.context("a command of Proxmox VE holds its lock")
}

/// The lock that keeps the other commands of lunfs from a VM, and that of [`lock_config`].
pub(crate) fn lock(name: &str) -> Result<(fs::File, fs::File)> {
    let vmid = id_of(name);
    let own = flock(&format!("lunfs-{vmid}"))?;
    Ok((own.context("another backup, replication or restore holds its lock")?, lock_config(vmid)?))
}

fn monitor(vmid: u32, command: &[&str]) -> Result<String> {
    let vmid = vmid.to_string();
    let perl = ["perl", "-MJSON", "-MPVE::QemuServer::Monitor", "-e", MONITOR, &vmid];
    // Longer than the hour that a freeze may take.
    let printed = command::output("65m", &[&perl, command].concat(), "")?.text(command[0])?;
    Ok(printed.trim().into())
}

pub(super) fn begin(vmid: u32, pause: Pause) -> Result<Outcome> {
    match pause {
        Pause::Tasks => {
            let locked = lock_config(vmid).and_then(|alone| Ok((alone, read_config(vmid)?)));
            let (_alone, text) = match locked {
                Ok(locked) => locked,
                Err(why) => return Ok(Outcome::Refused(format!("{why:#}"))),
            };
            if let Some(lock) = Config(&text).value("lock") {
                return Ok(Outcome::Refused(format!("the VM has the lock `{lock}`")));
            }
            new::replace(&config_path(vmid), &format!("{LOCK}\n{text}"))?;
        }
        Pause::Freeze => {
            // An agent that does not answer would make the freeze wait for an hour.
            match is_held(vmid, pause) {
                Ok(false) => {}
                Ok(true) => return Ok(Outcome::Refused("another program has frozen it".into())),
                Err(why) => return Ok(Outcome::Refused(format!("{why:#}"))),
            }
            let answer = monitor(vmid, &["guest-fsfreeze-freeze", "timeout", "3600"])?;
            if answer.starts_with('{') {
                return Ok(Outcome::Refused(format!("its agent has answered {answer}")));
            }
        }
        Pause::Suspend => drop(monitor(vmid, &["stop"])?),
    }
    Ok(Outcome::Done)
}

pub(super) fn end(vmid: u32, pause: Pause) -> Result<Outcome> {
    match pause {
        Pause::Tasks => {
            let _alone = lock_config(vmid)?;
            if !is_held(vmid, pause)? {
                return Ok(Outcome::Lapsed);
            }
            let text = read_config(vmid)?;
            let mut lines = Vec::from_iter(text.split_inclusive('\n'));
            let first = lines.iter().position(|line| line.trim_end() == LOCK);
            lines.remove(first.context("its lock has an unknown spelling")?);
            new::replace(&config_path(vmid), &lines.concat())?;
        }
        Pause::Freeze => {
            let answer = monitor(vmid, &["guest-fsfreeze-thaw"])?;
            if answer.starts_with('{') || answer == "0" {
                return Ok(Outcome::Lapsed);
            }
        }
        // `qm resume` ignores the lock of a backup.
        Pause::Suspend if !is_held(vmid, pause)? => return Ok(Outcome::Lapsed),
        Pause::Suspend => drop(monitor(vmid, &["cont"])?),
    }
    Ok(Outcome::Done)
}

pub(super) fn is_held(vmid: u32, pause: Pause) -> Result<bool> {
    match pause {
        Pause::Tasks => {
            let text = read(config_path(vmid))?.unwrap_or_default();
            Ok(Config(&text).value("lock") == Some("backup"))
        }
        Pause::Freeze => {
            let answer = monitor(vmid, &["guest-fsfreeze-status"])?;
            require!(
                ["thawed", "frozen"].contains(&&*answer),
                Failed,
                "its agent has answered {answer}"
            );
            Ok(answer != "thawed")
        }
        Pause::Suspend => Ok(monitor(vmid, &["query-status"])? != "running"),
    }
}
