//! Decides which member has a name, from what each was seen to have. No I/O.
//!
//! | move of a | source | target | the name is on the |
//! |---|---|---|---|
//! | disk | NAME | `NAME.partial` | source |
//! | | NAME, `moved` | `NAME.partial` or NAME, `incoming` | target, once the move is finished |
//! | | NAME, `moved`; then nothing | NAME | target |
//! | plain file | NAME | [`ARRIVING`] | source |
//! | | [`LEAVING`] | [`ARRIVING`] | source, once it has its name back |
//! | | [`LEFT`] | [`ARRIVING`] | target, once it has its name |
//! | | [`LEFT`]; then nothing | NAME | target |
//!
//! The members are not seen at one instant, so a move can make a name seem missing or duplicate.
//! Such a verdict counts only if the next round sees the same.

use std::path::PathBuf;

use lunfs_api::request::PARTIAL_SUFFIX;

/// Ends the name of the copy of a plain file.
pub const ARRIVING: &str = ".lunfs-arriving";
/// Ends the name of a plain file while it is compared with its copy.
pub const LEAVING: &str = ".lunfs-leaving";
/// Ends the name of a plain file whose move has committed.
pub const LEFT: &str = ".lunfs-left";
/// The forms of a name, in the order in which they are looked for. Each rename leads to a later
/// one, so none hides a file.
pub const SUFFIXES: [&str; 6] = ["", PARTIAL_SUFFIX, LEAVING, LEFT, ARRIVING, ""];
const ROUNDS_MAX: u32 = 12;

/// What a member has under a name, or else under another form of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameState {
    /// Nothing.
    Absent,
    /// The member cannot tell, for this reason.
    Down(String),
    /// A directory.
    Directory,
    /// A symbolic link, also in place of a directory above the name.
    Link {
        /// Its own name.
        at: PathBuf,
        /// Its contents.
        target: PathBuf,
        /// Its owner.
        uid: u32,
    },
    /// A plain or special file.
    File,
    /// The disk with this ID.
    Disk(String),
    /// The disk with this ID, which has the role `incoming`.
    Incoming(String),
    /// The disk with this ID, as `NAME.partial`.
    Partial(String),
    /// A disk that has moved to the one with this ID.
    Moved(String),
    /// See [`ARRIVING`].
    Arriving,
    /// See [`LEAVING`].
    Leaving,
    /// See [`LEFT`].
    Left,
}

/// Where a name is. Numbers are positions among the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// On this member.
    At(usize),
    /// On the member `to`, once its move from `from` is finished, or undone if both are equal.
    Moving {
        /// The source.
        from: usize,
        /// The target.
        to: usize,
    },
    /// Nowhere.
    Missing,
    /// It needs this member, or may.
    Unreachable(usize),
    /// On both of these members.
    Duplicate(usize, usize),
}

/// Judges one round.
pub fn judge(states: &[NameState]) -> Verdict {
    use NameState::*;
    let find = |is_wanted: &dyn Fn(&NameState) -> bool| states.iter().position(is_wanted);
    let claim = |(at, state): (usize, &NameState)| match state {
        // Several members may have a directory, or equal links.
        Directory | Link { .. } => (!states[..at].contains(state)).then_some((at, Verdict::At(at))),
        File | Disk(_) => Some((at, Verdict::At(at))),
        Leaving => Some((at, Verdict::Moving { from: at, to: at })),
        Arriving => Some((at, Verdict::Moving { from: find(&|other| *other == Left)?, to: at })),
        Incoming(id) | Partial(id) => {
            let from = find(&|other| *other == Moved(id.clone()))?;
            Some((at, Verdict::Moving { from, to: at }))
        }
        Absent | Down(_) | Moved(_) | Left => None,
    };
    match Vec::from_iter(states.iter().enumerate().filter_map(claim))[..] {
        [(_, only)] => only,
        [(first, _), (second, _), ..] => Verdict::Duplicate(first, second),
        [] => match find(&|state| matches!(state, Down(_))) {
            Some(down) => Verdict::Unreachable(down),
            // The other disk of its move is lost, or has another name. Its role refuses users.
            None => find(&|state| matches!(state, Moved(_) | Incoming(_)))
                .map_or(Verdict::Missing, Verdict::At),
        },
    }
}

