//! `lunfs ha add`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_client::terminal::out::errln;
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::time;
use lunfs_ha::admin::add::{AddRequest, add, volume_of_domain};
use lunfs_ha::admin::{scope, workloads};
use lunfs_ha::site::Site;
use lunfs_ha::view;
use lunfs_ha::vm_records;
use lunfs_rules::ha::view::Availability;
use lunfs_vm::records::Registry;

use super::Named;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    named: Named,
    /// The command [default: the domain NAME of this machine's libvirt]
    #[arg(last = true)]
    command: Vec<OsString>,
    /// Higher ones start first, and get the room [default: 0]
    #[arg(long, allow_negative_numbers = true)]
    priority: Option<i32>,
    /// What a machine must have free [default: the domain's memory; none for a command]
    #[arg(long, value_name = "SIZE")]
    memory: Option<Size>,
    /// Failed starts in a row after which it stays down [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100))]
    attempts: Option<u32>,
    /// Let it run for this long after the lease has ended, from its next start on; its failover
    /// takes as much longer [default: 0s]
    #[arg(long, value_name = "TIME", value_parser = time::within(0..=240))]
    delay: Option<Duration>,
    /// End it if its shutdown takes longer [default: 2min]
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    stop_timeout: Option<Duration>,
    /// Do not start a new workload that is not running
    #[arg(long)]
    stopped: bool,
    /// Start it only where this further volume is mounted, and end it if that fences its machine.
    /// May be repeated; `none` clears the list [default: those with a domain's files]
    #[arg(long, value_name = "DIR")]
    needs: Vec<PathBuf>,
    /// Allow devices that the volume's fence does not cover, such as another LUN
    #[arg(long)]
    unfenced_devices: bool,
    /// Allow a TPM or UEFI variables outside the volumes, although the domain then fails over with
    /// new ones
    #[arg(long)]
    local_state: bool,
    /// Replace the stored definition of a domain by that of this machine's libvirt
    #[arg(long, conflicts_with = "command")]
    redefine: bool,
}

/// The volume that has the workload. A new one joins the other workloads if one volume has them
/// all, since a rule relates only those of one volume. Otherwise a domain goes to its first disk.
fn site_for<'s>(sites: &'s [Site], options: &Options) -> Result<&'s Site> {
    let name = &options.named.name;
    if let Some(site) = scope::with_workload(sites, name)? {
        return Ok(site);
    }
    let mut used = Vec::new();
    for site in sites {
        let view = view::read_with(site, |_| false)?;
        used.extend((!view.table.workloads.is_empty() && !view.is_copy()).then_some(site));
    }
    if let [only] = used[..] {
        return Ok(only);
    }
    let point = if options.command.is_empty() { volume_of_domain(name)? } else { None };
    sites.iter().find(|site| Some(&site.point) == point.as_ref()).with_context(|| {
        let points = scope::points_of(&Vec::from_iter(sites));
        format!("several volumes are mounted: name {points} with --volume")
    })
}

/// Adds a workload, or changes it.
pub fn run(sites: &[Site], options: &Options) -> Result<()> {
    let Named { name, json } = &options.named;
    if options.command.is_empty() && !options.redefine && scope::is_new(sites, name)? {
        vm_records::fetch(&Registry::open()?, name)?;
    }
    let site = site_for(sites, options)?;
    let request = AddRequest {
        name,
        command: &options.command,
        priority: options.priority,
        memory: options.memory.map(|Size(bytes)| bytes),
        attempts: options.attempts,
        delay: options.delay,
        stop_timeout: options.stop_timeout,
        is_stopped: options.stopped,
        needs: &options.needs,
        allows_unfenced: options.unfenced_devices,
        allows_local_state: options.local_state,
        redefines: options.redefine,
    };
    add(site, &request)?;
    let view = view::read_with(site, |_| false)?;
    if view.members().iter().all(|member| member.availability != Availability::Active) {
        errln!("no machine runs an agent yet: run `systemctl enable --now lunfs-ha` on each");
    }
    super::print(&workloads::status(site, name)?, *json);
    Ok(())
}
