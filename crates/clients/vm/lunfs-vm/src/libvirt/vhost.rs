//! Switches the disks in the XML of a domain or a device between file exports and vhost-user-blk,
//! without I/O.
//!
//! libvirt refuses most options of a disk on vhost-user. Those that only tune QEMU's block layer
//! are dropped. Any other option, also one of a later libvirt, keeps the disk on its file export.

use anyhow::{Context, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_sys::FILE_EXPORTS;
use roxmltree::{Attribute, Node};

use super::snapshot_guard;
use super::xml::{Edit, Layer, Xml, child, escape, exported_file};
use crate::attach::socket;

/// The children of a disk that hold for both attachments, or that the switch rewrites.
const COMMON: [&str; 8] =
    ["driver", "source", "target", "address", "alias", "boot", "acpi", "serial"];
/// The attributes of its driver that hold for both.
const COMMON_OPTIONS: [&str; 5] = ["name", "type", "queues", "queue_size", "event_idx"];
/// Those that a file export gets.
const FILE_OPTIONS: &str = " cache='none' discard='unmap'";
/// A socket has this many queues, and QEMU asks for one for each processor.
const QUEUES: u64 = 256;
/// The devices that need shared memory have one of these values.
const SHARING: [&str; 3] = ["vhostuser", "virtiofs", "vdpa"];

/// The machine's disks.
pub trait Disks {
    /// Fails with the reason if a file cannot be exported by vhost-user-blk.
    fn ensure_fit(&self, disk: &str) -> Result<()>;
    /// The serial that such an export shows to the guest.
    fn serial_of(&self, disk: &str) -> Result<String>;
    /// Reports a disk that keeps its file export.
    fn keeps(&self, disk: &str, why: &str);
}

fn elements<'d>(node: Node<'d, 'd>) -> impl Iterator<Item = Node<'d, 'd>> {
    node.children().filter(Node::is_element)
}

fn value_of<'d>(parent: Option<Node<'d, 'd>>, element: &str, name: &str) -> Option<&'d str> {
    child(parent?, element)?.attribute(name)
}

/// Whether the guest notices nothing when its disk loses an attribute of the driver.
fn is_dispensable(option: &Attribute<'_, '_>) -> bool {
    match (option.name(), option.value()) {
        ("io" | "iothread" | "ioeventfd", _) => true,
        ("cache", mode) => matches!(mode, "default" | "none" | "writeback" | "unsafe"),
        ("discard", "unmap") | ("error_policy", "enospace") | ("rerror_policy", "report") => true,
        ("detect_zeroes" | "copy_on_read" | "iommu" | "packed" | "ats", "off") => true,
        _ => false,
    }
}

/// Fails with what a disk would lose.
fn ensure_no_loss(disk: Node<'_, '_>) -> Result<()> {
    let bus = value_of(Some(disk), "target", "bus");
    let is_named_virtio =
        || value_of(Some(disk), "target", "dev").is_some_and(|dev| dev.starts_with("vd"));
    let is_virtio = bus.map_or_else(is_named_virtio, |bus| bus == "virtio");
    require!(is_virtio, Unsupported, "it is not on the bus virtio");
    let format = value_of(Some(disk), "driver", "type").unwrap_or("raw");
    require!(format == "raw", Unsupported, "its format is {format}, and not raw");
    for attribute in disk.attributes() {
        match (attribute.name(), attribute.value()) {
            ("type" | "model", _) | ("device", "disk") | ("snapshot", "internal") => {}
            (name, value) => refuse!(Unsupported, "it would lose {name}='{value}'"),
        }
    }
    let options = child(disk, "driver").into_iter().flat_map(|driver| driver.attributes());
    let mut options = options.filter(|option| !COMMON_OPTIONS.contains(&option.name()));
    let of_source = child(disk, "source").into_iter().flat_map(|source| source.attributes());
    let mut of_source = of_source.filter(|attribute| !matches!(attribute.name(), "file" | "index"));
    if let Some(lost) = options.find(|option| !is_dispensable(option)).or(of_source.next()) {
        refuse!(Unsupported, "it would lose {}='{}'", lost.name(), lost.value());
    }
    let own = elements(disk).filter(|part| !COMMON.contains(&part.tag_name().name()));
    let nested = ["driver", "source"].into_iter().filter_map(|name| child(disk, name));
    match own.chain(nested.flat_map(elements)).find(|part| !is_void(*part)) {
        Some(lost) => refuse!(Unsupported, "it would lose <{}>", lost.tag_name().name()),
        None => Ok(()),
    }
}

