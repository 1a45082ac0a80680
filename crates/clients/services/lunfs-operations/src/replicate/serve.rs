//! `lunfs replicate --serve`: answers one request at the site of the replicas.

use std::io::{BufRead, BufReader, Read as _};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_cli::transfer::Rate;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{ErrorKind, failure_of, require, with_advice};
use lunfs_client::terminal::out::{self, errln};
use lunfs_format::xattr::ORIGINAL_XATTR;
use lunfs_mover::eviction::Contender;
use lunfs_mover::plan::REPLICATED;
use lunfs_mover::points::{self, NewPoint};
use lunfs_mover::receive::{self, Input, ReceiveRequest};
use lunfs_mover::{job, pairs, promotion, snapshots};

use super::failover::Takeover;
use super::site::{Action, Replica, Reply, Request, SILENCE_MAX, TOO_OLD};
use super::{lookup, numbering};
use crate::power;
use crate::saved_vm::SavedVm;

/// A request has a definition, UEFI variables and the state of a TPM at most.
const REQUEST_MAX: u64 = 64 << 20;

/// Reads the request from stdin, and prints the reply.
pub fn run() -> Result<()> {
    let mut input = Input::stdin(Some(SILENCE_MAX))?;
    let mut line = String::new();
    input.by_ref().take(REQUEST_MAX).read_line(&mut line)?;
    let request: Request = serde_json::from_str(&line).with_context(|| {
        format!("the sender {TOO_OLD}. If it has a later one, upgrade this machine")
    })?;
    let found = lookup::replicas(&request)?;
    let mut reply = Reply {
        names: found.iter().map(|found| found.name.clone()).collect(),
        paths: found.iter().map(|found| found.disk.shown()).collect(),
        ..Reply::default()
    };
    let replicas = Vec::from_iter(found.into_iter().map(|found| found.disk));
    match &request.action {
        Action::State => reply.states = states(&request, &replicas)?,
        Action::Receive { age_max_ms, has_new_source } => {
            let to = replicas.first().context("the request names no replica")?;
            let has_new_source = *has_new_source;
            let order = ReceiveRequest { to, promotes: false, has_new_source, awaits_point: true };
            apply(&order, input, age_max_ms.map(Duration::from_millis))?;
        }
        Action::Conclude { snapshot, kept, vm } => {
            let work = || {
                let number = conclude(&request, &replicas, snapshot, vm.as_ref())?;
                // Last: after a crash before this, a promotion still finds the earlier point.
                prune(&replicas, *kept).map(|()| number)
            };
            reply.point = Some(Contender::Stream.holding(&replicas, work)?);
            for replica in &replicas {
                lunfs_disks::expected::receiving(replica, None, || Ok(()))?;
            }
        }
        Action::Promote { snapshot, is_dry_run, starts } => {
            ensure_followed(&request, &replicas)?;
            let takeover = Takeover::of(replicas, snapshot)?;
            takeover.ensure_startable()?;
            if !is_dry_run {
                let name = takeover.run(false)?.name;
                // The promotion stands without them.
                reply.claims = takeover.disks.iter().map(|disk| pairs::claim(disk).ok()?).collect();
                let command = power::start_command(&name)?;
                starts.then(|| power::start(&name)).transpose().with_context(|| {
                    format!("this site has it now, and `{command}` tries to start it again")
                })?;
            }
        }
    }
    out::json(reply);
    Ok(())
}

/// Checks the sender, and makes room for its streams.
fn states(request: &Request, replicas: &[Disk]) -> Result<Vec<String>> {
    let mut own = Vec::new();
    for (replica, wanted) in replicas.iter().zip(&request.replicas) {
        if replica.find_history()?.is_none() {
            continue;
        }
        if request.demotes_outdated {
            demote_outdated(replica, wanted)?;
        }
        require!(
            replica.history()?.role.is_some(),
            Invalid,
            "{} is no replica. If its VM has failed over to it, it has the newer data: do not \
             demote it, and stop the VM at the sending site. `lunfs vm switch`, at the site with \
             the newer data, returns the VM",
            replica.shown()
        );
        promotion::ensure_replica(replica)?;
        let has_lineage = replica.lineage()?.as_ref() == Some(&wanted.lineage);
        if let Some(claim) = wanted.claim.filter(|_| has_lineage && !request.has_new_source) {
            // Only a stream shows what it builds on, and is checked again.
            pairs::admit(replica, claim, true)?;
            own.extend(pairs::admit(replica, claim, false).is_ok().then(|| replica.clone()));
        }
    }
    make_room(own, request.kept).unwrap_or_else(|why| errln!("old snapshots stay: {why:#}"));
    replicas.iter().map(|replica| Ok(receive::state(replica)?.to_string())).collect()
}

