//! Passes the takeovers by this process to the hooks, and remembers its claims.

use std::cell::RefCell;
use std::collections::BTreeMap;

use lunfs_api::event::{Event, Takeover, TakeoverEvent};
use lunfs_api::record::{Object, Unknown};
use lunfs_core::env::{ReplayStats, TakeoverStep};
use lunfs_format::{Heartbeat, HeartbeatState};
use serde_json::Value;

use super::hooks;

thread_local! {
    /// By slot: the incarnation that the core on this thread has claimed last.
    static CLAIMS: RefCell<BTreeMap<u32, u64>> = RefCell::default();
}

/// For `Env::on_takeover`.
pub fn record(dead: &Heartbeat, step: TakeoverStep<'_>) {
    if let TakeoverStep::Claimed = step {
        CLAIMS.with_borrow_mut(|claims| claims.insert(dead.slot.0, dead.incarnation.0));
    }
    hooks::offer(event(dead, step), step.message());
}

/// Whether this host has claimed that incarnation of a slot.
pub(super) fn has_claimed(slot: u32, incarnation: u64) -> bool {
    CLAIMS.with_borrow(|claims| claims.get(&slot) == Some(&incarnation))
}

/// Hooks get the fields that the log has.
fn event(dead: &Heartbeat, step: TakeoverStep<'_>) -> Event {
    let (step, details): (TakeoverEvent, Vec<(&str, Value)>) = match step {
        TakeoverStep::Claimed => (
            TakeoverEvent::Claimed,
            vec![("last_word", (dead.state == HeartbeatState::Dead).into())],
        ),
        TakeoverStep::Recovered(ReplayStats { records, applied, refused, in_place, revoked }) => {
            let figures = [
                ("records", records),
                ("applied", applied),
                ("refused", refused),
                ("in_place", in_place),
                ("revoked", revoked),
            ];
            (TakeoverEvent::Recovered, figures.map(|(key, count)| (key, count.into())).into())
        }
        TakeoverStep::HandedBack(error) => {
            (TakeoverEvent::HandedBack, vec![("error", error.into())])
        }
        TakeoverStep::Kept(error) => (TakeoverEvent::Kept, vec![("error", error.into())]),
    };
    let details: Object = details.into_iter().map(|(key, value)| (key.into(), value)).collect();
    let takeover = Takeover {
        slot: dead.slot.0,
        incarnation: (step == TakeoverEvent::Claimed).then_some(dead.incarnation.0),
        name: Some(dead.name.clone()),
        details: Unknown(details),
    };
    Event::Takeover(step, takeover)
}
