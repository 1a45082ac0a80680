//! R20 to R22: locking by intent records.
//!
//! | event | precondition |
//! |---|---|
//! | a copy of a record lands | its sequence number is above that of the copy it replaces |
//! | a write of a sector lands | the newest record at its writer's position names the sector |
//! | | no other process has changed the sector since the write was submitted |

use std::cell::RefCell;
use std::collections::BTreeMap;

use lunfs_format::{INTENT_COPIES, INTENTS_START, IntentRecord, Position, SECTOR};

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
        let State { newest, pending } = &mut *self.0.borrow_mut();
        let Landing { at, owner, .. } = *landing;
        if layout.region(at) == Region::Intents {
            return record_landed(newest, landing, layout);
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

fn record_landed(
    newest: &mut BTreeMap<Position, (IntentRecord, Owner)>,
    landing: &Landing<'_>,
    layout: &Layout,
) -> Result<(), String> {
    let index = (landing.at - INTENTS_START.offset()) / u64::from(layout.geometry.logical_block);
    let index = u32::try_from(index).expect("within the area");
    let position = Position(index / INTENT_COPIES);
    if landing.request != Request::Compare {
        newest.remove(&position);
        return Ok(());
    }
    let decode = |bytes: &[u8]| {
        IntentRecord::decode(&bytes[..SECTOR], layout.volume, position, index % INTENT_COPIES).ok()
    };
    let record = decode(landing.after).ok_or(format!("{position:?} gets no valid record"))?;
    if landing.before.and_then(decode).is_some_and(|before| before.sequence >= record.sequence) {
        return Err(format!("R22: a record at {position:?} lands over a newer one"));
    }
    if newest.get(&position).is_none_or(|(known, _)| known.sequence < record.sequence) {
        newest.insert(position, (record, landing.owner));
    }
    Ok(())
}
