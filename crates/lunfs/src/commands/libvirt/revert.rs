//! Lets libvirt revert a domain on exports to an external snapshot.
//!
//! libvirt then creates a new overlay for each disk, which it names after the disk's path and the
//! present second. Beside an export it cannot, and it would leave the guest on the snapshot's own
//! image. So the names that it may choose become links to the same names on the volume.

use std::collections::BTreeSet;
use std::fs;
use std::ops::RangeInclusive;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_ha::definition::{Layer, Xml, child, exported_file};
use lunfs_ha::snapshots::Snapshots;
use lunfs_ha::virsh::Domain;
use lunfs_sys::FILE_EXPORTS;
use lunfs_sys::run::export_names::change_name;

/// Seconds between libvirt's choice of a name and the hook before or after it.
const SPAN: u64 = 30;

/// The files on volumes whose exports are the disks of a domain.
fn exported(xml: &Xml<'_>) -> Vec<String> {
    let disks = xml.layers().filter(|it| it.is_disk() && child(it.node, "readonly").is_none());
    disks.filter_map(|it: Layer<'_>| Some(exported_file(it.path()?)?.into())).collect()
}

/// Those of each external snapshot of a domain.
fn snapshots_of(name: &str) -> Result<Vec<Vec<String>>> {
    let domain = Domain { name: name.into(), ..Domain::default() };
    let of_snapshot = |text: &String| {
        let xml = Xml::parse(text).ok()?;
        let parts = xml.root().children().filter(|it| !it.has_tag_name("domain"));
        let mut parts =
            parts.filter(|it| !it.has_tag_name("inactiveDomain")).flat_map(|it| it.descendants());
        parts.any(|it| it.attribute("snapshot") == Some("external")).then(|| exported(&xml))
    };
    Ok(Snapshots::of(&domain)?.snapshots.iter().filter_map(of_snapshot).collect())
}

/// When a revert has ended QEMU. It may create the overlays without another hook.
pub fn after_end(name: &str) -> Result<()> {
    let (now, files) = (lunfs_sys::now_ms() / 1000, snapshots_of(name)?.into_iter().flatten());
    BTreeSet::from_iter(files).iter().try_for_each(|file| link(file, now..=now + SPAN))
}

/// Before a start, which is a revert if it has the disks of a snapshot.
pub fn before_start(name: &str, xml: &str) -> Result<()> {
    let (now, files) = (lunfs_sys::now_ms() / 1000, exported(&Xml::parse(xml)?));
    if files.is_empty() || !snapshots_of(name)?.contains(&files) {
        return Ok(());
    }
    files.iter().try_for_each(|file| link(file, now.saturating_sub(SPAN)..=now))
}

/// Also removes the links that an earlier revert has not used.
fn link(file: &str, seconds: RangeInclusive<u64>) -> Result<()> {
    let stem = file.rsplit_once('.').filter(|(_, end)| !end.contains('/')).map_or(file, |it| it.0);
    let prefix = format!("{FILE_EXPORTS}{stem}.");
    let Some(Ok(entries)) = Path::new(&prefix).parent().map(fs::read_dir) else { return Ok(()) };
    for entry in entries.flatten().filter(|it| it.file_type().is_ok_and(|kind| kind.is_symlink())) {
        let path = entry.path();
        let second = path.to_str().and_then(|it| it.strip_prefix(&prefix)?.parse::<u64>().ok());
        if second.is_some_and(|it| it.saturating_add(4 * SPAN) < *seconds.start()) && !path.exists()
        {
            drop(change_name(&path, || fs::remove_file(&path)));
        }
    }
    let located = lunfs_pool::locate(Path::new(file)).ok().flatten();
    for second in seconds {
        let (path, target) = (format!("{prefix}{second}"), format!("{stem}.{second}"));
        // In a pool, the overlay goes beside its disk, unless any member has its name.
        let target = match located.as_ref().zip(Path::new(&target).file_name()) {
            Some(_) if lunfs_pool::locate(Path::new(&target)).is_ok() => continue,
            Some((disk, name)) => disk.path.with_file_name(name).to_string_lossy().into(),
            None => target,
        };
        // libvirt would overwrite a file that it has not seen.
        if [&path, &target].iter().all(|it| fs::symlink_metadata(it).is_err()) {
            let linked = change_name(Path::new(&path), || symlink(&target, &path));
            linked.with_context(|| format!("cannot create {path}"))?;
        }
    }
    Ok(())
}
