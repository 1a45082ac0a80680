//! Errors of the core: a kind for callers and a message for users.

use lunfs_format::{BlockNo, Damage, DecodeError};
use lunfs_rules::disk_state::Fact;

use crate::env::IoError;
pub use lunfs_rules::Kind;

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
        let advice = "Check the path. If a volume should be there, write nothing to the device";
        Error::new(kind, format!("no lunfs volume was found ({}). {advice}", whys.join("; ")))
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

    /// The flush log whose replay it has ended.
    pub(crate) fn failed_replay(&self) -> Option<Damage> {
        self.suspect.as_deref().copied().filter(|suspect| suspect.part.is_flush_log())
    }

    /// The message without the advice to run the checker, for use by the checker.
    pub fn cause(&self) -> &str {
        self.what.strip_suffix(RUN_CHECK_ADVICE).unwrap_or(&self.what)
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

impl From<Fact> for Error {
    fn from(fact: Fact) -> Error {
        let error = Error::new(fact.condition.kind(), fact.describe(|_| None));
        Error { refusal: Some(Box::new(fact)), ..error }
    }
}
