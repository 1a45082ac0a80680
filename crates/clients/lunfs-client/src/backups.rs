//! The backups that this machine is expected to make, and what is wrong in its repositories.

use std::io::ErrorKind;

use lunfs_api::backup::{FILE, FINDINGS, Finding, Monitored};
use serde::de::DeserializeOwned;

/// The list in a file. One that cannot be read stands for a failure.
fn list<T: DeserializeOwned>(file: &str, failure: fn(String) -> T) -> Vec<T> {
    let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(file)?)?);
    match std::fs::exists(file) {
        Ok(false) => Vec::new(),
        // The directory may be closed to users other than root, with or without backups.
        Err(e) if e.kind() == ErrorKind::PermissionDenied => Vec::new(),
        _ => read().unwrap_or_else(|why| vec![failure(why.to_string())]),
    }
}

/// The expected backups.
pub fn monitored() -> Vec<Monitored> {
    list(FILE, |why| Monitored { name: FILE.into(), error: Some(why), ..Monitored::default() })
}

/// The findings that count now.
pub fn findings() -> Vec<Finding> {
    let mut all = list(FINDINGS, |why| Finding {
        code: lunfs_api::backup::Code::Unchecked,
        what: format!("cannot read {FINDINGS}: {why}"),
        advice: "run `lunfs backup watch`".into(),
        ..Finding::default()
    });
    all.retain(|finding| finding.due_ms <= lunfs_sys::now_ms());
    all
}

/// Tells whether the mount point of a backup or finding is unknown, or has no mount now.
pub fn lacks_mount() -> impl Fn(&str) -> bool {
    // Without a mount table, each backup is shown for each mount, so none is hidden.
    let mounts = crate::control::lunfs_mounts().unwrap_or_default();
    move |point| mounts.iter().all(|mount| lunfs_sys::text::encode(&mount.point) != point)
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;

    #[test]
    fn a_list_that_cannot_be_looked_up_is_a_failure() {
        let scratch = Scratch::dir("backups");
        let file = scratch.path().join("list");
        let read = || list(file.to_str().unwrap(), |_| "a failure".to_owned());
        assert_eq!(read(), [""; 0]);
        std::os::unix::fs::symlink("list", &file).unwrap();
        assert_eq!(read(), ["a failure"]);
    }
}
