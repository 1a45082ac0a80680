//! The migration of a volume that an old release has formatted, by the first hosts of a run.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use lunfs_core::{Kind, Volume};

use crate::executor::Owner;
use crate::lun::faults::SECOND;
use crate::rng::SeededRng;
use crate::world::World;

/// The plan of a run, and how far it has come. By default the volume has all features.
#[derive(Debug, Default)]
pub struct Upgrades {
    /// The volume is formatted and set up without features.
    pub starts_old: Cell<bool>,
    /// A migration has reported success.
    pub is_done: Cell<bool>,
    /// The processes whose migration had an I/O error. They may self-fence instead of leaving.
    pub failed: RefCell<BTreeSet<Owner>>,
}

impl Upgrades {
    /// A third of the seeds start without features.
    pub fn draw(&self, seed: u64) {
        self.starts_old.set(SeededRng::stream(seed, "upgrade").below(6) >= 4);
    }
}

/// Returns once this host may serve the volume.
pub async fn migrate(world: &World, owner: Owner, volume: &Volume) {
    while let Err(error) = volume.migrate().await {
        world.log(owner, || format!("migration: {error}"));
        if error.kind == Kind::Io {
            world.upgrades.failed.borrow_mut().insert(owner);
        }
        world.executor.sleep(SECOND).await;
    }
    if world.upgrades.starts_old.get() && !world.upgrades.is_done.replace(true) {
        world.count(|stats| stats.upgrades += 1);
    }
}
