//! The one reader of libvirt's XML: where a domain or a device has its storage. No I/O. Edits leave
//! all other bytes as they are.

mod disks;

use std::ops::Range;

use anyhow::{Context, Result};
use lunfs_sys::{FILE_EXPORTS, SOCKET_EXPORTS};
use roxmltree::{Document, Node};

use super::snapshot_guard::is_guard;
use crate::attach::socket;

/// A range of the XML, and its replacement.
pub type Edit = (Range<usize>, String);

/// A parsed domain, its status or one of its snapshots, or a single device.
pub struct Xml<'x>(Document<'x>);

/// How an element names its storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place<'d> {
    /// A path, which may be that of a file export.
    File(&'d str),
    /// A pool, and a volume in it.
    Volume(&'d str, &'d str),
    /// A disk, at whose socket the hook exports it by vhost-user-blk.
    Vhost(&'d str),
    /// Any other socket of NBD or vhost-user-blk.
    Socket(&'d str),
    /// A device, a directory or a server.
    Other,
}

/// An element with storage: a disk, a backing store, a mirror, `nvram`, or a TPM's `backend`.
#[derive(Clone)]
pub struct Layer<'d> {
    /// The element.
    pub node: Node<'d, 'd>,
    /// Its storage.
    pub place: Place<'d>,
    /// The range of a file's path, or else of the whole `source`.
    range: Range<usize>,
}

/// Where libvirt keeps the states of TPMs, by the UUIDs of their domains.
pub const TPM_STATES: &str = "/var/lib/libvirt/swtpm";

/// Where an emulated TPM has its permanent state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TpmState {
    /// At this path below [`TPM_STATES`].
    Local(String),
    /// Under this name in the directory that its layer names.
    InDirectory(&'static str),
    /// In the file that its layer names.
    File,
}

/// The first child of this name.
pub fn child<'d>(node: Node<'d, 'd>, name: &str) -> Option<Node<'d, 'd>> {
    node.children().find(|node| node.has_tag_name(name))
}

/// The file on the mount, if the path is that of its export.
pub fn exported_file(path: &str) -> Option<&str> {
    path.strip_prefix(FILE_EXPORTS).filter(|file| file.starts_with('/'))
}

/// Text as the value of an attribute or an element.
pub fn escape(text: &str) -> String {
    let escape = |c: char| match c {
        '&' | '<' | '>' | '\'' | '"' | '\t' | '\n' | '\r' => format!("&#{};", u32::from(c)),
        _ => c.to_string(),
    };
    text.chars().map(escape).collect()
}

impl<'x> Xml<'x> {
    /// Parses it.
    pub fn parse(xml: &'x str) -> Result<Xml<'x>> {
        Document::parse(xml).map(Xml).context("that is not the XML of a domain or a disk")
    }

    /// The outermost element.
    pub(super) fn root(&self) -> Node<'_, '_> {
        self.0.root_element()
    }

    /// The element of the domain, which a status and a snapshot contain.
    pub(super) fn domain(&self) -> Node<'_, '_> {
        child(self.root(), "domain").unwrap_or(self.root())
    }

    /// The text of an element of the domain, such as `uuid`.
    fn text(&self, name: &str) -> Option<&str> {
        child(self.domain(), name)?.text().map(str::trim)
    }

    /// The name of the domain, which may begin or end with a space.
    pub fn name(&self) -> Option<&str> {
        child(self.domain(), "name")?.text()
    }

    /// The text of an element below the outermost one, such as `parent`, `name` of a snapshot.
    pub fn field(&self, path: &[&str]) -> Option<&str> {
        path.iter().try_fold(self.root(), |node, name| child(node, name))?.text()
    }

    /// The UUID of the domain; empty if it has none.
    pub fn uuid(&self) -> String {
        self.text("uuid").unwrap_or_default().to_lowercase()
    }

    /// Its memory in bytes. libvirt writes KiB.
    pub fn memory(&self) -> Option<u64> {
        Some(self.text("memory")?.parse::<u64>().ok()?.saturating_mul(1024))
    }

    /// The text of the outermost element.
    pub fn without_comment(&self) -> &'x str {
        &self.0.input_text()[self.root().range()]
    }

