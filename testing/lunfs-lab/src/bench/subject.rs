//! The file system that a workload of `bench files` measures.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use super::table::{Side, Table};
use crate::prove::wait_until;
use crate::prove::world::{Host, World};

/// A host counts as idle if it commits nothing for this long; longer than its commit delay.
const IDLE: Duration = Duration::from_millis(1200);

/// A mounted file system under test.
pub struct Subject<'a> {
    pub world: &'a World,
    /// `None` for the baseline.
    pub host: Option<Host>,
    pub table: &'a mut Table,
}

impl Subject<'_> {
    /// The mount point.
    pub fn dir(&self) -> PathBuf {
        self.host.as_ref().map_or_else(|| self.world.path("bindfs"), |host| host.point.clone())
    }

    /// Records a rate, then waits for background work, so that it does not slow the next workload.
    /// On both sides, the kernel's cached names and attributes expire meanwhile.
    pub fn record(&mut self, name: &str, rate: f64) -> Result<()> {
        let side = if self.host.is_some() { Side::Lunfs } else { Side::Baseline };
        self.table.add(name, side, rate);
        rustix::fs::sync();
        match &self.host {
            Some(host) => wait_until_idle(self.world, host)?,
            None => std::thread::sleep(IDLE),
        }
        Ok(())
    }

    /// Empties all caches.
    pub fn make_cold(&mut self) -> Result<()> {
        if let Some(host) = self.host.take() {
            self.world.unmount(host)?;
            self.host = Some(self.world.mount("a")?);
        }
        rustix::fs::sync();
        Ok(fs::write("/proc/sys/vm/drop_caches", "3")?)
    }
}

/// Waits until a host stops committing, as it does while it frees deleted files.
pub fn wait_until_idle(world: &World, host: &Host) -> Result<()> {
    let commits = || anyhow::Ok(world.json(["info"], &host.point)?["counters"]["commits"].take());
    let is_idle = || {
        let before = commits()?;
        std::thread::sleep(IDLE);
        Ok(commits()? == before)
    };
    wait_until("an idle host", is_idle).map(drop)
}
