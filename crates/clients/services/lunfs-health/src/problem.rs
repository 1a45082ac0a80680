//! A problem, how urgent it is, and its form for scripts.

use lunfs_api::record;

/// How urgent a problem is, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// There is no problem.
    Ok,
    /// Something could not be checked.
    Unknown,
    /// Everything works, or will again without help.
    Warning,
    /// I/O fails or waits, or is about to, until someone acts.
    Critical,
}

impl Level {
    /// For scripts: a released name.
    pub fn name(self) -> &'static str {
        match self {
            Level::Ok => "ok",
            Level::Unknown => "unknown",
            Level::Warning => "warning",
            Level::Critical => "critical",
        }
    }

    /// The exit code of a Nagios plugin.
    pub fn exit_code(self) -> u8 {
        match self {
            Level::Ok => 0,
            Level::Warning => 1,
            Level::Critical => 2,
            Level::Unknown => 3,
        }
    }

    pub(crate) fn problem(
        self,
        code: &'static str,
        what: impl Into<String>,
        advice: impl Into<String>,
    ) -> Problem {
        Problem {
            level: self,
            code,
            subject: String::new(),
            what: what.into(),
            advice: advice.into(),
        }
    }
}

/// Something that an administrator should know.
#[derive(Debug)]
pub struct Problem {
    /// How urgent it is.
    pub level: Level,
    /// For scripts: a released name, which [`ProblemRow::code`] lists.
    pub code: &'static str,
    /// Tells it from others with that code for as long as it lasts; may be empty.
    pub subject: String,
    /// What is wrong.
    pub what: String,
    /// What to do.
    pub advice: String,
}

impl Problem {
    pub(crate) fn about(self, subject: &str) -> Problem {
        Problem { subject: subject.into(), ..self }
    }

    /// Its form in JSON.
    pub fn to_row(&self) -> ProblemRow {
        ProblemRow {
            level: self.level.name().into(),
            code: self.code.into(),
            what: self.what.clone(),
            advice: self.advice.clone(),
        }
    }
}

record! {
    /// A problem in the output.
    pub struct ProblemRow {
        /// `unknown`, `warning` or `critical`.
        pub level: String,
        /// Machine: `no_mounts`, `state_unreadable`, `run_full`, `hook_failing`;
        /// mount: `not_mounted`, `dead_mount`, `daemon_hung`, `daemon_outdated`, `stopped`,
        /// `rejoined`, `unreachable`, `query_failed`;
        /// storage: `lease_expired`, `storage_stalled`, `waiting`,
        /// `pool_full`, `no_queueing`, `locking_unsound`, `paths_lost`, `reservation_lost`,
        /// `reservation_renewed`, `reservation_unknown`, `separate_reservations`;
        /// hosts: `host_silent`, `host_dead`,
        /// `late_writes`, `takeover`, `takeover_overdue`, `takeover_failed`, `takeover_stuck`,
        /// `slot_damaged`; space:
        /// `space_low`, `space_critical`, `space_unknown`, `space_lagging`, `exports_waiting`;
        /// exports:
        /// `export_moved`, `export_replaced`, `export_deleted`, `export_locked`, `export_missing`,
        /// `export_differs`, `export_socket_lost`, `export_write_protected`,
        /// `export_unchecked`, `guest_waits`, `guest_refused`, `export_no_keeper`,
        /// `export_client_gone`, `small_pages`, `socket_unserved`,
        /// `export_unserved`; disks: `chain_long`, `disk_short`, `source_unreachable`,
        /// `fill_stalled`, `fill_paused`; jobs: `job_failed`; damage: `scrub_data`,
        /// `scrub_metadata`, `scrub_failed`, `scrub_overdue`, `repaired`, `damaged`; backups:
        /// `backup_failed`, `backup_overdue`, `backup_damaged`, `backup_lost`, `retention_failed`,
        /// `guest_held`, `archive_unreadable`, `archive_unchecked`, `pin_lost`, `pin_renewed`,
        /// `settings_invalid`,
        /// `pin_unused`;
        /// replicas: `replication_failed`, `replication_overdue`, `replica_failed`,
        /// `replica_overdue`, `vm_waits`, `vm_runs_twice`;
        /// pools: `member_missing`, `members_split`, `moves_blocked`,
        /// `names_duplicate`; Proxmox VE: `storage_missing`;
        /// named locks: `lock_frozen`, `ha_unreadable`, and the codes of `ha status`.
        pub code: String,
        /// What is wrong, for people.
        pub what: String,
        /// What to do, for people.
        pub advice: String,
    }
}
