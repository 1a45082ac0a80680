//! A kernel that caches files: it takes cache grants, which `checkers/grants.rs` then watches.

use std::rc::Rc;

use lunfs_core::{Boxed, CACHE_TIME, FileId, KernelCache};

use super::Worker;
use crate::executor::Owner;
use crate::lun::faults::MILLISECOND;
use crate::world::World;

/// Grants delay lock transfers, so most worlds do without them.
const WORLDS_PER_CACHING_ONE: u64 = 3;
/// A revocation takes up to this long.
const REVOCATION_MAX: u64 = 30 * MILLISECOND;

/// The kernel below one process.
pub struct Kernel {
    pub world: Rc<World>,
    pub owner: Owner,
}

impl KernelCache for Kernel {
    fn has_grant(&self, file: FileId) -> bool {
        self.world.checkers.grants.has(self.owner, file, self.world.executor.now())
    }

    fn revoke<'a>(&'a self, files: &'a [FileId]) -> Boxed<'a, ()> {
        Box::pin(async move {
            if files.iter().any(|file| self.has_grant(*file)) {
                self.world.count(|stats| stats.revocations += 1);
                self.world.executor.sleep(self.world.rng.below(REVOCATION_MAX)).await;
            }
            files.iter().for_each(|file| self.world.checkers.grants.remove(self.owner, *file));
        })
    }
}

impl Worker {
    /// Asks for a grant on everything that this worker uses.
    pub(super) fn take_grants(&self) {
        let (world, fixture, tree) = (&self.world, &self.fixture, self.tree());
        if !world.options.seed.is_multiple_of(WORLDS_PER_CACHING_ONE) {
            return;
        }
        let own = tree.nodes.values().filter_map(|node| world.model.id(node.number));
        let common = fixture.common.iter().map(|(_, id)| *id);
        let dirs = fixture.shared.iter().chain(&fixture.private).chain(&fixture.arena);
        let until = world.executor.now() + u64::try_from(CACHE_TIME.as_nanos()).unwrap_or(0);
        for file in own.chain(common).chain(dirs.copied()) {
            if self.volume.inodes.may_cache(file) {
                world.checkers.grants.add(self.owner, file, until);
            }
        }
    }
}
