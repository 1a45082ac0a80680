//! The intent records of one host without a mount, beside forged ones. Times are in milliseconds.

mod changes;
mod record;
mod rivals;

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join, join_all, join3, select};
use lunfs_core::env::Compared::{Miscompare, Written};
use lunfs_core::env::{Assurances, Compared, Env, Instant, IoError, PathId};
use lunfs_core::intent::rules::Entry;
use lunfs_core::intent::{Change, Intents, Standing, read_all};
use lunfs_core::read_superblock;
use lunfs_core::reservation::{Finding, PathKeys, Registration, Writes};
use lunfs_format::{
    Heartbeat, Holder, INTENT_SECTORS, Incarnation, IntentRecord, Mark, POSITIONS, Position,
    ReservationKey, SlotNo, Superblock,
};

use super::fixture::*;
use super::intents::with_intents;
use super::late_writes::LIO;
use crate::support::Request;

/// A sector in free space.
const AT: u64 = 34 << 20;
const OWN: u32 = 1;
const ME: Holder = Holder { slot: SlotNo(5), incarnation: Incarnation(2) };
const OTHER: Holder = Holder { slot: SlotNo(6), incarnation: Incarnation(2) };
const MEMBER: Option<Mark> = Some(Mark::Member { holder: OTHER, is_partial: false });

type Changed = Result<Compared, IoError>;

/// A member at position `OWN`. Position 0 is closed.
struct Writer {
    san: Rc<San>,
    machine: Rc<Machine>,
    env: Env,
    registration: Rc<Registration>,
    intents: Rc<Intents>,
}

fn key_at(position: u32) -> ReservationKey {
    Position(position).key(1000)
}

fn entry_at(san: &San, position: u32) -> Entry {
    let bytes = san.lun.get(Position(position).offset(0, 512), 2048);
    Entry::decode(&bytes, san.sb.volume, Position(position))
}

fn is_read_of_records(request: &Request) -> bool {
    request.data.is_empty() && request.at == Position(0).offset(0, 512)
}

fn with_writer(scenario: impl AsyncFnOnce(&Writer) + 'static) {
    run(Box::new(|writer| Box::pin(async move { scenario(&writer).await })));
}

/// Not generic, so that it is compiled once.
fn run(scenario: Box<dyn FnOnce(Writer) -> LocalBoxFuture<'static, ()>>) {
    with_intents(async |san| {
        let machine = san.machine(1);
        let env = machine.run(async |env, _| Ok(env.clone())).await.expect("a process");
        let superblock = read_superblock(&env).await.expect("superblock");
        let registration = Rc::new(Registration::new(&env).expect("an array"));
        registration.adopt_settings(&superblock);
        registration.set_key(key_at(OWN));
        registration.lock_paths().expect("paths");
        registration.establish(AllRegistrants, None, async |_| Ok(())).await.expect("register");
        registration.confirm(registration.generation());
        let (intents, task) = Intents::new(&env, &superblock, &registration, &Rc::default());
        let writer = Writer { san: san.clone(), machine, env, registration, intents };
        writer.forge(0, &[], None);
        let work = async {
            writer.intents.open(&Entry::default()).await.expect("opening");
            writer.intents.advance_to(Standing::Joining);
            writer.intents.advance_to(Standing::Member(ME));
            writer.machine.log.take();
            scenario(writer).await;
        };
        select(task, pin!(work)).await;
    });
}

impl Writer {
    fn entry(&self, position: u32) -> Entry {
        entry_at(&self.san, position)
    }

    /// Writes the next record of another host.
    fn forge(&self, position: u32, sectors: &[u64], mark: Option<Mark>) {
        let sequence = self.entry(position).sequence() + 2;
        let record =
            IntentRecord { key: key_at(position), sequence, sectors: sectors.into(), mark };
        let at = Position(position).offset(1, 512);
        self.san.lun.put(at, &record.encode(self.san.sb.volume, 1)[..]);
    }

    /// The same for a host whose key is registered.
    fn add_rival(&self, position: u32, sectors: &[u64]) {
        self.san.register(Nexus(50 + position), key_at(position));
        self.forge(position, sectors, MEMBER);
    }

