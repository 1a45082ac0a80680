//! Finds and switches the disks in the XML of a domain or a device, without I/O. All other bytes of
//! the XML stay as they are.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result};
use roxmltree::{Attribute, Document, Node};

use super::attachment::Attachment;
use lunfs_host::export::FILE_EXPORTS;

/// A raw disk has no internal snapshots, so with this default libvirt refuses a snapshot that names
/// no overlay. It would create one beside the export, in memory.
const SNAPSHOT_MODE: &str = "internal";

/// A range of the XML, and its replacement.
type Edit = (Range<usize>, String);

/// The sources below [`FILE_EXPORTS`], also those of backing stores and mirrors.
pub fn attachments(xml: &str) -> Result<Vec<Attachment>> {
    let document = parse(xml)?;
    let attachment = |layer: Node<'_, '_>| {
        let is_shared = child(layer, "readonly").or(child(layer, "shareable")).is_some();
        Some(Attachment {
            disk: exported_disk(file_of(layer)?.value())?.to_owned(),
            is_raw: is_raw(layer),
            is_exclusive: !is_shared && !layer.has_tag_name("backingStore"),
        })
    };
    Ok(disks(&document).flat_map(|disk| disk.descendants()).filter_map(attachment).collect())
}

/// Switches the raw files for which `is_disk` holds to their exports.
pub fn with_exports(xml: &str, is_disk: impl Fn(&Path) -> Result<bool>) -> Result<String> {
    let document = parse(xml)?;
    let mut edits = Vec::new();
    for disk in disks(&document).filter(|disk| suits_export(*disk)) {
        let Some(file) = file_of(disk) else { continue };
        let path = Path::new(file.value());
        if !path.is_absolute() || path.starts_with(FILE_EXPORTS) || !is_disk(path)? {
            continue;
        }
        edits.push(set_file(file, &format!("{FILE_EXPORTS}{}", file.value())));
        edits.extend(set_snapshot_mode(disk));
    }
    Ok(apply(xml, edits))
}

/// Switches all exports to their files on the mount.
pub fn with_mount(xml: &str) -> Result<String> {
    let document = parse(xml)?;
    let mut edits = Vec::new();
    for layer in disks(&document).flat_map(|disk| disk.descendants()) {
        let Some(file) = file_of(layer) else { continue };
        let Some(disk) = exported_disk(file.value()) else { continue };
        edits.push(set_file(file, disk));
        let mode = layer.attribute_node("snapshot").filter(|it| it.value() == SNAPSHOT_MODE);
        edits.extend(mode.map(|it| (it.range().start - 1..it.range().end, String::new())));
    }
    Ok(apply(xml, edits))
}

fn parse(xml: &str) -> Result<Document<'_>> {
    Document::parse(xml).context("stdin is not the XML of a domain or a disk")
}

/// Not those in `<metadata>`, which belongs to applications.
fn disks<'d>(document: &'d Document<'d>) -> impl Iterator<Item = Node<'d, 'd>> {
    let parent = child(document.root_element(), "devices").unwrap_or(document.root());
    parent.children().filter(|node| node.has_tag_name("disk"))
}

fn child<'d>(node: Node<'d, 'd>, name: &str) -> Option<Node<'d, 'd>> {
    node.children().find(|node| node.has_tag_name(name))
}

fn file_of<'d>(layer: Node<'d, 'd>) -> Option<Attribute<'d, 'd>> {
    child(layer, "source")?.attribute_node("file")
}

fn exported_disk(path: &str) -> Option<&str> {
    path.strip_prefix(FILE_EXPORTS).filter(|disk| disk.starts_with('/'))
}

fn is_raw(layer: Node<'_, '_>) -> bool {
    let format = child(layer, "driver").or(child(layer, "format"));
    format.and_then(|node| node.attribute("type")).is_none_or(|format| format == "raw")
}

