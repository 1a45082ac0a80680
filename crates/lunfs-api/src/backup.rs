//! The outcome of the monitored backups of a machine, which `lunfs backup` writes to a local file,
//! and `status` and the metrics read.

use serde::{Deserialize, Serialize};

/// The file, with a list of [`Monitored`].
pub const FILE: &str = "/var/lib/lunfs/backups.json";

/// A backup that is expected regularly.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Monitored {
    /// Its name.
    pub name: String,
    /// The mount of its first disk; empty if that is unknown.
    pub mountpoint: String,
    /// When the last good one began, since 1970; 0 if there is none.
    pub last_good_ms: u64,
    /// The age above which it is overdue.
    pub age_max_ms: u64,
    /// Why the last attempt has failed.
    pub error: Option<String>,
}