    /// The text of the domain, also in a status.
    pub fn domain_text(&self) -> &'x str {
        &self.0.input_text()[self.domain().range()]
    }

    /// Its devices and firmware, but none in `<metadata>`, which belongs to applications.
    pub(super) fn devices(&self) -> impl Iterator<Item = Node<'_, '_>> {
        let root = self.domain();
        let parents = [child(root, "os"), child(root, "devices"), Some(self.0.root())];
        let all = parents.into_iter().flatten().flat_map(|parent| parent.children());
        all.filter(|device| !is_guard(*device))
    }

    /// All its storage.
    pub(super) fn layers(&self) -> impl Iterator<Item = Layer<'_>> {
        let has_storage =
            |device: &Node<'_, '_>| matches!(device.tag_name().name(), "disk" | "nvram" | "tpm");
        self.devices()
            .filter(has_storage)
            .flat_map(|device| device.descendants())
            .filter_map(Layer::of)
    }

    /// The disks that the hook exports by vhost-user-blk.
    pub fn vhost_disks(&self) -> impl Iterator<Item = &str> {
        self.layers().filter_map(|layer| layer.vhost_disk())
    }

    /// The sockets of those.
    pub fn sockets(&self) -> impl Iterator<Item = String> {
        self.vhost_disks().map(|disk| format!("{SOCKET_EXPORTS}{disk}"))
    }

    /// The SCSI devices of the machine that it uses directly.
    pub(super) fn scsi_devices(&self) -> impl Iterator<Item = String> {
        let is_scsi =
            |device: &Node<'_, '_>| matches!(device.attribute("type"), Some("scsi" | "scsi_host"));
        let written = |device: &Node<'_, '_>| {
            device.has_tag_name("hostdev") && child(*device, "readonly").is_none()
        };
        self.devices().filter(written).filter(is_scsi).filter_map(|device| {
            let parts = child(device, "source")?.descendants().flat_map(|part| part.attributes());
            Some(Vec::from_iter(parts.map(|attribute| attribute.value())).join(":"))
        })
    }

    /// Whether its guest agent is connected.
    pub fn has_agent(&self) -> bool {
        self.devices().filter_map(|device| child(device, "target")).any(|target| {
            (target.attribute("name"), target.attribute("state"))
                == (Some("org.qemu.guest_agent.0"), Some("connected"))
        })
    }

    /// The `backend` of its emulated TPM.
    pub(super) fn tpm(&self) -> Option<Node<'_, '_>> {
        let tpms = self.devices().filter(|device| device.has_tag_name("tpm"));
        let mut backends = tpms.filter_map(|tpm| child(tpm, "backend"));
        backends.find(|backend| backend.attribute("type") == Some("emulator"))
    }

    /// Whether that is a TPM 2.0 that needs no options when it is made.
    pub(super) fn has_default_tpm(&self) -> bool {
        self.tpm().is_some_and(|backend| {
            backend.attribute("version") != Some("1.2")
                && child(backend, "encryption").or(child(backend, "profile")).is_none()
        })
    }

    /// The file from which its UEFI variables are made.
    pub(super) fn template_of_variables(&self) -> Option<&str> {
        self.devices().find(|device| device.has_tag_name("nvram"))?.attribute("template")
    }

    /// Where its TPM has its state, if it has an emulated one.
    pub fn tpm_state(&self) -> Option<TpmState> {
        let backend = self.tpm()?;
        let (dir, file) = match backend.attribute("version") {
            Some("1.2") => ("tpm1.2", "tpm-00.permall"),
            _ => ("tpm2", "tpm2-00.permall"),
        };
        let uuid = self.uuid().replace(|c: char| !c.is_ascii_hexdigit() && c != '-', "");
        Some(match child(backend, "source").and_then(|source| source.attribute("type")) {
            Some("file") => TpmState::File,
            Some(_) => TpmState::InDirectory(file),
            None => TpmState::Local(format!("{TPM_STATES}/{uuid}/{dir}/{file}")),
        })
    }

    /// Its text after edits that do not overlap.
    pub(super) fn edited(&self, mut edits: Vec<Edit>) -> String {
        let mut xml = self.0.input_text().to_owned();
        edits.sort_by_key(|(range, _)| range.start);
        edits.into_iter().rev().for_each(|(range, text)| xml.replace_range(range, &text));
        xml
    }
}

