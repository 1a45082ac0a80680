//! The arguments that say what a backup or a replication takes.

use std::ops::Range;
use std::path::PathBuf;

use clap::{ArgGroup, Args, value_parser};

const WHAT: [&str; 5] = ["disks", "domain", "running_domains", "vmid", "all_vms"];
/// The IDs that Proxmox VE admits.
pub(crate) const VMIDS: Range<i64> = 100..1_000_000_000;

/// The disks and VMs of a run.
#[derive(Args, Default)]
#[command(group(ArgGroup::new("what").required(true).multiple(true).args(WHAT)))]
pub struct Selection {
    /// Disks that belong together, at one instant. Their name is the path of the first. A
    /// directory, a mount point or /@POOL stands for each disk below it by itself
    pub disks: Vec<PathBuf>,
    /// Take each of those disks by itself instead
    #[arg(long, requires = "disks")]
    pub each: bool,
    /// This domain of libvirt, with its definition; may be repeated
    #[arg(long, value_name = "NAME")]
    pub domain: Vec<String>,
    /// Each domain of libvirt, and each VM of Proxmox VE, that runs on this machine
    #[arg(long)]
    pub running_domains: bool,
    /// This VM of Proxmox VE, with its configuration, under the name vm/ID; may be repeated
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    #[arg(value_parser = value_parser!(u32).range(VMIDS))]
    pub vmid: Vec<u32>,
    /// Each domain of libvirt, and each VM of Proxmox VE, of this machine, also if it is stopped.
    /// Also those of machines that are down, and for a backup the stopped VMs of all
    #[arg(long)]
    pub all_vms: bool,
    /// Leave out this domain, or the VM of Proxmox VE with this ID; may be repeated
    #[arg(long, value_name = "NAME|ID")]
    pub except: Vec<String>,
}
