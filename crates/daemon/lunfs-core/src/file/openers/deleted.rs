//! Deleted files that are open on other hosts.
//!
//! ```text
//!  deleting host                                 every other live host
//!  removes the last link, lists an orphan
//!  rings the doorbell with a query  ---------->  checks the link count on later opens
//!                                                if open: locks it, stores an opener entry
//!  sees the query served  <--------------------  marks the doorbell entry as served
//!  acquires the lock, reads the opener entries
//!    none of a live host: frees the file
//!    otherwise: defers  <----------------------  rings on the last close
//! ```
//!
//! Invariants:
//! - A deleted file is freed only when every host that was live after the last unlink has
//!   acknowledged the query or has ended, and no live host has an opener entry.
//! - After acknowledging, a host opens the file only while it has another handle to it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::{BellState, BlockNo, DOORBELL_LOCKS, Doorbell, Holder, Request};

use super::read_opener_entries;
use crate::env::Instant;
use crate::error::{Kind, Result};
use crate::file::Files;
use crate::inode::handles::decode_openers;
use crate::store::load::HeldTree;
use crate::types::FileId;

/// Files per query: two doorbell entries. The other entries stay free for lock requests, which
/// serving a query may need.
const BATCH: usize = 2 * DOORBELL_LOCKS;
/// Time after which an unacknowledged query is withdrawn.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Minimum and maximum polling interval of a query.
const POLL: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));
/// Delay before a deferred file is queried again, unless a host reports a close.
const REQUERY_AFTER: Duration = Duration::from_secs(30);
/// Maximum number of possibly deleted files to remember.
const SUSPECTS_MAX: usize = 16_384;
/// Attempts to notify a host that a deleted file was closed.
const ATTEMPTS: u32 = 8;

/// Files whose link count must be checked on open: those queried by another host, and those this
/// host is about to free. The oldest are evicted first, on the assumption that fewer than
/// `SUSPECTS_MAX` deletions happen between a lookup and its open.
#[derive(Default)]
struct Suspects {
    since: BTreeMap<BlockNo, u64>,
    order: BTreeMap<u64, BlockNo>,
    count: u64,
}

impl Suspects {
    fn add(&mut self, file: BlockNo) {
        self.remove(file);
        self.count += 1;
        self.since.insert(file, self.count);
        self.order.insert(self.count, file);
        if self.order.len() > SUSPECTS_MAX
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.since.remove(&oldest);
        }
    }

    fn remove(&mut self, file: BlockNo) {
        if let Some(number) = self.since.remove(&file) {
            self.order.remove(&number);
        }
    }
}

/// An orphan of this host that cannot be freed yet because other hosts may have it open.
struct Deferred {
    hosts: Vec<Holder>,
    until: Instant,
}

/// This host's state about deleted files.
#[derive(Default)]
pub struct DeletedFiles {
    suspects: Suspects,
    /// Queried files. `None` while queued, then whether all hosts acknowledged.
    queries: BTreeMap<FileId, Option<bool>>,
    deferred: BTreeMap<FileId, Deferred>,
}

impl DeletedFiles {
    /// Whether the file may have been deleted.
    pub fn is_suspect(&self, file: FileId) -> bool {
        self.suspects.since.contains_key(&file.addr)
    }

    /// Notes that the file is still linked.
    pub fn clear(&mut self, file: FileId) {
        self.suspects.remove(file.addr);
    }

    /// The next batch of queued queries.
    fn next_batch(&self) -> Vec<FileId> {
        let waiting = self.queries.iter().filter(|(_, ack)| ack.is_none());
        waiting.map(|(file, _)| *file).take(BATCH).collect()
    }
}

impl Files {
    /// Queries the other hosts and returns the deleted files that none has open or can still open.
    /// The rest are deferred. May recover dead hosts.
    pub(in crate::file) async fn query_closed_elsewhere(
        &self,
        files: &[FileId],
    ) -> Result<Vec<FileId>> {
        for file in files {
            self.deleted.borrow_mut().suspects.add(file.addr);
        }
        if self.members.is_alone() {
            return Ok(files.to_vec());
        }
        let mut closed = Vec::new();
        for file in self.query_files(files).await? {
            match self.openers_of_deleted(file).await {
                Ok(hosts) if !hosts.is_empty() => self.defer(file, hosts),
                Ok(_) => closed.push(file),
                // Already freed, or partly freed: `reap` handles both.
                Err(e) if e.kind == Kind::Stale => closed.push(file),
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                Err(e) => {
                    let Err(error) = Box::pin(self.abandon_if_damaged(file, e)).await else {
                        self.deleted.borrow_mut().deferred.remove(&file);
                        continue;
                    };
                    tracing::warn!(event = "reap", file = %file.addr, %error, "freeing deferred");
                    self.defer(file, Vec::new());
                }
            }
        }
        self.deleted.borrow_mut().deferred.retain(|file, _| !closed.contains(file));
        Ok(closed)
    }

