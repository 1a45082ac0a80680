//! Finds the replica of a sender's disk, whichever of the two has been renamed or moved.
//!
//! Invariant: a new replica is begun only if no disk below the directory belongs to its pair.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Component, Path, PathBuf};

use anyhow::Result;
use lunfs_api::request::PARTIAL_SUFFIX;
use lunfs_api::transfer::RoleKind;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_disks::list;
use lunfs_mover::pairs;
use lunfs_paths::resolve::{self, Directory, Target};
use lunfs_paths::series;
use lunfs_sys::text::{decode, encode};

use super::site::{Replica, Request};
use super::sites::is_replica;
use crate::placement;

/// The most replicas whose disks have had the same path.
const NAMESAKES_MAX: u32 = 1000;

/// A replica, which need not exist yet.
pub struct Found {
    /// The replica.
    pub disk: Disk,
    /// The name by which the next request finds it without a search.
    pub name: String,
}

/// The name of a file with a suffix before its extension, as in `db-2.raw`.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path.file_stem().unwrap_or_default());
    name.push(format!("-{suffix}"));
    path.with_file_name(name).with_added_extension(path.extension().unwrap_or_default())
}

/// The finished disks of a listing, which must be complete. `None` stands for all mounts.
pub fn disks_below(dir: Option<&Path>) -> Result<Vec<Disk>> {
    let listing = list::find_all(dir, false)?;
    require!(
        listing.is_complete,
        Failed,
        "not all disks can be listed, so a replica may be missing; nothing was done"
    );
    let is_finished = |disk: &&lunfs_api::reply::ListedDisk| {
        let role = disk.usage.as_ref().and_then(|usage| usage.role.as_ref());
        !matches!(role, Some(RoleKind::Copying | RoleKind::Incoming))
    };
    let paths = listing.disks.iter().filter(is_finished).map(|disk| decode(&disk.path));
    let disks = paths.map(|path| Disk::named_if_mounted(path.as_ref()));
    disks.filter_map(Result::transpose).collect()
}

/// The result of [`examine`].
pub struct Examined<T> {
    /// The disks that have yielded something.
    pub found: Vec<(Disk, T)>,
    /// The number of those that could not be examined.
    pub failed: usize,
}

/// Reads something of each disk. One that cannot be examined is named, and hides no other.
pub fn examine<T>(disks: Vec<Disk>, read: impl Fn(&Disk) -> Result<Option<T>>) -> Examined<T> {
    let mut all = Examined { found: Vec::new(), failed: 0 };
    for disk in disks {
        match read(&disk) {
            Ok(found) => all.found.extend(found.map(|found| (disk, found))),
            Err(why) => {
                errln!("{} is left out: {why:#}", disk.shown());
                all.failed += 1;
            }
        }
    }
    all
}

/// The disk at a path, or else its unfinished first copy.
fn existing(path: &Path) -> Result<Option<Disk>> {
    let mut partial = OsString::from(path);
    partial.push(PARTIAL_SUFFIX);
    for path in [path, partial.as_ref()] {
        let real = match series::real(path) {
            Err(why) if lunfs_paths::pool::is_missing(&why) => continue,
            real => real?,
        };
        if let Some(disk) = Disk::named_if_mounted(&real)?
            && disk.find_history()?.is_some()
        {
            return Ok(Some(disk));
        }
    }
    Ok(None)
}

fn has_lineage(disk: &Disk, wanted: &Replica) -> Result<bool> {
    Ok(disk.lineage()?.as_ref() == Some(&wanted.lineage))
}

/// Whether a disk is another one of the wanted pair. If either has no pairing, the lineage decides.
fn is_of_pair(disk: &Disk, wanted: &Replica) -> Result<bool> {
    if disk.history()?.id == wanted.id {
        return Ok(false);
    }
    match pairs::of(disk)?.zip(wanted.claim) {
        Some((own, claim)) => Ok(own.term.pair == claim.term.pair),
        None => has_lineage(disk, wanted),
    }
}

/// The search for the replicas of one request.
struct Lookup<'a> {
    request: &'a Request,
    path: PathBuf,
    dir: Directory,
    /// Each disk below the directory that has a pair, once they are needed.
    paired: Option<Vec<(Disk, u64)>>,
    /// The names that earlier disks of the request have got.
    taken: BTreeSet<String>,
}

/// The replicas of a request, in its order.
pub fn replicas(request: &Request) -> Result<Vec<Found>> {
    let path = PathBuf::from(decode(&request.dir));
    let Target::Directory(dir) = resolve::target(&path)? else {
        refuse!(Invalid, "{} is no directory of a mounted volume", request.dir);
    };
    let mut lookup = Lookup { request, path, dir, paired: None, taken: BTreeSet::new() };
    request.replicas.iter().map(|wanted| lookup.find(wanted)).collect()
}

