//! Writes the repairs that a check has planned.
//!
//! Invariants:
//! - The volume is not mounted: this process holds all liveness locks, and a host with a damaged
//!   heartbeat has self-fenced when its lease expired.
//! - Each repair stands alone. After a crash, the next run completes the rest.

use lunfs_format::{
    BLOCK, Bitmap, BlockNo, Doorbell, Group, Heartbeat, HeartbeatState, Holder, Incarnation, Inode,
    JOURNAL_HEADERS, JournalHeader, Layer, Lock, LockMode, LockObject, Lvb, SECTOR, SUMMARY_START,
    SlotNo, Upgrade, Version, kind, kind_of, stored_checksum,
};

use super::media::Media;
use super::plan::VERSION_GAP;
use super::report::{Options, Repair};
use super::run::check;
use super::suspects::Suspects;
use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::format::ensure_may_write;
use crate::membership::exclude_hosts;
use crate::types::{Boxed, Identity};

/// Repairs an unmounted volume and returns the repairs made.
///
/// A rebuilt slot is recorded as dead on the machine of `identity`, so that its fence applies.
/// `others_are_gone`: see [`exclude_hosts`].
///
/// # Errors
/// `Busy`: the volume is mounted; nothing was changed. After any other error, completed repairs
/// remain in effect.
pub fn repair<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<Vec<Repair>>> {
    Box::pin(async move {
        let open = async || Media::open(&*env.lun, &mut Suspects::default()).await;
        ensure_may_write(&open().await?.superblock)?;
        let exclusion = exclude_hosts(env, identity, others_are_gone).await?;
        let work = async {
            // Read again: an upgrade may have changed the superblock before the exclusion.
            let media = open().await?;
            let repairs = check(&*env.lun, &Options::default()).await?.repairs;
            let repairer = Repairer { env, media: &media, identity };
            if !repairs.is_empty() {
                repairer.erase_summary().await?;
            }
            for repair in &repairs {
                repairer.apply(repair).await?;
            }
            env.lun.flush().await?;
            Ok(repairs)
        };
        exclusion.end(work.await).await
    })
}

/// Writes repairs to the LUN.
pub(super) struct Repairer<'w> {
    pub env: &'w Env,
    pub media: &'w Media<'w>,
    pub identity: &'w Identity,
}

