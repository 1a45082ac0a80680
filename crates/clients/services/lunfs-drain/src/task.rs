//! One planned move: what it needs next follows from what the members have.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_api::ErrorKind;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{failure_of, refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_disks::finish::{disk_on, finish_disk, is_mounted_by, users_of};
use lunfs_disks::plain::{self, Ending, Side, Time};
use lunfs_mover::job::Options;
use lunfs_mover::relocate::{self, MoveRequest};
use lunfs_paths::pool::verdict::{ARRIVING, LEAVING, LEFT, NameState};
use lunfs_paths::pool::{Member, Pool, tree};
use lunfs_sys::text::{decode, encode};

use crate::checks::{Departure, other_user};
use crate::inventory::{Kind, STILL_READ};
use crate::orphans;
use crate::queue::{Limits, Move, Queue};

/// The result of an entry.
pub enum Outcome {
    Moved,
    /// Nothing is left to do.
    Obsolete,
    /// A medium has moved, but VMs still read its original, which has this time.
    Lingers(Time),
    /// It is for this host, or follows another entry.
    Waits(Option<String>),
    Locked,
}

impl From<Ending> for Outcome {
    fn from(ending: Ending) -> Outcome {
        match ending {
            Ending::Complete => Outcome::Moved,
            Ending::Lingering(time) => Outcome::Lingers(time),
        }
    }
}

/// What an entry needs next.
#[derive(Debug, PartialEq, Eq)]
enum EntryAction {
    Nothing,
    /// The move of a disk to the member at this position has committed.
    FinishDisk(usize),
    /// The move of a plain file to the member at this position has committed.
    FinishFile(usize),
    /// The move has committed, but no member has its target.
    Stranded,
    /// This other member has the name too.
    Duplicate(usize),
    /// The file may move.
    Begin,
}

fn action_for(states: &[NameState], from: usize) -> EntryAction {
    use NameState::*;
    let find = |is_wanted: &dyn Fn(&NameState) -> bool| {
        (0..states.len()).find(|at| *at != from && is_wanted(&states[*at]))
    };
    match &states[from] {
        Moved(id) => {
            find(&|state| matches!(state, Disk(own) | Incoming(own) | Partial(own) if own == id))
                .map_or(EntryAction::Stranded, EntryAction::FinishDisk)
        }
        // A member that is down may have the copy, and a file of that name be another.
        Left => {
            let is_any_down = find(&|state| matches!(state, Down(_))).is_some();
            let named = find(&|state| matches!(state, File | Disk(_))).filter(|_| !is_any_down);
            let copy = find(&|state| *state == Arriving).or(named);
            copy.map_or(EntryAction::Stranded, EntryAction::FinishFile)
        }
        own @ (File | Disk(_) | Link { .. }) => {
            let is_duplicate = |state: &NameState| match state {
                Absent | Down(_) | Partial(_) | Arriving => false,
                Link { .. } => state != own,
                _ => true,
            };
            find(&is_duplicate).map_or(EntryAction::Begin, EntryAction::Duplicate)
        }
        _ => EntryAction::Nothing,
    }
}

/// An entry whose name is locked.
pub struct Task<'a> {
    pub pool: &'a Pool,
    pub from: &'a Member,
    pub name: PathBuf,
    pub entry: &'a Move,
    pub limits: Limits,
    pub host: String,
    pub options: Options,
}

