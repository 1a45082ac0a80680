//! Reads the state of a disk from its inode, attributes, lock entries, openers and handles
//! (docs/reference/format.md). No other file interprets them to refuse an operation.

use lunfs_format::xattr::{
    ANCHOR_XATTR, NEEDED_BY_XATTR, OFFLOAD_XATTR, ROLE_XATTR, ROLLBACK_XATTR, SHARED_XATTR,
    SOURCE_XATTR, THICK_XATTR,
};
use lunfs_format::{Access, Holder, Inode, RangeLock, RangeMode};
use lunfs_rules::disk_state::{Condition, DiskState, Fact, Operation, User};
use lunfs_rules::image_locks::{READ_BYTE, WRITE_BYTE};

use super::Files;
use super::attributes::{read_lock_entries, read_value};
use super::exported::{
    AWAITED, CREATING, GIVES_UP, Parked, THROUGH_EXPORT, VM_OPEN, is_of_daemon, is_snapshot_marker,
    snapshot_byte,
};
use super::openers::read_opener_entries;
use crate::chain::source::SourceMode;
use crate::error::{Error, Kind, Result};
use crate::inode::handles::decode_openers;
use crate::store::load::HeldTree;
use crate::store::tree::NodeStore;
use crate::types::FileId;

/// A file whose state is wanted.
pub(crate) struct Subject<'a, S> {
    pub file: FileId,
    pub inode: &'a Inode,
    pub nodes: &'a S,
    /// Only the readers of this snapshot count.
    pub snapshot: Option<&'a [u8]>,
}

/// The facts so far.
struct Reading<'a, S> {
    files: &'a Files,
    of: Subject<'a, S>,
    operation: Option<Operation>,
    state: DiskState,
    damage: Option<Error>,
}

