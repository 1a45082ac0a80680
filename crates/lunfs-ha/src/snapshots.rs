//! libvirt's list of a domain's snapshots. libvirt keeps it on one machine, and refuses to migrate a
//! domain that has one. So the agent stores it on the volume, and restores it where the domain runs.
//!
//! Only metadata is deleted or created here. A list is stored only if it descends from the stored
//! one: a revert by an outdated list would discard an image that is in use.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::definition::{Xml, child};
use crate::site::Site;
use crate::store::Stored;
use crate::virsh::{self, Domain};

/// A file for each domain, with the checksums of the stored list and of libvirt's when they were
/// last equal.
const ORIGINS: &str = "/var/lib/lunfs/snapshots";

/// Parents first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Snapshots {
    /// The XML of each.
    pub snapshots: Vec<String>,
}

impl Stored for Snapshots {
    const KIND: &str = "snapshots";
}

/// The text of an element of a snapshot, such as `parent/name`.
fn field(snapshot: &str, path: &[&str]) -> Option<String> {
    let xml = Xml::parse(snapshot).ok()?;
    Some(path.iter().try_fold(xml.root(), |node, name| child(node, name))?.text()?.into())
}

impl Snapshots {
    /// The list of this machine's libvirt.
    pub fn of(domain: &Domain) -> Result<Snapshots> {
        let (dir, mut rest, mut snapshots) = (domain.snapshots(), Vec::new(), Vec::new());
        for name in virsh::names_in(&dir, ".xml") {
            let text = virsh::read(&dir.join(name + ".xml"))?.unwrap_or_default();
            rest.extend(Xml::parse(&text).ok().map(|xml| xml.without_comment().to_owned()));
        }
        let links =
            |text: String| (field(&text, &["name"]), field(&text, &["parent", "name"]), text);
        let mut rest = Vec::from_iter(rest.into_iter().map(links));
        while !rest.is_empty() {
            let is_next = |it: &(_, _, _)| rest.iter().all(|other| other.0 != it.1);
            snapshots.push(rest.remove(rest.iter().position(is_next).unwrap_or(0)).2);
        }
        Ok(Snapshots { snapshots })
    }

    fn sum(&self) -> u32 {
        crc32c::crc32c(self.snapshots.concat().as_bytes())
    }

    fn delete(&self, domain: &Domain) -> Result<()> {
        for name in self.snapshots.iter().rev().filter_map(|it| field(it, &["name"])) {
            domain.run("snapshot-delete", &["--metadata", "--snapshotname", &name], "")?;
        }
        Ok(())
    }

    fn define(&self, domain: &Domain) -> Result<()> {
        for snapshot in &self.snapshots {
            let is_current = field(snapshot, &["active"]).is_some_and(|it| it == "1");
            let options = ["--redefine", "--xmlfile", "/dev/stdin", "--current"];
            domain.run("snapshot-create", &options[..3 + usize::from(is_current)], snapshot)?;
        }
        Ok(())
    }
}

fn origin_of(domain: &Domain) -> PathBuf {
    Path::new(ORIGINS).join(&domain.name)
}

fn note(domain: &Domain, sums: [u32; 2]) -> Result<()> {
    let write = |()| fs::write(origin_of(domain), format!("{sums:?}"));
    fs::create_dir_all(ORIGINS)
        .and_then(write)
        .with_context(|| format!("cannot write to {ORIGINS}"))
}

/// Makes an empty list of this machine not count as a deletion, since libvirt has lost the domain.
pub(crate) fn forget(domain: &Domain) {
    drop(fs::remove_file(origin_of(domain)));
}

/// Stores this machine's list, or replaces it by the stored one. The domain must not run elsewhere.
pub(crate) fn reconcile(site: &Site, domain: &Domain) -> Result<()> {
    let (stored, local) = (site.read::<Snapshots>(&domain.name)?, Snapshots::of(domain)?);
    let text = fs::read_to_string(origin_of(domain)).unwrap_or_default();
    let first = stored.snapshots.is_empty().then_some([stored.sum(); 2]);
    match serde_json::from_str(&text).ok().or(first).filter(|it: &[u32; 2]| it[0] == stored.sum()) {
        Some([_, sum]) if sum == local.sum() => Ok(()),
        Some(_) => {
            site.replace(&domain.name, local.clone())?;
            note(domain, [local.sum(); 2])
        }
        None => {
            local.delete(domain).and_then(|()| stored.define(domain))?;
            note(domain, [stored.sum(), Snapshots::of(domain)?.sum()])
        }
    }
}

/// Takes the list from this machine's libvirt, so that the domain can migrate.
pub(crate) fn lift(site: &Site, domain: &Domain) -> Result<()> {
    reconcile(site, domain)?;
    // First: after a crash in between, the shorter list must not be stored.
    forget(domain);
    Snapshots::of(domain)?.delete(domain)
}
