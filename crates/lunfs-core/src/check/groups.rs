//! The system locks, and what each group serves for.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use lunfs_format::{
    BLOCK, Bitmap, BlockNo, Group, Heartbeat, HeartbeatState, Holder, INIT_LIMIT_LOCK, Incarnation,
    JOURNAL_HEADERS, JOURNAL_ORPHANS, JOURNAL_RING, JournalHeader, Lock, LockObject, RENAME_LOCK,
    RecordHead, SlotNo, stored_checksum,
};

use super::claim::{Basis, Claims};
use super::media::{Media, PARALLEL, Pair};
use super::rules;
use super::slots::Slots;
use super::unreplayed::CURE;
use crate::error::Result;
use crate::journal::headers::{Headers, read_ring};
use crate::journal::salvage::Ring;

/// Blocks of a group that are not handed out: its lock and its header.
pub(super) const FIXED: u64 = 2;

/// How often both copies of a header are read before they count as damaged.
const READINGS: usize = 3;
/// Blocks of a ring read at once.
const RING_READ: usize = 256;

/// What a group serves for.
pub(super) enum Use {
    /// Files; these blocks are in use. `None`: its lock or header is damaged and does not say.
    Files(Option<Bitmap>),
    /// A journal.
    Journal,
    /// A journal, and nobody knows whose.
    Unknown,
}

/// A journal.
pub(super) struct Journal {
    /// Whose it is, by its lock or header.
    pub slot: SlotNo,
    /// First block of its group.
    pub start: BlockNo,
    /// Its lock is damaged: only its header says whose it is.
    pub is_lockless: bool,
    /// The valid header with the highest version.
    newest: Option<JournalHeader>,
    /// No copy is valid, or only one of an earlier life than that of its user.
    pub lacks_header: bool,
    /// What the header said, by the records, if they prove it. Only where it is lacking.
    salvaged: Option<JournalHeader>,
    /// Copies of the header that are valid.
    copies: usize,
    /// Its host lived to use it, so there must be a header and an orphan directory.
    pub has_begun: bool,
}

/// All groups.
#[derive(Default)]
pub(super) struct Groups {
    /// By number: those initialised.
    pub uses: Vec<Use>,
    /// `false`: the initialised limit is damaged, and nobody knows which groups were initialised.
    pub is_complete: bool,
    pub journals: Vec<Journal>,
    /// Locks as first read.
    pub locks: BTreeMap<BlockNo, Option<Lock>>,
}

impl Groups {
    /// Reads the system locks and all groups that were ever initialised.
    pub async fn read(media: &Media<'_>, claims: &mut Claims) -> Result<Groups> {
        let mut groups = Groups::default();
        let init_limit = groups.system_lock(media, INIT_LIMIT_LOCK, "frontier", claims).await?;
        groups.system_lock(media, RENAME_LOCK, "rename", claims).await?;
        let Some(init_limit) = init_limit else { return Ok(groups) };
        groups.is_complete = true;
        let count = media.superblock.group_count;
        if init_limit.payload > count {
            claims.error(
                INIT_LIMIT_LOCK,
                Basis::Fixed,
                format!(
                    "the frontier says that {} of {count} clusters are initialised",
                    init_limit.payload
                ),
            );
        }
        let all: Vec<u64> = (0..init_limit.payload.min(count)).collect();
        for chunk in all.chunks(PARALLEL) {
            let reads = chunk.iter().map(|index| media.pair(media.geometry.group_start(*index)));
            for (index, pair) in chunk.iter().zip(join_all(reads).await) {
                groups.add(media, *index, &pair?, claims).await?;
            }
        }
        Ok(groups)
    }

    /// Is there a journal of which nobody knows whose it is? It may hold what was never replayed,
    /// and list what nothing else refers to.
    pub fn hide_a_journal(&self) -> bool {
        self.uses.iter().any(|group| matches!(group, Use::Unknown))
    }

    async fn system_lock(
        &mut self,
        media: &Media<'_>,
        at: BlockNo,
        name: &str,
        claims: &mut Claims,
    ) -> Result<Option<Lock>> {
        let lock = media.lock(at).await?;
        let fault = match &lock {
            Ok(lock) => rules::lock(lock, LockObject::System),
            Err(why) => Some(format!("it is damaged: {why}")),
        };
        if let Some(why) = fault {
            let basis = Basis::Locks(vec![at]);
            claims.error(at, basis, format!("the system lock {name:?} cannot be taken: {why}"));
        }
        self.locks.insert(at, lock.ok());
        Ok(lock.ok())
    }

