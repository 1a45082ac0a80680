//! `lunfs backup watch`: compares the disks that need a backup with the pins in the repositories.
//!
//! It renews a lost pin, but deletes none: its disk may be on a volume that this machine lacks.
//!
//! Invariant: a pin counts as unused only if every disk that could need it is known.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::backup::{Code, FINDINGS, Finding};
use lunfs_api::request;
use lunfs_api::source::{Origin, StoredDisk};
use lunfs_cli::backup::output::Watched;
use lunfs_client::control;
use lunfs_client::disk::{Disk, call, volume_of};
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_operations::{daemons, paths};
use lunfs_restic::format::BlobKind;
use lunfs_restic::id::random;
use lunfs_restic::index::Index;
use lunfs_restic::lock::Held;
use lunfs_restic::repository::Repository;
use lunfs_sys::text::{decode, encode};
use lunfs_sys::{Mount, now_ms};

use crate::catalogue::{Backup, Catalogue};
use crate::manifest::{Layout, Proof};
use crate::monitor::{self, finding};
use crate::settings::Settings;
use crate::{damage, pin, variables};

const DAY_MS: u64 = 86_400_000;
/// Longer than the timer's interval: a new pin has no disk for a moment, so it is seen twice first.
const UNUSED_MS: u64 = DAY_MS / 3;
/// The chunks of each disk that are read.
const SAMPLES: usize = 4;
const TIMER: &str = "run `lunfs backup watch`, and see `systemctl status lunfs-backup-watch.timer`";

/// A disk whose source is a backup.
struct User {
    /// No descriptor is kept, which would prevent an unmount.
    path: PathBuf,
    mountpoint: String,
    stored: StoredDisk,
    /// The size of the source, if the disk is unchanged.
    size: Option<u64>,
}

impl User {
    fn at(path: &Path) -> Result<Option<User>> {
        let disk = Disk::named(path)?;
        let size = disk.handle()?.metadata()?.len();
        let Some(needed) = disk.source()? else { return Ok(None) };
        let size = needed.is_unchanged.then_some(size);
        Ok(match needed.description.map(|description| description.origin) {
            Some(Origin::Backup(stored)) => Some(User {
                path: path.into(),
                mountpoint: encode(&disk.mount.point),
                stored,
                size,
            }),
            _ => None,
        })
    }

    /// Whether it has been recalled since it was found. One that is gone may have been renamed.
    fn has_left(&self) -> bool {
        User::at(&self.path).is_ok_and(|user| user.is_none())
    }

    fn is_whole(&self, layout: &Layout) -> bool {
        layout.proof != Proof::Cut && self.size.is_none_or(|size| size == layout.node.size)
    }

    fn finding(&self, code: Code, what: &str, advice: &str) -> Finding {
        let (name, mountpoint) = (encode(&self.path), self.mountpoint.clone());
        let what = format!("{name} needs its backup in {}, {what}", self.stored.location);
        let repository = self.stored.repository.clone();
        Finding { repository, mountpoint, ..finding(code, &name, what, advice) }
    }

    fn unreadable(&self, why: &anyhow::Error) -> Finding {
        let advice = "let nothing prune; mend the repository or the settings, or add a copy of it \
                      (docs/instant.md); then run `lunfs backup watch`";
        self.finding(Code::Unreadable, &format!("which cannot be read: {why:#}"), advice)
    }

    fn read(&self, index: &Index<'_>) -> Result<()> {
        let layout = pin::layout(index, &self.stored)?;
        require!(self.is_whole(&layout), Failed, "restic has cut lost chunks out of it");
        layout.ensure_present(index)?;
        let ids = Vec::from_iter(layout.data().map(|(_, id)| id));
        let mut samples = (0..SAMPLES.min(ids.len())).map(|_| usize::from_le_bytes(random()));
        samples.try_for_each(|at| index.read(BlobKind::Data, ids[at % ids.len()]).map(drop))
    }

    /// Adds a pin that names its volume, if it has moved there from outside that volume's pool.
    /// Otherwise its pins would seem unused while this volume is not mounted.
    fn follow_move(&self, index: &Index<'_>, catalogue: &Catalogue, lock: &Held<'_>) -> Result<()> {
        let disk = Disk::named(&self.path)?;
        let own = volume_of(&disk.mount)?;
        let pools = lunfs_paths::pool::remembered().into_iter().map(|(pool, _)| pool);
        let pools = Vec::from_iter(pools.filter(|pool| pool.has(&own)));
        let is_near = |volume: &str| volume == own || pools.iter().any(|pool| pool.has(volume));
        let pins = pin::pins_of(catalogue, &self.stored);
        let volumes = Vec::from_iter(pins.iter().filter_map(|pin| pin.tag(pin::VOLUME)));
        if volumes.is_empty() || volumes.into_iter().any(is_near) {
            return Ok(());
        }
        pin::renew(index, lock, &self.stored, &disk)
    }

