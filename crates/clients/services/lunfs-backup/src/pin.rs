//! A disk in a backup as the source of a disk on a volume.
//!
//! A *pin* is a second snapshot of the backup's tree. Its host, path and tags are unique, so
//! `restic forget` counts it as a group of its own, and keeps it. The volume names no server and
//! holds no secret: each machine tries the repositories of its own settings.

use std::fs::{self, DirBuilder};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::backup::{Code, Finding};
use lunfs_api::source::{Description, Origin, StoredDisk};
use lunfs_client::disk::{Disk, volume_of};
use lunfs_client::failure::{refusal, require};
use lunfs_mover::instant;
use lunfs_operations::stored::Stored;
use lunfs_restic::backend::Kind;
use lunfs_restic::format::Snapshot;
use lunfs_restic::id::{Id, random};
use lunfs_restic::index::Index;
use lunfs_restic::lock::Held;
use lunfs_restic::repository::{Repository, is_damage};
use lunfs_rules::advice;

use crate::catalogue::{Backup, Catalogue, PIN, PIN_OF, place};
use crate::manifest::{Contents, Layout, MANIFEST, unless_lost};
use crate::monitor;
use crate::variables::{Variables, advice, configured};

const TAG: &str = "lunfs-pin";
/// Precedes the identity of its disk's volume in a tag.
pub const VOLUME: &str = "lunfs-volume:";
/// The settings that a command has left for its daemon, until the machine restarts.
const SETTINGS: &str = "/run/lunfs/sources";

fn settings_file(stored: &StoredDisk) -> Result<PathBuf> {
    Ok(Path::new(SETTINGS).join(id(&stored.key)?.to_string()))
}

/// Parses an ID in a description.
pub fn id(text: &str) -> Result<Id> {
    Id::parse(text).context("its record is damaged")
}

/// Calls `work` with each repository that may have a disk, until it succeeds.
pub fn with_repository(
    stored: &StoredDisk,
    mut work: impl FnMut(&Repository) -> Result<()>,
) -> Result<()> {
    let file = settings_file(stored)?;
    let own = match fs::read(&file) {
        Err(why) if why.kind() == ErrorKind::NotFound => None,
        text => Some(text.with_context(|| format!("cannot read {}", file.display()))),
    };
    let own = own.map(|text| Ok(serde_json::from_slice(&text?)?));
    let mut first = None;
    for variables in own.into_iter().chain(configured(&stored.location)) {
        match variables.and_then(|variables: Variables| work(&variables.open()?)) {
            Ok(()) => return Ok(()),
            Err(why) => drop(first.get_or_insert(why)),
        }
    }
    Err(first.unwrap_or_else(|| {
        refusal!(Failed, "this machine does not know the repository: {}", advice())
    }))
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
    pub fn add(&self, backup: &Backup, stored: &Stored, disk: &Disk) -> Result<Description> {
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
            let tags =
                place(&backup.snapshot).chain([format!("{PIN_OF}{}", backup.name)]).collect();
            let pin = Snapshot { tags: Some(tags), parent: None, ..backup.snapshot.clone() };
            source.pin =
                Some(save(self.repository, lock, &labelled(pin, disk, key, key)?)?.to_string());
        }
        if let Some(variables) = &self.variables {
            DirBuilder::new().recursive(true).mode(0o700).create(SETTINGS)?;
            let mut file = fs::File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(settings_file(&source)?)?;
            file.write_all(&serde_json::to_vec(variables)?)?;
        }
        instant::describe(disk, Origin::Backup(source), name, self.rate)
    }

    /// Undoes [`Pins::add`].
    pub fn remove(&self, source: &Description) -> Result<()> {
        let Origin::Backup(stored) = &source.origin else { return Ok(()) };
        remove(self.repository, stored)
    }
}

/// Removes the pin of a source, and the settings that were left for it.
pub fn remove(repository: &Repository, stored: &StoredDisk) -> Result<()> {
    require!(
        repository.config.id == id(&stored.repository)?,
        NotFound,
        "its repository was not found"
    );
    let settings = settings_file(stored)?;
    let catalogue = Catalogue::load(repository)?;
    let removed = pins_of(&catalogue, stored).into_iter().try_for_each(|pin| {
        assert!(pin.pin().is_some(), "{} is a backup, not a pin", pin.id);
        repository
            .forget(pin.id)
            .inspect_err(|_| monitor::report(|_| false, [unused(repository, pin)]))
    });
    drop(fs::remove_file(settings));
    removed
}

