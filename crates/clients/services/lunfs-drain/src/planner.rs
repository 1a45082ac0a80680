//! Decides which files move where. No I/O.
//!
//! A balance makes only moves that lower the sum of used^2 / total over the members, counting the
//! most that a clone can grow by. So no series of balances returns to an earlier state.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use lunfs_paths::pool::placement::{Candidate, choose};

/// A balance ignores members whose used shares differ by no more than this.
const TOLERANCE: f64 = 0.10;
/// A balance makes no move that narrows the difference of two used shares by less.
const GAIN_MIN: f64 = 0.001;
/// More disks than this in one group are not those of one VM.
const VM_DISKS_MAX: usize = 8;
const STEPS_MAX: usize = 1000;

/// A member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    pub total: u64,
    pub used: u64,
    /// What may move to it.
    pub room: u64,
    pub is_draining: bool,
}

/// A file. Members are numbered by their positions.
#[derive(Clone, Debug, Default)]
pub struct Item {
    pub member: usize,
    /// Equal for the files of one VM.
    pub group: PathBuf,
    /// Equal for files that must be on one member, such as images that name each other.
    pub chain: usize,
    /// The bytes that its move frees.
    pub size: u64,
    /// The most that it takes beyond `size` on another member.
    pub growth: u64,
    /// It stays where it is.
    pub is_pinned: bool,
    /// The member that has an unfinished copy of it.
    pub begun: Option<usize>,
}

/// The target of each item that is to move, by its position; `None` if no member has room.
pub type Targets = BTreeMap<usize, Option<usize>>;

fn needs(items: &[Item], unit: &[usize]) -> u64 {
    unit.iter().map(|at| items[*at].size + items[*at].growth).sum()
}

fn grouped<T, K: Ord>(all: impl Iterator<Item = T>, key: impl Fn(&T) -> K) -> BTreeMap<K, Vec<T>> {
    let mut groups = BTreeMap::<K, Vec<T>>::new();
    all.for_each(|value| groups.entry(key(&value)).or_default().push(value));
    groups
}

/// Empties the draining members: the largest VM first, and each as a whole while that fits.
pub fn drain(volumes: &[Volume], items: &[Item]) -> Targets {
    let is_active = |member: &usize| !volumes[*member].is_draining;
    let staying = || items.iter().filter(|item| is_active(&item.member));
    let by_group = grouped(staying(), |item| &*item.group);
    let by_chain = grouped(staying(), |item| item.chain);
    let leaving =
        (0..items.len()).filter(|at| !is_active(&items[*at].member) && !items[*at].is_pinned);
    let chains = grouped(leaving, |at| items[*at].chain).into_values();
    let mut vms = Vec::from_iter(grouped(chains, |chain| &*items[chain[0]].group));
    vms.sort_by_cached_key(|(_, chains)| Reverse(needs(items, &chains.concat())));
    let mut rooms = Vec::from_iter(volumes.iter().map(|volume| volume.room));
    let mut targets = Targets::new();
    let best = |rooms: &[u64], group: &Path, size| {
        let has_group =
            |member| by_group.get(group).into_iter().flatten().any(|item| item.member == member);
        let candidate =
            |member| Candidate { member, room: rooms[member], has_group: has_group(member) };
        choose((0..rooms.len()).filter(is_active).map(candidate), size).map(|chosen| chosen.member)
    };
    let begun = |unit: &[usize]| unit.iter().find_map(|at| items[*at].begun.filter(is_active));
    for (group, mut chains) in vms {
        let all = chains.concat();
        let home = begun(&all).or_else(|| best(&rooms, group, needs(items, &all)));
        chains.sort_by_cached_key(|chain| Reverse(needs(items, chain)));
        for chain in chains {
            let size = needs(items, &chain);
            let choices = match by_chain.get(&items[chain[0]].chain) {
                Some(moved) => vec![Some(moved[0].member)],
                None => vec![begun(&chain), home, best(&rooms, group, size)],
            };
            let target = choices.into_iter().flatten().find(|member| rooms[*member] >= size);
            target.inspect(|member| rooms[*member] -= size);
            targets.extend(chain.into_iter().map(|at| (at, target)));
        }
    }
    targets
}

/// The disks that a balance moves together.
struct Unit {
    items: Vec<usize>,
    member: usize,
    frees: u64,
    needs: u64,
}

