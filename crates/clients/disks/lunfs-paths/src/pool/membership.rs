//! Creates pools, and adds, marks and removes members.
//!
//! Invariants:
//! - A change is decided while it has the lock of each volume that it writes, and writes through
//!   the mounts that have granted those locks.
//! - A member leaves only while no move may bring it a file.
//! - A repeated command completes the writes of a killed one.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::{refusal, refuse, require};
use lunfs_client::records::Records;
use lunfs_client::wait::poll;
use lunfs_sys::text::{encode, hex};
use lunfs_sys::{Mount, random_bytes};

use crate::pool::record::{Entry, FILE, Label, Record, writes};
use crate::pool::survey::{Survey, Volume};
use crate::pool::verdict::SUFFIXES;
use crate::pool::{Member, Pool, memory, tree};

lunfs_api::record! {
    /// Something that cannot leave a member now.
    pub struct Obstacle {
        /// Its absolute path on the member.
        pub path: String,
        /// The reason and the cure, for people.
        pub why: String,
    }
}

const MEMBERS_MAX: usize = 64;
const NAME_MAX: usize = 64;
/// Outlasts the takeover of a host that has died with a lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);
/// How often other commands may change the members before this one has their locks.
const ATTEMPTS: u32 = 8;
/// The lock of a change.
const CHANGE: &str = "change";
/// The lock that the moves to a member share.
const ARRIVALS: &str = "arrivals";
/// Names in a message.
const SHOWN_MAX: usize = 5;

/// How a volume leaves.
#[derive(Clone, Copy, Default)]
pub struct Removal {
    /// Even if it is down or has files.
    pub is_forced: bool,
    /// Paths below its mount point no longer name the files of the pool.
    pub forgets: bool,
}

/// A decided change.
struct Change {
    old: Pool,
    new: Record,
    /// The volumes that join or leave, as far as they are reachable, by identity.
    others: BTreeMap<String, Mount>,
}

/// Accepts the name of a pool, also as `/@NAME`.
pub fn name(text: &str) -> Result<String> {
    let text = text.strip_prefix("/@").map_or(text, |name| name.trim_end_matches('/'));
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    require!(
        is_plain && text.len() <= NAME_MAX && text.starts_with(|c: char| c.is_alphanumeric()),
        Invalid,
        "a name has up to {NAME_MAX} letters, digits and ._-, and starts with a letter or a digit"
    );
    Ok(text.into())
}

/// The pool that is called `NAME` or `/@NAME`.
pub fn called(pools: Vec<Pool>, name: &str) -> Result<Pool> {
    let name = name.trim_start_matches("/@").trim_end_matches('/');
    let mut found =
        pools.into_iter().filter(|pool| pool.record.name == name && !pool.members.is_empty());
    let first = found.next().ok_or_else(|| {
        refusal!(NotFound, "this machine knows no pool {name}; see `lunfs pool list`")
    })?;
    require!(
        found.next().is_none(),
        Exists,
        "two pools are called {name}: remove the members of one"
    );
    Ok(first)
}

fn wait_for_lock(mount: &Mount, name: &str, is_shared: bool) -> Result<(Records<Label>, File)> {
    let records = Records::create(mount)?;
    let Some(lock) = poll(LOCK_TIMEOUT, || records.try_lock(name, is_shared).transpose()) else {
        refuse!(Busy, "another command is changing the pool of {}; try again", encode(&mount.point))
    };
    Ok((records, lock?))
}

impl Change {
    /// The volumes that it writes, in the order of their locks.
    fn mounts(&self) -> Result<BTreeMap<String, Mount>> {
        let mut staying = self.old.clone();
        staying.members.retain(|member| self.new.has(&member.volume));
        staying.ensure_complete()?;
        let members = staying.members.into_iter();
        let own = members.filter_map(|member| Some((member.volume, member.reached.ok()?)));
        Ok(own.chain(self.others.clone()).collect())
    }
}

