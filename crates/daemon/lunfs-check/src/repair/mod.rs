//! Repairs an unmounted volume (docs/reference/protocol.md#repair).
//!
//! ```text
//! exclude all hosts -> repair a copy in memory -> check that -> save the patch -> write it
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `head` | a new superblock, and the removal of partition tables |
//! | `shared` | slots, system locks, and the locks and headers of journals |
//! | `hosts` | recovers dead hosts, or gives up their journals |
//! | `patch` | the only code that writes to the LUN |

mod head;
mod hosts;
mod patch;
mod shared;

use std::rc::Rc;

use lunfs_core::env::{Env, Instant, Lun};
use lunfs_core::offline::{ensure_no_heartbeats, exclude_hosts_of, repair_mark, with_repair_mark};
use lunfs_core::{Boxed, Error, Identity, Kind, Overlay, Result, ensure_may_write};
use lunfs_format::{BLOCK, SECTOR, SUMMARY_START, Superblock, kind, kind_of};

use self::hosts::Recovery;
use super::loss::Loss;
use super::media::Media;
use super::outdated::ensure_whole;
use super::rebuild::{Evidence, Wipes, rebuild};
use super::report::{Options, Repair, Report};
use super::run::check;
use super::suspects::Suspects;
use super::unreadable::Tolerant;
use super::unreplayed::GIVE_UP_ADVICE;

pub use self::hosts::GivenUp;
pub use self::patch::Patch;

/// Each shared structure is rebuilt from others: size, limit, features, journal lock, slot, journal
/// header.
const ROUNDS_MAX: usize = 8;

/// Keeps patches outside the volume.
pub trait UndoStore {
    /// Stores a plan durably. Nothing of it has been written.
    fn save(&self, plan: &Plan) -> Result<()>;
    /// Returns the patch of an interrupted repair, or `None` to plan anew.
    fn load(&self, id: u32) -> Result<Option<Patch>>;
}

/// Options of a repair.
#[derive(Clone, Copy, Default)]
pub struct RepairOptions<'a> {
    /// See [`exclude_hosts_of`].
    pub others_are_gone: bool,
    /// Replay the readable parts of refused journals, and discard the rest.
    pub give_up_journals: bool,
    /// Take unreadable blocks for damaged ones.
    pub give_up_unreadable: bool,
    /// The ID of the volume to bring back, whatever else the LUN holds.
    pub volume: Option<&'a str>,
    /// Without one, an interrupted repair can lose more than it has reported.
    pub store: Option<&'a dyn UndoStore>,
    /// Called periodically with the blocks done and all blocks of the current pass.
    pub progress: Option<&'a dyn Fn(u64, u64)>,
}

/// What a repair does.
#[derive(Debug, Default)]
pub struct Plan {
    /// What it rewrites.
    pub repairs: Vec<Repair>,
    /// What stays lost.
    pub losses: Vec<Loss>,
    /// The journals that it discards.
    pub given_up: Vec<GivenUp>,
    /// The blocks that it changes, if any.
    pub patch: Option<Patch>,
}

/// Repairs an unmounted volume. If it only completes an interrupted repair, the plan is empty.
///
/// A rebuilt slot is recorded as dead on the machine of `identity`, so that its fence applies.
///
/// # Errors
/// `Busy`: the volume is mounted. After an I/O error, run it again. Other errors change nothing.
pub fn repair<'a>(
    env: &'a Env,
    identity: &'a Identity,
    options: RepairOptions<'a>,
) -> Boxed<'a, Result<Plan>> {
    Box::pin(async move {
        let readable = readable(env, options).0.lun;
        let (assumed, _) = superblock(env, &*readable, options.volume).await?;
        let exclusion = exclude_hosts_of(env, identity, options.others_are_gone, &assumed).await?;
        let work = async {
            // The last record of a journal, or a mark, may only be in the write cache.
            env.lun.flush().await?;
            // Read again: an upgrade may have changed the superblock before the exclusion.
            let (current, _) = superblock(env, &*readable, options.volume).await?;
            let mark = repair_mark(&current);
            if let Some((id, store)) = mark.zip(options.store)
                && let Some(patch) = store.load(id)?
            {
                return patch.resume(env).await.map(|()| Plan::default());
            }
            let plan = plan_repair(env, identity, options).await?;
            if let Some(patch) = &plan.patch {
                // A crash before this has changed nothing; after it, the patch is known.
                options.store.map_or(Ok(()), |store| store.save(&plan))?;
                patch.apply(env).await?;
            }
            Ok(plan)
        };
        exclusion.end(work.await).await
    })
}

