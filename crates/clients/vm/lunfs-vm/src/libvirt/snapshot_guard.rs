//! The disk that makes libvirt refuse snapshots of a domain on vhost-user-blk.
//!
//! libvirt demands `snapshot='no'` of such disks, and would list a snapshot that lacks them. It
//! calls no hook for that. But it refuses an internal snapshot of a raw disk, so the domain gets an
//! empty one. That is function 7 of a PCI slot without a function 0, where no guest looks.
//!
//! It is no storage of the guest, so [`Xml::devices`] leaves it out.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context, Result};
use lunfs_client::failure::refuse;
use lunfs_sys::run::export_names::create_directories;
use roxmltree::Node;

use super::xml::{Edit, Xml, child};

/// Its file. Without the hook that creates it, libvirt starts the domain without the disk.
const EMPTY: &str = "/run/lunfs-vhost/.empty.img";
/// The chipsets have devices of their own in the slots above.
const SLOTS: std::ops::RangeInclusive<u32> = 2..=0x19;

/// Whether a device is the guard.
pub(super) fn is_guard(device: Node<'_, '_>) -> bool {
    child(device, "source").is_some_and(|source| source.attribute("file") == Some(EMPTY))
}

fn find<'x>(xml: &'x Xml<'_>) -> Option<Node<'x, 'x>> {
    child(xml.domain(), "devices")?.children().find(|device| is_guard(*device))
}

impl Xml<'_> {
    /// Whether libvirt refuses the snapshots that would lack its disks on vhost-user-blk.
    pub fn refuses_snapshots(&self) -> bool {
        find(self).is_some()
    }
}

fn number(address: Node<'_, '_>, name: &str) -> Option<u32> {
    let text = address.attribute(name).unwrap_or("0");
    text.strip_prefix("0x").map_or(text.parse().ok(), |hex| u32::from_str_radix(hex, 16).ok())
}

/// The edit that adds it. `None`: the domain has it, or the XML is that of a device.
pub(super) fn insertion(xml: &Xml<'_>) -> Result<Option<Edit>> {
    let last = child(xml.domain(), "devices").and_then(|devices| devices.last_element_child());
    let Some(last) = last.filter(|_| !xml.refuses_snapshots()) else { return Ok(None) };
    let addresses = xml.devices().filter_map(|device| child(device, "address"));
    let on_root_bus = addresses.filter(|address| number(*address, "bus") == Some(0));
    let used = Vec::from_iter(on_root_bus.filter_map(|address| number(address, "slot")));
    let Some(slot) = SLOTS.rev().find(|slot| !used.contains(slot)) else {
        refuse!(Unsupported, "the domain has no free slot on its first PCI bus");
    };
    let disk = format!(
        "<disk type='file' device='disk' snapshot='internal'><driver name='qemu' type='raw'/>\
         <source file='{EMPTY}' startupPolicy='optional'/><target dev='vdlunfs' bus='virtio'/>\
         <readonly/><address type='pci' bus='0' slot='{slot:#x}' function='7'/></disk>"
    );
    Ok(Some((last.range().end..last.range().end, disk)))
}

/// The edit that removes it.
pub(super) fn removal(xml: &Xml<'_>) -> Option<Edit> {
    find(xml).map(|guard| (guard.range(), String::new()))
}

/// Creates its file, if the domain has it.
pub(super) fn prepare(xml: &Xml<'_>) -> Result<()> {
    if !xml.refuses_snapshots() {
        return Ok(());
    }
    let create = || {
        create_directories(EMPTY.as_ref())?;
        match fs::File::create_new(EMPTY) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            file => file?.set_permissions(fs::Permissions::from_mode(0o444)),
        }
    };
    create().with_context(|| format!("cannot create {EMPTY}"))
}
