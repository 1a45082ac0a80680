//! Pure validation rules for locks and protected blocks. Each returns the fault, if there is one.

use lunfs_format::{
    BlockNo, Content, Holder, Inode, JournalHeader, Lock, LockMode, LockObject, Tree, Version,
};

use super::slots::Slots;

/// Validates a lock that must cover `object`.
pub(super) fn lock(lock: &Lock, object: LockObject) -> Option<String> {
    if lock.object != object {
        return Some(format!("its lock covers {}, not {}", covers(lock.object), covers(object)));
    }
    match lock.mode {
        LockMode::Free | LockMode::Exclusive => None,
        LockMode::Deleted => Some("its lock is marked deleted".into()),
        LockMode::Shared | LockMode::MultiWriter | LockMode::Frozen => {
            Some(format!("its lock is in mode {:?}, which this version does not know", lock.mode))
        }
    }
}

fn covers(object: LockObject) -> &'static str {
    match object {
        LockObject::Group => "a group",
        LockObject::Inode => "an inode",
        LockObject::Journal => "a journal",
        LockObject::System => "a system object",
    }
}

/// Compares a protected block with the lock value block. They must match while the lock is free;
/// while it is held, the block must not be older.
pub(super) fn lvb(lock: &Lock, version: Version, checksum: u32) -> Option<String> {
    let expected = lock.lvb.version;
    if version < expected {
        return Some(format!(
            "its protected block has version {version}, its lock records {expected}: a write was \
             lost"
        ));
    }
    if lock.mode != LockMode::Free {
        return None;
    }
    if version > expected {
        return Some(format!(
            "its protected block has version {version}, but its lock is free and records \
             {expected}: it was written without the lock"
        ));
    }
    (checksum != lock.lvb.checksum).then(|| {
        format!(
            "its protected block has the checksum {checksum:#010x}, its lock records {:#010x} at \
             the same version {expected}: two different images of one version were written",
            lock.lvb.checksum
        )
    })
}

/// Validates the owner field of a protected block.
pub(super) fn owner(found: BlockNo, lock: BlockNo) -> Option<String> {
    (found != lock).then(|| {
        format!("its protected block belongs to the lock in block {found}, not to its own")
    })
}

/// Checks that an inode has the same birth as its lock.
pub(super) fn birth(inode: Version, lock: &Lock) -> Option<String> {
    let (found, expected) = (inode.birth, lock.generation.birth);
    (found != expected).then(|| {
        format!(
            "its inode is of birth {found}, its lock of birth {expected}: the inode is left over \
             from another file"
        )
    })
}

/// Checks that a deleted inode is empty.
pub(super) fn deleted(inode: &Inode) -> Option<String> {
    let is_empty = inode.content == Content::Empty && inode.xattrs == Tree::Empty;
    (!is_empty).then(|| "it is deleted but still has content, which will never be freed".into())
}

/// Compares two numbers that must be the same.
pub(super) fn count(what: &str, stored: u64, found: u64) -> Option<String> {
    (stored != found).then(|| format!("{what}: the stored count is {stored}, there are {found}"))
}

/// Validates the holder of a lock that was read before `slots`.
pub(super) fn holder(lock: &Lock, slots: &Slots) -> Option<String> {
    let holder = lock.holder?;
    let why = slots.fault_of(holder)?;
    Some(format!("its lock is held by {holder}, but {why}; it can never be acquired"))
}

/// Validates the newest header of a journal that was read before `slots`.
pub(super) fn journal(header: &JournalHeader, ring: u64, slots: &Slots) -> Option<String> {
    let position = header.tail_position;
    if position >= ring {
        return Some(format!(
            "its tail is at {position} of a ring of {ring} blocks: no replay finds it"
        ));
    }
    let writer = Holder { slot: header.slot, incarnation: header.incarnation };
    slots.fault_of(writer).map(|why| format!("it was written by {writer}, but {why}"))
}
