//! The work of an agent that may take long. Each job has a thread, and a workload has one job.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_core::ha::lock::Mode;
use lunfs_host::sys::text::decode;

use super::Agent;
use crate::cgroup::Cgroup;
use crate::locks::{Claim, Request};
use crate::site::Site;
use crate::table::{Definition, Table, Wanted, Workload, lock_of};
use crate::ticket::{Fact, Target};
use crate::{domains, virsh};

/// What a thread does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Job {
    Start,
    Stop,
    /// To this host.
    Migrate(String),
    SaveDefinition,
    /// Ends a ticket whose domain libvirt does not start any more.
    Examine,
}

/// The workload of a job that has ended, and its result.
pub type Done = (String, Result<()>);

impl<'e> Agent<'_, 'e> {
    /// Runs `work` with the name of the workload.
    pub(super) fn spawn(
        &mut self,
        name: &str,
        job: Job,
        work: impl FnOnce(&str) -> Result<()> + Send + 'e,
    ) {
        let (done, own) = (self.done.0.clone(), name.to_owned());
        self.jobs.insert(own.clone(), job);
        self.threads.spawn(move || drop(done.send((own.clone(), work(&own)))));
    }
}

/// Files the ticket for a start.
pub fn claim<'s>(site: &'s Site, name: &str, workload: &Workload) -> Result<Claim<'s>> {
    if workload.is_domain {
        return domains::claim(site, name, workload, Mode::Exclusive);
    }
    let delay = Duration::from_millis(workload.delay_ms);
    let request = Request { name: lock_of(name), mode: Mode::Exclusive, delay, queues: false };
    Claim::new(site, request, |id| Ok(Target::Cgroup(Cgroup::detached(&format!("{id:016x}"))?)))
}

/// Starts a workload whose lock is held, unless it is no longer wanted.
pub fn start(site: &Site, name: &str, (claim, token): (Claim<'_>, u64), host: &str) -> Result<()> {
    let started = || {
        claim.wait_for_guard()?;
        // `ha stop` returns when it has changed the table and then found the lock free.
        let is_wanted = |it: &Workload| it.wanted == Wanted::Started && !it.has_failed();
        if !Table::read(site)?.workloads.get(name).is_some_and(is_wanted) {
            return Ok(false);
        }
        let definition: Definition = site.read(name)?;
        match &claim.ticket.order.target {
            Target::Cgroup(cgroup) => start_command(cgroup, &definition, (site, name, host, token)),
            _ => start_domain(name, &definition),
        }
        .map(|()| true)
    };
    let result = started();
    if !matches!(result, Ok(true)) {
        // The guard releases the lock, once there is no process.
        claim.ticket.note(Fact::Ended).ok();
    }
    result.map(drop)
}

fn start_command(
    cgroup: &Cgroup,
    definition: &Definition,
    (site, name, host, token): (&Site, &str, &str, u64),
) -> Result<()> {
    let (program, arguments) = definition.command.split_first().context("it has no definition")?;
    let mut command = Command::new(decode(program));
    command.args(arguments.iter().map(|word| decode(word))).current_dir("/").stdin(Stdio::null());
    command.env("LUNFS_TOKEN", token.to_string()).env("LUNFS_LOCK", lock_of(name));
    command.env("LUNFS_HOST", host).env("LUNFS_MOUNTPOINT", &site.point).process_group(0);
    let mut child = cgroup.spawn(command).with_context(|| format!("cannot run {program}"))?;
    std::thread::spawn(move || child.wait());
    Ok(())
}

fn start_domain(name: &str, definition: &Definition) -> Result<()> {
    domains::define(name, definition)?;
    // A state that libvirt has saved on this machine is older than the disks.
    match virsh::run(&["start", "--force-boot", "--domain", name], "") {
        Err(error) if !domains::is_running(name) => Err(error),
        _ => Ok(()),
    }
}

/// Asks a guest to shut down, or ends it.
pub fn stop_domain(name: &str, is_forced: bool) -> Result<()> {
    virsh::run(&[if is_forced { "destroy" } else { "shutdown" }, "--domain", name], "").map(drop)
}

/// Migrates a domain live.
pub fn migrate(name: &str, uri: &str) -> Result<()> {
    let options = ["migrate", "--live", "--persistent", "--auto-converge", "--domain", name];
    virsh::run(&[&options[..], &["--desturi", uri]].concat(), "").map(drop)
}

/// Whether libvirt is starting or running a domain.
pub fn is_active(name: &str) -> Result<bool> {
    Ok(virsh::run(&["list", "--name"], "")?.lines().any(|line| line.trim() == name))
}
