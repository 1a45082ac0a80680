//! The state of a file export, which the keeper has for the next daemon. That may be of a later
//! version, so new fields need defaults.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use lunfs_core::export::machine::Client;
use lunfs_core::export::{Handle, HandleTable, TableStore};
use lunfs_core::token::Token;
use lunfs_core::{Boxed, RangeRequest, VmProcess};
use lunfs_format::{LockCall, RangeMode};
use lunfs_rules::relocation::Stage;
use lunfs_sys::loop_device::AttachedLoop;
use lunfs_sys::text::encode;
use lunfs_sys::{HostError, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::mount::FileMount;
use super::orders::Orders;
use crate::export::keeper::{Keeper, LOOP_PID, Record};
use crate::export::machine::loop_device_of;
use crate::export::registry::SavedExport;

/// A file export of this daemon.
pub struct FileState {
    /// Random, and the same for all its daemons.
    pub id: u64,
    pub mount: FileMount,
    pub export: RefCell<SavedExport>,
    /// Tells the LUN from its copies.
    pub storage: String,
    pub table: RefCell<HandleTable>,
    pub keeper: Rc<Keeper>,
    /// Notified at each change.
    pub changed: watch::Sender<()>,
    pub orders: Orders,
    /// It serves nothing, because its disk moves.
    pub is_parked: Cell<bool>,
    /// The mount point of the only daemon that it may pass to, once it has left.
    pub offered_to: RefCell<String>,
    /// That daemon has it, so it ends here without its mount.
    pub is_passed: Cell<bool>,
}

impl FileState {
    /// An export without clients.
    pub fn new(
        id: u64,
        mount: FileMount,
        export: SavedExport,
        storage: &str,
        keeper: &Rc<Keeper>,
    ) -> FileState {
        FileState {
            id,
            mount,
            export: RefCell::new(export),
            storage: storage.into(),
            table: RefCell::default(),
            keeper: Rc::clone(keeper),
            changed: watch::Sender::new(()),
            orders: Orders::default(),
            is_parked: Cell::new(false),
            offered_to: RefCell::default(),
            is_passed: Cell::new(false),
        }
    }

    /// The client of each handle.
    pub fn clients(&self) -> Vec<Option<Client>> {
        self.table.borrow().handles.values().map(|handle| handle.client).collect()
    }

    /// Their processes, as a keeper gets them; 0 for one that is unknown.
    pub fn pids(&self) -> Vec<i32> {
        let pid = |client: Client| match loop_device_of(&client) {
            Some(_) => Some(LOOP_PID),
            None => client.pid.try_into().ok(),
        };
        self.clients().into_iter().map(|client| client.and_then(pid).unwrap_or(0)).collect()
    }

    /// The loop device among them, unless it has been detached.
    pub fn loop_device(&self) -> Option<AttachedLoop> {
        self.last_loop_device().filter(|device| !device.has_ended())
    }

    /// Its predecessor keeps its handle until that is flushed.
    fn last_loop_device(&self) -> Option<AttachedLoop> {
        self.clients().iter().flatten().filter_map(loop_device_of).max_by_key(|it| it.sequence)
    }

    pub fn record(&self) -> Record {
        let table = self.table.borrow();
        let state = SavedState {
            export: self.export.borrow().clone(),
            storage: self.storage.clone(),
            handles: table
                .handles
                .iter()
                .map(|(id, handle)| SavedHandle::of(*id, handle))
                .collect(),
            locks: table.locks.iter().map(SavedLock::of).collect(),
            writers: table.writers.iter().map(|it| it.map(numbers)).collect(),
            locked_mtime: table.locked_mtime,
            vm: table.vm.map(SavedVm::of),
            expected: table.expected.map(SavedToken::of),
            left_for: (table.stage == Stage::Left).then(|| self.offered_to.borrow().clone()),
            is_arriving: table.stage == Stage::Arriving,
        };
        Record {
            id: self.id,
            path: encode(&self.mount.path),
            device: self.mount.device,
            pids: self.pids(),
            starts: self.clients().iter().map(|client| client.map_or(0, |it| it.start)).collect(),
            loop_device: self.last_loop_device(),
            state: serde_json::to_value(state).expect("plain values become JSON"),
        }
    }
}

impl TableStore for FileState {
    fn table(&self) -> &RefCell<HandleTable> {
        &self.table
    }

    fn save(&self) -> Boxed<'_, ()> {
        Box::pin(async move {
            self.changed.send_replace(());
            if self.mount.can_resend && !self.is_passed.get() {
                self.keeper.keep(self.record(), &self.mount.fuse).await;
            }
        })
    }
}

