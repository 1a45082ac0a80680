//! One check from start to end.

use std::collections::BTreeSet;

use futures_util::{FutureExt, TryFutureExt};
use lunfs_format::{BlockNo, INIT_LIMIT_LOCK, RENAME_LOCK};

use super::claim::{Basis, Claims};
use super::groups::{FIXED, Groups};
use super::media::Media;
use super::repair;
use super::report::{Options, Report};
use super::rules;
use super::settle::settle;
use super::slots::Slots;
use super::space;
use super::unreplayed;
use super::walk::Walk;
use crate::env::Lun;
use crate::error::Result;
use crate::types::Boxed;

/// Reads the whole volume and reports what is wrong. Writes nothing.
///
/// `Err` only when nothing can be said: there is no superblock, or the device fails.
pub fn check<'a>(disk: &'a dyn Lun, options: &'a Options<'a>) -> Boxed<'a, Result<Report>> {
    walked(disk, options, |_| ()).map_ok(|(report, ())| report).boxed_local()
}

/// The same; `look` sees the walk itself.
pub(super) fn walked<'a, T: 'a>(
    disk: &'a dyn Lun,
    options: &'a Options<'a>,
    look: impl FnOnce(&Walk<'_, '_>) -> T + 'a,
) -> Boxed<'a, Result<(Report, T)>> {
    Box::pin(async move {
        let mut claims = Claims::default();
        let media = Media::open(disk, &mut claims).await?;
        let before = Slots::read(&media).await?;
        let groups = Groups::read(&media, &mut claims).await?;
        let counted = space::count(&media, &groups);
        let mut walk = Walk::new(&media, &groups);
        walk.run(|blocks| {
            if let Some(progress) = options.progress {
                progress(blocks.min(counted.allocated), counted.allocated);
            }
        })
        .await?;
        walk.judge_links();
        walk.judge_layers();
        // Read last: a life that has begun by now may have begun at any time before.
        let after = Slots::read(&media).await?;
        let is_at_rest = before.is_at_rest_until(&after);
        judge_holders(&mut walk, &after);
        let pending_journals = groups.judge_journals(&media, &after, &mut walk.claims);
        unreplayed::judge(&media, &after, &pending_journals, &mut walk.claims).await?;
        if is_at_rest && walk.is_whole() {
            walk.find_nameless().await?;
        }
        let repairs = repair::plan(&media, &after, &walk, is_at_rest);
        let looked = look(&walk);
        let mut others = Claims::default();
        after.judge(options.offline, &mut others);
        if options.offline && !is_at_rest {
            let what = "the volume was in use while it was checked: nothing about it is proven";
            others.error(None, Basis::Fixed, what);
        }
        compare_space(&walk, is_at_rest, &mut others);
        claims.0.extend(walk.claims.0.drain(..).chain(others.0));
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
        report.findings = if is_at_rest {
            claims.0.into_iter().map(|claim| claim.finding).collect()
        } else {
            settle(&media, &before, &walk.locks, claims).await?
        };
        Ok((report, looked))
    })
}

/// Reports locks whose holders cannot be.
fn judge_holders(walk: &mut Walk<'_, '_>, after: &Slots) {
    let faults: Vec<(BlockNo, String)> = walk
        .locks
        .iter()
        .filter_map(|(at, lock)| Some((*at, rules::holder(lock.as_ref()?, after)?)))
        .collect();
    for (at, fault) in faults {
        let name = match at {
            INIT_LIMIT_LOCK => "the system lock \"frontier\"".into(),
            RENAME_LOCK => "the system lock \"rename\"".into(),
            _ if walk.objects.contains_key(&at) => walk.path(at),
            _ => format!("the cluster at block {at}"),
        };
        walk.claims.error(at, Basis::Fixed, format!("{name}: {fault}"));
    }
}

fn compare_space(walk: &Walk<'_, '_>, is_at_rest: bool, claims: &mut Claims) {
    if !is_at_rest {
        claims.note(None, "hosts are live or were not recovered: space was not compared");
    } else if !walk.groups.is_complete {
        claims.note(None, "the frontier is damaged: space was not compared");
    } else {
        space::compare(walk, claims);
    }
}

fn never_initialised(media: &Media<'_>, groups: &Groups) -> u64 {
    let geometry = &media.geometry;
    let untouched = geometry.group_count - groups.uses.len() as u64;
    untouched * (u64::from(geometry.group_blocks) - FIXED)
}
