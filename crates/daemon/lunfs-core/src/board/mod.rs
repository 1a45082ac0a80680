//! The board: a block for each slot, in which its host tells the others what is worth reading.
//!
//! | file | contents |
//! |---|---|
//! | `mod.rs` | this host's entry, and reading all of them |
//! | `ranges` | the bounded list of changed groups: pure decisions |
//! | `follower` | the groups that a host must read again: pure decisions |
//!
//! Invariants:
//! - Entries are hints. No lock, takeover or allocation depends on one, so a write may fail, tear
//!   or land late, and never fences its host.
//! - R39: a group is announced after its header is in place, and before the journal forgets it.
//! - Nothing waits for the write of an entry for longer than `WAIT_MAX`, once the host has joined.

pub(crate) mod follower;
mod ranges;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use lunfs_format::{
    AgentState, BLOCK, BOARD_SLOTS, BOARD_START, BlockNo, BoardEntry, Holder, SlotNo, Superblock,
};
use tokio::sync::Notify;

use crate::device::Device;
use crate::device::policy::Origin;
use crate::env::Instant;
use crate::error::{Kind, Result};

/// How long a checkpoint, a takeover or an unmount waits for its announcement.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The pause after a write that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The entries by slot. `None`: it is missing, torn or unreadable.
pub(crate) type Entries = Vec<Option<BoardEntry>>;

/// One host's access to the board.
pub(crate) struct Board {
    device: Rc<Device>,
    sb: Rc<Superblock>,
    /// Set from joining until leaving.
    slot: Cell<Option<SlotNo>>,
    own: RefCell<BoardEntry>,
    /// The groups that `own` lacks yet.
    unlisted: RefCell<BTreeSet<u32>>,
    agent_expiry: Cell<Instant>,
    /// Counts the changes of `own`, and those for which a write has ended.
    changes: Cell<u64>,
    attempted: Cell<u64>,
    has_failed: Cell<bool>,
    /// A wait for the write in flight has timed out.
    is_overdue: Cell<bool>,
    is_served: Cell<bool>,
    changed: Notify,
    write_ended: Notify,
    /// The last reading, and when it began.
    latest: RefCell<(Entries, Instant)>,
    /// The reading before it.
    previous: RefCell<Entries>,
}

impl Board {
    pub fn new(device: &Rc<Device>, sb: &Rc<Superblock>) -> Board {
        Board {
            device: device.clone(),
            sb: sb.clone(),
            slot: Cell::default(),
            own: RefCell::default(),
            unlisted: RefCell::default(),
            agent_expiry: Cell::new(Instant::FAR),
            changes: Cell::default(),
            attempted: Cell::default(),
            has_failed: Cell::default(),
            is_overdue: Cell::default(),
            is_served: Cell::default(),
            changed: Notify::new(),
            write_ended: Notify::new(),
            latest: RefCell::default(),
            previous: RefCell::default(),
        }
    }

    /// Continues the entry of the slot's previous host, or begins a new one, and writes it.
    pub async fn join(&self, me: Holder) -> Result<()> {
        let found = match BoardEntry::address(me.slot) {
            Some(at) => self.read_blocks(at, 1).await?.pop().flatten(),
            None => None,
        };
        self.own.replace(ranges::continued(found, me.incarnation));
        self.slot.set(Some(me.slot));
        self.note_hosts();
        self.announce().await
    }

    /// Announces that this host is about to leave. No write begins afterwards.
    pub async fn leave(&self) -> Result<()> {
        self.note_hosts();
        self.announce().await.inspect(|()| self.slot.set(None))
    }

    /// Notes the group headers among blocks that have reached their homes.
    pub fn note_blocks(&self, blocks: impl Iterator<Item = BlockNo>) {
        let size = u64::from(self.sb.group_blocks);
        let offsets = blocks.filter_map(|at| at.0.checked_sub(self.sb.groups_start.0));
        let groups = offsets.filter(|offset| offset % size == 1).map(|offset| offset / size);
        let groups = groups.filter_map(|index| u32::try_from(index).ok());
        self.unlisted.borrow_mut().extend(groups.filter(|index| *index < u32::MAX));
    }

    /// Notes that a slot has changed, or is about to.
    pub fn note_hosts(&self) {
        self.change(|own| own.host_changes = own.host_changes.wrapping_add(1));
    }

    /// Notes that a record of HA has changed.
    pub fn note_records(&self) {
        self.change(|own| own.record_changes = own.record_changes.wrapping_add(1));
    }

    /// Shows the agent of this host for so long.
    pub fn note_agent(&self, agent: AgentState, valid_for: Duration) {
        self.agent_expiry.set(self.device.now() + valid_for);
        if self.own.borrow().agent != agent {
            self.change(|own| own.agent = agent);
        }
    }

    /// Whether an agent runs on this host.
    pub fn has_agent(&self) -> bool {
        self.own.borrow().agent != AgentState::Absent
    }

    fn change(&self, change: impl FnOnce(&mut BoardEntry)) {
        change(&mut self.own.borrow_mut());
        self.changes.set(self.changes.get() + 1);
        self.changed.notify_one();
    }

