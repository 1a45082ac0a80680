//! Reads the VMs of an OVF descriptor of version 0.9, 1 or 2, in its default deployment option.

mod disks;
mod items;
mod unknown;
mod xml;

use anyhow::{Context as _, Result, ensure};

use self::disks::Storage;
use self::items::Item;
use self::xml::{Node, attribute, attribute_at, text_at};
use crate::guest::Guest;
use crate::model::{Cause, DEFAULT_MEMORY, RESERVATIONS};
use crate::value::{self, boolean, first_of, shown};
use crate::vmx::AUTOMATIC_TOPOLOGY;
use crate::{Firmware, Nic, VMS_MAX, Vm, settings};

/// Returns at least one VM, in the order of the file. Their names need not be unique.
pub fn parse(bytes: &[u8]) -> Result<Vec<Vm>> {
    let text = xml::decode(bytes)?;
    let document = xml::parse(&text)?;
    let root = document.root_element();
    ensure!(xml::is(root, "Envelope"), "the file is not an OVF: it has no Envelope");
    let systems: Vec<_> =
        root.descendants().filter(|node| xml::is(*node, "VirtualSystem")).collect();
    ensure!(!systems.is_empty(), "the OVF describes no VM");
    ensure!(systems.len() <= VMS_MAX, "the OVF has more than {VMS_MAX} VMs");
    let options = xml::all(root, "DeploymentOptionSection/Configuration");
    let default = options.iter().find(|node| boolean(attribute(**node, "default")) == Some(true));
    let option = default.or(options.first()).map_or("", |node| attribute(*node, "id"));
    let mut storage = Storage::new(root, option)?;
    let read = |system| {
        read_vm(system, option, &mut storage)
            .with_context(|| format!("VM {}", shown(attribute(system, "id"))))
    };
    let mut vms = systems.into_iter().map(read).collect::<Result<Vec<_>>>()?;
    let unused = storage.losses();
    for vm in &mut vms {
        vm.lost.extend(unused.clone());
        if options.len() > 1 {
            vm.lose(format!("deployment options other than {}", shown(option)));
        }
    }
    Ok(vms)
}

fn read_vm(system: Node, option: &str, storage: &mut Storage) -> Result<Vm> {
    let section = xml::children(system, "VirtualHardwareSection").next();
    let section = section.context("the VM has no VirtualHardwareSection")?;
    let guest_os = guest_os(system);
    let mut vm = Vm {
        name: first_of([&text_at(system, "Name"), attribute(system, "id")]).into(),
        notes: text_at(system, "AnnotationSection/Annotation"),
        has_local_time: Guest::new(&guest_os).is_windows,
        guest_os,
        cpus: 1,
        memory: DEFAULT_MEMORY << 20,
        ..Vm::default()
    };
    let items = items::read(section, option)?;
    let mut devices = Vec::from_iter(items.iter().filter(|item| !disks::is_disk(item)));
    // vCloud Director exports network cards in any order.
    let address = |item: &Item| item.text("addressonparent").parse().unwrap_or(u32::MAX);
    devices.sort_by_key(|item| (item.kind() == "10").then(|| address(item)));
    devices.into_iter().try_for_each(|item| add_item(&mut vm, item))?;
    let mut skipped = unknown::sections(system, section);
    let ids = storage.attach(&mut vm, &items, &mut skipped)?;
    skipped.sort();
    skipped.dedup();
    vm.lost.extend(settings::loss("unknown settings", &skipped));
    add_vmware(&mut vm, section);
    if let Some(machine) = xml::children(system, "Machine").next() {
        add_virtualbox(&mut vm, machine);
    }
    let inherits = |path| system.ancestors().any(|node| !xml::all(node, path).is_empty());
    if inherits("ProductSection/Property") {
        vm.lose("vApp properties");
    }
    if inherits("StartupSection/Item") {
        vm.lose("the start order of the vApp");
    }
    if inherits("EncryptionSection") {
        vm.refuse(Cause::Encryption);
    }
    let mut order =
        xml::children(system, "BootOrderSection").map(|node| attribute(node, "instanceId"));
    vm.finish(order.find_map(|id| ids.iter().position(|other| *other == id)))
}

fn guest_os(system: Node) -> String {
    let Some(section) = xml::children(system, "OperatingSystemSection").next() else {
        return String::new();
    };
    // CIM's numbers of the systems that need other devices or another clock than the default.
    let by_number = match attribute(section, "id").parse().unwrap_or(0) {
        58 => "win2000",
        67 | 72 => "winxp",
        69..=71 => "winnet",
        73 | 74 => "winvista",
        76 | 77 => "winlonghorn",
        103 | 105 => "windows7",
        _ => "",
    };
    let [virtualbox, description] = ["OSType", "Description"].map(|tag| text_at(section, tag));
    first_of([attribute(section, "osType"), &virtualbox, by_number, &description]).to_lowercase()
}

