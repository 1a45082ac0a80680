//! R5: lock transitions are legal, and only the holder writes the blocks that a lock covers.
//!
//! The covering lock follows from the block: metadata names its lock in its header, and test data
//! names its file.

use std::cell::RefCell;
use std::collections::BTreeMap;

use lunfs_format::{
    BLOCK, BlockNo, Group, Heartbeat, HeartbeatState, Holder, INIT_LIMIT_LOCK, Lock, LockMode,
    LockObject, SlotNo, Version, kind, peek_header,
};

use super::{Region, View};
use crate::lun::faults::Request;
use crate::lun::observer::Landing;
use crate::model::content::{describe, tagged_file};

/// The author of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Author {
    /// A host in its slot.
    Host(Holder),
    /// A process without a slot that holds all liveness locks.
    Alone,
    /// A process without a slot.
    Slotless,
}

type LockOf = Box<dyn Fn(u64) -> Option<BlockNo>>;

/// The state of the checker.
#[derive(Default)]
pub(super) struct OneWriter {
    lock_of: RefCell<Option<LockOf>>,
    /// The last generation seen at each address.
    generations: RefCell<BTreeMap<BlockNo, Generation>>,
    /// Group headers as they are on the LUN.
    headers: RefCell<BTreeMap<BlockNo, Vec<u8>>>,
}

#[derive(Clone, Copy)]
struct Generation {
    version: Version,
    nonce: u64,
    /// The host that prepared the lock for a new object, unless it has been acquired since.
    prepared: Option<Holder>,
}

impl OneWriter {
    pub fn set_lock_of(&self, lock_of: impl Fn(u64) -> Option<BlockNo> + 'static) {
        *self.lock_of.borrow_mut() = Some(Box::new(lock_of));
    }

    pub fn lock_of(&self, file: u64) -> Option<BlockNo> {
        self.lock_of.borrow().as_ref().and_then(|lock_of| lock_of(file))
    }

    pub fn forget(&self) {
        self.generations.borrow_mut().clear();
        self.headers.borrow_mut().clear();
    }

    pub fn landed(&self, landing: &Landing<'_>, by: Author, view: &View) -> Result<(), String> {
        match view.layout.region(landing.at) {
            Region::Heartbeat(_) => check_slot_change(landing, view),
            Region::Doorbell(_) | Region::Intents | Region::Hints | Region::Outside => Ok(()),
            Region::Block(block) => self.check_block_change(landing, block, by, view),
        }
    }

    fn check_block_change(
        &self,
        landing: &Landing<'_>,
        block: BlockNo,
        by: Author,
        view: &View,
    ) -> Result<(), String> {
        if landing.request == Request::Unmap {
            return check_unmap(block, by, view);
        }
        self.learn_header(landing, block, view);
        let starts_block = landing.at == block.offset();
        let is_lock = lunfs_format::kind_of(landing.after) == Some(kind::LOCK);
        if starts_block
            && is_lock
            && let Ok(lock) = Lock::decode(landing.after, view.layout.volume, block)
        {
            let is_again = landing.request != Request::Compare && self.is_free(block, view);
            self.check_generation(block, &lock, landing.request, view)?;
            let before = landing
                .before
                .and_then(|before| Lock::decode(before, view.layout.volume, block).ok());
            return match (before, by) {
                (_, Author::Alone) => {
                    Err(format!("lock {block} was changed by a process without slot"))
                }
                (Some(_), Author::Host(me)) if is_again => check_prepared_again(block, me, view),
                (Some(before), Author::Host(me)) => {
                    check_lock_change(block, &before, &lock, me, view)
                }
                _ => Ok(()),
            };
        }
        if landing.request == Request::Compare {
            return Err(format!(
                "a compare-and-write at block {block} wrote something other than a lock"
            ));
        }
        let me = match by {
            Author::Host(me) => me,
            Author::Alone => return check_replay_alone(landing, block, view),
            Author::Slotless => {
                return Err(format!("block {block} was written by a process that has no slot"));
            }
        };
        if starts_block && let Ok(header) = peek_header_of(landing.after, view) {
            return check_covered(block, header, me, view);
        }
        let lock = tagged_file(landing.after).and_then(|file| self.lock_of(file));
        match lock {
            Some(lock) if self.is_left_over(lock, me, view) => Ok(()),
            Some(lock) => check_covered(block, lock, me, view)
                .map_err(|what| format!("{what}; it holds {}", describe(landing.after))),
            None => Ok(()),
        }
    }

    fn learn_header(&self, landing: &Landing<'_>, block: BlockNo, view: &View) {
        let geometry = &view.layout.geometry;
        let group = geometry.group_of(block).map(|index| geometry.group_start(index));
        let Some(group) = group.filter(|group| group.plus(1) == block) else { return };
        let mut headers = self.headers.borrow_mut();
        let bytes = headers.entry(group).or_insert_with(|| vec![0; BLOCK]);
        // A header may land sector by sector.
        let from = usize::try_from(landing.at - block.offset()).unwrap_or(0);
        bytes[from..from + landing.after.len()].copy_from_slice(landing.after);
    }