    /// Has all that was noted written. Fails only after a self-fence.
    pub async fn announce(&self) -> Result<()> {
        if self.slot.get().is_none() {
            return Ok(());
        }
        let groups = self.unlisted.take();
        if !groups.is_empty() {
            self.change(|own| ranges::add(own, &groups));
        }
        let wanted = self.changes.get();
        if self.attempted.get() >= wanted || self.is_overdue.get() {
            return Ok(());
        }
        if !self.is_served.get() {
            return self.write().await;
        }
        let written = async {
            while self.attempted.get() < wanted {
                self.write_ended.notified().await;
            }
        };
        select(pin!(written), self.device.sleep(WAIT_MAX)).await;
        self.is_overdue.set(self.attempted.get() < wanted);
        Ok(())
    }

    /// Writes this host's entry whenever it changes.
    pub async fn serve(&self) -> Result<()> {
        self.is_served.set(true);
        let mut retry_at = if self.has_failed.get() { self.device.now() } else { Instant::FAR };
        loop {
            if self.device.now() >= self.agent_expiry.get() {
                self.note_agent(AgentState::Absent, Duration::ZERO);
                self.agent_expiry.set(Instant::FAR);
            }
            if self.attempted.get() < self.changes.get() || self.device.now() >= retry_at {
                self.write().await?;
                let has_failed = self.has_failed.get();
                retry_at = if has_failed { self.device.now() + RETRY_PAUSE } else { Instant::FAR };
                continue;
            }
            let changed = pin!(self.changed.notified());
            match self.agent_expiry.get().min(retry_at) {
                Instant::FAR => changed.await,
                due => drop(select(changed, self.device.sleep_until(due)).await),
            }
        }
    }

    async fn write(&self) -> Result<()> {
        self.device.wait_for_lease().await?;
        let (changes, mut has_failed) = (self.changes.get(), false);
        if let Some(at) = self.slot.get().and_then(BoardEntry::address) {
            let block = self.own.borrow().encode(self.sb.volume, at).to_vec();
            has_failed = !self.write_hint(at, block).await?;
        }
        self.has_failed.set(has_failed);
        self.is_overdue.set(false);
        self.attempted.set(changes);
        self.write_ended.notify_waiters();
        Ok(())
    }

    /// Writes blocks of the board or the summary; returns whether that has succeeded.
    pub async fn write_hint(&self, at: BlockNo, blocks: Vec<u8>) -> Result<bool> {
        match self.device.write_for(Origin::Hint, at, blocks, false).await {
            Err(error) if error.kind != Kind::Stopped => {
                if !self.has_failed.get() {
                    let what = "other hosts may learn late of changes that this one makes";
                    tracing::warn!(event = "board", %error, "{what}");
                }
                Ok(false)
            }
            written => written.map(|()| true),
        }
    }

    /// Reads the entries of the `used` first slots, and of any that were taken since.
    pub async fn read(&self, used: u32) -> Result<Entries> {
        let (began, changes) = (self.device.now(), self.changes.get());
        let is_settled = self.attempted.get() == changes && !self.has_failed.get();
        let known = self.latest.borrow().0.iter().rposition(Option::is_some);
        let mut count = used.max(known.map_or(0, |last| last as u32 + 1)) + 1;
        // Terminates because `count` rises.
        let entries = loop {
            let entries = self.read_blocks(BOARD_START, count.min(BOARD_SLOTS)).await?;
            if count >= BOARD_SLOTS || entries.last().is_none_or(Option::is_none) {
                break entries;
            }
            count *= 2;
        };
        let stored = self.slot.get().and_then(|slot| entries.get(slot.0 as usize));
        let is_lost = stored.is_some_and(|it| it.as_ref() != Some(&self.own.borrow()));
        if is_lost && is_settled && self.changes.get() == changes {
            // A power loss, damage or a late write of the slot's last host has replaced it.
            self.change(|_| ());
        }
        if began >= self.latest.borrow().1 {
            self.previous.replace(self.latest.replace((entries.clone(), began)).0);
        }
        Ok(self.with_own(entries))
    }

    /// The entries as other hosts know them. One torn or failed reading does not count.
    pub fn latest(&self) -> Entries {
        let mut entries = self.latest.borrow().0.clone();
        for (entry, before) in entries.iter_mut().zip(self.previous.borrow().iter()) {
            *entry = entry.take().or_else(|| before.clone());
        }
        let mut entries = self.with_own(entries);
        if let Some(slot) = self.slot.get()
            && (self.has_failed.get() || BoardEntry::address(slot).is_none())
        {
            entries[slot.0 as usize] = None;
        }
        entries
    }

    fn with_own(&self, mut entries: Entries) -> Entries {
        if let Some(index) = self.slot.get().map(|slot| slot.0 as usize) {
            entries.resize(entries.len().max(index + 1), None);
            entries[index] = Some(self.own.borrow().clone());
        }
        entries
    }

    async fn read_blocks(&self, first: BlockNo, count: u32) -> Result<Entries> {
        let bytes = match self.device.read_for(Origin::Hint, first, count as usize).await {
            Err(e) if e.kind == Kind::Io => return Ok(vec![None; count as usize]),
            read => read?,
        };
        let decode = |(at, block)| BoardEntry::decode(block, self.sb.volume, BlockNo(at)).ok();
        Ok((first.0..).zip(bytes.chunks(BLOCK)).map(decode).collect())
    }
}
