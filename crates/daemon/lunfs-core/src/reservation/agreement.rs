//! Checks that the paths of this machine lead to one reservation (R42).
//!
//! Gateways and metro clusters may show one LUN, but keep separate keys. A preemption at one of
//! them then fences nothing at the other.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::ReservationKey;

use super::{PathKeys, RETRY_PAUSE, Registration};
use crate::env::{Clock, IoError, PathId, ReservationStatus, Reservations};
use crate::error::{Error, Kind, Result};

/// How long one controller may lag behind another.
const LAG_MAX: Duration = Duration::from_secs(5);
/// Readings in which a difference must show. Other hosts may change keys during one or two.
const READINGS_MIN: u32 = 4;

/// The way out for all findings of separate reservations.
pub const USE_ONE_GATEWAY: &str = "Connect all machines to the same gateway or site only, or make \
     the array share its reservations";
const SEPARATE_PATHS: &str = "the paths of this machine lead to separate reservations, so a fence \
     would miss some of them";

/// What one path shows, and another does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Difference {
    Key(ReservationKey),
    Reservation,
}

fn differences(answers: &[&ReservationStatus]) -> BTreeSet<Difference> {
    let keys: BTreeSet<_> = answers.iter().flat_map(|status| &status.keys).copied().collect();
    let is_missing = |key: &_| answers.iter().any(|status| !status.keys.contains(key));
    let is_split = answers.windows(2).any(|pair| pair[0].reservation != pair[1].reservation);
    let keys = keys.into_iter().filter(is_missing).map(Difference::Key);
    keys.chain(is_split.then_some(Difference::Reservation)).collect()
}

/// The result of a comparison of paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Agreement {
    /// All show the same.
    Complete,
    /// So do those that have answered. One has failed with this error.
    Partial(IoError),
    /// They differ for longer than a controller lags.
    Separate,
}

impl Agreement {
    /// Compares the keys and the reservation on all paths. Changes nothing.
    pub async fn of(array: &dyn Reservations, clock: &dyn Clock) -> Agreement {
        Agreement::among(array, clock, &array.paths(), None).await
    }

    /// Why the LUN cannot fence, if its paths differ.
    pub fn objection(&self) -> Option<&'static str> {
        (*self == Agreement::Separate).then_some(SEPARATE_PATHS)
    }

    /// Refuses paths that differ, and names the way out.
    pub fn ensure_not_separate(&self) -> Result<()> {
        let Some(why) = self.objection() else { return Ok(()) };
        Err(Error::new(Kind::Unsupported, format!("{why}; no data was changed. {USE_ONE_GATEWAY}")))
    }

    /// `only`: the one key to compare, besides the reservation.
    async fn among(
        array: &dyn Reservations,
        clock: &dyn Clock,
        paths: &[PathId],
        only: Option<ReservationKey>,
    ) -> Agreement {
        if paths.len() < 2 {
            return Agreement::Complete;
        }
        let mut lasting = only.map(|key| [Difference::Key(key), Difference::Reservation].into());
        let (end, mut readings) = (clock.now() + LAG_MAX, 0);
        while readings < READINGS_MIN || clock.now() < end {
            let answers = join_all(paths.iter().map(|path| array.status_on(*path))).await;
            let found = differences(&answers.iter().flatten().collect::<Vec<_>>());
            let lasting: &mut BTreeSet<_> = lasting.get_or_insert_with(|| found.clone());
            if lasting.is_disjoint(&found) {
                let mut errors = answers.into_iter().filter_map(std::result::Result::err);
                match errors.next() {
                    None => return Agreement::Complete,
                    Some(error) if readings == 0 || clock.now() >= end + LAG_MAX => {
                        return Agreement::Partial(error);
                    }
                    // It may be the path that has differed.
                    Some(_) => {}
                }
            } else {
                lasting.retain(|difference| found.contains(difference));
                readings += 1;
            }
            clock.sleep(RETRY_PAUSE).await;
        }
        Agreement::Separate
    }
}

impl Registration {
    /// Compares all paths.
    pub async fn agreement(&self) -> Agreement {
        Agreement::of(&*self.array, &*self.clock).await
    }

    /// Fails unless all these paths list our key, which only some of them have. Once all had it,
    /// separate gateways would look alike.
    pub(super) async fn ensure_shared(&self, paths: &PathKeys) -> Result<()> {
        let paths: Vec<PathId> = paths.iter().map(|(path, _)| *path).collect();
        match Agreement::among(&*self.array, &*self.clock, &paths, Some(self.key())).await {
            Agreement::Partial(error) => Err(Error::new(Kind::Io, error.to_string())),
            compared => compared.ensure_not_separate(),
        }
    }
}
