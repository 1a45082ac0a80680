//! Reads, compares and writes one sector, while our record keeps other hosts away from it (R20).

use std::collections::BTreeSet;
use std::rc::Rc;

use lunfs_format::Heartbeat;

use super::doubt::Subject;
use super::{Change, Intents, Request};
use crate::env::{Compared, IoError, PathId};
use crate::reservation::Generation;

/// Heartbeats that may be between their read and their last chance to land, at once.
pub const OVERLAP_MAX: usize = 2;

/// A change that has been admitted, and whose write may still land.
pub(super) struct Section {
    at: u64,
    heartbeat: Option<Heartbeat>,
}

impl Intents {
    pub(super) fn sections_sectors(&self) -> BTreeSet<u64> {
        self.sections.borrow().values().map(|section| section.at).collect()
    }

    /// Whether this host's earlier changes of the sector admit one more.
    pub(super) fn has_room_for(&self, change: &Change) -> bool {
        let sections = self.sections.borrow();
        let earlier: Vec<_> = sections.values().filter(|it| it.at == change.at).collect();
        let says_the_same =
            |it: &&Section| it.heartbeat.is_some() && it.heartbeat == change.heartbeat;
        earlier.len() < OVERLAP_MAX && earlier.iter().all(says_the_same)
    }

    pub(super) fn enter(self: &Rc<Self>, generation: Generation, request: Request) {
        let (number, Change { at, heartbeat, .. }) = (self.number(), &request.change);
        let section = Section { at: *at, heartbeat: heartbeat.clone() };
        self.sections.borrow_mut().insert(number, section);
        let this = self.clone();
        self.spawn(async move {
            let mut path = None;
            let result = this.swap(generation, &request, &mut path).await;
            let in_doubt = path.filter(|_| matches!(result, Err(IoError::InDoubt(_))));
            drop(request.reply.send(result));
            // Before our record drops the sector: the write would land over another host's.
            if let Some(path) = in_doubt {
                this.until_ended(path, Subject::Sector).await;
            }
            this.sections.borrow_mut().remove(&number);
            this.changed.notify_waiters();
        });
    }

    /// `path` is set to that of the write.
    async fn swap(
        &self,
        generation: Generation,
        Request { change, reply, is_submitted, .. }: &Request,
        path: &mut Option<PathId>,
    ) -> Result<Compared, IoError> {
        // After the read of the records: until then, another host may have changed the sector.
        if self.read(change.at, change.expect.len()).await? != change.expect {
            return Ok(Compared::Miscompare);
        }
        if reply.is_closed() {
            return Err(IoError::Failed("the caller has given up".into()));
        }
        let block = (change.at, change.new.clone());
        let (used, write) = self.registration.write_once(generation, block, change.until)?;
        *path = Some(used);
        is_submitted.set(true);
        write.await.map(|()| Compared::Written)
    }
}