/// Makes the change that `decide` returns under its locks, unless `admit` fails then. The result of
/// that is kept until the last write.
fn change<G>(
    decide: impl Fn(&Survey) -> Result<Change>,
    admit: impl Fn(&Change) -> Result<G>,
) -> Result<Record> {
    for _ in 0..ATTEMPTS {
        let mounts = decide(&Survey::take()?)?.mounts()?;
        let mut held = BTreeMap::new();
        for (volume, mount) in &mounts {
            held.insert(volume, wait_for_lock(mount, CHANGE, false)?);
        }
        let change = decide(&Survey::take()?)?;
        if change.mounts()? != mounts {
            continue;
        }
        let _admitted = admit(&change)?;
        let Change { old, new, others } = change;
        let leaving = Vec::from_iter(others.into_keys().filter(|volume| !new.has(volume)));
        for label in writes(&old.record, &new, &leaving) {
            let (records, _lock) = &held[&label.volume];
            let written = records.update(FILE, |stored| Ok(std::mem::replace(stored, label)));
            written.context("the change may be incomplete (the same command completes it)")?;
        }
        memory::note(&new);
        return Ok(new);
    }
    refuse!(Busy, "the members of the pool keep changing; nothing was done")
}

fn volume_at<'s>(survey: &'s Survey, point: &Path) -> Result<(Mount, &'s Volume)> {
    survey.at(point).map_err(|why| refusal!(Failed, "the volume at {} {why}", encode(point)))
}

/// Adds one volume to `old`, unless it is a member.
fn joining(survey: &Survey, old: Pool, point: &Path) -> Result<Change> {
    let (mount, Volume { identity, label }) = volume_at(survey, point)?;
    let point = encode(point);
    let binding = label.as_ref().filter(|label| label.is_binding());
    if let Some(label) = binding.filter(|label| label.pool.id != old.record.id) {
        refuse!(
            Exists,
            "{point} belongs to the pool {}: `lunfs pool remove` it first",
            label.pool.name
        );
    }
    let known = old.record.members.iter().find(|entry| entry.volume == *identity);
    if let Some(known) = known.filter(|entry| entry.point != point) {
        refuse!(Exists, "the volume at {point} is a member already, at {}", known.point);
    }
    let entry = Entry { volume: identity.clone(), point, is_draining: false };
    let new = old.record.next(|record| record.members.extend(known.is_none().then_some(entry)));
    require!(new.members.len() <= MEMBERS_MAX, Invalid, "a pool has at most {MEMBERS_MAX} members");
    Ok(Change { old, new, others: [(identity.clone(), mount)].into() })
}

/// Founds a pool with the first volume, and adds the others.
pub fn create(name: &str, points: &[PathBuf]) -> Result<Record> {
    require!(
        !Path::new(&format!("/@{name}")).exists(),
        Exists,
        "/@{name} exists: choose another name"
    );
    let record = Record { id: hex(&random_bytes::<16>()), name: name.into(), ..Record::default() };
    let pool_in = |survey: &Survey| {
        let mut pools = survey.pools().into_iter().filter(|pool| !pool.members.is_empty());
        let Some(found) = pools.find(|pool| pool.record.name == name) else {
            return Ok(Pool { record: record.clone(), members: Vec::new(), is_split: false });
        };
        let is_repeated = found.members.iter().all(|member| points.contains(&member.point));
        require!(
            is_repeated,
            Exists,
            "the pool {name} exists; `lunfs pool add` gives it more members"
        );
        Ok(found)
    };
    join_all(&pool_in, points)
}

/// Adds volumes to a pool.
pub fn add(pool: &str, points: &[PathBuf]) -> Result<Record> {
    join_all(&|survey| called(survey.pools(), pool), points)
}

