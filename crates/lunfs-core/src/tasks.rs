//! What a mounted host does all the time: heartbeat, answer its doorbell, watch its neighbours, commit,
//! checkpoint, write back.

use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use lunfs_format::{BellState, Doorbell, Request, SlotNo};

use crate::device::Service;
use crate::env::Instant;
use crate::error::{Kind, Result};
use crate::lifecycle::{Phase, Task};
use crate::membership::liveness::interval;
use crate::types::{Boxed, StopReason};
use crate::volume::Volume;

/// Pause between two looks at the own doorbell, when idle and after a ring.
const TICK: (Duration, Duration) = (Duration::from_millis(200), Duration::from_millis(2));
/// Pause before a question is looked at again that could not be answered.
const ANSWER_PAUSE: Duration = Duration::from_secs(1);
/// How long after a ring the doorbell is looked at often.
const LIVELY: Duration = Duration::from_millis(800);
/// How long finished changes that nobody waits for may stay out of the journal. Random first writes
/// change all nodes of a map again and again: each record has to hold them all.
const COMMIT_AGE: Duration = Duration::from_secs(1);
/// How long pending changes of a file may stay out of a transaction.
const WRITE_BACK_AGE: Duration = Duration::from_millis(400);
/// How often a host that writes nothing looks for what it need not remember.
const TRIM_AGE: Duration = Duration::from_secs(5);
/// Cached bodies above which idle locks are released.
const BODIES_MAX: usize = 60_000;
/// Locks released at once for that: heartbeats wait behind their compare-and-writes.
const RELEASED_MAX: usize = 256;
/// Slots read by each, and by each rare, scan; and how many heartbeats lie between them.
const SCAN: (u32, u64) = (64, 5);
const SCAN_ALL: u64 = 60;