impl<'d> Layer<'d> {
    /// `None`: the element names no storage, like an empty drive.
    pub fn of(node: Node<'d, 'd>) -> Option<Layer<'d>> {
        let Some(source) = child(node, "source") else {
            let text =
                node.first_child().filter(|first| first.is_text() && node.has_tag_name("nvram"))?;
            let path = text.text().map(str::trim).filter(|path| !path.is_empty())?;
            return Some(Layer { node, place: Place::File(path), range: text.range() });
        };
        let name = if node.has_tag_name("backend") { "path" } else { "file" };
        if let Some(file) = source.attribute_node(name) {
            return Some(Layer {
                node,
                place: Place::File(file.value()),
                range: file.range_value(),
            });
        }
        let socket =
            source.attribute("path").or_else(|| child(source, "host")?.attribute("socket"));
        let is_vhost = node.attribute("type") == Some("vhostuser");
        let place = match (source.attribute("pool").zip(source.attribute("volume")), socket) {
            (Some((pool, volume)), _) => Place::Volume(pool, volume),
            (_, Some(path)) if is_vhost => {
                socket::disk_of(path).map_or(Place::Socket(path), Place::Vhost)
            }
            (_, socket) => socket.map_or(Place::Other, Place::Socket),
        };
        Some(Layer { node, place, range: source.range() })
    }

    /// Its path as it is written, if it is a file.
    pub fn path(&self) -> Option<&'d str> {
        if let Place::File(path) = self.place { Some(path) } else { None }
    }

    /// Its disk, if the hook exports that by vhost-user-blk.
    pub fn vhost_disk(&self) -> Option<&'d str> {
        if let Place::Vhost(disk) = self.place { Some(disk) } else { None }
    }

    /// The path of its file, with that on the mount in place of an export of the hook.
    pub fn file(&self) -> Option<&'d str> {
        self.path().map(|path| exported_file(path).unwrap_or(path)).or(self.vhost_disk())
    }

    /// Whether it is a disk, and no removable medium.
    pub fn is_disk(&self) -> bool {
        self.node.has_tag_name("disk")
            && !matches!(self.node.attribute("device"), Some("cdrom" | "floppy"))
    }

    /// The name of a disk in its domain, such as `vda`.
    pub fn target(&self) -> Option<&'d str> {
        child(self.node, "target")?.attribute("dev")
    }

    /// Makes it name a file. A volume keeps all else that its source has.
    pub fn set_path(&self, path: &str) -> Vec<Edit> {
        let source = child(self.node, "source");
        let of_source = |name| Some(source?.attribute_node(name)?.range());
        let kind = self.node.attribute_node("type").map(|kind| kind.range_value());
        let edits = match self.place {
            Place::File(_) => vec![(Some(self.range.clone()), escape(path))],
            Place::Volume(..) => vec![
                (kind, "file".into()),
                (of_source("pool"), format!("file='{}'", escape(path))),
                (of_source("volume"), String::new()),
                (of_source("mode"), String::new()),
            ],
            Place::Vhost(_) | Place::Socket(_) | Place::Other => Vec::new(),
        };
        edits.into_iter().filter_map(|(range, text)| Some((range?, text))).collect()
    }
}
