//! Gives a disk a source, and is the source of an instant copy.
//!
//! That source is a clone below `.lunfs/sources` of the original's volume. So the original may be
//! written, rolled back, renamed and deleted meanwhile. If the original has checksums, the clone
//! has a snapshot that keeps them.

use std::fs::{DirBuilder, File, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use lunfs_api::source::{Description, Origin, Properties, SourceState};
use lunfs_api::{Call, request};
use lunfs_client::control;
use lunfs_client::disk::{Disk, volume_of};
use lunfs_client::failure::require;
use lunfs_format::xattr::{LINEAGE_XATTR, NEEDED_BY_XATTR};
use lunfs_sys::text::{decode, hex};
use lunfs_sys::{HostError, random_bytes};
use rustix::fs::OFlags;

use crate::import::data_from;
use crate::job::Options;
use crate::plan::digest;
use crate::reader::{self, Reader};
use crate::room::{Room, space_of};
use crate::scrub::{self, Verified};
use crate::supply::Image;
use crate::traits::{self, Scope};
use crate::{overlay, pipeline, snapshots};

const DIRECTORY: &str = ".lunfs/sources";

/// The description of a source for this disk.
pub fn describe(
    disk: &Disk,
    origin: Origin,
    name: String,
    rate: Option<u64>,
) -> Result<Description> {
    let (volume, disk) = (volume_of(&disk.mount)?, disk.path());
    Ok(Description { origin, name, disk, volume, rate, contents: None, data: None })
}

/// Sends a request that gives a disk a source. If that has certainly failed, calls `release`.
pub fn attach<C: Call>(
    disk: &Disk,
    source: &Description,
    request: C,
    release: impl FnOnce() -> Result<()>,
) -> Result<C::Reply> {
    disk.call(request).inspect_err(|error| {
        // Without an answer the daemon may still be at work, and an error may follow its success.
        let is_refused = error.downcast_ref().is_some_and(HostError::is_refusal);
        let is_other = || -> Result<bool> {
            Ok(!disk.exists()?
                || disk.source()?.is_none_or(|needed| needed.description.as_ref() != Some(source)))
        };
        if is_refused && is_other().unwrap_or(false) {
            // It only takes space.
            drop(release());
        }
    })
}

/// Creates a disk from a source.
pub fn create(
    disk: &Disk,
    source: &Description,
    properties: Properties,
    release: impl FnOnce() -> Result<()>,
) -> Result<lunfs_api::reply::Disk> {
    let request = request::CreateFromSource {
        path: disk.path(),
        source: Box::new(source.clone()),
        properties: Box::new(properties),
    };
    attach(disk, source, request, release)
}

/// Makes a copy of a disk or its snapshot that is usable at once.
pub fn copy(source: &Disk, snapshot: Option<&str>, to: &Disk, options: &Options) -> Result<()> {
    to.ensure_free()?;
    let boot_trace = source.boot_trace()?;
    let traits = traits::of(source, Scope::Other)?;
    let clone = clone_source(source, snapshot, options.accepts_damage)?;
    let prepare = || {
        // After the cloning, up to which a guest may have written a header.
        let is_raw = source.is_raw()?;
        let room = Room::beside_fills(to)?;
        let data = space_of(reader::mapped(&clone, None, 0, |run| run.data), room.unit)?;
        if !options.is_forced {
            let file = clone.open(OFlags::RDONLY)?;
            room.ensure(if traits.is_thick { file.metadata()?.len() } else { data })?;
            let needed = if is_raw { Vec::new() } else { overlay::needed_by(&file)? };
            overlay::ensure_same_files(&needed, source, to)?;
        }
        if !options.accepts_damage {
            if !scrub::inherit(source, &clone)? {
                snapshots::discard(&clone, |_| true)?;
            }
            // By this, `backup mend` finds the backups of the original for the clone.
            clone.set_xattr(LINEAGE_XATTR, source.lineage()?.as_ref().map(String::as_bytes))?;
        }
        // Before the copy exists: after a crash in between, a clone is kept for nothing.
        mark(&clone, &to.shown())?;
        let origin = Origin::Disk { path: clone.path(), id: clone.history()?.id };
        let at = snapshot.map(|name| format!("@{name}")).unwrap_or_default();
        describe(to, origin, source.shown() + &at, options.rate)
            .map(|described| (Description { data: Some(data), ..described }, is_raw))
    };
    let (description, is_raw) = prepare().inspect_err(|_| drop(release(&clone)))?;
    let properties =
        Properties { state: SourceState::Filling, is_raw, boot_trace, ..Properties::default() };
    create(to, &description, properties, || release(&clone))?;
    traits::apply(&traits, to, Scope::Other)?;
    to.call(request::Sync).map(drop)
}

/// Keeps all hosts from changing or deleting a clone.
fn mark(clone: &Disk, copy: &str) -> Result<()> {
    clone.set_xattr(NEEDED_BY_XATTR, Some(copy.as_bytes()))?;
    clone.call(request::Sync).map(drop)
}

fn release(clone: &Disk) -> Result<()> {
    clone.set_xattr(NEEDED_BY_XATTR, None)?;
    let history = clone.history()?;
    // Its snapshot only keeps checksums. If that stays, the daemon logs the unlink as its loss.
    drop(snapshots::discard(clone, |_| true));
    clone.unlink().map(|()| scrub::forget(&clone.mount, &history))
}

fn clone_source(source: &Disk, snapshot: Option<&str>, accepts_damage: bool) -> Result<Disk> {
    let dir = source.mount.point.join(DIRECTORY);
    let made = DirBuilder::new().recursive(true).mode(0o755).create(&dir);
    made.with_context(|| format!("cannot create {}", dir.display()))?;
    let clone = Disk::named(&dir.join(hex(&random_bytes::<8>())))?;
    let (snapshot, path) = (snapshot.map(Into::into), clone.path());
    source.call(request::CloneDisk { source: source.path(), snapshot, path, accepts_damage })?;
    std::fs::set_permissions(clone.handle()?, Permissions::from_mode(0o400))?;
    Ok(clone)
}

/// The clone that an instant copy reads.
pub struct SourceClone {
    file: File,
    size: u64,
    verified: Option<Verified>,
}

impl SourceClone {
    /// Finds it on any mount of this machine, first on that at `point`.
    fn find(point: &Path, path: &str, id: &str) -> Result<Disk> {
        require!(
            Path::new(path).parent() == Some(Path::new(DIRECTORY)),
            Invalid,
            "it is no source"
        );
        let mut mounts = control::lunfs_mounts()?;
        mounts.sort_by_key(|mount| mount.point != point);
        // A mount that fails must not hide the others.
        let mut all = mounts.iter().flat_map(|mount| Disk::named(&mount.point.join(decode(path))));
        let found = all.find(|disk| disk.history().is_ok_and(|history| history.id == id));
        found.with_context(|| format!("no volume that this machine has mounted holds {path}"))
    }

    /// Opens it.
    pub fn open(point: &Path, path: &str, id: &str) -> Result<SourceClone> {
        let clone = SourceClone::find(point, path, id)?;
        if clone.xattr(NEEDED_BY_XATTR)?.is_none() {
            // 0.4.0 has made it. It is readable without the mark.
            drop(mark(&clone, &format!("a disk on {}", point.display())));
        }
        let file = clone.open(OFlags::RDONLY | OFlags::DIRECT)?;
        let verify = |version| {
            let reader = Reader::through(file.try_clone()?, clone.clone(), version)?;
            Verified::with_sums_of(&clone, &Arc::new(reader))
        };
        let verified = clone.history()?.versions.into_iter().next().map(verify).transpose()?;
        Ok(SourceClone { size: file.metadata()?.len(), file, verified })
    }

    /// Deletes it.
    pub fn release(point: &Path, path: &str, id: &str) -> Result<()> {
        release(&SourceClone::find(point, path, id)?)
    }
}

impl Image for SourceClone {
    fn size(&self) -> u64 {
        self.size
    }

    fn identity(&self) -> Result<u64> {
        let found = self.file.metadata()?;
        Ok(identity_of(&(found.len(), found.mtime(), found.mtime_nsec())))
    }

    fn zeroes_end(&self, at: u64) -> Result<u64> {
        Ok(data_from(&self.file, at, self.size)?)
    }

    fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        let Some(verified) = &self.verified else { return pipeline::read(&self.file, at, bytes) };
        verified.read(at, bytes).or_else(|error| verified.conclude::<()>(Err(error)).map(drop))
    }
}

/// An identity from numbers that describe a source.
pub fn identity_of(numbers: &impl serde::Serialize) -> u64 {
    let digest = digest(&serde_json::to_string(numbers).expect("numbers are JSON"));
    u64::from_str_radix(&digest[..16], 16).expect("a digest is hexadecimal")
}