    async fn add(
        &mut self,
        media: &Media<'_>,
        index: u64,
        pair: &Pair,
        claims: &mut Claims,
    ) -> Result<()> {
        let start = media.geometry.group_start(index);
        self.locks.insert(start, pair.lock.ok());
        let (at, found, faults) = match &pair.lock {
            Ok(lock) if lock.object == LockObject::Group => {
                let header = Group::decode(&pair.body, media.volume(), start.plus(1));
                let faults = match &header {
                    Err(why) => vec![format!("its header is damaged: {why}")],
                    Ok(header) => header_faults(media, start, lock, header, &pair.body),
                };
                let sound = header.ok().filter(|_| faults.is_empty());
                (start.plus(1), Use::Files(sound.map(|header| header.bitmap)), faults)
            }
            Ok(lock) if lock.object == LockObject::Journal => {
                let (found, fault) = self.add_journal(media, start, lock.payload).await?;
                (start, found, fault.into_iter().collect())
            }
            Ok(lock) => {
                let found = self.add_lockless(media, start, &pair.body).await?;
                (start, found, rules::lock(lock, LockObject::Group).into_iter().collect())
            }
            Err(why) => {
                let found = self.add_lockless(media, start, &pair.body).await?;
                (start, found, vec![format!("its lock is damaged: {why}")])
            }
        };
        let consequence = match found {
            Use::Files(_) => "nothing can be allocated or freed in it",
            Use::Journal | Use::Unknown => "nobody can use or replay this journal",
        };
        for why in faults {
            let what = format!("cluster {index}: {why}; {consequence}");
            claims.error(at, Basis::Locks(vec![start]), what);
        }
        self.uses.push(found);
        Ok(())
    }

    async fn add_journal(
        &mut self,
        media: &Media<'_>,
        start: BlockNo,
        slot: u64,
    ) -> Result<(Use, Option<String>)> {
        match u32::try_from(slot) {
            Ok(slot) if slot < media.geometry.slot_count => {
                self.journals.push(Journal::read(media, start, Some(SlotNo(slot))).await?);
                Ok((Use::Journal, None))
            }
            Ok(_) | Err(_) => {
                let why = format!("it is the journal of slot {slot}, which does not exist");
                Ok((Use::Unknown, Some(why)))
            }
        }
    }

    /// A group whose lock does not say what it is. A journal is made of an empty group, stays
    /// one for ever, and says itself whose it is.
    async fn add_lockless(
        &mut self,
        media: &Media<'_>,
        start: BlockNo,
        header: &[u8],
    ) -> Result<Use> {
        let header = Group::decode(header, media.volume(), start.plus(1));
        if header.is_ok_and(|header| !header.is_empty()) {
            return Ok(Use::Files(None));
        }
        let journal = Journal::read(media, start, None).await?;
        if !journal.has_begun {
            return Ok(Use::Files(None));
        }
        if journal.newest.is_none() || journal.slot.0 >= media.geometry.slot_count {
            return Ok(Use::Unknown);
        }
        self.journals.push(journal);
        Ok(Use::Journal)
    }

    /// Why nothing can refer to these blocks, if nothing can.
    pub fn fault_of_place(&self, media: &Media<'_>, start: BlockNo, len: u64) -> Option<String> {
        let Some(index) = media.geometry.group_of(start) else {
            return Some("it lies outside of all clusters".into());
        };
        let first = media.geometry.group_start(index);
        let offset = start.0 - first.0;
        if offset < FIXED {
            return Some(format!("it lies over the lock or the header of cluster {index}"));
        }
        let end = offset.checked_add(len);
        if end.is_none_or(|end| end > u64::from(media.geometry.group_blocks)) {
            return Some(format!("it reaches over the end of cluster {index}"));
        }
        match usize::try_from(index).ok().and_then(|index| self.uses.get(index)) {
            Some(Use::Files(_) | Use::Unknown) => None,
            Some(Use::Journal) => Some(format!("it lies in cluster {index}, which is a journal")),
            None if !self.is_complete => None,
            None => Some(format!("it lies in cluster {index}, which was never initialised")),
        }
    }

