//! Tells each client of a file that a flush has failed (R24).
//!
//! ```text
//!  lost --a flush gets the error--> reported --a later flush, or the rings stop--> delivered
//!    ^-----it connects or disconnects----'
//! ```
//!
//! A reply can be lost with its connection or daemon, and the client then repeats the flush. So the
//! header keeps the failure until the connection has outlasted the reply.

use std::ops::Range;
use std::time::Duration;

use super::{RedoLog, State};
use crate::env::Instant;
use crate::export::machine::Client;

/// A flush within this time may have been sent before the error arrived.
const DELIVERY_MAX: Duration = Duration::from_secs(5);

impl RedoLog {
    /// Stores that a flush failed, so that no later one succeeds before a client has seen an error.
    pub fn set_lost_writes(&self) {
        let mut state = self.state.borrow_mut();
        state.set_lost_writes();
        state.write_header_or_warn(&self.location);
    }

    /// Whether a flush must fail that one of these `clients` had in flight `during` this time.
    pub fn report_lost_writes(&self, clients: &[Option<Client>], during: Range<Instant>) -> bool {
        let is_served = |it: &Client| clients.iter().any(|client| it.is(*client));
        self.forget_informed(|it, reported| {
            is_served(it) && during.start >= reported + DELIVERY_MAX
        });
        let mut is_due = false;
        for (client, reported) in &mut self.state.borrow_mut().uninformed {
            if is_served(client) && reported.is_none() {
                (*reported, is_due) = (Some(during.end), true);
            }
        }
        is_due
    }

    /// Whether any client may still have to learn of a failed flush.
    pub(in crate::export) fn has_uninformed(&self) -> bool {
        !self.state.borrow().uninformed.is_empty()
    }

    /// Notes that all replies to a client have arrived. Returns whether it knows of every failure.
    pub(in crate::export) fn confirm_delivery(&self, client: Option<Client>) -> bool {
        self.forget_informed(|it, _| it.is(client));
        !self.state.borrow().uninformed.iter().any(|(it, _)| it.is(client))
    }

    /// Notes that replies may have been dropped. Returns whether a client that still runs must
    /// learn of a failure.
    pub(in crate::export) fn report_all_again(&self) -> bool {
        self.state.borrow_mut().uninformed.iter_mut().for_each(|it| it.1 = None);
        self.state.borrow().uninformed.iter().any(|(it, _)| self.location.machine.is_alive(it))
    }

    fn forget_informed(&self, has_arrived: impl Fn(&Client, Instant) -> bool) {
        let mut state = self.state.borrow_mut();
        state.uninformed.retain(|(it, reported)| !reported.is_some_and(|at| has_arrived(it, at)));
        if state.uninformed.is_empty() && std::mem::take(&mut state.header.has_lost_writes) {
            state.write_header_or_warn(&self.location);
        }
    }
}

impl State {
    pub(super) fn set_lost_writes(&mut self) {
        self.header.has_lost_writes = true;
        self.uninformed.retain(|(client, _)| !self.header.clients.contains(client));
        self.uninformed.extend(self.header.clients.iter().map(|client| (*client, None)));
    }

    /// A connection of a client has begun or ended, so it may have missed the error.
    pub(super) fn report_again(&mut self, client: Option<Client>) {
        self.uninformed.iter_mut().filter(|it| it.0.is(client)).for_each(|it| it.1 = None);
    }
}
