//! The backups among the snapshots of a repository, and the one that a name means
//! (docs/reference/format.md#backups).
//!
//! Volumes and domains that share a repository may use one name. The backups of a name from one of
//! them are a *series*. All spellings of a file in a pool count as one name.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use jiff::{SignedDuration, Timestamp};
use lunfs_api::ErrorKind;
use lunfs_cli::backup::output::Named;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, refused, require};
use lunfs_client::terminal::out::errln;
use lunfs_mover::plan::digest;
use lunfs_operations::{paths, subjects};
use lunfs_paths::series::{Identity, Known};
use lunfs_restic::backend::Kind;
use lunfs_restic::format::Snapshot;
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use lunfs_restic::repository::Repository;
use lunfs_rules::advice;

use crate::manifest::Contents;
use crate::spellings::{self, Fingerprint, JOINS, Joined, POOL};

/// The host of all backups, whichever machine has made them.
const HOST: &str = "lunfs";
/// Precedes the name in a tag.
pub const TAG: &str = "lunfs:";
/// Precedes the name of its backup in the tag of a pin.
pub const PIN_OF: &str = "lunfs-pin-of:";
/// Precedes the series in a tag.
pub const SERIES: &str = "lunfs-series:";
/// Precedes the rank of a backup whose time is not after that of the last one.
const RANK: &str = "lunfs-rank:";
/// Precedes `true` in a tag if the guest's file systems were frozen, and otherwise `false`.
pub const FROZEN: &str = "lunfs-frozen:";
/// Precedes the UUID of a VM in a tag.
pub const VM: &str = "lunfs-vm:";
/// The tag of a backup that `lunfs archive` has made.
const ARCHIVE: &str = "lunfs-archive";
/// Precedes the series in a path that gives it a group of its own in `restic forget`.
const GROUP: &str = "/lunfs-backup/series-";
/// Precedes the key of a pin in its path, which no command of restic changes.
pub const PIN: &str = "#lunfs-pin-";
/// Clocks may differ by this much.
const SKEW: SignedDuration = SignedDuration::from_mins(10);

/// A backup or a pin.
#[derive(Clone)]
pub struct Backup {
    /// The ID of its snapshot.
    pub id: Id,
    /// Its name.
    pub name: String,
    /// Its series, or the one that stands for those which that has joined. 0.4.0 records none.
    pub series: Option<String>,
    /// The file that its name is in a pool.
    identity: Option<Identity>,
    /// Its time.
    pub time: Timestamp,
    /// Orders a series, whatever the clocks have said.
    rank: Timestamp,
    follows_repair: bool,
    /// Its snapshot.
    pub snapshot: Snapshot,
}

/// The series of a name on a volume, or of the domain with this UUID.
pub fn series_of(name: &str, owner: &str) -> String {
    digest(&format!("{owner}/{name}"))[..16].into()
}

/// Where a new backup belongs.
#[derive(Clone, Copy)]
pub struct Place<'a> {
    /// Its name.
    pub name: &'a str,
    /// The identity of its domain, its pool or its volume.
    pub owner: &'a str,
    /// The result of [`Catalogue::continued`].
    pub series: &'a str,
}

/// The tags that give a backup its place among those of its name.
pub fn place(snapshot: &Snapshot) -> impl Iterator<Item = String> {
    let is_wanted = |tag: &&String| {
        [SERIES, RANK, ARCHIVE, POOL, JOINS].iter().any(|start| tag.starts_with(start))
    };
    snapshot.tags.iter().flatten().filter(is_wanted).cloned()
}

impl Backup {
    /// Its ID and name, for scripts.
    pub fn named(&self) -> Named {
        Named { id: self.id.to_string(), name: self.name.clone() }
    }

