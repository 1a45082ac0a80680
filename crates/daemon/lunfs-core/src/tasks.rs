//! The background tasks of a mount: heartbeat, doorbell, monitoring, commit, checkpoint, write-back
//! and eviction.

use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use lunfs_format::{BellState, Doorbell, Request, SlotNo};

use crate::device::{Poller, Service};
use crate::env::Instant;
use crate::error::{Kind, Result};
use crate::lifecycle::{Phase, Task};
use crate::membership::claim::EXIT_RECORD_GRACE;
use crate::membership::liveness::interval;
use crate::store::journal::RECORDS_MAX;
use crate::types::{Boxed, StopReason};
use crate::volume::Volume;

/// Doorbell polling interval: idle, during a migration, after a request, and directly after it.
const IDLE_POLL: Duration = Duration::from_millis(200);
const ALERT_POLL: Duration = Duration::from_millis(5);
const FAST_POLL: Duration = Duration::from_millis(2);
const HOT_POLL: Duration = Duration::from_micros(500);
/// Pause before retrying a failed query.
const QUERY_RETRY: Duration = Duration::from_secs(1);
/// How long the faster intervals last after a request.
const FAST_POLL_TIME: Duration = Duration::from_millis(800);
const HOT_POLL_TIME: Duration = Duration::from_millis(10);
/// Maximum delay of a commit that no task awaits. Random first writes keep dirtying all nodes of a
/// map, and every record has to log them all.
const COMMIT_AGE: Duration = Duration::from_secs(1);
/// Delay before the pending changes of a file are written back.
const WRITE_BACK_AGE: Duration = Duration::from_millis(400);
/// Interval at which a host without writes trims its caches.
const TRIM_AGE: Duration = Duration::from_secs(5);
/// Idle locks released per batch: heartbeats queue after their compare-and-writes.
const RELEASE_BATCH: usize = 256;
/// The least slots in a scan of the used ones.
const SCAN_SLOTS: u32 = 64;
/// Periods in heartbeats: of that scan, of adopting orphans, and of a scan of all slots.
const SCAN_PERIOD: u64 = 5;
const ADOPT_PERIOD: u64 = 60;
const SCAN_ALL: u64 = 300;
/// A query about this many deleted files is likely to be followed by another.
const BACKLOG_QUERY: usize = 8;

