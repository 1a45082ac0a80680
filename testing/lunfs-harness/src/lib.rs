//! What tests and scenarios on real mounts share.
//!
//! | module | owns |
//! |---|---|
//! | [`needs`] | probes for root, devices and programs |
//! | [`isolation`] | a mount namespace without the lunfs mounts and state of the machine |
//! | `wait`, [`hang`] | waits for conditions and children, and the report when one takes too long |
//! | `effort` | how much of a search a test runs |
//! | [`notes`] | what a scenario tells its supervisor |
//! | `scratch`, `loop_device`, [`mounts`] | temporary files, devices and mounts, removed on drop |
//! | [`process`] | starting, signalling and observing the processes of a host |
//! | `host` | a mount with its processes |
//! | `fixture` | a test's directory with a volume, its hosts, and the `lunfs` commands on it |
//! | [`nbd`], [`guest`] | clients of the exports |
//! | [`images`], [`python`], [`web`] | images to import, scripts, and a web server |
//!
//! Invariant: it depends on no other crate of the workspace, so xtask builds without the core.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "the constants and accessors of fixtures need no comment")]

mod effort;
mod fixture;
pub mod guest;
pub mod hang;
mod host;
pub mod images;
pub mod isolation;
mod loop_device;
pub mod mounts;
pub mod nbd;
pub mod needs;
pub mod notes;
pub mod process;
pub mod python;
mod scratch;
pub mod vmdk;
pub mod vmfs;
mod wait;
pub mod web;

pub use effort::{EXHAUSTIVE, is_exhaustive, sample_or, steps};
pub use fixture::{
    Fixture, Mount, daemon_of, json, number_after, open, problems, program, run_ok, slot_of,
    stderr_of,
};
pub use host::Host;
pub use loop_device::LoopDevice;
pub use mounts::{Mounted, is_mounted};
pub use process::{is_blocked_in_fuse, is_blocked_on_socket, is_running, parent_of};
pub use scratch::{Scratch, scratch_root};
pub use wait::{LIMIT, finish, output_of, try_wait_until, wait_until, wait_within};
