//! `lunfs import`: lists the VMs of VMware on LUNs, in directories and in OVAs, and imports them.

pub mod files;
pub mod report;
pub mod several;

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use lunfs_api::reply::JobKind;
use lunfs_cli::transfer::Rate;
use lunfs_cli::waiting::Waiting;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::size::Size;
use lunfs_image::given::Purpose;
use lunfs_image::survey::Found;
use lunfs_import::origins::Origins;
use lunfs_import::vm::inspect::{Adjustments, Chosen, Inspected, Omission};
use lunfs_import::vm::inventory::{Inventory, is_same};
use lunfs_import::vm::order::{Ids, Mode, Order};
use lunfs_import::vm::{VmImport, convert, register};
use lunfs_mover::job::Pace;
use lunfs_paths::resolve;
use lunfs_sys::text::encode;
use lunfs_vm::proxmox;
use lunfs_vm::translate::{Devices, MapParser, Mapping};

use self::report::{Imported, Listed, Listing};
use self::several::Batch;
use super::transfer;

/// The exit code after the frozen links of a running VM.
const UNFINISHED: u8 = 3;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Each LUN of a VMFS datastore, or a directory, OVA, OVF or VMX. It is only read
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<PathBuf>,
    /// A VM, by its name or its file; can be repeated. It may be omitted if there is only one
    #[arg(long, value_name = "NAME|FILE")]
    vm: Vec<String>,
    /// Import all VMs of the sources, one after the other. A failure stops no other
    #[arg(long, requires = "to", conflicts_with_all = ["vm", "name"])]
    all: bool,
    /// With --all: leave out this VM; can be repeated
    #[arg(long, value_name = "NAME|FILE", requires = "all")]
    except: Vec<String>,
    /// Add each VM to this machine's libvirt, or with --vmid to Proxmox VE, where its ID is
    /// reserved from the start. Without this, the commands for that are printed
    #[arg(long, requires = "to")]
    register: bool,
    /// With --register: how libvirt attaches the disks [default: vhost-user-blk for each disk that
    /// loses nothing by it]
    #[arg(long, value_enum, value_name = "KIND", requires = "register", conflicts_with = "vmid")]
    attachment: Option<lunfs_cli::vm::Attachment>,
    /// Import below this directory of a volume or pool. Without this, the VMs are listed
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
    /// Where the datastore /vmfs/volumes/NAME is mounted, if the VM refers to it; can be repeated
    #[arg(long, value_name = "NAME=DIR", value_parser = datastore)]
    datastore: Vec<(String, PathBuf)>,
    /// The new name of the VM [default: its name in VMware]
    #[arg(long, requires = "to", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Write a configuration of Proxmox VE with this ID, instead of a domain of libvirt. Several
    /// VMs get the free IDs from this one on
    #[arg(long, value_name = "ID", requires_all = ["to", "storage"])]
    #[arg(value_parser = clap::value_parser!(u32).range(100..1_000_000_000))]
    vmid: Option<u32>,
    /// With --vmid: the storage of Proxmox VE whose path is --to
    #[arg(long, value_name = "ID", requires = "vmid")]
    storage: Option<String>,
    /// The bridge and VLAN for the NICs in a network of VMware, or for all others; can be
    /// repeated. Other NICs stay down [default for one VM with one network: libvirt's network
    /// `default`, or vmbr0]
    #[arg(long, value_name = "[NETWORK=]BRIDGE[,tag=VLAN]", requires = "to")]
    bridge: Vec<String>,
    /// A file with a value of --bridge in each line
    #[arg(long, value_name = "FILE", requires = "to")]
    bridges_from: Option<PathBuf>,
    /// With --dry-run: create this file for --bridges-from, with a line for each network
    #[arg(long, value_name = "FILE", requires = "dry_run")]
    write_bridges: Option<PathBuf>,
    /// Leave out a disk such as scsi0:1, or a device or file that an obstacle names; can be
    /// repeated. Among several VMs, it needs the VM
    #[arg(long, value_name = "[VM=]DEVICE")]
    omit: Vec<String>,
    /// Give a VM that has a TPM an empty one. BitLocker then asks for its recovery key, unless it
    /// is suspended. Among several VMs, it needs =VM; can be repeated
    #[arg(long, value_name = "VM", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "")]
    new_tpm: Vec<String>,
    /// Its disk controllers and NICs
    #[arg(long, value_enum, value_name = "KIND", default_value = "common", requires = "to")]
    devices: Hardware,
    /// Snapshot the disks, have virt-v2v install the virtio drivers in the guest, and give it
    /// virtio devices. A failure rolls the disks back
    #[arg(long, requires = "to", conflicts_with_all = ["devices", "instant"])]
    convert: bool,
    /// Copy what can be copied, also of a running VM, and make NAME-test from clones of that, with
    /// its NICs down. The import without this option then copies only the rest
    #[arg(long, requires = "to", conflicts_with = "instant")]
    test: bool,
    /// With --test and --vmid: the ID of the test, or the first of several
    #[arg(long, value_name = "ID", requires_all = ["test", "vmid"])]
    #[arg(value_parser = clap::value_parser!(u32).range(100..1_000_000_000))]
    test_vmid: Option<u32>,
    /// Only show what each VM would become, its obstacles, and the space that all need
    #[arg(long, requires = "to", conflicts_with = "no_wait")]
    dry_run: bool,
    /// Keep the snapshots that its current state builds on
    #[arg(long, requires = "to")]
    snapshots: bool,
    /// Return at once with usable disks, whose data arrives as it is read, and in the background
    #[arg(long, requires = "to", conflicts_with_all = ["snapshots", "no_wait"])]
    instant: bool,
    /// The VM is off, although a crash or a copy has left its lock or swap files. With
    /// --instant from a LUN: no ESXi changes the VM there until its disks are complete. Among
    /// several VMs, it needs =VM; can be repeated
    #[arg(long, value_name = "VM", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "")]
    source_is_frozen: Vec<String>,
    /// Do not compare an OVA or OVF with its manifest
    #[arg(long, requires = "to")]
    no_verify: bool,
    /// Begin although the data may not fit
    #[arg(long, requires = "to")]
    force: bool,
    /// List the files of the sources instead of their VMs
    #[arg(long, conflicts_with_all = ["vm", "to", "extract", "sha256"])]
    files: bool,
    /// Copy this file of the sources to --output, as it is
    #[arg(long, value_name = "PATH", requires = "output", conflicts_with_all = ["vm", "to"])]
    extract: Option<PathBuf>,
    /// With --extract: a new file, on any file system
    #[arg(long, value_name = "FILE", requires = "extract")]
    #[arg(conflicts_with_all = ["vm", "to", "files"])]
    output: Option<PathBuf>,
    /// Print the checksum of this file of the sources, to compare with `sha256sum` on ESXi
    #[arg(long, value_name = "PATH", conflicts_with_all = ["vm", "to", "extract", "output"])]
    sha256: Option<PathBuf>,
    #[command(flatten)]
    rate: Rate,
    #[command(flatten)]
    waiting: Waiting,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The value of `--devices`.
