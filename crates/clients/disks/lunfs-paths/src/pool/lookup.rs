//! Finds the file that a path names in a pool.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::Result;
use lunfs_api::transfer::{History, RoleKind};
use lunfs_api::{ErrorKind, request};
use lunfs_client::control;
use lunfs_client::failure::{if_found, refuse, require};
use lunfs_sys::Mount;
use lunfs_sys::text::{decode, encode};
use lunfs_sys::trusted_path::is_trusted;

use crate::pool::survey::{TIMEOUT, access, all, ask, at_once, failed, is_outside_pools};
use crate::pool::verdict::{ARRIVING, LEAVING, LEFT, NameState, SUFFIXES, Verdict, judge, settle};
use crate::pool::{Pool, Unresolved, duplicates, is_missing, spelled, tree};

const LINKS_MAX: usize = 16;

/// A path as a name of a pool. The file need not exist.
#[derive(Clone, Debug)]
pub struct Named {
    /// The pool.
    pub pool: Pool,
    /// `/@POOL`, or the mount point of a present or former member.
    pub root: PathBuf,
    /// The rest of the path.
    pub name: PathBuf,
}

/// Where a file of a pool is.
#[derive(Clone, Debug)]
pub struct Located {
    /// Its path on its member.
    pub path: PathBuf,
    /// The mount point of that member.
    pub point: PathBuf,
    /// The identity of that member.
    pub volume: String,
    /// Its name, after symbolic links within the pool.
    pub named: Named,
    /// The move that must end before `path` can be opened.
    pub unfinished: Option<Unfinished>,
}

/// A move in its last steps. Its command may still run.
#[derive(Clone, Debug)]
pub struct Unfinished {
    /// The identity of its source's member.
    pub volume: String,
    /// It moves a disk, and not a plain file.
    pub is_disk: bool,
}

/// The pool that a path belongs to. It looks for no file, so members may be down.
pub fn of(path: &Path) -> Result<Option<Pool>> {
    Ok(named(path)?.map(|found| found.pool))
}

/// The pool that a path belongs to, with its name there. A pool that has a member at that mount
/// point goes before one that had.
pub fn named(path: &Path) -> Result<Option<Named>> {
    if is_outside_pools(path) {
        return Ok(None);
    }
    let pools = all()?;
    Ok(names_of(&pools, &through_links(&pools, path)?)?.into_iter().next())
}

/// Finds a file. `None`: the path is no name of a pool, and means what it says. Otherwise an error
/// is an [`Unresolved`], unless the path is invalid.
pub fn locate(path: &Path) -> Result<Option<Located>> {
    if is_outside_pools(path) {
        return Ok(None);
    }
    let pools = all()?;
    match follow(&pools, path) {
        // It may have moved to a member that has joined since.
        Err(error) if is_missing(&error) => follow(&all()?, path),
        found => found,
    }
}

/// Follows links within pools itself, since a link and its target may be on different members.
fn follow(pools: &[Pool], path: &Path) -> Result<Option<Located>> {
    let mut next = through_links(pools, path)?;
    let mut last = None;
    let mut link_owners = Vec::new();
    for _ in 0..LINKS_MAX {
        let Some((located, state)) = find(pools, &next)? else {
            // A move from a volume outside the pool has left a link to a member. If the path
            // cannot be accessed, the caller's own access reports that.
            let is_trusted_link =
                |found: fs::Metadata| found.is_symlink() && is_trusted(found.uid());
            if pools.is_empty() || !next.symlink_metadata().is_ok_and(is_trusted_link) {
                return trusted(last, &link_owners);
            }
            next = next.with_file_name(fs::read_link(&next)?);
            continue;
        };
        let NameState::Link { at, target, uid } = state else {
            return trusted(Some(located), &link_owners);
        };
        link_owners.extend((!is_trusted(uid)).then_some(uid));
        let Named { root, name, .. } = &located.named;
        let Some(target) = tree::beside(&at, &target) else {
            return trusted(Some(located), &link_owners);
        };
        next = root.join(target).join(name.strip_prefix(&at)?).components().collect();
        last = Some(located);
    }
    refuse!(Invalid, "{} leads through too many symbolic links", encode(path))
}

