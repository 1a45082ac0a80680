//! `lunfs import`: lists the VMs of VMware on LUNs, in directories and in OVAs, and imports one.

pub mod files;
pub mod report;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use lunfs_api::reply::JobKind;
use lunfs_cli::transfer::Rate;
use lunfs_cli::waiting::Waiting;
use lunfs_image::given::Purpose;
use lunfs_image::survey::{Found, Survey};
use lunfs_import::origins::Origins;
use lunfs_import::vm::VmImport;
use lunfs_import::vm::choice::choose;
use lunfs_import::vm::inspect::Inspected;
use lunfs_import::vm::layout::{Choices, Layout};
use lunfs_mover::job::Pace;
use lunfs_pool::resolve;
use lunfs_sys::text::encode;
use lunfs_terminal::out::{self, errln, outln};
use lunfs_terminal::size::Size;
use lunfs_terminal::time::ms;
use lunfs_vm::Devices;

use self::report::{Imported, Listed, Listing};
use super::transfer;

/// The exit code after the frozen links of a running VM.
const UNFINISHED: u8 = 3;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Each LUN of a VMFS datastore, or a directory, OVA, OVF or VMX. It is only read
    #[arg(required = true, value_name = "SOURCE")]
    sources: Vec<PathBuf>,
    /// The VM, by its name or its file. It may be omitted if there is only one
    #[arg(long, value_name = "NAME|FILE")]
    vm: Option<String>,
    /// Import it below this directory of a volume or pool. Without this, the VMs are listed
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
    /// Where the datastore /vmfs/volumes/NAME is mounted, if the VM refers to it; can be repeated
    #[arg(long, value_name = "NAME=DIR", value_parser = datastore)]
    datastore: Vec<(String, PathBuf)>,
    /// The new name of the VM [default: its name in VMware]
    #[arg(long, requires = "to", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Write a configuration of Proxmox VE with this ID, instead of a domain of libvirt
    #[arg(long, value_name = "ID", requires_all = ["to", "storage"])]
    #[arg(value_parser = clap::value_parser!(u32).range(100..1_000_000_000))]
    vmid: Option<u32>,
    /// With --vmid: the storage of Proxmox VE whose path is --to
    #[arg(long, value_name = "ID", requires = "vmid")]
    storage: Option<String>,
    /// The bridge for the cards in a network of VMware, or for all others; can be repeated
    /// [default: libvirt's network `default`, or vmbr0]
    #[arg(long, value_name = "[NETWORK=]BRIDGE", requires = "to")]
    bridge: Vec<String>,
    /// Its disk controllers and network cards
    #[arg(long, value_enum, value_name = "KIND", default_value = "common", requires = "to")]
    devices: Hardware,
    /// Keep the snapshots that its current state builds on
    #[arg(long, requires = "to")]
    snapshots: bool,
    /// Return at once with usable disks, whose data arrives as it is read, and in the background
    #[arg(long, requires = "to", conflicts_with_all = ["snapshots", "no_wait"])]
    instant: bool,
    /// The VM is off, although a crash or a copy has left its lock or swap files. With
    /// --instant from a LUN: no ESXi changes the VM there until its disks are complete
    #[arg(long)]
    source_is_frozen: bool,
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
    /// SATA or IDE, and cards of Intel, for which guests have drivers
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
    ensure!(options.to.is_some() || !options.waiting.no_wait, "--no-wait needs --to");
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
        _ => return run_on_vms(options, origins),
    }
    Ok(ExitCode::SUCCESS)
}

fn run_on_vms(options: &Options, origins: &Origins) -> Result<ExitCode> {
    let Survey { vms, skipped } = Survey::of(&origins.sources)?;
    let chosen = choose(origins, &vms, options.vm.as_deref());
    if chosen.is_err() || options.to.is_none() {
        skipped.iter().for_each(|why| errln!("skipped: {why}"));
    }
    let inspect = |found| Inspected::of(origins, found, options.source_is_frozen);
    match (&options.to, &chosen?[..]) {
        (Some(to), [found]) => import(options, &inspect(found), &resolve::name(to)),
        (Some(_), several) => {
            let shown = |found: &&Found| {
                format!("{:?} ({})", found.vm.name, origins.sources.shown(&found.at))
            };
            let some = Vec::from_iter(several.iter().take(5).map(shown)).join(", ");
            bail!("{} VMs match, such as {some}: give one name or file to --vm", several.len())
        }
        (None, all) => {
            out::is_only_result();
            let vms = all.iter().map(|found| Listed::of(&inspect(found)));
            match options.json {
                true => out::json(Listing { vms: vms.collect(), skipped }),
                false => vms.for_each(|vm| vm.print()),
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

impl Options {
    fn choices(&self, to: &Path) -> Result<Choices<'_>> {
        let devices = match self.devices {
            Hardware::Common => Devices::Common,
            Hardware::Vmware => Devices::Vmware,
            Hardware::Virtio => Devices::Virtio,
        };
        let proxmox = self.storage.as_deref().zip(self.vmid);
        let to = to.canonicalize().or_else(|_| std::path::absolute(to))?;
        Ok(Choices { to, name: self.name.as_deref(), proxmox, bridges: &self.bridge, devices })
    }
}

fn import(options: &Options, vm: &Inspected<'_>, to: &Path) -> Result<ExitCode> {
    let began = Instant::now();
    let name = &vm.found.vm.name;
    ensure!(
        vm.obstacles.is_empty(),
        "nothing of {name:?} was imported: {}",
        vm.obstacles.join("; ")
    );
    let layout = &Layout::of(&vm.found.vm, options.choices(to)?).context("nothing was imported")?;
    let mut mover = transfer::options(options.rate, "the same command resumes the import")?;
    mover.is_forced = options.force;
    let Options { instant: is_instant, snapshots: with_snapshots, .. } = *options;
    let verifies = !options.no_verify;
    let outcome =
        VmImport { vm, layout, is_instant, with_snapshots, verifies, options: mover }.run()?;
    outcome.warnings.iter().for_each(|warning| errln!("{warning}"));
    let mut lost = [&vm.lost[..], &layout.written.lost].concat();
    let left = vm.snapshots().into_iter().filter(|_| !with_snapshots);
    lost.extend(left.map(|snapshot| format!("the snapshot {snapshot:?} (see --snapshots)")));
    let result = Imported {
        name: name.clone(),
        config: vm.sign_of_life.is_none().then(|| encode(&layout.config)),
        disks: layout.disks.iter().map(encode).collect(),
        lost,
        transferred: outcome.bytes,
        duration_ms: ms(began.elapsed()),
    };
    let took = format!("{} in {:.1} s", Size(outcome.bytes), began.elapsed().as_secs_f64());
    match &vm.sign_of_life {
        _ if options.json => out::json(result),
        Some(sign) => outln!(
            "the frozen links of {name:?} are copied ({took}). It still runs, as {sign} shows: \
             keep its snapshots, shut it down, and repeat this command"
        ),
        None if is_instant => result.print(
            "can start; keep its source until `lunfs disk fill` returns for each disk",
            layout,
        ),
        None => result.print(&format!("is imported ({took})"), layout),
    }
    Ok(if vm.sign_of_life.is_some() { UNFINISHED.into() } else { ExitCode::SUCCESS })
}
