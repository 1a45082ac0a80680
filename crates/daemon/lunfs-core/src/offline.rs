//! What `lunfs-check` needs of the core to repair a volume that no host has mounted.
//!
//! Invariant: nothing here is above `membership`, so that the checker shares no bugs with the
//! layers whose work it checks.

pub use crate::device::Device;
pub use crate::format::{
    IN_REPAIR, erase_intents, free_lock, lock_block, new_inode, new_superblock, repair_mark,
    with_repair_mark,
};
pub use crate::membership::{ensure_no_heartbeats, exclude_hosts_of};
pub use crate::traces::explain;
