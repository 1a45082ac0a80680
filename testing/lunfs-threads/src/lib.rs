//! The map cache and the entries of the redo log, with real threads in orders that shuttle chooses.
//!
//! The source files are those of `lunfs-core`. Only their mutex differs: it lets the scheduler
//! switch threads. The rest of the core runs on one thread, so `Core` stands in for it, and makes
//! its calls in the same order. Weak memory is not explored.
//!
//! | file | contents |
//! |---|---|
//! | `guest` | the steps of a guest thread |
//! | `core_thread` | those of the core |
//! | `storage` | what outlives the daemon, and the values that each block may have |

// The unit tests of the core's files run in the core.
#![cfg(not(test))]

mod core_thread;
mod guest;
mod storage;

#[path = "../../../crates/daemon/lunfs-core/src"]
#[expect(dead_code, unused_imports, reason = "the rest of the core is missing")]
mod shipped {
    pub mod budget;
    pub mod log_buffer;
    pub mod map_cache;
    pub mod placement;
    pub mod units;
}

pub use core_thread::Core;
pub use guest::Guest;
use lunfs_rules as env;
use shipped::{budget, log_buffer, map_cache, placement, units};
use shuttle::sync;
pub use storage::OLD;
