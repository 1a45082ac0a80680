//! The events of one hook: a directory with a file for each.
//!
//! Invariants:
//! - An event's file is complete and durable when it gets its name.
//! - A file that is locked belongs to a takeover in progress, and is not delivered. The lock ends
//!   with the daemon.
//! - The runner locks the directory.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::PathBuf;

use lunfs_sys::replace::{Outlives, replace};

use super::Notice;

/// Events of one hook. Beyond that the oldest are dropped.
const EVENTS_MAX: usize = 1000;
const SUFFIX: &str = ".json";
/// The file that describes the last failure.
const FAILURE: &str = "failure";

/// The queue in a directory, which need not exist.
#[derive(Clone, Debug)]
pub struct Queue(pub PathBuf);

impl Queue {
    /// The ids of the events, oldest first.
    pub fn ids(&self) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(&self.0) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let mut ids: Vec<String> =
            names.filter_map(|name| Some(name.strip_suffix(SUFFIX)?.to_owned())).collect();
        ids.sort();
        Ok(ids)
    }

    fn path(&self, id: &str) -> PathBuf {
        self.0.join(format!("{id}{SUFFIX}"))
    }

    /// Adds or replaces an event, durably. It is held back until the result is dropped.
    pub fn put(&self, notice: &Notice) -> io::Result<File> {
        self.create()?;
        let line = serde_json::to_string(notice)? + "\n";
        let file = replace(&self.path(&notice.id), line.as_bytes(), Outlives::Boot)?;
        self.drop_excess()?;
        Ok(file)
    }

    fn create(&self) -> io::Result<()> {
        let missing = self.0.ancestors().take_while(|directory| !directory.is_dir()).count();
        self.0.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let mut parents = self.0.ancestors().skip(1).take(missing);
        parents.try_for_each(|parent| File::open(parent)?.sync_all())
    }

    fn drop_excess(&self) -> io::Result<()> {
        for id in self.ids()?.iter().rev().skip(EVENTS_MAX) {
            let queue = self.0.display();
            tracing::error!(event = "hook", id, %queue, "the queue is full; an event is dropped");
            self.remove(id)?;
        }
        Ok(())
    }

    /// Removes an event. If a crash undoes that, the event is repeated.
    pub(super) fn remove(&self, id: &str) -> io::Result<()> {
        match fs::remove_file(self.path(id)) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Waits until no other runner has the queue.
    pub(super) fn lock(&self) -> io::Result<File> {
        let directory = File::open(&self.0)?;
        directory.lock().map(|()| directory)
    }

    /// Opens an event, unless it is held back or gone.
    pub(super) fn open(&self, id: &str) -> io::Result<Option<File>> {
        let file = match File::open(self.path(id)) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => return Ok(None),
            locked => locked?,
        }
        // A process that the hook leaves behind must not inherit the lock.
        file.unlock()?;
        // The daemon may have replaced it just before it let go of it.
        Ok((file.metadata()?.nlink() > 0).then_some(file))
    }

    /// Why the hook failed in its last run, if it did.
    pub fn failure(&self) -> Option<String> {
        fs::read_to_string(self.0.join(FAILURE)).ok()
    }

    /// Only for display, so errors are ignored.
    pub(super) fn set_failure(&self, failure: Option<&str>) {
        let path = self.0.join(FAILURE);
        drop(failure.map_or_else(|| fs::remove_file(&path), |text| fs::write(&path, text)));
    }
}