/// As in `trusted_path`, a user's link may lead only to that user's files.
fn trusted(found: Option<Located>, link_owners: &[u32]) -> Result<Option<Located>> {
    if let Some(Located { path, .. }) = found.as_ref().filter(|_| !link_owners.is_empty()) {
        let owner = fs::metadata(path)?.uid();
        require!(
            link_owners.iter().all(|uid| *uid == owner),
            Denied,
            "{} is reached by a symbolic link of another user; give the path without the link",
            encode(path)
        );
    }
    Ok(found)
}

/// Replaces the links through which a path leads to a mount point, without accessing a mount.
fn through_links(pools: &[Pool], path: &Path) -> Result<PathBuf> {
    let mut path = std::path::absolute(path)?;
    for _ in 0..LINKS_MAX {
        if pools.is_empty() || !names_of(pools, &path)?.is_empty() {
            break;
        }
        let starts = Vec::from_iter(path.ancestors()).into_iter().rev();
        let mut outside =
            starts.take_while(|start| matches!(control::containing_mount(start), Ok(None)));
        let Some(link) = outside.find(|start| start.is_symlink()) else { break };
        let target = tree::beside(link, &fs::read_link(link)?);
        let is_safe = is_trusted(link.symlink_metadata()?.uid());
        let Some(target) = target.filter(|_| is_safe) else { break };
        path = target.join(path.strip_prefix(link)?).components().collect();
    }
    Ok(path)
}

fn names_of(pools: &[Pool], path: &Path) -> Result<Vec<Named>> {
    if let Some((pool, name)) = spelled(path)
        && let Some(found) = by_name(pools, pool, path)?
    {
        require!(tree::is_name(name), Invalid, "{} is no valid name in a pool", encode(path));
        let root = found.path(Path::new("")).components().collect();
        return Ok(vec![Named { pool: found.clone(), root, name: name.into() }]);
    }
    let mount_of = |path: &Path| anyhow::Ok(control::containing_mount(path)?.map(|mount| mount.id));
    let mut all = Vec::new();
    for pool in pools {
        let mut deepest = None;
        for entry in pool.record.members.iter().chain(&pool.record.former) {
            let point = PathBuf::from(decode(&entry.point));
            // Another file system may be mounted below the point.
            if path.starts_with(&point) && mount_of(&point)? == mount_of(path)? {
                deepest = deepest.max(Some(point));
            }
        }
        let Some(root) = deepest else { continue };
        let name = path.strip_prefix(&root)?;
        if tree::is_name(name) {
            all.push(Named { pool: pool.clone(), root, name: name.into() });
        }
    }
    all.sort_by_key(Named::is_former);
    Ok(all)
}

fn by_name<'p>(pools: &'p [Pool], name: &str, path: &Path) -> Result<Option<&'p Pool>> {
    let twice = |what| Unresolved::Duplicate(format!("/@{name} is the name of a pool and {what}"));
    match Vec::from_iter(pools.iter().filter(|pool| pool.record.name == name))[..] {
        [] if Path::new(&format!("/@{name}")).exists() => Ok(None),
        [] => Err(Unresolved::Unreachable(format!(
            "this machine reaches no member of a pool called {name}; see `lunfs pool list`"
        ))
        .into()),
        [_] if control::containing_mount(path)?.is_some() => Err(twice("of a mount").into()),
        [only] => Ok(Some(only)),
        _ => Err(twice("of a second one").into()),
    }
}

/// Looks in each pool that a path belongs to, and at what else is mounted there.
fn find(pools: &[Pool], path: &Path) -> Result<Option<(Located, NameState)>> {
    let names = names_of(pools, path)?;
    let (mut found, mut missing) = (Vec::new(), None);
    for named in &names {
        match named.find() {
            Err(error) if is_missing(&error) => missing = Some(error),
            result => found.push(result?),
        }
    }
    let has_rival =
        !names.is_empty() && !names.iter().any(Named::is_direct) && is_taken(path, &names[0])?;
    match (&found[..], missing) {
        ([], Some(missing)) if !has_rival => Err(missing),
        ([], _) => Ok(None),
        ([(_, state)], _) if !has_rival || *state == NameState::Directory => Ok(found.pop()),
        ([.., (last, _)], _) => Err(Unresolved::Duplicate(format!(
            "{} names two files, since the pool {} has had a member there, and has {}: rename one, \
             or use {}",
            encode(path),
            last.named.pool.record.name,
            encode(&last.path),
            encode(last.named.pool.path(&last.named.name)),
        ))
        .into()),
    }
}

