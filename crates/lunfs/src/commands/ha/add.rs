//! `lunfs ha add`: stores a workload, after all checks that could refuse it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use lunfs_ha::definition::{Xml, child};
use lunfs_ha::site::Site;
use lunfs_ha::storage::{Storage, Volumes};
use lunfs_ha::table::{self, Definition};
use lunfs_ha::virsh::Domain;
use lunfs_ha::{domains, locks, markers, merge, view};
use lunfs_rules::ha::lock::{Mode, Outcome};
use lunfs_rules::ha::records::{Needs, Wanted, Workload};
use lunfs_rules::ha::view::Availability;
use lunfs_sys::text::{decode, encode};
use lunfs_terminal::out::errln;
use lunfs_terminal::size::Size;
use lunfs_terminal::time;

use super::Named;
use crate::commands::attach::backing::chain_of;
use crate::commands::guard;

const ATTEMPTS: u32 = 3;
const STOP_MS: u64 = 120_000;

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
    /// Replace the stored definition of a domain by that of this machine's libvirt
    #[arg(long, conflicts_with = "command")]
    redefine: bool,
}

impl Options {
    fn configure(&self, it: &mut Workload) {
        it.priority = self.priority.unwrap_or(it.priority);
        it.memory = self.memory.map_or(it.memory, |size| size.0);
        it.attempts = self.attempts.unwrap_or(it.attempts);
        it.delay_ms = self.delay.map_or(it.delay_ms, time::ms);
        it.stop_ms = self.stop_timeout.map_or(it.stop_ms, time::ms);
    }
}

/// Adds a workload, or changes it.
pub fn run(site: &Site, options: &Options) -> Result<()> {
    super::ensure_no_proxmox()?;
    view::ensure_no_copy(site)?;
    let name = &options.named.name;
    let old = site.table()?.workloads.remove(name);
    ensure_not_moving(site, name)?;
    let is_domain = options.command.is_empty() && old.as_ref().is_none_or(|old| old.is_domain);
    if old.as_ref().is_some_and(|old| old.is_domain != is_domain) {
        bail!("{name} is a domain; remove it first to make it a command");
    }
    let known = site.catalog()?.needs.remove(name).filter(|_| old.is_some()).unwrap_or_default();
    let mut needs = declared(&known, options)?;
    let mut new = old.clone().unwrap_or(Workload {
        is_domain,
        wanted: if options.stopped { Wanted::Stopped } else { Wanted::Started },
        attempts: ATTEMPTS,
        stop_ms: STOP_MS,
        ..Workload::default()
    });
    options.configure(&mut new);
    // The table comes last: after a crash before it, the others are records that nothing reads.
    let domain = match is_domain {
        true => Some(add_domain(site, options, old.is_none(), &mut new, &mut needs)?),
        false => None,
    };
    if !options.command.is_empty() {
        let command = options.command.iter().map(encode).collect();
        site.replace(name, Definition { command, ..Definition::default() })?;
    }
    let volume = site.lease()?.volume;
    locks::reserve(site, &table::lock_of(name))?;
    site.change_catalog(|catalog| {
        catalog.volume = volume;
        Ok(catalog.needs.insert(name.clone(), needs))
    })?;
    site.change_table(|table| {
        options.configure(table.workloads.entry(name.clone()).or_insert(new));
        Ok(())
    })?;
    domain.map(|domain| markers::mark(site, &domain)).transpose()?;
    let view = view::read_with(site, |_| false)?;
    if view.members().iter().all(|it| it.availability != Availability::Active) {
        errln!("no machine runs an agent yet: run `systemctl enable --now lunfs-ha` on each");
    }
    super::print(&super::row(site, name)?, options.named.json);
    Ok(())
}

fn ensure_not_moving(site: &Site, name: &str) -> Result<()> {
    let home = site.catalog()?.new_home.unwrap_or_default();
    ensure!(
        !home.leaving.contains_key(name),
        "{name} is moving to {}; nothing was done",
        home.point
    );
    Ok(())
}

/// The known needs with those of the options. Each mount point gets the volume that it has now.
fn declared(known: &Needs, options: &Options) -> Result<Needs> {
    let (mut needs, mut volumes) = (known.clone(), Volumes::default());
    if !options.needs.is_empty() {
        needs.volumes.retain(|point, _| !known.declared.contains(point));
        let dirs = options.needs.iter().filter(|dir| *dir != Path::new("none"));
        needs.declared =
            dirs.map(|dir| Ok(encode(guard::site_of(dir)?.point))).collect::<Result<_>>()?;
        needs.volumes.extend(needs.declared.iter().map(|point| (point.clone(), String::new())));
    }
    for (point, identity) in &mut needs.volumes {
        *identity = volumes.identity(Path::new(&decode(point))).unwrap_or(identity.clone());
    }
    needs.allows_unfenced = options.unfenced_devices.then_some(true).or(known.allows_unfenced);
    Ok(needs)
}

