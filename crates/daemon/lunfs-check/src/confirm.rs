//! Confirms errors found on a mounted volume.
//!
//! A host changes protected blocks only while holding their lock, and lock images never repeat. So
//! if a lock was free or stale at the first read and is unchanged now, its blocks did not change.
//! An error that depends only on such locks is confirmed. Any other may be a concurrent or not yet
//! checkpointed change, and becomes a note.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use lunfs_core::Result;
use lunfs_format::{BlockNo, Lock};

use super::media::{Media, PARALLEL};
use super::report::{Finding, Severity};
use super::slots::Slots;
use super::suspects::{Basis, Suspect, Suspects};

/// Rereads the relevant locks and downgrades unconfirmed errors. `slots` were read before `locks`.
pub(super) async fn confirm(
    media: &Media<'_>,
    slots: &Slots,
    locks: &BTreeMap<BlockNo, Option<Lock>>,
    suspects: Suspects,
) -> Result<Vec<Finding>> {
    let is_error = |suspect: &&Suspect| suspect.finding.severity == Severity::Error;
    let relevant: BTreeSet<BlockNo> =
        suspects.all.iter().filter(is_error).flat_map(Suspect::locks).copied().collect();
    let relevant: Vec<BlockNo> = relevant.into_iter().collect();
    let mut quiet = BTreeSet::new();
    for chunk in relevant.chunks(PARALLEL) {
        let reads = join_all(chunk.iter().map(|at| media.lock(*at))).await;
        for (at, now) in chunk.iter().zip(reads) {
            let now = now?.ok();
            if locks.get(at).is_some_and(|before| is_quiet(slots, *before, now)) {
                quiet.insert(*at);
            }
        }
    }
    Ok(suspects.all.into_iter().map(|suspect| suspect.into_finding(&quiet)).collect())
}

/// Whether the protected blocks cannot have changed between the two reads of a lock.
fn is_quiet(slots: &Slots, before: Option<Lock>, now: Option<Lock>) -> bool {
    let holder = before.and_then(|lock| lock.holder);
    before == now && holder.is_none_or(|holder| !slots.may_live(holder))
}

impl Suspect {
    fn locks(&self) -> &[BlockNo] {
        match &self.basis {
            Basis::Locks(locks) => locks,
            Basis::Fixed | Basis::Volume => &[],
        }
    }

    fn into_finding(mut self, quiet: &BTreeSet<BlockNo>) -> Finding {
        let holds = match &self.basis {
            Basis::Fixed => true,
            Basis::Locks(locks) => locks.iter().all(|lock| quiet.contains(lock)),
            Basis::Volume => false,
        };
        if !holds && self.finding.severity == Severity::Error {
            self.finding.severity = Severity::Note;
            self.finding.what.push_str(" (possibly a concurrent change: not proven)");
        }
        self.finding
    }
}
