//! Checkers that verify the protocol's rules while the simulation runs.
//!
//! | checker | rule |
//! |---|---|
//! | `lease` | R1: nothing is submitted after the lease; R4: nothing lands after recovery |
//! | `one_writer` | R5: lock transitions are legal, and only the holder writes under a lock |
//! | `order` | R4, R6, R7, R9 to R11: no request depends on a write that is not durable |
//! | `reservations` | R15 to R17: a fenced machine cannot write, and no other is fenced |
//! | `intents` | R20 to R22: under intent records, no write lands over another host's |
//! | `grants` | R18: a lock stays until its cache grants are revoked |
//! | `progress` | R14: every operation completes |
//! | `offline` | R6, R8, R12: the unmounted volume is consistent |
//!
//! They decode the bytes on the LUN and never consult a host's memory.

mod grants;
mod intents;
mod lease;
pub mod offline;
mod one_writer;
mod order;
pub mod progress;
mod reservations;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::{Rc, Weak};

use lunfs_format::{
    BLOCK, BlockNo, Geometry, Heartbeat, HeartbeatState, Holder, INTENTS_START, Incarnation, Lock,
    SECTOR, SUMMARY_START, SlotNo, Superblock, VolumeId,
};

use crate::executor::Owner;
use crate::finding::Findings;
use crate::lun::SharedLun;
use crate::lun::array::CommandEvent;
use crate::lun::faults::Request;
use crate::lun::observer::{Landing, Observer, Submission};
use crate::story::heartbeat;
use crate::trace::Trace;
use crate::world::World;
use lease::Leases;
use one_writer::Author;
pub use order::CrashPoint;
use reservations::Fencing;

/// Identity and geometry of the volume.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Layout {
    pub volume: VolumeId,
    pub geometry: Geometry,
}

/// The structure that an address belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Region {
    /// A superblock or nothing.
    Outside,
    /// An intent record.
    Intents,
    /// The space summary and the board.
    Hints,
    /// The heartbeat of a slot.
    Heartbeat(SlotNo),
    /// A doorbell entry of a slot.
    Doorbell(SlotNo),
    /// A block of the system area or of a group.
    Block(BlockNo),
}

/// Called with the claimer whenever a claim lands.
type OnClaim = Box<dyn Fn(Owner)>;

/// Returns whether a process holds all liveness locks.
type IsAlone = Box<dyn Fn(Owner) -> bool>;

/// All checkers that observe the LUN.
pub struct Checkers {
    findings: Rc<Findings>,
    trace: Rc<Trace>,
    lun: RefCell<Weak<SharedLun>>,
    layout: Cell<Option<Layout>>,
    leases: Leases,
    intents: intents::Intents,
    /// What the kernels have cached.
    pub(crate) grants: grants::Grants,
    order: RefCell<order::WriteOrder>,
    /// The crash point that the schedule waits for, and the process that has reached it.
    awaited: Cell<Option<CrashPoint>>,
    reached_by: Cell<Option<Owner>>,
    writer: one_writer::OneWriter,
    fencing: OnceCell<Fencing>,
    on_claim: RefCell<Option<OnClaim>>,
    is_alone: RefCell<Option<IsAlone>>,
}

impl Checkers {
    /// Creates the checkers. They are inactive until [`Checkers::begin`].
    pub fn new(findings: &Rc<Findings>, trace: &Rc<Trace>) -> Rc<Checkers> {
        Rc::new(Checkers {
            findings: Rc::clone(findings),
            trace: Rc::clone(trace),
            lun: RefCell::default(),
            layout: Cell::default(),
            leases: Leases::default(),
            intents: intents::Intents::default(),
            grants: grants::Grants::default(),
            order: RefCell::default(),
            awaited: Cell::default(),
            reached_by: Cell::default(),
            writer: one_writer::OneWriter::default(),
            fencing: OnceCell::new(),
            on_claim: RefCell::default(),
            is_alone: RefCell::default(),
        })
    }

    /// Sets the function that maps the file number in a tag to the address of its lock.
    pub fn set_lock_of(&self, lock_of: impl Fn(u64) -> Option<BlockNo> + 'static) {
        self.writer.set_lock_of(lock_of);
    }

