//! Ends the moves that nothing will continue: those by hand whose command has ended, and those of a
//! pool that their source has left. The caller has the lock of the name.

use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::transfer::RoleKind;
use lunfs_client::disk::Disk;
use lunfs_client::terminal::out::errln;
use lunfs_disks::finish::{self, host_on, is_mounted_by};
use lunfs_disks::plain::{self, Side, Time};
use lunfs_mover::relocate;
use lunfs_paths::pool::verdict::LEFT;
use lunfs_paths::pool::{Member, tree};
use lunfs_rules::disk_state::Operation;
use lunfs_sys::now_ms;
use lunfs_sys::text::decode;

use crate::queue::Move;
use crate::task::Outcome;

/// How long an entry waits for the volume of its unfinished copy.
const TARGET_WAIT_MS: u64 = 7 * 86_400_000;

/// Finishes a move by hand if it has committed, and otherwise gives it up.
pub fn end(from: &Member, entry: &Move) -> Result<Outcome> {
    if let Some(compared) = entry.lingering {
        return release(from, decode(&entry.name).as_ref(), compared);
    }
    // Its guest waits there, and its paths are those of that machine.
    if let Some(host) =
        entry.host.as_ref().filter(|host| host_on(from).is_ok_and(|own| own != **host))
        && is_mounted_by(from, host)?
    {
        return Ok(Outcome::Waits(Some(host.clone())));
    }
    let path = from.point.join(decode(&entry.name));
    let source = Disk::named_if_mounted(&path)?;
    let history = source.as_ref().map(Disk::find_history).transpose()?.flatten();
    let target = entry.manual.as_ref().map(|manual| decode(&manual.target));
    let to = target.map(|path| Disk::named_if_mounted(Path::new(&path))).transpose()?.flatten();
    let Some((source, history)) = source.zip(history) else {
        if let Some(partial) =
            to.map(|to| to.partial()).filter(|partial| partial.exists().unwrap_or(true))
        {
            errln!(
                "{} is left of a move whose source is gone: delete it, and if that was renamed, \
                 its snapshots lunfs-transfer-*-move-*",
                partial.shown()
            );
        }
        return Ok(Outcome::Obsolete);
    };
    if let Some(role) = history.role.filter(|role| role.kind == RoleKind::Moved) {
        let peer = role.peer.map(|peer| peer.path);
        if entry.manual.as_ref().is_none_or(|manual| Some(&manual.target) != peer.as_ref()) {
            return Ok(Outcome::Waits(None));
        }
        let to = to.context("its move has committed: mount the volume of the new disk")?;
        return finish::finish_disk(&source, &to, finish::keeps_name(&source, &to)?)
            .map(|()| Outcome::Moved);
    }
    give_up(&source, to.as_ref())?;
    let is_recent = |ms: u64| ms.abs_diff(now_ms()) < TARGET_WAIT_MS;
    Ok(match &entry.manual {
        Some(manual) if to.is_none() && is_recent(manual.time_ms) => Outcome::Waits(None),
        _ => Outcome::Obsolete,
    })
}

/// Deletes the original of a medium once its readers have ended, if its pool still has the copy.
fn release(from: &Member, name: &Path, compared: Time) -> Result<Outcome> {
    if tree::stat(&tree::with_suffix(&from.point.join(name), LEFT))?.is_none() {
        return Ok(Outcome::Obsolete);
    }
    // After an error it stays, and the next pass looks again.
    if !matches!(lunfs_paths::pool::locate(&from.point.join(name)), Ok(Some(_))) {
        return Ok(Outcome::Lingers(compared));
    }
    plain::delete_original(&Side::of(from, name)?, compared).map(Outcome::from)
}

/// Deletes the unfinished copy at `to`, and the snapshots of all moves of a disk. The caller has
/// the lock of its name, so none of those is running.
pub fn give_up(source: &Disk, to: Option<&Disk>) -> Result<()> {
    if let Some(to) = to
        && let Some(copy) = to.partial().find_history()?
        // Other work may have taken that name since.
        && copy.role.as_ref().is_none_or(|role| role.kind == RoleKind::Incoming)
    {
        if !copy.versions.is_empty() {
            source.check_data(Operation::ReadSnapshot, None).with_context(|| {
                let shown = to.partial().shown();
                format!(
                    "{shown} stays, since its snapshots may be sound: clone them, and delete it"
                )
            })?;
        }
        // The snapshots go even if that copy must stay.
        relocate::abort(source, to).inspect_err(|_| drop(relocate::free_snapshots(source)))?;
        errln!("the unfinished move of {} to {} is given up", source.shown(), to.shown());
    }
    relocate::free_snapshots(source)
}
