//! The lists that monitoring reads: the watchlists of volumes, and the files of this machine.
//!
//! The machine keeps an expectation only while no volume can, as when its disk is not found, or its
//! daemon is of 0.5.0. That version has kept all of them in the same file.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_api::backup::{FINDINGS, Finding};
use lunfs_api::request;
use lunfs_api::watchlist::{Change, Entry, Expectation, Observer, Routine, Watchlist};
use lunfs_sys::replace::{Outlives, replace};
use lunfs_sys::{Mount, process, state};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{control, disk};

/// The expectations of this machine.
const EXPECTED: &str = "/var/lib/lunfs/backups.json";
/// How long a daemon may take to read its list.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Where expectations are kept.
#[derive(Clone)]
pub enum Store {
    /// In the watchlist of a volume.
    Volume(Mount),
    /// In the file of this machine.
    Machine,
}

fn bytes_of(file: &str) -> Result<Vec<u8>> {
    match std::fs::read(file) {
        Err(why) if why.kind() == ErrorKind::NotFound => Ok("[]".into()),
        bytes => bytes.with_context(|| format!("cannot read {file}")),
    }
}

/// The list in a file of this machine.
pub fn read_list<T: DeserializeOwned>(file: &str) -> Result<Vec<T>> {
    serde_json::from_slice(&bytes_of(file)?).with_context(|| format!("cannot read {file}"))
}

/// Changes the list in a file of this machine. One that cannot be parsed is replaced.
pub fn edit_list<T: Serialize + DeserializeOwned>(
    file: &str,
    change: impl FnOnce(&mut Vec<T>),
) -> Result<()> {
    // Without a change, a user who may not write there gets no error.
    let lock = state::open().and_then(|dir| dir.lock().map(|()| dir));
    let old = if lock.is_ok() { bytes_of(file)? } else { "[]".into() };
    let mut all = serde_json::from_slice(&old).unwrap_or_default();
    change(&mut all);
    let new = serde_json::to_vec(&all)?;
    let write = || lock.and_then(|_lock| replace(Path::new(file), &new, Outlives::Boot));
    (new != old).then(write).transpose().map(drop).with_context(|| format!("cannot write {file}"))
}

/// The findings about repositories that count now.
pub fn findings() -> Result<Vec<Finding>> {
    let mut all: Vec<Finding> = read_list(FINDINGS)?;
    all.retain(|finding| finding.due_ms <= lunfs_sys::now_ms());
    Ok(all)
}

fn is_alive(attempt: &Expectation) -> bool {
    attempt.process.as_ref().is_some_and(|identity| !process::has_ended(identity))
}

/// 0.5.0 has stored no kind.
fn with_kind(mut expected: Expectation) -> Expectation {
    if expected.subject.kind.as_str().is_empty() {
        expected.subject.kind = Routine::Backup;
    }
    expected
}

fn apply(changes: &[Change], all: &mut Vec<Expectation>) {
    let mut entries = Vec::from_iter(all.drain(..).map(with_kind).map(Entry::Expected));
    let observer = Observer { host: "", is_alive: &is_alive };
    changes.iter().for_each(|change| change.apply(&mut entries, &observer));
    all.extend(entries.into_iter().filter_map(|entry| match entry {
        Entry::Expected(expected) => Some(expected),
        _ => None,
    }));
}

impl Store {
    /// Reads its list, without the state of disks.
    pub fn read(&self) -> Result<Watchlist> {
        if let Store::Volume(mount) = self {
            let request = request::Watchlist { with_disks: false };
            return Ok(control::call_within(mount, request, TIMEOUT)?);
        }
        let mut expected = Vec::from_iter(read_list(EXPECTED)?.into_iter().map(with_kind));
        expected.iter_mut().for_each(|expected| expected.settle(&is_alive));
        Ok(Watchlist { expected, ..Watchlist::default() })
    }

    /// Changes its list durably, and returns the new one.
    pub fn change(&self, changes: Vec<Change>) -> Result<Watchlist> {
        match self {
            Store::Volume(mount) => {
                // Its daemon may have been replaced.
                let mount = crate::location::mounted_at(&mount.point)?;
                disk::call(&mount, request::ChangeWatchlist { changes })
            }
            Store::Machine => edit_list(EXPECTED, |all| apply(&changes, all)).and(self.read()),
        }
    }
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;

    /// The lost pin of a disk whose volume is not mounted is known only from such a list.
    #[test]
    fn a_list_that_cannot_be_read_is_not_taken_for_empty() {
        let scratch = Scratch::dir("backups");
        let file = scratch.path().join("list");
        let read = || read_list::<u8>(file.to_str().unwrap()).ok();
        assert_eq!(read(), Some(Vec::new()));
        std::os::unix::fs::symlink("list", &file).unwrap();
        assert_eq!(read(), None);
    }

    #[test]
    fn the_file_of_0_5_0_has_expected_backups() {
        let text =
            r#"[{"name":"db","mountpoint":"/m","last_good_ms":5,"age_max_ms":7,"error":"no"}]"#;
        let mut all: Vec<Expectation> = serde_json::from_str(text).unwrap();
        apply(&[], &mut all);
        let Expectation { subject, last_good_ms: 5, age_max_ms: 7, error: Some(_), .. } = &all[0]
        else {
            panic!("{all:?}")
        };
        assert_eq!((&subject.kind, &*subject.name, &*subject.target), (&Routine::Backup, "db", ""));
    }
}
