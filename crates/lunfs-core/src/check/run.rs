//! One check from start to end.

use std::collections::BTreeSet;

use futures_util::{FutureExt, TryFutureExt};
use lunfs_format::{BlockNo, INIT_LIMIT_LOCK, RENAME_LOCK};

use super::confirm::confirm;
use super::groups::{Groups, RESERVED_BLOCKS};
use super::media::Media;
use super::plan::plan;
use super::report::{Options, Repair, Report};
use super::rules;
use super::slots::Slots;
use super::space;
use super::suspects::{Basis, Suspects};
use super::unreplayed;
use super::walk::Walk;
use crate::env::Lun;
use crate::error::{Error, Kind, Result};
use crate::types::Boxed;

/// Checks the whole volume without writing to it.
///
/// Fails only if there is no superblock or the LUN cannot be read.
pub fn check<'a>(lun: &'a dyn Lun, options: &'a Options<'a>) -> Boxed<'a, Result<Report>> {
    check_with(lun, options, |_| ()).map_ok(|(report, ())| report).boxed_local()
}

/// Like [`check`], and passes the finished walk to `inspect`.
pub(super) fn check_with<'a, T: 'a>(
    lun: &'a dyn Lun,
    options: &'a Options<'a>,
    inspect: impl FnOnce(&Walk<'_, '_>) -> T + 'a,
) -> Boxed<'a, Result<(Report, T)>> {
    Box::pin(async move {
        let mut suspects = Suspects::default();
        let media = Media::open(lun, &mut suspects).await?;
        let before = Slots::read(&media).await?;
        let groups = Groups::read(&media, &mut suspects).await?;
        let counted = space::count(&media, &groups);
        let mut walk = Walk::new(&media, &groups);
        walk.run(|blocks| {
            if let Some(progress) = options.progress {
                progress(blocks.min(counted.allocated), counted.allocated);
            }
        })
        .await?;
        walk.check_links();
        // Read last, to include every incarnation that began during the walk.
        let after = Slots::read(&media).await?;
        let is_idle = before.is_idle_until(&after);
        if Media::open(lun, &mut Suspects::default()).await?.geometry != media.geometry {
            return Err(Error::new(Kind::Busy, "the volume grew meanwhile; check it again"));
        }
        check_holders(&mut walk, &after);
        let pending_journals = groups.check_journals(&media, &after, &mut walk.suspects);
        unreplayed::validate(&media, &after, &pending_journals, &mut walk.suspects).await?;
        let mut repairs = check_unreachable(&mut walk, is_idle).await?;
        repairs.extend(plan(&media, &after, &walk, is_idle));
        let inspected = inspect(&walk);
        let mut others = Suspects::default();
        after.validate(options.offline, &mut others);
        if options.offline && !is_idle {
            let what = "the volume was in use while it was checked: nothing about it is proven";
            others.error(None, Basis::Fixed, what);
        }
        compare_space(&walk, is_idle, &mut others);
        suspects.0.extend(walk.suspects.0.drain(..).chain(others.0));
        let mut report = Report {
            files: walk.tally.files,
            directories: walk.tally.directories,
            symlinks: walk.tally.symlinks,
            others: walk.tally.others,
            blocks_used: counted.used,
            blocks_free: counted.free + never_initialised(&media, &groups),
            groups: groups.uses.len() as u64,
            orphans: walk.tally.orphans,
            live_slots: before
                .live()
                .chain(after.live())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect(),
            pending_journals,
            repairs,
            ..Report::default()
        };
        report.findings = if is_idle {
            suspects.0.into_iter().map(|suspect| suspect.finding).collect()
        } else {
            confirm(&media, &before, &walk.locks, suspects).await?
        };
        Ok((report, inspected))
    })
}

/// Checks the counts of layers and looks for unreachable inodes. If deletions of damaged files
/// explain all their faults, returns the repairs instead.
async fn check_unreachable(walk: &mut Walk<'_, '_>, is_idle: bool) -> Result<Vec<Repair>> {
    let is_explicable = is_idle && walk.is_intact() && walk.groups.is_complete;
    if is_explicable
        && !walk.deleted.is_empty()
        && let Some(repairs) = walk.plan_remains().await?
    {
        walk.suspects.note(None, "damaged files were deleted, and their space is not freed yet");
        return Ok(repairs);
    }
    walk.check_layers();
    if is_idle && walk.is_intact() {
        walk.find_nameless().await?;
    }
    Ok(Vec::new())
}

/// Reports locks with impossible holders.
fn check_holders(walk: &mut Walk<'_, '_>, after: &Slots) {
    let faults: Vec<(BlockNo, String)> = walk
        .locks
        .iter()
        .filter_map(|(at, lock)| Some((*at, rules::holder(lock.as_ref()?, after)?)))
        .collect();
    for (at, fault) in faults {
        let name = match at {
            INIT_LIMIT_LOCK => "the system lock \"initialised limit\"".into(),
            RENAME_LOCK => "the system lock \"rename\"".into(),
            _ if walk.objects.contains_key(&at) => walk.path(at),
            _ => format!("the group at block {at}"),
        };
        walk.suspects.error(at, Basis::Fixed, format!("{name}: {fault}"));
    }
}

fn compare_space(walk: &Walk<'_, '_>, is_idle: bool, suspects: &mut Suspects) {
    if !is_idle {
        suspects.note(None, "hosts are live or were not recovered: space was not compared");
    } else if !walk.groups.is_complete {
        suspects.note(None, "the initialised limit is damaged: space was not compared");
    } else {
        space::compare(walk, suspects);
    }
}

fn never_initialised(media: &Media<'_>, groups: &Groups) -> u64 {
    let geometry = &media.geometry;
    let untouched = geometry.group_count - groups.uses.len() as u64;
    untouched * (u64::from(geometry.group_blocks) - RESERVED_BLOCKS)
}
