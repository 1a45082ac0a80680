//! The files of an imported VM: their names, and the text of its configuration.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::{Disk, unique};
use lunfs_client::failure::refused;
use lunfs_mover::plan::digest;
use lunfs_paths::resolve;
use lunfs_sys::text::encode;
use lunfs_vm::proxmox::cluster::GUESTS;
use lunfs_vm::{Connection, Placement, Vm, Written, libvirt, proxmox};
use rustix::fs::OFlags;

use super::inspect::{self, Inspected, whole_identity};
use super::order::Order;
use super::{ids, places};

/// The most bytes of a VM's name.
const NAME_MAX: usize = 120;
/// The directory of the disks from which linked clones are made.
const BASES: &str = "vmware-bases";
/// The directory of the disks that several VMs write.
const SHARED: &str = "vmware-shared";

/// The new files. Those in a pool have its paths.
pub struct Layout {
    to: PathBuf,
    /// Its ID in Proxmox VE.
    pub vmid: Option<u32>,
    /// The options of `qm set` that complete it.
    state_options: Vec<String>,
    /// The disks, in the order of the VM.
    pub disks: Vec<PathBuf>,
    /// The place of each network card.
    pub connections: Vec<Connection>,
    /// The configuration.
    pub config: PathBuf,
    /// Its text.
    pub written: Written,
}

/// What the names of a VM's files depend on, besides its own name.
struct Naming {
    vmid: Option<u32>,
    suffix: &'static str,
    /// For each disk, its name if it is shared.
    shared: Vec<Option<String>>,
}

/// A name of a file that no shell, option parser or pool gives a meaning.
fn file_name(name: &str) -> String {
    let plain = name.replace(|c: char| !c.is_alphanumeric() && !"-._".contains(c), "_");
    if plain.is_empty() || plain.starts_with(['.', '-']) { format!("vm{plain}") } else { plain }
}

/// Proxmox VE deletes the disks that bear the ID of a VM with that VM, so a shared one has another.
fn volume_name(vmid: u32, index: usize, shared: Option<&String>) -> String {
    match shared {
        Some(name) => {
            format!("{0}/vm-{0}-{1}.raw", ids::ID_MAX, name.replace(|c: char| !c.is_ascii(), "_"))
        }
        None => format!("{vmid}/vm-{vmid}-disk-{index}.raw"),
    }
}

fn stem_of(path: &str) -> String {
    let stem = Path::new(path).file_stem().unwrap_or_default().to_string_lossy();
    file_name(&stem[..stem.floor_char_boundary(NAME_MAX)])
}

/// The name of a shared disk, which is the same for each of its VMs.
fn shared_name(inspected: &Inspected<'_>, disk: &inspect::Disk) -> Option<String> {
    let path = inspected.sources().shown(disk.opened.top.first().filter(|_| disk.is_shared)?);
    let place = Vec::from_iter(path.rsplit('/').take(2));
    Some(format!(
        "{}-{:.12}",
        stem_of(&path),
        digest(&format!("{place:?} {:?}", disk.opened.chain.uuid()))
    ))
}

/// Without a map, a single VM with a single network gets the manager's default.
fn connections(vm: &Vm, order: &Order<'_>) -> Vec<Connection> {
    let has_one_network = vm.nics.iter().all(|nic| nic.network == vm.nics[0].network);
    if order.map.is_empty() && !order.is_batch && has_one_network {
        return vec![Connection::Default; vm.nics.len()];
    }
    vm.nics.iter().map(|nic| Connection::of(&nic.network, &order.map)).collect()
}

/// The path of a base, which its contents determine.
pub(super) fn base_path(to: &Path, base: &inspect::Disk) -> PathBuf {
    let link = base.opened.links.last().map_or("", |link| &link.path);
    let stem = stem_of(link);
    to.join(BASES).join(format!("{stem}-{:.12}.raw", whole_identity(&base.opened)))
}

impl Layout {
    /// Chooses the names, and makes the configuration. Touches no file.
    pub fn of(inspected: &Inspected<'_>, order: &Order<'_>, vmid: Option<u32>) -> Result<Layout> {
        let (mut vm, mut lost) = (inspected.found.vm.clone(), None);
        if let Some(twin) = inspected.inventory.twin(&inspected.found).filter(|_| vmid.is_none()) {
            let file = inspected.inventory.shown(twin);
            vm.guest_uuid = None;
            lost = Some(format!("the UUID, which libvirt admits once, and {file} has too"));
        }
        let shared =
            Vec::from_iter(inspected.disks.iter().map(|disk| shared_name(inspected, disk)));
        let naming = Naming { vmid, suffix: "", shared };
        let mut layout = Layout::new(&vm, order, naming, connections(&vm, order))?;
        layout.written.lost.extend(lost);
        Ok(layout)
    }

