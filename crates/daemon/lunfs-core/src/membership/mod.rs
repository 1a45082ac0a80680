//! Cluster membership: this host's slot and heartbeats, monitoring other hosts, and takeovers.
//!
//! | module | contents |
//! |---|---|
//! | `liveness` | our lease and the silence of other hosts (R1..R3): pure decisions |
//! | `claim` | when and how a dead slot is taken over (R4): pure decisions |
//! | `exit_record` | the exit record of a dead process: pure decisions |
//! | `slots` | I/O on the heartbeat region: slots and doorbells |
//! | `heartbeat`, `requests` | sending heartbeats; sending requests to other hosts |
//! | `monitor` | the observed state of other slots, and failed recoveries |
//! | `peers`, `sightings` | finding the other hosts; their slots for display |
//! | `takeover`, `claim_end` | claim, fence, replay; then free the slot or give up |
//! | `report` | the steps of a takeover, for the log and the environment |
//! | `manual` | takeovers by order, and of hosts that claimed each other |
//! | `array` | keys and fencing on a LUN with persistent reservations (R15..R17) |
//! | `blocked` | fencing a process that blocks our heartbeat |
//! | `join`, `leave` | acquiring and freeing our slot |
//! | `slotless` | recovery when every slot has a dead host |
//! | `offline` | excluding all hosts during format and repair |
//! | `growth` | the sizes of device and volume (R28) |
//! | `upgrade` | shutting out hosts of older versions (R27) |
//!
//! Depends on the device and on journal replay. The layers above adopt a dead host's orphans when
//! notified through `Recovered`.

mod array;
mod blocked;
pub mod claim;
mod claim_end;
pub mod exit_record;
pub mod growth;
mod heartbeat;
mod join;
mod leave;
pub mod liveness;
mod manual;
mod monitor;
mod offline;
mod peers;
mod report;
mod requests;
mod sightings;
mod slotless;
mod slots;
mod takeover;
pub mod upgrade;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use lunfs_format::{
    BlockNo, HeartbeatState, Holder, Incarnation, ReservationKey, SlotNo, Superblock,
};
use lunfs_rules::rejoin::Refusal;
use tokio::sync::{Mutex, Notify};

use crate::board::Board;
use crate::device::Device;
use crate::env::Instant;
use crate::lifecycle::Lifecycle;
use crate::types::MountOptions;
use array::ArrayFence;
use liveness::Liveness;
use monitor::{MonitoredSlot, Unrecovered};

pub use array::ensure_same_fence;
pub use join::UnusableSlots;
pub use offline::{Exclusion, exclude_hosts, exclude_hosts_without_fence, mark_slots_dead};
pub use offline::{ensure_no_heartbeats, exclude_hosts_of};
pub use slots::Region;

/// The slot number of a host that has none yet.
const NO_SLOT: SlotNo = SlotNo(u32::MAX);

/// The variable contents of our heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intent {
    /// Joining or live.
    pub state: HeartbeatState,
    /// The allocation group with our journal.
    pub journal: Option<BlockNo>,
}

/// Notified when a dead host has been recovered and its slot is free.
pub trait Recovered {
    /// The journal of the dead host, its slot, and the incarnation that the slot has now.
    fn recovered(&self, journal: BlockNo, slot: SlotNo, incarnation: u64);
}

/// This host's membership of a volume.
pub struct Membership {
    device: Rc<Device>,
    lifecycle: Rc<Lifecycle>,
    sb: Rc<Superblock>,
    pub(crate) options: Rc<MountOptions>,
    listener: Weak<dyn Recovered>,
    /// The heartbeat region.
    pub region: Region,
    pub(crate) board: Rc<Board>,
    sightings: RefCell<sightings::Sightings>,
    /// Present if the array fences the hosts.
    array: Option<ArrayFence>,
    /// One more than the highest slot that is known to have been used.
    used_slots: Cell<u32>,
    me: Cell<Holder>,
    live: RefCell<Option<Liveness>>,
    /// The contents of the next heartbeat.
    pub intent: Cell<Intent>,
    /// Triggers an immediate heartbeat.
    pub heartbeat_now: Notify,
    heartbeat_done: Notify,
    /// The time of the last successful heartbeat, or of the probe write that replaces a blocked
    /// one.
    last_heartbeat: Cell<Instant>,
    /// Held by the heartbeat loop.
    heartbeat_running: Mutex<()>,
    was_open: Cell<bool>,
    /// Set with a self-fence after which this host must not mount again by itself.
    pub(crate) rejoin_refusal: Cell<Option<Refusal>>,
    /// Progress counter, published in heartbeats.
    pub progress: Cell<u64>,
    /// This host has a journal of its own.
    pub has_journal: Cell<bool>,
    /// The highest incarnation seen in each slot, and the value of `incarnation_epoch` at the time.
    known: RefCell<BTreeMap<SlotNo, (u64, u64)>>,
    /// Incremented whenever a known incarnation rises.
    pub incarnation_epoch: Cell<u64>,
    monitored: RefCell<BTreeMap<SlotNo, MonitoredSlot>>,
    /// The last host that this one claimed in each slot, and a time after its last heartbeat.
    last_claimed: RefCell<BTreeMap<SlotNo, (Holder, Instant)>>,
    /// Dead hosts that this one could not recover.
    unrecovered: RefCell<BTreeMap<Holder, Unrecovered>>,
    /// Journal chunks read plus images processed; distinguishes a slow replay from a hung one.
    replay_progress: Cell<u64>,
    stage: Cell<takeover::Stage>,
    /// Slots whose heartbeat cannot be decoded, and since when.
    damaged: RefCell<BTreeMap<SlotNo, Instant>>,
    /// Held during a takeover.
    pub recovering: Mutex<()>,
    /// Held while searching for the process that blocks our heartbeat.
    unblocking: Mutex<()>,
    upgrade: upgrade::Progress,
    sizes: growth::Sizes,
}

