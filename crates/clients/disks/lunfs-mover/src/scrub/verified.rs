//! The reader through which the data of a snapshot leaves its disk.
//!
//! A snapshot without checksums is compared with those of its ancestors, where they share
//! data. It gets the others from this reading.
//!
//! Invariants:
//! - No byte of an extent that differs from its checksum is returned, unless damage is accepted.
//! - An extent gets its first checksum only after what it has inherited was verified.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use anyhow::Result;
use lunfs_client::disk::Disk;
use lunfs_client::failure::refuse;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::locked;

use super::Scrub;
use super::ancestors::{Ancestors, ensure_sound_originals};
use super::received::{first_sums, staged};
use super::store::{Snapshot, Store, is_damage};
use super::sums::{Changed, EXTENT, Sums, UNKNOWN, sum_of};
use super::verify::{changes, is_bad_block};
use crate::pipeline::{self, PIECE, Piece};
use crate::plan::TEMPORARY;
use crate::reader::{Damage, Reader};
use crate::stream::Checksum;

/// The extents that are kept for further reads of their parts, one for each piece in flight.
const RECENT_MAX: usize = 32;

/// The verified bytes of an extent, once a thread has read them.
type Cached = Arc<Mutex<Option<Vec<u8>>>>;

/// An open version with its checksums. [`Verified::conclude`] must follow its reads.
pub struct Verified {
    /// The version.
    pub reader: Arc<Reader>,
    /// The disk whose snapshots have given the checksums.
    origin: Disk,
    /// `None`: it has none, and gets none.
    sums: Option<Mutex<Sums>>,
    /// The snapshot, if it gets its first checksums.
    learner: Option<Snapshot>,
    /// All its data is read, so reading an extent as a whole adds only holes.
    pub(crate) reads_all: bool,
    ancestors: Option<Ancestors>,
    /// The extents, ascending, whose checksums have not passed on from the nearest ancestor.
    inherited: Vec<u64>,
    recent: Mutex<VecDeque<(u64, Cached)>>,
    /// The extents that have failed, and are not reported yet.
    suspects: Mutex<BTreeSet<u64>>,
    /// The known damage that is accepted.
    accepted: Option<String>,
}

impl Verified {
    /// Finds the checksums of a version.
    pub fn open(reader: &Arc<Reader>) -> Result<Verified> {
        let Reader { disk, version, damage, .. } = &**reader;
        let accepts = |why: &anyhow::Error| *damage == Damage::Accepted && is_damage(why);
        let verified = match Verified::with_sums_of(disk, reader) {
            Err(why) if accepts(&why) => Verified::without_sums(reader),
            verified => verified?,
        };
        let admitted = disk.check_data(Operation::ReadSnapshot, Some(&version.name));
        match admitted.and_then(|()| ensure_sound_originals(reader)) {
            Err(why) if accepts(&why) => {
                let accepted = format!("{} is damaged, and was read as it is", disk.shown());
                Ok(Verified { accepted: Some(accepted), ..verified })
            }
            admitted => admitted.map(|()| verified),
        }
    }

    /// For data that is newer than all checksums.
    pub(crate) fn without_sums(reader: &Arc<Reader>) -> Verified {
        Verified {
            reader: Arc::clone(reader),
            origin: reader.disk.clone(),
            sums: None,
            learner: None,
            reads_all: false,
            ancestors: None,
            inherited: Vec::new(),
            recent: Mutex::default(),
            suspects: Mutex::default(),
            accepted: None,
        }
    }

    /// `origin` is the disk of the version, or the one from which that was cloned.
    pub(crate) fn with_sums_of(origin: &Disk, reader: &Arc<Reader>) -> Result<Verified> {
        let mut verified = Verified { origin: origin.clone(), ..Verified::without_sums(reader) };
        // The snapshots of a disk that still needs its source change if that is given up.
        if reader.inode().is_some() {
            // Damaged checksums are a finding, too.
            let report = |why: &anyhow::Error| {
                drop(is_damage(why).then(|| Scrub::investigate(origin, reader, &BTreeSet::new())));
            };
            verified.load().inspect_err(report)?;
        }
        Ok(verified)
    }

