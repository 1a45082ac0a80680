//! Decides which disk may send to a replica (R54).
//!
//! A disk and its replicas form a *pair*. The disk that takes a guest's writes *leads* it, and each
//! replica *follows* the leader whose stream it has admitted last. A promoted replica leads the
//! next *epoch*. It stores that before its first stream, so a promotion that is undone before then
//! leaves no trace.
//!
//! Volumes and disks are given by hashes of their identities.

use serde::{Deserialize, Serialize};

/// The time during which one disk leads a pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Term {
    /// The disk that has led the first epoch.
    pub pair: u64,
    /// The number of promotions since then.
    pub epoch: u64,
    /// The disk that has begun this epoch.
    pub leader: u64,
}

/// How a leader has begun its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// It had no pairing. An older version may have sent, moved or promoted it.
    Unpaired,
    /// It was restored from a backup, in the place of its original.
    Restored,
    /// It was paired on another volume, of which its own is a copy.
    Copied,
    /// It was a replica.
    #[serde(other)]
    Promoted,
}

/// What each disk of a pair stores, and what its streams claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Pairing {
    /// The term that it leads or follows.
    pub term: Term,
    /// How that term has begun.
    pub origin: Origin,
    /// Its own volume. A move changes this, and a copy of the volume does not.
    pub home: u64,
    /// The volume of the leader, unless this disk still leads the term.
    pub follows: Option<u64>,
}

/// A disk.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    /// Its volume.
    pub volume: u64,
    /// Itself. No disk of any volume has the same.
    pub disk: u64,
}

/// Why a replica refuses a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The replica knows of a later promotion.
    Outdated,
    /// The replica follows another disk that was promoted from the same epoch.
    Rival,
    /// The sender is on a copy of a volume.
    Copied,
    /// The sender leads another pair.
    Foreign,
}

impl Pairing {
    /// That of a disk which begins a pair.
    pub fn first(place: Place, origin: Origin) -> Pairing {
        let term = Term { pair: place.disk, epoch: 0, leader: place.disk };
        Pairing { term, origin, home: place.volume, follows: None }
    }

    /// What an ordinary disk claims. It must store that before any replica learns of it.
    pub fn to_lead(stored: Option<Pairing>, place: Place) -> Pairing {
        match stored {
            None => Pairing::first(place, Origin::Unpaired),
            Some(old) if old.home != place.volume => Pairing::first(place, Origin::Copied),
            Some(old) if old.follows.is_none() => old,
            Some(old) => {
                let epoch = old.term.epoch.saturating_add(1);
                let term = Term { epoch, leader: place.disk, ..old.term };
                Pairing { term, origin: Origin::Promoted, home: place.volume, follows: None }
            }
        }
    }

    /// What a replica on this volume stores before it applies a stream with this claim.
    pub fn to_follow(claim: Pairing, volume: u64) -> Pairing {
        Pairing { home: volume, follows: claim.follows.or(Some(claim.home)), ..claim }
    }

    /// What a replica stores before its promotion. A leader that was demoted begins a new epoch
    /// too, since another site may have been promoted meanwhile.
    pub fn to_promote(self) -> Pairing {
        Pairing { follows: self.follows.or(Some(self.home)), ..self }
    }

    /// What the target of a move stores. A disk on a copy of its volume stays a copy.
    pub fn moved(self, from: u64, to: u64) -> Pairing {
        Pairing { home: if self.home == from { to } else { from }, ..self }
    }

    /// Whether a promotion has replaced the leader with this pairing by the one with that claim.
    pub fn is_outdated_by(self, claim: Pairing) -> bool {
        self.term.pair == claim.term.pair && self.term.epoch < claim.term.epoch
    }

    /// Whether a replica with this pairing admits a stream of its lineage. `is_continued`: the
    /// stream builds on the snapshot that the replica has received last.
    pub fn admit(self, claim: Pairing, is_continued: bool) -> Result<(), Refusal> {
        if self.term == claim.term || self.is_outdated_by(claim) {
            return Ok(());
        }
        if claim.is_outdated_by(self) {
            return Err(Refusal::Outdated);
        }
        // After a promotion, a restore on another volume may be one at the outdated site.
        let is_in_place = self.term.epoch == 0 || self.follows.unwrap_or(self.home) == claim.home;
        match claim.origin {
            _ if self.term.pair == claim.term.pair => Err(Refusal::Rival),
            Origin::Unpaired if is_continued => Ok(()),
            Origin::Restored if is_in_place => Ok(()),
            Origin::Copied => Err(Refusal::Copied),
            _ => Err(Refusal::Foreign),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(volume: u64) -> Place {
        Place { volume, disk: volume * 10 }
    }

    fn promoted(from: Pairing, volume: u64) -> Pairing {
        Pairing::to_lead(Some(Pairing::to_follow(from, volume)), on(volume))
    }

    #[test]
    fn a_replica_admits_its_leader_and_a_disk_that_has_replaced_that() {
        let first = Pairing::to_lead(None, on(1));
        let second = promoted(first, 2);
        let copy = Pairing::to_lead(Some(first), on(5));
        let moved = Pairing::to_lead(Some(first.moved(1, 6)), on(6));
        let moved_copy = Pairing::to_lead(Some(first.moved(5, 1)), Place { volume: 1, disk: 7 });
        let anew = |volume, origin| Pairing::first(Place { volume, disk: 8 }, origin);
        for (followed, claim, is_continued, wanted) in [
            (first, first, false, Ok(())),
            (first, moved, false, Ok(())),
            (first, second, false, Ok(())),
            (second, first, true, Err(Refusal::Outdated)),
            (second, promoted(first, 3), true, Err(Refusal::Rival)),
            (second, promoted(second, 1), false, Ok(())),
            (second, Pairing::to_lead(Some(first.to_promote()), on(1)), true, Err(Refusal::Rival)),
            (first, copy, true, Err(Refusal::Copied)),
            (first, moved_copy, true, Err(Refusal::Copied)),
            (first, promoted(copy, 3), true, Err(Refusal::Foreign)),
            (first, anew(4, Origin::Unpaired), true, Ok(())),
            (first, anew(1, Origin::Unpaired), false, Err(Refusal::Foreign)),
            (first, anew(4, Origin::Restored), false, Ok(())),
            (second, anew(2, Origin::Restored), false, Ok(())),
            (second, anew(1, Origin::Restored), false, Err(Refusal::Foreign)),
        ] {
            let replica = Pairing::to_follow(followed, 9);
            assert_eq!(replica.admit(claim, is_continued), wanted, "{followed:?} {claim:?}");
        }
    }
}
