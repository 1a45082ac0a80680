//! Discards the unreadable parts of a dead host's journal. This is the last resort when replay
//! refuses the journal, which leaves all of the host's locks held.
//!
//! ```text
//! exclude all hosts -> replay the remains in memory -> check for cross-linked blocks
//!     -> replay to the LUN -> rebuild groups -> flush -> write an empty journal header
//! ```
//!
//! The next mount frees the slot. Invariants:
//! - Until the header is written, replay still refuses the journal and the locks stay held, so the
//!   operation can be rerun after a crash.
//! - A tree node is written only if its owner's tree references it. The lost record may have freed
//!   the block, which may now hold another file's data.
//! - No block is freed: its reference may be among the lost changes.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;

use lunfs_format::{
    BLOCK, BlockNo, FileKind, Heartbeat, Holder, JOURNAL_RING, JournalHeader, LockObject, SECTOR,
    SlotNo, Version, kind, kind_of,
};

use super::groups::whole_ring;
use super::media::Media;
use super::plan::space_without_freeing;
use super::repair::Repairer;
use super::report::{Options, Repair, Severity};
use super::run::check_with;
use super::slots::Slots;
use super::space;
use super::suspects::{Basis, Suspects};
use super::unreplayed::records;
use super::walk::Walk;
use crate::device::Device;
use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::format::ensure_may_write;
use crate::journal::headers::{Headers, UNREADABLE};
use crate::journal::replay::{ReplayError, ReplaySet, apply};
use crate::journal::salvage::Ring;
use crate::membership::claim::freed;
use crate::membership::exclude_hosts;
use crate::overlay::Overlay;
use crate::types::{Boxed, Identity};

/// A journal of which the unreadable part was given up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GivenUp {
    /// The journal's slot.
    pub slot: SlotNo,
    /// The name of its host.
    pub host: String,
    /// Why it could not be replayed.
    pub why: String,
    /// Paths that the host had locked. Their last synced changes may be missing.
    pub in_doubt: Vec<String>,
}

impl fmt::Display for GivenUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let GivenUp { slot, host, why, .. } = self;
        write!(f, "the unreadable part of the journal of slot {slot} (host {host:?}): {why}")
    }
}

/// A dead host and the images to replay for it.
#[derive(Clone)]
struct DeadHost {
    heartbeat: Heartbeat,
    replay_set: ReplaySet,
    refused: Option<Refused>,
}

/// A journal that cannot be replayed.
#[derive(Clone)]
struct Refused {
    group: BlockNo,
    why: Error,
    /// Its last record.
    last: u64,
    /// Unreadable blocks of its ring.
    unreadable: Vec<BlockNo>,
}

impl DeadHost {
    fn holder(&self) -> Holder {
        Holder { slot: self.heartbeat.slot, incarnation: self.heartbeat.incarnation }
    }
}

/// Replays the readable parts of all refused journals of an unmounted volume and discards the rest.
/// Returns an empty list if no journal is refused.
///
/// `identity` and `others_are_gone`: as for [`repair`](super::repair()).
///
/// # Errors
/// `Busy`: the volume is mounted. `Corrupt`: the result would cross-link files. In both cases
/// nothing was changed. After an I/O error, run it again.
pub fn give_up_journals<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<Vec<GivenUp>>> {
    Box::pin(async move {
        ensure_may_write(&Media::open(&*env.lun, &mut Suspects::default()).await?.superblock)?;
        let exclusion = exclude_hosts(env, identity, others_are_gone).await?;
        exclusion.end(give_up(env, identity).await).await
    })
}

async fn give_up(env: &Env, identity: &Identity) -> Result<Vec<GivenUp>> {
    // As before every replay: the last record may only be in the write cache, and a power loss
    // could leave it half applied.
    env.lun.flush().await?;
    let media = Media::open(&*env.lun, &mut Suspects::default()).await?;
    let mut dead = dead_hosts(&media).await?;
    if dead.iter().all(|host| host.refused.is_none()) {
        return Ok(Vec::new());
    }
    let mut trial = dry_run(env, &media, &dead).await?;
    if !trial.broken.is_empty() {
        // A directory lacks an inner node. Its checkpointed version may be older but
        // consistent.
        let mut older = dead.clone();
        for host in older.iter_mut().filter(|host| host.refused.is_some()) {
            host.replay_set.images.retain(|_, image| !trial.broken.contains(&image.lock));
        }
        let again = dry_run(env, &media, &older).await?;
        if again.clash.is_none() && (trial.clash.is_some() || again.reached > trial.reached) {
            (trial, dead) = (again, older);
        }
    }
    if let Some(clash) = trial.clash {
        let what = "the readable part of a journal assigns the same blocks to two files, so \
                        nothing was changed; copy what can be read, and restore the rest";
        return Err(Error::new(Kind::Corrupt, format!("{what}: {clash}")));
    }
    for host in dead.iter_mut().filter(|host| host.refused.is_some()) {
        host.replay_set.images.retain(|at, _| !trial.unreferenced.contains(at));
    }
    let repairer = Repairer { env, media: &media, identity };
    repairer.erase_summary().await?;
    write_result(&repairer, &dead, &trial.counted).await?;
    Ok(summarise(&dead, &trial))
}

