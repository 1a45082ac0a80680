//! Records which pieces a guest reads while it boots, so that they can be fetched first when its
//! disk has a source. The trace is a hint: no content depends on it.
//!
//! ```text
//!  idle --a client--> armed --it reads sector 0 first--> recording --2 min, or it leaves--> idle
//! ```
//!
//! A guest that has migrated begins elsewhere, and a tool that copies the disk does not write.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use lunfs_format::xattr::BOOT_XATTR;
use lunfs_rules::limits::PIECE;

use super::BlockFile;
use crate::env::Instant;
use crate::error::{Kind, Result};
use crate::types::{FileId, XattrMode};
use crate::volume::Volume;

const DURATION: Duration = Duration::from_secs(120);
const PIECES_MAX: usize = 2048;

/// The recorder of one export, which all its threads share.
#[derive(Debug, Default)]
pub struct BootTrace {
    is_active: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// When sector 0 was read.
    began: Option<Instant>,
    pieces: Vec<u32>,
    seen: BTreeSet<u32>,
    has_written: bool,
}

impl BootTrace {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics while it records")
    }

    pub(super) fn arm(&self) {
        self.is_active.store(true, Ordering::Relaxed);
    }

    /// Notes the start of a read or write.
    pub fn note(&self, range: Range<u64>, is_write: bool, now: impl FnOnce() -> Instant) {
        if !self.is_active.load(Ordering::Relaxed) {
            return;
        }
        let (mut state, now) = (self.lock(), now());
        if range.start == 0 && !is_write {
            state.began.get_or_insert(now);
        }
        if state.began.is_none_or(|began| now.since(began) >= DURATION) {
            return self.is_active.store(false, Ordering::Relaxed);
        }
        state.has_written |= is_write;
        let pieces = (range.start / PIECE..range.end.div_ceil(PIECE)).filter(|_| !is_write);
        for piece in pieces.filter_map(|piece| u32::try_from(piece).ok()) {
            if state.pieces.len() < PIECES_MAX && state.seen.insert(piece) {
                state.pieces.push(piece);
            }
        }
    }

    /// Takes the trace of a boot whose time is up. Without `now`, its guest has left.
    fn take(&self, now: Option<Instant>) -> Option<Vec<u32>> {
        let mut state = self.lock();
        let began = state.began?;
        if now.is_some_and(|now| now.since(began) < DURATION) {
            return None;
        }
        self.is_active.store(false, Ordering::Relaxed);
        let State { pieces, has_written, .. } = std::mem::take(&mut *state);
        has_written.then_some(pieces)
    }
}

impl BlockFile {
    /// Stores a trace whose time is up, in the background.
    pub(super) fn save_trace_if_due(&self) {
        if let Some(pieces) = self.boot_trace.take(Some(self.volume.device.now())) {
            let (volume, disk) = (&self.volume, self.id);
            volume.lifecycle.spawn(&Rc::downgrade(volume), move |volume| async move {
                // It is a hint.
                drop(save(&volume, disk, pieces).await);
            });
        }
    }

    /// Stores the trace of a guest that leaves.
    pub(super) async fn save_trace(&self) {
        if let Some(pieces) = self.boot_trace.take(None) {
            drop(save(&self.volume, self.id, pieces).await);
        }
    }
}

/// The pieces of earlier boots follow, in case this one was cut short.
async fn save(volume: &Volume, disk: FileId, mut pieces: Vec<u32>) -> Result<()> {
    let old = match volume.files.get_xattr(disk, BOOT_XATTR).await {
        Err(e) if e.kind == Kind::NoAttribute => Vec::new(),
        old => old?,
    };
    let mut seen = BTreeSet::from_iter(pieces.iter().copied());
    let earlier = old.as_chunks().0.iter().map(|piece| u32::from_le_bytes(*piece));
    pieces.extend(earlier.filter(|piece| seen.insert(*piece)));
    let value: Vec<u8> = pieces.into_iter().take(PIECES_MAX).flat_map(u32::to_le_bytes).collect();
    volume.files.set_xattr(disk, BOOT_XATTR, &value, XattrMode::Any).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each request has its piece, whether it writes, and its second.
    fn recorded(requests: &[(u64, bool, u64)], until: Option<u64>) -> Option<Vec<u32>> {
        let (trace, at) = (BootTrace::default(), |second| Instant(0) + Duration::from_secs(second));
        trace.arm();
        for (piece, is_write, second) in requests {
            trace.note(piece * PIECE..(piece + 1) * PIECE, *is_write, || at(*second));
        }
        trace.take(until.map(at))
    }

    #[test]
    fn only_a_client_that_begins_at_sector_0_and_writes_has_booted() {
        let boot = [(0, false, 5), (7, false, 6), (9, true, 7), (3, false, 124), (7, false, 124)];
        assert_eq!(
            recorded(&[&boot[..], &[(4, false, 125)]].concat(), Some(125)),
            Some(vec![0, 7, 3])
        );
        assert_eq!(recorded(&boot, None), Some(vec![0, 7, 3]));
        assert_eq!(recorded(&boot, Some(124)), None);
        assert_eq!(recorded(&boot[..2], None), None);
        for first in [(1, false, 0), (0, true, 0)] {
            assert_eq!(recorded(&[&[first][..], &boot].concat(), None), None);
        }
    }
}
