//! Carries out the planned moves that this machine can make.
//!
//! A disk under a VM moves only on that VM's machine. Any machine moves the other files.
//!
//! Invariant: one worker at a time has the lock of a name, and decides from what the members have
//! then. So a kill at any point is mended by the next pass.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::{ErrorKind, request};
use lunfs_cli::out::errln;
use lunfs_ha::pool::verdict::{ARRIVING, LEAVING, LEFT, Sight};
use lunfs_ha::pool::{self, Backlog, Member, Pool, tree};
use lunfs_host::now_ms;
use lunfs_host::sys::text::{decode, encode};
use lunfs_mover::disk::Disk;
use lunfs_mover::disk_state::Operation;
use lunfs_mover::failure::failure_of;
use lunfs_mover::job::Options;
use lunfs_mover::relocate::{self, Order};
use lunfs_mover::scrub;

use super::finish::{self, disk_on, finish_disk, host_on, users_of};
use super::plain::{self, Side};
use super::plan::MoveRow;
use super::queue::{FAILURE_MAX, Limits, Move, Queue};
use super::remains::Obstacle;

/// A machine's worker.
pub struct Worker<'a> {
    pub options: &'a Options,
    /// Moves that have failed before this time are tried again.
    pub since_ms: u64,
    /// Learns of each move that this worker has made.
    pub report: &'a dyn Fn(&MoveRow),
}

/// The result of a pass.
#[derive(Default)]
pub struct Pass {
    pub done: Vec<MoveRow>,
    /// Left to other workers.
    pub pending: Vec<MoveRow>,
    /// Another worker is at one of those.
    pub is_busy: bool,
    pub failed: Vec<Obstacle>,
}

/// The result of an entry.
enum Outcome {
    Moved,
    /// Nothing is left to do.
    Obsolete,
    /// It is for this host, or follows another entry.
    Waits(Option<String>),
    Locked,
}

/// What an entry needs next.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    /// The move to the member at this position has committed.
    FinishDisk(usize),
    FinishFile(usize),
    /// It has, but its target is not to be found.
    Stranded,
    /// This other member has the name too.
    Duplicate(usize),
    /// It may move.
    Begin,
}

fn step_for(sights: &[Sight], from: usize) -> Step {
    use Sight::*;
    let find = |is_it: &dyn Fn(&Sight) -> bool| {
        (0..sights.len()).find(|at| *at != from && is_it(&sights[*at]))
    };
    match &sights[from] {
        Moved(id) => {
            find(&|it| matches!(it, Disk(own) | Incoming(own) | Partial(own) if own == id))
                .map_or(Step::Stranded, Step::FinishDisk)
        }
        // A member that is down may have the copy, and a file of that name be another.
        Left => find(&|it| *it == Arriving)
            .or(find(&|it| matches!(it, File | Disk(_)))
                .filter(|_| find(&|it| matches!(it, Down(_))).is_none()))
            .map_or(Step::Stranded, Step::FinishFile),
        own @ (File | Disk(_) | Link { .. }) => {
            let is_twin = |it: &Sight| matches!(it, Link { .. }) && it == own;
            find(&|it| !matches!(it, Absent | Down(_) | Partial(_) | Arriving) && !is_twin(it))
                .map_or(Step::Begin, Step::Duplicate)
        }
        _ => Step::Nothing,
    }
}

/// An entry whose name is locked.
struct Task<'a> {
    pool: &'a Pool,
    from: &'a Member,
    name: PathBuf,
    entry: &'a Move,
    limits: Limits,
    host: String,
    options: Options,
}