    /// Renews its pin if that is lost.
    fn keep(
        &self,
        index: &Index<'_>,
        catalogue: &Catalogue,
        lock: Option<&Held<'_>>,
    ) -> Option<Finding> {
        let User { path, stored, .. } = self;
        // One that was made without a lock gets its pin when its backup is forgotten.
        let has_tree = |backup: &Backup| backup.snapshot.tree.to_string() == stored.tree;
        let keeps =
            |pin| pin::pinned(index, pin, stored).is_ok_and(|layout| self.is_whole(&layout));
        if stored.pin.is_none() && catalogue.backups.iter().any(has_tree)
            || pin::pins_of(catalogue, stored).into_iter().any(keeps)
            || self.has_left()
        {
            return None;
        }
        let lock = lock.context("the repository is not locked");
        Some(match lock.and_then(|lock| pin::renew(index, lock, stored, &Disk::named(path)?)) {
            Ok(()) => self.finding(
                Code::PinRenewed,
                "whose pin was lost, and has been renewed",
                "replace any `restic forget` by LUNFS_KEEP (docs/backup.md); this shows for a day",
            ),
            Err(why) => self.finding(
                Code::PinLost,
                &format!("whose pin is lost, and cannot be renewed: {why:#}"),
                "let nothing prune, and run `lunfs disk fill` on the disk",
            ),
        })
    }
}

/// Whether the source of a disk that is incomplete or damaged is unknown.
fn has_lost_record(path: &Path) -> bool {
    let source = Disk::named(path).and_then(|disk| disk.source());
    !source.is_ok_and(|needed| needed.is_some_and(|needed| needed.description.is_some()))
}

struct Watch<'a> {
    settings: &'a Settings,
    no_lock: bool,
    users: Vec<User>,
    /// The volumes whose disks are all known.
    volumes: BTreeSet<String>,
    /// The volumes whose disks may be lost, or have moved to one that was not searched.
    partial: BTreeSet<String>,
    /// A disk needs a source whose record cannot be read, or a mount could not be searched.
    has_unknown: bool,
    /// The mount points that were searched completely.
    points: BTreeSet<String>,
    findings: Vec<Finding>,
}