    /// Whether the file was deferred and it is too early to query again.
    pub(in crate::file) fn is_deferred(&self, file: FileId) -> bool {
        let deleted = self.deleted.borrow();
        deleted.deferred.get(&file).is_some_and(|deferred| {
            self.device.now() < deferred.until
                && !deferred.hosts.iter().any(|host| self.members.has_ended(*host))
        })
    }

    fn defer(&self, file: FileId, hosts: Vec<Holder>) {
        let until = self.device.now() + REQUERY_AFTER;
        let slots: Vec<u32> = hosts.iter().map(|host| host.slot.0).collect();
        if self.deleted.borrow_mut().deferred.insert(file, Deferred { hosts, until }).is_none() {
            tracing::info!(event = "deleted_open", file = %file.addr, ?slots, "open elsewhere");
        }
    }

    async fn openers_of_deleted(&self, file: FileId) -> Result<Vec<Holder>> {
        let _guard = self.locks.acquire(file).await?;
        let (store, xattrs) =
            (HeldTree { store: &self.store, id: file }, self.inodes.current(file).xattrs);
        let openers = decode_openers(&read_opener_entries(&store, &xattrs).await?);
        let elsewhere = openers.iter().filter(|opener| self.is_remote_opener(file, opener));
        Ok(elsewhere.map(|opener| opener.host).collect())
    }

    /// Queries all other live hosts, batching with concurrent callers. Returns the files for which
    /// every host acknowledged.
    async fn query_files(&self, files: &[FileId]) -> Result<Vec<FileId>> {
        let mut acked = Vec::new();
        for file in files {
            loop {
                let known = *self.deleted.borrow_mut().queries.entry(*file).or_default();
                if let Some(is_acked) = known {
                    acked.extend(is_acked.then_some(*file));
                    break;
                }
                // Queue all files now, so that they share the first batch.
                for other in files {
                    self.deleted.borrow_mut().queries.entry(*other).or_default();
                }
                let _guard = self.query_lock.lock().await;
                let batch = self.deleted.borrow().next_batch();
                let result = self.query_hosts(&batch).await;
                let is_acked = matches!(result, Ok(true));
                for sent in batch {
                    self.deleted.borrow_mut().queries.insert(sent, Some(is_acked));
                }
                if let Err(e) = result {
                    if e.kind == Kind::Stopped {
                        return Err(e);
                    }
                    tracing::warn!(event = "reap", error = %e, "cannot query other hosts");
                }
            }
        }
        for file in files {
            self.deleted.borrow_mut().queries.remove(file);
            if !acked.contains(file) {
                self.defer(*file, Vec::new());
            }
        }
        Ok(acked)
    }

    /// Sends one batch to all other live hosts and waits. Returns `false` if any times out.
    async fn query_hosts(&self, files: &[FileId]) -> Result<bool> {
        if files.is_empty() || self.lifecycle.is_closing() {
            return Ok(files.is_empty());
        }
        let hosts = self.members.living_hosts().await?;
        let locks: Vec<BlockNo> = files.iter().map(|file| file.addr).collect();
        let chunks = || locks.chunks(DOORBELL_LOCKS);
        let queries =
            hosts.iter().flat_map(|host| chunks().map(|part| self.query_host(*host, part)));
        let mut is_acked = true;
        for ack in join_all(queries).await {
            is_acked &= ack?;
        }
        Ok(is_acked)
    }

