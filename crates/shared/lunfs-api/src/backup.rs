//! What is wrong in a machine's repositories. `lunfs backup` writes it to a local file, which the
//! diagnosis reads.

use crate::names::names;
use crate::record;
use crate::watchlist::{Routine, Subject};

/// The file with a list of [`Finding`].
pub const FINDINGS: &str = "/var/lib/lunfs/backup-findings.json";

names! {
    /// The kinds of findings, which are codes of `status`.
    pub enum Code {
        /// The sources of a volume have not been examined for a day, or not all of them.
        Unchecked = "archive_unchecked",
        /// A disk needs a backup that cannot be read.
        Unreadable = "archive_unreadable",
        /// It can be read, but the next prune would remove it.
        PinLost = "pin_lost",
        /// That was so, and has been mended.
        PinRenewed = "pin_renewed",
        /// No disk needs a pin.
        PinUnused = "pin_unused",
        /// A backup is damaged, and no later one has replaced it.
        Damaged = "backup_damaged",
        /// The repository of an expected backup cannot be opened, or has no backup of that name.
        Lost = "backup_lost",
        /// Old backups were not removed.
        RetentionFailed = "retention_failed",
        /// A timer cannot use its arguments.
        SettingsInvalid = "settings_invalid",
        /// A guest may have stayed frozen or paused after its snapshot.
        GuestHeld = "guest_held",
    }
}

record! {
    /// Something that is wrong in a repository.
    pub struct Finding {
        /// Its kind, which is also a code of `lunfs status`.
        pub code: Code,
        /// The ID of the repository; empty if it concerns all. For `backup_lost`, its location.
        pub repository: String,
        /// The backup, disk, pin or mount.
        pub name: String,
        /// The mount that it concerns; empty if that is any.
        pub mountpoint: String,
        /// For people.
        pub what: String,
        /// What to do.
        pub advice: String,
        /// From when on it counts, since 1970.
        #[unit(ms)]
        pub due_ms: u64,
    }
}

impl Finding {
    /// Whether this loss is that of an expected backup. One without a name is that of them all.
    pub fn concerns(&self, expected: &Subject) -> bool {
        expected.kind == Routine::Backup
            && expected.target == self.repository
            && (self.name.is_empty() || self.name == expected.name)
    }

    /// Whether data is lost or about to be, or a guest is out of service.
    pub fn is_critical(&self) -> bool {
        matches!(self.code, Code::Unreadable | Code::PinLost | Code::GuestHeld)
    }
}