#[derive(Clone, Copy, ValueEnum)]
enum Hardware {
    /// SATA or IDE, and NICs of Intel, for which guests have drivers
    Common,
    /// Those that it had in VMware, as far as QEMU can boot with them
    Vmware,
    /// The fastest, for a guest that has their drivers
    Virtio,
}

fn datastore(text: &str) -> Result<(String, PathBuf)> {
    let (name, dir) = text.split_once('=').context("expected NAME=DIR")?;
    Ok((name.into(), dir.into()))
}

/// Lists or imports.
pub fn run(options: &Options) -> Result<ExitCode> {
    require!(options.to.is_some() || !options.waiting.no_wait, Invalid, "--no-wait needs --to");
    if let Some(code) = options.waiting.detach(JobKind::Import, options.json)? {
        return Ok(code);
    }
    let plain = options.sources.iter().map(|path| (path.clone(), None));
    let all = plain.chain(options.datastore.iter().cloned().map(|(name, path)| (path, Some(name))));
    let origins = &Origins::open(all.collect(), Purpose::First)?;
    let open = |name| origins.sources.open_named(&encode(name));
    let pace = &Pace::new(options.rate.limit);
    match options {
        Options { files: true, json, .. } => files::list(&origins.sources, *json)?,
        Options { sha256: Some(name), json, .. } => files::sha256(&*open(name)?, pace, *json)?,
        Options { extract: Some(name), output: Some(to), json, .. } => {
            files::extract(&*open(name)?, to, pace, *json)?;
        }
        _ => {
            let result = run_on_vms(options, origins);
            // Other machines learn of the VMs now. After a failure they do from the timer.
            if options.register {
                drop(lunfs_operations::upkeep::exchange());
            }
            return result;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn run_on_vms(options: &Options, origins: &Origins) -> Result<ExitCode> {
    let inventory = &Inventory::of(origins)?;
    let chosen = options.choose(inventory);
    if chosen.is_err() || options.to.is_none() {
        inventory.skipped.iter().for_each(|why| errln!("skipped: {why}"));
    }
    let chosen = chosen?;
    let adjustments = options.adjustments(inventory, chosen.len())?;
    let Some(to) = &options.to else {
        out::is_only_result();
        let vms =
            chosen.iter().map(|found| Listed::of(&Inspected::of(inventory, found, &adjustments)));
        match options.json {
            true => out::json(Listing { vms: vms.collect(), skipped: inventory.skipped.clone() }),
            false => vms.for_each(|vm| vm.print()),
        }
        return Ok(ExitCode::SUCCESS);
    };
    let map = options.map(inventory)?;
    let order = &options.order(resolve::name(to), map, adjustments)?;
    register::ensure_storage(order).context("nothing was imported")?;
    let first = Ids { own: options.vmid, test: options.test_vmid };
    if !order.is_batch && !options.dry_run {
        let inspected = Inspected::of(inventory, chosen[0], &order.adjustments);
        return import(&VmImport::of(inspected, order, first)?, options);
    }
    let skipped = if options.all { inventory.skipped.clone() } else { Vec::new() };
    Batch::new(inventory, order, first, options.dry_run).run(&chosen, skipped, options.json)
}

impl Options {
    fn is_batch(&self) -> bool {
        self.all || self.vm.len() > 1
    }

    fn choose<'a>(&self, inventory: &'a Inventory<'_>) -> Result<Vec<&'a Found>> {
        let find = |wanted| match self.to.is_some() && !self.all {
            true => inventory.one(wanted).map(|found| vec![found]),
            false => inventory.matching(wanted),
        };
        let mut chosen = if self.vm.is_empty() { find(None)? } else { Vec::new() };
        for wanted in &self.vm {
            let mut found = find(Some(wanted))?;
            found.retain(|new| !chosen.iter().any(|earlier| is_same(earlier, new)));
            chosen.extend(found);
        }
        for unwanted in &self.except {
            let found = inventory.matching(Some(unwanted))?;
            chosen.retain(|vm| !found.iter().any(|other| is_same(vm, other)));
        }
        Ok(chosen)
    }

    fn adjustments<'a>(
        &'a self,
        inventory: &'a Inventory<'_>,
        vms: usize,
    ) -> Result<Adjustments<'a>> {
        let is_single = vms == 1 && !self.all;
        let omission = |text: &'a String| {
            let (vm, device) = text.rsplit_once('=').unzip();
            let device = device.unwrap_or(text);
            require!(
                vm.is_some() || is_single,
                Invalid,
                "there are several VMs, so name one: --omit 'VM={device}'"
            );
            Ok(Omission { of: vm.map(|vm| inventory.one(Some(vm))).transpose()?, device })
        };
        let chosen = |option: &str, names: &[String]| {
            require!(
                is_single || !names.contains(&String::new()),
                Invalid,
                "there are several VMs, so name each one: {option}=VM"
            );
            let vm =
                |name: &String| (!name.is_empty()).then(|| inventory.one(Some(name))).transpose();
            names.iter().map(vm).collect::<Result<_>>().map(Chosen)
        };
        Ok(Adjustments {
            frozen: chosen("--source-is-frozen", &self.source_is_frozen)?,
            omitted: self.omit.iter().map(omission).collect::<Result<_>>()?,
            with_new_tpm: chosen("--new-tpm", &self.new_tpm)?,
            with_snapshots: self.snapshots,
        })
    }

    /// Reads the map of networks, and writes it if that is asked for.
    fn map(&self, inventory: &Inventory<'_>) -> Result<Vec<Mapping>> {
        let cards = inventory.vms.iter().flat_map(|found| &found.vm.nics);
        let parser = MapParser { known: &cards.map(|nic| &*nic.network).collect() };
        let mut map = Vec::new();
        if let Some(path) = &self.bridges_from {
            let read = || parser.file(&fs::read_to_string(path)?);
            map = read().with_context(|| format!("cannot use {}", encode(path)))?;
        }
        for text in &self.bridge {
            map.push(parser.line(text).with_context(|| format!("cannot use {text:?}"))?);
        }
        // One map serves all datastores, so this is no error.
        let mut unknown = Vec::from_iter(map.iter().flat_map(|mapping| &mapping.network));
        unknown.retain(|network| !parser.known.contains(network.as_str()));
        if !unknown.is_empty() {
            errln!("no VM of the sources has a NIC in {unknown:?}; they have {:?}", parser.known);
        }
        if let Some(path) = &self.write_bridges {
            let text = parser.template(&map);
            let written =
                fs::File::create_new(path).and_then(|mut new| new.write_all(text.as_bytes()));
            written.with_context(|| format!("cannot create {}", encode(path)))?;
        }
        Ok(map)
    }

    fn order<'a>(
        &'a self,
        to: PathBuf,
        map: Vec<Mapping>,
        adjustments: Adjustments<'a>,
    ) -> Result<Order<'a>> {
        require!(!self.is_batch() || self.name.is_none(), Invalid, "--name is for one VM");
        let is_distinct = self.test_vmid.is_some() && self.test_vmid != self.vmid;
        require!(
            !self.test || self.vmid.is_none() || is_distinct,
            Invalid,
            "give --test-vmid another ID"
        );
        let devices = match self.devices {
            _ if self.convert => convert::program().map(|_| Devices::Converted)?,
            Hardware::Common => Devices::Common,
            Hardware::Vmware => Devices::Vmware,
            Hardware::Virtio => Devices::Virtio,
        };
        let mode = match (self.instant, self.test) {
            (true, _) => Mode::Instant,
            (_, true) => Mode::Test,
            _ => Mode::Copy,
        };
        let mut options = transfer::options(self.rate, "the same command resumes the import")?;
        options.is_forced = self.force;
        Ok(Order {
            to: to.canonicalize().or_else(|_| std::path::absolute(&to))?,
            name: self.name.as_deref(),
            storage: self.storage.as_deref(),
            qemu: self.vmid.and_then(|_| proxmox::installed_qemu()),
            map,
            // Otherwise another guest could get the ID, and delete these disks with its own.
            registers: self.register || self.vmid.is_some() && lunfs_vm::proxmox::is_node(),
            attachment: self.attachment.map(Into::into),
            is_batch: self.is_batch(),
            devices,
            mode,
            adjustments,
            verifies: !self.no_verify,
            options,
        })
    }
}

fn import(import: &VmImport<'_>, options: &Options) -> Result<ExitCode> {
    let result = Imported::by_running(import)?;
    let code = if result.config.is_some() { ExitCode::SUCCESS } else { UNFINISHED.into() };
    let (name, seconds) = (&result.name, result.duration_ms as f64 / 1000.0);
    let took = format!("{} in {seconds:.1} s", Size(result.transferred));
    let state = match &import.vm.sign_of_life {
        _ if options.json => {
            out::json(result);
            return Ok(code);
        }
        _ if options.test => format!(
            "has a test without a network ({took}); remove that VM and its disks when you are done"
        ),
        Some(sign) => {
            outln!(
                "the frozen links of {name:?} are copied ({took}). It still runs, as {sign} shows: \
                 keep its snapshots, shut it down, and repeat this command"
            );
            return Ok(code);
        }
        None if options.instant => {
            "can start; keep its source until `lunfs disk fill` returns for each disk".into()
        }
        None if result.registered => {
            format!("is imported, and registered as {} ({took})", import.result().new.name)
        }
        None => format!("is imported ({took})"),
    };
    result.print(&format!("{name} {state}"), true);
    Ok(code)
}
