//! Decides which mutations the checks catch, at the lowest cost.
//!
//! 1. Each mutation runs alone against its most promising checks. This catches most of them.
//! 2. Every check, cheapest first, runs with a batch of survivors enabled together. A batch that
//!    fails is bisected.
//!
//! A mutation is caught only if a check fails with that mutation alone. Mutations in a batch can
//! mask each other, which can only lower the score.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};

use super::check::Check;
use super::find::Point;
use super::history::History;
use super::process::{self, Exit};
use super::rewrite::Id;
use super::{Options, parallel_map};

/// Limits of the first phase, per mutation.
const SOLO_CHECKS: usize = 6;
const SOLO_COST: Duration = Duration::from_millis(300);
/// A check hangs if it exceeds this multiple of its baseline by `HANG_SECONDS`.
const HANG_FACTOR: u32 = 30;
const HANG_SECONDS: u64 = 5;

pub enum Verdict {
    Caught {
        by: String,
    },
    /// With the numbers of checks that passed with the mutation, and that reach it.
    Survived {
        passed: usize,
        reaching: usize,
    },
}

struct Judge<'a> {
    options: &'a Options,
    mutations: &'a [&'a Point],
    checks: &'a [Check],
    /// See [`affinities`].
    affinities: Vec<HashMap<&'a str, f64>>,
    started: Instant,
    history: History,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    /// The check that caught each mutation, and its message.
    caught: HashMap<Id, String>,
    /// Fingerprint of a check, and a mutation that it passed with.
    passed: HashSet<(u64, Id)>,
    /// For each key, function and file, the checks that have caught a mutation there. This only
    /// orders the checks, so it stays in use after the code has changed.
    hints: HashMap<String, HashSet<String>>,
}

/// Returns a verdict for each of `mutations`. `points` holds all points, ordered by id.
pub fn judge(
    options: &Options,
    points: &[Point],
    mutations: &[&Point],
    checks: &[Check],
) -> Result<Vec<Verdict>> {
    let (history, entries) = History::open("results")?;
    let current: HashSet<_> = checks.iter().map(|check| Some(check.fingerprint)).collect();
    let mut results = Results::default();
    for entry in &entries {
        let may_be_masked = options.batch == 1 && !entry["ids"][1].is_null();
        results.add(entry, current.contains(&entry["check"].as_u64()) && !may_be_masked)?;
    }
    let judge = Judge {
        options,
        mutations,
        checks,
        affinities: affinities(points, checks),
        started: Instant::now(),
        history,
        results: Mutex::new(results),
    };
    parallel_map(options.jobs, mutations, |worker, point| judge.run_solo(worker, point))?;
    println!("running the survivors in batches after {:.0?}", judge.started.elapsed());
    parallel_map(options.jobs, checks, |worker, check| judge.run_survivors(worker, check))?;
    Ok(mutations.iter().map(|point| judge.verdict(point.id)).collect())
}

/// How specific each check is to each file: it scores for the points that few other checks reach.
fn affinities<'a>(points: &'a [Point], checks: &[Check]) -> Vec<HashMap<&'a str, f64>> {
    let mut reaching = vec![0.0; points.len()];
    checks.iter().flat_map(|check| &check.reached).for_each(|id| reaching[*id as usize - 1] += 1.0);
    let of_check = |check: &Check| {
        let mut files = HashMap::new();
        for i in check.reached.iter().map(|id| *id as usize - 1) {
            *files.entry(points[i].file.as_str()).or_default() += 1.0 / reaching[i];
        }
        files
    };
    checks.iter().map(of_check).collect()
}

impl Results {
    /// Adds an entry of the history. An outdated entry contributes only hints.
    fn add(&mut self, entry: &Value, is_current: bool) -> Result<()> {
        let name = entry["name"].as_str().unwrap_or_default();
        for scope in entry["scopes"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            self.hints.entry(scope.to_owned()).or_default().insert(name.to_owned());
        }
        let (true, Some(check)) = (is_current, entry["check"].as_u64()) else { return Ok(()) };
        let ids = serde_json::from_value::<Vec<Id>>(entry["ids"].clone())?.into_iter();
        match entry["failure"].as_str() {
            Some(failure) => self.caught.extend(ids.map(|id| (id, format!("{name}: {failure}")))),
            None => self.passed.extend(ids.map(|id| (check, id))),
        }
        Ok(())
    }

    fn has_hint(&self, scope: &str, check: &Check) -> bool {
        self.hints.get(scope).is_some_and(|names| names.contains(&check.name))
    }
}

