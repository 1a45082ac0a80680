//! The files of a domain, each with its role and its attachment.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::failure::if_found;
use lunfs_client::local_files::{names_in, read};
use lunfs_paths::resolve;
use roxmltree::{Attribute, Node};

use super::domain::{DEFINED, SNAPSHOTS};
use super::pools::{self, PoolKind};
use super::xml::{Layer, Place, TpmState, Xml, child, exported_file};
use crate::attach::backing::chain_of;
use crate::attach::backing::{backing_files, is_on_volume};
use crate::vm::{Attachment, File, Role};

/// Where libvirt keeps the UEFI variables of a domain that names no file for them.
const VARIABLES: &str = "/var/lib/libvirt/qemu/nvram";
/// Ends the name of the permanent state in a directory of swtpm.
const TPM_SUFFIX: &str = ".permall";

/// The attachment of a file that a domain names by this path.
pub(super) fn by_path(path: &str) -> Attachment {
    match exported_file(path) {
        Some(file) => Attachment::Export(file.into()),
        None => Attachment::Direct(path.into()),
    }
}

/// The attachment of a volume in a pool of libvirt, given the kind of that.
fn of_volume(pool: &str, volume: &str, kind: Result<PoolKind>) -> Attachment {
    match kind {
        Ok(PoolKind::Directory(dir)) => by_path(&format!("{dir}/{volume}")),
        Ok(PoolKind::Other) => Attachment::Device(format!("{pool}/{volume}")),
        Ok(PoolKind::Undefined) => Attachment::Undefined,
        Err(why) => Attachment::Unknown(format!("{why:#}")),
    }
}

/// The role of a layer. `None`: it is no storage of the guest, or only the target of a copy.
fn role_of(layer: &Layer<'_>, drive: Option<&Layer<'_>>) -> Option<Role> {
    let is_mirrored = layer.node.ancestors().any(|node| node.has_tag_name("mirror"));
    match layer.node.tag_name().name() {
        _ if is_mirrored => None,
        "disk" if layer.is_disk() => Some(Role::Disk),
        "backingStore" | "dataStore" if drive.is_some_and(Layer::is_disk) => Some(Role::Backing),
        "disk" | "backingStore" | "dataStore" => Some(Role::Medium),
        "nvram" => Some(Role::Variables),
        "backend" if layer.node.attribute("type") == Some("emulator") => Some(Role::Tpm),
        _ => None,
    }
}

fn file_of(layer: &Layer<'_>) -> Option<File> {
    let drive = layer.node.ancestors().find(|node| node.has_tag_name("disk")).and_then(Layer::of);
    let role = role_of(layer, drive.as_ref())?;
    let source = child(layer.node, "source");
    let of_source = |name| source.and_then(|source| source.attribute(name));
    let mut stored_as = None;
    let attachment = match layer.place {
        Place::File(path) => by_path(path),
        Place::Volume(pool, volume) => {
            stored_as = Some((pool.into(), volume.into()));
            of_volume(pool, volume, pools::kind(pool))
        }
        Place::Vhost(disk) => Attachment::Export(disk.into()),
        Place::Socket(path) if layer.node.attribute("type") == Some("vhostuser") => {
            Attachment::VhostUser(path.into())
        }
        Place::Socket(path) => Attachment::Nbd(path.into()),
        Place::Other => {
            let name = ["dev", "dir", "name", "protocol", "type"].into_iter().find_map(of_source);
            // The status of a domain has a source also for an empty drive.
            Attachment::Device(name.or((role == Role::Disk).then_some("a disk"))?.into())
        }
    };
    Some(File {
        key: drive.and_then(|drive| drive.target()).unwrap_or_default().into(),
        role,
        attachment,
        stored_as,
        is_written: role == Role::Disk && child(layer.node, "readonly").is_none(),
        is_optional: of_source("startupPolicy") == Some("optional"),
        // libvirt demands this of every disk on vhost-user.
        is_excluded: layer.node.attribute("snapshot") == Some("no") && layer.vhost_disk().is_none(),
    })
}

