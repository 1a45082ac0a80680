//! Mounting: acquires a slot and a journal.
//!
//! ```text
//! liveness lock -> slot Free->Joining -> heartbeats start -> journal named in the heartbeat
//!           -> its group acquired -> orphan list, journal header -> Live
//! ```
//!
//! Each step is durable before the next begins. A crash between any two leaves a slot that other
//! hosts recover. A group that was named but not acquired is not a journal, as its lock shows.
//!
//! The submodule `journal` finds a group for the journal if the slot has none.

mod journal;

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};
use lunfs_format::{
    BLOCK, BlockNo, Group, Heartbeat, HeartbeatState, JOURNAL_ORPHANS, JOURNAL_RING, Superblock,
};

use crate::device::{Device, HANG_MAX, Settled};
use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::format::{empty_directory, ensure_locking_fits, lock_block, read_superblock};
use crate::journal::replay::newest_header;
use crate::lifecycle::Lifecycle;
use crate::lock::state::{acquired, prepared};
use crate::lock::table::LockId;
use crate::membership::{Intent, UnusableSlots, ensure_same_fence};
use crate::reservation::RETRY_PAUSE;
use crate::store::journal::Journal;
use crate::types::{Boxed, FileId, MountOptions};
use crate::volume::Volume;

/// How often a mount starts again after it has lost its position to another joining host.
const RACES_MAX: u32 = 10;

/// Reads the superblock, and fails if this LUN cannot fence or lock as the volume needs.
pub async fn read_mountable_superblock(env: &Env) -> Result<Superblock> {
    let sb = read_superblock(env).await?;
    ensure_same_fence(env, &sb)?;
    ensure_locking_fits(env, &sb)?;
    Ok(sb)
}

/// Drops the queued tasks of an attempt that fails or is cancelled: they would keep its volume in
/// memory. Their work stays on the orphan list of the recovered slot, for its next host.
struct Unserved<'a>(Option<&'a Lifecycle>);

impl Drop for Unserved<'_> {
    fn drop(&mut self) {
        drop(self.0.map(|lifecycle| lifecycle.task_queue.take()));
    }
}

