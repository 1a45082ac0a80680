//! Ends a move whose command has died in its last steps, so that a VM can start.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_api::transfer::RoleKind;
use lunfs_client::disk::{Disk, call};
use lunfs_client::failure::{refuse, require};
use lunfs_client::records::Records;
use lunfs_client::terminal::out::errln;
use lunfs_client::wait::poll;
use lunfs_mover::job::Options;
use lunfs_mover::plan::digest;
use lunfs_mover::relocate::{MoveRequest, relocate, unfinished};
use lunfs_paths::pool::record::Label;
use lunfs_paths::pool::verdict::LEFT;
use lunfs_paths::pool::{Located, Member, Unfinished, tree};
use lunfs_paths::resolve;
use lunfs_rules::vm_files;
use lunfs_sys::file_exports;
use lunfs_sys::text::encode;

use crate::plain::{self, Side};

/// How long a running command gets for the last steps of its move.
const GRACE: Duration = Duration::from_secs(10);
/// Outlasts a worker that only finds that a move is for another machine.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed attempt. The locks of a dead host last until its takeover.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
const ATTEMPTS: u32 = 5;

/// How the lock of a name is held.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// By a worker, so that no other move of that name runs.
    Exclusive,
    /// By a move by hand. The roles exclude a second one.
    Shared,
}

/// The lock that the mover of a name has on its source. Names share 256 of them.
pub fn try_lock(source: &Member, name: &Path, sharing: Sharing) -> Result<Option<File>> {
    let lock = format!("move-{}", &digest(&encode(name))[..2]);
    let records = Records::<Label>::create(source.mount()?)?;
    let attempt = || records.try_lock(&lock, sharing == Sharing::Shared).transpose();
    poll(LOCK_TIMEOUT, attempt).transpose()
}

/// The name of this machine's host on a member.
pub fn host_on(member: &Member) -> Result<String> {
    Ok(call(member.mount()?, request::Lease { holds: None })?.host)
}

/// Whether a host has a slot on a volume.
pub fn is_mounted_by(member: &Member, host: &str) -> Result<bool> {
    let mounts = call(member.mount()?, request::Lease { holds: None })?.mounts;
    Ok(mounts.iter().any(|mount| mount.host == host))
}

/// Whether a name is that of the old disk of a move that has committed.
pub fn has_moved(disk: &Disk) -> Result<bool> {
    let role = disk.find_history()?.and_then(|history| history.role);
    Ok(role.is_some_and(|role| role.kind == RoleKind::Moved))
}

/// Whether a committed move is still unfinished after the time that a running command needs.
pub fn is_stalled(source: &Disk) -> Result<bool> {
    let has_ended = || has_moved(source).map(|has_moved| (!has_moved).then_some(())).transpose();
    Ok(poll(GRACE, has_ended).transpose()?.is_none())
}

/// Whether two disks have one name in one pool.
pub fn keeps_name(source: &Disk, to: &Disk) -> Result<bool> {
    let name_of =
        |disk| anyhow::Ok(resolve::name_on_member(disk)?.map(|found| found.pool.path(&found.name)));
    let old_name = name_of(source)?;
    Ok(old_name.is_some() && old_name == name_of(to)?)
}

/// The disk of a name on a member.
pub fn disk_on(member: &Member, name: &Path) -> Result<Disk> {
    let disk = Disk::named(&member.point.join(name))?;
    let is_there = disk.mount.is(member.mount()?) && disk.path() == encode(name);
    require!(is_there, Failed, "{} now leads to {}", encode(member.point.join(name)), disk.shown());
    Ok(disk)
}

/// The hosts that use a disk. This reads its maps.
pub fn users_of(disk: &Disk) -> Result<BTreeSet<String>> {
    let found = disk.call(request::Disk { path: disk.path(), space: true })?;
    Ok(found.conditions.into_iter().flatten().filter_map(|condition| condition.host).collect())
}

/// Repeats the move of a disk that has committed.
pub fn finish_disk(source: &Disk, to: &Disk, keeps_name: bool) -> Result<()> {
    let host = source.call(request::Lease { holds: None })?.host;
    // Its guest waits there, and would find the new disk in other hands.
    if let Some(other) = users_of(source)?.iter().find(|user| **user != host) {
        refuse!(Busy, "host {other} still uses it: repeat the command of the move there");
    }
    repeat_move(source, to, keeps_name)?.inspect(|warning| errln!("{}: {warning}", to.shown()));
    Ok(())
}

