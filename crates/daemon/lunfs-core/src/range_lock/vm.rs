//! A file follows a VM without image locks from host to host (R37).
//!
//! ```text
//!  announce (draws a token) -> first open (names the process) -> open for writing (locks the
//!  marker) -> first write (redeems the token) -> last close (unlocks the marker)
//! ```
//!
//! Invariant: while the marker is locked, only announced VMs open the file for writing.

use std::rc::Rc;
use std::time::Duration;

use lunfs_format::xattr::TOKENS_XATTR;
use lunfs_format::{Access, RangeLock};
use lunfs_rules::disk_state::{Fact, Operation};

use super::FileLocks;
use super::image_rules::{ImagePart, ImageUse, is_writer_lock};
use super::table::RangeLocks;
use crate::error::{Error, Kind, Result};
use crate::file::exported::VM_OPEN;
use crate::file::vms::{Vm, VmProcess};
use crate::inode::ensure_file;
use crate::lock::table::WriteGuard;
use crate::token::{Occasion, Token};
use crate::types::{Boxed, FileId};

/// How long an announcement waits for its process.
const EXPECTED_MAX: Duration = Duration::from_secs(600);
/// The same for a TPM: the destination opens its state only at the end of a migration.
pub const TPM_EXPECTED_MAX: Duration = Duration::from_secs(24 * 3600);
/// Owns the marker. The numbers of exports count up from 1.
const MARKER_OWNER: u64 = 1 << 59;

fn marker_of(vm: &Vm) -> ImageUse {
    let part = ImagePart::Marker(VM_OPEN);
    ImageUse { export: MARKER_OWNER, pid: vm.pid.get(), writes: true, shared: false, part }
}