fn add_item(vm: &mut Vm, item: &Item) -> Result<()> {
    let model = item.model();
    let quantity = item.text("virtualquantity");
    match item.kind() {
        _ if model.contains("tpm") => vm.refuse(Cause::Tpm),
        _ if model == "vmware.nvdimm.controller" || model == "vmware.vmci" => {}
        _ if model.contains("nvdimm") => vm.refuse(Cause::PersistentMemory),
        _ if model.contains("scsi.passthr") => vm.refuse(Cause::RawDevice),
        _ if model.contains("pci.passthr") => vm.lose("PCI passthrough devices"),
        "3" => {
            vm.cpus = value::number("the CPU item", quantity)?.unwrap_or(vm.cpus);
            vm.cores_per_socket = item.text("corespersocket").parse().unwrap_or(0);
        }
        "4" => {
            let units = first_of([item.text("allocationunits"), "MiB"]);
            vm.memory = items::bytes(quantity, units).context("memory")?;
        }
        "10" => {
            let is_disconnected = boolean(item.text("automaticallocation")) == Some(false);
            let network = item.text("connection").into();
            vm.add_nic(item.text("address"), Nic { mac: None, network, model, is_disconnected });
        }
        "14" => vm.lose("floppy drives"),
        "15" | "16" => {
            vm.cd_drives += 1;
            if !item.text("hostresource").is_empty() {
                vm.lose(format!("the CD image {}", shown(item.text("hostresource"))));
            }
        }
        "21" => vm.lose("the connections of serial ports"),
        // The new VM has its own controllers for disks, USB and graphics.
        "5" | "6" | "20" | "23" | "24" => {}
        kind => {
            let name = first_of([item.text("elementname"), item.text("caption"), &model, kind]);
            vm.lose(format!("the device {}", shown(name)));
        }
    }
    if ["reservation", "limit"].iter().any(|key| value::is_positive(item.text(key))) {
        vm.lose(RESERVATIONS);
    }
    Ok(())
}

fn add_vmware(vm: &mut Vm, section: Node) {
    let settings = Item::new(section);
    let secure = ["bootoptions.efisecurebootenabled", "uefi.secureboot.enabled"];
    let is_secure = secure.iter().any(|key| settings.is_true(key));
    vm.firmware = Firmware::new(&settings.keyword("firmware"), is_secure);
    let family = text_at(section, "System/VirtualSystemType").to_ascii_lowercase();
    let version = family.strip_prefix("vmx-").and_then(|version| version.parse::<u32>().ok());
    let has_smbios_2_7 = boolean(settings.text("acpi.smbiosversion2.7"));
    vm.set_vmware_uuid(settings.text("uuid"), has_smbios_2_7.unwrap_or(version >= Some(13)));
    if vm.cores_per_socket == 0 {
        let is_fixed = version.is_some_and(|version| version < AUTOMATIC_TOPOLOGY);
        let chosen = settings.text("cpuid.corespersocket.cookie").parse();
        vm.cores_per_socket = chosen.unwrap_or(is_fixed.into());
    }
    for index in 0..vm.disks.len() {
        let node = vm.disks[index].node.clone();
        vm.disks[index].shows_uuid = node.starts_with("nvme")
            || node.starts_with("scsi") && settings.is_true("disk.enableuuid");
        let has_writers = settings.keyword(&format!("{node}.sharing")).contains("multi");
        if has_writers && !vm.disks[index].is_shared {
            vm.refuse_drive(&node, Cause::SharedCopy);
        }
    }
    for (key, phrase) in [
        ("nestedhvenabled", "the setting for nested virtualisation"),
        ("cpuhotaddenabled", "hot-add of CPUs and memory"),
        ("memoryhotaddenabled", "hot-add of CPUs and memory"),
    ] {
        if settings.is_true(key) {
            vm.lose(phrase);
        }
    }
}