impl<'a> Watch<'a> {
    /// Searches the mounts of this machine.
    fn new(settings: &'a Settings, no_lock: bool) -> Result<Watch<'a>> {
        let (users, volumes, partial, has_unknown, points, findings) = Default::default();
        let mut watch =
            Watch { settings, no_lock, users, volumes, partial, has_unknown, points, findings };
        // Only root learns of sources.
        let is_searched =
            |mount: &&Mount| !mount.is_read_only() && rustix::process::geteuid().is_root();
        for mount in control::lunfs_mounts()?.iter().filter(is_searched) {
            let (point, before) = (encode(&mount.point), watch.users.len());
            let (what, delay) = match watch.search(mount) {
                Ok(()) if watch.users.len() == before => continue,
                Ok(()) => ("have not been examined for a day".into(), DAY_MS),
                Err(why) => {
                    watch.has_unknown = true;
                    (format!("cannot be listed: {why:#}"), 0)
                }
            };
            let what = format!("the archived disks of {point} {what}");
            let new = finding(Code::Unchecked, &point, what, TIMER);
            watch.findings.push(Finding { mountpoint: point, due_ms: new.due_ms + delay, ..new });
        }
        watch.require_whole_pools()?;
        Ok(watch)
    }

    /// A disk may have moved to any member of its pool, and may have lost its pin there.
    fn require_whole_pools(&mut self) -> Result<()> {
        let mounted = control::lunfs_mounts()?;
        for (pool, _) in lunfs_paths::pool::remembered() {
            let (known, unknown): (Vec<_>, Vec<_>) =
                pool.members.iter().partition(|member| self.volumes.contains(&member.volume));
            // A mount that has failed is reported already.
            let is_missing =
                |point: &str| mounted.iter().all(|mount| encode(&mount.point) != point);
            for member in
                unknown.iter().filter(|member| !known.is_empty() && is_missing(&member.point))
            {
                let what = format!(
                    "the archived disks of {} cannot be listed: it is not mounted",
                    member.point
                );
                let advice = "mount it, or if it is lost, use `lunfs pool remove --force`";
                self.findings.push(finding(Code::Unchecked, &member.point, what, advice));
            }
            // The pins of a lost member have the only copies of its archived disks.
            if !unknown.is_empty() || !pool.lost.is_empty() {
                self.partial
                    .extend(pool.members.into_iter().chain(pool.former).map(|entry| entry.volume));
            }
        }
        Ok(())
    }

    fn search(&mut self, mount: &Mount) -> Result<()> {
        daemons::host_of(mount).context("its daemon does not answer")?;
        let volume = volume_of(mount)?;
        if !self.volumes.contains(&volume) {
            self.walk(mount, Path::new(""))?;
        }
        // A repair may have dropped a disk whose only copy is in its pin.
        let status = call(mount, request::Watch { since: None });
        if !status.is_ok_and(|status| status.repaired_ms.is_none()) {
            self.partial.insert(volume.clone());
        }
        self.volumes.insert(volume);
        self.points.insert(encode(&mount.point));
        Ok(())
    }

    /// Goes on after an error, and returns it at the end. Only disks with a source are locked.
    fn walk(&mut self, mount: &Mount, dir: &Path) -> Result<()> {
        let (mut next, mut results) = (Some(0), Vec::new());
        while let Some(after) = next {
            let batch = call(
                mount,
                request::Disks { path: encode(dir), after, space: false, is_brief: true },
            )?;
            for disk in &batch.disks {
                if disk.usage.as_ref().is_some_and(|usage| usage.source_state.is_none()) {
                    continue;
                }
                let path = dir.join(decode(&disk.path));
                let found = User::at(&mount.point.join(&path));
                self.has_unknown |=
                    matches!(found, Ok(None)) && has_lost_record(&mount.point.join(&path));
                results.push((found.map(|user| self.users.extend(user)), path));
            }
            for path in batch.directories.iter().flatten().map(|name| dir.join(decode(name))) {
                results.push((self.walk(mount, &path), path));
            }
            next = batch.next;
        }
        results.retain(|(_, path)| mount.point.join(path).try_exists().unwrap_or(true));
        results.into_iter().try_for_each(|(result, _)| result)
    }

    /// Examines the pins of a repository, and the disks whose records have this ID for it.
    fn examine(&self, repository: &Repository, id: &str) -> Result<Vec<Finding>> {
        let users = Vec::from_iter(self.users.iter().filter(|user| user.stored.repository == id));
        let work = |lock: Option<&Held<'_>>| {
            let catalogue = &monitor::compared_catalogue(repository)?;
            damage::review(repository, catalogue)?;
            let mut all = self.unused(repository, catalogue);
            if !users.is_empty() {
                let index = &damage::index(repository)?;
                for user in &users {
                    let unreadable = user.read(index).err().filter(|_| !user.has_left());
                    let kept = user.keep(index, catalogue, lock);
                    if let Some(lock) = lock.filter(|_| kept.is_none()) {
                        // Its old pin keeps its data, and the next run tries again.
                        drop(user.follow_move(index, catalogue, lock));
                    }
                    all.extend(unreadable.map(|why| user.unreadable(&why)).or(kept));
                }
                damage::remember(index);
            }
            Ok(all)
        };
        let no_lock = self.no_lock || users.is_empty();
        // If the repository cannot be locked, a lost pin is reported instead of renewed.
        self.settings
            .reading(repository, no_lock, |lock| Ok(work(lock)))
            .unwrap_or_else(|_| work(None))
    }

    fn unused(&self, repository: &Repository, catalogue: &Catalogue) -> Vec<Finding> {
        let is_on_known_volume = |pin: &Backup| {
            let of_path = || pin.pin().and_then(|(path, _)| paths::volume_at(path).ok()?);
            let volume = pin.tag(pin::VOLUME).map(Into::into).or_else(of_path);
            volume.is_some_and(|volume| {
                self.volumes.contains(&volume) && !self.partial.contains(&volume)
            })
        };
        let key_of = |pin: &Backup| pin.pin().map(|(_, key)| key.to_owned());
        let is_unused = |pin: &&Backup| {
            let mut of_its_disk =
                catalogue.pins.iter().filter(|other| key_of(other) == key_of(pin));
            !self.has_unknown
                && of_its_disk.all(is_on_known_volume)
                && !self.users.iter().any(|user| pin::is_of(pin, &user.stored))
        };
        // `conclude` reports this error.
        let before = monitor::findings().unwrap_or_default();
        let dated = |new: Finding| {
            let seen = before.iter().find(|old| old.code == new.code && old.name == new.name);
            Finding { due_ms: seen.map_or(new.due_ms + UNUSED_MS, |seen| seen.due_ms), ..new }
        };
        catalogue
            .pins
            .iter()
            .filter(is_unused)
            .map(|pin| dated(pin::unused(repository, pin)))
            .collect()
    }

