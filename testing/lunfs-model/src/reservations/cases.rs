//! The configurations of the model: those that hold, those that lack a rule, and those that break
//! an assumption.

use super::Fault::{
    FirstImageInDoubt, ForeignKey, LateForeignKey, LostAnswer, LostReservation, OrphanedRegister,
    PathFails, RegisterInDoubt, SlowWatch,
};
use super::state::Set;
use super::{Fault, NO_LATE_WRITE, Reservations, Role, Rule, Start};
use crate::aborts::Aborts::{self, Awaited, GivenUp, Never};
use crate::aborts::Wait;
use crate::cases::{Case, Expect, Protocol};

impl Reservations {
    fn of(roles: &[Role]) -> Reservations {
        Reservations { roles: roles.to_vec(), ..Reservations::default() }
    }

    fn multipath(self, machines: &[u8]) -> Reservations {
        Reservations { multipath: Set::of(machines), ..self }
    }

    /// Machine 0 has two paths, of which the second has never been up.
    fn new_path(self) -> Reservations {
        Reservations { new_paths: Set::of(&[1]), ..self.multipath(&[0]) }
    }

    fn on(self, aborts: Aborts) -> Reservations {
        Reservations { aborts, ..self }
    }

    fn faults(self, faults_max: u8, faults: &'static [Fault]) -> Reservations {
        Reservations { faults, faults_max, ..self }
    }
}

/// A writer, and a host that may take it for dead.
fn takeover() -> Reservations {
    Reservations::of(&[Role::on(0).writes().dies(), Role::on(1).takes_over(&[0])]).multipath(&[0])
}

fn paths() -> Reservations {
    takeover().new_path().faults(2, &[PathFails, RegisterInDoubt])
}

fn foreign_keys() -> Reservations {
    takeover().faults(2, &[ForeignKey, PathFails])
}

fn lost_reservation() -> Reservations {
    takeover().faults(1, &[LostReservation])
}

/// Two writers that fence each other.
fn mutual() -> Reservations {
    Reservations::of(&[
        Role::on(0).writes().takes_over(&[1]),
        Role::on(1).writes().takes_over(&[0]),
    ])
}

/// Two hosts that fence each other, and a third that recovers both.
fn cycle() -> Reservations {
    let (first, second) = (Role::on(0).takes_over(&[1]), Role::on(1).takes_over(&[0]));
    Reservations::of(&[first, second, Role::on(2).takes_over(&[0, 1])])
}

/// Two hosts leave while a fenced one sleeps.
fn leaving() -> Reservations {
    let (first, second) = (Role::on(1).takes_over(&[0]).leaves(), Role::on(2).leaves().sweeps());
    Reservations::of(&[Role::on(0).writes(), first, second]).multipath(&[1])
}

/// A writer and its successor on one machine, and a host that may take both for dead.
fn restart(first: Role, start: Start) -> Reservations {
    let second = Role::on(0).starts(start).writes();
    Reservations::of(&[first, second, Role::on(1).takes_over(&[0, 1])])
        .multipath(&[0])
        .faults(1, &[PathFails])
}

fn killed() -> Reservations {
    restart(Role::on(0).writes().dies(), Start::Joins)
}

/// The successor may find only a path up that its predecessor never had.
fn rebooted(start: Start) -> Reservations {
    restart(Role::on(0).dies(), start).new_path()
}

/// A host joins while another one removes stray keys.
fn joining() -> Reservations {
    let joiner = Role::on(0).starts(Start::Joins).writes().dies();
    Reservations::of(&[joiner, Role::on(1).takes_over(&[0]).sweeps()]).multipath(&[0])
}

fn offline() -> Reservations {
    let tool = Role::on(1).starts(Start::Offline).dies();
    Reservations::of(&[Role::on(0).writes().sweeps(), tool]).multipath(&[0, 1])
}

/// After the tool, which may crash, a host joins on `machine` and recovers the marked slot.
fn mount_after_offline(machine: u8) -> Reservations {
    let tool = Role::on(1).starts(Start::Offline).dies();
    let joiner = Role::on(machine).starts(Start::Joins).takes_over(&[0]);
    Reservations::of(&[Role::on(0).writes(), tool, joiner])
}

/// The three ways in which a joining host overlooks the key of a predecessor.
fn overlooked() -> [Reservations; 3] {
    [
        rebooted(Start::NewMachineId),
        rebooted(Start::Reboot).faults(2, &[PathFails, SlowWatch]),
        restart(Role::on(0).starts(Start::Joins), Start::Joins).faults(1, &[FirstImageInDoubt]),
    ]
}

