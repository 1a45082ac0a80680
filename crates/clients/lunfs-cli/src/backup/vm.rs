//! The arguments of `lunfs vm failover` and `lunfs vm switch`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use lunfs_terminal::time;

use super::Destination;
use super::replicate::Link;

/// A subcommand of `lunfs vm`.
#[derive(Subcommand)]
pub enum VmCommand {
    /// Take VMs over from their replicas at this site, after the loss of the other one
    ///
    /// It promotes the disks of each VM to its last recovery point, and gives this machine its
    /// definition, UEFI variables and TPM. Make sure first that the VMs no longer run at the other
    /// site. A command that was interrupted can be repeated.
    Failover(Failover),
    /// Move VMs to the site of their replicas, or back, without losing a write
    ///
    /// It sends the changes, shuts each VM down, sends the rest, turns its disks into replicas, and
    /// starts it at the other site. Disks that a failover has left outdated there become replicas
    /// first, and keep their last state in a snapshot demoted-*.
    Switch(Switch),
}

/// The arguments of `vm failover`.
#[derive(Args)]
#[command(group(ArgGroup::new("which").required(true).multiple(true).args(["vms", "all", "list"])))]
pub struct Failover {
    /// The name of a domain, the ID of a VM of Proxmox VE, or the UUID of either
    #[arg(value_name = "VM")]
    pub vms: Vec<String>,
    /// Each VM that has replicas here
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
    /// Also start the VMs
    #[arg(long)]
    pub start: bool,
    /// Use replicas with known damage too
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
    /// How long each guest may take to shut down
    #[arg(long, value_name = "TIME", default_value = "10min", value_parser = time::parse)]
    pub shutdown_timeout: Duration,
    #[command(flatten)]
    pub link: Link,
}
