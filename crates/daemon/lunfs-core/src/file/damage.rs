//! The damage list, through which all hosts learn of damaged blocks, and giving up deleted files
//! that cannot be freed.
//!
//! Invariants:
//! - Only a block that `probe` has confirmed is listed, or a flush log whose replay has failed.
//! - No block is freed or reused because of the list while the volume is mounted. The blocks of a
//!   damaged file that is deleted stay allocated, and its entry tells the checker why.

pub(crate) mod probe;

use lunfs_format::{Damage, LayerRef, Part};

use self::probe::Verdict;
use super::Files;
use super::attributes::{read_chunks, replacement_edits};
use crate::error::{Error, Kind, Result};
use crate::lock::suspects::lock_of;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::orphan::Orphan;
use crate::types::FileId;

/// A change of the damage list.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    /// Adds or replaces the entry of an object. A deletion stays recorded.
    Add(Damage),
    /// Removes the entry of an object, unless it records a deletion.
    Clear(LayerRef),
}

/// Applies a change. A full list forgets its oldest deletion, whose blocks may then stay allocated.
/// Without one it takes no more entries.
fn apply(list: &mut Vec<Damage>, change: Change) {
    let new = match change {
        Change::Add(new) => new,
        Change::Clear(object) => return list.retain(|it| it.object != object || it.is_deleted),
    };
    if let Some(old) = list.iter_mut().find(|it| it.object == new.object) {
        *old = Damage { is_deleted: old.is_deleted || new.is_deleted, ..new };
        return;
    }
    if list.len() >= Damage::MAX {
        let Some(oldest) = list.iter().position(|it| it.is_deleted) else { return };
        list.remove(oldest);
    }
    list.push(new);
}

impl Files {
    /// Changes the list in one transaction. The caller holds no guard.
    pub(crate) async fn change_damage_list(&self, changes: &[Change]) -> Result<()> {
        self.options.ensure_writable()?;
        self.store_damage_list(changes).await
    }

    async fn store_damage_list(&self, changes: &[Change]) -> Result<()> {
        let root = FileId::root(&self.sb);
        let guard = self.locks.acquire(root).await?;
        self.inodes.write_back(&guard).await?;
        let inode = self.inodes.current(root);
        let store = HeldTree { store: &self.store, id: root };
        let chunks = read_chunks(&store, &inode.xattrs, Damage::XATTR).await?;
        let old: Vec<u8> = chunks.iter().flat_map(|(_, chunk)| chunk.iter().copied()).collect();
        let mut list = Damage::decode_all(&old);
        changes.iter().for_each(|change| apply(&mut list, *change));
        let new = Damage::encode_all(&list);
        if new == old {
            return Ok(());
        }
        let value = Some(&new[..]).filter(|new| !new.is_empty());
        let edits = replacement_edits(chunks, Damage::XATTR, value);
        self.edit_attributes(root, inode, &edits, Purpose::Metadata).await
    }

    /// Makes a change of the list visible to the other hosts, which read it without its lock.
    pub(crate) async fn publish_damage_list(&self) -> Result<()> {
        self.store.journal().commit(&self.device).await?;
        self.store.journal().checkpoint(&self.device).await
    }

