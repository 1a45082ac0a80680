//! Keeps the findings about repositories on this machine, for its diagnosis.

use std::collections::BTreeSet;

use anyhow::Result;
use lunfs_api::backup::{Code, FINDINGS, Finding};
use lunfs_client::failure::io_kind_of;
use lunfs_client::terminal::out::errln;
use lunfs_client::watchlist::{edit_list, read_list};
use lunfs_disks::expected::Expectations;
use lunfs_restic::repository::Repository;

use crate::catalogue::Catalogue;
use crate::variables;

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

fn loss(location: &str, name: &str, what: String) -> Finding {
    let advice = "bring the repository back and run `lunfs backup watch`, or make a new backup. \
                  If none is wanted any more, see `lunfs expect remove`";
    Finding { repository: location.into(), ..finding(Code::Lost, name, what, advice) }
}

/// The names of the expected backups that have reached a location.
fn expected_at(location: &str, lists: &Expectations) -> BTreeSet<String> {
    let any = loss(location, "", String::new());
    let all = lists.lists().iter().flat_map(|(_, list)| &list.expected);
    let made = all.filter(|expected| any.concerns(&expected.subject) && expected.last_good_ms > 0);
    made.map(|expected| expected.subject.name.clone()).collect()
}

/// Replaces the losses of a location that `is_examined` selects.
fn report_losses(location: &str, is_examined: impl Fn(&Finding) -> bool, new: Vec<Finding>) {
    let is_outdated =
        |old: &Finding| old.code == Code::Lost && old.repository == location && is_examined(old);
    if !new.is_empty() || findings().is_ok_and(|all| all.iter().any(is_outdated)) {
        report(is_outdated, new);
    }
}

/// Notes whether the repository at a location could be opened, if backups are expected there.
pub fn note_opened(location: &str, opened: &Result<Repository>) {
    let why = opened.as_ref().err().filter(|_| !location.is_empty());
    let why = why.filter(|_| !expected_at(location, &Expectations::read()).is_empty());
    let new = why.map(|why| loss(location, "", format!("the backups are out of reach: {why:#}")));
    report_losses(location, |old| old.name.is_empty(), Vec::from_iter(new));
}

/// Loads the catalogue, and notes which expected backups it lacks.
pub fn compared_catalogue(repository: &Repository) -> Result<Catalogue> {
    let location = &variables::as_target(&repository.shown);
    // Before the catalogue, which lacks a backup that ends in between.
    let lists = Expectations::read();
    let catalogue = Catalogue::load(repository)?;
    let mut missing = expected_at(location, &lists);
    for backup in &catalogue.backups {
        missing.remove(&backup.name);
    }
    missing.retain(|name| !catalogue.backups.iter().any(catalogue.is_of(name)));
    // A VM may have had another name.
    for expected in lists.lists().iter().flat_map(|(_, list)| &list.expected) {
        if catalogue.backups.iter().any(|backup| backup.is_of_vm(&expected.subject.uuid)) {
            missing.remove(&expected.subject.name);
        }
    }
    let lost = |name: &String| loss(location, name, format!("{location} has no backup of {name}"));
    let is_examined = |old: &Finding| {
        lists.unreadable.is_empty() || catalogue.backups.iter().any(catalogue.is_of(&old.name))
    };
    report_losses(location, is_examined, missing.iter().map(lost).collect());
    Ok(catalogue)
}
