//! Checks pending journals with the replay code. A refused journal keeps the dead host's locks
//! held, even if the rest of the volume is consistent.

use std::cell::Cell;

use futures_util::FutureExt;
use lunfs_core::journal::replay::{ReplaySet, read};
use lunfs_core::{Error, Result};
use lunfs_format::{BlockNo, ClaimFailure, Heartbeat, HeartbeatState, Holder, SlotNo};

use super::media::Media;
use super::slots::Slots;
use super::suspects::{Basis, Suspects};

/// The last resort if there is no backup.
pub(super) const GIVE_UP_ADVICE: &str = "unmount everywhere, keep an image of the volume, and run \
    `lunfs check --repair --give-up-journals`, which keeps what can be read";

/// Reports which journals of the `pending` slots cannot be replayed.
pub(super) async fn validate(
    media: &Media<'_>,
    slots: &Slots,
    pending: &[SlotNo],
    suspects: &mut Suspects,
) -> Result<()> {
    for heartbeat in pending.iter().filter_map(|slot| slots.heartbeat(*slot)) {
        let Some(group) = heartbeat.journal else { continue };
        let name = format!("the journal of slot {} (host {:?})", heartbeat.slot, heartbeat.name);
        if let Some(why) = refusal(media, heartbeat, group).await? {
            let what = format!("{name} cannot be replayed: {}; {}", why.cause(), advice(heartbeat));
            suspects.error(group, Basis::Fixed, what);
        } else if heartbeat.claim_failure == ClaimFailure::Corrupt {
            let what = "was refused as damaged by a host that tried to replay it; it can be read \
                        now, and the next host that mounts replays it";
            suspects.note(group, format!("{name} {what}"));
        }
    }
    Ok(())
}

/// What the damage means, and what to do.
fn advice(heartbeat: &Heartbeat) -> String {
    let lost = "the files and directories its host had locked return errors, and its last synced \
                changes are missing";
    match heartbeat.state {
        HeartbeatState::Joining | HeartbeatState::Live => format!(
            "if its host still runs, unmount it there, and nothing has to be replayed; else \
             {lost}: {GIVE_UP_ADVICE}"
        ),
        HeartbeatState::Free | HeartbeatState::Claimed | HeartbeatState::Dead => {
            format!("{lost}: {GIVE_UP_ADVICE}")
        }
    }
}

/// The reason, if any, why this incarnation's journal cannot be replayed.
async fn refusal(
    media: &Media<'_>,
    heartbeat: &Heartbeat,
    group: BlockNo,
) -> Result<Option<Error>> {
    let Err(first) = records(media, heartbeat, group).await else { return Ok(None) };
    // With a live host, the missing record is complete or checkpointed by now. Real damage yields
    // the same error twice.
    let again = records(media, heartbeat, group).await.err();
    // Read last: a new incarnation may have started writing to the journal.
    let now = Slots::read(media).await?;
    let is_same_incarnation = now.heartbeat(heartbeat.slot).is_some_and(|now| {
        now.state != HeartbeatState::Free && now.incarnation == heartbeat.incarnation
    });
    Ok(again.filter(|again| is_same_incarnation && *again == first))
}

/// The images that a recovery of this incarnation would replay.
pub(super) async fn records(
    media: &Media<'_>,
    heartbeat: &Heartbeat,
    group: BlockNo,
) -> Result<Option<ReplaySet>> {
    let source = |at, count| media.blocks(at, count).boxed_local();
    let dead = Holder { slot: heartbeat.slot, incarnation: heartbeat.incarnation };
    read(&source, &media.journal(group), dead, heartbeat.progress > 0, &Cell::new(0)).await
}
