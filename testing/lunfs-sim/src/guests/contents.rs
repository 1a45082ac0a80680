//! The values that each sector of a guest's disk may have.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;

use lunfs_format::SECTOR;

/// Bytes of an extent.
pub const EXTENT: u64 = 256 << 10;
pub const DISK_SIZE: u64 = 4 * EXTENT;
pub const WHOLE: Range<u64> = 0..DISK_SIZE;
/// The value of a sector of zeroes. Any other is the number of a write.
pub const ZEROES: u64 = 0;
/// Stands for the guest in a change that no guest has made.
pub const NO_GUEST: u64 = 0;

/// The ranges that guests write at random. Each spans two extents.
pub fn windows() -> impl Iterator<Item = Range<u64>> {
    [EXTENT, 3 * EXTENT].into_iter().map(|middle| middle - (24 << 10)..middle + (24 << 10))
}

/// A change of one sector, which may or may not have taken effect until it is acknowledged.
#[derive(Clone, Copy, Debug)]
struct Version {
    value: u64,
    guest: u64,
    acknowledged: Option<u64>,
}

/// A read by a guest.
#[derive(Clone, Copy)]
pub struct Read {
    pub guest: u64,
    /// The tick of its submission.
    pub begun: u64,
}

impl Read {
    /// By a guest that starts after all others have ended.
    pub const LAST: Read = Read { guest: u64::MAX, begun: u64::MAX };
}

pub struct Contents {
    /// By offset: the sector's last durable version and all later ones.
    sectors: RefCell<BTreeMap<u64, Vec<Version>>>,
    /// Its guests run at the same time.
    is_shared: bool,
    /// It may have been cut to this size. What lies beyond the end counts as zeroes.
    pub size_min: Cell<u64>,
}

/// The bytes of a write.
pub fn bytes(value: u64, range: &Range<u64>) -> Vec<u8> {
    let sector = |at: u64| match value {
        ZEROES => vec![0; SECTOR],
        _ => [value, at].map(u64::to_le_bytes).concat().repeat(SECTOR / 16),
    };
    range.clone().step_by(SECTOR).map(sector).collect::<Vec<_>>().concat()
}

fn value_of(sector: &[u8]) -> u64 {
    u64::from_le_bytes(*sector.first_chunk().expect("a whole sector"))
}

impl Contents {
    pub fn new(is_shared: bool) -> Contents {
        let first = Version { value: ZEROES, guest: NO_GUEST, acknowledged: None };
        let sectors = RefCell::new(WHOLE.step_by(SECTOR).map(|at| (at, vec![first])).collect());
        Contents { sectors, is_shared, size_min: Cell::new(DISK_SIZE) }
    }

    fn each(&self, range: &Range<u64>, change: impl FnMut(&mut Vec<Version>)) {
        self.sectors
            .borrow_mut()
            .range_mut(range.clone())
            .map(|(_, versions)| versions)
            .for_each(change);
    }

    /// A guest submits a change. If one in flight overlaps it, `keep_last` follows both.
    pub fn begin(&self, guest: u64, range: &Range<u64>, value: u64) {
        self.each(range, |versions| versions.push(Version { value, guest, acknowledged: None }));
    }

    /// That change is acknowledged.
    pub fn acknowledge(&self, range: &Range<u64>, tick: u64) {
        self.each(range, |all| all.last_mut().expect("it has begun").acknowledged = Some(tick));
    }

    /// That change was refused, and has had no effect.
    pub fn retract(&self, range: &Range<u64>) {
        self.each(range, |versions| versions.truncate(versions.len() - 1));
    }

    /// That change is durable.
    pub fn settle(&self, range: &Range<u64>, tick: u64) {
        self.acknowledge(range, tick);
        self.each(range, |versions| drop(versions.drain(..versions.len() - 1)));
    }

    /// The last `count` changes overlapped, and a flush has followed them. Any may have won.
    pub fn keep_last(&self, range: &Range<u64>, count: usize) {
        self.each(range, |versions| drop(versions.drain(..versions.len() - count)));
    }

    /// The guest has read which of them has won, and that must stay.
    pub fn keep_read(&self, range: &Range<u64>, read: &[u8]) {
        let mut values = read.chunks(SECTOR).map(value_of);
        self.each(range, |versions| {
            let value = values.next();
            let winner = versions.iter().find(|version| Some(version.value) == value);
            *versions = winner.map_or(versions.clone(), |winner| vec![*winner]);
        });
    }

    /// A flush that the guest submitted at `tick` has succeeded.
    pub fn flushed(&self, guest: u64, tick: u64) {
        self.each(&WHOLE, |versions| {
            versions.drain(..last_acknowledged(versions, guest, tick));
        });
    }

    /// Checks a read. A guest sees its own acknowledged changes, whatever earlier guests left, and
    /// nothing of later ones.
    pub fn check(&self, by: Read, range: &Range<u64>, read: &[u8]) -> Result<(), String> {
        let (guest, mut read) = (by.guest, read.to_vec());
        if (self.size_min.get()..range.end).contains(&(range.start + read.len() as u64)) {
            read.resize((range.end - range.start) as usize, 0);
        }
        if read.len() as u64 != range.end - range.start {
            return Err(format!("a guest reads {} bytes of {range:?}", read.len()));
        }
        let sectors = self.sectors.borrow();
        for ((&at, versions), found) in sectors.range(range.clone()).zip(read.chunks(SECTOR)) {
            if versions[0].acknowledged > Some(by.begun) {
                // The versions that the read may have found are forgotten.
                continue;
            }
            let value = value_of(found);
            let allowed = &versions[last_acknowledged(versions, guest, u64::MAX)..];
            let is_allowed =
                allowed.iter().any(|it| it.value == value && (self.is_shared || it.guest <= guest));
            if !is_allowed || found != bytes(value, &(at..at + 1)) {
                return Err(format!(
                    "R23: guest {guest} reads write {value} at {at} instead of {allowed:?}"
                ));
            }
        }
        Ok(())
    }
}

/// The index of the last version that was acknowledged to the guest before `tick`, or 0.
fn last_acknowledged(versions: &[Version], guest: u64, tick: u64) -> usize {
    let is_match = |it: &Version| it.guest == guest && it.acknowledged.is_some_and(|at| at < tick);
    versions.iter().rposition(is_match).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_guest_may_miss_a_write_and_only_until_it_is_flushed() {
        let (contents, sector) = (Contents::new(false), EXTENT..EXTENT + 512);
        let sees = |guest| {
            [ZEROES, 7].map(|value| {
                contents.check(Read { guest, begun: 20 }, &sector, &bytes(value, &sector)).is_ok()
            })
        };
        contents.begin(2, &sector, 7);
        assert_eq!([sees(1), sees(2)], [[true, false], [true, true]]);
        contents.acknowledge(&sector, 10);
        contents.flushed(2, 9);
        assert_eq!([sees(2), sees(3)], [[false, true], [true, true]]);
        contents.flushed(2, 11);
        assert_eq!(sees(3), [false, true]);
        assert!(
            contents.check(Read::LAST, &sector, &bytes(7, &(0..512))).is_err(),
            "of another sector"
        );
    }
}
