//! Untimed models of locking by intent records (R20 to R22).
//!
//! | module | property | in lunfs-core |
//! |---|---|---|
//! | `sector` | a write lands only on the image that it compared | `intent/` |
//! | `position` | a position in the intent area has one writer | `membership/array/position.rs` |
//!
//! Each read, write and reservation command is a step, so a host can pause anywhere for any time,
//! and any host may be preempted at any time. A write waits in the kernel, is admitted by the
//! registration of its path, and then stays in the array until it lands or is aborted.
//!
//! The assumptions are those of `reservations`, which also covers lost reservations and the
//! registration of several paths. Heartbeats that overtake each other are left to the simulator.

mod position;
mod sector;

pub use position::Positions;
pub use sector::Sector;

use crate::cases::{Case, Expect, Protocol};

/// A rule that a case can take out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The records are read after our own was written.
    AnnounceFirst,
    /// The sector is read after the records.
    CompareLast,
    /// The record names a sector for as long as its write is in doubt.
    KeepInDoubt,
    /// A copy with a write in doubt is not reused.
    SpareCopy,
    /// A record is ignored only after its host was preempted.
    PreemptFirst,
    /// Keys that no record names are preempted with it.
    RemoveUnnamedKeys,
    /// Only the record that was read before the preemption is ignored.
    IgnoreOneImage,
    /// A host that registers again starts its change anew.
    RestartAfterRegister,
    /// A REGISTER follows the earlier writes of its path.
    DrainPath,
    /// A joining host preempts other keys for its position.
    PreemptRivals,
    /// It reads the slots after that.
    RereadSlots,
    /// A host that registers again reads its slot before it writes its record.
    ConfirmSlot,
    /// A joining host takes no position behind a blank one.
    NoGap,
}

/// The configurations that hold, and one for each rule that fails without it.
pub fn cases() -> Vec<Case> {
    let case = |name, protocol, expect, is_slice| Case { name, protocol, expect, is_slice };
    let sector = |hosts, changes, faults| Sector { hosts, changes, faults, without: None };
    let holds =
        |name, model, is_slice| case(name, Protocol::Sector(model), Expect::Holds, is_slice);
    let lands_late = |name, rule| {
        let model = Sector { without: Some(rule), ..sector(2, 2, 2) };
        case(name, Protocol::Sector(model), Expect::Violates(sector::ATOMIC), true)
    };
    let shared = |name, rule, property| {
        let model = Positions { without: Some(rule) };
        case(name, Protocol::Positions(model), Expect::Violates(property), true)
    };
    vec![
        holds("intents: two hosts, two faults", sector(2, 1, 2), true),
        holds("intents: three hosts", sector(3, 1, 0), true),
        holds("intents: two changes each", sector(2, 2, 2), false),
        holds("intents: three hosts, one fault", sector(3, 1, 1), false),
        lands_late("intents without announcing first", Rule::AnnounceFirst),
        lands_late("intents without comparing last", Rule::CompareLast),
        lands_late("intents without keeping a doubt", Rule::KeepInDoubt),
        lands_late("intents without sparing a copy", Rule::SpareCopy),
        lands_late("intents without preempting", Rule::PreemptFirst),
        lands_late("intents without removing unnamed keys", Rule::RemoveUnnamedKeys),
        lands_late("intents without telling images apart", Rule::IgnoreOneImage),
        lands_late("intents without restarting", Rule::RestartAfterRegister),
        lands_late("intents without draining the path", Rule::DrainPath),
        case("intents: positions", Protocol::Positions(Positions::default()), Expect::Holds, true),
        shared("intents without preempting rivals", Rule::PreemptRivals, position::ONE_WRITER),
        shared("intents without rereading slots", Rule::RereadSlots, position::ONE_WRITER),
        shared("intents without confirming the slot", Rule::ConfirmSlot, position::ONE_WRITER),
        shared("intents without closing gaps", Rule::NoGap, position::NO_GAP),
    ]
}