    fn load(&mut self) -> Result<()> {
        let Reader { disk, version, .. } = &*self.reader;
        let own = Snapshot::all(disk)?.into_iter().find(|snapshot| snapshot.version == *version);
        let (mut stored, mut derived) = (None, None);
        let mut received = Ok(Vec::new());
        if let Some(store) = Store::open(&disk.mount)? {
            received = own.as_ref().map_or(received, |own| staged(&store, own));
            stored = own.as_ref().map(|own| store.load(own)).transpose()?.flatten();
            let ancestors = Ancestors::of(store, &self.origin, &self.reader)?;
            if stored.is_none() {
                derived = ancestors.derive(&self.reader)?;
            }
            (self.inherited, self.ancestors) = (ancestors.inherited(), Some(ancestors));
        }
        self.learner = own.filter(|_| stored.is_none() && !version.name.starts_with(TEMPORARY));
        if self.learner.is_some() {
            let inherited = match derived {
                Some(inherited) => inherited,
                None => Sums::default().derive(&changes(&self.reader, None)?, version.size),
            };
            derived = Some(first_sums(inherited, received?));
        }
        self.sums = stored.or(derived).map(Mutex::new);
        Ok(())
    }

    /// Fills a buffer.
    pub fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        if self.sums.is_none() {
            return self.reader.read(at, bytes);
        }
        let end = at + bytes.len() as u64;
        let first = at.next_multiple_of(EXTENT).min(end);
        let last = if end == self.reader.size() { end } else { first.max(end - end % EXTENT) };
        let (head, rest) = bytes.split_at_mut((first - at) as usize);
        let (whole, tail) = rest.split_at_mut((last - first) as usize);
        self.read_part(at, head)?;
        self.read_extents(first, whole)?;
        self.read_part(last, tail)
    }

    /// Verifies the parts of a piece that have checksums, before the array copies it.
    pub(crate) fn verify(&self, piece: Piece) -> Result<()> {
        for part in piece.split(PIECE) {
            let mut extents = part.at / EXTENT..part.end().div_ceil(EXTENT);
            extents.clone().try_for_each(|extent| self.verify_ancestors(extent))?;
            if extents.any(|extent| self.expected(extent) != UNKNOWN) {
                pipeline::with_buffer(|buffer| {
                    self.read(part.at, &mut buffer[..part.len as usize])
                })?;
            }
        }
        Ok(())
    }

    fn expected(&self, extent: u64) -> u64 {
        self.sums.as_ref().map_or(UNKNOWN, |sums| locked(sums).expected(extent))
    }

    fn read_extents(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        let extents = at / EXTENT..(at + bytes.len() as u64).div_ceil(EXTENT);
        self.reader.read(at, bytes).inspect_err(|error| {
            locked(&self.suspects).extend(extents.clone().filter(|_| is_bad_block(error)));
        })?;
        for (extent, bytes) in extents.zip(bytes.chunks(EXTENT as usize)) {
            self.verify_ancestors(extent)?;
            match (self.expected(extent), &self.sums) {
                (UNKNOWN, Some(sums)) if self.learner.is_some() => {
                    let sum = sum_of(bytes);
                    locked(sums).reset(extent, sum);
                }
                (UNKNOWN, _) => {}
                (expected, _) => self.require(sum_of(bytes) == expected, extent)?,
            }
        }
        Ok(())
    }

    /// Reads within one extent. A small change costs no reading of the rest just for a checksum.
    fn read_part(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        let (extent, start) = (at / EXTENT, at - at % EXTENT);
        if bytes.is_empty() {
            return Ok(());
        }
        if self.expected(extent) == UNKNOWN && !(self.reads_all && self.learner.is_some()) {
            if self.reads_all || self.inherited.binary_search(&extent).is_ok() {
                self.verify_ancestors(extent)?;
            }
            return self.reader.read(at, bytes);
        }
        let cached = self.cached(extent);
        let mut cached = locked(&cached);
        let whole = match &mut *cached {
            Some(whole) => whole,
            None => {
                let mut whole = vec![0; EXTENT.min(self.reader.size() - start) as usize];
                self.read_extents(start, &mut whole)?;
                cached.insert(whole)
            }
        };
        bytes.copy_from_slice(&whole[(at - start) as usize..][..bytes.len()]);
        Ok(())
    }

    fn cached(&self, extent: u64) -> Cached {
        let mut recent = locked(&self.recent);
        if let Some((_, cached)) = recent.iter().find(|(number, _)| *number == extent) {
            return Arc::clone(cached);
        }
        let new = Cached::default();
        recent.push_front((extent, Arc::clone(&new)));
        recent.truncate(RECENT_MAX);
        new
    }

    fn verify_ancestors(&self, extent: u64) -> Result<()> {
        match self.ancestors.as_ref().zip(self.sums.as_ref()) {
            Some((ancestors, sums)) if self.expected(extent) == UNKNOWN => {
                self.require(ancestors.are_sound(extent, &self.reader, sums)?, extent)
            }
            _ => Ok(()),
        }
    }

    fn require(&self, is_sound: bool, extent: u64) -> Result<()> {
        if is_sound {
            return Ok(());
        }
        locked(&self.suspects).insert(extent);
        match self.reader.damage {
            Damage::Accepted => Ok(()),
            Damage::Refused => refuse!(Corrupt, "{}", self.describe(extent)),
        }
    }

    fn describe(&self, extent: u64) -> String {
        let (shown, at) = (self.origin.shown(), extent * EXTENT);
        format!("{shown} is damaged at {at}: run `lunfs scrub`, then `lunfs backup mend`")
    }

    /// Records the findings of the work with this result, or else the new checksums. Also returns a
    /// warning.
    pub fn conclude<T>(&self, result: Result<T>) -> Result<(T, Option<String>)> {
        let (value, finding) = self.record_findings(result)?;
        let unsaved = || self.save().err().map(|why| format!("it has no checksums: {why:#}"));
        Ok((value, finding.or_else(unsaved).or(self.accepted.clone())))
    }

    /// Also returns the first finding, if damage is accepted.
    pub(super) fn record_findings<T>(&self, result: Result<T>) -> Result<(T, Option<String>)> {
        // Once this snapshot has checksums, nothing keeps the nearest ancestor.
        let rest = self.inherited.iter().filter(|_| self.learner.is_some()).copied().map(Ok);
        let verify_rest = || pipeline::run(rest, |extent| self.verify_ancestors(extent), Ok);
        let result = result.and_then(|value| verify_rest().map(|()| value));
        let mut suspects = std::mem::take(&mut *locked(&self.suspects));
        let Some(first) = suspects.first().copied() else { return Ok((result?, None)) };
        // The investigation gives it checksums too.
        suspects.extend(&self.inherited);
        let investigated = Scrub::investigate(&self.origin, &self.reader, &suspects);
        match (result, investigated.and_then(|()| self.reload())) {
            (Err(error), Err(why)) => Err(error.context(format!("`status` lacks this ({why:#})"))),
            (result, recorded) => {
                recorded.and(result).map(|value| (value, Some(self.describe(first))))
            }
        }
    }

    pub(super) fn save(&self) -> Result<()> {
        let Some((snapshot, sums)) = self.learner.as_ref().zip(self.sums.as_ref()) else {
            return Ok(());
        };
        Store::create(&snapshot.disk.mount)?.add(snapshot, &locked(sums))
    }

    /// Takes the stored checksums, with their findings and what was accepted since.
    fn reload(&self) -> Result<()> {
        let Reader { disk, version, .. } = &*self.reader;
        if let Some(own) = Snapshot::all(disk)?.iter().find(|own| own.version == *version)
            && let Some(stored) = Store::create(&disk.mount)?.load(own)?
            && let Some(sums) = &self.sums
        {
            *locked(sums) = stored;
        }
        Ok(())
    }

    /// What is known of the extents that a copy of `base` gets as a whole, and of the damaged ones.
    /// The rest of any other extent may be sound there, and have been damaged here unnoticed.
    pub(crate) fn checksums_since(&self, base: Option<&Reader>) -> Result<Vec<Checksum>> {
        let Some(sums) = self.sums.as_ref().map(locked) else { return Ok(Vec::new()) };
        let mut changed = Changed::new();
        for change in self.reader.changes(base, 0) {
            sums.note_change(&mut changed, change?, self.reader.size());
        }
        changed.retain(|extent, is_whole| {
            *is_whole || base.is_none() || sums.damaged.contains_key(extent)
        });
        Ok(changed.into_keys().filter_map(|extent| sums.entry(extent)).collect())
    }
}
