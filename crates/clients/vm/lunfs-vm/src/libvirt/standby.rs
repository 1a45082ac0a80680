//! The definition of a domain for a failover, for a test of that, and for a clone. No I/O.

use roxmltree::Node;

use super::xml::{Edit, Layer, Place, Xml, child, escape};

/// The devices through which a guest reaches other machines, or anything of its own machine.
const CONNECTING: [&str; 3] = ["interface", "filesystem", "redirdev"];
/// The same for the types of serial ports and their like.
const CONNECTING_TYPES: [&str; 3] = ["tcp", "udp", "dev"];

/// A domain that runs on clones, beside its original.
pub struct ClonedDomain<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its UUID.
    pub uuid: &'a str,
    /// The paths of its clones, its UEFI variables and its TPM.
    pub files: &'a [String],
    /// It is a test, and reaches nothing else.
    pub is_isolated: bool,
}

fn removal(node: Node<'_, '_>) -> Edit {
    (node.range(), String::new())
}

/// The edits after which libvirt chooses the ports, sockets and addresses of a device itself.
fn without_addresses(device: Node<'_, '_>) -> Vec<Edit> {
    let without = |node: Node<'_, '_>, names: &[&str]| {
        let found = node.attributes().filter(|attribute| names.contains(&attribute.name()));
        Vec::from_iter(found.map(|attribute| (attribute.range(), String::new())))
    };
    match (device.tag_name().name(), device.attribute("type")) {
        ("graphics", Some("vnc" | "spice")) => {
            let mut edits = without(device, &["port", "tlsPort", "autoport", "socket"]);
            edits.extend(device.children().flat_map(|listen| without(listen, &["socket"])));
            let fixed = device.attribute_node("websocket");
            edits.extend(fixed.map(|port| (port.range_value(), "-1".into())));
            if device.has_attribute("port") || device.has_attribute("autoport") {
                let at = device.range().start + "<graphics".len();
                edits.push((at..at, " autoport='yes'".into()));
            }
            edits
        }
        ("channel", Some("unix")) => Vec::from_iter(child(device, "source").map(removal)),
        ("vsock", _) => Vec::from_iter(
            child(device, "cid").map(|cid| (cid.range(), "<cid auto='yes'/>".into())),
        ),
        _ => Vec::new(),
    }
}

impl ClonedDomain<'_> {
    /// Whether a device takes nothing from the original, and keeps a test isolated.
    fn may_have(&self, device: Node<'_, '_>) -> bool {
        let is_own = |file: &str| self.files.iter().any(|own| own == file);
        let has_own_file =
            |node| Layer::of(node).is_none_or(|layer| layer.file().is_some_and(is_own));
        match device.tag_name().name() {
            "disk" if device.attribute("device") == Some("cdrom") => true,
            "disk" => child(device, "readonly").is_some() || has_own_file(device),
            "nvram" => has_own_file(device),
            "tpm" => child(device, "backend").is_some_and(|backend| {
                backend.attribute("type") == Some("emulator") && has_own_file(backend)
            }),
            "memory" => child(device, "source").and_then(|source| child(source, "path")).is_none(),
            "hostdev" | "lease" | "pstore" | "shmem" => false,
            "loader" => device.attribute("readonly") != Some("no"),
            "filesystem" if !self.is_isolated => child(device, "readonly").is_some(),
            _ if !self.is_isolated => {
                !matches!(device.attribute("type"), Some("dev" | "file" | "hostdev" | "pipe"))
            }
            name => {
                !CONNECTING.contains(&name)
                    && device.attribute("type").is_none_or(|kind| !CONNECTING_TYPES.contains(&kind))
            }
        }
    }
}

