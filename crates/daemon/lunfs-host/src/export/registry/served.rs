//! The task that serves a file export, from the resumption of its clients to its end.
//!
//! ```text
//!  serving --Park--> parked --any other order--> waiting --its disk has no role--> serving
//! ```

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use lunfs_core::export::{Admission, TableStore as _};
use lunfs_core::range_lock::TPM_EXPECTED_MAX;
use lunfs_core::{Boxed, Kind};
use lunfs_rules::relocation::Stage;
use tokio::task;
use tokio::time::timeout;

use super::managed::UNUSED_MAX;
use super::{Export, ExportSelector, Exports};
use crate::export::file::ExportedFile;
use crate::export::locks::while_locked;
use crate::export::machine::is_leaving;
use crate::export::one_file::{FileState, HandleCommand, Ordered, Session, is_connected};
use crate::export::sockets::remove;
use crate::fuse_wire::channel::resend;

/// The pause before another attempt to resume or to serve.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Exports {
    /// Neither async nor generic, or the program would compile it with less optimisation.
    pub(super) fn serve_file(
        &self,
        export: Rc<Export>,
        file: Rc<ExportedFile>,
        state: Rc<FileState>,
    ) {
        export.spawn_loop_upkeep(&state);
        let served = ServedFile { exports: self.weak.clone(), export, file, state };
        served.count_clients();
        task::spawn_local(async move {
            tokio::select! {
                biased;
                () = served.run() => {}
                never = served.follow_clients() => never,
            }
            served.export.set_clients(Vec::new());
        });
    }
}

struct ServedFile {
    exports: Weak<Exports>,
    export: Rc<Export>,
    file: Rc<ExportedFile>,
    state: Rc<FileState>,
}

impl ServedFile {
    async fn run(&self) {
        let ServedFile { export, file, state, .. } = self;
        let check = |client| Box::pin(export.ensure_admissible(file, client)) as Boxed<'_, _>;
        let session = Session::new(file, state, &check);
        let serving = async {
            if self.resume(&session).await {
                self.serve_and_obey(&session).await;
            }
            Ok(())
        };
        if let Err(error) =
            while_locked(&file.volume, file.id, &file.snapshot_markers(), serving).await
        {
            tracing::error!(event = "export", "{} cannot be served: {error}", export.label());
        }
        state.orders.close().await;
        // The clients of a daemon that leaves stay with the keeper, and in the redo log.
        if export.is_left_to_successor.get() || file.volume.stopped().is_some() {
            return;
        }
        let device = state.loop_device();
        // After a crash in between, the next daemon fails the I/O of the closed handles.
        drop(session.handles.close_all().await);
        if !state.is_passed.get() {
            if !*export.ending.borrow() {
                // Once the connection has ended, nothing tells that the mount is ours.
                remove(vec![export.socket_name()]).await;
            }
            state.keeper.forget(state.id).await;
            // Not waited for, since the device waits for the end of this connection.
            device.into_iter().for_each(|device| export.spawn_release(state, device));
        }
        self.spawn_end();
    }

    async fn ended(&self) {
        drop(self.export.ending.subscribe().wait_for(|it| *it).await);
    }

    /// Pauses, and returns whether another attempt makes sense.
    async fn pause(&self) -> bool {
        timeout(RETRY_PAUSE, self.ended()).await.is_err() && self.may_continue()
    }

    fn may_continue(&self) -> bool {
        self.file.volume.stopped().is_none() && is_connected(&self.state.mount.fuse)
    }

    /// Returns `false` if the export ends first, or all clients are killed while they wait.
    async fn resume(&self, session: &Session<'_>) -> bool {
        if self.state.table.borrow().stage == Stage::Arriving {
            // Before the redo log lists a client: after a crash in between, the next daemon would
            // hold the disk for a guest that it does not have.
            self.state.save().await;
        }
        while let Err(error) = session.handles.resume().await {
            if error.kind == Kind::NoSpace {
                self.file.counts.note_no_space();
            }
            let is_first = self.file.guest.replace(Some(Admission::Waits)).is_none();
            if is_first && error.kind != Kind::Stopped {
                tracing::error!(event = "export", "{}: a guest waits: {error}", self.file.name);
            }
            if !self.pause().await || self.state.clients().into_iter().all(is_leaving) {
                return false;
            }
        }
        self.file.guest.set(None);
        let is_over = |exports: &Rc<Exports>| exports.held.waiting_for(self.file.id).is_none();
        if let Some(exports) = self.exports.upgrade().filter(is_over) {
            // At once: QEMU would take these locks for those of another VM.
            exports.held.release(self.file.id).await;
        }
        true
    }

