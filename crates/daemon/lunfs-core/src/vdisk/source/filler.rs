//! The task that fetches the pieces of one disk. Any host fetches what its own tasks miss. It also
//! stores pieces, and fetches all others, while it *leads*:
//!
//! ```text
//!            it writes the disk, or is asked to, or has the layer listed
//!  reading --------------------------------------------------------------> leading --> complete
//!     |    <--------------------------------------------------------------
//!     +--> ends when idle          another host writes the disk
//! ```
//!
//! Two hosts that lead at once only repeat work. Fetches are dropped at any time; a change of the
//! volume never is.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use lunfs_format::xattr::{BOOT_XATTR, SOURCE_XATTR};
use lunfs_rules::limits::PIECE;
use tokio::sync::{Notify, oneshot};

use super::plan::{Plan, RETRY};
use super::store::Base;
use super::{FETCH_MAX, Fetched, RunningFill, Source, SourceStatus, Sources};
use crate::chain::absent::Demand;
use crate::chain::source::{SourceMode, SourceRecord};
use crate::env::{Bytes, Instant};
use crate::error::{Error, Kind, Result};
use crate::file::attributes::read_value;
use crate::interrupt::Progress;
use crate::store::load::HeldTree;
use crate::types::{Boxed, FileId};
use crate::vdisk::Disks;

/// Pieces that are stored together, and that all fillers keep in memory for that.
const BATCH: usize = 16;
const UNSTORED_MAX: usize = 48;
/// The longest time between two stores, and between two looks at the plan.
const STORE_INTERVAL: Duration = Duration::from_millis(500);
const TICK: Duration = Duration::from_millis(100);
/// A host that only reads keeps its source open for this long.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// A fetch that takes this long is reported.
const FETCH_SLOW: Duration = Duration::from_secs(30);
/// The percentage of the volume that a filler leaves to guests.
const RESERVE: u64 = 3;

/// What outlives a filler's restart.
#[derive(Default)]
pub(super) struct FillerState {
    base: Cell<Option<Base>>,
    description: RefCell<Vec<u8>>,
    plan: RefCell<Plan>,
    leads: Cell<bool>,
    is_paused: Cell<bool>,
    job: RefCell<Option<(Rc<Progress>, oneshot::Sender<bool>)>>,
    fault: RefCell<Option<String>>,
    has_changed: Cell<bool>,
}

impl FillerState {
    fn heed_cancellation(&self) {
        if self.job.borrow().as_ref().is_some_and(|(it, _)| it.ensure_not_cancelled().is_err()) {
            self.is_paused.set(true);
            self.end_job(false);
        }
    }

    fn end_job(&self, is_complete: bool) {
        if let Some((progress, ended)) = self.job.take() {
            progress.reach(if is_complete { u64::MAX } else { 0 });
            // The observer may be gone.
            let _ = ended.send(is_complete);
        }
    }
}

/// Why a filler stops.
enum Stop {
    /// The disk needs nothing more of this host.
    Done,
    /// Its source or its layer is another one.
    Changed,
}

struct Filler<'a> {
    disks: &'a Disks,
    sources: &'a dyn Sources,
    state: &'a FillerState,
    base: Base,
    record: SourceRecord,
    source: Rc<dyn Source>,
    /// This filler has loaded what the layer has, and stores pieces.
    is_storing: Cell<bool>,
    batch: RefCell<Vec<(u64, Bytes)>>,
    /// The volume has room for pieces that no task waits for.
    has_space: Cell<bool>,
    last_miss: Cell<Option<Instant>>,
    fetched: Notify,
    stored: Notify,
}

impl Disks {
    pub(super) async fn run_filler(
        &self,
        disk: FileId,
        state: Rc<FillerState>,
        sources: &dyn Sources,
    ) {
        let demands = &self.chains.absences.demands;
        loop {
            match self.fill(disk, &state, sources).await {
                Ok(Stop::Changed) => {}
                Err(e) if !matches!(e.kind, Kind::Stopped | Kind::Stale) => {
                    self.note_fault(disk, &state, &e);
                    let was_missed = demands.borrow().get(&disk) == Some(&Demand::Miss);
                    demands.borrow_mut().retain(|of, _| *of != disk || !was_missed);
                    self.device.sleep(RETRY).await;
                    if !state.leads.get() && !demands.borrow().contains_key(&disk) {
                        break;
                    }
                }
                Ok(Stop::Done) => break,
                Err(_) => {
                    demands.borrow_mut().remove(&disk);
                    break;
                }
            }
        }
        state.end_job(false);
        state.base.get().inspect(|base| self.chains.absences.forget(base.layer, |_| true));
        self.fillers.running.borrow_mut().remove(&disk);
    }

