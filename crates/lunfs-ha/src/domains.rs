//! Domains of libvirt under HA: their definitions, and the lock that the hook takes at each start.
//!
//! libvirt calls `migrate` and then `prepare` on the destination of a migration, `prepare` alone at
//! a start, and `release` after QEMU has ended or failed to start.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lunfs_core::ha::lock::{Mode, Outcome};
use lunfs_host::sys::text::{decode, encode};

use crate::definition::Xml;
use crate::locks::{self, Claim, Request};
use crate::process::Process;
use crate::site::{Launch, Site, mount_at};
use crate::table::{Definition, Table, Wanted, Workload, lock_of};
use crate::ticket::{self, Fact, Target, Ticket};
use crate::{guard, virsh};

/// A file for each domain under HA, with its mount point. It outlives a reboot, so that libvirt's
/// autostart takes the lock too.
const MARKERS: &str = "/var/lib/lunfs/ha";
/// A file for each domain, with the checksum of the stored definition that libvirt's derives from.
const ORIGINS: &str = "/var/lib/lunfs/definitions";
/// The longest time between the two hooks of an incoming migration.
const INCOMING_MAX: Duration = Duration::from_secs(5);

/// What libvirt knows about a domain.
pub struct Described {
    /// Its definition.
    pub definition: Definition,
    /// Its memory in bytes.
    pub memory: u64,
    /// The files of its disks and firmware state that are on no lunfs volume.
    pub local_files: Vec<String>,
}

/// Reads the definition of a domain from this machine's libvirt.
pub fn describe(name: &str) -> Result<Described> {
    let options = ["dumpxml", "--inactive", "--security-info", "--migratable", "--domain", name];
    let xml = virsh::run(&options, "")?;
    let domain = Xml::parse(&xml)?;
    ensure!(domain.text("name") == Some(name), "{name} is not the name of its domain");
    let kib: u64 = domain.text("memory").and_then(|it| it.parse().ok()).context("no memory")?;
    let files = domain.layers().filter_map(|layer| layer.file());
    let is_shared = |file: &&str| {
        lunfs_host::control::containing_mount(Path::new(file)).is_ok_and(|mount| mount.is_some())
    };
    let local_files = files.filter(|file| !is_shared(file)).map(str::to_owned).collect();
    let definition = Definition { xml: xml.clone(), command: Vec::new() };
    Ok(Described { definition, memory: kib.saturating_mul(1024), local_files })
}

/// Stores a definition that this machine's libvirt has.
pub fn store(site: &Site, name: &str, definition: &Definition) -> Result<()> {
    definition.clone().save(site, name)?;
    note_origin(name, definition)
}

/// Gives this machine's libvirt the stored definition.
pub(crate) fn define(name: &str, definition: &Definition) -> Result<()> {
    virsh::run(&["define", "/dev/stdin"], &definition.xml)?;
    note_origin(name, definition)
}

/// Stores libvirt's definition. One that derives from an older stored one is replaced instead, or
/// it would undo what was changed on another machine.
pub(crate) fn reconcile(site: &Site, name: &str) -> Result<()> {
    let stored: Definition = site.read(name)?;
    let origin = fs::read_to_string(Path::new(ORIGINS).join(name));
    if origin.is_ok_and(|origin| origin == checksum(&stored)) {
        return store(site, name, &describe(name)?.definition);
    }
    tracing::info!(event = "ha_agent", name, "the stored definition replaces that of this machine");
    define(name, &stored)
}

fn note_origin(name: &str, definition: &Definition) -> Result<()> {
    let write = |()| fs::write(Path::new(ORIGINS).join(name), checksum(definition));
    fs::create_dir_all(ORIGINS)
        .and_then(write)
        .with_context(|| format!("cannot write to {ORIGINS}"))
}

fn checksum(definition: &Definition) -> String {
    format!("{:08x}", crc32c::crc32c(definition.xml.as_bytes()))
}

/// The names of the files in a directory that end with `suffix`, without it.
pub(crate) fn names_in(dir: &str, suffix: &str) -> BTreeSet<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|it| Some(it.file_name().to_str()?.strip_suffix(suffix)?.into())).collect()
}

/// Whether the QEMU of a domain runs on this machine.
pub fn is_running(name: &str) -> bool {
    let (file, argument) = virsh::qemu_of(name);
    Process::of_file(&file, &argument).is_some()
}