impl Judge<'_> {
    fn results(&self) -> MutexGuard<'_, Results> {
        self.results.lock().expect("no worker panics")
    }

    fn is_pending(&self, check: &Check, id: Id) -> bool {
        let results = self.results();
        check.reaches(id)
            && !results.caught.contains_key(&id)
            && !results.passed.contains(&(check.fingerprint, id))
    }

    fn should_stop(&self) -> bool {
        self.options.seconds.is_some_and(|limit| self.started.elapsed().as_secs() >= limit)
    }

    /// The checks that reach a mutation, by estimated probability of failure per CPU second.
    fn ranked(&self, point: &Point) -> Vec<&Check> {
        let results = self.results();
        let weights = [(&point.key(), 1e9), (&point.function, 8.0), (&point.file, 2.0)];
        let mut ranked = Vec::new();
        for (check, affinity) in self.checks.iter().zip(&self.affinities) {
            if check.reaches(point.id) {
                let hints = weights.iter().filter(|(scope, _)| results.has_hint(scope, check));
                let weight: f64 = hints.map(|(_, weight)| weight).product();
                ranked.push((weight * affinity[&*point.file] / check.cost.as_secs_f64(), check));
            }
        }
        ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
        ranked.into_iter().map(|(_, check)| check).collect()
    }

    fn run_solo(&self, worker: usize, point: &Point) -> Result<()> {
        let mut spent = Duration::ZERO;
        for check in self.ranked(point).into_iter().take(SOLO_CHECKS) {
            if spent + check.cost <= SOLO_COST || self.results().has_hint(&point.key(), check) {
                spent += check.cost;
                if self.is_pending(check, point.id) {
                    self.run(worker, check, &[point])?;
                }
            }
        }
        Ok(())
    }

    fn run_survivors(&self, worker: usize, check: &Check) -> Result<()> {
        let pending = self.mutations.iter().filter(|point| self.is_pending(check, point.id));
        // Neighbouring mutations are the most likely to mask each other.
        let conflict = |a: &&Point, b: &&Point| a.file == b.file && a.line.abs_diff(b.line) <= 2;
        for batch in batches(pending.copied(), self.options.batch, conflict) {
            bisect(&batch, false, &mut |batch| self.run(worker, check, batch))?;
        }
        Ok(())
    }

    /// Runs a check with a batch enabled and records the result. Returns whether the check failed.
    fn run(&self, worker: usize, check: &Check, batch: &[&Point]) -> Result<bool> {
        if self.should_stop() {
            return Ok(false);
        }
        let ids: Vec<Id> = batch.iter().map(|point| point.id).collect();
        let limit = match batch {
            [_] => (check.cost * HANG_FACTOR).as_secs() + HANG_SECONDS,
            // The timeout of a batch is not a verdict, so it can be short.
            _ => (check.cost * 4).as_secs() + 1,
        };
        let failure = match process::run(check.command(&ids), worker, limit)?.0 {
            Exit::Passed => None,
            Exit::Failed(message) => Some(message),
            Exit::TimedOut => Some(format!("hangs: {limit}s of CPU instead of {:?}", check.cost)),
        };
        let entry = match (&failure, batch) {
            (None, _) => json!({ "check": check.fingerprint, "ids": ids }),
            (Some(failure), [point]) => {
                println!("caught {}\n    by {}: {failure}", point.name(), check.name);
                json!({
                    "check": check.fingerprint, "ids": ids, "name": check.name, "failure": failure,
                    "scopes": [point.key(), point.function, point.file],
                })
            }
            (Some(_), _) => return Ok(true),
        };
        self.history.append(&entry)?;
        self.results().add(&entry, true)?;
        Ok(failure.is_some())
    }

    fn verdict(&self, id: Id) -> Verdict {
        let results = self.results();
        if let Some(by) = results.caught.get(&id) {
            return Verdict::Caught { by: by.clone() };
        }
        let reaching = self.checks.iter().filter(|check| check.reaches(id));
        let passed = reaching.clone().filter(|c| results.passed.contains(&(c.fingerprint, id)));
        Verdict::Survived { passed: passed.count(), reaching: reaching.count() }
    }
}

/// Packs items into batches of at most `size`, keeping conflicting items apart.
fn batches<T>(
    items: impl Iterator<Item = T>,
    size: usize,
    conflict: impl Fn(&T, &T) -> bool,
) -> Vec<Vec<T>> {
    let mut batches: Vec<Vec<T>> = Vec::new();
    for item in items {
        let fits = |batch: &[T]| batch.len() < size && !batch.iter().any(|b| conflict(b, &item));
        match batches.iter_mut().find(|batch| fits(batch)) {
            Some(batch) => batch.push(item),
            None => batches.push(vec![item]),
        }
    }
    batches
}

/// Splits a batch until each item has passed in some batch or failed alone. A batch that is
/// `expected_to_fail` is split without a run. Returns whether the batch failed.
fn bisect<T>(
    batch: &[T],
    expected_to_fail: bool,
    fails: &mut impl FnMut(&[T]) -> Result<bool>,
) -> Result<bool> {
    if batch.len() == 1 {
        return fails(batch);
    }
    if !expected_to_fail && !fails(batch)? {
        return Ok(false);
    }
    let (left, right) = batch.split_at(batch.len() / 2);
    let left_failed = bisect(left, false, fails)?;
    bisect(right, !left_failed, fails)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bisection_blames_only_items_that_fail_alone() {
        let (mut blamed, mut passed) = (Vec::<u8>::new(), Vec::<u8>::new());
        let mut fails = |batch: &[u8]| {
            let fails = batch.contains(&6) || (batch.contains(&0) && batch.contains(&3));
            match (fails, batch) {
                (false, _) => passed.extend(batch),
                (true, [item]) => blamed.push(*item),
                (true, _) => {}
            }
            Ok(fails)
        };
        bisect(&[0, 1, 2, 3, 4, 5, 6, 7], false, &mut fails).expect("no I/O");
        assert_eq!((blamed, passed), (vec![6], vec![0, 1, 2, 3, 4, 5, 7]));
    }

    #[test]
    fn batches_are_bounded_and_free_of_conflicts() {
        let packed = batches([1, 1, 2, 3, 4].into_iter(), 2, |a, b| a == b);
        assert_eq!(packed, [vec![1, 2], vec![1, 3], vec![4]]);
    }
}
