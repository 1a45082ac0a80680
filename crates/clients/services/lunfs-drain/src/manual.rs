//! `lunfs disk move`: its names, its checks, and its entry in the queue of its source.
//!
//! Invariant: while a move by hand may have a snapshot or a waiting guest, it has an entry. Its
//! command shares the lock of the name, so a worker that gets that lock knows that the command has
//! ended. The worker then finishes the move if it has committed, and otherwise gives it up.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_client::control;
use lunfs_client::disk::{Disk, volume_of};
use lunfs_client::failure::require;
use lunfs_client::location::whole_mount;
use lunfs_client::terminal::out::errln;
use lunfs_disks::backing::{self, Change};
use lunfs_disks::finish::{self, Sharing, has_moved, host_on};
use lunfs_mover::job::{Options, Summary};
use lunfs_mover::relocate::{self, MoveRequest};
use lunfs_paths::pool::verdict::NameState;
use lunfs_paths::pool::{Member, tree};
use lunfs_paths::resolve::{self, NameOnMember, typed};
use lunfs_sys::now_ms;
use lunfs_sys::text::{decode, encode};
use lunfs_vm::records::census::Everyone;
use lunfs_vm::records::{Registry, copies, upkeep};

use crate::checks::hosts_without;
use crate::queue::{Manual, Move, Queue};

/// How long a command waits for the planned move of another name with the same lock.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(86_400);

/// The options of a move by hand.
#[derive(Clone, Copy)]
pub struct Limits {
    /// The longest last round that its guests accept.
    pub pause_max: Duration,
    /// Treat all clients as able to reconnect.
    pub assume_reconnect: bool,
}

/// The paths of the old disk and the new one. `to` is the argument, and `new` the path that it
/// stands for. But a disk of a pool keeps its name if `to` is the mount point of a member.
pub fn ends(source: &Path, to: &Path, new: PathBuf) -> Result<[PathBuf; 2]> {
    let mut old = resolve::real(source)?;
    let file = old.canonicalize().unwrap_or_else(|_| old.clone());
    let found = resolve::writable_name(&file)?.map(|disk| resolve::name_on_member(&disk));
    if let Some(NameOnMember { pool, member, name }) = found.transpose()?.flatten() {
        // After the commit the name leads to the new disk, but the same command must finish.
        let states = pool.states_of(&name).map_err(typed)?;
        let moved = states.iter().position(|state| matches!(state, NameState::Moved(_)));
        if let Some(from) =
            moved.map(|at| &pool.members[at]).filter(|from| from.volume != member.volume)
        {
            old = from.point.join(&name);
        }
        if lunfs_paths::pool::spelled(&resolve::name(to))
            .is_some_and(|(own, rest)| own == pool.record.name && rest == "")
        {
            resolve::point(to)?;
        }
        let root = control::mount_at(&to.canonicalize().unwrap_or_else(|_| to.into()))?;
        if let Some(root) = root.filter(|mount| mount.root == Path::new("/"))
            && let Some(target) = pool.member(&volume_of(&root)?)
        {
            pool.create_directory(target, name.parent().unwrap_or(&name), None).map_err(typed)?;
            return Ok([old, root.point.join(name)]);
        }
    }
    let size = old.metadata().map_or(0, |found| found.len());
    let new = resolve::place_unless_on_volume(&new, size)?;
    Ok([old, new])
}

/// Whether a VM of any machine has the disk by its present path, and so needs a link there.
fn is_named_by_vm(disk: &Disk) -> Result<bool> {
    let registry = Registry::open()?;
    // What this fails to store is still in libvirt's files.
    drop(copies::store_all(&registry));
    let everyone = Everyone::read(&registry)?;
    let recorded = everyone.entries.iter().map(|entry| &entry.record.vm);
    let mut all = recorded.chain(&everyone.own).chain(everyone.others.iter().map(|(_, vm)| vm));
    // A needless link does no harm.
    Ok(all.any(|vm| vm.is_unreadable || vm.files.contains(&disk.shown())))
}

/// Moves a disk, or finishes that.
pub fn run(source: &Disk, to: &Disk, limits: Limits, options: &Options) -> Result<Summary> {
    let order = Order::of(source, to)?;
    let _lock = order.as_ref().map(|order| order.lock(source)).transpose()?;
    let stay = admit(source, to)?;
    let keeps_name = stay.is_some();
    let begin = || {
        if !options.is_forced {
            let change =
                if keeps_name { Change::Move { is_forced: false } } else { Change::Removal };
            backing::ensure_unneeded(source, change)?;
        }
        if !keeps_name && is_named_by_vm(source)? {
            relocate::note_linked(source)?;
        }
        // Before the first snapshot: after a crash, only the entry tells that the move is orphaned.
        order.iter().try_for_each(Order::store)
    };
    let Limits { pause_max, assume_reconnect } = limits;
    let request =
        MoveRequest { source, to, pause_max, assume_reconnect, keeps_name, begin: &begin };
    let result = relocate::relocate(&request, options);
    let has_left_nothing = || anyhow::Ok(!to.partial().exists()? && !has_moved(source)?);
    if result.is_ok() || has_left_nothing().unwrap_or(false) {
        order.inspect(Order::remove);
    }
    // After a failure, the timer moves the record of its VM.
    drop(Registry::open().map(|registry| upkeep::follow_moves(&registry, true)));
    result
}

