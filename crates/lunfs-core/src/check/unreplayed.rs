//! Journals that are still to be replayed, read as a recovery reads them. What it refuses keeps
//! every host from what the dead one had locked, also where all else on the volume is right.

use std::cell::Cell;

use futures_util::FutureExt;
use lunfs_format::{BlockNo, ClaimFailure, Heartbeat, HeartbeatState, Holder, SlotNo};

use super::claim::{Basis, Claims};
use super::media::Media;
use super::slots::Slots;
use crate::error::{Error, Result};
use crate::journal::replay::{Wanted, read};

/// The way out for who has no other copy.
pub(super) const CURE: &str = "unmount everywhere, keep an image of the volume, and run `lunfs \
                               check --repair --give-up-journals`, which keeps what can be read";

/// Reports which journals of the `pending` slots cannot be replayed.
pub(super) async fn judge(
    media: &Media<'_>,
    slots: &Slots,
    pending: &[SlotNo],
    claims: &mut Claims,
) -> Result<()> {
    for heartbeat in pending.iter().filter_map(|slot| slots.heartbeat(*slot)) {
        let Some(group) = heartbeat.journal else { continue };
        let name = format!("the journal of slot {} (host {:?})", heartbeat.slot, heartbeat.name);
        if let Some(why) = refusal(media, heartbeat, group).await? {
            let what = format!("{name} cannot be replayed: {}; {}", why.cause(), advice(heartbeat));
            claims.error(group, Basis::Fixed, what);
        } else if heartbeat.claim_failure == ClaimFailure::Corrupt {
            let what = "was refused as damaged by a host that tried to replay it; it can be read \
                        now, and the next host that mounts replays it";
            claims.note(group, format!("{name} {what}"));
        }
    }
    Ok(())
}

/// What the damage means, and what to do.
fn advice(heartbeat: &Heartbeat) -> String {
    let lost = "what its host had locked, directories too, gives errors, and what it had synced \
                last is not in place";
    match heartbeat.state {
        HeartbeatState::Joining | HeartbeatState::Live => format!(
            "if its host still runs, unmount it there, and nothing has to be replayed; else \
             {lost}: {CURE}"
        ),
        HeartbeatState::Free | HeartbeatState::Claimed | HeartbeatState::Dead => {
            format!("{lost}: {CURE}")
        }
    }
}

/// Why the journal of this life cannot be replayed.
async fn refusal(
    media: &Media<'_>,
    heartbeat: &Heartbeat,
    group: BlockNo,
) -> Result<Option<Error>> {
    let Err(first) = records(media, heartbeat, group).await else { return Ok(None) };
    // A live host goes on writing: the record that was missing is whole by now, or behind the tail.
    // Damage stays where it is.
    let again = records(media, heartbeat, group).await.err();
    // Read last: another life may have begun to write there.
    let now = Slots::read(media).await?;
    let is_same_life = now.heartbeat(heartbeat.slot).is_some_and(|now| {
        now.state != HeartbeatState::Free && now.incarnation == heartbeat.incarnation
    });
    Ok(again.filter(|again| is_same_life && *again == first))
}

/// What a recovery of this life would put in place.
pub(super) async fn records(
    media: &Media<'_>,
    heartbeat: &Heartbeat,
    group: BlockNo,
) -> Result<Option<Wanted>> {
    let source = |at, count| media.blocks(at, count).boxed_local();
    let dead = Holder { slot: heartbeat.slot, incarnation: heartbeat.incarnation };
    let life = (dead, heartbeat.progress > 0);
    read(&source, &media.journal(group), life, &Cell::new(0)).await
}
