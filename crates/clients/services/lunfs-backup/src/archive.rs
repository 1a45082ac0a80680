//! `lunfs archive`: moves idle disks into the repository.
//!
//! | | step | crash right after it |
//! |---|---|---|
//! | 1 | back all of the disk up | an ordinary backup |
//! | 2 | read every chunk back, through a new index | an ordinary backup |
//! | 3 | pin the backup | a pin that only takes space |
//! | 4 | the daemon reads the pinned backup, and frees the disk if it is still unchanged | done |

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::reply::JobKind;
use lunfs_api::transfer::{TransferStep, Version};
use lunfs_api::{ErrorKind, request};
use lunfs_cli::backup::Archive;
use lunfs_cli::backup::output::{Archived, Examined};
use lunfs_cli::transfer::Rate;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{failure_of, is_absent, is_refused_by, require};
use lunfs_client::terminal::out::{errln, outln};
use lunfs_client::terminal::size::Size;
use lunfs_disks::backing::{self, Change};
use lunfs_disks::list;
use lunfs_mover::job::{Disks, Job};
use lunfs_mover::plan::{BACKED_UP, id_of};
use lunfs_mover::scrub::is_damage;
use lunfs_mover::{instant, pipeline, scrub, snapshots};
use lunfs_operations::paths::shares_volume;
use lunfs_paths::resolve::{self, Target};
use lunfs_restic::format::BlobKind;
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use lunfs_restic::lock::Held;
use lunfs_restic::repository::Repository;
use lunfs_rules::disk_state::{Condition, Operation};
use lunfs_sys::text::decode;

use crate::catalogue::Catalogue;
use crate::manifest::Layout;
use crate::pin::Pins;
use crate::settings::Settings;
use crate::{create, damage, variables, watch};

/// The disks of the arguments. Fails unless all can be listed.
fn disks(options: &Archive) -> Result<Vec<Disk>> {
    let mut disks = Vec::new();
    for path in &options.paths {
        match resolve::target(path)? {
            Target::File(file) => {
                disks.push(Disk::find(&file).and_then(|disk| disk.history().map(|_| disk))?);
            }
            Target::Directory(dir) => {
                let (names, is_complete) = list::to_back_up(&dir)?;
                require!(
                    is_complete,
                    Failed,
                    "not all disks of {} can be listed; nothing was done",
                    path.display()
                );
                for name in names {
                    disks.push(Disk::named(&resolve::entry(&name)?)?);
                }
            }
        }
    }
    Ok(disks)
}

/// Why a disk stays, if it does, and its space. The daemon decides again, under its locks.
fn examine(options: &Archive, disk: &Disk) -> Result<(Option<&'static str>, u64)> {
    let found = disk.call(request::Disk { path: disk.path(), space: false })?;
    let age =
        (lunfs_sys::now_ms() / 1000).saturating_sub_signed(disk.handle()?.metadata()?.mtime());
    let obstacles = [
        (age < options.idle.as_secs(), "it was written too recently"),
        (
            found.snapshots.iter().any(|listed| !listed.snapshot.name.starts_with(BACKED_UP)),
            "it has snapshots",
        ),
        (found.size == 0, "it is empty"),
        (is_in_repository(decode(&disk.shown()).as_ref())?, "it is part of a repository"),
    ];
    let obstacle = obstacles.into_iter().find_map(|(holds, why)| holds.then_some(why));
    let obstacle = if obstacle.is_some() { obstacle } else { refusal(disk)? };
    Ok((obstacle, space_of(disk)?))
}

fn is_in_repository(file: &Path) -> Result<bool> {
    for dir in file.ancestors().skip(1) {
        let parts = ["config", "keys", "data", "snapshots"].map(|name| dir.join(name).metadata());
        if parts.iter().any(|part| part.as_ref().is_err_and(|why| is_absent(why.kind()))) {
            continue;
        }
        let found = parts.into_iter().try_for_each(|part| part.map(drop));
        found.with_context(|| format!("cannot tell whether {} is a repository", dir.display()))?;
        return Ok(true);
    }
    Ok(false)
}

/// Why the state of a disk does not admit it to the archive.
fn refusal(disk: &Disk) -> Result<Option<&'static str>> {
    let Err(error) = disk.check(Operation::Archive) else {
        let features = disk.call(request::Info)?.properties.features;
        require!(
            features.iter().any(|feature| feature == "subextents"),
            Unsupported,
            "run `lunfs upgrade` first"
        );
        return match backing::ensure_unneeded(disk, Change::Removal) {
            Err(why) if failure_of(&why).kind == ErrorKind::Busy => {
                Ok(Some("it is a backing file"))
            }
            unneeded => unneeded.map(|()| None),
        };
    };
    let condition = Condition::ALL.iter().find(|condition| is_refused_by(&error, **condition));
    // Damage is a failure, and no reason to skip a disk quietly.
    Ok(Some(match condition.filter(|_| !is_damage(&error)).ok_or(error)? {
        Condition::Incomplete => "its data is not on the volume",
        Condition::Replica | Condition::Unfinished | Condition::Moved | Condition::Source => {
            "it is a replica, or part of a copy"
        }
        Condition::Thick => "it is thick",
        _ => "it is in use",
    }))
}

/// The space that only a disk has.
fn space_of(disk: &Disk) -> Result<u64> {
    let found = disk.call(request::Disk { path: disk.path(), space: false })?;
    Ok(found.allocated + found.kept.unwrap_or(0))
}

