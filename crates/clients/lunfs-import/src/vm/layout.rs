//! The files of an imported VM: their names, and the text of its configuration.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::{Disk, unique};
use lunfs_client::failure::refused;
use lunfs_pool::resolve;
use lunfs_sys::text::encode;
use lunfs_vm::proxmox::cluster::{self, GUESTS};
use lunfs_vm::{Devices, Placement, Vm, Written, libvirt, proxmox};
use rustix::fs::OFlags;

/// The most bytes of a VM's name.
const NAME_MAX: usize = 120;

/// What the user has chosen.
pub struct Choices<'a> {
    /// A directory of a volume or pool, as an absolute path.
    pub to: PathBuf,
    /// The new name.
    pub name: Option<&'a str>,
    /// The storage and the VM ID, for Proxmox VE.
    pub proxmox: Option<(&'a str, u32)>,
    /// Each is `BRIDGE` or `NETWORK=BRIDGE`.
    pub bridges: &'a [String],
    /// The virtual hardware.
    pub devices: Devices,
}

/// The new files. Those in a pool have its paths.
pub struct Layout {
    to: PathBuf,
    vmid: Option<u32>,
    /// The disks, in the order of the VM.
    pub disks: Vec<PathBuf>,
    /// The configuration.
    pub config: PathBuf,
    /// Its text.
    pub written: Written,
}

/// A name of a file that no shell, option parser or pool gives a meaning.
fn file_name(name: &str) -> String {
    let plain = name.replace(|c: char| !c.is_alphanumeric() && !"-._".contains(c), "_");
    if plain.is_empty() || plain.starts_with(['.', '-']) { format!("vm{plain}") } else { plain }
}

fn bridges(vm: &Vm, given: &[String]) -> Result<Vec<Option<String>>> {
    let pairs = Vec::from_iter(given.iter().filter_map(|bridge| bridge.rsplit_once('=')));
    for (network, _) in &pairs {
        let known = Vec::from_iter(vm.nics.iter().map(|nic| &*nic.network));
        ensure!(known.contains(network), "--bridge names {network:?}, but the VM has {known:?}");
    }
    let other = given.iter().rfind(|bridge| !bridge.contains('='));
    let own = |wanted: &str| {
        let (_, bridge) = pairs.iter().rfind(|(network, _)| *network == wanted)?;
        Some((*bridge).to_owned())
    };
    Ok(vm.nics.iter().map(|nic| own(&nic.network).or(other.cloned())).collect())
}

/// Whether the list of Proxmox VE has a guest with this ID. Other machines have no list.
fn has_guest(list: &Path, id: u32) -> Result<bool> {
    let text = match fs::read(list) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
        text => text.with_context(|| format!("cannot read {}", encode(list)))?,
    };
    Ok(cluster::guests(&text).context(encode(list))?.contains_key(&id))
}

impl Layout {
    /// Chooses the names, and makes the configuration. Touches no file.
    pub fn of(vm: &Vm, choices: Choices<'_>) -> Result<Layout> {
        let Choices { to, proxmox, devices, .. } = choices;
        let name =
            choices.name.unwrap_or(&vm.name).replace(|c: char| c.is_control() || c == '/', "_");
        let name = name[..name.floor_char_boundary(NAME_MAX)].to_owned();
        let (stem, indices) = (file_name(&name), 0..vm.disks.len());
        let bridges = bridges(vm, choices.bridges)?;
        let placed = |disks| Placement { name, disks, bridges, devices };
        let (disks, config, written);
        if let Some((storage, id)) = proxmox {
            let names = indices.map(|index| format!("{id}/vm-{id}-disk-{index}.raw"));
            disks = Vec::from_iter(names.clone().map(|file| to.join("images").join(file)));
            config = to.join(format!("images/{id}/{id}.conf"));
            let volumes = names.map(|file| format!("{storage}:{file}")).collect();
            written = proxmox::config(vm, &placed(volumes))?;
        } else {
            ensure!(to.to_str().is_some(), "libvirt needs a path in UTF-8");
            disks =
                Vec::from_iter(indices.map(|index| to.join(format!("{stem}/{stem}-{index}.raw"))));
            config = to.join(format!("{stem}/{stem}.xml"));
            written = libvirt::domain(vm, &placed(disks.iter().map(encode).collect()))?;
        }
        Ok(Layout { to, vmid: proxmox.map(|(_, id)| id), disks, config, written })
    }

