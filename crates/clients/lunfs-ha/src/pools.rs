//! What libvirt and HA have on the members of a pool, and what of it cannot move.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::failure::if_found;
use lunfs_drain::Tenants;
use lunfs_drain::remains::Obstacle;
use lunfs_paths::resolve;
use lunfs_pool::{Member, Pool};
use lunfs_sys::text::encode;
use roxmltree::Node;

use crate::definition::{Layer, Place, Xml, child, exported_file};
use crate::site::Site;
use crate::storage::{PoolKind, pool_kind};
use crate::{locks, table, virsh};

/// libvirt and HA, as the moves of a pool ask them.
pub const TENANTS: Tenants = Tenants { direct_files, obstacles };

/// The file of a layer, unless that is an export. libvirt's files say where a pool is, also while
/// libvirt is down or the pool is inactive.
fn file_of(layer: &Layer<'_>) -> Result<Option<String>> {
    let path = match layer.place {
        Place::File(path) => path.into(),
        Place::Volume(pool, volume) => match pool_kind(pool)? {
            PoolKind::Directory(dir) => format!("{dir}/{volume}"),
            PoolKind::Other | PoolKind::Undefined => return Ok(None),
        },
        Place::Socket(_) | Place::Other => return Ok(None),
    };
    Ok(exported_file(&path).is_none().then_some(path))
}

/// A file or directory that never has an export.
pub(crate) fn other_file(node: Node<'_, '_>) -> Option<String> {
    match node.tag_name().name() {
        "loader" | "kernel" | "initrd" | "dtb" => node.text().map(Into::into),
        "filesystem" => child(node, "source")?.attribute("dir").map(Into::into),
        _ => None,
    }
}

/// A path without its links, unless it names no file. One that cannot be looked up is resolved as
/// far as possible.
fn real_path(path: &Path) -> Option<PathBuf> {
    if let Ok(None) = if_found(path.metadata()) {
        return None;
    }
    path.ancestors().find_map(|start| {
        Some(resolve::without_links(start).ok()?.join(path.strip_prefix(start).ok()?))
    })
}

/// The files that this machine's domains open without libvirt's hook: each by its real path
/// and as it is written, with the name of a domain that has it.
///
/// A definition that cannot be read may name any file, so the result then has the mount point of
/// each volume, with the error. Unlike a failure, that also reaches the workers of other machines,
/// and lets this one finish the moves for which guests wait.
pub fn direct_files() -> BTreeMap<PathBuf, String> {
    let points = || {
        let mounts = lunfs_sys::mounts().unwrap_or_default().into_iter();
        mounts.filter(lunfs_sys::Mount::is_volume).map(|mount| mount.point).collect()
    };
    direct_files_in(virsh::DEFINED.as_ref(), points)
}

fn direct_files_in(configs: &Path, points: impl Fn() -> Vec<PathBuf>) -> BTreeMap<PathBuf, String> {
    let mut all = BTreeMap::new();
    let results = match virsh::names_in(configs, ".xml") {
        Ok(names) => {
            let paths = names.into_iter().map(|name| configs.join(name + ".xml"));
            paths.map(|config| add_files(&config, &mut all)).collect()
        }
        Err(error) => vec![Err(error)],
    };
    if let Some(error) = results.into_iter().find_map(Result::err) {
        all.extend(points().into_iter().map(|point| (point, format!("perhaps any ({error:#})"))));
    }
    all
}

fn add_files(config: &Path, all: &mut BTreeMap<PathBuf, String>) -> Result<()> {
    // Its domain may just have been undefined.
    let Some(text) = virsh::read(config)? else { return Ok(()) };
    let xml = Xml::parse(&text).with_context(|| format!("cannot read {}", config.display()))?;
    let name = xml.text("name").unwrap_or_default();
    let mut files = Vec::new();
    for layer in xml.layers() {
        files.extend(file_of(&layer)?);
    }
    files.extend(xml.root().descendants().filter_map(other_file));
    for path in files.into_iter().map(PathBuf::from) {
        if let Some(real) = real_path(&path) {
            all.extend([(real, name.into()), (path, name.into())]);
        }
    }
    Ok(())
}

/// The workloads that HA keeps on a member, and the locks that are held there.
fn obstacles(pool: &Pool, member: &Member) -> Result<Vec<Obstacle>> {
    let (site, point) = (Site::for_records(member.point.clone()), encode(&member.point));
    let mut all = Vec::new();
    let successor =
        pool.members.iter().find(|other| !other.is_draining && other.volume != member.volume);
    let successor = successor.map_or("NEW".into(), |other| encode(&other.point));
    let remedy = format!("`lunfs ha move-records --volume {point} {successor}`");
    let workloads = site.table()?.workloads.into_keys();
    let leaving = site.catalog()?.new_home.unwrap_or_default().leaving;
    let workloads = Vec::from_iter(workloads.chain(leaving.into_keys()));
    let is_listed = |lock: &String| workloads.iter().any(|name| table::lock_of(name) == *lock);
    let held = locks::list(&site)?.into_iter().filter(|(_, record, _)| !record.holders.is_empty());
    let held = Vec::from_iter(held.map(|(lock, ..)| lock).filter(|lock| !is_listed(lock)));
    let path = format!("{point}/.lunfs");
    if !workloads.is_empty() {
        let why = format!("HA keeps {} there: run {remedy}", workloads.join(", "));
        all.push(Obstacle { path: path.clone(), why });
    }
    if !held.is_empty() {
        let why = format!("the locks {} are held: end their holders", held.join(", "));
        all.push(Obstacle { path, why });
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use lunfs_harness::Scratch;

    use super::*;

    /// Such a definition was skipped, and a drain moved the files that its domain then lacked.
    #[test]
    fn a_definition_that_cannot_be_read_keeps_all_files_and_a_missing_libvirt_none() {
        let scratch = Scratch::dir("configs");
        let dir = scratch.path();
        let files = |configs: &Path| direct_files_in(configs, || vec!["/member".into()]);
        let cause = |configs: &Path| files(configs).remove(Path::new("/member")).unwrap();
        assert!(files(&dir.join("missing")).is_empty());
        symlink("loop", dir.join("loop")).unwrap();
        assert!(cause(&dir.join("loop")).contains("cannot read"));
        fs::write(dir.join("vm.xml"), "<domain>").unwrap();
        assert!(cause(dir).contains("vm.xml"));
        fs::create_dir(dir.join("other.xml")).unwrap();
        assert!(cause(dir).contains("other.xml"));
    }

    #[test]
    fn a_file_that_cannot_be_looked_up_counts_and_a_missing_one_does_not() {
        let scratch = Scratch::dir("direct");
        let dir = scratch.path().canonicalize().unwrap();
        symlink("loop", dir.join("loop")).unwrap();
        symlink(".", dir.join("link")).unwrap();
        let disks = ["link/loop", "missing"]
            .map(|name| format!("<disk><source file='{}'/></disk>", dir.join(name).display()));
        let xml = format!("<domain><name>vm</name><devices>{}</devices></domain>", disks.concat());
        fs::write(dir.join("vm.xml"), xml).unwrap();
        let wanted = ["link/loop", "loop"].map(|name| (dir.join(name), "vm".into()));
        assert_eq!(direct_files_in(&dir, Vec::new), wanted.into());
    }
}