/// Restores the blocks that a repair has changed, also an interrupted one.
///
/// # Errors
/// `Invalid`: the volume was mounted or changed since, and nothing was written.
pub fn undo<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
    patch: &'a Patch,
) -> Boxed<'a, Result<()>> {
    Box::pin(async move {
        // The exclusion writes, so it must not meet another system's LUN.
        patch.ensure_fits(env).await?;
        let exclusion = exclude_hosts_of(env, identity, others_are_gone, &patch.superblock).await?;
        exclusion.end(patch.revert(env).await).await
    })
}

/// Plans a repair without writing or excluding hosts.
///
/// # Errors
/// `Busy`: a host is live, or an earlier plan is still to be completed.
pub fn dry_run<'a>(
    env: &'a Env,
    identity: &'a Identity,
    options: RepairOptions<'a>,
) -> Boxed<'a, Result<Plan>> {
    Box::pin(async move {
        let (superblock, _) =
            superblock(env, &*readable(env, options).0.lun, options.volume).await?;
        ensure_may_write(&superblock)?;
        ensure_no_heartbeats(env, &superblock, identity).await?;
        plan_repair(env, identity, options).await
    })
}

fn plan_repair<'a>(
    env: &'a Env,
    identity: &'a Identity,
    options: RepairOptions<'a>,
) -> Boxed<'a, Result<Plan>> {
    Box::pin(async move {
        let (before, view) = readable(env, options);
        let shared = Draft::over(&before, options);
        let (superblock, is_new) = superblock(env, &*shared.env.lun, options.volume).await?;
        let mut superblock = with_repair_mark(&superblock, 0);
        let (mut plan, mut evidence) = (Plan::default(), Evidence { view, ..Evidence::default() });
        plan.repairs = head::restore(&shared, &superblock, is_new, &mut evidence).await?;
        let mut report = shared.check().await?;
        for _ in 0..ROUNDS_MAX {
            report.repairs.retain(|repair| *repair != Repair::Files);
            if report.repairs.is_empty() {
                break;
            }
            for repair in &report.repairs {
                shared::apply(&shared, &superblock, identity, repair).await?;
            }
            if let [Repair::Outdated { .. }] = report.repairs[..] {
                superblock =
                    Media::open(&*shared.env.lun, &mut Suspects::default()).await?.superblock;
            }
            plan.repairs.extend(report.repairs);
            report = shared.check().await?;
        }
        // Errors under the locks of dead hosts show only after their recovery.
        let is_sound = plan.repairs.is_empty() && report.is_clean() && report.live_slots.is_empty();
        if !is_sound && options.volume.is_none() {
            ensure_whole(&*shared.env.lun).await?;
        }
        let wipes = Wipes::of(&*before.lun, &superblock, report.groups).await?;
        let lacks_journal = |repair: &Repair| match repair {
            Repair::Heartbeat { slot, has_died: false, .. } => Some(*slot),
            _ => None,
        };
        evidence.lost_slots = plan.repairs.iter().filter_map(lacks_journal).collect();
        let whole = Draft::over(&shared.env, options);
        let mut blocks = shared.overlay.blocks();
        let mut result = &shared;
        if repair_files(&whole, report, evidence, &wipes, &mut plan).await? {
            blocks.extend(whole.overlay.blocks());
            result = &whole;
        }
        if !blocks.is_empty() {
            // The board does not announce these changes, so a mount must read all groups.
            let summary = result.env.lun.read(SUMMARY_START.offset(), BLOCK).await;
            if kind_of(&summary.unwrap_or_default()) == Some(kind::SPACE_SUMMARY) {
                result.write(SUMMARY_START.offset(), vec![0; BLOCK]).await?;
                blocks.insert(SUMMARY_START);
            }
            plan.patch = Some(Patch::between(env, &result.env, superblock, blocks).await?);
        }
        Ok(plan)
    })
}

