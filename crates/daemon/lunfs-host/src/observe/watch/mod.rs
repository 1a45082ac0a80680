//! What a daemon knows for `lunfs metrics` and `lunfs ui`.
//!
//! Invariants:
//! - A request is answered from memory, also while the storage hangs. Background tasks read the
//!   LUN, at a rate that does not grow with the number of clients.
//! - Nothing here takes a lock of the volume, except to confirm and list damage.
//!
//! | file | contents |
//! |---|---|
//! | `hosts`, `paths` | the hosts of the volume; the paths of this machine |
//! | `history`, `events`, `ring` | latencies of the last hour; recent lines of the log |
//! | `disks` | disks, snapshots and their users |

mod disks;
mod events;
mod history;
mod hosts;
mod paths;
mod ring;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_api::event::{Event, PathChange};
use lunfs_api::record::Record as _;
use lunfs_api::reply::{self, Counters, HostState, UpgradeState};
use lunfs_api::scrub::Summary;
use lunfs_api::watch::{Cursor, Export, Host, Locks, Path, Space, Status, Updates};
use lunfs_core::env::Instant;
use lunfs_core::{DamageMonitor, SurveyedDirectory, Volume};
use lunfs_format::{AgentState, BLOCK, Heartbeat, Superblock, Upgrade};
use lunfs_sys::{boottime, latency, now_ms, waits};
use tokio::sync::Mutex;
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};

use self::disks::Disks;
use self::history::History;
use self::hosts::{Change, Hosts, Reading};
use self::paths::Paths;
use crate::array::Sysfs;
use crate::config::MountConfig;
use crate::observe::fullness::{self, Polled};
use crate::observe::{damage, hooks};

pub use self::events::record;

/// Intervals at which the slots and the paths are read.
const HOSTS_INTERVAL: Duration = Duration::from_millis(500);
const PATHS_INTERVAL: Duration = Duration::from_secs(1);
/// For an agent, the board is read at this interval for this long after a change of HA's records
/// or of the hosts, since the steps of a failover follow each other.
const ALERT_INTERVAL: Duration = Duration::from_millis(100);
const ALERT: Duration = Duration::from_secs(15);
/// The groups that a host rereads within 10 s while another announces nothing.
const POLLED_GROUPS: u64 = 320;
/// How long a reservation that was lost stays in the status.
const LOSS_SHOWN: Duration = Duration::from_secs(3600);
/// How long a request waits for the slots to be read after a takeover.
const HOSTS_TIMEOUT: Duration = Duration::from_millis(200);

/// The sender of a request.
#[derive(Clone, Copy)]
pub(crate) enum Viewer<'a> {
    Root,
    /// Sees only the names in directories for which this is true.
    Member(&'a dyn Fn(&SurveyedDirectory) -> bool),
}

impl Viewer<'_> {
    fn may_list(self, directory: &SurveyedDirectory) -> bool {
        match self {
            Viewer::Root => true,
            Viewer::Member(may_list) => may_list(directory),
        }
    }
}

/// The observations of one mount.
pub(crate) struct Watch {
    volume: Rc<Volume>,
    name: String,
    fence: &'static str,
    unsound_locking: Option<String>,
    assumptions: Option<lunfs_api::reply::Assumptions>,
    started_ms: u64,
    space: Rc<Polled>,
    pub damage: Rc<DamageMonitor>,
    hosts: RefCell<Hosts>,
    /// Held while the slots are read, so that readings are applied in order.
    reading_hosts: Mutex<()>,
    /// This host's takeovers before the last reading.
    takeovers_seen: Cell<Option<u64>>,
    /// The announcements on the board, and when they were first seen.
    announced: Cell<(u64, Instant)>,
    paths: RefCell<Paths>,
    history: RefCell<History>,
    disks: Rc<Disks>,
}

