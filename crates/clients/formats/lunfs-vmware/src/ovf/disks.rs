//! The disks of an OVF: from a hardware item to its controller, disk element and file.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};

use super::items::{self, Item};
use super::unknown;
use super::xml::{self, Node, attribute};
use crate::model::Cause;
use crate::value::{self, shown};
use crate::{Controller, Disk, DiskFile, Sectors, Vm};

/// The most unused files that are named.
const UNUSED_MAX: usize = 20;

/// The elements that all VMs of an OVF refer to, by their IDs.
pub struct Storage<'a> {
    files: BTreeMap<&'a str, Node<'a>>,
    disks: BTreeMap<&'a str, Node<'a>>,
    /// A capacity may name a property.
    properties: BTreeMap<&'a str, &'a str>,
    /// The IDs of the disks, and of the files, that nothing has taken so far.
    unused_disks: BTreeSet<&'a str>,
    unused_files: BTreeSet<&'a str>,
}

impl<'a> Storage<'a> {
    pub fn new(root: Node<'a>, option: &str) -> Result<Self> {
        let disks =
            ["DiskSection/Disk", "SharedDiskSection/SharedDisk"].map(|path| xml::all(root, path));
        let disks = index(disks.concat(), "diskId")?;
        let property = |node| {
            let chosen =
                xml::children(node, "Value").filter(|value| items::applies(*value, option));
            (attribute(node, "key"), attribute(chosen.last().unwrap_or(node), "value"))
        };
        let properties = root.descendants().filter(|node| xml::is(*node, "Property")).map(property);
        let files = index(xml::all(root, "References/File"), "id")?;
        // The loss of a CD image or of UEFI variables is reported with their devices.
        let media = root.descendants().filter(|node| xml::is(*node, "HostResource"));
        let media = media.filter_map(|node| reference(node.text()?.trim(), "file/"));
        let mut unused_files = &files.keys().copied().collect::<BTreeSet<_>>() - &media.collect();
        unused_files.retain(|id| !attribute(files[id], "href").ends_with(".nvram"));
        Ok(Self {
            unused_files,
            files,
            properties: properties.filter(|(_, value)| !value.starts_with("${")).collect(),
            unused_disks: disks.keys().copied().collect(),
            disks,
        })
    }

    /// Names the disks and the files that no VM has taken.
    pub fn losses(&self) -> Vec<String> {
        let disks = Vec::from_iter(self.unused_disks.iter().copied()).join(", ");
        let disks =
            (!disks.is_empty()).then(|| format!("disks that no VM uses: {}", shown(&disks)));
        let files = self.unused_files.iter().map(|id| shown(attribute(self.files[id], "href")));
        let files =
            files.take(UNUSED_MAX).map(|name| format!("the file {name}, which no disk uses"));
        let more = self.unused_files.len().checked_sub(UNUSED_MAX).filter(|more| *more > 0);
        let more = more.map(|more| format!("{more} more files that no disk uses"));
        disks.into_iter().chain(files).chain(more).collect()
    }

    /// Adds the disks among `items`, and returns their instance IDs in the same order. `skipped`
    /// gets the names of their unknown settings.
    pub fn attach<'i>(
        &mut self,
        vm: &mut Vm,
        items: &'i [Item],
        skipped: &mut Vec<String>,
    ) -> Result<Vec<&'i str>> {
        let mut ids = Vec::new();
        for (address, item) in addresses(items) {
            let node = format!("{}{}:{}", address.bus, address.controller, address.unit);
            let parent = parent(item, items);
            let model = parent.map(Item::model).unwrap_or_default();
            let controller = Controller::new(address.bus, &model);
            let mut disk = Disk { node: node.clone(), controller, ..Disk::default() };
            let elements = self.resolve(vm, &mut disk, item).context(node.clone())?;
            let formats = elements.iter().map(|element| attribute(*element, "virtualDiskFormat"));
            let format =
                formats.chain([item.text("virtualdiskformat")]).find(|text| !text.is_empty());
            disk.sectors = sectors(format.unwrap_or_default()).context(node)?;
            skipped.extend(elements.into_iter().flat_map(unknown::attributes));
            skipped.extend(unknown::fields(item));
            let sharing = parent.map(|parent| parent.keyword("sharedbus")).unwrap_or_default();
            if !disk.is_shared && item.keyword("backing.sharing").contains("multi") {
                vm.refuse_drive(&disk.node, Cause::SharedCopy);
            } else if matches!(sharing.as_str(), "virtualsharing" | "physicalsharing") {
                vm.refuse_drive(&disk.node, Cause::SharedBus);
            }
            if disk.file.as_ref().is_some_and(|file| file.name.contains("://")) {
                vm.refuse_drive(&disk.node, Cause::Url);
            }
            if item.keyword("backing.diskmode").contains("nonpersistent") {
                vm.lose(format!("the nonpersistent mode of {}", disk.node));
            }
            vm.disks.push(disk);
            ids.push(item.text("instanceid"));
        }
        Ok(ids)
    }

    /// Returns the elements that describe the disk.
    fn resolve(&mut self, vm: &mut Vm, disk: &mut Disk, item: &Item) -> Result<Vec<Node<'a>>> {
        let resource = item.text("hostresource");
        if resource.is_empty() {
            let size = items::bytes(item.text("virtualquantity"), item.text("allocationunits"));
            disk.capacity = Some(size.context("the disk has neither a HostResource nor a size")?);
            return Ok(Vec::new());
        }
        if let Some(id) = reference(resource, "file/") {
            disk.file = Some(self.file(id)?);
            return Ok(vec![self.files[id]]);
        }
        let id = reference(resource, "disk/").unwrap_or(resource);
        let element = *self.disks.get(id).with_context(|| missing("disk", id))?;
        self.unused_disks.remove(id);
        disk.is_shared = xml::is(element, "SharedDisk");
        if !attribute(element, "parentRef").is_empty() {
            vm.refuse_drive(&disk.node, Cause::Parent);
        }
        let file = attribute(element, "fileRef");
        self.unused_files.remove(file);
        disk.file = (!file.is_empty()).then(|| self.file(file)).transpose()?;
        let amount = attribute(element, "capacity");
        if disk.file.is_none() || !amount.is_empty() {
            let key = amount.strip_prefix("${").and_then(|rest| rest.strip_suffix('}'));
            let amount = key.and_then(|key| self.properties.get(key)).unwrap_or(&amount);
            let units = attribute(element, "capacityAllocationUnits");
            disk.capacity = Some(items::bytes(amount, units)?);
        }
        Ok([element].into_iter().chain(self.files.get(file).copied()).collect())
    }

    fn file(&self, id: &str) -> Result<DiskFile> {
        let element = *self.files.get(id).with_context(|| missing("file", id))?;
        let number = |name| value::number::<i64>(name, attribute(element, name));
        // Exporters write 0 or -1 for an unknown size.
        let known = |size: i64| u64::try_from(size).ok().filter(|size| *size > 0);
        // The reader of the file recognises gzip by its first bytes.
        match attribute(element, "compression").to_ascii_lowercase().as_str() {
            "" | "identity" | "gzip" => {}
            other => bail!("unknown compression {}; export the VM without it", shown(other)),
        }
        Ok(DiskFile {
            len: number("size")?.and_then(known),
            chunk: number("chunkSize")?.and_then(known),
            ..DiskFile::new(attribute(element, "href"))?
        })
    }
}

