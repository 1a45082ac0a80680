//! `lunfs replicate --serve`: answers one request at the site of the replicas.

use std::io::{BufRead, BufReader, Read as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_cli::transfer::Rate;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{ErrorKind, failure_of, refuse, require, with_advice};
use lunfs_client::terminal::out::{self, errln};
use lunfs_format::xattr::ORIGINAL_XATTR;
use lunfs_mover::eviction::Contender;
use lunfs_mover::plan::REPLICATED;
use lunfs_mover::points::{self, NewPoint};
use lunfs_mover::reader::{Damage, Reader};
use lunfs_mover::receive::{self, Input, ReceiveRequest};
use lunfs_mover::{job, pairs, promotion, snapshots};
use lunfs_rules::advice;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::text::{decode, encode};
use lunfs_vm::LOCK_TIMEOUT;
use lunfs_vm::libvirt::copy::StatePaths;
use lunfs_vm::records::Registry;

use super::site::{Action, Event, Replica, Reply, Request, SILENCE_MAX, TOO_OLD};
use super::takeover::{self, Occasion, Takeover};
use super::{answer, lookup, numbering, sites};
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
        Action::State => answer_state(&request, &replicas, &mut reply)?,
        Action::Receive { age_max_ms, has_new_source } => {
            let to = replicas.first().context("the request names no replica")?;
            let has_new_source = *has_new_source;
            let order = ReceiveRequest { to, promotes: false, has_new_source, awaits_point: true };
            apply(&order, input, age_max_ms.map(Duration::from_millis))?;
        }
        Action::Conclude { snapshot, kept, vm } => {
            let bases = unsent_bases(&replicas, snapshot, vm.is_some())?;
            let work = || {
                let number = conclude(&request, &replicas, snapshot, vm.as_deref(), &bases)?;
                // Last: after a crash before this, a promotion still finds the earlier point.
                prune(&replicas, *kept).map(|()| number)
            };
            reply.point = Some(Contender::Stream.holding(&replicas, work)?);
            for replica in &replicas {
                lunfs_disks::expected::receiving(replica, None, || Ok(()))?;
            }
            require!(
                vm.is_none() || bases.is_empty(),
                Unsupported,
                "it cannot start from this point, since no stream has {}. `qemu-img rebase -b ''` \
                 makes an image independent",
                bases.join(", ")
            );
        }
        Action::Promote { snapshot, is_dry_run, starts } => {
            ensure_followed(&request, &replicas)?;
            let takeover = Takeover::of(replicas, snapshot)?;
            let registry = &Registry::open()?;
            let lock = takeover::lock(registry, &takeover.name, &takeover.disks)?;
            takeover.ensure_startable(registry)?;
            if !is_dry_run {
                let name = takeover.run(registry, &lock, Occasion::Switch)?.name;
                // The promotion stands without them.
                reply.claims = takeover.disks.iter().map(|disk| pairs::claim(disk).ok()?).collect();
                let finished = takeover::bring_up(registry, &takeover.name, *starts);
                let command = power::start_command(&name)?;
                finished
                    .with_context(|| format!("this site has it now, and `{command}` starts it"))?;
            }
        }
    }
    out::json(reply);
    Ok(())
}

/// Answers the news of a request, and with the states of its replicas.
fn answer_state(request: &Request, replicas: &[Disk], reply: &mut Reply) -> Result<()> {
    let Some(news) = &request.news else {
        reply.states = states(request, replicas, |_| Ok(()))?;
        return Ok(());
    };
    let registry = &Registry::open()?;
    reply.has_heard = true;
    match news.event {
        Event::Arrives => reply.is_in_use = !answer::give_way(registry, news)?,
        Event::Deleted => answer::note_deletion(registry, request, news)?,
        Event::Lives => {
            // A failover holds it from its own news until its promotion.
            let _lock = answer::lock(registry, &news.vm, replicas, LOCK_TIMEOUT)?;
            reply.successor = answer::successor(registry, request, news, replicas)?;
            if reply.successor.is_none() {
                let follow = |outdated: &[Disk]| answer::follow(registry, news, outdated);
                reply.states = states(request, replicas, follow)?;
            }
            if let Some(first) = replicas.first() {
                reply.place = sites::place_of(registry, first, &request.dir);
            }
        }
    }
    Ok(())
}