/// Whether an element means nothing on vhost-user: the end of a chain, or QEMU's threads.
fn is_void(part: Node<'_, '_>) -> bool {
    part.has_tag_name("iothreads")
        || part.has_tag_name("backingStore") && elements(part).next().is_none()
}

/// Fails with the reason if the memory of a domain cannot be shared with the daemon.
fn ensure_shareable(domain: Node<'_, '_>) -> Result<()> {
    let backing = child(domain, "memoryBacking");
    let access = value_of(backing, "access", "mode");
    let parts = ["cpu", "devices"].into_iter().filter_map(|name| child(domain, name));
    let is_private = |part: Node<'_, '_>| {
        part.attribute("memAccess").or(part.attribute("access")) == Some("private")
    };
    let has_private = access == Some("private")
        || parts.flat_map(|part| part.descendants()).any(is_private)
        || child(domain, "launchSecurity").is_some();
    require!(!has_private, Unsupported, "the domain asks for private memory");
    match value_of(backing, "source", "type") {
        None | Some("memfd") => {}
        Some("file") if access == Some("shared") => {}
        Some(source) => refuse!(Unsupported, "the domain asks for memory of the type {source}"),
    }
    let number = |text: Option<&str>| text.and_then(|text| text.trim().parse::<u64>().ok());
    let processors = number(child(domain, "vcpu").and_then(|vcpu| vcpu.text())).unwrap_or(1);
    require!(processors <= QUEUES, Unsupported, "the domain has more than {QUEUES} processors");
    Ok(())
}

/// The element `driver` with the attributes that hold for both attachments, and with `more`.
fn driver(disk: Node<'_, '_>, more: &str) -> String {
    let options = child(disk, "driver").into_iter().flat_map(|driver| driver.attributes());
    let is_kept = |name| COMMON_OPTIONS.contains(&name) && !matches!(name, "name" | "type");
    let kept = options.filter(|option| is_kept(option.name()));
    let kept = kept.map(|option| format!(" {}='{}'", option.name(), escape(option.value())));
    format!("<driver name='qemu' type='raw'{more}{}/>", String::from_iter(kept))
}

/// A disk of another type, with these parts in place of its driver, source and serial.
fn rewritten(disk: Node<'_, '_>, kind: &str, snapshot: &str, parts: &[String]) -> Vec<Edit> {
    let text = disk.document().input_text();
    let kept = disk.attributes().filter(|own| !matches!(own.name(), "type" | "snapshot"));
    let kept = String::from_iter(kept.map(|own| format!(" {}", &text[own.range()])));
    let is_kept = |part: &Node<'_, '_>| {
        !matches!(part.tag_name().name(), "driver" | "source" | "serial") && !is_void(*part)
    };
    let others = elements(disk).filter(is_kept).map(|part| &text[part.range()]);
    let all = parts.iter().map(String::as_str).chain(others);
    let all = String::from_iter(all.map(|part| format!("\n      {part}")));
    let new = format!("<disk type='{kind}'{kept} snapshot='{snapshot}'>{all}\n    </disk>");
    vec![(disk.range(), new)]
}

/// The edits that give a disk the socket of the file at `path`.
pub(super) fn to_socket_of(disk: &Layer<'_>, path: &str) -> Result<Vec<Edit>> {
    let socket = escape(&socket::path_of(path)?);
    let source = format!(
        "<source type='unix' path='{socket}'><reconnect enabled='yes' timeout='1'/></source>"
    );
    Ok(rewritten(disk.node, "vhostuser", "no", &[driver(disk.node, ""), source]))
}

/// The edits that give a disk on vhost-user the file export of `path`, and this serial.
pub(super) fn to_file(disk: &Layer<'_>, path: &str, serial: Option<&str>) -> Vec<Edit> {
    let source = format!("<source file='{FILE_EXPORTS}{}'/>", escape(path));
    let mut parts = vec![driver(disk.node, FILE_OPTIONS), source];
    parts.extend(serial.map(|serial| format!("<serial>{}</serial>", escape(serial))));
    rewritten(disk.node, "file", "internal", &parts)
}

