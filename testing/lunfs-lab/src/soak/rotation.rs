//! The scenarios take turns: a soak goes on where the last one in this checkout has stopped.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::prove;

/// Every soak begins with this scenario, so it needs no turn.
pub const FIRST: &str = "exhaustive";

/// The file with the name of the scenario that had the last turn.
pub fn memory() -> PathBuf {
    xtask::target_dir().join("soak-turn")
}

/// Returns the next scenario, and notes it. If `memory` names none, the seed chooses.
pub fn take_turn(memory: &Path, seed: u64) -> Result<&'static str> {
    let names = prove::scenarios().map(|scenario| scenario.name);
    let names = Vec::from_iter(names.filter(|name| *name != FIRST));
    let last = match fs::read_to_string(memory) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        other => other?,
    };
    let turn = match names.iter().position(|name| *name == last.trim()) {
        Some(last) => last + 1,
        None => seed as usize,
    };
    let name = names[turn % names.len()];
    fs::write(memory, name)?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use lunfs_harness::Scratch;

    use super::*;

    #[test]
    fn each_scenario_runs_once_before_any_runs_again() {
        let scratch = Scratch::dir("rotation");
        let memory = scratch.path().join("turn");
        let all = BTreeSet::from_iter(prove::scenarios().map(|scenario| scenario.name));
        let mut ran = BTreeSet::from([FIRST]);
        for _ in 1..all.len() {
            assert!(ran.insert(take_turn(&memory, 7).unwrap()));
        }
        assert_eq!(ran, all);
        assert!(xtask::test::deep_slices().all(|slice| all.contains(slice.scenario)));
    }
}