impl Volume {
    /// Runs the background tasks until the host unmounts or self-fences.
    pub fn serve(self: &Rc<Self>) -> Boxed<'_, StopReason> {
        Box::pin(async move {
            let mut tasks: FuturesUnordered<Task> = FuturesUnordered::new();
            let Some(mut task_queue) = self.lifecycle.task_queue.borrow_mut().take() else {
                return StopReason::Stopped("served already".into());
            };
            let v = || self.clone();
            tasks.push(Box::pin(run_or_self_fence(v(), async |v| {
                v.members.heartbeat_loop(|| false).await;
                Ok(())
            })));
            // Equivalent mutation (before the statement above): all tasks start concurrently.
            tasks.push(Box::pin(run_or_self_fence(v(), async |v| v.doorbell_loop().await)));
            // Equivalent mutation (before the statement above): likewise.
            tasks.push(Box::pin(run_or_self_fence(v(), async |v| v.monitor_loop().await)));
            for _ in 0..RECORDS_MAX {
                tasks.push(Box::pin(run_or_self_fence(v(), async |v| v.commit_loop().await)));
            }
            // Equivalent mutation (before the statement above): likewise.
            tasks.push(Box::pin(run_or_self_fence(v(), async |v| v.reuse_loop().await)));
            // Equivalent mutation (before the statement above): likewise.
            tasks.push(Box::pin(run_or_self_fence(v(), async |v| v.checkpoint_loop().await)));
            // Equivalent mutation (before the statement above): likewise.
            tasks.push(Box::pin(run_or_self_fence(v(), async |v| v.write_back_loop().await)));
            // Equivalent mutation (before the statement above): likewise.
            tasks.push(Box::pin(run_or_self_fence(v(), async |v| v.store.evict_loop().await)));
            // Equivalent mutation (before the statement above): likewise.
            tasks.push(Box::pin(run_or_self_fence(v(), async |v| {
                v.members.run_intents().await;
                Ok(())
            })));
            // Equivalent mutation (before the statement above): likewise.
            tasks
                .push(Box::pin(run_or_self_fence(v(), async |v| v.members.follow_upgrade().await)));
            // Equivalent mutation (before the statement above): likewise.
            tasks.push(Box::pin(run_or_self_fence(v(), async |v| v.members.follow_growth().await)));
            // Equivalent mutation (before the statement above): likewise.
            tasks.push(Box::pin(run_or_self_fence(v(), async |v| v.members.board.serve().await)));
            let mut stopped = Box::pin(self.device.until_stopped());
            loop {
                let ended = self.lifecycle.ending.notified();
                if self.lifecycle.phase.get() == Phase::Ended {
                    return StopReason::Unmounted;
                }
                let work = select(tasks.next(), Box::pin(task_queue.recv()));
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
        // The last image of the slot that had no request.
        let mut quiet: Option<Vec<u8>> = None;
        let geometry = self.members.geometry();
        let at = geometry.slot_offset(self.members.slot());
        let mut poller = Poller::new(&self.device, at, geometry.slot_len());
        loop {
            if !self.device.is_working(Service::Doorbell) {
                self.device.begin_work(Service::Doorbell);
            }
            let whole = match poller.read().await {
                Ok(whole) => whole,
                Err(e) if e.kind == Kind::Io => {
                    // The error may be transient; otherwise the watchdog self-fences.
                    self.device.sleep(IDLE_POLL).await;
                    continue;
                }
                Err(e) => return Err(e),
            };
            let bells = self.pending_requests(&whole, quiet.as_deref());
            if bells.is_empty() {
                quiet = Some(whole);
            }
            for (entry, bell) in bells {
                if bell.request == Request::RecheckFiles {
                    // Each deletion rings all hosts, and no process waits for the answers.
                    if bell.locks.len() >= BACKLOG_QUERY || self.files.is_any_used(&bell.locks) {
                        rung = self.device.now();
                    }
                    self.spawn_query(entry, bell);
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
                    // A transient path failure: the request is still pending, or will be repeated.
                    Err(e) if e.kind == Kind::Io => continue,
                    Err(e) => return Err(e),
                    Ok(true) => rung = self.device.now(),
                    // An unwritable entry stays pending for ever: serve it at the idle rate.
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
            if !poller.is_stalled() {
                self.members.end_work(Service::Doorbell);
            }
            let since_request = (rung != Instant(0)).then(|| self.device.now().since(rung));
            self.device.sleep(poll_interval(since_request, self.files.has_leaving_vm())).await;
        }
    }

    /// Serves another host's query about files, and only then marks the entry as served. Until then
    /// that host does not free a deleted file, which may be open here.
    fn spawn_query(&self, entry: u32, bell: Doorbell) {
        if !self.queries_in_flight.borrow_mut().insert((entry, bell.nonce)) {
            return;
        }
        self.lifecycle.spawn_service(&self.weak, move |volume| async move {
            match volume.serve_query(entry, &bell).await {
                Err(e) if e.kind != Kind::Stopped => {
                    // The entry stays pending and is retried.
                    tracing::warn!(event = "bell", error = %e, "a query failed; retrying");
                    volume.device.sleep_with_jitter(QUERY_RETRY).await;
                }
                Ok(()) | Err(_) => {}
            }
            volume.queries_in_flight.borrow_mut().remove(&(entry, bell.nonce));
        });
    }

    /// Passes a doorbell request to the layer that serves it.
    async fn serve_bell(&self, bell: Doorbell) -> Result<()> {
        self.device.count(|c| c.rings_served += 1);
        match bell.request {
            Request::Transfer | Request::Release => self.locks.serve_release_request(&bell).await,
            Request::PublishFreeSpace => {
                self.store.publish_free_space().await?;
                self.store.release_spare_groups().await
            }
            Request::RecheckFiles => {
                self.file_locks.wake_waiters(&bell.locks);
                self.files.serve_deleted_query(&bell.locks).await
            }
        }
    }

    async fn serve_query(&self, entry: u32, bell: &Doorbell) -> Result<()> {
        if !self.members.has_ended(bell.ringer) {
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

    /// The pending requests in `whole`, the image of our slot. Skips decoding if the doorbell is
    /// unchanged since `quiet`, as it usually is on an idle host.
    fn pending_requests(&self, whole: &[u8], quiet: Option<&[u8]>) -> Vec<(u32, Doorbell)> {
        let region = &self.members.region;
        let doorbell = region.doorbell(whole);
        // Equivalent mutation (== doorbell` with false): the same bytes decode to no request again.
        if quiet.is_some_and(|quiet| region.doorbell(quiet) == doorbell) {
            return Vec::new();
        }
        let mut bells = region.bells(self.members.slot(), doorbell);
        let mine = self.members.me().incarnation;
        bells.retain(|(_, bell)| bell.state == BellState::Rung && bell.target_incarnation == mine);
        bells
    }

    async fn monitor_loop(&self) -> Result<()> {
        let mut round = 0u64;
        loop {
            match self.members.awaits_exit_record() {
                true => self.device.sleep(EXIT_RECORD_GRACE).await,
                false => self.device.sleep_with_jitter(interval(self.sb.timing)).await,
            }
            self.device.wait_for_lease().await?;
            round += 1;
            let (first, count) = if round.is_multiple_of(SCAN_ALL) {
                (0, self.sb.slot_count)
            } else if round.is_multiple_of(SCAN_PERIOD) {
                (0, self.members.slots_to_scan().max(SCAN_SLOTS))
            } else {
                (self.members.slot().0.saturating_sub(1), 3)
            };
            match self.members.scan_and_recover(SlotNo(first), count).await {
                Err(e) if e.kind == Kind::Io => {}
                other => other?,
            }
            if round.is_multiple_of(ADOPT_PERIOD) {
                self.lifecycle.spawn(&self.weak, |volume| async move {
                    if let Err(e) = volume.files.adopt_orphans_of_free_slots().await {
                        tracing::warn!(event = "adopt", error = %e, "orphans stay listed");
                    }
                });
            }
            if round.is_multiple_of(SCAN_PERIOD)
                && self.store.may_have_orphans()
                && !self.files.has_backlog()
                && self.store.reaping.try_lock().is_ok()
            {
                self.lifecycle.spawn(&self.weak, |volume| async move {
                    if let Err(e) = volume.files.reap_orphans().await {
                        tracing::warn!(event = "reap", error = %e, "cannot free orphans yet");
                    }
                });
            }
            self.store.unmap_if_due();
            if round.is_multiple_of(SCAN_PERIOD) {
                self.disks.merge_if_due();
                self.store.save_summary_if_due();
                match self.members.sweep_keys().await {
                    // Equivalent mutation (with true): any other error is a self-fence.
                    Err(e) if e.kind == Kind::Io => {}
                    other => other?,
                }
            }
        }
    }

    /// One of these runs for each record that may be in flight.
    async fn commit_loop(&self) -> Result<()> {
        loop {
            let journal = self.store.journal();
            let turn = journal.take_turn().await;
            while !journal.has_running() {
                journal.wait_for_work().await;
            }
            if !journal.needs_commit() {
                let wanted = async {
                    while !journal.needs_commit() {
                        journal.wait_for_work().await;
                    }
                };
                select(std::pin::pin!(wanted), self.device.sleep(COMMIT_AGE)).await;
            }
            // The watchdog follows the oldest record.
            if !journal.has_records_in_flight() {
                self.device.begin_work(Service::Commit);
            }
            journal.write_record(turn, &self.device, &self.store.cache).await?;
            self.members.end_work(Service::Commit);
            if journal.has_records_in_flight() {
                self.device.begin_work(Service::Commit);
            }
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
            // Equivalent mutation (> with >=): a checkpoint 20 ms earlier does no harm.
            if self.store.journal().needs_checkpoint() || idle > 250 {
                self.store.journal().checkpoint(&self.device).await?;
                idle = 0;
            }
        }
    }

    async fn write_back_loop(&self) -> Result<()> {
        loop {
            // Wake periodically as well: reads also fill the caches.
            let dirtied = std::pin::pin!(self.inodes.dirtied.notified());
            select(dirtied, self.device.sleep(TRIM_AGE)).await;
            self.device.sleep(WRITE_BACK_AGE).await;
            let writing_back = self.writing_back.lock().await;
            // With its checkpoint held, the journal would fill with new times, and stop all guests.
            let written = match self.device.is_metadata_held() {
                true => Ok(()),
                false => {
                    let written = self.inodes.write_back_periodically().await;
                    written.and(self.data.trim_flush_logs().await)
                }
            };
            match &written {
                Err(e) if e.kind == Kind::Stopped => return written,
                Err(e) => {
                    tracing::warn!(event = "write_back", error = %e, "changes stay pending");
                }
                Ok(()) => {}
            }
            self.store.take_back_idle_pools();
            self.inodes.trim_redo_logs();
            self.inodes.trim_inodes();
            self.locks.table.trim(self.device.now());
            match self.release_excess_locks().await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                // A file that cannot be written back keeps its lock.
                Err(e) => tracing::warn!(event = "release", error = %e, "cannot release locks"),
                Ok(()) => {}
            }
            drop(writing_back);
            if written.is_err() {
                self.inodes.wake_write_back();
                self.device.sleep(WRITE_BACK_AGE * 4).await;
            }
        }
    }

    /// Sets the limit of cached inodes. Lets tests release idle locks with few files.
    pub fn limit_inodes(&self, max: usize) {
        self.inodes_max.set(max);
    }

    /// Releases idle locks while too many groups or inodes are cached. The time is bounded so that
    /// write-back is not starved.
    async fn release_excess_locks(&self) -> Result<()> {
        self.store.release_excess_groups().await?;
        let end = self.device.now() + WRITE_BACK_AGE;
        while self.store.cache.borrow().inodes() > self.inodes_max.get()
            && self.locks.release_idle(RELEASE_BATCH).await? > 0
        {
            // Equivalent mutation (>= with >): one nanosecond.
            if self.device.now() >= end {
                self.inodes.wake_write_back();
                break;
            }
        }
        Ok(())
    }
}

/// The doorbell's polling interval at this time after the last request.
fn poll_interval(since_request: Option<Duration>, expects_request: bool) -> Duration {
    match since_request {
        Some(since) if since < HOT_POLL_TIME => HOT_POLL,
        Some(since) if since < FAST_POLL_TIME => FAST_POLL,
        Some(_) | None if expects_request => ALERT_POLL,
        Some(_) | None => IDLE_POLL,
    }
}

async fn run_or_self_fence(volume: Rc<Volume>, service: impl AsyncFn(&Volume) -> Result<()>) {
    if let Err(e) = service(&volume).await
        // Equivalent mutation (is_none()` with true): a second self-fence changes nothing.
        && volume.device.stop_reason().is_none()
        // Equivalent mutation (Ended` with true): unmount closes the gate as it enters that phase.
        // Equivalent mutation (< with <=): likewise.
        && volume.lifecycle.phase.get() < Phase::Ended
    {
        // A host with a failed service must not keep appearing alive.
        volume.device.self_fence(format!("a service ended: {e}"));
    }
}
