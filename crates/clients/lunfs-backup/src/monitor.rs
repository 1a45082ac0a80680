//! Keeps the outcome of the timer's backups, and findings, for `lunfs status` and the metrics.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_api::backup::{Code, FILE, FINDINGS, Finding, Monitored};
use lunfs_sys::replace::{Outlives, replace};
use lunfs_terminal::out::errln;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The directory of [`FILE`] and [`FINDINGS`].
pub const STATE: &str = "/var/lib/lunfs";

/// The monitored backups of this process that have no outcome yet.
fn pending() -> MutexGuard<'static, Vec<String>> {
    static PENDING: Mutex<Vec<String>> = Mutex::new(Vec::new());
    lunfs_sys::locked(&PENDING)
}

/// The JSON of the list in a file. One that cannot be parsed counts as empty, so that the next
/// change replaces it.
fn read(file: &Path) -> Result<Vec<u8>> {
    match fs::read(file) {
        // A user who may not read it can neither replace it nor prune.
        Err(why) if matches!(why.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            Ok("[]".into())
        }
        bytes => bytes.with_context(|| format!("cannot read {}", file.display())),
    }
}

fn edit<T: Serialize + DeserializeOwned>(
    file: &str,
    change: impl FnOnce(&mut Vec<T>),
) -> Result<()> {
    // Without a change, a user who may not write there gets no error.
    let lock = fs::create_dir_all(STATE).and_then(|()| File::open(STATE));
    let lock = lock.and_then(|dir| dir.lock().map(|()| dir));
    let old = read(Path::new(file))?;
    let mut all = serde_json::from_slice(&old).unwrap_or_default();
    change(&mut all);
    let new = serde_json::to_vec(&all)?;
    let write = || lock.and_then(|_lock| replace(Path::new(file), &new, Outlives::Boot));
    (new != old).then(write).transpose().map(drop).with_context(|| format!("cannot write {file}"))
}

/// Expects exactly these backups from now on.
pub fn expect(names: Vec<String>, age_max: Duration) -> Result<()> {
    let mut pending = pending();
    *pending = names;
    edit(FILE, |all: &mut Vec<Monitored>| {
        let entry = |name: &String| {
            let found = all.iter().find(|entry| entry.name == *name).cloned().unwrap_or_default();
            Monitored { name: name.clone(), age_max_ms: lunfs_terminal::time::ms(age_max), ..found }
        };
        *all = pending.iter().map(entry).collect();
    })
}

/// Notes the outcome of an expected backup, or of all that have none.
pub fn conclude(name: Option<&str>, change: impl Fn(&mut Monitored)) -> Result<()> {
    let mut pending = pending();
    let names =
        Vec::from_iter(pending.extract_if(.., |expected| name.is_none_or(|name| expected == name)));
    if names.is_empty() {
        return Ok(());
    }
    edit(FILE, |all: &mut Vec<Monitored>| {
        all.iter_mut().filter(|entry| names.contains(&entry.name)).for_each(change);
    })
}

/// A finding that counts from now on, and concerns all repositories.
pub fn finding(code: Code, name: &str, what: String, advice: &str) -> Finding {
    let (name, due_ms) = (name.into(), lunfs_sys::now_ms());
    Finding { code, name, what, advice: advice.into(), due_ms, ..Finding::default() }
}

/// The findings so far.
pub fn findings() -> Result<Vec<Finding>> {
    Ok(serde_json::from_slice(&read(Path::new(FINDINGS))?).unwrap_or_default())
}

/// Drops the findings that are outdated, and adds new ones. A failure must not stop a restore.
pub fn report(is_outdated: impl Fn(&Finding) -> bool, new: impl IntoIterator<Item = Finding>) {
    let edited = edit(FINDINGS, |all: &mut Vec<Finding>| {
        all.retain(|old| !is_outdated(old));
        for new in new {
            all.retain(|old| {
                (&old.code, &old.repository, &old.name) != (&new.code, &new.repository, &new.name)
            });
            all.push(new);
        }
    });
    edited.unwrap_or_else(|why| errln!("`lunfs status` will not show this: {why:#}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lost pin of a disk whose volume is not mounted is known only from that list.
    #[test]
    fn a_list_that_cannot_be_read_is_not_taken_for_empty() {
        let dir = std::env::temp_dir();
        assert_eq!(read(&dir.join("lunfs-backup-no-such-list")).unwrap(), b"[]");
        assert!(read(&dir).is_err());
    }
}