impl Xml<'_> {
    /// Its text, with which the domain also starts without its CDs and floppies. `is_there` says
    /// whether this machine has a file: one that it lacks can get no export.
    pub fn with_optional_media(&self, is_there: impl Fn(&str) -> bool) -> String {
        let mut edits = Vec::new();
        let is_medium = |layer: &Layer<'_>| layer.node.has_tag_name("disk") && !layer.is_disk();
        for layer in self.layers().filter(is_medium) {
            let is_file = matches!(layer.place, Place::File(_) | Place::Volume(..));
            let Some(source) = child(layer.node, "source").filter(|_| is_file) else { continue };
            let after_tag = source.range().start + "<source".len();
            edits.push(match source.attribute_node("startupPolicy") {
                Some(policy) => (policy.range_value(), "optional".into()),
                None => (after_tag..after_tag, " startupPolicy='optional'".into()),
            });
            if let Some(file) = layer.file().filter(|file| !is_there(file)) {
                edits.extend(layer.set_path(file));
            }
        }
        self.edited(edits)
    }

    /// The text of a clone of this domain, whose files are the new ones already, and the devices
    /// that it lacks. It writes no other disk.
    pub fn of_clone(&self, clone: &ClonedDomain<'_>) -> (String, Vec<String>) {
        let domain = self.domain();
        let identity = format!("<name>{}</name><uuid>{}</uuid>", escape(clone.name), clone.uuid);
        let mut edits = Vec::from_iter(child(domain, "name").map(|name| (name.range(), identity)));
        edits.extend(
            ["uuid", "hwuuid", "title"].iter().filter_map(|name| child(domain, name)).map(removal),
        );
        // libvirt refuses another UUID there, and guests identify themselves by the serial.
        let entries = child(domain, "sysinfo").into_iter().flat_map(|info| info.descendants());
        let is_identity = |entry: &Node<'_, '_>| match entry.attribute("name") {
            Some("serial") => !clone.is_isolated,
            name => name == Some("uuid"),
        };
        edits.extend(entries.filter(is_identity).map(removal));
        let (kept, mut lacking): (Vec<_>, Vec<_>) =
            self.devices().partition(|device| clone.may_have(*device));
        lacking.extend(child(domain, "commandline"));
        edits.extend(lacking.iter().copied().map(removal));
        let nics = kept.iter().filter(|device| device.has_tag_name("interface"));
        let is_unique = |part: &Node<'_, '_>| {
            let is_own = part.parent().is_some_and(|parent| parent.has_tag_name("interface"));
            is_own && matches!(part.tag_name().name(), "mac" | "target")
                || part.has_attribute("interfaceid")
        };
        edits.extend(nics.flat_map(Node::descendants).filter(is_unique).map(removal));
        edits.extend(kept.iter().filter_map(|device| child(*device, "log")).map(removal));
        edits.extend(kept.iter().flat_map(|device| without_addresses(*device)));
        let describe = |device: Node<'_, '_>| match Layer::of(device).and_then(|disk| disk.file()) {
            Some(file) => file.into(),
            None => format!("<{}>", device.tag_name().name()),
        };
        (self.edited(edits), lacking.into_iter().map(describe).collect())
    }

    /// Its text without the drives that have these keys.
    pub fn without_drives(&self, keys: &[&str]) -> String {
        let drives = self.layers().filter(Layer::is_disk);
        let unwanted = drives.filter(|drive| drive.target().is_some_and(|key| keys.contains(&key)));
        self.edited(unwanted.map(|drive| removal(drive.node)).collect())
    }

    /// Its text with the cable of each NIC pulled.
    pub fn with_links_down(&self) -> String {
        let mut edits = Vec::new();
        for nic in self.devices().filter(|device| device.has_tag_name("interface")) {
            let text = self.domain().document().input_text();
            let parts = nic.children().filter(|part| !part.has_tag_name("link"));
            let parts = String::from_iter(parts.map(|part| &text[part.range()]));
            let attributes = nic.attributes().map(|own| format!(" {}", &text[own.range()]));
            let attributes = String::from_iter(attributes);
            edits.push((
                nic.range(),
                format!("<interface{attributes}>{parts}<link state='down'/></interface>"),
            ));
        }
        self.edited(edits)
    }

    /// Its text with this name.
    pub fn with_name(&self, name: &str) -> String {
        let replaced = |old: Node<'_, '_>| (old.range(), format!("<name>{}</name>", escape(name)));
        self.edited(Vec::from_iter(child(self.domain(), "name").map(replaced)))
    }

    /// Its text with this generation ID, if it has one.
    pub fn with_generation(&self, generation: u128) -> String {
        let replaced =
            |old: Node<'_, '_>| (old.range(), format!("<genid>{generation:032x}</genid>"));
        self.edited(Vec::from_iter(child(self.domain(), "genid").map(replaced)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOMAIN: &str = "<domain><name>db</name><uuid>1</uuid><genid/>\
        <os><nvram>/m/db.nvram</nvram></os>\
        <sysinfo><system><entry name='uuid'>1</entry></system></sysinfo><devices>\
        <disk><source file='/run/lunfs-disks/m/clone'/></disk>\
        <disk snapshot='no'><source file='/m/scratch'/></disk>\
        <disk device='cdrom'><source file='/run/lunfs-disks/m/gone'/></disk>\
        <disk device='cdrom'>\
        <source file='/run/lunfs-disks/m/iso' startupPolicy='mandatory'/></disk>\
        <interface type='bridge'><mac address='52'/><source bridge='br0'/></interface><hostdev/>\
        <tpm><backend type='emulator'><source type='file' path='/m/db.test.tpm'/></backend></tpm>\
        <disk device='floppy'><source file='/m/floppy'/></disk><filesystem/>\
        <serial type='tcp'><log file='/log'/></serial></devices></domain>";

    #[test]
    fn a_test_has_an_identity_of_its_own_and_reaches_only_its_clones() {
        let files = &["/m/clone".into(), "/m/db.test.tpm".into()];
        let test = ClonedDomain { name: "a&b", uuid: "2", files, is_isolated: true };
        let (text, _) = Xml::parse(DOMAIN).unwrap().of_clone(&test);
        let xml = Xml::parse(&text).unwrap();
        assert_eq!((xml.name(), &*xml.uuid()), (Some("a&b"), "2"));
        for gone in ["scratch", "interface", "hostdev", "entry", "nvram", "serial"] {
            assert!(!text.contains(gone), "{text}");
        }
        assert!(["/m/clone", "/m/iso", ".tpm"].iter().all(|kept| text.contains(kept)), "{text}");
        assert!(xml.with_generation(10).contains("0000a</genid>"));
    }

    #[test]
    fn a_clone_keeps_its_network_but_no_address_and_no_file_that_its_original_writes() {
        let files = &["/m/clone".into(), "/m/db.test.tpm".into()];
        let clone = ClonedDomain { name: "new", uuid: "2", files, is_isolated: false };
        let (text, lacking) = Xml::parse(DOMAIN).unwrap().of_clone(&clone);
        assert_eq!(
            lacking,
            ["/m/db.nvram", "/m/scratch", "<hostdev>", "/m/floppy", "<filesystem>"]
        );
        assert!(text.contains("br0") && !text.contains("<mac") && !text.contains("<log"), "{text}");
    }

    /// A clone could not start, or took the socket of its original's agent.
    #[test]
    fn a_clone_has_no_port_and_no_socket_of_its_original() {
        let original = "<domain><name>db</name><hwuuid>77</hwuuid><devices>\
            <graphics type='vnc' port='5977' autoport='no' websocket='5777' passwd='kept'/>\
            <channel type='unix'><source mode='bind' path='/77'/><target name='agent'/></channel>\
            <vsock><cid auto='no' address='77'/></vsock></devices></domain>";
        let clone = ClonedDomain { name: "new", uuid: "2", files: &[], is_isolated: false };
        let (text, _) = Xml::parse(original).unwrap().of_clone(&clone);
        Xml::parse(&text).unwrap();
        assert!(!text.contains("77") && !text.contains("'no'"), "{text}");
        assert!(["autoport='yes'", "kept", "agent"].iter().all(|it| text.contains(it)), "{text}");
    }

    #[test]
    fn each_medium_is_optional_and_a_missing_one_has_no_export() {
        let text = Xml::parse(DOMAIN).unwrap().with_optional_media(|file| file == "/m/iso");
        assert!(text.contains("<source startupPolicy='optional' file='/m/gone'/>"), "{text}");
        assert!(text.contains("'/run/lunfs-disks/m/iso' startupPolicy='optional'"), "{text}");
        assert_eq!(text.matches("optional").count(), 3, "{text}");
    }
}