    /// Activates the checkers on a freshly formatted volume.
    ///
    /// # Panics
    /// If there is no superblock.
    pub fn begin(&self, lun: &Rc<SharedLun>) {
        let block = lun.peek(0, BLOCK);
        let superblock = Superblock::decode(&block, BlockNo(0)).expect("format wrote a superblock");
        *self.lun.borrow_mut() = Rc::downgrade(lun);
        self.layout
            .set(Some(Layout { volume: superblock.volume, geometry: superblock.geometry() }));
    }

    /// Admits the groups that a growth by `bytes` adds.
    pub fn extend(&self, bytes: u64) {
        self.layout.set(self.layout.get().map(|mut layout| {
            let geometry = &mut layout.geometry;
            geometry.volume_blocks += bytes / BLOCK as u64;
            geometry.group_count += bytes / BLOCK as u64 / u64::from(geometry.group_blocks);
            layout
        }));
    }

    /// Activates the checks of a world with an array.
    pub fn check_fencing(&self, world: &Rc<World>) {
        self.fencing.get_or_init(|| Fencing::new(Rc::downgrade(world)));
    }

    fn ask_fencing(&self, by: Owner, check: impl FnOnce(&Fencing, &Layout) -> Result<(), String>) {
        if let Some((fencing, layout)) = self.fencing.get().zip(self.layout.get())
            && let Err(what) = check(fencing, &layout)
        {
            self.add(by, what);
        }
    }

    /// Identity and layout of the volume.
    pub fn volume(&self) -> Option<(VolumeId, Geometry)> {
        self.layout.get().map(|layout| (layout.volume, layout.geometry))
    }

    /// Sets the callback for a claim of a dead host's slot.
    pub fn on_claim(&self, act: impl Fn(Owner) + 'static) {
        *self.on_claim.borrow_mut() = Some(Box::new(act));
    }

    /// Sets the test for whether a process holds all liveness locks.
    pub fn set_is_alone(&self, is_alone: impl Fn(Owner) -> bool + 'static) {
        *self.is_alone.borrow_mut() = Some(Box::new(is_alone));
    }

    fn is_alone(&self, owner: Owner) -> bool {
        self.is_alone.borrow().as_ref().is_some_and(|is_alone| is_alone(owner))
    }

    /// Whether the process has acquired a slot.
    pub fn has_slot(&self, owner: Owner) -> bool {
        self.leases.holder(owner).is_some()
    }

    /// Whether the process has freed its slot itself. It may still be unregistering.
    pub fn has_left(&self, owner: Owner) -> bool {
        self.leases.has_left(owner)
    }

    /// Whether a claimer has confirmed the fence of a process on an array, and begun its replay.
    pub fn is_in_recovery(&self, owner: Owner) -> bool {
        let host = self.leases.holder(owner);
        self.fencing.get().zip(host).is_some_and(|(fencing, host)| fencing.is_in_recovery(host))
    }

    /// Whether the intent record of a process names a sector.
    pub fn is_changing(&self, owner: Owner) -> bool {
        self.intents.is_busy(owner)
    }

    /// Registers a new process.
    pub fn started(&self, owner: Owner, run: [u8; 16]) {
        self.leases.started(owner, run);
    }

    /// Forgets cached state after a power loss: the LUN may have reverted to older contents.
    pub fn power_lost(&self) {
        self.writer.forget();
        self.intents.forget();
    }

    /// Drops the state of a process that has exited.
    pub fn exited(&self, owner: Owner) {
        self.order.borrow_mut().exited(owner);
    }

    /// Records that the write tagged `(file, write)` was acknowledged to a worker at `tick`.
    pub fn acknowledged(&self, owner: Owner, tag: (u64, u64), tick: u64) {
        self.order.borrow_mut().acknowledged(owner, tag, tick);
    }

    /// Checks that the data of `file` (`None`: all files) acknowledged before `tick` is durable.
    pub fn check_synced(&self, owner: Owner, file: Option<u64>, tick: u64) {
        let result = self.order.borrow().check_synced(owner, file, tick);
        self.report_order(owner, result.map(|()| Some(CrashPoint::Synced)));
    }

    /// Records that the permit for a cached read of these segments begins or ends.
    pub fn set_cached_read(
        &self,
        owner: Owner,
        segments: &[lunfs_core::Segment],
        is_permitted: bool,
    ) {
        for (at, len) in segments.iter().filter_map(|segment| Some((segment.at?, segment.len))) {
            let block = lunfs_format::BLOCK as u64;
            let blocks = BlockNo(at / block)..BlockNo((at + len).div_ceil(block));
            self.order.borrow_mut().set_cached_read(owner, blocks, is_permitted);
        }
    }

