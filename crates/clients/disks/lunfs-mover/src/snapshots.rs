//! Deletes snapshots, for all commands.
//!
//! Invariant: the checksums of the data that stays pass to a snapshot that stays, before the first
//! deletion. The daemon removes those of each deleted snapshot.

use anyhow::{Context, Result};
use lunfs_api::transfer::{RoleKind, Version};
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{failure_of, is_refused_by, is_reply, refused_by};
use lunfs_rules::disk_state::{Condition, Fact};
use lunfs_sys::HostError;

use crate::plan::{REPLICATED, TEMPORARY};
use crate::scrub::{self, is_damage};
use crate::{points, traits};

/// Which refusals a deletion heeds. None removes a snapshot that is being read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// All: a damaged snapshot stays, and so does the last one of a replica.
    Guarded,
    /// For a command's own snapshots: only a failure to pass checksums or findings on.
    Routine,
    /// None.
    Forced,
}

/// A snapshot that is to be deleted.
#[derive(Clone, Copy)]
pub struct Leaving<'a> {
    /// Its name.
    pub name: &'a str,
    /// With [`Mode::Guarded`]: its ID, so that one that has taken its name meanwhile stays.
    pub id: Option<&'a str>,
}

/// Deletes snapshots in this order. `ended` gets the index and the result of each, and may stop
/// the rest.
pub fn delete(
    disk: &Disk,
    leaving: &[Leaving<'_>],
    mode: Mode,
    mut ended: impl FnMut(usize, Result<()>) -> Result<()>,
) -> Result<()> {
    // First: after a crash in between, two snapshots have the checksums rather than none.
    pass_checksums_on(disk, leaving, mode)?;
    let mut all = leaving.iter().enumerate();
    all.try_for_each(|(index, snapshot)| ended(index, delete_one(disk, *snapshot, mode)))
}

fn delete_one(disk: &Disk, snapshot: Leaving<'_>, mode: Mode) -> Result<()> {
    if mode == Mode::Guarded && snapshot.name.starts_with(REPLICATED) {
        let is_head = points::head(disk)?.is_some_and(|head| head == snapshot.name);
        // The daemon guards only the last snapshot, which the other disks of the VM may lack.
        if is_head && disk.history()?.role.is_some_and(|role| role.kind == RoleKind::Replica) {
            let fact = Fact { condition: Condition::LastSnapshot, user: None };
            return Err(refused_by(&fact, &disk.shown()));
        }
    }
    ask_daemon(disk, snapshot, mode)?;
    // After the deletion, which may be refused. A record that a crash or a failure leaves is never
    // read, and ends with the disk.
    drop(points::forget(disk, snapshot.name));
    Ok(())
}

/// Returns the space of deleted snapshots now, unless that is left to the host of the guest.
pub fn merge(disk: &Disk) -> Result<()> {
    match traits::run_job(disk, request::StartMerge { path: disk.path() }) {
        Err(error) if is_refused_by(&error, Condition::WrittenElsewhere) => Ok(()),
        merged => merged,
    }
}

/// Deletes those of a command's own snapshots for which `is_unwanted` holds.
pub fn discard(disk: &Disk, is_unwanted: impl Fn(&Version) -> bool) -> Result<()> {
    let versions = disk.history()?.versions;
    let unwanted = versions.iter().filter(|version| is_unwanted(version));
    let leaving = Vec::from_iter(unwanted.map(|version| Leaving { name: &version.name, id: None }));
    delete(disk, &leaving, Mode::Routine, |_, deleted| deleted)
}

fn ask_daemon(disk: &Disk, Leaving { name, id }: Leaving<'_>, mode: Mode) -> Result<()> {
    let path = disk.path();
    let name = name.into();
    match (mode, id) {
        (Mode::Guarded, None) => disk.call(request::DeleteSnapshot { path, name }).map(drop),
        (Mode::Guarded, Some(id)) => {
            match disk.call(request::DeleteSnapshotWithId { path, name, id: id.into() }) {
                // Another command has deleted it meanwhile.
                Err(error) if is_reply(&error, &ErrorKind::NotFound) => Ok(()),
                reply => reply.map(drop),
            }
        }
        (Mode::Routine | Mode::Forced, id) => {
            assert!(id.is_none(), "this request would ignore the ID");
            disk.call(request::DiscardSnapshot { path, name }).map(drop)
        }
    }
}

fn pass_checksums_on(disk: &Disk, leaving: &[Leaving<'_>], mode: Mode) -> Result<()> {
    // These take no checksums from other snapshots, and a paused guest may wait for their deletion.
    if leaving.iter().all(|snapshot| snapshot.name.starts_with(TEMPORARY)) {
        return Ok(());
    }
    let is_leaving = |version: &Version| leaving.iter().any(|other| other.name == version.name);
    // Otherwise the daemon refuses to delete a snapshot with findings, or the user has forced that.
    let must_pass = mode == Mode::Routine && scrub::has_findings_to_pass_on(disk, is_leaving)?;
    let passed = match scrub::pass_on(disk, is_leaving) {
        // The damage is a finding now, and passes on as that.
        Err(error) if is_damage(&error) && mode != Mode::Guarded => {
            scrub::pass_on(disk, is_leaving)
        }
        passed => passed,
    };
    match passed {
        Err(error) if mode == Mode::Forced || !must_pass && may_lose_checksums(&error) => Ok(()),
        Err(error) if is_damage(&error) => Err(error),
        passed => passed.context("cannot compare it with its checksums; no snapshot was deleted"),
    }
}

/// Whether a deletion goes on after this failure to pass checksums on. A scrub makes new ones.
fn may_lose_checksums(error: &anyhow::Error) -> bool {
    let failure = failure_of(error);
    match failure.kind {
        // A full volume must still be pruned.
        ErrorKind::NoSpace => true,
        // The daemon's socket is missing.
        ErrorKind::NotFound
            if error.downcast_ref().is_some_and(|cause: &HostError| !cause.is_refusal()) =>
        {
            false
        }
        // Another command uses or has deleted a snapshot.
        ErrorKind::Busy | ErrorKind::NotFound => true,
        // Each deletion is refused.
        ErrorKind::Denied | ErrorKind::NotADisk => true,
        ErrorKind::Corrupt => false,
        // The state of the disk allows no reader.
        _ => failure.condition.is_some(),
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use lunfs_api::Failure;
    use rustix::io::Errno;

    use super::*;

    /// After a time-out, `snapshot prune` deleted the only snapshot that had checksums.
    #[test]
    fn a_prune_gives_up_checksums_for_lack_of_space_but_not_after_a_failure() {
        let reply = |kind| anyhow::Error::from(HostError::of_daemon(Failure::new(kind, "why")));
        assert!(may_lose_checksums(&reply(ErrorKind::NoSpace)));
        assert!(may_lose_checksums(&io::Error::from(Errno::NOSPC).into()));
        assert!(!may_lose_checksums(&reply(ErrorKind::Corrupt)));
        assert!(may_lose_checksums(&reply(ErrorKind::NotFound)));
        assert!(!may_lose_checksums(&HostError::io("no socket", Errno::NOENT).into()));
        let timeout = HostError::timeout("no response").into();
        let failures = [timeout, reply(ErrorKind::Io), reply(ErrorKind::Failed), Errno::IO.into()];
        assert!(!failures.iter().any(may_lose_checksums));
    }
}
