//! The arguments of `lunfs vm`, except its list.

#![expect(missing_docs, reason = "clap would take that of a flattened field for help")]

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use lunfs_client::terminal::time;
use lunfs_rules::vm_files::Preferred;

use crate::consent::Consent;
use crate::replicate::{Destination, Link};

/// A subcommand of `lunfs vm`.
#[derive(Subcommand)]
pub enum VmCommand {
    /// Give a domain of libvirt exports, and put its UEFI variables and TPM on the volume
    ///
    /// Its disks must be on a volume. A VM of another machine is defined on this one. A domain that
    /// runs gets the exports at its next start, and its state moves only while it is shut off.
    Add(Add),
    /// Create, list, roll back and delete the snapshots of a whole VM
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Make a new VM from a template, any other VM, or a snapshot of one
    ///
    /// Its disks are clones, which take no time and no space. It gets a new UUID, new MAC
    /// addresses and a new TPM.
    Clone(CloneVm),
    /// Give a stopped VM another name on all machines, with its HA and its expectations
    Rename(Rename),
    /// Delete a stopped VM with its disks, its entry in HA and its expectations
    ///
    /// Its backups, its replicas, its media and the disks that another VM uses stay. All that is
    /// listed first.
    #[command(visible_alias = "rm")]
    Delete(DeleteVm),
    /// Take VMs over from their replicas at this site, after the loss of the other one
    ///
    /// It promotes the disks of each VM to its last recovery point, and gives this machine its
    /// definition, UEFI variables and TPM. It refuses a VM that the other site still uses. If only
    /// the link is down, stop the VMs there first. The command can be repeated, on any machine.
    Failover(Failover),
    /// Move VMs to the site of their replicas, or back, without losing a write
    ///
    /// It sends the changes, shuts each VM down, sends the rest, turns its disks into replicas, and
    /// starts it at the other site. Disks that a failover has left outdated there become replicas
    /// first, and keep their last state in a snapshot demoted-*.
    Switch(Switch),
    /// Let VMs start at this site without the word of the other one
    ///
    /// After an outage of all machines, a replicated VM waits until the site of its replicas has
    /// confirmed that it has not failed over. Make sure of that first, or it runs twice.
    Claim(Claim),
}

/// How a domain reaches a disk.
#[derive(Clone, Copy, ValueEnum)]
pub enum Attachment {
    /// The fastest, for raw disks on virtio. libvirt's snapshots, backups and block jobs skip or
    /// refuse such a disk
    #[value(alias = "vhost")]
    VhostUserBlk,
    /// A file export, with which all of libvirt works
    File,
}

impl From<Attachment> for Preferred {
    fn from(attachment: Attachment) -> Preferred {
        match attachment {
            Attachment::VhostUserBlk => Preferred::VhostUserBlk,
            Attachment::File => Preferred::File,
        }
    }
}

/// The arguments of `vm add`.
#[derive(Args)]
pub struct Add {
    /// The name of the domain
    pub vm: String,
    /// How it reaches its disks [default: file if its disks have only file exports; else
    /// vhost-user-blk for each disk that loses nothing by it]
    #[arg(long, value_enum, value_name = "KIND")]
    pub attachment: Option<Attachment>,
    /// Also put it under HA. If it is shut off, it stays so until `lunfs ha start`
    #[arg(long)]
    pub ha: bool,
    /// Take the definition, the UEFI variables and the TPM of this machine for the current ones,
    /// although its record says otherwise or does not know
    #[arg(long)]
    pub last_ran_here: bool,
    /// Take its disks from the other VMs that write them too, which then cannot start
    #[arg(long)]
    pub take_disks: bool,
}

/// A subcommand of `lunfs vm snapshot`.
#[derive(Subcommand)]
pub enum SnapshotCommand {
    /// Snapshot all disks of a VM at one instant, with its definition, UEFI variables and TPM
    ///
    /// The VM keeps running, and a guest with an agent is frozen meanwhile. Its memory is not
    /// saved.
    Create(NamedSnapshot),
    /// List the snapshots of a VM, oldest first
    #[command(visible_alias = "ls")]
    List {
        /// The name of the domain
        vm: String,
    },
    /// Roll a stopped VM back. Changes since then are lost; later snapshots remain
    Rollback {
        #[command(flatten)]
        named: NamedSnapshot,
        /// Also roll back the disks that were detached from the VM since, and attach them again
        #[arg(long)]
        with_detached: bool,
    },
    /// Delete a snapshot; its clones remain
    #[command(visible_alias = "rm")]
    Delete {
        #[command(flatten)]
        named: NamedSnapshot,
        /// Also a damaged one
        #[arg(long)]
        force: bool,
    },
}