    /// Its name is empty if `restic tag` has removed it.
    fn new(id: Id, snapshot: Snapshot) -> Option<Backup> {
        let time = snapshot.time.parse().ok()?;
        let mut backup = Backup {
            id,
            name: String::new(),
            series: None,
            identity: None,
            time,
            rank: time,
            follows_repair: false,
            snapshot,
        };
        backup.name = backup.tag(TAG).or(backup.tag(PIN_OF)).unwrap_or_default().into();
        backup.series = backup.tag(SERIES).map(Into::into);
        backup.identity = backup.tag(POOL).and_then(spellings::identity_in);
        backup.rank = backup.tag(RANK).and_then(|rank| rank.parse().ok()).unwrap_or(time);
        let is_ours = backup.snapshot.hostname == HOST && backup.snapshot.username.is_empty();
        (is_ours || !backup.name.is_empty() || backup.pin().is_some()).then_some(backup)
    }

    /// The rest of the tag that begins so.
    pub fn tag(&self, start: &str) -> Option<&str> {
        self.snapshot.tags.iter().flatten().find_map(|tag| tag.strip_prefix(start))
    }

    /// For a pin: the path that its disk had, and the start of its key.
    pub fn pin(&self) -> Option<(&str, &str)> {
        self.disks().next()?.rsplit_once(PIN).filter(|_| self.tag(TAG).is_none())
    }

    /// The paths of its disks.
    pub fn disks(&self) -> impl Iterator<Item = &str> {
        self.snapshot
            .paths
            .iter()
            .flatten()
            .map(String::as_str)
            .filter(|path| !path.starts_with(GROUP))
    }

    /// Whether the guest's file systems were frozen. 0.7.0 has no tag for that.
    pub fn is_frozen(&self) -> Option<bool> {
        self.tag(FROZEN)?.parse().ok()
    }

    /// Whether it is of the VM that has this UUID, under whichever name.
    pub fn is_of_vm(&self, uuid: &str) -> bool {
        self.tag(SERIES) == Some(&series_of(&self.name, uuid))
    }

    /// Whether `lunfs archive` has made it.
    pub fn is_archive(&self) -> bool {
        self.tag(ARCHIVE).is_some()
    }

    /// Whether it is neither a pin nor of the archive, so that retention may rely on it.
    pub fn is_regular(&self) -> bool {
        !self.is_archive() && self.pin().is_none()
    }

    /// Its files.
    pub fn contents<'a>(&self, index: &'a Index<'a>) -> Contents<'a> {
        Contents { index, tree: self.snapshot.tree, follows_repair: self.follows_repair }
    }

    fn has_own_group(&self) -> bool {
        self.snapshot.paths.iter().flatten().any(|path| path.starts_with(GROUP))
    }

    fn is_child_of(&self, other: &Backup) -> bool {
        self.snapshot
            .parent
            .is_some_and(|parent| parent == other.id || Some(parent) == other.snapshot.original)
    }
}

/// The name and the series of a backup that has lost its tags: those of its parent or child, or of
/// a backup of the same paths. Otherwise its first path is its name.
fn infer_name(backup: &Backup, all: &[Backup]) -> (String, Option<String>) {
    let named = || all.iter().rev().filter(|other| !other.name.is_empty());
    let related = named()
        .find(|other| backup.is_child_of(other) || other.is_child_of(backup))
        .or_else(|| named().find(|other| other.snapshot.paths == backup.snapshot.paths));
    if let Some(related) = related {
        return (related.name.clone(), related.series.clone());
    }
    let path = backup.pin().map(|(path, _)| path).or(backup.disks().next());
    (path.filter(|path| !path.is_empty()).unwrap_or("/").into(), None)
}

/// Gives each backup the series that its own has joined, and the name that this has in a pool.
fn join_by_tags(all: &mut [Backup], pools: &Known) -> Joined {
    let mut joined = Joined::default();
    for backup in all.iter_mut() {
        let Backup { name, series, snapshot, identity, .. } = backup;
        let is_owner =
            |owner: &str| series.as_ref().is_none_or(|own| *own == series_of(name, owner));
        *identity = identity.take().or_else(|| pools.identity(name, is_owner));
        for other in snapshot.tags.iter().flatten().filter_map(|tag| tag.strip_prefix(JOINS)) {
            series.iter().for_each(|own| joined.join(own, other));
        }
    }
    let mut identities = BTreeMap::new();
    for backup in all.iter_mut() {
        backup.series = backup.series.as_deref().map(|series| joined.leader(series).into());
        identities.extend(backup.series.clone().zip(backup.identity.clone()));
    }
    for backup in all {
        let of_series = backup.series.as_ref().and_then(|series| identities.get(series));
        backup.identity = of_series.cloned().or(backup.identity.take());
    }
    joined
}

