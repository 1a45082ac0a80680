//! Completion and read-back of a compare-and-write.

use lunfs_core::env::{Compared, IoError};
use lunfs_core::settle::{
    Completion, ReadBack, classify_completion, classify_read_back, is_unreadable_fatal,
};

use super::state::{Author, Flight, Op, State, Swap};
use crate::image::HostId;

/// The kind of completion that the LUN delivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Delivery {
    /// The true result.
    Normal,
    /// The command was executed twice, and the duplicate miscompared.
    Duplicated,
    /// No completion: the outcome is unknown.
    Lost,
    /// It was not done and never will be.
    Failed,
}

/// The result for the caller of a compare-and-write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was done.
    Won,
    /// It was not and never will be.
    Lost,
    /// Unsettled: the operation is retried.
    Again(Op),
    /// An I/O error.
    Error,
    /// The host must self-fence.
    SelfFence,
}

impl State {
    /// Settles `op` of process `by`. `is_readable`: the read-back succeeds. `None`: this completion
    /// is impossible in the current state.
    pub fn settle(
        &mut self,
        by: HostId,
        op: Op,
        delivery: Delivery,
        is_readable: bool,
    ) -> Option<Outcome> {
        let result = match (delivery, op.landed) {
            (Delivery::Normal, Some(true)) => Ok(Compared::Written),
            (Delivery::Normal, Some(false)) | (Delivery::Duplicated, Some(true)) => {
                Ok(Compared::Miscompare)
            }
            (Delivery::Lost, _) => Err(IoError::InDoubt(String::new())),
            (Delivery::Failed, None) => Err(IoError::Failed(String::new())),
            (Delivery::Normal, None)
            | (Delivery::Duplicated, Some(false) | None)
            | (Delivery::Failed, Some(_)) => {
                return None;
            }
        };
        let last = classify_completion(&result);
        let doubt = match last {
            Completion::Done => return is_readable.then_some(Outcome::Won),
            Completion::NotSubmitted | Completion::Stray | Completion::Unflushed => {
                unreachable!("not modelled")
            }
            Completion::InDoubt => true,
            Completion::Miscompare | Completion::NotWritten => op.doubt,
        };
        // An earlier attempt may still be in flight.
        if delivery == Delivery::Failed && !op.doubt {
            let swap = op.swap;
            let flight = Flight::Swap { by: Author::Process(by), swap };
            self.flights.retain(|f| *f != flight);
        }
        if !is_readable {
            return Some(if is_unreadable_fatal(doubt, last) {
                Outcome::SelfFence
            } else {
                Outcome::Error
            });
        }
        let found = match op.swap {
            Swap::Slot { expect, new } => {
                classify_read_back(&self.slots[expect.slot as usize], &expect, &new)
            }
            Swap::Lock { lock, expect, new } => {
                classify_read_back(&self.locks[lock as usize], &expect, &new)
            }
        };
        Some(match found {
            ReadBack::Won => Outcome::Won,
            ReadBack::Lost => Outcome::Lost,
            ReadBack::Again => Outcome::Again(self.swap(by, op.swap, doubt)),
        })
    }
}