impl Membership {
    /// A host without a slot.
    pub fn new(
        device: &Rc<Device>,
        lifecycle: &Rc<Lifecycle>,
        sb: &Rc<Superblock>,
        options: &Rc<MountOptions>,
        listener: Weak<dyn Recovered>,
    ) -> Membership {
        Membership {
            device: device.clone(),
            lifecycle: lifecycle.clone(),
            sb: sb.clone(),
            options: options.clone(),
            listener,
            region: Region { volume: sb.volume, geometry: sb.geometry() },
            board: Rc::new(Board::new(device, sb)),
            sightings: RefCell::default(),
            array: ArrayFence::new(device, sb),
            used_slots: Cell::new(0),
            me: Cell::new(Holder { slot: NO_SLOT, incarnation: Incarnation(0) }),
            live: RefCell::new(None),
            intent: Cell::new(Intent { state: HeartbeatState::Joining, journal: None }),
            heartbeat_now: Notify::new(),
            heartbeat_done: Notify::new(),
            // No heartbeat without a slot.
            last_heartbeat: Cell::new(Instant::FAR),
            heartbeat_running: Mutex::new(()),
            was_open: Cell::new(true),
            rejoin_refusal: Cell::new(None),
            progress: Cell::new(0),
            has_journal: Cell::new(false),
            known: RefCell::default(),
            incarnation_epoch: Cell::new(0),
            monitored: RefCell::default(),
            last_claimed: RefCell::default(),
            unrecovered: RefCell::default(),
            replay_progress: Cell::new(0),
            stage: Cell::new(takeover::Stage::Fencing),
            damaged: RefCell::default(),
            recovering: Mutex::new(()),
            unblocking: Mutex::new(()),
            upgrade: upgrade::Progress::new(sb.upgrade()),
            sizes: growth::Sizes::new(sb, device.env.lun.capabilities().size),
        }
    }

    /// This mount's slot.
    pub fn slot(&self) -> SlotNo {
        self.me.get().slot
    }

    /// Whether this mount has taken a slot.
    pub fn has_slot(&self) -> bool {
        self.slot() != NO_SLOT
    }

    /// This mount's slot and incarnation.
    pub fn me(&self) -> Holder {
        self.me.get()
    }

    /// This mount's key, if the array fences the hosts.
    pub fn key(&self) -> Option<ReservationKey> {
        self.array.as_ref().map(|array| array.registration.key())
    }

    pub(crate) fn note_incarnation(&self, slot: SlotNo, incarnation: u64) {
        let mut known = self.known.borrow_mut();
        let (reached, learned) = known.entry(slot).or_default();
        if incarnation > *reached {
            self.incarnation_epoch.set(self.incarnation_epoch.get() + 1);
            (*reached, *learned) = (incarnation, self.incarnation_epoch.get());
        }
        let now = *reached;
        self.device.intents.get().inspect(|intents| intents.note_incarnation(slot, now));
        // Forget failures for incarnations that have since been recovered.
        let mut unrecovered = self.unrecovered.borrow_mut();
        unrecovered.retain(|dead, _| dead.slot != slot || dead.incarnation.0 >= now);
    }

    pub(crate) fn known_incarnation(&self, slot: SlotNo) -> Option<u64> {
        self.known.borrow().get(&slot).map(|(reached, _)| *reached)
    }

    /// Whether the known incarnation of `slot` has risen since the given epoch.
    pub(crate) fn incarnation_rose_since(&self, slot: SlotNo, incarnation_epoch: u64) -> bool {
        self.known.borrow().get(&slot).is_some_and(|(_, learned)| *learned > incarnation_epoch)
    }
}