/// Makes this machine's hook know the domains of a table, and no others of its volume.
pub fn mark(site: &Site, table: &Table) -> Result<()> {
    let point = encode(&site.point);
    let is_own = |name: &str| fs::read_to_string(marker(name)).is_ok_and(|it| it == point);
    let is_domain = |name: &str| table.workloads.get(name).is_some_and(|it| it.is_domain);
    for name in names_in(MARKERS, "").iter().filter(|name| !is_domain(name) && is_own(name)) {
        fs::remove_file(marker(name))?;
    }
    for name in table.workloads.keys().filter(|name| is_domain(name) && !is_own(name)) {
        let written = fs::create_dir_all(MARKERS).and_then(|()| fs::write(marker(name), &point));
        let synced = written.and_then(|()| fs::File::open(marker(name))?.sync_all());
        synced.with_context(|| format!("cannot write to {MARKERS}"))?;
    }
    Ok(())
}

fn marker(name: &str) -> PathBuf {
    Path::new(MARKERS).join(name)
}

fn incoming(name: &str) -> PathBuf {
    Path::new(ticket::DIRECTORY).join(format!("{name}.incoming"))
}

/// Files a ticket for a domain.
pub fn claim<'s>(site: &'s Site, name: &str, of: &Workload, mode: Mode) -> Result<Claim<'s>> {
    let delay = Duration::from_millis(of.delay_ms);
    let request = Request { name: lock_of(name), mode, delay, queues: false };
    Claim::new(site, request, |_| Ok(Target::Domain(name.into())))
}

/// This machine's tickets for a domain.
pub fn tickets(site: &Site, name: &str) -> Result<Vec<Ticket>> {
    let mut all = Ticket::all_of(&site.point)?;
    all.retain(|ticket| ticket.order.target == Target::Domain(name.into()));
    Ok(all)
}

/// Does libvirt's `operation` for a domain, if that is under HA. An error refuses its start.
pub fn hook(name: &str, operation: &str, launch: Launch) -> Result<()> {
    let Ok(point) = fs::read_to_string(marker(name)) else { return Ok(()) };
    let site = Site::new(decode(&point).into(), launch);
    let age = fs::metadata(incoming(name)).ok().and_then(|it| it.modified().ok()?.elapsed().ok());
    drop(fs::remove_file(incoming(name)));
    match operation {
        "migrate" => Ok(ticket::create_directory().and_then(|()| fs::write(incoming(name), ""))?),
        "prepare" => prepare(&site, name, age.is_some_and(|age| age < INCOMING_MAX)),
        "restore" if Table::read(&site)?.workloads.contains_key(name) => bail!(
            "{name} is under HA, and may have run elsewhere since its memory was saved; discard \
             that with `virsh managedsave-remove {name}`"
        ),
        "release" => Ok(tickets(&site, name)?.iter().try_for_each(|it| it.note(Fact::Ended))?),
        _ => Ok(()),
    }
}

fn prepare(site: &Site, name: &str, is_incoming: bool) -> Result<()> {
    mount_at(&site.point).with_context(|| {
        let marker = marker(name);
        format!(
            "{name} is under HA, and starts only with its volume or without {}",
            marker.display()
        )
    })?;
    let table = Table::read(site)?;
    let Some(workload) = table.workloads.get(name).filter(|it| it.is_domain) else { return Ok(()) };
    for ticket in tickets(site, name)?.iter().filter(|ticket| ticket.is(Fact::Held)) {
        // The agent has taken the lock for this start.
        if ![Fact::Attached, Fact::Ended, Fact::Lost].into_iter().any(|fact| ticket.is(fact)) {
            return locks::wait_for_guard(site, ticket);
        }
        ensure!(!is_running(name), "{name} runs on this machine");
        guard::remove_entry(ticket).map(|()| ticket.remove())?;
    }
    ensure!(
        is_incoming || workload.wanted == Wanted::Started,
        "{name} is under HA, and is to be stopped; start it with `lunfs ha start {name}`"
    );
    let claim =
        claim(site, name, workload, if is_incoming { Mode::Joining } else { Mode::Exclusive })?;
    let outcome = match claim.ask_through_hold_off()? {
        Outcome::Granted(_) => claim.wait_for_guard(),
        Outcome::NoSource => bail!("{name} is under HA, and its source does not hold its lock"),
        _ => {
            bail!("{name} is under HA, and runs already: {}", locks::holders(site, &lock_of(name)))
        }
    };
    outcome.inspect_err(|_| drop(claim.ticket.note(Fact::Ended)))
}