/// Whether a path exists outside its pool.
fn is_taken(path: &Path, named: &Named) -> Result<bool> {
    let Some(mount) = control::containing_mount(path)? else {
        let why = |error| Unresolved::Unreachable(format!("{} {}", encode(path), failed(error)));
        return Ok(if_found(path.symlink_metadata()).map_err(why)?.is_some());
    };
    let name = mount.root.join(path.strip_prefix(&mount.point)?);
    match exact_state(&mount, name.strip_prefix("/")?) {
        Err(why) if named.is_former() => Err(Unresolved::Unreachable(format!(
            "the volume at {} {why}, and may have {} too: mount it again, or unmount it",
            encode(&mount.point),
            encode(path)
        ))
        .into()),
        // A member that is down does not keep back the files that have left it.
        state => Ok(state.is_ok_and(|state| state != NameState::Absent)),
    }
}

impl Named {
    /// Whether its root is only the mount point of a member that was removed.
    pub fn is_former(&self) -> bool {
        !self.is_spelled() && self.pool.members.iter().all(|member| member.point != self.root)
    }

    /// Whether its root is `/@POOL`.
    pub fn is_spelled(&self) -> bool {
        self.root == self.pool.path(Path::new(""))
    }

    /// Whether nothing but the pool is at its root.
    fn is_direct(&self) -> bool {
        let mut members = self.pool.members.iter();
        self.is_spelled()
            || members.any(|member| member.point == self.root && member.reached.is_ok())
    }

    /// An identity for its root that no move changes: that of the first member there, or that of
    /// the pool.
    pub fn owner(&self) -> &str {
        let record = &self.pool.record;
        let mut entries = record.former.iter().chain(&record.members);
        let first = entries.find(|entry| entry.point == encode(&self.root));
        first.map_or(&record.id, |entry| &entry.volume)
    }

    /// Fails if a member that is down was seen to have the name too.
    fn ensure_no_hidden_duplicate(&self, states: &[NameState], at: usize) -> Result<()> {
        let is_down = |state: &NameState| matches!(state, NameState::Down(_));
        let is_file = matches!(states[at], NameState::File | NameState::Disk(_));
        if !is_file || !states.iter().any(is_down) {
            return Ok(());
        }
        let shown = encode(self.root.join(&self.name));
        let (members, name) = (&self.pool.members, self.name.clone());
        let mark = access(members[at].mount()?, move |mount| duplicates::mark_of(mount, &name));
        let mark =
            mark.map_err(|why| Unresolved::Unreachable(format!("{shown}: its member {why}")))?;
        for (other, state) in members.iter().zip(states) {
            if is_down(state) && mark.contains(&other.volume) {
                return Err(Unresolved::Duplicate(format!(
                    "{shown} may be outdated, since the member {} has a file of that name too: \
                     mount it, and rename or delete one of the two",
                    encode(&other.point)
                ))
                .into());
            }
        }
        Ok(())
    }

    /// Finds the file, and follows no link.
    pub fn find(&self) -> Result<(Located, NameState)> {
        let (pool, shown) = (&self.pool, encode(self.root.join(&self.name)));
        let mut states = pool.states_of(&self.name)?;
        let on = |at: usize| encode(&pool.members[at].point);
        let (at, from) = match judge(&states) {
            Verdict::At(at) => {
                self.ensure_no_hidden_duplicate(&states, at)?;
                (at, None)
            }
            Verdict::Moving { from, to } => (to, Some(from)),
            Verdict::Missing => {
                return Err(Unresolved::Missing(format!(
                    "cannot find {shown}: no member of the pool {} has it",
                    pool.record.name
                ))
                .into());
            }
            Verdict::Unreachable(at) => {
                let NameState::Down(why) = &states[at] else { unreachable!("that member is down") };
                let why = format!("{shown} is unreachable: the member {} {why}", on(at));
                return Err(Unresolved::Unreachable(why).into());
            }
            Verdict::Duplicate(first, second) => {
                return Err(Unresolved::Duplicate(format!(
                    "{shown} names two files, on {} and on {}: rename or delete one of them there",
                    on(first),
                    on(second)
                ))
                .into());
            }
        };
        let unfinished = from.map(|from| Unfinished {
            volume: pool.members[from].volume.clone(),
            is_disk: matches!(states[from], NameState::Moved(_)),
        });
        let (point, volume) = (pool.members[at].point.clone(), pool.members[at].volume.clone());
        let (path, named) = (point.join(&self.name), self.clone());
        Ok((Located { path, point, volume, named, unfinished }, states.swap_remove(at)))
    }
}