/// Fails if another workload on this machine's volumes has the name or the UUID of a domain. Both
/// would start it.
pub fn ensure_unique(site: &Site, Domain { name, uuid }: &Domain) -> Result<()> {
    let own = site.lease()?.volume;
    for other in guard::all_points()?.into_iter().map(Site::for_records) {
        let Ok(lease) = other.lease() else { continue };
        if view::ensure_no_copy(&other).is_err() {
            continue;
        }
        let table = other.table()?;
        ensure_not_moving(&other, name)?;
        for (known, _) in table.workloads.iter().filter(|(_, it)| it.is_domain) {
            let has_uuid = || other.read::<Definition>(known).is_ok_and(|it| it.uuid() == *uuid);
            let is_same =
                if known == name { lease.volume != own } else { !uuid.is_empty() && has_uuid() };
            ensure!(
                !is_same,
                "the workload {known} of {} has the name or the UUID of {name}, and both would \
                 start it; nothing was done",
                other.point.display()
            );
        }
    }
    Ok(())
}

/// Checks and stores the definition of a domain, and takes its lock if it runs here.
fn add_domain(
    site: &Site,
    options: &Options,
    is_new: bool,
    workload: &mut Workload,
    needs: &mut Needs,
) -> Result<Domain> {
    let name = &options.named.name;
    // The record may have been deleted after damage.
    let stored = site.read::<Definition>(name).unwrap_or_default().xml;
    let is_replaced = is_new || options.redefine || stored.is_empty();
    let xml = if is_replaced { describe(name)? } else { stored };
    let parsed = Xml::parse(&xml)?;
    let domain = Domain { name: name.clone(), uuid: parsed.uuid() };
    let (is_here, is_locked) = (domain.is_running(), !domains::tickets(site, &domain)?.is_empty());
    ensure_unique(site, &domain)?;
    ensure!(
        !is_replaced || is_locked || locks::peek(site, &table::lock_of(name))?.is_free,
        "{name} runs already, under the lock of {}; nothing was done. Repeat this there",
        locks::holders(site, &table::lock_of(name))
    );
    *needs = needs_of(&domain, &parsed, needs)?;
    if is_replaced || needs.unfenced.is_empty() {
        needs.allows_unfenced.get_or_insert(false);
    }
    if let Some(device) = needs.unfenced.first().filter(|_| needs.allows_unfenced == Some(false)) {
        bail!(
            "nothing fences {device}: after a failover, writes of the old machine may still reach \
             it. Nothing was done; move it to a volume, or add --unfenced-devices"
        );
    }
    if is_new {
        workload.memory = options.memory.map(|it| it.0).or(parsed.memory()).context("no memory")?;
        workload.wanted = if is_here { Wanted::Started } else { workload.wanted };
    }
    if is_replaced {
        merge::replace_stored(site, &domain, &xml)?;
    }
    // The lock comes before the table, or another machine would start a second copy.
    if is_here && !is_locked {
        let outcome =
            domains::claim(site, &domain, workload, Mode::Exclusive)?.ask_through_hold_off()?;
        if !matches!(outcome, Outcome::Granted(_)) {
            let holders = locks::holders(site, &table::lock_of(name));
            bail!("{name} runs here, but its lock is held by {holders}; end one of the two");
        }
    }
    Ok(domain)
}

/// Reads the definition of a domain from this machine's libvirt.
fn describe(name: &str) -> Result<String> {
    let xml = Domain::named(name).run(
        "dumpxml",
        &["--inactive", "--security-info", "--migratable"],
        "",
    )?;
    ensure!(Xml::parse(&xml)?.text("name") == Some(name), "{name} is not the name of its domain");
    Ok(xml)
}

/// Names what other machines may lack.
fn needs_of(domain: &Domain, xml: &Xml<'_>, known: &Needs) -> Result<Needs> {
    let mut storage = Storage::default();
    storage.add(xml);
    if let Some(status) = domain.status()?.filter(|_| domain.is_running()) {
        storage.add(&Xml::parse(&status)?);
    }
    let is_qcow2 =
        |node| child(node, "driver").is_some_and(|it| it.attribute("type") == Some("qcow2"));
    let images =
        xml.layers().filter(|it| is_qcow2(it.node) && child(it.node, "backingStore").is_none());
    for backing in images.filter_map(|it| chain_of(it.file()?).ok()).flatten() {
        storage.add_file(backing.path, true, false);
    }
    for file in storage.outside() {
        errln!(
            "{file} is on no lunfs volume: {} starts only on machines that have it",
            domain.name
        );
    }
    Ok(storage.needs(known, &mut Volumes::default()))
}
