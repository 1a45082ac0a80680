//! Finds the expectations of a routine on any volume of this machine, and notes its attempts there.
//!
//! An expectation stays on the volume that had its disk when it was added, also after a move, until
//! that volume leaves its pool.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_api::transfer::RoleKind;
use lunfs_api::watchlist::{Change, Expectation, Routine, Subject, Watchlist};
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_client::terminal::time::ms;
use lunfs_client::watchlist::Store;
use lunfs_client::{control, wait};
use lunfs_mover::{points, promotion};
use lunfs_paths::pool::record::Record;
use lunfs_paths::series::Known;
use lunfs_rules::census::KnownVm;
use lunfs_sys::text::{decode, encode};
use lunfs_sys::{Mount, now_ms, process};

/// The limit of a replica for which none was given.
pub const REPLICA_AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The same for the backup of a VM.
pub const BACKUP_AGE_MAX: Duration = Duration::from_secs(36 * 3600);
/// How long a success waits for a daemon that is being replaced.
const RETURN_MAX: Duration = Duration::from_secs(30);

/// The lists of this machine and of its writable mounts.
pub struct Expectations {
    /// One for each volume, and then that of the machine.
    lists: Vec<(Store, Watchlist)>,
    /// Why lists are missing.
    pub unreadable: Vec<anyhow::Error>,
    pools: Known,
}

/// The limit of an expectation.
#[derive(Clone, Copy)]
pub enum Limit {
    /// It stays as it is. Nothing is added.
    Unchanged,
    /// This is for a new one.
    Default(Duration),
    /// This replaces any other.
    Given(Duration),
}

impl Limit {
    /// The limit that a user has given, or else `otherwise`.
    pub fn given_or(given: Option<Duration>, otherwise: Limit) -> Limit {
        given.map_or(otherwise, Limit::Given)
    }
}

/// The outcome of an attempt: the time of its data since 1970, or why it has failed.
pub type Outcome = Result<u64, String>;

impl Expectations {
    /// Reads the lists of all volumes.
    pub fn read() -> Expectations {
        match control::lunfs_mounts() {
            Ok(mounts) => Expectations::of(mounts),
            Err(why) => {
                Expectations { unreadable: vec![why.into()], ..Expectations::of(Vec::new()) }
            }
        }
    }

    /// Reads the list of one volume, for what concerns that alone.
    pub fn of_volume(mount: &Mount) -> Expectations {
        let mut own = Expectations::of(vec![mount.clone()]);
        own.lists.retain(|(store, _)| matches!(store, Store::Volume(_)));
        own
    }

    fn of(mut mounts: Vec<Mount>) -> Expectations {
        mounts.retain(|mount| !mount.is_read_only());
        let (mut lists, mut unreadable, mut volumes) = (Vec::new(), Vec::new(), BTreeSet::new());
        for mount in mounts {
            let (point, store) = (encode(&mount.point), Store::Volume(mount));
            match store.read() {
                Ok(list) if list.volume.is_some() && !volumes.insert(list.volume.clone()) => {}
                Ok(list) => lists.push((store, list)),
                Err(why) => unreadable.push(why.context(format!("cannot ask {point}"))),
            }
        }
        let own = Store::Machine.read().map_err(|why| unreadable.push(why)).unwrap_or_default();
        lists.push((Store::Machine, own));
        Expectations { lists, unreadable, pools: Known::read() }
    }

    /// The lists, each with its store.
    pub fn lists(&self) -> &[(Store, Watchlist)] {
        &self.lists
    }

    fn is_same_name(&self, a: &str, b: &str) -> bool {
        let identity = |name| self.pools.identity(name, |_| true);
        a == b || identity(a).is_some_and(|first| Some(first) == identity(b))
    }

    /// The expectations of this kind and name, with the indexes of their lists.
    fn named(&self, subject: &Subject) -> Vec<(usize, Expectation)> {
        let is_named = |found: &&Expectation| {
            found.subject.kind == subject.kind
                && self.is_same_name(&found.subject.name, &subject.name)
        };
        let of_list = |(index, (_, list)): (usize, &(Store, Watchlist))| {
            Vec::from_iter(
                list.expected.iter().filter(is_named).map(|found| (index, found.clone())),
            )
        };
        self.lists.iter().enumerate().flat_map(of_list).collect()
    }

    /// The expectations that a run concerns. An unknown target or UUID stands for any.
    fn concerning(&self, subject: &Subject) -> Vec<(usize, Expectation)> {
        let mut all = self.named(subject);
        all.retain(|(_, found)| {
            let agree = |a: &str, b: &str| a.is_empty() || b.is_empty() || a == b;
            agree(&subject.target, &found.subject.target)
                && agree(&subject.uuid, &found.subject.uuid)
        });
        all
    }

    /// The expectations that a run concerns.
    pub fn of_subject(&self, subject: &Subject) -> Vec<Expectation> {
        self.concerning(subject).into_iter().map(|(_, found)| found).collect()
    }

