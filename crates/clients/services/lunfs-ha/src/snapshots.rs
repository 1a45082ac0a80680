//! libvirt's list of a domain's snapshots. libvirt keeps it on one machine, and refuses to migrate
//! a domain that has one. So it is stored on the volume, and the agent restores it where the domain
//! runs.
//!
//! Only metadata is deleted or created here. A list is stored only if it descends from the stored
//! one: a revert by an outdated list would discard an image that is in use.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::failure::require;
use lunfs_client::local_files;
use lunfs_rules::Stored;
use lunfs_sys::replace::{Outlives, replace};
use lunfs_vm::libvirt::{Domain, Xml};
use serde::{Deserialize, Serialize};

use crate::domain_lock::DomainLock;
use crate::site::Site;

/// A file for each domain, with its [`Origin`].
const ORIGINS: &str = "/var/lib/lunfs/snapshots";
const DISCARDED: &str = "/var/lib/lunfs/discarded-snapshots";
/// The most bytes that a record holds.
const SIZE_MAX: usize = 1_000_000;

/// The snapshots of a domain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Snapshots {
    /// The XML of each, parents first.
    pub snapshots: Vec<String>,
    /// It was stored, so that an empty one tells of deletions.
    is_known: bool,
    /// It is empty for lack of room.
    is_too_long: bool,
}

/// The XML of one snapshot, and its place in the tree.
struct Snapshot {
    name: Option<String>,
    parent: Option<String>,
    text: String,
}

/// How a machine's list has compared with the stored one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Neither has changed.
    Equal,
    /// The machine's list has replaced the stored one.
    Stored,
    /// The machine's list is to be replaced.
    Outdated,
}

impl Stored for Snapshots {
    const KIND: &str = "snapshots";
}

/// The text of an element of a snapshot, such as `parent/name`.
fn field(snapshot: &str, path: &[&str]) -> Option<String> {
    Xml::parse(snapshot).ok()?.field(path).map(Into::into)
}

impl Snapshots {
    /// The list of this machine's libvirt.
    pub fn of(domain: &Domain) -> Result<Snapshots> {
        Snapshots::read(&domain.snapshots(), &Snapshots::default())
    }

    /// The list in a directory of libvirt. An invalid file is no deletion: the snapshot of its name
    /// is taken from `stored`, which may have the only intact copy.
    fn read(dir: &Path, stored: &Snapshots) -> Result<Snapshots> {
        let mut rest = Vec::new();
        for name in local_files::names_in(dir, ".xml")? {
            let Some(text) = local_files::read(dir.join(format!("{name}.xml")))? else { continue };
            match Xml::parse(&text) {
                Ok(xml) => rest.push(xml.without_comment().to_owned()),
                Err(_) => {
                    let has_name = |text: &&String| field(text, &["name"]).as_ref() == Some(&name);
                    rest.extend(stored.snapshots.iter().find(has_name).cloned());
                }
            }
        }
        let node = |text: String| Snapshot {
            name: field(&text, &["name"]),
            parent: field(&text, &["parent", "name"]),
            text,
        };
        let mut rest = Vec::from_iter(rest.into_iter().map(node));
        let mut snapshots = Vec::new();
        while !rest.is_empty() {
            let is_next = |next: &Snapshot| rest.iter().all(|other| other.name != next.parent);
            snapshots.push(rest.remove(rest.iter().position(is_next).unwrap_or(0)).text);
        }
        Ok(Snapshots { snapshots, ..Snapshots::default() })
    }

    fn sum(&self) -> u32 {
        crc32c::crc32c(self.snapshots.concat().as_bytes())
    }

    /// The snapshots whose names `other` lacks.
    fn without<'s>(&'s self, other: &Snapshots) -> impl Iterator<Item = &'s String> + use<'s> {
        let names =
            Vec::from_iter(other.snapshots.iter().map(|snapshot| field(snapshot, &["name"])));
        self.snapshots.iter().filter(move |snapshot| !names.contains(&field(snapshot, &["name"])))
    }

    fn delete(&self, domain: &Domain) -> Result<()> {
        for name in self.snapshots.iter().rev().filter_map(|snapshot| field(snapshot, &["name"])) {
            domain.unlist_snapshot(&name)?;
        }
        Ok(())
    }

    fn define(&self, domain: &Domain) -> Result<()> {
        self.snapshots.iter().try_for_each(|snapshot| domain.list_snapshot(snapshot))
    }
}

