//! The steps that move a plain file to another member of its pool (R48). Pure: `lunfs-disks` and
//! `lunfs-model` execute the steps.

/// A step of the mover.
///
/// ```text
///  Copy --> Withdraw --> Compare --> Commit --> Publish --> Delete
///   '----------'-----+------'----------'           ^
///                    '--failed--> Undo --committed-'
///                                  '--> Discard
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FileStep {
    /// Give the target a copy under another name.
    Copy,
    /// Take the name from the original, so that it gets no new users.
    Withdraw,
    /// Fail unless the original has no writer, and equals the durable copy.
    Compare,
    /// Rename the withdrawn original again. That fails if it has got its name back.
    Commit,
    /// Give the copy the name.
    Publish,
    /// Delete the original, unless it has a writer, or was modified since `Compare`.
    Delete,
    /// Give a withdrawn original its name back. Any process may do this at any time.
    Undo,
    /// Delete the copy.
    Discard,
}

impl FileStep {
    /// Where a mover goes on after `Undo`. Only the original's name tells whether the move has
    /// committed.
    pub fn after_undo(has_committed: bool) -> FileStep {
        if has_committed { FileStep::Publish } else { FileStep::Discard }
    }

    /// The step after a success; `None` at the end. `Undo` has [`FileStep::after_undo`].
    pub fn after_success(self) -> Option<FileStep> {
        use FileStep::*;
        match self {
            Copy => Some(Withdraw),
            // In the opposite order, a write in between would be missing in the copy.
            Withdraw => Some(Compare),
            // After a crash in between, the original gets its name back.
            Compare => Some(Commit),
            // After a crash in between, the next lookup publishes the copy.
            Commit => Some(Publish),
            // In the opposite order, nothing would tell after a crash that the copy is complete.
            Publish => Some(Delete),
            Delete | Discard => None,
            Undo => panic!("R48: only the original tells where a move goes on"),
        }
    }

    /// The step after a failure, which may have had its effect all the same.
    pub fn after_failure(self) -> Option<FileStep> {
        use FileStep::*;
        matches!(self, Copy | Withdraw | Compare | Commit).then_some(Undo)
    }
}

#[cfg(test)]
mod tests {
    use super::FileStep::*;
    use super::*;

    #[test]
    fn a_move_is_undone_only_until_its_commit() {
        let steps: Vec<_> =
            std::iter::successors(Some(Copy), |step| step.after_success()).collect();
        assert_eq!(steps, [Copy, Withdraw, Compare, Commit, Publish, Delete]);
        assert_eq!([Commit, Publish].map(FileStep::after_failure), [Some(Undo), None]);
        assert_eq!([false, true].map(FileStep::after_undo), [Discard, Publish]);
    }
}