/// What lunfs has in a repository.
pub struct Catalogue {
    /// Oldest first. A pin counts once its backup is forgotten, since it may have the only copy of
    /// an archived disk.
    pub backups: Vec<Backup>,
    /// All pins.
    pub pins: Vec<Backup>,
    /// The number of damaged snapshots.
    pub unread: usize,
    joined: Joined,
    pools: Known,
}

impl Catalogue {
    /// A damaged snapshot must not hide the others, so it is only reported.
    pub fn load(repository: &Repository) -> Result<Catalogue> {
        let (mut all, mut unread) = (Vec::new(), 0);
        repository.load_all(Kind::Snapshot, &repository.list(Kind::Snapshot)?, |id, loaded| {
            match loaded {
                Ok(snapshot) => all.extend(Backup::new(id, snapshot)),
                Err(why) => {
                    errln!("{why:#}");
                    unread += 1;
                }
            }
        })?;
        let mut catalogue = Catalogue::new(all, unread, Known::read());
        let rivals = catalogue.rivals();
        // Series that cannot be compared stay apart, and their name then raises a question.
        if let Some(Ok(index)) = (!rivals.is_empty()).then(|| Index::load(repository)) {
            let fingerprint = |backup: &Backup| Fingerprint::of_backup(backup.contents(&index));
            for [one, other] in rivals {
                if fingerprint(&one).is_some_and(|own| Some(own) == fingerprint(&other)) {
                    catalogue.join(&one, &other);
                }
            }
        }
        Ok(catalogue)
    }

    /// The pairs of last backups whose series are apart, although they have one name in a pool.
    fn rivals(&self) -> Vec<[Backup; 2]> {
        let mut groups = BTreeMap::<_, Vec<&Backup>>::new();
        for last in self.lasts().into_iter().filter(|last| last.series.is_some()) {
            last.identity
                .iter()
                .for_each(|identity| groups.entry(identity).or_default().push(last));
        }
        let mut pairs = Vec::new();
        for group in groups.values() {
            for (at, one) in group.iter().enumerate() {
                pairs.extend(group[..at].iter().map(|other| [(*one).clone(), (*other).clone()]));
            }
        }
        pairs
    }

    fn join(&mut self, one: &Backup, other: &Backup) {
        let Some((one, other)) = one.series.as_ref().zip(other.series.as_ref()) else { return };
        self.joined.join(one, other);
        for series in
            self.backups.iter_mut().chain(&mut self.pins).flat_map(|backup| &mut backup.series)
        {
            *series = self.joined.leader(series).into();
        }
    }

    fn new(mut all: Vec<Backup>, unread: usize, pools: Known) -> Catalogue {
        // An original is preferred to what restic has derived from it.
        all.sort_by_key(|backup| (backup.rank, backup.snapshot.original.is_none(), backup.id));
        while let Some(at) = all.iter().position(|backup| backup.name.is_empty()) {
            (all[at].name, all[at].series) = infer_name(&all[at], &all);
        }
        let joined = join_by_tags(&mut all, &pools);
        let mut repaired = BTreeSet::new();
        for backup in &mut all {
            backup.follows_repair = backup.snapshot.parent.is_some_and(|id| repaired.contains(&id));
            if backup.follows_repair || backup.tag("repaired").is_some() {
                repaired.insert(backup.id);
            }
        }
        let pins = all.iter().filter(|backup| backup.pin().is_some()).cloned().collect();
        let mut trees: BTreeSet<Id> = all
            .iter()
            .filter(|backup| backup.pin().is_none())
            .map(|backup| backup.snapshot.tree)
            .collect();
        all.retain(|backup| backup.pin().is_none() || trees.insert(backup.snapshot.tree));
        Catalogue { backups: all, pins, unread, joined, pools }
    }

