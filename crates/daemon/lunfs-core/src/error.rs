//! Errors of the core: a kind for callers and a message for users.

use lunfs_format::{BlockNo, Damage, DecodeError};

use crate::disk_state::Fact;
use crate::env::IoError;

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

/// Advice appended to corruption errors.
const RUN_CHECK_ADVICE: &str = "; unmount everywhere and run `lunfs check`";

/// Attempts of an operation that looks an object up, locks it, and finds it replaced. Each lost
/// race is the success of another operation, so only starvation reaches this bound.
pub(crate) const RACES_MAX: u32 = 10_000;

/// An error of the core.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}")]
pub struct Error {
    /// The class of the error.
    pub kind: Kind,
    /// The message.
    pub what: String,
    /// The part of a disk's state that has refused the operation, which has changed nothing.
    pub refusal: Option<Box<Fact>>,
    /// The block whose read has caused it, if that may be damaged.
    pub(crate) suspect: Option<Box<Damage>>,
}

/// Result of the core.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Creates an error with a message.
    pub fn new(kind: Kind, what: impl Into<String>) -> Error {
        Error { kind, what: what.into(), refusal: None, suspect: None }
    }

    /// Neither copy of the superblock is usable.
    pub fn no_volume(kind: Kind, whys: &[impl AsRef<str>]) -> Error {
        let whys: Vec<&str> = whys.iter().map(AsRef::as_ref).collect();
        let advice = "check the path; if a volume should be here, write nothing to the device";
        Error::new(kind, format!("no lunfs volume here: {}; {advice}", whys.join("; ")))
    }

    /// A structure at `at` that cannot be decoded.
    pub fn corrupt(at: BlockNo, why: &DecodeError) -> Error {
        Error::damaged(at, why)
    }

    /// Corruption in block `at`.
    pub fn damaged(at: BlockNo, why: impl std::fmt::Display) -> Error {
        Error::damage(format!("block {at} is corrupt: {why}"))
    }

    /// Corruption. `what` gives the location and the consequence; advice is appended.
    pub fn damage(what: impl std::fmt::Display) -> Error {
        Error::new(Kind::Corrupt, format!("{what}{RUN_CHECK_ADVICE}"))
    }

    /// An operation has lost `RACES_MAX` races for `what`.
    pub(crate) fn starved(what: &str) -> Error {
        let why = format!("{what} was replaced {RACES_MAX} times during the operation");
        Error::new(Kind::Busy, format!("{why}; nothing was changed, try again"))
    }

    /// The message without the advice to run the checker, for use by the checker.
    pub(crate) fn cause(&self) -> &str {
        self.what.strip_suffix(RUN_CHECK_ADVICE).unwrap_or(&self.what)
    }
}

impl Kind {
    /// The default message.
    fn message(self) -> &'static str {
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

impl From<Kind> for Error {
    fn from(kind: Kind) -> Error {
        Error::new(kind, kind.message())
    }
}

impl From<IoError> for Error {
    fn from(e: IoError) -> Error {
        match e {
            IoError::LeaseExpired => Error::new(Kind::Stopped, e.to_string()),
            IoError::InDoubt(_)
            | IoError::Stray(_)
            | IoError::StrayUnit(_)
            | IoError::Held(_)
            | IoError::PoolFull(_)
            | IoError::Failed(_)
            | IoError::Refused(_)
            | IoError::Unflushed(_) => Error::new(Kind::Io, e.to_string()),
        }
    }
}
