//! The snapshots that lunfs names itself.

/// Begins the names of the snapshots that a transfer makes for itself.
pub const TEMPORARY: &str = "lunfs-transfer-";
/// Begins the names of the snapshots on which the next backup builds.
pub const BACKED_UP: &str = "lunfs-backup-";
/// Begins the names of the snapshots of `lunfs replicate`.
pub const REPLICATED: &str = "lunfs-replica-";
/// Begins the name of the snapshot that keeps a demoted disk's last state.
pub const DEMOTED: &str = "demoted-";
/// Begins the names of the snapshots of `lunfs vm snapshot`.
pub const OF_VM: &str = "lunfs-vm-";

/// Whether a routine of a disk keeps this snapshot for its next run. On any other disk, nothing
/// would delete it.
pub fn is_of_routine(name: &str) -> bool {
    [BACKED_UP, REPLICATED].iter().any(|prefix| name.starts_with(prefix))
}

/// Whether a person has asked for a snapshot, of a disk or of its VM. Backups, replication and
/// transfers make the others again.
pub fn is_wanted(name: &str) -> bool {
    !is_of_routine(name) && !name.starts_with(TEMPORARY)
}