/// The part of a keeper's record that only daemons read.
#[derive(Serialize, Deserialize)]
pub struct SavedState {
    pub export: SavedExport,
    pub storage: String,
    handles: Vec<SavedHandle>,
    locks: Vec<SavedLock>,
    writers: Vec<Option<[u64; 3]>>,
    locked_mtime: Option<u64>,
    vm: Option<SavedVm>,
    expected: Option<SavedToken>,
    pub left_for: Option<String>,
    #[serde(default)]
    pub is_arriving: bool,
}

impl SavedState {
    pub fn of(record: &Record) -> Result<SavedState> {
        serde_json::from_value(record.state.clone())
            .map_err(|e| HostError::new(format!("its state is not understood: {e}")))
    }

    pub fn table(&self) -> HandleTable {
        let handle = |&SavedHandle { id, client: saved, may_write, is_refused }| {
            (id, Handle { client: saved.map(client), may_write, is_refused })
        };
        HandleTable {
            handles: self.handles.iter().map(handle).collect(),
            locks: self.locks.iter().map(SavedLock::request).collect(),
            writers: self.writers.iter().map(|it| it.map(client)).collect(),
            locked_mtime: self.locked_mtime,
            vm: self.vm.as_ref().map(SavedVm::restore),
            expected: self.expected.as_ref().map(SavedToken::token),
            stage: match (&self.left_for, self.is_arriving) {
                (Some(_), _) => Stage::Left,
                (None, true) => Stage::Arriving,
                (None, false) => Stage::Settled,
            },
        }
    }
}

fn numbers(Client { pid, start, socket }: Client) -> [u64; 3] {
    [pid, start, socket]
}

fn client([pid, start, socket]: [u64; 3]) -> Client {
    Client { pid, start, socket }
}

#[derive(Serialize, Deserialize)]
struct SavedHandle {
    id: u64,
    client: Option<[u64; 3]>,
    may_write: bool,
    is_refused: bool,
}

impl SavedHandle {
    fn of(id: u64, &Handle { client, may_write, is_refused }: &Handle) -> SavedHandle {
        SavedHandle { id, client: client.map(numbers), may_write, is_refused }
    }
}

#[derive(Serialize, Deserialize)]
struct SavedLock {
    range: (u64, u64),
    owner: u64,
    handle: u64,
    pid: u32,
    is_flock: bool,
    is_write: bool,
}

impl SavedLock {
    fn of(&RangeRequest { first, last, id, handle, pid, call, mode }: &RangeRequest) -> SavedLock {
        let (is_flock, is_write) = (call == LockCall::Flock, mode == RangeMode::Write);
        SavedLock { range: (first, last), owner: id, handle, pid, is_flock, is_write }
    }

    fn request(&self) -> RangeRequest {
        let SavedLock { range: (first, last), owner, handle, pid, is_flock, is_write } = *self;
        let call = if is_flock { LockCall::Flock } else { LockCall::Fcntl };
        let mode = if is_write { RangeMode::Write } else { RangeMode::Read };
        RangeRequest { first, last, id: owner, handle, pid, call, mode }
    }
}

#[derive(Serialize, Deserialize)]
struct SavedVm {
    pid: u32,
    token: SavedToken,
    is_writer: bool,
}

impl SavedVm {
    fn of(VmProcess { pid, token, is_writer }: VmProcess) -> SavedVm {
        SavedVm { pid, token: SavedToken::of(token), is_writer }
    }

    fn restore(&self) -> VmProcess {
        VmProcess { pid: self.pid, token: self.token.token(), is_writer: self.is_writer }
    }
}

#[derive(Serialize, Deserialize)]
struct SavedToken {
    number: u64,
    is_incoming: bool,
    may_return: bool,
}

impl SavedToken {
    fn of(Token { number, is_incoming, may_return }: Token) -> SavedToken {
        SavedToken { number, is_incoming, may_return }
    }

    fn token(&self) -> Token {
        let SavedToken { number, is_incoming, may_return } = *self;
        Token { number, is_incoming, may_return }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An upgrade under running VMs depends on it.
    #[test]
    fn the_state_of_version_0_4_is_understood() {
        let text = r#"{"export":{"file":[7,1],"protocol":"file","path":"d","snapshot":null,
            "since":null,"queues":null,"socket":"/run/d","read_only":false,"shared":false,
            "raw":false,"owner":[0,0],"mode":384,"managed":true},"storage":"1-2",
            "handles":[{"id":9,"client":[1,2,3],"may_write":true,"is_refused":false}],
            "locks":[{"range":[100,101],"owner":5,"handle":9,"pid":1,"is_flock":false,
            "is_write":false}],"writers":[[1,2,3]]}"#;
        let table = serde_json::from_str::<SavedState>(text).unwrap().table();
        let client = Some(Client { pid: 1, start: 2, socket: 3 });
        assert_eq!(table.handles[&9], Handle { client, may_write: true, is_refused: false });
        assert_eq!((table.locks[0].last, table.locks[0].id, table.writers), (101, 5, vec![client]));
    }
}
