//! What libvirt's hook knows about the domains under HA. It outlives a reboot, so that libvirt's
//! autostart takes the lock too.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::local_files::{names_in, read_note};
use lunfs_rules::ha::records::Table;
use lunfs_sys::replace::{Outlives, replace};
use lunfs_sys::text::{decode, encode};
use lunfs_vm::libvirt::Domain;

use crate::site::Site;
use crate::view;

/// A file for each domain, with its mount point.
const NAMES: &str = "/var/lib/lunfs/ha";
/// A file for the UUID of each domain, with its name.
const UUIDS: &str = "/var/lib/lunfs/uuids";

/// The file of a name.
pub(crate) fn path_of(name: &str) -> PathBuf {
    Path::new(NAMES).join(name)
}

/// The mount point of the workload with this name, if it is under HA.
pub(crate) fn point_of(name: &str) -> Result<Option<PathBuf>> {
    Ok(read_note(&path_of(name))?.map(|text| decode(&text).into()))
}

/// Whether a domain of this name is under HA.
pub fn is_marked(name: &str) -> Result<bool> {
    Ok(point_of(name)?.is_some())
}

/// The name that a workload with this UUID has or had.
pub(crate) fn name_of(uuid: &str) -> Result<Option<String>> {
    let Ok(file) = lunfs_client::records::name(uuid) else { return Ok(None) };
    read_note(&Path::new(UUIDS).join(file))
}

fn write(dir: &str, name: &str, text: &str) -> Result<()> {
    let path = Path::new(dir).join(name);
    if fs::read_to_string(&path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    let write = |()| replace(&path, text.as_bytes(), Outlives::Boot).map(drop);
    // The agent and a command may write at once, and one of them then loses its new file.
    fs::create_dir_all(dir)
        .and_then(write)
        .or_else(|_| write(()))
        .with_context(|| format!("cannot write to {dir}"))
}

/// The mount point of another volume whose domain has this name on this machine.
pub fn rival(site: &Site, name: &str) -> Result<Option<PathBuf>> {
    let Some(point) = point_of(name)?.filter(|point| *point != site.point) else { return Ok(None) };
    let other = Site::for_records(point);
    let Some(lease) = other.lease_if_served()? else { return Ok(None) };
    let has_domain = lease.volume != site.lease()?.volume
        && other.table()?.workloads.get(name).is_some_and(|workload| workload.is_domain);
    Ok((has_domain && !view::is_copy(&other)?).then_some(other.point))
}

/// Makes the hook know a domain, unless its name is taken.
pub fn mark(site: &Site, domain: &Domain) -> Result<()> {
    if rival(site, &domain.name)?.is_some() { Ok(()) } else { write_marks(site, domain) }
}

/// Makes the hook know a domain that has no [`rival`].
pub(crate) fn write_marks(site: &Site, domain: &Domain) -> Result<()> {
    write(NAMES, &domain.name, &encode(&site.point))?;
    lunfs_client::records::name(&domain.uuid)
        .map_or(Ok(()), |uuid| write(UUIDS, &uuid, &domain.name))
}

/// Makes the hook forget the domains of a volume that are not in its table.
pub fn unmark_others(site: &Site, table: &Table) -> Result<()> {
    let is_domain =
        |name: &str| table.workloads.get(name).is_some_and(|workload| workload.is_domain);
    let home = site.catalog()?.new_home.unwrap_or_default();
    // A marker that cannot be read or removed stays. It only makes the hook read the table.
    let is_gone = |name: &String| {
        let is_own = || matches!(point_of(name), Ok(Some(point)) if point == site.point);
        !is_domain(name) && !home.knows(name) && is_own()
    };
    for name in names_in(NAMES, "").unwrap_or_default().into_iter().filter(is_gone) {
        let uuids = names_in(UUIDS, "").unwrap_or_default().into_iter();
        let own = uuids.filter(|uuid| matches!(name_of(uuid), Ok(Some(of)) if of == name));
        own.for_each(|uuid| drop(fs::remove_file(Path::new(UUIDS).join(uuid))));
        drop(fs::remove_file(path_of(&name)));
    }
    Ok(())
}
