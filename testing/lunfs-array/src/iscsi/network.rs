//! The target's connections, and which paths are cut.
//!
//! At most one connection serves a nexus: a login waits until the thread of the previous one has
//! ended, so no command of an old session arrives after a command of the new one.
//!
//! A cut is a black hole: nothing is received or sent, and no connection is closed. What the
//! initiator sent meanwhile arrives when the path is restored, as TCP would retransmit it.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::{Condvar, Mutex, MutexGuard};

use crate::scsi::{Nexus, Paths};

const CONNECTIONS_MAX: usize = 512;
const POISONED: &str = "a thread panicked inside the target";

pub type LinkId = u64;

#[derive(Default)]
pub struct Network {
    table: Mutex<Table>,
    changed: Condvar,
}

#[derive(Default)]
struct Table {
    links: BTreeMap<LinkId, Link>,
    cuts: Vec<Paths>,
    last_id: LinkId,
    is_stopped: bool,
}

struct Link {
    stream: TcpStream,
    /// Set at the end of the login of a normal session.
    nexus: Option<Nexus>,
    is_closed: bool,
}

impl Link {
    fn close(&mut self) {
        self.is_closed = true;
        // Fails only if the peer has disconnected already.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

impl Table {
    fn is_open(&self, id: LinkId) -> bool {
        self.links.get(&id).is_some_and(|link| !link.is_closed)
    }

    fn check_open(&self, id: LinkId) -> io::Result<()> {
        if self.is_open(id) { Ok(()) } else { Err(io::ErrorKind::ConnectionAborted.into()) }
    }

    fn is_cut(&self, nexus: &Nexus) -> bool {
        self.cuts.iter().any(|paths| paths.contains(nexus))
    }
}

impl Network {
    pub fn add(&self, stream: &TcpStream) -> io::Result<LinkId> {
        let link = Link { stream: stream.try_clone()?, nexus: None, is_closed: false };
        let mut table = self.lock();
        if table.is_stopped || table.links.len() == CONNECTIONS_MAX {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        table.last_id += 1;
        let id = table.last_id;
        table.links.insert(id, link);
        Ok(id)
    }

    /// The last step of a connection's thread.
    pub fn remove(&self, id: LinkId) {
        if let Some(mut link) = self.lock().links.remove(&id) {
            link.close();
        }
        self.changed.notify_all();
    }

    pub fn close(&self, id: LinkId) {
        self.lock().links.entry(id).and_modify(Link::close);
        self.changed.notify_all();
    }

    /// Session reinstatement: ends the previous session of `nexus` and gives the nexus to `id`.
    pub fn bind(&self, id: LinkId, nexus: &Nexus) -> io::Result<()> {
        let mut table = self.end_links(|link| link.nexus.as_ref() == Some(nexus));
        table.check_open(id)?;
        table.links.entry(id).and_modify(|link| link.nexus = Some(nexus.clone()));
        Ok(())
    }

    /// Ends the sessions on `paths`.
    pub fn disconnect(&self, paths: &Paths) {
        drop(self.end_links(|link| link.nexus.as_ref().is_some_and(|nexus| paths.contains(nexus))));
    }

    /// Ends all connections and runs `action` before the next one is accepted.
    pub fn while_disconnected<T>(&self, action: impl FnOnce() -> T) -> T {
        let _table = self.end_links(|_| true);
        action()
    }

    /// Ends all connections and refuses new ones.
    pub fn stop(&self) {
        self.end_links(|_| true).is_stopped = true;
    }

    pub fn is_stopped(&self) -> bool {
        self.lock().is_stopped
    }

    /// Closes the selected connections and waits for their threads, which a closed connection
    /// wakes from every wait.
    fn end_links(&self, is_selected: impl Fn(&Link) -> bool) -> MutexGuard<'_, Table> {
        let close_remaining = |table: &mut Table| {
            let mut remains = false;
            for link in table.links.values_mut().filter(|link| is_selected(link)) {
                remains = true;
                if !link.is_closed {
                    link.close();
                    self.changed.notify_all();
                }
            }
            remains
        };
        self.changed.wait_while(self.lock(), close_remaining).expect(POISONED)
    }

    pub fn sessions(&self) -> Vec<Nexus> {
        self.lock().links.values().filter_map(|link| link.nexus.clone()).collect()
    }

    pub fn cut(&self, paths: Paths) {
        let mut table = self.lock();
        if !table.cuts.contains(&paths) {
            table.cuts.push(paths);
        }
    }

    /// Removes the cuts that lie wholly within `paths`.
    pub fn restore(&self, paths: &Paths) {
        self.lock().cuts.retain(|cut| !paths.covers(cut));
        self.changed.notify_all();
    }

    pub fn is_cut(&self, nexus: &Nexus) -> bool {
        self.lock().is_cut(nexus)
    }

    /// Waits while the path is cut. Fails if the connection is closed.
    pub fn pass(&self, id: LinkId, nexus: &Nexus) -> io::Result<()> {
        let is_blocked = |table: &mut Table| table.is_open(id) && table.is_cut(nexus);
        self.changed.wait_while(self.lock(), is_blocked).expect(POISONED).check_open(id)
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().expect(POISONED)
    }
}