/// Checks the sender, and makes room for its streams. The disks that a failover has replaced by the
/// sender's become replicas, after `follow` has got them.
fn states(
    request: &Request,
    replicas: &[Disk],
    follow: impl Fn(&[Disk]) -> Result<()>,
) -> Result<Vec<String>> {
    let mut own = Vec::new();
    let mut outdated = Vec::new();
    for (replica, wanted) in replicas.iter().zip(&request.replicas) {
        let Some(history) = replica.find_history()? else { continue };
        if history.role.is_none() {
            ensure_outdated(request, replica, wanted)?;
            outdated.push(replica.clone());
            continue;
        }
        promotion::ensure_replica(replica)?;
        let has_lineage = replica.lineage()?.as_ref() == Some(&wanted.lineage);
        if let Some(claim) = wanted.claim
            && has_lineage
            && !request.has_new_source
        {
            // Only a stream shows what it builds on, and is checked again.
            pairs::admit(replica, claim, true)?;
            if pairs::admit(replica, claim, false).is_ok() {
                own.push(replica.clone());
            }
        }
    }
    // First: after a crash in between, their VM must not start with the others.
    follow(&outdated)?;
    demote(&outdated)?;
    make_room(own, request.kept).unwrap_or_else(|why| errln!("old snapshots stay: {why:#}"));
    replicas.iter().map(|replica| Ok(receive::state(replica)?.to_string())).collect()
}

/// Fails unless a failover has replaced an ordinary disk by the sender's, which may demote it.
fn ensure_outdated(request: &Request, disk: &Disk, wanted: &Replica) -> Result<()> {
    let shown = disk.shown();
    let own = pairs::next_claim(disk)?;
    match wanted.claim {
        Some(claim) if own.is_outdated_by(claim) && request.demotes_outdated => Ok(()),
        Some(claim) if own.is_outdated_by(claim) => refuse!(
            Invalid,
            "{shown} is no replica, and is outdated since the sender's disk was promoted. {} makes \
             it one, and keeps its last state",
            advice!("lunfs disk demote {}", shown)
        ),
        Some(claim) if claim.is_outdated_by(own) => refuse!(
            Invalid,
            "{shown} is no replica: it was promoted, and has the newer data. Do not demote it, and \
             stop the VM at the sending site. `lunfs vm switch` at this site returns the VM"
        ),
        _ if disk.lineage()?.as_ref() != Some(&wanted.lineage) => refuse!(
            Exists,
            "{shown} is no replica, and is unrelated to the sender's disk; nothing was done: \
             give another directory with --to"
        ),
        _ => refuse!(
            Invalid,
            "{shown} is no replica, and may have newer data than the sender's disk; nothing was \
             done. Choose the site whose data counts, and run `lunfs disk demote` on the disks of \
             the other"
        ),
    }
}

/// Demotes outdated disks, or none if one is in use.
fn demote(disks: &[Disk]) -> Result<()> {
    let advice = "That disk is outdated since a failover, and must become a replica. If its VM is \
                  under HA there, stop it with `lunfs ha stop`";
    for disk in disks {
        disk.check(Operation::Demote).map_err(|why| with_advice(&why, advice))?;
    }
    for disk in disks {
        let name = promotion::demote(disk).map_err(|why| with_advice(&why, advice))?.name;
        let shown = disk.shown();
        errln!(
            "{shown} is a replica now; its snapshot {name} keeps the writes that were never sent"
        );
    }
    Ok(())
}

/// The backing files that the images of a snapshot lack here. For a VM, any file at that path may
/// be another one.
fn unsent_bases(replicas: &[Disk], snapshot: &str, is_vm: bool) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for replica in replicas {
        if replica.is_raw()? {
            continue;
        }
        let image = Reader::open(replica, &replica.version(snapshot)?, Damage::Accepted)?;
        for name in image.needed_files()? {
            let path = Path::new(&decode(&replica.shown())).with_file_name("").join(name);
            if is_vm || !path.exists() {
                all.push(encode(path));
            }
        }
    }
    Ok(all)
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
    bases: &[String],
) -> Result<u64> {
    require!(snapshot.starts_with(REPLICATED), Invalid, "{snapshot} is no snapshot of replication");
    ensure_followed(request, replicas)?;
    promotion::common_snapshot(replicas, Some(snapshot))?;
    let mut new = NewPoint { snapshot, lacks: bases.into(), ..NewPoint::default() };
    if let Some(vm) = vm {
        let name = vm.name()?;
        new.after = numbering::reserve(request, replicas, &name)?;
        new.lacks.extend(vm.lacks(&vm.on(replicas, StatePaths::default(), snapshot)?)?);
        if takeover::has_rival(&Registry::open()?, &name)? {
            new.lacks.push("its name, which another VM has here".into());
        }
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
