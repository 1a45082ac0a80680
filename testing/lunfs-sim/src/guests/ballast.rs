//! Fills the volume under an open flush log, or between the death of its writer and the replay.

use lunfs_core::{Fallocate, FileKind, Kind, Result, Volume};
use lunfs_format::BLOCK;

use super::contents::{DISK_SIZE, EXTENT, Read, WHOLE};
use super::daemon::Export;
use crate::workload::new_file;

/// Larger than the volume of any run with guests.
const BALLAST_SIZE: u64 = 1 << 30;

/// Returns `None` if the operation has failed with this kind.
fn unless<T>(kind: Kind, result: Result<T>) -> Result<Option<T>> {
    result.map(Some).or_else(|e| if e.kind == kind { Ok(None) } else { Err(e) })
}

impl Export {
    /// Precedes the death of this daemon. All hosts then compete with the replay for space.
    pub(super) fn fill_volume_after_death(&self) {
        if self.options.fills_volume {
            self.disk.fillers.borrow_mut().extend(0..self.world.options.hosts);
        }
    }

    /// Runs beside the requests of a connection.
    pub(super) async fn maybe_fill_under_guest(&self, volume: &Volume) {
        if self.options.fills_volume && self.rng.percent(30) {
            self.world.executor.sleep(self.rng.below(40 * self.options.think)).await;
            self.disk.fillers.borrow_mut().insert(self.process.host);
            self.attempt("ballast", self.fill(volume)).await;
        }
    }

    /// Precedes each use of the disk. If it is this host's turn, fills the volume, checks the disk,
    /// and frees the space again.
    pub(super) async fn read_on_full_volume_if_due(&self, volume: &Volume) {
        let Export { world, owner, disk, process, .. } = self;
        if !disk.fillers.borrow().contains(&process.host) {
            return;
        }
        self.attempt("ballast", self.fill(volume)).await;
        let by = Read { begun: world.model.tick(), ..Read::LAST };
        let reading = volume.data.read(disk.id, 0, DISK_SIZE as usize);
        if let Some(read) = self.attempt_read("a read on a full volume", reading).await {
            world.count(|stats| stats.reads_on_full_volume += 1);
            if let Err(what) = disk.contents.check(by, &WHOLE, &read) {
                world.findings.add(*owner, what);
            }
        }
        let name = self.ballast_name();
        let deleting = volume.dirs.delete_disk(volume.root(), name.as_bytes(), false);
        self.attempt("ballast", async { unless(Kind::NotFound, deleting.await) }).await;
        disk.fillers.borrow_mut().remove(&process.host);
    }

    fn ballast_name(&self) -> String {
        format!("ballast {} of {}", self.disk.id.addr, self.process.host)
    }

    /// Ends with `NoSpace`. A predecessor may have left its ballast.
    async fn fill(&self, volume: &Volume) -> Result<()> {
        let name = self.ballast_name();
        let new = new_file(FileKind::File);
        let creating = volume.disks.create_disk(volume.root(), name.as_bytes(), new, BALLAST_SIZE);
        unless(Kind::Exists, creating.await)?;
        let id = volume.dirs.lookup(volume.root(), name.as_bytes()).await?.id;
        unless(Kind::Exists, volume.disks.snapshot(id, b"s").await)?;
        for at in (0..BALLAST_SIZE / 2).step_by(EXTENT as usize) {
            let mode = Fallocate::Allocate { keep_size: true };
            if unless(Kind::NoSpace, volume.data.fallocate(id, at, EXTENT, mode).await)?.is_none() {
                break;
            }
        }
        // Above a snapshot, scattered writes take the blocks that make no whole extent.
        for at in (BALLAST_SIZE / 2..BALLAST_SIZE).step_by(9 * BLOCK) {
            volume.data.write(id, at, vec![0xba; BLOCK]).await?;
        }
        Ok(())
    }
}