    /// Queries one host about up to 32 files. Returns `false` on timeout.
    async fn query_host(&self, host: Holder, files: &[BlockNo]) -> Result<bool> {
        let deadline = self.device.now() + QUERY_TIMEOUT;
        let mut sent: Option<(u32, Doorbell)> = None;
        let mut pause = POLL.0;
        let is_acked = loop {
            match &sent {
                None => sent = self.members.ring_at(host, files, Request::RecheckFiles).await?,
                Some((entry, bell)) if self.is_served(host, *entry, bell).await? => break true,
                Some(_) => {}
            }
            match self.members.recover_holder_if_dead(host).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                // An unreadable slot is retried in the next round.
                Ok(()) | Err(_) => {}
            }
            if self.has_exited(host) {
                break true;
            }
            if self.lifecycle.is_closing() || self.device.now() >= deadline {
                break false;
            }
            self.device.sleep_with_jitter(pause).await;
            pause = (pause * 3 / 2).min(POLL.1);
        };
        if let (Some((entry, bell)), false) = (sent, is_acked) {
            // Withdraw the query, or it would block this doorbell entry for other hosts.
            let withdrawn =
                Doorbell { state: BellState::Served, nonce: self.device.nonce(), ..bell.clone() };
            self.members
                .region
                .swap_bell(&self.device, host.slot, entry, &bell, &withdrawn)
                .await?;
        }
        Ok(is_acked)
    }

    /// Only the sender and the receiver change a pending entry, so a new nonce means served.
    async fn is_served(&self, host: Holder, entry: u32, bell: &Doorbell) -> Result<bool> {
        let whole = self.members.region.read_whole(&self.device, host.slot).await?;
        let bells = self.members.region.bells(host.slot, self.members.region.doorbell(&whole));
        let now = bells.iter().find(|(other, _)| *other == entry);
        Ok(now.is_some_and(|(_, now)| now.nonce != bell.nonce))
    }

    /// Whether the host's daemon has exited, recovered or not.
    fn has_exited(&self, host: Holder) -> bool {
        let last = self
            .members
            .last_seen(host.slot)
            .filter(|heartbeat| heartbeat.incarnation == host.incarnation);
        self.members.has_ended(host)
            || last.is_some_and(|heartbeat| self.members.is_proven_gone(&heartbeat))
    }

    /// Serves a doorbell about files that another host has deleted, or has closed after this host
    /// deferred them. On return, each deleted file that is open here has an opener entry.
    pub(crate) async fn serve_deleted_query(&self, locks: &[BlockNo]) -> Result<()> {
        let closed: Vec<FileId> = {
            let mut deleted = self.deleted.borrow_mut();
            locks.iter().for_each(|file| deleted.suspects.add(*file));
            let closed = deleted.deferred.extract_if(.., |file, _| locks.contains(&file.addr));
            closed.map(|(file, _)| file).collect()
        };
        closed.into_iter().for_each(|file| self.spawn_reap(file));
        for file in self.used_at(locks) {
            if !self.inodes.is_open(file) {
                // An earlier attempt to remove the opener entry failed.
                self.spawn_remove_opener(file);
                continue;
            }
            match self.publish_if_deleted(file).await {
                // An older version freed it without a query.
                Err(e) if e.kind == Kind::Stale => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// Whether this host uses one of the files at these addresses.
    pub(crate) fn is_any_used(&self, locks: &[BlockNo]) -> bool {
        !self.used_at(locks).is_empty()
    }

    /// The files at these addresses for which this host has a handle or an opener entry.
    fn used_at(&self, locks: &[BlockNo]) -> Vec<FileId> {
        let inodes = self.inodes.states.borrow();
        let births = |addr| FileId { addr, birth: 0 }..=FileId { addr, birth: u64::MAX };
        let here = locks.iter().flat_map(|addr| inodes.range(births(*addr)));
        here.filter(|(_, state)| state.handles.is_needed()).map(|(file, _)| *file).collect()
    }

    async fn publish_if_deleted(&self, file: FileId) -> Result<()> {
        let guard = self.locks.acquire(file).await?;
        if self.inodes.current(file).nlink > 0 {
            return Ok(());
        }
        self.publish_opener(&guard).await
    }

    /// Broadcasts the last close of a deleted file, so that the host that lists it can free it.
    pub(super) fn notify_closed(&self, file: FileId) {
        self.lifecycle.spawn_service(&self.weak, move |files| async move {
            // Best effort: a host that misses this repeats its query later.
            let Ok(hosts) = files.members.living_hosts().await else { return };
            for host in hosts {
                for _ in 0..ATTEMPTS {
                    match files.members.ring(host, &[file.addr], Request::RecheckFiles).await {
                        Ok(false) => files.device.sleep_with_jitter(POLL.1).await,
                        Ok(true) | Err(_) => break,
                    }
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_suspects_are_evicted_first() {
        let mut suspects = Suspects::default();
        let count = SUSPECTS_MAX as u64;
        (1..=count).for_each(|file| suspects.add(BlockNo(file)));
        suspects.add(BlockNo(1));
        suspects.add(BlockNo(count + 1));
        let has = |file| suspects.since.contains_key(&BlockNo(file));
        assert!(has(1) && !has(2) && has(3) && has(count + 1));
        assert_eq!(suspects.since.len(), suspects.order.len());
    }
}
