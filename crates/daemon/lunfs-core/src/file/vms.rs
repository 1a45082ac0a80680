//! The VMs of this host that have a token for a file, and the counters that fence them (R37).
//!
//! Invariants:
//! - The counters change only under the file's write guard, and durably.
//! - The first change in each tenure of the file's lock compares them (`chain/effect.rs`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use lunfs_format::xattr::TOKENS_XATTR;
use lunfs_rules::disk_state::{Condition, Fact, Operation};
use tokio::sync::Mutex;

use super::Files;
use super::attributes::read_value;
use super::listings::numbers;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::lock::table::WriteGuard;
use crate::store::load::HeldTree;
use crate::token::{Token, Tokens};
use crate::types::FileId;

/// How long a source expects its destination. It does not learn that a migration was cancelled.
const MIGRATION_MAX: Duration = Duration::from_secs(600);

/// A process that has a file open with a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VmProcess {
    /// Its process ID; 0 if unknown.
    pub pid: u32,
    /// Its token.
    pub token: Token,
    /// It has opened the file for writing. Any number of VMs may only read.
    pub is_writer: bool,
}

/// An announced VM.
pub(crate) struct Vm {
    pub token: Token,
    /// Until then, the first process that opens the file is the VM.
    pub expected_until: Cell<Instant>,
    /// That process, while it has handles.
    pub pid: Cell<u32>,
    pub handles: RefCell<BTreeSet<u64>>,
    /// It has opened the file for writing, so the marker is locked.
    pub is_writer: Cell<bool>,
    pub had_writer: Cell<bool>,
    pub has_redeemed: Cell<bool>,
    was_refused: Cell<bool>,
    /// The highest number that it has seen drawn, and until when that VM is expected to follow it.
    successor: Cell<(u64, Instant)>,
    /// Held while its marker or the counters change.
    pub changing: Mutex<()>,
}

impl Vm {
    pub fn new(token: Token, expected_until: Instant) -> Rc<Vm> {
        Rc::new(Vm {
            token,
            expected_until: Cell::new(expected_until),
            pid: Cell::default(),
            handles: RefCell::default(),
            is_writer: Cell::default(),
            had_writer: Cell::default(),
            has_redeemed: Cell::default(),
            was_refused: Cell::default(),
            successor: Cell::new((token.number, Instant(0))),
            changing: Mutex::default(),
        })
    }

    pub fn is_open(&self) -> bool {
        !self.handles.borrow().is_empty()
    }

    pub fn is_current(&self, now: Instant) -> bool {
        self.is_open() || now < self.expected_until.get()
    }
}

impl Files {
    /// The VM that has a file open, or is about to.
    pub(crate) fn vm(&self, file: FileId) -> Option<Rc<Vm>> {
        self.vms.borrow().get(&file).filter(|vm| vm.is_current(self.device.now())).cloned()
    }

    pub(crate) fn set_vm(&self, file: FileId, vm: Rc<Vm>) {
        let (mut all, now) = (self.vms.borrow_mut(), self.device.now());
        all.retain(|_, vm| vm.is_current(now));
        all.insert(file, vm);
    }

    /// The process that has a file open with a token.
    pub fn vm_process(&self, file: FileId) -> Option<VmProcess> {
        let vm = self.vm(file).filter(|vm| vm.is_open())?;
        Some(VmProcess { pid: vm.pid.get(), token: vm.token, is_writer: vm.is_writer.get() })
    }

    /// Whether that process has tried to write, and never can.
    pub fn has_fenced_vm(&self, file: FileId) -> bool {
        self.vm(file).is_some_and(|vm| vm.is_open() && vm.was_refused.get())
    }

    /// Follows each acquisition of a file's lock, under which another host may have announced the
    /// destination of its VM.
    pub(crate) fn spawn_look_for_successor(&self, file: FileId) {
        let Some(vm) = self.vm(file).filter(|vm| vm.is_writer.get()) else { return };
        self.lifecycle.spawn(&self.weak, move |files| async move {
            if let Some(_guard) = files.locks.shared_if_held(file.into()).await
                && let Ok(tokens) = files.tokens(file).await
                && tokens.drawn > vm.successor.get().0
            {
                vm.successor.set((tokens.drawn, files.device.now() + MIGRATION_MAX));
            }
        });
    }

    /// Whether a VM is migrating away. Its destination will ask for its files while it is paused.
    pub(crate) fn has_leaving_vm(&self) -> bool {
        let now = self.device.now();
        self.vms.borrow().values().any(|vm| vm.is_open() && now < vm.successor.get().1)
    }

    /// The caller holds the guard. `setxattr` may have stored anything.
    pub(crate) async fn tokens(&self, file: FileId) -> Result<Tokens> {
        let (store, inode) =
            (HeldTree { store: &self.store, id: file }, self.inodes.current_ref(file));
        let value = read_value(&store, &inode.xattrs, TOKENS_XATTR).await?.unwrap_or_default();
        let [drawn, floor] = numbers(&value).first_chunk().copied().unwrap_or_default();
        Ok(Tokens { drawn, floor })
    }

    /// Stores the counters, without a commit. That works on a full volume too.
    pub(crate) async fn store_tokens(&self, guard: &WriteGuard, tokens: Tokens) -> Result<()> {
        let value = [tokens.drawn, tokens.floor].map(u64::to_le_bytes).concat();
        self.inodes.write_back(guard).await?;
        self.replace_xattr_held(guard.entry.file(), TOKENS_XATTR, Some(&value)).await
    }

    /// Fails while a fenced VM of this host has the file open. The caller holds the guard.
    pub(crate) async fn ensure_not_fenced(&self, file: FileId) -> Result<()> {
        let Some(vm) = self.vm(file).filter(|vm| vm.is_writer.get()) else { return Ok(()) };
        let tokens = self.tokens(file).await?;
        if !tokens.fences(vm.token) {
            return Ok(());
        }
        let pid = vm.pid.get();
        let why = format!("the VM of process {pid} has migrated, or was started again: stop it");
        if vm.token.may_return {
            let is_successor = |it: &&Fact| it.condition == Condition::VmOpen && !it.is_local();
            let state = self.state_for(file, Operation::Join, None).await?;
            // The destination of the next attempt is none, until it has written.
            let waiting = usize::from(tokens.drawn > tokens.floor);
            if state.facts.iter().filter(is_successor).count() <= waiting {
                return Ok(());
            }
        } else if !vm.was_refused.replace(true) {
            tracing::error!(event = "disk", file = %file.addr, "a write is refused: {why}");
        }
        Err(Error::new(Kind::Busy, why))
    }
}
