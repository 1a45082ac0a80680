//! Follows libvirt's files of each guarded domain, and stores its definition (R38).
//!
//! libvirt saves its status before it switches a disk, and again afterwards. This thread wakes at
//! once, and freezes the guest until the record covers that. Each write has a thread of its own.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use lunfs_client::local_files;
use lunfs_rules::Instant;
use lunfs_rules::ha::definition::{Recorder, Usage};
use lunfs_sys::run::moved::last_move;
use lunfs_sys::{boottime, locked};
use lunfs_vm::libvirt::{self, Domain, Xml};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify;

use super::{Guarded, Table};
use crate::merge::{self, Seen};
use crate::site::Site;
use crate::snapshots;
use crate::storage::Storage;
use crate::table::Definition;
use crate::ticket::{Fact, Ticket};

const INTERVAL: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(1);
/// How long the lock outlasts a QEMU for libvirt's hook, or for a revert that the hook cannot tell.
const HOOK_MAX: Duration = Duration::from_secs(5);
/// How long the lock outlasts a QEMU while its last definition cannot be stored, as during a
/// restart of the daemon.
const LAST_WRITE_MAX: Duration = Duration::from_secs(30);

/// A write, as it was asked for.
#[derive(Clone, PartialEq)]
struct Request {
    usage: Usage,
    /// When libvirt has last saved the config and a snapshot.
    saved: [Option<SystemTime>; 2],
}

/// One domain.
#[derive(Default)]
struct Followed {
    /// libvirt's last status while the guest was here, and when that was saved.
    status: Option<(String, Usage)>,
    saved: Option<SystemTime>,
    is_in_transit: bool,
    recorder: Option<Recorder>,
    written: Option<Request>,
    writing: Option<(Request, JoinHandle<Result<()>>)>,
    /// The search for its volumes, which may wait for any of them, and whether another is due.
    locating: Option<JoinHandle<Result<()>>>,
    must_locate: bool,
    /// `last_move` before the last search.
    moved: Option<SystemTime>,
    next_try: Instant,
    exited: Option<Instant>,
    last_write: Option<JoinHandle<Result<()>>>,
}

/// Never returns.
pub fn run(table: &Table) {
    let flags = inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK;
    // Without inotify, the interval alone finds the changes.
    let changes = inotify::init(flags).ok();
    let mut all = BTreeMap::<u64, Followed>::new();
    loop {
        let own = |guarded: &Guarded| {
            let domain = guarded
                .workload()
                .and(guarded.ticket.order.domain())
                .filter(|_| !guarded.has_ended)?;
            Some((guarded.ticket.clone(), domain, guarded.qemu.clone()))
        };
        let domains: Vec<_> = locked(table).values().filter_map(own).collect();
        all.retain(|id, _| domains.iter().any(|(ticket, ..)| ticket.id == *id));
        for (ticket, domain, qemu) in domains {
            let followed = all.entry(ticket.id).or_default();
            match qemu {
                Some(qemu) if !qemu.has_exited() => followed.follow(table, &ticket, &domain),
                // The thread of tickets may not have found its QEMU yet.
                None if !ticket.is(Fact::Attached)
                    || !ticket.is(Fact::Released) && domain.is_running() => {}
                _ => followed.follow_end(table, &ticket, &domain),
            }
        }
        let is_writing = all.values().any(|followed| followed.writing.is_some());
        wait(
            changes.as_ref().filter(|_| !all.is_empty()),
            if is_writing { INTERVAL / 20 } else { INTERVAL },
        );
    }
}

/// Waits until libvirt saves a status, or `limit` has passed.
fn wait(changes: Option<&OwnedFd>, limit: Duration) {
    let watch = |queue: &&OwnedFd| {
        inotify::add_watch(queue, libvirt::RUNNING, inotify::WatchFlags::MOVED_TO).is_ok()
    };
    let Some(changes) = changes.filter(watch) else { return std::thread::sleep(limit) };
    let limit = Timespec { tv_sec: 0, tv_nsec: limit.subsec_nanos().into() };
    let _ = poll(&mut [PollFd::new(changes, PollFlags::IN)], Some(&limit));
    let _ = rustix::io::read(changes, &mut [0; 4096]);
}

fn change(table: &Table, ticket: &Ticket, change: impl FnOnce(&mut Guarded)) {
    locked(table).get_mut(&ticket.id).map(change);
}

fn spawn(
    ticket: &Ticket,
    work: impl FnOnce(&Site, &Ticket, &Domain) -> Result<()> + Send + 'static,
) -> Option<JoinHandle<Result<()>>> {
    let (site, domain) = (Site::for_records(ticket.order.point()), ticket.order.domain()?);
    let ticket = ticket.clone();
    let work = move || {
        work(&site, &ticket, &domain).inspect_err(|error| {
            let (name, error) = (&ticket.order.lock, format!("{error:#}"));
            tracing::warn!(event = "guard", name, error, "cannot store the definition");
        })
    };
    std::thread::Builder::new().spawn(work).ok()
}

