//! The blocks that a repair changes, before and after. Bytes: docs/reference/format.md#undo-file.
//!
//! Invariant: while the volume is between the two states, its first superblock has the patch's ID
//! as its mark, and no version mounts it for writing. So either state can be reached from there.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::Hasher;
use std::rc::Rc;

use futures_util::future::join_all;
use lunfs_core::env::{Env, Instant, Lun};
use lunfs_core::journal::headers::UNREADABLE;
use lunfs_core::offline::{repair_mark, with_repair_mark};
use lunfs_core::{Error, Kind, Result};
use lunfs_format::{
    BLOCK, BlockNo, HEARTBEAT_START, Heartbeat, HeartbeatState, SECTOR, SUPERBLOCK_COPIES, SlotNo,
    Superblock,
};

use crate::media::PARALLEL;
use crate::unreadable::Tolerant;

#[derive(Clone, PartialEq, Eq)]
struct Change {
    at: BlockNo,
    old: Vec<u8>,
    new: Vec<u8>,
}

/// The changes of one repair.
#[derive(Clone, PartialEq, Eq)]
pub struct Patch {
    id: u32,
    /// The count of `mounts` after the repair.
    mounts: u64,
    /// Both superblocks, then all other blocks.
    changes: Vec<Change>,
    pub(super) superblock: Superblock,
}

impl fmt::Debug for Patch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "patch {:08x} of {} blocks", self.id, self.changes.len())
    }
}

impl Patch {
    /// The first bytes of an encoded patch.
    pub const MAGIC: &[u8] = b"LUNFSUN1";

    pub(super) async fn between(
        env: &Env,
        draft: &Env,
        superblock: Superblock,
        blocks: BTreeSet<BlockNo>,
    ) -> Result<Patch> {
        assert_eq!(repair_mark(&superblock), None, "a repaired volume has no mark");
        assert!(!Rc::ptr_eq(&env.lun, &draft.lun), "a repair is planned on a copy");
        let lun = Tolerant::new(&env.lun);
        let mut changes = Vec::new();
        let others = blocks.into_iter().filter(|at| !SUPERBLOCK_COPIES.contains(at));
        for at in SUPERBLOCK_COPIES.into_iter().chain(others) {
            let old = lun.read(at.offset(), BLOCK).await?;
            let new = draft.lun.read(at.offset(), BLOCK).await?;
            if old != new || SUPERBLOCK_COPIES.contains(&at) {
                changes.push(Change { at, old, new });
            }
        }
        let id = env.rng.next() as u32 | 1;
        let mounts = mounts(&*draft.lun, &superblock).await?;
        Ok(Patch { id, mounts, changes, superblock })
    }

    /// The random number that marks the volume during the repair.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Encodes it, after a `note` of the caller.
    pub fn encode(&self, note: &[u8]) -> Vec<u8> {
        let words = [self.id.into(), self.mounts, note.len() as u64].map(u64::to_le_bytes);
        let mut bytes = [Patch::MAGIC, words.as_flattened(), note].concat();
        for Change { at, old, new } in &self.changes {
            bytes.extend([&at.0.to_le_bytes(), &old[..], new].concat());
        }
        bytes.extend(checksum(&bytes));
        bytes
    }

