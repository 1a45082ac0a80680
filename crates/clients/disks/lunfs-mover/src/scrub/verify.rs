//! Reads the snapshots of a disk. Each has its parent as its *base*, and takes the readings of
//! all extents that they share from that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::transfer::{RoleKind, TransferStep};
use lunfs_client::failure::is_no_disk;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::received::{first_sums, staged};
use super::store::{Snapshot, Store, is_damage};
use super::sums::{Changed, EXTENT, Sums, UNKNOWN, UNREADABLE, sum_of};
use crate::job::Pace;
use crate::pipeline::{self, PIECE, Piece};
use crate::plan::TEMPORARY;
use crate::reader::{self, Damage, Reader};

/// The file with the [`Position`].
pub(super) const POSITION: &str = "position";
/// The most work that a crash repeats.
const CHECKPOINT: Duration = Duration::from_secs(30);

/// How often the snapshots of a disk are listed.
const LISTINGS_MAX: usize = 4;

/// How far an unfinished scrub has come.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Position {
    pub began_ms: u64,
    /// By the key of a snapshot: the first extent that was not read.
    pub next: BTreeMap<String, u64>,
}

/// An open snapshot with its checksums.
pub(super) struct Base {
    pub reader: Reader,
    pub sums: Sums,
}

impl Base {
    /// `None`: it has no checksums, or is gone.
    pub fn open(store: &Store, snapshot: &Snapshot) -> Result<Option<Base>> {
        let reader = match examine(snapshot) {
            Err(_) if snapshot.is_gone() => None,
            reader => reader?.detached(),
        };
        Ok(reader.zip(store.load(snapshot)?).map(|(reader, sums)| Base { reader, sums }))
    }
}

/// The extents of a snapshot that may differ from a base; without one, those with data.
pub(super) fn changes(reader: &Reader, base: Option<&Base>) -> Result<Changed> {
    let mut changed = Changed::new();
    let size = reader.size();
    let none = Sums::default();
    let sums = base.map_or(&none, |base| &base.sums);
    for change in reader.writes(base.map(|base| &base.reader), 0) {
        sums.note_change(&mut changed, change?, size);
    }
    if base.is_some_and(|base| base.reader.size() > size) {
        // A shrinking may have cut the last extent short.
        sums.note_change(&mut changed, Piece { at: size, len: 0, has_data: false }, size);
    }
    Ok(changed)
}

pub(super) fn is_bad_block(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref().and_then(Errno::from_io_error), Some(Errno::IO))
}

/// Opens a snapshot whose data is only compared.
pub(super) fn examine(snapshot: &Snapshot) -> Result<Reader> {
    Reader::open(&snapshot.disk, &snapshot.version, Damage::Accepted)
}

/// The readings of adjacent extents.
pub(super) fn read(reader: &Reader, extents: &[u64], buffer: &mut [u8]) -> Result<Vec<u64>> {
    let at = extents[0] * EXTENT;
    let len = (reader.size() - at).min(extents.len() as u64 * EXTENT) as usize;
    match reader.read(at, &mut buffer[..len]) {
        Err(error) if is_bad_block(&error) && extents.len() == 1 => Ok(vec![UNREADABLE]),
        Err(error) if is_bad_block(&error) => {
            extents.chunks(1).map(|one| Ok(read(reader, one, buffer)?[0])).collect()
        }
        done => done.map(|()| buffer[..len].chunks(EXTENT as usize).map(sum_of).collect()),
    }
}

/// The reading of one extent.
pub(super) fn reading(reader: &Reader, extent: u64) -> Result<u64> {
    Ok(read(reader, &[extent], &mut vec![0; EXTENT as usize])?[0])
}

/// How much a scrub could verify.
#[derive(Default)]
pub struct Coverage {
    /// The bytes that it has compared with their checksums.
    pub compared: u64,
    /// The bytes that had none.
    pub first_read: u64,
    /// The snapshots that have those.
    pub unverified: BTreeSet<String>,
}

/// One reading of some disks.
pub(super) struct Pass<'a> {
    store: &'a Store,
    pace: &'a Pace,
    /// It reads only these extents, and does not resume.
    only: Option<&'a BTreeSet<u64>>,
    pub position: Position,
    pub coverage: Coverage,
    saved: Instant,
}

impl<'a> Pass<'a> {
    pub fn new(store: &'a Store, pace: &'a Pace, only: Option<&'a BTreeSet<u64>>) -> Result<Self> {
        let stored = store.read(POSITION, u64::MAX)?.filter(|_| only.is_none());
        let fresh = Position { began_ms: lunfs_sys::now_ms(), ..Position::default() };
        let position = stored.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or(fresh);
        Ok(Pass {
            store,
            pace,
            only,
            position,
            coverage: Coverage::default(),
            saved: Instant::now(),
        })
    }

    /// Saves the position. The checksums up to there are saved already.
    pub fn checkpoint(&mut self) -> Result<()> {
        self.saved = Instant::now();
        match self.only {
            Some(_) => Ok(()),
            None => self.store.write(POSITION, &serde_json::to_vec(&self.position)?),
        }
    }

