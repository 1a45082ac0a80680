//! Where a restore puts the disks of a backup, and the definition that names them there.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use lunfs_client::disk::Disk;
use lunfs_ha::definition::{Layer, Place, Xml};
use lunfs_pool::{resolve, series};
use lunfs_sys::FILE_EXPORTS;
use lunfs_sys::text::{decode, encode};
use lunfs_terminal::out::errln;

use crate::manifest::{Manifest, Stored};

fn old(disk: &Stored) -> PathBuf {
    decode(&disk.path).into()
}

/// The shortest end of a path that no other has.
fn distinct<'p>(path: &'p Path, all: &[&Stored]) -> &'p Path {
    let ends = || path.ancestors().skip(1).flat_map(|start| path.strip_prefix(start));
    let is_unique = |end: &&Path| all.iter().filter(|disk| old(disk).ends_with(end)).count() == 1;
    ends().find(is_unique).or_else(|| ends().last()).unwrap_or(path)
}

/// Creates the directories of a new disk, but only on a volume.
pub fn prepared(path: &Path, size: u64) -> Result<Disk> {
    let path = &series::place(path, size)?;
    let absolute = std::path::absolute(path)?;
    let dir = absolute.parent().unwrap_or(&absolute);
    Disk::named(&dir.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(dir).join("any"))?;
    fs::create_dir_all(dir)?;
    Disk::named(path)
}

/// The disks that `files` selects, with their new names.
pub fn targets<'m>(
    manifest: &'m Manifest,
    files: &[PathBuf],
    to: Option<&Path>,
) -> Result<Vec<(&'m Stored, Disk)>> {
    let is_named = |disk: &Stored, file: &PathBuf| {
        old(disk).ends_with(file) || series::is_same(&encode(resolve::name(file)), &disk.path)
    };
    for file in files {
        let is_there = manifest.disks.iter().any(|disk| is_named(disk, file));
        ensure!(is_there, "the backup has no {}", encode(file));
    }
    let is_wanted =
        |disk: &&Stored| files.is_empty() || files.iter().any(|file| is_named(disk, file));
    let wanted = Vec::from_iter(manifest.disks.iter().filter(is_wanted));
    let is_dir = |to: &Path| {
        series::real(to).is_ok_and(|real| real.is_dir())
            || wanted.len() > 1
            || encode(to).ends_with('/')
    };
    let target = |stored: &&'m Stored| {
        let new = match (to, old(stored)) {
            (Some(dir), old) if is_dir(dir) => dir.join(distinct(&old, &wanted)),
            (to, old) => to.map_or(old, Into::into),
        };
        let advice =
            || format!("cannot create {} (--to names a place on a lunfs volume)", encode(&new));
        Ok((*stored, prepared(&new, stored.size.unwrap_or(0)).with_context(advice)?))
    };
    wanted.iter().map(target).collect()
}

fn names(layer: &Layer<'_>, disk: &Stored) -> bool {
    match layer.place {
        Place::File(_) => layer.file() == disk.named.as_deref(),
        place => {
            disk.pooled.as_ref().is_some_and(|(pool, volume)| place == Place::Volume(pool, volume))
        }
    }
}

/// Writes the definition and the UEFI variables beside the first disk, with the new paths. Returns
/// the path of the former.
pub fn define(
    name: &str,
    [xml, nvram]: [Option<Vec<u8>>; 2],
    targets: &[(&Stored, &Disk)],
    write: fn(&str, &[u8]) -> Result<()>,
) -> Result<Option<String>> {
    let (_, first) = targets[0];
    let beside = |end| first.sibling(format!("{}.{end}", name.replace('/', "_"))).shown();
    nvram.iter().try_for_each(|bytes| write(&beside("nvram"), bytes))?;
    let Some(xml) = xml.map(String::from_utf8).transpose()? else { return Ok(None) };
    let (xml, mut edits) = (Xml::parse(&xml)?, Vec::new());
    let mut point = |is_wanted: &dyn Fn(&Layer<'_>) -> bool, new: String| {
        if !xml.layers().any(|layer| is_wanted(&layer)) {
            errln!("the definition does not name {new}: add it, or export it at its socket");
        }
        for layer in xml.layers().filter(is_wanted) {
            let export = if layer.path() == layer.file() { "" } else { FILE_EXPORTS };
            edits.extend(layer.set_path(&format!("{export}{new}")));
        }
    };
    for (old, new) in targets {
        point(&|layer| names(layer, old), new.shown());
    }
    if nvram.is_some() {
        point(&|layer| layer.node.has_tag_name("nvram"), beside("nvram"));
    }
    write(&beside("xml"), xml.edited(edits).as_bytes()).map(|()| Some(beside("xml")))
}

/// Writes a file, or completes what an earlier run has left of it.
pub fn write_new(path: &str, bytes: &[u8]) -> Result<()> {
    // Usually no member has the name. Whatever the error, no file is overwritten.
    let real = series::real(decode(path).as_ref()).map_or_else(|_| path.into(), encode);
    ensure!(real == path, "{real} exists in its pool: move it away, and repeat the command");
    let mut options = fs::File::options();
    options.read(true).append(true).create(true).mode(0o600);
    let flags = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();
    let mut file = options.custom_flags(flags).open(Path::new(&decode(path)))?;
    let mut found = Vec::new();
    std::io::Read::read_to_end(&mut file, &mut found)?;
    let rest = bytes.strip_prefix(&found[..]);
    let rest =
        rest.with_context(|| format!("{path} exists: move it away, and repeat the command"))?;
    file.write_all(rest)
        .and_then(|()| file.sync_all())
        .with_context(|| format!("cannot write {path}"))
}

/// Replaces a file as a whole, on whichever member of a pool it is.
pub fn replace(path: &str, bytes: &[u8]) -> Result<()> {
    let path = PathBuf::from(decode(path));
    let path = series::real(&path).unwrap_or(path);
    if fs::symlink_metadata(&path).is_ok_and(|found| found.is_file()) && fs::read(&path)? == bytes {
        return Ok(());
    }
    let new = path.with_added_extension("new");
    let write = || {
        // The directory may belong to a user, who may have put a link there.
        drop(fs::remove_file(&new));
        let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(&new)?;
        file.write_all(bytes)?;
        // Before the rename: a crash in between must not leave a short file under the name.
        file.sync_all()?;
        fs::rename(&new, &path)?;
        path.parent().map_or(Ok(()), |dir| fs::File::open(dir)?.sync_all())
    };
    write().with_context(|| format!("cannot write {}", encode(&path)))
}
