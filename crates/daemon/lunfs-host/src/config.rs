//! What the parts of a daemon know about their mount.

use std::sync::Arc;

use crate::array::Array;
use crate::lun::{IoEngine, Source, UringLun};

/// Properties of a mount that the volume does not know.
#[derive(Clone, Debug)]
pub struct MountConfig {
    /// Name of this host.
    pub name: String,
    /// The source, as given.
    pub source: String,
    /// The open source, for its identity and its locks. Its bytes may not be those of the volume.
    pub lun: Arc<Source>,
    /// The only handle for I/O that bypasses the core, on any thread. A copy has none, because the
    /// writes of its replays are only in memory.
    pub direct: Option<UringLun>,
    /// The I/O engine: io_uring, or threads where that is unavailable.
    pub engine: IoEngine,
    /// The fencing method.
    pub fence: &'static str,
    /// The array, if it fences the hosts.
    pub array: Option<Array>,
    /// Whether the volume was mounted read-only.
    pub read_only: bool,
    /// Version and commit of the program.
    pub build: (&'static str, &'static str),
}