/// The finding for a pin that no disk seems to need.
pub fn unused(repository: &Repository, pin: &Backup) -> Finding {
    let id = pin.id.short();
    let (path, _) = pin.pin().unwrap_or_default();
    let what = format!("{path} no longer needs the pin {id} in {}", repository.shown);
    let advice = format!(
        "unless that disk is on a volume that this machine lacks, run {forget} and `lunfs backup \
         watch`",
        forget = advice!("restic forget {}", id)
    );
    let repository = repository.config.id.to_string();
    Finding { repository, ..monitor::finding(Code::PinUnused, &id, what, &advice) }
}

/// Makes a snapshot the pin with this key, in a group of `restic forget` that `host` names.
fn labelled(mut pin: Snapshot, disk: &Disk, key: Id, host: Id) -> Result<Snapshot> {
    pin.hostname = format!("{TAG}-{}", host.short());
    pin.paths = Some(vec![format!("{}{PIN}{}", disk.shown(), key.short())]);
    let volume = format!("{VOLUME}{}", volume_of(&disk.mount)?);
    pin.tags.get_or_insert_default().extend([TAG.into(), pin.hostname.clone(), volume]);
    Ok(pin)
}

fn save(repository: &Repository, lock: &Held<'_>, pin: &Snapshot) -> Result<Id> {
    let id = repository.save(Kind::Snapshot, pin)?;
    // Otherwise a prune may have missed the pin.
    lock.ensure_held().map(|()| id)
}

/// Pins the source of a disk again.
pub fn renew(index: &Index<'_>, lock: &Held<'_>, stored: &StoredDisk, disk: &Disk) -> Result<()> {
    let tree = id(&stored.tree)?;
    let contents = Contents { index, tree, follows_repair: false };
    require!(index.lists_all(tree)?, Corrupt, "parts of its backup are gone");
    let (manifest, time) = (contents.manifest()?, contents.node(MANIFEST)?.mtime);
    let vm = manifest.domain.or(manifest.vmid.map(lunfs_vm::proxmox::name_of));
    let name = vm.or(manifest.disks.into_iter().next().map(|first| first.path));
    let tags = name.map(|name| [manifest.tags, vec![format!("{PIN_OF}{name}")]].concat());
    let pin = Snapshot { time, tree, tags, ..Snapshot::default() };
    save(index.repository, lock, &labelled(pin, disk, id(&stored.key)?, Id(random()))?).map(drop)
}

/// Whether a pin is that of a source, whatever restic has made of its ID, tags and host.
pub fn is_of(pin: &Backup, stored: &StoredDisk) -> bool {
    pin.pin().is_some_and(|(_, key)| id(&stored.key).is_ok_and(|own| own.short() == key))
}

/// The pins of a source.
pub fn pins_of<'a>(catalogue: &'a Catalogue, stored: &StoredDisk) -> Vec<&'a Backup> {
    catalogue.pins.iter().filter(|pin| is_of(pin, stored)).collect()
}

/// A source, in the tree that its record names.
pub fn recorded(index: &Index<'_>, stored: &StoredDisk) -> Result<Layout> {
    Contents { index, tree: id(&stored.tree)?, follows_repair: false }
        .trusted(&stored.path, stored.chunk)
}

/// A source in one of its pins, whose tree restic may have replaced.
pub fn pinned(index: &Index<'_>, pin: &Backup, stored: &StoredDisk) -> Result<Layout> {
    if pin.snapshot.tree == id(&stored.tree)? {
        return recorded(index, stored);
    }
    let contents = pin.contents(index);
    let disks = unless_lost(contents.manifest())?.unwrap_or_default().disks;
    let bare = || Stored { path: stored.path.clone(), chunk: stored.chunk, ..Stored::default() };
    contents.layout(&disks.into_iter().find(|disk| disk.path == stored.path).unwrap_or_else(bare))
}

/// A source in the tree that its record names, or if that is damaged, in a readable pin. Without a
/// proof, the caller must compare its size, which any cut lessens.
pub fn layout(index: &Index<'_>, stored: &StoredDisk) -> Result<Layout> {
    recorded(index, stored).or_else(|why| {
        let catalogue = is_damage(&why).then(|| Catalogue::load(index.repository)).transpose()?;
        let pins = catalogue.iter().flat_map(|catalogue| pins_of(catalogue, stored));
        pins.flat_map(|pin| pinned(index, pin, stored))
            .max_by_key(|layout| layout.node.size)
            .ok_or(why)
    })
}