    /// Reports what is wrong with the journals, read before `slots` were; returns the slots whose
    /// journals may have to be replayed.
    pub fn judge_journals(
        &self,
        media: &Media<'_>,
        slots: &Slots,
        claims: &mut Claims,
    ) -> Vec<SlotNo> {
        let mut pending = Vec::new();
        for journal in &self.journals {
            if journal.judge(media, slots, claims) {
                pending.push(journal.slot);
            }
        }
        pending.sort();
        pending.dedup();
        pending
    }
}

fn header_faults(
    media: &Media<'_>,
    start: BlockNo,
    lock: &Lock,
    header: &Group,
    body: &[u8],
) -> Vec<String> {
    let blocks = media.geometry.group_blocks;
    let wrong_index = (media.geometry.group_of(start) != Some(header.index))
        .then(|| format!("its header is that of cluster {}", header.index));
    let wrong_blocks = (header.blocks != blocks).then(|| {
        format!("its header has {} blocks, the volume's clusters {blocks}", header.blocks)
    });
    [
        rules::lock(lock, LockObject::Group),
        wrong_index,
        wrong_blocks,
        rules::owner(header.owner, start),
        rules::lvb(lock, header.version, stored_checksum(body)),
    ]
    .into_iter()
    .flatten()
    .collect()
}

impl Journal {
    /// Reads what is in a journal but its records. `slot`: whose it is, if its lock says so.
    async fn read(media: &Media<'_>, start: BlockNo, slot: Option<SlotNo>) -> Result<Journal> {
        // Read before the headers: a host says that it uses its journal after it wrote them.
        let life = match slot {
            Some(slot) => user_of(media, start, slot).await?,
            None => None,
        };
        let lacks = |headers: &Headers| match &headers.newest {
            Some(header) => Some(header.slot) == slot && Some(header.incarnation) < life,
            None => true,
        };
        let mut headers = Headers::default();
        // A live host writes one after the other: it is not that both are just being written.
        for _ in 0..READINGS {
            let read = async |at, count| media.blocks(at, count).await;
            headers = Headers::read(media.volume(), start, read).await?;
            if !lacks(&headers) {
                break;
            }
        }
        let lacks_header = lacks(&headers);
        let newest = headers.newest;
        let has_begun = newest.is_some() || life.is_some() || has_records(media, start).await?;
        Ok(Journal {
            slot: slot.or(newest.map(|header| header.slot)).unwrap_or_default(),
            start,
            is_lockless: slot.is_none(),
            has_begun,
            lacks_header,
            salvaged: match slot {
                Some(slot) if lacks_header => {
                    salvaged(media, start, (slot, life), &headers).await?
                }
                _ => None,
            },
            newest,
            copies: headers.valid,
        })
    }

    /// What its header said in the life that this heartbeat is of.
    pub fn salvaged_in(&self, heartbeat: &Heartbeat) -> Option<JournalHeader> {
        self.salvaged.filter(|header| header.incarnation == heartbeat.incarnation)
    }

    /// The last life that used it, if its header says so.
    pub fn life(&self) -> Option<Incarnation> {
        let header = self.newest.as_ref().filter(|header| header.slot == self.slot)?;
        Some(header.incarnation)
    }

    /// The lock of its orphan directory.
    pub fn orphans(&self) -> BlockNo {
        self.start.plus(JOURNAL_ORPHANS)
    }

