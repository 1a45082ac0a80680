//! Notices that a restart of the array has lost writes in its volatile cache (R11).
//!
//! The next flush succeeds all the same, and the kernel hides the unit attention. So after any sign
//! of a break, a flush counts only once the array's keys show that it has not restarted. A mere
//! loss of all connections loses nothing, and is waited out.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_core::env::{Fabric, Instant, IoError, Lun, Reservations as _};
use lunfs_format::ReservationKey;
use lunfs_sys::boottime;
use tokio::sync::Mutex;

use super::Array;
use super::path::Path;

/// Flushes after which the array still does not list its keys.
const ATTEMPTS: u32 = 120;
const PAUSE: Duration = Duration::from_secs(1);

/// What is known of the array's cache.
#[derive(Default)]
pub(super) struct Cache {
    /// Held during a check, so that answers are judged in their order.
    checking: Mutex<()>,
    last: Cell<Option<Check>>,
    /// The source's count of cached writes before the last flush that has counted.
    flushed: Cell<u64>,
    /// The key that this process has registered.
    pub key: Cell<Option<ReservationKey>>,
}

/// When the array is asked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Asked {
    Always,
    /// Only if the paths have shown a sign of a break since its last answer.
    AfterBreak,
}

/// What the array has answered, and the state of the paths before it was asked.
#[derive(Clone, Copy)]
struct Check {
    at: Instant,
    fabric: Fabric,
    generation: u32,
    has_our_key: bool,
}

impl Check {
    /// Whether the array may have restarted since `before`. Other hosts can raise its generation
    /// again before we look, but only an array that forgets keys gives them much cause.
    fn shows_restart(self, before: Check, has_lost_all_paths: bool) -> bool {
        let has_fallen = self.generation.wrapping_sub(before.generation).cast_signed() < 0;
        // After a restart that has kept the keys, the next one leaves no trace in either.
        let cannot_fall = before.generation == 0;
        has_fallen
            || (has_lost_all_paths && before.has_our_key && (!self.has_our_key || cannot_fall))
    }
}

impl Array {
    /// Flushes through `data`, and fails if earlier writes may have been lost.
    pub(super) async fn flush_cache(&self, data: &impl Lun) -> Result<(), IoError> {
        let (written, mut why) = (self.source.cached_writes(), String::new());
        for _ in 0..ATTEMPTS {
            // Again after a failed check: unlike that, it waits for a path.
            data.flush().await?;
            if self.cache.flushed.get() < written
                && let Err(e) = self.check_cache(Asked::AfterBreak).await
            {
                why = e.to_string();
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            self.cache.flushed.set(self.cache.flushed.get().max(written));
            return self.source.ensure_no_flush_error();
        }
        let why = format!("cannot learn whether the array has restarted and lost writes: {why}");
        self.source.latch_flush(Err(IoError::Unflushed(why)))
    }

    /// Fails all later flushes and heartbeats if the array has restarted over unflushed writes. An
    /// error means that it does not answer.
    pub(super) async fn check_cache(&self, asked: Asked) -> Result<(), IoError> {
        let _checking = self.cache.checking.lock().await;
        let (at, fabric, properties) = (boottime(), self.fabric(), Arc::clone(&self.properties));
        if asked == Asked::AfterBreak && self.cache.last.get().is_some_and(|it| it.fabric == fabric)
        {
            return Ok(());
        }
        let ours = self.cache.key.get();
        let ask = move |path: &Path| {
            let (generation, keys) = properties.protocol.generation(path)?;
            let has_our_key = ours.is_some_and(|key| keys.contains(&key));
            Ok(Check { at, fabric, generation, has_our_key })
        };
        let mut found = self.query(ask.clone()).await?;
        let shows_restart = |found: &Check| {
            let before = self.cache.last.get();
            before.is_some_and(|it| found.shows_restart(it, self.has_lost_all_paths(it.at)))
        };
        if shows_restart(&found) {
            // One controller may only lag behind another.
            let all = self.paths().into_iter().map(|path| self.query_on(path, ask.clone()));
            let all = join_all(all).await;
            found = all.into_iter().flatten().find(|it| !shows_restart(it)).unwrap_or(found);
        }
        if shows_restart(&found) && self.cache.flushed.get() < self.source.cached_writes() {
            let why = "the array seems to have restarted, which empties its volatile write cache";
            drop(self.source.latch_flush(Err(IoError::Unflushed(why.into()))));
        }
        self.cache.last.set(Some(found));
        Ok(())
    }

    fn has_lost_all_paths(&self, since: Instant) -> bool {
        self.paths.refresh().iter().all(|path| path.health().has_lost_all_ports(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_shows_in_the_generation_or_in_a_key_that_went_with_all_paths() {
        let check = |generation, has_our_key| Check {
            at: Instant(0),
            fabric: Fabric::default(),
            generation,
            has_our_key,
        };
        for (before, after, expected) in [
            (check(9, true), check(9, true), [false, false]),
            (check(9, true), check(8, true), [true, true]),
            (check(9, true), check(10, false), [false, true]),
            (check(9, false), check(10, false), [false, false]),
            (check(0, true), check(0, true), [false, true]),
            (check(u32::MAX, true), check(1, true), [false, false]),
        ] {
            assert_eq!([false, true].map(|is_lost| after.shows_restart(before, is_lost)), expected);
        }
    }
}