    /// The files of pools that a name stands for: by this machine's pools, or else by the backups.
    fn identities(&self, name: &str) -> BTreeSet<Identity> {
        if let Some(own) = self.pools.identity(name, |_| true) {
            return [own].into();
        }
        let all =
            self.backups.iter().filter_map(|backup| Some((backup, backup.identity.as_ref()?)));
        let named = all.filter(|(backup, identity)| backup.name == name || identity.name == name);
        named.map(|(_, identity)| identity.clone()).collect()
    }

    /// Tells the backups of a name, in any of its spellings.
    pub fn is_of(&self, name: &str) -> impl Fn(&Backup) -> bool + use<> {
        let (identities, name) = (self.identities(name), name.to_owned());
        move |backup| {
            backup.name == name
                || backup.identity.as_ref().is_some_and(|own| identities.contains(own))
        }
    }

    /// The backups of a name that may belong to a series, or to any; newest first.
    pub fn of(&self, name: &str, series: Option<&str>) -> Vec<&Backup> {
        let (is_of, series) = (self.is_of(name), series.map(|series| self.joined.leader(series)));
        let is_in =
            |backup: &Backup| backup.series.as_deref().zip(series).is_none_or(|(a, b)| a == b);
        self.backups.iter().rev().filter(|backup| is_of(backup) && is_in(backup)).collect()
    }

    /// The series that a backup of a disk continues: `own`, which is that of its spelling, unless
    /// only another spelling has backups of it. Fails if `own` is that of another disk.
    pub fn continued(
        &self,
        name: &str,
        own: &str,
        disk: &Disk,
        index: &Index<'_>,
    ) -> Result<String> {
        let (own, all) = (self.joined.leader(own), self.series(name));
        let lasts = all.iter().filter_map(|series| {
            self.of(name, Some(series)).into_iter().find(|backup| backup.series.is_some())
        });
        let (own_last, others): (Vec<_>, Vec<_>) =
            lasts.partition(|last| last.series.as_deref() == Some(own));
        let is_of_disk = |last: &Backup| {
            anyhow::Ok(
                Fingerprint::of_backup(last.contents(index)) == Some(Fingerprint::of_disk(disk)?),
            )
        };
        for last in others.into_iter().filter(|last| last.identity.is_some()) {
            if !is_of_disk(last)? {
                continue;
            }
            // Its retention would remove the backups of the other disk.
            require!(
                own_last.is_empty() || is_of_disk(own_last[0])?,
                Invalid,
                "that path now leads to the disk that is backed up as {}, and its own backups are \
                 of another disk; nothing was done: give the path that the wanted disk has now",
                last.name
            );
            return Ok(last.series.clone().unwrap_or_default());
        }
        Ok(own.into())
    }

    /// The last backup of each series.
    pub fn lasts(&self) -> Vec<&Backup> {
        let (mut names, mut series) = (BTreeSet::new(), BTreeSet::new());
        let mut all = Vec::from_iter(self.backups.iter().rev().filter(|backup| {
            let is_first = names.insert(&backup.name);
            backup.series.as_ref().map_or(is_first, |own| series.insert(own))
        }));
        all.reverse();
        all
    }

    /// The series that use a name.
    pub fn series(&self, name: &str) -> BTreeSet<&str> {
        self.of(name, None).into_iter().filter_map(|backup| backup.series.as_deref()).collect()
    }

    /// A name as the backups have it, which for a path is absolute.
    pub fn name(&self, key: &str) -> String {
        if self.of(key, None).is_empty() { paths::absolute(key) } else { key.into() }
    }

    /// The last backup of each series whose name is below a directory, a mount point or a pool.
    pub fn below(&self, key: &str) -> Vec<&Backup> {
        let dir = format!("{}/", paths::absolute(key).trim_end_matches('/'));
        let is_below = |backup: &&Backup| {
            backup.name.starts_with(&dir)
                || backup.identity.as_ref().is_some_and(|own| own.name.starts_with(&dir))
        };
        let series = BTreeSet::from_iter(
            self.backups.iter().filter(is_below).filter_map(|backup| backup.series.as_ref()),
        );
        let is_name = key.is_empty() || !self.of(&self.name(key), None).is_empty();
        let is_wanted = |last: &&Backup| {
            is_below(last) || last.series.as_ref().is_some_and(|own| series.contains(own))
        };
        self.lasts().into_iter().filter(|last| !is_name && is_wanted(last)).collect()
    }

