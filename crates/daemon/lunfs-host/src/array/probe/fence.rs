//! Tests the fence: writes without a registration, preemption, its abort, and persistence.

use std::sync::Arc;
use std::time::Duration;

use lunfs_core::env::ReservationType::AllRegistrants;
use lunfs_core::env::Reservations as _;

use super::Grade::{self, Failed, Skipped, Warning};
use super::Subject::{Abort, Persistence, Preempt, UnregisteredUnmap, UnregisteredWrite};
use super::abort::{ABORT_ROUNDS, LATE_WRITE, Preemptor};
use super::scratch::{call, send};
use super::trial::{Result, Trial};
use crate::array::path::Path;
use crate::array::scsi::command::{self, Query};
use crate::array::{Command, Firmware, Outcome};

impl Trial<'_> {
    pub async fn test_strangers(&mut self, strangers: &[Arc<Path>]) -> Result {
        if strangers.is_empty() {
            let why = match self.array.firmware() {
                Firmware::Nvme => "needs a second machine: all paths share one NVMe registration",
                _ => "needs a second path that carries data: log in once more, under multipath",
            };
            for subject in [UnregisteredWrite, Preempt, Abort] {
                self.findings.set(subject, Skipped, why);
            }
            return Ok(());
        }
        let mut is_tested = true;
        for path in strangers {
            is_tested &= self.expect_refusal(path).await?;
        }
        if !is_tested {
            return Ok(());
        }
        self.findings.set(UnregisteredWrite, Grade::Ok, "refused on every path");
        self.test_unmap_of(&strangers[0]).await
    }

    /// Judges by the effect, too: tgt executes an UNMAP and may still answer with an error.
    async fn test_unmap_of(&mut self, stranger: &Arc<Path>) -> Result {
        let Some(unmap) = self.harmless_unmap() else { return Ok(()) };
        let (array, stamp) = (self.array, self.array.stamp());
        call(self.holder(), array.scratch_write(stamp.clone(), false)).await?;
        let answer = is_accepted(stranger, unmap).await;
        if matches!(answer, Ok(true)) || array.read_scratch(self.holder()).await? != stamp {
            let detail = "the reservation admits UNMAP from a path that has no key";
            self.findings.set(UnregisteredUnmap, Warning, detail);
        } else if let Err(e) = answer {
            self.findings.set(UnregisteredUnmap, Skipped, e.to_string());
        } else {
            self.findings.set(UnregisteredUnmap, Grade::Ok, "refused");
        }
        Ok(())
    }

    /// Sends a write over a path without a key. Returns whether that tests anything.
    async fn expect_refusal(&mut self, path: &Arc<Path>) -> Result<bool> {
        let (array, device) = (self.array, &path.name.device);
        if !is_accepted(path, array.scratch_write(array.stamp(), false)).await? {
            return Ok(true);
        }
        // LIO takes all sessions of the holder's initiator in a portal group for the holder. It
        // tells them apart only in reservation commands.
        let is_by_initiator = array.firmware() == Firmware::Lio
            && !array.paths.initiator_names().is_empty()
            && !is_accepted(path, array.properties.protocol.reregister(self.keys[1])).await?;
        if is_by_initiator {
            let detail =
                "LIO admits all paths of one initiator; the mount of a second machine tests it";
            self.findings.set(UnregisteredWrite, Skipped, detail);
        } else {
            let detail = format!("the reservation admits a write from {device}, which has no key");
            self.findings.set(UnregisteredWrite, Failed, detail);
        }
        Ok(!is_by_initiator)
    }

    /// The holder has registered with APTPL, if the array offers it.
    pub async fn test_persistence(&mut self) {
        if !self.array.properties.can_persist || self.array.firmware() == Firmware::Nvme {
            return;
        }
        let capabilities = call(self.holder(), command::query(Query::Capabilities, 8)).await;
        let (grade, detail) = match capabilities.ok().and_then(|data| Some(data.get(3)? & 1)) {
            Some(0) => (Warning, "announced and accepted, but the array does not activate it"),
            Some(_) => (Grade::Info, "active; only a restart of the array shows whether it holds"),
            None => return,
        };
        self.findings.set(Persistence, grade, detail);
    }

    /// Changes to the reservation of hosts as `format` does, and preempts each path under it.
    pub async fn test_preemptions(&mut self, victims: &[Arc<Path>]) -> Result {
        let (array, [own, _]) = (self.array, self.keys);
        if let Some(why) = array.test_preempt().await? {
            self.findings.set(Preempt, Failed, why);
            return Ok(());
        }
        array.preempt(own, Some(own), AllRegistrants).await?;
        if array.status().await?.reservation.map(|it| it.kind) != Some(AllRegistrants) {
            self.findings.set(Preempt, Failed, "a preemption succeeds, but changes nothing");
            return Ok(());
        }
        let mut delay = Duration::ZERO;
        for victim in victims {
            array.register(victim.id, self.keys[1]).await?;
            let Some(took) = self.preemptor().preempt(victim).await? else {
                let detail = "a preemption succeeds, but a path still lists the victim's key";
                self.findings.set(Preempt, Failed, detail);
                return Ok(());
            };
            delay = delay.max(took);
            self.expect_refusal(victim).await?;
        }
        let Some(victim) = victims.last() else { return Ok(()) };
        if delay.is_zero() {
            self.findings.set(Preempt, Grade::Ok, "removes the key at once, on every path");
        } else {
            let detail = format!("some paths learn of it only {} ms later", delay.as_millis());
            self.findings.set(Preempt, Warning, detail);
        }
        self.test_abort(victim).await
    }

    fn preemptor(&self) -> Preemptor<'_> {
        Preemptor { array: self.array, paths: &self.paths, keys: self.keys, kind: AllRegistrants }
    }

    async fn test_abort(&mut self, victim: &Arc<Path>) -> Result {
        if self.findings.grade(UnregisteredWrite) == Some(Failed) {
            return Ok(());
        }
        if self.array.firmware() == Firmware::Lio {
            let detail = "LIO aborts no write of a fenced machine, so the fence rests on time";
            self.findings.set(Abort, Grade::Info, detail);
            return Ok(());
        }
        // Linux would wait 30 s for them, and may then reset the session with its other LUNs.
        if !self.provisioning.answers_aborts && !self.options.provoke {
            let detail = "the array does not answer aborted commands; --provoke tests it anyway";
            self.findings.set(Abort, Skipped, detail);
            return Ok(());
        }
        let rounds = if self.provisioning.answers_aborts { ABORT_ROUNDS } else { 1 };
        for _ in 0..rounds {
            self.step("preempting a path while it writes").await?;
            if self.preemptor().has_late_write(victim).await? {
                self.findings.set(Abort, Failed, LATE_WRITE);
                return Ok(());
            }
        }
        let detail = format!("no write landed after any of {rounds} preemptions under load");
        self.findings.set(Abort, Grade::Ok, detail);
        Ok(())
    }
}

/// `false`: a reservation conflict.
pub async fn is_accepted(path: &Arc<Path>, command: Command) -> Result<bool> {
    match send(path, command.clone()).await {
        Outcome::Conflict => Ok(false),
        other => path.result(&command, other).map(|_| true),
    }
}