impl Repairer<'_> {
    /// Precedes the repairs, which the board does not announce. After a crash in between, a mount
    /// reads all groups.
    pub async fn erase_summary(&self) -> Result<()> {
        let (lun, at) = (&self.env.lun, SUMMARY_START.offset());
        match kind_of(&lun.read(at, BLOCK).await.unwrap_or_default()) {
            Some(kind::SPACE_SUMMARY) => {
                Ok(lun.write(at, vec![0; BLOCK], true, Instant::FAR).await?)
            }
            _ => Ok(()),
        }
    }

    pub async fn apply(&self, repair: &Repair) -> Result<()> {
        let (volume, geometry) = (self.media.volume(), &self.media.geometry);
        match repair {
            Repair::Superblock { at } => {
                let copy = self.media.superblock.encode(*at);
                self.write(at.offset(), copy.to_vec()).await
            }
            Repair::Journal { slot, at } => {
                self.write_lock(*at, LockObject::Journal, Lvb::default(), slot.0.into()).await
            }
            Repair::Header { at, header, .. } => {
                // Either copy suffices. The version determines the block.
                for (version, offset) in (1..).zip(JOURNAL_HEADERS.into_iter().rev()) {
                    let version = Version { birth: 0, count: version };
                    let copy = JournalHeader { version, ..*header };
                    let at = at.plus(offset);
                    self.write(at.offset(), copy.encode(volume, at).to_vec()).await?;
                }
                Ok(())
            }
            Repair::Heartbeat { slot, incarnation, journal, has_died, progress } => {
                let mut heartbeat = Heartbeat::free(*slot, *incarnation, self.env.rng.next());
                heartbeat.journal = *journal;
                heartbeat.geometry_epoch = self.media.superblock.geometry_epoch;
                heartbeat.is_sealed = self.media.superblock.upgrade() > Upgrade::Available;
                if *has_died {
                    heartbeat.state = HeartbeatState::Dead;
                    heartbeat.timing = self.media.superblock.timing;
                    heartbeat.machine = self.identity.machine_on(volume);
                    heartbeat.boot = self.identity.boot;
                    heartbeat.progress = *progress;
                }
                let sector = self.padded(&heartbeat.encode(volume)[..]);
                self.write(geometry.slot_offset(*slot), sector).await
            }
            Repair::Doorbell { slot, entry } => {
                let bell = Doorbell::empty(self.env.rng.next()).encode(volume, *slot, *entry);
                let at = geometry.doorbell_offset(*slot, *entry);
                self.write(at, self.padded(&bell[..])).await
            }
            Repair::LayerCounts { at, layer } => self.recount_layer(*at, *layer).await,
            // Before the bitmaps: after a crash, a stale reference must not find a valid inode in
            // free space.
            Repair::Remains { at } => self.write(at.offset(), vec![0; 2 * BLOCK]).await,
            Repair::Space { group, stored, is } => {
                self.rebuild_group(*group, stored.as_ref(), is).await
            }
        }
    }

    async fn recount_layer(&self, at: BlockNo, layer: Layer) -> Result<()> {
        let (volume, pair) = (self.media.volume(), self.media.pair(at).await?);
        let inode = Inode::decode(&pair.protected, volume, at.plus(1));
        let (Ok(lock), Ok(inode)) = (pair.lock, inode) else {
            let why = format!("the layer {at} changed while the volume was repaired");
            return Err(Error::new(Kind::Busy, why));
        };
        // The lock first: after a crash, the inode may be newer than the value block only if the
        // lock is stale. Incarnation 0 is stale in every slot.
        let stale = Lock {
            mode: LockMode::Exclusive,
            holder: Some(Holder { slot: SlotNo(0), incarnation: Incarnation(0) }),
            generation: lock.generation.next(),
            nonce: self.env.rng.next(),
            giver: None,
            ..lock
        };
        self.write(at.offset(), self.padded(&stale.encode(volume, at)[..])).await?;
        let block = Inode { layer, version: inode.version.next(), ..inode };
        let block = block.encode(volume, at.plus(1));
        // No journal covers this write, but a crash cannot tear it: it changes only one sector.
        if block[SECTOR..] != pair.protected[SECTOR..] {
            return Err(Error::damaged(at.plus(1), "its counts cannot be changed atomically"));
        }
        self.write(at.plus(1).offset(), block.to_vec()).await
    }

    async fn rebuild_group(&self, group: u64, stored: Option<&Bitmap>, is: &Bitmap) -> Result<()> {
        let (volume, at) = (self.media.volume(), self.media.geometry.group_start(group));
        let pair = self.media.pair(at).await?;
        let header = Group::decode(&pair.protected, volume, at.plus(1)).ok();
        if stored.is_some() && stored != header.as_ref().map(|header| &header.bitmap) {
            let why = format!("group {group} changed while the volume was repaired");
            return Err(Error::new(Kind::Busy, why));
        }
        // A wrong bitmap is usually a stale one. Continuing from its version would reuse births: a
        // new file could have a lower version than a deleted one at the same address, and replay
        // would keep the deleted one.
        let seen = header.map_or(0, |header| header.version.count);
        let in_lvb = pair.lock.map_or(0, |lock| lock.lvb.version.count);
        let header = Group {
            version: version_beyond(seen.max(in_lvb), at)?,
            owner: at,
            bitmap: is.clone(),
            ..Group::new(group, self.media.geometry.group_blocks)
        };
        let protected = header.encode(volume, at.plus(1));
        // If a crash tears this write, the next repair rebuilds the header.
        self.write(at.plus(1).offset(), protected.to_vec()).await?;
        // A crash here leaves a header newer than the lock value block, which the next holder
        // accepts. The opposite order would appear as a lost write.
        let lvb = Lvb { version: header.version, checksum: stored_checksum(&protected[..]) };
        self.write_lock(at, LockObject::Group, lvb, 0).await
    }

    /// Rewrites the lock of a group as free.
    async fn write_lock(
        &self,
        at: BlockNo,
        object: LockObject,
        lvb: Lvb,
        payload: u64,
    ) -> Result<()> {
        let before = self.media.lock(at).await?.map_or(0, |lock| lock.generation.count);
        let lock = Lock {
            mode: LockMode::Free,
            object,
            holder: None,
            generation: version_beyond(before, at)?,
            nonce: self.env.rng.next(),
            lvb,
            giver: None,
            payload,
        };
        let sector = self.padded(&lock.encode(self.media.volume(), at)[..]);
        self.write(at.offset(), sector).await
    }

    /// Pads a sector to a logical block.
    fn padded(&self, sector: &[u8]) -> Vec<u8> {
        let mut block = vec![0; self.media.superblock.logical_block as usize];
        block[..SECTOR].copy_from_slice(sector);
        block
    }

    async fn write(&self, at: u64, bytes: Vec<u8>) -> Result<()> {
        Ok(self.env.lun.write(at, bytes, true, Instant::FAR).await?)
    }
}

/// A version higher than any that the group's lock or header can have had.
fn version_beyond(count: u64, at: BlockNo) -> Result<Version> {
    let count = count.checked_add(VERSION_GAP).filter(|count| *count <= i64::MAX.cast_unsigned());
    let count = count.ok_or_else(|| Error::damaged(at, "no version is left for it"))?;
    Ok(Version { birth: 0, count })
}