impl Watch {
    /// Starts the background tasks, which end with the mount. Must be called inside a `LocalSet`.
    pub fn start(volume: &Rc<Volume>, config: &MountConfig) -> Rc<Watch> {
        let heartbeat = Duration::from_millis(volume.superblock().timing.heartbeat_ms.into());
        let locking = volume.superblock().locking();
        let faulty = config.array.as_ref().filter(|array| array.is_unsound(locking));
        let watch = Rc::new(Watch {
            volume: Rc::clone(volume),
            name: config.name.clone(),
            fence: config.fence,
            unsound_locking: faulty.and_then(crate::array::Array::doubt_about_compare_and_write),
            assumptions: config.array.as_ref().map(|array| array.assumptions(volume.superblock())),
            started_ms: now_ms(),
            space: Rc::default(),
            damage: Rc::new(DamageMonitor::new(volume)),
            hosts: RefCell::new(Hosts::new(heartbeat)),
            reading_hosts: Mutex::default(),
            takeovers_seen: Cell::default(),
            announced: Cell::default(),
            paths: RefCell::default(),
            history: RefCell::new(History::new()),
            disks: Rc::default(),
        });
        spawn_local(fullness::watch(Rc::clone(volume), Rc::clone(&watch.space)));
        spawn_local(damage::watch(Rc::clone(volume), Rc::clone(&watch.damage)));
        watch.repeat(HOSTS_INTERVAL, async |watch| watch.read_hosts().await);
        watch.repeat(HOSTS_INTERVAL, async |watch| {
            while watch.is_alert() && watch.volume.survey_board().await.is_ok() {
                sleep(ALERT_INTERVAL).await;
            }
        });
        watch.repeat(history::TICK, async |watch| {
            watch.history.borrow_mut().tick(boottime(), now_ms(), latency::histograms());
        });
        if let Some(device) = paths::device_of(&config.lun).map(Arc::new) {
            watch.repeat(PATHS_INTERVAL, async move |watch| watch.read_paths(&device).await);
        }
        watch
    }

    fn repeat(self: &Rc<Self>, interval: Duration, task: impl AsyncFn(&Watch) + 'static) {
        let watch = Rc::clone(self);
        spawn_local(async move {
            while watch.volume.stopped().is_none() {
                task(&watch).await;
                sleep(interval).await;
            }
        });
    }

    fn is_alert(&self) -> bool {
        let board = self.volume.board();
        let changes = board.iter().flatten().flat_map(|it| [it.host_changes, it.record_changes]);
        let sum = changes.map(u64::from).sum();
        if self.announced.get().0 != sum {
            self.announced.set((sum, boottime()));
        }
        let own = board.get(self.volume.slot().0 as usize).and_then(Option::as_ref);
        own.is_some_and(|it| it.agent != AgentState::Absent)
            && boottime().since(self.announced.get().1) < ALERT
    }

    /// Errors are reported by the operations they affect.
    async fn read_hosts(&self) {
        let _reading = self.reading_hosts.lock().await;
        let (takeovers, at) = (self.volume.counters().takeovers, boottime());
        self.takeovers_seen.set(Some(takeovers));
        let Ok(seen) = self.volume.survey_hosts().await else { return };
        let (hosts, ages): (Vec<_>, _) = seen.into_iter().unzip();
        // A machine that was paused may have been taken over without knowing it yet. What changed
        // meanwhile is then no news about the others.
        let is_ours = |host: &Heartbeat| {
            host.incarnation == self.volume.me().incarnation && host.claimer.is_none()
        };
        if !hosts.iter().any(|host| host.is_self && host.heartbeat.as_ref().is_none_or(is_ours)) {
            return;
        }
        let reading = Reading { hosts, ages, at, time_ms: now_ms() };
        let changes = self.hosts.borrow_mut().update(&reading, super::takeovers::has_claimed);
        for (change, host) in changes.iter().filter(|(_, host)| !host.is_self) {
            self.log_host(*change, host);
        }
    }

