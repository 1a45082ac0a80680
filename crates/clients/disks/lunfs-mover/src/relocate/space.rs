//! The space of a move: what it takes on its target, and what its snapshots cost its source.
//!
//! While a disk has a snapshot, each write of its guest needs new space, even if the disk is thick.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use lunfs_api::request;
use lunfs_api::transfer::Version;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{is_refused_by, require};
use lunfs_format::{BLOCK, EXTENT_BLOCKS};
use lunfs_rules::disk_state::Condition;

use crate::job::Pace;
use crate::plan::TEMPORARY;
use crate::room::{Room, space_of, with_provisioning};
use crate::{archived, reader, traits};

/// The metadata of an empty layer, and of each entry in a map whose nodes are half full.
const LAYER: u64 = 16 << 10;
const MAP_ENTRY: u64 = 128;
/// The part of the source that always stays available, and its bounds in bytes.
const FLOOR_PARTS: u64 = 200;
const FLOOR_MIN: u64 = 16 << 20;
const FLOOR_MAX: u64 = 4 << 30;
const TICK: Duration = Duration::from_millis(100);
/// The ticks that a move may need to stop, and to free its snapshots.
const RETREAT_TICKS: u64 = 30;

/// What a guest may write before the timer ends an interrupted move.
const UNWATCHED_MAX: u64 = 64 << 30;
/// The ticks for which a signal waits for a retreat.
const INTERRUPTION_TICKS: u32 = 300;

/// A signal is about to end this process.
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);
/// A move may have to free its snapshots before this process ends.
static MAY_RETREAT: AtomicBool = AtomicBool::new(false);

/// For a signal: lets a running move give up, if its guest could otherwise run out of space before
/// the timer does that. Returns when the process may end.
pub fn interrupt() {
    IS_INTERRUPTED.store(true, SeqCst);
    (0..INTERRUPTION_TICKS).take_while(|_| MAY_RETREAT.load(SeqCst)).for_each(|_| sleep(TICK));
}

/// Makes [`interrupt`] wait until it is dropped.
pub(super) struct Retreat;

impl Retreat {
    pub fn possible() -> Retreat {
        MAY_RETREAT.store(true, SeqCst);
        Retreat
    }
}

impl Drop for Retreat {
    fn drop(&mut self) {
        MAY_RETREAT.store(false, SeqCst);
    }
}

/// The space that a move takes on a volume with this unit, unless its guest writes more. It makes
/// no snapshot.
pub fn estimate(disk: &Disk, unit: u64) -> Result<u64> {
    let found = disk.call(request::Disk { path: disk.path(), space: false })?;
    let own = found.allocated + found.kept.unwrap_or(0);
    if archived::archive_of(disk)?.is_some() {
        return Ok(own + LAYER);
    }
    let history = disk.history()?;
    let is_wanted = |version: &&Version| !version.name.starts_with(TEMPORARY);
    let (mut data, mut base, mut count) = (0, None, 0);
    for version in history.versions.iter().filter(is_wanted) {
        data += space_of_version(disk, base, Some(version), unit)?;
        (base, count) = (Some(version), count + 1);
    }
    if history.role.is_none() {
        count += 1;
        data = match space_of_version(disk, base, None, unit) {
            // Only the host of its guest can list its current ranges.
            Err(error) if is_refused_by(&error, Condition::WrittenElsewhere) => {
                (data + found.allocated).max(own + found.shared_max.unwrap_or(0)) + LAYER
            }
            current => data + current?,
        };
    }
    Ok(match found.thick {
        true => with_provisioning(
            data,
            found.size + map_of(found.size, 1),
            count,
            traits::is_allocated(disk)?,
        ),
        false => data,
    })
}

/// The most bytes that the map of a layer takes.
fn map_of(data: u64, runs: u64) -> u64 {
    LAYER + (runs + data / (u64::from(EXTENT_BLOCKS) * BLOCK as u64)) * MAP_ENTRY
}

/// The space of a snapshot, or else of the current state, above a base.
fn space_of_version(
    disk: &Disk,
    base: Option<&Version>,
    version: Option<&Version>,
    unit: u64,
) -> Result<u64> {
    let mut runs = 0;
    let data = space_of(reader::differences(disk, base, version).inspect(|_| runs += 1), unit)?;
    Ok(data + map_of(data, runs))
}

