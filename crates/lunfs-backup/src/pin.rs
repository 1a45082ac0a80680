//! A disk in a backup as the source of a disk on a volume.
//!
//! A *pin* is a second snapshot of the backup's tree. Its host, path and tags are unique, so
//! `restic forget` counts it as a group of its own, and keeps it. The volume names no server and
//! holds no secret: each machine tries the repositories of its own settings.

use std::fs::{self, DirBuilder};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use lunfs_api::source::{Description, Origin, StoredDisk};
use lunfs_mover::disk::Disk;
use lunfs_mover::instant;
use lunfs_restic::backend::Kind;
use lunfs_restic::format::Snapshot;
use lunfs_restic::id::{Id, random};
use lunfs_restic::lock::Held;
use lunfs_restic::repository::Repository;

use crate::catalogue::{Backup, PIN_OF, Stored};
use crate::settings::{FILE, Variables};

const TAG: &str = "lunfs-pin";
/// Further files like `FILE`, one for each repository.
const MORE: &str = "/etc/lunfs/sources.d";
/// The settings that a command has left for its daemon, until the machine restarts.
const LEFT: &str = "/run/lunfs/sources";
/// For one attempt at a request, which a guest may wait for.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Says how to make a repository known to a machine.
pub fn advice() -> String {
    format!("put its variables into {FILE}, or into a file in {MORE}, on every host")
}

/// The settings in this machine's files, first those with this location.
fn configured(location: &str) -> Vec<Result<Variables>> {
    let mut files =
        Vec::from_iter(fs::read_dir(MORE).into_iter().flatten().flatten().map(|it| it.path()));
    files.sort();
    files.splice(..0, Path::new(FILE).exists().then(|| FILE.into()));
    let read = |file: &PathBuf| {
        Variables::of_file(file)?.resolved().with_context(|| file.display().to_string())
    };
    let mut all: Vec<_> = files.iter().map(read).collect();
    all.sort_by_key(|it| !it.as_ref().is_ok_and(|it| it.is_at(location)));
    all
}

/// Whether the files of this machine lead to a repository.
pub fn is_configured(repository: &Repository) -> bool {
    let mut all = configured(&repository.shown).into_iter().flatten();
    all.any(|it| it.open(TIMEOUT).is_ok_and(|it| it.config.id == repository.config.id))
}

fn left(stored: &StoredDisk) -> Result<PathBuf> {
    Ok(Path::new(LEFT).join(id(&stored.key)?.to_string()))
}

/// Parses an ID in a description.
pub fn id(text: &str) -> Result<Id> {
    serde_json::from_value(text.into()).context("its record is damaged")
}

/// Calls `work` with each repository that may have a disk, until it succeeds.
pub fn with_repository(
    stored: &StoredDisk,
    work: impl Fn(&Repository) -> Result<()>,
) -> Result<()> {
    let own = fs::read(left(stored)?).ok().map(|text| Ok(serde_json::from_slice(&text)?));
    let mut first = None;
    for variables in own.into_iter().chain(configured(&stored.location)) {
        match variables.and_then(|it: Variables| work(&it.open(TIMEOUT)?)) {
            Ok(()) => return Ok(()),
            Err(why) => drop(first.get_or_insert(why)),
        }
    }
    Err(first.unwrap_or_else(|| anyhow!("this machine does not know the repository: {}", advice())))
}

/// Makes sources of the disks in one backup.
pub struct Pins<'a> {
    /// Its repository.
    pub repository: &'a Repository,
    /// The lock under which the backup was found. Without it, nothing is pinned.
    pub lock: Option<&'a Held<'a>>,
    /// The settings for the daemon, unless this machine's files have them.
    pub variables: Option<Variables>,
    /// The most bytes per second.
    pub rate: Option<u64>,
}

impl Pins<'_> {
    /// Pins a disk of a backup as the source of `disk`.
    pub fn add(&self, (backup, stored): (&Backup, &Stored), disk: &Disk) -> Result<Description> {
        let (key, location) = (Id(random()), self.repository.shown.clone());
        let name = format!("the backup {} of {} in {location}", backup.id.short(), stored.path);
        let mut source = StoredDisk {
            repository: self.repository.config.id.to_string(),
            location,
            tree: backup.snapshot.tree.to_string(),
            path: stored.path.clone(),
            chunk: stored.chunk,
            pin: None,
            key: key.to_string(),
        };
        if let Some(lock) = self.lock {
            let unique = format!("{TAG}-{}", key.short());
            let pin = Snapshot {
                paths: Some(vec![format!("{}#{unique}", disk.shown())]),
                tags: Some(vec![TAG.into(), unique.clone(), format!("{PIN_OF}{}", backup.name)]),
                hostname: unique,
                parent: None,
                ..backup.snapshot.clone()
            };
            source.pin = Some(self.repository.save(Kind::Snapshot, &pin)?.to_string());
            // Otherwise a prune may have missed the pin.
            lock.ensure_held()?;
        }
        if let Some(variables) = &self.variables {
            DirBuilder::new().recursive(true).mode(0o700).create(LEFT)?;
            let mut file = fs::File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(left(&source)?)?;
            file.write_all(&serde_json::to_vec(variables)?)?;
        }
        instant::describe(disk, (Origin::Backup(source), name), self.rate)
    }

    /// Undoes that.
    pub fn remove(&self, source: &Description) -> Result<()> {
        let Origin::Backup(stored) = &source.origin else { return Ok(()) };
        remove(self.repository, stored)
    }
}

/// Removes the pin of a source, and the settings that were left for it.
pub fn remove(repository: &Repository, stored: &StoredDisk) -> Result<()> {
    ensure!(repository.config.id == id(&stored.repository)?, "its repository was not found");
    let left = left(stored)?;
    let mut removed = Ok(());
    if let Some(pin) = stored.pin.as_deref().map(id).transpose()? {
        // The volume must not be able to name a backup.
        let found = repository.load::<Snapshot>(Kind::Snapshot, pin)?;
        if found.is_some_and(|it| it.tags.iter().flatten().any(|tag| tag == TAG)) {
            removed = repository.forget(pin);
        }
    }
    drop(fs::remove_file(left));
    removed
}
