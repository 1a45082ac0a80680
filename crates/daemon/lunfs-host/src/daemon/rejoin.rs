//! Reads what the parent of a fenced daemon must know before it starts another one.
//!
//! It writes nothing and sends no command to the array. It blocks for as long as the LUN does.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lunfs_format::{Heartbeat, HeartbeatState, SlotNo, Superblock};
use lunfs_rules::rejoin::{LunState, Refusal};
use lunfs_sys::{HostError, Result, ofd};

use super::parent::Announcement;
use crate::lun::{Access, FileKey, Source, SourceKind};
use crate::machine::fence::liveness_byte;
use crate::machine::heartbeats::Heartbeats;

/// A daemon that has joined and ended.
#[derive(Clone)]
pub struct Predecessor {
    /// The canonical path of its source.
    pub source: PathBuf,
    /// The file that had this path.
    pub file: FileKey,
    /// Its volume and slot.
    pub announced: Announcement,
}

/// Differs after `format`, `resignature` and `tune --fence`.
pub fn fingerprint(superblock: &Superblock) -> String {
    format!("{}/{}", superblock.identity, superblock.device_identity.as_deref().unwrap_or("local"))
}

impl Predecessor {
    /// Reads the LUN at `path`. A device may have returned under another number.
    pub fn examine(&self, path: &Path) -> Result<Result<LunState, Refusal>> {
        let unreadable = |what| HostError::new(format!("{what} is unreadable or damaged"));
        let source = Arc::new(Source::open(path, Access::ReadOnly)?);
        let slots = Heartbeats::of(&source).ok_or_else(|| unreadable("the superblock"))?;
        let (superblock, is_image) = (slots.superblock(), source.kind() == SourceKind::Image);
        if fingerprint(superblock) != self.announced.fingerprint
            || (is_image && source.file_key()? != self.file)
        {
            return Ok(Err(Refusal::Replaced));
        }
        let slot = SlotNo(self.announced.slot);
        let found = slots.read(slot).ok_or_else(|| unreadable("the slot of this host"))?;
        let has_ended = found.incarnation.0 > self.announced.incarnation;
        let is_ours = found.incarnation.0 == self.announced.incarnation
            && found.state != HeartbeatState::Free;
        if !has_ended && !is_ours {
            return Ok(Err(Refusal::RolledBack));
        }
        let is_drained = match superblock.device_identity {
            Some(_) if !is_image => !self.is_locked(ofd::PATHS)?,
            // A local takeover has awaited this lock, and the slot's next host may hold it now.
            _ => has_ended || !self.is_locked(liveness_byte(slot))?,
        };
        let late_writes = if is_image { Duration::ZERO } else { superblock.late_writes() };
        let is_in_use = has_host(&found) || slots.read_all().iter().any(has_host);
        Ok(Ok(LunState { is_drained, late_writes, is_in_use }))
    }

    /// Tests a lock on the daemon's own file. A device that was removed has failed its requests.
    fn is_locked(&self, byte: u64) -> Result<bool> {
        let source = match Source::open(&self.source, Access::ReadOnly) {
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