    /// Reads the snapshots of one disk.
    pub fn disk(&mut self, mut all: Vec<Snapshot>) -> Result<()> {
        let Some(disk) = all.first().map(|first| first.disk.clone()) else { return Ok(()) };
        reader::sweep(&disk);
        let (mut base, mut seen) = (None, BTreeSet::new());
        // A backup or a prune may replace the snapshots meanwhile, and their findings must pass on.
        for _ in 0..LISTINGS_MAX {
            all.retain(|snapshot| {
                !snapshot.version.name.starts_with(TEMPORARY) && seen.insert(snapshot.key())
            });
            all = self.in_reading_order(all)?;
            let Some(inode) = all.first().map(|first| first.inode) else { break };
            for snapshot in &all {
                let next = self.parent(snapshot, base.as_ref());
                match next
                    .and_then(|parent| self.snapshot(snapshot, parent.as_ref().or(base.as_ref())))
                {
                    Err(_) if snapshot.is_gone() => {}
                    next => base = next.with_context(|| snapshot.shown())?,
                }
            }
            all = match Snapshot::all(&disk) {
                Err(error) if is_no_disk(&error) => break,
                all => all.with_context(|| disk.shown())?,
            };
            all.retain(|snapshot| snapshot.inode == inode);
        }
        Ok(())
    }

    /// The nearest ancestor with checksums, unless that is the `last` one read, as it is not after
    /// a rollback. A clone that has no checksums yet begins with its nearest original.
    fn parent(&self, snapshot: &Snapshot, last: Option<&Base>) -> Result<Option<Base>> {
        let Snapshot { disk, version, .. } = snapshot;
        let Some(last) = last else {
            let is_new = !self.store.has(snapshot)? && disk.history()?.role.is_none();
            let originals = if is_new { self.store.originals(disk, version)? } else { Vec::new() };
            return originals.first().map_or(Ok(None), |nearest| Base::open(self.store, nearest));
        };
        let parent = self.store.ancestors(disk, disk, version)?.into_iter().next();
        let is_other = |parent: &Snapshot| {
            parent.version != last.reader.version && parent.version.created < version.created
        };
        match parent.filter(is_other).map(|parent| Base::open(self.store, &parent)) {
            Some(Err(why)) if is_damage(&why) => Ok(None),
            opened => opened.unwrap_or(Ok(None)),
        }
    }

    /// New snapshots must follow those with checksums, whatever the clocks of hosts say.
    fn in_reading_order(&self, all: Vec<Snapshot>) -> Result<Vec<Snapshot>> {
        let (mut known, mut new) = (Vec::new(), Vec::new());
        for snapshot in all {
            if self.store.has(&snapshot)? { known.push(snapshot) } else { new.push(snapshot) }
        }
        known.append(&mut new);
        Ok(known)
    }

    /// `None`: not all data of its disk is on the volume, or a copy or move has the disk.
    fn snapshot(&mut self, snapshot: &Snapshot, base: Option<&Base>) -> Result<Option<Base>> {
        if snapshot.disk.history()?.role.is_some_and(|role| role.kind != RoleKind::Replica) {
            return Ok(None);
        }
        let Some(reader) = examine(snapshot)?.detached() else {
            return Ok(None);
        };
        let changed = changes(&reader, base)?;
        let staged = staged(self.store, snapshot);
        let stored = match self.store.load(snapshot) {
            Err(why) if is_damage(&why) => {
                self.pace.warn(Some(format!("{why:#}")));
                return Ok(None);
            }
            stored => stored?,
        };
        let none = Sums::default();
        let base = base.map_or(&none, |base| &base.sums);
        let sums = match &stored {
            Some(stored) => stored.clone(),
            None => first_sums(base.derive(&changed, reader.size()), staged?),
        };
        let mut open = Base { reader, sums };
        let compared = self.compare(snapshot, &mut open, base, &changed);
        if stored.as_ref() != Some(&open.sums) {
            self.store.save(snapshot, &open.sums).inspect_err(|_| {
                self.position.next.remove(&snapshot.key());
            })?;
        }
        compared.map(|()| Some(open))
    }

    fn compare(
        &mut self,
        snapshot: &Snapshot,
        Base { reader, sums }: &mut Base,
        base: &Sums,
        changed: &Changed,
    ) -> Result<()> {
        let (key, range) = (snapshot.key(), 0..reader.size().div_ceil(EXTENT));
        let next = self.position.next.get(&key).copied().unwrap_or(0);
        let all = sums.extents(range.clone()).chain(base.extents(range));
        let mut all: BTreeSet<u64> = all.chain(changed.keys().copied()).collect();
        all.retain(|extent| self.only.is_none_or(|only| only.contains(extent)));
        let mut own = Vec::new();
        for extent in all {
            match base.found(extent) {
                found if found != UNKNOWN && !changed.contains_key(&extent) => {
                    sums.judge(extent, found, base, changed);
                }
                _ if extent >= next || sums.found(extent) == UNKNOWN => own.push(extent),
                _ => {}
            }
        }
        let pace = self.pace;
        pace.begin(TransferStep::Verifying, own.len() as u64 * EXTENT);
        let pieces = own.chunk_by(|a, b| a + 1 == *b && !(b * EXTENT).is_multiple_of(PIECE));
        let admit = |extents: &&[u64]| pace.admit(extents.len() as u64 * EXTENT);
        let work = |extents: &[u64]| {
            let bytes = extents.len() as u64 * EXTENT;
            let found = pipeline::with_buffer(|buffer| read(reader, extents, buffer))?;
            pace.advance(bytes, bytes);
            Ok((extents[0]..).zip(found))
        };
        pipeline::run_paced(pieces.map(Ok), admit, work, |readings| {
            for (extent, found) in readings {
                if sums.known(extent).is_some() {
                    self.coverage.compared += EXTENT;
                } else {
                    self.coverage.first_read += EXTENT;
                    self.coverage.unverified.insert(snapshot.shown());
                }
                sums.judge(extent, found, base, changed);
                self.position.next.insert(key.clone(), next.max(extent + 1));
            }
            if self.saved.elapsed() > CHECKPOINT {
                // First: after a crash in between, a part is read again, and no finding is lost.
                self.store.save(snapshot, sums)?;
                self.checkpoint()?;
            }
            Ok(())
        })
    }
}
