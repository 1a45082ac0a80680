//! The names that backups know disks by.
//!
//! For a disk of a pool, or one for which a move has left a link, that is the path which its user
//! or its domain has given. No move changes it, so its series goes on. All such paths of one file
//! of a pool have one [`Identity`].

use std::path::{Path, PathBuf};

use crate::pool::record::Record;
use crate::pool::{Located, Named};
use anyhow::Result;
use lunfs_client::disk::Disk;
use lunfs_format::xattr::LINKED_XATTR;
use lunfs_sys::text::{decode, encode};

use crate::resolve;

const LINKS_MAX: usize = 16;

/// A file of a pool, however its path is spelled.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    /// The identity of the pool.
    pub pool: String,
    /// `/@POOL/NAME`.
    pub name: String,
}

/// The pools that this machine remembers, for names whose files may be gone. It asks no daemon.
#[derive(Default)]
pub struct Known(Vec<Record>);

impl Known {
    /// Reads this machine's memory.
    pub fn read() -> Known {
        Known(crate::pool::remembered().into_iter().map(|(record, _)| record).collect())
    }

    /// The file that a path names, if the pool or the volume at its root satisfies `is_owner`.
    pub fn identity(&self, path: &str, is_owner: impl Fn(&str) -> bool) -> Option<Identity> {
        let path = PathBuf::from(decode(path));
        self.0.iter().find_map(|pool| {
            let own = PathBuf::from(format!("/@{}", pool.name));
            let entries = pool.members.iter().chain(&pool.former);
            let points = entries.map(|entry| (decode(&entry.point).into(), &entry.volume));
            let mut roots = points.chain([(own.clone(), &pool.id)]);
            let (root, _) =
                roots.find(|(root, owner)| path.starts_with(root) && is_owner(owner))?;
            let name = encode(own.join(path.strip_prefix(root).ok()?));
            Some(Identity { pool: pool.id.clone(), name })
        })
    }
}

/// Where a file is now.
pub fn real(path: &Path) -> Result<PathBuf> {
    let path = resolve::name(path);
    Ok(crate::pool::locate(&path)?.map_or(path, |located| located.path))
}

/// The disk that a path leads to, and its path in backups.
pub fn find(path: &Path) -> Result<(Disk, String)> {
    // Unlike other commands, a backup refuses a duplicate, whose series would mix two disks.
    let (given, path) = (path, &resolve::name(path));
    let found = crate::pool::locate(path)?;
    if given != path {
        resolve::real(given)?;
    }
    let disk = Disk::find(found.as_ref().map_or(path, |located| &located.path))?;
    let name = match found {
        // Otherwise a link leads out of the pool.
        Some(Located { path, named, .. }) if encode(&path) == disk.shown() => {
            encode(named.root.join(named.name))
        }
        _ => disk.shown(),
    };
    let name = old_name(path, &disk)?.unwrap_or(name);
    Ok((disk, name))
}

/// A path as a name of a pool, unless it is that of a volume which has replaced a member.
fn named(path: &Path) -> Result<Option<Named>> {
    let Some(named) = crate::pool::named(path)? else { return Ok(None) };
    let is_replaced = named.is_former() && lunfs_client::control::containing_mount(path)?.is_some();
    Ok(is_in_pool(crate::pool::locate(path), is_replaced)?.then_some(named))
}

/// Whether a path belongs to its pool, by the result of its lookup. `is_replaced`: another volume
/// is mounted there, so the pool has the path only if it has the file.
fn is_in_pool(lookup: Result<Option<Located>>, is_replaced: bool) -> Result<bool> {
    match lookup {
        Ok(found) => Ok(found.is_some()),
        Err(_) if !is_replaced => Ok(true),
        Err(error) if crate::pool::is_missing(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// What stands for the volume of a path in its series, if that is in a pool.
pub fn owner(path: &str) -> Result<Option<String>> {
    Ok(named(decode(path).as_ref())?.map(|found| found.owner().into()))
}

/// The path for a new file. A path on an active member stays; otherwise its pool chooses a member.
pub fn place(path: &Path, size: u64) -> Result<PathBuf> {
    let path = resolve::name(path);
    let Some(Named { pool, root, name }) = named(&path)? else { return Ok(path) };
    let wanted = pool.members.iter().find(|member| member.point == root && !member.is_draining);
    pool.place(&name, size, wanted.map(|member| &*member.volume))
}

/// Whether two paths are equal or one name of a pool, or the first is a link to the second.
///
/// A path that cannot be resolved, as that of a pool at another site, equals only itself. That is
/// the safe side: callers then pass on no lineage, and mend no disk by its name.
pub fn is_same(a: &str, b: &str) -> bool {
    let key = |path| {
        let Named { pool, name, .. } = named(decode(path).as_ref()).ok()??;
        Some((pool.record.id, name))
    };
    let is_link = || Path::new(&decode(a)).canonicalize().is_ok_and(|real| encode(real) == b);
    a == b || is_link() || key(a).is_some_and(|first| Some(first) == key(b))
}

/// The old name of a disk, if `path` leads to it through a link that a move has left.
fn old_name(path: &Path, disk: &Disk) -> Result<Option<String>> {
    let mut link = path.to_owned();
    for _ in 0..LINKS_MAX {
        // Any error ends the chain: a name in a pool may be spelled with a member that is down.
        let Ok(target) = link.read_link() else { break };
        if target.is_absolute()
            && let Some(old) = Disk::named_if_mounted(&link)?
        {
            return Ok(disk.xattr(LINKED_XATTR)?.map(|_| old.shown()));
        }
        link.set_file_name(target);
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::Unresolved::{Missing, Unreachable};

    /// While the new volume did not answer, a restore to it went to the pool instead.
    #[test]
    fn a_failed_lookup_does_not_give_a_pool_the_path_of_another_volume() {
        for (error, is_replaced, wanted) in [
            (Missing(String::new()), false, Some(true)),
            (Missing(String::new()), true, Some(false)),
            (Unreachable(String::new()), false, Some(true)),
            (Unreachable(String::new()), true, None),
        ] {
            assert_eq!(is_in_pool(Err(error.into()), is_replaced).ok(), wanted);
        }
    }
}
