//! The feature `subextents` in a run: present from the start, absent, or added in mid-run.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use lunfs_core::{Kind, Volume};

use crate::executor::Owner;
use crate::lun::faults::{MILLISECOND, SECOND};
use crate::rng::SeededRng;
use crate::world::World;

/// Operations of a run after which its upgrade begins at the latest.
const OPERATIONS_MAX: u64 = 200;

/// The plan of a run, and how far it has come. By default the volume has the feature.
#[derive(Debug, Default)]
pub struct Upgrades {
    /// The volume is formatted without the feature.
    pub starts_old: Cell<bool>,
    /// After this many operations, every host tries to upgrade it.
    due: Cell<Option<u64>>,
    /// An upgrade has reported success.
    pub is_done: Cell<bool>,
    /// The processes whose upgrade had an I/O error. They may fence themselves instead of leaving.
    pub failed: RefCell<BTreeSet<Owner>>,
}

impl Upgrades {
    /// Half of the seeds start with the feature, a third get it, and the rest never do.
    pub fn draw(&self, seed: u64, operations: u64) {
        let rng = SeededRng::stream(seed, "upgrade");
        let kind = rng.below(6);
        self.starts_old.set(kind >= 3);
        let due = rng.below((operations / 2).clamp(1, OPERATIONS_MAX));
        self.due.set((kind >= 4).then_some(due));
    }

    /// Whether hosts have yet to upgrade the volume.
    pub fn is_pending(&self) -> bool {
        self.due.get().is_some() && !self.is_done.get()
    }
}

/// Upgrades the volume when that is due, until some host has succeeded.
pub async fn upgrade(world: Rc<World>, owner: Owner, volume: Rc<Volume>) {
    while world.upgrades.due.get().is_some_and(|due| world.operations() < due) {
        world.executor.sleep(20 * MILLISECOND).await;
    }
    while world.upgrades.is_pending() {
        match volume.upgrade().await {
            Ok(_) => {
                world.count(|stats| stats.upgrades += 1);
                world.upgrades.is_done.set(true);
            }
            Err(error) => {
                world.log(owner, || format!("upgrade: {error}"));
                world
                    .upgrades
                    .failed
                    .borrow_mut()
                    .extend((error.kind == Kind::Io).then_some(owner));
                world.executor.sleep(5 * SECOND).await;
            }
        }
    }
}
