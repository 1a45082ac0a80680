//! Reads what an unattended start must know of the LUN.
//!
//! It writes nothing and sends no command to the array. It blocks for as long as the LUN does.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lunfs_format::{Heartbeat, HeartbeatState, SlotNo, Superblock};
use lunfs_rules::rejoin::{Confirmed, LunState, Refusal};
use lunfs_sys::text::decode;
use lunfs_sys::{HostError, Result, ofd};
use serde::{Deserialize, Serialize};

use super::parent::Announcement;
use crate::lun::{Access, FileKey, Source, SourceKind};
use crate::machine::fence::liveness_byte;
use crate::machine::heartbeats::Heartbeats;

/// A daemon that has joined.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Predecessor {
    /// The canonical path of its source, encoded.
    pub source: String,
    /// The file that had this path.
    pub file: FileKey,
    /// Its process, as `own_identity` names it.
    pub process: String,
    /// Its volume and slot.
    pub announced: Announcement,
    /// Its last heartbeats.
    pub confirmed: Confirmed,
}

/// What a read of the LUN has found.
pub type Reading = Result<LunState, Refusal>;

/// Differs after `format`, `resignature` and `tune --fence`.
pub fn fingerprint(superblock: &Superblock) -> String {
    format!("{}/{}", superblock.identity, superblock.device_identity.as_deref().unwrap_or("local"))
}

/// Reads the LUN at `path`. A device may have returned under another number.
pub fn examine(path: &Path, predecessor: Option<&Predecessor>) -> Result<Reading> {
    let source = Arc::new(Source::open(path, Access::ReadOnly)?);
    let slots = Heartbeats::try_of(&source)?;
    let late_writes = match &slots {
        Some(slots) if source.kind() != SourceKind::Image => slots.superblock().late_writes(),
        _ => Duration::ZERO,
    };
    match predecessor {
        Some(daemon) => {
            daemon.examine(&slots.ok_or_else(|| unreadable("the superblock"))?, late_writes)
        }
        // If the source has no volume, the daemon says what it has.
        None => Ok(Ok(LunState {
            is_drained: true,
            late_writes,
            is_in_use: true,
            is_taken_over: false,
        })),
    }
}

/// Whether the LUN at `path` lacks what it has confirmed to a daemon of an earlier boot. Another
/// volume proves nothing, nor does a damaged slot.
pub fn has_gone_back(path: &Path, daemon: &Predecessor) -> Result<bool> {
    let source = Arc::new(Source::open(path, Access::ReadOnly)?);
    let Some(slots) = Heartbeats::try_of(&source)? else { return Ok(false) };
    let is_same = fingerprint(slots.superblock()) == daemon.announced.fingerprint;
    Ok(is_same && slots.read(SlotNo(daemon.announced.slot)).is_some_and(|it| daemon.is_after(&it)))
}

fn unreadable(what: &str) -> HostError {
    HostError::new(format!("{what} is unreadable or damaged"))
}

impl Predecessor {
    fn examine(&self, slots: &Heartbeats, late_writes: Duration) -> Result<Reading> {
        let superblock = slots.superblock();
        let is_image = slots.source().kind() == SourceKind::Image;
        if fingerprint(superblock) != self.announced.fingerprint
            || (is_image && slots.source().file_key()? != self.file)
        {
            return Ok(Err(Refusal::Replaced));
        }
        let slot = SlotNo(self.announced.slot);
        let found = slots.read(slot).ok_or_else(|| unreadable("the slot of this host"))?;
        let has_ended = found.incarnation.0 > self.announced.incarnation;
        if self.is_after(&found) {
            return Ok(Err(Refusal::RolledBack));
        }
        let is_on_array = superblock.device_identity.is_some() && !is_image;
        let is_drained = match is_on_array {
            true => !self.is_locked(ofd::PATHS)?,
            // A local takeover has awaited this lock, and the slot's next host may hold it now.
            false => has_ended || !self.is_locked(liveness_byte(slot))?,
        };
        let is_in_use = has_host(&found) || slots.read_all().iter().any(has_host);
        // A local host takes over any dead daemon at once, and has awaited its writes.
        let is_taken_over = is_on_array && (has_ended || found.state == HeartbeatState::Claimed);
        Ok(Ok(LunState { is_drained, late_writes, is_in_use, is_taken_over }))
    }

    /// Whether its slot is older than this daemon has known it.
    fn is_after(&self, found: &Heartbeat) -> bool {
        found.incarnation.0 <= self.announced.incarnation && !self.is_current_in(found)
    }

    /// Whether a slot has this daemon, and none of its confirmed heartbeats is missing.
    fn is_current_in(&self, found: &Heartbeat) -> bool {
        if found.incarnation.0 != self.announced.incarnation || found.state == HeartbeatState::Free
        {
            return false;
        }
        // The counter of a slot that an offline command has rewritten proves nothing.
        !has_host(found)
            || (found.run == self.announced.run && !self.confirmed.is_newer_than(found.counter))
    }

    /// Tests a lock on the daemon's own file. A device that was removed has failed its requests.
    fn is_locked(&self, byte: u64) -> Result<bool> {
        let source = match Source::open(Path::new(&decode(&self.source)), Access::ReadOnly) {
            Err(e) if e.kind() == Some(ErrorKind::NotFound) => return Ok(false),
            opened => opened?,
        };
        let held = ofd::held_elsewhere(&source, byte, 1)
            .map_err(|e| HostError::io("cannot test the lock of the old daemon", e))?;
        Ok(held.is_some() && source.file_key()? == self.file)
    }
}

/// An offline command erases the run of the slots that it marks dead.
fn has_host(slot: &Heartbeat) -> bool {
    slot.state != HeartbeatState::Free && slot.run != [0; 16]
}
