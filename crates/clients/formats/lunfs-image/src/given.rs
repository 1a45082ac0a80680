//! Turns the paths that a user gives into sources. The extents of a datastore share one.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use lunfs_sys::text::encode;
use lunfs_sys::trusted_path::PathHandle;
use lunfs_vmfs::{Extent, Volume};

use crate::datastore::name_of;
use crate::detect::{HEAD, Kind, kind};
use crate::lun::{self, Identity};
use crate::sources::{OF_VMS, Source, Sources, ends_with};
use crate::store::{Archive, Directory, open_regular};

/// The error for a file of another kind.
#[derive(Debug)]
pub struct NoSource(String);

impl fmt::Display for NoSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} is no directory, VMX, OVF or OVA, and has no primary partition of type VMFS. Give \
             any other partition by its own device; \
             `lunfs disk create --from` imports a single disk",
            self.0
        )
    }
}

impl std::error::Error for NoSource {}

/// Why sources are opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// To check their files.
    First,
    /// To read files that were checked, and are known by their versions.
    Again,
}

enum Contents {
    Whole(Source),
    Part(Extent, Identity),
}

/// An open path.
pub struct Given {
    /// The datastore that it stands for. Then it is not searched for VMs.
    pub datastore: Option<String>,
    shown: String,
    contents: Contents,
}

impl Given {
    /// Opens a directory, an OVA, a device or image with VMFS, or the directory of a VMX or OVF.
    pub fn open(path: &Path, datastore: Option<String>) -> Result<Given> {
        Ok(Given { datastore, shown: encode(path), contents: contents(path)? })
    }

    /// The identity of its device, if that has VMFS.
    pub fn identity(&self) -> Option<&Identity> {
        if let Contents::Part(_, identity) = &self.contents { Some(identity) } else { None }
    }
}

fn contents(path: &Path) -> Result<Contents> {
    let found = PathHandle::find(path)?;
    let (name, shown) = (encode(path.file_name().unwrap_or_default()), encode(path));
    if found.is_dir() {
        return Ok(Contents::Whole(Source { names: vec![name], ..Source::of(Directory(found)) }));
    }
    if ends_with(&name, &OF_VMS) {
        let dir = PathHandle::find(&path.with_file_name("."))?;
        return Ok(Contents::Whole(Source { start: Some(name), ..Source::of(Directory(dir)) }));
    }
    if found.is_file() {
        let file = open_regular(&found)?;
        match kind(&file.bytes_up_to(0, HEAD)?, Some(file.size())) {
            Kind::Tar => return Ok(Contents::Whole(Source::of(Archive::open(file)?))),
            Kind::Packed(_) | Kind::Zip => {
                bail!("{shown} is compressed. Unpack it, and import that")
            }
            _ => {}
        }
    }
    let (extent, identity) = lun::probe(&found)?.ok_or(NoSource(shown))?;
    Ok(Contents::Part(extent, identity))
}

/// Each source has the index of its first path.
pub fn open_all(given: Vec<Given>, purpose: Purpose) -> Result<Sources> {
    let (mut all, mut volumes) = (BTreeMap::new(), BTreeMap::new());
    let aliases = Vec::from_iter(given.iter().map(|path| path.datastore.clone()));
    for (index, Given { shown, contents, .. }) in given.into_iter().enumerate() {
        match contents {
            Contents::Whole(source) => drop(all.insert(index, source)),
            Contents::Part(extent, _) => {
                let (_, indices, extents) =
                    volumes.entry(extent.volume.clone()).or_insert((shown, Vec::new(), Vec::new()));
                indices.push(index);
                extents.push(extent);
            }
        }
    }
    for (shown, indices, extents) in volumes.into_values() {
        let volume = Volume::open(&extents).with_context(|| format!("cannot read {shown}"))?;
        if purpose == Purpose::Again {
            volume.skip_other_files();
        }
        let first =
            Source { names: vec![name_of(&volume), volume.uuid().into()], ..Source::of(volume) };
        for index in indices.iter().skip(1) {
            all.insert(
                *index,
                Source {
                    store: Arc::clone(&first.store),
                    names: Vec::new(),
                    start: None,
                    first: Some(indices[0]),
                },
            );
        }
        all.insert(indices[0], first);
    }
    for (source, alias) in all.values_mut().zip(aliases) {
        if let Some(name) = alias
            && source.first.is_none()
        {
            source.names.push(name);
            source.start = None;
        }
    }
    Ok(Sources(all.into_values().collect()))
}
