//! Runs every target without libFuzzer, on its seeds, generated inputs and the regression corpus.

use std::path::PathBuf;

use lunfs_fuzz::{TARGETS, Target, generated};

/// Generated inputs per decoder target, per volume target and per import target. The soak has more.
const INPUTS: (u64, u64, u64) = (5000, 15, 250);

fn inputs(target: &Target) -> u64 {
    match target.name {
        "image" | "journal" | "extremes" | "vmfs" => INPUTS.1,
        name if name.starts_with("import_") || name.starts_with("vm") => INPUTS.2,
        _ => INPUTS.0,
    }
}

/// Runs a target and prints the input on failure.
fn run(target: &Target, name: &str, input: &[u8]) {
    let broke = std::panic::catch_unwind(|| (target.run)(input)).is_err();
    assert!(!broke, "{} broke on {name}: {input:02x?}", target.name);
}

fn run_targets(is_wanted: fn(&Target) -> bool) {
    for target in TARGETS.iter().filter(|target| is_wanted(target)) {
        for (number, seed) in (target.seeds)().iter().enumerate() {
            run(target, &format!("seed {number}"), seed);
        }
        for number in 0..inputs(target) {
            run(target, &format!("--from {number}"), &generated(target, number));
        }
    }
}

#[test]
fn decoders_pass_seeds_and_generated_inputs() {
    run_targets(|target| inputs(target) == INPUTS.0);
}

#[test]
fn volume_targets_pass_seeds_and_generated_inputs() {
    run_targets(|target| inputs(target) == INPUTS.1);
}

#[test]
fn import_targets_pass_seeds_and_generated_inputs() {
    run_targets(|target| inputs(target) == INPUTS.2);
}

#[test]
fn the_regression_corpus_passes() {
    for target in &TARGETS {
        let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target.name);
        let Ok(files) = std::fs::read_dir(folder) else { continue };
        for file in files {
            let path = file.expect("the corpus can be listed").path();
            let input = std::fs::read(&path).expect("the corpus can be read");
            run(target, &path.display().to_string(), &input);
        }
    }
}

#[test]
fn every_target_has_a_binary() {
    let fuzz = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../fuzz");
    let manifest = std::fs::read_to_string(fuzz.join("Cargo.toml")).expect("there is a manifest");
    for Target { name, .. } in &TARGETS {
        let source = std::fs::read_to_string(fuzz.join(format!("fuzz_targets/{name}.rs")));
        assert!(source.is_ok_and(|s| s.contains(&format!("run(\"{name}\""))), "{name} has none");
        assert!(manifest.contains(&format!("name = \"{name}\"")), "{name} is not built");
    }
}
