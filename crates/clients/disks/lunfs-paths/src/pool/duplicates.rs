//! Finds the names that several members have, as after one was rolled back on its array.
//!
//! A lookup notices such a name only while both members answer. So each of its files is marked
//! with those members, and is not used while one of them is down. Nothing tells which is current.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_format::xattr::DUPLICATE_XATTR;
use lunfs_sys::Mount;
use lunfs_sys::text::encode;
use rustix::fs::{XattrFlags, lgetxattr, lremovexattr, lsetxattr};
use rustix::io::Errno;

use crate::pool::verdict::{Verdict, judge};
use crate::pool::{Member, Pool, memory, tree};

/// The identities of the members of a pool fit.
const MARK_MAX: usize = 4096;

/// The identities in the mark of a file; empty if it has none.
pub(crate) fn mark_of(mount: &Mount, name: &Path) -> Result<String> {
    let mut value = [0; MARK_MAX];
    match lgetxattr(tree::root_of(mount)?.join(name), DUPLICATE_XATTR, &mut value) {
        Err(Errno::NODATA) => Ok(String::new()),
        len => Ok(String::from_utf8_lossy(&value[..len?]).into()),
    }
}

/// Stores a mark, or removes it if it is empty.
fn set_mark(member: &Member, name: &Path, mark: &str) -> Result<()> {
    let mount = member.mount()?;
    if mount.is_read_only() || mark_of(mount, name)? == mark {
        return Ok(());
    }
    let dir = tree::directory(mount, &name.with_file_name(""))?.context("it is gone")?;
    let file = dir.join(name.file_name().unwrap_or_default());
    match mark {
        "" => lremovexattr(&file, DUPLICATE_XATTR)?,
        _ => lsetxattr(&file, DUPLICATE_XATTR, mark.as_bytes(), XattrFlags::empty())?,
    }
    Ok(())
}

/// Marks the duplicates among the members that answer, and returns their names.
pub fn examine(pool: &Pool) -> Result<Vec<PathBuf>> {
    let reached = Vec::from_iter(pool.members.iter().filter(|member| member.reached.is_ok()));
    let mut holders: BTreeMap<PathBuf, Vec<&Member>> = BTreeMap::new();
    for member in &reached {
        for (name, found) in tree::walk(member.mount()?)? {
            if found.is_file() {
                holders.entry(name).or_default().push(member);
            }
        }
    }
    let mut duplicates = Vec::new();
    for (name, _) in holders.iter().filter(|(_, members)| members.len() > 1) {
        // A move also has one name on two members.
        if matches!(judge(&pool.states_of(name)?), Verdict::Duplicate(..)) {
            duplicates.push(name.clone());
        }
    }
    let is_complete = reached.len() == pool.members.len();
    let before = memory::duplicates(&pool.record);
    if duplicates.is_empty() && (before == 0 || !is_complete) {
        return Ok(duplicates);
    }
    // First, so that `status` shows them even if a mark fails.
    memory::note_duplicates(&pool.record, before.max(duplicates.len()));
    for (name, members) in &holders {
        let mark = match duplicates.contains(name) {
            true => Vec::from_iter(members.iter().map(|member| &*member.volume)).join(" "),
            false if is_complete => String::new(),
            false => continue,
        };
        for member in members {
            let failure = || format!("cannot mark {}", encode(member.point.join(name)));
            set_mark(member, name, &mark).with_context(failure)?;
        }
    }
    if is_complete {
        memory::note_duplicates(&pool.record, duplicates.len());
    }
    Ok(duplicates)
}

/// The same for the pool that has a member at this mount point, if there is one.
pub fn examine_pool_of(point: &Path) -> Result<()> {
    if !crate::pool::may_be_in_pool(point) {
        return Ok(());
    }
    for pool in crate::pool::all()? {
        if pool.members.iter().any(|member| member.point == point) {
            examine(&pool)?;
        }
    }
    Ok(())
}

/// The same if the last search has found any, which may have been removed since.
pub fn examine_again(pool: &Pool) -> Result<Vec<PathBuf>> {
    if memory::duplicates(&pool.record) == 0 { Ok(Vec::new()) } else { examine(pool) }
}
