//! `lunfs vm switch`: hands VMs over to the site of their replicas.
//!
//! ```text
//! send -> ask whether that site can run it -> shut down -> send -> demote here -> promote there
//! ```
//!
//! Invariants:
//! - A disk is demoted only if it is unused and equals the snapshot that the other site has.
//! - That site promotes only after all disks here are demoted, so at most one can run the VM.

use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_api::watchlist::{self, Routine};
use lunfs_cli::backup::output::{Replicated, ReplicatedSubject};
use lunfs_cli::backup::{Selection, Switch};
use lunfs_client::failure::{refuse, require};
use lunfs_client::wait::poll;
use lunfs_expected::Expectations;
use lunfs_mover::promotion;
use lunfs_rules::disk_state::Operation;
use lunfs_terminal::out::{self, errln, outln};
use lunfs_vm::{manager_of, proxmox};

use super::sender::{Policy, Sender, Sent};
use super::site::Action;
use super::{power, schedule};
use crate::subjects::{Subject, Subjects};

/// How long the exports of a stopped VM may take to end.
const RELEASE_MAX: Duration = Duration::from_secs(15);

/// Switches each VM, even if another one fails.
pub fn run(options: &Switch, json: bool) -> Result<()> {
    let is_id = |word: &&String| proxmox::is_node() && word.parse::<u32>().is_ok();
    let selection = Selection {
        domain: options.vms.iter().filter(|word| !is_id(word)).cloned().collect(),
        vmid: options.vms.iter().filter(is_id).flat_map(|word| word.parse()).collect(),
        all_vms: options.all,
        ..Selection::default()
    };
    let subjects = Subjects::of(&selection, Routine::Replication, options.to.to_string());
    let sender = Sender::new(Policy {
        destination: &options.to,
        link: &options.link,
        kept_here: 1,
        age_max: None,
        has_new_source: false,
        is_switch: true,
        sends_only_changes: false,
    });
    let mut run = Run { options, sender };
    let mut rows = Vec::new();
    for subject in &subjects.all {
        let mut row = ReplicatedSubject { name: subject.name.clone(), ..Default::default() };
        let switched = run.exclusively(subject, &subjects.key(subject), &mut row);
        row.error = switched.as_ref().err().map(|why| format!("{why:#}"));
        schedule::print(&row, json);
        if let (Ok(was_running), false) = (switched, json) {
            let state = if was_running { "runs" } else { "is ready" };
            outln!("{}: it {state} at {}, and its disks here are replicas", row.name, options.to);
        }
        rows.push(row);
    }
    let failed = rows.iter().filter(|row| row.error.is_some()).count();
    let all = rows.len();
    if json {
        out::json(Replicated { subjects: rows });
    }
    require!(failed == 0, Failed, "{failed} of {all} have failed");
    Ok(())
}

struct Run<'a> {
    options: &'a Switch,
    sender: Sender<'a>,
}

impl Run<'_> {
    /// Switches a VM while no timer replicates it. Returns whether it was running.
    fn exclusively(
        &mut self,
        subject: &Subject,
        key: &watchlist::Subject,
        row: &mut ReplicatedSubject,
    ) -> Result<bool> {
        let name = &subject.name;
        subject.source()?;
        let was_running = !manager_of(name).is_off(name)?;
        let mut lists = Expectations::read();
        lists.begin(std::slice::from_ref(key), Some(u64::MAX))?;
        if let Some(other) = lists.left_out(key) {
            refuse!(Busy, "host {} is replicating it; nothing was done: try again", other.host);
        }
        let sent = self.give_up(subject, was_running, row).inspect_err(|why| {
            lunfs_expected::warn(lists.end(key, &Err(format!("{why:#}"))));
        })?;
        // This site sends it to no other any more.
        let any_target = watchlist::Subject { target: String::new(), ..key.clone() };
        lunfs_expected::warn(lists.forget(&any_target).map(drop));
        let snapshot = sent.version.name;
        let action = Action::Promote { snapshot, is_dry_run: false, starts: was_running };
        // The other site may have promoted it all the same, so this one does not take it back.
        self.sender.ask(&sent.pairs, action).context(
            "both sites have all its writes, and its disks here are replicas. Unless the other \
             site has it now, run `lunfs vm failover` there",
        )?;
        Ok(was_running)
    }

    fn send(&mut self, subject: &Subject, row: &mut ReplicatedSubject) -> Result<Sent> {
        Ok(self.sender.send(subject, row)?.expect("this sender copies all"))
    }

    /// Sends all writes of a VM, and demotes its disks. After a failure, it runs as before.
    fn give_up(
        &mut self,
        subject: &Subject,
        is_running: bool,
        row: &mut ReplicatedSubject,
    ) -> Result<Sent> {
        let name = &subject.name;
        let first = self.send(subject, row)?;
        let snapshot = first.version.name;
        let action = Action::Promote { snapshot, is_dry_run: true, starts: false };
        self.sender.ask(&first.pairs, action).context("it stays at this site")?;
        if is_running {
            power::shut_down(name, self.options.shutdown_timeout)?;
        }
        let mut demote = || {
            for disk in &first.pairs.source.disks {
                let is_unused = || disk.check(Operation::Demote);
                poll(RELEASE_MAX, || is_unused().ok()).map_or_else(is_unused, Ok)?;
            }
            let last = self.send(subject, row)?;
            // A guest that has started again may have changed its UEFI variables or its TPM.
            require!(manager_of(name).is_off(name)?, Busy, "it was started meanwhile");
            promotion::demote_unchanged(&last.pairs.source.disks, &last.version.name)?;
            anyhow::Ok(last)
        };
        demote().context("it stays at this site").inspect_err(|_| {
            if is_running && let Err(why) = power::start(name) {
                errln!("{name}: it has not started again: {why:#}");
            }
        })
    }
}
