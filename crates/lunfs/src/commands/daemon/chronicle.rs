//! The daemon's part of a mount's [`History`]: its slot, its last heartbeats and how it ends.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use anyhow::Result;
use lunfs_core::{StopReason, Volume};
use lunfs_host::daemon::earlier_boot;
use lunfs_host::daemon::history::History;
use lunfs_host::daemon::rejoin::Predecessor;
use lunfs_rules::rejoin::{End, Refusal};
use lunfs_sys::boottime;
use tokio::task::{spawn_blocking, spawn_local};

/// How often a heartbeat is noted for the next boot, and how old it is by then.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the history current while a daemon has a slot, and notes its end when it is dropped.
pub(super) struct Chronicle(Rc<Entries>);

struct Entries {
    point: PathBuf,
    volume: Rc<Volume>,
    mounted_at: Cell<Option<Instant>>,
}

impl Chronicle {
    /// Makes this daemon the predecessor of the next one.
    pub fn begin(point: &Path, volume: &Rc<Volume>, daemon: Predecessor) -> Result<Chronicle> {
        History::update(point, |history| {
            history.counts.attempts += u32::from(history.end == End::Fence);
            history.end = End::Unjudged;
            history.alive_at = boottime().0;
            history.predecessor = Some(daemon.clone());
        })?;
        let interval = Duration::from_millis(volume.superblock().timing.heartbeat_ms.into());
        let volume = Rc::clone(volume);
        let entries = Rc::new(Entries { point: point.into(), volume, mounted_at: Cell::new(None) });
        let current = Rc::downgrade(&entries);
        drop(spawn_local(async move {
            while current.upgrade().is_some_and(|entries| entries.write()) {
                tokio::time::sleep(interval).await;
            }
        }));
        drop(spawn_local(note_for_next_boot(Rc::downgrade(&entries), daemon)));
        Ok(Chronicle(entries))
    }

    /// Notes that the mount is ready.
    pub fn note_mounted(&self) {
        self.0.mounted_at.set(Some(Instant::now()));
        self.0.write();
    }
}

/// Each heartbeat is noted late, since a loss of power may take the newest from a cache.
async fn note_for_next_boot(entries: Weak<Entries>, mut daemon: Predecessor) {
    let state = || entries.upgrade().map(|it| (it.point.clone(), it.volume.confirmed()));
    while let Some((point, confirmed)) = state() {
        tokio::time::sleep(NOTE_INTERVAL).await;
        let Some(confirmed) = confirmed else { continue };
        daemon.confirmed = confirmed;
        let noted = daemon.clone();
        // The disk of this machine may hang, which the heartbeats must not.
        let write = spawn_blocking(move || earlier_boot::note_daemon(&point, &noted));
        if let Ok(Err(error)) = write.await {
            let what = "the next boot may not notice a LUN that has gone back";
            return tracing::warn!(event = "rejoin", %error, "{what}");
        }
    }
}

impl Drop for Chronicle {
    fn drop(&mut self) {
        self.0.write();
    }
}

impl Entries {
    /// Returns whether it has succeeded. The file exists, so only its removal or damage can fail.
    fn write(&self) -> bool {
        let written = History::update(&self.point, |history| self.apply(history));
        if let Err(error) = &written {
            let what = "the next start may not notice a LUN that has gone back";
            tracing::error!(event = "rejoin", error = error.full_message(), "{what}");
        }
        written.is_ok()
    }

    fn apply(&self, history: &mut History) {
        if let Some((daemon, confirmed)) = history.predecessor.as_mut().zip(self.volume.confirmed())
        {
            daemon.confirmed = confirmed;
        }
        if let Some(since) = self.mounted_at.get() {
            history.has_mounted = true;
            history.counts = history.counts.after(since.elapsed());
        }
        history.alive_at = boottime().0;
        history.refusal = self.volume.rejoin_refusal();
        history.end = match self.volume.stopped() {
            Some(StopReason::Unmounted) => End::Clean,
            Some(StopReason::Stopped(_)) => End::Fence,
            // Until it has its lease again.
            None if self.volume.is_lease_expired() => End::Fence,
            None => End::Unjudged,
        };
    }
}

/// Notes why a daemon exits without a mount.
pub(super) fn note_failure(point: &Path, error: &anyhow::Error) -> Result<()> {
    History::update(point, |history| {
        history.note_failure(&format!("{error:#}"));
        let found = error.downcast_ref::<Refusal>().filter(|found| found.is_final(history.counts));
        history.refusal = history.refusal.or(found.copied());
    })?;
    Ok(())
}
