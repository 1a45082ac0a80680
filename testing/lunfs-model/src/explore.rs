//! Exhaustive exploration: safety with stateright, goals on the full state graph.
//!
//! stateright finds the shortest path to a violated invariant. Its `eventually` is unsuitable for
//! goals: it considers only terminating paths, ignores cycles, and may miss a path that joins a
//! visited one. Instead, every goal must be *reachable from every state* without a further fault. A
//! deadlock, a lost lock or an unrecoverable slot violates this. Fairness is assumed, not shown.
//!
//! A model may apply symmetry reduction (`hosts::symmetry`). Both searches see the reduced states,
//! so their counts agree. Goals refer to a slot and a lock, so each edge records its renaming
//! (`Goals::step`) and goals are mapped through it. This is exact.
//!
//! States are identified by hash: 128 bits here, 64 in stateright. Among n states the probability
//! of a collision is about n^2 / 2^129 here, below 10^-22 for a hundred million, and n^2 / 2^65 in
//! stateright: 1 in 370,000 for ten million, 1 in 3,700 for a hundred million. Both searches check
//! the invariants, so one very likely covers a state that the other misses.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use stateright::{Checker, Expectation, HasDiscoveries, Model, Property};

/// A named predicate that must stay reachable.
pub type Goal<S> = (String, Box<dyn Fn(&S) -> bool>);

/// A model whose goals can be checked.
pub trait Goals: Model {
    /// Whether the action is a fault, on which progress must not depend.
    fn is_fault(&self, action: &Self::Action) -> bool;
    /// The goals, at most fifteen.
    fn goals(&self) -> Vec<Goal<Self::State>>;
    /// The canonical successor state and the renaming that produced it.
    fn step(&self, last: &Self::State, action: Self::Action) -> Option<(Self::State, u8)> {
        self.next_state(last, action).map(|state| (state, 0))
    }
    /// The number of renamings, at most sixteen. The first is the identity.
    fn renamings(&self) -> u8 {
        1
    }
    /// The index of a goal after a renaming.
    fn renamed(&self, goal: usize, renaming: u8) -> usize {
        debug_assert_eq!(renaming, 0, "it renames nothing");
        goal
    }
}

/// The result of an exploration.
#[derive(Debug)]
pub struct Report {
    /// Distinct states.
    pub states: usize,
    /// The greatest distance from an initial state.
    pub depth: usize,
    /// How long it took.
    pub took: Duration,
    /// The first counterexample.
    pub finding: Option<Finding>,
}

/// A counterexample.
#[derive(Debug)]
pub struct Finding {
    /// The violated property.
    pub what: String,
    /// The actions that lead there.
    pub path: Vec<String>,
}

/// Checks the `always` and `sometimes` properties of a model.
pub fn safety<M>(model: M) -> Report
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + std::fmt::Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + std::fmt::Debug + PartialEq + Send + Sync,
{
    let began = Instant::now();
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let mut finding = None;
    for property in checker.model().properties() {
        let found = checker.discovery(property.name);
        let is_wrong = found.is_some() == property.expectation.discovery_is_failure();
        if is_wrong && (finding.is_none() || found.is_some()) {
            let path = found.map(stateright::Path::into_actions).unwrap_or_default();
            let path = path.iter().map(|action| format!("{action:?}")).collect();
            finding = Some(Finding { what: property.name.into(), path });
        }
    }
    Report {
        states: checker.unique_state_count(),
        depth: checker.max_depth(),
        took: began.elapsed(),
        finding,
    }
}

/// The graph of all states, as far as goals need it.
struct Graph<S> {
    /// For each state, a bit mask of the goals known to be reachable.
    reachable: Vec<u16>,
    /// For each state, the offset of its fault-free edges in `steps`.
    first: Vec<u32>,
    /// Edges: the target state, with the renaming in the top bits.
    steps: Vec<u32>,
    /// The state from which each was first reached, and by which action.
    from: Vec<(u32, u16)>,
    depth: u32,
    start: Vec<S>,
    /// The first state that violates an invariant.
    violation: Option<u32>,
}

/// Bits of an edge that hold its target.
const TARGET_BITS: u32 = 28;

/// Checks that every goal stays reachable, and rechecks the invariants.
pub fn goals<M: Goals>(model: &M) -> Report
where
    M::State: Clone + Hash,
    M::Action: std::fmt::Debug,
{
    let began = Instant::now();
    let mut graph = walk(model);
    let goals = model.goals();
    propagate_goals(&mut graph, &renamed(model, goals.len()));
    let stuck = goals.iter().enumerate().find_map(|(goal, (name, _))| {
        let at = graph.reachable.iter().position(|reachable| reachable & (1 << goal) == 0)?;
        Some((format!("unreachable: {name}"), at as u32))
    });
    let violation =
        graph.violation.map(|at| ("invariant violation missed by stateright".into(), at));
    let finding =
        violation.or(stuck).map(|(what, at)| Finding { what, path: path(model, &graph, at) });
    let (states, depth) = (graph.from.len(), graph.depth as usize);
    Report { states, depth, took: began.elapsed(), finding }
}

/// For each renaming and each set of goals that can be reached after it, those before it.
fn renamed<M: Goals>(model: &M, goals: usize) -> Vec<Vec<u16>> {
    let before = |renaming: u8, after: u16| {
        let is_reachable = |goal: &usize| after & (1 << model.renamed(*goal, renaming)) != 0;
        (0..goals).filter(is_reachable).fold(0, |reachable, goal| reachable | 1 << goal)
    };
    let all = |renaming| (0..1u16 << goals).map(|after| before(renaming, after)).collect();
    (0..model.renamings()).map(all).collect()
}

