//! What libvirt and HA have on the members of a pool, and what of it cannot move.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use lunfs_pool::moves::Tenants;
use lunfs_pool::moves::remains::Obstacle;
use lunfs_pool::{Member, Pool};
use lunfs_sys::text::encode;
use roxmltree::Node;

use crate::definition::{Layer, Place, Xml, child, exported_file};
use crate::site::Site;
use crate::{locks, table, virsh};

/// libvirt and HA, as the moves of a pool ask them.
pub const TENANTS: Tenants = Tenants { direct_files, obstacles };

fn file_of(layer: Layer<'_>) -> Option<String> {
    let path = match layer.place {
        Place::File(path) => path.into(),
        Place::Volume(pool, volume) => {
            virsh::run(&["vol-path", "--pool", pool, "--vol", volume], "").ok()?
        }
        _ => return None,
    };
    exported_file(&path).is_none().then(|| path.trim_end_matches('\n').into())
}

/// A file or directory that never has an export.
fn other_file(node: Node<'_, '_>) -> Option<String> {
    match node.tag_name().name() {
        "loader" | "kernel" | "initrd" | "dtb" => node.text().map(Into::into),
        "filesystem" => child(node, "source")?.attribute("dir").map(Into::into),
        _ => None,
    }
}

/// The files that this machine's domains open without libvirt's hook: each by its real path
/// and as it is written, with the name of a domain that has it.
pub fn direct_files() -> BTreeMap<PathBuf, String> {
    let (configs, mut all) = (fs::read_dir(virsh::DEFINED).into_iter().flatten(), BTreeMap::new());
    let configs = configs
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.extension() == Some("xml".as_ref()));
    for text in configs.filter_map(|path| fs::read_to_string(path).ok()) {
        let Ok(xml) = Xml::parse(&text) else { continue };
        let name = xml.text("name").unwrap_or_default();
        let others = xml.root().descendants().filter_map(other_file);
        for path in xml.layers().filter_map(file_of).chain(others).map(PathBuf::from) {
            let both = path.canonicalize().map(|real| [real, path]);
            all.extend(both.into_iter().flatten().map(|path| (path, name.into())));
        }
    }
    all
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
