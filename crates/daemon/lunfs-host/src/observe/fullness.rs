//! Low-space levels with hysteresis, and the warnings about them.
//!
//! ```text
//!           < 10 % available          < 3 %
//!   Enough ----------------> Low ----------------> Critical
//!          <----------------     <----------------
//!               >= 12 %                >= 5 %
//! ```

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use lunfs_api::event::{Event, SpaceChange};
use lunfs_api::reply::Fullness;
use lunfs_core::{Space, Volume};
use lunfs_format::BLOCK;
use tokio::time::sleep;

use super::hooks;

/// Available percentage below which space is low.
const LOW: u64 = 10;
/// Available percentage below which guests are about to stall.
const CRITICAL: u64 = 3;
/// Extra percentage needed to leave a level, so that activity near a threshold warns only once.
const HYSTERESIS: u64 = 2;

/// A poll reads the board, and the groups that other hosts have changed since the last.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a failed poll.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The free-space level of a volume, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// No action is needed.
    Enough,
    /// Space should be freed soon.
    Low,
    /// Space must be freed now.
    Critical,
}

impl Level {
    /// The new level, given that the previous one was `self`.
    pub fn next(self, space: &Space) -> Level {
        // The level worsens at once, but improves only with hysteresis.
        level(space, 0).max(self.min(level(space, HYSTERESIS)))
    }
}

impl From<Level> for Fullness {
    fn from(level: Level) -> Fullness {
        match level {
            Level::Enough => Fullness::Enough,
            Level::Low => Fullness::Low,
            Level::Critical => Fullness::Critical,
        }
    }
}

fn level(space: &Space, margin: u64) -> Level {
    match () {
        () if is_below(space, CRITICAL + margin) => Level::Critical,
        () if is_below(space, LOW + margin) => Level::Low,
        () => Level::Enough,
    }
}

fn is_below(space: &Space, percent: u64) -> bool {
    u128::from(space.available) * 100 < u128::from(space.total) * u128::from(percent)
}

/// The result of the last poll, with the blocks that this host has yet to free.
pub type Polled = Cell<Option<(Space, Level, Option<u64>)>>;

/// Reports every change of the level until the mount ends.
pub async fn watch(volume: Rc<Volume>, polled: Rc<Polled>) {
    let mut now = Level::Enough;
    while volume.stopped().is_none() {
        // This blocks while the lease is expired. Errors are reported by the operations they
        // affect.
        let Ok(space) = volume.store.space().await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let next = now.next(&space);
        if next > now {
            report_shortage(next.into(), &space);
        } else if next < now {
            report_relief(next.into(), &space);
        }
        now = next;
        polled.set(Some((space, now, volume.files.blocks_to_free().await.ok())));
        if volume.store.groups_unread().await == 0 {
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn report_shortage(fullness: Fullness, space: &Space) {
    let bytes = |blocks: u64| blocks.saturating_mul(BLOCK as u64);
    let (total, available) = (bytes(space.total), bytes(space.available));
    let message = format!(
        "{} % of the volume are available, {} MiB: delete unneeded disks or snapshots, or \
         move some to another volume; `lunfs disk list` shows the size of each and the space it \
         uses. On a full volume, VMs on vhost-user-blk wait and resume by themselves; QEMU pauses \
         others until `cont`",
        percent_available(space),
        available >> 20,
    );
    tracing::warn!(event = "space", fullness = fullness.as_str(), total, available, "{message}");
    let (total, available) = (Some(total), Some(available));
    hooks::offer(Event::Space(SpaceChange { fullness, total, available, percent: None }), &message);
}

fn report_relief(fullness: Fullness, space: &Space) {
    let (percent, message) = (percent_available(space), "space was freed");
    tracing::info!(event = "space", fullness = fullness.as_str(), percent, "{message}");
    let change = SpaceChange { fullness, percent: Some(percent), ..SpaceChange::default() };
    hooks::offer(Event::Space(change), message);
}

/// Percent of all space that is available, rounded down.
fn percent_available(space: &Space) -> u64 {
    let percent = (u128::from(space.available) * 100).checked_div(u128::from(space.total));
    percent.and_then(|percent| u64::try_from(percent).ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(available: u64) -> Space {
        Space { total: 1000, free: 1000, available, available_to_root: 1000 }
    }

    #[test]
    fn each_threshold_is_reported_once_per_direction() {
        let mut now = Level::Enough;
        let mut reported = Vec::new();
        for available in [500, 100, 99, 101, 99, 119, 120, 99, 30, 29, 49, 29, 50, 10, 119, 10, 900]
        {
            let next = now.next(&with(available));
            if next != now {
                reported.push((available, next));
            }
            now = next;
        }
        use Level::{Critical, Enough, Low};
        assert_eq!(
            reported,
            [
                (99, Low),
                (120, Enough),
                (99, Low),
                (29, Critical),
                (50, Low),
                (10, Critical),
                (119, Low),
                (10, Critical),
                (900, Enough)
            ]
        );
    }

    #[test]
    fn a_volume_that_fills_at_once_is_critical_at_once() {
        assert_eq!(Level::Enough.next(&with(0)), Level::Critical);
        let available = u64::MAX;
        let largest =
            Space { total: available, free: available, available, available_to_root: available };
        assert_eq!(Level::Critical.next(&largest), Level::Enough);
        assert_eq!(percent_available(&largest), 100);
        assert_eq!(percent_available(&Space::default()), 0);
    }
}
