//! Diffs between two states of a disk: every unreported range must be identical.

use std::rc::Rc;

use lunfs_core::{DiskVersion, FileId};

use super::{Next, Worker};
use crate::model::snapshots::Frozen;

/// Bytes that are compared at a time.
const PIECE: usize = 4096;

/// A reported range, and whether it may hold data.
type Reported = (std::ops::Range<u64>, bool);

impl Worker {
    /// Compares a snapshot with another one or with the current state.
    pub(super) async fn check_diff(
        &self,
        number: u64,
        id: FileId,
        existing: &[(String, Rc<Frozen>)],
    ) -> Next {
        let (since, old) = self.rng.pick(existing);
        let (name, new) = if self.rng.percent(50) {
            let (name, new) = self.rng.pick(existing);
            (Some(name.as_bytes()), new.clone())
        } else {
            let Some(new) = self.frozen(number, id).await else { return Next::Continue };
            (None, new)
        };
        let moment = DiskVersion { disk: id, snapshot: name };
        let _step = self.world.progress.begin(self.owner, "changes");
        let (mut reported, mut next) = (Vec::new(), Some(0));
        while let Some(from) = next {
            match self.volume.disks.changes((id, since.as_bytes()), moment, from).await {
                Ok(page) => {
                    let runs = page.runs.iter();
                    reported.extend(runs.map(|run| (run.at..run.at + run.len, run.has_data)));
                    next = page.next;
                }
                Err(error) => return self.check_error("changes", &error),
            }
        }
        self.world.count(|stats| stats.diffs_checked += 1);
        if let Some(at) = first_hidden(old, &new, &reported) {
            let then = moment.snapshot.map_or("now".into(), String::from_utf8_lossy);
            let text = format!(
                "disk {number}: byte {at} differs from {since} to {then}, but is not reported"
            );
            self.world.findings.add(self.owner, text);
        }
        self.done()
    }
}

/// The first piece that differs but is unreported, or is wrongly reported as zero.
fn first_hidden(old: &Frozen, new: &Frozen, reported: &[Reported]) -> Option<u64> {
    (0..new.size).step_by(PIECE).find(|at| {
        let (before, now) = (old.bytes(*at, PIECE), new.bytes(*at, PIECE));
        match reported.iter().find(|(range, _)| range.contains(at)) {
            // A truncated range is not reported.
            None => !before.starts_with(&now),
            Some((_, has_data)) => !has_data && now.iter().any(|byte| *byte != 0),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::content::BLOCK;

    #[test]
    fn every_difference_must_be_reported() {
        let frozen = |blocks: &[(u64, u8)], size| Frozen {
            size,
            blocks: blocks.iter().map(|(at, byte)| (*at, vec![*byte; BLOCK].into())).collect(),
        };
        let second = PIECE as u64;
        let at = second / BLOCK as u64;
        let old = frozen(&[(0, 1), (at, 2)], 4 * second);
        let new = frozen(&[(0, 1), (at, 3)], 4 * second);
        assert_eq!(first_hidden(&old, &old, &[]), None);
        assert_eq!(first_hidden(&old, &new, &[]), Some(second));
        assert_eq!(first_hidden(&old, &new, &[(second..2 * second, true)]), None);
        assert_eq!(first_hidden(&old, &new, &[(second..2 * second, false)]), Some(second));
        let cut = frozen(&[(0, 1)], 10);
        assert_eq!(first_hidden(&old, &cut, &[]), None);
        assert_eq!(first_hidden(&cut, &old, &[]), Some(0));
    }
}
