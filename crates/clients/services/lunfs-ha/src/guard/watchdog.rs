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

/// Whether the driver of a device lets it be disarmed; `None` if `sysfs` does not say.
fn can_be_disarmed(sysfs: &Path, name: &str) -> Option<bool> {
    let class = format!("class/watchdog/{}", if name == "watchdog" { "watchdog0" } else { name });
    // This driver bypasses the kernel's watchdog core, and has only the old device.
    let is_ipmi = name == "watchdog" && !sysfs.join(&class).exists();
    let dir = if is_ipmi { "module/ipmi_watchdog/parameters" } else { &class };
    Some(matches!(fs::read_to_string(sysfs.join(dir).join("nowayout")).ok()?.trim(), "0" | "N"))
}

impl Watchdog {
    /// Arms the device, unless it is missing, belongs to another program, or might reset the
    /// machine when the guard is stopped. `is_named`: an administrator vouches for that in doubt.
    pub fn open(path: &Path, is_named: bool) -> Option<Watchdog> {
        let device = path.canonicalize().ok()?;
        if !can_be_disarmed(Path::new("/sys"), device.file_name()?.to_str()?).unwrap_or(is_named) {
            let why = "it is not known to stop when it is closed (nowayout)";
            tracing::warn!(event = "watchdog", "{} is not used: {why}", path.display());
            return None;
        }
        let unused = |error: &std::io::Error| {
            tracing::warn!(event = "watchdog", %error, "{} is not used", path.display());
        };
        let device = File::options().write(true).open(path).inspect_err(unused).ok()?;
        let seconds = lunfs_sys::set_watchdog_timeout(&device, SECONDS).inspect_err(unused);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watchdog_can_be_disarmed_only_if_its_driver_says_so() {
        let sysfs = std::env::temp_dir().join(format!("lunfs-watchdog-{}", std::process::id()));
        let after = |dir: &str, nowayout: Option<&str>| {
            fs::create_dir_all(sysfs.join(dir)).unwrap();
            nowayout.inspect(|text| fs::write(sysfs.join(dir).join("nowayout"), text).unwrap());
            can_be_disarmed(&sysfs, "watchdog")
        };
        let (ipmi, core) = ("module/ipmi_watchdog/parameters", "class/watchdog/watchdog0");
        let found = [(ipmi, None), (ipmi, Some("Y\n")), (ipmi, Some("N\n")), (core, None)];
        let found = found.into_iter().chain([(core, Some("1\n")), (core, Some("0\n"))]);
        let found = Vec::from_iter(found.map(|(dir, nowayout)| after(dir, nowayout)));
        fs::remove_dir_all(&sysfs).unwrap();
        assert_eq!(found, [None, Some(false), Some(true), None, Some(false), Some(true)]);
    }
}
