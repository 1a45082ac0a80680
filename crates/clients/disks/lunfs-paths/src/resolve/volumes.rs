//! Arguments that may stand for several volumes: pools, and their directories.

use std::path::{Path, PathBuf};

use crate::pool::record::Entry;
use crate::pool::{Located, Named, Pool, membership, watched};
use anyhow::Result;
use lunfs_client::control;
use lunfs_client::failure::{refusal, refuse};
use lunfs_client::location::{mount_around, shown};
use lunfs_client::terminal::out::errln;
use lunfs_sys::Mount;
use lunfs_sys::text::{decode, encode};

use super::{Resolved, file, is_mount_point, is_root, locate, name, real, spelled, typed};

/// What an argument names on the volumes.
pub enum Target {
    /// Anything but a directory, by its path on its mount.
    File(PathBuf),
    /// A directory.
    Directory(Directory),
}

/// A directory of one volume, or of all members of a pool.
pub struct Directory {
    /// The directory on each volume that is reachable. A member need not have it.
    pub parts: Vec<Part>,
    /// No member was left out. Any that was is named on stderr.
    pub is_complete: bool,
    /// If it is only one member's part of a directory: the name of the whole.
    pub whole: Option<PathBuf>,
}

/// A directory on one volume.
pub struct Part {
    /// Its mount.
    pub mount: Mount,
    /// Its path in requests.
    pub inside: String,
    /// Its absolute path.
    pub path: PathBuf,
    /// The same in the spelling of the argument.
    pub name: PathBuf,
}

/// The mounts that an argument stands for.
pub struct Mounts {
    /// Those that exist.
    pub found: Vec<Mount>,
    /// No member was left out. Any that was is named on stderr.
    pub is_complete: bool,
    /// The argument names one volume, so its failure is that of the command.
    pub is_single: bool,
}

/// Finds a file or a directory.
pub fn target(path: &Path) -> Result<Target> {
    let real = real(path)?;
    let Resolved { mount, inside } = file(&real)?;
    // The caller's request reports a file that cannot be examined.
    if !real.is_dir() {
        return Ok(Target::File(real));
    }
    let path = &name(path);
    if spelled(path)?.is_some()
        && let Some(Located { named, .. }) = locate(path)?
    {
        return Ok(Target::Directory(on_members(&named)));
    }
    let point = encode(&mount.point);
    let pool = crate::pool::remembered().into_iter().map(|(pool, _)| pool).find(|pool| {
        let is_here = |entry: &Entry| entry.point == point;
        pool.members.iter().chain(&pool.former).any(is_here) && !pool.members.iter().all(is_here)
    });
    let whole = pool.map(|pool| {
        Path::new(&decode(&format!("/@{}/{inside}", pool.name))).components().collect()
    });
    let path = std::path::absolute(path)?;
    let parts = vec![Part { mount, inside, name: path.clone(), path }];
    Ok(Target::Directory(Directory { parts, is_complete: true, whole }))
}

fn on_members(Named { pool, name, .. }: &Named) -> Directory {
    let mut parts = Vec::new();
    for member in &pool.members {
        match member.mount() {
            Ok(mount) => parts.push(Part {
                mount: mount.clone(),
                inside: encode(name),
                path: member.point.join(name),
                name: pool.path(name),
            }),
            Err(why) => errln!("{why}"),
        }
    }
    Directory { is_complete: parts.len() == pool.members.len(), parts, whole: None }
}

/// The mount points of a pool as this machine has last seen it, if the path is `/@POOL` or below.
fn remembered_points(path: &Path) -> Option<Vec<PathBuf>> {
    let (pool, _) = crate::pool::spelled(path)?;
    let members = watched::all().into_iter().filter(|member| member.pool == pool);
    let points = Vec::from_iter(members.map(|member| decode(&member.point).into()));
    (!points.is_empty()).then_some(points)
}

/// The mount points of arguments, for monitoring. This asks no daemon.
pub fn watched_points(paths: &[PathBuf]) -> Vec<PathBuf> {
    let points = |path: &PathBuf| remembered_points(path).unwrap_or_else(|| vec![path.clone()]);
    paths.iter().flat_map(points).collect()
}

