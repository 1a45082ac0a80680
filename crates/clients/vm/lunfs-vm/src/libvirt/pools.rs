//! The storage pools of libvirt. Its files say where a pool is, also while libvirt is down or the
//! pool is inactive.

use anyhow::{Context, Result};
use lunfs_client::local_files::read;

use super::domain::virsh;
use super::xml::{Place, Xml, child};

const ACTIVE: &str = "/run/libvirt/storage";
pub(super) const DEFINED: &str = "/etc/libvirt/storage";

/// What libvirt has under the name of a storage pool.
#[derive(Debug, PartialEq, Eq)]
pub enum PoolKind {
    /// Its volumes are the files of this directory.
    Directory(String),
    /// Its volumes are devices, or are on a server.
    Other,
    /// No domain can use its volumes here.
    Undefined,
}

/// Reads the definition of a storage pool.
pub fn kind(name: &str) -> Result<PoolKind> {
    let Some(text) = definition(name)? else { return Ok(PoolKind::Undefined) };
    let xml = Xml::parse(&text).with_context(|| format!("cannot read libvirt's pool {name}"))?;
    // The state of an active pool contains its definition.
    let pool = child(xml.root(), "pool").unwrap_or(xml.root());
    let is_directory = matches!(pool.attribute("type"), Some("dir" | "fs" | "netfs"));
    let path = child(pool, "target").and_then(|target| child(target, "path")?.text());
    Ok(path.filter(|_| is_directory).map_or(PoolKind::Other, |dir| PoolKind::Directory(dir.into())))
}

fn definition(name: &str) -> Result<Option<String>> {
    let in_dir = |dir: &&str| read(format!("{dir}/{name}.xml")).transpose();
    [ACTIVE, DEFINED].iter().find_map(in_dir).transpose()
}

/// Whether a storage pool is active. One whose directory exists when libvirt starts, as after each
/// boot, is so without a file that says it.
pub fn is_active(name: &str) -> Result<bool> {
    if read(format!("{ACTIVE}/{name}.xml"))?.is_some() {
        return Ok(true);
    }
    let is_listed =
        || Ok(virsh(&["pool-list", "--name"], "")?.lines().any(|line| line.trim_end() == name));
    if definition(name)?.is_some() { is_listed() } else { Ok(false) }
}

/// Asks libvirt for the path of a volume.
pub(super) fn path_of(pool: &str, volume: &str) -> Result<String> {
    let path = virsh(&["vol-path", "--pool", pool, "--vol", volume], "")?;
    Ok(path.trim_end_matches('\n').into())
}

/// Refreshes the pools in which libvirt lacks a volume of a domain: it knows only those that a pool
/// had at its last refresh. A start says what else fails.
pub fn refresh(xml: &Xml<'_>) {
    for layer in xml.layers() {
        if let Place::Volume(pool, volume) = layer.place
            && path_of(pool, volume).is_err()
        {
            drop(virsh(&["pool-refresh", "--pool", pool], ""));
        }
    }
}
