//! The parts of an OVF that an import may skip. Any other section, and any other attribute or field
//! of a disk, is reported.

use super::items::Item;
use super::xml::{self, Node, attribute};
use crate::settings;
use crate::value::boolean;

const SECTIONS: &str = "Info Name References DiskSection SharedDiskSection NetworkSection \
    DeploymentOptionSection Strings VirtualSystem VirtualSystemCollection AnnotationSection \
    OperatingSystemSection VirtualHardwareSection ProductSection EulaSection InstallSection \
    StartupSection ResourceAllocationSection BootOrderSection EncryptionSection Machine \
    IpAssignmentSection StorageGroupSection StorageSection";
const OF_FILES: &str = "id href size chunksize compression";
const OF_DISKS: &str = "diskid fileref parentref capacity capacityallocationunits format \
    populatedsize uuid virtualdiskformat";
const OF_ITEMS: &str = "address addressonparent allocationunits automaticallocation caption \
    description elementname hostresource instanceid limit parent reservation resourcesubtype \
    resourcetype virtualquantity virtualquantityunits weight backing.diskmode backing.sharing \
    backing.writethrough backing.uuid backing.thinprovisioned guestreadonly \
    slotinfo.pcislotnumber virtualdiskformat";

fn is_listed(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|listed| listed.eq_ignore_ascii_case(name))
}

/// The unknown attributes of a `File` or a `Disk`.
pub fn attributes(element: Node) -> Vec<String> {
    let (tag, known) =
        if xml::is(element, "File") { ("File", OF_FILES) } else { ("Disk", OF_DISKS) };
    let names = element.attributes().map(|found| found.name());
    names.filter(|name| !is_listed(known, name)).map(|name| format!("{tag}/{name}")).collect()
}

/// The unknown fields of a disk's item.
pub fn fields(item: &Item) -> Vec<String> {
    let is_unknown =
        |name: &&str| !is_listed(OF_ITEMS, name) && !name.starts_with("storageioallocation.");
    item.names().filter(is_unknown).map(|name| format!("Item/{name}")).collect()
}

/// The unknown sections that apply to a VM and do not call themselves optional, and the unknown
/// keys of its drives in the syntax of a VMX.
pub fn sections(system: Node, hardware: Node) -> Vec<String> {
    let all = system.ancestors().filter(Node::is_element).flat_map(|node| node.children());
    let is_unknown = |node: &Node| {
        node.is_element()
            && boolean(attribute(*node, "required")) != Some(false)
            && !SECTIONS.split_whitespace().any(|name| xml::is(*node, name))
    };
    let sections = all.filter(is_unknown).map(|node| node.tag_name().name().to_owned());
    let keys = xml::children(hardware, "ExtraConfig").filter_map(|node| {
        let key = attribute(node, "key").to_ascii_lowercase();
        let is_known = key.ends_with(".sharing") || !settings::is_of_drive(&key);
        (!is_known && !settings::is_harmless(&key, attribute(node, "value"))).then_some(key)
    });
    sections.chain(keys).collect()
}