    /// Like [`Layout::of`], for a VM that exists beside that one, and has no network.
    pub fn of_test(vm: &Vm, order: &Order<'_>, vmid: Option<u32>) -> Result<Layout> {
        let mut vm = Vm { guest_uuid: vmid.and(vm.guest_uuid.clone()), ..vm.clone() };
        vm.disks.iter_mut().for_each(|disk| disk.is_shared = false);
        let naming = Naming { vmid, suffix: "-test", shared: vec![None; vm.disks.len()] };
        Layout::new(&vm, order, naming, vec![Connection::Down; vm.nics.len()])
    }

    fn new(
        vm: &Vm,
        order: &Order<'_>,
        Naming { vmid, suffix, shared }: Naming,
        connections: Vec<Connection>,
    ) -> Result<Layout> {
        let Order { to, devices, qemu, .. } = order;
        let name =
            order.name.unwrap_or(&vm.name).replace(|c: char| c.is_control() || c == '/', "_");
        let name = name[..name.floor_char_boundary(NAME_MAX)].to_owned() + suffix;
        let (stem, indices) = (file_name(&name), 0..vm.disks.len());
        let placement =
            Placement { name, disks: Vec::new(), connections, devices: *devices, qemu: *qemu };
        let placed = |disks| Placement { disks, ..placement.clone() };
        let (disks, config, written);
        if let Some((storage, id)) = order.storage.zip(vmid) {
            let names = indices.map(|index| volume_name(id, index, shared[index].as_ref()));
            disks = Vec::from_iter(names.clone().map(|file| to.join("images").join(file)));
            config = to.join(format!("images/{id}/{id}.conf"));
            let volumes = names.map(|file| format!("{storage}:{file}")).collect();
            written = proxmox::config(vm, &placed(volumes))?;
        } else {
            ensure!(to.to_str().is_some(), "libvirt needs a path in UTF-8");
            disks = Vec::from_iter(indices.map(|index| match &shared[index] {
                Some(name) => to.join(format!("{SHARED}/{name}.raw")),
                None => to.join(format!("{stem}/{stem}-{index}.raw")),
            }));
            config = to.join(format!("{stem}/{stem}.xml"));
            written = libvirt::domain(vm, &placed(disks.iter().map(encode).collect()))?;
        }
        let state_options = order.storage.map(|storage| proxmox::state_options(vm, storage));
        let (state_options, connections) =
            (state_options.unwrap_or_default(), placement.connections);
        Ok(Layout { to: to.clone(), vmid, state_options, disks, connections, config, written })
    }

    /// Whether Proxmox VE has a VM with its ID and its first disk.
    pub(super) fn is_registered(&self, storage: Option<&str>) -> Result<bool> {
        let Some((storage, id)) = storage.zip(self.vmid) else { return Ok(false) };
        ids::has_volume(id, &format!("{storage}:{}", volume_name(id, 0, None)))
    }

    /// Fails if the configuration would replace another, or the ID is another guest's.
    pub(super) fn ensure_free(&self) -> Result<()> {
        if let Some(id) = self.vmid {
            let is_free = !ids::guests(Path::new(GUESTS))?.contains_key(&id);
            let why = format!("Proxmox VE has a guest {id} already: give another --vmid");
            ensure!(is_free, refused(ErrorKind::Exists, why));
        }
        places::existing(&self.config)?.map_or(Ok(()), |config| self.ensure_equal(&config))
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
        let config = places::place(&self.to, &self.config, 0, None)?;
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

    /// The commands that make the VM known, and complete.
    pub fn next_steps(&self) -> Vec<String> {
        let path = encode(resolve::real(&self.config).as_ref().unwrap_or(&self.config));
        let path = format!("'{}'", path.replace('\'', r"'\''"));
        let Some(id) = self.vmid else {
            return vec![format!("lunfs libvirt-xml <{path} | virsh define /dev/stdin")];
        };
        // `mv -n` succeeds even if it leaves the configuration of another guest.
        let set = format!("[ ! -e {path} ] && qm set {id} {}", self.state_options.join(" "));
        let set = (!self.state_options.is_empty()).then_some(set);
        [format!("mv -n {path} /etc/pve/qemu-server/")].into_iter().chain(set).collect()
    }
}
