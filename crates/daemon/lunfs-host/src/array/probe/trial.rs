//! The order of the tests on an unused LUN, and the cleanup after them.
//!
//! The first path holds the reservation. Each other path is an initiator of its own to the array,
//! so it can play a machine that is not registered, or is preempted.

use std::sync::Arc;

use lunfs_core::env::ReservationType::RegistrantsOnly;
use lunfs_core::env::{IoError, Reservation, Reservations as _};
use lunfs_format::ReservationKey;

use super::announced::Provisioning;
use super::scratch::is_stamp;
use super::{Findings, Grade, Options, Subject};
use crate::array::Array;
use crate::array::path::Path;

pub type Result<T = ()> = std::result::Result<T, IoError>;

pub struct Trial<'a> {
    pub array: &'a Array,
    /// The paths that carry data; at least one.
    pub paths: Vec<Arc<Path>>,
    /// Of the holder, and of a victim.
    pub keys: [ReservationKey; 2],
    pub provisioning: Provisioning,
    pub options: &'a Options<'a>,
    pub findings: &'a mut Findings,
}

impl Trial<'_> {
    pub async fn run(mut self) -> Result {
        let tested = self.test().await;
        (self.options.on_step)("cleaning up");
        let cleaned = self.clean_up().await.map_err(|e| {
            IoError::Failed(format!("{e}; keys of the probe may be left: run it again"))
        });
        cleaned.and(tested)
    }

    pub fn holder(&self) -> &Arc<Path> {
        &self.paths[0]
    }

    /// Announces a step. Fails if the caller has had enough, or others have begun to use the LUN.
    pub async fn step(&self, what: &str) -> Result {
        if !(self.options.on_step)(what) {
            return Err(IoError::Failed("interrupted".into()));
        }
        match self.array.status().await?.keys.iter().find(|key| !self.keys.contains(key)) {
            Some(key) => Err(IoError::Failed(format!("another machine has registered {key}"))),
            None => Ok(()),
        }
    }

    async fn test(&mut self) -> Result {
        self.step("reserving the LUN").await?;
        if !self.reserve().await? {
            return Ok(());
        }
        self.step("writing over paths that are not registered").await?;
        let strangers = self.strangers().await?;
        self.test_strangers(&strangers).await?;
        self.step("testing FUA, limits and UNMAP").await?;
        self.test_persistence().await;
        self.test_medium().await?;
        if self.array.has_compare_and_write() {
            self.test_races(&strangers).await?;
        }
        self.step("preempting each path").await?;
        self.test_preemptions(&strangers).await
    }

    /// Takes the reservation of the offline tools, under which no host starts. `false`: no test
    /// can follow.
    async fn reserve(&mut self) -> Result<bool> {
        let (array, key) = (self.array, self.keys[0]);
        array.register(self.holder().id, key).await?;
        array.reserve(key, RegistrantsOnly).await?;
        // Standby paths, too: they carry the data after a failover.
        if let Some(why) = array.agreement().await.objection() {
            self.findings.set(Subject::Reservations, Grade::Failed, why);
            return Ok(false);
        }
        let ours = Reservation { kind: RegistrantsOnly, holder: Some(key) };
        let status = array.status().await?;
        if !status.keys.contains(&key) || status.reservation != Some(ours) {
            let detail = "the array accepts a reservation, but does not report it";
            self.findings.set(Subject::Reservations, Grade::Failed, detail);
            return Ok(false);
        }
        // Another machine may have begun to write before the reservation stopped it.
        self.findings.in_use = array.user_by_contents();
        if self.findings.in_use.is_none() {
            self.findings.set(Subject::Reservations, Grade::Ok, "registering and reserving work");
        }
        Ok(self.findings.in_use.is_none())
    }

    /// The paths that the holder's registration does not cover.
    async fn strangers(&self) -> Result<Vec<Arc<Path>>> {
        let mut strangers = Vec::new();
        for path in &self.paths[1..] {
            if self.array.registered_key(path.id).await?.is_none() {
                strangers.push(Arc::clone(path));
            }
        }
        Ok(strangers)
    }

    /// Removes the stamp and the probe's keys. The reservation ends with them, unless another
    /// machine has taken it or shares it.
    async fn clean_up(&self) -> Result {
        let (array, holder) = (self.array, self.holder());
        // Before the keys go: after a kill between the two, nothing would show whose stamp it is.
        let mut result = match array.read_scratch(holder).await {
            Ok(block) if is_stamp(&block) => {
                array.restore_scratch(holder, vec![0; block.len()]).await
            }
            other => other.map(drop),
        };
        for path in self.paths.iter().rev() {
            for key in self.keys {
                result = result.and(array.unregister(path.id, key).await);
            }
        }
        result
    }
}
