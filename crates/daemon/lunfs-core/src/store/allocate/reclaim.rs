//! Finds space when this host's groups are full.
//!
//! Invariant: a task that searches for space holds no guard, and all its waits are bounded.

use std::time::Duration;

use futures_util::future::{Either, join_all, select};
use lunfs_format::{Holder, Request};
use tokio::sync::oneshot;

use super::summary::GroupSpace;
use super::{PEEK_BATCH, SEARCH_MAX};
use crate::env::Instant;
use crate::error::{Kind, Result};
use crate::lifecycle::upcall;
use crate::store::Store;
use crate::types::Boxed;

/// How long to wait for other hosts to publish their free space, and how often to poll meanwhile.
pub(super) const PUBLISH_WAIT: Duration = Duration::from_secs(1);
pub(super) const PUBLISH_POLLS: u32 = 4;
/// The round in which other hosts are asked even though local orphans are still being freed.
const REQUEST_ROUND: u32 = 2;
/// Groups with free space among which a host chooses.
const CANDIDATES: usize = 64;
/// After a failed search, back off for this multiple of the time it took to read all groups, up to
/// a maximum.
const BACKOFF_FACTOR: u32 = 4;
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The outcome of freeing this host's orphans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Freeing {
    /// No space was freed.
    Nothing,
    /// There is more space now.
    Freed,
    /// Still running: a file may be large, or need another host's lock.
    InProgress,
}

/// The last search for space in which this host found none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FailedSearch {
    /// Its start.
    began: Instant,
    /// The earliest start of the next search.
    retry_at: Instant,
}

/// Searches per operation: each may yield only one extent, or lose a race with another host.
const SPACE_TRIES: u32 = 16;

impl Store {
    /// Takes lent blocks back. Ends the quarantine of freed runs by a commit and a checkpoint.
    pub(super) async fn drain_quarantine(&self) -> Result<()> {
        self.take_back_pools();
        self.journal().commit(&self.device).await?;
        self.journal().checkpoint(&self.device).await?;
        self.reuse_freed().await;
        Ok(())
    }

    /// Makes the runs freed by durable records allocatable.
    pub(crate) async fn reuse_freed(&self) {
        for run in self.journal().take_freed().await {
            self.alloc.borrow_mut().end_quarantine(run);
            self.note_freed(run);
        }
    }

    /// Searches beyond this host's groups. Returns `false` if no host had space at some point
    /// during the call and no local orphan is being freed. `waits` counts the calls of one
    /// operation that found freeing in progress.
    fn reclaim_space<'a>(&'a self, waits: &'a mut u32) -> Boxed<'a, Result<bool>> {
        Box::pin(async move {
            match self.extend_init_limit(true).await {
                Ok(false) => {}
                // The limit's holder is dead and unrecoverable; try the other sources of space.
                Err(e) if e.kind == Kind::Busy => {
                    tracing::warn!(event = "space", error = %e, "cannot initialise more groups");
                }
                extended => return extended,
            }
            let freeing = self.free_orphans().await;
            let in_progress = freeing == Freeing::InProgress;
            *waits += u32::from(in_progress);
            // Freeing may block on a group for longer than the operation retries, while a third
            // host has space. So one round searches regardless.
            if freeing == Freeing::Freed || (in_progress && *waits != REQUEST_ROUND) {
                return Ok(true);
            }
            let called = self.device.now();
            let mut last_failure = self.failed_search.lock().await;
            if last_failure.began >= called {
                return Ok(in_progress);
            }
            // Guests that wait for space retry constantly, and a search of a large volume takes
            // seconds. All callers that arrived meanwhile share the next one.
            self.device.sleep_until(last_failure.retry_at).await;
            let began = self.device.now();
            // On-disk headers date from their holders' last checkpoints. Without a refresh we would
            // request groups that are full and miss freed space.
            let mut to_ask = self.members.other_hosts().await?;
            let mut reading = Duration::ZERO;
            for poll in 1..=PUBLISH_POLLS {
                to_ask = self.request_space(to_ask).await?;
                self.device.sleep(PUBLISH_WAIT / PUBLISH_POLLS).await;
                let scan_start = self.device.now();
                if self.read_init_limit().await? > SEARCH_MAX as u64 {
                    // Only the last poll must be exhaustive.
                    match poll {
                        PUBLISH_POLLS => self.verified_space().await?,
                        _ => self.space().await?,
                    };
                }
                if self.request_groups().await? {
                    // The hosts that were asked have released their empty groups.
                    self.alloc.borrow_mut().failed_search = None;
                    return Ok(true);
                }
                reading = self.device.now().since(scan_start);
            }
            let retry_at = self.device.now() + (reading * BACKOFF_FACTOR).min(BACKOFF_MAX);
            *last_failure = FailedSearch { began, retry_at };
            Ok(in_progress)
        })
    }