    /// Shows all hosts and the checker that a replay has failed with `error`, and has it repeated
    /// in the background. Fails only after a self-fence. The caller holds no guard.
    pub(crate) async fn record_failed_replay(&self, error: &Error) -> Result<()> {
        let Some(log) = error.failed_replay() else { return Ok(()) };
        // This host shows it even if it cannot write the list.
        self.locks.suspects.add(log);
        let record = async {
            let _operation = self.lifecycle.operation()?;
            let mut tx = self.store.begin(4, Purpose::Metadata).await?;
            tx.list_orphan(Orphan::Layer(log.object.into()));
            tx.finish().await?;
            // Also on a read-only mount, which would hide the log from the checker by its lock.
            self.store_damage_list(&[Change::Add(log)]).await?;
            self.publish_damage_list().await
        };
        match record.await {
            Err(e) if e.kind == Kind::Stopped => Err(e),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// The damage of a file or layer that has caused `error`, if it is confirmed.
    pub(crate) async fn confirm_cause(&self, error: &Error) -> Result<Option<Damage>> {
        let is_metadata = |it: &&Damage| it.part != Part::Group && !it.part.is_flush_log();
        let Some(suspect) = error.suspect.as_deref().filter(is_metadata) else {
            return Ok(None);
        };
        Ok(match self.confirm_damage(*suspect).await? {
            Verdict::Damaged(damage) => Some(damage),
            Verdict::Sound | Verdict::Gone | Verdict::Unknown => None,
        })
    }

    /// Records that `file` is about to be deleted without being freed, because of `damage` in it or
    /// in one of its layers.
    pub(crate) async fn record_deletion(&self, file: FileId, damage: Damage) -> Result<()> {
        let objects = [damage.object, file.into()];
        let deleted = |object| Change::Add(Damage { object, is_deleted: true, ..damage });
        match self.change_damage_list(&objects.map(deleted)).await {
            // The list itself is damaged. Without the entry, a repair frees less.
            Err(e) if e.kind == Kind::Corrupt => {}
            other => other?,
        }
        self.locks.suspects.remove(damage.object.addr);
        Ok(())
    }

    /// Unlists an orphan whose freeing has failed with `error`, if damage is the cause. Otherwise
    /// returns the error. The caller holds no guard.
    pub(super) async fn abandon_if_damaged(&self, file: FileId, error: Error) -> Result<()> {
        let list = self.store.orphan_list().addr;
        let cause = self.confirm_cause(&error).await?;
        let Some(damage) = cause.filter(|it| it.object.addr != list) else { return Err(error) };
        if damage == lock_of(file) && self.is_marked_deleted(file).await? {
            // A misread has raised the suspicion. The next pass frees the orphan.
            self.locks.suspects.remove(file.addr);
            return Err(error);
        }
        // A crash between the two transactions leaves the orphan listed, and this is repeated. In
        // the opposite order, the checker would take the file for one that a directory has lost.
        self.record_deletion(file, damage).await?;
        let mut tx = self.store.begin(8, Purpose::Metadata).await?;
        tx.unlist_orphan(list, Orphan::File(file));
        let unlisted = tx.finish().await;
        self.ignore_if_unlisted(Orphan::File(file), unlisted).await?;
        log_unfreed(file, damage);
        self.publish_damage_list().await
    }
}

/// Logs that a deleted file keeps its blocks.
pub(crate) fn log_unfreed(file: FileId, damage: Damage) {
    tracing::warn!(
        event = "damage_deleted",
        file = %file.addr,
        block = damage.block.0,
        "a damaged file was deleted; its space stays in use until `lunfs check --repair`"
    );
}

#[cfg(test)]
mod tests {
    use lunfs_format::BlockNo;

    use super::Change::{Add, Clear};
    use super::*;
    use crate::lock::suspects::inode_of;

    fn bad(addr: usize) -> Damage {
        inode_of(FileId { addr: BlockNo(addr as u64), birth: 1 })
    }

    fn deleted(addr: usize) -> Damage {
        Damage { is_deleted: true, ..bad(addr) }
    }

    #[test]
    fn the_list_has_one_entry_for_each_object_and_is_bounded() {
        let many = || (2..=Damage::MAX).map(bad);
        let around = |first, last| [first].into_iter().chain(many()).chain(last).collect();
        let table: [(Vec<Damage>, Change, Vec<Damage>); 8] = [
            (vec![bad(1)], Add(bad(1)), vec![bad(1)]),
            (vec![bad(1), bad(2)], Add(deleted(1)), vec![deleted(1), bad(2)]),
            (vec![deleted(1)], Add(deleted(1)), vec![deleted(1)]),
            (vec![deleted(1)], Add(bad(1)), vec![deleted(1)]),
            (vec![deleted(1)], Clear(bad(1).object), vec![deleted(1)]),
            (vec![bad(1), bad(2)], Clear(bad(1).object), vec![bad(2)]),
            (around(bad(1), None), Add(bad(999)), around(bad(1), None)),
            (around(deleted(1), None), Add(bad(999)), many().chain([bad(999)]).collect()),
        ];
        for (mut list, change, expected) in table {
            apply(&mut list, change);
            assert_eq!(list, expected, "{change:?}");
        }
    }
}
