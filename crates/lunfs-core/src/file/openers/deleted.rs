//! Deleted files that programs of other hosts have open.
//!
//! ```text
//!  host that deletes                                host that may have the file open
//!  the last name goes, the file is an orphan
//!  rings at all live hosts: look at these files -->  opens them only if they have a name
//!                                                    open here? takes the lock, records that
//!  the entry is served  <--------------------------  marks the entry as served
//!  takes the lock, reads the records
//!    of no live host: frees the file
//!    of one:          keeps it  <------------------  the last handle is closed: rings again
//! ```
//!
//! Invariants:
//! - A deleted file is freed only when each host that was live after its last name had gone has
//!   answered or is gone, and no record of a live host is left.
//! - A host that has answered for a file opens no new handle of it, but beside one that it has.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_format::{BellState, BlockNo, DOORBELL_LOCKS, Doorbell, Holder, Request};

use super::entries;
use crate::env::Instant;
use crate::error::{Kind, Result};
use crate::file::Files;
use crate::inode::handles::decoded;
use crate::store::load::HeldTree;
use crate::types::FileId;

/// Files that hosts are asked about at once: two entries of a doorbell. The others are left to
/// those who need a lock, perhaps to answer a question.
const BATCH: usize = 2 * DOORBELL_LOCKS;
/// How long an answer is waited for before the question is withdrawn.
const ANSWER_MAX: Duration = Duration::from_secs(20);
/// Shortest and longest pause between two looks at a question.
const POLL: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(50));
/// How long a file that is open elsewhere is left alone if no host says that it was closed.
const KEPT: Duration = Duration::from_secs(30);
/// Files without names, or that may have none, of which a host remembers that.
const SUSPECTS_MAX: usize = 16_384;
/// How often a host tries to tell another one that it has closed a deleted file.
const TRIES: u32 = 8;

/// Files that must not be opened before a look whether they still have a name: those that another
/// host asked about, and those that this one is about to free. The oldest are forgotten first; a
/// program that looks a file up and then opens it is faster than so many deletions.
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

/// A deleted file that this host has listed and other hosts have open.
struct Kept {
    by: Vec<Holder>,
    until: Instant,
}

/// What this host knows of deleted files.
#[derive(Default)]
pub struct Deleted {
    suspects: Suspects,
    /// Files that other hosts are to be asked about, and whether they all have answered.
    questions: BTreeMap<FileId, Option<bool>>,
    kept: BTreeMap<FileId, Kept>,
}

impl Deleted {
    /// May this file have lost its name?
    pub fn is_suspect(&self, file: FileId) -> bool {
        self.suspects.since.contains_key(&file.addr)
    }

    /// It has one.
    pub fn clear(&mut self, file: FileId) {
        self.suspects.remove(file.addr);
    }

    /// Questions that wait to be asked, some at a time.
    fn next_batch(&self) -> Vec<FileId> {
        let waiting = self.questions.iter().filter(|(_, answer)| answer.is_none());
        waiting.map(|(file, _)| *file).take(BATCH).collect()
    }
}

impl Files {
    /// Those of these deleted files that no other live host has open, and none will open. The
    /// others are tried again later.
    pub(in crate::file) async fn closed_elsewhere(&self, files: &[FileId]) -> Result<Vec<FileId>> {
        for file in files {
            self.deleted.borrow_mut().suspects.add(file.addr);
        }
        if self.device.env.fence.is_alone(self.members.slot(), self.sb.slot_count) {
            return Ok(files.to_vec());
        }
        let mut closed = Vec::new();
        for file in self.ask_about(files).await? {
            match self.openers_of_deleted(file).await {
                Ok(by) if !by.is_empty() => self.keep_for_others(file, by),
                Ok(_) => closed.push(file),
                // It was freed meanwhile, or half of that was done: whoever frees it finds out.
                Err(e) if e.kind == Kind::Stale => closed.push(file),
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                Err(e) => {
                    let error = &e;
                    tracing::warn!(event = "reap", file = %file.addr, %error, "it stays for now");
                    self.keep_for_others(file, Vec::new());
                }
            }
        }
        self.deleted.borrow_mut().kept.retain(|file, _| !closed.contains(file));
        Ok(closed)
    }

