//! How long a scenario is planned to take, and the limit that follows from its options.

use std::time::Duration;

use anyhow::{Result, bail};

/// The limit of a scenario with its default options.
pub const LIMIT_MINUTES: u32 = 20;

/// The planned minutes of a scenario on two cores, and the options that lengthen it.
#[derive(Clone, Copy)]
pub struct Plan {
    planned: u32,
    /// The default of `--rounds`.
    rounds: Option<u64>,
    /// The default of `--minutes`.
    minutes: Option<u64>,
    /// The default of `--tree-mb`.
    tree_mb: Option<u64>,
}

/// The options of a run that change its length.
#[derive(Clone, Copy, Default)]
pub struct Length {
    /// `--rounds`.
    pub rounds: Option<u32>,
    /// `--minutes`.
    pub minutes: Option<u32>,
    /// `--tree-mb`.
    pub tree_mb: Option<u64>,
}

impl Plan {
    /// A scenario that takes `planned` minutes with its defaults.
    pub const fn takes(planned: u32) -> Plan {
        assert!(planned <= 15, "a longer run must be an option");
        Plan { planned, rounds: None, minutes: None, tree_mb: None }
    }

    /// It has `--rounds`.
    pub const fn rounds(self, default: u32) -> Plan {
        Plan { rounds: Some(default as u64), ..self }
    }

    /// It has `--minutes`.
    pub const fn minutes(self, default: u32) -> Plan {
        Plan { minutes: Some(default as u64), ..self }
    }

    /// It has `--tree-mb`.
    pub const fn tree_mb(self, default: u64) -> Plan {
        Plan { tree_mb: Some(default), ..self }
    }

    /// The limit grows in proportion to each option that exceeds its default.
    pub fn limit(&self, length: Length) -> Result<Duration> {
        let mut minutes = f64::from(LIMIT_MINUTES);
        let asked = [length.rounds.map(u64::from), length.minutes.map(u64::from), length.tree_mb];
        for ((option, default), asked) in self.defaults().into_iter().zip(asked) {
            match (asked, default) {
                (None, _) => {}
                (Some(asked), Some(default)) => minutes *= (asked as f64 / default as f64).max(1.0),
                (Some(_), None) => bail!("this scenario has no {option}"),
            }
        }
        Ok(Duration::try_from_secs_f64(60.0 * minutes).unwrap_or(Duration::MAX))
    }

    /// The columns of `--list`: the planned time, and the options with their defaults.
    pub fn columns(&self) -> (String, String) {
        let defaults = self.defaults().into_iter();
        let options =
            defaults.filter_map(|(option, default)| Some(format!("{option} {}", default?)));
        (format!("{} min", self.planned), options.collect::<Vec<_>>().join(" "))
    }

    fn defaults(&self) -> [(&'static str, Option<u64>); 3] {
        [("--rounds", self.rounds), ("--minutes", self.minutes), ("--tree-mb", self.tree_mb)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_the_options_that_a_scenario_has() {
        let (plan, default) = (Plan::takes(5).rounds(10).minutes(4), Length::default());
        for (length, minutes) in [
            (default, Some(20)),
            (Length { rounds: Some(1), ..default }, Some(20)),
            (Length { rounds: Some(25), ..default }, Some(50)),
            (Length { rounds: Some(20), minutes: Some(12), ..default }, Some(120)),
            (Length { tree_mb: Some(1), ..default }, None),
        ] {
            assert_eq!(plan.limit(length).ok().map(|limit| limit.as_secs() / 60), minutes);
        }
    }
}
