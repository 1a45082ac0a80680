//! A slice of `cargo sim`: 300 short seeds, each run to its end.
//!
//! The seeds are fixed, so that a commit always has the same result. The soak draws fresh ones.
//! Each test has a part of them, so that nextest can spread them over the processors.

use std::ops::Range;

use lunfs_sim::schedule::parameters::Reduction;
use lunfs_sim::schedule::{self, Parameters};

macro_rules! tests {
    ($($test:ident: $kind:ident $seeds:expr,)*) => {
        $(#[test]
        fn $test() {
            run_seeds(&Reduction { $kind: true, ..Reduction::default() }, $seeds);
        })*
    };
}

tests! {
    short_from_0: short 0..50,
    short_from_50: short 50..100,
    short_from_100: short 100..150,
    short_from_150: short 150..200,
    with_guests_from_200: guests 200..250,
    with_guests_from_250: guests 250..300,
}

fn run_seeds(reduction: &Reduction, seeds: Range<u64>) {
    for seed in seeds {
        let mut parameters = Parameters::draw(seed);
        reduction.apply(&mut parameters);
        if let Some(finding) = schedule::run(&parameters).findings.first() {
            panic!("{finding}\nsee `cargo sim explain --seed {seed}{}`", reduction.arguments());
        }
    }
}
