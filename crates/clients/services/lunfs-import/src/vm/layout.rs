//! The files of an imported VM: their names, and the text of its configuration.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_client::disk::unique;
use lunfs_client::failure::require;
use lunfs_mover::plan::digest;
use lunfs_paths::resolve;
use lunfs_sys::text::encode;
use lunfs_vm::libvirt::{self, Domain};
use lunfs_vm::translate::{self, Connection, Placement, Written};
use lunfs_vm::{NewVm, proxmox};
use lunfs_vmware::{TEXT_MAX, Vm};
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
    /// Stands for the VM, or for its test, on each of its disks.
    pub(super) key: String,
    /// The VM for its manager.
    pub new: NewVm,
    /// Under libvirt, the file of its TPM, unless libvirt creates a directory for that.
    pub(super) tpm: Option<PathBuf>,
    /// The disks, in the order of the VM.
    pub disks: Vec<PathBuf>,
    /// The place of each NIC.
    pub connections: Vec<Connection>,
    /// The configuration.
    pub config: PathBuf,
    /// What that lacks.
    pub lost: Vec<String>,
}

/// What the names of a VM's files depend on, besides its own name.
struct Naming {
    vmid: Option<u32>,
    key: String,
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
    /// Chooses the names, and makes the configuration. Writes nothing.
    pub fn of(inspected: &Inspected<'_>, order: &Order<'_>, vmid: Option<u32>) -> Result<Layout> {
        let with = |vm: &Vm| {
            let shared = inspected.disks.iter().map(|disk| shared_name(inspected, disk)).collect();
            let key = ids::key(&ids::peer(inspected.inventory, &inspected.found, 0));
            Layout::new(vm, order, Naming { vmid, key, suffix: "", shared }, connections(vm, order))
        };
        let vm = &inspected.found.vm;
        let layout = with(vm)?;
        let twin = match inspected.inventory.twin(&inspected.found) {
            _ if vmid.is_some() => None,
            Some(twin) => Some(inspected.inventory.shown(twin)),
            None if order.name.is_some() => layout.other_domain_with_uuid(vm)?,
            None => None,
        };
        let Some(twin) = twin else { return Ok(layout) };
        let mut layout = with(&Vm { guest_uuid: None, ..vm.clone() })?;
        layout.lost.push(format!("the UUID, which libvirt admits once, and {twin} has too"));
        Ok(layout)
    }

    /// Names a domain of this machine that has the UUID of a VM, and is not this import of it.
    fn other_domain_with_uuid(&self, vm: &Vm) -> Result<Option<String>> {
        let Some(uuid) = &vm.guest_uuid else { return Ok(None) };
        let is_own = self.stored_config()?.is_some_and(|text| text.contains(uuid));
        let other = Domain::with_uuid(uuid)?.filter(|other| !is_own && other.name != self.new.name);
        Ok(other.map(|other| format!("the domain {}", other.name)))
    }

    /// Like [`Layout::of`], for a VM that exists beside that one, and has no network.
    pub fn of_test(
        inspected: &Inspected<'_>,
        order: &Order<'_>,
        vmid: Option<u32>,
    ) -> Result<Layout> {
        let vm = &inspected.found.vm;
        let key = ids::test_key(&ids::peer(inspected.inventory, &inspected.found, 0));
        let mut vm = Vm { guest_uuid: vmid.and(vm.guest_uuid.clone()), ..vm.clone() };
        vm.disks.iter_mut().for_each(|disk| disk.is_shared = false);
        let naming = Naming { vmid, key, suffix: "-test", shared: vec![None; vm.disks.len()] };
        Layout::new(&vm, order, naming, vec![Connection::Down; vm.nics.len()])
    }

