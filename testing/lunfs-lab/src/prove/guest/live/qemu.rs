//! One end of a migration: a QEMU, its monitor, and the file that backs its guest's memory.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::MemfdFlags;
use serde_json::{Value, json};
use xtask::tools;

use super::super::vm::Vm;
use crate::prove::wait_until;
use crate::prove::world::Host;
use crate::vm::qmp::Qmp;
use crate::vm::{Boot, NO_TRACING};

const MEMORY_MB: u64 = 384;
const PAGE: usize = 4096;
/// In bytes a second: one at which a migration does not end, and one that is no limit.
const BANDWIDTH_LOW: u64 = 1 << 20;
const BANDWIDTH_HIGH: u64 = 1 << 40;
/// So low that QEMU copies the memory while the guest runs.
const DOWNTIME_MS: u64 = 20;

/// How a guest reaches its disks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Attachment {
    /// The file, open for writing from the start, as with `-blockdev`.
    File,
    /// The file, open for writing only while the guest may run: the default of `-drive`.
    FileAutoReadOnly,
    /// A file export, opened in the same way.
    FileExport,
    /// A file export without image locks, whose VM is announced: that of Proxmox VE.
    Announced,
    /// An export over vhost-user-blk.
    Vhost,
    /// An export over NBD.
    Nbd,
}

impl Attachment {
    /// Those that need no VM manager.
    pub const ALL: [Attachment; 5] = [
        Attachment::File,
        Attachment::FileAutoReadOnly,
        Attachment::FileExport,
        Attachment::Vhost,
        Attachment::Nbd,
    ];

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Attachment::File => "file",
            Attachment::FileAutoReadOnly => "file-auto-read-only",
            Attachment::FileExport => "file-export",
            Attachment::Announced => "file-export-announced",
            Attachment::Vhost => "vhost-user-blk",
            Attachment::Nbd => "nbd",
        }
    }

    /// Whether it needs an export.
    pub fn is_export(self) -> bool {
        !matches!(self, Attachment::File | Attachment::FileAutoReadOnly)
    }

    /// The subcommand of `lunfs export`, and its option for the path that QEMU opens.
    pub fn export_words(self) -> [&'static str; 2] {
        match self {
            Attachment::FileExport | Attachment::Announced => ["file", "--at"],
            _ => [self.name(), "--socket"],
        }
    }

    /// QEMU's options for disk `index`, which is the file or socket at `path`.
    pub fn arguments(self, index: usize, path: &Path) -> [String; 4] {
        let (id, path) = (format!("disk{index}"), path.display());
        let source = match self {
            Attachment::File => format!("file={path},auto-read-only=off"),
            Attachment::FileAutoReadOnly | Attachment::FileExport => format!("file={path}"),
            Attachment::Announced => format!("file={path},auto-read-only=off,file.locking=off"),
            Attachment::Nbd => format!("file=nbd:unix:{path}"),
            Attachment::Vhost => {
                let socket = format!("socket,id={id},path={path},reconnect-ms=200");
                let device = format!("vhost-user-blk-pci,chardev={id}");
                return ["-chardev".into(), socket, "-device".into(), device];
            }
        };
        let drive = format!("if=none,id={id},format=raw,cache=none,{source}");
        ["-drive".into(), drive, "-device".into(), format!("virtio-blk-pci,drive={id}")]
    }
}

/// What both ends of a migration share.
#[derive(Clone)]
pub struct Guest {
    /// How it reaches its disks.
    pub attachment: Attachment,
    /// The paths of its disks, relative to a mount point unless they are outside the volume.
    pub disks: Vec<PathBuf>,
    /// The arguments of its init.
    pub init: String,
    /// Without one, the lab is its init.
    pub system: Option<Installed>,
}

/// A system on a guest's first disk.
#[derive(Clone)]
pub struct Installed {
    /// The names of its kernel and initramfs, but for the extension.
    pub image: PathBuf,
    /// A file that QEMU keeps equal to that disk, and compares every read with.
    pub model: Option<PathBuf>,
}

impl Guest {
    /// A guest whose disks are named after `attachment`.
    pub fn new(attachment: Attachment, disks: usize, init: String) -> Guest {
        let disks = (0..disks).map(|index| format!("{}-{index}", attachment.name()).into());
        Guest { attachment, disks: disks.collect(), init, system: None }
    }

    /// QEMU's command, without disks and memory backend.
    pub fn command(&self, boot: &Boot) -> Command {
        let (memory, init) = (format!("{MEMORY_MB}M"), &self.init);
        let mut qemu = match &self.system {
            Some(Installed { image, .. }) => {
                let [kernel, initramfs] =
                    ["kernel", "initramfs"].map(|it| image.with_extension(it));
                let options = format!("{NO_TRACING} root=/dev/vda rw {init}");
                Boot { kernel, initramfs }.qemu_with(tools::qemu_system_10(), &memory, &options, "")
            }
            None => {
                let init = format!("prove-guest --layout raw {init}");
                boot.qemu_with(tools::qemu_system_10(), &memory, NO_TRACING, &init)
            }
        };
        // With two processors a disk has two rings, which stop one at a time.
        qemu.args(["-cpu", "max", "-smp", "2", "-serial", "stdio"]);
        qemu
    }
}

