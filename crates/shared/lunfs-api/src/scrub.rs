//! What scrubs have found. [`Summary`] is also stored on the volume, so its keys are part of the
//! format.

use crate::record;

record! {
    /// The state of a volume according to its scrubs.
    pub struct Summary {
        /// When the last complete scrub began, since 1970; null if there was none.
        #[unit(ms)]
        pub scrubbed_ms: Option<u64>,
        /// The errors that it has proven in the metadata.
        #[unit(count)]
        pub metadata_errors: u64,
        /// The damaged ranges, once for each snapshot that has them.
        #[unit(count)]
        pub damaged_ranges: u64,
        /// Those ranges. `status` has only the first 16.
        pub findings: Vec<Finding>,
    }

    /// A range of a snapshot that is unreadable, or differs from its checksums.
    pub struct Finding {
        /// Path of the disk from the volume's root.
        pub disk: String,
        /// Name of the snapshot.
        pub snapshot: String,
        /// Start of the range.
        #[unit(bytes)]
        pub offset: u64,
        /// Its length.
        #[unit(bytes)]
        pub length: u64,
    }
}

impl Finding {
    /// A sentence about it, for the volume that is mounted at `point`.
    pub fn describe(&self, point: &str) -> String {
        let Finding { disk, snapshot, offset, length } = self;
        format!("{point}/{disk}@{snapshot} is damaged in the range {offset}+{length}")
    }
}

/// The directory with the checksums of snapshots, below the root of a volume.
pub const DIRECTORY: [&str; 2] = [".lunfs", "scrub"];
/// The start of a file of checksums that lists no damage.
pub const SOUND_HEADER: &[u8; 16] = b"lunfsum1\0\0\0\0\0\0\0\0";

/// The name of the file with the checksums of a snapshot. 0.4.0 may give a snapshot the ID of a
/// deleted one, so the name has its time too.
pub fn file_name(inode: u64, id: &str, created: (i64, u32)) -> String {
    let (seconds, nanos) = created;
    format!("{inode}-{id}-{seconds}.{nanos:09}")
}

/// How a snapshot is related to those of some disk, by their IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Ancestry {
    /// Those on which it builds, nearest first, and with its own. One that is being merged may be
    /// missing.
    pub ancestors: Vec<String>,
    /// If the disk is not its own: the others, if they build on its lowest layer.
    pub relatives: Vec<String>,
    /// Its lowest layer is none of those snapshots, as with a clone.
    pub has_other_base: bool,
}
