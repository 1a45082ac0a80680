//! Keeps the outcome of the backups that a timer makes, for `lunfs status` and the metrics.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::backup::{FILE, Monitored};
use lunfs_host::sys::replace::{Outlives, replace};

/// The backups of this run. They replace those of the last one.
pub struct Monitor {
    all: Vec<Monitored>,
    is_on: bool,
}

impl Monitor {
    /// Expects these names from now on. Without `hours`, nothing is stored.
    pub fn new(names: Vec<String>, hours: Option<u32>) -> Monitor {
        let stored = fs::read(FILE).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let before: Vec<Monitored> = stored.unwrap_or_default();
        let entry = |name: String| {
            let found = before.iter().find(|it| it.name == name).cloned().unwrap_or_default();
            Monitored { name, age_max_ms: u64::from(hours.unwrap_or(0)) * 3_600_000, ..found }
        };
        let all = names.into_iter().map(entry).collect();
        Monitor { all, is_on: hours.is_some() }
    }

    /// Changes the entry of a name, or all.
    pub fn note(&mut self, name: Option<&str>, change: impl Fn(&mut Monitored)) -> Result<()> {
        self.all.iter_mut().filter(|it| name.is_none_or(|name| it.name == name)).for_each(change);
        let bytes = serde_json::to_vec(&self.all)?;
        let write = || {
            Path::new(FILE).parent().map(fs::create_dir_all).transpose()?;
            replace(Path::new(FILE), &bytes, Outlives::Boot)
        };
        self.is_on.then(write).transpose().map(drop).with_context(|| format!("cannot write {FILE}"))
    }
}
