//! Mending what a check found, where nothing has to be guessed: first a plan, then its writes.
//!
//! What is mended is what hosts meet at (superblock, slots, doorbells, locks of journals) and what
//! can be counted anew (groups). Files and directories are not: what is right there nobody can
//! know. And nothing becomes free where that might be a file that its directory has lost.
//!
//! Invariants:
//! - Nobody has the volume mounted: every liveness lock is ours meanwhile, and whoever still ran a slot
//!   whose heartbeat is damaged has stopped by himself, since his lease is over.
//! - Each step is of use alone. A crash between two leaves the rest for the next repair.

use std::fmt;

use lunfs_format::{
    Bitmap, BlockNo, Doorbell, Group, Heartbeat, HeartbeatState, Incarnation, JOURNAL_HEADERS,
    JournalHeader, Lock, LockMode, LockObject, Lvb, RECORD, SlotNo, Version, stored_checksum,
};

use super::claim::Claims;
use super::groups::Journal;
use super::media::Media;
use super::report::Options;
use super::run::check;
use super::slots::Slots;
use super::space::{self, Count};
use super::walk::Walk;
use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::membership::keep_hosts_out;
use crate::types::{Boxed, Identity};

/// More than a slot can have had lives, a group's header versions, or a lock generations since
/// the last one that is known: what is made anew goes on behind them. Each has room for 2^63.
const SKIPPED: u64 = 1 << 32;

/// One thing that can be mended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Repair {
    /// A damaged copy of the superblock is written again from the other one.
    Superblock {
        /// Where the copy lies.
        at: BlockNo,
    },
    /// The damaged lock of a journal is made anew.
    Journal {
        /// Whose, as its header says.
        slot: SlotNo,
        /// Where its group begins.
        at: BlockNo,
    },
    /// The header of a journal is made anew.
    Header {
        /// Where its group begins.
        at: BlockNo,
        /// What it says: where its replay begins, or that it is empty.
        header: JournalHeader,
        /// Its host died, and the next host that mounts replays it.
        has_died: bool,
    },
    /// A damaged heartbeat is made anew, or one that dead hosts claimed in a circle.
    Heartbeat {
        /// Which slot.
        slot: SlotNo,
        /// Its last life, as its journal says; or the one it is free at.
        incarnation: Incarnation,
        /// Its journal.
        journal: Option<BlockNo>,
        /// The journal was used: the next host that mounts replays it. Otherwise the slot is free.
        has_died: bool,
        /// What it had done by then. 0: it was still joining, and may have left a journal without
        /// a header.
        progress: u64,
    },
    /// A damaged doorbell entry is made empty.
    Doorbell {
        /// Whose.
        slot: SlotNo,
        /// Which.
        entry: u32,
    },
    /// The bitmap of a group is made to say what is in use, with header and lock made anew.
    Space {
        /// Which group.
        group: u64,
        /// What it says. `None`: its header or lock is damaged.
        says: Option<Bitmap>,
        /// What it is to say.
        is: Bitmap,
    },
}

impl fmt::Display for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Repair::Superblock { at } => write!(f, "the copy of the superblock in block {at}"),
            Repair::Journal { slot, .. } => write!(f, "the lock of the journal of slot {slot}"),
            Repair::Header { header, has_died, .. } => {
                let what = if *has_died { "all its records are there" } else { "it is empty" };
                write!(f, "the header of the journal of slot {}: {what}", header.slot)
            }
            Repair::Heartbeat { slot, has_died: true, incarnation, .. } => {
                write!(
                    f,
                    "the pulse of slot {slot}: it died in life {incarnation}, the next mount "
                )?;
                f.write_str("recovers it")
            }
            Repair::Heartbeat { slot, .. } => write!(f, "the pulse of slot {slot}: it is free"),
            Repair::Doorbell { slot, entry } => write!(f, "doorbell entry {entry} of slot {slot}"),
            Repair::Space { group, says: Some(says), is } => {
                let (before, after) = (says.count_free(), is.count_free());
                write!(f, "the bitmap of cluster {group}: {after} blocks are free, not {before}")
            }
            Repair::Space { group, says: None, is } => {
                write!(f, "header and lock of cluster {group}: {} blocks are free", is.count_free())
            }
        }
    }
}

// ---- plan ------------------------------------------------------------------------------------

/// The header of a journal that has none, if its slot and its records say what it was.
fn header(journal: &Journal, slots: &Slots) -> Option<Repair> {
    let heartbeat = slots
        .heartbeat(journal.slot)
        .filter(|heartbeat| heartbeat.journal == Some(journal.start))?;
    let is_lost = journal.has_begun && journal.lacks_header;
    let has_died = heartbeat.state != HeartbeatState::Free;
    let header = match has_died {
        true => journal.salvaged_in(heartbeat)?,
        // Its last life has ended, with all that it had written in place.
        false => JournalHeader {
            slot: journal.slot,
            incarnation: Incarnation(heartbeat.incarnation.0.checked_sub(1)?),
            version: Version::default(),
            tail_sequence: 1,
            tail_position: 0,
            previous: 0,
        },
    };
    is_lost.then_some(Repair::Header { at: journal.start, header, has_died })
}