fn switch(xml: &Xml<'_>, disk: &Layer<'_>, path: &str, disks: &dyn Disks) -> Result<Vec<Edit>> {
    ensure_no_loss(disk.node)?;
    ensure_shareable(xml.domain())?;
    snapshot_guard::insertion(xml)?;
    disks.ensure_fit(path)?;
    if let Some(serial) = child(disk.node, "serial").and_then(|serial| serial.text()) {
        let is_same = disks.serial_of(path)? == serial;
        let cure = "`lunfs disk serial` gives it to the disk";
        require!(is_same, Unsupported, "it would lose its serial {serial}, unless {cure}");
    }
    to_socket_of(disk, path)
}

/// The edit that shares the memory of a domain. `None`: the XML is that of a device.
fn share_memory(xml: &Xml<'_>) -> Option<Edit> {
    let text = xml.domain().document().input_text();
    let backing = child(xml.domain(), "memoryBacking");
    let has = |name| backing.is_some_and(|backing| child(backing, name).is_some());
    let old = backing.into_iter().flat_map(elements).map(|part| &text[part.range()]);
    // By default, libvirt would put shared memory into a file on the machine's own disk.
    let source = (!has("source") && !has("hugepages")).then_some("<source type='memfd'/>");
    let access = (!has("access")).then_some("<access mode='shared'/>");
    let parts = String::from_iter(old.chain(source).chain(access));
    let new = format!("<memoryBacking>{parts}</memoryBacking>");
    let at = child(xml.domain(), "devices")?.range().start;
    Some(match backing {
        Some(backing) if source.or(access).is_none() => {
            (backing.range(), text[backing.range()].into())
        }
        Some(backing) => (backing.range(), new),
        None => (at..at, new + "\n  "),
    })
}

/// The edit that undoes [`share_memory`], unless the domain has more, or another device needs it.
fn unshare_memory(xml: &Xml<'_>) -> Option<Edit> {
    let backing = child(xml.domain(), "memoryBacking")?;
    let is_ours = elements(backing).count() == 2
        && value_of(Some(backing), "source", "type") == Some("memfd")
        && value_of(Some(backing), "access", "mode") == Some("shared");
    let others = elements(child(xml.domain(), "devices")?)
        .filter(|device| Layer::of(*device).is_none_or(|disk| disk.vhost_disk().is_none()));
    let mut values = others.flat_map(|device| device.descendants()).flat_map(|it| it.attributes());
    let is_needed = values.any(|attribute| SHARING.contains(&attribute.value()));
    (is_ours && !is_needed).then(|| (backing.range(), String::new()))
}

/// Switches the disks that have file exports to vhost-user-blk, where they lose nothing.
pub fn with_sockets(xml: &str, disks: &dyn Disks) -> Result<String> {
    let xml = Xml::parse(xml)?;
    let mut edits = Vec::new();
    for disk in xml.layers().filter(Layer::is_disk) {
        let Some(path) = disk.path().and_then(exported_file) else { continue };
        match switch(&xml, &disk, path, disks) {
            Ok(more) => edits.extend(more),
            Err(why) => disks.keeps(path, &format!("{why:#}")),
        }
    }
    if !edits.is_empty() || xml.vhost_disks().next().is_some() {
        edits.extend(share_memory(&xml));
        edits.extend(snapshot_guard::insertion(&xml)?);
    }
    Ok(xml.edited(edits))
}

/// Switches the disks on vhost-user-blk back to file exports. Their guest keeps their serials.
pub fn without_sockets(xml: &str, disks: &dyn Disks) -> Result<String> {
    let xml = Xml::parse(xml)?;
    let mut edits = Vec::new();
    for disk in xml.layers() {
        let Some(path) = disk.vhost_disk() else { continue };
        let serial = disks.serial_of(path);
        let serial = serial.with_context(|| format!("cannot read the serial of {path}"))?;
        edits.extend(to_file(&disk, path, Some(&serial)));
    }
    if !edits.is_empty() {
        edits.extend(unshare_memory(&xml));
    }
    edits.extend(snapshot_guard::removal(&xml));
    Ok(xml.edited(edits))
}

/// Fails unless QEMU would connect to the socket of a disk again after a restart of the daemon.
pub(super) fn ensure_reconnects(disk: &Layer<'_>) -> Result<()> {
    let source = child(disk.node, "source");
    let timeout = value_of(source, "reconnect", "timeout").and_then(|text| text.parse().ok());
    require!(
        value_of(source, "reconnect", "enabled") == Some("yes") && timeout > Some(0_u32),
        Invalid,
        "its <source> lacks <reconnect enabled='yes' timeout='1'/>"
    );
    Ok(())
}

#[cfg(test)]
mod tests;
