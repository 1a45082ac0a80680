//! Finds and switches the files in the XML of a domain or a device, without I/O.

use anyhow::Result;
use lunfs_client::failure::require;
use lunfs_sys::FILE_EXPORTS;
use roxmltree::Node;

use super::xml::{Edit, Layer, Place, Xml, child, escape, exported_file};
use crate::attach::attachment::{Attachment, Content};
use crate::attach::backing::Backing;

/// With this default, libvirt creates no overlay beside the export, where it would be in memory.
const SNAPSHOT_MODE: &str = "internal";

/// A file of a domain below [`FILE_EXPORTS`].
pub struct Source {
    /// Its export.
    pub attachment: Attachment,
    /// Its backing file.
    pub below: Below,
}

/// Where libvirt takes a backing file from.
pub enum Below {
    /// From the image.
    Header,
    /// From the XML, which names the export of this file.
    Export(String),
    /// From the XML, which names none, or no export.
    Other,
}

/// The machine's files, for `with_exports`.
pub trait Files {
    /// Whether a path is on a mounted volume.
    fn is_on_volume(&self, path: &str) -> bool;
    /// The directory of a storage pool, if it is one.
    fn directory_of(&self, pool: &str) -> Result<Option<String>>;
    /// The backing files of a file, or why it cannot be exported.
    fn chain_of(&self, path: &str, content: Content) -> Result<Vec<Backing>>;
    /// The path on a member for a new file of a pool.
    fn place(&self, path: &str) -> Result<String>;
    /// Reports a file that is not switched.
    fn warn(&self, path: &str, why: &str);
    /// Reports a file that several VMs write, unless it is fit for that.
    fn examine_shareable(&self, path: &str);
}

fn content_of(layer: &Layer<'_>) -> Content {
    let declared = child(layer.node, "driver").or(child(layer.node, "format"));
    match declared.and_then(|element| element.attribute("type")).or(layer.node.attribute("format"))
    {
        _ if layer.node.has_tag_name("backend") => Content::Tpm,
        None | Some("raw") => Content::Raw,
        Some("qcow2") => Content::Qcow2,
        Some(_) => Content::Other,
    }
}

fn source_of(layer: &Layer<'_>) -> Option<Source> {
    let (node, content) = (layer.node, content_of(layer));
    let is_shareable = child(node, "shareable").is_some();
    let is_read = child(node, "readonly").is_some() || node.has_tag_name("backingStore");
    let attachment = Attachment {
        disk: exported_file(layer.path()?)?.to_owned(),
        content,
        // swtpm orders the two ends of a migration itself.
        is_shared: is_shareable || content == Content::Tpm,
        is_exclusive: !is_shareable && !is_read,
    };
    let below = child(node, "backingStore").map_or(Below::Header, |store| {
        let named = Layer::of(store).and_then(|backing| exported_file(backing.path()?));
        named.map_or(Below::Other, |file| Below::Export(file.into()))
    });
    Some(Source { attachment, below })
}

/// The edits that switch a layer to its export, or why there are none.
fn switch(layer: &Layer<'_>, path: &str, files: &dyn Files) -> Result<Vec<Edit>> {
    let (node, source) = (layer.node, child(layer.node, "source"));
    let of_source = |name| source.and_then(|source| source.attribute(name));
    require!(content_of(layer) != Content::Other, Unsupported, "it is neither raw nor qcow2");
    require!(
        of_source("type") != Some("dir"),
        Unsupported,
        "only a source of type 'file' is exported"
    );
    // The hook would refuse a missing one.
    require!(of_source("startupPolicy").is_none(), Unsupported, "it has a startup policy");
    // Its overlay would be created beside the export.
    require!(child(node, "transient").is_none(), Unsupported, "it is transient");
    let chain = files.chain_of(path, content_of(layer))?;
    let mut edits = layer.set_path(&format!("{FILE_EXPORTS}{path}"));
    edits.extend(set_snapshot_mode(node).filter(|_| node.has_tag_name("disk")));
    if chain.iter().any(|backing| backing.is_below_exports != files.is_on_volume(&backing.path))
        && let Some(source) = source.filter(|_| child(node, "backingStore").is_none())
    {
        edits.push((source.range().end..source.range().end, backing_stores(&chain, files)));
    }
    Ok(edits)
}

/// The files below [`FILE_EXPORTS`].
pub fn sources(xml: &str) -> Result<Vec<Source>> {
    Ok(Xml::parse(xml)?.layers().filter_map(|layer| source_of(&layer)).collect())
}

