//! Recovers the dead hosts of a draft, since files cannot be judged before a replay.
//!
//! Of a journal that replay refuses, every intact image counts. Its tree nodes are not written to
//! their home blocks: the lost record may have freed those, and they may hold data by now.

use std::cell::Cell;

use lunfs_core::claim::freed;
use lunfs_core::env::Instant;
use lunfs_core::journal::headers::{Headers, UNREADABLE};
use lunfs_core::journal::replay::{Decision, ReplayError, ReplaySet, apply, decide};
use lunfs_core::journal::salvage::Ring;
use lunfs_core::offline::Device;
use lunfs_core::{Error, Result};
use lunfs_format::{
    BLOCK, BlockNo, Heartbeat, Holder, JOURNAL_RING, LockObject, SlotNo, kind, kind_of,
};

use super::Draft;
use super::shared::write_header;
use crate::groups::whole_ring;
use crate::media::Media;
use crate::plan::empty_header;
use crate::rebuild::{Evidence, Wipes};
use crate::slots::Slots;
use crate::suspects::Suspects;
use crate::unreplayed::records;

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

/// How the recovery of the dead hosts has ended.
pub(super) enum Recovery {
    /// All slots are free.
    Done(Vec<GivenUp>),
    /// The journal of this slot is refused, and not given up.
    Refused(SlotNo),
}

/// Replays all journals and frees all slots.
pub(super) async fn recover(
    draft: &Draft<'_>,
    wipes: &Wipes<'_>,
    evidence: &mut Evidence,
) -> Result<Recovery> {
    let media = &Media::open(&*draft.env.lun, &mut Suspects::default()).await?;
    let slots = Slots::read(media).await?;
    if let Some(slot) = slots.damaged().next() {
        return Ok(Recovery::Refused(slot));
    }
    let device = Device::new(draft.env.clone(), media.superblock.logical_block);
    // Only the draft is written, so no lease is needed.
    device.set_lease(Instant::FAR);
    let mut given_up = Vec::new();
    for host in slots.live().filter_map(|slot| slots.heartbeat(slot)) {
        let dead = Holder { slot: host.slot, incarnation: host.incarnation };
        let group = journal_of(media, host).await?;
        let read = match (group, host.journal) {
            // Overwritten records look like the end of the journal.
            (Some(group), _) if wipes.reach_back_into(group).await? => {
                Err(Error::damaged(group, "the end of this journal was overwritten"))
            }
            (Some(group), _) => records(media, host, group).await,
            (None, Some(named)) if host.progress > 0 => {
                Err(Error::damaged(named, "it is no longer the lock of this host's journal"))
            }
            (None, _) => Ok(None),
        };
        let images = match read {
            Ok(images) => images.unwrap_or_default(),
            Err(_) if !draft.options.give_up_journals => return Ok(Recovery::Refused(host.slot)),
            Err(why) => {
                let (slot, host, why) = (host.slot, host.name.clone(), why.cause().into());
                given_up.push(GivenUp { slot, host, why, in_doubt: Vec::new() });
                evidence.given_up.push(dead);
                match group {
                    Some(group) => give_up(draft, media, dead, group, evidence).await?,
                    None => ReplaySet::default(),
                }
            }
        };
        evidence.unwritten.extend(images.images.keys());
        keep_lockless(media, &images, evidence).await?;
        let done = apply(&device, media.volume(), dead, &images, &Cell::new(0)).await;
        done.map_err(|why| match why {
            ReplayError::Read(e) | ReplayError::Write(e) | ReplayError::BadBlock(e) => e,
        })?;
        let free = freed(host, draft.env.rng.next()).encode(media.volume());
        let at = media.geometry.slot_offset(host.slot);
        draft.write_sector(&media.superblock, at, &free[..]).await?;
    }
    Ok(Recovery::Done(given_up))
}

/// Notes the images that replay skips only because their locks are damaged.
async fn keep_lockless(media: &Media<'_>, set: &ReplaySet, evidence: &mut Evidence) -> Result<()> {
    for (at, image) in &set.images {
        if media.lock(image.lock).await?.is_err() {
            evidence.images.insert(*at, image.bytes.clone());
        }
    }
    Ok(())
}

/// A host may have died before acquiring the group that its heartbeat names.
async fn journal_of(media: &Media<'_>, host: &Heartbeat) -> Result<Option<BlockNo>> {
    let Some(group) = host.journal.filter(|at| media.geometry.group_of(*at).is_some()) else {
        return Ok(None);
    };
    let own = (LockObject::Journal, u64::from(host.slot.0));
    let lock = media.lock(group).await?;
    Ok(lock.is_ok_and(|lock| (lock.object, lock.payload) == own).then_some(group))
}

/// Empties a journal, and returns the images to replay.
async fn give_up(
    draft: &Draft<'_>,
    media: &Media<'_>,
    dead: Holder,
    group: BlockNo,
    evidence: &mut Evidence,
) -> Result<ReplaySet> {
    assert!(draft.options.give_up_journals, "a journal is discarded only on request");
    assert!(evidence.given_up.contains(&dead), "the rebuild doubts what a lost journal covered");
    let read = async |at, count| media.blocks(at, count).await;
    let headers = Headers::read(media.volume(), group, read).await?;
    // Records before a lost tail are checkpointed, and replay skips them.
    let header = headers.newest.filter(|header| header.incarnation == dead.incarnation);
    let (bytes, location) = (whole_ring(media, group).await?, media.journal(group));
    let ring =
        Ring { location: &location, dead, bytes: &bytes, is_blank_unwritten: headers.has_damage };
    let mut left = ring.remains(header.map_or(0, |header| header.tail_sequence));
    // The lost record must not reappear if its block becomes readable.
    for (at, block) in (group.plus(JOURNAL_RING).0..).map(BlockNo).zip(bytes.chunks(BLOCK)) {
        if block == UNREADABLE {
            draft.write(at.offset(), vec![0; BLOCK]).await?;
        }
    }
    write_header(draft, &media.superblock, group, empty_header(dead, left.last + 1)).await?;
    for (at, image) in std::mem::take(&mut left.replay_set.images) {
        let lock = media.lock(image.lock).await?.ok();
        if kind_of(&image.bytes) != Some(kind::NODE) {
            left.replay_set.images.insert(at, image);
        } else if lock.is_none() || decide(dead, &image, lock.as_ref(), None) == Decision::Apply {
            evidence.images.insert(at, image.bytes);
        }
    }
    Ok(left.replay_set)
}