/// The path of a file or directory that never has an export.
fn other_path<'d>(device: Node<'d, 'd>) -> Option<&'d str> {
    match device.tag_name().name() {
        "loader" | "kernel" | "initrd" | "dtb" => device.text(),
        "filesystem" => child(device, "source")?.attribute("dir"),
        _ => None,
    }
}

impl File {
    /// Its path, or that of its directory if swtpm has one, in which it keeps further files.
    pub(super) fn named_path(&self) -> Option<PathBuf> {
        let path = self.path()?;
        let is_in_directory = self.role == Role::Tpm && path.ends_with(TPM_SUFFIX);
        Some(if is_in_directory { Path::new(path).parent()? } else { Path::new(path) }.into())
    }
}

impl Xml<'_> {
    /// All that it names, and the state that libvirt keeps for it unnamed.
    pub fn files(&self) -> Vec<File> {
        let mut files = Vec::from_iter(self.layers().filter_map(|layer| file_of(&layer)));
        let direct = |role, path: &str| File::new(role, Attachment::Direct(path.into()));
        files.splice(..0, self.varstore().map(|path| direct(Role::Variables, path.value())));
        match self.tpm_state() {
            Some(TpmState::Local(path)) => files.push(direct(Role::Tpm, &path)),
            Some(TpmState::InDirectory(name)) => {
                for file in files.iter_mut().filter(|file| file.role == Role::Tpm) {
                    let path = format!("{}/{name}", file.path().unwrap_or_default());
                    file.attachment = Attachment::Direct(path);
                }
            }
            Some(TpmState::File) | None => {}
        }
        if self.has_variables() && files.iter().all(|file| file.role != Role::Variables) {
            let name = self.name().unwrap_or_default();
            files.push(direct(Role::Variables, &format!("{VARIABLES}/{name}_VARS.fd")));
        }
        let tpms = self.devices().filter(|device| device.has_tag_name("tpm"));
        for backend in tpms.filter_map(|tpm| child(tpm, "backend")) {
            let path = child(backend, "device").and_then(|device| device.attribute("path"));
            files.extend(path.map(|path| File::new(Role::Tpm, Attachment::Device(path.into()))));
        }
        files.extend(self.devices().filter_map(other_path).map(|path| direct(Role::Other, path)));
        files.extend(self.scsi_devices().map(|name| File {
            is_written: true,
            ..File::new(Role::Other, Attachment::Device(name))
        }));
        files
    }

    /// The path of the variables that QEMU serves to a UEFI without flash memory.
    pub(super) fn varstore(&self) -> Option<Attribute<'_, '_>> {
        child(child(self.domain(), "os")?, "varstore")?.attribute_node("path")
    }

    /// Whether libvirt chooses a UEFI that stores variables.
    pub(super) fn has_variables(&self) -> bool {
        let Some(os) = child(self.domain(), "os") else { return false };
        let loader = child(os, "loader");
        let is_stateless = loader.is_some_and(|loader| {
            loader.attribute("stateless") == Some("yes") || loader.attribute("type") == Some("rom")
        });
        os.attribute("firmware") == Some("efi") && !is_stateless
    }

    /// The files of the disks that other VMs may write too.
    pub fn shareable_files(&self) -> impl Iterator<Item = &str> {
        let is_shareable = |disk: &Layer<'_>| child(disk.node, "shareable").is_some();
        self.layers().filter(is_shareable).filter_map(|disk| disk.file())
    }

    /// The keys of its drives that it declares as raw.
    pub fn raw_targets(&self) -> BTreeSet<String> {
        let is_raw = |disk: &Layer<'_>| {
            child(disk.node, "driver").and_then(|driver| driver.attribute("type")) == Some("raw")
        };
        self.layers().filter(is_raw).filter_map(|disk| Some(disk.target()?.into())).collect()
    }

    /// Its images whose headers may name backing files that it does not.
    pub fn overlays(&self) -> impl Iterator<Item = &str> {
        let is_qcow2 = |node| {
            child(node, "driver").is_some_and(|driver| driver.attribute("type") == Some("qcow2"))
        };
        self.layers()
            .filter(move |layer| {
                is_qcow2(layer.node) && child(layer.node, "backingStore").is_none()
            })
            .filter_map(|image| image.file())
    }

    /// The backing files that only the headers of its images name. This reads the images.
    pub fn unnamed_backing_files(&self) -> Vec<File> {
        // An image may be missing on this machine. Without its backing files, a start only fails.
        let chains = self.overlays().filter_map(|image| chain_of(image).ok());
        let file = |path| File::new(Role::Backing, Attachment::Direct(path));
        chains.flatten().map(|backing| file(backing.path)).collect()
    }
}