    /// Reports what is wrong; `true`: it may have to be replayed.
    fn judge(&self, media: &Media<'_>, slots: &Slots, claims: &mut Claims) -> bool {
        let slot = self.slot;
        let name = format!("the journal of slot {slot}");
        let heartbeat = slots.heartbeat(slot);
        if heartbeat.is_some_and(|heartbeat| heartbeat.journal != Some(self.start)) {
            let what = "is not the one that the slot's pulse names: nobody will use or replay it";
            claims.note(self.start, format!("{name} {what}"));
        }
        let at = self.start.plus(JOURNAL_HEADERS[0]);
        let Some(header) = self.newest.as_ref().filter(|_| !self.lacks_header) else {
            // Its host lived to write a header, whatever else is damaged.
            let was_live = |heartbeat: &Heartbeat| {
                heartbeat.state != HeartbeatState::Free && heartbeat.progress > 0
            };
            if self.has_begun || heartbeat.is_some_and(was_live) {
                let (fate, cure) = match heartbeat {
                    Some(heartbeat) if heartbeat.state == HeartbeatState::Free => {
                        ("nothing in it has to be replayed", "")
                    }
                    Some(heartbeat) if self.salvaged_in(heartbeat).is_some() => (
                        "its records are all there, and the next host that mounts replays them",
                        "",
                    ),
                    _ => (
                        "it cannot be replayed. What its host had made durable last is not in \
                         place, and what it had locked gives errors: ",
                        CURE,
                    ),
                };
                let copies = match self.newest {
                    None => "both copies of its header are",
                    Some(_) => "the copy of its header that was written last is",
                };
                let what = format!("{name}: {copies} damaged; {fate}{cure}");
                claims.error(at, Basis::Fixed, what);
            } else {
                claims.note(at, format!("{name} was never begun: its host died while it joined"));
            }
            return false;
        };
        if self.copies == 1 && header.version.count > 1 {
            claims.note(
                at,
                format!("{name}: one copy of its header is not valid, as a torn write leaves it"),
            );
        }
        if header.slot != slot {
            let what = format!("{name}: its header is that of slot {}", header.slot);
            claims.error(at, Basis::Fixed, format!("{what}; it cannot be replayed"));
            return false;
        }
        if let Some(why) = rules::journal(header, media.geometry.ring_blocks(), slots) {
            claims.error(at, Basis::Fixed, format!("{name}: {why}"));
        }
        slots.live().any(|live| live == slot)
            && heartbeat.is_some_and(|heartbeat| heartbeat.incarnation == header.incarnation)
    }
}

/// The life of a slot that uses this journal, and so has written its header.
async fn user_of(media: &Media<'_>, start: BlockNo, slot: SlotNo) -> Result<Option<Incarnation>> {
    let at = media.geometry.slot_offset(slot);
    let record = media.bytes(at, media.superblock.logical_block as usize).await?;
    let heartbeat = Heartbeat::decode(&record, media.volume(), slot).ok().filter(|heartbeat| {
        heartbeat.state != HeartbeatState::Free
            && heartbeat.progress > 0
            && heartbeat.journal == Some(start)
    });
    Ok(heartbeat.map(|heartbeat| heartbeat.incarnation))
}

/// The header of a journal by its records: those of the life that uses it, or, where none does, of
/// the last one that wrote any.
async fn salvaged(
    media: &Media<'_>,
    start: BlockNo,
    (slot, life): (SlotNo, Option<Incarnation>),
    headers: &Headers,
) -> Result<Option<JournalHeader>> {
    let (ring, bytes) = (start.plus(JOURNAL_RING), whole_ring(media, start).await?);
    let heads = (ring.0..).map(BlockNo).zip(bytes.chunks_exact(BLOCK));
    let heads = heads.filter_map(|(at, block)| RecordHead::decode(block, media.volume(), at).ok());
    let lives = heads.filter(|head| head.slot == slot).map(|head| head.incarnation);
    let Some(incarnation) = life.or_else(|| lives.max()) else { return Ok(None) };
    let place = media.journal(start);
    let dead = Holder { slot, incarnation };
    let is_blank_unwritten = headers.has_damage;
    Ok(Ring { place: &place, dead, bytes: &bytes, is_blank_unwritten }.header())
}

/// All blocks of the ring of a journal.
pub(super) async fn whole_ring(media: &Media<'_>, start: BlockNo) -> Result<Vec<u8>> {
    let (ring, count) = (start.plus(JOURNAL_RING), media.geometry.ring_blocks());
    let mut bytes = Vec::new();
    for first in (0..count).step_by(RING_READ) {
        let count = (count - first).min(RING_READ as u64) as usize;
        bytes.extend(ring_blocks(media, ring.plus(first), count).await?);
    }
    Ok(bytes)
}

/// Was anything ever written to the ring? The header is there before the first record; a host
/// that died while it joined leaves neither, and an orphan directory that may not be whole.
async fn has_records(media: &Media<'_>, start: BlockNo) -> Result<bool> {
    let ring: Vec<u64> = (0..media.geometry.ring_blocks()).collect();
    for piece in ring.chunks(RING_READ) {
        let first = start.plus(JOURNAL_RING + piece[0]);
        let bytes = ring_blocks(media, first, piece.len()).await?;
        let mut heads = (first.0..).map(BlockNo).zip(bytes.chunks_exact(BLOCK));
        if heads.any(|(at, bytes)| RecordHead::decode(bytes, media.volume(), at).is_ok()) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn ring_blocks(media: &Media<'_>, at: BlockNo, count: usize) -> Result<Vec<u8>> {
    read_ring(at, count, async |at, count| media.blocks(at, count).await).await
}