    /// Whether a journal record of a process is in flight.
    pub fn has_volatile_record(&self, owner: Owner) -> bool {
        self.order.borrow().has_volatile_record(owner)
    }

    /// Starts watching for a process to reach `point`.
    pub fn await_point(&self, point: CrashPoint) {
        self.awaited.set(Some(point));
        self.reached_by.set(None);
    }

    /// The process that has reached the awaited crash point.
    pub fn reached_by(&self) -> Option<Owner> {
        self.reached_by.get()
    }

    fn report_order(&self, owner: Owner, result: Result<Option<CrashPoint>, String>) {
        match result {
            Ok(Some(point)) if self.awaited.get() == Some(point) => {
                self.reached_by.set(Some(owner));
            }
            Ok(_) => {}
            Err(what) => self.add(owner, format!("write order: {what}")),
        }
    }

    fn add(&self, by: Owner, what: String) {
        self.findings.add(by, what);
    }
}

impl Layout {
    fn region(&self, at: u64) -> Region {
        let start = self.geometry.slot_offset(SlotNo(0));
        let end = self.geometry.groups_start.offset();
        if (start..end).contains(&at) {
            let len = self.geometry.slot_len() as u64;
            let slot = SlotNo(u32::try_from((at - start) / len).unwrap_or(u32::MAX));
            let is_heartbeat = (at - start).is_multiple_of(len);
            return if is_heartbeat { Region::Heartbeat(slot) } else { Region::Doorbell(slot) };
        }
        if (INTENTS_START.offset()..start).contains(&at) {
            return Region::Intents;
        }
        if (SUMMARY_START.offset()..INTENTS_START.offset()).contains(&at) {
            return Region::Hints;
        }
        let block = BlockNo(at / BLOCK as u64);
        if block.0 == 0 || block.0 == 256 { Region::Outside } else { Region::Block(block) }
    }
}

/// The incarnation and claimer of a slot.
#[derive(Clone, Copy)]
pub(crate) struct SlotState {
    incarnation: Incarnation,
    pub claimer: Option<Holder>,
}

/// The LUN at one instant, with a cache of decoded sectors.
pub(crate) struct View {
    pub layout: Layout,
    lun: Rc<SharedLun>,
    slots: RefCell<Vec<(SlotNo, Option<SlotState>)>>,
    locks: RefCell<Vec<(BlockNo, Option<Lock>)>>,
}

/// Looks `key` up in `memory`, computing and inserting it if absent.
fn cached<K: Copy + PartialEq, V: Clone>(
    memory: &RefCell<Vec<(K, V)>>,
    key: K,
    make: impl FnOnce() -> V,
) -> V {
    let found = memory.borrow().iter().find(|(layout, _)| *layout == key).map(|(_, v)| v.clone());
    found.unwrap_or_else(|| {
        let made = make();
        memory.borrow_mut().push((key, made.clone()));
        made
    })
}

impl View {
    fn new(layout: Layout, lun: Rc<SharedLun>) -> View {
        View { layout, lun, slots: RefCell::default(), locks: RefCell::default() }
    }

    /// The current state of a slot.
    pub fn slot_state(&self, slot: SlotNo) -> Option<SlotState> {
        if slot.0 >= self.layout.geometry.slot_count {
            return None;
        }
        cached(&self.slots, slot, || {
            let at = self.layout.geometry.slot_offset(slot);
            let decode =
                |bytes: &[u8]| Heartbeat::decode(&bytes[..SECTOR], self.layout.volume, slot);
            let heartbeat = self.lun.inspect(at, decode).ok()?;
            Some(SlotState { incarnation: heartbeat.incarnation, claimer: heartbeat.claimer })
        })
    }

    pub fn lock(&self, at: BlockNo) -> Option<Lock> {
        if at.offset() >= self.lun.size() {
            return None;
        }
        cached(&self.locks, at, || {
            let decode = |bytes: &[u8]| Lock::decode(&bytes[..SECTOR], self.layout.volume, at);
            self.lun.inspect(at.offset(), decode).ok()
        })
    }

    /// Whether this incarnation has ended and been recovered.
    pub fn is_stale(&self, holder: Holder) -> bool {
        self.slot_state(holder.slot)
            .is_some_and(|slot_state| slot_state.incarnation > holder.incarnation)
    }