impl Pool {
    /// What each member has of a name.
    pub fn states_of(&self, name: &Path) -> Result<Vec<NameState>> {
        self.ensure_united()?;
        let round = || {
            at_once(&self.members, |member| {
                let state = member.reached.clone().and_then(|mount| state_on(&mount, name));
                state.unwrap_or_else(NameState::Down)
            })
        };
        let why = || format!("{} keeps changing; try again", encode(self.path(name)));
        Ok(settle(round).ok_or_else(|| Unresolved::Unreachable(why()))?)
    }
}

/// What a member has under a name, or else under another form of it.
fn state_on(mount: &Mount, name: &Path) -> Result<NameState, String> {
    let fits =
        |end: &&str| name.file_name().unwrap_or_default().len() + end.len() <= tree::NAME_MAX;
    for suffix in SUFFIXES.into_iter().filter(fits) {
        return Ok(match (suffix, exact_state(mount, &tree::with_suffix(name, suffix))?) {
            (_, NameState::Absent) => continue,
            ("", state) => state,
            (LEAVING, NameState::File) => NameState::Leaving,
            (LEFT, NameState::File) => NameState::Left,
            (ARRIVING, NameState::File) => NameState::Arriving,
            (request::PARTIAL_SUFFIX, NameState::Disk(id) | NameState::Incoming(id)) => {
                NameState::Partial(id)
            }
            _ => continue,
        });
    }
    Ok(NameState::Absent)
}

/// What has exactly this name.
fn exact_state(mount: &Mount, name: &Path) -> Result<NameState, String> {
    match ask(mount, request::History { path: encode(name) }, TIMEOUT)? {
        Ok(History { id, role, .. }) => Ok(match role {
            Some(role) if role.kind == RoleKind::Moved => {
                NameState::Moved(role.peer.unwrap_or_default().id)
            }
            Some(role) if role.kind == RoleKind::Incoming => NameState::Incoming(id),
            _ => NameState::Disk(id),
        }),
        Err(error) if error.is_reply(&ErrorKind::NotFound) => Ok(NameState::Absent),
        // Also for a damaged disk, which must be found to be deleted. It counts as a file, so
        // `moves::plain` asks again before it moves one.
        Err(_) => {
            let name = name.to_owned();
            access(mount, move |mount| inspect(mount, &name))
        }
    }
}

/// What has exactly this name, if that is no sound disk.
fn inspect(mount: &Mount, name: &Path) -> Result<NameState> {
    let (root, mut at) = (tree::root_of(mount)?, PathBuf::new());
    for part in name.components().filter(|part| *part != Component::CurDir) {
        at.push(part);
        let Some(found) = if_found(root.join(&at).symlink_metadata())? else {
            return Ok(NameState::Absent);
        };
        if found.is_symlink() {
            return Ok(NameState::Link {
                target: fs::read_link(root.join(&at))?,
                at,
                uid: found.uid(),
            });
        } else if !found.is_dir() && at == name {
            return Ok(NameState::File);
        }
    }
    Ok(NameState::Directory)
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;
    use crate::pool::members::tests::pool_of;

    /// A VM got the pool's file, although its own might have been at that path.
    #[test]
    fn a_path_that_cannot_be_accessed_may_be_taken() {
        let scratch = Scratch::dir("taken");
        let root = scratch.path().to_owned();
        let named = Named { pool: pool_of(Vec::new()), root: root.clone(), name: "vm/d".into() };
        assert!(!is_taken(&root.join("vm/d"), &named).unwrap());
        std::os::unix::fs::symlink("vm", root.join("vm")).unwrap();
        assert!(is_taken(&root.join("vm/d"), &named).is_err());
    }
}