    fn note_fault(&self, disk: FileId, state: &FillerState, error: &Error) {
        if state.fault.replace(Some(error.what.clone())).as_ref() != Some(&error.what) {
            tracing::warn!(event = "source", disk = %disk.addr, %error, "absent data is delayed");
        }
    }

    pub(super) fn status_of(&self, disk: FileId, state: &FillerState) -> SourceStatus {
        let (now, plan, base) = (self.device.now(), state.plan.borrow(), state.base.get());
        let wanted = base.map(|base| self.chains.absences.wanted(base.layer, now));
        let waited = wanted.iter().flatten().next().map(|(since, _)| now.since(*since));
        let is_slow = plan.in_flight.values().any(|began| now.since(*began) > FETCH_SLOW);
        let slow = is_slow.then(|| "the source does not answer".into());
        let left = |base: Base| base.size.saturating_sub(plan.resolved.count() * PIECE);
        SourceStatus {
            disk,
            description: state.description.borrow().clone(),
            left: base.filter(|_| state.leads.get()).map(left),
            is_paused: state.is_paused.get() && state.leads.get(),
            waited: waited.unwrap_or_default(),
            fault: state.fault.borrow().clone().or(slow),
            has_changed: state.has_changed.get(),
        }
    }

    async fn fill(&self, disk: FileId, state: &FillerState, sources: &dyn Sources) -> Result<Stop> {
        // Taken before the disk is read: a later one may concern a newer layer.
        let demand = self.chains.absences.demands.borrow_mut().remove(&disk);
        let found = self.find_source(disk).await;
        if let Some(demand) = demand.filter(|_| !matches!(found, Ok((None, _)))) {
            self.chains.absences.demand(disk, demand);
        }
        let (base, record) = match found? {
            (Some(base), record) => (base, record),
            (None, record) => {
                self.detach(disk, record, sources).await?;
                state.end_job(true);
                return Ok(Stop::Done);
            }
        };
        state.base.set(Some(base));
        state.plan.replace(Plan::new(base.size.div_ceil(PIECE)));
        let lost = || Error::damaged(disk.addr.plus(1), "the record of its source is missing");
        let record = record.ok_or_else(lost)?;
        state.description.replace(record.description.clone());
        let filler = Filler {
            disks: self,
            sources,
            state,
            base,
            source: sources.open(&record.description),
            record,
            is_storing: Cell::new(false),
            batch: RefCell::default(),
            has_space: Cell::new(true),
            last_miss: Cell::new((demand == Some(Demand::Miss)).then(|| self.device.now())),
            fetched: Notify::new(),
            stored: Notify::new(),
        };
        match select(pin!(filler.supervise()), pin!(filler.fetch_all())).await {
            Either::Left((stop, _)) | Either::Right((stop, _)) => stop,
        }
    }
}