impl Task<'_> {
    fn side(&self, member: &Member) -> Result<Side> {
        Side::of(member, &self.name)
    }

    fn dir(&self) -> &Path {
        self.name.parent().unwrap_or(&self.name)
    }

    pub fn run(&self) -> Result<Outcome> {
        let Task { pool, from, name, .. } = self;
        let members = &pool.members;
        if let Some(compared) = self.entry.lingering {
            return self.release(compared);
        }
        if tree::directory(from.mount()?, self.dir())?.is_some() && self.side(from)?.has(LEAVING)? {
            plain::undo(&self.side(from)?)?;
        }
        let at = members.iter().position(|member| member.volume == from.volume);
        let at = at.context("it has left")?;
        let states = pool.states_of(name)?;
        let is_any_down = states.iter().any(|state| matches!(state, NameState::Down(_)));
        match action_for(&states, at) {
            EntryAction::FinishDisk(to) => match self.waiting_host()? {
                Some(host) => Ok(Outcome::Waits(Some(host))),
                None => finish_disk(&disk_on(from, name)?, &disk_on(&members[to], name)?, true)
                    .map(|()| Outcome::Moved),
            },
            EntryAction::FinishFile(to) => {
                let (old, new) = (self.side(from)?, self.side(&members[to])?);
                plain::conclude(&old, &new).map(Outcome::from)
            }
            // A machine that lacks a member must not fail the moves that others can make.
            _ if is_any_down => Ok(Outcome::Waits(None)),
            EntryAction::Nothing => {
                let is_copy = |state: &NameState| {
                    matches!(state, NameState::Partial(_) | NameState::Arriving)
                };
                let is_gone =
                    states.iter().all(|state| *state == NameState::Absent || is_copy(state));
                let Some(at) = states.iter().position(is_copy).filter(|_| is_gone) else {
                    return Ok(Outcome::Obsolete);
                };
                refuse!(
                    Failed,
                    "it is gone: delete its unfinished copy on {}",
                    encode(&members[at].point)
                )
            }
            EntryAction::Stranded => refuse!(
                Failed,
                "its move has committed, but no member has the new file: repeat the command that \
                 has moved it, or see docs/pools.md"
            ),
            EntryAction::Duplicate(other) if states[other] == NameState::Left => {
                refuse!(Busy, "{STILL_READ}")
            }
            EntryAction::Duplicate(other) => refuse!(
                Exists,
                "{} has that name too: finish its move, or rename or delete one of them",
                encode(&members[other].point)
            ),
            EntryAction::Begin => self.begin(&states, &states[at]),
        }
    }

    /// Deletes the original of a medium once its readers have ended. The copy may be gone by then,
    /// as with its VM.
    fn release(&self, compared: Time) -> Result<Outcome> {
        let has_directory = tree::directory(self.from.mount()?, self.dir())?.is_some();
        if !has_directory || !self.side(self.from)?.has(LEFT)? {
            return Ok(Outcome::Obsolete);
        }
        let to = self.entry.begun.as_ref().and_then(|volume| self.pool.member(volume));
        let to = to.with_context(|| {
            format!("its new member is lost: rename {}{LEFT}, or delete it", self.entry.name)
        })?;
        if to.reached.is_err() {
            return Ok(Outcome::Lingers(compared));
        }
        plain::delete_original(&self.side(self.from)?, compared).map(Outcome::from)
    }

    /// The other host that has suspended the exports of a moved disk, while that is mounted.
    fn waiting_host(&self) -> Result<Option<String>> {
        let disk = disk_on(self.from, &self.name)?;
        let had_exports = disk.history()?.role.is_some_and(|role| !role.exports.is_empty());
        let mover = match &self.entry.host {
            Some(host) if had_exports && is_mounted_by(self.from, host)? => Some(host.clone()),
            _ => None,
        };
        Ok(mover.into_iter().chain(users_of(&disk)?).find(|host| *host != self.host))
    }

    fn begin(&self, states: &[NameState], own: &NameState) -> Result<Outcome> {
        use NameState::{Down, Left, Moved};
        // Unfinished copies are deleted below, so none may be that of a committed move.
        let kind = match own {
            NameState::Disk(_) => Kind::Disk,
            NameState::File => Kind::Plain,
            NameState::Link { .. } => Kind::Link,
            _ => unreachable!("the source has the file"),
        };
        assert!(!states.iter().any(|state| matches!(state, Down(_) | Left | Moved(_))));
        let Task { pool, from, ref name, entry, limits, .. } = *self;
        let to = entry.to.as_ref().and_then(|volume| pool.member(volume));
        let to = to.filter(|to| !to.is_draining && (from.is_draining || !entry.is_drain));
        // With both, the copy of an earlier move may be all that is left of another file.
        require!(
            !self.side(from)?.has(LEFT)?,
            Exists,
            "{}{LEFT} is an older file of that name",
            entry.name
        );
        let disk = (kind == Kind::Disk).then(|| disk_on(from, name)).transpose()?;
        for (member, state) in pool.members.iter().zip(states) {
            match state {
                NameState::Arriving => self.side(member)?.remove(ARRIVING)?,
                NameState::Partial(_) if to.is_none_or(|to| to.volume != member.volume) => {
                    orphans::give_up(&disk_on(from, name)?, Some(&disk_on(member, name)?))?;
                }
                _ => {}
            }
        }
        let Some(to) = to else {
            // Its unfinished copy may be on a member that is lost.
            disk.iter().try_for_each(relocate::free_snapshots)?;
            return Ok(Outcome::Obsolete);
        };
        // Only the host of its guest can make all checks.
        let user = disk.as_ref().map(|disk| other_user(disk, &self.host)).transpose()?.flatten();
        if user.is_some() || self.awaits_base(to)? {
            return Ok(Outcome::Waits(user));
        }
        let is_in_chain = entry.after.is_some();
        let forced_domains = &Queue::of(from)?.forced_domains;
        let departure =
            Departure { from, name, kind, is_in_chain, limits, forced_domains, direct: None };
        if let Some(user) = departure.admit()? {
            return Ok(Outcome::Waits(Some(user)));
        }
        let _stays = pool.hold(to)?;
        pool.create_directory(to, self.dir(), Some(from))?;
        departure.admit_target(to)?;
        // Before the move: after a crash, only this tells on which machine a guest waits.
        Queue::edit(from, entry, |stored| {
            (stored.host, stored.failure) = (Some(self.host.clone()), None);
            stored.begun = Some(to.volume.clone());
        })?;
        let (old, new) = (&self.side(from)?, &self.side(to)?);
        match disk {
            Some(disk) => self.move_disk(&disk, &disk_on(to, name)?),
            None if kind == Kind::Link => plain::move_link(old, new).map(|()| Outcome::Moved),
            None => plain::move_file(old, new, &self.options).map(Outcome::from),
        }
    }

    /// Whether a file that an image names has yet to reach the target.
    fn awaits_base(&self, to: &Member) -> Result<bool> {
        // A base that cannot be accessed keeps the image where it is.
        let mut bases = self.entry.after.iter().flatten();
        let Some(base) = bases.find(|base| !to.point.join(decode(base)).exists()) else {
            return Ok(false);
        };
        let queues = self.pool.members.iter().map(Queue::of).collect::<Result<Vec<_>>>()?;
        let mut planned = queues.iter().flat_map(|queue| &queue.moves);
        require!(
            planned.any(|other| other.name == *base && other.failure.is_none()),
            Failed,
            "it needs {base}, which has not moved to {}",
            encode(&to.point)
        );
        Ok(true)
    }

    fn move_disk(&self, source: &Disk, to: &Disk) -> Result<Outcome> {
        let Limits { pause_max_ms, assume_reconnect, .. } = self.limits;
        let pause_max = Duration::from_millis(pause_max_ms);
        // Images may be parted for a while, since the others follow.
        let is_forced = self.entry.after.is_some();
        let begin = &|| Ok(());
        let request =
            MoveRequest { source, to, pause_max, assume_reconnect, keeps_name: true, begin };
        let options = Options { is_forced, ..self.options.clone() };
        match relocate::relocate(&request, &options) {
            Ok(done) => drop(done.warning.inspect(|warning| errln!("{}: {warning}", to.shown()))),
            // The unfinished disk would keep the target's guests at the margin.
            Err(error) if failure_of(&error).kind == ErrorKind::NoSpace => {
                let is_removed = relocate::abort(source, to).is_ok();
                require!(!is_removed, NoSpace, "{}", error.root_cause());
                return Err(error);
            }
            // Its VM may have started elsewhere meanwhile.
            Err(error) => {
                let Ok(Some(host)) = other_user(source, &self.host) else { return Err(error) };
                return Ok(Outcome::Waits(Some(host)));
            }
        }
        Ok(Outcome::Moved)
    }
}

