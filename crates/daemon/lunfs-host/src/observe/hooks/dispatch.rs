//! The daemon's thread for hooks: it queues events, starts runners, and retries.
//!
//! ```text
//!  claim --> held in the queue --recovered-----------> `recovered`
//!                     |--claim handed back or kept---> `failed`, once for each dead host
//!                     `--the daemon dies, or 5 min---> `unknown`
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};
use std::sync::{Mutex, OnceLock, PoisonError, mpsc};
use std::time::{Duration, Instant};

use lunfs_api::event::{self, Event, TakeoverEvent};

use super::{Directories, HOOKS_VARIABLE, Hook, Notice, Origin, QUEUES_VARIABLE};

/// Events that wait in memory, for the thread or for a writable queue.
const BACKLOG_MAX: usize = 1024;
/// The pause before a failed hook is retried: the first, and the longest.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
/// The interval at which the thread looks at the queues: while one has events, and otherwise.
const BUSY_TICK: Duration = Duration::from_millis(500);
const IDLE_TICK: Duration = Duration::from_secs(2);
/// How long a takeover without an outcome is held back.
const HOLD_MAX: Duration = Duration::from_secs(300);

enum Message {
    /// With a sentence for people.
    Event(Event, String),
    /// Dropped once all earlier events are queued and their runners started.
    Flush(mpsc::Sender<()>),
}

static MESSAGES: OnceLock<SyncSender<Message>> = OnceLock::new();
static PENDING: AtomicU64 = AtomicU64::new(0);
static FAILING: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Starts the thread of this process. Earlier events reach no hook.
pub fn start(origin: Origin) -> io::Result<()> {
    let (sender, receiver) = sync_channel(BACKLOG_MAX);
    let dispatcher = Dispatcher::new(Directories::from_environment(), origin);
    std::thread::Builder::new().name("lunfs-hooks".into()).spawn(|| dispatcher.serve(receiver))?;
    MESSAGES.set(sender).map_err(|_| io::ErrorKind::AlreadyExists.into())
}

/// Passes an event to the thread. Never blocks.
pub(crate) fn offer(event: Event, message: &str) {
    if let Some(messages) = MESSAGES.get() {
        // It is full only if the file system of the queues hangs. The event is still logged.
        drop(messages.try_send(Message::Event(event, message.to_owned())));
    }
}

/// Waits, for at most `timeout`, until all events are in their queues. For the exit of the process.
pub fn finish(timeout: Duration) {
    let (done, is_done) = channel();
    if MESSAGES.get().is_some_and(|messages| messages.try_send(Message::Flush(done)).is_ok()) {
        let _ = is_done.recv_timeout(timeout);
    }
}

/// The events that hooks have not completed yet, as last counted.
pub(crate) fn pending() -> u64 {
    PENDING.load(Ordering::Relaxed)
}

