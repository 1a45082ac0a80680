//! Announces all waiting changes in one record, reads the other records once, and starts the
//! changes that no other host names (R20).

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use lunfs_format::INTENT_SECTORS;

use super::record::Contents;
use super::rules::{IntentStep, decide_step};
use super::{Intents, Request};
use crate::env::IoError;
use crate::reservation::{Generation, RETRY_PAUSE};
use crate::waits::waiting_for;

/// When the next round begins, unless something changes earlier.
enum Next {
    Now,
    After(Duration),
    Never,
}

impl Intents {
    pub(super) async fn run_rounds(self: Rc<Self>) {
        let mut failing = None;
        loop {
            let changed = self.changed.notified();
            let round = self.round().await;
            // A round without changes to make says nothing about the records.
            match &round {
                // Equivalent mutation (`failing.is_none()`): it only names the wait.
                Err(error) if failing.is_none() => {
                    // Equivalent mutation (delete): it only names the wait.
                    failing = Some(waiting_for(format_args!("the intent records: {error}")));
                }
                // Equivalent mutation (is_empty()`): it only names the wait.
                Ok(_) if !self.sections.borrow().is_empty() => failing = None,
                _ => {}
            }
            match round {
                Ok(Next::Now) => {}
                Ok(Next::After(pause)) => {
                    select(pin!(changed), self.env.clock.sleep(pause)).await;
                }
                Ok(Next::Never) => changed.await,
                Err(error) => {
                    for request in self.waiting.take() {
                        drop(request.reply.send(Err(error.clone())));
                    }
                    let changed = self.changed.notified();
                    // Equivalent mutation (before the statement above): a retry may come sooner.
                    select(pin!(changed), self.env.clock.sleep(RETRY_PAUSE)).await;
                }
            }
        }
    }

    /// An error means that no waiting change has had any effect.
    async fn round(self: &Rc<Self>) -> Result<Next, IoError> {
        self.waiting.borrow_mut().retain(|request| !request.reply.is_closed());
        let stays_partial = self.is_partial.get() && self.pending.get() > 0;
        // A late REGISTER would bring the key back after a preemption.
        self.is_partial.set(stays_partial || self.registration.is_in_doubt());
        let contents = self.next_contents();
        let sectors = &contents.sectors;
        // Equivalent mutation (read is_waiting again): `admit` checks what was announced.
        let is_waiting = !self.waiting.borrow().is_empty();
        if !is_waiting && self.own.may_stay(&contents) {
            if sectors.is_empty() {
                self.idle.notify_waiters();
            }
            return Ok(Next::Never);
        }
        let generation = self.registration.writable()?;
        // Also if only the sequence number changes: it shows other hosts that this one is alive.
        if self.has_new_request.take() || !self.own.is_published(generation, &contents) {
            // Before the read. Otherwise two hosts could both read before either has written.
            self.publish(generation, &contents).await?;
        }
        if !is_waiting {
            return Ok(Next::Now);
        }
        let is_ready = |request: &Request| {
            // Equivalent mutation (with true): it only saves reads.
            (request.is_withdrawn || sectors.contains(&request.change.at))
                // Equivalent mutation (with true): it only saves reads.
                && self.has_room_for(&request.change)
        };
        // Equivalent mutation (with false): it only saves reads.
        if !self.waiting.borrow().iter().any(is_ready) {
            return Ok(Next::Never);
        }
        let area = self.read_area().await?;
        self.ensure_own_record(&area)?;
        self.observe(area);
        // A slot that was freed under the mark of a member would close our position too early.
        if contents.mark != Some(self.mark()) {
            return Ok(Next::Now);
        }
        assert!(self.own.is_published(generation, &contents), "R20: announced before the read");
        Ok(self.admit(generation, &contents))
    }

    /// The sectors being changed, then those that wait. The mark and heartbeats find room.
    fn next_contents(&self) -> Contents {
        let mut contents = Contents { mark: Some(self.mark()), ..Contents::default() };
        for section in self.sections.borrow().values() {
            contents.add(section.at, section.reach);
        }
        for Request { change, reach, is_withdrawn, .. } in self.waiting.borrow().iter() {
            let room = INTENT_SECTORS - 1 - usize::from(change.heartbeat.is_none());
            // Equivalent mutation (change.at)` with false): the change waits for room.
            let fits = contents.sectors.len() < room || contents.sectors.contains(&change.at);
            if !is_withdrawn && fits {
                contents.add(change.at, *reach);
            }
        }
        contents
    }

    /// Decides about each waiting change. Our record has said `announced` since before the read.
    fn admit(self: &Rc<Self>, generation: Generation, announced: &Contents) -> Next {
        let (mut next, mut blocked) = (Next::Now, BTreeSet::new());
        for mut request in self.waiting.take() {
            let rivals = self.rivals_for(&request);
            let step = decide_step(
                self.position(),
                announced.announces(&request),
                rivals.first().copied(),
            );
            if step == IntentStep::Enter && self.has_room_for(&request.change) {
                self.enter(generation, request);
                continue;
            }
            // A joining host has no heartbeats that change its record. If it kept naming the
            // sector, the next host to wait for it would take it for stalled, too.
            request.is_withdrawn = step == IntentStep::Withdraw || self.is_any_stalled(&rivals);
            blocked.extend(rivals);
            self.waiting.borrow_mut().push(request);
        }
        // A withdrawal must reach the LUN before the pause.
        if let Some(pause) = self.wait_for(&blocked)
            // Equivalent mutation (with true): a withdrawal comes one pause later.
            && self.next_contents() == *announced
        {
            next = Next::After(pause);
        }
        next
    }
}
