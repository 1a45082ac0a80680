//! The watchdog, which resets the machine if the guard does not run.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

/// The timeout that is asked for. It adds to each hold-off.
const SECONDS: u32 = 10;

/// An armed watchdog. Dropping it leaves it armed.
pub struct Watchdog {
    device: File,
    timeout: Duration,
}

impl Watchdog {
    /// Arms the device, unless it is missing, belongs to another program, or could not be disarmed.
    pub fn open(path: &Path) -> Option<Watchdog> {
        let name = path.file_name()?.to_str()?;
        let name = if name == "watchdog" { "watchdog0" } else { name };
        let is_final = fs::read_to_string(format!("/sys/class/watchdog/{name}/nowayout"));
        if !path.exists() || is_final.is_ok_and(|it| it.trim() == "1") {
            return None;
        }
        let unused = |error: &std::io::Error| {
            tracing::warn!(event = "watchdog", %error, "{} is not used", path.display());
        };
        let device = File::options().write(true).open(path).inspect_err(unused).ok()?;
        let seconds = lunfs_host::set_watchdog_timeout(&device, SECONDS).inspect_err(unused);
        let Ok(seconds) = seconds else {
            Watchdog { device, timeout: Duration::ZERO }.disarm();
            return None;
        };
        tracing::info!(event = "watchdog", seconds, "{} is armed", path.display());
        Some(Watchdog { device, timeout: Duration::from_secs(seconds.into()) })
    }

    /// The time from the last feeding to the reset.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// A failure leads to the reset.
    pub fn feed(&self) {
        drop((&self.device).write_all(b"."));
    }

    /// Stops it.
    pub fn disarm(self) {
        drop((&self.device).write_all(b"V"));
    }
}
