//! The result of a command: done, never done or in doubt. No I/O.
//!
//! Only a status with which the array rejects a command before executing it counts as never done.
//! Everything unknown is in doubt.

use lunfs_core::env::IoError;

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Done, with the data returned.
    Good(Vec<u8>),
    /// Done: the comparison failed, and nothing was written.
    Miscompare,
    /// Never done: a reservation conflict.
    Conflict,
    /// Never done, but worth repeating at once: the array is busy.
    Again(String),
    /// The same for a unit attention, with its code and qualifier.
    Attention([u8; 2]),
    /// Never done: the array does not know the command or one of its fields, or has no room for it.
    Unsupported(String),
    /// Never done on this path.
    Rejected(String),
    /// Never done: the array has no such LUN on this path.
    Gone(String),
    /// Ended, perhaps in part: the array's thin pool is full.
    PoolFull(String),
    /// In doubt: the array reports an error of its storage, perhaps after a partial execution.
    StorageError(String),
    /// It may have been executed, or may still be.
    InDoubt(String),
}

impl Outcome {
    /// Whether the command was not executed, and should be sent again.
    pub fn is_transient(&self) -> bool {
        matches!(self, Outcome::Again(_) | Outcome::Attention(_))
    }

    /// The data of a successful command. `what` names the command and its path.
    pub fn data(self, what: &str) -> Result<Vec<u8>, IoError> {
        match self {
            Outcome::Good(data) => Ok(data),
            Outcome::Conflict => Err(IoError::Refused(what.into())),
            Outcome::Miscompare => Err(IoError::Failed(format!("{what}: miscompare"))),
            Outcome::Attention([asc, ascq]) => Err(IoError::Failed(format!(
                "{what}: unit attention (sense 6/{asc:02x}/{ascq:02x})"
            ))),
            Outcome::Again(why)
            | Outcome::Unsupported(why)
            | Outcome::Rejected(why)
            | Outcome::Gone(why) => Err(IoError::Failed(format!("{what}: {why}"))),
            Outcome::PoolFull(why) => Err(IoError::PoolFull(format!("{what}: {why}"))),
            Outcome::StorageError(why) | Outcome::InDoubt(why) => {
                Err(IoError::InDoubt(format!("{what}: {why}")))
            }
        }
    }
}

/// The error of a command that changes nothing, and so leaves no doubt.
pub fn without_effect(error: IoError) -> IoError {
    match error {
        IoError::InDoubt(why) => IoError::Failed(why),
        other => other,
    }
}
