//! Untimed models of locking by intent records (R20 to R22).
//!
//! | module | property | in lunfs-core |
//! |---|---|---|
//! | `sector` | a write lands only on the image that it compared | `intent/` |
//! | `exemption` | an outdated change does not block a slot's host | `intent/rules.rs` |
//! | `position` | a position in the intent area has one writer | `membership/array/position.rs` |
//! | `succession` | no late record lands under the next host (R35) | `intent/tenure.rs` |
//!
//! Each read, write and reservation command is a step, so a host can pause anywhere for any time,
//! and any host may be preempted at any time. A write waits in the kernel, is admitted by the
//! registration of its path, and then stays in the array until it lands or is aborted.
//!
//! The assumptions are those of `reservations`, which also covers lost reservations and the
//! registration of several paths. Heartbeats that overtake each other are left to the simulator.

mod exemption;
mod position;
mod sector;
mod succession;

pub use exemption::Exemptions;
pub use position::Positions;
pub use sector::Sector;
pub use succession::Succession;

use crate::aborts::Aborts::{Awaited, GivenUp, Instant, Never};
use crate::aborts::Wait;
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
    /// And only after its writes have ended.
    Wait(Wait),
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
    /// A record exempts the incarnations of a slot that its change cannot meet.
    Exempt,
    /// A claim does not exempt its victim.
    ExemptOnlyLater,
    /// Only the slot's own host uses an exemption.
    ExemptOnlyOwner,
}

/// The configurations that hold, and one for each rule that fails without it.
pub fn cases() -> Vec<Case> {
    [instant_aborts(), slow_aborts(), exemptions(), succession::cases()].concat()
}

fn exemptions() -> Vec<Case> {
    let case = |name, without, expect| Case {
        name,
        protocol: Protocol::Exemptions(Exemptions { without }),
        expect,
        is_slice: true,
    };
    let fails = |name, rule, property| case(name, Some(rule), Expect::Violates(property));
    vec![
        case("intents: exemptions", None, Expect::Holds),
        fails("intents without exemptions", Rule::Exempt, exemption::UNBLOCKED),
        fails("intents that exempt a claim's victim", Rule::ExemptOnlyLater, sector::ATOMIC),
        fails("intents that exempt joining hosts", Rule::ExemptOnlyOwner, sector::ATOMIC),
    ]
}

fn sector(hosts: u8, changes: u8, faults: u8) -> Sector {
    Sector { hosts, changes, faults, aborts: Instant, is_stalled: false, without: None }
}

/// The wait for late writes on each kind of array, and each of its parts taken out.
fn slow_aborts() -> Vec<Case> {
    let case = |name, model, expect, is_slice| Case {
        name,
        protocol: Protocol::Sector(model),
        expect,
        is_slice,
    };
    let holds = |name, model, is_slice| case(name, model, Expect::Holds, is_slice);
    let lands_late = |name, part, model| {
        let model = Sector { without: Some(Rule::Wait(part)), ..model };
        case(name, model, Expect::Violates(sector::ATOMIC), true)
    };
    let two = |aborts| Sector { aborts, is_stalled: true, ..sector(2, 1, 2) };
    let twice = |aborts| Sector { changes: 2, ..two(aborts) };
    // Its one fault stops the first host, so no answer is lost.
    let three = |aborts| Sector { hosts: 3, faults: 1, ..two(aborts) };
    let any = |aborts| Sector { is_stalled: false, ..two(aborts) };
    vec![
        holds("intents, aborts awaited: a stalled host", two(Awaited), true),
        holds("intents, aborts given up: a stalled host", two(GivenUp), true),
        holds("intents, no aborts: a stalled host", two(Never), true),
        holds("intents, aborts awaited: it writes again", twice(Awaited), false),
        holds("intents, aborts given up: it writes again", twice(GivenUp), false),
        holds("intents, no aborts: it writes again", twice(Never), false),
        holds("intents, aborts awaited: three hosts", three(Awaited), false),
        holds("intents, aborts given up: three hosts", three(GivenUp), false),
        holds("intents, no aborts: three hosts", three(Never), false),
        holds("intents, aborts awaited: any two faults", any(Awaited), false),
        holds("intents, aborts given up: any two faults", any(GivenUp), false),
        holds("intents, no aborts: any two faults", any(Never), false),
        lands_late("intents, aborts awaited: only one lease", Wait::Whole, three(Awaited)),
        lands_late("intents, aborts given up: only one lease", Wait::Whole, two(GivenUp)),
        lands_late("intents, no aborts: only one lease", Wait::Whole, two(Never)),
        lands_late("intents, no aborts: without the bound", Wait::Bound, two(Never)),
        lands_late(
            "intents, aborts awaited: without awaiting them",
            Wait::AwaitAborts,
            two(Awaited),
        ),
        lands_late("intents, no aborts: believing the answer", Wait::Assurance, two(Never)),
        lands_late("intents, aborts given up: without restarting", Wait::Restart, twice(GivenUp)),
    ]
}

fn instant_aborts() -> Vec<Case> {
    let case = |name, protocol, expect, is_slice| Case { name, protocol, expect, is_slice };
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
