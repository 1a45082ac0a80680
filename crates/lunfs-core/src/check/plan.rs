//! Plans the repairs that need no guessing. No I/O.
//!
//! These cover the shared structures (superblock, slots, doorbells, journal locks and headers) and
//! group bitmaps. Files and directories are not repaired, since their correct contents are unknown,
//! and no block is freed that might belong to a file whose directory entry was lost.
//! `remains` plans what must precede freeing the blocks of deleted damaged files.

use lunfs_format::{Bitmap, HeartbeatState, Incarnation, JournalHeader, SlotNo, Version};

use super::groups::Journal;
use super::media::Media;
use super::report::Repair;
use super::slots::Slots;
use super::space::{self, GroupBitmaps};
use super::walk::Walk;

/// Added to the last known incarnation, header version or lock generation when rebuilding one, to
/// exceed any value that may have been used since. Each has room for 2^63.
pub(super) const VERSION_GAP: u64 = 1 << 32;

/// Plans a missing journal header, if the slot and the records determine it.
fn header(journal: &Journal, slots: &Slots) -> Option<Repair> {
    let heartbeat = slots
        .heartbeat(journal.slot)
        .filter(|heartbeat| heartbeat.journal == Some(journal.start))?;
    let is_lost = journal.has_begun && journal.lacks_header;
    let has_died = heartbeat.state != HeartbeatState::Free;
    let header = match has_died {
        true => journal.salvaged_in(heartbeat)?,
        // The last incarnation has ended, so everything is checkpointed.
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

/// Plans all possible repairs.
pub(super) fn plan(
    media: &Media<'_>,
    slots: &Slots,
    walk: &Walk<'_, '_>,
    is_idle: bool,
) -> Vec<Repair> {
    let mut repairs: Vec<Repair> =
        media.damaged_copies.iter().map(|at| Repair::Superblock { at: *at }).collect();
    let lockless = walk.groups.journals.iter().filter(|journal| journal.is_lockless);
    repairs.extend(lockless.map(|found| Repair::Journal { slot: found.slot, at: found.start }));
    repairs.extend(walk.groups.journals.iter().filter_map(|journal| header(journal, slots)));
    // Finding a slot's journal requires all groups to be known.
    if walk.groups.is_complete {
        repairs.extend(slots.damaged().filter_map(|slot| heartbeat(slot, walk)));
    }
    repairs.extend(slots.in_claim_cycles().map(|heartbeat| Repair::Heartbeat {
        slot: heartbeat.slot,
        incarnation: heartbeat.incarnation,
        journal: heartbeat.journal,
        has_died: true,
        progress: heartbeat.progress,
    }));
    let bells = slots.damaged_bells();
    repairs.extend(bells.map(|(slot, entry)| Repair::Doorbell { slot, entry }));
    if is_idle && walk.groups.is_complete {
        let (is_intact, blocks) = (walk.is_intact(), media.geometry.group_blocks);
        repairs.extend(space::mismatches(walk).filter_map(|found| space(found, is_intact, blocks)));
    }
    repairs
}

/// Plans a new bitmap for a group of `blocks` blocks, unless the current one is correct.
fn space(found: GroupBitmaps, is_intact: bool, blocks: u32) -> Option<Repair> {
    let GroupBitmaps { group, stored, expected } = found;
    let is = match &stored {
        _ if is_intact => expected,
        // Damage may hide references, so nothing is freed.
        Some(stored) => stored.union(&expected),
        None => {
            let mut all = expected;
            all.set_run(0, blocks, true);
            all
        }
    };
    (stored.as_ref() != Some(&is)).then_some(Repair::Space { group, stored, is })
}

/// Plans a bitmap that keeps every allocated or referenced block. `is_old`: the header is outdated
/// and is rebuilt even if the bitmap is correct.
pub(super) fn space_without_freeing(
    found: GroupBitmaps,
    is_old: bool,
    blocks: u32,
) -> Option<Repair> {
    let (group, stored) = (found.group, found.stored.clone());
    let unchanged = |is: Bitmap| Repair::Space { group, stored: Some(is.clone()), is };
    space(found, false, blocks).or_else(|| stored.filter(|_| is_old).map(unchanged))
}

/// Reconstructs a damaged heartbeat from the slot's journal and the locks that name it. `None`: the
/// evidence is contradictory or insufficient.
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
        // Freeing the slot could make locks stale whose journal has not been replayed.
        None if walk.groups.has_unknown_journal() => None,
        None => Some(Repair::Heartbeat {
            slot,
            incarnation: Incarnation(last_locked.0.saturating_add(VERSION_GAP)),
            journal: at,
            has_died: false,
            progress: 0,
        }),
        Some(journal) => {
            // An incarnation later than the header's got no further than acquiring the journal.
            let incarnation = journal.incarnation()?;
            (last_locked <= incarnation).then_some(Repair::Heartbeat {
                slot,
                incarnation,
                journal: at,
                has_died: true,
                // The journal was used, so a missing header is corruption.
                progress: 1,
            })
        }
    }
}