#[cfg(test)]
mod tests {
    use super::NameState::*;
    use super::{EntryAction, NameState, action_for};

    #[test]
    fn an_original_is_given_up_only_for_its_own_copy() {
        let with = |state: fn(String) -> NameState| state("new".into());
        let link = |to: &str| Link { at: "l".into(), target: to.into(), uid: 0 };
        for (states, wanted) in [
            (vec![Absent, Left, Arriving], EntryAction::Nothing),
            (vec![Arriving, File], EntryAction::Nothing),
            (vec![with(Moved), Absent, with(Partial)], EntryAction::FinishDisk(2)),
            (vec![with(Moved), with(Disk), with(Down)], EntryAction::FinishDisk(1)),
            (vec![with(Moved), Disk("other".into())], EntryAction::Stranded),
            (vec![Left, File, Arriving], EntryAction::FinishFile(2)),
            (vec![Left, File], EntryAction::FinishFile(1)),
            (vec![Left, File, with(Down)], EntryAction::Stranded),
            (vec![Left, Absent], EntryAction::Stranded),
            (vec![File, Arriving], EntryAction::Begin),
            (vec![File, Arriving, Left], EntryAction::Duplicate(2)),
            (vec![File, File], EntryAction::Duplicate(1)),
            (vec![with(Disk), with(Moved)], EntryAction::Duplicate(1)),
            (vec![link("x"), link("x")], EntryAction::Begin),
            (vec![link("x"), link("y")], EntryAction::Duplicate(1)),
        ] {
            assert_eq!(action_for(&states, 0), wanted, "{states:?}");
        }
    }
}