impl Worker<'_> {
    /// Goes once through the queues of the members that this machine can write.
    pub fn pass(&self, pool: &Pool) -> Result<Pass> {
        let mut pass = Pass::default();
        note_backlog(pool);
        for from in pool.members.iter().filter(|it| it.mount().is_ok_and(|it| !it.is_read_only())) {
            for entry in Queue::of(from)?.moves {
                let row = |host| MoveRow::of(pool, from, &entry, host);
                match self.attempt(pool, from, &entry)? {
                    Ok(Outcome::Moved) => {
                        note_backlog(pool);
                        (self.report)(&row(None));
                        pass.done.push(row(None));
                    }
                    Ok(Outcome::Obsolete) => {}
                    Ok(Outcome::Waits(host)) => pass.pending.push(row(host)),
                    Ok(Outcome::Locked) => {
                        pass.pending.push(row(entry.host.clone()));
                        pass.is_busy = true;
                    }
                    Err(why) => {
                        let path = format!("{}/{}", encode(&from.point), entry.name);
                        pass.failed.push(Obstacle { path, why });
                    }
                }
            }
        }
        note_backlog(pool);
        Ok(pass)
    }

    /// Runs an entry, and records its result. The inner error is that of the move.
    fn attempt(
        &self,
        pool: &Pool,
        from: &Member,
        listed: &Move,
    ) -> Result<Result<Outcome, String>> {
        let name = PathBuf::from(decode(&listed.name));
        ensure!(tree::is_name(&name), "the queue of {} is invalid", encode(&from.point));
        let Some(_lock) = finish::try_lock(from, &name)? else { return Ok(Ok(Outcome::Locked)) };
        let (Queue { moves, limits, .. }, pool) = (Queue::of(from)?, &pool.reload()?);
        let entry = moves.iter().find(|it| it.name == listed.name);
        let Some((entry, from)) = entry.zip(pool.member(&from.volume)) else {
            return Ok(Ok(Outcome::Obsolete));
        };
        let options = Options { rate: limits.rate, ..self.options.clone() };
        let task = Task { pool, from, name, entry, limits, host: host_on(from)?, options };
        if let Some(why) = entry.failure.clone().filter(|_| entry.failed_ms >= self.since_ms)
            && !task.has_committed()
        {
            return Ok(Err(why));
        }
        let result = task.run().map_err(|error| format!("{error:#}"));
        // After the move: a crash in between leaves an entry with nothing to do.
        match &result {
            Ok(Outcome::Waits(_)) => Ok(()),
            Ok(_) => Queue::change(from, |it| it.moves.retain(|it| it.name != entry.name)),
            Err(why) => Queue::edit(from, &entry.name, |it| {
                let start = why.char_indices().take_while(|(at, _)| *at < FAILURE_MAX);
                (it.failure, it.failed_ms) = (Some(start.map(|it| it.1).collect()), now_ms());
                it.host.get_or_insert_with(|| task.host.clone());
            }),
        }?;
        Ok(result)
    }
}

/// Tells this machine's monitoring what is left to do.
pub fn note_backlog(pool: &Pool) {
    let of = |member: &Member| {
        let Queue { moves, obstacles, .. } = Queue::of(member).ok()?;
        let failed = moves.iter().filter(|it| it.failure.is_some()).count();
        let blocked = failed + if member.is_draining { obstacles } else { 0 };
        Some((member.volume.clone(), Backlog { pending: moves.len() - failed, blocked }))
    };
    pool::note_backlog(&pool.record, &BTreeMap::from_iter(pool.members.iter().filter_map(of)));
}

