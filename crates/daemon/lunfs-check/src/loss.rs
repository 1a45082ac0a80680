//! What a repair cannot bring back.

use std::ops::Range;

/// The kind of a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lost {
    /// The name led to nothing, and is removed.
    All,
    /// Size, owner, mode, times and attributes may be wrong.
    Inode,
    /// Extended attributes may be missing.
    Attributes,
    /// The file has more or fewer names than it counted.
    Links,
    /// Names in the directory may be missing or outdated.
    Names,
    /// Snapshots of the disk may be missing, or have other names.
    Snapshots,
    /// An incomplete disk no longer knows its source.
    Source,
    /// The ranges read as zeroes, or as in the backing layer.
    Data,
    /// The ranges may lack their last writes.
    Writes,
    /// The ranges lie beside or between overwritten metadata, and may hold anything.
    Doubtful,
}

impl Lost {
    /// Its name for scripts, and its meaning for people.
    pub fn describe(self) -> [&'static str; 2] {
        match self {
            Lost::All => ["all", "the name leads to nothing, and is removed"],
            Lost::Inode => {
                ["inode", "size, owner, mode and attributes may be wrong, and its end missing"]
            }
            Lost::Attributes => ["attributes", "extended attributes may be missing"],
            Lost::Links => ["links", "one of its names is missing or outdated"],
            Lost::Names => ["names", "names may be missing or outdated"],
            Lost::Snapshots => ["snapshots", "snapshots may be missing or renamed"],
            Lost::Source => [
                "source",
                "its source is unknown, so reads wait: restore it, or use `disk fill --from`",
            ],
            Lost::Data => ["data", "data is lost, and reads as zeroes or as in an older snapshot"],
            Lost::Writes => ["writes", "data may be outdated"],
            Lost::Doubtful => ["doubtful", "data may be overwritten, as the metadata beside it is"],
        }
    }
}

/// One loss of a file, directory or snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// A path from the volume's root, after the repair.
    pub path: String,
    /// The snapshot, unless it is the current state.
    pub snapshot: Option<String>,
    /// What is lost.
    pub what: Lost,
    /// The bytes that `Data`, `Writes` and `Doubtful` can affect.
    pub ranges: Vec<Range<u64>>,
}

impl Loss {
    pub(super) fn of(path: String, snapshot: Option<&[u8]>, what: Lost) -> Loss {
        let snapshot = snapshot.map(|name| String::from_utf8_lossy(name).into_owned());
        Loss { path, snapshot, what, ranges: Vec::new() }
    }
}