    fn log_host(&self, change: Change, Host { slot, name, claimed_by, .. }: &Host) {
        let what = match change {
            Change::Joined => "host joined",
            Change::Silent => "host sends no heartbeats",
            Change::Resumed => "host sends heartbeats again",
            Change::Left => "host has left: its slot is free or has a new host",
            // That was logged as `recovered`.
            Change::Recovered if claimed_by.as_ref() == Some(&self.name) => return,
            Change::Recovered => "host taken over",
        };
        tracing::info!(event = "host", slot, name, "{what}");
    }

    async fn read_paths(&self, device: &Arc<Sysfs>) {
        let device = Arc::clone(device);
        let Ok(present) = spawn_blocking(move || paths::read(&device)).await else { return };
        let changed = self.paths.borrow_mut().update(present, boottime());
        let up = self.paths.borrow().list().iter().filter(|path| path.is_up).count();
        changed.into_iter().for_each(|path| report_path(path, up));
    }

    async fn catch_up_hosts(&self) {
        if self.takeovers_seen.get() != Some(self.volume.counters().takeovers) {
            drop(timeout(HOSTS_TIMEOUT, self.read_hosts()).await);
        }
    }

    /// The hosts that had a slot at the last reading.
    pub async fn present_hosts(&self) -> Vec<Host> {
        self.catch_up_hosts().await;
        self.hosts.borrow().list().into_iter().filter(|host| host.left_ms.is_none()).collect()
    }

    /// Answers `Request::Watch`.
    pub async fn reply(
        &self,
        since: Option<Cursor>,
        exports: Vec<reply::Export>,
        viewer: Viewer<'_>,
    ) -> Status {
        self.catch_up_hosts().await;
        damage::catch_up(&self.damage).await;
        let mut exports: Vec<Export> = exports.into_iter().map(Export::from).collect();
        let notes = self.damage.notes();
        let mut scrub: Summary =
            serde_json::from_slice(&notes.scrub.unwrap_or_default()).unwrap_or_default();
        let mut updates = since.map(|since| self.updates(since, viewer));
        if let Some(survey) = updates.as_mut().and_then(|updates| updates.survey.as_mut()) {
            disks::mark_damage(survey, &scrub.findings);
        }
        if let Viewer::Member(_) = viewer {
            scrub.findings.clear();
            exports.iter_mut().for_each(|export| export.path = None);
        }
        let damage = Some(damage::list(&self.damage, &|dir| viewer.may_list(dir)));
        let repaired_ms = notes.repaired.map(|seconds| seconds.saturating_mul(1000));
        Status { exports, updates, damage, scrub: Some(scrub), repaired_ms, ..self.status() }
    }

    fn status(&self) -> Status {
        let (volume, bytes) = (&self.volume, |blocks: u64| blocks.saturating_mul(BLOCK as u64));
        let (long, waits) = (waits::long(), volume.lock_waits());
        let lost = volume.reservation_lost().filter(|ago| *ago < LOSS_SHOWN);
        Status {
            label: volume.superblock().label.clone(),
            name: self.name.clone(),
            fence: self.fence.into(),
            locking: volume.superblock().locking().name().into(),
            unsound_locking: self.unsound_locking.clone(),
            assumptions: self.assumptions.clone(),
            separate_reservations: volume.separate_reservations(),
            upgrade: upgrade_state(&volume.current_superblock()),
            room: self.room(),
            unmaps: volume.store.unmap_unit().is_ok(),
            started_ms: self.started_ms,
            now_ms: now_ms(),
            heartbeat_ms: volume.superblock().timing.heartbeat_ms.into(),
            lease_expired: Some(volume.is_lease_expired()),
            pool_full: Some(volume.is_pool_full()),
            reservation_lost_ms: lost.and_then(|ago| ago.as_millis().try_into().ok()),
            waits: long,
            space: self.space.get().map(|(space, fullness, freeing)| Space {
                total: bytes(space.total),
                free: bytes(space.free),
                available: bytes(space.available),
                fullness: fullness.into(),
                freeing: freeing.map(bytes),
                flush_logs: bytes(volume.inodes.flush_log_blocks_in_use()),
                lags_behind: self.hosts_without_entry(),
            }),
            hosts: self.hosts.borrow().list(),
            paths: self.paths.borrow().list(),
            locks: Some(Locks {
                waits: waits.count,
                waited_seconds: waits.time.as_secs_f64(),
                waiting: waits.now.len() as u64,
                longest_seconds: waits.now.first().map_or(0.0, |wait| wait.time.as_secs_f64()),
                longest_slot: waits.now.first().map(|wait| wait.holder.slot.0),
            }),
            counters: counters(volume),
            io: latency::histograms(),
            io_now: self.history.borrow().latest(now_ms()),
            hook_events_pending: Some(hooks::pending()),
            failing_hooks: hooks::failing(),
            ..Status::default()
        }
    }

