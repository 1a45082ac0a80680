//! The steps of a move up to its commit.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::request::{self, Protocol};
use lunfs_api::transfer::{self, History, Role, Version};
use lunfs_api::{ErrorKind, Request};
use lunfs_client::failure::{is_reply, require};
use lunfs_rules::relocation::{MoveStep, Outcome};

use super::{MoveRequest, OF_MOVE, boot, prepare_commit};
use crate::mirror::Mirror;
use crate::plan::TEMPORARY;
use crate::room::Room;
use crate::{archived, snapshots, traits};

/// A round that is this quick is followed by the last one.
const QUICK: Duration = Duration::from_millis(100);
const ROUNDS_MAX: u32 = 30;
/// Commits that find the source changed or open.
const COMMITS_MAX: u32 = 3;
/// How long the exports stay away beyond the longest pause, if the command dies.
const SUSPENSION: Duration = Duration::from_secs(5);

pub(super) struct Rounds<'a, 'b> {
    mirror: &'a mut Mirror<'b>,
    order: &'a MoveRequest<'a>,
    round: u32,
    commits: u32,
    /// The duration of the last round.
    took: Duration,
    /// The snapshot of the last round.
    last: Version,
    /// The role that commits.
    role: Role,
    /// The file exports can be passed to the target's daemon.
    parks: bool,
}

impl<'a, 'b> Rounds<'a, 'b> {
    pub fn new(mirror: &'a mut Mirror<'b>, order: &'a MoveRequest<'a>) -> Rounds<'a, 'b> {
        Rounds {
            mirror,
            order,
            round: 0,
            commits: 0,
            took: Duration::MAX,
            last: Version::default(),
            role: Role::default(),
            parks: false,
        }
    }

    /// `None`: the step follows the commit.
    pub fn execute(&mut self, step: MoveStep) -> Option<Result<Outcome>> {
        let result = match step {
            MoveStep::Copy => return Some(self.copy_round()),
            MoveStep::Suspend => self.suspend(),
            MoveStep::CopyRest => self.copy(transfer::TransferStep::CatchingUp),
            MoveStep::Commit => self.commit(),
            MoveStep::Resume => {
                self.resume();
                Ok(())
            }
            MoveStep::Name
            | MoveStep::Pass
            | MoveStep::Open
            | MoveStep::Export
            | MoveStep::Retire => return None,
        };
        Some(match result {
            Ok(()) if step == MoveStep::Commit => {
                self.mirror.target.release().map(|()| Outcome::Done)
            }
            Ok(()) => Ok(Outcome::Done),
            Err(e) if is_reply(&e, &ErrorKind::Busy) && self.commits < COMMITS_MAX => {
                Ok(Outcome::NotYet)
            }
            Err(error) => {
                self.resume();
                Err(error)
            }
        })
    }

    fn copy_round(&mut self) -> Result<Outcome> {
        require!(
            self.round < ROUNDS_MAX,
            Busy,
            "its guest writes faster than the disk is copied, so the last round would take {:.1} \
             s: raise --rate or --max-pause, or wait for a quieter time",
            self.took.as_secs_f64()
        );
        let step = match self.took {
            Duration::MAX => self.check_exports().map(|_| transfer::TransferStep::Copying)?,
            _ => transfer::TransferStep::CatchingUp,
        };
        let (began, before) = (Instant::now(), self.took);
        let planned = self.order.source.history()?.versions;
        self.round += 1;
        if let Err(error) = self.copy(step) {
            // A backup deletes the snapshot of the one before.
            let has_lost_one =
                |now: History| planned.iter().any(|version| !now.versions.contains(version));
            let may_pass =
                self.round < ROUNDS_MAX && self.order.source.history().is_ok_and(has_lost_one);
            return if may_pass { Ok(Outcome::NotYet) } else { Err(error) };
        }
        self.took = began.elapsed();
        self.mirror.prune(Some(&self.last))?;
        let is_idle = self.check_exports()?.is_empty();
        let has_settled =
            self.took > before.saturating_sub(before / 4) && self.took <= self.order.pause_max;
        // A throttled mover may never catch up with the guest that throttles it.
        self.mirror.target.job.pace.ignore_guests();
        if !(is_idle || self.took <= QUICK || has_settled) {
            return Ok(Outcome::NotYet);
        }
        if !is_idle {
            let full = "the new volume has filled up, and its guest would run out of space";
            Room::of(&self.mirror.target.disk)?.ensure(1).context(full)?;
        }
        let is_outdated =
            |version: &Version| version.name.starts_with(TEMPORARY) && *version != self.last;
        snapshots::discard(&self.mirror.target.disk, is_outdated)?;
        self.role = Role { boot: boot(), ..prepare_commit(self.mirror, self.order.to)? };
        self.commits += 1;
        Ok(Outcome::Done)
    }

    /// Returns the exports, or fails if they could not follow.
    fn check_exports(&mut self) -> Result<Vec<Request>> {
        let exports = self.order.suspend(Duration::ZERO, true)?;
        let target = &self.mirror.target.disk;
        self.parks = exports
            .iter()
            .any(|export| matches!(export, Request::Export { protocol: Protocol::File, .. }));
        if self.parks {
            let (path, id) = (target.path(), target.history()?.id);
            target.call(request::AdoptExports { path, id, offer: None })?;
        }
        Ok(exports)
    }

    fn copy(&mut self, step: transfer::TransferStep) -> Result<()> {
        self.last = self.order.source.snapshot(&format!("{}{OF_MOVE}", self.mirror.prefix))?;
        if step == transfer::TransferStep::Copying {
            archived::seed(self.order.source, &self.mirror.target, &self.last)?;
        }
        self.mirror.reach(&self.last, |_| true, step)
    }

    fn suspend(&mut self) -> Result<()> {
        self.role.exports = self.order.suspend(self.order.pause_max + SUSPENSION, self.parks)?;
        self.mirror.target.job.pace.set_urgent(!self.role.exports.is_empty());
        Ok(())
    }

    fn commit(&self) -> Result<()> {
        let (source, target) = (self.order.source, &self.mirror.target.disk);
        // The guest may have written a header since `prepare_commit`.
        if source.is_raw()? && !target.is_raw()? {
            target.set_identity(Some(source.serial()?), true)?;
        }
        traits::set_modified(target, traits::modified(source)?)?;
        archived::disown_source(source, target)?;
        source.set_role(Some(&self.role), Some(&self.last.name))
    }

    fn resume(&self) {
        self.mirror.target.job.pace.set_urgent(false);
        // Otherwise they return after their time, or with the next daemon.
        drop(self.order.suspend(Duration::ZERO, true));
    }
}
