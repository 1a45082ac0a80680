//! Which hosts have the volume: our own slot and heartbeats, monitoring the others, taking over the
//! dead.
//!
//! | module | what it holds |
//! |---|---|
//! | `liveness` | our own heartbeats, other hosts' silence (R1..R3): pure decisions |
//! | `claim` | when and how a dead slot is taken over (R4): pure decisions |
//! | `exit_record` | what the parent of a dead program writes to its slot: pure decisions |
//! | `slots` | the heartbeat region: slots and doorbells |
//! | `heartbeat`, `requests` | our own heartbeats; requests to other hosts |
//! | `monitor` | what is known of other slots |
//! | `takeover`, `unrecovered` | claim, fence, replay, free; dead hosts that cannot be recovered |
//! | `blocked` | a host that another one keeps from its heartbeat |
//! | `join`, `leave` | taking a slot and freeing it |
//! | `marks`, `alone`, `vacant` | a volume that no host has: freeing a slot, writing it over |
//!
//! Uses the device and the reading of journals. What happens after a takeover (the orphans of the
//! dead host) is not decided here: `Recovered` tells the layers above.

mod alone;
mod blocked;
pub mod claim;
pub mod exit_record;
mod heartbeat;
mod join;
mod leave;
pub mod liveness;
mod marks;
mod monitor;
mod requests;
mod slots;
mod takeover;
mod unrecovered;
mod vacant;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use lunfs_format::{BlockNo, Geometry, HeartbeatState, Holder, Incarnation, SlotNo, Superblock};
use tokio::sync::{Mutex, Notify};

use crate::device::Device;
use crate::env::Instant;
use crate::lifecycle::Lifecycle;
use crate::types::MountOptions;
use liveness::Liveness;
use monitor::Watch;
use unrecovered::Unrecovered;

pub use join::Unfit;
pub use slots::Region;
pub use vacant::keep_hosts_out;

/// The slot number of a host that has none yet.
const NO_SLOT: SlotNo = SlotNo(u32::MAX);

/// What our heartbeats say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intent {
    /// Joining or live.
    pub state: HeartbeatState,
    /// The allocation group with our journal.
    pub journal: Option<BlockNo>,
}

/// Told when a dead host was recovered and its slot is free.
pub trait Recovered {
    /// The journal of the dead host, its slot, and the incarnation that the slot has now.
    fn recovered(&self, journal: BlockNo, slot: SlotNo, incarnation: u64);
}

/// This host among the hosts of a volume.
pub struct Membership {
    device: Rc<Device>,
    lifecycle: Rc<Lifecycle>,
    sb: Rc<Superblock>,
    options: Rc<MountOptions>,
    above: Weak<dyn Recovered>,
    /// The heartbeat region.
    pub region: Region,
    me: Cell<Holder>,
    live: RefCell<Option<Liveness>>,
    /// What our heartbeats are to say.
    pub intent: Cell<Intent>,
    /// A heartbeat is to be sent at once.
    pub heartbeat_now: Notify,
    pulsed: Notify,
    /// When a write last proved that this host could send heartbeats: one, or a write in its place.
    pulsed_at: Cell<Instant>,
    /// Held while heartbeats are under way.
    pulsing: Mutex<()>,
    was_open: Cell<bool>,
    /// Rises with the work of this host.
    pub progress: Cell<u64>,
    /// This host has a journal of its own.
    pub has_journal: Cell<bool>,
    /// The incarnation that each slot was seen to have reached, and the count of `lives_learned`
    /// then.
    known: RefCell<BTreeMap<SlotNo, (u64, u64)>>,
    /// How often one of them has risen.
    pub lives_learned: Cell<u64>,
    watches: RefCell<BTreeMap<SlotNo, Watch>>,
    /// Dead hosts that this one could not recover.
    unrecovered: RefCell<BTreeMap<Holder, Unrecovered>>,
    /// Pieces of dead hosts' journals that this one has read, and images that it has dealt with: a
    /// replay that goes on does not hang.
    replayed: Cell<u64>,
    /// The replay under way has begun to write.
    is_placing: Cell<bool>,
    /// Slots whose heartbeat cannot be decoded, and since when.
    damaged: RefCell<BTreeMap<SlotNo, Instant>>,
    /// Held during a takeover.
    pub recovering: Mutex<()>,
    /// This host cannot send heartbeats, and looks for the one that is in its way.
    unblocking: Mutex<()>,
}

impl Membership {
    /// A host without a slot.
    pub fn new(
        device: &Rc<Device>,
        lifecycle: &Rc<Lifecycle>,
        sb: &Rc<Superblock>,
        options: &Rc<MountOptions>,
        above: Weak<dyn Recovered>,
    ) -> Membership {
        Membership {
            device: device.clone(),
            lifecycle: lifecycle.clone(),
            sb: sb.clone(),
            options: options.clone(),
            above,
            region: Region { volume: sb.volume, geometry: sb.geometry() },
            me: Cell::new(Holder { slot: NO_SLOT, incarnation: Incarnation(0) }),
            live: RefCell::new(None),
            intent: Cell::new(Intent { state: HeartbeatState::Joining, journal: None }),
            heartbeat_now: Notify::new(),
            pulsed: Notify::new(),
            // No heartbeat without a slot.
            pulsed_at: Cell::new(Instant::FAR),
            pulsing: Mutex::new(()),
            was_open: Cell::new(true),
            progress: Cell::new(0),
            has_journal: Cell::new(false),
            known: RefCell::default(),
            lives_learned: Cell::new(0),
            watches: RefCell::default(),
            unrecovered: RefCell::default(),
            replayed: Cell::new(0),
            is_placing: Cell::new(false),
            damaged: RefCell::default(),
            recovering: Mutex::new(()),
            unblocking: Mutex::new(()),
        }
    }

    /// This mount's slot.
    pub fn slot(&self) -> SlotNo {
        self.me.get().slot
    }

    /// This mount's slot and the number of its life.
    pub fn me(&self) -> Holder {
        self.me.get()
    }

    pub(crate) fn geometry(&self) -> &Geometry {
        &self.region.geometry
    }

    pub(crate) fn note_incarnation(&self, slot: SlotNo, incarnation: u64) {
        let mut known = self.known.borrow_mut();
        let (reached, learned) = known.entry(slot).or_default();
        if incarnation > *reached {
            self.lives_learned.set(self.lives_learned.get() + 1);
            (*reached, *learned) = (incarnation, self.lives_learned.get());
        }
        let now = *reached;
        // Who was recovered is of no concern any more.
        let mut unrecovered = self.unrecovered.borrow_mut();
        unrecovered.retain(|dead, _| dead.slot != slot || dead.incarnation.0 >= now);
    }

    pub(crate) fn known_incarnation(&self, slot: SlotNo) -> Option<u64> {
        self.known.borrow().get(&slot).map(|(reached, _)| *reached)
    }

    /// Did this host learn that a life in this slot was over when `lives_learned` was beyond that?
    pub(crate) fn learned_since(&self, slot: SlotNo, lives_learned: u64) -> bool {
        self.known.borrow().get(&slot).is_some_and(|(_, learned)| *learned > lives_learned)
    }
}