    /// Decodes a patch and its note. `None`: the bytes are something else, or damaged.
    pub fn decode(bytes: &[u8]) -> Option<(Patch, &[u8])> {
        let (bytes, sum) = bytes.split_last_chunk()?;
        let mut rest = bytes.strip_prefix(Patch::MAGIC).filter(|_| checksum(bytes) == *sum)?;
        let word =
            |rest: &mut &[u8]| Some(u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?));
        let (id, mounts, len) = (word(&mut rest)?, word(&mut rest)?, word(&mut rest)?);
        let note = rest.split_off(..len.try_into().ok()?)?;
        let mut changes = Vec::new();
        while !rest.is_empty() {
            let at = BlockNo(word(&mut rest)?);
            let (old, new) = (rest.split_off(..BLOCK)?.to_vec(), rest.split_off(..BLOCK)?.to_vec());
            changes.push(Change { at, old, new });
        }
        let [first, second] = changes.first_chunk()?;
        let superblock = Superblock::decode(&first.new, first.at).ok()?;
        let is_valid = [first.at, second.at] == SUPERBLOCK_COPIES;
        is_valid.then_some((Patch { id: id.try_into().ok()?, mounts, changes, superblock }, note))
    }

    pub(super) async fn apply(&self, env: &Env) -> Result<()> {
        self.write(env, |change| &change.new).await
    }

    pub(super) async fn resume(&self, env: &Env) -> Result<()> {
        self.ensure_fits(env).await?;
        self.apply(env).await
    }

    pub(super) async fn revert(&self, env: &Env) -> Result<()> {
        self.ensure_fits(env).await?;
        self.write(env, |change| &change.old).await
    }

    /// A copy of the superblock with the mark.
    fn marked(&self, copy: &Change) -> Vec<u8> {
        let new = Superblock::decode(&copy.new, copy.at);
        with_repair_mark(new.as_ref().unwrap_or(&self.superblock), self.id).encode(copy.at).to_vec()
    }

    async fn write(&self, env: &Env, state: fn(&Change) -> &Vec<u8>) -> Result<()> {
        let write = |at: BlockNo, bytes, fua| env.lun.write(at.offset(), bytes, fua, Instant::FAR);
        let (copies, others) = self.changes.split_at(SUPERBLOCK_COPIES.len());
        let has_copies = copies.iter().map(|copy| copy.at).eq(SUPERBLOCK_COPIES);
        assert!(has_copies, "the mark goes to the superblocks, the first one first");
        let is_whole = self.changes.iter().all(|change| state(change).len() == BLOCK);
        assert!(is_whole, "a change overwrites only the block that the patch has saved");
        // A block that cannot be written must not prevent the undo.
        let lun = Tolerant::new(&env.lun);
        let is_due = async |change: &Change| -> Result<bool> {
            Ok(lun.read(change.at.offset(), BLOCK).await? != *state(change))
        };
        let mut due = Vec::new();
        for change in others {
            due.extend((*state(change) != UNREADABLE && is_due(change).await?).then_some(change));
        }
        // Hosts mount by the first copy. In the other order, a crash would leave a mark on a volume
        // that is then used. A valid copy changes in one sector, so it cannot tear.
        let needs_mark = !due.is_empty() || is_due(&copies[1]).await?;
        for copy in copies.iter().filter(|_| needs_mark) {
            write(copy.at, self.marked(copy), true).await?;
        }
        for batch in due.chunks(PARALLEL) {
            let writes = batch.iter().map(|change| write(change.at, state(change).clone(), false));
            join_all(writes).await.into_iter().collect::<std::result::Result<(), _>>()?;
        }
        // A power loss must not keep the end of the mark without all other blocks.
        env.lun.flush().await?;
        for copy in copies.iter().rev() {
            if is_due(copy).await? {
                write(copy.at, state(copy).clone(), true).await?;
            }
        }
        Ok(())
    }

    /// Fails unless only this patch has changed the volume since it was planned.
    pub(super) async fn ensure_fits(&self, env: &Env) -> Result<()> {
        let refuse = |why: String| {
            let what = format!("the undo file does not fit: {why}; nothing was changed");
            Err(Error::new(Kind::Invalid, what))
        };
        if env.lun.capabilities().size / (BLOCK as u64) < self.superblock.volume_blocks {
            return refuse("it is of a larger volume".into());
        }
        let lun = Tolerant::new(&env.lun);
        let (mut is_marked, mut is_undone) = (false, true);
        for change in &self.changes {
            let now = lun.read(change.at.offset(), BLOCK).await?;
            let is_copy = SUPERBLOCK_COPIES.contains(&change.at);
            let marked = is_copy.then(|| self.marked(change));
            let states = [Some(&change.old), Some(&change.new), marked.as_ref()];
            let is_known = |at: usize| {
                states.iter().flatten().any(|state| state[at..at + SECTOR] == now[at..at + SECTOR])
            };
            // Each exclusion of hosts rewrites the slots of dead ones.
            let is_slot = (HEARTBEAT_START..self.superblock.groups_start).contains(&change.at);
            if !is_slot && change.old != UNREADABLE && !(0..BLOCK).step_by(SECTOR).all(is_known) {
                let at = change.at;
                return refuse(format!("block {at} has changed since, or this is another volume"));
            }
            let copy = Superblock::decode(&now, change.at).ok();
            is_marked |= copy.as_ref().and_then(repair_mark) == Some(self.id);
            is_undone &=
                if is_copy { now != change.new || now == change.old } else { now == change.old };
        }
        if !is_marked && !is_undone && mounts(&lun, &self.superblock).await? != self.mounts {
            return refuse("the volume was mounted after the repair".into());
        }
        Ok(())
    }
}

/// A number that rises with each mount, unmount and recovery.
async fn mounts(lun: &dyn Lun, superblock: &Superblock) -> Result<u64> {
    let (geometry, mut count) = (superblock.geometry(), 0u64);
    for slot in (0..geometry.slot_count).map(SlotNo) {
        let bytes = lun.read(geometry.slot_offset(slot), BLOCK).await?;
        if let Ok(host) = Heartbeat::decode(&bytes[..SECTOR], superblock.volume, slot) {
            let is_used = host.state != HeartbeatState::Free;
            count = count.wrapping_add(host.incarnation.0 << 1 | u64::from(is_used));
        }
    }
    Ok(count)
}

fn checksum(bytes: &[u8]) -> [u8; 8] {
    let mut hasher = siphasher::sip::SipHasher24::new();
    hasher.write(bytes);
    hasher.finish().to_le_bytes()
}
