//! Follows the size of the device and of the volume, and publishes what this host accepts.
//!
//! Invariants (R28):
//! - A host accepts the addresses of both copies of the superblock, if its device has them.
//! - It initialises only groups that the first copy has.
//! - A joining host reads the copies after it has taken its slot.
//!
//! The steps and their races: docs/reference/protocol.md#growth.

use std::cell::{Cell, RefCell};

use lunfs_format::{BLOCK, Geometry, Heartbeat, SUPERBLOCK_COPIES, Superblock};

use super::Membership;
use super::liveness::interval;
use super::slots::{SlotReading, is_running};
use crate::error::{Error, Kind, Result};

/// Heartbeat intervals between two polls, and in which all hosts must have answered.
const POLL_INTERVALS: u32 = 2;
const WAIT_INTERVALS: u32 = 6;

/// The sizes as this host knows them. Only the device's ever falls.
pub(super) struct Sizes {
    /// The largest volume that was announced and fits the device, and its epoch.
    accepted: Cell<(Geometry, u64)>,
    /// The first copy of the superblock.
    committed: RefCell<Superblock>,
    device_blocks: Cell<u64>,
}

impl Sizes {
    pub fn new(sb: &Superblock, device_size: u64) -> Sizes {
        Sizes {
            accepted: Cell::new((sb.geometry(), sb.geometry_epoch)),
            committed: RefCell::new(sb.clone()),
            device_blocks: Cell::new(device_size / BLOCK as u64),
        }
    }

    pub fn publish(&self, heartbeat: &mut Heartbeat) {
        heartbeat.geometry_epoch = self.accepted.get().1;
        heartbeat.device_blocks = self.device_blocks.get();
    }
}

/// What all hosts must show before the next step of a growth.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    SeesDevice,
    AcceptsAddresses,
}

/// Why a slot keeps the volume from growing to `blocks`. Dead hosts use no addresses any more.
fn obstacle(seen: &SlotReading, blocks: u64, readiness: Readiness) -> Option<String> {
    let SlotReading { slot, heartbeat } = seen;
    let Some(host) = heartbeat else {
        return Some(format!("slot {slot} is damaged and needs `lunfs check --repair`"));
    };
    let why = if !is_running(host) {
        return None;
    } else if host.device_blocks < blocks {
        let seen = mebibytes(host.device_blocks);
        format!("sees a device of only {seen} MiB: rescan it on that machine")
    } else if readiness == Readiness::AcceptsAddresses && host.geometry_epoch < blocks {
        "has not confirmed the new size".into()
    } else {
        return None;
    };
    Some(format!("host {:?} (slot {slot}) {why}", host.name))
}

pub(crate) fn mebibytes(blocks: u64) -> u64 {
    blocks / ((1 << 20) / BLOCK as u64)
}

fn too_small(volume: u64, device: u64) -> Error {
    let why = format!(
        "the volume has {volume} blocks of 4 KiB, the device only {device}. If the LUN was \
         extended, rescan it on this machine; if it has shrunk, restore its size"
    );
    Error::new(Kind::Invalid, why)
}

impl Membership {
    /// The layout with all addresses that other hosts may use.
    pub(crate) fn geometry(&self) -> Geometry {
        self.sizes.accepted.get().0
    }

    /// The superblock with the size to which the volume has grown.
    pub(crate) fn grown_superblock(&self) -> Superblock {
        self.sizes.committed.borrow().clone()
    }

    /// The groups that this host may initialise.
    pub(crate) fn group_count(&self) -> u64 {
        self.sizes.committed.borrow().group_count
    }

    /// Watches the device, and the superblock while the device has room for a growth. An error
    /// fences this host.
    pub(crate) async fn follow_growth(&self) -> Result<()> {
        loop {
            self.device.sleep(interval(self.sb.timing) * POLL_INTERVALS).await;
            if self.measure_device()? > self.sizes.committed.borrow().volume_blocks {
                self.read_sizes().await?;
            }
        }
    }

    /// The blocks of the device. Fails if the volume has more.
    pub(crate) fn measure_device(&self) -> Result<u64> {
        let needed = self.sizes.committed.borrow().volume_blocks;
        match self.device.env.lun.measure() / BLOCK as u64 {
            blocks if blocks < needed => Err(too_small(needed, blocks)),
            blocks => {
                if self.sizes.device_blocks.replace(blocks) != blocks {
                    self.heartbeat_now.notify_one();
                }
                Ok(blocks)
            }
        }
    }

    /// Like `read_sizes`, but fails if the device lacks an announced size.
    pub(crate) async fn adopt_all_sizes(&self) -> Result<()> {
        match self.read_sizes().await? {
            Some(announced) => Err(too_small(announced, self.sizes.device_blocks.get())),
            None => Ok(()),
        }
    }

    /// Adopts the sizes in the superblock. Returns an announced one that the device lacks.
    pub(crate) async fn read_sizes(&self) -> Result<Option<u64>> {
        let mut lacking = None;
        for (number, at) in SUPERBLOCK_COPIES.into_iter().enumerate() {
            let copy = match self.device.read(at, 1).await.map(|it| Superblock::decode(&it, at)) {
                Ok(Ok(copy)) if copy.volume == self.sb.volume => copy,
                Err(e) if e.kind != Kind::Io => return Err(e),
                Ok(_) | Err(_) => continue,
            };
            let (blocks, device) = (copy.volume_blocks, self.measure_device()?);
            match (blocks <= device, number) {
                (true, _) => self.adopt(blocks, number == 0),
                (false, 0) => return Err(too_small(blocks, device)),
                (false, _) => lacking = Some(blocks),
            }
        }
        Ok(lacking)
    }

    fn adopt(&self, blocks: u64, is_committed: bool) {
        let Ok(grown) = self.sb.grown(blocks) else { return };
        if blocks > self.geometry().volume_blocks {
            self.sizes.accepted.set((grown.geometry(), grown.geometry_epoch));
            self.heartbeat_now.notify_one();
        }
        if is_committed && blocks > self.sizes.committed.borrow().volume_blocks {
            tracing::info!(event = "grown", size = blocks * BLOCK as u64, "the volume has grown");
            self.sizes.committed.replace(grown);
        }
    }

    /// Waits a few heartbeats until all other hosts are ready for a volume of `blocks`.
    ///
    /// # Errors
    /// `Busy`: the message names those that are not.
    pub(crate) async fn await_hosts(&self, blocks: u64, readiness: Readiness) -> Result<()> {
        let end = self.device.now() + interval(self.sb.timing) * WAIT_INTERVALS;
        loop {
            let seen = self.region.scan(&self.device).await?;
            let others = seen.iter().filter(|seen| seen.slot != self.slot());
            let all: Vec<String> =
                others.filter_map(|it| obstacle(it, blocks, readiness)).collect();
            if all.is_empty() {
                return Ok(());
            }
            if self.device.now() >= end || self.lifecycle.is_closing() {
                return Err(Error::new(Kind::Busy, all.join("; ")));
            }
            self.device.sleep(interval(self.sb.timing) / 4).await;
        }
    }
}
