//! Provisional findings, each with the state that must be unchanged for it to hold.

use lunfs_format::BlockNo;

use super::report::{Finding, Severity};

/// The state on which an error depends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Basis {
    /// Nothing that concurrent changes can affect.
    Fixed,
    /// The blocks protected by these locks.
    Locks(Vec<BlockNo>),
    /// The whole volume, which must be idle.
    Volume,
}

/// A finding that may turn out to be a concurrent change.
#[derive(Debug)]
pub(super) struct Suspect {
    pub finding: Finding,
    pub basis: Basis,
}

/// All provisional findings so far.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    pub all: Vec<Suspect>,
}

impl Suspects {
    /// Adds an error, which holds if `basis` is unchanged.
    pub fn error(&mut self, at: impl Into<Option<BlockNo>>, basis: Basis, what: impl Into<String>) {
        let finding = Finding { at: at.into(), what: what.into(), severity: Severity::Error };
        self.all.push(Suspect { finding, basis });
    }

    /// Is anything damaged?
    pub fn have_errors(&self) -> bool {
        self.all.iter().any(|suspect| suspect.finding.severity == Severity::Error)
    }

    /// Adds a note.
    pub fn note(&mut self, at: impl Into<Option<BlockNo>>, what: impl Into<String>) {
        let finding = Finding { at: at.into(), what: what.into(), severity: Severity::Note };
        self.all.push(Suspect { finding, basis: Basis::Fixed });
    }
}
