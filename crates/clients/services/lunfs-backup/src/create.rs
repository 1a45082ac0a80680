//! `lunfs backup create`.
//!
//! Each disk keeps the snapshot that its last backup has read. That is deleted only once the next
//! backup is durable: after a crash in between, both are there, and either serves as the base.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use jiff::Timestamp;
use lunfs_api::ErrorKind;
use lunfs_api::reply::JobKind;
use lunfs_api::source::{Origin, StoredDisk};
use lunfs_api::transfer::{Scratch, Version};
use lunfs_api::watchlist::{self, Expectation, Routine};
use lunfs_cli::backup::Create;
use lunfs_cli::backup::output::{Created, CreatedBackup};
use lunfs_cli::transfer::Rate;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{is_reply, refusal, require};
use lunfs_client::terminal::out::{errln, outln};
use lunfs_client::terminal::size::Size;
use lunfs_disks::expected::{BACKUP_AGE_MAX, Expectations, Limit, Outcome, warn};
use lunfs_mover::job::{self, Disks, Job};
use lunfs_mover::plan::{BACKED_UP, REPLICATED, digest, id_of};
use lunfs_mover::promotion::{common_snapshot, latest};
use lunfs_mover::reader::{self, Damage, Hold, Reader};
use lunfs_mover::scrub::Verified;
use lunfs_mover::snapshots;
use lunfs_mover::traits::{self, Scope};
use lunfs_operations::daemons::{Daemons, RESTARTS_MAX};
use lunfs_operations::paths::shares_volume;
use lunfs_operations::source::{Instant, Source};
use lunfs_operations::stored::Stored;
use lunfs_operations::subjects::{Subject, Subjects};
use lunfs_operations::{upkeep, vm_files};
use lunfs_paths::series;
use lunfs_restic::format::{BlobKind, Node, Snapshot};
use lunfs_restic::id::{Id, random};
use lunfs_restic::index::Index;
use lunfs_restic::lock::Held;
use lunfs_restic::repository::{Repository, now};
use lunfs_restic::writer::{Files, Writer};
use lunfs_rules::disk_state::Operation;
use lunfs_sys::text::decode;

use crate::catalogue::{Backup, Catalogue, FROZEN, Place, VM, place, series_of};
use crate::chunks::{Chunks, Parent};
use crate::manifest::{Layout, MANIFEST, Manifest, Proof, chunk_for, content, map_of, map_path};
use crate::settings::Settings;
use crate::{anchored, damage, pin, retention, variables};

/// The snapshot of a series that has had no backup for this long is deleted by another one.
const ABANDONED_MS: u64 = 45 * 24 * 3_600_000;

/// The nightly runs of all machines lie within this time.
const NIGHT_MS: u64 = 6 * 3_600_000;

/// The result of one backup.
#[derive(Default)]
struct Made {
    row: CreatedBackup,
    id: Option<Id>,
    /// The time of the oldest snapshot of a replica in it.
    as_of: Option<Timestamp>,
    /// The mount point of each disk.
    points: Vec<PathBuf>,
    /// Why its guest may still be frozen.
    stuck: Option<anyhow::Error>,
    /// Why it lacks drives.
    lacks: Vec<String>,
}

/// Brings the expectations up to date. The backups matter more, so a failure stops none.
fn expect(
    settings: &Settings,
    options: &Create,
    subjects: &Subjects,
    lists: &mut Expectations,
) -> Result<()> {
    let location = settings.location();
    let saved = variables::saved_location().unwrap_or_default();
    if let Some(saved) = &saved {
        // Otherwise a run for another repository would take over what the timer expects.
        warn(upkeep::expect_backups(saved));
        *lists = Expectations::read();
    }
    let is_watched = options.nightly && saved.is_none_or(|saved| saved == location);
    let default = if is_watched { Limit::Default(BACKUP_AGE_MAX) } else { Limit::Unchanged };
    subjects.expect(lists, Limit::given_or(options.monitor, default))
}

