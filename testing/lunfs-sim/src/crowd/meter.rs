//! Counts the commands of all hosts, and passes each event on to the checkers.

use std::cell::Cell;
use std::rc::Rc;

use crate::executor::Owner;
use crate::lun::array::CommandEvent;
use crate::lun::faults::Request;
use crate::lun::observer::{Landing, Observer, Submission};
use crate::world::World;

/// Commands that were sent to the array.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Reads, writes and flushes.
    pub requests: u64,
    /// The bytes of those.
    pub bytes: u64,
    /// Commands that read or change keys and reservation.
    pub reservation_commands: u64,
}

pub(super) struct Meter {
    checkers: Rc<dyn Observer>,
    traffic: Cell<Traffic>,
}

impl Meter {
    pub fn install(world: &World) -> Rc<Meter> {
        let checkers = Rc::clone(&world.checkers) as Rc<dyn Observer>;
        let meter = Rc::new(Meter { checkers, traffic: Cell::default() });
        world.lun.set_observer(Rc::clone(&meter) as Rc<_>);
        meter
    }

    /// The traffic since the last call.
    pub fn take(&self) -> Traffic {
        self.traffic.take()
    }
}

impl Observer for Meter {
    fn submitted(&self, submission: &Submission<'_>) {
        let mut traffic = self.traffic.get();
        traffic.requests += 1;
        traffic.bytes += submission.len;
        self.traffic.set(traffic);
        self.checkers.submitted(submission);
    }

    fn landed(&self, landings: &[Landing<'_>]) {
        self.checkers.landed(landings);
    }

    fn completed(&self, owner: Owner, number: u64, request: Request) {
        self.checkers.completed(owner, number, request);
    }

    fn refused(&self, owner: Owner, number: u64) {
        self.checkers.refused(owner, number);
    }

    fn command(&self, owner: Owner, event: CommandEvent) {
        let mut traffic = self.traffic.get();
        traffic.reservation_commands += u64::from(matches!(event, CommandEvent::Submitted(_)));
        self.traffic.set(traffic);
        self.checkers.command(owner, event);
    }
}
