//! Preempts one path of this machine from another, also while it writes. `format` and `tune` share
//! this with the probe.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use lunfs_core::env::{IoError, ReservationType, Reservations as _};
use lunfs_format::ReservationKey;
use lunfs_sys::boottime;

use super::scratch::send;
use super::trial::Result;
use super::{Findings, usage};
use crate::array::path::Path;
use crate::array::{Array, Firmware, Outcome};

/// How long all paths get to learn of a preemption, and how often they are asked.
const CONFIRM_TIME: Duration = Duration::from_secs(5);
const CONFIRM_PAUSE: Duration = Duration::from_millis(100);
/// Preemptions under load, the victim's concurrent writes, and their head start.
pub const ABORT_ROUNDS: u32 = 5;
const WRITERS: usize = 8;
const HEAD_START: Duration = Duration::from_millis(30);

const ONE_REGISTRATION: &str = "all paths of a machine share one registration";
pub const LATE_WRITE: &str = "a write of the victim landed after PREEMPT AND ABORT had completed";

/// The result of the test of an array's abort.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbortTest {
    /// No write has landed after a preemption.
    Passed,
    /// This has happened.
    Failed(&'static str),
    /// It did not run, for this reason.
    Skipped(&'static str),
}

impl Array {
    /// Tests the abort. `is_requested`: an administrator has asked for that, and accepts a stall.
    /// This machine must hold the reservation of the offline tools.
    pub async fn test_abort(&self, is_requested: bool) -> Result<AbortTest> {
        if let Some(why) = self.why_no_abort() {
            return Ok(AbortTest::Skipped(why));
        }
        if self.firmware() == Firmware::Nvme {
            return Ok(AbortTest::Skipped(ONE_REGISTRATION));
        }
        let paths = self.paths_with_data().await?;
        let ([holder, .., victim], Some(own)) = (&paths[..], paths[0].key()) else {
            return Ok(AbortTest::Skipped("the test needs two paths that carry data"));
        };
        let announced = self.read_announcements(&paths, &mut Findings::default()).await;
        if !is_requested && !announced.answers_aborts {
            return Ok(AbortTest::Skipped(
                "the array does not answer aborted commands, so the test can stall all its LUNs on \
                 this machine for minutes",
            ));
        }
        if !is_requested && self.firmware() == Firmware::Unknown {
            return Ok(AbortTest::Skipped(
                "the array is unknown, and a test can miss a late write",
            ));
        }
        let (keys, kind) = ([own, usage::keys()[1]], ReservationType::RegistrantsOnly);
        let preemptor = Preemptor { array: self, paths: &paths, keys, kind };
        let (contents, mut is_late) = (self.read_scratch(holder).await?, Ok(false));
        // A crash in here leaves the reservation with a path of this machine, as that of any tool.
        self.register(victim.id, keys[1]).await?;
        let shares_key = self.registered_key(holder.id).await? != Some(own);
        for _ in 0..if shares_key { 0 } else { ABORT_ROUNDS } {
            if is_late == Ok(false) {
                is_late = preemptor.has_late_write(victim).await;
            }
        }
        self.register(victim.id, own).await?;
        self.find_keys().await?;
        self.restore_scratch(holder, contents).await?;
        Ok(match is_late? {
            _ if shares_key => AbortTest::Skipped(ONE_REGISTRATION),
            true => AbortTest::Failed(LATE_WRITE),
            false => AbortTest::Passed,
        })
    }
}

pub struct Preemptor<'a> {
    pub array: &'a Array,
    /// The paths that carry data. The first is never the victim.
    pub paths: &'a [Arc<Path>],
    /// Ours, and that of the victim.
    pub keys: [ReservationKey; 2],
    pub kind: ReservationType,
}

impl Preemptor<'_> {
    /// Preempts the victim, and returns how much longer a path listed its key. `None`: it stays.
    pub async fn preempt(&self, victim: &Path) -> Result<Option<Duration>> {
        let [own, key] = self.keys;
        self.array.preempt(own, Some(key), self.kind).await?;
        victim.set_key(None);
        let (start, mut delay) = (boottime(), Duration::ZERO);
        while delay < CONFIRM_TIME {
            let mut is_listed = false;
            for path in self.paths {
                is_listed |= self.array.status_on(path.id).await?.keys.contains(&key);
            }
            if !is_listed {
                return Ok(Some(delay));
            }
            tokio::time::sleep(CONFIRM_PAUSE).await;
            delay = boottime().since(start);
        }
        Ok(None)
    }

    /// Whether the scratch block changes after the victim's preemption is confirmed.
    pub async fn has_late_write(&self, victim: &Arc<Path>) -> Result<bool> {
        let (array, is_over, writing) = (self.array, Cell::new(false), Cell::new(WRITERS));
        array.register(victim.id, self.keys[1]).await?;
        let writer = async |_| {
            while !is_over.get() {
                let write = array.scratch_write(array.stamp(), false);
                if !matches!(send(victim, write).await, Outcome::Good(_)) {
                    writing.set(writing.get() - 1);
                    break;
                }
            }
        };
        let fence = async {
            tokio::time::sleep(HEAD_START).await;
            let has_writers = writing.get() > 0;
            let void = |why| Err(IoError::Failed(format!("the abort cannot be tested: {why}")));
            let seen = match self.preempt(victim).await {
                Ok(None) => void("a path still lists the key that was preempted"),
                Ok(_) if !has_writers => void("the writes over the second path fail"),
                Ok(_) => array.read_scratch(&self.paths[0]).await,
                Err(e) => Err(e),
            };
            is_over.set(true);
            seen
        };
        let (_, seen) = join(join_all((0..WRITERS).map(writer)), fence).await;
        Ok(seen? != array.read_scratch(&self.paths[0]).await?)
    }
}
