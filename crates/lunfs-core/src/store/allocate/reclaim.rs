//! Looking for space where the groups of this host have none left.
//!
//! Invariant: who looks holds no guard, and waits for nobody without an end.

use std::time::Duration;

use futures_util::future::{Either, join_all, select};
use lunfs_format::{Holder, Request};
use tokio::sync::oneshot;

use super::rooms::Room;
use super::{PEEK_BATCH, SEARCH_MAX};
use crate::env::Instant;
use crate::error::{Kind, Result};
use crate::lifecycle::upcall;
use crate::store::Store;
use crate::types::{Boxed, Space};

/// How long a host that looks for space waits for others to show what they have freed, and how
/// often it looks meanwhile.
const SHOWING: Duration = Duration::from_secs(1);
const SHOWING_LOOKS: u32 = 4;
/// In which of the rounds that find the freeing of what is listed here still going on others are
/// asked all the same.
const ASKED_IN: u32 = 2;
/// Groups with free space among which a host chooses.
const CANDIDATES: usize = 64;
/// After a search in vain the storage is left to others for so many times as long as it took to
/// read all groups, and no longer than that.
const REST: u32 = 4;
const REST_MAX: Duration = Duration::from_secs(10);

/// What came of freeing what this host has listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Freeing {
    /// Nothing.
    InVain,
    /// There is more space now.
    Freed,
    /// It has not ended: it may be large, or wait for another host.
    GoesOn,
}

/// The last search for space in which this host found none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FailedSearch {
    /// When it began,
    began: Instant,
    /// and before when there is no other one.
    rest_until: Instant,
}

/// How often an operation looks for space: what it finds may suffice for a single extent, or
/// another host be faster.
const SPACE_TRIES: u32 = 16;

impl Store {
    /// Makes what was freed here usable: it may only wait for its record and for in-place writes.
    async fn settle_freed(&self) -> Result<()> {
        self.journal().commit(&self.device).await?;
        self.journal().checkpoint(&self.device).await?;
        self.reuse_freed().await;
        Ok(())
    }

    /// What durable records freed may be handed out again.
    pub(crate) async fn reuse_freed(&self) {
        for run in self.journal().take_freed().await {
            self.alloc.borrow_mut().give_back_freed(run);
        }
    }

    /// Looks for space beyond the groups of this host, holding nothing. `false`: no host had any
    /// at a moment after the call began, and this one frees nothing any more. `waits` counts for
    /// one operation the calls that found it freeing.
    async fn seek_space(&self, waits: &mut u32) -> Result<bool> {
        match self.extend_init_limit(true).await {
            Ok(false) => {}
            // Who has the initialised limit died and cannot be recovered: there is more than new groups.
            Err(e) if e.kind == Kind::Busy => tracing::warn!(event = "space", error = %e, "go on"),
            extended => return extended,
        }
        let freeing = self.free_own().await;
        let goes_on = freeing == Freeing::GoesOn;
        *waits += u32::from(goes_on);
        // It may wait for a group that its holder cannot give, for longer than an operation looks
        // for space: a third host may have some meanwhile.
        if freeing == Freeing::Freed || (goes_on && *waits != ASKED_IN) {
            return Ok(true);
        }
        let called = self.device.now();
        let mut fruitless = self.failed_search.lock().await;
        if fruitless.began >= called {
            return Ok(goes_on);
        }
        // Guests that wait for space try again and again. On a large volume each search reads for
        // seconds: all who came meanwhile share the next one.
        self.device.sleep_until(fruitless.rest_until).await;
        let began = self.device.now();
        // The headers on disk are as old as their holders' last checkpoints: who believes them asks
        // for groups that are full by now, and overlooks what was freed.
        let mut to_ask = self.members.other_hosts().await?;
        let mut reading = Duration::ZERO;
        for look in 1..=SHOWING_LOOKS {
            to_ask = self.request_space(to_ask).await?;
            self.device.sleep(SHOWING / SHOWING_LOOKS).await;
            // Only the last look has to find whatever there is.
            let most = if look == SHOWING_LOOKS { usize::MAX } else { SEARCH_MAX };
            let looked = self.device.now();
            if self.ask_for_groups(most).await? {
                return Ok(true);
            }
            reading = self.device.now().since(looked);
        }
        let rest_until = self.device.now() + (reading * REST).min(REST_MAX);
        *fruitless = FailedSearch { began, rest_until };
        Ok(goes_on)
    }

    /// Frees what this host has listed, as others are asked to, and waits for that a while. The
    /// work goes on by itself: it may have to wait for another host, which nobody who looks for
    /// space must have to.
    async fn free_own(&self) -> Freeing {
        if !self.has_orphans() {
            return Freeing::InVain;
        }
        let before = self.alloc.borrow().free_seen();
        let (ended, end) = oneshot::channel::<()>();
        let is_idle = self.reaping.try_lock().is_ok();
        if is_idle {
            self.lifecycle.spawn_service(&self.weak, |store| async move {
                if let Err(e) = store.publish_free_space().await {
                    tracing::warn!(event = "reap", error = %e, "what is deleted is not free yet");
                }
                drop(ended);
            });
        }
        let done = async {
            if is_idle {
                // An error says that the task has ended, which is all it says.
                let _ = end.await;
            } else {
                drop(self.reaping.lock().await);
            }
        };
        let limit = self.device.sleep(SHOWING);
        let goes_on = matches!(select(std::pin::pin!(done), limit).await, Either::Right(_));
        match self.alloc.borrow().free_seen() > before {
            true => Freeing::Freed,
            false if goes_on => Freeing::GoesOn,
            false => Freeing::InVain,
        }
    }

