//! R20 to R22: locking by intent records.
//!
//! | event | precondition |
//! |---|---|
//! | a copy of a record lands | its sequence number is above that of the copy it replaces |
//! | | no other key has followed its own at that position |
//! | an opening lands | in the copy and with the number that no other record has |
//! | a write of a sector lands | the newest record at its writer's position names the sector |
//! | | no other process has changed the sector since the write was submitted |

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use lunfs_format::{
    INTENT_COPIES, INTENTS_START, IntentRecord, Mark, Position, ReservationKey, SECTOR,
};

use super::{Layout, Region};
use crate::executor::Owner;
use crate::lun::faults::Request;
use crate::lun::observer::{Landing, Submission};

/// The state of the checker.
#[derive(Default)]
pub(super) struct Intents(RefCell<State>);

#[derive(Default)]
struct State {
    /// The record with the highest sequence number at each position, and its writer.
    newest: BTreeMap<Position, (IntentRecord, Owner)>,
    /// Keys whose position has passed on.
    succeeded: BTreeSet<ReservationKey>,
    /// Writes of sectors that have not landed, with the other process that has overtaken them.
    pending: BTreeMap<(u64, Vec<u8>), (Owner, Option<Owner>)>,
}

impl Intents {
    pub fn submitted(&self, request: &Submission<'_>, layout: &Layout) {
        if request.is_plain_sector && layout.region(request.at) != Region::Intents {
            let image = (request.at, request.data[..SECTOR].to_vec());
            self.0.borrow_mut().pending.insert(image, (request.owner, None));
        }
    }

    pub fn landed(&self, landing: &Landing<'_>, layout: &Layout) -> Result<(), String> {
        let State { newest, succeeded, pending } = &mut *self.0.borrow_mut();
        let Landing { at, owner, .. } = *landing;
        if layout.region(at) == Region::Intents {
            return record_landed(newest, succeeded, landing, layout);
        }
        let write = pending.remove(&(at, landing.after[..SECTOR].to_vec()));
        let same_sector = pending.range_mut((at, Vec::new())..(at + 1, Vec::new()));
        for (_, (_, overtaken)) in same_sector.filter(|(_, (by, _))| *by != owner) {
            *overtaken = Some(owner);
        }
        let is_named =
            |(record, by): &(IntentRecord, Owner)| *by == owner && record.sectors.contains(&at);
        match write {
            Some((_, Some(other))) => {
                Err(format!("R21: a write at {at:#x} lands over one of {other}"))
            }
            Some(_) if !newest.values().any(is_named) => {
                Err(format!("R20: a write at {at:#x} lands, but no record of its host names it"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether the newest record of a process names a sector.
    pub fn is_busy(&self, owner: Owner) -> bool {
        self.0
            .borrow()
            .newest
            .values()
            .any(|(record, by)| *by == owner && !record.sectors.is_empty())
    }

    /// After a power loss, records in doubt may be gone.
    pub fn forget(&self) {
        self.0.take();
    }
}

/// The position and the copy at an address in the intent area.
pub(super) fn locate(at: u64, layout: &Layout) -> (Position, u32) {
    let index = (at - INTENTS_START.offset()) / u64::from(layout.geometry.logical_block);
    let index = u32::try_from(index).expect("within the area");
    (Position(index / INTENT_COPIES), index % INTENT_COPIES)
}

pub(super) fn decode(at: u64, bytes: &[u8], layout: &Layout) -> Option<IntentRecord> {
    let (position, copy) = locate(at, layout);
    IntentRecord::decode(&bytes[..SECTOR], layout.volume, position, copy).ok()
}

fn record_landed(
    newest: &mut BTreeMap<Position, (IntentRecord, Owner)>,
    succeeded: &mut BTreeSet<ReservationKey>,
    landing: &Landing<'_>,
    layout: &Layout,
) -> Result<(), String> {
    let (position, copy) = locate(landing.at, layout);
    if landing.request != Request::Compare {
        succeeded.extend(newest.remove(&position).map(|(erased, _)| erased.key));
        return Ok(());
    }
    let decode = |bytes: &[u8]| decode(landing.at, bytes, layout);
    let record = decode(landing.after).ok_or(format!("{position:?} gets no valid record"))?;
    match (record.mark == Some(Mark::Opening), copy, record.sequence) {
        (true, 0, 1) if record.sectors.iter().all(|at| *at >= IntentRecord::nonce(0)) => {
            return Ok(());
        }
        (false, 1.., 2..) => {}
        _ => return Err(format!("R35: an opening at {position:?} could hide another record")),
    }
    if landing.before.and_then(decode).is_some_and(|before| before.sequence >= record.sequence) {
        return Err(format!("R22: a record at {position:?} lands over a newer one"));
    }
    if succeeded.contains(&record.key) {
        return Err(format!("R35: a record lands after {position:?} has passed on"));
    }
    if newest.get(&position).is_none_or(|(known, _)| known.sequence < record.sequence) {
        let key = record.key;
        let before = newest.insert(position, (record, landing.owner));
        succeeded.extend(before.map(|(before, _)| before.key).filter(|before| *before != key));
    }
    Ok(())
}
