//! The decisions that both the daemon and its clients make: pure functions over values, without
//! I/O, clock or randomness. The simulator and the model call them as they ship.
//!
//! | module | decides |
//! |---|---|
//! | `instant`, `kind`, [`limits`], [`image_locks`] | nothing: values that both sides use |
//! | [`census`] | nothing: what machines tell each other of their VMs |
//! | [`loop_client`] | which process IDs stand for loop devices |
//! | `names`, `advice` | which names all versions accept; how a command quotes them |
//! | [`disk_state`] | which operations the state of a disk admits (R36) |
//! | [`relocation`] | the steps that move a disk to another volume (R31, R40) |
//! | [`pairing`] | which disk may send to a replica (R54) |
//! | [`file_move`] | the steps that move a plain file within a pool |
//! | [`vm_files`] | which plain files belong to VMs |
//! | [`ha`] | named locks, their guard, and placement (R30) |
//! | [`identification`] | whether requests are acknowledged after a break of the paths (R50) |
//! | [`rejoin`] | whether and when a fenced host mounts again by itself |
//! | `stored` | in which directory each type of record is kept |

#![forbid(unsafe_code)]

mod advice;
pub mod census;
pub mod disk_state;
pub mod file_move;
pub mod ha;
pub mod identification;
pub mod image_locks;
mod instant;
mod kind;
pub mod limits;
pub mod loop_client;
mod names;
pub mod pairing;
pub mod rejoin;
pub mod relocation;
pub mod residence;
pub mod snapshot_names;
mod stored;
pub mod vm_files;
pub mod vm_record;

pub use advice::{Advice, quoted};
pub use instant::Instant;
pub use kind::Kind;
pub use names::{PLAIN_NAME_MAX, is_plain_name};
pub use stored::Stored;
