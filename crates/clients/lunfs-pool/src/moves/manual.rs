//! The rules of pools for `lunfs disk move`.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use lunfs_api::ErrorKind;
use lunfs_api::transfer::RoleKind;
use lunfs_client::disk::Disk;
use lunfs_client::failure::refused;
use lunfs_sys::text::encode;

use super::finish;
use crate::Named;
use crate::resolve::{self, NameOnMember, typed};
use crate::verdict::NameState;

/// The paths of the old disk and the new one. `to` is the argument, and `new` the path that it
/// stands for. But `/@POOL/NAME` keeps its name if `to` is the mount point of a member.
pub fn ends(source: &Path, to: &Path, new: PathBuf) -> Result<[PathBuf; 2]> {
    let mut old = resolve::entry(source)?;
    if let Some(Named { pool, name, .. }) = resolve::spelled(source)? {
        // After the commit the name leads to the new disk, but the same command must finish.
        let states = pool.states_of(&name)?;
        if let Some(at) = states.iter().position(|state| matches!(state, NameState::Moved(_))) {
            old = pool.members[at].point.join(&name);
        }
        let point = std::path::absolute(to)?;
        if let Some(member) = pool.members.iter().find(|member| member.point == point) {
            pool.create_directory(member, name.parent().unwrap_or(&name), None).map_err(typed)?;
            return Ok([old, point.join(name)]);
        }
    }
    let size = || old.metadata().map_or(0, |found| found.len());
    let new = if resolve::spelled(&new)?.is_some() { resolve::place(&new, size())? } else { new };
    Ok([old, new])
}

/// Refuses a move that would duplicate a name. Returns its locks if the disk keeps its name.
pub fn admit(source: &Disk, to: &Disk) -> Result<Option<Vec<File>>> {
    let Some(NameOnMember { pool, member, name }) = resolve::name_on_member(to)? else {
        return Ok(None);
    };
    let is_same = |old: &NameOnMember| old.pool.record.id == pool.record.id && old.name == name;
    let Some(from) = resolve::name_on_member(source)?.filter(is_same).map(|old| old.member) else {
        return pool.place(&name, 0, Some(&member.volume)).map(|_| None).map_err(typed);
    };
    let mut locks = vec![pool.hold(&member).map_err(typed)?];
    // It only keeps workers from finishing this move too; the roles exclude a second one.
    locks.extend(finish::try_lock(&from, &name)?);
    let states = pool.states_of(&name).map_err(typed)?;
    let has_committed = source.history()?.role.is_some_and(|role| role.kind == RoleKind::Moved);
    for (other, state) in pool.members.iter().zip(states).filter(|_| !has_committed) {
        let is_party = [&from.volume, &member.volume].contains(&&other.volume);
        let why = format!(
            "{} has that name too, or an unfinished move of it; nothing was done",
            encode(&other.point)
        );
        let is_clear = matches!(state, NameState::Absent | NameState::Down(_));
        ensure!(is_party || is_clear, refused(ErrorKind::Exists, why));
    }
    Ok(Some(locks))
}