/// Removes what an unfinished move has left, unless it has committed.
pub fn abort(source: &Disk, to: &Disk) -> Result<()> {
    relocate::abort(source, to)?;
    Order::of(source, to)?.inspect(Order::remove);
    Ok(())
}

/// The entry of a move by hand, and the volume that stores it.
struct Order {
    from: Member,
    entry: Move,
}

impl Order {
    /// `None`: this process cannot reach the records of the source.
    fn of(source: &Disk, to: &Disk) -> Result<Option<Order>> {
        let mount = whole_mount(&source.mount);
        let is_reachable = mount.root == Path::new("/") && !mount.is_read_only();
        let is_name = tree::is_name(decode(&source.path()).as_ref());
        if !is_reachable || !is_name || !rustix::process::geteuid().is_root() {
            return Ok(None);
        }
        let (volume, point) = (volume_of(&mount)?, mount.point.clone());
        let from = Member { volume, point, is_draining: false, reached: Ok(mount) };
        let manual = Some(Manual { target: to.shown(), time_ms: now_ms() });
        let entry =
            Move { name: source.path(), host: Some(host_on(&from)?), manual, ..Move::default() };
        Ok(Some(Order { from, entry }))
    }

    /// Keeps workers away. `None`: the move has committed, and a guest may wait for its end.
    fn lock(&self, source: &Disk) -> Result<Option<File>> {
        let (name, began) = (PathBuf::from(decode(&self.entry.name)), Instant::now());
        let mut has_waited = false;
        loop {
            let lock = finish::try_lock(&self.from, &name, Sharing::Shared).context(UNSTORED)?;
            if lock.is_some() || has_moved(source)? {
                return Ok(lock);
            }
            let is_planned = |entry: &Move| {
                entry.name == self.entry.name && entry.is_at_work() && entry.manual.is_none()
            };
            let why =
                format!("a drain or a balance is moving {}; nothing was done", source.shown());
            require!(
                !Queue::of(&self.from)?.moves.iter().any(is_planned)
                    && began.elapsed() < LOCK_WAIT_MAX,
                Busy,
                "{why}"
            );
            if !std::mem::replace(&mut has_waited, true) {
                errln!("waiting for the end of a planned move; see `lunfs job list`");
            }
        }
    }

    fn store(&self) -> Result<()> {
        let stored = Queue::change(&self.from, |queue| {
            queue.moves.retain(|other| !other.is(&self.entry));
            queue.moves.push(self.entry.clone());
        });
        stored.context(UNSTORED)
    }

    /// After a failure, a worker finds that the entry has nothing left to do.
    fn remove(&self) {
        if Queue::of(&self.from)
            .is_ok_and(|queue| queue.moves.iter().any(|other| other.is(&self.entry)))
        {
            drop(Queue::remove(&self.from, &self.entry));
        }
    }
}

const UNSTORED: &str = "cannot note the move on its source (a full volume needs a few MiB)";

/// Refuses a move that would duplicate a name. If the disk keeps its name, the result keeps the
/// target in the pool.
fn admit(source: &Disk, to: &Disk) -> Result<Option<File>> {
    let Some(NameOnMember { pool, member, name }) = resolve::name_on_member(to)? else {
        return Ok(None);
    };
    let old = resolve::name_on_member(source)?.filter(|old| old.pool.record.id == pool.record.id);
    let from = match old {
        Some(old) if old.name == name => old.member,
        old => {
            pool.place(&name, 0, Some(&member.volume)).map_err(typed)?;
            if let Some(old) = old {
                let [old, new] = [old.name, name].map(|name| encode(pool.path(&name)));
                errln!("this renames {old} to {new}: change the VM that has it");
            }
            return Ok(None);
        }
    };
    let stay = pool.hold(&member).map_err(typed)?;
    let states = pool.states_of(&name).map_err(typed)?;
    let has_committed = has_moved(source)?;
    for (other, state) in pool.members.iter().zip(states).filter(|_| !has_committed) {
        let is_party = [&from.volume, &member.volume].contains(&&other.volume);
        let why = format!(
            "{} has that name too, or an unfinished move of it; nothing was done",
            encode(&other.point)
        );
        let is_clear = matches!(state, NameState::Absent | NameState::Down(_));
        require!(is_party || is_clear, Exists, "{why}");
    }
    // A failure costs only the warning.
    for host in hosts_without(&from, &member).unwrap_or_default() {
        errln!("host {host} has not mounted {}: no VM finds the disk there", encode(&member.point));
    }
    Ok(Some(stay))
}