/// Repeats `round` until its verdict counts. `None`: the name keeps changing.
pub(super) fn settle(mut round: impl FnMut() -> Vec<NameState>) -> Option<Vec<NameState>> {
    let mut before = Vec::new();
    for _ in 0..ROUNDS_MAX {
        let states = round();
        let is_usable = |at: usize| matches!(states[at], NameState::File | NameState::Disk(_));
        if states == before || matches!(judge(&states), Verdict::At(at) if is_usable(at)) {
            return Some(states);
        }
        before = states;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::NameState::*;
    use super::Verdict::*;
    use super::*;

    fn with(state: fn(String) -> NameState) -> NameState {
        state("new".into())
    }

    #[test]
    fn a_name_is_missing_only_if_all_members_answer() {
        let link = |to: &str| Link { at: "l".into(), target: to.into(), uid: 0 };
        for (states, wanted) in [
            (vec![Absent, Absent], Missing),
            (vec![Absent, with(Partial), Arriving], Missing),
            (vec![Absent, with(Down)], Unreachable(1)),
            (vec![with(Down), with(Disk)], At(1)),
            (vec![with(Moved), with(Down)], Unreachable(1)),
            (vec![with(Down), with(Partial)], Unreachable(0)),
            (vec![with(Down), with(Incoming)], Unreachable(0)),
            (vec![with(Down), Arriving], Unreachable(0)),
            (vec![with(Moved), Partial("other".into())], At(0)),
            (vec![with(Moved), with(Down), with(Partial)], Moving { from: 0, to: 2 }),
            (vec![with(Moved), File, with(Partial)], Duplicate(1, 2)),
            (vec![with(Disk), Absent, File], Duplicate(0, 2)),
            (vec![Left, Arriving, Arriving], Duplicate(1, 2)),
            (vec![Directory, File], Duplicate(0, 1)),
            (vec![Absent, Directory, Directory], At(1)),
            (vec![link("x"), link("x")], At(0)),
            (vec![link("x"), link("y")], Duplicate(0, 1)),
        ] {
            assert_eq!(judge(&states), wanted, "{states:?}");
        }
    }

    /// What the two members have at each stage of a move, and the verdict then.
    fn moves() -> [Vec<([NameState; 2], Verdict)>; 3] {
        let (old, committed) = (|| Disk("old".into()), Moving { from: 0, to: 1 });
        let plain = [
            ([File, Absent], At(0)),
            ([File, Arriving], At(0)),
            ([Leaving, Arriving], Moving { from: 0, to: 0 }),
        ];
        let undone = [&plain[..], &[plain[1].clone(), plain[0].clone()]].concat();
        let rest = [([Left, Arriving], committed), ([Left, File], At(1)), ([Absent, File], At(1))];
        let disk = vec![
            ([old(), Absent], At(0)),
            ([old(), with(Partial)], At(0)),
            ([with(Moved), with(Partial)], committed),
            ([with(Moved), with(Incoming)], committed),
            ([with(Moved), with(Disk)], At(1)),
            ([Absent, with(Disk)], At(1)),
        ];
        [disk, [&plain[..], &rest].concat(), undone]
    }

    fn suffix_of(state: &NameState) -> Option<&'static str> {
        match state {
            Absent => None,
            Partial(_) => Some(PARTIAL_SUFFIX),
            Leaving => Some(LEAVING),
            Left => Some(LEFT),
            Arriving => Some(ARRIVING),
            _ => Some(""),
        }
    }

    /// All ways to put `steps` steps between the first requests.
    fn schedules(steps: usize) -> Vec<Vec<usize>> {
        let extend = |old: Vec<usize>| {
            (old.last().copied().unwrap_or(0)..25).map(move |at| [&old[..], &[at]].concat())
        };
        (0..steps).fold(vec![Vec::new()], |all, _| all.into_iter().flat_map(extend).collect())
    }

    #[test]
    fn a_move_may_advance_between_any_two_requests_of_a_lookup() {
        for (stages, order) in moves().iter().flat_map(|all| [(all, [0, 1]), (all, [1, 0])]) {
            for schedule in schedules(stages.len() - 1) {
                let stage_at = |request| schedule.partition_point(|at| *at <= request);
                let mut requests = 0;
                let settled = settle(|| {
                    let mut states = vec![Absent; 2];
                    for member in order {
                        let found = SUFFIXES.into_iter().find_map(|suffix| {
                            let (now, _) = &stages[stage_at(requests)];
                            requests += 1;
                            (suffix_of(&now[member]) == Some(suffix)).then(|| now[member].clone())
                        });
                        states[member] = found.unwrap_or(Absent);
                    }
                    states
                });
                let verdict = judge(&settled.unwrap());
                let passed = &stages[stage_at(0)..=stage_at(requests)];
                let was_true = passed.iter().any(|(_, wanted)| *wanted == verdict);
                assert!(was_true, "{verdict:?} {schedule:?}");
            }
        }
    }
}