    /// Is it known that another host has this deleted file open, and too early to ask again?
    pub(in crate::file) fn is_kept_for_others(&self, file: FileId) -> bool {
        let deleted = self.deleted.borrow();
        deleted.kept.get(&file).is_some_and(|kept| {
            self.device.now() < kept.until
                && !kept.by.iter().any(|host| self.members.is_over(*host))
        })
    }

    fn keep_for_others(&self, file: FileId, by: Vec<Holder>) {
        let until = self.device.now() + KEPT;
        let slots: Vec<u32> = by.iter().map(|host| host.slot.0).collect();
        if self.deleted.borrow_mut().kept.insert(file, Kept { by, until }).is_none() {
            tracing::info!(event = "deleted_open", file = %file.addr, ?slots, "open elsewhere");
        }
    }

    async fn openers_of_deleted(&self, file: FileId) -> Result<Vec<Holder>> {
        let _guard = self.locks.acquire(file).await?;
        let (store, xattrs) =
            (HeldTree { store: &self.store, id: file }, self.inodes.current(file).xattrs);
        let openers = decoded(&entries(&store, &xattrs).await?);
        let elsewhere = openers.iter().filter(|opener| self.is_elsewhere(file, opener));
        Ok(elsewhere.map(|opener| opener.host).collect())
    }

    /// Asks all other live hosts about deleted files, together with those that other tasks want to
    /// know about. Returns the files about which every host has answered.
    async fn ask_about(&self, files: &[FileId]) -> Result<Vec<FileId>> {
        let mut answered = Vec::new();
        for file in files {
            loop {
                let known = *self.deleted.borrow_mut().questions.entry(*file).or_default();
                if let Some(is_answered) = known {
                    answered.extend(is_answered.then_some(*file));
                    break;
                }
                // All of `files` wait by now, so that the first round takes them together.
                for other in files {
                    self.deleted.borrow_mut().questions.entry(*other).or_default();
                }
                let _turn = self.asking.lock().await;
                let batch = self.deleted.borrow().next_batch();
                let told = self.ask_hosts(&batch).await;
                let is_answered = matches!(told, Ok(true));
                for asked in batch {
                    self.deleted.borrow_mut().questions.insert(asked, Some(is_answered));
                }
                if let Err(e) = told {
                    if e.kind == Kind::Stopped {
                        return Err(e);
                    }
                    tracing::warn!(event = "reap", error = %e, "hosts cannot be asked");
                }
            }
        }
        for file in files {
            self.deleted.borrow_mut().questions.remove(file);
            if !answered.contains(file) {
                self.keep_for_others(*file, Vec::new());
            }
        }
        Ok(answered)
    }

    /// Rings at all other live hosts and waits until each has looked at these files. `false`: one
    /// did not in time.
    async fn ask_hosts(&self, files: &[FileId]) -> Result<bool> {
        if files.is_empty() || self.lifecycle.is_closing() {
            return Ok(files.is_empty());
        }
        let hosts = self.members.living_hosts().await?;
        let locks: Vec<BlockNo> = files.iter().map(|file| file.addr).collect();
        let extent_ranges = || locks.chunks(DOORBELL_LOCKS);
        let questions =
            hosts.iter().flat_map(|host| extent_ranges().map(|part| self.ask_host(*host, part)));
        let mut is_answered = true;
        for answer in join_all(questions).await {
            is_answered &= answer?;
        }
        Ok(is_answered)
    }

