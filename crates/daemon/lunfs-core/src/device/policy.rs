//! Decides what follows a failed request, from the error and from whose request it was. No I/O.
//!
//! Invariants:
//! - A write is repeated only if its earlier attempts can no longer land.
//! - A failed flush is never repeated, unless the array has refused it (R11).

use crate::env::IoError;

/// Attempts before a read fails.
pub const READ_ATTEMPTS: u32 = 5;
/// Refusals of one request after which it fails. Each is followed by a verified registration, so
/// writes then take a path that cannot be registered.
const REFUSALS_MAX: u32 = 40;

/// Whose request it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A heartbeat. The next one replaces it.
    Heartbeat,
    /// Journal, locks and other metadata, on which the whole host depends.
    Metadata,
    /// The replay of a dead host's journal.
    Replay,
    /// File data, for which one guest or process waits.
    Guest,
    /// File data that bypasses the core.
    Direct,
    /// Work that may be postponed.
    Background,
    /// The board and the space summary, on which nothing depends.
    Hint,
}

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// A read.
    Read,
    /// A write, with or without FUA.
    Write,
    /// A flush.
    Flush,
    /// A compare-and-write.
    Compare,
}

/// A request that has failed.
#[derive(Clone, Copy, Debug)]
pub struct Failed {
    /// Whose request it is.
    pub origin: Origin,
    /// Its kind.
    pub request: Request,
    /// Its earlier failures that count towards a limit.
    pub failures: u32,
    /// The LUN has reservations.
    pub is_array: bool,
}

/// What follows a failed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Submit it again.
    Repeat,
    /// Submit it again through the core, which decides if it fails there too.
    OtherPath,
    /// Wait, then submit it again.
    Hold(Until),
    /// Read the block back to learn the outcome (settle.rs).
    Settle,
    /// The caller gets the error.
    Fail,
    /// It may land at any time, or must not be missing: self-fence.
    SelfFence,
    /// Completed writes may be lost: self-fence, and tell the exports (R11).
    LoseWrites,
}

/// The end of a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// The registration has been verified (R15). The whole gate is closed meanwhile.
    Registered,
    /// The array's pool may have space. Other requests continue.
    Space,
    /// Another block can be read, which tells a bad block from a loss of all paths.
    Readable,
}

/// The table of errors.
pub fn decide(error: &IoError, failed: Failed) -> Action {
    use {IoError as E, Origin as O, Request as R};
    let Failed { origin, request, failures, is_array } = failed;
    let attempts = failures + 1;
    match (request, error, origin) {
        (R::Read, _, O::Direct) => Action::OtherPath,
        (R::Read, _, _) if attempts >= READ_ATTEMPTS => Action::Fail,
        (R::Read, _, O::Metadata | O::Guest) if is_array && attempts + 1 == READ_ATTEMPTS => {
            Action::Hold(Until::Readable)
        }
        (R::Read, _, _) => Action::Repeat,

        (_, E::LeaseExpired | E::Refused(_) | E::PoolFull(_) | E::Failed(_), O::Direct) => {
            Action::OtherPath
        }
        (_, _, O::Direct) => Action::SelfFence,

        (_, E::Refused(_), _) if is_array && attempts < REFUSALS_MAX => {
            Action::Hold(Until::Registered)
        }
        // Also for a full pool: the array may have dropped what it had cached.
        (R::Flush, _, _) | (_, E::Unflushed(_), _) => Action::LoseWrites,

        // It could land on the slot's next host, which would conclude that it was taken over.
        (_, E::Stray(_) | E::StrayUnit(_), O::Heartbeat) => Action::SelfFence,
        (_, _, O::Heartbeat) => Action::Settle,

        (_, E::LeaseExpired, _) => Action::Repeat,
        (_, E::PoolFull(_), O::Background | O::Hint) => Action::Fail,
        (_, E::PoolFull(_), _) => Action::Hold(Until::Space),

        (R::Compare, E::Refused(_), _) => Action::SelfFence,
        (R::Compare, E::Stray(_) | E::StrayUnit(_), _) => Action::Fail,
        (R::Compare, E::InDoubt(_) | E::Failed(_) | E::Held(_), _) => Action::Settle,

        // The takeover decides: one bad block must not bring down host after host.
        (R::Write, _, O::Replay) => Action::Fail,
        // It is harmless whenever it lands.
        (R::Write, _, O::Hint) => Action::Fail,
        (R::Write, _, _) => Action::SelfFence,
    }
}

#[cfg(test)]
mod tests {
    use Action::{Fail, LoseWrites, OtherPath, Repeat, SelfFence, Settle};
    use Origin::{Background, Direct, Guest, Heartbeat, Hint, Metadata, Replay};
    use Request::{Compare, Flush, Read, Write};

    use super::*;

    const KEY: Action = Action::Hold(Until::Registered);
    const SPACE: Action = Action::Hold(Until::Space);
    const LOSE: Action = LoseWrites;

    #[test]
    fn a_first_failure_on_an_array() {
        let errors = [
            IoError::LeaseExpired,
            IoError::Refused(String::new()),
            IoError::PoolFull(String::new()),
            IoError::Failed(String::new()),
            IoError::InDoubt(String::new()),
            IoError::Stray(String::new()),
            IoError::Unflushed(String::new()),
        ];
        let other = OtherPath;
        for (request, origin, expected) in [
            (Write, Guest, [Repeat, KEY, SPACE, SelfFence, SelfFence, SelfFence, LOSE]),
            (Write, Metadata, [Repeat, KEY, SPACE, SelfFence, SelfFence, SelfFence, LOSE]),
            (Write, Background, [Repeat, KEY, Fail, SelfFence, SelfFence, SelfFence, LOSE]),
            (Write, Replay, [Repeat, KEY, SPACE, Fail, Fail, Fail, LOSE]),
            (Write, Hint, [Repeat, KEY, Fail, Fail, Fail, Fail, LOSE]),
            (Write, Direct, [other, other, other, other, SelfFence, SelfFence, SelfFence]),
            (Flush, Metadata, [LOSE, KEY, LOSE, LOSE, LOSE, LOSE, LOSE]),
            (Compare, Metadata, [Repeat, KEY, SPACE, Settle, Settle, Fail, LOSE]),
            (Compare, Heartbeat, [Settle, KEY, Settle, Settle, Settle, SelfFence, LOSE]),
            (Read, Guest, [Repeat; 7]),
            (Read, Direct, [other; 7]),
        ] {
            let failed = Failed { origin, request, failures: 0, is_array: true };
            let found = errors.each_ref().map(|error| decide(error, failed));
            assert_eq!(found, expected, "{request:?} of {origin:?}");
        }
    }

    #[test]
    fn refusals_and_failed_reads_have_limits() {
        let error = IoError::Refused(String::new());
        for (request, origin, failures, is_array, expected) in [
            (Write, Guest, REFUSALS_MAX - 2, true, KEY),
            (Write, Guest, REFUSALS_MAX - 1, true, SelfFence),
            (Write, Guest, 0, false, SelfFence),
            (Compare, Metadata, 0, false, SelfFence),
            (Compare, Heartbeat, 0, false, Settle),
            (Flush, Metadata, 0, false, LOSE),
            (Read, Guest, 3, true, Action::Hold(Until::Readable)),
            (Read, Guest, 3, false, Repeat),
            (Read, Background, 3, true, Repeat),
            (Read, Guest, 4, true, Fail),
        ] {
            let failed = Failed { origin, request, failures, is_array };
            assert_eq!(decide(&error, failed), expected, "{failed:?}");
        }
    }
}