/// A path without its links, unless it names no file. One that cannot be looked up is resolved as
/// far as possible.
fn real_path(path: &Path) -> Option<PathBuf> {
    if let Ok(None) = if_found(path.metadata()) {
        return None;
    }
    path.ancestors().find_map(|start| {
        let real = resolve::without_links(start).ok()?.join(path.strip_prefix(start).ok()?);
        Some(real.components().collect())
    })
}

/// The names of the domains that open each path without an export.
pub type DirectFiles = BTreeMap<PathBuf, BTreeSet<String>>;

/// The files that this machine's domains open without libvirt's hook, also after a revert to one of
/// their snapshots: each by its real path and as it is written.
///
/// A definition that cannot be read may name any file, so the result then has the mount point of
/// each volume, with the error. Unlike a failure, that also reaches the workers of other machines,
/// and lets this one finish the moves for which guests wait.
pub fn direct_files() -> DirectFiles {
    let points = || {
        let mounts = lunfs_sys::mounts().unwrap_or_default().into_iter();
        mounts.filter(lunfs_sys::Mount::is_volume).map(|mount| mount.point).collect()
    };
    let snapshots = if_found(std::fs::read_dir(SNAPSHOTS))
        .and_then(|all| all.into_iter().flatten().map(|entry| Ok(entry?.path())).collect());
    let mut all = direct_files_in(DEFINED.as_ref(), points);
    // Listing a directory that has failed once fails again, with the effect above.
    for dir in snapshots.unwrap_or_else(|_| vec![PathBuf::from(SNAPSHOTS)]) {
        for (path, names) in direct_files_in(&dir, points) {
            all.entry(path).or_default().extend(names);
        }
    }
    all
}

fn direct_files_in(configs: &Path, points: impl Fn() -> Vec<PathBuf>) -> DirectFiles {
    let mut all = BTreeMap::new();
    let results = match names_in(configs, ".xml") {
        Ok(names) => {
            let paths = names.into_iter().map(|name| configs.join(name + ".xml"));
            paths.map(|config| add_files(&config, &mut all)).collect()
        }
        Err(error) => vec![Err(error)],
    };
    if let Some(error) = results.into_iter().find_map(Result::err) {
        let any = BTreeSet::from([format!("perhaps any ({error:#})")]);
        all.extend(points().into_iter().map(|point| (point, any.clone())));
    }
    all
}

