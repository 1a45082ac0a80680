//! The files that this machine's domains open without libvirt's hook, and so cannot follow.
//!
//! libvirt would refuse a domain whose disk has moved, but silently give it new UEFI variables or a
//! new TPM.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use lunfs_ha::definition::{Layer, Place, Xml, exported_file};
use lunfs_ha::virsh;

fn file_of(layer: Layer<'_>) -> Option<PathBuf> {
    let path = match layer.place {
        Place::File(path) => path.into(),
        Place::Volume(pool, it) => {
            virsh::run(&["vol-path", "--pool", pool, "--vol", it], "").ok()?
        }
        _ => return None,
    };
    exported_file(&path)
        .is_none()
        .then(|| Path::new(path.trim_end_matches('\n')).canonicalize().ok())?
}

/// The real path of each, with the name of a domain that has it.
pub fn direct_files() -> BTreeMap<PathBuf, String> {
    let (configs, mut all) = (fs::read_dir(virsh::DEFINED).into_iter().flatten(), BTreeMap::new());
    let configs =
        configs.flatten().map(|it| it.path()).filter(|it| it.extension() == Some("xml".as_ref()));
    for text in configs.filter_map(|it| fs::read_to_string(it).ok()) {
        let Ok(xml) = Xml::parse(&text) else { continue };
        let name = xml.text("name").unwrap_or_default();
        all.extend(xml.layers().filter_map(file_of).map(|it| (it, name.into())));
    }
    all
}