/// What of all that was found can be mended.
pub(super) fn plan(
    media: &Media<'_>,
    slots: &Slots,
    walk: &Walk<'_, '_>,
    is_at_rest: bool,
) -> Vec<Repair> {
    let mut repairs: Vec<Repair> =
        media.damaged_copies.iter().map(|at| Repair::Superblock { at: *at }).collect();
    let lockless = walk.groups.journals.iter().filter(|journal| journal.is_lockless);
    repairs.extend(lockless.map(|found| Repair::Journal { slot: found.slot, at: found.start }));
    repairs.extend(walk.groups.journals.iter().filter_map(|journal| header(journal, slots)));
    // Which journals there are, and so what a slot left, is known only if all groups are.
    if walk.groups.is_complete {
        repairs.extend(slots.damaged().filter_map(|slot| heartbeat(slot, walk)));
    }
    repairs.extend(slots.in_circles().map(|heartbeat| Repair::Heartbeat {
        slot: heartbeat.slot,
        incarnation: heartbeat.incarnation,
        journal: heartbeat.journal,
        has_died: true,
        progress: heartbeat.progress,
    }));
    let bells = slots.damaged_bells();
    repairs.extend(bells.map(|(slot, entry)| Repair::Doorbell { slot, entry }));
    if is_at_rest && walk.groups.is_complete {
        let (is_whole, blocks) = (walk.is_whole(), media.geometry.group_blocks);
        repairs.extend(space::mismatches(walk).filter_map(|found| space(found, is_whole, blocks)));
    }
    repairs
}

/// What the bitmap of a group with so many blocks is to say, unless it does.
fn space(found: Count, is_whole: bool, blocks: u32) -> Option<Repair> {
    let Count { group, says, wanted } = found;
    let is = match &says {
        _ if is_whole => wanted,
        // What nothing refers to may be what the damage hides.
        Some(says) => says.union(&wanted),
        None => {
            let mut all = wanted;
            all.set_run(0, blocks, true);
            all
        }
    };
    (says.as_ref() != Some(&is)).then_some(Repair::Space { group, says, is })
}

/// A group that is to call nothing free that is in use by its bitmap or by what refers to it.
/// `is_old`: its header is an old one, so it is made anew even if it does.
pub(super) fn space_kept(found: Count, is_old: bool, blocks: u32) -> Option<Repair> {
    let (group, says) = (found.group, found.says.clone());
    let as_it_is = |is: Bitmap| Repair::Space { group, says: Some(is.clone()), is };
    space(found, false, blocks).or_else(|| says.filter(|_| is_old).map(as_it_is))
}

/// What a slot was when its heartbeat was damaged, by its journal and the locks that name it. `None`:
/// they contradict each other, or say too little.
fn heartbeat(slot: SlotNo, walk: &Walk<'_, '_>) -> Option<Repair> {
    let holders = walk.locks.values().flatten().filter_map(|lock| lock.holder);
    let locked = holders.filter(|holder| holder.slot == slot).map(|holder| holder.incarnation);
    let last_locked = locked.max().unwrap_or_default();
    let mut journals = walk.groups.journals.iter().filter(|journal| journal.slot == slot);
    let journal = journals.next();
    if journals.next().is_some() {
        return None;
    }
    let at = journal.map(|journal| journal.start);
    match journal.filter(|journal| journal.has_begun) {
        // It would make the locks stale of a host whose journal nobody has replayed.
        None if walk.groups.hide_a_journal() => None,
        None => Some(Repair::Heartbeat {
            slot,
            incarnation: Incarnation(last_locked.0.saturating_add(SKIPPED)),
            journal: at,
            has_died: false,
            progress: 0,
        }),
        Some(journal) => {
            // A later life than the journal's got no further than to take the journal.
            let incarnation = journal.life()?;
            (last_locked <= incarnation).then_some(Repair::Heartbeat {
                slot,
                incarnation,
                journal: at,
                has_died: true,
                // It lived to use its journal: a missing header is damage.
                progress: 1,
            })
        }
    }
}

// ---- apply -----------------------------------------------------------------------------------

/// Mends what can be mended on a volume that nobody has mounted, and returns what was.
///
/// `identity` is who repairs: a slot that is made anew is said to have died on this machine, so
/// that the fence of this machine answers for it. `others_are_gone`: as for [`keep_hosts_out`].
///
/// # Errors
/// `Busy`: somebody has the volume mounted; nothing was changed. Any other: what a check or a
/// write met; what was mended before it stays.
pub fn repair<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<Vec<Repair>>> {
    Box::pin(async move {
        let media = Media::open(&*env.lun, &mut Claims::default()).await?;
        let _alone = keep_hosts_out(env, identity, others_are_gone).await?;
        let repairs = check(&*env.lun, &Options::default()).await?.repairs;
        let work = Work { env, media: &media, identity };
        for repair in &repairs {
            work.apply(repair).await?;
        }
        env.lun.flush().await?;
        Ok(repairs)
    })
}

