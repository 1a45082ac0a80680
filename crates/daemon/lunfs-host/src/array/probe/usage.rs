//! Decides whether a LUN may be tested, and removes the remains of a killed probe.

use std::sync::Arc;

use lunfs_core::env::{IoError, Reservations as _};
use lunfs_format::{BLOCK, HeartbeatState, Locking, ReservationKey, SUPERBLOCK_COPIES, Superblock};
use lunfs_sys::random_bytes;

use super::scratch::{is_stamp, is_zero};
use crate::array::Array;
use crate::array::path::Path;
use crate::array::self_test::SCRATCH_BLOCK;
use crate::lun::{Source, SourceKind};
use crate::machine::heartbeats::{Heartbeats, superblock};
use crate::machine::preflight;

/// The start of a probe's keys.
const KEY_MARK: &[u8; 5] = b"probe";

/// The keys of one probe: of the holder of its reservation, and of the path that it preempts.
pub fn keys() -> [ReservationKey; 2] {
    let mut bytes = random_bytes::<8>();
    bytes[..KEY_MARK.len()].copy_from_slice(KEY_MARK);
    let number = u64::from_be_bytes(bytes);
    [number, number ^ 1].map(|number| ReservationKey::new(number).expect("the mark is not zero"))
}

fn is_of_probe(key: &ReservationKey) -> bool {
    key.0.get().to_be_bytes().starts_with(KEY_MARK)
}

/// Whether other machines may be sending the LUN COMPARE AND WRITE, as those of VMFS do too. A
/// reservation command could then deadlock SCST.
pub fn may_get_compares(source: &Source) -> bool {
    if let Some(it) = superblock(source) {
        return it.device_identity.is_some() && it.locking() == Locking::CompareAndWrite;
    }
    let scratch = source.read_blocking(SCRATCH_BLOCK.offset(), BLOCK);
    source.kind() == SourceKind::BlockDevice
        && !scratch.is_ok_and(|block| is_stamp(&block))
        && !matches!(preflight::data_on_device(source), Ok(None))
}

impl Array {
    /// Takes this machine's paths for the tests. Returns why the LUN must only be read, if so.
    pub(super) async fn claim_for_probe(
        &self,
        path: &Arc<Path>,
    ) -> Result<Option<String>, IoError> {
        if self.ensure_sole_key_manager().is_err() {
            return Ok(Some("multipathd manages its keys".into()));
        }
        if !self.lock_paths().map_err(|e| IoError::Failed(e.0))? {
            return Ok(Some("another lunfs process of this machine uses it".into()));
        }
        let mut status = self.status().await?;
        if !status.keys.is_empty() && status.keys.iter().all(is_of_probe) {
            self.remove_remains(path).await?;
            status = self.status().await?;
        }
        Ok(match status.keys.first() {
            Some(_) if status.keys.iter().all(is_of_probe) => Some(
                "a probe runs or was killed on another machine, or over an earlier login of this \
                 one; run it there again, or remove its keys on the array"
                    .into(),
            ),
            Some(key) => Some(format!("the key {key} is registered")),
            None if status.reservation.is_some() => Some("it is reserved".into()),
            None => self.user_by_contents(),
        })
    }

    /// Only keys of probes are registered, and no other probe runs on this machine. A probe starts
    /// only on a LUN without a reservation, so its own fences no host.
    async fn remove_remains(&self, path: &Arc<Path>) -> Result<(), IoError> {
        self.find_keys().await?;
        let own = self.paths.filter(|path| path.key().as_ref().is_some_and(is_of_probe));
        // Before the keys go: after a kill between the two, nothing would show whose stamp it is.
        if !own.is_empty() && is_stamp(&self.read_scratch(path).await?) {
            let mut restored = Ok(());
            for path in &own {
                restored = self.restore_scratch(path, vec![0; self.block_size()]).await;
                if restored.is_ok() {
                    break;
                }
            }
            restored?;
        }
        for (path, key) in own.iter().filter_map(|path| Some((path.id, path.key()?))) {
            self.unregister(path, key).await?;
        }
        Ok(())
    }

    /// `None`: the LUN is empty, or holds a volume without hosts. Either way its scratch block is
    /// zero.
    pub(super) fn user_by_contents(&self) -> Option<String> {
        let read = |at: u64| self.source.read_blocking(at, BLOCK);
        // The second copy survives other software's formatting.
        let first = SUPERBLOCK_COPIES[0];
        let is_volume = read(first.offset()).is_ok_and(|it| Superblock::decode(&it, first).is_ok())
            && read(SCRATCH_BLOCK.offset()).is_ok_and(|block| is_zero(&block));
        let Some(volume) = Heartbeats::of(&self.source).filter(|_| is_volume) else {
            return match preflight::data_or_user(self.source.path()) {
                Ok(data) => data.map(|data| format!("it holds {data}")),
                Err(e) => Some(e.to_string()),
            };
        };
        let slots = volume.read_all();
        match slots.iter().find(|slot| slot.state != HeartbeatState::Free) {
            Some(host) => Some(format!("the host {} has a slot of its volume", host.name)),
            None => (slots.len() != volume.superblock().slot_count as usize)
                .then(|| "a slot of its volume cannot be read".into()),
        }
    }
}
