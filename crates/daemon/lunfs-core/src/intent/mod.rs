//! Compare-and-write from plain writes and the reservation, for arrays whose own command is unsound
//! or missing. Reads no slots, and knows nothing of locks.
//!
//! ```text
//!  name the sector in our record -> read all records -> read, compare, write -> no longer name it
//!                  ^                       | another one names it
//!                  +-- wait; preempt its host if that record does not change
//! ```
//!
//! Invariants:
//! - R20: a sector is written only while our record names it, after a read that found no other
//!   record naming it. Our record names it until that write can no longer land. A slot's own host
//!   ignores a record that exempts it.
//! - R21: another record is ignored only if its host's key was removed after the record was read,
//!   and the writes under that key have ended. A host that registers again announces and reads
//!   anew, so the two never both write.
//! - A copy of our record is not rewritten while an earlier write of it may land.
//! - R35: the position shows that it is open for as long as a record of ours may land.
//!
//! | module | contents |
//! |---|---|
//! | `rules` | who may change a sector, and the choice of a position: pure decisions |
//! | `rounds` | one task that announces all waiting changes together, and reads the records |
//! | `section` | the change of one sector |
//! | `record` | writing our record, and reading all |
//! | `tenure` | opening and closing our position, and the mark of our records (R35) |
//! | `rivals` | records that stand in the way, and ending them (R21) |
//! | `doubt` | writes that may still land, and ending them |
//!
//! The rules: docs/reference/protocol.md#intent-records.

mod doubt;
mod record;
mod rivals;
mod rounds;
pub mod rules;
mod section;
mod tenure;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, join, select};
use futures_util::stream::FuturesUnordered;
use lunfs_format::{
    Geometry, Heartbeat, Holder, Incarnation, Position, ReservationKey, SECTOR, SlotNo, Superblock,
    VolumeId,
};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::counters::Counters;
use crate::env::{Compared, Env, Instant, IoError, IoFuture};
use crate::reservation::Registration;
use doubt::Doubt;
use record::OwnRecord;
pub use record::read_all;
use rivals::Rival;
pub use section::OVERLAP_MAX;
use section::Section;
pub use tenure::Standing;

/// How long a caller waits for a change.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The replacement of one logical block.
pub struct Change {
    /// Its byte offset.
    pub at: u64,
    /// The image that it must have.
    pub expect: Vec<u8>,
    /// The image that it gets.
    pub new: Vec<u8>,
    /// The deadline for submitting the write (R1).
    pub until: Instant,
    /// For a heartbeat, what it says apart from its count. Equal ones may land in any order, so
    /// one that hangs on a dead path does not hold up the next.
    pub heartbeat: Option<Heartbeat>,
}

/// Whom the change of a slot concerns. It is empty for other sectors.
#[derive(Clone, Copy, Default)]
struct Reach {
    /// The first incarnation that it cannot meet.
    first_exempt: Option<Holder>,
    /// This host, if the slot is its own.
    owner: Option<Holder>,
}

/// A change and its caller.
struct Request {
    change: Change,
    reach: Reach,
    reply: oneshot::Sender<Result<Compared, IoError>>,
    is_submitted: Rc<Cell<bool>>,
    /// It has given way to another host, and is left out of our record.
    is_withdrawn: bool,
}

/// This host's part in the intent area.
pub struct Intents {
    env: Env,
    volume: VolumeId,
    geometry: Geometry,
    lease: Duration,
    registration: Rc<Registration>,
    counters: Rc<Cell<Counters>>,
    waiting: RefCell<Vec<Request>>,
    /// A request has arrived since our record was written.
    has_new_request: Cell<bool>,
    sections: RefCell<BTreeMap<u64, Section>>,
    own: OwnRecord,
    standing: Cell<Standing>,
    /// Our key is about to be registered again, or was, while one of our writes may land.
    is_partial: Cell<bool>,
    /// Our writes that may still land.
    pending: Cell<usize>,
    /// The highest incarnation that is known of each slot.
    incarnations: RefCell<BTreeMap<SlotNo, u64>>,
    /// The other positions, as last read.
    rivals: RefCell<BTreeMap<Position, Rival>>,
    doubts: RefCell<BTreeMap<u64, Doubt>>,
    next_number: Cell<u64>,
    /// A request has arrived, or a section or a rival has ended.
    changed: Notify,
    /// Our record names no sector, and no change waits.
    idle: Notify,
    tasks: mpsc::UnboundedSender<IoFuture<()>>,
}