fn summarise(dead: &[DeadHost], trial: &Trial) -> Vec<GivenUp> {
    let refused = dead.iter().filter_map(|host| Some((host, host.refused.as_ref()?)));
    let journals = refused.map(|(host, refused)| {
        let locked = trial.locked.iter().filter(|(holder, _)| *holder == host.holder());
        GivenUp {
            slot: host.heartbeat.slot,
            host: host.heartbeat.name.clone(),
            why: refused.why.cause().into(),
            in_doubt: locked.map(|(_, path)| path.clone()).collect(),
        }
    });
    journals.collect()
}

// ---- read ------------------------------------------------------------------------------------

/// All used slots, with the images to replay for each.
async fn dead_hosts(media: &Media<'_>) -> Result<Vec<DeadHost>> {
    let slots = Slots::read(media).await?;
    if let Some(slot) = slots.damaged().next() {
        let why = format!("slot {slot} is damaged, so its journal is unknown");
        return Err(Error::new(Kind::Corrupt, why));
    }
    let mut dead = Vec::new();
    for heartbeat in slots.live().filter_map(|slot| slots.heartbeat(slot)) {
        let (replay_set, refused) = match heartbeat.journal {
            Some(group) if is_journal_of(media, group, heartbeat.slot).await? => {
                match records(media, heartbeat, group).await {
                    Ok(replay_set) => (replay_set.unwrap_or_default(), None),
                    Err(why) => remains(media, heartbeat, group, why).await?,
                }
            }
            Some(_) | None => (ReplaySet::default(), None),
        };
        dead.push(DeadHost { heartbeat: heartbeat.clone(), replay_set, refused });
    }
    Ok(dead)
}

/// A host may have died before acquiring the group that its heartbeat names.
async fn is_journal_of(media: &Media<'_>, group: BlockNo, slot: SlotNo) -> Result<bool> {
    if media.geometry.group_of(group).is_none() {
        return Ok(false);
    }
    let lock = media.lock(group).await?.map_err(|why| Error::corrupt(group, &why))?;
    Ok(lock.object == LockObject::Journal && lock.payload == u64::from(slot.0))
}

async fn remains(
    media: &Media<'_>,
    heartbeat: &Heartbeat,
    group: BlockNo,
    why: Error,
) -> Result<(ReplaySet, Option<Refused>)> {
    let read = async |at, count| media.blocks(at, count).await;
    let headers = Headers::read(media.volume(), group, read).await?;
    let tail = match &headers.newest {
        // The slot is older than its journal, so the slot is at fault.
        Some(header) if header.incarnation > heartbeat.incarnation => return Err(why),
        Some(header) if header.incarnation == heartbeat.incarnation => header.tail_sequence,
        // Records before the lost tail are checkpointed, and replay skips them.
        Some(_) | None => 0,
    };
    let bytes = whole_ring(media, group).await?;
    let dead = Holder { slot: heartbeat.slot, incarnation: heartbeat.incarnation };
    let location = media.journal(group);
    let ring =
        Ring { location: &location, dead, bytes: &bytes, is_blank_unwritten: headers.has_damage };
    let left = ring.remains(tail);
    let blocks = (group.plus(JOURNAL_RING).0..).map(BlockNo).zip(bytes.chunks_exact(BLOCK));
    let unreadable = blocks.filter(|(_, block)| *block == UNREADABLE).map(|(at, _)| at).collect();
    Ok((left.replay_set, Some(Refused { group, why, last: left.last, unreadable })))
}

// ---- try -------------------------------------------------------------------------------------

/// The result of a replay in memory.
struct Trial {
    /// Named, readable files of all kinds.
    reached: u64,
    /// Two cross-linked objects, one of which a refused host had locked.
    clash: Option<String>,
    /// Damaged directories that a refused host had locked.
    broken: BTreeSet<BlockNo>,
    /// Tree nodes that their owner's tree does not reference.
    unreferenced: BTreeSet<BlockNo>,
    /// Groups to rebuild.
    counted: Vec<Repair>,
    /// Paths that refused hosts had locked.
    locked: Vec<(Holder, String)>,
}

/// Recovers all hosts in memory and checks the result.
async fn dry_run(env: &Env, media: &Media<'_>, dead: &[DeadHost]) -> Result<Trial> {
    let lun = Rc::new(Overlay::new(Rc::clone(&env.lun)));
    let trial = Env { lun, ..env.clone() };
    replay_all(&trial, media, dead).await?;
    for DeadHost { heartbeat, .. } in dead {
        let mut record = vec![0; media.superblock.logical_block as usize];
        record[..SECTOR].copy_from_slice(&freed(heartbeat, 0).encode(media.volume())[..]);
        let at = media.geometry.slot_offset(heartbeat.slot);
        trial.lun.write(at, record, true, Instant::FAR).await?;
    }
    let (_, result) =
        check_with(&*trial.lun, &Options::default(), |walk| evaluate(walk, dead)).await?;
    result
}