impl Task<'_> {
    /// A guest may wait for such a move, so each pass tries it.
    fn has_committed(&self) -> bool {
        self.pool
            .sights(&self.name)
            .is_ok_and(|it| it.iter().any(|it| matches!(it, Sight::Moved(_))))
    }

    fn side(&self, member: &Member) -> Result<Side> {
        Side::of(member, &self.name)
    }

    fn dir(&self) -> &Path {
        self.name.parent().unwrap_or(&self.name)
    }

    fn run(&self) -> Result<Outcome> {
        let (Task { pool, from, name, .. }, members) = (self, &self.pool.members);
        if tree::directory(from.mount()?, self.dir())?.is_some() && self.side(from)?.has(LEAVING)? {
            plain::undo(&self.side(from)?)?;
        }
        let at = members.iter().position(|it| it.volume == from.volume).context("it has left")?;
        let sights = pool.sights(name)?;
        let down = members.iter().zip(&sights).find(|it| matches!(it.1, Sight::Down(_)));
        match (step_for(&sights, at), down) {
            (Step::FinishDisk(to), _) => match self.waiting_host()? {
                Some(host) => Ok(Outcome::Waits(Some(host))),
                None => finish_disk(from, &members[to], name).map(|()| Outcome::Moved),
            },
            (Step::FinishFile(to), _) => {
                plain::conclude(&self.side(from)?, &self.side(&members[to])?)
                    .map(|()| Outcome::Moved)
            }
            // A machine that lacks a member must not fail the moves that others can make.
            (_, Some(_)) => Ok(Outcome::Waits(None)),
            (Step::Nothing, _) => Ok(Outcome::Obsolete),
            (Step::Stranded, _) => bail!(
                "its move has committed, but no member has the new file: repeat the command that \
                 has moved it, or see docs/pools.md"
            ),
            (Step::Duplicate(other), _) => bail!(
                "{} has that name too: finish its move, or rename or delete one of them",
                encode(&members[other].point)
            ),
            (Step::Begin, _) => self.begin(&sights, &sights[at]),
        }
    }

    /// The other host that has suspended the exports of a moved disk, while that is mounted.
    fn waiting_host(&self) -> Result<Option<String>> {
        let disk = disk_on(self.from, &self.name)?;
        let had_exports = disk.history()?.role.is_some_and(|it| !it.exports.is_empty());
        let mounts = disk.call(request::Lease { holds: None })?.mounts;
        let is_there = |host: &String| had_exports && mounts.iter().any(|it| it.host == *host);
        let mut hosts =
            self.entry.host.clone().filter(is_there).into_iter().chain(users_of(&disk)?);
        Ok(hosts.find(|it| *it != self.host))
    }

    /// The other host that alone uses a disk.
    fn user(&self, disk: &Disk) -> Result<Option<String>> {
        let writer = disk.call(request::Disk { path: disk.path(), space: false })?.writer.flatten();
        let mut users = match writer {
            None if disk.check(Operation::Move).is_err() => Vec::from_iter(users_of(disk)?),
            writer => Vec::from_iter(writer),
        };
        let hosts = users.join(" and ");
        ensure!(users.len() < 2, "the hosts {hosts} use it: bring its VMs to one machine");
        Ok(users.pop().filter(|it| *it != self.host))
    }

    fn begin(&self, sights: &[Sight], own: &Sight) -> Result<Outcome> {
        let Task { pool, from, ref name, entry, .. } = *self;
        let to = entry.to.as_ref().and_then(|it| pool.member(it));
        let to = to.filter(|it| !it.is_draining && (from.is_draining || !entry.is_drain));
        // With both, the copy of an earlier move may be all that is left of another file.
        ensure!(!self.side(from)?.has(LEFT)?, "{}{LEFT} is an older file of that name", entry.name);
        for (member, sight) in pool.members.iter().zip(sights) {
            match sight {
                Sight::Arriving => self.side(member)?.remove(ARRIVING)?,
                Sight::Partial(_) if to.is_none_or(|it| it.volume != member.volume) => {
                    relocate::abort(&disk_on(from, name)?, &disk_on(member, name)?)?;
                }
                _ => {}
            }
        }
        let Some(to) = to else { return Ok(Outcome::Obsolete) };
        let disk = matches!(own, Sight::Disk(_)).then(|| disk_on(from, name)).transpose()?;
        let user = disk.as_ref().map(|it| self.user(it)).transpose()?.flatten();
        if user.is_some() || self.awaits_base(to)? {
            return Ok(Outcome::Waits(user));
        }
        let _stays = pool.hold(to)?;
        // Before the move: after a crash, only this tells on which machine a guest waits.
        Queue::edit(from, &entry.name, |it| {
            (it.host, it.failure) = (Some(self.host.clone()), None);
        })?;
        pool.create_directory(to, self.dir(), Some(from))?;
        match (disk, own) {
            (Some(disk), _) => return self.move_disk(&disk, &disk_on(to, name)?),
            (_, Sight::Link { .. }) => plain::move_link(&self.side(from)?, &self.side(to)?)?,
            _ => plain::move_file(&self.side(from)?, &self.side(to)?, &self.options)?,
        }
        Ok(Outcome::Moved)
    }

    /// Whether a file that an image names has yet to reach the target.
    fn awaits_base(&self, to: &Member) -> Result<bool> {
        let mut bases = self.entry.after.iter().flatten();
        let Some(base) = bases.find(|it| !to.point.join(decode(it)).exists()) else {
            return Ok(false);
        };
        let queues = self.pool.members.iter().map(Queue::of).collect::<Result<Vec<_>>>()?;
        let mut planned = queues.iter().flat_map(|it| &it.moves);
        ensure!(
            planned.any(|it| it.name == *base && it.failure.is_none()),
            "it needs {base}, which has not moved to {}",
            encode(&to.point)
        );
        Ok(true)
    }

    fn move_disk(&self, source: &Disk, to: &Disk) -> Result<Outcome> {
        let Limits { pause_max_ms, assume_reconnect, .. } = self.limits;
        let (pause_max, is_forced) =
            (Duration::from_millis(pause_max_ms), self.entry.after.is_some());
        if is_forced {
            // Only the refusal to part images is to be lifted, since the others follow.
            scrub::ensure_sound(source, &source.history()?.versions)?;
        }
        let order = Order { source, to, pause_max, assume_reconnect, keeps_name: true };
        match relocate::relocate(&order, &Options { is_forced, ..self.options.clone() }) {
            Ok(done) => drop(done.warning.inspect(|it| errln!("{}: {it}", to.shown()))),
            // The unfinished disk would keep the target's guests at the margin.
            Err(error) if failure_of(&error).kind == ErrorKind::NoSpace => {
                let is_removed = relocate::abort(source, to).is_ok();
                ensure!(!is_removed, "{}", error.root_cause());
                return Err(error);
            }
            // Its VM may have started elsewhere meanwhile.
            Err(error) => {
                return Ok(Outcome::Waits(Some(self.user(source).ok().flatten().ok_or(error)?)));
            }
        }
        Ok(Outcome::Moved)
    }
}