/// Demotes an ordinary disk, if a failover has replaced it by the sender's, and fails otherwise.
fn demote_outdated(disk: &Disk, wanted: &Replica) -> Result<()> {
    if disk.history()?.role.is_some() {
        return Ok(());
    }
    let shown = disk.shown();
    let own = pairs::next_claim(disk)?;
    require!(
        wanted.claim.is_some_and(|claim| own.is_outdated_by(claim)),
        Invalid,
        "{shown} is no replica, and may have newer data than the sender's disk; nothing was done. \
         Choose the site whose data counts, and run `lunfs disk demote` on the disks of the other"
    );
    let advice = "That disk is outdated since a failover, and must become a replica. If its VM is \
                  under HA there, stop it with `lunfs ha stop`";
    let version = promotion::demote(disk).map_err(|why| with_advice(&why, advice))?;
    let name = version.name;
    errln!("{shown} is a replica now; its snapshot {name} keeps the writes that were never sent");
    Ok(())
}

fn apply(
    order: &ReceiveRequest<'_>,
    input: BufReader<Input>,
    age_max: Option<Duration>,
) -> Result<()> {
    // The estimate counts zeroes, which take no space. The margin of the volume ends a stream that
    // does not fit.
    let options = job::Options { is_forced: true, ..Rate::default().options() };
    let work = || {
        receive::receive(order, input, &options).map_err(|why| match failure_of(&why).kind {
            ErrorKind::NoSpace => why.context("this site is full: lower --keep, or free space"),
            _ => why,
        })
    };
    let summary = lunfs_disks::expected::receiving(order.to, age_max, work)?;
    summary.warning.inspect(|warning| errln!("{warning}"));
    Ok(())
}

/// Fails unless each replica follows the sender. Another one may have come since its stream.
fn ensure_followed(request: &Request, replicas: &[Disk]) -> Result<()> {
    let admit = |(replica, wanted): (&Disk, &Replica)| {
        wanted.claim.map_or(Ok(()), |claim| pairs::admit(replica, claim, false))
    };
    replicas.iter().zip(&request.replicas).try_for_each(admit)
}

/// Makes a snapshot that all these locked replicas have their last recovery point. Returns its
/// number.
fn conclude(
    request: &Request,
    replicas: &[Disk],
    snapshot: &str,
    vm: Option<&SavedVm>,
) -> Result<u64> {
    require!(snapshot.starts_with(REPLICATED), Invalid, "{snapshot} is no snapshot of replication");
    ensure_followed(request, replicas)?;
    promotion::common_snapshot(replicas, Some(snapshot))?;
    let mut new = NewPoint { snapshot, ..NewPoint::default() };
    if let Some(vm) = vm {
        let name = vm.name()?;
        new.after = numbering::reserve(request, replicas, &name)?;
        new.lacks = vm.lacks(&vm.write_beside(replicas, "replica", snapshot)?)?;
        new.lacks.iter().for_each(|file| errln!("{} cannot start here without {file}", name.name));
        new.definition = vm.encode()?;
        new.vm = Some(name);
    }
    let number = points::add(replicas, new)?;
    for (replica, Replica { disk, .. }) in replicas.iter().zip(&request.replicas) {
        replica.set_xattr(ORIGINAL_XATTR, Some(disk.as_bytes()))?;
    }
    points::set_heads(replicas, snapshot).map(|()| number)
}

/// The snapshots of replication beyond the last `kept`. The head counts as one of those. The one
/// that has arrived last stays too, since the next stream builds on it.
fn expired(replica: &Disk, kept: usize) -> Result<Vec<String>> {
    let head = points::head(replica)?.unwrap_or_default();
    let last = promotion::last_received(replica)?.name;
    let names = points::in_order(replica)?.into_iter().map(|(version, _)| version.name);
    let is_old = |name: &String| name.starts_with(REPLICATED) && ![&head, &last].contains(&name);
    let mut old = Vec::from_iter(names.filter(is_old));
    old.truncate(old.len().saturating_sub(kept.saturating_sub(1)));
    Ok(old)
}

/// Deletes the expired snapshots of locked replicas.
fn prune(replicas: &[Disk], kept: usize) -> Result<()> {
    for replica in replicas {
        super::delete_old(replica, expired(replica, kept)?.iter().map(String::as_str));
    }
    Ok(())
}

/// Applies a lower `--keep` before the streams, which may not fit otherwise.
fn make_room(replicas: Vec<Disk>, kept: usize) -> Result<()> {
    let mut crowded = Vec::new();
    for replica in replicas {
        if points::head(&replica)?.is_some() && !expired(&replica, kept)?.is_empty() {
            crowded.push(replica);
        }
    }
    Contender::Stream.holding(&crowded, || prune(&crowded, kept))?;
    crowded.iter().try_for_each(snapshots::merge)
}