/// Archives each disk, even if another one fails.
pub fn run(settings: &Settings, options: &Archive) -> Result<()> {
    let disks = disks(options)?;
    let repository = &settings.open()?;
    require!(
        variables::is_configured(repository),
        Invalid,
        "a recall must find {} at any time; nothing was done: {}",
        repository.shown,
        variables::advice()
    );
    require!(
        !shares_volume(&repository.shown, &disks)?,
        Invalid,
        "{} is on the volume itself, so nothing would be freed; nothing was done",
        repository.shown
    );
    let all = Vec::from_iter(disks.iter().map(|disk| one(settings, options, repository, disk)));
    settings.print(&Archived { disks: all.clone() }, "");
    if !options.dry_run {
        watch::one(settings, repository, false);
    }
    let failed = all.iter().filter(|done| done.error.is_some()).count();
    require!(
        failed == 0,
        Failed,
        "{failed} of {} disks were not archived, and keep their data",
        all.len()
    );
    Ok(())
}

/// Archives a disk if it is idle, and prints the result.
fn one(settings: &Settings, options: &Archive, repository: &Repository, disk: &Disk) -> Examined {
    let path = disk.shown();
    let mut done = Examined::default();
    let result = examine(options, disk).and_then(|(obstacle, space)| {
        if let Some(why) = obstacle {
            done.skipped = Some(why.into());
            return Ok(format!("stays: {why}"));
        }
        if options.dry_run {
            done.freed = space;
            return Ok(format!("would be archived, {} freed", Size(space)));
        }
        let id =
            settings.locked(repository, |lock| archive(disk, repository, lock, options.rate))?;
        done.id = Some(id.to_string());
        // Its first and last MiB stay.
        done.freed = space.saturating_sub(space_of(disk).unwrap_or(0));
        Ok(format!("is archived as the backup {}, {} freed", id.short(), Size(done.freed)))
    });
    match &result {
        Err(why) => errln!("{path}: {why:#}"),
        Ok(_) if settings.options.json => {}
        Ok(outcome) => outln!("{path} {outcome}"),
    }
    Examined { path, error: result.err().map(|why| format!("{why:#}")), ..done }
}

fn archive(disk: &Disk, repository: &Repository, lock: &Held<'_>, rate: Rate) -> Result<Id> {
    let pins = Pins { repository, lock: Some(lock), variables: None, rate: None };
    let id = create::whole(disk, repository, lock, rate)?;
    let catalogue = Catalogue::load(repository)?;
    let index = &Index::load(repository)?;
    let backup = catalogue.backups.iter().find(|backup| backup.id == id);
    let backup = backup.context("the new backup cannot be read")?;
    let contents = backup.contents(index);
    let stored = contents.manifest()?.disks.pop().context("the new backup has no disk")?;
    let layout = contents.layout(&stored)?;
    layout.ensure_whole()?;
    let read = read_back(disk, index, &layout);
    damage::remember(index);
    read?;
    let lineage = disk.ensure_lineage()?;
    let versions = disk.history()?.versions;
    let read = versions.into_iter().find(|version| id_of(&lineage, version) == stored.version);
    let Version { name: snapshot, size, .. } =
        read.context("the snapshot of its backup is gone")?;
    require!(
        layout.node.size == size,
        Failed,
        "its backup has {} of {size} bytes",
        layout.node.size
    );
    let is_older = |old: &Version| old.name.starts_with(BACKED_UP) && old.name != snapshot;
    snapshots::discard(disk, is_older)?;
    let source = pins.add(backup, &stored, disk)?;
    let request =
        request::ArchiveDisk { path: disk.path(), snapshot, source: Box::new(source.clone()) };
    let before = disk.history()?;
    instant::attach(disk, &source, request, || pins.remove(&source))?;
    // The disk has had no other snapshot, and the daemon has deleted that one.
    scrub::forget(&disk.mount, &before);
    Ok(id)
}

fn read_back(disk: &Disk, index: &Index<'_>, layout: &Layout) -> Result<()> {
    let (ids, chunk) = (BTreeSet::from_iter(layout.data().map(|(_, id)| id)), layout.chunk);
    let job = Job::start(JobKind::Backup, &Disks::Reads(disk), &Rate::default().options())?;
    job.pace.ignore_guests();
    job.pace.begin(TransferStep::Verifying, ids.len() as u64 * chunk);
    let read = |id| {
        job.pace.admit(chunk)?;
        index.read(BlobKind::Data, id).map(|_| job.pace.advance(chunk, 0))
    };
    let result = pipeline::run(ids.into_iter().map(Ok), read, Ok);
    job.end(result, format!("the backup of {} is intact", disk.shown())).map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_repository_with_an_inaccessible_part_is_not_taken_for_a_plain_directory() {
        let dir = std::env::temp_dir().join(format!("lunfs-backup-parts-{}", std::process::id()));
        for name in ["keys", "data", "snapshots"] {
            fs::create_dir_all(dir.join(name)).unwrap();
        }
        let is_inside = || is_in_repository(&dir.join("data/pack")).ok();
        let without_config = is_inside();
        std::os::unix::fs::symlink("target", dir.join("config")).unwrap();
        fs::write(dir.join("target"), "").unwrap();
        let complete = is_inside();
        fs::rename(dir.join("config"), dir.join("target")).unwrap();
        std::os::unix::fs::symlink("target", dir.join("config")).unwrap();
        let with_loop = is_inside();
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!([without_config, complete, with_loop], [Some(false), Some(true), None]);
    }
}
