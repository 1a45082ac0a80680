//! Starts the guests that their manager could not start at boot, because a volume was missing.
//!
//! Invariants:
//! - Only a guest that needs this volume is started. It cannot have run before the mount, so an
//!   administrator can have stopped it only since then, which its manager still knows.
//! - The manager makes each start, with the locks that prevent a second copy at boot too.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use lunfs_client::failure::refusal;
use lunfs_client::terminal::out::{errln, outln};
use lunfs_sys::timeout::with_timeout;

/// A file may be on another volume, which hangs.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// A volume that was mounted late.
#[derive(Clone)]
pub struct LateVolume {
    /// Its mount point.
    pub point: PathBuf,
    /// The sockets of its exports.
    pub sockets: Vec<PathBuf>,
}

/// Counts failures, so that one guest does not keep the others down.
#[derive(Default)]
pub struct Failures(pub usize);

impl Failures {
    /// Prints an error, or returns the value.
    pub fn note<T>(&mut self, what: &str, result: Result<T>) -> Option<T> {
        self.0 += usize::from(result.is_err());
        result.inspect_err(|error| errln!("cannot start {what}: {error:#}")).ok()
    }
}

impl LateVolume {
    /// Whether a guest needs this volume, and now has all the files that `list` returns.
    pub(crate) fn completes(
        &self,
        guest: &str,
        list: impl FnOnce() -> Result<Vec<PathBuf>> + Send + 'static,
    ) -> Result<bool> {
        let volume = self.clone();
        let look_up = move || Some(list().map(|files| volume.look_up(files)));
        let timed_out = || refusal!(Failed, "the storage of one of its files does not answer");
        let found = with_timeout(LOOKUP_TIMEOUT, look_up).ok_or_else(timed_out)??;
        if let Some(why) = found.missing.as_ref().filter(|_| found.needs_volume) {
            outln!("{guest} stays down: {why}");
        }
        Ok(found.needs_volume && found.missing.is_none())
    }

    fn look_up(&self, files: Vec<PathBuf>) -> Lookup {
        let mut found = Lookup::default();
        for file in files {
            match self.has(&file) {
                Ok(is_here) => found.needs_volume |= is_here,
                Err(error) => {
                    found.needs_volume |= file.starts_with(&self.point);
                    found.missing = Some(format!("{}: {error:#}", file.display()));
                }
            }
        }
        found
    }

    /// Whether an existing file is reached through this volume. In a pool, only its member counts.
    fn has(&self, file: &Path) -> Result<bool> {
        if let Some(located) = lunfs_paths::pool::locate(file)? {
            return Ok(located.point == self.point);
        }
        let real = file.canonicalize()?;
        let is_here = |path: &Path| {
            path.starts_with(&self.point) || self.sockets.iter().any(|socket| socket == path)
        };
        Ok(is_here(file) || is_here(&real))
    }
}

/// The state of the files of a guest.
#[derive(Default)]
struct Lookup {
    needs_volume: bool,
    /// One that cannot be found, with the error.
    missing: Option<String>,
}