fn units_of(items: &[Item]) -> Vec<Unit> {
    let movable = (0..items.len()).filter(|at| !items[*at].is_pinned);
    let split = |group: Vec<usize>| {
        let is_vm = group.len() <= VM_DISKS_MAX;
        grouped(group.into_iter(), |at| if is_vm { items[*at].member } else { *at }).into_values()
    };
    let unit = |own: Vec<usize>| Unit {
        member: items[own[0]].member,
        frees: own.iter().map(|at| items[*at].size).sum(),
        needs: needs(items, &own),
        items: own,
    };
    grouped(movable, |at| &*items[*at].group).into_values().flat_map(split).map(unit).collect()
}

fn weight(volume: Volume) -> f64 {
    (volume.used as f64).powi(2) / volume.total as f64
}

/// Both members after a move, unless that is not worth making.
fn after(unit: &Unit, from: Volume, to: Volume) -> Option<[Volume; 2]> {
    let share = |volume: Volume| volume.used as f64 / volume.total as f64;
    // The source gains no room: moves run in any order, and freeing takes time.
    let left = Volume { used: from.used.saturating_sub(unit.frees), ..from };
    let filled =
        Volume { used: to.used + unit.needs, room: to.room.checked_sub(unit.needs)?, ..to };
    let (gap, new_gap) = (share(from) - share(to), share(left) - share(filled));
    // A disk that nearly swaps the two would move back after a little growth.
    let is_clear = gap > TOLERANCE && new_gap <= gap - GAIN_MIN && new_gap >= -gap / 2.0;
    let is_better = weight(left) + weight(filled) < weight(from) + weight(to);
    (is_clear && is_better && !from.is_draining && !to.is_draining).then_some([left, filled])
}