    /// Whether `by` has claimed the slot of `victim`.
    pub fn recovers(&self, by: Holder, victim: Holder) -> bool {
        self.slot_state(victim.slot).is_some_and(|slot_state| {
            slot_state.incarnation == victim.incarnation && slot_state.claimer == Some(by)
        })
    }
}

impl Observer for Checkers {
    fn submitted(&self, submission: &Submission<'_>) {
        let Some(layout) = self.layout.get() else { return };
        let is_alone = || self.is_alone(submission.owner);
        if let Err(what) = self.leases.submitted(submission, &layout, is_alone) {
            self.add(submission.owner, what);
        }
        self.intents.submitted(submission, &layout);
        self.ask_fencing(submission.owner, |fencing, layout| fencing.submitted(submission, layout));
        if submission.request != Request::Read
            && let Some(me) = self.leases.holder(submission.owner)
            && let Some(lun) = self.lun.borrow().upgrade()
        {
            let (view, lock_of) = (View::new(layout, lun), |file| self.writer.lock_of(file));
            // The array refuses the requests of a host that has slept through its recovery.
            if self.fencing.get().is_some_and(|it| view.is_stale(me) || it.is_in_recovery(me)) {
                return;
            }
            let result = self.order.borrow_mut().submitted(submission, me, &view, &lock_of);
            self.report_order(submission.owner, result);
        }
    }

    fn completed(&self, owner: Owner, number: u64, request: Request) {
        let point = self.order.borrow_mut().completed(owner, number, request);
        self.report_order(owner, Ok(point));
        self.fencing.get().inspect(|fencing| fencing.completed(owner, number));
    }

    fn refused(&self, owner: Owner, number: u64) {
        self.order.borrow_mut().refused(owner, number);
    }

    fn command(&self, owner: Owner, event: CommandEvent) {
        self.ask_fencing(owner, |fencing, layout| fencing.command(owner, event, layout));
    }

    fn landed(&self, landings: &[Landing<'_>]) {
        let Some(layout) = self.layout.get() else { return };
        let Some(lun) = self.lun.borrow().upgrade() else { return };
        let view = View::new(layout, lun);
        for landing in landings {
            self.landed_one(landing, &view);
        }
    }
}

impl Checkers {
    fn add_to_story(&self, landing: &Landing<'_>, layout: &Layout) {
        let (time, owner) = (landing.time, landing.owner);
        match layout.region(landing.at) {
            Region::Heartbeat(slot) => {
                let decode = |bytes| heartbeat(bytes, layout.volume, slot);
                if let Some(after) = decode(landing.after) {
                    let before = landing.before.and_then(decode);
                    self.trace.story.slot(time, owner, before.as_ref(), &after);
                }
            }
            Region::Block(_) => {
                self.trace.story.block(time, owner, landing.at, landing.after, layout.volume);
            }
            Region::Doorbell(_) | Region::Intents | Region::Hints | Region::Outside => {}
        }
    }

    fn landed_one(&self, landing: &Landing<'_>, view: &View) {
        let layout = &view.layout;
        if self.trace.story.is_enabled() {
            self.add_to_story(landing, layout);
        }
        if let Err(what) = self.intents.landed(landing, layout) {
            self.add(landing.owner, what);
        }
        if landing.request == Request::Compare
            && let Region::Heartbeat(slot) = layout.region(landing.at)
        {
            self.leases.heartbeat_landed(landing, slot, layout);
            let heartbeat = Heartbeat::decode(&landing.after[..SECTOR], layout.volume, slot);
            if heartbeat.is_ok_and(|heartbeat| heartbeat.state == HeartbeatState::Claimed)
                && let Some(act) = self.on_claim.borrow().as_ref()
            {
                act(landing.owner);
            }
        }
        self.ask_fencing(landing.owner, |fencing, layout| fencing.landed(landing, layout));
        let me = self.leases.holder(landing.owner);
        if let Err(what) = self.grants.landed(landing, me, layout) {
            self.add(landing.owner, what);
        }
        if let Err(what) = lease::landed(landing, me, self.leases.has_left(landing.owner), view) {
            self.add(landing.owner, what);
        }
        let by = match me {
            Some(me) => Author::Host(me),
            None if self.is_alone(landing.owner) => Author::Alone,
            None => Author::Slotless,
        };
        if let Err(what) = self.writer.landed(landing, by, view) {
            self.add(landing.owner, what);
        }
    }
}
