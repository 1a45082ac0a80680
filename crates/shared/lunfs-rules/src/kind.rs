//! The classes of the errors of a volume.

/// The class of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// No such file or name.
    NotFound,
    /// The name exists.
    Exists,
    /// It is a directory.
    IsDirectory,
    /// It is not a directory.
    NotDirectory,
    /// The directory has entries.
    NotEmpty,
    /// A name or value is too long.
    TooLong,
    /// The maximum file size would be exceeded.
    TooLarge,
    /// No space, after all hosts were asked.
    NoSpace,
    /// The object is in use.
    Busy,
    /// The file is gone; the handle is stale.
    Stale,
    /// Invalid argument.
    Invalid,
    /// The mount is read-only.
    ReadOnly,
    /// The volume does not support this.
    Unsupported,
    /// Too many links.
    TooManyLinks,
    /// The extended attribute does not exist.
    NoAttribute,
    /// Another process holds a conflicting lock.
    Locked,
    /// A job is still filling the disk.
    Incomplete,
    /// The data has not arrived from the disk's source yet.
    Absent,
    /// The file has the maximum number of byte-range locks.
    NoLocks,
    /// Waiting would deadlock.
    Deadlock,
    /// A signal interrupted the wait.
    Interrupted,
    /// On-disk metadata is corrupt.
    Corrupt,
    /// The device failed.
    Io,
    /// This host was fenced or has self-fenced, and no longer writes.
    Stopped,
}

impl Kind {
    /// The default message.
    pub fn message(self) -> &'static str {
        match self {
            Kind::NotFound => "no such file or name",
            Kind::Exists => "the name exists",
            Kind::IsDirectory => "it is a directory",
            Kind::NotDirectory => "it is not a directory",
            Kind::NotEmpty => "the directory has entries",
            Kind::TooLong => "the name or value is too long",
            Kind::TooLarge => "the file is too large",
            Kind::NoSpace => "no space is left, all hosts were asked",
            Kind::Busy => "it is in use",
            Kind::Stale => "the file is gone",
            Kind::Invalid => "invalid argument",
            Kind::ReadOnly => "the mount is read-only",
            Kind::Unsupported => "the volume does not support this",
            Kind::TooManyLinks => "too many links",
            Kind::NoAttribute => "there is no such extended attribute",
            Kind::Locked => "another process has locked it",
            Kind::Incomplete => "a job is still writing it",
            Kind::Absent => "its data has not arrived yet",
            Kind::NoLocks => "the file has too many locks",
            Kind::Deadlock => "waiting would deadlock",
            Kind::Interrupted => "interrupted by a signal",
            Kind::Corrupt => "the volume is corrupt",
            Kind::Io => "the device failed",
            Kind::Stopped => "this host has stopped and no longer writes",
        }
    }
}