/// Evens out the used shares, the most effective move first. No disk moves twice.
pub fn balance(volumes: &[Volume], items: &[Item]) -> Targets {
    let mut volumes = volumes.to_vec();
    let mut units = units_of(items);
    let mut targets = Targets::new();
    for _ in 0..STEPS_MAX {
        let pairs = (0..units.len()).flat_map(|at| (0..volumes.len()).map(move |to| (at, to)));
        let moves = pairs.filter_map(|(at, to)| {
            let old = [volumes[units[at].member], volumes[to]];
            let new = after(&units[at], old[0], old[1])?;
            Some((weight(old[0]) + weight(old[1]) - weight(new[0]) - weight(new[1]), at, to, new))
        });
        let best = moves.max_by(|(gain, ..), (other, ..)| gain.total_cmp(other));
        let Some((_, at, to, new)) = best else { break };
        let unit = units.remove(at);
        [volumes[unit.member], volumes[to]] = new;
        targets.extend(unit.items.into_iter().map(|at| (at, Some(to))));
    }
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each file has a member, a group, a size and a growth.
    fn pool(totals: &[u64], files: &[(usize, u64, u64, u64)]) -> (Vec<Volume>, Vec<Item>) {
        let item = |(chain, &(member, group, size, growth)): (usize, &(usize, u64, u64, u64))| {
            Item { member, group: group.to_string().into(), chain, size, growth, ..Item::default() }
        };
        let items = Vec::from_iter(files.iter().enumerate().map(item));
        (volumes_of(totals, &items), items)
    }

    fn volumes_of(totals: &[u64], items: &[Item]) -> Vec<Volume> {
        let volume = |(at, &total): (usize, &u64)| {
            let used = items.iter().filter(|item| item.member == at).map(|item| item.size).sum();
            Volume { total, used, room: total.saturating_sub(used), is_draining: false }
        };
        totals.iter().enumerate().map(volume).collect()
    }

    fn shown(targets: &Targets) -> String {
        let one = |(at, to): (_, &Option<usize>)| {
            format!("{at}>{}", to.map_or("?".into(), |member| member.to_string()))
        };
        Vec::from_iter(targets.iter().map(one)).join(" ")
    }

    #[test]
    fn a_drain_keeps_vms_and_chains_together_and_resumes_where_it_began() {
        let cases: [(&[_], fn(&mut [Item]), &str); 8] = [
            (&[(0, 1, 30, 0), (0, 1, 30, 0), (0, 2, 10, 0)], |_| (), "0>1 1>1 2>2"),
            (&[(0, 1, 30, 0), (2, 1, 30, 0)], |_| (), "0>2"),
            (&[(0, 1, 60, 0), (0, 1, 60, 0)], |_| (), "0>1 1>2"),
            (&[(0, 1, 60, 0), (0, 2, 60, 0)], |items| items[1].chain = 0, "0>? 1>?"),
            (&[(0, 1, 30, 0), (2, 2, 30, 0)], |items| items[1].chain = 0, "0>2"),
            (&[(0, 1, 1, 100)], |_| (), "0>?"),
            (&[(0, 1, 30, 0), (0, 1, 9, 0)], |items| items[1].begun = Some(2), "0>2 1>2"),
            (&[(0, 1, 30, 0)], |items| items[0].is_pinned = true, ""),
        ];
        for (files, change, wanted) in cases {
            let (mut volumes, mut items) = pool(&[200, 100, 90], files);
            volumes[0].is_draining = true;
            change(&mut items);
            assert_eq!(shown(&drain(&volumes, &items)), wanted, "{files:?}");
        }
    }

    #[test]
    fn a_balance_makes_only_moves_that_clearly_help() {
        for (files, wanted) in [
            (&[(0, 1, 30, 0), (0, 2, 30, 0)][..], "1>1"),
            (&[(0, 1, 30, 0), (0, 1, 30, 0)], ""),
            (&[(0, 1, 4, 0), (0, 2, 5, 0)], ""),
            (&[(0, 1, 50, 0), (0, 2, 2, 0)], "1>1"),
            (&[(0, 1, 50, 0), (0, 2, 2, 50)], ""),
        ] {
            let (volumes, items) = pool(&[100, 100], files);
            assert_eq!(shown(&balance(&volumes, &items)), wanted, "{files:?}");
        }
    }

    fn random_pool(seed: u64) -> (Vec<u64>, Vec<Item>) {
        let mut state = seed;
        let mut below = |limit: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % limit
        };
        let totals = Vec::from_iter((0..2 + below(4)).map(|_| 2000 + below(9000)));
        let (count, groups) = (below(30), 1 + below(20));
        let file = |_| {
            let member = below(totals.len() as u64).min(below(5)) as usize;
            (member, below(groups), below(30) * below(40), below(4) / 3 * below(500))
        };
        let (_, items) = pool(&totals, &Vec::from_iter((0..count).map(file)));
        (totals, items)
    }

    fn apply(volumes: &[Volume], items: &mut [Item], targets: &Targets) {
        let mut rooms = Vec::from_iter(volumes.iter().map(|volume| volume.room));
        for (at, to) in targets.iter().filter_map(|(at, to)| Some((*at, (*to)?))) {
            let item = &mut items[at];
            assert!(item.member != to && !volumes[to].is_draining);
            (item.member, item.size, item.growth) = (to, item.size + item.growth, 0);
            rooms[to] = rooms[to].checked_sub(item.size).expect("it fits");
        }
    }

    #[test]
    fn repeated_balances_of_any_pool_come_to_rest() {
        for seed in 0..2000 {
            let (totals, mut items) = random_pool(seed);
            let mut before = f64::MAX;
            for round in 0.. {
                let volumes = volumes_of(&totals, &items);
                let now = volumes.iter().copied().map(weight).sum();
                let targets = balance(&volumes, &items);
                assert!(now < before && round < 5, "seed {seed}");
                if targets.is_empty() {
                    break;
                }
                apply(&volumes, &mut items, &targets);
                before = now;
            }
        }
    }

    #[test]
    fn a_drain_of_any_pool_leaves_only_what_fits_nowhere() {
        for seed in 0..2000 {
            let (totals, mut items) = random_pool(seed);
            let mut volumes = volumes_of(&totals, &items);
            volumes[0].is_draining = true;
            let targets = drain(&volumes, &items);
            assert!(targets.keys().all(|at| items[*at].member == 0));
            apply(&volumes, &mut items, &targets);
            let room =
                volumes_of(&totals, &items)[1..].iter().map(|volume| volume.room).max().unwrap();
            assert!(
                items.iter().all(|item| item.member > 0 || item.size + item.growth > room),
                "seed {seed}"
            );
        }
    }
}
