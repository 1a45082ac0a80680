//! Reads, compares and writes one sector, while our record keeps other hosts away from it (R20).

use std::rc::Rc;

use lunfs_format::Heartbeat;

use super::doubt::{Pending, Subject};
use super::{Change, Intents, Reach, Request, Standing};
use crate::env::{Compared, IoError};
use crate::reservation::Generation;

/// Heartbeats that may be between their read and their last chance to land, at once.
pub const OVERLAP_MAX: usize = 2;

/// A change that has been admitted, and whose write may still land.
pub(super) struct Section {
    pub at: u64,
    pub reach: Reach,
    heartbeat: Option<Heartbeat>,
}

impl Intents {
    /// Whether this host's earlier changes of the sector admit one more.
    pub(super) fn has_room_for(&self, change: &Change) -> bool {
        let sections = self.sections.borrow();
        if let Standing::Leaving(slot) = self.standing.get() {
            // Other hosts take a free slot as proof that all its changes have ended.
            return change.at == slot && sections.is_empty();
        }
        let earlier: Vec<_> = sections.values().filter(|it| it.at == change.at).collect();
        let says_the_same =
            |it: &&Section| it.heartbeat.is_some() && it.heartbeat == change.heartbeat;
        earlier.len() < OVERLAP_MAX && earlier.iter().all(says_the_same)
    }

    pub(super) fn enter(self: &Rc<Self>, generation: Generation, request: Request) {
        assert!(self.rivals_for(&request).is_empty(), "R20: another record names it");
        let (number, Change { at, heartbeat, .. }) = (self.number(), &request.change);
        let section = Section { at: *at, reach: request.reach, heartbeat: heartbeat.clone() };
        self.sections.borrow_mut().insert(number, section);
        let this = self.clone();
        self.spawn(async move {
            let mut pending = None;
            let result = this.swap(generation, &request, &mut pending).await;
            let in_doubt = matches!(result, Err(IoError::InDoubt(_))).then_some(Subject::Sector);
            drop(request.reply.send(result));
            // Before our record drops the sector: the write would land over another host's.
            if let Some(write) = pending {
                this.until_ended(write, in_doubt).await;
            }
            this.sections.borrow_mut().remove(&number);
            this.changed.notify_waiters();
        });
    }

    /// `pending` is set to the write.
    async fn swap(
        &self,
        generation: Generation,
        Request { change, reply, is_submitted, .. }: &Request,
        pending: &mut Option<Pending>,
    ) -> Result<Compared, IoError> {
        // After the read of the records: until then, another host may have changed the sector.
        if self.read(change.at, change.expect.len()).await? != change.expect {
            return Ok(Compared::Miscompare);
        }
        if reply.is_closed() {
            return Err(IoError::Failed("the caller has given up".into()));
        }
        let (submitted, write) =
            self.submit(generation, change.at, change.new.clone(), change.until)?;
        *pending = Some(submitted);
        is_submitted.set(true);
        write.await.map(|()| Compared::Written)
    }
}
