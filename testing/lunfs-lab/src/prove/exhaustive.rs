//! `exhaustive`: the longer forms of tests. They have no time limit of their own; as a scenario,
//! they get one, with a report of what hangs.

use anyhow::Result;
use xtask::test::nextest::Tier;

use super::{Measurement, Params};

/// Runs each test that has a longer form, in that form.
pub fn run(_: &Params) -> Result<Measurement> {
    Tier::Exhaustive.build()?;
    Ok(Measurement { measured: Tier::Exhaustive.run()?, bound: "all pass".into(), passed: true })
}
