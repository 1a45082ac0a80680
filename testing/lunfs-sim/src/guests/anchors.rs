//! A shared disk that is anchored most of the time. Hosts end their exports, try to remove its
//! anchor, move its blocks, and anchor it again; others grow it (R49).

use lunfs_core::export::BlockFile;
use lunfs_core::{Kind, Progress, Result, Volume};

use super::contents::{DISK_SIZE, EXTENT};
use super::daemon::Export;
use crate::lun::faults::MILLISECOND;
use crate::world::Process;

/// The extents by which it grows at most.
const GROWTH_MAX: u64 = 4;
/// Hosts pause their exports in the same periods of this length, or no anchor could be removed.
const PERIOD: u64 = 3_000 * MILLISECOND;

/// An export that has the map, until it is dropped.
pub(super) struct Anchored<'a>(&'a Export);

impl Drop for Anchored<'_> {
    fn drop(&mut self) {
        let Export { disk, owner, .. } = self.0;
        disk.anchored_by.iter().for_each(|all| all.borrow_mut().retain(|(by, _)| by != owner));
    }
}

/// A size that is no whole number of extents, or a snapshot, has come while it had no anchor.
fn unless_unfit(result: Result<()>) -> Result<()> {
    result.or_else(|e| if e.kind == Kind::Invalid { Ok(()) } else { Err(e) })
}

impl Export {
    pub(super) fn note_anchored(&self, file: &BlockFile) -> Option<Anchored<'_>> {
        let all = self.disk.anchored_by.as_ref().filter(|_| file.is_anchored())?;
        all.borrow_mut().push((self.owner, self.world.model.tick()));
        Some(Anchored(self))
    }

    /// Whether one of these daemons has died with a write in flight that may be to this disk. While
    /// that is anchored, no lock orders the write: it is still a request of its guest, and other
    /// guests must keep away from its range, as on any shared LUN.
    pub(super) fn has_late_writer(&self, is_meant: impl Fn(&Process) -> bool) -> bool {
        let world = &self.world;
        let is_late =
            |daemon| !self.is_serving(Some(daemon)) && is_meant(&world.host_process(daemon));
        self.disk.anchored_by.is_some() && world.lun.writers().into_iter().any(is_late)
    }

    /// Whether the export ends between two connections.
    pub(super) fn ends_export(&self) -> bool {
        self.disk.anchored_by.is_some() && self.world.executor.now() / PERIOD % 4 == 3
    }

    /// Runs between two exports of this daemon.
    pub(super) async fn maybe_toggle_anchor(&self, volume: &Volume) {
        let Some(exports) = self.disk.anchored_by.as_ref() else { return };
        let (disks, id) = (&volume.disks, self.disk.id);
        let toggling = async {
            let before = exports.borrow().clone();
            disks.remove_anchor(id).await?;
            self.confirm_alive().await;
            let may_write =
                |daemon| self.is_serving(Some(daemon)) && !self.world.checkers.has_left(daemon);
            if exports.borrow().iter().any(|export| before.contains(export) && may_write(export.0))
            {
                self.world.findings.add(self.owner, "R49: an anchor is removed under an export");
            }
            self.world.count(|stats| stats.anchors_removed += 1);
            // A write by an old map would then be lost.
            let moving = async {
                disks.snapshot(id, b"s").await?;
                disks.delete_snapshot(id, b"s").await.map(drop)
            };
            let is_race = |kind| matches!(kind, Kind::Exists | Kind::NotFound);
            moving.await.or_else(|e| if is_race(e.kind) { Ok(()) } else { Err(e) })
        };
        if self.ends_export() && !self.is_ending() && self.rng.percent(50) {
            self.attempt("the removal of an anchor", toggling).await;
        }
        while self.ends_export() && !self.is_ending() {
            let anchoring = async { unless_unfit(disks.anchor(id, &Progress::default()).await) };
            self.attempt("anchoring", anchoring).await;
            self.world.executor.sleep(self.rng.below(PERIOD / 4)).await;
        }
    }

    /// Changes the size beyond the ranges that guests write. An anchored disk only grows.
    pub(super) async fn grow_or_shrink(&self, volume: &Volume) -> Result<()> {
        let size = DISK_SIZE + EXTENT * self.rng.below(GROWTH_MAX + 1);
        let resized = volume.disks.resize_disk(self.disk.id, size).await;
        resized.or_else(|e| if e.kind == Kind::Interrupted { Ok(()) } else { Err(e) })
    }
}