/// The key may be preempted before the claim, and its host may wake, register and write.
fn postponed() -> Reservations {
    let survivor = Role::on(1).takes_over(&[0]).preempts(&[0]);
    Reservations::of(&[Role::on(0).writes().dies(), survivor]).faults(1, &[LostAnswer])
}

fn early_loss() -> Reservations {
    postponed().faults(1, &[LostReservation])
}

/// A third host preempts too, so the claimer may only ever see the key missing.
fn third_host() -> Reservations {
    let mut model = postponed();
    model.roles.push(Role::on(2).preempts(&[0]));
    model
}

/// A host takes over its predecessor, whose key another host may preempt meanwhile.
fn successor() -> Reservations {
    let second = Role::on(0).starts(Start::Joins).takes_over(&[0]);
    Reservations::of(&[Role::on(0).writes().dies(), second, Role::on(1).preempts(&[0])])
        .multipath(&[0])
        .faults(1, &[PathFails])
}

fn case(name: &'static str, model: Reservations, expect: Expect) -> Case {
    Case { name, protocol: Protocol::Reservations(model), expect, is_slice: true }
}

/// All explorations of this model.
pub fn cases() -> Vec<Case> {
    [holding(), mutated(), slow_aborts(), mutated_waits(), beyond_assumptions(), large()].concat()
}

fn holding() -> Vec<Case> {
    let holds = |name, model| case(name, model, Expect::Holds);
    let leaver = Role::on(0).writes().leaves();
    let [new_id, slow_watch, late_image] = overlooked();
    vec![
        holds("keys: takeover", takeover()),
        holds("keys: new and failing paths", paths()),
        holds("keys: other software", foreign_keys()),
        holds("keys: lost reservation", lost_reservation()),
        holds("keys: mutual fence", mutual()),
        holds("keys: cycle of claims", cycle()),
        holds("keys: hosts leave together", leaving()),
        holds("keys: joining", joining()),
        holds("keys: restart", killed()),
        holds("keys: reboot", rebooted(Start::Reboot)),
        holds("keys: remount", restart(leaver, Start::Joins)),
        holds("keys: predecessor with another machine id", new_id),
        holds("keys: predecessor taken for alive", slow_watch),
        holds("keys: predecessor with a late first image", late_image),
        holds("keys: offline tool", offline()),
        holds("keys: offline tool, lost reservation", offline().faults(1, &[LostReservation])),
        holds("keys: mount on the machine of the tool", mount_after_offline(1)),
        holds("keys: mount beside the tool", mount_after_offline(2)),
    ]
}

fn mutated() -> Vec<Case> {
    let without = |rule, model| Reservations { without: Some(rule), ..model };
    let late =
        |name, rule, model| case(name, without(rule, model), Expect::Violates(NO_LATE_WRITE));
    let stuck = Expect::Violates("unreachable: every takeover completes");
    vec![
        late("keys without draining", Rule::DrainBeforeRegister, takeover()),
        late("keys without the second read of the slot", Rule::ReadSlotAfterRegister, takeover()),
        late("keys without holding in doubt", Rule::HoldWhileInDoubt, paths()),
        late("keys without claiming first", Rule::ClaimBeforePreempt, takeover()),
        late("keys without abort", Rule::Abort, takeover()),
        late("keys without checking our own", Rule::CheckOwnRegistration, lost_reservation()),
        late("keys without waiting", Rule::Wait(Wait::Bound), lost_reservation()),
        late("keys without removing strays", Rule::RemoveStrays, foreign_keys()),
        late("keys without fencing the claimer", Rule::FenceClaimer, cycle()),
        case("keys without breaking cycles", without(Rule::BreakCycle, cycle()), stuck),
        late("keys without keeping the last", Rule::KeepLastKey, leaving()),
        late("keys without locking the paths", Rule::LockPaths, killed()),
        late("keys without doubting slots", Rule::SpareOnlyPeers, rebooted(Start::NewMachineId)),
        late(
            "keys without waiting offline",
            Rule::Wait(Wait::Bound),
            offline().faults(1, &[LostReservation]),
        ),
        late(
            "keys without checking the tool's own",
            Rule::CheckOwnRegistration,
            offline().faults(1, &[LostReservation]),
        ),
        late("keys without marking slots dead", Rule::MarkSlotsDead, offline()),
    ]
}