pub(crate) fn role_of(value: Option<&[u8]>) -> Condition {
    match value {
        None => Condition::Ordinary,
        Some(role) if role.starts_with(br#"{"kind":"replica""#) => Condition::Replica,
        Some(role) if role.starts_with(br#"{"kind":"moved""#) => Condition::Moved,
        Some(_) => Condition::Unfinished,
    }
}

/// What a lock of a process says, given all locks of the file.
fn use_by_process(lock: &RangeLock, all: &[RangeLock]) -> Condition {
    let has = |byte| {
        let mut own = all.iter().filter(|it| it.lock_owner == lock.lock_owner);
        own.any(|it| {
            (it.handle & GIVES_UP != 0 && it.mode == RangeMode::Read)
                && (it.first..=it.last).contains(&byte)
        })
    };
    match (has(READ_BYTE), has(WRITE_BYTE)) {
        (_, true) => Condition::VmWrites,
        (true, false) => Condition::VmReads,
        (false, false) => Condition::Locked,
    }
}

impl Files {
    /// The condition that stands for the role of a disk. The caller holds the guard.
    pub(crate) async fn role(&self, disk: FileId) -> Result<Condition> {
        let (store, inode) =
            (HeldTree { store: &self.store, id: disk }, self.inodes.current_ref(disk));
        Ok(role_of(read_value(&store, &inode.xattrs, ROLE_XATTR).await?.as_deref()))
    }

    /// The state of a file, and the damage that hides a part of it. Its users may have died. It
    /// counts as `Incomplete` while it has the record of a source, which outlasts the fill.
    pub(crate) async fn read_state(
        &self,
        of: Subject<'_, impl NodeStore>,
    ) -> Result<(DiskState, Option<Error>)> {
        self.read_state_for(of, None).await
    }

    /// The same for an operation. Only a start heeds the openers of a plain file.
    pub(super) async fn read_state_for(
        &self,
        of: Subject<'_, impl NodeStore>,
        operation: Option<Operation>,
    ) -> Result<(DiskState, Option<Error>)> {
        let mut reading =
            Reading { files: self, of, operation, state: DiskState::default(), damage: None };
        reading.add_inode();
        let is_disk = reading.of.inode.top.is_some();
        let has_role = is_disk && reading.add_attributes().await?;
        reading.add_locks(has_role).await?;
        if is_disk || operation == Some(Operation::Start) {
            reading.add_openers().await?;
        }
        Ok((reading.state, reading.damage))
    }
}

impl<S: NodeStore> Reading<'_, S> {
    fn add_if(&mut self, holds: bool, condition: Condition) {
        self.state.facts.extend(holds.then_some(Fact { condition, user: None }));
    }

    fn add_user(&mut self, condition: Condition, host: Holder, pid: u32) {
        let is_local = host == self.files.members.me();
        if is_local || !self.files.members.has_ended(host) {
            let user = Some(User { host, is_local, name: None, pid });
            self.state.facts.push(Fact { condition, user });
        }
    }

    fn unless_damaged<T: Default>(&mut self, read: Result<T>) -> Result<T> {
        match read {
            Err(e) if e.kind == Kind::Corrupt => {
                self.damage.get_or_insert(e);
                Ok(T::default())
            }
            read => read,
        }
    }

    async fn attribute(&mut self, name: &[u8]) -> Result<Option<Vec<u8>>> {
        let value = read_value(self.of.nodes, &self.of.inode.xattrs, name).await;
        self.unless_damaged(value)
    }

    /// Counts the parked exports that the operation passes over.
    fn parked(&self, is_wanted: impl Fn(&Parked) -> bool) -> usize {
        let all = self.files.parked.borrow();
        let all = all.iter().filter(|_| self.operation == Some(Operation::Demote));
        all.filter(|it| it.disk == self.of.file && is_wanted(it)).count()
    }

    /// Whether a lock of this host follows the disk in a move, with its file export.
    fn follows_move(&self, lock: &RangeLock) -> bool {
        let is_of_client = |handle: &u64| handle & THROUGH_EXPORT != 0;
        let vm = self.files.vm(self.of.file);
        match lock.first {
            _ if self.operation != Some(Operation::Move) && self.parked(|_| true) == 0 => false,
            _ if !is_of_daemon(lock) => is_of_client(&lock.handle),
            VM_OPEN => vm.is_some_and(|vm| vm.handles.borrow().iter().all(is_of_client)),
            _ => {
                self.parked(|it| [Some(it.marker), it.writer_lock].contains(&Some(lock.handle))) > 0
            }
        }
    }

    fn add_inode(&mut self) {
        let (inode, me) = (self.of.inode, self.files.members.me());
        self.add_if(inode.nlink == 0, Condition::Deleted);
        self.add_if(inode.nlink > 1, Condition::HardLinks);
        if let Some(user) = inode.user.filter(|user| *user != me) {
            self.add_user(Condition::WrittenElsewhere, user, 0);
        }
        let Some(own) = self.files.inodes.states.borrow().get(&self.of.file).cloned() else {
            return;
        };
        let parked = self.parked(|it| it.is_writable);
        for (holds, condition) in [
            (own.handles.has_writer(), Condition::WrittenHere),
            (own.handles.writing.get() as usize > parked, Condition::OpenForWriting),
            (own.handles.is_open(), Condition::OpenHere),
        ] {
            if holds {
                self.add_user(condition, me, 0);
            }
        }
    }

    /// Returns whether the disk has a role.
    async fn add_attributes(&mut self) -> Result<bool> {
        for (name, condition) in [
            (ANCHOR_XATTR, Condition::Anchored),
            (OFFLOAD_XATTR, Condition::ArrayCopy),
            (NEEDED_BY_XATTR, Condition::Source),
            (THICK_XATTR, Condition::Thick),
            (ROLLBACK_XATTR, Condition::RollingBack),
        ] {
            let is_set = self.attribute(name).await?.is_some();
            self.add_if(is_set, condition);
        }
        let mode = self.attribute(SOURCE_XATTR).await?.and_then(|it| SourceMode::of(&it));
        self.add_if(mode.is_some(), Condition::Incomplete);
        self.add_if(mode == Some(SourceMode::ReadOnlyView), Condition::ReadOnlyBackup);
        let role = self.attribute(ROLE_XATTR).await?;
        self.add_if(true, role_of(role.as_deref()));
        Ok(role.is_some())
    }

    /// Follows `add_locks`: an export has its disk open even without a client.
    async fn add_openers(&mut self) -> Result<()> {
        let is_shared = self.attribute(SHARED_XATTR).await?.is_some();
        let entries = read_opener_entries(self.of.nodes, &self.of.inode.xattrs).await;
        for opener in decode_openers(&self.unless_damaged(entries)?) {
            if opener.access == Access::Write && self.files.is_remote_opener(self.of.file, &opener)
            {
                let is_export = |it: &Fact| {
                    it.condition == Condition::ExportedElsewhere
                        && it.user.as_ref().is_some_and(|user| user.host == opener.host)
                };
                if !self.state.facts.iter().any(is_export) {
                    self.add_user(Condition::OpenElsewhere, opener.host, 0);
                }
                self.add_user(Condition::OpenForWriting, opener.host, 0);
                if is_shared {
                    self.add_user(Condition::SharedElsewhere, opener.host, 0);
                }
            }
        }
        Ok(())
    }

    async fn add_locks(&mut self, has_role: bool) -> Result<()> {
        let entries = read_lock_entries(self.of.nodes, &self.of.inode.xattrs).await;
        let entries = self.unless_damaged(entries)?;
        let all: Vec<_> = entries.iter().filter_map(|it| RangeLock::decode(&it.1).ok()).collect();
        let of_vms: Vec<_> = all.iter().filter(|it| it.handle & GIVES_UP != 0).copied().collect();
        for lock in &all {
            let host = lock.lock_owner.host;
            let is_local = host == self.files.members.me();
            let condition = match lock.first {
                _ if is_local && self.follows_move(lock) => continue,
                _ if !is_of_daemon(lock) => match use_by_process(lock, &of_vms) {
                    // libvirt removes the scratch file of a backup before QEMU closes it.
                    Condition::VmWrites if is_local && self.of.inode.top.is_none() => {
                        Condition::Locked
                    }
                    condition => condition,
                },
                byte if is_snapshot_marker(lock) => match self.of.snapshot {
                    Some(name) if snapshot_byte(name) != byte => continue,
                    _ => Condition::SnapshotRead,
                },
                CREATING => Condition::Creating,
                AWAITED => Condition::GuestWaits,
                VM_OPEN => Condition::VmOpen,
                _ if has_role => Condition::Receiving,
                _ if is_local => Condition::Exported,
                _ => Condition::ExportedElsewhere,
            };
            self.add_user(condition, host, lock.pid);
        }
        Ok(())
    }
}
