//! What the commands of `lunfs backup`, `archive` and `replicate` print with `--json`.

use lunfs_api::backup::Finding;
use lunfs_api::record;
use lunfs_api::watchlist::Subject;

record! {
    /// The output of `init`.
    pub struct Initialised {
        /// The ID of the repository.
        pub id: String,
    }

    /// The output of `create`.
    pub struct Created {
        /// Each backup that was attempted.
        pub backups: Vec<CreatedBackup>,
    }

    /// The result of one backup.
    pub struct CreatedBackup {
        /// The domain, or the path of the first disk.
        pub name: String,
        /// The ID of its snapshot in restic; null if it has failed.
        pub id: Option<String>,
        /// Why it has failed, or null.
        pub error: Option<String>,
        /// The data that was read from the disks.
        #[unit(bytes)]
        pub read: u64,
        /// What was added to the repository.
        #[unit(bytes)]
        pub stored: u64,
        /// The guest's file systems were frozen for it.
        pub frozen: bool,
        /// The previous backup differed where no change was known, so all data was read.
        pub mismatch: bool,
    }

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
    }

    /// The output of `vm snapshot create`.
    pub struct TakenSnapshot {
        /// The snapshot.
        #[key(flatten)]
        pub snapshot: VmSnapshot,
        /// The guest's file systems were frozen.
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
        /// The other machines that keep a definition of it.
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
        /// The path of a copy of the definition that this machine has got, or null.
        pub definition: Option<String>,
        /// With --test: the name of the test VM. Otherwise null.
        pub test: Option<String>,
        /// Why it has failed, or null.
        pub error: Option<String>,
    }

    /// The output of `mend`.
    pub struct Mended {
        /// Each range that was attempted. Those that were mended by inheritance are left out.
        pub ranges: Vec<MendedRange>,
    }

    /// A range of a disk.
    pub struct MendedRange {
        /// Name of its snapshot; null for the disk itself.
        pub snapshot: Option<String>,
        /// Its start.
        #[unit(bytes)]
        pub offset: u64,
        /// Its length.
        #[unit(bytes)]
        pub length: u64,
        /// The ID of the backup from which it was mended; null if it is still damaged.
        pub backup: Option<String>,
    }

    /// The output of `list`.
    pub struct Listing {
        /// The backups, or with --pins the pins, oldest first.
        pub backups: Vec<ListedBackup>,
    }

    /// A backup in the repository.
    pub struct Named {
        /// The ID of its snapshot in restic.
        pub id: String,
        /// The domain, or the path of the first disk.
        pub name: String,
    }

    /// A backup in a list.
    pub struct ListedBackup {
        /// The backup.
        #[key(flatten)]
        pub backup: Named,
        /// Time in UTC, as in 2026-01-31T12:00:00.5Z.
        pub time: String,
        /// Its disks.
        #[each("the absolute path at that time")]
        pub disks: Vec<String>,
        /// Tells apart disks or domains that have had one name; null in backups of 0.4.0.
        pub series: Option<String>,
    }

    /// The output of `verify`.
    pub struct Verified {
        /// The backups that were read.
        pub backups: Vec<VerifiedBackup>,
    }

    /// A backup that was read.
    pub struct VerifiedBackup {
        /// The backup.
        #[key(flatten)]
        pub backup: Named,
        /// Why it cannot be restored; null if it is intact.
        pub error: Option<String>,
    }

    /// The output of `restore` and `mount`.
    pub struct Restored {
        /// The ID of the backup.
        pub id: String,
        /// The new disks.
        #[each("an absolute path")]
        pub disks: Vec<String>,
        /// The file for `virsh define`, or the configuration for Proxmox VE; null if none was
        /// written.
        pub definition: Option<String>,
        /// What `restore --keep-going` has not restored, or not with certainty.
        pub lost: Vec<Lost>,
    }

    /// A part of a backup that was not restored, or not with certainty.
    pub struct Lost {
        /// The path in the backup.
        pub path: String,
        /// A range that is zeroes now; null if this concerns the whole file.
        #[unit(bytes)]
        #[each("its start, then its end")]
        pub range: Option<[u64; 2]>,
        /// The cause, for people.
        pub why: String,
    }

    /// The output of `prune`.
    pub struct Pruned {
        /// The backups that were removed, or with --dry-run would be.
        pub backups: Vec<Named>,
    }

    /// The output of `watch`.
    pub struct Watched {
        /// The disks that need a backup as their source.
        #[unit(count)]
        pub disks: usize,
        /// What is wrong.
        pub findings: Vec<Finding>,
    }

    /// The output of `lunfs archive`.
    pub struct Archived {
        /// Each disk that was examined.
        pub disks: Vec<Examined>,
    }

    /// The result for one disk.
    pub struct Examined {
        /// Absolute path.
        pub path: String,
        /// The backup that has its data now; null if it was not archived.
        pub id: Option<String>,
        /// The space that was freed, or with --dry-run would be.
        #[unit(bytes)]
        pub freed: u64,
        /// Why it stays, or null.
        pub skipped: Option<String>,
        /// Why it could not be archived, or null.
        pub error: Option<String>,
    }
}
