//! The heartbeat region: reading slots and doorbells, joining, claiming.
//!
//! Invariant: a slot changes only by compare-and-write of exactly the image that was read (R4),
//! so a late heartbeat and a claim exclude each other.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::{
    BLOCK, BellState, BlockNo, DOORBELLS, Doorbell, Geometry, Heartbeat, HeartbeatState, SECTOR,
    SlotNo, VolumeId,
};

use crate::device::{Device, Exchanged, Settled};
use crate::env::{Env, Instant, ProcessState};
use crate::error::{Error, Kind, Result};

/// Slots read at once by a scan.
const SCAN: u32 = 64;
/// Retry limit for writes to a dead host's slot or a doorbell, which block other work.
const SWAP_MAX: Duration = Duration::from_secs(2);
/// The same for a slot on an array, where commands time out until a dead path is noticed.
const ARRAY_SWAP_MAX: Duration = Duration::from_secs(10);

/// A slot as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotReading {
    /// Which slot.
    pub slot: SlotNo,
    /// Its heartbeat. `None`: damaged or unreadable, so neither free nor live.
    pub heartbeat: Option<Heartbeat>,
}

/// The heartbeat region of a volume.
#[derive(Clone, Copy)]
pub struct Region {
    /// The volume.
    pub volume: VolumeId,
    /// The layout of the volume.
    pub geometry: Geometry,
}

impl Region {
    fn logical_block(&self) -> usize {
        self.geometry.logical_block as usize
    }

    fn decode(&self, slot: SlotNo, bytes: &[u8]) -> SlotReading {
        SlotReading { slot, heartbeat: Heartbeat::decode(&bytes[..SECTOR], self.volume, slot).ok() }
    }

    /// Reads one slot's heartbeat.
    pub async fn read(&self, device: &Device, slot: SlotNo) -> Result<SlotReading> {
        let bytes = device.read_sector(self.geometry.slot_offset(slot)).await?;
        Ok(self.decode(slot, &bytes))
    }

    /// Reads a heartbeat; a damaged one is an error.
    pub async fn heartbeat(&self, device: &Device, slot: SlotNo) -> Result<Heartbeat> {
        self.read(device, slot).await?.heartbeat.ok_or_else(|| {
            let at = BlockNo(self.geometry.slot_offset(slot) / BLOCK as u64);
            Error::damaged(at, format!("slot {slot} is neither free nor live"))
        })
    }

    /// Reads a slot, heartbeat and doorbell, in one read.
    pub async fn read_whole(&self, device: &Device, slot: SlotNo) -> Result<Vec<u8>> {
        device.read_at(self.geometry.slot_offset(slot), self.geometry.slot_len()).await
    }