impl Lookup<'_> {
    fn find(&mut self, wanted: &Replica) -> Result<Found> {
        let name = &wanted.name;
        let below = PathBuf::from(decode(name));
        let is_below = below.components().all(|part| matches!(part, Component::Normal(_)));
        require!(
            is_below && !name.is_empty(),
            Invalid,
            "{name} is not below the directory of the replicas"
        );
        let named = existing(&self.path.join(&below))?;
        let below = if named.map_or(Ok(false), |disk| is_of_pair(&disk, wanted))? {
            below
        } else if let Some(disk) = self.original(wanted)? {
            return Ok(Found { disk, name: name.clone() });
        } else {
            self.search(wanted)?.map_or_else(|| self.first_usable(&below, wanted), Ok)?
        };
        self.taken.insert(encode(&below));
        Ok(Found { disk: self.replica_at(&below)?, name: encode(below) })
    }

    /// The disk from which the sender's was promoted, if it takes streams. It may be outside the
    /// directory of the request, as on another volume.
    fn original(&self, wanted: &Replica) -> Result<Option<Disk>> {
        let Some(path) = &wanted.original else { return Ok(None) };
        let Some(disk) = existing(decode(path).as_ref())? else { return Ok(None) };
        let is_usable = is_replica(&disk)? || self.request.demotes_outdated;
        let is_finished = !disk.shown().ends_with(PARTIAL_SUFFIX);
        Ok((is_usable && is_finished && is_of_pair(&disk, wanted)?).then_some(disk))
    }

    /// The name of another disk of the pair below the directory. If that was promoted, it refuses
    /// the stream.
    fn search(&mut self, wanted: &Replica) -> Result<Option<PathBuf>> {
        let Some(claim) = wanted.claim else { return Ok(None) };
        if self.paired.is_none() {
            let pair_of = |disk: &Disk| Ok(pairs::of(disk)?.map(|pairing| pairing.term.pair));
            self.paired = Some(examine(disks_below(Some(&self.path))?, pair_of).found);
        }
        let mut found = Vec::new();
        for (disk, _) in self.paired.iter().flatten().filter(|(_, pair)| *pair == claim.term.pair) {
            if is_of_pair(disk, wanted)? {
                found.push((is_replica(disk)?, disk.shown()));
            }
        }
        let Some((_, shown)) = found.into_iter().min() else { return Ok(None) };
        let path = PathBuf::from(decode(shown.strip_suffix(PARTIAL_SUFFIX).unwrap_or(&shown)));
        for part in &self.dir.parts {
            // A member of a pool need not have the directory.
            if let Ok(Ok(below)) = part.path.canonicalize().map(|dir| path.strip_prefix(dir)) {
                return Ok(Some(below.into()));
            }
        }
        refuse!(Failed, "its replica {shown} has just been moved; repeat the command")
    }

    /// The name for a disk that has no replica. That of a VM avoids all unrelated files.
    fn first_usable(&self, below: &Path, wanted: &Replica) -> Result<PathBuf> {
        let Request { is_vm, has_new_source, .. } = *self.request;
        let others = (2..NAMESAKES_MAX).map(|number| with_suffix(below, &number.to_string()));
        for name in [below.into()].into_iter().chain(others) {
            let is_of_other = match existing(&self.path.join(&name))? {
                Some(disk) if has_new_source && is_replica(&disk)? => false,
                Some(disk) => !has_lineage(&disk, wanted)?,
                None => lunfs_vm::existing(&self.path.join(&name))?.is_some(),
            };
            if !is_vm || !is_of_other && !self.taken.contains(&encode(&name)) {
                return Ok(name);
            }
        }
        refuse!(Exists, "too many replicas are called {}: delete some", encode(below))
    }

    /// A replica below the directory, with its own directories.
    fn replica_at(&self, below: &Path) -> Result<Disk> {
        let path = self.path.join(below);
        if series::real(path.parent().unwrap_or(&self.path)).is_ok_and(|parent| parent.is_dir())
            || path.starts_with("/@")
        {
            return Disk::named(&resolve::replica(&path)?);
        }
        placement::prepared(&path, 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suffix_keeps_the_extension() {
        for (name, wanted) in [("a/db.raw", "a/db-2.raw"), ("db", "db-2"), ("a.b.c", "a.b-2.c")] {
            assert_eq!(with_suffix(name.as_ref(), "2"), Path::new(wanted));
        }
    }
}