fn evaluate(walk: &Walk<'_, '_>, dead: &[DeadHost]) -> Result<Trial> {
    if !walk.groups.is_complete || walk.groups.has_unknown_journal() {
        let why =
            "not all groups can be read, so the blocks in use are unknown; nothing was changed";
        return Err(Error::new(Kind::Corrupt, why));
    }
    let refused: Vec<&DeadHost> = dead.iter().filter(|host| host.refused.is_some()).collect();
    let holder_of = |lock: &BlockNo| {
        let holder = walk.locks.get(lock).copied().flatten()?.holder?;
        refused.iter().any(|host| host.holder() == holder).then_some(holder)
    };
    let errors =
        walk.suspects.0.iter().filter(|suspect| suspect.finding.severity == Severity::Error);
    let broken = errors.filter_map(|suspect| match &suspect.basis {
        Basis::Locks(locks) => locks.first().copied(),
        Basis::Fixed | Basis::Volume => None,
    });
    let is_directory = |at: &BlockNo| {
        walk.objects.get(at).is_some_and(|object| object.kind == Some(FileKind::Directory))
    };
    let images = refused.iter().flat_map(|host| &host.replay_set.images);
    let nodes = images.filter(|(_, image)| kind_of(&image.bytes) == Some(kind::NODE));
    let clash = walk
        .clashes
        .iter()
        .find(|(one, other)| holder_of(one).is_some() || holder_of(other).is_some());
    let locked = walk.objects.keys().filter_map(|at| Some((holder_of(at)?, walk.path(*at))));
    let start = |group| walk.media.geometry.group_start(group);
    let counted = space::counted(walk).filter_map(|found| {
        // The lost record may have held the group's newest version. Rebuild the header with a
        // higher one, even if the bitmap is correct.
        let is_held = holder_of(&start(found.group)).is_some();
        space_without_freeing(found, is_held, walk.media.geometry.group_blocks)
    });
    let tally = &walk.tally;
    Ok(Trial {
        reached: tally.files + tally.directories + tally.symlinks + tally.others,
        clash: clash.map(|(one, other)| format!("{} and {}", walk.path(*one), walk.path(*other))),
        broken: broken.filter(|at| is_directory(at) && holder_of(at).is_some()).collect(),
        unreferenced: nodes
            .filter(|(at, image)| !walk.references.has_node(**at, image.lock))
            .map(|(at, _)| *at)
            .collect(),
        counted: counted.collect(),
        locked: locked.filter(|(_, path)| path.starts_with('/')).collect(),
    })
}

// ---- write -----------------------------------------------------------------------------------

/// Writes the images under the normal replay rules.
async fn replay_all(env: &Env, media: &Media<'_>, dead: &[DeadHost]) -> Result<()> {
    let device = Device::new(env.clone(), media.superblock.logical_block);
    // All hosts are excluded, so no lease is needed.
    device.set_lease(Instant::FAR);
    for host in dead {
        let done =
            apply(&device, media.volume(), host.holder(), &host.replay_set, &Cell::new(0)).await;
        done.map_err(|why| match why {
            ReplayError::Read(e) | ReplayError::Write(e) | ReplayError::BadBlock(e) => e,
        })?;
    }
    Ok(())
}

async fn write_result(
    repairer: &Repairer<'_>,
    dead: &[DeadHost],
    counted: &[Repair],
) -> Result<()> {
    let lun = &repairer.env.lun;
    let refused = || dead.iter().filter_map(|host| Some((host, host.refused.as_ref()?)));
    // First: if a bad block became readable after a crash, the journal would be complete again, and
    // its replay would use blocks that are free in the rebuilt groups.
    for at in refused().flat_map(|(_, refused)| &refused.unreadable) {
        lun.write(at.offset(), vec![0; BLOCK], true, Instant::FAR).await?;
    }
    replay_all(repairer.env, repairer.media, dead).await?;
    for repair in counted {
        repairer.apply(repair).await?;
    }
    lun.flush().await?;
    // Last: the next mount can now free the slot and its locks. After a crash between the two
    // copies the old header takes precedence, and replay still refuses the journal.
    for (host, Refused { group, last, .. }) in refused() {
        let header = empty_header(host.holder(), last + 1);
        repairer.apply(&Repair::Header { at: *group, header, has_died: true }).await?;
    }
    Ok(lun.flush().await?)
}

/// The header of an empty journal whose next record is `next`.
fn empty_header(Holder { slot, incarnation }: Holder, next: u64) -> JournalHeader {
    JournalHeader {
        slot,
        incarnation,
        version: Version::default(),
        tail_sequence: next,
        tail_position: 0,
        previous: 0,
    }
}
