//! Our own heartbeats: they prove to other hosts that this one lives, and open the lease gate.
//!
//! What an answer means, liveness.rs decides. Timing second by second: docs/protocol.md#fencing.

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use lunfs_format::{Heartbeat, RECORD};

use crate::device::settle::{Answered, answered};
use crate::device::{Service, lease_is_open};
use crate::env::{Compared, Instant, IoError};
use crate::error::Result;
use crate::lifecycle::Phase;
use crate::membership::liveness::{Found, heartbeats_well, interval};
use crate::membership::{Intent, Membership};

/// Heartbeats under way at once.
const HEARTBEATS_MAX: usize = 4;

/// What became of one heartbeat.
struct Pulsed {
    image: Heartbeat,
    answer: std::result::Result<Compared, IoError>,
    /// What a look afterwards found, and which confirmed image was the last when it began.
    seen: Option<(Look, u64)>,
}

/// What a look at the own slot found.
enum Look {
    Whole(Box<Heartbeat>),
    /// Bytes that are no heartbeat of this slot.
    Damaged,
}

impl Membership {
    /// Did our own heartbeats go well, so that what we saw of others counts (R3)?
    pub(crate) fn are_heartbeats_well(&self) -> bool {
        heartbeats_well(self.device.now(), self.pulsed_at.get(), self.sb.timing)
    }

    /// Heartbeats until stopped, or until this host leaves or `is_over` and every heartbeat was answered:
    /// one that failed unheard could land when another host has the slot.
    pub(crate) async fn heartbeat_loop(&self, is_over: impl Fn() -> bool) {
        let _pulsing = self.pulsing.lock().await;
        let mut flying = FuturesUnordered::new();
        let mut due = self.device.now();
        loop {
            let is_leaving = self.lifecycle.phase.get() >= Phase::Leaving;
            let may_end = flying.is_empty() && (is_leaving || is_over());
            if may_end || self.device.stopped().is_some() {
                return;
            }
            if self.device.now() >= due {
                due = self.device.now() + interval(self.sb.timing);
                self.device.self_fence_if_hung();
                if flying.len() < HEARTBEATS_MAX && !is_leaving {
                    flying.push(self.send_heartbeat());
                }
            }
            let sooner = self.heartbeat_now.notified();
            let wait = select(Box::pin(sooner), self.device.sleep_until(due));
            if flying.is_empty() {
                if let Either::Left(_) = wait.await {
                    due = self.device.now();
                }
                continue;
            }
            match select(flying.next(), wait).await {
                Either::Left((Some(pulsed), _)) => self.heartbeat_answered(pulsed),
                Either::Left((None, _)) | Either::Right((Either::Right(_), _)) => {}
                Either::Right((Either::Left(_), _)) => due = self.device.now(),
            }
            self.notice_expired_lease();
        }
    }

    /// Submits one heartbeat and looks at the slot unless it is plainly good. It passes no gate: it
    /// is what opens it.
    async fn send_heartbeat(&self) -> Pulsed {
        let intent = self.intent.get();
        let progress = self.progress.get();
        let (who, machine) = (&self.options.identity, self.machine_shown());
        let (expect, image) = {
            let mut live = self.live.borrow_mut();
            let live = live.as_mut().expect("pulses begin after the slot is taken");
            live.attempt(self.device.now(), self.device.nonce(), |heartbeat| {
                heartbeat.state = intent.state;
                heartbeat.journal = intent.journal;
                heartbeat.progress = progress;
                heartbeat.machine = machine;
                (heartbeat.pid, heartbeat.pid_start) = (who.pid, who.pid_start);
            })
        };
        let offset = self.geometry().slot_offset(self.slot());
        let pad = |p: &Heartbeat| {
            let mut bytes = vec![0; self.sb.logical_block as usize];
            bytes[..RECORD].copy_from_slice(&p.encode(self.sb.volume)[..]);
            bytes
        };
        let disk = &self.device.env.lun;
        let answer = disk.compare_and_write(offset, pad(&expect), pad(&image), Instant::FAR).await;
        if let Err(IoError::Held(why)) = &answer {
            if self.device.has_lease() {
                tracing::warn!(event = "pulse_blocked", slot = self.slot().0, why);
            }
            self.heartbeat_was_blocked().await;
        }
        let is_told =
            matches!(answered(&answer), Answered::Done | Answered::Stray | Answered::Unflushed);
        let seen = if is_told {
            None
        } else {
            let confirmed = self.confirmed_counter();
            let bytes = disk.read(offset, self.sb.logical_block as usize).await;
            let look = |bytes: Vec<u8>| {
                let heartbeat = Heartbeat::decode(&bytes[..RECORD], self.sb.volume, self.slot());
                heartbeat.map_or(Look::Damaged, |heartbeat| Look::Whole(Box::new(heartbeat)))
            };
            bytes.ok().map(|bytes| (look(bytes), confirmed))
        };
        Pulsed { image, answer, seen }
    }

