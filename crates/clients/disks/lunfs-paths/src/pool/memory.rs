//! What this machine has last seen of its pools, in files that any user can read.
//!
//! With them, a pool whose members are all down is unreachable instead of unknown, and monitoring
//! needs no access to a mount. No change of a pool starts from them, so a failed write is ignored.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context;
use lunfs_client::failure::require;
use lunfs_sys::replace::{Outlives, replace};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::pool::record::Record;

const DIRECTORY: &str = "/var/lib/lunfs/pools";

/// The files that are to leave a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backlog {
    /// The files whose moves are planned.
    pub pending: usize,
    /// The files that cannot move now.
    pub blocked: usize,
    /// The media that have moved, and whose originals VMs still read.
    pub still_read: usize,
}

fn file_of(id: &str, kind: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{}.{kind}", id.replace('/', "_")))
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let bytes = serde_json::to_vec(value)?;
    if fs::read(path).is_ok_and(|old| old == bytes) {
        return Ok(());
    }
    lunfs_sys::state::open()?;
    fs::create_dir_all(DIRECTORY)?;
    let dir = File::open(DIRECTORY)?;
    dir.set_permissions(fs::Permissions::from_mode(0o755))?;
    dir.try_lock()?;
    replace(path, &bytes, Outlives::Boot).map(drop)
}

/// The record of each pool, and the backlogs of its members by their identities.
pub fn remembered() -> Vec<(Record, BTreeMap<String, Backlog>)> {
    let paths = fs::read_dir(DIRECTORY).into_iter().flatten().flatten().map(|entry| entry.path());
    let paths = paths.filter(|path| path.extension().is_some_and(|kind| kind == "members"));
    let both = |path: PathBuf| {
        Some((read(&path)?, read(&path.with_extension("backlog")).unwrap_or_default()))
    };
    paths.filter_map(both).collect()
}

/// Fails if [`remembered`] leaves out a pool that cannot be read.
pub fn check_memory() -> anyhow::Result<()> {
    let entries = match fs::read_dir(DIRECTORY) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(|| format!("cannot read {DIRECTORY}"))?,
    };
    for path in entries.flatten().map(|entry| entry.path()) {
        let is_record = path.extension().is_some_and(|kind| kind == "members");
        let is_lost = is_record && read::<Record>(&path).is_none() && path.exists();
        require!(!is_lost, Failed, "cannot read {}", path.display());
    }
    Ok(())
}

/// Remembers a pool, or forgets one that has no members.
pub(super) fn note(record: &Record) {
    let [members, backlog] = ["members", "backlog"].map(|kind| file_of(&record.id, kind));
    match record.members.is_empty() {
        true => drop([members, backlog].map(fs::remove_file)),
        false => drop(write(&members, record)),
    }
}

/// Remembers whether members of a pool have removed each other.
pub(super) fn note_split(record: &Record, is_split: bool) {
    let file = file_of(&record.id, "split");
    drop(if is_split { write(&file, &true) } else { fs::remove_file(file) });
}

/// Whether members of a pool had removed each other when this machine last read it.
pub fn was_split(record: &Record) -> bool {
    file_of(&record.id, "split").exists()
}

/// Remembers how many names of a pool several members have.
pub(super) fn note_duplicates(record: &Record, count: usize) {
    drop(write(&file_of(&record.id, "duplicates"), &count));
}

/// That number, as of the last search on this machine.
pub(super) fn duplicates(record: &Record) -> usize {
    read(&file_of(&record.id, "duplicates")).unwrap_or(0)
}

/// Remembers the backlogs of a pool.
pub fn note_backlog(record: &Record, backlogs: &BTreeMap<String, Backlog>) {
    drop(write(&file_of(&record.id, "backlog"), backlogs));
}