    /// Whether the block is free in its group. A lock prepared there was then never referenced, and
    /// the group's current holder may prepare another one.
    fn is_free(&self, block: BlockNo, view: &View) -> bool {
        let geometry = &view.layout.geometry;
        let group = geometry.group_of(block).map(|index| geometry.group_start(index));
        let headers = self.headers.borrow();
        let Some((start, bytes)) = group.and_then(|start| Some((start, headers.get(&start)?)))
        else {
            return false;
        };
        let header = Group::decode(bytes, view.layout.volume, start.plus(1));
        let place = u32::try_from(block.0 - start.0);
        header.is_ok_and(|header| place.is_ok_and(|place| !header.bitmap.get(place)))
    }

    /// Whether this lock was prepared by a dead host for a file that it never committed, in a group
    /// that `me` holds. `me` may write the data of a new file there before it replaces the lock.
    fn is_left_over(&self, lock: BlockNo, me: Holder, view: &View) -> bool {
        let geometry = &view.layout.geometry;
        let is_prepared_by_dead = view.lock(lock).is_some_and(|found| {
            found.generation.count == 1 && found.holder.is_some_and(|holder| view.is_stale(holder))
        });
        let group = geometry.group_of(lock).map(|index| geometry.group_start(index));
        let Some(group) = group.filter(|_| is_prepared_by_dead) else { return false };
        let is_as_formatted = !self.headers.borrow().contains_key(&group);
        (is_as_formatted || self.is_free(lock, view))
            && view.lock(group).is_some_and(|group| may_use(&group, me, view))
    }

    /// A prepared lock may repeat the generation of an earlier prepared lock whose record was lost.
    /// The generation may even fall, if the earlier host died with two lost records.
    fn check_generation(
        &self,
        block: BlockNo,
        lock: &Lock,
        by: Request,
        view: &View,
    ) -> Result<(), String> {
        let mut generations = self.generations.borrow_mut();
        let is_prepared = by != Request::Compare;
        let new = Generation {
            version: lock.generation,
            nonce: lock.nonce,
            prepared: lock.holder.filter(|_| is_prepared),
        };
        let falls = |known: &Generation| match known.prepared {
            Some(author) if is_prepared && view.is_stale(author) => false,
            _ if is_prepared => lock.generation < known.version,
            _ => lock.generation <= known.version,
        };
        let same = |known: &Generation| (known.version, known.nonce) == (new.version, new.nonce);
        match generations.get(&block) {
            Some(known) if same(known) => Ok(()),
            Some(known) if falls(known) => Err(format!(
                "R5: the generation of lock {block} went from {} to {}",
                known.version, lock.generation
            )),
            _ => {
                generations.insert(block, new);
                Ok(())
            }
        }
    }
}

/// The lock that a metadata block names in its header.
fn peek_header_of(bytes: &[u8], view: &View) -> Result<BlockNo, ()> {
    // A single 512-byte sector cannot be checksummed, but the first one holds the lock address.
    let kind_found = lunfs_format::kind_of(bytes).ok_or(())?;
    if !matches!(kind_found, kind::GROUP | kind::INODE | kind::NODE) {
        return Err(());
    }
    if bytes.len() >= 4096 {
        let header = peek_header(bytes).map_err(|_| ())?;
        return if header.volume == view.layout.volume { Ok(header.owner) } else { Err(()) };
    }
    let mut owner = [0; 8];
    owner.copy_from_slice(bytes.get(56..64).ok_or(())?);
    let volume = bytes.get(16..32).ok_or(())?;
    if volume == view.layout.volume.0 { Ok(BlockNo(u64::from_le_bytes(owner))) } else { Err(()) }
}

/// R29: an unmap lands while its host holds the group, and spares the group's lock and header.
fn check_unmap(block: BlockNo, by: Author, view: &View) -> Result<(), String> {
    let geometry = &view.layout.geometry;
    let group = geometry.group_of(block).map(|index| geometry.group_start(index));
    let holder = group.filter(|start| block > start.plus(1)).and_then(|it| view.lock(it)?.holder);
    match holder.map(Author::Host) {
        Some(holder) if holder == by => Ok(()),
        _ => Err(format!("R29: an unmap of {by:?} lands on block {block} of {holder:?}")),
    }
}

/// A process without a slot may write only a dead host's images, under that host's locks.
fn check_replay_alone(landing: &Landing<'_>, block: BlockNo, view: &View) -> Result<(), String> {
    let Ok(lock) = peek_header_of(landing.after, view) else {
        let is_head = landing.at == block.offset();
        return if is_head {
            Err(format!("block {block} is not a metadata image"))
        } else {
            Ok(())
        };
    };
    let holder = view.lock(lock).and_then(|lock| lock.holder);
    match holder {
        Some(dead) if !view.is_stale(dead) => Ok(()),
        _ => Err(format!("R7: block {block} is replayed under lock {lock} of {holder:?}")),
    }
}