    /// The last backup of a name, or the one whose ID begins so, or did before restic changed it.
    pub fn find(&self, key: &str) -> Result<&Backup> {
        let name = self.name(key);
        if !self.of(&name, None).is_empty() {
            let here = subjects::owner_of(&name).map(|owner| series_of(&name, &owner));
            return self.last(&name, here.as_deref(), Timestamp::now());
        }
        let has_prefix = |id: Id| key.len() >= 4 && id.to_string().starts_with(key);
        let all = self.backups.iter().filter(|backup| backup.pin().is_none()).chain(&self.pins);
        let present = Vec::from_iter(all.clone().filter(|backup| has_prefix(backup.id)));
        let former =
            Vec::from_iter(all.filter(|backup| backup.snapshot.original.is_some_and(has_prefix)));
        if let ([only], _) | ([], [only]) = (&*present, &*former) {
            return Ok(only);
        }
        let why = format!("no backup has the name or the ID {key}; see `lunfs backup list`");
        Err(refused(ErrorKind::NotFound, why))
    }

    /// `here`: the series that a backup of this name would join now.
    fn last(&self, name: &str, here: Option<&str>, now: Timestamp) -> Result<&Backup> {
        let (series, here) = (self.series(name), here.map(|here| self.joined.leader(here)));
        let all = self.of(name, here.filter(|here| series.contains(here)));
        let last = all[0];
        let is_respelled = series.len() == 1
            && last.identity.is_some()
            && last.identity == self.pools.identity(name, |_| true);
        let is_own = here.is_some() && last.series.as_deref() == here
            || is_respelled && last.series.is_some();
        let newest = self.of(name, None)[0];
        if newest.id != last.id && newest.name != last.name && newest.identity.is_some() {
            let (other, id) = (&newest.name, newest.id.short());
            refuse!(
                Invalid,
                "the later backup {id} of {other} may be of another disk with that name: give its \
                 ID, or {} for the last one of {name}",
                last.id.short()
            );
        }
        let is_early = last.series.is_none() && last.time > now + SKEW && all.len() > 1;
        let larger = all[1..].iter().find(|backup| !backup.is_archive());
        let larger = larger.filter(|backup| backup.disks().count() > last.disks().count());
        // Backups of 0.4.0 have neither a series nor a fingerprint.
        let may_be_other_disk = |backup: &&Backup| {
            backup.name != last.name
                && (last.series.is_none() || backup.series.is_none() && backup.name == name)
        };
        let doubts = [
            (all.iter().any(may_be_other_disk), "its spellings may have named different disks"),
            (self.unread > 0, "a snapshot that cannot be read may be newer"),
            (
                series.len() + usize::from(last.series.is_none()) > 1 && !is_own,
                "several volumes or domains may use this name",
            ),
            (is_early || all.iter().any(|backup| backup.is_child_of(last)), "a clock was wrong"),
            (last.is_archive() && larger.is_some(), "the last one has only an archived disk"),
        ];
        if let Some((_, why)) = doubts.into_iter().find(|(holds, _)| *holds) {
            refuse!(
                Invalid,
                "{why}: give an ID from {list}, such as {}",
                last.id.short(),
                list = advice!("lunfs backup list {}", name)
            );
        }
        if let Some(larger) = larger {
            errln!("the earlier backup {} has more disks", larger.id.short());
        }
        if here.is_some() && last.series.is_some() && !is_own {
            errln!("this backup is of another volume or domain than {name} is now");
        }
        Ok(last)
    }