/// Begins the attempt for a VM, unless another machine is at it, or has taken it this night.
fn claim(key: &watchlist::Subject, host: &str) -> bool {
    let mut lists = Expectations::read();
    let is_done = |last: &Expectation| last.host != host && last.error.is_none();
    let mut since = u64::MAX;
    if lists.of_subject(key).iter().any(is_done) {
        since = lunfs_sys::now_ms().saturating_sub(NIGHT_MS);
    }
    let begun = lists.begin(std::slice::from_ref(key), Some(since));
    let is_taken = begun.is_ok() && lists.left_out(key).is_some();
    warn(begun);
    !is_taken
}

/// Makes each backup, even if another one fails.
pub fn run(settings: &Settings, options: &Create) -> Result<()> {
    let mut daemons = Daemons::now();
    let subjects = Subjects::of(&options.selection, Routine::Backup, settings.location());
    let keys = Vec::from_iter(subjects.all.iter().map(|subject| subjects.key(subject)));
    let mut lists = Expectations::read();
    // The backups matter more than their record.
    let expected = expect(settings, options, &subjects, &mut lists);
    // Each machine has a nightly run. The first that reaches a stopped VM takes it.
    let host_of = |subject: &Subject| if options.nightly { subject.host_if_shared() } else { None };
    let hosts = Vec::from_iter(subjects.all.iter().map(host_of));
    let own = keys.iter().zip(&hosts).filter(|(_, host)| host.is_none());
    warn(lists.begin(&Vec::from_iter(own.map(|(key, _)| key.clone())), None));
    let mut ended = 0;
    let mut made = Vec::new();
    let mover =
        job::Options { makes_way: Some(daemons.makes_way.clone()), ..options.rate.options() };
    let mut all = || {
        variables::ensure_mounted(&settings.location())?;
        let repository = settings.open()?;
        settings.locked(&repository, |lock| {
            let (catalogue, index) = (&Catalogue::load(&repository)?, &damage::index(&repository)?);
            let run = Run {
                is_full: options.full,
                is_archive: false,
                mover: &mover,
                index,
                lock,
                catalogue,
            };
            for ((subject, key), host) in subjects.all.iter().zip(&keys).zip(&hosts) {
                if host.as_ref().is_none_or(|host| claim(key, host)) {
                    let (one, outcome) = run.one(subject, &mut daemons)?;
                    warn(lists.end(key, &outcome));
                    if !settings.options.json {
                        one.print();
                    }
                    made.push(one);
                }
                ended += 1;
            }
            damage::remember(index);
            Ok(())
        })
    };
    if let Err(error) = all() {
        let outcome = Err(format!("{error:#}"));
        keys[ended..].iter().for_each(|key| warn(lists.end(key, &outcome)));
        return Err(error);
    }
    settings.print(&Created { backups: made.iter().map(Made::to_row).collect() }, "");
    let good = Vec::from_iter(made.iter().filter_map(|made| made.id));
    let forgotten = options.prune.then(|| retention::after(settings, &good));
    let failed = made.iter().filter(|made| made.row.error.is_some()).count();
    require!(
        failed == 0,
        Failed,
        "{failed} of {} backups have failed; all earlier ones are intact",
        made.len()
    );
    expected.and(forgotten.unwrap_or(Ok(())))
}

/// Makes the backup of a disk for the archive, and returns its ID.
pub fn whole(disk: &Disk, repository: &Repository, lock: &Held<'_>, rate: Rate) -> Result<Id> {
    let mut made = Made::new(disk.shown());
    let (catalogue, index) = (&Catalogue::load(repository)?, &damage::index(repository)?);
    let run =
        Run { is_full: true, is_archive: true, mover: &rate.options(), index, lock, catalogue };
    run.back_up(&Source::of_found(vec![(disk.clone(), disk.shown())]), &mut made)?;
    made.id.context("the backup has no ID")
}

impl Made {
    fn new(name: String) -> Made {
        Made { row: CreatedBackup { name, ..CreatedBackup::default() }, ..Made::default() }
    }

    fn to_row(&self) -> CreatedBackup {
        CreatedBackup { id: self.id.map(|id| id.to_string()), ..self.row.clone() }
    }

    fn print(&self) {
        let Some(id) = self.id else { return };
        let (name, read, stored) = (&self.row.name, Size(self.row.read), Size(self.row.stored));
        let frozen = if self.row.frozen { ", file systems frozen" } else { "" };
        let age = self.as_of.map(|time| format!(", replicated as of {time}")).unwrap_or_default();
        outln!("{name}: backup {}, {read} read, {stored} added{frozen}{age}", id.short());
    }
}

