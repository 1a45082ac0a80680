//! What `lunfs vm` and `lunfs replicate` print with `--json`.

use lunfs_api::record;
use lunfs_api::watchlist::Subject;

record! {
    /// The output of `replicate` and `vm switch`.
    pub struct Replicated {
        /// Each VM, and each disk or group of disks.
        pub subjects: Vec<ReplicatedSubject>,
    }

    /// The result of one replication.
    pub struct ReplicatedSubject {
        /// The domain, or the path of the first disk.
        pub name: String,
        /// The snapshot that all its replicas have received; null if it has failed or was skipped.
        pub snapshot: Option<String>,
        /// Why it has failed, or null.
        pub error: Option<String>,
        /// The data that was sent.
        #[unit(bytes)]
        pub transferred: u64,
        /// The path of each replica at the other site.
        #[each("an absolute path")]
        pub replicas: Vec<String>,
        /// The number of the recovery point there; null without a new one.
        #[unit(id)]
        pub point: Option<u64>,
    }

    /// The output of `vm add`.
    pub struct AddedVm {
        /// The name of the domain.
        pub name: String,
        /// How it reaches its disks on volumes.
        #[each("`vhost-user-blk`, `file`, `nbd` or `mount`")]
        pub attachments: Vec<String>,
        /// It runs, and has those only from its next start on.
        pub needs_restart: bool,
        /// It is under HA.
        pub ha: bool,
        /// What an administrator should still change.
        #[each("a remark, for people")]
        pub attention: Vec<String>,
    }

    /// A snapshot of a VM.
    pub struct VmSnapshot {
        /// The name of the domain.
        pub vm: String,
        /// Its name. That of the snapshot on each disk has `lunfs-vm-` in front.
        pub name: String,
        /// When it was taken, since 1970.
        #[unit(ms)]
        pub created_ms: u64,
        /// Its disks.
        #[each("an absolute path")]
        pub disks: Vec<String>,
        /// Why it can only be deleted, or null.
        pub defect: Option<String>,
        /// The guest's file systems are known to have been frozen for it.
        pub frozen: bool,
    }

    /// The output of `vm snapshot rollback`.
    pub struct RolledBack {
        /// The snapshot.
        #[key(flatten)]
        pub snapshot: VmSnapshot,
        /// The disks that the VM has lost, and that stay on their volumes.
        #[each("an absolute path")]
        pub detached: Vec<String>,
    }

    /// The output of `vm snapshot list`.
    pub struct VmSnapshots {
        /// The oldest first.
        pub snapshots: Vec<VmSnapshot>,
    }

    /// The output of `vm restore`.
    pub struct RestoredVm {
        /// The name of the domain, or `vm/ID`.
        pub name: String,
        /// The ID of the backup.
        pub backup: String,
        /// Its disks that the backup has; with --file, none.
        #[each("an absolute path")]
        pub disks: Vec<String>,
        /// The snapshot that has its state before the restore, or null.
        pub snapshot: Option<String>,
        /// The disks that it has lost, and that stay on their volumes.
        #[each("an absolute path")]
        pub detached: Vec<String>,
        /// With --file: the new directory that has the files; otherwise null.
        pub directory: Option<String>,
    }

    /// The output of `vm clone`.
    pub struct ClonedVm {
        /// The name of the new domain.
        pub name: String,
        /// Its UUID.
        pub uuid: String,
        /// Its disks.
        #[each("an absolute path")]
        pub disks: Vec<String>,
    }

    /// The output of `vm rename`.
    pub struct RenamedVm {
        /// The name of the domain.
        pub name: String,
        /// The name that it had.
        pub previous_name: String,
        /// Its UUID.
        pub uuid: String,
    }

    /// What a VM has on storage.
    pub struct VmDetails {
        /// Its drives and its state, now and at its next start.
        pub files: Vec<VmFile>,
        /// The oldest first.
        pub snapshots: Vec<VmSnapshot>,
    }

    /// A file of a VM.
    pub struct VmFile {
        /// The name of its drive, such as `vda`; empty if it is no drive.
        pub drive: String,
        /// `disk`, `backing`, `medium`, `variables` or `tpm`.
        pub role: String,
        /// Its path, or the name of its device.
        pub path: String,
        /// Its size; null if it is missing, or no file.
        #[unit(bytes)]
        pub size: Option<u64>,
        /// What deleting it with its snapshots frees; null unless it is a lunfs disk.
        #[unit(bytes)]
        pub used: Option<u64>,
    }

    /// The output of `vm delete`.
    pub struct DeletedVm {
        /// The name of the domain.
        pub name: String,
        /// False in a dry run.
        pub deleted: bool,
        /// The disks, UEFI variables and TPM that go with it.
        #[each("an absolute path")]
        pub files: Vec<String>,
        /// It has an entry in HA, which goes too.
        pub ha: bool,
        /// The expectations that go too.
        pub expected: Vec<Subject>,
        /// Its files that stay.
        pub kept: Vec<KeptFile>,
        /// The other machines that have a definition of it. Their timers remove that, but not under
        /// lunfs 0.7.0.
        #[each("the name of a host")]
        pub machines: Vec<String>,
    }

    /// A file of a deleted VM that stays.
    pub struct KeptFile {
        /// Its path.
        pub path: String,
        /// Why, for people.
        pub why: String,
    }

    /// The output of `vm claim`.
    pub struct Claimed {
        /// The VMs.
        #[each("the name of a domain, or vm/ID")]
        pub vms: Vec<String>,
    }

    /// The output of `vm failover`.
    pub struct FailedOver {
        /// Each VM; with --list, each recovery point.
        pub vms: Vec<RecoveredVm>,
    }

    /// A VM at a recovery point.
    pub struct RecoveredVm {
        /// The name of a domain, or vm/ID.
        pub name: String,
        /// Its UUID, or null.
        pub uuid: Option<String>,
        /// The number of the point; null after a failure.
        #[unit(id)]
        pub point: Option<u64>,
        /// Its snapshot; null after a failure.
        pub snapshot: Option<String>,
        /// Its time since 1970, by the clock of the site that has sent it; null after a failure.
        #[unit(ms)]
        pub as_of_ms: Option<u64>,
        /// The paths of its disks; with --test, of their clones.
        #[each("an absolute path")]
        pub disks: Vec<String>,
        /// The files that were not sent, and without which it cannot start here.
        #[each("a path, or a pool and a volume")]
        pub lacks: Vec<String>,
        /// The disks that it writes and that were not sent, whatever this machine has there.
        #[each("an absolute path")]
        pub unsent: Vec<String>,
        /// Null: no copy of its definition is written.
        pub definition: Option<String>,
        /// It runs now. False without --start.
        pub is_running: bool,
        /// With --test: the name of the test VM. Otherwise null.
        pub test: Option<String>,
        /// Why it has failed, or null.
        pub error: Option<String>,
    }
}
