//! What a host shows of the volume's damage, and its share in keeping the damage list true.
//!
//! ```text
//!  failed decode --> suspect --confirmed--> found here --written--> listed --read by all--> shown
//!                                                                     |
//!                       reads well again, is deleted, or has no path  v
//!                                                                  removed
//! ```
//!
//! Invariants:
//! - A finding that cannot be written to the list is still shown by the host that made it.
//! - On a volume without damage, a review reads two blocks and takes no lock.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::select;
use lunfs_format::{
    Damage, JOURNAL_ORPHANS, LayerRef, LockObject, Part, SUPERBLOCK_COPIES, Superblock,
};
use tokio::sync::Mutex;

use crate::env::Instant;
use crate::error::Result;
use crate::file::damage::Change;
use crate::file::damage::probe::Verdict;
use crate::survey::locate::{DamagedPath, Notes};
use crate::types::{Boxed, XattrMode};
use crate::volume::Volume;

/// The longest and the shortest pause between two reviews.
const INTERVAL: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(50);
/// The interval at which damaged blocks are read again.
const RECHECK: Duration = Duration::from_secs(5);
/// The interval of searches for paths while the list is unchanged.
const SEARCH: Duration = Duration::from_secs(30);
/// The interval at which the superblocks are read, which no operation does.
const SUPERBLOCKS: Duration = Duration::from_secs(60);
/// How long an object must be without a path to count as deleted. One search may miss a file that
/// is being renamed, or whose name another host has not checkpointed yet.
const MISSED_MIN: Duration = Duration::from_secs(20);

/// A damaged block, and the files that need it.
#[derive(Clone, Debug)]
pub struct ShownDamage {
    /// The block.
    pub damage: Damage,
    /// Empty if it belongs to the volume itself, or if no path was found.
    pub paths: Vec<DamagedPath>,
}

/// The damage that one mount knows of. Its owner calls `review` and `wait` in turns.
pub struct DamageMonitor {
    volume: Rc<Volume>,
    state: RefCell<State>,
    /// Held while the list is read, so that readings are applied in order.
    reading: Mutex<()>,
    /// The first review has not ended, or the current one began with suspects.
    is_behind: Cell<bool>,
}

#[derive(Default)]
struct State {
    /// The list as last read.
    listed: Vec<Damage>,
    notes: Notes,
    /// Findings of this host that the list lacks.
    unlisted: Vec<Damage>,
    /// Objects whose entries are obsolete, but still listed.
    obsolete: BTreeSet<LayerRef>,
    paths: BTreeMap<LayerRef, Vec<DamagedPath>>,
    /// Objects that complete searches have missed, and since when.
    missed: BTreeMap<LayerRef, Instant>,
    /// When the next search and the next recheck are due; `None`: at once.
    search_due: Option<Instant>,
    recheck_due: Option<Instant>,
    /// Never listed: older hosts would take them for locks.
    superblocks: Vec<Damage>,
    superblocks_due: Option<Instant>,
}

impl State {
    /// One entry for each object. That of a deletion counts only while the object has a path: it
    /// had another name, or it is a layer that other disks need.
    fn current(&self) -> Vec<Damage> {
        let all = self.listed.iter().chain(&self.unlisted);
        let all = all.filter(|it| !self.obsolete.contains(&it.object));
        let all = all.filter(|it| !it.is_deleted || self.paths.contains_key(&it.object));
        let by_object: BTreeMap<_, _> = all.map(|it| (it.object, *it)).collect();
        by_object.into_values().collect()
    }

    fn is_known(&self, suspect: &Damage) -> bool {
        self.current().iter().any(|it| it.object.addr == suspect.object.addr)
    }

    fn set_listed(&mut self, listed: Vec<Damage>) {
        let is_deleted = |own: &Damage| listed.contains(&Damage { is_deleted: true, ..*own });
        self.unlisted.retain(|own| !is_deleted(own));
        if listed == self.listed {
            return;
        }
        let is_new = |it: &&Damage| !self.listed.contains(it);
        for new in listed.iter().filter(is_new) {
            self.unlisted.retain(|own| own.object != new.object);
            self.obsolete.remove(&new.object);
            if new.is_deleted {
                self.paths.remove(&new.object);
            }
        }
        self.obsolete.retain(|object| listed.iter().any(|it| it.object == *object));
        (self.listed, self.search_due, self.recheck_due) = (listed, None, None);
    }