/// What a machine knows about libvirt's list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Origin {
    /// Nothing, as after an upgrade.
    #[default]
    Untracked,
    /// It may be outdated, or is being changed by the agent.
    Disowned,
    /// The checksums of the stored list and of libvirt's when they were last equal.
    Equal(u32, u32),
}

/// What is to happen to the two lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ListAction {
    Keep,
    Store,
    /// Both have snapshots that the other one has never seen.
    Unite,
    Restore,
}

fn decide(origin: Origin, stored: &Snapshots, local: &Snapshots) -> ListAction {
    let is_empty = local.snapshots.is_empty();
    match origin {
        // libvirt has the only copy.
        _ if !stored.is_known => {
            if is_empty {
                ListAction::Keep
            } else {
                ListAction::Store
            }
        }
        Origin::Equal(old, own) if old == stored.sum() && own == local.sum() => ListAction::Keep,
        Origin::Equal(old, _) if old == stored.sum() => ListAction::Store,
        Origin::Untracked if !is_empty => ListAction::Unite,
        _ => ListAction::Restore,
    }
}

fn origin_of(domain: &Domain) -> Result<Origin> {
    let text = local_files::read_note(&Path::new(ORIGINS).join(&domain.name))?;
    Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
}

fn note(domain: &Domain, origin: Origin) -> Result<()> {
    let (path, text) = (Path::new(ORIGINS).join(&domain.name), serde_json::to_vec(&origin)?);
    let write = |()| replace(&path, &text, Outlives::Boot).map(drop);
    fs::create_dir_all(ORIGINS)
        .and_then(write)
        .with_context(|| format!("cannot write to {ORIGINS}"))
}

/// Makes this machine's list count as outdated.
pub(crate) fn disown(domain: &Domain) -> Result<()> {
    let _lock = DomainLock::acquire(domain)?;
    note(domain, Origin::Disowned)
}

/// Makes this machine's list count as outdated, unless it is known to descend from the stored one.
/// A domain is about to start here.
pub(crate) fn disown_if_untracked(domain: &Domain) -> Result<()> {
    let is_lost = domain.config()?.is_none();
    if is_lost || origin_of(domain)? == Origin::Untracked { disown(domain) } else { Ok(()) }
}

/// Stores this machine's list if that has changed. The domain must not run elsewhere.
pub(crate) fn store(site: &Site, domain: &Domain) -> Result<Outcome> {
    let _lock = DomainLock::acquire(domain)?;
    let stored = site.read::<Snapshots>(&domain.name)?;
    let local = Snapshots::read(&domain.snapshots(), &stored)?;
    let mut new = Snapshots { is_known: true, ..local.clone() };
    let step = match decide(origin_of(domain)?, &stored, &local) {
        ListAction::Keep => return Ok(Outcome::Equal),
        ListAction::Unite if !domain.is_running() => return Ok(Outcome::Outdated),
        ListAction::Restore => return Ok(Outcome::Outdated),
        step => step,
    };
    if step == ListAction::Unite {
        new.snapshots.splice(..0, stored.without(&local).cloned());
    }
    let is_whole = new.snapshots == local.snapshots;
    // An older list would be worse than none.
    if serde_json::to_vec(&new)?.len() > SIZE_MAX {
        new = Snapshots { snapshots: Vec::new(), is_known: true, is_too_long: true };
    }
    site.replace(&domain.name, new.clone())?;
    // After the record: a crash in between leaves a list that is restored as it is.
    note(domain, if is_whole { Origin::Equal(new.sum(), local.sum()) } else { Origin::Disowned })?;
    Ok(if is_whole { Outcome::Stored } else { Outcome::Outdated })
}

/// Stores this machine's list, or replaces it by the stored one. Returns whether it was stored.
pub(crate) fn reconcile(site: &Site, domain: &Domain) -> Result<bool> {
    let outcome = store(site, domain)?;
    if outcome == Outcome::Outdated {
        disown(domain)?;
        let (stored, local) = (site.read::<Snapshots>(&domain.name)?, Snapshots::of(domain)?);
        // `lunfs ha remove` or a move of the records may have removed it since.
        require!(
            stored.is_known,
            Failed,
            "its stored snapshots are gone, so those of libvirt stay"
        );
        local.without(&stored).try_for_each(|snapshot| set_aside(domain, snapshot))?;
        local.delete(domain).and_then(|()| stored.define(domain))?;
        let _lock = DomainLock::acquire(domain)?;
        note(domain, Origin::Equal(stored.sum(), Snapshots::of(domain)?.sum()))?;
    }
    Ok(outcome == Outcome::Stored)
}