    /// None on a volume that is small enough to be polled.
    fn hosts_without_entry(&self) -> Vec<String> {
        let (board, mut hosts) = (self.volume.board(), self.hosts.borrow().list());
        let has_entry = |host: &Host| {
            let entry = board.get(host.slot as usize).and_then(Option::as_ref);
            entry.is_some_and(|entry| entry.incarnation.0 >= host.incarnation)
        };
        let is_large = self.volume.current_superblock().group_count > POLLED_GROUPS;
        hosts.retain(|host| is_large && host.state == HostState::Live && !has_entry(host));
        hosts.into_iter().map(|host| host.name).collect()
    }

    /// The bytes of the whole groups that the largest device would add.
    fn room(&self) -> u64 {
        let (hosts, now) = (self.hosts.borrow().list(), self.volume.current_superblock());
        let running = hosts.iter().filter(|host| host.is_running());
        let largest = running.filter_map(|host| host.device_size).max().unwrap_or(0);
        let groups = now.grown(largest / BLOCK as u64).map_or(0, |grown| grown.group_count);
        groups.saturating_sub(now.group_count) * u64::from(now.group_blocks) * BLOCK as u64
    }

    fn updates(&self, since: Cursor, viewer: Viewer<'_>) -> Updates {
        let started_ms = self.started_ms;
        let since = if since.started_ms == started_ms { since } else { Cursor::default() };
        self.disks.refresh(&self.volume);
        let (survey, surveys) = self.disks.after(since.surveys, viewer);
        let (mut events, count) = events::after(since.events);
        if let Viewer::Member(_) = viewer {
            events.iter_mut().for_each(events::hide_names);
        }
        let samples = &self.history.borrow().samples;
        Updates {
            cursor: Cursor { started_ms, events: count, samples: samples.total(), surveys },
            events,
            samples: samples.after(since.samples).cloned().collect(),
            survey,
        }
    }
}

/// `up`: the number of paths that work.
fn report_path(Path { device, state, is_up }: Path, up: usize) {
    const RESTORED: &str = "path restored";
    const LOST: &str = "a path to the LUN is lost; without any, I/O waits and other hosts take \
        over. If paths keep returning, the array may be leaving commands unanswered";
    match is_up {
        true => tracing::info!(event = "path", device, is_up, state, up, "{RESTORED}"),
        false => tracing::warn!(event = "path", device, is_up, state, up, "{LOST}"),
    }
    let change = PathChange { device, state, is_up, up };
    hooks::offer(Event::Path(change), if is_up { RESTORED } else { LOST });
}

/// How far the volume with this superblock has been upgraded.
pub fn upgrade_state(superblock: &Superblock) -> UpgradeState {
    match superblock.upgrade() {
        Upgrade::Original | Upgrade::Subextents | Upgrade::Anchors => UpgradeState::Available,
        Upgrade::SubextentsBegun | Upgrade::AnchorsBegun | Upgrade::FlushLogsBegun => {
            UpgradeState::Begun
        }
        Upgrade::Complete => UpgradeState::Complete,
    }
}

/// The core's counters. The test of `lunfs schema` fails for one that `Counters` lacks.
pub(crate) fn counters(volume: &Volume) -> Counters {
    let all = volume.counters().list().into_iter();
    let mut all = all.map(|(name, count)| (name.to_owned(), count.into())).collect();
    Counters::take(&mut all).expect("all counters are numbers")
}
