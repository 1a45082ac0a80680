//! What refuses the move of one file. A plan and its workers both ask here, so that a dry run shows
//! the real obstacles. Nothing here changes a file.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Result;
use lunfs_api::reply::HostState;
use lunfs_api::request::{self, PARTIAL_SUFFIX};
use lunfs_client::disk::{Disk, call};
use lunfs_client::failure::{is_refused_by, refuse, require};
use lunfs_disks::backing::{self, Change};
use lunfs_disks::finish::{disk_on, host_on, users_of};
use lunfs_disks::plain::Side;
use lunfs_mover::relocate;
use lunfs_paths::pool::verdict::{ARRIVING, LEFT};
use lunfs_paths::pool::{Member, tree};
use lunfs_rules::disk_state::{Condition, Operation};
use lunfs_sys::text::encode;
use lunfs_vm::libvirt::DirectFiles;

use crate::domains;
use crate::inventory::Kind;
use crate::queue::Limits;

/// A file that is to leave its member.
pub struct Departure<'a> {
    pub from: &'a Member,
    pub name: &'a Path,
    pub kind: Kind,
    /// It moves together with the images that it names, or that name it.
    pub is_in_chain: bool,
    pub limits: Limits,
    /// The domains that do not keep it back.
    pub forced_domains: &'a BTreeSet<String>,
    /// What this machine's domains open directly, if that has just been read.
    pub direct: Option<&'a DirectFiles>,
}

impl Departure<'_> {
    /// Fails if the file cannot leave now. Returns the other host that alone can move it.
    pub fn admit(&self) -> Result<Option<String>> {
        let Departure { from, name, kind, limits, .. } = *self;
        let suffix = if kind == Kind::Disk { PARTIAL_SUFFIX } else { ARRIVING };
        let longest = tree::NAME_MAX - suffix.len();
        let is_short = name.file_name().is_some_and(|name| name.len() <= longest);
        require!(
            is_short,
            Invalid,
            "its name is too long to move: give it one of up to {longest} bytes"
        );
        let side = Side::of(from, name)?;
        // With both, the copy of an earlier move may be all that is left of another file.
        require!(!side.has(LEFT)?, Exists, "{}{LEFT} is an older file of that name", encode(name));
        if !limits.is_forced {
            domains::ensure_unused(from, name, self.direct, self.forced_domains)?;
        }
        match kind {
            Kind::Disk => self.admit_disk(&disk_on(from, name)?),
            Kind::Plain => side.ensure_movable().map(|()| None),
            _ => Ok(None),
        }
    }

    fn admit_disk(&self, disk: &Disk) -> Result<Option<String>> {
        disk.check_data(Operation::ReadSnapshot, None)?;
        if !self.is_in_chain {
            backing::ensure_unneeded(disk, Change::Move { is_forced: self.limits.is_forced })?;
        }
        let user = other_user(disk, &host_on(self.from)?)?;
        match &user {
            Some(host) => ensure_exported_by(disk, host)?,
            None => relocate::foresee(disk, self.limits.assume_reconnect)?,
        }
        Ok(user)
    }

    /// Fails if the file would be out of the reach of its users on a member.
    pub fn admit_target(&self, to: &Member) -> Result<()> {
        if !self.limits.is_forced {
            ensure_same_hosts(self.from, to)?;
        }
        // The directories above a file decide who reaches it. Missing ones are created alike.
        let access = |dir: &Path| {
            anyhow::Ok(tree::stat(dir)?.map(|found| (found.uid(), found.gid(), found.mode())))
        };
        for dir in self.name.ancestors().skip(1) {
            let [old, new] = [self.from, to].map(|member| member.point.join(dir));
            require!(
                access(&new)?.is_none() || access(&new)? == access(&old)?,
                Invalid,
                "give {} the owner and mode of {}",
                encode(new),
                encode(old)
            );
        }
        Ok(())
    }
}

/// The conditions that refuse a move on the host of the disk's guest too.
fn obstacles_on_any_host() -> impl Iterator<Item = Condition> {
    let all = Condition::ALL.iter().copied();
    all.filter(|condition| Operation::Move.is_refused_by(*condition) && !condition.is_use())
}

/// The host other than `own` that alone uses a disk.
pub fn other_user(disk: &Disk, own: &str) -> Result<Option<String>> {
    let writer = disk.call(request::Disk { path: disk.path(), space: false })?.writer;
    let mut users = match writer {
        Some(other) if other != own => vec![other],
        _ => match disk.check(Operation::Move) {
            Ok(()) => Vec::new(),
            Err(why) if obstacles_on_any_host().any(|it| is_refused_by(&why, it)) => {
                return Err(why);
            }
            // Any other failure leads to the costlier question, which reports its own errors.
            Err(_) => Vec::from_iter(users_of(disk)?),
        },
    };
    let hosts = users.join(" and ");
    require!(users.len() < 2, Busy, "the hosts {hosts} use it: bring its VMs to one machine");
    Ok(users.pop().filter(|host| host != own))
}

/// Fails unless another host uses a disk through an export, with which it can move there.
fn ensure_exported_by(disk: &Disk, host: &str) -> Result<()> {
    let found = disk.call(request::Disk { path: disk.path(), space: true })?;
    let conditions = found.conditions.unwrap_or_default();
    let find = |wanted: Condition| conditions.iter().find(|found| found.name == wanted.name());
    for condition in obstacles_on_any_host() {
        if let Some(found) = find(condition) {
            refuse!(Busy, "{}. {}", found.text, condition.remedy(&disk.shown()));
        }
    }
    if let Some(reader) = find(Condition::SnapshotRead) {
        refuse!(Busy, "{}: end that, or wait for its end", reader.text);
    }
    // A writer that has just ended no longer refuses the move.
    let is_unused = || {
        !disk.check(Operation::Move).is_err_and(|error| {
            Condition::ALL.iter().any(|condition| is_refused_by(&error, *condition))
        })
    };
    require!(
        find(Condition::ExportedElsewhere).is_some() || is_unused(),
        Busy,
        "host {host} uses it without an export: stop that VM or program"
    );
    Ok(())
}

/// The other hosts that have mounted `from`, but not `to`.
pub fn hosts_without(from: &Member, to: &Member) -> Result<Vec<String>> {
    let hosts_of = |member: &Member| {
        let mut all = call(member.mount()?, request::Hosts)?;
        all.retain(|host| host.state == HostState::Live);
        anyhow::Ok(BTreeSet::from_iter(all.iter().filter_map(|host| host.name().map(String::from))))
    };
    let mut lacking = &hosts_of(from)? - &hosts_of(to)?;
    lacking.remove(&host_on(from)?);
    Ok(Vec::from_iter(lacking))
}

/// Fails if a host would lose the files that move from one member to another.
pub fn ensure_same_hosts(from: &Member, to: &Member) -> Result<()> {
    let hosts = hosts_without(from, to)?.join(", ");
    require!(
        hosts.is_empty(),
        Unsupported,
        "{} is not mounted on {hosts}, where the VMs of {} could not start after the move. Mount \
         it there, or use `pool drain --force`",
        encode(&to.point),
        encode(&from.point)
    );
    Ok(())
}