/// The overlay of a transient disk would be created beside the export. An optional source may be
/// missing, and the hook would refuse that.
fn suits_export(disk: Node<'_, '_>) -> bool {
    let is_optional = child(disk, "source").is_some_and(|it| it.has_attribute("startupPolicy"));
    is_raw(disk) && !is_optional && child(disk, "shareable").or(child(disk, "transient")).is_none()
}

fn set_file(file: Attribute<'_, '_>, path: &str) -> Edit {
    let escape = |c: char| match c {
        '&' | '<' | '\'' | '\t' | '\n' | '\r' => format!("&#{};", u32::from(c)),
        _ => c.to_string(),
    };
    (file.range(), format!("file='{}'", path.chars().map(escape).collect::<String>()))
}

fn set_snapshot_mode(disk: Node<'_, '_>) -> Option<Edit> {
    match disk.attribute_node("snapshot") {
        Some(mode) if mode.value() == "external" => {
            Some((mode.range_value(), SNAPSHOT_MODE.into()))
        }
        // Snapshots omit a read-only disk by default.
        None if child(disk, "readonly").is_none() => {
            let at = disk.range().start + "<disk".len();
            Some((at..at, format!(" snapshot='{SNAPSHOT_MODE}'")))
        }
        _ => None,
    }
}

fn apply(xml: &str, mut edits: Vec<Edit>) -> String {
    let mut xml = xml.to_owned();
    edits.sort_by_key(|(range, _)| range.start);
    edits.into_iter().rev().for_each(|(range, text)| xml.replace_range(range, &text));
    xml
}

#[cfg(test)]
mod tests {
    use super::*;

    fn switched(xml: &str) -> String {
        with_exports(xml, |path| Ok(!path.ends_with("plain"))).unwrap()
    }

    #[test]
    fn a_disk_is_switched_once_and_back() {
        let old = "<disk type='file'>\n <source file='/m/\u{e9}&#38;&#39;'/></disk>";
        let new = "<disk snapshot='internal' type='file'>\n \
                   <source file='/run/lunfs-disks/m/\u{e9}&#38;&#39;'/></disk>";
        assert_eq!([switched(old), switched(new)], [new, new]);
        assert_eq!(with_mount(new).unwrap(), old);
        assert_eq!(attachments(new).unwrap()[0].disk, "/m/\u{e9}&'");
    }

    #[test]
    fn no_switched_disk_gets_an_overlay_by_default() {
        for (old, new) in [
            ("<disk snapshot='external'>", "<disk snapshot='internal'>"),
            ("<disk snapshot='no'>", "<disk snapshot='no'>"),
            ("<disk><readonly/>", "<disk><readonly/>"),
        ] {
            assert!(switched(&format!("{old}<source file='/m/d'/></disk>")).starts_with(new));
        }
    }

    #[test]
    fn other_disks_are_not_switched() {
        for content in [
            "",
            "<source file='/m/plain'/>",
            "<source file='relative'/>",
            "<source pool='p' volume='d'/>",
            "<source file='/m/d' startupPolicy='optional'/>",
            "<source file='/m/d'/><driver type='qcow2'/>",
            "<source file='/m/d'/><shareable/>",
            "<source file='/m/d'/><transient/>",
        ] {
            let xml = format!("<disk>{content}</disk>");
            assert_eq!(switched(&xml), xml);
        }
    }

    #[test]
    fn attachments_are_the_sources_of_disks_below_the_directory() {
        let xml = "<domain>
            <metadata><disk><source file='/run/lunfs-disks/note'/></disk></metadata>
            <devices>
              <disk><source file='/run/lunfs-disks2/other'/></disk>
              <disk><source file='/run/lunfs-disks/iso'/><readonly/></disk>
              <disk><driver type='qcow2'/><source file='/run/lunfs-disks/top'/>
                <backingStore><format type='raw'/><source file='/run/lunfs-disks/base'/>
                </backingStore></disk>
            </devices></domain>";
        let found = attachments(xml).unwrap();
        let found = Vec::from_iter(found.iter().map(|it| (&*it.disk, it.is_raw, it.is_exclusive)));
        assert_eq!(found, [("/iso", true, false), ("/top", false, true), ("/base", true, false)]);
    }
}
