//! What libvirt's hook knows about the domains under HA. It outlives a reboot, so that libvirt's
//! autostart takes the lock too.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_rules::ha::records::Table;
use lunfs_sys::replace::{Outlives, replace};
use lunfs_sys::text::{decode, encode};

use crate::site::Site;
use crate::view;
use crate::virsh::{Domain, names_in};

/// A file for each domain, with its mount point.
const NAMES: &str = "/var/lib/lunfs/ha";
/// A file for the UUID of each domain, with its name.
const UUIDS: &str = "/var/lib/lunfs/uuids";

/// The file of a name.
pub(crate) fn path_of(name: &str) -> PathBuf {
    Path::new(NAMES).join(name)
}

/// The mount point of the workload with this name.
pub(crate) fn point_of(name: &str) -> Option<PathBuf> {
    Some(decode(&fs::read_to_string(path_of(name)).ok()?).into())
}

/// The name that a workload with this UUID has or had.
pub(crate) fn name_of(uuid: &str) -> Option<String> {
    fs::read_to_string(Path::new(UUIDS).join(lunfs_client::records::name(uuid).ok()?)).ok()
}

fn write(dir: &str, name: &str, text: &str) -> Result<()> {
    let path = Path::new(dir).join(name);
    if fs::read_to_string(&path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    let write = |()| replace(&path, text.as_bytes(), Outlives::Boot).map(drop);
    fs::create_dir_all(dir).and_then(write).with_context(|| format!("cannot write to {dir}"))
}

/// The mount point of another volume whose domain has this name on this machine.
pub fn rival(site: &Site, name: &str) -> Option<PathBuf> {
    let other = Site::for_records(point_of(name).filter(|point| *point != site.point)?);
    let is_other = other.lease().ok()?.volume != site.lease().ok()?.volume;
    let has_domain = is_other && other.table().ok()?.workloads.get(name)?.is_domain;
    (has_domain && view::ensure_no_copy(&other).is_ok()).then_some(other.point)
}

/// Makes the hook know a domain, unless its name is taken.
pub fn mark(site: &Site, domain: &Domain) -> Result<()> {
    if rival(site, &domain.name).is_some() {
        return Ok(());
    }
    write(NAMES, &domain.name, &encode(&site.point))?;
    lunfs_client::records::name(&domain.uuid)
        .map_or(Ok(()), |uuid| write(UUIDS, &uuid, &domain.name))
}

/// Makes the hook forget the domains of a volume that are not in its table.
pub fn unmark_others(site: &Site, table: &Table) -> Result<()> {
    let is_domain =
        |name: &str| table.workloads.get(name).is_some_and(|workload| workload.is_domain);
    let home = site.catalog()?.new_home.unwrap_or_default();
    let is_gone = |name: &String| {
        !is_domain(name) && !home.knows(name) && point_of(name).as_ref() == Some(&site.point)
    };
    for name in names_in(NAMES, "").into_iter().filter(is_gone) {
        let own =
            names_in(UUIDS, "").into_iter().filter(|uuid| name_of(uuid).as_ref() == Some(&name));
        own.for_each(|uuid| drop(fs::remove_file(Path::new(UUIDS).join(uuid))));
        drop(fs::remove_file(path_of(&name)));
    }
    Ok(())
}