/// The available bytes of a source at the last ticks, oldest first.
struct Samples([u64; 5]);

impl Samples {
    /// The bytes that guests need until a move has retreated. A single large allocation is no rate.
    /// The snapshots of a disk cost no more than its size.
    fn reserve(&self, total: u64, disk_size: u64) -> u64 {
        let [oldest, _, middle, _, newest] = self.0;
        let in_two_ticks = oldest.saturating_sub(middle).min(middle.saturating_sub(newest));
        let floor = (total / FLOOR_PARTS).clamp(FLOOR_MIN, FLOOR_MAX);
        floor + in_two_ticks.saturating_mul(RETREAT_TICKS / 2).min(disk_size)
    }
}

/// Watches the volume of a disk that moves.
pub(super) struct SourceWatch<'a> {
    disk: &'a Disk,
    samples: Option<Samples>,
}

impl<'a> SourceWatch<'a> {
    pub fn new(disk: &'a Disk) -> SourceWatch<'a> {
        SourceWatch { disk, samples: None }
    }

    /// Takes a sample. Returns why the move must give up, if it must. `unwatched`: the bytes that
    /// its guest may write after the last sample.
    fn shortage(&mut self, unwatched: u64) -> Result<Option<String>> {
        let space = self.disk.space()?;
        let (total, available) = (space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize);
        let samples = self.samples.get_or_insert(Samples([available; 5]));
        samples.0.rotate_left(1);
        samples.0[4] = available;
        if available >= samples.reserve(total, u64::MAX / 2) + unwatched {
            return Ok(None);
        }
        let found = self.disk.call(request::Disk { path: self.disk.path(), space: false })?;
        let reserve = samples.reserve(total, found.size) + unwatched.min(found.size);
        let confirmed = self.disk.space_for(reserve)?;
        let available = confirmed.f_bavail * confirmed.f_frsize;
        let why = format!(
            "the volume of {} has {} MiB left, and its guest needs new space for each write during \
             a move: free some, use `lunfs grow`, or stop the VM",
            self.disk.shown(),
            available >> 20
        );
        Ok((available < reserve && found.writer.is_some()).then_some(why))
    }

    /// Fails if a move would have to give up at once.
    pub fn ensure_spare(mut self) -> Result<()> {
        let why = self.shortage(0)?;
        require!(why.is_none(), NoSpace, "{}", why.unwrap_or_default());
        Ok(())
    }

    /// Runs `work`, and stops its pace at a shortage. Returns its result and that shortage.
    pub fn during<T>(mut self, pace: &Pace, work: impl FnOnce() -> T) -> (T, Option<String>) {
        std::thread::scope(|threads| {
            let (running, ended) = channel::<()>();
            let watcher = threads.spawn(move || {
                while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                    let is_last = IS_INTERRUPTED.load(SeqCst);
                    // The work itself notices a source that fails.
                    if let Ok(Some(why)) = self.shortage(if is_last { UNWATCHED_MAX } else { 0 }) {
                        pace.stop(why.clone());
                        return Some(why);
                    }
                    MAY_RETREAT.fetch_and(!is_last, SeqCst);
                }
                None
            });
            let result = work();
            drop(running);
            (result, watcher.join().expect("the watch does not panic"))
        })
    }
}

/// Whether the snapshots of an interrupted move may starve its guest before anything looks again.
pub fn is_source_low(disk: &Disk) -> Result<bool> {
    let writer = disk.call(request::Disk { path: disk.path(), space: false })?.writer;
    Ok(writer.is_some() && Room::of(disk)?.spare(1)? == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_grows_with_a_steady_loss_of_space_but_not_with_one_allocation() {
        for (samples, size, wanted) in [
            ([900; 5], 999, 0),
            ([900, 900, 900, 100, 100], 999, 0),
            ([100, 100, 900, 900, 900], 999, 0),
            ([900, 890, 880, 870, 860], 999, 300),
            ([900, 890, 880, 870, 860], 64, 64),
        ] {
            assert_eq!(Samples(samples).reserve(0, size), FLOOR_MIN + wanted, "{samples:?}");
        }
        assert_eq!(Samples([0; 5]).reserve(u64::MAX, 0), FLOOR_MAX);
    }
}