    fn new(
        vm: &Vm,
        order: &Order<'_>,
        Naming { vmid, key, suffix, shared }: Naming,
        connections: Vec<Connection>,
    ) -> Result<Layout> {
        let Order { to, devices, qemu, .. } = order;
        let name =
            order.name.unwrap_or(&vm.name).replace(|c: char| c.is_control() || c == '/', "_");
        let name = name[..name.floor_char_boundary(NAME_MAX)].to_owned() + suffix;
        // Its name in VMware becomes its title, which must not show a test as the real VM.
        let vm = &Vm { name: vm.name.clone() + suffix, ..vm.clone() };
        let stem = file_name(&name);
        let mut placement =
            Placement { name, connections, devices: *devices, qemu: *qemu, ..Placement::default() };
        let mut new =
            NewVm { task: ids::task(&key), attachment: order.attachment, ..NewVm::default() };
        let mut tpm = None;
        let disks;
        let config;
        let written;
        if let Some((storage, id)) = order.storage.zip(vmid) {
            let names =
                (0..).zip(&shared).map(|(index, shared)| volume_name(id, index, shared.as_ref()));
            disks = Vec::from_iter(names.clone().map(|file| to.join("images").join(file)));
            config = to.join(format!("images/{id}/{id}.conf"));
            placement.disks = names.map(|file| format!("{storage}:{file}")).collect();
            written = translate::proxmox::config(vm, &placement)?;
            new.name = proxmox::name_of(id);
            new.new_drives = translate::proxmox::new_drives(vm, storage);
        } else {
            require!(to.to_str().is_some(), Invalid, "libvirt needs a path in UTF-8");
            let own = |end: &str| to.join(format!("{stem}/{stem}{end}"));
            disks = Vec::from_iter((0..).zip(&shared).map(
                |(index, shared): (usize, _)| match shared {
                    Some(name) => to.join(format!("{SHARED}/{name}.raw")),
                    None => own(&format!("-{index}.raw")),
                },
            ));
            config = own(".xml");
            placement.disks = disks.iter().map(encode).collect();
            placement.variables = Some(encode(own(".nvram")));
            placement.tpm = Some(encode(own(".tpm")));
            placement.is_tpm_in_file = vm.has_new_tpm && libvirt::state::can_create_tpm();
            tpm = placement.is_tpm_in_file.then(|| own(".tpm"));
            written = translate::libvirt::domain(vm, &placement)?;
            new.name = placement.name;
        }
        let Written { text, lost } = written;
        new.definition = text;
        let connections = placement.connections;
        Ok(Layout { to: to.clone(), vmid, key, new, tpm, disks, connections, config, lost })
    }

    /// Whether its configuration is on the volume.
    pub(super) fn is_configured(&self) -> Result<bool> {
        Ok(places::existing(&self.config)?.is_some())
    }

    /// The text of the configuration that is on the volume, if there is one.
    pub(super) fn stored_config(&self) -> Result<Option<String>> {
        let Some(file) = places::existing(&self.config)? else { return Ok(None) };
        let mut bytes = Vec::new();
        file.open(OFlags::RDONLY)?.take(TEXT_MAX as u64).read_to_end(&mut bytes)?;
        Ok(Some(String::from_utf8_lossy(&bytes).into()))
    }

    /// Why the configuration on the volume is not the one that this run would write.
    pub(super) fn difference(&self) -> Result<Option<String>> {
        let differs = self.stored_config()?.is_some_and(|text| text != self.new.definition);
        Ok(differs.then(|| format!("{} exists, and differs", encode(&self.config))))
    }

    /// Creates the file of its TPM, unless an earlier run has.
    pub(super) fn create_tpm(&self) -> Result<()> {
        let Some(path) = &self.tpm else { return Ok(()) };
        if places::existing(path)?.is_none() {
            libvirt::state::create_tpm(&places::place(&self.to, path, 0, None)?.entry())?;
        }
        Ok(())
    }

    /// Writes the configuration durably. Fails if a file has its name.
    pub(super) fn write_config(&self) -> Result<()> {
        let config = places::place(&self.to, &self.config, 0, None)?;
        let name = unique(".config-");
        let path = config.dir().join(&name);
        let write = || {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
            file.write_all(self.new.definition.as_bytes())?;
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
        match self.vmid {
            Some(id) => proxmox::register_commands(id, &path, &self.new.new_drives),
            None => vec![libvirt::define_with_exports_command(&path)],
        }
    }
}
