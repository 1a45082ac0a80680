//! A place for the journal of a host whose slot has none: an empty group, from wherever there is
//! one.

use std::ops::Range;

use futures_util::future::join_all;
use lunfs_format::{
    BlockNo, Group, HeartbeatState, Holder, Lock, LockMode, LockObject, Lvb, Request,
};

use crate::device::Settled;
use crate::error::{Error, Kind, Result};
use crate::lock::lvb_matches;
use crate::lock::state::{Judged, judge};
use crate::membership::Intent;
use crate::membership::liveness::{claim_wait, interval};
use crate::store::allocate::PEEK_BATCH;
use crate::volume::Volume;

/// How often a joiner without place for a journal looks for a group that another host let go.
const ASK_ROUNDS: u32 = 12;
/// How often it looks at one that it has just asked for.
const ASKED_LOOKS: u32 = 4;

/// What a look at groups found.
enum Place {
    /// An empty one, which is the journal of this host now.
    Ours(BlockNo),
    /// One that looks empty, but has a holder who lives.
    Held(u64, Holder),
    None,
}

impl Volume {
    /// Takes an empty group for the journal: named in our heartbeat first, so that whoever recovers
    /// us knows where to look, then taken by its lock.
    pub(crate) async fn new_journal(&self) -> Result<BlockNo> {
        let mut from = 1;
        loop {
            let initialised = self.store.initialised().await?;
            if let Place::Ours(start) = self.journal_among(from..initialised).await? {
                return Ok(start);
            }
            from = initialised;
            if !self.grow_past(initialised).await? {
                return Err(Error::new(
                    Kind::NoSpace,
                    "no empty cluster is left for this host's journal; free some space on another \
                     host",
                ));
            }
        }
    }

    /// Has more groups than `seen` initialised. Who is at it, or died in it, is waited for, but
    /// not for ever: its journal may be one that nobody can replay.
    async fn grow_past(&self, seen: u64) -> Result<bool> {
        if seen >= self.sb.group_count {
            return Ok(false);
        }
        let has_grown = async || {
            Ok(self.store.initialised().await? > seen
                || self.store.extend_init_limit(false).await?)
        };
        self.members.recover_until(has_grown).await
    }

    /// Takes the last of these groups that is empty.
    async fn journal_among(&self, groups: Range<u64>) -> Result<Place> {
        let mut rest = groups.rev();
        let mut place = Place::None;
        loop {
            let some: Vec<u64> = rest.by_ref().take(PEEK_BATCH).collect();
            if some.is_empty() {
                return Ok(place);
            }
            let start = |index: u64| self.members.geometry().group_start(index);
            let reads =
                join_all(some.iter().map(|index| self.locks.read_lock(start(*index)))).await;
            for (index, read) in some.into_iter().zip(reads) {
                let (lock, body) = match read {
                    // One bad block is no reason to find none elsewhere.
                    Err(e) if e.kind == Kind::Io => continue,
                    read => read?,
                };
                let start = start(index);
                let Some(lock) = lock else { continue };
                let judged =
                    judge(&lock, self.members.me(), |slot| self.members.known_incarnation(slot));
                if !self.is_empty_group(&lock, &judged, &body, start) {
                    continue;
                }
                match judged {
                    Judged::Held(holder) => place = Place::Held(index, holder),
                    _ if self.make_journal(start, &lock).await? => return Ok(Place::Ours(start)),
                    _ => {}
                }
            }
        }
    }

    /// `false`: another host was faster.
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

    /// Has live hosts show their space and let go of an empty group, and takes one for a journal.
    /// A host that once filled the volume holds all groups, empty as they may be by now.
    pub(crate) async fn ask_for_a_journal(&self) -> Result<Option<BlockNo>> {
        tracing::info!(event = "no_journal", "no free cluster for a journal: asking other hosts");
        let mut to_ask = self.members.other_hosts().await?;
        let pause = interval(self.sb.timing) / 4;
        // A look at all groups of a large volume takes seconds.
        let end = self.device.now() + claim_wait(self.sb.timing);
        for _ in 0..ASK_ROUNDS {
            to_ask = self.store.request_space(to_ask).await?;
            self.device.sleep_about(pause).await;
            let mut place = self.journal_among(1..self.store.initialised().await?).await?;
            if let Place::Held(index, holder) = place {
                let start = self.members.geometry().group_start(index);
                self.members.ring(holder, &[start], Request::LetGo).await?;
                for _ in 0..ASKED_LOOKS {
                    self.device.sleep_about(pause / ASKED_LOOKS).await;
                    place = self.journal_among(index..index + 1).await?;
                    if let Place::Ours(_) = place {
                        break;
                    }
                }
            }
            if let Place::Ours(start) = place {
                return Ok(Some(start));
            }
            if self.device.now() >= end {
                break;
            }
        }
        Ok(None)
    }

    /// Recovers dead hosts until one was. On a full volume whose hosts all died, nobody could come
    /// back otherwise.
    pub(crate) async fn recover_anybody(&self) -> Result<bool> {
        tracing::warn!(event = "no_journal", "no place for a journal: looking for dead hosts");
        let before = self.counters().takeovers;
        self.members.recover_until(async || Ok(self.counters().takeovers > before)).await
    }

    /// Does this group have nothing? Of one that somebody holds, the header on the disk is a
    /// hint.
    fn is_empty_group(&self, lock: &Lock, judged: &Judged, body: &[u8], start: BlockNo) -> bool {
        let settled = match judged {
            Judged::Free => lvb_matches(&lock.lvb, body),
            Judged::Stale(_) | Judged::Held(_) => true,
            _ => false,
        };
        settled
            && lock.object == LockObject::Group
            && Group::decode(body, self.sb.volume, start.plus(1))
                .is_ok_and(|c| c.version >= lock.lvb.version && c.is_empty())
    }
}