/// Keeps the XML of a snapshot that the stored list lacks. Usually it was deleted elsewhere.
fn set_aside(domain: &Domain, snapshot: &str) -> Result<()> {
    let (name, sum) = (&domain.name, crc32c::crc32c(snapshot.as_bytes()));
    let path = format!("{DISCARDED}/{name}-{sum:08x}.xml");
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(DISCARDED);
    created
        .and_then(|()| fs::write(&path, snapshot))
        .with_context(|| format!("cannot write {path}"))?;
    tracing::warn!(event = "ha_agent", name, path, "a snapshot is not in the stored list");
    Ok(())
}

/// Takes the list from this machine's libvirt, so that the domain can migrate.
pub(crate) fn lift(site: &Site, domain: &Domain) -> Result<()> {
    reconcile(site, domain)?;
    let (stored, local) = (site.read::<Snapshots>(&domain.name)?, Snapshots::of(domain)?);
    require!(
        !stored.is_too_long,
        Unsupported,
        "it has too many snapshots to take along; delete some"
    );
    require!(
        local.without(&stored).next().is_none(),
        Failed,
        "it has a snapshot that is not stored yet"
    );
    // First: after a crash in between, the shorter list must not be stored.
    disown(domain)?;
    local.delete(domain)
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;
    use lunfs_needs::test_needs;

    use super::*;

    /// Such a list counted as a deletion, and replaced the stored one.
    #[test]
    fn a_list_that_cannot_be_read_is_not_a_shorter_one() {
        let scratch = Scratch::dir("snapshots");
        let dir = scratch.path();
        let xml = |name: &str| format!("<domainsnapshot><name>{name}</name></domainsnapshot>");
        let stored =
            Snapshots { snapshots: vec![xml("b"), xml("deleted")], ..Snapshots::default() };
        assert_eq!(Snapshots::read(&dir.join("missing"), &stored).unwrap(), Snapshots::default());
        std::os::unix::fs::symlink("loop", dir.join("loop")).unwrap();
        assert!(Snapshots::read(&dir.join("loop"), &stored).is_err());

        fs::write(dir.join("a.xml"), xml("a")).unwrap();
        fs::write(dir.join("b.xml"), "<domainsnap").unwrap();
        fs::write(dir.join("never-stored.xml"), "").unwrap();
        assert_eq!(Snapshots::read(dir, &stored).unwrap().snapshots, [xml("a"), xml("b")]);
    }

    /// An outdated list was then united with the stored one, or a newer one was discarded.
    #[test_needs(root)]
    fn an_unreadable_origin_is_not_untracked() {
        let domain = &Domain { name: "vm".into(), ..Domain::default() };
        assert_eq!(origin_of(domain).unwrap(), Origin::Untracked);
        fs::create_dir_all(Path::new(ORIGINS).join("vm")).unwrap();
        assert!(origin_of(domain).is_err());
    }

    #[test]
    fn only_a_list_that_descends_from_the_stored_one_replaces_it_and_an_only_copy_is_kept() {
        let list = |names: &str| {
            let snapshots = names.chars().map(String::from).collect();
            Snapshots { snapshots, is_known: names != "?", is_too_long: false }
        };
        let equal = |names| Origin::Equal(list(names).sum(), list(names).sum());
        for (origin, stored, local, step) in [
            (equal("a"), "a", "a", ListAction::Keep),
            (equal("a"), "a", "", ListAction::Store),
            (equal("a"), "ab", "ac", ListAction::Restore),
            // After `ha remove` and `ha add`.
            (equal("a"), "?", "a", ListAction::Store),
            // The last snapshot was deleted elsewhere, and the domain migrates back.
            (Origin::Disowned, "", "a", ListAction::Restore),
            // It has run here under 0.4.0.
            (Origin::Untracked, "a", "b", ListAction::Unite),
            (Origin::Untracked, "a", "", ListAction::Restore),
        ] {
            assert_eq!(decide(origin, &list(stored), &list(local)), step, "{stored} {local}");
        }
    }
}