struct Run<'a> {
    is_full: bool,
    is_archive: bool,
    mover: &'a job::Options,
    index: &'a Index<'a>,
    lock: &'a Held<'a>,
    catalogue: &'a Catalogue,
}

/// A backup in the making.
struct Making<'a> {
    index: &'a Index<'a>,
    writer: Writer<'a>,
    job: &'a Job,
    /// The name of its snapshots.
    snapshot: &'a str,
    parent: Option<(&'a Backup, Manifest)>,
    made: &'a mut Made,
}

impl Run<'_> {
    fn one(&self, subject: &Subject, daemons: &mut Daemons) -> Result<(Made, Outcome)> {
        let (name, began) = (&subject.name, lunfs_sys::now_ms());
        let (mut made, mut result) = self.attempt(subject);
        for _ in 0..RESTARTS_MAX {
            let is_used = |point: &PathBuf| made.points.is_empty() || made.points.contains(point);
            if result.is_ok() || !daemons.wait_for_successor(is_used) {
                break;
            }
            errln!("{name}: a daemon was restarted, so this backup begins again");
            // It has the data that the last attempt has stored.
            let index = &damage::index(self.index.repository)?;
            (made, result) = Run { index, ..*self }.attempt(subject);
        }
        if result.is_ok() && !made.lacks.is_empty() {
            result = Err(refusal!(Failed, "{}", made.lacks.join("; ")));
        }
        if let Some(error) = result.err().or(made.stuck.take()) {
            errln!("{name}: {error:#}");
            made.row.error = Some(format!("{error:#}"));
        }
        // A replica that receives nothing must not pass for backed up.
        let began =
            made.as_of.map_or(began, |time| began.min(time.as_millisecond().unsigned_abs()));
        made.id.inspect(|_| damage::clear(self.index.repository, name));
        let outcome = made.row.error.clone().map_or(Ok(began), Err);
        Ok((made, outcome))
    }

    fn attempt(&self, subject: &Subject) -> (Made, Result<()>) {
        let source = subject.source();
        let points =
            source.iter().flat_map(|source| &source.disks).map(|disk| disk.mount.point.clone());
        let mut made = Made { points: points.collect(), ..Made::new(subject.name.clone()) };
        let result = source.and_then(|source| self.back_up(&source, &mut made));
        (made, result)
    }

    fn back_up(&self, source: &Source, made: &mut Made) -> Result<()> {
        let prefix_of = |name: &str| {
            let user = digest(&format!("{}/{name}", self.index.repository.config.id));
            format!("{BACKED_UP}{}-", &user[..8])
        };
        let snapshot = format!("{}{}", prefix_of(&made.row.name), Id(random()).short());
        require!(
            !shares_volume(&self.index.repository.shown, &source.disks)?,
            Invalid,
            "the repository is on its volume, and would be lost with it: move the repository to a \
             NAS, a server or another LUN"
        );
        let (name, owner) = (&made.row.name.clone(), &source.owner()?);
        let series = &self.catalogue.continued(
            name,
            &series_of(name, owner),
            &source.disks[0],
            self.index,
        )?;
        let next = self.catalogue.next(&Place { name, owner, series }, &now(), self.is_archive)?;
        let earlier = self.catalogue.of(name, Some(series));
        // The snapshot of the last backup may have been taken for another spelling.
        let spellings = earlier.iter().map(|backup| &backup.name).chain([name]);
        let prefixes = BTreeSet::from_iter(spellings.map(|name| prefix_of(name)));
        let job = Job::start(JobKind::Backup, &Disks::Reads(&source.disks[0]), self.mover)?;
        let last = earlier.first().copied().filter(|_| !self.is_full);
        // A damaged parent only costs time.
        let parent = last.and_then(|last| Some((last, last.contents(self.index).manifest().ok()?)));
        let (index, writer) = (self.index, Writer::new(self.index));
        let mut making = Making { index, writer, job: &job, snapshot: &snapshot, parent, made };
        let result =
            making.store(source, next, self.lock).inspect_err(|_| drop(making.writer.list()));
        let is_durable = making.made.id.is_some();
        assert_eq!(result.is_ok(), is_durable, "only a durable backup replaces the last snapshot");
        let is_unwanted = |version: &Version| {
            let is_own = prefixes.iter().any(|prefix| version.name.starts_with(prefix));
            match is_own {
                true => (version.name == snapshot) != is_durable,
                false => is_durable && self.is_abandoned(version, &prefix_of),
            }
        };
        for disk in &source.disks {
            if let Err(why) = delete_own_snapshots(disk, is_unwanted) {
                errln!("the next backup deletes a snapshot that is left: {why:#}");
            }
        }
        let ended = job.end(result, format!("{} is backed up", made.row.name));
        if !self.is_archive {
            source.disks.iter().filter_map(traits::become_thick).for_each(|why| errln!("{why}"));
        }
        ended.map(|summary| made.row.read = summary.bytes)
    }

    /// Whether a snapshot is that of another series, which has ended: its last backup is old, or
    /// its disk has left its path. If it goes on after all, its next backup only reads more.
    fn is_abandoned(&self, version: &Version, prefix_of: &dyn Fn(&str) -> String) -> bool {
        let has_left = |last: &&Backup| {
            let is_gone = |path: PathBuf| matches!(path.try_exists(), Ok(false));
            last.name.starts_with('/')
                && version.name.starts_with(&prefix_of(&last.name))
                && series::real(decode(&last.name).as_ref())
                    .map_or_else(|why| lunfs_paths::pool::is_missing(&why), is_gone)
        };
        version.name.starts_with(BACKED_UP)
            && (lunfs_sys::now_ms().saturating_sub(version.created_ms()) > ABANDONED_MS
                || self.catalogue.lasts().iter().any(has_left))
    }
}