impl Volume {
    /// Serves until unmounted or stopped.
    pub fn serve(self: &Rc<Self>) -> Boxed<'_, StopReason> {
        Box::pin(async move {
            let mut tasks: FuturesUnordered<Task> = FuturesUnordered::new();
            let Some(mut to_run) = self.lifecycle.to_run.borrow_mut().take() else {
                return StopReason::Stopped("served already".into());
            };
            let v = || self.clone();
            tasks.push(Box::pin(run(v(), async |v| {
                v.members.heartbeat_loop(|| false).await;
                Ok(())
            })));
            tasks.push(Box::pin(run(v(), async |v| v.doorbell_loop().await)));
            tasks.push(Box::pin(run(v(), async |v| v.neighbour_loop().await)));
            tasks.push(Box::pin(run(v(), async |v| v.commit_loop().await)));
            tasks.push(Box::pin(run(v(), async |v| v.reuse_loop().await)));
            tasks.push(Box::pin(run(v(), async |v| v.checkpoint_loop().await)));
            tasks.push(Box::pin(run(v(), async |v| v.write_back_loop().await)));
            tasks.push(Box::pin(run(v(), async |v| v.store.evict_loop().await)));
            let mut stopped = Box::pin(self.device.until_stopped());
            loop {
                let ended = self.lifecycle.ending.notified();
                if self.lifecycle.phase.get() == Phase::Ended {
                    return StopReason::Unmounted;
                }
                let work = select(tasks.next(), Box::pin(to_run.recv()));
                let over = select(&mut stopped, Box::pin(ended));
                match select(over, work).await {
                    Either::Left((Either::Left((why, _)), _)) => {
                        if self.lifecycle.phase.get() == Phase::Ended {
                            return StopReason::Unmounted;
                        }
                        return StopReason::Stopped(why);
                    }
                    Either::Left((Either::Right(_), _)) => {}
                    Either::Right((Either::Right((Some(task), _)), _)) => tasks.push(task),
                    Either::Right(_) => {}
                }
            }
        })
    }

    async fn doorbell_loop(&self) -> Result<()> {
        let mut rung = Instant(0);
        // The slot as a look found it in which nobody had rung.
        let mut quiet: Option<Vec<u8>> = None;
        loop {
            if !self.device.is_working(Service::Doorbell) {
                self.device.begin_work(Service::Doorbell);
            }
            let whole =
                match self.members.region.read_whole(&self.device, self.members.slot()).await {
                    Ok(whole) => whole,
                    Err(e) if e.kind == Kind::Io => {
                        // Reading may work again; if it does not, the host gives itself up in time.
                        self.device.sleep(TICK.0).await;
                        continue;
                    }
                    Err(e) => return Err(e),
                };
            let bells = self.rung_bells(&whole, quiet.as_deref());
            if bells.is_empty() {
                quiet = Some(whole);
            }
            for (entry, bell) in bells {
                if bell.request == Request::LookAtRanges {
                    rung = self.device.now();
                    self.answer_soon(entry, bell);
                    continue;
                }
                let mut served = bell.clone();
                served.state = BellState::Served;
                served.nonce = self.device.nonce();
                match self
                    .members
                    .region
                    .swap_bell(&self.device, self.members.slot(), entry, &bell, &served)
                    .await
                {
                    // A path that fails for a while: it is rung still, or will be again.
                    Err(e) if e.kind == Kind::Io => continue,
                    Err(e) => return Err(e),
                    Ok(true) => rung = self.device.now(),
                    // One that cannot be written rings for ever: it is served now and then.
                    Ok(false) => {}
                }
                self.lifecycle.spawn_service(&self.weak, move |volume| async move {
                    match volume.serve_bell(bell).await {
                        Err(e) if e.kind != Kind::Stopped => {
                            tracing::warn!(event = "bell", error = %e, "a request was not served");
                        }
                        Ok(()) | Err(_) => {}
                    }
                });
            }
            self.members.end_work(Service::Doorbell);
            let lively = rung != Instant(0) && self.device.now().since(rung) < LIVELY;
            self.device.sleep(if lively { TICK.1 } else { TICK.0 }).await;
        }
    }

    /// Looks at files that another host asks about, and only then marks the entry as served: until
    /// then a deleted file is not freed that is open here.
    fn answer_soon(&self, entry: u32, bell: Doorbell) {
        if !self.answering.borrow_mut().insert((entry, bell.nonce)) {
            return;
        }
        self.lifecycle.spawn_service(&self.weak, move |volume| async move {
            match volume.answer(entry, &bell).await {
                Err(e) if e.kind != Kind::Stopped => {
                    // It rings still, and is answered again.
                    tracing::warn!(event = "bell", error = %e, "a question was not answered");
                    volume.device.sleep_about(ANSWER_PAUSE).await;
                }
                Ok(()) | Err(_) => {}
            }
            volume.answering.borrow_mut().remove(&(entry, bell.nonce));
        });
    }

    /// Passes a doorbell request to the layer that serves it.
    async fn serve_bell(&self, bell: Doorbell) -> Result<()> {
        self.device.count(|c| c.rings_served += 1);
        match bell.request {
            Request::Transfer | Request::LetGo => self.locks.release_requested(&bell).await,
            Request::ShowSpace => self.store.publish_free_space().await,
            Request::LookAtRanges => {
                self.file_locks.wake_waiters(&bell.locks);
                self.files.answer_deleted_query(&bell.locks).await
            }
        }
    }

    async fn answer(&self, entry: u32, bell: &Doorbell) -> Result<()> {
        if !self.members.is_over(bell.ringer) {
            self.serve_bell(bell.clone()).await?;
        }
        let served =
            Doorbell { state: BellState::Served, nonce: self.device.nonce(), ..bell.clone() };
        self.members
            .region
            .swap_bell(&self.device, self.members.slot(), entry, bell, &served)
            .await?;
        Ok(())
    }

    /// The entries of our slot, read whole, at which somebody waits for us. An idle host looks at
    /// the same bytes again and again: a doorbell as it was in `quiet` rings as little as then.
    fn rung_bells(&self, whole: &[u8], quiet: Option<&[u8]>) -> Vec<(u32, Doorbell)> {
        let region = &self.members.region;
        let doorbell = region.doorbell(whole);
        if quiet.is_some_and(|quiet| region.doorbell(quiet) == doorbell) {
            return Vec::new();
        }
        let mut bells = region.bells(self.members.slot(), doorbell);
        let mine = self.members.me().incarnation;
        bells.retain(|(_, bell)| bell.state == BellState::Rung && bell.target_incarnation == mine);
        bells
    }

    async fn neighbour_loop(&self) -> Result<()> {
        let mut round = 0u64;
        loop {
            self.device.sleep_about(interval(self.sb.timing)).await;
            self.device.wait_for_lease().await?;
            round += 1;
            let (first, count) = if round.is_multiple_of(SCAN_ALL) {
                (0, self.sb.slot_count)
            } else if round.is_multiple_of(SCAN.1) {
                (0, SCAN.0)
            } else {
                (self.members.slot().0.saturating_sub(1), 3)
            };
            match self.members.scan_and_recover(SlotNo(first), count).await {
                Err(e) if e.kind == Kind::Io => {}
                other => other?,
            }
            if round.is_multiple_of(SCAN_ALL) {
                self.lifecycle.spawn(&self.weak, |volume| async move {
                    if let Err(e) = volume.files.take_over_free_slots().await {
                        tracing::warn!(event = "adopt", error = %e, "orphans stay listed");
                    }
                });
            }
            if round.is_multiple_of(SCAN.1)
                && self.store.has_orphans()
                && self.store.reaping.try_lock().is_ok()
            {
                self.lifecycle.spawn(&self.weak, |volume| async move {
                    if let Err(e) = volume.files.reap_orphans().await {
                        tracing::warn!(event = "reap", error = %e, "orphans stay for now");
                    }
                });
            }
            if round.is_multiple_of(SCAN.1) {
                self.disks.merge_if_due();
            }
        }
    }

    async fn commit_loop(&self) -> Result<()> {
        loop {
            let journal = self.store.journal();
            if !journal.has_running() {
                journal.wait_for_work().await;
                continue;
            }
            if !journal.is_wanted() {
                let wanted = async {
                    while !journal.is_wanted() {
                        journal.wait_for_work().await;
                    }
                };
                select(std::pin::pin!(wanted), self.device.sleep(COMMIT_AGE)).await;
            }
            self.device.begin_work(Service::Commit);
            journal.write_record(&self.device, &self.store.cache).await?;
            self.members.end_work(Service::Commit);
        }
    }

    async fn reuse_loop(&self) -> Result<()> {
        loop {
            self.store.journal().wait_for_freed().await;
            self.store.reuse_freed().await;
        }
    }

    async fn checkpoint_loop(&self) -> Result<()> {
        let mut idle = 0u32;
        loop {
            self.device.sleep(Duration::from_millis(20)).await;
            idle += 1;
            if self.store.journal().is_filling() || idle > 250 {
                self.store.journal().checkpoint(&self.device).await?;
                idle = 0;
            }
        }
    }

    async fn write_back_loop(&self) -> Result<()> {
        loop {
            // Reading fills the memory, too.
            let dirtied = std::pin::pin!(self.inodes.dirtied.notified());
            select(dirtied, self.device.sleep(TRIM_AGE)).await;
            self.device.sleep(WRITE_BACK_AGE).await;
            let alone = self.writing_back.lock().await;
            let written = self.inodes.write_back_with_space().await;
            match &written {
                Err(e) if e.kind == Kind::Stopped => return written,
                Err(e) => {
                    tracing::warn!(event = "write_back", error = %e, "changes stay pending");
                }
                Ok(()) => {}
            }
            self.inodes.trim_inodes();
            self.locks.table.trim(self.device.now());
            match self.release_what_is_too_much().await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                // A file that cannot be written back keeps its lock.
                Err(e) => tracing::warn!(event = "release", error = %e, "locks are kept"),
                Ok(()) => {}
            }
            drop(alone);
            if written.is_err() {
                self.inodes.wake_write_back();
                self.device.sleep(WRITE_BACK_AGE * 4).await;
            }
        }
    }

    /// Gives up idle locks while too much is in memory. For a while only: what is written meanwhile
    /// has to be written back, too.
    async fn release_what_is_too_much(&self) -> Result<()> {
        let end = self.device.now() + WRITE_BACK_AGE;
        while self.store.cache.borrow().bodies() > BODIES_MAX
            && self.locks.release_idle(RELEASED_MAX).await? > 0
        {
            if self.device.now() >= end {
                self.inodes.wake_write_back();
                break;
            }
        }
        Ok(())
    }
}

async fn run(volume: Rc<Volume>, service: impl AsyncFn(&Volume) -> Result<()>) {
    if let Err(e) = service(&volume).await
        && volume.device.stopped().is_none()
        && volume.lifecycle.phase.get() < Phase::Ended
    {
        // A service that cannot go on must not leave a host that looks alive.
        volume.device.self_fence(format!("a service ended: {e}"));
    }
}
