//! Keeps the findings about repositories on this machine, for its diagnosis.

use anyhow::Result;
use lunfs_api::backup::{Code, FINDINGS, Finding};
use lunfs_client::failure::io_kind_of;
use lunfs_client::watchlist::{edit_list, read_list};
use lunfs_terminal::out::errln;

/// A finding that counts from now on, and concerns all repositories.
pub fn finding(code: Code, name: &str, what: String, advice: &str) -> Finding {
    let (name, due_ms) = (name.into(), lunfs_sys::now_ms());
    Finding { code, name, what, advice: advice.into(), due_ms, ..Finding::default() }
}

/// The findings so far. A list that cannot be parsed counts as empty: the next change replaces it.
pub fn findings() -> Result<Vec<Finding>> {
    match read_list(FINDINGS) {
        // A user who may not read it can neither replace it nor prune.
        Err(why)
            if io_kind_of(&why).is_none_or(|kind| kind == std::io::ErrorKind::PermissionDenied) =>
        {
            Ok(Vec::new())
        }
        all => all,
    }
}

/// Drops the findings that are outdated, and adds new ones. A failure must not stop a restore.
pub fn report(is_outdated: impl Fn(&Finding) -> bool, new: impl IntoIterator<Item = Finding>) {
    let edited = edit_list(FINDINGS, |all: &mut Vec<Finding>| {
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