/// Checks that `me` may write a block covered by `lock`.
fn check_covered(block: BlockNo, lock: BlockNo, me: Holder, view: &View) -> Result<(), String> {
    let found = view.lock(lock);
    if let Some(holder) = found.and_then(|found| found.holder)
        && (holder == me || view.recovers(me, holder))
    {
        return Ok(());
    }
    if initialises(lock, me, view) {
        return Ok(());
    }
    if found.is_none_or(|found| found.mode == LockMode::Deleted) {
        // No object exists here yet: a host that may allocate the block may prepare one.
        let group = view.layout.geometry.group_of(block);
        let group = group.map(|index| view.layout.geometry.group_start(index));
        if let Some(group) = group.and_then(|group| view.lock(group))
            && may_use(&group, me, view)
        {
            return Ok(());
        }
    }
    let state = found.map_or("no lock at all".to_owned(), |found| {
        format!("{:?} of {:?}, generation {}", found.mode, found.holder, found.generation)
    });
    Err(format!("R5: {me} writes block {block} under lock {lock}, which is {state}"))
}

/// Whether this is the lock of a group beyond the initialised limit, which `me` is raising. Any
/// lock there was left by a host that died before raising the limit, and is ignored.
fn initialises(lock: BlockNo, me: Holder, view: &View) -> bool {
    let geometry = &view.layout.geometry;
    let index = geometry.group_of(lock).filter(|index| geometry.group_start(*index) == lock);
    let init_limit = view.lock(INIT_LIMIT_LOCK).filter(|init_limit| init_limit.holder == Some(me));
    index.zip(init_limit).is_some_and(|(index, init_limit)| index >= init_limit.payload)
}

/// Checks that `me` may prepare a lock over an earlier one that was never referenced.
fn check_prepared_again(block: BlockNo, me: Holder, view: &View) -> Result<(), String> {
    let geometry = &view.layout.geometry;
    let group = geometry.group_of(block).map(|index| geometry.group_start(index));
    let group = group.and_then(|group| view.lock(group));
    if group.is_some_and(|group| may_use(&group, me, view)) {
        return Ok(());
    }
    Err(format!("R5: {me} prepares lock {block} in a group that it does not hold"))
}

/// Whether `me` may use any block of this group: it holds the lock, or the group is its journal.
fn may_use(group: &Lock, me: Holder, view: &View) -> bool {
    if let Some(holder) = group.holder {
        return holder == me || view.recovers(me, holder);
    }
    let slot = SlotNo(u32::try_from(group.payload).unwrap_or(u32::MAX));
    let claimer = || view.slot_state(slot).and_then(|slot_state| slot_state.claimer);
    group.object == LockObject::Journal && (slot == me.slot || claimer() == Some(me))
}

/// Checks a lock transition made by `me`.
fn check_lock_change(
    block: BlockNo,
    before: &Lock,
    after: &Lock,
    me: Holder,
    view: &View,
) -> Result<(), String> {
    let fine = match (before.mode, before.holder) {
        (LockMode::Exclusive, Some(holder)) if holder == me => true,
        (LockMode::Exclusive, Some(holder)) => view.is_stale(holder) || view.recovers(me, holder),
        (LockMode::Free | LockMode::Deleted, _) => after.holder.is_none_or(|holder| holder == me),
        _ => true,
    };
    if fine {
        return Ok(());
    }
    Err(format!(
        "R5: {me} changes lock {block} from {:?} of {:?} to {:?} of {:?}",
        before.mode, before.holder, after.mode, after.holder
    ))
}

/// Checks a slot transition.
fn check_slot_change(landing: &Landing<'_>, view: &View) -> Result<(), String> {
    let Region::Heartbeat(slot) = view.layout.region(landing.at) else { return Ok(()) };
    let decode = |bytes| Heartbeat::decode(bytes, view.layout.volume, slot).ok();
    let (Some(before), Some(after)) = (landing.before.and_then(decode), decode(landing.after))
    else {
        return Ok(());
    };
    if after.incarnation < before.incarnation {
        return Err(format!(
            "slot {slot} went from incarnation {} back to {}",
            before.incarnation, after.incarnation
        ));
    }
    let is_running = |heartbeat: &Heartbeat| {
        matches!(heartbeat.state, HeartbeatState::Joining | HeartbeatState::Live)
    };
    if is_running(&after) && is_running(&before) && after.run != before.run {
        return Err(format!("slot {slot} went from one live process to another"));
    }
    if after.state == HeartbeatState::Free
        && before.state != HeartbeatState::Free
        && after.incarnation <= before.incarnation
    {
        return Err(format!("slot {slot} became free without a new incarnation"));
    }
    Ok(())
}
