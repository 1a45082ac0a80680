//! The disks of a domain as the rules of definitions see them, and its state.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use lunfs_rules::ha::definition::{Chain, Disks, Merge, Side, Usage, Version};
use roxmltree::Node;

use super::{Layer, Xml, child, exported_file};
use crate::attach::socket;

/// What only a running domain has, and libvirt ignores in a config.
const TRANSIENT: [&str; 2] = ["privateData", "mirror"];

/// What identifies an image, whether it is named by its export or not.
fn image_of(node: Node<'_, '_>) -> String {
    let Some(source) = child(node, "source") else { return String::new() };
    let format =
        child(node, "driver").or(child(node, "format")).and_then(|node| node.attribute("type"));
    // A status also has the file of a pool's volume.
    let keys = [&["pool", "volume"][..], &["file", "dev", "dir", "path", "protocol", "name"]];
    let values = keys[usize::from(!source.has_attribute("pool"))].iter();
    let socket = child(source, "host").and_then(|host| host.attribute("socket"));
    let values = values.filter_map(|key| source.attribute(*key)).chain(socket);
    let on_mount = |value| exported_file(value).or(socket::disk_of(value)).unwrap_or(value);
    let path = Vec::from_iter(values.map(on_mount)).join("/");
    format!("{}:{path}", format.unwrap_or("raw"))
}

fn target_of<'d>(device: Node<'d, 'd>) -> Option<&'d str> {
    child(device, "target").filter(|_| device.has_tag_name("disk"))?.attribute("dev")
}

fn chain_of(disk: Node<'_, '_>) -> Chain {
    std::iter::successors(Some(disk), |layer| child(*layer, "backingStore")).map(image_of).collect()
}

impl Xml<'_> {
    /// The disks that the guest writes, by target.
    fn writable(&self) -> BTreeMap<&str, Node<'_, '_>> {
        let disks = self.devices().filter_map(Layer::of).filter(Layer::is_disk);
        // libvirt puts a temporary overlay on a transient disk.
        let disks = disks.filter(|disk| {
            child(disk.node, "readonly").or(child(disk.node, "transient")).is_none()
        });
        disks.filter_map(|disk| Some((disk.target()?, disk.node))).collect()
    }

    /// The images of the disks that the guest writes.
    pub fn disks(&self) -> Disks {
        self.writable().into_iter().map(|(target, disk)| (target.into(), chain_of(disk))).collect()
    }

    /// What the rules know of it.
    pub fn version(&self) -> Version {
        let removed = self.writable().into_values().map(|disk| (disk.range(), String::new()));
        let rest = String::from_iter(self.edited(removed.collect()).split_whitespace());
        let [sum, rest] = [self.0.input_text(), &rest].map(|text| crc32c::crc32c(text.as_bytes()));
        Version { sum, rest, disks: self.disks() }
    }

    /// The state in a status, and its reason, such as `paused` and `ioerror`.
    pub fn state(&self) -> (&str, &str) {
        let [state, reason] = ["state", "reason"].map(|name| self.root().attribute(name));
        (state.unwrap_or_default(), reason.unwrap_or_default())
    }

    /// Whether the guest has yet to run here, or may never run here again.
    pub fn is_in_transit(&self) -> bool {
        matches!(self.state(), ("paused", "starting up" | "migration"))
    }

    /// The long job in a status, such as `migration out`, or `dump` after a crash.
    pub fn job(&self) -> Option<&str> {
        child(self.root(), "job")?.attribute("async").filter(|job| *job != "none")
    }

    /// Whether a device other than the disk `target` has this address.
    fn has_address(&self, address: Node<'_, '_>, target: &str) -> bool {
        let others = self.devices().filter(|device| target_of(*device) != Some(target));
        let is_same = |other: Node<'_, '_>| {
            let keys = ["type", "bus", "slot", "function"];
            keys.iter().all(|key| other.attribute(*key) == address.attribute(*key))
        };
        address.attribute("type") == Some("pci")
            && others.filter_map(|device| child(device, "address")).any(is_same)
    }

    /// The disks of a live definition, and the job that may switch one. After the domain's end,
    /// only a job that was ready can have done that.
    pub fn usage(&self, is_running: bool) -> Usage {
        let mirrors = self.writable().into_values().filter_map(|disk| child(disk, "mirror"));
        let mirrors = mirrors.filter(|mirror| is_running || mirror.has_attribute("ready"));
        let jobs = child(self.root(), "blockjobs").into_iter().flat_map(|jobs| jobs.children());
        let created = jobs.filter(|job| is_running && job.attribute("type") == Some("create"));
        let describe = |(what, node): (&str, Node<'_, '_>)| {
            let file = node.descendants().filter_map(Layer::of).find_map(|layer| layer.file());
            format!("{what} {}", file.unwrap_or("another image"))
        };
        let signs = mirrors.map(|mirror| ("a block job to", mirror));
        let doubt = signs.chain(created.map(|job| ("the creation of", job))).next().map(describe);
        Usage { disks: self.disks(), doubt }
    }

    /// The text of a disk, fit for `config`. libvirt gives out the addresses of a config and of its
    /// live domain independently.
    fn text_of(&self, target: &str, config: &Xml<'_>) -> Option<String> {
        let disk = *self.writable().get(target)?;
        let (mut text, mut at) = (String::new(), disk.range().start);
        let address = child(disk, "address").filter(|address| config.has_address(*address, target));
        let is_left_out = |node: &Node<'_, '_>| {
            TRANSIENT.contains(&node.tag_name().name())
                || address.is_some_and(|own| own.id() == node.id())
        };
        for node in disk.descendants().filter(is_left_out) {
            if node.range().start >= at {
                text += self.0.input_text()[at..node.range().start].trim_end();
                at = node.range().end;
            }
        }
        Some(text + &self.0.input_text()[at..disk.range().end])
    }

    /// The text of a merge of the stored definition, the config and the live definition.
    pub fn merged(sides: [Option<&Xml<'_>>; 3], merge: &Merge) -> Result<String> {
        let of = |side: Side| sides[side as usize].context("a merge takes what exists");
        let base = of(merge.base)?;
        let old = base.writable();
        let mut edits = Vec::new();
        let removed = old.iter().filter(|(target, _)| !merge.disks.contains_key(**target));
        // libvirt starts without such a disk while its file is missing.
        let is_optional = |disk| {
            child(disk, "source").is_some_and(|source| source.has_attribute("startupPolicy"))
        };
        let removed = removed.filter(|(_, disk)| !is_optional(**disk));
        edits.extend(removed.map(|(_, disk)| (disk.range(), String::new())));
        for (target, side) in merge.disks.iter().filter(|(_, side)| **side != merge.base) {
            let text = of(*side)?.text_of(target, base).context("a merge takes what exists")?;
            // The target may have been that of a disk that is only read.
            let same = base.devices().find(|device| target_of(*device) == Some(target));
            let end = child(base.domain(), "devices").and_then(|devices| devices.last_child());
            let range = same
                .map(|disk| disk.range())
                .or(end.map(|last| last.range().end..last.range().end));
            edits.push((range.context("the domain has no devices")?, text));
        }
        Ok(base.edited(edits))
    }
}

