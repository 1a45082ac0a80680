//! Finds an empty group for the journal of a host whose slot has none.

use std::ops::Range;

use futures_util::future::join_all;
use lunfs_format::{
    BlockNo, Group, HeartbeatState, Holder, Lock, LockMode, LockObject, Lvb, Request,
};

use crate::device::Settled;
use crate::error::{Error, Kind, Result};
use crate::lock::lvb_matches;
use crate::lock::state::{LockState, classify};
use crate::membership::Intent;
use crate::membership::liveness::{claim_wait, interval};
use crate::store::allocate::PEEK_BATCH;
use crate::volume::Volume;

/// The last groups, which are searched before more are initialised.
const FIRST_SEARCH: u64 = 512;
/// Scans for a group that another host has released.
const REQUEST_ROUNDS: u32 = 12;
/// Polls of a group after requesting its release.
const RELEASE_POLLS: u32 = 4;

/// The result of a search for an empty group.
enum Search {
    /// This group is now this host's journal.
    Acquired(BlockNo),
    /// This group appears empty, but a live host holds it.
    Held(u64, Holder),
    None,
}

impl Volume {
    /// Turns an empty group into this host's journal, initialising more groups if necessary.
    pub(super) async fn new_journal(&self) -> Result<BlockNo> {
        // Initialising groups is cheaper than reading all of a large volume.
        let first = self.store.read_init_limit().await?.saturating_sub(FIRST_SEARCH).max(1);
        let mut from = first;
        loop {
            let initialised = self.store.read_init_limit().await?;
            if let Search::Acquired(start) = self.acquire_empty_group(from..initialised).await? {
                return Ok(start);
            }
            from = initialised;
            if !self.grow_past(initialised).await? {
                if let Search::Acquired(start) = self.acquire_empty_group(1..first).await? {
                    return Ok(start);
                }
                return Err(Error::new(
                    Kind::NoSpace,
                    "no empty group is left for this host's journal; free some space on another \
                     host",
                ));
            }
        }
    }

    /// Raises the initialised limit above `seen`. The wait for another holder of the limit's lock
    /// is bounded: it may be dead with a journal that cannot be replayed.
    async fn grow_past(&self, seen: u64) -> Result<bool> {
        if seen >= self.members.group_count() {
            return Ok(false);
        }
        let has_grown = async || {
            Ok(self.store.read_init_limit().await? > seen
                || self.store.extend_init_limit(false).await?)
        };
        self.members.recover_until("another host to initialise more groups", has_grown).await
    }

    /// Acquires the last empty group in `groups`.
    async fn acquire_empty_group(&self, groups: Range<u64>) -> Result<Search> {
        let mut rest = groups.rev();
        let mut found = Search::None;
        loop {
            let batch: Vec<u64> = rest.by_ref().take(PEEK_BATCH).collect();
            if batch.is_empty() {
                return Ok(found);
            }
            let start = |index: u64| self.members.geometry().group_start(index);
            let reads =
                join_all(batch.iter().map(|index| self.locks.read_lock(start(*index)))).await;
            for (index, read) in batch.into_iter().zip(reads) {
                let (lock, header) = match read {
                    // One bad block must not end the search.
                    Err(e) if e.kind == Kind::Io => continue,
                    read => read?,
                };
                let start = start(index);
                let Some(lock) = lock else { continue };
                let state =
                    classify(&lock, self.members.me(), |slot| self.members.known_incarnation(slot));
                if !self.is_empty_group(&lock, &state, &header, start) {
                    continue;
                }
                match state {
                    LockState::Held(holder) => found = Search::Held(index, holder),
                    _ if self.make_journal(start, &lock).await? => {
                        return Ok(Search::Acquired(start));
                    }
                    _ => {}
                }
            }
        }
    }

    /// Names the group in the heartbeat, then converts its lock, so that recovery finds the journal
    /// after any crash. Returns `false` if another host won the race.
    async fn make_journal(&self, start: BlockNo, lock: &Lock) -> Result<bool> {
        self.members
            .announce(Intent { state: HeartbeatState::Joining, journal: Some(start) })
            .await?;
        let ours = Lock {
            mode: LockMode::Free,
            object: LockObject::Journal,
            holder: None,
            generation: lock.generation.next(),
            nonce: self.device.nonce(),
            lvb: Lvb::default(),
            giver: None,
            payload: u64::from(self.members.slot().0),
        };
        Ok(matches!(self.locks.swap_lock(start, lock, &ours).await?, Settled::Won))
    }

    /// Asks live hosts to publish their free space and release an empty group, and acquires it. A
    /// host that once filled the volume holds all groups, even those that are empty again.
    pub(super) async fn request_journal_group(&self) -> Result<Option<BlockNo>> {
        tracing::info!(event = "no_journal", "no free group for a journal: asking other hosts");
        let mut to_ask = self.members.other_hosts().await?;
        let pause = interval(self.sb.timing) / 4;
        // Scanning all groups of a large volume takes seconds.
        let end = self.device.now() + claim_wait(self.sb.timing);
        for _ in 0..REQUEST_ROUNDS {
            to_ask = self.store.request_space(to_ask).await?;
            self.device.sleep_with_jitter(pause).await;
            let mut found =
                self.acquire_empty_group(1..self.store.read_init_limit().await?).await?;
            if let Search::Held(index, holder) = found {
                let start = self.members.geometry().group_start(index);
                self.members.ring(holder, &[start], Request::Release).await?;
                for _ in 0..RELEASE_POLLS {
                    self.device.sleep_with_jitter(pause / RELEASE_POLLS).await;
                    found = self.acquire_empty_group(index..index + 1).await?;
                    if let Search::Acquired(_) = found {
                        break;
                    }
                }
            }
            if let Search::Acquired(start) = found {
                return Ok(Some(start));
            }
            if self.device.now() >= end {
                break;
            }
        }
        Ok(None)
    }

    /// Tries to recover at least one dead host. Otherwise a full volume whose hosts all died could
    /// never be mounted again.
    pub(super) async fn recover_any_host(&self, dead: &[Holder]) -> Result<bool> {
        tracing::warn!(event = "no_journal", "no space for a journal: checking for dead hosts");
        let before = self.counters().takeovers;
        let what = "space for a journal: the volume is full, but a takeover may free some";
        // All that are known to be dead: the next attempt would begin the waits for them anew.
        Ok(self.members.recover_foreign_hosts(dead).await?
            || self
                .members
                .recover_until(what, async || Ok(self.counters().takeovers > before))
                .await?)
    }

    /// Whether a group is empty. The on-disk header of a held group is only a hint.
    fn is_empty_group(
        &self,
        lock: &Lock,
        state: &LockState,
        header: &[u8],
        start: BlockNo,
    ) -> bool {
        let settled = match state {
            LockState::Free => lvb_matches(&lock.lvb, header),
            LockState::Stale(_) | LockState::Held(_) => true,
            _ => false,
        };
        settled
            && lock.object == LockObject::Group
            && Group::decode(header, self.sb.volume, start.plus(1))
                .is_ok_and(|c| c.version >= lock.lvb.version && c.is_empty())
    }
}
