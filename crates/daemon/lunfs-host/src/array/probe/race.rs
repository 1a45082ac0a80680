//! Races COMPARE AND WRITE: of several that expect the same contents, exactly one may succeed.
//!
//! The race sends no read while a COMPARE AND WRITE is in flight, which could deadlock SCST.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_core::env::Reservations as _;
use lunfs_sys::boottime;

use super::Grade::{self, Failed, Skipped};
use super::Subject::{CompareAndWrite, Fua, ProvokedRace, Race, UnregisteredWrite};
use super::fence::is_accepted;
use super::scratch::{call, send};
use super::trial::{Result, Trial};
use crate::array::path::Path;
use crate::array::scsi::command;
use crate::array::{Array, Command, Firmware, Outcome};

/// Concurrent commands of a round.
const RACERS: usize = 8;
/// A race lasts this long, within these numbers of rounds.
const RACE_TIME: Duration = Duration::from_secs(1);
const ROUNDS_MIN: u32 = 20;
const ROUNDS_MAX: u32 = 500;
/// Each refusal lets LIO execute one more command at once.
const REFUSALS: u32 = 3;

/// The number of rounds, all of which were right; or what went wrong.
type Raced = std::result::Result<u32, String>;

impl Array {
    /// Why COMPARE AND WRITE is not atomic, if a race of about a second over all registered paths
    /// shows it. This machine must hold the reservation of the offline tools. The scratch block
    /// changes, and is restored.
    pub async fn race_compare_and_write(&self) -> Result<Option<String>> {
        Ok(self.race_and_restore().await?.err())
    }

    async fn race_and_restore(&self) -> Result<Raced> {
        let mut paths = self.paths_with_data().await?;
        paths.retain(|path| path.key().is_some());
        let first = paths.first().ok_or_else(Array::unregistered)?;
        let original = self.read_scratch(first).await?;
        let raced = self.run_rounds(&paths, original.clone()).await;
        let restored = self.restore_scratch(first, original).await;
        raced.and_then(|raced| restored.map(|()| raced))
    }

    async fn run_rounds(&self, paths: &[Arc<Path>], mut contents: Vec<u8>) -> Result<Raced> {
        let end = boottime() + RACE_TIME;
        for round in 1..=ROUNDS_MAX {
            // A unit attention or a conflict that met a COMPARE AND WRITE would break LIO.
            if round == 1 || self.firmware() == Firmware::Lio {
                for path in paths {
                    call(path, command::test_unit_ready()).await?;
                }
            }
            let winners = self.run_round(paths, &contents).await?;
            let found = self.read_scratch(&paths[round as usize % paths.len()]).await?;
            if let Some(fault) = judge(&contents, &winners, &found) {
                return Ok(Err(format!(
                    "its COMPARE AND WRITE is not atomic: in round {round}, {fault}"
                )));
            }
            contents = found;
            if round >= ROUNDS_MIN && boottime() >= end {
                return Ok(Ok(round));
            }
        }
        Ok(Ok(ROUNDS_MAX))
    }

    /// Returns the new contents of the commands that succeeded.
    async fn run_round(&self, paths: &[Arc<Path>], expected: &[u8]) -> Result<Vec<Vec<u8>>> {
        let racer = async |path: &Arc<Path>| {
            let new = self.stamp();
            let command = self.scratch_swap(expected, &new);
            match send(path, command.clone()).await {
                Outcome::Miscompare | Outcome::Again(_) => Ok(None),
                other => path.result(&command, other).map(|_| Some(new)),
            }
        };
        let results = join_all(paths.iter().cycle().take(RACERS).map(racer)).await;
        results.into_iter().filter_map(Result::transpose).collect()
    }

    fn scratch_swap(&self, expected: &[u8], new: &[u8]) -> Command {
        command::compare_and_write(self.scratch().lba, expected, new, false)
    }
}

/// What is wrong with a round. It has no winner if the array was busy for all.
fn judge(before: &[u8], winners: &[Vec<u8>], after: &[u8]) -> Option<String> {
    match winners {
        [] if after == before => None,
        [winner] if after == winner => None,
        [] | [_] => Some("a read did not return what the last successful command wrote".into()),
        _ => Some(format!("{} of {RACERS} rival commands succeeded", winners.len())),
    }
}

impl Trial<'_> {
    /// Leaves the `strangers` unregistered, as they were.
    pub async fn test_races(&mut self, strangers: &[Arc<Path>]) -> Result {
        self.step("racing COMPARE AND WRITE over all paths").await?;
        if self.findings.grade(Fua) == Some(Failed) {
            // The self-test sends FUA, and would blame COMPARE AND WRITE.
            return Ok(());
        }
        if let Some(why) = self.array.test_compare_and_write().await? {
            self.findings.set(CompareAndWrite, Failed, format!("announced, but it fails: {why}"));
            return Ok(());
        }
        self.findings.set(CompareAndWrite, Grade::Ok, "writes only if the block is as expected");
        match self.race_with(strangers).await? {
            Ok(rounds) => self.findings.set(Race, Grade::Ok, atomic_in(rounds)),
            Err(fault) => {
                self.findings.set(Race, Failed, fault);
                return Ok(());
            }
        }
        let why_not = match strangers.first() {
            Some(stranger) if self.options.provoke => {
                return self.provoke(stranger, strangers).await;
            }
            Some(_) => "only with --provoke: on LIO the fault then lasts until the target restarts",
            None => "needs a second path that carries data",
        };
        self.findings.set(ProvokedRace, Skipped, why_not);
        Ok(())
    }

    async fn race_with(&self, strangers: &[Arc<Path>]) -> Result<Raced> {
        for path in strangers {
            self.array.register(path.id, self.keys[0]).await?;
        }
        let raced = self.array.race_and_restore().await?;
        for path in strangers {
            self.array.unregister(path.id, self.keys[0]).await?;
        }
        Ok(raced)
    }

    async fn provoke(&mut self, stranger: &Arc<Path>, all: &[Arc<Path>]) -> Result {
        self.step("racing again, after the array has refused a COMPARE AND WRITE").await?;
        let block = self.array.read_scratch(self.holder()).await?;
        for _ in 0..REFUSALS {
            if is_accepted(stranger, self.array.scratch_swap(&block, &block)).await? {
                let detail = "the reservation admits a COMPARE AND WRITE from a path without a key";
                self.findings.set(UnregisteredWrite, Failed, detail);
                return Ok(());
            }
        }
        match self.race_with(all).await? {
            Ok(rounds) => self.findings.set(ProvokedRace, Grade::Ok, atomic_in(rounds)),
            Err(fault) => {
                let detail = format!(
                    "the array has LIO's fault, which now lasts until the target restarts; after \
                     a refusal {fault}"
                );
                self.findings.set(ProvokedRace, Failed, detail);
            }
        }
        Ok(())
    }
}

fn atomic_in(rounds: u32) -> String {
    format!("atomic in {rounds} rounds of {RACERS} rival commands")
}