    /// Returns when the export ends.
    async fn serve_and_obey(&self, session: &Session<'_>) -> Option<()> {
        let mut awaits_commit = false;
        loop {
            let (order, reply) = match awaits_commit {
                true => self.next_order().await?,
                false => self.wait_and_serve(session).await?,
            };
            self.state.is_parked.set(true);
            let result = match order {
                HandleCommand::Park => session.handles.park(self.export.number).await,
                HandleCommand::Leave => session.handles.leave().await,
                HandleCommand::Unpark => Ok(()),
            };
            awaits_commit = order == HandleCommand::Park && result.is_ok();
            drop(reply.send(result));
        }
    }

    /// `None` here and below: the export ends.
    async fn next_order(&self) -> Option<Ordered> {
        tokio::select! {
            biased;
            () = self.ended() => None,
            order = self.state.orders.next() => order,
        }
    }

    /// Any host may end the role, so a parked export looks again and again.
    async fn wait_and_serve(&self, session: &Session<'_>) -> Option<Ordered> {
        while self.state.is_parked.get() && session.handles.unpark().await != Ok(true) {
            if let Ok(order) = timeout(RETRY_PAUSE, self.next_order()).await {
                return order;
            }
            let clients = self.state.clients();
            if !self.may_continue() || !clients.is_empty() && clients.into_iter().all(is_leaving) {
                return None;
            }
            if self.file.guest.replace(Some(Admission::Waits)).is_none() {
                let what =
                    "a guest waits for an unfinished move: repeat its command on this machine";
                tracing::error!(event = "export", "{}: {what}", self.file.name);
            }
        }
        self.state.is_parked.set(false);
        self.file.guest.set(None);
        let interruption = Cell::new(None);
        self.serve(session, async || interruption.set(self.next_interruption().await)).await;
        interruption.take()
    }

    async fn next_interruption(&self) -> Option<Ordered> {
        loop {
            match self.next_order().await? {
                (HandleCommand::Unpark, reply) => drop(reply.send(Ok(()))),
                other => return Some(other),
            }
        }
    }

    /// After a failure of its guest thread, the export continues as the next daemon would.
    async fn serve(&self, session: &Session<'_>, interrupted: impl AsyncFn()) {
        let mount = &self.state.mount;
        let serve = async || {
            if mount.can_resend {
                resend(&mount.fuse)?;
            }
            session.serve(interrupted()).await
        };
        while let Err(error) = serve().await
            && self.pause().await
            && mount.can_resend
        {
            tracing::warn!(event = "export", "{} was interrupted: {error}", self.export.label());
        }
    }

    fn count_clients(&self) {
        self.export.set_clients(self.state.pids());
    }

    /// Keeps the number of clients current, and ends a managed export that has none for too long.
    async fn follow_clients(&self) -> ! {
        let mut changes = self.state.changed.subscribe();
        let unused_max = if self.export.saved.tpm { TPM_EXPECTED_MAX } else { UNUSED_MAX };
        loop {
            self.count_clients();
            if !self.export.saved.managed || self.export.clients.get() > 0 {
                drop(changes.changed().await);
            } else if timeout(unused_max, changes.changed()).await.is_err() {
                self.spawn_end();
            }
        }
    }

    /// Ends the export, unless it has ended or has clients.
    fn spawn_end(&self) {
        let Some(exports) = self.exports.upgrade() else { return };
        let selector = ExportSelector::Number(self.export.number);
        task::spawn_local(async move { exports.end(&selector, false).await });
    }
}