fn join_all(pool_in: &dyn Fn(&Survey) -> Result<Pool>, points: &[PathBuf]) -> Result<Record> {
    // Each joins by a change of its own, but a refusal should come before the first.
    let survey = Survey::take()?;
    let mut mounts = BTreeMap::new();
    let mut last = pool_in(&survey)?.record;
    for point in points {
        mounts.extend(joining(&survey, pool_in(&survey)?, point)?.mounts()?);
    }
    ensure_distinct(&mounts, &last)?;
    for point in points {
        last = change(|survey| joining(survey, pool_in(survey)?, point), admit_member)?;
    }
    Ok(last)
}

fn admit_member(change: &Change) -> Result<()> {
    let Change { old, others, .. } = change;
    let root = Path::new("");
    ensure_distinct(&change.mounts()?, &old.record)?;
    let new = others.iter().find(|(volume, _)| !old.record.has(volume));
    match new.zip(old.members.first()) {
        Some(((_, new), first)) if tree::entries(new, root)?.is_empty() => {
            tree::copy_directory(first.mount()?, root, new, root)
        }
        _ => Ok(()),
    }
}

/// Fails if a volume that is no member of `old` has a name that another of these has. Directories
/// may repeat, unless a move between them would change who reaches a file.
fn ensure_distinct(mounts: &BTreeMap<String, Mount>, old: &Record) -> Result<()> {
    let access =
        |found: &Metadata| found.is_dir().then(|| (found.uid(), found.gid(), found.mode()));
    let (mut names, mut clashes) = (BTreeMap::new(), Vec::new());
    let (members, new): (Vec<_>, Vec<_>) = mounts.iter().partition(|(volume, _)| old.has(volume));
    for (volume, mount) in members.into_iter().chain(new) {
        for (name, found) in tree::walk(mount)? {
            let name = encode(name);
            let whole =
                SUFFIXES[1..].iter().find_map(|suffix| name.strip_suffix(suffix)).map(String::from);
            let (first, theirs) = *names.entry(whole).or_insert((&mount.point, access(&found)));
            let is_alike = theirs.is_some() && theirs == access(&found);
            if *first != mount.point && !old.has(volume) && !is_alike {
                let how = theirs.and(access(&found)).map_or("", |_| ", with another owner or mode");
                clashes.push(format!(
                    "{name} is on {} and {}{how}",
                    encode(first),
                    encode(&mount.point)
                ));
            }
        }
    }
    let (count, shown) = (clashes.len(), clashes[..clashes.len().min(SHOWN_MAX)].join("; "));
    require!(
        count == 0,
        Exists,
        "a name may exist once in a pool, and {count} collide: {shown}. If one is a link that a \
         move has left (`ls -l` tells), delete only that link: the pool does its job"
    );
    Ok(())
}

/// Marks members as draining, or ends that.
pub fn set_draining(pool: &Pool, volumes: &[String], is_draining: bool) -> Result<Record> {
    let decide = |survey: &Survey| {
        let old = survey.pool(&pool.record.id, None).context("the pool is out of reach")?;
        let new = old.record.next(|new| {
            let chosen = new.members.iter_mut().filter(|entry| volumes.contains(&entry.volume));
            chosen.for_each(|entry| entry.is_draining = is_draining);
        });
        let has_target = !is_draining || new.members.iter().any(|entry| !entry.is_draining);
        require!(
            has_target,
            Invalid,
            "no member would be left to take the files: `lunfs pool add` one"
        );
        Ok(Change { old, new, others: BTreeMap::new() })
    };
    change(decide, |_| Ok(()))
}

/// The pool that has, is about to have, or has had a member at a point.
fn pool_at(survey: &Survey, point: &Path) -> Result<Pool> {
    let (pools, shown) = (survey.pools(), encode(point));
    let with = |entries: fn(&Record) -> &Vec<Entry>| {
        let is_at_point = |entry: &Entry| entry.point == shown;
        let found = pools.iter().filter(|pool| entries(&pool.record).iter().any(is_at_point));
        // Of two, that is the one whose volume was replaced by the other's.
        found.min_by_key(|pool| pool.ensure_complete().is_ok()).cloned()
    };
    let label = survey.at(point).ok().and_then(|(_, volume)| volume.label.clone());
    let label = label.filter(Label::is_binding);
    let found = with(|record| &record.members).or_else(|| survey.pool(&label?.pool.id, None));
    let found = found.or_else(|| with(|record| &record.former));
    found.ok_or_else(|| refusal!(Invalid, "{shown} is in no pool"))
}

