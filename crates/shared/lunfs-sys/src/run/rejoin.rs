//! How the rejoin of a fenced host stands, for `status`, the metrics and the page.
//!
//! The parent writes it beside the group's socket, since no daemon can be asked. Every user can
//! read it, so it names no file of the volume. Like the cause, each new mount removes it.

use std::fs::{self, File, Permissions, TryLockError};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::{fmt, io};

use serde::{Deserialize, Serialize};

use super::{GROUP_DIRECTORY, group_socket};
use crate::Mount;
use crate::replace::{Outlives, replace};

/// The state of a mount that was fenced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rejoin {
    /// The parent will mount again; the text says when.
    Waiting(String),
    /// It will not, for this reason.
    StaysOut(String),
    /// This mount has replaced the fenced one.
    Done {
        /// When it did.
        time_ms: u64,
        /// How often its parent has rejoined.
        count: u32,
    },
}

pub(super) fn path(mount: &Mount) -> PathBuf {
    group_socket(mount.device).with_extension("rejoin")
}

impl Rejoin {
    /// Stores the state. `Waiting` holds only until the result is closed.
    pub fn store(&self, mount: &Mount) -> io::Result<File> {
        fs::create_dir_all(GROUP_DIRECTORY)?;
        fs::set_permissions(GROUP_DIRECTORY, Permissions::from_mode(0o755))?;
        replace(&path(mount), &serde_json::to_vec(self)?, Outlives::Process)
    }

    /// The state of a mount, if one is stored and readable. Without it, a dead mount is reported as
    /// one that needs an administrator.
    pub fn of(mount: &Mount) -> Option<Rejoin> {
        // The parent may replace the file, and close the one that was just opened.
        for _ in 0..2 {
            let file = File::open(path(mount)).ok()?;
            let state = serde_json::from_reader(io::BufReader::new(&file)).ok()?;
            let has_parent = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
            if has_parent || !matches!(state, Rejoin::Waiting(_)) {
                return Some(state);
            }
        }
        Some(Rejoin::StaysOut("its parent process has ended".into()))
    }
}

impl fmt::Display for Rejoin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejoin::Waiting(when) => write!(f, "it mounts again by itself {when}"),
            Rejoin::StaysOut(why) => write!(f, "it does not mount again by itself: {why}"),
            Rejoin::Done { .. } => f.write_str("this host was fenced, and has rejoined by itself"),
        }
    }
}