/// The whole wait for late writes, on each kind of array.
fn slow_aborts() -> Vec<Case> {
    let holds = |name, model| case(name, model, Expect::Holds);
    let tool = || {
        let roles = [Role::on(0).writes(), Role::on(1).starts(Start::Offline)];
        Reservations::of(&roles).faults(1, &[LostAnswer])
    };
    vec![
        holds("keys, aborts awaited: three hosts", third_host().on(Awaited)),
        holds("keys, aborts given up: three hosts", third_host().on(GivenUp)),
        holds("keys, no aborts: three hosts", third_host().on(Never)),
        holds("keys, aborts awaited: offline tool", tool().on(Awaited)),
        holds("keys, aborts given up: offline tool", tool().on(GivenUp)),
        holds("keys, no aborts: offline tool", tool().on(Never)),
        holds("keys, aborts awaited: lost reservation", early_loss().on(Awaited)),
        holds("keys, no aborts: lost reservation", early_loss().on(Never)),
        holds("keys, no aborts: other software", takeover().faults(1, &[ForeignKey]).on(Never)),
        holds("keys, no aborts: restart", successor().on(Never)),
        holds("keys, no aborts: mutual fence", mutual().on(Never)),
    ]
}

/// Each part of that wait, on an array that needs it.
fn mutated_waits() -> Vec<Case> {
    let late = |name, rule, model| {
        case(name, Reservations { without: Some(rule), ..model }, Expect::Violates(NO_LATE_WRITE))
    };
    let [whole, bound, await_aborts, assurance, restart] =
        [Wait::Whole, Wait::Bound, Wait::AwaitAborts, Wait::Assurance, Wait::Restart]
            .map(Rule::Wait);
    let unanswered = || takeover().faults(1, &[LostAnswer]).on(Awaited);
    let (heartbeat, stale) = (Rule::HeartbeatAfterRegister, Rule::DropStaleAnswers);
    vec![
        late("keys, aborts awaited: only one lease", whole, unanswered()),
        late("keys, aborts given up: only one lease", whole, takeover().on(GivenUp)),
        late("keys, no aborts: only one lease", whole, takeover().on(Never)),
        late("keys, aborts given up: without the bound", bound, takeover().on(GivenUp)),
        late("keys, no aborts: without the bound", bound, takeover().on(Never)),
        late("keys, no aborts: without the bound offline", bound, offline().on(Never)),
        late("keys, aborts awaited: without awaiting them", await_aborts, unanswered()),
        late("keys, no aborts: believing the answer", assurance, takeover().on(Never)),
        late("keys, no aborts: without restarting the wait", restart, postponed().on(Never)),
        late(
            "keys, no aborts: without restarting after a loss",
            Rule::RestartAfterLoss,
            early_loss().on(Never),
        ),
        late("keys, no aborts: without the first heartbeat", heartbeat, third_host().on(Never)),
        late("keys, aborts awaited: without that heartbeat", heartbeat, third_host().on(Awaited)),
        late("keys, aborts given up: believing a stale answer", stale, third_host().on(GivenUp)),
        late(
            "keys, aborts given up: without waiting after an exit",
            Rule::WaitAfterExit,
            takeover().on(GivenUp),
        ),
        late(
            "keys, no aborts: without asking all paths",
            Rule::AllPathsAnswer,
            successor().on(Never),
        ),
    ]
}

fn beyond_assumptions() -> Vec<Case> {
    let late = |name, model| case(name, model, Expect::Violates(NO_LATE_WRITE));
    let orphaned = rebooted(Start::Joins).faults(1, &[OrphanedRegister]);
    vec![
        late("keys: other software after the fence", takeover().faults(1, &[LateForeignKey])),
        late("keys: a REGISTER outlasts its process", orphaned),
    ]
}

/// Combinations of the cases above.
fn large() -> Vec<Case> {
    let holds = |name, model| Case { is_slice: false, ..case(name, model, Expect::Holds) };
    let all = &[PathFails, RegisterInDoubt, ForeignKey, LostReservation];
    let tool = |machine| Role::on(machine).starts(Start::Offline).dies();
    vec![
        holds("keys: two faults of any kind", takeover().faults(2, all)),
        holds("keys: restart with two faults", killed().faults(2, &[PathFails, RegisterInDoubt])),
        holds("keys: mutual fence, lost reservation", mutual().faults(1, &[LostReservation])),
        holds(
            "keys: offline tool, failing paths",
            offline().faults(1, &[PathFails, RegisterInDoubt]),
        ),
        holds(
            "keys: two offline tools",
            Reservations::of(&[Role::on(0).writes(), tool(1), tool(2)]),
        ),
    ]
}
