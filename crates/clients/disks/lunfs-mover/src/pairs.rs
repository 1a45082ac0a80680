//! Stores the pairing of a disk, and applies the rules of `lunfs_rules::pairing` to it (R54).

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_client::disk::Disk;
use lunfs_client::failure::refuse;
use lunfs_format::xattr::PAIR_XATTR;
use lunfs_rules::pairing::{Origin, Pairing, Place, Refusal};

use crate::plan::hash;

fn place_of(disk: &Disk) -> Result<Place> {
    let id = disk.history()?.id;
    let (volume, _) = id.split_once('/').context("the identity of the disk names no volume")?;
    Ok(Place { volume: hash(volume) as u64, disk: hash(&id) as u64 })
}

/// What a disk has stored.
pub fn of(disk: &Disk) -> Result<Option<Pairing>> {
    let stored = disk.xattr(PAIR_XATTR)?.map(|value| serde_json::from_slice(&value));
    stored.transpose().with_context(|| {
        let shown = disk.shown();
        format!("the pairing of {shown} is invalid: `setfattr -x trusted.lunfs-pair` removes it")
    })
}

fn store(disk: &Disk, pairing: Pairing) -> Result<()> {
    let value = serde_json::to_vec(&pairing)?;
    if disk.xattr(PAIR_XATTR)?.as_ref() == Some(&value) {
        return Ok(());
    }
    disk.set_xattr(PAIR_XATTR, Some(&value))?;
    disk.call(request::Sync).map(drop)
}

/// What an ordinary disk would claim in its next stream.
pub fn next_claim(disk: &Disk) -> Result<Pairing> {
    Ok(Pairing::to_lead(of(disk)?, place_of(disk)?))
}

/// What the streams of a disk claim. A replica passes on the claim of its leader.
pub fn claim(disk: &Disk) -> Result<Option<Pairing>> {
    if disk.history()?.role.is_some() {
        return of(disk);
    }
    let claim = next_claim(disk)?;
    // Before any stream: after a crash in between, the disk would admit an outdated site once it is
    // demoted.
    store(disk, claim).map(|()| Some(claim))
}

/// Fails unless a replica admits a claim. `is_continued` is that of [`Pairing::admit`].
pub fn admit(replica: &Disk, claim: Pairing, is_continued: bool) -> Result<()> {
    let Some(Err(refusal)) = of(replica)?.map(|own| own.admit(claim, is_continued)) else {
        return Ok(());
    };
    let (why, cure) = match refusal {
        Refusal::Outdated => (
            "follows a disk that was promoted after the sender's, and has newer data",
            "Stop the VM at the sender's site, and return it there with `lunfs vm switch`",
        ),
        Refusal::Rival => (
            "follows another replica that was promoted besides the sender's",
            "Stop one of the two VMs, and demote its disks",
        ),
        Refusal::Copied => (
            "follows the original disk, and the sender's is on a copy of that volume",
            "Leave the copy out with --except, or give it another directory with --to",
        ),
        Refusal::Foreign => (
            "follows another disk with the same origin as the sender's",
            "Give the sender's disk another directory with --to",
        ),
    };
    refuse!(
        Invalid,
        "{} {why}; it is unchanged. {cure}. Only if the sender's disk has replaced that one, run \
         the command once with --new-source",
        replica.shown()
    )
}

/// Makes a locked replica follow the sender of a claim.
pub(crate) fn follow(replica: &Disk, claim: Pairing) -> Result<()> {
    store(replica, Pairing::to_follow(claim, place_of(replica)?.volume))
}

/// Makes a locked disk follow the one that a switch has promoted in its place, as an empty stream
/// would. Otherwise a failover to it would begin the same epoch again.
pub fn follow_successor(disk: &Disk, claim: Pairing) -> Result<()> {
    if disk.history()?.role.is_none() {
        return Ok(());
    }
    admit(disk, claim, false).and_then(|()| follow(disk, claim))
}

/// Makes a locked replica lead the next epoch once it is promoted.
pub(crate) fn prepare_promotion(replica: &Disk) -> Result<()> {
    of(replica)?.map_or(Ok(()), |pairing| store(replica, pairing.to_promote()))
}

/// Lets an ordinary disk lead a later epoch than the one that has taken its place.
pub fn overtake(disk: &Disk) -> Result<()> {
    if of(disk)?.is_none() {
        return Ok(());
    }
    let place = place_of(disk)?;
    let next = |own: Pairing| Pairing::to_lead(Some(own.to_promote()), place);
    store(disk, next(next(next_claim(disk)?)))
}

/// Lets a disk that was restored in the place of its original send to the replicas of that.
pub fn mark_restored(disk: &Disk) -> Result<()> {
    store(disk, Pairing::first(place_of(disk)?, Origin::Restored))
}

/// Gives the target of a move the pairing of its source.
pub(crate) fn carry(source: &Disk, target: &Disk) -> Result<()> {
    let Some(pairing) = of(source)? else { return Ok(()) };
    store(target, pairing.moved(place_of(source)?.volume, place_of(target)?.volume))
}
