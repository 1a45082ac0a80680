//! `lunfs attach` and `lunfs detach`: the files of a VM, for managers other than libvirt.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, ValueEnum};
use lunfs_api::record;
use lunfs_api::request::{self, Occasion};
use lunfs_client::location;
use lunfs_paths::resolve;
use lunfs_terminal::out::{self, errln, outln};
use lunfs_vm::attach::attachment::Content;
use lunfs_vm::attach::{self, AttachRequest, Attached};

use super::loop_holder;

/// Command-line arguments of `attach`.
#[derive(Args)]
pub struct Attach {
    /// A disk or a plain file on a mounted volume, or in a pool
    path: PathBuf,
    /// What it holds
    #[arg(long, value_enum, default_value = "raw")]
    format: Format,
    /// Announce a VM that takes no image locks: only the next process that opens the file writes it
    #[arg(long, value_enum, value_name = "OCCASION")]
    vm: Option<Vm>,
    /// Give the VM the file on the mount
    #[arg(long)]
    no_export: bool,
    /// Put a loop device on the export, which survives the daemon like a VM, and print that. Once
    /// it is mounted, or after two minutes, it ends with its last user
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
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The path for the VM: a file export, or the file on the mount.
        pub path: String,
        /// Why the export has failed; null otherwise.
        pub warning: Option<String>,
        /// The daemon has taken the announcement of `--vm`, which one of 0.4.0 cannot.
        pub announced: bool,
        /// The loop device; null without `--loop`, or without an export.
        pub device: Option<String>,
    }
}

/// Prints the path for the VM. Only a refused VM is a failure.
pub fn attach(options: &Attach) -> Result<ExitCode> {
    let content = match options.format {
        Format::Raw => Content::Raw,
        Format::Qcow2 => Content::Qcow2,
        Format::Tpm => Content::Tpm,
    };
    let occasion = options.vm.map(|vm| match vm {
        Vm::Start => Occasion::Start,
        Vm::Incoming => Occasion::Incoming,
        Vm::Running => Occasion::Running,
    });
    let request =
        AttachRequest { path: &options.path, content, occasion, exports: !options.no_export };
    let Attached { path, warning, is_announced } = attach::attach(&request)?;
    let device = (options.has_loop && warning.is_none()).then(|| {
        let mount = resolve::trusted_file(&resolve::real(&options.path)?)?.mount;
        let daemon = location::call(&mount, request::Info)?.mount.pid;
        loop_holder::start(&path, options.read_only, daemon)
    });
    let device = device.transpose()?;
    if options.json {
        out::json(Output { path, warning, announced: is_announced, device });
        return Ok(ExitCode::SUCCESS);
    }
    warning.iter().for_each(|why| errln!("{path} is attached through the mount: {why}"));
    if occasion.is_some() && !is_announced {
        errln!("the daemon is too old for --vm: run `lunfs restart`");
    }
    outln!("{}", device.unwrap_or(path));
    Ok(ExitCode::SUCCESS)
}

/// Undoes `attach`.
pub fn detach(Detach { path }: &Detach) -> Result<ExitCode> {
    attach::detach(path).map(|()| ExitCode::SUCCESS)
}