#[cfg(test)]
mod tests {
    use super::Sight::*;
    use super::{Sight, Step, step_for};

    #[test]
    fn an_original_is_given_up_only_for_its_own_copy() {
        let with = |sight: fn(String) -> Sight| sight("new".into());
        let link = |to: &str| Link { at: "l".into(), target: to.into(), uid: 0 };
        for (sights, wanted) in [
            (vec![Absent, Left, Arriving], Step::Nothing),
            (vec![Arriving, File], Step::Nothing),
            (vec![with(Moved), Absent, with(Partial)], Step::FinishDisk(2)),
            (vec![with(Moved), with(Disk), with(Down)], Step::FinishDisk(1)),
            (vec![with(Moved), Disk("other".into())], Step::Stranded),
            (vec![Left, File, Arriving], Step::FinishFile(2)),
            (vec![Left, File], Step::FinishFile(1)),
            (vec![Left, File, with(Down)], Step::Stranded),
            (vec![Left, Absent], Step::Stranded),
            (vec![File, Arriving], Step::Begin),
            (vec![File, Arriving, Left], Step::Duplicate(2)),
            (vec![File, File], Step::Duplicate(1)),
            (vec![with(Disk), with(Moved)], Step::Duplicate(1)),
            (vec![link("x"), link("x")], Step::Begin),
            (vec![link("x"), link("y")], Step::Duplicate(1)),
        ] {
            assert_eq!(step_for(&sights, 0), wanted, "{sights:?}");
        }
    }
}