impl FileLocks {
    /// Draws a token for the next process that opens a file, unless that is a shared disk. Fails if
    /// it would be a second VM.
    pub fn announce_vm(
        &self,
        file: FileId,
        occasion: Occasion,
        may_return: bool,
    ) -> Boxed<'_, Result<()>> {
        Box::pin(self.files.patiently(async move || {
            let guard = self.locks.acquire(file).await?;
            ensure_file(&self.inodes.current_ref(file))?;
            self.chains.release_borrowed_soon(file);
            if self.chains.is_shared(file).await? || !self.needs_token(file, occasion).await? {
                return Ok(());
            }
            let mut tokens = self.files.tokens(file).await?;
            let token = Token { may_return, ..tokens.draw(occasion) };
            self.files.store_tokens(&guard, tokens).await?;
            // Before the VM has it: after a crash in between, another would draw the same number.
            self.store.journal().commit(&self.device).await?;
            if self.files.vm(file).is_some_and(|vm| vm.is_writer.get()) {
                return Err(Error::new(Kind::Busy, "the disk is in use: a VM has just opened it"));
            }
            self.expect_vm(file, token);
            Ok(())
        }))
    }

    /// Keeps a token for the next process that opens the file.
    pub(crate) fn expect_vm(&self, file: FileId, token: Token) {
        let time = if token.may_return { TPM_EXPECTED_MAX } else { EXPECTED_MAX };
        self.files.set_vm(file, Vm::new(token, self.device.now() + time));
    }

    /// The caller holds the guard.
    async fn needs_token(&self, file: FileId, occasion: Occasion) -> Result<bool> {
        let mut here = self.files.state_for(file, Operation::Start, None).await?;
        here.facts.retain(Fact::is_local);
        match (occasion, here.admit(Operation::Start)) {
            (Occasion::Running, here) if here.is_err() || self.files.vm_process(file).is_some() => {
                Ok(false)
            }
            (_, Err(fact)) => Err(self.files.refuse(file, fact.clone()).await),
            (Occasion::Incoming, Ok(())) => Ok(true),
            (_, Ok(())) => self.files.admit(file, Operation::Start).await.map(|()| true),
        }
    }

    /// Ends an announcement. A process that has the file open keeps its token.
    pub fn withdraw_vm(&self, file: FileId) {
        self.files.vm(file).iter().for_each(|vm| vm.expected_until.set(self.device.now()));
    }

    /// Admits a new handle of a process, and may be repeated. `close_for_process` must follow.
    pub fn open_for_process<'a>(
        &'a self,
        file: FileId,
        handle: u64,
        access: Access,
        pid: &'a dyn Fn() -> u32,
    ) -> Boxed<'a, Result<()>> {
        if access == Access::Read && self.files.vm(file).is_none() {
            return Box::pin(async { Ok(()) });
        }
        Box::pin(self.files.patiently(async move || {
            if let Some(vm) = self.files.vm(file)
                && self.open_for_vm(file, handle, access, &vm, pid()).await?
            {
                return Ok(());
            }
            if access == Access::Read || !self.files.has_flag(file, TOKENS_XATTR).await? {
                return Ok(());
            }
            let _guard = self.locks.acquire(file).await?;
            match self.chains.is_shared(file).await? {
                true => Ok(()),
                false => self.files.admit(file, Operation::Join).await,
            }
        }))
    }

    /// Returns whether the process is that VM.
    async fn open_for_vm(
        &self,
        file: FileId,
        handle: u64,
        access: Access,
        vm: &Vm,
        pid: u32,
    ) -> Result<bool> {
        let _changing = vm.changing.lock().await;
        if vm.is_open() && vm.pid.get() != pid {
            // A passing reader was first. But a destination may only read until its guest arrives.
            let is_expected = !vm.token.is_incoming && self.device.now() < vm.expected_until.get();
            if access == Access::Read || vm.is_writer.get() || !is_expected {
                return Ok(false);
            }
            vm.handles.take();
        }
        if access == Access::Write && !vm.is_writer.get() && !self.admit_vm(file, vm).await? {
            return Ok(false);
        }
        vm.pid.set(pid);
        vm.handles.borrow_mut().insert(handle);
        if access == Access::Write && !vm.is_writer.get() {
            let locked = self.lock_marker(file, vm).await;
            locked.inspect_err(|_| vm.handles.borrow_mut().retain(|it| *it != handle))?;
            if vm.token.is_incoming {
                // After a cancelled migration, no other process may take the file with it.
                vm.expected_until.set(self.device.now());
            }
        }
        Ok(true)
    }

    /// Precedes an open for writing. `false`: the token is that of a VM that has come and gone.
    async fn admit_vm(&self, file: FileId, vm: &Vm) -> Result<bool> {
        let guard = self.locks.acquire(file).await?;
        self.chains.release_borrowed_soon(file);
        if self.files.tokens(file).await?.fences(vm.token) {
            // Of two VMs that were announced together, this one must not run without a token.
            let why = "the disk is in use: its VM was started again since `lunfs attach`";
            return if vm.had_writer.get() { Ok(false) } else { Err(Error::new(Kind::Busy, why)) };
        }
        if !vm.token.is_incoming {
            self.files.admit(file, Operation::Join).await?;
            // At once: an earlier VM may wait for a dead daemon.
            self.raise_floor(&guard, vm.token).await?;
        }
        Ok(true)
    }

    async fn lock_marker(&self, file: FileId, vm: &Vm) -> Result<()> {
        let marker = marker_of(vm);
        // First, so that no announcement replaces it meanwhile.
        vm.is_writer.set(true);
        vm.had_writer.set(true);
        // Its first change must compare the counters.
        self.inodes.state(file).are_writes_noted.set(false);
        self.lock_image(file, &marker).await.map(drop).inspect_err(|_| vm.is_writer.set(false))
    }

    /// Gives the token of a handle, if it has one, to the client that takes the handle over.
    pub(crate) async fn pass_token(&self, file: FileId, handle: u64, pid: u32) -> Result<()> {
        let vm = self.files.vm(file).filter(|vm| vm.handles.borrow().contains(&handle));
        let Some(vm) = vm else { return Ok(()) };
        let _changing = vm.changing.lock().await;
        vm.pid.set(pid);
        if vm.is_writer.get() {
            self.lock_image(file, &marker_of(&vm)).await?;
        }
        Ok(())
    }

    /// Gives a process its token back after another daemon. Returns why it is fenced, if so.
    pub(crate) async fn resume_vm(
        &self,
        file: FileId,
        VmProcess { pid, token, is_writer }: VmProcess,
        handles: Vec<u64>,
    ) -> Result<Option<String>> {
        let _operation = self.lifecycle.operation()?;
        let vm = Vm::new(token, self.device.now());
        vm.pid.set(pid);
        vm.handles.borrow_mut().extend(handles);
        self.files.set_vm(file, Rc::clone(&vm));
        if is_writer {
            self.lock_marker(file, &vm).await?;
        }
        let _guard = self.locks.acquire(file).await?;
        match self.files.ensure_not_fenced(file).await {
            Err(e) if e.kind == Kind::Busy => Ok(Some(e.what)),
            checked => checked.map(|()| None),
        }
    }

    /// Ends a handle, and may be repeated.
    pub fn close_for_process(&self, file: FileId, handle: u64) -> Boxed<'_, ()> {
        Box::pin(async move {
            let Some(vm) = self.files.vm(file) else { return };
            let _changing = vm.changing.lock().await;
            if vm.handles.borrow_mut().remove(&handle) && !vm.is_open() && vm.is_writer.take() {
                self.unlock_image(file, MARKER_OWNER).await;
            }
        })
    }

    /// Precedes each change through a handle. The first one of a VM fences those before it.
    pub async fn redeem_token(&self, file: FileId) -> Result<()> {
        match self.files.vm(file).filter(|vm| vm.is_writer.get() && !vm.has_redeemed.get()) {
            Some(vm) => self.redeem(file, &vm).await,
            None => Ok(()),
        }
    }

    fn redeem<'a>(&'a self, file: FileId, vm: &'a Vm) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let _changing = vm.changing.lock().await;
            let raise = async || self.raise_floor(&self.locks.acquire(file).await?, vm.token).await;
            if !vm.has_redeemed.get() && self.store.with_space(raise).await? {
                // After a crash in between, the repeated write redeems the token again.
                self.update_table(file, |table| self.break_writer_locks(table)).await?;
            }
            vm.has_redeemed.set(true);
            Ok(())
        })
    }

    /// Returns whether it has taken the file from the source. That host has completed its writes,
    /// made them durable and emptied its redo log for the locks that this host needs to write.
    async fn raise_floor(&self, guard: &WriteGuard, token: Token) -> Result<bool> {
        let file = guard.entry.file();
        self.files.ensure_not_fenced(file).await?;
        let mut tokens = self.files.tokens(file).await?;
        let displaces = tokens.redeem(token);
        self.files.store_tokens(guard, tokens).await?;
        let user = self.inodes.current_ref(file).user;
        if displaces && user.is_some_and(|user| user != self.members.me()) {
            self.chains.set_user(file, None);
            self.inodes.write_back(guard).await?;
        }
        // Before the write: after a crash in between, the source would go on over that write.
        self.store.journal().commit(&self.device).await?;
        Ok(displaces)
    }

    fn break_writer_locks(&self, table: &mut RangeLocks) {
        let is_other =
            |it: &RangeLock| is_writer_lock(it) && it.lock_owner.host != self.members.me();
        let others = Vec::from_iter(table.iter().map(|(_, lock)| *lock).filter(is_other));
        others.iter().for_each(|lock| table.unlock(lock));
    }
}