/// What it takes to mend something.
pub(super) struct Work<'w> {
    pub env: &'w Env,
    pub media: &'w Media<'w>,
    pub identity: &'w Identity,
}

impl Work<'_> {
    pub async fn apply(&self, repair: &Repair) -> Result<()> {
        let (volume, geometry) = (self.media.volume(), &self.media.geometry);
        match repair {
            Repair::Superblock { at } => {
                let copy = self.media.superblock.encode(*at);
                self.write(at.offset(), copy.to_vec()).await
            }
            Repair::Journal { slot, at } => {
                self.write_lock(*at, LockObject::Journal, Lvb::default(), slot.0.into()).await
            }
            Repair::Header { at, header, .. } => {
                // Either alone suffices; each version has its own place.
                for (version, offset) in (1..).zip(JOURNAL_HEADERS.into_iter().rev()) {
                    let version = Version { birth: 0, count: version };
                    let copy = JournalHeader { version, ..*header };
                    let at = at.plus(offset);
                    self.write(at.offset(), copy.encode(volume, at).to_vec()).await?;
                }
                Ok(())
            }
            Repair::Heartbeat { slot, incarnation, journal, has_died, progress } => {
                let mut heartbeat = Heartbeat::free(*slot, *incarnation, self.env.rng.next());
                heartbeat.journal = *journal;
                heartbeat.geometry_epoch = self.media.superblock.geometry_epoch;
                if *has_died {
                    heartbeat.state = HeartbeatState::Dead;
                    heartbeat.timing = self.media.superblock.timing;
                    heartbeat.machine = self.identity.machine_on(volume);
                    heartbeat.boot = self.identity.boot;
                    heartbeat.progress = *progress;
                }
                let record = self.padded(&heartbeat.encode(volume)[..]);
                self.write(geometry.slot_offset(*slot), record).await
            }
            Repair::Doorbell { slot, entry } => {
                let bell = Doorbell::empty(self.env.rng.next()).encode(volume, *slot, *entry);
                let at = geometry.doorbell_offset(*slot, *entry);
                self.write(at, self.padded(&bell[..])).await
            }
            Repair::Space { group, says, is } => self.count_anew(*group, says.as_ref(), is).await,
        }
    }

    async fn count_anew(&self, group: u64, says: Option<&Bitmap>, is: &Bitmap) -> Result<()> {
        let (volume, at) = (self.media.volume(), self.media.geometry.group_start(group));
        let pair = self.media.pair(at).await?;
        let header = Group::decode(&pair.body, volume, at.plus(1)).ok();
        if says.is_some() && says != header.as_ref().map(|header| &header.bitmap) {
            let why = format!("cluster {group} changed while the volume was repaired");
            return Err(Error::new(Kind::Busy, why));
        }
        // A bitmap that is wrong is one of the past, as a rule. Versions that went on from there
        // would be given twice: a new file would be younger than what a deleted one left in its
        // place, and a replay would take that for the newer one.
        let seen = header.map_or(0, |header| header.version.count);
        let stamped = pair.lock.map_or(0, |lock| lock.lvb.version.count);
        let header = Group {
            version: behind(seen.max(stamped), at)?,
            owner: at,
            bitmap: is.clone(),
            ..Group::new(group, self.media.geometry.group_blocks)
        };
        let body = header.encode(volume, at.plus(1));
        // A crash that tears it leaves a header that the next repair makes anew.
        self.write(at.plus(1).offset(), body.to_vec()).await?;
        // A crash before this leaves a header that is newer than its lock saw: whoever takes the
        // lock believes it. The other way round it would be a header that was lost.
        let lvb = Lvb { version: header.version, checksum: stored_checksum(&body[..]) };
        self.write_lock(at, LockObject::Group, lvb, 0).await
    }

    /// Makes the lock of a group anew. Nobody holds it.
    async fn write_lock(
        &self,
        at: BlockNo,
        object: LockObject,
        lvb: Lvb,
        payload: u64,
    ) -> Result<()> {
        let before = self.media.lock(at).await?.map_or(0, |lock| lock.generation.count);
        let lock = Lock {
            mode: LockMode::Free,
            object,
            holder: None,
            generation: behind(before, at)?,
            nonce: self.env.rng.next(),
            lvb,
            giver: None,
            payload,
        };
        let record = self.padded(&lock.encode(self.media.volume(), at)[..]);
        self.write(at.offset(), record).await
    }

    /// A record in its logical block.
    fn padded(&self, record: &[u8]) -> Vec<u8> {
        let mut block = vec![0; self.media.superblock.logical_block as usize];
        block[..RECORD].copy_from_slice(record);
        block
    }

    async fn write(&self, at: u64, bytes: Vec<u8>) -> Result<()> {
        Ok(self.env.lun.write(at, bytes, true, Instant::FAR).await?)
    }
}

/// A version of something in a group's lock or header behind all that there can have been.
fn behind(count: u64, at: BlockNo) -> Result<Version> {
    let count = count.checked_add(SKIPPED).filter(|count| *count <= i64::MAX.cast_unsigned());
    let count = count.ok_or_else(|| Error::damaged(at, "no version is left for it"))?;
    Ok(Version { birth: 0, count })
}
