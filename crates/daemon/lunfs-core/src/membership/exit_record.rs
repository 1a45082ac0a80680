//! Decides how the parent of a dead process writes the exit record. No I/O.
//!
//! ```text
//!  drained -> read the slot ---- ours, joining or live --> compare-and-write --> written
//!                ^   |  +--- our exit record --------------------------|------> written
//!                |   +--- anything else -------------------------------|------> skipped
//!                +------------- miscompare, error, timeout ------------+
//! ```
//!
//! This is safe without a lease because the exit record replaces exactly the image just read. A
//! heartbeat still in flight then miscompares, and after a claim the exit record does.

use lunfs_format::{Heartbeat, HeartbeatState, Incarnation};

/// Why no exit record is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SkipReason {
    /// The slot has a new incarnation.
    #[error("the slot has a new incarnation")]
    NewIncarnation,
    /// Another process occupies the slot.
    #[error("another process has the slot")]
    OtherProcess,
    /// The slot was freed or claimed, or already has an exit record.
    #[error("the slot is {0:?}")]
    Over(HeartbeatState),
}

/// The next step after reading the slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExitStep {
    /// Compare-and-write this image over the one read. Unless that succeeds, read again.
    Write(Box<Heartbeat>),
    /// Done: an attempt that failed or timed out has landed.
    Written,
    /// Done: no exit record is to be written.
    Skip(SkipReason),
}

/// Tracks the exit record of a dead process whose I/O has drained.
#[derive(Clone, Debug)]
pub struct ExitRecord {
    run: [u8; 16],
    incarnation: Incarnation,
    tried: Vec<Heartbeat>,
}

impl ExitRecord {
    /// For the process `run`, which occupied its slot in `incarnation`.
    pub fn new(run: [u8; 16], incarnation: Incarnation) -> ExitRecord {
        ExitRecord { run, incarnation, tried: Vec::new() }
    }

    /// Decides the next step from the slot's current image. `nonce` must be fresh.
    pub fn next_step(&mut self, found: &Heartbeat, nonce: u64) -> ExitStep {
        if self.tried.contains(found) {
            return ExitStep::Written;
        }
        match exit_record(found, self.run, self.incarnation, nonce) {
            Ok(image) => {
                self.tried.push(image.clone());
                ExitStep::Write(Box::new(image))
            }
            Err(why) => ExitStep::Skip(why),
        }
    }
}

/// The exit record of the process `run`. It replaces the silence timeout, never the fence, and
/// reports the death of the process, not of the machine.
pub fn exit_record(
    found: &Heartbeat,
    run: [u8; 16],
    incarnation: Incarnation,
    nonce: u64,
) -> Result<Heartbeat, SkipReason> {
    if found.incarnation != incarnation {
        return Err(SkipReason::NewIncarnation);
    }
    if !matches!(found.state, HeartbeatState::Joining | HeartbeatState::Live) {
        return Err(SkipReason::Over(found.state));
    }
    if found.run != run {
        return Err(SkipReason::OtherProcess);
    }
    let mut image = found.clone();
    image.state = HeartbeatState::Dead;
    image.program_only = true;
    image.io_clean = true;
    image.counter += 1;
    image.nonce = found.tag().nonce(nonce);
    Ok(image)
}

#[cfg(test)]
mod tests {
    use lunfs_format::{Holder, SlotNo};

    use super::*;

    const RUN: [u8; 16] = [9; 16];
    const INCARNATION: Incarnation = Incarnation(4);

    fn live() -> Heartbeat {
        Heartbeat {
            state: HeartbeatState::Live,
            run: RUN,
            counter: 100,
            progress: 50,
            has_parent: true,
            ..Heartbeat::free(SlotNo(3), INCARNATION, 1)
        }
    }

    #[test]
    fn the_exit_record_preserves_unrelated_fields() {
        let image = exit_record(&live(), RUN, INCARNATION, 77).expect("the slot is ours");
        let expected = Heartbeat {
            state: HeartbeatState::Dead,
            counter: 101,
            nonce: 77,
            program_only: true,
            io_clean: true,
            ..live()
        };
        assert_eq!(image, expected);
        let joining = Heartbeat { state: HeartbeatState::Joining, ..live() };
        assert!(exit_record(&joining, RUN, INCARNATION, 77).is_ok());
    }

    #[test]
    fn the_exit_record_applies_only_to_its_own_process() {
        let me = Holder { slot: SlotNo(1), incarnation: Incarnation(1) };
        let claimed = Heartbeat { state: HeartbeatState::Claimed, claimer: Some(me), ..live() };
        let rows = [
            (Heartbeat { run: [8; 16], ..live() }, SkipReason::OtherProcess),
            (Heartbeat { incarnation: Incarnation(5), ..live() }, SkipReason::NewIncarnation),
            (
                Heartbeat { state: HeartbeatState::Free, ..live() },
                SkipReason::Over(HeartbeatState::Free),
            ),
            (
                Heartbeat { state: HeartbeatState::Dead, ..live() },
                SkipReason::Over(HeartbeatState::Dead),
            ),
            (claimed, SkipReason::Over(HeartbeatState::Claimed)),
        ];
        for (found, why) in rows {
            assert_eq!(exit_record(&found, RUN, INCARNATION, 1), Err(why));
        }
    }

    #[test]
    fn an_unacknowledged_exit_record_is_recognised() {
        let mut parent = ExitRecord::new(RUN, INCARNATION);
        let ExitStep::Write(first) = parent.next_step(&live(), 1) else {
            panic!("the slot is ours")
        };
        // A heartbeat in flight landed first: the exit record replaces it.
        let later = Heartbeat { counter: 101, nonce: 5, ..live() };
        let ExitStep::Write(second) = parent.next_step(&later, 2) else {
            panic!("the slot is ours")
        };
        assert_eq!(parent.next_step(&second, 3), ExitStep::Written);
        assert_eq!(parent.next_step(&first, 3), ExitStep::Written);
        // An exit record with another nonce is not ours.
        let other = Heartbeat { nonce: 9, ..*first };
        assert_eq!(
            parent.next_step(&other, 3),
            ExitStep::Skip(SkipReason::Over(HeartbeatState::Dead))
        );
    }
}
