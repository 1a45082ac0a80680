//! `lunfs attach` and `lunfs detach`: the files of a VM, for managers other than libvirt.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, ValueEnum};
use lunfs_api::record;
use lunfs_api::request::Occasion;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_operations::sites;
use lunfs_sys::text::encode;
use lunfs_vm::attach::attachment::Content;
use lunfs_vm::attach::loop_device::{Device, LoopRequest};
use lunfs_vm::attach::{self, AttachRequest, Attached};
use lunfs_vm::proxmox;
use lunfs_vm::records::{Registry, residence};

/// Command-line arguments of `attach`.
#[derive(Args)]
pub struct Attach {
    /// A disk or a plain file on a mounted volume, or in a pool
    path: PathBuf,
    /// What it holds [default: raw]
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Announce a VM that takes no image locks: only the next process that opens the file writes it
    #[arg(long, value_enum, value_name = "OCCASION")]
    vm: Option<Vm>,
    /// Give the VM the file on the mount
    #[arg(long)]
    no_export: bool,
    /// Print the file's loop device, or put one on the export, where it survives the daemon like a
    /// VM. Once it is mounted, or after two minutes, it ends with its last user
    #[arg(long = "loop", conflicts_with = "no_export")]
    has_loop: bool,
    /// Make that loop device read-only
    #[arg(long, requires = "has_loop", conflicts_with = "vm")]
    read_only: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    /// The bytes of a disk or a medium
    Raw,
    /// A qcow2 image, whose backing files are attached too
    Qcow2,
    /// The state of swtpm
    Tpm,
}

#[derive(Clone, Copy, ValueEnum)]
enum Vm {
    /// It starts; refused while another VM has the file
    Start,
    /// It is the destination of a live migration; its first write takes the file from the source
    Incoming,
    /// It may be running on this host, and may have the file already
    Running,
}

/// Command-line arguments of `detach`.
#[derive(Args)]
pub struct Detach {
    /// The file on the mount
    path: PathBuf,
    /// Remove only its loop devices. One that is in use ends with its last user
    #[arg(long = "loop")]
    only_loop: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The path for the VM: a file export, or the file on the mount.
        pub path: String,
        /// Why the export has failed; null otherwise.
        pub warning: Option<String>,
        /// `--vm` was given.
        pub announced: bool,
        /// The loop device; null without `--loop`, or without an export.
        pub device: Option<String>,
        /// Why that device would not survive the daemon of its export; null otherwise.
        pub device_warning: Option<String>,
    }

    /// The output of `detach --json`.
    pub struct Detached {
        /// The loop devices that are in use, and end with their last user.
        pub remaining: Vec<RemainingDevice>,
    }

    /// A loop device.
    pub struct RemainingDevice {
        /// Its path.
        pub device: String,
        /// Its file: a file export, or the file on the mount.
        pub path: String,
    }
}

/// Prints the path for the VM. Only a refused VM is a failure.
pub fn attach(options: &Attach) -> Result<ExitCode> {
    let content = match options.format.unwrap_or(Format::Raw) {
        Format::Raw => Content::Raw,
        Format::Qcow2 => Content::Qcow2,
        Format::Tpm => Content::Tpm,
    };
    let occasion = options.vm.map(|vm| match vm {
        Vm::Start => Occasion::Start,
        Vm::Incoming => Occasion::Incoming,
        Vm::Running => Occasion::Running,
    });
    require!(
        !options.has_loop || content != Content::Qcow2,
        Invalid,
        "a loop device would show the bytes of the qcow2 file, not the disk in it; nothing was \
         done. `lunfs disk create NEW --from IMAGE` makes a disk of it"
    );
    let mut starting = None;
    if occasion == Some(Occasion::Start) {
        proxmox::ensure_large_sectors(&options.path)?;
        starting = sites::admit_owner_of(&options.path)?;
    }
    let wanted =
        LoopRequest { is_read_only: options.read_only, is_probed: options.format.is_none() };
    let request =
        AttachRequest { path: &options.path, content, occasion, exports: !options.no_export };
    let Attached { path, warning, device } = match options.has_loop {
        true => attach::loop_device::attach(&request, wanted)?,
        false => attach::attach(&request)?,
    };
    if let Some(uuid) = &starting {
        // A failover notes that it has left, and then looks for VMs. One sees the other.
        residence::ensure_has_not_left(&Registry::open()?, uuid)?;
    }
    let is_unprotected = device.as_ref().is_some_and(|device| device.is_unprotected);
    let device = device.map(|device| encode(device.attachment.node()));
    let device_warning = device.as_ref().filter(|_| is_unprotected).map(|device| {
        format!(
            "{device} would not survive a crash of the daemon, prevents its restart, and stays \
             until `lunfs detach`. Detach it, and attach it again"
        )
    });
    if options.json {
        out::json(Output { path, warning, announced: occasion.is_some(), device, device_warning });
        return Ok(ExitCode::SUCCESS);
    }
    warning.iter().for_each(|why| errln!("{path} is attached through the mount: {why}"));
    device_warning.iter().for_each(|warning| errln!("{warning}"));
    outln!("{}", device.unwrap_or(path));
    Ok(ExitCode::SUCCESS)
}

/// Undoes `attach`.
pub fn detach(Detach { path, only_loop, json }: &Detach) -> Result<ExitCode> {
    let remaining =
        if *only_loop { attach::loop_device::detach(path)? } else { attach::detach(path)? };
    let describe = |Device { attachment, file, .. }| RemainingDevice {
        device: encode(attachment.node()),
        path: encode(file),
    };
    let remaining = Vec::from_iter(remaining.into_iter().map(describe));
    if *json {
        out::json(Detached { remaining });
        return Ok(ExitCode::SUCCESS);
    }
    for RemainingDevice { device, .. } in remaining {
        errln!("{device} is in use, and ends with its last user");
    }
    Ok(ExitCode::SUCCESS)
}