    /// Has one host look at up to 32 files. `false`: it did not in time.
    async fn ask_host(&self, host: Holder, files: &[BlockNo]) -> Result<bool> {
        let end = self.device.now() + ANSWER_MAX;
        let mut asked: Option<(u32, Doorbell)> = None;
        let mut pause = POLL.0;
        let is_answered = loop {
            match &asked {
                None => asked = self.members.ring_at(host, files, Request::LookAtRanges).await?,
                Some((entry, bell)) if self.is_served(host, *entry, bell).await? => break true,
                Some(_) => {}
            }
            match self.members.recover_holder_if_dead(host).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                // A slot that cannot be read now may be read later.
                Ok(()) | Err(_) => {}
            }
            if self.is_gone(host) {
                break true;
            }
            if self.lifecycle.is_closing() || self.device.now() >= end {
                break false;
            }
            self.device.sleep_about(pause).await;
            pause = (pause * 3 / 2).min(POLL.1);
        };
        if let (Some((entry, bell)), false) = (asked, is_answered) {
            // It would keep others from ringing there.
            let withdrawn =
                Doorbell { state: BellState::Served, nonce: self.device.nonce(), ..bell.clone() };
            self.members
                .region
                .swap_bell(&self.device, host.slot, entry, &bell, &withdrawn)
                .await?;
        }
        Ok(is_answered)
    }

    /// While somebody waits at an entry, only its host and the ringer change it.
    async fn is_served(&self, host: Holder, entry: u32, bell: &Doorbell) -> Result<bool> {
        let whole = self.members.region.read_whole(&self.device, host.slot).await?;
        let bells = self.members.region.bells(host.slot, self.members.region.doorbell(&whole));
        let now = bells.iter().find(|(other, _)| *other == entry);
        Ok(now.is_some_and(|(_, now)| now.nonce != bell.nonce))
    }

    /// Has the program of this host ended, recovered or not?
    fn is_gone(&self, host: Holder) -> bool {
        let last = self
            .members
            .last_seen(host.slot)
            .filter(|heartbeat| heartbeat.incarnation == host.incarnation);
        self.members.is_over(host)
            || last.is_some_and(|heartbeat| self.members.is_proven_gone(&heartbeat))
    }

    /// Another host asks about these files: they may be deleted, or closed where it has some that
    /// this one keeps. When this returns, what is deleted and open here says so in its body.
    pub(crate) async fn answer_deleted_query(&self, locks: &[BlockNo]) -> Result<()> {
        let closed: Vec<FileId> = {
            let mut deleted = self.deleted.borrow_mut();
            locks.iter().for_each(|file| deleted.suspects.add(*file));
            let closed = deleted.kept.extract_if(.., |file, _| locks.contains(&file.addr));
            closed.map(|(file, _)| file).collect()
        };
        closed.into_iter().for_each(|file| self.reap_soon(file));
        for file in self.used_at(locks) {
            if !self.inodes.is_open(file) {
                // The body still says so: removing the record has failed before.
                self.remove_record(file);
                continue;
            }
            match self.record_if_deleted(file).await {
                // It was freed before somebody asked, by an older host.
                Err(e) if e.kind == Kind::Stale => {}
                other => other?,
            }
        }
        Ok(())
    }

    /// The files at these addresses that programs of this host have open, or that say so.
    fn used_at(&self, locks: &[BlockNo]) -> Vec<FileId> {
        let inodes = self.inodes.states.borrow();
        let births = |addr| FileId { addr, birth: 0 }..=FileId { addr, birth: u64::MAX };
        let here = locks.iter().flat_map(|addr| inodes.range(births(*addr)));
        here.filter(|(_, inode)| inode.handles.is_needed()).map(|(file, _)| *file).collect()
    }

    async fn record_if_deleted(&self, file: FileId) -> Result<()> {
        let guard = self.locks.acquire(file).await?;
        if self.inodes.current(file).nlink > 0 {
            return Ok(());
        }
        self.record_handles(&guard).await
    }

    /// The last handle of a deleted file was closed here: whoever has listed the file frees it.
    pub(super) fn tell_closed(&self, file: FileId) {
        self.lifecycle.spawn_service(&self.weak, move |files| async move {
            // Who cannot be told asks again after a while.
            let Ok(hosts) = files.members.living_hosts().await else { return };
            for host in hosts {
                for _ in 0..TRIES {
                    match files.members.ring(host, &[file.addr], Request::LookAtRanges).await {
                        Ok(false) => files.device.sleep_about(POLL.1).await,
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
    fn the_oldest_suspects_are_forgotten_first() {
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