    /// Finds the volume for one of its files, and creates the directories below `to`.
    pub(super) fn place(&self, path: &Path, size: u64) -> Result<Disk> {
        if resolve::without_member(path)?.is_none() {
            let mut dirs =
                Vec::from_iter(path.ancestors().skip(1).take_while(|dir| *dir != self.to));
            while let Some(dir) = dirs.pop() {
                // Fails outside a volume, such as below a mount point without its mount.
                let new = Disk::named(dir)?;
                let made = fs::create_dir(new.dir().join(dir.file_name().unwrap_or_default()));
                if !new.exists()? {
                    made.with_context(|| format!("cannot create {}", new.shown()))?;
                }
            }
        }
        Disk::named(&resolve::place(path, size)?)
    }

    /// Fails if the configuration would replace another, or the ID is another guest's.
    pub(super) fn ensure_free(&self) -> Result<()> {
        if let Some(id) = self.vmid {
            let why = format!("Proxmox VE has a guest {id} already: give another --vmid");
            ensure!(!has_guest(Path::new(GUESTS), id)?, refused(ErrorKind::Exists, why));
        }
        // Only an early refusal: `write_config` looks again, and reports errors.
        match resolve::real(&self.config) {
            Ok(path) if path.symlink_metadata().is_ok() => self.ensure_equal(&Disk::named(&path)?),
            _ => Ok(()),
        }
    }

    fn ensure_equal(&self, file: &Disk) -> Result<()> {
        let (mut old, new) = (Vec::new(), self.written.text.as_bytes());
        file.open(OFlags::RDONLY)?.take(new.len() as u64 + 1).read_to_end(&mut old)?;
        let why = format!(
            "{} exists, and differs: remove it, or give another --name or --vmid",
            file.shown()
        );
        ensure!(old == new, refused(ErrorKind::Exists, why));
        Ok(())
    }

    /// Writes the configuration durably, unless an earlier run has.
    pub(super) fn write_config(&self) -> Result<()> {
        let config = self.place(&self.config, 0)?;
        let name = unique(".config-");
        if config.exists()? {
            return self.ensure_equal(&config);
        }
        let path = config.dir().join(&name);
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
            file.write_all(self.written.text.as_bytes())?;
            // Before it has its name, which a crash in between would give to a part of it.
            file.sync_all()?;
            config.sibling(&name).rename(&config)?;
            config.call(request::Sync).map(drop)
        };
        let written = write().inspect_err(|_| drop(fs::remove_file(&path)));
        written.with_context(|| format!("cannot write {}; repeat the command", config.shown()))
    }

    /// The command that makes the VM known.
    pub fn next_step(&self) -> String {
        let path = encode(resolve::real(&self.config).as_ref().unwrap_or(&self.config));
        let path = format!("'{}'", path.replace('\'', r"'\''"));
        match self.vmid {
            Some(_) => format!("mv -n {path} /etc/pve/qemu-server/"),
            None => format!("lunfs libvirt-xml <{path} | virsh define /dev/stdin"),
        }
    }
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;

    /// The new disks got the ID of another guest, which Proxmox VE deletes together with that.
    #[test]
    fn a_list_of_guests_that_cannot_be_read_is_not_empty() {
        let scratch = Scratch::dir("guests");
        let list = scratch.path().join("list");
        assert!(!has_guest(&list, 100).unwrap());
        fs::write(&list, r#"{"ids": {"100": {}}}"#).unwrap();
        assert!(has_guest(&list, 100).unwrap() && !has_guest(&list, 101).unwrap());
        assert!(has_guest(scratch.path(), 100).is_err());
    }
}