    fn note_missed(&mut self, objects: &BTreeSet<LayerRef>, now: Instant) {
        self.missed.retain(|object, _| objects.contains(object));
        for object in objects {
            if now.since(*self.missed.entry(*object).or_insert(now)) >= MISSED_MIN {
                self.retire(*object);
            }
        }
    }

    fn retire(&mut self, object: LayerRef) {
        self.unlisted.retain(|it| it.object != object);
        self.paths.remove(&object);
        if self.listed.iter().any(|it| it.object == object && !it.is_deleted) {
            self.obsolete.insert(object);
        }
    }
}

impl DamageMonitor {
    /// A monitor that knows nothing yet.
    pub fn new(volume: &Rc<Volume>) -> DamageMonitor {
        DamageMonitor {
            volume: volume.clone(),
            state: RefCell::default(),
            reading: Mutex::default(),
            is_behind: true.into(),
        }
    }

    /// The damage, from memory.
    pub fn list(&self) -> Vec<ShownDamage> {
        let state = self.state.borrow();
        let paths = |damage: &Damage| state.paths.get(&damage.object).cloned().unwrap_or_default();
        let shown = |damage| ShownDamage { paths: paths(&damage), damage };
        state.current().into_iter().chain(state.superblocks.clone()).map(shown).collect()
    }

    /// The notes, from memory.
    pub fn notes(&self) -> Notes {
        self.state.borrow().notes.clone()
    }