fn add_virtualbox(vm: &mut Vm, machine: Node) {
    let keyword = |path, name| attribute_at(machine, path, name).to_ascii_lowercase();
    vm.set_uuid(first_of([&keyword("Hardware", "uuid"), attribute(machine, "uuid")]));
    vm.firmware = Firmware::new(&keyword("Hardware/Firmware", "type"), false);
    let clocks = ["Hardware/RTC", "Hardware/Platform/RTC", "Platform/RTC"];
    vm.has_local_time &= clocks.iter().all(|clock| keyword(clock, "localOrUTC") != "utc");
    if !matches!(keyword("Hardware/TrustedPlatformModule", "type").as_str(), "" | "none") {
        vm.refuse(Cause::Tpm);
    }
    let mut adapters = xml::all(machine, "Hardware/Network/Adapter");
    adapters.retain(|adapter| boolean(attribute(*adapter, "enabled")) == Some(true));
    for (nic, adapter) in vm.nics.iter_mut().zip(adapters) {
        nic.mac = nic.mac.take().or_else(|| value::mac(attribute(adapter, "MACAddress")));
        nic.is_disconnected |= boolean(attribute(adapter, "cable")) == Some(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OVF: &str = "<Envelope><References><File id='f' href='a%20b' size='7'/></References>
        <DiskSection><Disk diskId='a' fileRef='f'/><Disk diskId='spare'/>
          <Disk diskId='b' capacity='${n}' capacityAllocationUnits='byte * 2^10'/></DiskSection>
        <DeploymentOptionSection><Configuration id='s'/><Configuration id='l' default='true'/>
        </DeploymentOptionSection>
        <VirtualSystem id='web'><ProductSection><Property key='n' value='3'/></ProductSection>
        <VirtualHardwareSection><Config key='firmware' value='EFI'/>
          <Item><InstanceID>1</InstanceID><ResourceType>3</ResourceType></Item>
          <Item configuration='l'><InstanceID>1</InstanceID><VirtualQuantity>4</VirtualQuantity>
          </Item><Item configuration='s'><ResourceType>10</ResourceType></Item>
          <Item><AddressOnParent>10</AddressOnParent><HostResource>/disk/b</HostResource></Item>
          <Item><ResourceType>17</ResourceType><HostResource>ovf:/disk/a</HostResource></Item>
        </VirtualHardwareSection></VirtualSystem></Envelope>";

    #[test]
    fn the_default_option_is_read() {
        let vm = parse(OVF.as_bytes()).unwrap().remove(0);
        assert_eq!((&*vm.name, vm.cpus, vm.firmware, vm.nics.len()), ("web", 4, Firmware::Uefi, 0));
        assert_eq!(vm.disks[0].file.as_ref().unwrap().name, "a%20b");
        assert_eq!((&*vm.disks[1].node, vm.disks[1].capacity), ("scsi0:10", Some(3072)));
        assert!(vm.lost.iter().any(|loss| loss.contains("spare")));
    }

    /// Exports of vCloud Director had their networks swapped.
    #[test]
    fn cards_are_in_the_order_of_their_addresses() {
        let card = |at| {
            format!(
                "<Item><AddressOnParent>{at}</AddressOnParent><Connection>n%2f{at}</Connection>\
                 <ResourceType>10</ResourceType></Item>"
            )
        };
        let cards = [10, 2, 0].map(card).concat() + "<Config key='firmware'";
        let vm = parse(OVF.replace("<Config key='firmware'", &cards).as_bytes()).unwrap().remove(0);
        assert_eq!(Vec::from_iter(vm.nics.iter().map(|nic| &nic.network)), ["n/0", "n/2", "n/10"]);
    }

    #[test]
    fn what_concerns_a_disk_is_understood_or_named() {
        let with = |old: &str, new: &str| {
            parse(OVF.replace(old, &format!("{new}{old}")).as_bytes()).unwrap().remove(0)
        };
        let item = "<HostResource>ovf:/disk/a";
        for (old, new, name) in [
            ("fileRef", "offset='1' ", "Disk/offset"),
            ("href", "cipher='x' ", "File/cipher"),
            (item, "<Config key='backing.filter' value='x'/>", "backing.filter"),
            ("<ProductSection>", "<OverlaySection/>", "OverlaySection"),
            ("<Config", "<ExtraConfig key='scsi0:0.redo' value='x'/>", "scsi0:0.redo"),
        ] {
            assert!(with(old, new).lost.concat().contains(name), "{name}");
        }
        let optional = with("<ProductSection>", "<OverlaySection required='false'/>");
        assert!(!optional.lost.concat().contains("unknown"));
        let native = with(item, "<Config key='virtualDiskFormat' value='native_4k'/>");
        assert_eq!(native.disks[0].sectors.logical, 4096);
        let shared = with("<Config", "<ExtraConfig key='scsi0:0.sharing' value='multi-writer'/>");
        assert!(shared.obstacles[0].text.contains("copy of a disk that several VMs write"));
    }

    #[test]
    fn refusals_name_the_cause() {
        for (old, new, cause) in [
            ("a%20b", "https://example.invalid/a", "URL"),
            ("fileRef", "parentRef='b' fileRef", "parentRef"),
            ("id='f'", "id='g'", "does not describe the file"),
            ("'spare'", "'a'", "not unique"),
            ("2^10", "2^63", "invalid size"),
            ("<Envelope>", "<!DOCTYPE a><Envelope>", "DTD"),
            ("<Envelope>", &"<a b='/>'><!--</a>-->".repeat(50_000), "levels"),
        ] {
            let result = parse(OVF.replace(old, new).as_bytes());
            let text = result
                .map_or_else(|why| format!("{why:#}"), |vms| format!("{:?}", vms[0].obstacles));
            assert!(text.contains(cause), "{cause}: {text}");
        }
        assert!((0..OVF.len()).all(|len| parse(&OVF.as_bytes()[..len]).is_err()));
    }
}