/// Collects the bytes fed to a hasher. Discriminants and lengths take one byte each.
#[derive(Default)]
pub struct Bytes(Vec<u8>);

impl Hasher for Bytes {
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }
    fn write_isize(&mut self, number: isize) {
        self.0.push(u8::try_from(number).expect("a state has small numbers"));
    }
    fn write_usize(&mut self, number: usize) {
        self.0.push(u8::try_from(number).expect("a state has short lists"));
    }
    fn finish(&self) -> u64 {
        unreachable!("only its bytes are asked for")
    }
}

impl Bytes {
    /// The 128-bit hash of a state.
    pub fn fingerprint(&mut self, state: &impl Hash) -> u128 {
        self.0.clear();
        state.hash(self);
        let half = |salt: u64| {
            let mut hasher = DefaultHasher::new();
            hasher.write_u64(salt);
            hasher.write(&self.0);
            u128::from(hasher.finish())
        };
        half(0) << 64 | half(1)
    }
}

fn walk<M: Goals>(model: &M) -> Graph<M::State>
where
    M::State: Clone + Hash,
{
    let goals = model.goals();
    let mut bytes = Bytes::default();
    // Never iterated, so its order does not matter.
    let mut numbers: HashMap<u128, u32, BuildHasherDefault<IdentityHasher>> = HashMap::default();
    let mut graph = Graph {
        reachable: Vec::new(),
        first: vec![0],
        steps: Vec::new(),
        from: Vec::new(),
        depth: 0,
        start: model.init_states(),
        violation: None,
    };
    let mut queue = VecDeque::new();
    for state in graph.start.clone() {
        let number = graph.from.len() as u32;
        numbers.insert(bytes.fingerprint(&state), number);
        graph.from.push((number, 0));
        queue.push_back((number, 0, state));
    }
    let properties = model.properties();
    let mut actions = Vec::new();
    while let Some((number, depth, state)) = queue.pop_front() {
        graph.depth = graph.depth.max(depth);
        let is_reached = |goal: &usize| goals[*goal].1(&state);
        let reached = (0..goals.len()).filter(is_reached);
        graph.reachable.push(reached.fold(0, |reachable, goal| reachable | 1 << goal));
        if properties.iter().any(|p| is_violated(p, model, &state)) {
            graph.violation.get_or_insert(number);
        }
        actions.clear();
        model.actions(&state, &mut actions);
        for (index, action) in actions.drain(..).enumerate() {
            let is_fault = model.is_fault(&action);
            let Some((next, renaming)) = model.step(&state, action) else { continue };
            let fresh = graph.from.len() as u32;
            let to = *numbers.entry(bytes.fingerprint(&next)).or_insert(fresh);
            if to == fresh {
                assert!(fresh < 1 << TARGET_BITS, "more states than a step can name");
                graph.from.push((number, index as u16));
                queue.push_back((fresh, depth + 1, next));
            }
            if !is_fault {
                graph.steps.push(to | u32::from(renaming) << TARGET_BITS);
            }
        }
        graph.first.push(u32::try_from(graph.steps.len()).expect("fewer than 2^32 steps"));
    }
    graph
}

/// Whether a state violates an invariant.
fn is_violated<M: Model>(property: &Property<M>, model: &M, state: &M::State) -> bool {
    property.expectation == Expectation::Always && !(property.condition)(model, state)
}

/// A fingerprint is a hash already.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("fingerprints are numbers")
    }
    fn write_u128(&mut self, fingerprint: u128) {
        self.0 = fingerprint as u64;
    }
    fn finish(&self) -> u64 {
        self.0
    }
}

/// Propagates reachable goals backwards to a fixed point. Visits later states first, since most
/// edges point forward.
fn propagate_goals<S>(graph: &mut Graph<S>, renamed: &[Vec<u16>]) {
    let all = renamed[0].len() as u16 - 1;
    let mut is_done = false;
    while !is_done {
        is_done = true;
        for state in (0..graph.reachable.len()).rev() {
            let before = graph.reachable[state];
            if before == all {
                continue;
            }
            let steps = &graph.steps[graph.first[state] as usize..graph.first[state + 1] as usize];
            let after = |step: &u32| {
                let reachable = graph.reachable[(step & ((1 << TARGET_BITS) - 1)) as usize];
                renamed[(step >> TARGET_BITS) as usize][reachable as usize]
            };
            let reachable = steps.iter().fold(before, |reachable, step| reachable | after(step));
            if reachable != before {
                graph.reachable[state] = reachable;
                is_done = false;
            }
        }
    }
}

fn path<M: Goals>(model: &M, graph: &Graph<M::State>, to: u32) -> Vec<String>
where
    M::State: Clone,
    M::Action: std::fmt::Debug,
{
    let mut steps = Vec::new();
    let mut at = to;
    while graph.from[at as usize].0 != at {
        steps.push(graph.from[at as usize].1);
        at = graph.from[at as usize].0;
    }
    let mut state = graph.start[at as usize].clone();
    let mut trace = Vec::new();
    for step in steps.into_iter().rev() {
        let mut actions = Vec::new();
        model.actions(&state, &mut actions);
        let action = actions.swap_remove(step as usize);
        trace.push(format!("{action:?}"));
        state = model.next_state(&state, action).expect("it was taken before");
    }
    trace
}