    /// The doorbell of a slot that was read whole.
    pub fn doorbell<'a>(&self, whole: &'a [u8]) -> &'a [u8] {
        &whole[self.logical_block()..]
    }

    /// The entries of a doorbell that can be read.
    pub fn bells(&self, slot: SlotNo, doorbell: &[u8]) -> Vec<(u32, Doorbell)> {
        let entries = (0..DOORBELLS).zip(doorbell.chunks_exact(self.logical_block()));
        let decoded = entries.filter_map(|(entry, bytes)| {
            Some((entry, Doorbell::decode(&bytes[..SECTOR], self.volume, slot, entry).ok()?))
        });
        decoded.collect()
    }

    /// Reads slots `first..first+count` in one read.
    pub async fn read_range(
        &self,
        device: &Device,
        first: SlotNo,
        count: u32,
    ) -> Result<Vec<SlotReading>> {
        // Equivalent mutation (read count again): neither operand changes.
        let count = count.min(self.geometry.slot_count - first.0);
        let len = self.geometry.slot_len();
        let bytes = match device
            .read_at(self.geometry.slot_offset(first), len * count as usize)
            .await
        {
            Err(e) if e.kind == Kind::Io => return self.read_each(device, first, count, e).await,
            read => read?,
        };
        Ok((0..count)
            .map(|i| self.decode(SlotNo(first.0 + i), &bytes[i as usize * len..]))
            .collect())
    }

    /// Reads the slots one by one, so that one bad block does not hide the others. Returns `error`
    /// if none is readable.
    async fn read_each(
        &self,
        device: &Device,
        first: SlotNo,
        count: u32,
        error: Error,
    ) -> Result<Vec<SlotReading>> {
        let slots: Vec<SlotNo> = (first.0..first.0 + count).map(SlotNo).collect();
        let read = join_all(slots.iter().map(|slot| self.read(device, *slot))).await;
        if read.iter().all(Result::is_err) {
            return Err(error);
        }
        let seen = slots.into_iter().zip(read).map(|(slot, read)| match read {
            Err(e) if e.kind == Kind::Io => Ok(SlotReading { slot, heartbeat: None }),
            read => read,
        });
        seen.collect()
    }

    /// Reads all slots.
    pub async fn scan(&self, device: &Device) -> Result<Vec<SlotReading>> {
        self.scan_first(device, self.geometry.slot_count).await
    }

    /// Reads the first `count` slots.
    pub async fn scan_first(&self, device: &Device, count: u32) -> Result<Vec<SlotReading>> {
        let reads = (0..count)
            .step_by(SCAN as usize)
            // Equivalent mutation (- with +): a few more slots are read.
            .map(|first| self.read_range(device, SlotNo(first), SCAN.min(count - first)));
        let mut all = Vec::new();
        for part in join_all(reads).await {
            all.extend(part?);
        }
        Ok(all)
    }

    /// Replaces exactly `expect` by `new`, however long that takes. `None`: a write of it failed,
    /// and may yet land.
    pub async fn swap(
        &self,
        device: &Device,
        expect: &Heartbeat,
        new: &Heartbeat,
    ) -> Result<Option<Settled>> {
        self.swap_until(device, expect, new, Instant::FAR).await
    }

    /// Writes a slot durably, whatever it holds. All hosts are excluded.
    pub async fn overwrite(&self, env: &Env, new: &Heartbeat) -> Result<()> {
        let mut block = new.encode(self.volume).to_vec();
        block.resize(self.logical_block(), 0);
        Ok(env.lun.write(self.geometry.slot_offset(new.slot), block, true, Instant::FAR).await?)
    }

    /// Like `swap`, with a time limit. `None`: the slot cannot be written now, but the change may
    /// land later.
    pub async fn try_swap(
        &self,
        device: &Device,
        expect: &Heartbeat,
        new: &Heartbeat,
    ) -> Result<Option<Settled>> {
        let limit = if device.env.lun.reservations().is_some() { ARRAY_SWAP_MAX } else { SWAP_MAX };
        let settled = self.swap_until(device, expect, new, device.now() + limit).await?;
        let at = self.geometry.slot_offset(expect.slot);
        match device.intents.get().and_then(|intents| intents.late_writes_at(at)) {
            Some(late) if settled.is_none() => {
                self.swap_until(device, expect, new, device.now() + late + limit).await
            }
            _ => Ok(settled),
        }
    }

    async fn swap_until(
        &self,
        device: &Device,
        expect: &Heartbeat,
        new: &Heartbeat,
        end: Instant,
    ) -> Result<Option<Settled>> {
        let at = self.geometry.slot_offset(expect.slot);
        device
            .compare_and_write(at, &expect.encode(self.volume), &new.encode(self.volume), end)
            .await
    }

    /// Puts a request into a doorbell entry of `slot` that is not in use, and returns which one.
    /// `None`: all are.
    pub async fn ring(
        &self,
        device: &Device,
        slot: SlotNo,
        prefer: u32,
        bell: &Doorbell,
    ) -> Result<Option<u32>> {
        let whole = self.read_whole(device, slot).await?;
        let bells = self.bells(slot, self.doorbell(&whole));
        let order = (0..DOORBELLS).map(|i| (i + prefer) % DOORBELLS);
        for entry in order {
            let Some((_, old)) = bells.iter().find(|(e, _)| *e == entry) else { continue };
            let stale = old.target_incarnation != bell.target_incarnation;
            if old.state == BellState::Rung && !stale {
                continue;
            }
            if self.swap_bell(device, slot, entry, old, bell).await? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Replaces one doorbell entry. `false`: another host was faster, or the entry cannot be
    /// written now. A late landing only repeats a request.
    ///
    /// If the write unit covers the whole slot, a failed write could restore an old heartbeat. This
    /// process then keeps the unit locked, and must exit before that slot's host can send
    /// heartbeats again.
    pub async fn swap_bell(
        &self,
        device: &Device,
        slot: SlotNo,
        entry: u32,
        expect: &Doorbell,
        new: &Doorbell,
    ) -> Result<bool> {
        let at = self.geometry.doorbell_offset(slot, entry);
        let encode = |bell: &Doorbell| bell.encode(self.volume, slot, entry);
        let end = device.now() + SWAP_MAX;
        match device.exchange(at, &encode(expect), &encode(new), end).await? {
            Exchanged::KeepsUnit(e)
                if device.env.fence.process_state(slot) != ProcessState::Gone =>
            {
                Err(device.self_fence(e.to_string()))
            }
            exchanged => Ok(matches!(exchanged, Exchanged::Settled(Settled::Won))),
        }
    }

    /// The byte range of all slots.
    pub fn bytes(&self) -> Range<u64> {
        let start = self.geometry.slot_offset(SlotNo(0));
        start..start + self.geometry.slot_len() as u64 * u64::from(self.geometry.slot_count)
    }
}

/// Whether the heartbeat was written by a joining or live host.
pub fn is_running(heartbeat: &Heartbeat) -> bool {
    matches!(heartbeat.state, HeartbeatState::Joining | HeartbeatState::Live)
}

/// Why a host of this boot cannot join a volume for one machine beside the live `other`.
pub fn machine_conflict(other: &Heartbeat, boot: [u8; 16]) -> Option<String> {
    let Heartbeat { slot, name, .. } = other;
    (other.boot != boot).then(|| {
        format!(
            "slot {slot} is in use by host {name:?} of another machine, and this volume admits \
             only hosts of one machine; unmount it there first"
        )
    })
}

/// Why a host with this name cannot join beside the live `other`.
pub fn name_conflict(other: &Heartbeat, name: &str) -> Option<String> {
    (other.name == name).then(|| {
        format!(
            "a host named {name:?} has this volume mounted (slot {}); choose another name with \
             --host, or wait until its death is noticed",
            other.slot
        )
    })
}
