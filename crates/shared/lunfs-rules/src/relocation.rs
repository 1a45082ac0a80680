//! The steps that move a disk to another volume (R31), and which daemon serves its open file
//! exports meanwhile (R40). Pure: `lunfs-mover` and `lunfs-model` execute the steps.

/// A step of the command. Each may be repeated.
///
/// ```text
///  Copy --> Suspend --> CopyRest --> Commit --> Name --> Pass --> Open --> Export --> Retire
///   ^          '-----------+------------'
///   '------ Resume <-------' not yet
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MoveStep {
    /// Snapshot the source, and give the target that snapshot, durably.
    Copy,
    /// Park the open file exports, and end the others. Both return by themselves after a time.
    Suspend,
    /// Snapshot the source again, and give the target the changes since `Copy`, durably.
    CopyRest,
    /// Give the source the role `moved`, if it has no writer and equals the last snapshot.
    Commit,
    /// Undo `Suspend`.
    Resume,
    /// Give the target its name.
    Name,
    /// Pass the parked exports to the target's daemon, which takes the locks of their clients.
    Pass,
    /// End the role of the target.
    Open,
    /// Start the other exports there.
    Export,
    /// Delete the source.
    Retire,
}

/// How a step has ended. After a failure, the command ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It has had its effect.
    Done,
    /// The guest would wait for too long, or the source is in use or has changed.
    NotYet,
}

impl MoveStep {
    /// Where a command begins. Only the role of the source tells whether one before has committed.
    pub fn first(has_committed: bool) -> MoveStep {
        if has_committed { MoveStep::Name } else { MoveStep::Copy }
    }

    /// The next step; `None` at the end.
    pub fn after(self, outcome: Outcome) -> Option<MoveStep> {
        use MoveStep::*;
        Some(match (self, outcome) {
            (Copy, Outcome::NotYet) | (Resume, _) => Copy,
            (Suspend | CopyRest | Commit, Outcome::NotYet) => Resume,
            (_, Outcome::NotYet) => panic!("R31: a move that has committed does not go back"),
            (Copy, _) => Suspend,
            (Suspend, _) => CopyRest,
            // After a crash in between, the source goes on.
            (CopyRest, _) => Commit,
            // After a crash from here on, neither disk is writable until `Open`.
            (Commit, _) => Name,
            (Name, _) => Pass,
            // In the opposite order, a second VM could take the disk after a crash in between.
            (Pass, _) => Open,
            (Open, _) => Export,
            // Last, since only the source tells after a crash that the move is unfinished.
            (Export, _) => Retire,
            (Retire, _) => return None,
        })
    }

    /// Whether guests wait during it.
    pub fn is_in_pause(self) -> bool {
        !matches!(self, MoveStep::Copy | MoveStep::Retire)
    }
}

/// How a daemon has the connection of a file export. Its keeper saves this.
///
/// ```text
///  source   Settled --after the commit--> Left --the target has it--> forgotten
///  target                                  '--> Arriving --has the clients' locks--> Settled
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Stage {
    /// Its clients use this disk.
    #[default]
    Settled,
    /// Another daemon may have it too.
    Left,
    /// Its clients have all their writes on this disk, but none of their locks.
    Arriving,
}

impl Stage {
    /// Whether the daemon may read requests.
    pub fn may_serve(self, disk_has_role: bool) -> bool {
        self == Stage::Settled && !disk_has_role
    }

    /// Whether its clients must be refused, since another writer may have come first.
    pub fn is_too_late(self, disk_has_role: bool) -> bool {
        self == Stage::Arriving && !disk_has_role
    }
}

#[cfg(test)]
mod tests {
    use super::MoveStep::*;
    use super::*;

    #[test]
    fn a_committed_move_continues_in_its_pause() {
        assert_eq!([false, true].map(MoveStep::first), [Copy, Name]);
        let rest = std::iter::successors(Some(Name), |step| step.after(Outcome::Done));
        let rest: Vec<_> = rest.map(|step| (step, step.is_in_pause())).collect();
        assert_eq!(
            rest,
            [(Name, true), (Pass, true), (Open, true), (Export, true), (Retire, false)]
        );
    }

    #[test]
    fn only_settled_clients_are_served_and_none_arrive_at_an_open_disk() {
        for (stage, disk_has_role, may_serve, is_too_late) in [
            (Stage::Settled, false, true, false),
            (Stage::Settled, true, false, false),
            (Stage::Left, false, false, false),
            (Stage::Arriving, true, false, false),
            (Stage::Arriving, false, false, true),
        ] {
            assert_eq!(stage.may_serve(disk_has_role), may_serve, "{stage:?}");
            assert_eq!(stage.is_too_late(disk_has_role), is_too_late, "{stage:?}");
        }
    }
}
