//! Takes the reservation of an offline tool, which one machine holds alone.

use lunfs_format::ReservationKey;

use super::removal::CONTROLLER_LAG;
use super::rules::{Need, decide_need};
use super::{ATTEMPTS, Registration, ensure_known};
use crate::env::{Reservation, ReservationType};
use crate::error::{Error, Kind, Result};

impl Registration {
    /// Like `establish`, for a reservation that we hold alone, and removes all other keys.
    /// `found`: the reservation that may be taken. `local`: the keys that may be replaced.
    ///
    /// If `found` is that of an interrupted tool, the caller waits for the whole bound (R35):
    /// nothing shows for which writes that tool was waiting.
    pub async fn establish_alone(
        &self,
        found: Option<Reservation>,
        local: &[ReservationKey],
    ) -> Result<()> {
        let (kind, mut tool) = (ReservationType::RegistrantsOnly, found.and_then(|it| it.holder));
        let mut error = Error::new(Kind::Busy, "other machines keep registering with the LUN");
        for _ in 0..ATTEMPTS {
            self.establish(kind, found, async |paths| ensure_known(paths, local)).await?;
            let (status, _) = self.survey().await?;
            // Other keys count as absent only while we hold the reservation (R16).
            if decide_need(&status, self.key(), 1, kind) != Need::Nothing {
                continue;
            }
            let is_other = |key: &ReservationKey| *key != self.key();
            if let Some(other) = status.keys.into_iter().find(is_other) {
                if tool.take_if(|tool| *tool != other).is_some() {
                    // Linux's NVMe target admits hosts in the middle of this preemption. After a
                    // crash there, no process would wait for the writes of the tool.
                    self.outlast_removal(self.clock.now()).await?;
                    continue;
                }
                error = self.preempt(other, kind).await.err().unwrap_or(error);
            } else if self.is_listed_on_any_path(is_other).await {
                error = Error::new(Kind::Io, "a controller still lists a key that was preempted");
                self.clock.sleep(CONTROLLER_LAG).await;
            } else {
                return Ok(());
            }
        }
        Err(error)
    }

    /// Continues under the key of an interrupted tool, if it is among those that only our paths
    /// have. SPDK releases a reservation that is converted under another key.
    pub fn adopt_tool(&self, found: Option<Reservation>, covered: &[ReservationKey]) {
        let tool = found.and_then(|reservation| reservation.holder);
        tool.filter(|tool| covered.contains(tool)).inspect(|tool| self.set_key(*tool));
    }

    /// Admits hosts after an interrupted tool of this machine, once no write can land for which it
    /// answered (R35). A crash before that leaves the reservation of a tool.
    pub async fn succeed_tool(
        &self,
        found: Option<Reservation>,
        local: &[ReservationKey],
        covered: &[ReservationKey],
    ) -> Result<()> {
        let own = self.key();
        self.adopt_tool(found, covered);
        self.establish_alone(found, local).await?;
        self.outlast_removal(self.clock.now()).await?;
        self.establish(ReservationType::AllRegistrants, None, async |paths| {
            ensure_known(paths, local)
        })
        .await?;
        self.set_key(own);
        Ok(())
    }

    /// Ends a reservation that has outlasted its preemption. SPDK removes all other keys, but has
    /// no command that changes the type.
    pub(super) async fn release_if_kept(&self, preempted: Reservation) -> Result<()> {
        let status = self.status().await?;
        if status.reservation != Some(preempted) || status.keys != [self.key()] {
            return Ok(());
        }
        let why = "this array can reserve the LUN for one machine only by admitting all for a \
                   moment, in which queued writes of a fenced machine would land; no data was \
                   changed. Power off or reboot each machine that was fenced or is silent, and \
                   add --others-are-gone";
        match self.may_release.get() {
            true => self.unregister().await,
            false => Err(Error::new(Kind::Unsupported, why)),
        }
    }
}