    fn confirmed_counter(&self) -> u64 {
        self.live.borrow().as_ref().map_or(0, |live| live.confirmed().counter)
    }

    fn heartbeat_answered(&self, pulsed: Pulsed) {
        if let (Answered::Unflushed, Err(e)) = (answered(&pulsed.answer), &pulsed.answer) {
            // That the heartbeat is in the slot does not help: what was answered before it may be lost.
            self.device.flush_failed(e);
            return;
        }
        if let (Answered::Stray, Err(e)) = (answered(&pulsed.answer), &pulsed.answer) {
            // It may land when somebody else has this slot, who would be told that he is dead.
            self.device.self_fence(e.to_string());
            return;
        }
        let mut slot = self.live.borrow_mut();
        let Some(live) = slot.as_mut() else { return };
        if pulsed.answer == Ok(Compared::Written) {
            if let Some(until) = live.written(&pulsed.image) {
                drop(slot);
                self.heartbeat_landed(until);
            }
            return;
        }
        if matches!(answered(&pulsed.answer), Answered::Undone | Answered::Never) {
            live.never(&pulsed.image);
        }
        let Some((seen, confirmed)) = pulsed.seen else { return };
        let Look::Whole(seen) = seen else {
            let is_current = confirmed == live.confirmed().counter;
            drop(slot);
            if is_current {
                self.self_fence_if_damaged();
            }
            return;
        };
        let Some(found) = live.found_since(confirmed, &seen) else { return };
        drop(slot);
        match found {
            Found::Ours(until) => {
                self.device.count(|c| c.in_doubt_landed += 1);
                self.heartbeat_landed(until);
            }
            Found::Unchanged => {}
            Found::Foreign(why) => drop(self.device.self_fence(why)),
            Found::BackInTime => drop(self.device.self_fence(
                "the device shows an older pulse of this host than one it had confirmed: it went \
                 back in time; nothing more is written, check the array before mounting again",
            )),
        }
    }

    /// Our heartbeat is damaged on the disk. Nothing of ours can replace it (R2), so the lease was the
    /// last one; a single bad reading is not believed while it lasts.
    fn self_fence_if_damaged(&self) {
        if !self.device.has_lease() {
            self.device.self_fence(format!(
                "the pulse of this host, slot {}, is damaged on the disk: nothing more is written; \
                 unmount everywhere and run `lunfs check --repair`",
                self.slot()
            ));
        }
    }

    fn heartbeat_landed(&self, until: Instant) {
        let now = self.device.now();
        self.device.count(|c| c.pulses += 1);
        if lease_is_open(now, until) {
            self.pulsed_at.set(now);
            if !self.was_open.replace(true) {
                self.device.count(|c| c.resumes += 1);
                tracing::warn!(event = "resumed", slot = self.slot().0, "the lease is open again");
            }
        }
        self.device.extend_lease(until);
        self.pulsed.notify_waiters();
    }

    fn notice_expired_lease(&self) {
        if !self.device.has_lease()
            && self.device.stopped().is_none()
            && self.was_open.replace(false)
        {
            tracing::warn!(event = "suspended", slot = self.slot().0, "the lease is over");
        }
    }

    pub(crate) fn end_work(&self, service: Service) {
        self.device.end_work(service);
        self.progress.set(self.progress.get() + 1);
    }

    /// Has our heartbeats say something, and waits until one that does is on disk.
    pub(crate) async fn announce(&self, intent: Intent) -> Result<()> {
        self.intent.set(intent);
        loop {
            let pulsed = self.pulsed.notified();
            let said = self.live.borrow().as_ref().is_some_and(|live| {
                let heartbeat = live.confirmed();
                let is_named = heartbeat.pid == self.options.identity.pid;
                is_named && heartbeat.state == intent.state && heartbeat.journal == intent.journal
            });
            if said {
                return Ok(());
            }
            self.heartbeat_now.notify_one();
            pulsed.await;
            self.device.wait_for_lease().await?;
        }
    }
}