    /// Changes each list in one request.
    fn change(&mut self, changes: &[(usize, Change)]) -> Result<()> {
        for (index, (store, list)) in self.lists.iter_mut().enumerate() {
            let own = changes.iter().filter(|(of, _)| *of == index);
            let own = Vec::from_iter(own.map(|(_, change)| change.clone()));
            if !own.is_empty() {
                *list = store.change(own).context("`lunfs status` will not show this")?;
            }
        }
        Ok(())
    }

    fn is_of_machine(&self, index: usize) -> bool {
        matches!(self.lists[index], (Store::Machine, _))
    }

    /// The list of a mount's volume, or else that of the machine.
    fn list_of(&self, mount: Option<Mount>) -> Result<usize> {
        let volume = mount.and_then(|mount| Store::Volume(mount).read().ok()?.volume);
        let own = self.lists.iter().position(|(_, list)| volume.is_some() && list.volume == volume);
        own.or((0..self.lists.len()).find(|index| self.is_of_machine(*index)))
            .context("`lunfs status` will not expect this: its daemon does not answer")
    }

    /// Expects work from now on. `mount` finds the volume for a new expectation, and for one that
    /// this machine has kept so far.
    pub fn expect(
        &mut self,
        subject: &Subject,
        limit: Limit,
        mount: &dyn Fn() -> Option<Mount>,
    ) -> Result<()> {
        let found = self.concerning(subject);
        let mut changes = Vec::new();
        if let (Limit::Default(age) | Limit::Given(age), []) = (limit, &found[..]) {
            let (subject, age_max_ms, since_ms) = (subject.clone(), ms(age), now_ms());
            let new = Expectation { subject, age_max_ms, since_ms, ..Expectation::default() };
            changes.push((self.list_of(mount())?, Change::Expect(new)));
        }
        let on_volume =
            found.iter().map(|(index, _)| *index).find(|index| !self.is_of_machine(*index));
        for (index, old) in found {
            let mut new = old.clone();
            if let Limit::Given(age) = limit {
                new.age_max_ms = ms(age);
            }
            if new.subject.target.is_empty() {
                new.subject.target.clone_from(&subject.target);
            }
            if new.subject.uuid.is_empty() {
                new.subject.uuid.clone_from(&subject.uuid);
            }
            let home = match self.is_of_machine(index) {
                true => on_volume.map_or_else(|| self.list_of(mount()), Ok)?,
                false => index,
            };
            let is_replaced = home != index || new.subject != old.subject;
            changes.extend((is_replaced || new != old).then_some((home, Change::Expect(new))));
            // After the new one: a crash in between leaves both, and the next run joins them.
            changes.extend(is_replaced.then_some((index, Change::Forget(old.subject))));
        }
        self.change(&changes)
    }

    /// Notes that this process begins these works. With `unless_good_since` it leaves out those
    /// that another has begun, or that have succeeded since then.
    pub fn begin(&mut self, subjects: &[Subject], unless_good_since: Option<u64>) -> Result<()> {
        let (process, now_ms) = (process::own_identity(), now_ms());
        let begin = |(index, Expectation { subject, .. })| {
            (index, Change::Begin { subject, process: process.clone(), now_ms, unless_good_since })
        };
        let found = subjects.iter().flat_map(|subject| self.concerning(subject));
        self.change(&Vec::from_iter(found.map(begin)))
    }

    /// The expectation for which [`Expectations::begin`] has left this work out, if it has.
    pub fn left_out(&self, subject: &Subject) -> Option<Expectation> {
        let (_, first) = self.concerning(subject).into_iter().next()?;
        Some(first).filter(|found| found.process != Some(process::own_identity()))
    }

    /// Notes the end of this process's attempt.
    pub fn end(&mut self, subject: &Subject, outcome: &Outcome) -> Result<()> {
        let end = |(index, Expectation { subject, .. })| {
            let (process, outcome) = (process::own_identity(), outcome.clone());
            (index, Change::End { subject, process, outcome })
        };
        let changes = Vec::from_iter(self.concerning(subject).into_iter().map(end));
        let first = self.change(&changes);
        // Without its end, any attempt counts as failed.
        if first.is_err() && outcome.is_ok() {
            return wait::poll(RETURN_MAX, || self.change(&changes).ok()).map_or(first, Ok);
        }
        first
    }

    /// Gives the expectations of a VM its name.
    pub fn rename(&mut self, uuid: &str, name: &str) -> Result<()> {
        let mut changes = Vec::new();
        for (index, (_, list)) in self.lists.iter().enumerate() {
            let own = list.expected.iter().filter(|found| found.subject.uuid == uuid);
            for old in own.filter(|found| found.subject.name != name) {
                let subject = Subject { name: name.into(), ..old.subject.clone() };
                if list.expected.iter().all(|other| other.subject != subject) {
                    changes.push((index, Change::Expect(Expectation { subject, ..old.clone() })));
                }
                changes.push((index, Change::Forget(old.subject.clone())));
            }
        }
        self.change(&changes)
    }

