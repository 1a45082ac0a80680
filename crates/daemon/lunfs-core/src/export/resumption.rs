//! Whether a client may go on with another daemon (R25, R34). One function decides: for the daemon
//! that is about to restart, and for the one that admits the client afterwards.

use std::fmt;

use crate::chain::effect::Changes;

/// What is known of a client whose daemon has ended, and of its file.
#[derive(Clone, Copy, Debug, Default)]
pub struct Resumption {
    /// Its export is shared, so it expects other writers.
    pub is_shared: bool,
    /// A listing says that the redo log has it, but the log does not.
    pub is_log_missing: bool,
    /// The file is older than its last flush.
    pub is_restored: bool,
    /// A flush has failed on this machine, and no log can carry the error to it.
    pub has_unreported_loss: bool,
    /// The end of the bytes that a replay would write; 0 if there are none.
    pub replay_end: u64,
    /// What has happened to the file since. `None`: no listing tells.
    pub changes: Option<Changes>,
    /// Whether the disk's last user was its daemon. `None`: the file has no user.
    pub is_last_user: Option<bool>,
    /// Other machines can write without a note: it is a disk. Such writes show only in the user, or
    /// in the redo logs of their own machine.
    pub has_unseen_machines: bool,
}

/// Why a client cannot resume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Only this one can pass, when the log returns.
    LogMissing,
    /// The volume was restored, or the file rolled back or emptied.
    Replaced,
    /// Another writer has changed the file.
    Written,
    /// Such a writer would not show.
    Unprotected,
    /// The storage may have lost its writes.
    FlushFailed,
}

impl Resumption {
    /// `None`: the client resumes, after a replay that changes no byte that anything has changed
    /// since.
    pub fn refusal(&self) -> Option<Refusal> {
        let has_entries = self.replay_end > 0;
        let unknown = Changes { is_written: has_entries, cut_to: None };
        let Changes { is_written, cut_to } = self.changes.unwrap_or(unknown);
        let needs_file_alone = has_entries || !self.is_shared;
        let hides_writers = self.is_last_user.is_none() && self.has_unseen_machines;
        let reasons = [
            (self.is_log_missing, Refusal::LogMissing),
            (self.is_restored || cut_to == Some(0), Refusal::Replaced),
            (self.is_last_user == Some(false), Refusal::Written),
            (cut_to.is_some_and(|size| size < self.replay_end), Refusal::Written),
            (needs_file_alone && is_written, Refusal::Written),
            (needs_file_alone && hides_writers, Refusal::Unprotected),
            (self.has_unreported_loss, Refusal::FlushFailed),
        ];
        reasons.into_iter().find_map(|(holds, refusal)| holds.then_some(refusal))
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::LogMissing => "its redo log is missing, or a mount hides it",
            Refusal::Replaced => "the disk was emptied, or replaced by an older one",
            Refusal::Written => "the disk has another writer between the two daemons",
            Refusal::Unprotected => {
                "other machines can write a shared disk unnoticed, and its export is not --shared"
            }
            Refusal::FlushFailed => {
                "the storage failed to flush, and it may have missed that error"
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Refusal::{FlushFailed, LogMissing, Replaced, Unprotected, Written};
    use super::*;

    #[test]
    fn a_client_resumes_unless_it_would_miss_or_undo_a_write() {
        let plain = Resumption { changes: Some(Changes::default()), ..Resumption::default() };
        let logged = Resumption { replay_end: 8, ..plain };
        let on_san = Resumption { has_unseen_machines: true, ..plain };
        let shared = Resumption { is_shared: true, ..on_san };
        let written = Some(Changes { is_written: true, cut_to: None });
        let cut = |size| Some(Changes { is_written: false, cut_to: Some(size) });
        for (facts, refusal) in [
            (logged, None),
            (Resumption { changes: written, ..plain }, Some(Written)),
            (Resumption { changes: None, ..plain }, None),
            (Resumption { changes: None, ..logged }, Some(Written)),
            (Resumption { changes: cut(8), ..logged }, None),
            (Resumption { changes: cut(7), ..logged }, Some(Written)),
            (on_san, Some(Unprotected)),
            (Resumption { is_last_user: Some(true), replay_end: 8, ..on_san }, None),
            (Resumption { changes: written, ..shared }, None),
            (Resumption { changes: written, replay_end: 8, ..shared }, Some(Written)),
            (Resumption { is_last_user: Some(false), ..shared }, Some(Written)),
            (Resumption { changes: cut(0), ..shared }, Some(Replaced)),
            (Resumption { is_restored: true, ..shared }, Some(Replaced)),
            (Resumption { is_log_missing: true, ..shared }, Some(LogMissing)),
            (Resumption { has_unreported_loss: true, ..shared }, Some(FlushFailed)),
        ] {
            assert_eq!(facts.refusal(), refusal, "{facts:?}");
        }
    }
}