impl Filler<'_> {
    fn now(&self) -> Instant {
        self.disks.device.now()
    }

    /// Makes all changes of the volume, and decides when to stop.
    async fn supervise(&self) -> Result<Stop> {
        let mut looked = None;
        loop {
            drop(self.disks.lifecycle.operation()?);
            let demand = self.disks.chains.absences.demands.borrow().get(&self.base.disk).copied();
            let is_due = looked.is_none_or(|at| self.now().since(at) >= 2 * STORE_INTERVAL);
            if demand > Some(Demand::Miss) || is_due && (demand.is_some() || self.state.leads.get())
            {
                looked = Some(self.now());
                if !self.look().await? {
                    return Ok(Stop::Changed);
                }
            }
            if self.is_storing.get() && self.store().await? {
                return Ok(Stop::Changed);
            }
            let is_idle = self.last_miss.get().is_none_or(|at| self.now().since(at) >= IDLE_MAX);
            if is_idle && !self.state.leads.get() {
                return Ok(Stop::Done);
            }
            select(pin!(self.fetched.notified()), pin!(self.disks.device.sleep(STORE_INTERVAL)))
                .await;
        }
    }

    /// Reads the disk, and begins or ends to lead. Returns whether it still has this source.
    async fn look(&self) -> Result<bool> {
        let (disks, disk, state) = (self.disks, self.base.disk, self.state);
        let read = disks.inodes.with_view(disk, async |view| {
            let may_lead = view.inode.nlink > 0 && !disks.is_used_elsewhere(&view.inode);
            Ok((read_value(view, &view.inode.xattrs, SOURCE_XATTR).await?, may_lead))
        });
        let demand = disks.chains.absences.demands.borrow().get(&disk).copied();
        let (value, may_lead) = read.await?;
        let record = value.map(|value| SourceRecord::decode(disk, &value)).transpose()?;
        let is_same = |it: &SourceRecord| {
            SourceRecord { mode: self.record.mode, ..it.clone() } == self.record
        };
        let Some(SourceRecord { mode, .. }) = record.filter(is_same) else { return Ok(false) };
        disks
            .chains
            .absences
            .demands
            .borrow_mut()
            .retain(|of, it| *of != disk || Some(*it) > demand);
        let is_due = match mode {
            SourceMode::Filling => state.leads.get() || demand > Some(Demand::Miss),
            SourceMode::Archived => state.leads.get() || demand >= Some(Demand::Used),
            SourceMode::View | SourceMode::ReadOnlyView => false,
        };
        state.leads.set(is_due && may_lead && !disks.options.read_only);
        // First: a request overrides a cancellation that was not noticed yet.
        state.heed_cancellation();
        state.is_paused.set(state.is_paused.get() && demand != Some(Demand::Requested));
        if !state.leads.get() {
            self.is_storing.set(false);
            self.batch.take();
            state.plan.borrow_mut().unstored.clear();
            state.end_job(false);
            return Ok(true);
        }
        if !self.is_storing.get() {
            self.begin_to_lead().await?;
        }
        self.show_job();
        Ok(true)
    }

    async fn begin_to_lead(&self) -> Result<()> {
        let (disks, base) = (self.disks, self.base);
        let begin = async || {
            let (guards, _) = disks.chains.lock_disk_and(base.disk, Some(base.layer)).await?;
            disks.inodes.write_back_all(&guards).await?;
            disks.begin_fill(base).await?;
            let (store, inode) = (
                HeldTree { store: &disks.store, id: base.disk },
                disks.inodes.current_ref(base.disk),
            );
            let trace = read_value(&store, &inode.xattrs, BOOT_XATTR).await?;
            Ok((disks.stored_pieces(base).await?, trace.unwrap_or_default()))
        };
        let (stored, trace) = disks.store.with_space(begin).await?;
        let mut plan = self.state.plan.borrow_mut();
        plan.resolved = stored;
        plan.add_trace(trace.as_chunks().0.iter().map(|piece| u32::from_le_bytes(*piece).into()));
        self.is_storing.set(true);
        self.stored.notify_one();
        Ok(())
    }

    fn show_job(&self) {
        let state = self.state;
        state.heed_cancellation();
        if !state.is_paused.get() && state.job.borrow().is_none() {
            let (progress, (end, ended)) = (Rc::new(Progress::default()), oneshot::channel());
            progress.begin("fetching", self.base.size);
            state.job.replace(Some((Rc::clone(&progress), end)));
            self.sources.observe(RunningFill {
                disk: self.base.disk,
                description: self.record.description.clone(),
                progress,
                ended,
            });
        }
        if let Some((progress, _)) = &*state.job.borrow() {
            progress.reach(state.plan.borrow().resolved.count() * PIECE);
        }
    }

    /// Stores the batch. Returns whether the layer is complete.
    async fn store(&self) -> Result<bool> {
        let (disks, batch) = (self.disks, self.batch.take());
        let mut resolved = self.state.plan.borrow().resolved.clone();
        batch.iter().for_each(|(piece, _)| resolved.add(*piece..piece + 1));
        let mark = resolved.gap_from(0);
        let mut stored = Ok(false);
        if !batch.is_empty() || mark * PIECE >= self.base.size {
            stored = disks.store_pieces(self.base, &batch, mark).await;
        }
        {
            let mut plan = self.state.plan.borrow_mut();
            for (piece, _) in &batch {
                plan.unstored.remove(piece);
                if stored.is_ok() {
                    plan.resolved.add(*piece..piece + 1);
                }
            }
        }
        if stored.is_ok() && !batch.is_empty() {
            disks
                .chains
                .absences
                .forget(self.base.layer, |it| batch.iter().any(|(of, _)| *of == it));
        }
        if !batch.is_empty() || !self.has_space.get() {
            self.follow_space(stored.as_ref().is_err_and(|e| e.kind == Kind::NoSpace)).await?;
        }
        self.show_job();
        self.stored.notify_one();
        stored.or_else(|e| if e.kind == Kind::NoSpace { Ok(false) } else { Err(e) })
    }

    /// Misses are served from memory on a full volume, too.
    async fn follow_space(&self, has_failed: bool) -> Result<()> {
        let space = self.disks.store.space().await?;
        let has_space = !has_failed && space.free >= space.total * RESERVE / 100;
        if has_failed {
            self.state.plan.borrow_mut().pause(self.now());
        }
        if !has_space {
            let why = format!("less than {RESERVE} % of the volume are free");
            self.disks.note_fault(self.base.disk, self.state, &Error::new(Kind::NoSpace, why));
        }
        self.has_space.set(has_space);
        Ok(())
    }

    /// Keeps the fetches in flight that the plan wants.
    async fn fetch_all(&self) -> Result<Stop> {
        let (absences, device) = (&self.disks.chains.absences, &self.disks.device);
        let mut events = FuturesUnordered::<Boxed<'_, Option<(u64, Result<Fetched>)>>>::new();
        events.push(Box::pin(std::future::pending()));
        let (mut is_asking, mut is_admitted) = (false, false);
        loop {
            let demanded = pin!(absences.demanded.notified());
            while let Some(piece) = self.begin_next(&mut is_admitted) {
                let answer = self.disks.within(FETCH_MAX, self.source.fetch(piece * PIECE));
                events.push(Box::pin(async move { Some((piece, answer.await)) }));
            }
            let has_next =
                self.may_sweep() && self.state.plan.borrow().next_of_sweep(self.now()).is_some();
            if has_next && !std::mem::replace(&mut is_asking, true) {
                events.push(Box::pin(async {
                    // A source that hangs is noticed by the fetch.
                    let admitted = Box::pin(self.source.admit().map(Ok));
                    drop(self.disks.within(FETCH_MAX, admitted).await);
                    None
                }));
            }
            let (stored, tick) = (pin!(self.stored.notified()), pin!(device.sleep(TICK)));
            match select(events.next(), select(demanded, select(stored, tick))).await {
                Either::Left((Some(Some((piece, answer))), _)) => self.take(piece, answer),
                Either::Left(_) => (is_asking, is_admitted) = (false, true),
                Either::Right(_) => {}
            }
        }
    }

    fn has_room(&self) -> bool {
        let share = UNSTORED_MAX / self.disks.fillers.running.borrow().len().max(1);
        self.state.plan.borrow().unstored.len() <= share
    }

    fn may_sweep(&self) -> bool {
        self.is_storing.get()
            && !self.state.is_paused.get()
            && self.has_space.get()
            && self.has_room()
    }

    fn begin_next(&self, is_admitted: &mut bool) -> Option<u64> {
        let wanted = self.disks.chains.absences.wanted(self.base.layer, self.now());
        let wanted: Vec<u64> = wanted.into_iter().map(|(_, piece)| piece).collect();
        if !wanted.is_empty() {
            self.last_miss.set(Some(self.now()));
        }
        let (has_room, may_sweep) = (self.has_room(), self.may_sweep() && *is_admitted);
        let mut plan = self.state.plan.borrow_mut();
        plan.begin_urgent(&wanted, has_room, self.now()).or_else(|| {
            may_sweep.then(|| plan.begin_sweep(self.now()))?.inspect(|_| *is_admitted = false)
        })
    }

    fn take(&self, piece: u64, answer: Result<Fetched>) {
        let known = (self.record.identity, self.base.size);
        self.state
            .has_changed
            .set(answer.as_ref().is_ok_and(|got| (got.identity, got.size) != known));
        let (bytes, end) = match answer
            .and_then(|it| it.checked(piece * PIECE, self.record.identity, self.base.size))
        {
            Ok(checked) => checked,
            Err(error) => {
                self.state.plan.borrow_mut().fail(piece, self.now());
                return self.disks.note_fault(self.base.disk, self.state, &error);
            }
        };
        let is_wanted = self.disks.chains.absences.supply((self.base.layer, piece), bytes.clone());
        let has_room = self.has_room();
        let mut plan = self.state.plan.borrow_mut();
        plan.end(piece, self.now());
        if self.has_space.get() {
            self.state.fault.take();
        }
        if !self.is_storing.get() {
            return;
        }
        if bytes.is_empty() {
            plan.resolved.add(piece..end);
        }
        let may_store = plan.unstored.len() < 2 * UNSTORED_MAX && self.has_space.get();
        if (is_wanted || !bytes.is_empty()) && may_store && plan.unstored.insert(piece) {
            self.batch.borrow_mut().push((piece, bytes));
        }
        if self.batch.borrow().len() >= BATCH || !has_room || plan.has_all() {
            self.fetched.notify_one();
        }
    }
}
