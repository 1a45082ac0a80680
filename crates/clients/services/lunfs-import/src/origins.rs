//! The sources of an import, and how an instant disk finds them again.

use std::path::{Path, PathBuf};

use anyhow::Result;
use lunfs_api::source::{VmfsDevice, VmwareDisk, VmwareSource};
use lunfs_client::failure::{refusal, require};
use lunfs_image::given::{Given, NoSource, Purpose, open_all};
use lunfs_image::lun::Identity;
use lunfs_image::sources::Sources;
use lunfs_sys::text::{decode, encode};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The open sources.
pub struct Origins {
    /// What a volume stores of each.
    pub given: Vec<VmwareSource>,
    /// Their files.
    pub sources: Sources,
}

fn describe(path: &Path, given: &Given) -> Result<VmwareSource> {
    let device =
        given.identity().cloned().map(|Identity { id, wwid, size }| VmfsDevice { id, wwid, size });
    Ok(VmwareSource {
        path: encode(std::path::absolute(path)?),
        datastore: given.datastore.clone(),
        device,
    })
}

impl Origins {
    /// Opens each path, with the name of the datastore that it stands for.
    pub fn open(paths: Vec<(PathBuf, Option<String>)>, purpose: Purpose) -> Result<Origins> {
        // A split disk has a file for each 2 GiB of each link. If the limit stays, an open says so.
        let limit = getrlimit(Resource::Nofile);
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
        let (mut opened, mut given) = (Vec::new(), Vec::new());
        for (path, datastore) in paths {
            let source = Given::open(&std::path::absolute(&path)?, datastore)?;
            given.push(describe(&path, &source)?);
            opened.push(source);
        }
        Ok(Origins { sources: open_all(opened, purpose)?, given })
    }

    /// Opens the sources of an instant disk, whatever its devices are called now.
    pub fn find(stored: &[VmwareSource]) -> Result<Origins> {
        let mut paths = Vec::new();
        for VmwareSource { path, datastore, device } in stored.iter().cloned() {
            let path = PathBuf::from(decode(&path));
            let found =
                device.map(|VmfsDevice { id, wwid, size }| Identity { id, wwid, size }.find(&path));
            paths.push((found.unwrap_or(Ok(path))?, datastore));
        }
        Origins::open(paths, Purpose::Again)
    }
}

/// Gives a disk's source a new place. Returns false if that is none of `lunfs import`.
pub fn relocate(disk: &mut VmwareDisk, paths: &[PathBuf], is_frozen: bool) -> Result<bool> {
    let mut luns = Vec::new();
    for path in paths {
        let given = match Given::open(path, None) {
            Err(why) if why.is::<NoSource>() && paths.len() == 1 => return Ok(false),
            given => given?,
        };
        let new = describe(path, &given)?;
        let id = |source: &VmwareSource| source.device.as_ref().map(|device| device.id.clone());
        let old = match new.device {
            Some(_) => disk.sources.iter_mut().find(|source| id(source) == id(&new)),
            None => disk.sources.get_mut(disk.source),
        };
        let old =
            old.ok_or_else(|| refusal!(Invalid, "{} is no LUN of this disk's source", new.path))?;
        luns.extend(id(&new));
        disk.identity = disk.identity.filter(|_| new.device.is_some());
        *old = VmwareSource { datastore: old.datastore.take(), ..new };
    }
    // The maps on one extent do not fit the data on another of a different time.
    let mut devices = disk.sources.iter().flat_map(|source| &source.device);
    let has_all = devices.all(|device| luns.contains(&device.id));
    require!(
        luns.is_empty() || has_all && is_frozen,
        Invalid,
        "give all LUNs of the source, as of one instant, and add --source-is-frozen"
    );
    Ok(true)
}