impl Followed {
    fn follow(&mut self, table: &Table, ticket: &Ticket, domain: &Domain) {
        self.collect_writes();
        if merge::is_reverting(ticket, domain, RETRY) {
            return;
        }
        self.read_status(domain);
        let Some((text, usage)) = &self.status else { return };
        let now = boottime();
        let recorder = self.recorder.get_or_insert_with(|| {
            ticket.retract(Fact::Reverting);
            drop(ticket.note(Fact::Arrived));
            change(table, ticket, |guarded| guarded.has_arrived = true);
            Recorder::new(now, usage.clone())
        });
        recorder.observe(now, usage.clone());
        // A write in progress may be about to lift the doubt.
        let lifted = self.writing.as_ref().filter(|(request, _)| request.usage.doubt.is_none());
        let is_exposed = recorder.is_exposed()
            || lifted.is_some_and(|(request, _)| request.usage != recorder.seen);
        change(table, ticket, |guarded| guarded.expose(is_exposed));
        let saved = [domain.config_saved(), local_files::modified(domain.snapshots())];
        let request = Request { usage: recorder.seen.clone(), saved };
        let is_due = self.written.as_ref() != Some(&request) && (is_exposed || !self.is_in_transit);
        if is_due && self.writing.is_none() && now >= self.next_try {
            let (live, doubt) = (text.clone(), request.usage.doubt.clone());
            let write = move |site: &Site, ticket: &Ticket, domain: &Domain| {
                let seen =
                    Seen { ticket: Some(ticket), live: Some(&live), is_running: true, doubt };
                merge::update(site, domain, &seen).map(drop)
            };
            self.writing = spawn(ticket, write).map(|thread| (request, thread));
        }
        self.must_locate |= std::mem::replace(&mut self.moved, last_move()) != self.moved;
        if self.must_locate && self.locating.is_none() && now >= self.next_try {
            (self.locating, self.must_locate) = (locate(table, ticket, text.clone()), false);
        }
    }

    fn read_status(&mut self, domain: &Domain) {
        let saved = domain.status_saved();
        // Two saves within one tick of the kernel's clock have the same time.
        let is_old = saved.is_some_and(|at| at.elapsed().is_ok_and(|age| age > INTERVAL));
        if saved == self.saved && is_old {
            return;
        }
        let Ok(Some(text)) = domain.status() else { return };
        let Ok(xml) = Xml::parse(&text) else { return };
        (self.saved, self.is_in_transit) = (saved.filter(|_| is_old), xml.is_in_transit());
        if !self.is_in_transit {
            self.status = Some((text.clone(), xml.usage(true)));
        }
    }

    fn collect_writes(&mut self) {
        if let Some((request, thread)) = self.writing.take_if(|(_, thread)| thread.is_finished()) {
            match (thread.join(), &mut self.recorder) {
                (Ok(Ok(())), Some(recorder)) => {
                    recorder.stored = request.usage.clone();
                    (self.written, self.must_locate) = (Some(request), true);
                }
                _ => self.next_try = boottime() + RETRY,
            }
        }
        let located = self.locating.take_if(|thread| thread.is_finished()).map(JoinHandle::join);
        if located.is_some_and(|result| !matches!(result, Ok(Ok(())))) {
            (self.must_locate, self.next_try) = (true, boottime() + RETRY);
        }
    }

    /// Does what libvirt's hook has not done in time, and then lets the lock go.
    fn follow_end(&mut self, table: &Table, ticket: &Ticket, domain: &Domain) {
        let waited = boottime().since(*self.exited.get_or_insert_with(boottime));
        if let Some(thread) = self.last_write.take_if(|thread| thread.is_finished()) {
            let is_over = waited > LAST_WRITE_MAX || ticket.is(Fact::Lost);
            let is_recorded = matches!(thread.join(), Ok(Ok(()))) || is_over;
            self.next_try = boottime() + RETRY;
            return change(table, ticket, |guarded| guarded.is_recorded = is_recorded);
        }
        let has_reverted = ticket.is(Fact::Reverting) && ticket.is(Fact::Released);
        let waits =
            merge::is_reverting(ticket, domain, RETRY) || !has_reverted && waited < HOOK_MAX;
        if self.last_write.is_some() || waits || boottime() < self.next_try {
            return;
        }
        self.read_status(domain);
        let is_unknown = ticket.is(Fact::Reverting) || self.is_in_transit;
        let live = self.status.clone().filter(|_| !is_unknown).map(|(text, _)| text);
        self.last_write = spawn(ticket, move |site, ticket, domain| {
            match has_reverted || live.is_some() && !ticket.is(Fact::Released) {
                true => merge::update_ended(site, domain, ticket, live.as_deref()),
                false => Ok(()),
            }
        });
    }
}

/// Tells the guard which volumes to watch, and the other machines its needs and snapshots.
fn locate(table: &Table, ticket: &Ticket, live: String) -> Option<JoinHandle<Result<()>>> {
    let table = Arc::clone(table);
    spawn(ticket, move |site, ticket, domain| {
        let mut storage = Storage::default();
        storage.add(&Xml::parse(&live)?);
        let volumes = storage.points();
        change(&table, ticket, |guarded| guarded.volumes = volumes);
        let stored: Definition = site.read(&domain.name)?;
        if stored.xml.is_empty() || ticket.is(Fact::Released) {
            return Ok(());
        }
        merge::update_needs(site, &domain.name, &[&stored.xml, &live])?;
        snapshots::store(site, domain).map(drop)
    })
}
