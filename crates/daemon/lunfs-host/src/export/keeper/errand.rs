//! Changes the loop device of an export, in a short-lived process.
//!
//! Opening or closing the device may wait for the export. A daemon or keeper that was killed in
//! such a wait could not exit, and no successor could answer.

use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use lunfs_sys::loop_device::AttachedLoop;
use lunfs_sys::timeout::with_timeout;
use serde::{Deserialize, Serialize};
use tokio::task;

use super::{Keeper, KeeperCommand};

/// A loop device that is not mounted within this time ends with its last user all the same.
pub const UNMOUNTED_MAX: Duration = Duration::from_secs(120);
/// How long a daemon waits for an errand.
const ERRAND_MAX: Duration = Duration::from_secs(10);

/// A change of a loop device. The program may be of a later version than its caller.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Errand {
    /// It takes the size of its file.
    Grow(AttachedLoop),
    /// It ends with its last user.
    Release(AttachedLoop),
    /// The same, unless it was unmounted meanwhile: `lunfs attach` may have returned it again.
    ReleaseIfMounted(AttachedLoop),
}

impl Errand {
    pub(super) fn command(self, keeper: KeeperCommand) -> io::Result<Command> {
        let mut command = keeper()?;
        command.arg(serde_json::to_string(&self)?).stdin(Stdio::null()).current_dir("/");
        Ok(command)
    }
}

/// Runs the errand that is the argument of a keeper's command.
pub fn run_errand(argument: &str) -> io::Result<()> {
    match serde_json::from_str(argument)? {
        Errand::Grow(device) => device.grow(),
        Errand::ReleaseIfMounted(device) if !device.is_mounted() => Ok(()),
        Errand::Release(device) | Errand::ReleaseIfMounted(device) => device.detach_when_unused(),
    }
}

impl Keeper {
    /// Runs an errand, and waits for it.
    pub async fn send_on(&self, errand: Errand) -> io::Result<()> {
        let keeper = self.command;
        let run = move || Some(errand.command(keeper).and_then(|mut command| command.output()));
        let output = task::spawn_blocking(move || with_timeout(ERRAND_MAX, run)).await?;
        let output = output.ok_or(io::ErrorKind::TimedOut)??;
        match output.status.success() {
            true => Ok(()),
            false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim())),
        }
    }
}