/// Leaves a replica alone, whose snapshots are its original's.
fn delete_own_snapshots(disk: &Disk, is_unwanted: impl Fn(&Version) -> bool) -> Result<()> {
    let history = match disk.history() {
        Err(why) if is_reply(&why, &ErrorKind::NotADisk) => return Ok(()),
        history => history?,
    };
    if history.role.is_none() { snapshots::discard(disk, is_unwanted) } else { Ok(()) }
}

impl Making<'_> {
    fn store(&mut self, source: &Source, mut next: Snapshot, lock: &Held<'_>) -> Result<()> {
        let mut files = Files::new();
        let (held, instant) = self.freeze(source)?;
        self.made.row.frozen = instant.is_frozen;
        self.made.stuck = instant.stuck.inspect(|why| errln!("{why:#}"));
        let round = self.parent.as_ref().map_or(0, |(_, manifest)| manifest.round.wrapping_add(1));
        let mut manifest =
            Manifest { version: 1, round, is_frozen: self.made.row.frozen, ..Manifest::default() };
        let mut disks = Vec::new();
        for ((disk, given), (name, _)) in source.disks.iter().zip(&source.names).zip(&held) {
            let read = self.disk(disk, &disk.version(name)?, round);
            disks.push((given, read.with_context(|| format!("cannot back up {}", disk.shown()))?));
        }
        let mut lacking = source.extras.lacking.clone();
        for (label, disk, given) in &source.extras.anchored {
            match anchored::read(disk, &self.writer, &self.job.pace) {
                Ok(read) => disks.push((given, read)),
                Err(why) => drop(lacking.insert(label.clone(), format!("{why:#}"))),
            }
        }
        for (label, why) in lacking {
            let cure = vm_files::exclusion(&self.made.row.name, &label);
            self.made.lacks.push(format!("the backup lacks the drive {label}: {why}; {cure}"));
            manifest.lacks.push(label);
        }
        for (given, (mut stored, Layout { node, ids, chunk, .. })) in disks {
            stored.path.clone_from(&given.path);
            stored.named.clone_from(&given.named);
            stored.pooled.clone_from(&given.pooled);
            let map = map_of(&ids);
            let order = Id::of(&map);
            (stored.size, stored.order, stored.chunk) =
                (Some(node.size), Some(order.to_string()), chunk);
            files.insert(map_path(order).into(), self.small(&map)?);
            files.insert(decode(&stored.path).into_vec(), node);
            manifest.disks.push(stored);
        }
        if let Some(definition) = &instant.definition {
            let tags = next.tags.get_or_insert_default();
            tags.push(format!("{FROZEN}{}", instant.is_frozen));
            tags.extend(source.vm.iter().flat_map(|vm| &vm.uuid).map(|uuid| format!("{VM}{uuid}")));
            manifest.vmid = definition.vmid;
            manifest.nvram = instant.nvram;
            manifest.domain = definition.vmid.is_none().then(|| definition.name.clone());
            for (path, bytes) in &definition.files {
                manifest.files.insert(path.clone(), Id::of(bytes));
                files.insert(path.clone().into(), self.small(bytes)?);
            }
        }
        manifest.tags = place(&next).collect();
        files.insert(MANIFEST.into(), self.small(&serde_json::to_vec_pretty(&manifest)?)?);
        next.tree = self.writer.tree(files, &next.time)?;
        next.paths
            .get_or_insert_default()
            .splice(..0, manifest.disks.into_iter().map(|stored| stored.path));
        let (id, stored) = self.writer.finish(&next, lock)?;
        (self.made.id, self.made.row.stored) = (Some(id), stored);
        Ok(())
    }

    /// Holds the snapshot that stands for each disk: a new one, or the last of a replica.
    fn freeze(&mut self, source: &Source) -> Result<(Vec<(String, Hold)>, Instant)> {
        let (mut held, mut live) = (Vec::new(), Vec::new());
        // Without one, these are not only the replicas of one VM, and each stands for itself.
        let point = common_snapshot(&source.disks, None).ok();
        let point = point.filter(|name| name.starts_with(REPLICATED));
        for disk in &source.disks {
            disk.check(Operation::BackUp)?;
            let own = || latest(disk).map(|version| version.name);
            let (name, scratch) = match disk.history()?.role {
                Some(_) => (point.clone().map_or_else(own, Ok)?, None),
                None => (self.snapshot.into(), Some(Scratch::Snapshot)),
            };
            live.extend(scratch.is_some().then_some(disk));
            held.push((name.clone(), Hold::new(disk, &name, scratch, Damage::Refused)?));
        }
        let instant = source.snapshot(&live, self.snapshot)?;
        // The end of the backup tries again, and says why not.
        live.iter().for_each(|disk| drop(traits::stay_thick(disk)));
        Ok((held, instant))
    }

    fn small(&self, bytes: &[u8]) -> Result<Node> {
        let content = bytes.chunks(1 << 20).map(|part| self.writer.add(BlobKind::Data, part));
        let content = Some(content.collect::<Result<_>>()?);
        Ok(Node { mode: 0o600, size: bytes.len() as u64, content, ..Node::default() })
    }

    fn disk(&mut self, disk: &Disk, version: &Version, round: u64) -> Result<(Stored, Layout)> {
        let serial = disk.serial()?;
        let is_raw = disk.is_raw()?;
        let mut traits = traits::of(disk, Scope::Other)?;
        let boot_trace = disk.boot_trace()?;
        let lineage = disk.ensure_lineage()?;
        let needed = disk.source()?;
        // The current state of a replica says nothing about its snapshot.
        let is_unchanged = version.name == self.snapshot
            && needed.as_ref().is_some_and(|needed| needed.is_unchanged);
        let description = needed.and_then(|needed| needed.description);
        let source = match description.map(|description| description.origin) {
            Some(Origin::Backup(stored)) => Some(stored),
            _ => None,
        };
        let unchanged = source.as_ref().filter(|_| is_unchanged);
        let (stored, mut layout) = match unchanged.and_then(|source| self.as_stored(source)) {
            Some(same) => same,
            None => self.read(disk, version, source, round)?,
        };
        traits.modified = traits.modified.min(version.created);
        let (uid, gid, mode) = traits.access;
        let (lineage, traits) = (Some(lineage), Some(traits));
        let (created_seconds, _) = version.created;
        let as_of = (version.name != self.snapshot).then_some(created_seconds);
        let time = as_of.and_then(|seconds| Timestamp::from_second(seconds).ok());
        self.made.as_of = self.made.as_of.into_iter().chain(time).min();
        let stored = Stored { as_of, serial, is_raw, boot_trace, lineage, traits, ..stored };
        layout.node = Node { uid, gid, mode: mode & 0o777, ..layout.node };
        Ok((stored, layout))
    }

    /// A source that is whole in this repository, so a backup of an archived disk recalls nothing.
    fn as_stored(&self, source: &StoredDisk) -> Option<(Stored, Layout)> {
        let layout = pin::recorded(self.index, source).ok()?;
        let is_whole =
            layout.node.content.iter().flatten().all(|id| self.index.has(BlobKind::Data, *id));
        is_whole.then_some((Stored::default(), layout))
    }

    fn read(
        &mut self,
        disk: &Disk,
        version: &Version,
        source: Option<StoredDisk>,
        round: u64,
    ) -> Result<(Stored, Layout)> {
        reader::sweep(disk);
        // Otherwise the retention would in time remove every backup with the right data.
        let from = Verified::open(&Arc::new(Reader::open(disk, version, Damage::Refused)?))?;
        let (read, warning) = from.conclude(self.read_from(&from, version, source, round))?;
        warning.inspect(|warning| errln!("{}: {warning}", disk.shown()));
        Ok(read)
    }

    fn read_from(
        &mut self,
        from: &Verified,
        version: &Version,
        source: Option<StoredDisk>,
        round: u64,
    ) -> Result<(Stored, Layout)> {
        let (reader, size) = (&from.reader, version.size);
        let (disk, lineage) = (&reader.disk, reader.disk.ensure_lineage()?);
        require!(
            reader.needed_files()?.is_empty(),
            Unsupported,
            "it is an image with a backing or data file"
        );
        let chunk = chunk_for(size)?;
        let (index, writer) = (self.index, &self.writer);
        let chunks = Chunks { from, size, chunk, index, writer, pace: &self.job.pace };
        if let Some(source) = &source
            && source.repository == index.repository.config.id.to_string()
        {
            chunks
                .ensure_readable(&pin::layout(index, source).context("its source is damaged")?)?;
        }
        let changed = self
            .parent_of(disk, &lineage, chunk)
            .map(|parent| chunks.changed(parent, round))
            .transpose()?;
        if changed == Some(None) {
            errln!(
                "{} differs from its last backup where it was not written, so all of it is read. \
                 Earlier backups may be wrong, or the storage has changed data: run `lunfs scrub`",
                disk.shown()
            );
            self.made.row.mismatch = true;
        }
        let of_source = source
            .filter(|source| source.chunk == chunk)
            .and_then(|source| Some(pin::recorded(index, &source).ok()?.ids));
        let whole = || chunks.whole(&of_source.unwrap_or_default());
        let ids = changed.flatten().map_or_else(whole, Ok)?;
        let node =
            Node { size, content: Some(content(writer, chunk, ids.clone())?), ..Node::default() };
        let stored = Stored { version: id_of(&lineage, version), ..Stored::default() };
        Ok((stored, Layout { node, ids, chunk, proof: Proof::Whole }))
    }

    /// The last backup of a disk, if its snapshot is still there. After an error all is read.
    fn parent_of(&self, disk: &Disk, lineage: &str, chunk: u64) -> Option<Parent> {
        let (backup, manifest) = self.parent.as_ref()?;
        let versions = disk.history().ok()?.versions;
        let stored = |version| {
            let id = id_of(lineage, version);
            let is_same = |stored: &&Stored| stored.version == id && stored.chunk == chunk;
            let mut same = manifest.disks.iter().filter(is_same);
            // Two disks of one lineage may have been snapshotted at one time.
            same.next().filter(|_| same.next().is_none())
        };
        let (version, stored) =
            versions.iter().find_map(|version| Some((version, stored(version)?)))?;
        // 0.4.0 may have built on a backup that restic had cut.
        let layout = backup.contents(self.index).layout(stored).ok();
        let Layout { node, ids, .. } =
            layout.filter(|layout| stored.order.is_some() && layout.node.size == version.size)?;
        let reader = Reader::open(disk, version, Damage::Accepted).ok()?;
        Some(Parent { reader, size: node.size, ids })
    }
}