/// Runs the last steps of a committed move, which delete its source. Returns a warning.
fn repeat_move(source: &Disk, to: &Disk, keeps_name: bool) -> Result<Option<String>> {
    // The mover would begin a new move of any other disk.
    let begin = &|| refuse!(Invalid, "{} is no longer the source of a move", source.shown());
    let request =
        MoveRequest { source, to, pause_max: GRACE, assume_reconnect: false, keeps_name, begin };
    if !has_moved(source)? {
        begin()?;
    }
    Ok(relocate(&request, &Options::default())?.warning)
}

/// The path at which the file of a VM can be opened now. Outside pools, that is `path`.
pub fn usable(path: &Path) -> Result<PathBuf> {
    let began = Instant::now();
    let (mut attempts, mut last) = (0, Ok(()));
    while let Some(Located { path: real, named, volume, unfinished, .. }) = resolve::locate(path)? {
        let Some(Unfinished { volume: source, is_disk }) = unfinished else {
            // A move to another name is none of the pool.
            return finish_outside_pools(&real).map(|()| real);
        };
        if attempts == ATTEMPTS {
            let what = format!("the move of {} is unfinished", encode(path));
            last.context(what.clone())?;
            refuse!(Failed, "{what}");
        }
        let [from, to] = [source, volume].map(|id| named.pool.member(&id).expect("it is a member"));
        if last.is_err() {
            std::thread::sleep(RETRY_PAUSE);
        }
        let name = &named.name;
        let is_undone = from.volume == to.volume;
        let lock = if is_disk { try_lock(from, name, Sharing::Exclusive)? } else { None };
        // A failure may only mean that another process was faster.
        last = match is_disk {
            true if lock.is_none() && began.elapsed() < GRACE => continue,
            true => finish_disk(&disk_on(from, name)?, &disk_on(to, name)?, true),
            false if is_undone => plain::undo(&Side::of(from, name)?),
            // A worker deletes the original.
            false => plain::publish(&Side::of(from, name)?, &Side::of(to, name)?),
        };
        attempts += 1;
    }
    finish_outside_pools(path).map(|()| path.into())
}

/// Waits for the command of a move to another name, and then finishes that move itself.
fn finish_outside_pools(path: &Path) -> Result<()> {
    let find = || move_to_other_name(path);
    let has_ended = || find().map(|ends| ends.is_none().then_some(())).transpose();
    if let Some(ended) = poll(GRACE / 2, has_ended) {
        return ended;
    }
    let Some([source, to]) = &find()? else { return Ok(()) };
    let finished = repeat_move(source, to, false).map(drop);
    // Another process may have been faster.
    if find()?.is_some() { finished } else { Ok(()) }
}

/// The source and the target of the committed move that a path waits for, unless that is a move
/// which keeps its name in a pool.
fn move_to_other_name(path: &Path) -> Result<Option<[Disk; 2]>> {
    // The caller explains a path that leads to no disk, and the roles of a move refuse it.
    let Ok(Some([source, to])) = Disk::find(path).and_then(unfinished) else { return Ok(None) };
    Ok((!keeps_name(&source, &to)?).then_some([source, to]))
}

/// The original that the export at a path serves, if that is of a medium which has moved to `real`.
fn exported_original(export: &Path, real: &Path) -> Result<Option<PathBuf>> {
    let named =
        vm_files::is_medium(real).then(|| lunfs_paths::pool::named(real)).transpose()?.flatten();
    let mount = file_exports()?.into_iter().rfind(|mount| mount.point == export);
    let Some((named, mount)) = named.zip(mount) else { return Ok(None) };
    let original = tree::with_suffix(&mount.source_path().join(&named.name), LEFT);
    let is_served = tree::stat(&original)?.is_some() && resolve::is_exported_at(export, &original)?;
    Ok(is_served.then_some(original))
}

/// Whether the export at a path serves the original of a medium that has moved to `real`.
pub fn is_export_of_original(export: &Path, real: &Path) -> Result<bool> {
    Ok(exported_original(export, real)?.is_some())
}

/// Whether that holds, and neither file has changed since. A further VM may then use the export.
pub fn equals_original(export: &Path, real: &Path) -> Result<bool> {
    let state =
        |path: &Path| path.metadata().map(|found| (found.len(), found.mtime(), found.mtime_nsec()));
    let Some(original) = exported_original(export, real)? else { return Ok(false) };
    Ok(state(&original)? == state(real)?)
}
