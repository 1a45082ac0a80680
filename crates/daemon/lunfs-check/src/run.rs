//! One check from start to end.

use std::collections::BTreeSet;

use lunfs_core::env::Lun;
use lunfs_core::{Boxed, Error, Kind, Result};
use lunfs_format::{BlockNo, INIT_LIMIT_LOCK, RENAME_LOCK, SUPERBLOCK_COPIES};

use super::confirm::confirm;
use super::groups::{Groups, RESERVED_BLOCKS};
use super::media::Media;
use super::plan::plan;
use super::report::{Options, Repair, Report};
use super::slots::Slots;
use super::suspects::{Basis, Suspect, Suspects};
use super::walk::Walk;
use super::{outdated, rules, space, unreplayed};

/// Checks the whole volume without writing to it.
///
/// Fails only if there is no superblock or the LUN cannot be read.
pub fn check<'a>(lun: &'a dyn Lun, options: &'a Options<'a>) -> Boxed<'a, Result<Report>> {
    Box::pin(async move {
        let mut suspects = Suspects::default();
        let media = Media::open(lun, &mut suspects).await?;
        let before = Slots::read(&media).await?;
        let groups = Groups::read(&media, &before, &mut suspects).await?;
        let is_lost = |at| groups.is_beyond(&media, at) && media.geometry.group_of(at).is_some();
        let has_lost_limit = before.journals().any(is_lost)
            || (groups.is_complete && outdated::is_held_beyond(&media, &groups, &before).await);
        if has_lost_limit {
            let what = "a group beyond the initialised limit is in use: a write was lost";
            suspects.error(INIT_LIMIT_LOCK, Basis::Locks(vec![INIT_LIMIT_LOCK]), what);
        }
        let counted = space::count(&media, &groups);
        let mut walk = Walk::new(&media, &groups, &before);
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
        walk.check_layers();
        if is_idle {
            walk.find_outdated().await?;
        }
        if is_idle && walk.is_intact() {
            walk.find_nameless().await?;
        }
        let mut others = Suspects::default();
        after.validate(options.offline, &mut others);
        if options.offline && !is_idle {
            let what = "the volume was in use while it was checked: nothing about it is proven";
            others.error(None, Basis::Fixed, what);
        }
        compare_space(&walk, is_idle, &mut others);
        suspects.all.extend(walk.suspects.all.drain(..).chain(others.all));
        let has_errors = suspects.have_errors();
        let is_shared = |suspect: &&Suspect| suspect.basis == Basis::Fixed;
        let outdated = if has_errors { outdated::superblocks(&after, &walk).await? } else { None };
        if let Some(Repair::Outdated { volume_blocks, .. }) = outdated
            && volume_blocks > media.superblock.volume_blocks
        {
            let what = "the superblocks are outdated: slots and groups show a larger volume";
            suspects.error(SUPERBLOCK_COPIES[0], Basis::Fixed, what);
        }
        let shared: Vec<_> =
            suspects.all.iter().filter(is_shared).map(|suspect| suspect.finding.at).collect();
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
            uses_unknown_groups: walk.leads_beyond || has_lost_limit,
            ..Report::default()
        };
        report.findings = if is_idle {
            suspects.all.into_iter().map(|suspect| suspect.finding).collect()
        } else {
            confirm(&media, &before, &walk.locks, suspects).await?
        };
        // Unconfirmed errors count too: the holders of their locks may be dead.
        report.repairs = match outdated {
            // All other repairs would rely on the superblocks.
            Some(repair) => vec![repair],
            None if has_errors => plan(&after, &walk).await?,
            None => Vec::new(),
        };
        if report.errors().any(|error| !shared.contains(&error.at)) {
            report.repairs.push(Repair::Files);
        }
        Ok(report)
    })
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