fn sectors(format: &str) -> Result<Sectors> {
    let (logical, physical) = match &*format.to_ascii_lowercase() {
        "" | "native_512" => (512, 512),
        "emulated_512" => (512, 4096),
        "native_4k" => (4096, 4096),
        _ => bail!("unknown sector format {}", shown(format)),
    };
    Ok(Sectors { logical, physical })
}

fn missing(kind: &str, id: &str) -> String {
    format!("the OVF does not describe the {kind} {}; export the VM again", shown(id))
}

fn index<'a>(nodes: Vec<Node<'a>>, key: &str) -> Result<BTreeMap<&'a str, Node<'a>>> {
    let mut index = BTreeMap::new();
    for node in nodes {
        let id = attribute(node, key);
        ensure!(index.insert(id, node).is_none(), "the {key} {} is not unique", shown(id));
    }
    Ok(index)
}

/// The ID in a resource such as `ovf:/disk/ID`.
fn reference<'a>(resource: &'a str, kind: &str) -> Option<&'a str> {
    let lower = resource.to_ascii_lowercase();
    let id = lower.trim_start_matches("ovf:").trim_start_matches('/').strip_prefix(kind)?;
    resource.get(resource.len() - id.len()..)
}

pub fn is_disk(item: &Item) -> bool {
    match item.kind() {
        "14" | "15" | "16" => false,
        _ if item.model().contains("nvdimm") => false,
        "17" | "31" => true,
        _ => reference(item.text("hostresource"), "disk/").is_some(),
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Address {
    rank: Option<usize>,
    bus: &'static str,
    controller: usize,
    unit: usize,
}

fn bus(controller: &Item) -> Option<&'static str> {
    match controller.kind() {
        "5" => Some("ide"),
        "20" if controller.model().contains("nvme") => Some("nvme"),
        "20" if !["sas", "scsi"].iter().any(|word| controller.model().contains(word)) => {
            Some("sata")
        }
        "6" | "20" => Some("scsi"),
        _ => None,
    }
}

fn parent<'a>(item: &Item, items: &'a [Item]) -> Option<&'a Item> {
    items
        .iter()
        .find(|other| other.text("instanceid") == item.text("parent") && bus(other).is_some())
}

/// A disk whose unit is missing or taken gets the next free one.
fn addresses(items: &[Item]) -> BTreeMap<Address, &Item> {
    let number = |item: &Item, name| item.text(name).parse::<u16>().ok().map(usize::from);
    let controller = |own: &Item| {
        let mut peers = items.iter().filter(|other| bus(other) == bus(own));
        number(own, "address").or_else(|| peers.position(|peer| std::ptr::eq(peer, own)))
    };
    let mut disks: Vec<_> = items.iter().filter(|item| is_disk(item)).collect();
    disks.sort_by_key(|item| number(item, "addressonparent").is_none());
    let mut addresses = BTreeMap::new();
    for item in disks {
        let parent = parent(item, items);
        let bus = parent.and_then(bus).unwrap_or("scsi");
        let mut address = Address {
            rank: Controller::BUSES.iter().position(|other| *other == bus),
            bus,
            controller: parent.and_then(controller).unwrap_or(0),
            unit: number(item, "addressonparent").unwrap_or(0),
        };
        while addresses.contains_key(&address) {
            address.unit += 1;
        }
        addresses.insert(address, item);
    }
    addresses
}