    /// Examines the repository of a source as a recall would find it, or else a sound copy.
    fn follow(&self, stored: &StoredDisk) -> Vec<Finding> {
        let (id, mut found) = (&stored.repository, Vec::new());
        let mut attempt = |takes_copy: bool| {
            pin::with_repository(stored, |repository| {
                let is_original = repository.config.id.to_string() == *id;
                require!(
                    is_original != takes_copy,
                    Failed,
                    "this machine does not know it: {}",
                    variables::advice()
                );
                found = self.examine(repository, id)?;
                require!(
                    is_original || !found.iter().any(Finding::is_critical),
                    Failed,
                    "it is no copy"
                );
                Ok(())
            })
        };
        let result = attempt(false).or_else(|why| attempt(true).or(Err(why)));
        let users = self.users.iter().filter(|user| user.stored.repository == *id);
        result.map_or_else(|why| users.map(|user| user.unreadable(&why)).collect(), |()| found)
    }

    /// Replaces the earlier findings about one repository, or all. Returns those that count.
    fn conclude(self, only: Option<&str>) -> Result<Vec<Finding>> {
        let is_outdated = |old: &Finding| match old.code {
            Code::Damaged | Code::Lost | Code::RetentionFailed => false,
            Code::PinRenewed => old.due_ms + DAY_MS < now_ms(),
            _ if old.is_critical() && !self.points.contains(&old.mountpoint) => false,
            _ => only.is_none_or(|id| old.repository == id),
        };
        let mut all = self.findings;
        monitor::report(is_outdated, all.clone());
        all.retain(|finding| finding.due_ms <= now_ms());
        let print = |finding: &Finding| errln!("{}; {}", finding.what, finding.advice);
        all.iter().for_each(print);
        let mut unseen = monitor::findings()?;
        unseen.retain(|old| {
            old.is_critical() && only.is_none_or(|id| old.repository == id) && !all.contains(old)
        });
        let advice = format!("mount its volume, or if that is gone, delete {FINDINGS}");
        for finding in unseen {
            let finding = Finding { advice: advice.clone(), ..finding };
            print(&finding);
            all.push(finding);
        }
        Ok(all)
    }
}

/// Examines one repository. Returns whether all that disks need of it is known to be safe.
pub fn one(settings: &Settings, repository: &Repository, no_lock: bool) -> bool {
    let id = repository.config.id.to_string();
    let all = Watch::new(settings, no_lock).and_then(|mut watch| {
        let is_listed = watch.findings.iter().all(|finding| finding.due_ms > now_ms());
        // This does not stand in for the timer. `conclude` reports an unreadable list.
        let before = monitor::findings().unwrap_or_default();
        let is_known =
            |new: &Finding| before.iter().any(|old| old.code == new.code && old.name == new.name);
        watch.findings.retain(|new| !is_listed || !is_known(new));
        watch.findings.extend(watch.examine(repository, &id)?);
        Ok(!watch.conclude(Some(&id))?.iter().any(Finding::is_critical) && is_listed)
    });
    all.inspect_err(|why| errln!("cannot examine the pins: {why:#}")).unwrap_or(false)
}

/// Examines all repositories that this machine or its disks name.
pub fn run(settings: &Settings) -> Result<()> {
    require!(rustix::process::geteuid().is_root(), Denied, "run this as root");
    let mut watch = Watch::new(settings, false)?;
    let mut ids = BTreeSet::new();
    let firsts = watch.users.iter().filter(|user| ids.insert(user.stored.repository.clone()));
    let mut found = Vec::from_iter(firsts.flat_map(|user| watch.follow(&user.stored)));
    let mut locations = BTreeSet::new();
    for variables in variables::configured("") {
        let opened = variables.and_then(|variables| {
            let opened = variables.open();
            monitor::note_opened(&variables.location(), &opened);
            locations.insert(variables.location());
            opened
        });
        let examined = opened.and_then(|repository| {
            let id = repository.config.id.to_string();
            if ids.insert(id.clone()) { watch.examine(&repository, &id) } else { Ok(Vec::new()) }
        });
        match examined.map_err(|why| format!("a repository cannot be examined: {why:#}")) {
            Ok(new) => found.extend(new),
            Err(why) if watch.users.is_empty() || found.iter().any(Finding::is_critical) => {
                errln!("{why}");
            }
            // A copy may have answered in its place.
            Err(why) => found.push(finding(Code::Unchecked, "", why, TIMER)),
        }
    }
    watch.findings.extend(found);
    let disks = watch.users.len();
    let mut findings = watch.conclude(None)?;
    let is_loss = |old: &Finding| old.code == Code::Lost && locations.contains(&old.repository);
    for loss in monitor::findings()?.into_iter().filter(is_loss) {
        errln!("{}; {}", loss.what, loss.advice);
        findings.push(loss);
    }
    let text = format!("{disks} disks read from a backup; {} findings", findings.len());
    settings.print(&Watched { disks, findings: findings.clone() }, &text);
    let is_bad = |finding: &Finding| {
        finding.is_critical() || matches!(finding.code, Code::Unchecked | Code::Lost)
    };
    require!(!findings.iter().any(is_bad), Failed, "not all disks are known to be safe");
    Ok(())
}
