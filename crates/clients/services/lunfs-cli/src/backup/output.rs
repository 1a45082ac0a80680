//! What the commands of `lunfs backup` and `archive` print with `--json`.

use lunfs_api::backup::Finding;
use lunfs_api::record;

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

    /// The output of `exclude`.
    pub struct Excluded {
        /// The VM.
        pub name: String,
        /// No backup of it is made or expected.
        pub backup_excluded: bool,
        /// The drives that its backups leave out.
        #[each("the name of a drive")]
        pub excluded_drives: Vec<String>,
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
        /// The guest's file systems were frozen; null if it is of no VM, or of an older version.
        pub frozen: Option<bool>,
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
