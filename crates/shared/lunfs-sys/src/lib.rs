//! What the daemon and its clients both need of Linux. Nothing here knows the format of a volume.
//!
//! | module | purpose |
//! |---|---|
//! | `error` | a message for the operator, with its cause |
//! | [`text`], [`device_name`] | the names of files and block devices in JSON and messages |
//! | [`trusted_path`], [`replace`] | path resolution for root; replacing a small file as a whole |
//! | [`image_format`] | detection of image formats |
//! | `clock`, `random`, `mutex`, [`timeout`] | the time; random bytes; locks; calls that may hang |
//! | [`process`], `child`, `signals` | other processes; the signals of children, and of this one |
//! | `guard` | cgroups, threads and the watchdog, for the guard of named locks |
//! | [`loop_device`], [`loop_devices`] | one loop device; all those of the machine |
//! | [`ofd`] | locks between the processes of one machine |
//! | [`mount_table`], [`fusectl`] | the kernel's state of mounts |
//! | [`latency`], [`waits`] | I/O histograms; what this process waits for, once that takes long |
//! | [`run`], [`state`] | the sockets and files in `/run`; the directory in `/var/lib` |

mod child;
mod clock;
pub mod device_name;
mod error;
pub mod fusectl;
mod guard;
pub mod image_format;
pub mod latency;
pub mod loop_device;
pub mod loop_devices;
pub mod mount_cache;
pub mod mount_table;
mod mutex;
pub mod ofd;
pub mod process;
mod random;
pub mod replace;
pub mod run;
mod signals;
pub mod state;
pub mod text;
pub mod timeout;
pub mod trusted_path;
pub mod waits;

pub use child::{ignore_own_sighup, ignore_sighup, kill_on_parent_exit};
pub use clock::{boottime, now_ms};
pub use error::{HostError, Result};
pub use guard::{set_watchdog_timeout, start_in_cgroup, stop_thread};
pub use mount_table::{Mount, mounts};
pub use mutex::locked;
pub use random::random_bytes;
pub use run::export_names::{FILE_EXPORTS, SOCKET_EXPORTS};
pub use run::moved::file_exports;
pub use signals::{Reload, Signals, sighup_unmounts};
