//! The requests with which a guest pursues the aim of its run.

use futures_util::FutureExt as _;
use futures_util::future::{OptionFuture, join, join_all, join4};
use lunfs_core::env::Clock as _;

use super::Connection;
use crate::guests::aims::Aim;
use crate::guests::contents::{EXTENT, ZEROES, windows};
use crate::guests::daemon::Export;
use crate::lun::faults::{MILLISECOND, SECOND};

impl Connection<'_> {
    /// Returns whether it has sent such requests.
    pub(super) async fn maybe_aim(&self) -> bool {
        let export = self.export;
        let is_due = |aim, percent| export.aims_at(aim) && export.rng.percent(percent);
        if is_due(Aim::WriteBeyondEnd, 3) {
            self.write_beyond_end().await;
        } else if is_due(Aim::TrimBesideWrite, 30) {
            self.trim_beside_write().await;
        } else if is_due(Aim::OverlappingWrites, 10) || is_due(Aim::FlushLog, 4) {
            self.overlap_beside_write().await;
        } else if is_due(Aim::LateAnchoredWrite, 20) && self.is_without_locks() {
            self.die_in_write().await;
        } else {
            return false;
        }
        true
    }

    /// Writes the last block of an extent, trims the others and flushes, all at about one time.
    async fn trim_beside_write(&self) {
        let (Export { world, rng, .. }, extent) = (self.export, 2 * EXTENT..3 * EXTENT);
        let Some(_busy) = self.export.occupy(&extent) else { return };
        let block =
            |from_end: u64| extent.end - from_end * 4096..extent.end - (from_end - 1) * 4096;
        let write = async |from_end| self.change(&block(from_end), world.model.tick()).await;
        if rng.percent(50) {
            self.change(&extent, ZEROES).await;
        }
        if rng.percent(70) {
            write(1).await;
        }
        write(2).await;
        if rng.percent(70) {
            self.flush().await;
        }
        let spread = *rng.pick(&[MILLISECOND / 10, MILLISECOND, 10 * MILLISECOND]);
        let pause = || world.executor.sleep(rng.below(spread));
        let others = extent.start..block(1).start;
        let permit = || pause().map(|()| self.has_thread().then(|| self.file.permit_flushes()));
        join4(
            pause().then(|()| write(1)),
            pause().then(|()| self.change(&others, ZEROES)),
            join_all((0..8).map(|_| permit())),
            OptionFuture::from(rng.percent(30).then(|| pause().then(|()| self.flush()))),
        )
        .await;
        let is_direct = self.file.cache.is_clean(world.clock(self.vm.host).now());
        if is_direct || rng.percent(50) {
            self.flush().await;
        }
        if is_direct || rng.percent(10) {
            self.export.die_with_guest(self.vm).await;
        }
    }

    /// The file shrinks under a write, whose daemon dies if it logs that write.
    async fn write_beyond_end(&self) {
        let (export, volume) = (self.export, &self.file.volume);
        let (size, range) = (3 * EXTENT, 3 * EXTENT + (20 << 10)..3 * EXTENT + (24 << 10));
        export.disturb("a cut", export.cut(volume, size)).await;
        if let Some(_busy) = export.occupy(&range) {
            export.die_after_append(self.change(&range, export.world.model.tick())).await;
        }
        export.disturb("a resize", export.cut_and_grow(volume)).await;
    }

    /// Writes a range twice at once while an older write may be in flight.
    async fn overlap_beside_write(&self) {
        let export = self.export;
        let older = async {
            let range = export.draw_range();
            let Some(_busy) = export.occupy(&range) else { return };
            self.change(&range, export.world.model.tick()).await;
        };
        join(older, self.overlap()).await;
    }

    /// Writes a range twice at once, flushes it, and reads which write has won. That must stay,
    /// although the daemon then dies.
    async fn overlap(&self) {
        let Export { world, disk, rng, .. } = self.export;
        let range = self.export.draw_range();
        let Some(_busy) = self.export.occupy(&range) else { return };
        if rng.percent(30) {
            // The two writes then get entries, but change no map.
            self.change(&range, world.model.tick()).await;
            self.export.attempt("a sync", self.file.volume.data.fsync(self.file.id)).await;
        }
        let values = [world.model.tick(), world.model.tick()];
        values.iter().for_each(|value| disk.contents.begin(self.vm.guest, &range, *value));
        let are_written = join_all(values.map(|value| self.submit(&range, value))).await;
        if self.has_thread() {
            self.file.permit_flushes();
        }
        if are_written.contains(&false) || !self.flush().await {
            return;
        }
        disk.contents.keep_last(&range, values.len());
        let Some(read) = self.read(range.clone()).await else { return };
        disk.contents.keep_read(&range, &read);
        world.count(|stats| stats.overlaps_flushed += 1);
        if rng.percent(30) {
            self.export.die().await;
        }
    }

    /// Whether the disk is anchored, and a newer daemon has taken its locks to admit a guest. The
    /// successor of this daemon then needs no takeover for them.
    fn is_without_locks(&self) -> bool {
        let Export { disk, owner, .. } = self.export;
        self.file.is_anchored() && disk.writer.get().is_some_and(|(daemon, _)| daemon > *owner)
    }

    /// The daemon dies with a write of a whole window in flight.
    async fn die_in_write(&self) {
        let Export { world, rng, .. } = self.export;
        let window = rng.pick(&Vec::from_iter(windows())).clone();
        let Some(_busy) = self.export.occupy(&window) else { return };
        let death = async {
            world.executor.sleep(MILLISECOND / 100).await;
            world.count(|stats| stats.deaths_in_anchored_writes += 1);
            // The next daemon needs a tenth of a second for the locks.
            world.lun.drain_max.set(2 * SECOND);
            self.export.die().await;
        };
        join(self.change(&window, world.model.tick()), death).await;
    }
}