impl Intents {
    /// Also returns the task that does all I/O, and never ends. So a caller may give up at any
    /// time, while its write stays accounted for.
    pub fn new(
        env: &Env,
        sb: &Superblock,
        registration: &Rc<Registration>,
        counters: &Rc<Cell<Counters>>,
    ) -> (Rc<Intents>, IoFuture<()>) {
        let (tasks, queue) = mpsc::unbounded_channel();
        let intents = Rc::new(Intents {
            env: env.clone(),
            volume: sb.volume,
            geometry: sb.geometry(),
            lease: Duration::from_millis(sb.timing.lease_ms.into()),
            registration: registration.clone(),
            counters: counters.clone(),
            waiting: RefCell::default(),
            // Equivalent mutation (false with true): one more record does no harm.
            has_new_request: Cell::new(false),
            sections: RefCell::default(),
            own: OwnRecord::default(),
            standing: Cell::new(Standing::Outside),
            // Equivalent mutation (false with true): a needless mark only makes others wait.
            is_partial: Cell::new(false),
            pending: Cell::new(0),
            incarnations: RefCell::default(),
            rivals: RefCell::default(),
            doubts: RefCell::default(),
            next_number: Cell::new(0),
            changed: Notify::new(),
            idle: Notify::new(),
            tasks,
        });
        let rounds = intents.clone().run_rounds();
        (intents, Box::pin(async { join(rounds, run_tasks(queue)).await.0 }))
    }

    /// As `Lun::compare_and_write`: a change in doubt lands at most once, and only over the image
    /// that it compared, or over a heartbeat that says the same.
    pub async fn compare_and_write(&self, change: Change) -> Result<Compared, IoError> {
        assert_ne!(self.standing.get(), Standing::Outside, "a change needs a position");
        let (at, is_submitted) = (change.at, Rc::new(Cell::new(false)));
        let (reply, replied) = oneshot::channel();
        let reach = self.reach_of(&change);
        let request = Request {
            change,
            reach,
            reply,
            is_submitted: is_submitted.clone(),
            is_withdrawn: false,
        };
        self.waiting.borrow_mut().push(request);
        self.has_new_request.set(true);
        self.changed.notify_waiters();
        match select(replied, self.env.clock.sleep(TIMEOUT)).await {
            Either::Left((Ok(result), _)) => result,
            _ if is_submitted.get() => Err(IoError::InDoubt(format!("byte {at} is being written"))),
            // No write follows once the reply is dropped.
            _ => Err(IoError::Failed(format!("byte {at} is busy, or the LUN does not answer"))),
        }
    }

    fn reach_of(&self, change: &Change) -> Reach {
        use lunfs_format::HeartbeatState::{Joining, Live};
        let Some(slot) = self.geometry.slot_at(change.at) else { return Reach::default() };
        let host = |incarnation| Holder { slot, incarnation };
        let Ok(expected) = Heartbeat::decode(&change.expect[..SECTOR], self.volume, slot) else {
            return Reach { first_exempt: Some(host(Incarnation(u64::MAX))), owner: None };
        };
        let is_ours = matches!(expected.state, Joining | Live)
            && expected.fence_key == Some(self.registration.key());
        Reach {
            first_exempt: Some(host(rules::first_exempt(expected.state, expected.incarnation))),
            owner: is_ours.then(|| host(expected.incarnation)),
        }
    }

    /// Waits until our record names no sector, for as long as a write in doubt takes to end.
    pub async fn until_idle(&self) {
        let limit = 2 * doubt::STUCK_AFTER + self.registration.late_writes();
        let idle = self.idle.notified();
        self.changed.notify_waiters();
        select(pin!(idle), self.env.clock.sleep(limit)).await;
    }

    /// Ends all writes for good.
    pub fn stop(&self) {
        self.registration.end_writes();
    }

    fn position(&self) -> Position {
        Position::of(self.registration.key())
    }

    /// Another key for our position.
    pub fn spare_key(&self) -> ReservationKey {
        self.position().key(self.env.rng.next())
    }

    fn now(&self) -> Instant {
        self.env.clock.now()
    }

    fn number(&self) -> u64 {
        self.next_number.replace(self.next_number.get() + 1)
    }

    fn count(&self, change: impl FnOnce(&mut Counters)) {
        let mut counters = self.counters.get();
        change(&mut counters);
        self.counters.set(counters);
    }

    /// There is at most one task for each section, copy and rival.
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        // Without a receiver, no task runs any more.
        drop(self.tasks.send(Box::pin(task)));
    }
}

async fn run_tasks(mut queue: mpsc::UnboundedReceiver<IoFuture<()>>) {
    let mut running = FuturesUnordered::new();
    loop {
        let task = match running.is_empty() {
            true => queue.recv().await,
            false => match select(pin!(queue.recv()), running.next()).await {
                Either::Left((task, _)) => task,
                Either::Right(_) => continue,
            },
        };
        running.push(task.expect("the task of the rounds holds a sender"));
    }
}