/// The names of the hooks that owe an event which they have failed at, as last seen.
pub(crate) fn failing() -> Vec<String> {
    FAILING.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

struct Dispatcher {
    directories: Directories,
    origin: Origin,
    /// Notices that are not in every queue yet.
    backlog: VecDeque<Notice>,
    is_backlog_logged: bool,
    /// By slot.
    takeovers: BTreeMap<u32, Takeover>,
    /// By slot: the incarnation whose failed takeover was reported.
    failed: BTreeMap<u32, Option<u64>>,
    /// By the name of the hook.
    runners: BTreeMap<String, Runner>,
}

/// A takeover in progress.
struct Takeover {
    notice: Notice,
    incarnation: Option<u64>,
    began: Instant,
    _held: Vec<File>,
}

struct Runner {
    child: Option<Child>,
    due: Instant,
    pause: Duration,
}

impl Dispatcher {
    fn new(directories: Directories, origin: Origin) -> Dispatcher {
        let (backlog, is_backlog_logged, takeovers, failed, runners) = Default::default();
        Dispatcher { directories, origin, backlog, is_backlog_logged, takeovers, failed, runners }
    }

    fn serve(mut self, messages: Receiver<Message>) {
        let mut message = None;
        loop {
            let hooks = self.directories.enabled();
            let flushed = match message {
                Some(Message::Event(event, message)) => {
                    self.accept(&hooks, &event, message);
                    None
                }
                Some(Message::Flush(done)) => Some(done),
                None => None,
            };
            self.takeovers.retain(|_, takeover| takeover.began.elapsed() < HOLD_MAX);
            let pending = self.backlog.len() + self.start_runners(&hooks);
            PENDING.store(pending as u64, Ordering::Relaxed);
            let failing = self.failing(&hooks);
            *FAILING.lock().unwrap_or_else(PoisonError::into_inner) = failing;
            drop(flushed);
            let is_busy = pending > 0 || self.runners.values().any(|it| it.child.is_some());
            message = messages.recv_timeout(if is_busy { BUSY_TICK } else { IDLE_TICK }).ok();
        }
    }

    /// A hook whose queue cannot be written or read gets no event either.
    fn failing(&self, hooks: &[Hook]) -> Vec<String> {
        let is_failing = |Hook { queue, .. }: &&Hook| match queue.ids() {
            Ok(ids) => !self.backlog.is_empty() || !ids.is_empty() && queue.failure().is_some(),
            Err(_) => true,
        };
        hooks.iter().filter(is_failing).map(|hook| hook.name.clone()).collect()
    }

    fn accept(&mut self, hooks: &[Hook], event: &Event, message: String) {
        let (origin, fields) = (self.origin.clone(), event.fields());
        let notice = Notice { message, origin, fields, ..notice_of(event, &self.origin) };
        match event {
            Event::Takeover(TakeoverEvent::Claimed, dead) => {
                self.begin_takeover(hooks, dead, notice);
            }
            Event::Takeover(step, dead) => self.end_takeover(hooks, *step, dead.slot, notice),
            Event::Space(_) | Event::Path(_) | Event::Damage(_) | Event::Ha(_) => {
                self.enqueue(hooks, notice);
            }
        }
    }

    fn begin_takeover(&mut self, hooks: &[Hook], dead: &event::Takeover, notice: Notice) {
        self.takeovers.entry(dead.slot).or_insert_with(|| {
            // If this fails, the outcome is still queued.
            let held = hooks.iter().filter_map(|hook| hook.queue.put(&notice).ok()).collect();
            Takeover { notice, incarnation: dead.incarnation, began: Instant::now(), _held: held }
        });
    }

    /// The held files are released only after the outcome has replaced them.
    fn end_takeover(
        &mut self,
        hooks: &[Hook],
        step: TakeoverEvent,
        slot: u32,
        mut outcome: Notice,
    ) {
        let Some(takeover) = self.takeovers.remove(&slot) else {
            return self.enqueue(hooks, outcome);
        };
        let Notice { id, subject, mut fields, .. } = takeover.notice.clone();
        let incarnation = takeover.incarnation;
        if step != TakeoverEvent::Recovered
            && self.failed.insert(slot, incarnation) == Some(incarnation)
        {
            return hooks.iter().for_each(|hook| drop(hook.queue.remove(&id)));
        }
        fields.append(&mut outcome.fields);
        self.enqueue(hooks, Notice { id, subject, fields, ..outcome });
    }

    fn enqueue(&mut self, hooks: &[Hook], notice: Notice) {
        if self.backlog.len() == BACKLOG_MAX {
            self.backlog.pop_front();
        }
        self.backlog.push_back(notice);
        self.store_backlog(hooks);
    }

    fn store_backlog(&mut self, hooks: &[Hook]) {
        while let Some(notice) = self.backlog.front() {
            if let Err(error) = hooks.iter().try_for_each(|hook| hook.queue.put(notice).map(drop)) {
                if !std::mem::replace(&mut self.is_backlog_logged, true) {
                    let queues = self.directories.queues.display();
                    tracing::error!(event = "hook", %error, %queues, "cannot queue; retrying");
                }
                return;
            }
            self.backlog.pop_front();
            self.is_backlog_logged = false;
            self.runners.values_mut().for_each(|runner| runner.due = Instant::now());
        }
    }

    /// Returns the number of queued events.
    fn start_runners(&mut self, hooks: &[Hook]) -> usize {
        self.store_backlog(hooks);
        self.runners
            .retain(|name, runner| runner.reap(name) || hooks.iter().any(|it| it.name == *name));
        let mut pending = 0;
        for hook in hooks {
            let ids = hook.queue.ids().unwrap_or_default();
            pending += ids.len();
            let is_held = |id: &String| self.takeovers.values().any(|it| it.notice.id == *id);
            let idle = || Runner { child: None, due: Instant::now(), pause: RETRY.0 };
            let runner = self.runners.entry(hook.name.clone()).or_insert_with(idle);
            if !ids.iter().all(is_held) && runner.child.is_none() && runner.due <= Instant::now() {
                runner.start(hook, &self.directories);
            }
        }
        pending
    }
}

/// The three arguments of a hook.
fn notice_of(event: &Event, origin: &Origin) -> Notice {
    match event {
        Event::Takeover(step, dead) => {
            let state = match step {
                TakeoverEvent::Claimed => "unknown",
                TakeoverEvent::Recovered => "recovered",
                TakeoverEvent::HandedBack | TakeoverEvent::Kept => "failed",
            };
            Notice::new("takeover", state, dead.name.as_deref().unwrap_or_default())
        }
        Event::Space(change) => Notice::new("space", change.fullness.as_str(), &origin.mountpoint),
        Event::Path(path) => {
            Notice::new("path", if path.is_up { "restored" } else { "lost" }, &path.device)
        }
        Event::Ha(change) => Notice::new("ha", &change.state, &change.name),
        Event::Damage(damage) => {
            let path = damage.path.as_deref().unwrap_or_default();
            let subject = format!("{}/{path}", origin.mountpoint);
            Notice::new("damage", &damage.state, subject.trim_end_matches('/'))
        }
    }
}

impl Runner {
    /// The runner has its own process group, so that it outlives the daemon. It inherits no file.
    fn start(&mut self, hook: &Hook, directories: &Directories) {
        self.due = Instant::now() + self.pause;
        self.pause = (self.pause * 2).min(RETRY.1);
        // Not by its path: an upgrade may have replaced the file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("lunfs").args(["hooks", "run", "--", &hook.name]).env_clear();
        command.env(HOOKS_VARIABLE, &directories.hooks).env(QUEUES_VARIABLE, &directories.queues);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        match command.current_dir("/").process_group(0).spawn() {
            Ok(child) => self.child = Some(child),
            Err(error) => {
                tracing::warn!(event = "hook", hook = hook.name, %error, "cannot start; retrying");
            }
        }
    }

    /// Returns whether the runner is still running.
    fn reap(&mut self, name: &str) -> bool {
        match self.child.as_mut().map(Child::try_wait) {
            None => return false,
            Some(Ok(None)) => return true,
            Some(Ok(Some(status))) if status.success() => {
                (self.due, self.pause) = (self.due.min(Instant::now() + RETRY.0), RETRY.0);
            }
            Some(_) => tracing::warn!(
                event = "hook",
                hook = name,
                "a hook has failed and is retried; `lunfs hooks` shows why"
            ),
        }
        self.child = None;
        false
    }
}

#[cfg(test)]
mod tests {
    use lunfs_api::event::PathChange;

    use super::super::Queue;
    use super::*;

    /// A dispatcher with one hook, which is never run.
    struct Bench(Dispatcher, [Hook; 1]);

    impl Bench {
        fn new(test: &str) -> Bench {
            let queues = std::env::temp_dir().join(format!("lunfs-{test}-{}", std::process::id()));
            let queue = Queue(queues.join("hook"));
            let hook = Hook { name: "hook".into(), path: "/".into(), objection: None, queue };
            let directories = Directories { hooks: "/".into(), queues };
            Bench(Dispatcher::new(directories, Origin::default()), [hook])
        }

        fn report(&mut self, event: Event) {
            self.0.accept(&self.1, &event, String::new());
        }

        /// The events that a runner would deliver now.
        fn deliverable(&self) -> Vec<String> {
            let queue = &self.1[0].queue;
            let files = queue.ids().unwrap().into_iter().filter_map(|id| queue.open(&id).unwrap());
            let notices = files.map(|file| serde_json::from_reader::<_, Notice>(file).unwrap());
            notices.map(|it| format!("{} {} {}", it.event, it.state, it.subject)).collect()
        }
    }

    impl Drop for Bench {
        fn drop(&mut self) {
            drop(std::fs::remove_dir_all(&self.0.directories.queues));
        }
    }

    fn claim() -> Event {
        let (incarnation, name) = (Some(7), Some("b".into()));
        let dead = event::Takeover { slot: 3, incarnation, name, ..Default::default() };
        Event::Takeover(TakeoverEvent::Claimed, dead)
    }

    fn path(is_up: bool) -> Event {
        Event::Path(PathChange { device: "sdb".into(), is_up, ..PathChange::default() })
    }

    #[test]
    fn a_takeover_is_delivered_even_if_the_daemon_dies_before_its_outcome() {
        let mut bench = Bench::new("hook-crash");
        bench.report(claim());
        assert_eq!(bench.deliverable(), [""; 0]);
        bench.0.takeovers.clear();
        assert_eq!(bench.deliverable(), ["takeover unknown b"]);
    }

    #[test]
    fn a_takeover_that_keeps_failing_is_reported_once_and_so_is_its_success() {
        let mut bench = Bench::new("hook-failed");
        for outcome in
            [TakeoverEvent::HandedBack, TakeoverEvent::HandedBack, TakeoverEvent::Recovered]
        {
            bench.report(claim());
            let dead = event::Takeover { slot: 3, ..Default::default() };
            bench.report(Event::Takeover(outcome, dead));
        }
        assert_eq!(bench.deliverable(), ["takeover failed b", "takeover recovered b"]);
    }

    #[test]
    fn events_wait_in_memory_while_the_queue_cannot_be_written() {
        let mut bench = Bench::new("hook-backlog");
        std::fs::write(&bench.0.directories.queues, "in the way").unwrap();
        bench.report(path(false));
        std::fs::remove_file(&bench.0.directories.queues).unwrap();
        bench.report(path(true));
        assert_eq!(bench.deliverable(), ["path lost sdb", "path restored sdb"]);
    }
}
