//! The files that this machine's domains open without libvirt's hook, and so cannot follow.
//!
//! libvirt would refuse a domain whose disk has moved, but silently give it new UEFI variables or a
//! new TPM.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use lunfs_ha::definition::{Layer, Place, Xml, child, exported_file};
use lunfs_ha::pool::Member;
use lunfs_ha::virsh;
use lunfs_sys::text::{decode, encode};
use roxmltree::Node;

use super::finish::host_on;
use super::queue::Queue;

fn file_of(layer: Layer<'_>) -> Option<String> {
    let path = match layer.place {
        Place::File(path) => path.into(),
        Place::Volume(pool, it) => {
            virsh::run(&["vol-path", "--pool", pool, "--vol", it], "").ok()?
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

/// Each by its real path and as it is written, with the name of a domain that has it.
pub fn direct_files() -> BTreeMap<PathBuf, String> {
    let (configs, mut all) = (fs::read_dir(virsh::DEFINED).into_iter().flatten(), BTreeMap::new());
    let configs =
        configs.flatten().map(|it| it.path()).filter(|it| it.extension() == Some("xml".as_ref()));
    for text in configs.filter_map(|it| fs::read_to_string(it).ok()) {
        let Ok(xml) = Xml::parse(&text) else { continue };
        let name = xml.text("name").unwrap_or_default();
        let others = xml.root().descendants().filter_map(other_file);
        for path in xml.layers().filter_map(file_of).chain(others).map(PathBuf::from) {
            let both = path.canonicalize().map(|real| [real, path]);
            all.extend(both.into_iter().flatten().map(|it| (it, name.into())));
        }
    }
    all
}

/// Tells the workers of all machines which of them are on a member.
pub fn publish(member: &Member, all: &BTreeMap<PathBuf, String>) -> Result<()> {
    let names = all.keys().filter_map(|it| it.strip_prefix(&member.point).ok()).map(encode);
    let (host, names) = (host_on(member)?, BTreeSet::from_iter(names));
    if Queue::of(member)?.direct.remove(&host).unwrap_or_default() == names {
        return Ok(());
    }
    Queue::change(member, |it| drop(it.direct.insert(host, names)))
}

/// Fails if a machine has published this name, or a directory above it.
pub fn ensure_not_direct(member: &Member, name: &Path) -> Result<()> {
    let mut all = Queue::of(member)?.direct.into_iter();
    let found = all.find(|(_, names)| names.iter().any(|it| name.starts_with(decode(it))));
    let Some((host, _)) = found else { return Ok(()) };
    bail!("a domain of host {host} names it without an export: use `lunfs libvirt-xml`, or --force")
}