/// A snapshot of a VM.
#[derive(Args)]
pub struct NamedSnapshot {
    /// The name of the domain
    pub vm: String,
    /// The name of the snapshot, without / and @
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub name: String,
}

/// The arguments of `vm clone`.
#[derive(Args)]
pub struct CloneVm {
    /// The name of the domain that is cloned. It may be running
    pub vm: String,
    /// The name of the new one
    pub name: String,
    /// Clone this snapshot of the VM [default: the VM as it is now]
    #[arg(long, value_name = "NAME")]
    pub snapshot: Option<String>,
    /// The directory of the new files, on the same volume or pool [default: that of each disk, or
    /// a new one beside it if that is named after the VM]
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// Copy the TPM with its keys, as a guest with BitLocker needs
    #[arg(long)]
    pub keep_tpm: bool,
    /// Also put the new VM under HA. It stays shut off until `lunfs ha start`
    #[arg(long)]
    pub ha: bool,
}

/// The arguments of `vm rename`.
#[derive(Args)]
pub struct Rename {
    /// The name of the domain
    pub vm: String,
    /// Its new name
    pub name: String,
}

/// The arguments of `vm delete`.
#[derive(Args)]
pub struct DeleteVm {
    /// The name of the domain
    pub vm: String,
    #[command(flatten)]
    pub consent: Consent,
}

/// The arguments of `vm failover`.
#[derive(Args)]
#[command(group(ArgGroup::new("which").required(true).multiple(true).args(["vms", "all", "list"])))]
pub struct Failover {
    /// The name of a domain, the ID of a VM of Proxmox VE, or the UUID of either
    #[arg(value_name = "VM")]
    pub vms: Vec<String>,
    /// Each VM that has replicas here, unless the other site has deleted it
    #[arg(long, conflicts_with = "vms")]
    pub all: bool,
    /// Only the replicas below this directory [default: all mounted volumes]
    #[arg(long, value_name = "DIR")]
    pub from: Option<PathBuf>,
    /// Only list the recovery points
    #[arg(long, conflicts_with_all = ["point", "test", "start", "force"])]
    pub list: bool,
    /// An earlier recovery point of one VM
    #[arg(long, value_name = "NUMBER", conflicts_with = "all")]
    pub point: Option<u64>,
    /// Add a copy of each VM on clones and without a network instead. Replication goes on
    #[arg(long)]
    pub test: bool,
    /// With --test: turn the tests off, and delete them with their files
    #[arg(long, requires = "test", conflicts_with_all = ["point", "start", "force"])]
    pub end: bool,
    /// Also start the VMs; with --all, those that were running, in the order of HA's priorities
    #[arg(long)]
    pub start: bool,
    /// Use replicas with known damage too
    #[arg(long)]
    pub force: bool,
}

/// The arguments of `vm claim`.
#[derive(Args)]
pub struct Claim {
    /// The name of a domain, or the ID of a VM of Proxmox VE
    #[arg(value_name = "VM", required_unless_present = "all")]
    pub vms: Vec<String>,
    /// Each VM that waits
    #[arg(long, conflicts_with_all = ["vms", "always", "undo", "force"])]
    pub all: bool,
    /// After each later outage too, as for a VM that carries the link
    #[arg(long)]
    pub always: bool,
    /// End --always
    #[arg(long, conflicts_with_all = ["always", "force"])]
    pub undo: bool,
    /// Also a VM that is known to live at the other site. Its disks there become the outdated ones
    #[arg(long)]
    pub force: bool,
}

/// The arguments of `vm switch`.
#[derive(Args)]
pub struct Switch {
    /// The name of a domain, or the ID of a VM of Proxmox VE
    #[arg(value_name = "VM", required_unless_present = "all")]
    pub vms: Vec<String>,
    /// Each VM of this machine that has a disk on a volume
    #[arg(long, conflicts_with = "vms")]
    pub all: bool,
    /// The other site, as for `lunfs replicate`. The first of its hosts that answers gets the VMs
    #[arg(long, value_name = "[HOST,HOST:]DIR")]
    pub to: Destination,
    /// Leave behind the disks that replication leaves out, such as those with snapshot='no'
    #[arg(long)]
    pub without_excluded: bool,
    /// As for `lunfs replicate`
    #[arg(long, conflicts_with = "all")]
    pub new_source: bool,
    /// How long each guest may take to shut down; a slower one is not killed, and stays here
    #[arg(long, value_name = "TIME", default_value = "10min", value_parser = time::parse)]
    pub shutdown_timeout: Duration,
    #[command(flatten)]
    pub link: Link,
}