fn add_files(config: &Path, all: &mut DirectFiles) -> Result<()> {
    // Its domain may just have been undefined.
    let Some(text) = read(config)? else { return Ok(()) };
    let xml = Xml::parse(&text).with_context(|| format!("cannot read {}", config.display()))?;
    let name = xml.name().unwrap_or_default();
    let mut files = xml.files();
    // A drain reads the images on volumes itself.
    for overlay in xml.overlays().filter(|path| !is_on_volume(path)) {
        let chain = backing_files(overlay)?.into_iter();
        files.extend(chain.map(|path| File::new(Role::Backing, Attachment::Direct(path))));
    }
    for file in files {
        let path = match file.attachment {
            Attachment::Direct(_) | Attachment::Unknown(_) => {
                file.named_path().map_or_else(|| file.find(), Ok)?
            }
            _ => continue,
        };
        if let Some(real) = real_path(&path) {
            for spelling in [real, path] {
                all.entry(spelling).or_default().insert(name.into());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use lunfs_harness::Scratch;

    use super::*;

    #[test]
    fn each_file_of_a_domain_has_its_role_and_its_attachment() {
        let xml = "<domain><name>vm</name><uuid>1</uuid><os firmware='efi'><kernel>/k</kernel></os>
            <devices><disk><source file='/run/lunfs-disks/m/top'/><target dev='vda'/>
              <backingStore><source file='/m/base'/></backingStore>
              <mirror><source file='/m/next'/></mirror></disk>
            <disk type='vhostuser'><source path='/run/s'/></disk>
            <disk type='block'><source dev='/dev/sdb'/></disk>
            <disk device='cdrom'><source file='/m/iso'/></disk>
            <disk device='cdrom'><source index='3'/></disk>
            <tpm><backend type='emulator'/></tpm></devices></domain>";
        let files = Xml::parse(xml).unwrap().files();
        let found = files.into_iter().map(|file| (file.role, file.attachment));
        let direct = |path: &str| Attachment::Direct(path.into());
        let wanted = [
            (Role::Disk, Attachment::Export("/m/top".into())),
            (Role::Backing, direct("/m/base")),
            (Role::Disk, Attachment::VhostUser("/run/s".into())),
            (Role::Disk, Attachment::Device("/dev/sdb".into())),
            (Role::Medium, direct("/m/iso")),
            (Role::Tpm, direct("/var/lib/libvirt/swtpm/1/tpm2/tpm2-00.permall")),
            (Role::Variables, direct("/var/lib/libvirt/qemu/nvram/vm_VARS.fd")),
            (Role::Other, direct("/k")),
        ];
        assert_eq!(Vec::from_iter(found), wanted);
    }

    /// Such a definition was skipped, and a drain moved the files that its domain then lacked.
    #[test]
    fn a_definition_that_cannot_be_read_keeps_all_files_and_a_missing_libvirt_none() {
        let scratch = Scratch::dir("configs");
        let dir = scratch.path();
        let files = |configs: &Path| direct_files_in(configs, || vec!["/member".into()]);
        let cause = |configs: &Path| files(configs)[Path::new("/member")].first().cloned().unwrap();
        assert!(files(&dir.join("missing")).is_empty());
        symlink("loop", dir.join("loop")).unwrap();
        assert!(cause(&dir.join("loop")).contains("cannot read"));
        fs::write(dir.join("vm.xml"), "<domain>").unwrap();
        assert!(cause(dir).contains("vm.xml"));
        fs::create_dir(dir.join("other.xml")).unwrap();
        assert!(cause(dir).contains("other.xml"));
    }

    #[test]
    fn a_file_that_cannot_be_looked_up_counts_and_a_missing_one_does_not() {
        let scratch = Scratch::dir("direct");
        let dir = scratch.path().canonicalize().unwrap();
        symlink("loop", dir.join("loop")).unwrap();
        symlink(".", dir.join("link")).unwrap();
        let disks = ["link/loop", "missing"]
            .map(|name| format!("<disk><source file='{}'/></disk>", dir.join(name).display()));
        let xml = format!("<domain><name>vm</name><devices>{}</devices></domain>", disks.concat());
        fs::write(dir.join("vm.xml"), xml).unwrap();
        let wanted = ["link/loop", "loop"].map(|name| (dir.join(name), ["vm".into()].into()));
        assert_eq!(direct_files_in(&dir, Vec::new), wanted.into());
    }
}
