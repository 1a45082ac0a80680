//! Determines the outcome of a compare-and-write (R2). No I/O.
//!
//! ```text
//!                 written
//!  submitted ------------------------------------------> Won
//!   ^  |  +--- its flush failed ------------------------> self-fence (R11)
//!   |  |  +--- its write failed ------------------------> no retry; the caller decides
//!   |  |  miscompare, in doubt, failed
//!   |  v
//!   | read back --- the new image ----------------------> Won
//!   |  |  +--- neither image ---------------------------> Lost
//!   |  |  +--- unreadable, and may have landed ---------> self-fence
//!   +--+ still the compared image
//! ```
//!
//! This is sound because images never repeat: once the compared image is replaced, no late attempt
//! can land.

use crate::env::{Compared, IoError};

/// The meaning of one attempt's completion status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Completion {
    /// Written.
    Done,
    /// The block held another image. It may be ours, if the LUN or a path retried a command that
    /// had succeeded: read back.
    Miscompare,
    /// Not written, and never will be: read back and retry.
    NotWritten,
    /// May have landed or may still land: read back and remember the doubt.
    InDoubt,
    /// May land unconditionally at any time: neither read back nor retry.
    Stray,
    /// Never submitted: wait for the lease again.
    NotSubmitted,
    /// The flush failed, so earlier writes may be lost: self-fence, whatever the block holds.
    Unflushed,
}

/// Classifies a completion status.
pub fn classify_completion(result: &Result<Compared, IoError>) -> Completion {
    match result {
        Ok(Compared::Written) => Completion::Done,
        Ok(Compared::Miscompare) => Completion::Miscompare,
        Err(IoError::Failed(_) | IoError::Held(_) | IoError::Refused(_)) => Completion::NotWritten,
        Err(IoError::InDoubt(_) | IoError::PoolFull(_)) => Completion::InDoubt,
        Err(IoError::Stray(_) | IoError::StrayUnit(_)) => Completion::Stray,
        Err(IoError::LeaseExpired) => Completion::NotSubmitted,
        Err(IoError::Unflushed(_)) => Completion::Unflushed,
    }
}

/// The outcome of all attempts so far, according to a read of the block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadBack {
    /// An attempt landed.
    Won,
    /// No attempt landed, and none can.
    Lost,
    /// The block still holds the compared image, so an attempt may still land. Retrying is safe:
    /// the first attempt to land makes all others miscompare.
    Again,
}

/// Classifies the image found where `expect` was to be replaced by `new`.
pub fn classify_read_back<I: PartialEq + ?Sized>(found: &I, expect: &I, new: &I) -> ReadBack {
    if found == new {
        ReadBack::Won
    } else if found != expect {
        ReadBack::Lost
    } else {
        ReadBack::Again
    }
}

/// Whether a failed read-back requires a self-fence. It does if any attempt may have landed, since
/// ownership of the block is then unknown.
pub fn is_unreadable_fatal(doubt: bool, last: Completion) -> bool {
    doubt || matches!(last, Completion::Miscompare | Completion::InDoubt)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_third_image_means_the_race_is_lost() {
        assert_eq!(classify_read_back("old", "old", "new"), ReadBack::Again);
        assert_eq!(classify_read_back("new", "old", "new"), ReadBack::Won);
        assert_eq!(classify_read_back("other", "old", "new"), ReadBack::Lost);
    }

    #[test]
    fn only_success_is_trusted_without_a_read_back() {
        let message = || String::from("error");
        let rows = [
            (Ok(Compared::Written), Completion::Done),
            (Ok(Compared::Miscompare), Completion::Miscompare),
            (Err(IoError::Failed(message())), Completion::NotWritten),
            (Err(IoError::InDoubt(message())), Completion::InDoubt),
            (Err(IoError::Stray(message())), Completion::Stray),
            (Err(IoError::StrayUnit(message())), Completion::Stray),
            (Err(IoError::Held(message())), Completion::NotWritten),
            (Err(IoError::Refused(message())), Completion::NotWritten),
            (Err(IoError::LeaseExpired), Completion::NotSubmitted),
            (Err(IoError::Unflushed(message())), Completion::Unflushed),
        ];
        for (result, meaning) in rows {
            assert_eq!(classify_completion(&result), meaning, "{result:?}");
        }
    }

    #[test]
    fn failed_read_back_is_fatal_if_an_attempt_may_have_landed() {
        for last in [Completion::Miscompare, Completion::InDoubt] {
            assert!(is_unreadable_fatal(false, last) && is_unreadable_fatal(true, last));
        }
        assert!(
            is_unreadable_fatal(true, Completion::NotWritten)
                && !is_unreadable_fatal(false, Completion::NotWritten)
        );
    }
}