    /// Lets a live host name `AT` for this long.
    async fn block(&self, position: u32, ms: u64) {
        for _ in 0..ms / 500 {
            self.add_rival(position, &[AT]);
            self.san.sleep(500).await;
        }
        self.forge(position, &[], MEMBER);
    }

    fn change(&self, at: u64, new: Vec<u8>, heartbeat: Option<Heartbeat>) -> Change {
        Change { at, expect: self.san.lun.get(at, 512), new, until: Instant::FAR, heartbeat }
    }

    /// Replaces the present contents of a sector.
    fn fill(&self, at: u64, byte: u8) -> LocalBoxFuture<'_, Changed> {
        Box::pin(self.intents.compare_and_write(self.change(at, vec![byte; 512], None)))
    }

    /// Rewrites a slot as it is, as a heartbeat that differs from others by `pid`.
    fn beat(&self, slot: u32, pid: u32) -> LocalBoxFuture<'_, Changed> {
        let at = self.san.offset(slot);
        let heartbeat = Heartbeat { pid, ..self.san.get(slot) };
        let change = self.change(at, self.san.lun.get(at, 512), Some(heartbeat));
        Box::pin(self.intents.compare_and_write(change))
    }

    fn byte(&self) -> u8 {
        self.san.lun.get(AT, 1)[0]
    }

    /// Runs `observe` so long after `work` has begun.
    async fn during<T>(&self, work: impl Future<Output = T>, ms: u64, observe: impl FnOnce()) -> T {
        let later = async {
            self.san.sleep(ms).await;
            observe();
        };
        join(work, later).await.0
    }

    /// Lets `work` run for 100 ms.
    async fn begin(&self, work: impl Future) {
        select(pin!(work), pin!(self.san.sleep(100))).await;
    }

    /// Repeats a change until it is written.
    async fn insist(&self, at: u64) {
        while self.fill(at, 1).await != Ok(Written) {}
    }

    fn mark(&self) -> Option<Mark> {
        self.entry(OWN).record?.mark
    }

    fn is_in_use(&self, position: u32) -> bool {
        matches!(self.registration.writes_of(key_at(position)), Writes::InUse(_))
    }

    fn damage(&self, position: u32) {
        self.san.lun.put(Position(position).offset(2, 512), &[7; 512]);
    }

    fn forge_opening(&self, position: u32, key: ReservationKey) {
        let sectors = vec![IntentRecord::nonce(0)];
        let opening = IntentRecord { key, sequence: 1, sectors, mark: Some(Mark::Opening) };
        self.san
            .lun
            .put(Position(position).offset(0, 512), &opening.encode(self.san.sb.volume, 0)[..]);
    }

    /// Delays one write of a record or an opening, after `count` others.
    fn delay_record_after(&self, count: u32, ms: u64) {
        let earlier = Cell::new(0);
        self.machine.set_rule(move |name| {
            let is_due = name == "record" && earlier.replace(earlier.get() + 1) == count;
            is_due.then_some(Mishap::Wait(ms))
        });
    }

    /// Begins a new registration, in which these paths get our key.
    async fn register_on(&self, paths: PathKeys) {
        self.registration.register_spare(&paths, key_at(OWN)).await;
        self.registration.confirm(self.registration.generation());
    }

    /// The state of a later attempt to join, which has no position yet.
    fn next_attempt(&self) -> Rc<Intents> {
        Intents::new(&self.env, &self.san.sb, &self.registration, &Rc::default()).0
    }

    /// Leaves a write of `AT` in doubt, on a path that is down.
    async fn doubt(&self) {
        self.machine.once("sector", || Some(Mishap::TimeOut));
        assert!(matches!(self.fill(AT, 1).await, Err(IoError::InDoubt(_))));
    }

    /// Forges a slot of this host, and returns its offset.
    fn take_slot(&self) -> u64 {
        self.san.crashed(ME.slot.0, |slot| {
            slot.incarnation = ME.incarnation;
            slot.fence_key = Some(key_at(OWN));
        });
        self.san.offset(ME.slot.0)
    }
}