    /// Asks hosts to show their space. Returns those whose doorbell is full of requests of others.
    pub(crate) async fn request_space(&self, hosts: Vec<Holder>) -> Result<Vec<Holder>> {
        let mut not_rung = Vec::new();
        for host in hosts {
            if !self.members.ring(host, &[], Request::ShowSpace).await? {
                not_rung.push(host);
            }
        }
        Ok(not_rung)
    }

    /// Puts what is freed here into the headers of its groups, where other hosts see it.
    pub(crate) async fn publish_free_space(&self) -> Result<()> {
        upcall(&self.reaper).reap_orphans().await?;
        self.settle_freed().await
    }

    /// Takes two groups of other hosts in which there is room for what was missed: those with
    /// most space of the first ones it finds, among so many. `false`: it got none.
    async fn ask_for_groups(&self, most: usize) -> Result<bool> {
        let mut found = Vec::new();
        let initialised = self.initialised().await?;
        let foreign: Vec<u64> = {
            let alloc = self.alloc.borrow();
            let all = alloc.all_from_home(initialised);
            all.filter(|index| !alloc.held.contains_key(index)).take(most).collect()
        };
        for part in foreign.chunks(PEEK_BATCH) {
            found.extend(self.with_room(part).await?);
            if found.len() >= CANDIDATES {
                break;
            }
        }
        found.truncate(CANDIDATES);
        found.sort_unstable();
        let mut taken = 0;
        for (_, index) in found.iter().rev() {
            match self.locks.acquire(self.group_lock(*index)).await {
                Ok(_) => taken += 1,
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                // Its holder died or does not give it up, or its header is damaged: there are more.
                Err(e) => tracing::warn!(event = "cluster", index, error = %e, "stays there"),
            }
            if taken == 2 {
                break;
            }
        }
        Ok(taken > 0)
    }

    /// Those of these groups of other hosts in which there is room for what was missed, and how
    /// much is free in them.
    async fn with_room(&self, groups: &[u64]) -> Result<Vec<(u32, u64)>> {
        let missed = self.alloc.borrow().missed;
        let peeks = groups.iter().map(|index| self.peek_group(*index));
        let mut found = Vec::new();
        for (index, peek) in groups.iter().zip(join_all(peeks).await) {
            let (lock, header) = match peek {
                Ok(Some((lock, Some(header)))) => (lock, header),
                // No group for files, or nobody can tell.
                Ok(_) => continue,
                Err(e) if e.kind == Kind::Io => continue,
                Err(e) => return Err(e),
            };
            if lock.holder.is_some_and(|holder| self.members.is_unrecovered(holder)) {
                continue;
            }
            let room = Room::of(&header.bitmap, missed.len);
            self.alloc.borrow_mut().saw(*index, room);
            if self.alloc.borrow().rooms.allow(room, missed) {
                found.push((room.free, *index));
            }
        }
        Ok(found)
    }

    /// Runs an operation; when no space is left, other hosts are asked for some and it runs again.
    pub(crate) async fn with_space<T>(&self, op: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let _operation = self.lifecycle.operation()?;
        let answer = self.retry_for_space(op).await;
        // What it says of the volume ("exists", attributes) may be of the past on a host that was
        // stopped meanwhile.
        self.device.wait_for_lease().await?;
        answer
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
                        self.settle_freed().await?;
                    } else if !self.seek_space(&mut waits).await? {
                        return Err(e);
                    }
                }
                other => return other,
            }
        }
        op().await
    }

    /// Space of the volume, as last seen. A group that cannot be read has none.
    pub fn space(&self) -> Boxed<'_, Result<Space>> {
        Box::pin(async move {
            let initialised = self.initialised().await?;
            let to_read = self.alloc.borrow_mut().unread(initialised);
            for chunk in to_read.chunks(32) {
                let peeks = chunk.iter().map(async |index| (*index, self.peek_group(*index).await));
                for (index, peek) in join_all(peeks).await {
                    match peek {
                        Ok(seen) => {
                            let header = seen.and_then(|(_, header)| header);
                            let free = header.map_or(0, |header| header.bitmap.count_free());
                            self.alloc.borrow_mut().saw(index, Room::new(free));
                        }
                        Err(e) if e.kind == Kind::Io => {
                            if self.alloc.borrow_mut().could_not_see(index) {
                                let error = &e;
                                tracing::warn!(event = "cluster", index, %error, "is not counted");
                            }
                        }
                        Err(e) => return Err(e),
                    }
                }
            }
            let per_group = self.sb.group_blocks - 2;
            let sums = self.alloc.borrow().space(initialised);
            Ok(Space {
                total: self.sb.group_count * u64::from(per_group),
                free: sums.free,
                available: sums.for_users,
                available_to_root: sums.for_root,
            })
        })
    }
}