    /// Frees this host's orphans and waits a bounded time for that. The work runs as a task,
    /// because it may block on another host and the caller must not.
    async fn free_orphans(&self) -> Freeing {
        if !self.may_have_orphans() {
            return Freeing::Nothing;
        }
        self.device.hurry_freeing();
        let before = self.alloc.borrow().free_seen();
        let (ended, end) = oneshot::channel::<()>();
        let is_idle = self.reaping.try_lock().is_ok();
        if is_idle {
            self.lifecycle.spawn_service(&self.weak, |store| async move {
                if let Err(e) = store.publish_free_space().await {
                    tracing::warn!(event = "reap", error = %e, "cannot free deleted files yet");
                }
                drop(ended);
            });
        }
        let done = async {
            if is_idle {
                // The task signals its end by dropping the sender.
                let _ = end.await;
            } else {
                drop(self.reaping.lock().await);
            }
        };
        let limit = self.device.sleep(PUBLISH_WAIT);
        let in_progress = matches!(select(std::pin::pin!(done), limit).await, Either::Right(_));
        match self.alloc.borrow().free_seen() > before {
            true => Freeing::Freed,
            false if in_progress => Freeing::InProgress,
            false => Freeing::Nothing,
        }
    }

    /// Asks hosts to publish their free space. Returns those whose doorbell was full.
    pub(crate) async fn request_space(&self, hosts: Vec<Holder>) -> Result<Vec<Holder>> {
        let mut not_rung = Vec::new();
        for host in hosts {
            if !self.members.ring(host, &[], Request::PublishFreeSpace).await? {
                not_rung.push(host);
            }
        }
        Ok(not_rung)
    }

    /// Frees orphans and checkpoints the group headers, where other hosts see the free space.
    pub(crate) async fn publish_free_space(&self) -> Result<()> {
        self.device.hurry_freeing();
        upcall(&self.reaper).reap_orphans().await?;
        self.drain_quarantine().await
    }

    /// Scans the groups of other hosts whose hints suit the last failed request, and the first
    /// others. Acquires the two emptiest of the first candidates, and returns whether it got any.
    async fn request_groups(&self) -> Result<bool> {
        let mut found = Vec::new();
        let initialised = self.read_init_limit().await?;
        let foreign: Vec<u64> = {
            let alloc = self.alloc.borrow();
            let all = alloc.all_from_home(initialised);
            let foreign = all.filter(|index| !alloc.held.contains_key(index)).enumerate();
            let is_due = |(n, index): &(usize, u64)| {
                *n < SEARCH_MAX || alloc.may_satisfy(*index, alloc.missed)
            };
            foreign.filter(is_due).map(|(_, index)| index).collect()
        };
        for part in foreign.chunks(PEEK_BATCH) {
            found.extend(self.find_candidates(part).await?);
            if found.len() >= CANDIDATES {
                break;
            }
        }
        found.truncate(CANDIDATES);
        found.sort_unstable();
        let mut taken = 0;
        for (_, index) in found.iter().rev() {
            // Another task may have acquired it since, and its guard would wait for a loan.
            if self.alloc.borrow().held.contains_key(index) {
                return Ok(true);
            }
            match self.locks.acquire(self.group_lock(*index)).await {
                Ok(_) => taken += 1,
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                // Dead or unresponsive holder, or a damaged header: try the next group.
                Err(e) => tracing::warn!(event = "cluster", index, error = %e, "cannot acquire it"),
            }
            if taken == 2 {
                break;
            }
        }
        Ok(taken > 0)
    }

    /// Returns the free count and index of each group that can satisfy the last failed request.
    async fn find_candidates(&self, groups: &[u64]) -> Result<Vec<(u32, u64)>> {
        let missed = self.alloc.borrow().missed;
        let peeks = groups.iter().map(|index| self.peek_group(*index));
        let mut found = Vec::new();
        for (index, peek) in groups.iter().zip(join_all(peeks).await) {
            let (lock, header) = match peek {
                Ok(Some((lock, Some(header)))) => (lock, header),
                // Not an allocation group, or undecodable.
                Ok(_) => continue,
                Err(e) if matches!(e.kind, Kind::Io | Kind::Corrupt) => continue,
                Err(e) => return Err(e),
            };
            if lock.holder.is_some_and(|holder| self.members.is_unrecovered(holder)) {
                continue;
            }
            let avail = GroupSpace::of(&header.bitmap, missed.len);
            self.alloc.borrow_mut().update_hint(*index, avail);
            if self.alloc.borrow().summary.allows(avail, missed) {
                found.push((avail.free, *index));
            }
        }
        Ok(found)
    }

    /// Runs an operation, reclaiming space and retrying while it fails with `NoSpace`.
    pub(crate) async fn with_space<T>(&self, op: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let _operation = self.lifecycle.operation()?;
        let result = self.retry_for_space(op).await;
        // The result ("exists", attributes) may be stale if the lease expired meanwhile.
        self.device.wait_for_lease().await?;
        result
    }

    pub(crate) async fn retry_for_space<T>(
        &self,
        mut op: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        let mut waits = 0;
        for round in 0..SPACE_TRIES {
            match op().await {
                Err(e) if e.kind == Kind::NoSpace => {
                    if round == 0 {
                        Box::pin(self.drain_quarantine()).await?;
                    } else if !Box::pin(self.reclaim_space(&mut waits)).await? {
                        // The search skips held groups, where space may have been freed meanwhile.
                        Box::pin(self.drain_quarantine()).await?;
                        break;
                    }
                }
                other => return other,
            }
        }
        op().await
    }
}