impl Volume {
    /// Mounts the volume as a new host. The caller must poll `serve` from now on.
    pub fn mount(env: Env, options: MountOptions) -> Boxed<'static, Result<Rc<Volume>>> {
        Box::pin(async move {
            if options.name.is_empty() || options.name.len() > 64 {
                return Err(Error::new(Kind::Invalid, "a host name has 1 to 64 bytes"));
            }
            let (mut unfit, mut races) = (UnusableSlots::new(), 0);
            let mut earlier: Option<Rc<Volume>> = None;
            loop {
                let volume = Volume::open(env.clone(), options.clone()).await?;
                if let Some(earlier) = earlier.replace(volume.clone()) {
                    volume.members.inherit(&earlier.members).await;
                }
                let mut unserved = Unserved(Some(&volume.lifecycle));
                let join = pin!(volume.join(&mut unfit));
                let joined = match select(join, pin!(volume.members.run_intents())).await {
                    Either::Left((joined, _)) => joined,
                    Either::Right(_) => unreachable!("it never returns"),
                };
                match joined {
                    Ok(true) => {
                        unserved.0 = None;
                        return Ok(volume.clone());
                    }
                    Ok(false) => {}
                    Err(_) if volume.has_lost_position() && races < RACES_MAX => {
                        races += 1;
                        volume.device.sleep_with_jitter(RETRY_PAUSE * races).await;
                    }
                    Err(e) => {
                        // The key in a slot that was not freed stays, for its takeover.
                        if !volume.members.has_slot() {
                            volume.device.close();
                            volume.members.unregister().await;
                        }
                        return Err(e);
                    }
                }
            }
        })
    }

    /// A host without a slot.
    pub(crate) async fn open(env: Env, options: MountOptions) -> Result<Rc<Volume>> {
        let sb = read_mountable_superblock(&env).await?;
        let device = Device::new(env, sb.logical_block);
        // There is no lease without a slot; the only write until then acquires the slot.
        device.set_lease(Instant::FAR);
        Ok(Volume::new(sb, device, options))
    }

    /// Whether another joining host may have taken our position in the intent area.
    fn has_lost_position(&self) -> bool {
        self.device.intents.get().is_some() && self.device.is_held() && !self.members.has_slot()
    }

    /// One attempt to join. Returns `false` if a retry may succeed: either there was no space for a
    /// journal and a recovery has since freed a slot that has one, or a slot is unusable and
    /// was added to `unfit`.
    async fn join(&self, unfit: &mut UnusableSlots) -> Result<bool> {
        let acquired = self.acquire_slot(unfit).await;
        let Ok(Some(joined)) = acquired else {
            self.members.close_position().await;
            return acquired.map(|_| false);
        };
        self.store.set_slot(joined.slot);
        tracing::info!(event = "joining", slot = joined.slot.0, incarnation = joined.incarnation.0);
        let setup = Box::pin(async {
            let done = self.set_up(joined.journal).await;
            if let Some(why) = self.device.stop_reason() {
                // A write may still land, so this process makes no further attempt.
                return done.and(Err(Error::new(Kind::Stopped, why)));
            }
            if matches!(done, Ok(true)) {
                return done;
            }
            self.members.abort_join().await?;
            match done {
                Err(e)
                    if joined.journal.is_some() && matches!(e.kind, Kind::Corrupt | Kind::Io) =>
                {
                    tracing::error!(
                        event = "journal_unfit",
                        slot = joined.slot.0,
                        error = %e,
                        "trying another slot"
                    );
                    unfit.push((joined.slot, e));
                    Ok(false)
                }
                done => done,
            }
        });
        let is_set_up = Cell::new(false);
        let heartbeats = Box::pin(self.members.heartbeat_loop(|| is_set_up.get()));
        let done = match select(setup, heartbeats).await {
            Either::Left((Ok(true), heartbeats)) => {
                is_set_up.set(true);
                self.members.heartbeat_now.notify_one();
                self.drain_heartbeats(heartbeats).await.map(|()| true)
            }
            Either::Left((done, _)) => done,
            Either::Right(((), setup)) => match self.device.stop_reason() {
                Some(why) => Err(Error::new(Kind::Stopped, why)),
                None => setup.await,
            },
        };
        if !done? {
            return Ok(false);
        }
        tracing::info!(event = "live", slot = joined.slot.0, incarnation = joined.incarnation.0);
        self.lifecycle.spawn(&self.weak, |volume| async move {
            if let Err(e) = volume.files.reap_orphans().await {
                tracing::warn!(event = "reap", error = %e, "cannot free all deleted files yet");
            }
        });
        Ok(true)
    }

    /// Without a slot, nothing shows whether a lost key was preempted by a takeover. So the mount
    /// fails instead of registering again.
    async fn acquire_slot(&self, unfit: &mut UnusableSlots) -> Result<Option<Heartbeat>> {
        match select(pin!(self.members.acquire_slot(unfit)), pin!(self.device.until_held())).await {
            Either::Left((joined, _)) => joined,
            Either::Right(_) => {
                let why = "the array dropped this machine's key while it was joining; try again";
                Err(Error::new(Kind::Busy, why))
            }
        }
    }

    /// Waits until all heartbeats in flight have completed.
    async fn drain_heartbeats(&self, heartbeats: impl Future<Output = ()> + Unpin) -> Result<()> {
        let timeout = self.device.sleep(HANG_MAX);
        if let Either::Right(_) = select(heartbeats, timeout).await {
            return Err(self
                .device
                .self_fence("a heartbeat of this host has been hanging for 30 s"));
        }
        self.device.stop_reason().map_or(Ok(()), |why| Err(Error::new(Kind::Stopped, why)))
    }

    /// Advances from Joining to Live, under the lease. Returns `false` if there was no space for a
    /// journal, but recovering a dead host has made one available.
    async fn set_up(&self, journal_before: Option<BlockNo>) -> Result<bool> {
        // From here on the slot names the process to kill if this host hangs.
        self.members.announce(self.members.intent.get()).await?;
        self.members.board.join(self.members.me()).await?;
        // Equivalent mutation (with true): one more read of the superblock.
        if !self.device.env.fence.is_private() {
            // `lunfs tune` may have run since the first read. From now on our slot excludes it.
            let env = &self.device.env;
            ensure_same_fence(env, &read_superblock(env).await?)?;
        }
        // A growth that has not seen our slot may end at any time.
        self.members.adopt_all_sizes().await?;
        let seen = self.members.region.scan(&self.device).await?;
        self.members.resolve_concurrent_join(&seen)?;
        self.members.note_used(&seen);
        for heartbeat in seen.iter().filter_map(|s| s.heartbeat.as_ref()) {
            self.members.observe(heartbeat, self.device.now());
        }
        // With a slot: of two hosts that join at once, at least one sees the other (R42).
        self.members.ensure_one_reservation(&|_| true).await?;
        let dead = self.members.dead_foreign_hosts(&seen);
        let group = match journal_before {
            Some(group) if self.members.is_journal_of(group, self.members.slot()).await? => group,
            Some(_) | None => match self.new_journal().await {
                Err(e) if e.kind == Kind::NoSpace => match self.request_journal_group().await? {
                    Some(group) => group,
                    None if self.recover_any_host(&dead).await? => return Ok(false),
                    None => return Err(e),
                },
                made => made?,
            },
        };
        let location = self.members.journal_location(group);
        let header = newest_header(&self.device, &location).await?;
        let orphans = group.plus(JOURNAL_ORPHANS);
        if header.is_none() {
            // No header was ever written, so the orphan list was never used.
            self.init_orphans(group).await?;
            // Old file data in the first block of the ring could be mistaken for a damaged record
            // after a crash.
            let ring = group.plus(JOURNAL_RING);
            self.device.write(ring, vec![0; BLOCK], false).await?;
        }
        let list = self
            .files
            .orphan_list_in(group)
            .await?
            .ok_or_else(|| Error::damaged(orphans, "the lock of the orphan list is missing"))?;
        self.store.set_orphan_list(list);
        let journal = Journal::begin(
            &self.device,
            self.sb.volume,
            self.members.me(),
            group,
            u64::from(self.sb.group_blocks),
            header.map_or(0, |h| h.version.count),
        )
        .await?;
        self.store.set_journal(journal.announcing_on(&self.members.board));
        if journal_before != Some(group) {
            self.members.board.note_blocks([group.plus(1)].into_iter());
            self.members.board.announce().await?;
        }
        self.members.has_journal.set(true);
        self.members.recover_foreign_hosts(&dead).await?;
        self.members.progress.set(lunfs_format::Heartbeat::FIRST_PROGRESS);
        self.members.announce(Intent { state: HeartbeatState::Live, journal: Some(group) }).await?;
        Ok(true)
    }

    /// Creates an empty orphan list: first its lock, held by this host, then its inode. After a
    /// crash between the two, the next host in the slot writes the inode.
    ///
    /// Other objects may have used these blocks while the group held files. The birth comes from
    /// the group's last header, so it is later than all of theirs.
    async fn init_orphans(&self, group: BlockNo) -> Result<()> {
        let at = group.plus(JOURNAL_ORPHANS);
        let bytes = self.device.read(group.plus(1), 1).await?;
        let header = Group::decode(&bytes, self.sb.volume, group.plus(1))
            .map_err(|e| Error::corrupt(group.plus(1), &e))?;
        let birth = header.version.count + 1;
        let found = match self.locks.read_lock(at).await {
            Ok((lock, _)) => lock,
            // Old file data: this was never an orphan list, so no host holds it.
            Err(e) if e.kind == Kind::Corrupt => None,
            Err(e) => return Err(e),
        };
        match found {
            // An earlier incarnation wrote this lock; the host that recovered it may hold it.
            Some(lock) if lock.generation.birth == birth => self.inherit_orphans(at, birth).await,
            Some(_) | None => {
                let lock = prepared(birth, self.members.me(), self.device.nonce());
                self.device.write(at, lock_block(self.sb.volume, at, &lock), true).await?;
                self.write_empty_orphans(at, birth).await
            }
        }
    }

    /// Acquires the existing lock of an orphan list, and writes the inode if its creator died
    /// before doing so.
    async fn inherit_orphans(&self, at: BlockNo, birth: u64) -> Result<()> {
        match self.locks.acquire(LockId::from(FileId { addr: at, birth })).await {
            // No inode of this birth: its creator died first, or the lock belonged to an
            // uncommitted file and another host has marked it deleted.
            Err(e) if matches!(e.kind, Kind::Corrupt | Kind::Stale) => {}
            held => return held.map(drop),
        }
        let (lock, _) = self.locks.read_lock(at).await?;
        if let Some(lock) = lock
            && let Settled::Won = self
                .locks
                .swap_lock(at, &lock, &acquired(&lock, self.members.me(), self.device.nonce()))
                .await?
        {
            return self.write_empty_orphans(at, birth).await;
        }
        Err(Error::new(Kind::Busy, format!("the orphan list at {at} changed; try again")))
    }

    async fn write_empty_orphans(&self, at: BlockNo, birth: u64) -> Result<()> {
        let blocks =
            empty_directory(self.sb.volume, at, birth, self.device.wall(), self.device.nonce());
        for (addr, bytes) in blocks.into_iter().filter(|(block, _)| *block != at) {
            self.device.write(addr, bytes, true).await?;
        }
        Ok(())
    }
}
