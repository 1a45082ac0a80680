//! Lets libvirt revert a domain on exports to an external snapshot.
//!
//! libvirt then creates a new overlay for each disk, which it names after the disk's path and the
//! present second. Beside an export it cannot, and it would leave the guest on the snapshot's own
//! image. So the names that it may choose become links to the same names on the volume.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::local_files::{names_in, read};
use lunfs_sys::FILE_EXPORTS;
use lunfs_sys::run::export_names::change_name;

use super::domain::Domain;
use super::xml::{Xml, child, exported_file};

/// Seconds between libvirt's choice of a name and the hook before or after it.
const SPAN: u64 = 30;

/// The files on volumes whose exports are the disks of a domain.
fn exported(xml: &Xml<'_>) -> Vec<String> {
    xml.layers()
        .filter(|layer| layer.is_disk() && child(layer.node, "readonly").is_none())
        .filter_map(|disk| Some(exported_file(disk.path()?)?.into()))
        .collect()
}

fn is_external(snapshot: &Xml<'_>) -> bool {
    snapshot
        .root()
        .children()
        .filter(|part| !part.has_tag_name("domain") && !part.has_tag_name("inactiveDomain"))
        .flat_map(|part| part.descendants())
        .any(|element| element.attribute("snapshot") == Some("external"))
}

/// The exported disks of each external snapshot of a domain.
fn snapshots_of(name: &str) -> Result<Vec<Vec<String>>> {
    let domain = Domain { name: name.into(), ..Domain::default() };
    let mut disks = Vec::new();
    let dir = domain.snapshots();
    for name in names_in(&dir, ".xml")? {
        let Some(text) = read(dir.join(name + ".xml"))? else { continue };
        // libvirt reverts to no snapshot whose file is invalid.
        let Ok(snapshot) = Xml::parse(&text) else { continue };
        disks.extend(is_external(&snapshot).then(|| exported(&snapshot)));
    }
    Ok(disks)
}

/// Creates the links when a revert has ended QEMU. It may create the overlays without another hook.
pub fn after_end(name: &str) -> Result<()> {
    let now = lunfs_sys::now_ms() / 1000;
    let files = BTreeSet::from_iter(snapshots_of(name)?.into_iter().flatten());
    // A file that is out of reach must not keep the others from their links.
    let results = Vec::from_iter(files.iter().map(|file| link(file, now..=now + SPAN)));
    results.into_iter().collect()
}

/// Creates the links before a start with the disks of a snapshot, which is a revert.
pub fn before_start(name: &str, xml: &str) -> Result<()> {
    let now = lunfs_sys::now_ms() / 1000;
    let files = exported(&Xml::parse(xml)?);
    if files.is_empty() || !snapshots_of(name)?.contains(&files) {
        return Ok(());
    }
    files.iter().try_for_each(|file| link(file, now.saturating_sub(SPAN)..=now))
}

/// Links the names that libvirt would give to an overlay of `file` in these seconds.
fn link(file: &str, seconds: RangeInclusive<u64>) -> Result<()> {
    let extension = file.rsplit_once('.').filter(|(_, end)| !end.contains('/'));
    let stem = extension.map_or(file, |(stem, _)| stem);
    let prefix = format!("{FILE_EXPORTS}{stem}.");
    let dir = Path::new(&prefix).parent().expect("the prefix is below the exports");
    let entries = match fs::read_dir(dir) {
        // The file has had no export since the boot.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(|| format!("cannot list {}", dir.display()))?,
    };
    remove_unused_links(entries, &prefix, *seconds.start());
    let located = match lunfs_paths::pool::locate(Path::new(file)) {
        Err(error) if lunfs_paths::pool::is_missing(&error) => None,
        located => located?,
    };
    for second in seconds {
        let (path, target) = (format!("{prefix}{second}"), format!("{stem}.{second}"));
        // In a pool, the overlay goes beside its disk, unless any member has its name. A member
        // that is down must not prevent the revert, and none of its files is overwritten.
        let target = match located.as_ref().zip(Path::new(&target).file_name()) {
            Some(_) if lunfs_paths::pool::locate(Path::new(&target)).is_ok() => continue,
            Some((disk, name)) => disk.path.with_file_name(name).to_string_lossy().into(),
            None => target,
        };
        link_if_free(&path, &target)?;
    }
    Ok(())
}

/// Removes the links that an earlier revert has not used. One that stays does no harm.
fn remove_unused_links(entries: fs::ReadDir, prefix: &str, first_second: u64) {
    for path in entries.flatten().map(|entry| entry.path()).filter(|path| path.is_symlink()) {
        let second = path.to_str().and_then(|path| path.strip_prefix(prefix)?.parse::<u64>().ok());
        let is_old = second.is_some_and(|second| second.saturating_add(4 * SPAN) < first_second);
        if is_old && matches!(path.try_exists(), Ok(false)) {
            drop(change_name(&path, || fs::remove_file(&path)));
        }
    }
}

/// libvirt would overwrite a file that it has not seen.
fn link_if_free(path: &str, target: &str) -> Result<()> {
    if is_free(path)? && is_free(target)? {
        let linked = change_name(Path::new(path), || symlink(target, path));
        linked.with_context(|| format!("cannot create {path}"))?;
    }
    Ok(())
}

fn is_free(name: &str) -> Result<bool> {
    match fs::symlink_metadata(name) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        found => found.map(|_| false).with_context(|| format!("cannot access {name}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A name that cannot be looked up, like one on a mount whose daemon is dead.
    const UNREACHABLE: &str = "/dev/null/overlay";

    /// Runs `test` with the prefix of links in a new directory, and returns the names there.
    fn names_after(name: &str, test: impl FnOnce(&Path, &str)) -> Vec<String> {
        let dir = std::env::temp_dir().join(format!("lunfs-revert-{name}-{}", std::process::id()));
        fs::create_dir(&dir).unwrap();
        test(&dir, &format!("{}/d.", dir.display()));
        let entries = fs::read_dir(&dir).unwrap();
        let names =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        fs::remove_dir_all(dir).unwrap();
        names
    }

    #[test]
    fn no_link_leads_libvirt_to_a_name_that_may_be_taken() {
        let names = names_after("link", |_, prefix| {
            link_if_free(&format!("{prefix}1"), "/proc/missing").unwrap();
            link_if_free(&format!("{prefix}2"), "/proc").unwrap();
            link_if_free(&format!("{prefix}3"), UNREACHABLE).unwrap_err();
        });
        assert_eq!(names, ["d.1"]);
    }

    #[test]
    fn the_link_to_an_overlay_that_is_out_of_reach_stays() {
        let names = names_after("remove", |dir, prefix| {
            symlink("/proc/missing", format!("{prefix}1")).unwrap();
            symlink(UNREACHABLE, format!("{prefix}2")).unwrap();
            remove_unused_links(fs::read_dir(dir).unwrap(), prefix, 1000);
        });
        assert_eq!(names, ["d.2"]);
    }
}
