//! R18: a host releases no lock while its kernel may still use a cache grant under it.

use std::cell::RefCell;
use std::collections::BTreeMap;

use lunfs_core::FileId;
use lunfs_format::{Holder, Lock, LockMode, SECTOR};

use super::{Layout, Region};
use crate::executor::Owner;
use crate::lun::observer::Landing;

/// The world time until which the kernel of a process uses a grant.
#[derive(Default)]
pub struct Grants(RefCell<BTreeMap<(Owner, FileId), u64>>);

impl Grants {
    /// Records a grant.
    pub fn add(&self, owner: Owner, file: FileId, until: u64) {
        self.0.borrow_mut().insert((owner, file), until);
    }

    /// Whether the kernel of `owner` uses a grant for `file` at `time`.
    pub fn has(&self, owner: Owner, file: FileId, time: u64) -> bool {
        self.0.borrow().get(&(owner, file)).is_some_and(|until| time < *until)
    }

    /// Records a revocation.
    pub fn remove(&self, owner: Owner, file: FileId) {
        self.0.borrow_mut().remove(&(owner, file));
    }

    /// Checks a write of `me`. Its kernel knows of a deletion.
    pub(super) fn landed(
        &self,
        landing: &Landing<'_>,
        me: Option<Holder>,
        layout: &Layout,
    ) -> Result<(), String> {
        let Region::Block(addr) = layout.region(landing.at) else { return Ok(()) };
        let decode = |bytes: &[u8]| Lock::decode(bytes.get(..SECTOR)?, layout.volume, addr).ok();
        let Some(lock) = decode(landing.after) else { return Ok(()) };
        let file = FileId { addr, birth: lock.generation.birth };
        let was_held = landing.before.and_then(decode).is_some_and(|old| old.holder == me);
        let is_release = was_held && lock.holder != me && lock.mode != LockMode::Deleted;
        if is_release && self.has(landing.owner, file, landing.time) {
            return Err(format!("R18: lock {addr} is released before its cache grant is revoked"));
        }
        Ok(())
    }
}