#[cfg(test)]
mod tests {
    use lunfs_rules::ha::definition::{Origin, Sources};

    use super::*;

    const STORED: &str = "<domain><devices>
        <disk type='file'><source file='/m/old'/><target dev='vda'/></disk>
        <disk type='file'><source file='/m/same'/><target dev='vdb'/></disk>
        <disk type='file'><source file='/m/unplugged'/><target dev='vdc'/></disk>
        <disk type='volume'><source pool='p' volume='v'/><target dev='vde'/></disk>
        <disk><source file='/m/missing' startupPolicy='optional'/><target dev='vdf'/></disk>
        <interface><address type='pci' slot='5'/></interface>
        <disk device='cdrom'><source file='/m/iso'/><target dev='sda'/></disk></devices></domain>";
    const STATUS: &str = "<domstatus state='running' reason='booted'><blockjobs/><domain><devices>
        <disk type='file'><driver type='qcow2'/><source file='/m/new'><privateData/></source>
          <backingStore><source file='/m/old'/><backingStore/></backingStore>
          <mirror job='copy'><source file='/m/next'><privateData/></source></mirror>
          <target dev='vda'/></disk>
        <disk type='file'><source file='/run/lunfs-disks/m/same'/><target dev='vdb'/></disk>
        <disk type='block'><source dev='/dev/plugged'/><target dev='vdd'/>
          <address type='pci' slot='5'/></disk>
        <disk type='volume'><source pool='p' volume='v' file='/m/v'/><target dev='vde'/></disk>
        </devices></domain></domstatus>";

    #[test]
    fn the_live_disks_replace_those_that_differ_and_nothing_else() {
        let (stored, live) = (Xml::parse(STORED).unwrap(), Xml::parse(STATUS).unwrap());
        let (version, disks) = (stored.version(), live.disks());
        let sources =
            Sources { stored: &version, config: None, live: Some(&disks), is_running: true };
        let merge = sources.merge(Some(&Origin::new(&version, &version))).unwrap();
        let text = Xml::merged([Some(&stored), None, Some(&live)], &merge).unwrap();
        let merged = Xml::parse(&text).unwrap();
        let mut kept = merged.disks();
        assert!(kept.remove("vdf").is_some() && kept == disks, "{text}");
        assert_eq!(text.matches("slot='5'").count(), 1, "{text}");
        assert_eq!(disks["vda"], ["qcow2:/m/new", "raw:/m/old", ""]);
        assert!(text.contains("/m/iso") && text.contains("file='/m/same'"), "{text}");
        assert!(!text.contains("privateData") && !text.contains("mirror"), "{text}");
    }

    #[test]
    fn a_mirror_and_a_new_image_are_signs_of_a_switch() {
        let doubt = |text: &str, is_running| Xml::parse(text).unwrap().usage(is_running).doubt;
        assert_eq!(doubt(STATUS, true).unwrap(), "a block job to /m/next");
        assert_eq!((doubt(STATUS, false), doubt(STORED, true)), (None, None));
        assert!(doubt(&STATUS.replace("job='copy'", "ready='yes'"), false).is_some());
        let job = "<domstatus><blockjobs><blockjob type='create'><src><source file='/m/top'/></src>\
                   </blockjob></blockjobs><domain/></domstatus>";
        assert_eq!(doubt(job, true).unwrap(), "the creation of /m/top");
    }
}
