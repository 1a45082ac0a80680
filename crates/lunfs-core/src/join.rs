//! Joining: how a mount comes to a slot and a journal.
//!
//! | module | what it holds |
//! |---|---|
//! | `journal` | a place for the journal of a host that brought none |
//!
//! ```text
//! liveness lock -> slot Free->Joining -> heartbeats begin -> journal named in the heartbeat
//!           -> its group taken -> orphan directory, journal header -> Live
//! ```
//!
//! Each arrow is durable before the next begins. A crash between any two leaves a slot that others
//! recover; a journal group that was named but not taken is simply not a journal: its lock says
//! so.

pub(crate) mod journal;

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::{Either, select};
use lunfs_format::{BLOCK, BlockNo, Group, HeartbeatState, JOURNAL_ORPHANS, JOURNAL_RING};

use crate::device::{Device, HANG_MAX, Settled};
use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::format::{empty_directory, lock_block, read_superblock};
use crate::journal::replay::newest_header;
use crate::lock::state::{acquired, prepared};
use crate::lock::table::LockId;
use crate::membership::{Intent, Unfit};
use crate::store::journal::Journal;
use crate::types::{Boxed, FileId, MountOptions};
use crate::volume::Volume;

impl Volume {
    /// Mounts the volume as a new host. The caller must poll `serve` from now on.
    pub fn mount(env: Env, options: MountOptions) -> Boxed<'static, Result<Rc<Volume>>> {
        Box::pin(async move {
            if options.name.is_empty() || options.name.len() > 64 {
                return Err(Error::new(Kind::Invalid, "a host name has 1 to 64 bytes"));
            }
            let mut unfit = Unfit::new();
            loop {
                let joined = Volume::join(env.clone(), options.clone(), &mut unfit).await?;
                if let Some(volume) = joined {
                    return Ok(volume);
                }
            }
        })
    }

    /// One attempt. `None`: another one may do better. There was no place for a journal, but now a
    /// dead host has left a slot and its journal; or the journal that came with the slot is of no
    /// use, and the slot is among the `unfit`.
    async fn join(
        env: Env,
        options: MountOptions,
        unfit: &mut Unfit,
    ) -> Result<Option<Rc<Volume>>> {
        let sb = read_superblock(&env).await?;
        let device = Device::new(env, sb.logical_block);
        // Until a slot is ours, all we write is the compare-and-write that takes one.
        device.set_lease(Instant::FAR);
        let volume = Volume::new(sb, device, options);
        let joined = volume.members.take_slot(unfit).await?;
        volume.store.set_slot(joined.slot);
        tracing::info!(event = "joining", slot = joined.slot.0, incarnation = joined.incarnation.0);
        let setup = Box::pin(async {
            let done = volume.set_up(joined.journal).await;
            if matches!(done, Ok(true)) || volume.device.stopped().is_some() {
                return done;
            }
            volume.members.give_slot_back().await?;
            match done {
                Err(e)
                    if joined.journal.is_some() && matches!(e.kind, Kind::Corrupt | Kind::Io) =>
                {
                    tracing::error!(
                        event = "journal_unfit",
                        slot = joined.slot.0,
                        error = %e,
                        "another slot is tried"
                    );
                    unfit.push((joined.slot, e));
                    Ok(false)
                }
                done => done,
            }
        });
        let is_set_up = Cell::new(false);
        let heartbeats = Box::pin(volume.members.heartbeat_loop(|| is_set_up.get()));
        let done = match select(setup, heartbeats).await {
            Either::Left((Ok(true), heartbeats)) => {
                is_set_up.set(true);
                volume.members.heartbeat_now.notify_one();
                volume.hear_all(heartbeats).await.map(|()| true)
            }
            Either::Left((done, _)) => done,
            Either::Right(((), setup)) => match volume.device.stopped() {
                Some(why) => Err(Error::new(Kind::Stopped, why)),
                None => setup.await,
            },
        };
        if !done? {
            // What the recovery left to do is listed in the journal's group: whoever comes there
            // does it. The tasks would keep this volume in memory.
            drop(volume.lifecycle.to_run.borrow_mut().take());
            return Ok(None);
        }
        tracing::info!(event = "live", slot = joined.slot.0, incarnation = joined.incarnation.0);
        volume.lifecycle.spawn(&volume.weak, |volume| async move {
            if let Err(e) = volume.files.reap_orphans().await {
                tracing::warn!(event = "reap", error = %e, "some deleted files stay for now");
            }
        });
        Ok(Some(volume))
    }

    /// Ends when every heartbeat so far was answered.
    async fn hear_all(&self, heartbeats: impl Future<Output = ()> + Unpin) -> Result<()> {
        let late = self.device.sleep(HANG_MAX);
        if let Either::Right(_) = select(heartbeats, late).await {
            return Err(self.device.self_fence("a pulse of this host has been hanging for 30 s"));
        }
        self.device.stopped().map_or(Ok(()), |why| Err(Error::new(Kind::Stopped, why)))
    }

    /// Everything between the slot and being live, under the lease. `false`: there was no place for
    /// a journal, but somebody dead has left one meanwhile.
    async fn set_up(&self, journal: Option<BlockNo>) -> Result<bool> {
        // From here on the slot says which process to end if it hangs.
        self.members.announce(self.members.intent.get()).await?;
        let seen = self.members.region.scan(&self.device).await?;
        self.members.refuse_twin(&seen)?;
        for heartbeat in seen.iter().filter_map(|s| s.heartbeat.as_ref()) {
            self.members.observe(heartbeat, self.device.now());
        }
        let group = match journal {
            Some(group) if self.members.is_journal_of(group, self.members.slot()).await? => group,
            Some(_) | None => match self.new_journal().await {
                Err(e) if e.kind == Kind::NoSpace => match self.ask_for_a_journal().await? {
                    Some(group) => group,
                    None if self.recover_anybody().await? => return Ok(false),
                    None => return Err(e),
                },
                made => made?,
            },
        };
        let place = self.members.journal_place(group);
        let header = newest_header(&self.device, &place).await?;
        let orphans = group.plus(JOURNAL_ORPHANS);
        if header.is_none() {
            // No header was ever written, so nothing was ever listed either.
            self.init_orphans(group).await?;
            // What a file left in the first block of the ring could be a damaged record of ours.
            let ring = group.plus(JOURNAL_RING);
            self.device.write(ring, vec![0; BLOCK], false).await?;
        }
        let directory = self.files.orphan_list_in(group).await?.ok_or_else(|| {
            Error::damaged(orphans, "the lock of an orphan directory is not here")
        })?;
        self.store.set_orphan_list(directory);
        let journal = Journal::begin(
            &self.device,
            self.sb.volume,
            self.members.me(),
            group,
            u64::from(self.sb.group_blocks),
            header.map_or(0, |h| h.version.count),
        )
        .await?;
        self.store.set_journal(journal);
        self.members.has_journal.set(true);
        self.members.recover_strangers(&seen).await?;
        self.members.progress.set(1);
        self.members.announce(Intent { state: HeartbeatState::Live, journal: Some(group) }).await?;
        Ok(true)
    }

    /// Makes an empty orphan directory: its lock first, ours, then the body it covers.
    ///
    /// Its place may have been another object's while the group served for files: it is born
    /// after all of them, as the header that the group had then says.
    async fn init_orphans(&self, group: BlockNo) -> Result<()> {
        let at = group.plus(JOURNAL_ORPHANS);
        let bytes = self.device.read(group.plus(1), 1).await?;
        let header = Group::decode(&bytes, self.sb.volume, group.plus(1))
            .map_err(|e| Error::corrupt(group.plus(1), &e))?;
        let birth = header.version.count + 1;
        let found = match self.locks.read_lock(at).await {
            Ok((lock, _)) => lock,
            // What a file left: nobody can hold what was never an orphan directory.
            Err(e) if e.kind == Kind::Corrupt => None,
            Err(e) => return Err(e),
        };
        match found {
            // An earlier life of this slot got as far as here; whoever recovered it may hold it.
            Some(lock) if lock.generation.birth == birth => self.inherit_orphans(at, birth).await,
            Some(_) | None => {
                let lock = prepared(birth, self.members.me(), self.device.nonce());
                self.device.write(at, lock_block(self.sb.volume, at, &lock), true).await?;
                self.write_empty_orphans(at, birth).await
            }
        }
    }

    /// Takes the lock of an orphan directory that is there already, and makes its body if the one
    /// who made the lock died before that.
    async fn inherit_orphans(&self, at: BlockNo, birth: u64) -> Result<()> {
        match self.locks.acquire(LockId::from(FileId { addr: at, birth })).await {
            // No body of this birth: its author died before it wrote one. Or it was a file's that
            // was never recorded, and a host that met the lock called the file deleted.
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
        Err(Error::new(Kind::Busy, format!("the orphan directory at {at} changed; try again")))
    }

    async fn write_empty_orphans(&self, at: BlockNo, birth: u64) -> Result<()> {
        let blocks =
            empty_directory(self.sb.volume, at, birth, self.device.wall(), self.device.nonce());
        for (body, bytes) in blocks.into_iter().filter(|(block, _)| *block != at) {
            self.device.write(body, bytes, true).await?;
        }
        Ok(())
    }
}