/// Returns whether the draft is to be written. Dead hosts alone are left to the next mount.
async fn repair_files(
    draft: &Draft<'_>,
    mut report: Report,
    mut evidence: Evidence,
    wipes: &Wipes<'_>,
    plan: &mut Plan,
) -> Result<bool> {
    assert!(draft.overlay.blocks().is_empty(), "a draft that may be dropped has no other repair");
    let mut given_up = match hosts::recover(draft, wipes, &mut evidence).await? {
        Recovery::Done(given_up) => given_up,
        // A new superblock is useless without the directories for its hash, and a new lock would
        // hide from the next repair what was overwritten.
        Recovery::Refused(slot) if plan.repairs.contains(&Repair::Head) || !wipes.is_empty() => {
            let why = format!(
                "a part of the volume was overwritten, and the journal of the dead host in slot \
                 {} cannot be replayed; nothing was changed; {GIVE_UP_ADVICE}",
                slot.0
            );
            return Err(Error::new(Kind::Corrupt, why));
        }
        Recovery::Refused(_) => return Ok(false),
    };
    let dead = std::mem::take(&mut report.live_slots);
    // No mount would recover a dead host that holds a group beyond the end.
    let may_mount = !report.uses_unknown_groups;
    if !dead.is_empty() {
        report = draft.check().await?;
    }
    let is_sound =
        may_mount && report.is_clean() && given_up.is_empty() && evidence.overwritten.is_empty();
    // The check takes an unreadable record of a flush log for the end of that log.
    if is_sound && wipes.is_empty() && evidence.lost_slots.is_empty() && evidence.view.is_none() {
        return Ok(false);
    }
    let progress = draft.options.progress.unwrap_or(&|_, _| {});
    let rebuilt = Box::pin(rebuild(&draft.env, &evidence, wipes, progress)).await?;
    if is_sound && rebuilt.losses.is_empty() {
        return Ok(false);
    }
    for (at, bytes) in rebuilt.blocks {
        draft.write(at.offset(), bytes).await?;
    }
    if let Some(left) = draft.check().await?.errors().next() {
        let why = format!(
            "the repair would leave an {left}; nothing was changed. Please report this with the \
             output of `lunfs check`, copy what can be read, and restore the rest from a backup"
        );
        return Err(Error::new(Kind::Corrupt, why));
    }
    for journal in &mut given_up {
        let locked = rebuilt.locked.iter().filter(|(host, _)| host.slot == journal.slot);
        journal.in_doubt = locked.map(|(_, path)| path.clone()).collect();
    }
    plan.repairs.extend(dead.into_iter().map(|slot| Repair::Recovery { slot }));
    plan.repairs.extend(rebuilt.repairs);
    (plan.losses, plan.given_up) = (rebuilt.losses, given_up);
    Ok(true)
}

/// The volume as the repair reads it, and the view in between, if it gives up unreadable blocks.
fn readable(env: &Env, options: RepairOptions<'_>) -> (Env, Option<Tolerant>) {
    if !options.give_up_unreadable {
        return (env.clone(), None);
    }
    let view = Tolerant::new(&env.lun);
    (Env { lun: Rc::new(view.clone()), ..env.clone() }, Some(view))
}

/// The superblock, and whether it had to be inferred.
async fn superblock(env: &Env, lun: &dyn Lun, chosen: Option<&str>) -> Result<(Superblock, bool)> {
    let (superblock, is_inferred) = head::find(env, lun, chosen).await?;
    ensure_may_write(&with_repair_mark(&superblock, 0))?;
    Ok((superblock, is_inferred))
}

/// A copy of a volume whose changes stay in memory.
struct Draft<'a> {
    env: Env,
    overlay: Rc<Overlay>,
    options: RepairOptions<'a>,
}

impl<'a> Draft<'a> {
    fn over(env: &Env, options: RepairOptions<'a>) -> Draft<'a> {
        let overlay = Rc::new(Overlay::new(Rc::clone(&env.lun)));
        Draft { env: Env { lun: Rc::clone(&overlay) as _, ..env.clone() }, overlay, options }
    }

    async fn write(&self, at: u64, bytes: Vec<u8>) -> Result<()> {
        let is_aligned = at.is_multiple_of(SECTOR as u64) && bytes.len().is_multiple_of(SECTOR);
        assert!(is_aligned, "a draft holds whole sectors");
        Ok(self.env.lun.write(at, bytes, false, Instant::FAR).await?)
    }

    /// Writes a sector, padded to a logical block.
    async fn write_sector(&self, of: &Superblock, at: u64, sector: &[u8]) -> Result<()> {
        assert_eq!(sector.len(), SECTOR, "the padding cuts nothing off");
        assert!(at.is_multiple_of(of.logical_block.into()), "the padding covers no other record");
        let mut bytes = sector.to_vec();
        bytes.resize(of.logical_block as usize, 0);
        self.write(at, bytes).await
    }

    async fn check(&self) -> Result<Report> {
        check(&*self.env.lun, &Options { offline: false, progress: self.options.progress }).await
    }
}
