//! The client's side of the control socket. `lunfs-api` defines the requests and replies.

mod connection;
mod mounts;
mod poll;

pub(crate) use self::connection::{Connection, reply_of};
pub use self::connection::{SILENCE_TIMEOUT, call, call_and_stay, call_within};
pub use self::mounts::{
    containing_mount, enclosing_mounts, file_on_mount, file_to_change, find_mount, lunfs_mounts,
    mount_at, mounts_from,
};
pub use self::poll::poll;