/// What stands for each volume of an argument.
enum Volumes {
    /// A source, a mount point, or a path on a mount.
    One(PathBuf),
    /// The mount points of the members of a pool.
    Members(Vec<PathBuf>),
}

/// No mount is accessed before its daemon has answered.
fn volumes(path: &Path) -> Result<Volumes> {
    let path = name(path);
    if !is_root() {
        return Ok(remembered_points(&path).map_or(Volumes::One(path), Volumes::Members));
    }
    let is_file = |located: &Located| {
        let states = located.named.pool.states_of(&located.named.name)?;
        anyhow::Ok(!states.contains(&crate::pool::verdict::NameState::Directory))
    };
    let Some(Named { pool, name, .. }) = spelled(&path)? else {
        let is_point = is_mount_point(&path)?;
        let may_have_moved = !is_point && !crate::pool::remembered().is_empty();
        // After an error it stands for the mount that it is below, whose state the command reports.
        let located = may_have_moved.then(|| crate::pool::locate(&path).ok()?).flatten();
        let located = located.filter(|located| is_file(located).unwrap_or(false));
        return Ok(Volumes::One(located.map_or(path, |located| located.path)));
    };
    if name != Path::new("")
        && let Some(located) = locate(&path)?
        && is_file(&located).map_err(typed)?
    {
        return Ok(Volumes::One(located.path));
    }
    Ok(Volumes::Members(pool.members.into_iter().map(|member| member.point).collect()))
}

/// For each volume of an argument, a path that leads to it if it is mounted.
pub fn points(path: &Path) -> Result<Vec<PathBuf>> {
    Ok(match volumes(path)? {
        Volumes::One(path) => vec![path],
        Volumes::Members(points) => points,
    })
}

/// The path that leads to the one volume of an argument. Fails for a pool.
pub fn point(path: &Path) -> Result<PathBuf> {
    match volumes(path)? {
        Volumes::One(path) => Ok(path),
        Volumes::Members(points) => refuse!(
            Invalid,
            "{} stands for a pool, and this needs one volume; nothing was done: give {}",
            shown(path),
            Vec::from_iter(points.iter().map(shown)).join(" or ")
        ),
    }
}

/// The mount of the one volume of an argument.
pub fn mount(path: &Path) -> Result<Mount> {
    mount_around(&point(path)?)
}

/// The mounts of an argument; without one, all of this machine.
pub fn mounts(path: Option<&Path>) -> Result<Mounts> {
    mounts_by(path, mount_around)
}

/// Like [`mounts`], for work on whole volumes, for which a path on a mount does not stand.
pub fn whole_mounts(path: Option<&Path>) -> Result<Mounts> {
    mounts_by(path, |path| {
        control::mount_at(path)?
            .ok_or_else(|| refusal!(Invalid, "{} is not a lunfs mount point", shown(path)))
    })
}

fn mounts_by(path: Option<&Path>, find: fn(&Path) -> Result<Mount>) -> Result<Mounts> {
    let mut all = Mounts { found: Vec::new(), is_complete: true, is_single: false };
    match path.map(volumes).transpose()? {
        None => all.found = control::lunfs_mounts()?,
        Some(Volumes::One(path)) => (all.found, all.is_single) = (vec![find(&path)?], true),
        Some(Volumes::Members(points)) => {
            for point in points {
                let mount = control::containing_mount(&point)?.filter(|mount| mount.point == point);
                if mount.is_none() {
                    errln!("the member {} is not mounted", shown(&point));
                    all.is_complete = false;
                }
                all.found.extend(mount);
            }
        }
    }
    Ok(all)
}

/// The pool that is called `NAME` or `/@NAME`, or that has the volume or the file of a path.
pub fn pool(argument: &str) -> Result<Pool> {
    let path = name(decode(argument).as_ref());
    let by_name = membership::called(crate::pool::all()?, argument);
    if by_name.is_ok() || !argument.contains('/') {
        return by_name;
    }
    let pool = crate::pool::of(&path).map_err(typed)?;
    pool.ok_or_else(|| refusal!(Invalid, "{argument} is in no pool"))
}
