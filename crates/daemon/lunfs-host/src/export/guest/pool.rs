//! The guest threads of this process: at most one for each processor but the core thread's. A new
//! one starts only while all others have active connections.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};

use rustix::event::epoll;

use super::thread::{Connection, GuestThread};
use crate::sys::wakeup::Wakeup;

pub(super) static POOL: LazyLock<Arc<Pool>> = LazyLock::new(|| {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    Pool::new((processors - 1).max(1))
});

pub(super) struct Pool {
    threads: Mutex<Vec<Arc<Inbox>>>,
    threads_max: usize,
}

impl Pool {
    fn new(threads_max: usize) -> Arc<Pool> {
        Arc::new(Pool { threads: Mutex::default(), threads_max })
    }

    /// The thread with the fewest active connections, which may be a new one.
    pub fn least_loaded(self: &Arc<Self>) -> io::Result<Arc<Inbox>> {
        let mut threads = self.threads.lock().expect("no thread panics while it holds the pool");
        match threads.iter().min_by_key(|inbox| inbox.load()).cloned() {
            Some(least) if least.load() == 0 || threads.len() == self.threads_max => Ok(least),
            least => {
                let new = Inbox::new().and_then(|inbox| spawn(inbox, Some(Arc::clone(self))));
                new.inspect(|new| threads.push(Arc::clone(new))).or_else(|e| least.ok_or(e))
            }
        }
    }

    /// Gives a connection a thread of its own, or else drops it.
    pub fn isolate(connection: Box<dyn Connection>) {
        let inbox = Inbox::new().inspect(|inbox| inbox.push(connection));
        if let Err(error) = inbox.and_then(|inbox| spawn(inbox, None)) {
            tracing::error!(event = "export", %error, "no thread for a guest; it is disconnected");
        }
    }
}

fn spawn(inbox: Arc<Inbox>, pool: Option<Arc<Pool>>) -> io::Result<Arc<Inbox>> {
    let thread = GuestThread::new(Arc::clone(&inbox), pool);
    std::thread::Builder::new().name("lunfs-guest".into()).spawn(|| thread.run())?;
    Ok(inbox)
}

/// A guest thread as other threads see it.
pub(super) struct Inbox {
    pub bell: Wakeup,
    /// Of its parked connections.
    pub epoll: OwnedFd,
    new: Mutex<Vec<Box<dyn Connection>>>,
    load: AtomicUsize,
}

impl Inbox {
    fn new() -> io::Result<Arc<Inbox>> {
        let (bell, epoll) = (Wakeup::new()?, epoll::create(epoll::CreateFlags::CLOEXEC)?);
        Ok(Arc::new(Inbox { bell, epoll, new: Mutex::default(), load: AtomicUsize::new(0) }))
    }

    pub fn push(&self, connection: Box<dyn Connection>) {
        self.load.fetch_add(1, Ordering::Relaxed);
        self.lock().push(connection);
        self.bell.wake();
    }

    /// Returns `true` if a connection waits already.
    pub fn prepare_to_sleep(&self) -> bool {
        self.bell.prepare_wait();
        !self.lock().is_empty()
    }

    pub fn take(&self, has_rung: bool) -> Vec<Box<dyn Connection>> {
        self.bell.finish_wait();
        if has_rung {
            self.bell.reset();
        }
        std::mem::take(&mut self.lock())
    }

    /// The number of its active connections.
    pub fn load(&self) -> usize {
        self.load.load(Ordering::Relaxed)
    }

    pub fn set_load(&self, load: usize) {
        self.load.store(load, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Box<dyn Connection>>> {
        self.new.lock().expect("no thread panics while it holds an inbox")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::os::fd::AsFd as _;
    use std::thread::{self, ThreadId};

    use lunfs_harness::wait_until;
    use rustix::event::PollFlags;

    use super::super::thread::{Awaited, Descriptor, Round};
    use super::*;

    /// Has the result of each round, and the thread of the last one.
    struct Probe(Mutex<(Round, Option<ThreadId>)>, Wakeup);

    impl Probe {
        fn on(inbox: &Inbox, round: Round) -> Arc<Probe> {
            let probe = Arc::new(Probe(Mutex::new((round, None)), Wakeup::new().unwrap()));
            inbox.push(Box::new(Arc::clone(&probe)));
            probe
        }

        fn set(&self, round: Round) {
            *self.0.lock().unwrap() = (round, None);
            self.1.wake();
        }

        fn thread(&self) -> ThreadId {
            wait_until("a round", || self.0.lock().unwrap().1.is_some());
            self.0.lock().unwrap().1.unwrap()
        }
    }

    impl Connection for Arc<Probe> {
        fn run(&mut self) -> Round {
            thread::sleep(std::time::Duration::from_micros(100));
            let mut state = self.0.lock().unwrap();
            state.1 = Some(thread::current().id());
            state.0
        }

        fn awaited(&self) -> Awaited {
            Awaited::Client
        }

        fn has_fast_lun(&self) -> bool {
            true
        }

        fn prepare_to_sleep(&mut self) -> bool {
            self.1.prepare_wait();
            self.0.lock().unwrap().0 != Round::Idle
        }

        fn descriptors<'a>(&'a self, all: &mut Vec<Descriptor<'a>>) {
            all.push((self.1.as_fd(), PollFlags::IN));
        }

        fn note_events(&mut self, _: &[PollFlags]) {
            self.1.reset();
        }

        fn end(self: Box<Self>) {}
    }

    fn end(probes: &[Arc<Probe>]) {
        probes.iter().for_each(|probe| probe.set(Round::Ended));
        wait_until("their end", || probes.iter().all(|probe| Arc::strong_count(probe) == 1));
    }

    #[test]
    fn busy_connections_spread_over_a_bounded_number_of_threads() {
        let pool = Pool::new(3);
        let first = pool.least_loaded().unwrap();
        let probes = [(); 9].map(|()| Probe::on(&first, Round::Worked));
        wait_until("an even load", || pool.threads.lock().unwrap().iter().all(|it| it.load() == 3));
        assert_eq!(probes.iter().map(|it| it.thread()).collect::<HashSet<_>>().len(), 3);
        end(&probes);
    }

    #[test]
    fn a_parked_connection_is_served_beside_a_busy_one_and_leaves_if_it_may_block() {
        let inbox = Pool::new(1).least_loaded().unwrap();
        let [busy, idle] = [Round::Worked, Round::Idle].map(|round| Probe::on(&inbox, round));
        assert_eq!(idle.thread(), busy.thread());
        wait_until("parking", || inbox.load() == 1);
        idle.set(Round::MayBlock);
        wait_until("a thread of its own", || idle.thread() != busy.thread());
        end(&[busy, idle]);
    }
}
