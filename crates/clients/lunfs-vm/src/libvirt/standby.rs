//! The definition of a domain at another site: for a failover, and for a test of that. No I/O.

use roxmltree::Node;

use super::xml::{Edit, Layer, Place, Xml, child, escape};

/// The devices through which a guest reaches other machines, or anything of its own machine.
const CONNECTING: [&str; 6] = ["interface", "hostdev", "filesystem", "shmem", "redirdev", "lease"];
/// The same for the types of serial ports and their like.
const CONNECTING_TYPES: [&str; 3] = ["tcp", "udp", "dev"];

/// A domain that runs on clones, beside its original.
pub struct TestDomain<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its UUID.
    pub uuid: &'a str,
    /// The paths of the clones.
    pub disks: &'a [String],
    /// Begins the paths of its own UEFI variables and TPM.
    pub state: &'a str,
}

fn removal(node: Node<'_, '_>) -> Edit {
    (node.range(), String::new())
}

impl TestDomain<'_> {
    /// Whether a device reaches nothing but the test's own files.
    fn may_have(&self, device: Node<'_, '_>) -> bool {
        let is_own =
            |file: &str| self.disks.iter().any(|it| it == file) || file.starts_with(self.state);
        let has_own_file =
            |node| Layer::of(node).is_none_or(|layer| layer.file().is_some_and(is_own));
        match device.tag_name().name() {
            "disk" if Layer::of(device).is_some_and(|layer| !layer.is_disk()) => true,
            "disk" => child(device, "readonly").is_some() || has_own_file(device),
            "nvram" => has_own_file(device),
            "tpm" => child(device, "backend").is_some_and(|backend| {
                backend.attribute("type") == Some("emulator") && has_own_file(backend)
            }),
            "memory" => child(device, "source").and_then(|source| child(source, "path")).is_none(),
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

    /// The text of a test of this domain, whose disks are the clones already. It has no network,
    /// and writes no other disk.
    pub fn of_test(&self, test: &TestDomain<'_>) -> String {
        let domain = self.domain();
        let identity = format!("<name>{}</name><uuid>{}</uuid>", escape(test.name), test.uuid);
        let mut edits = Vec::from_iter(child(domain, "name").map(|name| (name.range(), identity)));
        edits.extend(child(domain, "uuid").map(removal));
        // libvirt refuses another UUID there.
        let entries = child(domain, "sysinfo").into_iter().flat_map(|info| info.descendants());
        edits.extend(entries.filter(|entry| entry.attribute("name") == Some("uuid")).map(removal));
        edits.extend(child(domain, "commandline").map(removal));
        edits.extend(self.devices().filter(|device| !test.may_have(*device)).map(removal));
        self.edited(edits)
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
        <interface type='bridge'><source bridge='br0'/></interface><hostdev/>\
        <tpm><backend type='emulator'><source type='file' path='/m/db.test.tpm'/></backend></tpm>\
        <serial type='tcp'/></devices></domain>";

    #[test]
    fn a_test_has_an_identity_of_its_own_and_reaches_only_its_clones() {
        let test =
            TestDomain { name: "a&b", uuid: "2", disks: &["/m/clone".into()], state: "/m/db.test" };
        let text = Xml::parse(DOMAIN).unwrap().of_test(&test);
        let xml = Xml::parse(&text).unwrap();
        assert_eq!((xml.name(), &*xml.uuid()), (Some("a&b"), "2"));
        for gone in ["scratch", "interface", "hostdev", "entry", "nvram", "serial"] {
            assert!(!text.contains(gone), "{text}");
        }
        assert!(["/m/clone", "/m/iso", ".tpm"].iter().all(|kept| text.contains(kept)), "{text}");
        assert!(xml.with_generation(10).contains("0000a</genid>"));
    }

    #[test]
    fn each_medium_is_optional_and_a_missing_one_has_no_export() {
        let text = Xml::parse(DOMAIN).unwrap().with_optional_media(|file| file == "/m/iso");
        assert!(text.contains("<source startupPolicy='optional' file='/m/gone'/>"), "{text}");
        assert!(text.contains("'/run/lunfs-disks/m/iso' startupPolicy='optional'"), "{text}");
        assert_eq!(text.matches("optional").count(), 2, "{text}");
    }
}