    /// The snapshot that continues a series at this time, without its tree and its disks.
    pub fn next(&self, place: &Place<'_>, time: &str, is_archive: bool) -> Result<Snapshot> {
        let Place { name, owner, series } = *place;
        let tagged = series_of(name, owner);
        let mut tags = vec![format!("{TAG}{name}"), format!("{SERIES}{tagged}")];
        tags.extend(is_archive.then(|| ARCHIVE.into()));
        tags.extend(self.pools.identity(name, |own| own == owner).as_ref().map(spellings::tag_of));
        let own = self.of(name, Some(series));
        let others =
            own.iter().filter_map(|backup| backup.tag(SERIES)).filter(|other| *other != tagged);
        tags.extend(BTreeSet::from_iter(others).into_iter().map(|other| format!("{JOINS}{other}")));
        let now = time.parse::<Timestamp>()?;
        if let Some(last) = own.first().filter(|last| last.rank >= now) {
            tags.push(format!("{RANK}{}", last.rank.checked_add(SignedDuration::from_nanos(1))?));
            if last.time > now + SKEW {
                errln!("{name}: a clock is wrong: the last backup is of {:.0}", last.time);
            }
        }
        let is_foreign = |backup: &Backup| {
            backup.series.as_ref().is_some_and(|other| other != series)
                && backup.name == name
                && backup.pin().is_none()
        };
        let is_taken =
            self.of(name, None).iter().any(|other| is_foreign(other) && !other.has_own_group());
        let had_group = own.iter().any(|backup| backup.name == name && backup.has_own_group());
        if is_taken && !had_group {
            errln!("{name}: another volume or domain uses this name; both are kept apart");
        }
        Ok(Snapshot {
            time: time.into(),
            parent: own.first().map(|last| last.id),
            paths: Some(Vec::from_iter(
                (is_taken || had_group).then(|| format!("{GROUP}{tagged}")),
            )),
            hostname: HOST.into(),
            tags: Some(tags),
            ..Snapshot::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes a backup of each series, year and number of disks, and edits all snapshots. Returns
    /// the one that the name means to the series `a` in 2030.
    fn meant(made: &[(&str, u32, usize)], edit: fn(u8, &mut Snapshot)) -> Option<u8> {
        let mut all = Vec::new();
        for (n, (series, year, disks)) in (0..).zip(made) {
            let (before, time) = (
                Catalogue::new(all.clone(), 0, Known::default()),
                format!("{year}-01-01T00:00:00Z"),
            );
            let place = Place { name: "vm", owner: series, series: &series_of("vm", series) };
            let mut snapshot = before.next(&place, &time, *disks == 0).unwrap();
            snapshot.paths.as_mut()?.extend(vec!["/d".into(); *disks]);
            edit(n, &mut snapshot);
            all.extend(Backup::new(Id([n; 32]), snapshot));
        }
        let now = "2030-01-01T00:00:00Z".parse().unwrap();
        let catalogue = Catalogue::new(all, 0, Known::default());
        catalogue.last("vm", Some(&series_of("vm", "a")), now).ok().map(|backup| backup.id.0[0])
    }

    #[test]
    fn wrong_clocks_keep_the_order_or_raise_a_question() {
        for years in [[2020, 2099, 2021], [2020, 2021, 1970]] {
            let made = years.map(|year| ("a", year, 1));
            assert_eq!(meant(&made, |_, _| {}), Some(2));
            assert_eq!(
                meant(&made, |_, snapshot| snapshot.tags = Some(vec!["lunfs:vm".into()])),
                None
            );
        }
    }

    #[test]
    fn a_shared_name_means_the_own_series_and_else_nothing() {
        assert_eq!(meant(&[("a", 2020, 1), ("b", 2021, 1)], |_, _| {}), Some(0));
        assert_eq!(meant(&[("b", 2020, 1)], |_, _| {}), Some(0));
        assert_eq!(meant(&[("b", 2020, 1), ("c", 2021, 1)], |_, _| {}), None);
    }

    #[test]
    fn a_later_backup_of_0_4_0_may_be_another_volumes() {
        let old = |n, snapshot: &mut Snapshot| {
            snapshot.tags.iter_mut().filter(|_| n == 1).for_each(|tags| tags.truncate(1));
        };
        assert_eq!(meant(&[("a", 2020, 1), ("b", 2021, 1)], old), None);
    }

    #[test]
    fn neither_a_tag_nor_the_archive_hides_a_backup() {
        let retag = |n, snapshot: &mut Snapshot| drop(snapshot.tags.take_if(|_| n == 1));
        assert_eq!(meant(&[("a", 2020, 1), ("a", 2021, 2)], retag), Some(1));
        assert_eq!(meant(&[("a", 2020, 2), ("a", 2021, 0)], |_, _| {}), None);
    }
}