/// A running QEMU.
pub struct Qemu {
    /// Its process and console.
    pub vm: Vm,
    /// Its guest.
    pub guest: Guest,
    /// The index of its host.
    pub host: usize,
    /// Its monitor.
    pub qmp: Qmp,
    log: PathBuf,
    memory: File,
}

impl Qemu {
    /// Runs a [`Guest::command`] in the process group of a host, which is given with its index.
    pub fn spawn(
        mut command: Command,
        guest: &Guest,
        index: usize,
        host: Option<&Host>,
        log: PathBuf,
    ) -> Result<Qemu> {
        let memory = File::from(rustix::fs::memfd_create("guest", MemfdFlags::CLOEXEC)?);
        let path = format!("/proc/{}/fd/{}", std::process::id(), memory.as_raw_fd());
        let backend =
            format!("memory-backend-file,id=ram,size={MEMORY_MB}M,share=on,mem-path={path}");
        command.args(["-object", &backend, "-machine", "memory-backend=ram"]);
        let monitor = log.with_extension("qmp");
        command.args(Qmp::arguments(&monitor));
        let mut vm = Vm::spawn(command, &log, host)?;
        let mut qmp = None;
        wait_until("QEMU's monitor", || {
            let errors = std::fs::read_to_string(log.with_extension("stderr"))?;
            ensure!(vm.is_running()?, "QEMU did not start: {errors}");
            qmp = Qmp::connect(&monitor).ok();
            Ok(qmp.is_some())
        })?;
        let qmp = qmp.context("it is connected")?;
        Ok(Qemu { vm, guest: guest.clone(), host: index, qmp, log, memory })
    }

    /// Executes a command without arguments.
    pub fn execute(&mut self, command: &str) -> Result<Value> {
        self.qmp.execute(command, json!({}))
    }

    /// What QEMU has printed on stderr.
    pub fn errors(&self) -> Result<String> {
        Ok(std::fs::read_to_string(self.log.with_extension("stderr"))?)
    }

    /// Lets the guest run.
    pub fn resume(&mut self) -> Result<()> {
        self.execute("cont").map(drop)
    }

    /// Makes a QEMU with `-incoming defer` wait for its guest.
    pub fn listen(&mut self) -> Result<()> {
        self.qmp.execute("migrate-incoming", json!({ "uri": self.uri() })).map(drop)
    }

    /// Starts a migration that does not end before [`Qemu::lift_bandwidth_limit`].
    pub fn begin_migration(&mut self, destination: &Qemu) -> Result<()> {
        let parameters = json!({ "max-bandwidth": BANDWIDTH_LOW, "downtime-limit": DOWNTIME_MS });
        self.qmp.execute("migrate-set-parameters", parameters)?;
        self.qmp.execute("migrate", json!({ "uri": destination.uri() }))?;
        self.wait_for_migration("active")
    }

    /// Lets the migration end.
    pub fn lift_bandwidth_limit(&mut self) -> Result<()> {
        let parameters = json!({ "max-bandwidth": BANDWIDTH_HIGH });
        self.qmp.execute("migrate-set-parameters", parameters).map(drop)
    }

    /// Completes the migration, and compares the memory of both ends, which are then paused.
    pub fn complete_migration(&mut self, destination: &mut Qemu) -> Result<()> {
        self.lift_bandwidth_limit()?;
        self.wait_for_migration("completed")?;
        destination.wait_for_migration("completed")?;
        ensure_equal(&self.memory, &destination.memory)
    }

    /// Waits until the migration has the status `wanted`.
    pub fn wait_for_migration(&mut self, wanted: &str) -> Result<()> {
        let reached = wait_until(&format!("a migration that is {wanted}"), || {
            let migration = self.execute("query-migrate")?;
            ensure!(migration["status"] != "failed", "the migration failed: {migration}");
            Ok(migration["status"] == wanted)
        });
        // A guest that fails powers off, which also fails the migration: its error comes first.
        self.vm.progress()?;
        reached.map(drop)
    }

    fn uri(&self) -> String {
        format!("unix:{}", self.log.with_extension("in").display())
    }
}

fn ensure_equal(source: &File, destination: &File) -> Result<()> {
    let mut chunks = [vec![0; 1 << 20], vec![0; 1 << 20]];
    for mb in 0..MEMORY_MB {
        source.read_exact_at(&mut chunks[0], mb << 20)?;
        destination.read_exact_at(&mut chunks[1], mb << 20)?;
        let mut pages = chunks[0].chunks(PAGE).zip(chunks[1].chunks(PAGE));
        if let Some(page) = pages.position(|(source, destination)| source != destination) {
            bail!("the memory differs at {:#x}", (mb << 20) + (page * PAGE) as u64);
        }
    }
    Ok(())
}
