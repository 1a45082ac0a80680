//! A LUN that is extended in mid-run, and hosts that grow the volume over it.

use std::cell::Cell;
use std::rc::Rc;

use lunfs_core::Volume;

use crate::executor::Owner;
use crate::lun::faults::{MILLISECOND, SECOND};
use crate::rng::SeededRng;
use crate::world::World;

/// Operations of a run after which its LUN is extended at the latest.
const OPERATIONS_MAX: u64 = 300;
const GROUP: u64 = 4 << 20;

/// The plan of a run, and how far it has come. By default the LUN keeps its size.
#[derive(Debug, Default)]
pub struct Growth {
    /// After this many operations, the LUN gets these bytes, and every host tries to grow.
    due: Cell<Option<(u64, u64)>>,
    is_extended: Cell<bool>,
    /// The size in blocks that a growth has reported.
    pub reached: Cell<u64>,
}

impl Growth {
    /// A third of the seeds grow.
    pub fn draw(&self, seed: u64, operations: u64) {
        let rng = SeededRng::stream(seed, "growth");
        let due =
            (rng.below((operations / 2).clamp(1, OPERATIONS_MAX)), (1 + rng.below(6)) * GROUP);
        self.due.set((rng.below(3) == 0).then_some(due));
    }

    /// Whether hosts have yet to grow the volume.
    pub fn is_pending(&self) -> bool {
        self.due.get().is_some() && self.reached.get() == 0
    }
}

/// Grows the volume when that is due, until some host has succeeded.
pub async fn grow(world: Rc<World>, owner: Owner, volume: Rc<Volume>) {
    let Some((operations, bytes)) = world.growth.due.get() else { return };
    while world.operations() < operations {
        world.executor.sleep(20 * MILLISECOND).await;
    }
    if !world.growth.is_extended.replace(true) {
        world.lun.extend(bytes);
        world.checkers.extend(bytes);
    }
    while world.growth.is_pending() {
        let takeovers = volume.counters().takeovers;
        match volume.grow(None).await {
            Ok(_) => {
                let during = u64::from(volume.counters().takeovers > takeovers);
                world.count(|stats| stats.growths += 1);
                world.count(|stats| stats.growths_with_takeover += during);
                world.growth.reached.set(volume.current_superblock().volume_blocks);
            }
            Err(error) => {
                world.log(owner, || format!("grow: {error}"));
                world.executor.sleep(SECOND).await;
            }
        }
    }
}
