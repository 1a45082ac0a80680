//! Passes parked file exports from the daemon of a moved disk to that of the new one (R40).
//!
//! Invariant: the source forgets a connection only after the target's keeper has it, and its
//! clients have their locks there.

use std::fs::File;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use lunfs_api::transfer::{Role, RoleKind};
use lunfs_core::{FileId, Kind};
use lunfs_format::xattr::ROLE_XATTR;
use lunfs_rules::relocation::Stage;
use lunfs_sys::run::moved::note_server;
use lunfs_sys::text::{decode, encode};
use lunfs_sys::{HostError, Result};
use tokio::task;

use super::{ExportSelector, Exports};
use crate::export::keeper::{Offer, Peer, Record};
use crate::export::one_file::{FileState, HandleCommand, SavedState};

/// How long an export may take to leave or to arrive.
const ORDER_MAX: Duration = Duration::from_secs(30);

impl Exports {
    /// The role of a disk. One that cannot be decoded is of an unknown kind.
    pub async fn role_of(&self, disk: FileId) -> lunfs_core::Result<Option<Role>> {
        match self.volume.files.get_xattr(disk, ROLE_XATTR).await {
            Err(e) if e.kind == Kind::NoAttribute => Ok(None),
            value => Ok(Some(Role::decode(&value?))),
        }
    }

    fn files_of(&self, disk: FileId) -> Vec<Rc<FileState>> {
        let all = self.list.borrow();
        let own = all.iter().filter(|it| it.id == disk && !it.saved.is_of_snapshot());
        own.filter(|it| !it.is_passed()).filter_map(|it| it.file_state()).collect()
    }

    /// The ID and path of each parked export of a disk.
    pub fn parked(&self, disk: FileId) -> Vec<(u64, String)> {
        let parked = self.files_of(disk).into_iter().filter(|it| it.is_parked.get());
        parked.map(|it| (it.id, encode(&it.mount.path))).collect()
    }

    /// Whether one of them has clients, and never serves this disk again.
    pub fn has_left(&self, disk: FileId) -> bool {
        self.files_of(disk)
            .iter()
            .any(|it| it.table.borrow().stage == Stage::Left && !it.pids().is_empty())
    }

    /// Lets them serve again, unless the disk has a role.
    pub fn unpark(&self, disk: FileId) {
        self.files_of(disk).iter().for_each(|it| drop(it.orders.send(HandleCommand::Unpark)));
    }

    /// Whether a saved export resumes as a parked one. If the disk has moved without it, as while
    /// its daemon was dead, the new disk lacks its unflushed writes.
    pub(super) async fn is_in_move(&self, id: u64, saved: &SavedState) -> bool {
        let awaits_it = |role: Role| match role.kind {
            RoleKind::Moved => role.parked.iter().any(|(parked, _)| *parked == id),
            kind => kind == RoleKind::Incoming && !saved.export.is_of_snapshot(),
        };
        saved.left_for.is_some()
            || saved.is_arriving
            || self.role_of(saved.export.file()).await.is_ok_and(|it| it.is_some_and(awaits_it))
    }

    /// Makes the exports of a moved disk leave it. Returns the socket at which the daemon of the
    /// mount point `to` gets them, if there are any.
    pub async fn offer(&self, disk: FileId, to: &str) -> Result<Option<String>> {
        let _passing = self.passing.lock().await;
        let ((keeper, _), all) = (self.keeper_and_mount()?, self.files_of(disk));
        if all.is_empty() {
            return Ok(None);
        }
        for state in &all {
            let before = state.offered_to.borrow().clone();
            if state.table.borrow().stage == Stage::Left && before != to {
                return Err(HostError::new(format!("name the new disk through {before} again")));
            }
            state.offered_to.replace(to.into());
            state.order_within(HandleCommand::Leave, ORDER_MAX).await?;
        }
        let offer =
            Offer::beside(keeper).map_err(|e| HostError::io("cannot create a socket", e))?;
        let path = encode(&offer.path);
        // The target reports a failure, and the repeated command asks for another offer.
        task::spawn_local(give(self.weak.clone(), offer, all.iter().map(Rc::downgrade).collect()));
        Ok(Some(path))
    }

    /// Ends an export that another daemon has, and leaves its mount alone.
    async fn forget_passed(self: Rc<Self>, state: &FileState) {
        let export = self.at(&state.mount.path);
        let is_same = |it: Rc<FileState>| std::ptr::eq(&*it, state);
        let Some(export) = export.filter(|it| it.file_state().is_some_and(is_same)) else { return };
        state.is_passed.set(true);
        // Before the keeper forgets: after a crash in between, the list would start it anew.
        self.save();
        state.keeper.forget(state.id).await;
        task::spawn_local(
            async move { self.end(&ExportSelector::Number(export.number), true).await },
        );
    }

    /// Takes the exports of an offer for the disk at `path`. Returns when the clients of all its
    /// file exports have their locks.
    pub async fn adopt(&self, disk: FileId, path: &str, offer: Option<String>) -> Result<()> {
        let _passing = self.passing.lock().await;
        self.keeper_and_mount()?.0.prepare().await;
        let Some(offer) = offer else {
            // The first export of a mount would do that while its guest waits.
            if let Some(lun) = &self.direct {
                lun.register_arena().await;
            }
            return match self.files_of(disk).is_empty() {
                true => self.ensure_room(),
                false => self.await_arrival(disk).await,
            };
        };
        let failed = |e| HostError::io("the daemon of the old disk does not pass its exports", e);
        let peer = Peer::at(decode(&offer).as_ref()).map_err(failed)?;
        while let Some((record, fuse)) = peer.take().await.map_err(failed)? {
            self.adopt_one(disk, path, &record, fuse).await?;
            self.await_arrival(disk).await?;
            // Last: after a crash before this, the source still has the connection.
            peer.confirm(record.id).await.map_err(failed)?;
        }
        Ok(())
    }

    async fn adopt_one(
        &self,
        disk: FileId,
        path: &str,
        record: &Record,
        fuse: Arc<File>,
    ) -> Result<()> {
        let role = self.role_of(disk).await.map_err(|e| HostError::new(e.to_string()))?;
        // Without the role, this daemon may have served the connection, and ended it since.
        if role.is_none_or(|role| role.kind != RoleKind::Incoming)
            || self.files_of(disk).iter().any(|it| it.id == record.id)
        {
            return Ok(());
        }
        let mut saved = SavedState::of(record)?;
        saved.export = saved.export.moved_to(disk, path);
        saved.storage = self.log_paths.storage().into();
        (saved.left_for, saved.is_arriving) = (None, true);
        self.resume_file(record, saved, fuse).await
    }

    async fn await_arrival(&self, disk: FileId) -> Result<()> {
        let point = encode(&self.keeper_and_mount()?.1.point);
        for state in self.files_of(disk) {
            state.order_within(HandleCommand::Unpark, ORDER_MAX).await?;
            // After the keeper has it: the source's next daemon forgets it because of this.
            let noted = note_server(state.mount.device, &point);
            noted.map_err(|e| HostError::io("cannot write to /run", e))?;
        }
        Ok(())
    }
}

async fn give(exports: Weak<Exports>, offer: Offer, all: Vec<Weak<FileState>>) -> io::Result<()> {
    let peer = offer.accept().await?;
    for state in all.iter().filter_map(Weak::upgrade).filter(|it| !it.is_passed.get()) {
        peer.give(state.record(), &state.mount.fuse).await?;
        exports.upgrade().ok_or(io::ErrorKind::Interrupted)?.forget_passed(&state).await;
    }
    peer.finish().await
}