    /// Sets or removes the attribute of a note, durably and visibly to all hosts.
    pub fn set_note<'a>(
        &'a self,
        name: &'a [u8],
        value: Option<&'a [u8]>,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let _operation = self.volume.lifecycle.operation()?;
            let (files, root) = (&self.volume.files, self.volume.root());
            match value {
                Some(value) => files.set_xattr(root, name, value, XattrMode::Any).await?,
                None => files.set_flag(root, name, false).await?,
            }
            files.publish_damage_list().await?;
            self.read_list().await;
            Ok(())
        })
    }

    /// Whether `list` may lack damage that an operation has just met.
    pub fn is_behind(&self) -> bool {
        self.is_behind.get() || !self.volume.locks.suspects.list().is_empty()
    }

    /// Waits until the next review is due.
    pub fn wait(&self) -> Boxed<'_, ()> {
        Box::pin(async move {
            let Volume { device, locks, .. } = &*self.volume;
            device.sleep(PAUSE).await;
            select(pin!(locks.suspects.wait_for_new()), device.sleep(INTERVAL)).await;
        })
    }

    /// Examines this host's suspects, and brings the damage list and `list` up to date. May fence
    /// and recover a dead host. Whatever fails is tried again by the next review.
    pub fn review(&self) -> Boxed<'_, ()> {
        Box::pin(async move {
            // Unmount waits for this operation, so that a finding is not lost with the mount.
            let Ok(operation) = self.volume.lifecycle.operation() else { return };
            self.read_list().await;
            self.examine_suspects().await;
            self.write_list().await;
            drop(operation);
            self.search_if_due().await;
            self.recheck_if_due().await;
            self.read_superblocks_if_due().await;
            self.is_behind.set(false);
        })
    }

    async fn read_list(&self) {
        let _reading = self.reading.lock().await;
        if let Ok(Some((listed, notes))) = self.volume.peek_damage_list().await {
            self.state.borrow_mut().notes = notes;
            self.state.borrow_mut().set_listed(listed);
        }
    }

    async fn examine_suspects(&self) {
        let Volume { locks, files, .. } = &*self.volume;
        for suspect in locks.suspects.list() {
            if self.volume.lifecycle.is_closing() {
                return;
            }
            if !self.state.borrow().is_known(&suspect) {
                self.is_behind.set(true);
                match files.confirm_damage(suspect).await {
                    Ok(Verdict::Damaged(damage)) => self.add_finding(damage),
                    // The next poll of the free space reads the group again.
                    Ok(Verdict::Unknown) if suspect.part == Part::Group => {}
                    Ok(Verdict::Unknown) | Err(_) => continue,
                    Ok(Verdict::Sound | Verdict::Gone) => {}
                }
            }
            locks.suspects.remove(suspect.object.addr);
        }
    }

    fn add_finding(&self, damage: Damage) {
        let mut state = self.state.borrow_mut();
        state.obsolete.remove(&damage.object);
        if !state.is_known(&damage) && state.unlisted.len() < Damage::MAX {
            state.unlisted.push(damage);
            state.search_due = None;
        }
    }

    async fn write_list(&self) {
        let changes = self.changes();
        let files = &self.volume.files;
        let write = async || -> Result<()> {
            files.change_damage_list(&changes).await?;
            files.publish_damage_list().await
        };
        if !changes.is_empty() && write().await.is_ok() {
            self.read_list().await;
        }
    }

    /// The changes that the list needs and can take.
    fn changes(&self) -> Vec<Change> {
        let (state, root) = (self.state.borrow(), self.volume.root().into());
        let is_open = |it: &&Damage| !it.is_deleted && !state.obsolete.contains(&it.object);
        let room = Damage::MAX.saturating_sub(state.listed.iter().filter(is_open).count());
        let is_unwritable = |it: &Damage| it.object == root && it.part != Part::Node;
        if state.unlisted.iter().any(is_unwritable) {
            return Vec::new();
        }
        let is_listed = |object: &&LayerRef| {
            state.listed.iter().any(|it| it.object == **object && !it.is_deleted)
        };
        let cleared = state.obsolete.iter().filter(is_listed).copied().map(Change::Clear);
        cleared.chain(state.unlisted.iter().take(room).copied().map(Change::Add)).collect()
    }

    async fn search_if_due(&self) {
        let now = self.volume.device.now();
        let (is_first, entries) = {
            let state = self.state.borrow();
            match state.search_due {
                None => (true, [&state.listed[..], &state.unlisted].concat()),
                Some(due) if now >= due => (false, state.current()),
                Some(_) => return,
            }
        };
        let mut wanted = BTreeSet::new();
        for damage in entries {
            if self.may_have_path(damage).await {
                wanted.insert(damage.object);
            }
        }
        let found = self.volume.locate(&wanted).await;
        let mut state = self.state.borrow_mut();
        wanted.retain(|object| !found.is_partial && !found.paths.contains_key(object));
        state.paths = found.paths;
        state.note_missed(&wanted, now);
        // A deletion is listed just before the name is removed.
        let is_early = is_first && state.current().iter().any(|it| it.is_deleted);
        let pause = if is_early { INTERVAL } else { SEARCH };
        state.search_due = Some(self.volume.device.now() + pause);
    }

    /// Groups and orphan lists have none.
    async fn may_have_path(&self, damage: Damage) -> bool {
        let (geometry, addr) = (self.volume.members.geometry(), damage.object.addr);
        let Some(index) = geometry.group_of(addr).filter(|_| damage.part != Part::Group) else {
            return damage.part != Part::Group;
        };
        let start = geometry.group_start(index);
        if addr != start.plus(JOURNAL_ORPHANS) {
            return true;
        }
        let lock = self.volume.locks.read_lock(start).await;
        !matches!(lock, Ok((Some(lock), _)) if lock.object == LockObject::Journal)
    }

    async fn read_superblocks_if_due(&self) {
        let (device, mut damaged) = (&self.volume.device, Vec::new());
        if self.state.borrow().superblocks_due.is_some_and(|due| device.now() < due) {
            return;
        }
        self.state.borrow_mut().superblocks_due = Some(device.now() + SUPERBLOCKS);
        for block in SUPERBLOCK_COPIES {
            let Ok(bytes) = device.read(block, 1).await else { return };
            if Superblock::decode(&bytes, block).is_err()
                && device.read(block, 1).await == Ok(bytes)
            {
                let object = LayerRef { addr: block, birth: 0 };
                damaged.push(Damage { object, block, part: Part::Group, is_deleted: false });
            }
        }
        self.state.borrow_mut().superblocks = damaged;
    }

    async fn recheck_if_due(&self) {
        let now = self.volume.device.now();
        if self.state.borrow().recheck_due.is_some_and(|due| now < due) {
            return;
        }
        self.state.borrow_mut().recheck_due = Some(now + RECHECK);
        let current = self.state.borrow().current();
        for damage in current {
            if self.volume.files.has_healed(damage).await == Ok(true) {
                self.state.borrow_mut().retire(damage.object);
            }
        }
    }
}