fn leaving(survey: &Survey, points: &[PathBuf], removal: Removal) -> Result<Change> {
    let mut old = pool_at(survey, &points[0])?;
    let mut others = BTreeMap::new();
    for point in points {
        let id = &old.record.id;
        require!(
            pool_at(survey, point)?.record.id == *id,
            Invalid,
            "these are members of different pools"
        );
        let is_own = |volume: &Volume| match &volume.label {
            Some(label) => label.pool.id == *id,
            None => old.record.has(&volume.identity),
        };
        let found = survey.at(point).ok().filter(|(_, volume)| is_own(volume));
        others.extend(found.map(|(mount, volume)| (volume.identity.clone(), mount)));
    }
    if removal.is_forced && old.is_split {
        let rest = survey.without(&Vec::from_iter(others.keys().cloned()));
        old = rest
            .pool(&old.record.id, None)
            .ok_or_else(|| refusal!(Invalid, "no member would be left"))?;
    } else if !removal.is_forced {
        old.ensure_complete()?;
        require!(
            old.record.generation > 0,
            Failed,
            "it may have joined a pool that is not mounted"
        );
    }
    let mut new = old.record.next(|new| {
        let chosen = old.members.iter().filter(|member| points.contains(&member.point));
        chosen.for_each(|member| new.remove(&member.volume, removal.is_forced));
        if removal.forgets {
            new.former.retain(|entry| points.iter().all(|point| encode(point) != entry.point));
        }
    });
    // Generation 0 would still reserve the volume.
    new.generation = new.generation.max(1);
    require!(
        !others.keys().any(|volume| new.has(volume)),
        Invalid,
        "name it as `lunfs pool list` does"
    );
    Ok(Change { old, new, others })
}

/// Removes members, unless `ensure_unused` fails for one. The pool ends with its last member.
pub fn remove(
    points: &[PathBuf],
    removal: Removal,
    ensure_unused: impl Fn(&Pool, &Member) -> Result<()>,
) -> Result<Record> {
    let admit = |Change { old, new, .. }: &Change| {
        let mut locks = Vec::new();
        let leaving = old.members.iter().filter(|member| !new.has(&member.volume));
        for member in leaving.filter(|_| !removal.is_forced) {
            let lock = Records::<Label>::create(member.mount()?)?.try_lock(ARRIVALS, false)?;
            locks.push(lock.with_context(|| format!("a file moves to {}", encode(&member.point)))?);
            ensure_unused(old, member)?;
        }
        Ok(locks)
    };
    change(|survey| leaving(survey, points, removal), admit)
}

impl Pool {
    /// Completes the writes of a killed command. Until then, losing one member may hide another.
    pub fn complete_change(&self) -> Result<()> {
        let survey = Survey::take()?;
        // No change could write to a member that is down.
        let is_behind = |member: &Member| {
            let label = survey.at(&member.point).ok().and_then(|(_, volume)| volume.label.as_ref());
            label.is_some_and(|label| !label.pool.follows(&self.record))
        };
        match self.members.iter().any(is_behind) {
            true => set_draining(self, &[], false).map(drop),
            false => Ok(()),
        }
    }

    /// Keeps a member in the pool while the result is open, for a move to it.
    pub fn hold(&self, member: &Member) -> Result<File> {
        self.complete_change()?;
        let (_, lock) = wait_for_lock(member.mount()?, ARRIVALS, true)?;
        let is_member = self.reload()?.record.has(&member.volume);
        require!(is_member, Failed, "{} has just left the pool", encode(&member.point));
        Ok(lock)
    }
}