    /// Removes one expectation, and none of another VM that has its name.
    pub fn forget_exactly(&mut self, subject: &Subject) -> Result<()> {
        let found = self.named(subject).into_iter().filter(|(_, found)| found.subject == *subject);
        let forget = |(index, _)| (index, Change::Forget(subject.clone()));
        self.change(&Vec::from_iter(found.map(forget)))
    }

    /// Removes the expectations that a run concerns.
    pub fn forget_all(&mut self, subject: &Subject) -> Result<()> {
        let forget = |(index, found): (usize, Expectation)| (index, Change::Forget(found.subject));
        self.change(&Vec::from_iter(self.concerning(subject).into_iter().map(forget)))
    }

    /// Removes the expectations of this kind and name, and of this target unless that is empty.
    /// Returns them.
    pub fn forget(&mut self, subject: &Subject) -> Result<Vec<Expectation>> {
        let mut found = self.named(subject);
        found.retain(|(_, found)| ["", &found.subject.target].contains(&&*subject.target));
        let forget =
            |(index, found): &(usize, Expectation)| (*index, Change::Forget(found.subject.clone()));
        self.change(&Vec::from_iter(found.iter().map(forget)))?;
        Ok(found.into_iter().map(|(_, found)| found).collect())
    }
}

/// The subject of the backups of a VM.
pub fn backup_of(vm: &KnownVm, target: &str) -> Subject {
    let name = vm.name.clone();
    Subject { kind: Routine::Backup, name, target: target.into(), uuid: vm.uuid.clone() }
}

/// The subject of the replication of a VM.
pub fn replication_of(vm: &KnownVm, target: &str) -> Subject {
    Subject { kind: Routine::Replication, ..backup_of(vm, target) }
}

/// The subject of the scrubs of a volume. It needs [`Expectations::of_volume`].
pub fn scrub() -> Subject {
    Subject { kind: Routine::Scrub, ..Subject::default() }
}

/// In a pool it has the name that no move changes.
fn of_replica(disk: &Disk) -> Subject {
    let in_pool = Known::read().identity(&disk.shown(), |_| true);
    let name = in_pool.map_or_else(|| disk.shown(), |identity| identity.name);
    Subject { kind: Routine::Replica, name, ..Subject::default() }
}

/// Gives the expectations of volumes that have left a pool to one that stays.
pub fn pass_on(left: &[PathBuf], pool: &Record) -> Result<()> {
    let mount_at = |point: &Path| control::mount_at(point).map(|mount| mount.map(Store::Volume));
    let Some(heir) = pool.members.first() else { return Ok(()) };
    for point in left {
        let Some(from) = mount_at(point)? else { continue };
        let mut all = from.read()?.expected;
        all.retain(|expected| expected.subject.kind != Routine::Scrub);
        if !all.is_empty() {
            let to = mount_at(decode(&heir.point).as_ref())?.context("no member is mounted")?;
            to.change(all.iter().cloned().map(Change::Expect).collect())?;
            // After the copy: a crash in between leaves both, which runs update alike.
            from.change(all.into_iter().map(|old| Change::Forget(old.subject)).collect())?;
        }
    }
    Ok(())
}

/// Prints why something could not be noted. The work matters more than its record.
pub fn warn(noted: Result<()>) {
    noted.unwrap_or_else(|why| errln!("{why:#}"));
}

/// Runs `work`, which applies a stream to a replica, and expects further ones from then on.
pub fn receiving<T>(
    replica: &Disk,
    age_max: Option<Duration>,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let (mut all, subject) = (Expectations::read(), of_replica(replica));
    let mount = || Some(replica.mount.clone());
    let limit = Limit::given_or(age_max, Limit::Unchanged);
    warn(all.expect(&subject, limit, &mount).and(all.begin(std::slice::from_ref(&subject), None)));
    let result = work();
    let mut note_success = || {
        if replica.history()?.role.is_none_or(|role| role.kind != RoleKind::Replica) {
            return all.forget(&subject).map(drop);
        }
        all.expect(&subject, Limit::Default(REPLICA_AGE_MAX), &mount)?;
        all.end(&subject, &as_of(replica).map_err(|why| format!("{why:#}")))
    };
    warn(match &result {
        Ok(_) => note_success(),
        Err(why) => all.end(&subject, &Err(format!("{why:#}"))),
    });
    result
}

/// The time of the data that a promotion would give a replica, or 0 while it has none. Fails if
/// its VM could not start from that.
fn as_of(replica: &Disk) -> Result<u64> {
    let Some(version) = promotion::standing(replica)? else { return Ok(0) };
    let lacks = points::of(replica, &version.name)?.map(|point| point.lacks).unwrap_or_default();
    require!(
        lacks.is_empty(),
        NotFound,
        "its VM cannot start at this site without {}. Provide that here, or remove it from the VM",
        lacks.join(", ")
    );
    Ok(version.created_ms())
}

/// Expects no more streams for a replica that was promoted or deleted.
pub fn forget_replica(disk: &Disk) {
    warn(Expectations::read().forget(&of_replica(disk)).map(drop));
}