/// Switches the files on volumes to their exports.
pub fn with_exports(xml: &str, files: &dyn Files) -> Result<String> {
    let xml = Xml::parse(xml)?;
    let mut edits = Vec::new();
    for layer in xml.layers() {
        let in_pool = match layer.place {
            Place::Volume(pool, volume) => {
                files.directory_of(pool)?.map(|dir| format!("{dir}/{volume}"))
            }
            _ => None,
        };
        let path = in_pool.as_deref().or(layer.file()).unwrap_or_default();
        let is_written = child(layer.node, "readonly").is_none();
        let on_mount = layer.path().and_then(exported_file).unwrap_or(path);
        if child(layer.node, "shareable").is_some() && is_written && files.is_on_volume(on_mount) {
            files.examine_shareable(on_mount);
        }
        if path.starts_with('/') && files.is_on_volume(path) {
            match switch(&layer, path, files) {
                Ok(more) => edits.extend(more),
                Err(why) => {
                    files.warn(path, &format!("{why:#}"));
                    // libvirt creates it at the first start, but knows no pools of volumes.
                    let is_state = matches!(layer.node.tag_name().name(), "nvram" | "backend");
                    if is_state && path.starts_with("/@") {
                        edits.extend(layer.set_path(&files.place(path)?));
                    }
                }
            }
        }
    }
    Ok(xml.edited(edits))
}

fn backing_stores(chain: &[Backing], files: &dyn Files) -> String {
    chain.iter().rfold(String::new(), |below, Backing { path, is_qcow2, .. }| {
        let format = if *is_qcow2 { "qcow2" } else { "raw" };
        let prefix = if files.is_on_volume(path) { FILE_EXPORTS } else { "" };
        let path = escape(path);
        format!(
            "<backingStore type='file'><format type='{format}'/><source file='{prefix}{path}'/>\
             {below}</backingStore>"
        )
    })
}

/// Switches all exports to their files on the mount.
pub fn with_mount(xml: &str, on_mount: fn(&str) -> Result<String>) -> Result<String> {
    let xml = Xml::parse(xml)?;
    let mut edits = Vec::new();
    for layer in xml.layers() {
        let Some(disk) = layer.path().and_then(exported_file) else { continue };
        edits.extend(layer.set_path(&on_mount(disk)?));
        let mode =
            layer.node.attribute_node("snapshot").filter(|mode| mode.value() == SNAPSHOT_MODE);
        edits.extend(mode.map(|mode| (mode.range().start - 1..mode.range().end, String::new())));
    }
    Ok(xml.edited(edits))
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

#[cfg(test)]
mod tests {
    use super::*;

    struct Volume;

    impl Files for Volume {
        fn is_on_volume(&self, path: &str) -> bool {
            path.starts_with("/m/")
        }

        fn directory_of(&self, pool: &str) -> Result<Option<String>> {
            Ok((pool == "ours").then(|| "/m".into()))
        }

        fn chain_of(&self, _: &str, _: Content) -> Result<Vec<Backing>> {
            Ok(Vec::new())
        }

        fn place(&self, path: &str) -> Result<String> {
            Ok(path.into())
        }

        fn warn(&self, _: &str, _: &str) {}

        fn examine_shareable(&self, _: &str) {}
    }

    fn switched(xml: &str) -> String {
        with_exports(xml, &Volume).unwrap()
    }

    #[test]
    fn uefi_variables_and_the_state_of_a_tpm_are_switched_and_back() {
        let old = "<domain><os><nvram>/m/vars</nvram></os><devices><tpm><backend>\
                   <source type='file' path='/m/tpm'/></backend></tpm></devices></domain>";
        let new = switched(old);
        assert_eq!(new, old.replace("/m/", "/run/lunfs-disks/m/"));
        assert_eq!(with_mount(&new, |path| Ok(path.into())).unwrap(), old);
        let found = sources(&new).unwrap().into_iter().map(|source| source.attachment.content);
        assert_eq!(Vec::from_iter(found), [Content::Raw, Content::Tpm]);
    }

    #[test]
    fn a_disk_is_switched_once_and_back() {
        let old = "<disk type='file'>\n <source file='/m/\u{e9}&#38;&#39;'/></disk>";
        let new = "<disk snapshot='internal' type='file'>\n \
                   <source file='/run/lunfs-disks/m/\u{e9}&#38;&#39;'/></disk>";
        assert_eq!([switched(old), switched(new)], [new, new]);
        assert_eq!(with_mount(new, |path| Ok(path.into())).unwrap(), old);
        assert_eq!(sources(new).unwrap()[0].attachment.disk, "/m/\u{e9}&'");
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

    /// A drain advised this for such a disk, and nothing happened.
    #[test]
    fn a_volume_of_a_pool_is_switched_to_the_export_of_its_file() {
        let new = switched("<disk type='volume'><source pool='ours' volume='d'/></disk>");
        assert!(new.contains("type='file'><source file='/run/lunfs-disks/m/d'"), "{new}");
    }

    #[test]
    fn other_disks_are_not_switched() {
        for content in [
            "",
            "<source file='/local'/>",
            "<source file='relative'/>",
            "<source pool='p' volume='d'/>",
            "<source file='/m/d' startupPolicy='optional'/>",
            "<source file='/m/d'/><driver type='vmdk'/>",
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
        let sources = sources(xml).unwrap();
        let found = Vec::from_iter(sources.iter().map(|Source { attachment, .. }| {
            (&*attachment.disk, attachment.content == Content::Raw, attachment.is_exclusive)
        }));
        assert_eq!(found, [("/iso", true, false), ("/top", false, true), ("/base", true, false)]);
    }
}
