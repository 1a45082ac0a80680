//! The sector size that a domain shows the guest of an anchored disk.

use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::disk::Disk;
use lunfs_client::failure::refuse;
use lunfs_client::terminal::out::errln;
use lunfs_disks::finish;

use super::xml::{Edit, Layer, Xml, child, exported_file};

/// The file of a disk, and the size that its guest needs and lacks.
fn lacking<'d>(disk: &Layer<'d>) -> Result<Option<(&'d str, u32)>> {
    let is_shared_writer =
        child(disk.node, "shareable").is_some() && child(disk.node, "readonly").is_none();
    let Some(path) = disk.path().and_then(exported_file).filter(|_| is_shared_writer) else {
        return Ok(None);
    };
    let needed = Disk::find(&finish::usable(Path::new(path))?)?.large_sector();
    let needed = needed.with_context(|| format!("cannot tell which sectors {path} has"))?;
    let given = child(disk.node, "blockio").and_then(|it| it.attribute("logical_block_size"));
    let given = given.and_then(|size| size.parse().ok()).unwrap_or(0);
    Ok(needed.filter(|needed| *needed > given).map(|needed| (path, needed)))
}

/// The edit that gives a disk sectors of this size.
fn with_size(disk: &Layer<'_>, size: u32) -> Option<Edit> {
    let new = format!("<blockio logical_block_size='{size}' physical_block_size='{size}'/>");
    let after_source = child(disk.node, "source")?.range().end;
    Some((child(disk.node, "blockio").map_or(after_source..after_source, |old| old.range()), new))
}

/// Gives the exported disks of a domain or a device the sectors that they need.
pub(super) fn adapted(xml: &str) -> Result<String> {
    let xml = Xml::parse(xml)?;
    let mut edits = Vec::new();
    for disk in xml.layers() {
        let Some((path, size)) = lacking(&disk)? else { continue };
        errln!(
            "{path} is anchored, so its guest gets the volume's sectors of {size} bytes. \
             Partitions and file systems that were made for smaller ones do not open"
        );
        edits.extend(with_size(&disk, size));
    }
    Ok(xml.edited(edits))
}

/// Fails if the guest would undo the writes of another.
pub(super) fn ensure_adapted(xml: &Xml<'_>) -> Result<()> {
    for disk in xml.layers() {
        if let Some((path, size)) = lacking(&disk)? {
            refuse!(
                Invalid,
                "{path} is anchored on a volume with sectors of {size} bytes, and a guest with \
                 smaller ones would undo the writes of others: run `lunfs vm add` for this domain"
            );
        }
    }
    Ok(())
}
