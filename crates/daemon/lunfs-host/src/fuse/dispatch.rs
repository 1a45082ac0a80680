//! Dispatches FUSE requests to the server and encodes the results.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use lunfs_core::env::Bytes;
use lunfs_core::{FileKind, Interrupt, NewFile, RenameMode, Writer};
use lunfs_format::Timestamp;
use lunfs_sys::boottime;
use rustix::io::Errno;

use super::caching::Recipient;
use super::credentials::Credentials;
use super::device::{FuseResult, Reply};
use super::interrupts::{Caller, Effect, until_aborted};
use super::nodes::ROOT_NODE;
use super::page_cache::{HandleMode, IoMode};
use super::pool_refresh::{is_refresh, stops_pool};
use super::server::Server;
use crate::fuse_wire::encode::{self, DirBuffer};
use crate::fuse_wire::request::{Operation, Request, SetTime};

/// Executes a request and replies to it.
pub async fn dispatch(server: Rc<Server>, request: Request, reply: Reply) {
    let Request { unique, node, uid, gid, thread, operation } = request;
    let recipient = Recipient { thread, began: boottime() };
    if operation.as_ref().is_ok_and(confirms_last_reply) {
        server.cache.grants.borrow_mut().confirm(thread, recipient.began);
    }
    match operation {
        Err(error) => reply.send(Err(error)),
        Ok(Operation::Forget { nodes }) => {
            nodes.into_iter().for_each(|(node, lookups)| server.forget(node, lookups));
            reply.none();
        }
        Ok(Operation::Interrupt { unique }) => {
            server.interrupt(unique);
            reply.none();
        }
        Ok(Operation::Setlk { lock, waits }) => {
            Box::pin(server.set_lock(unique, lock, waits, reply)).await;
        }
        Ok(operation) => {
            let (caller, effect) = (Caller { unique, thread }, Effect::of(&operation));
            let owner = Credentials { uid, gid };
            let of_thread = || server.writers.of_thread(thread, &operation, recipient.began);
            let credentials = owner.of_caller(&operation, of_thread);
            let context = Context { server: &server, node, owner, credentials, recipient };
            // Boxed once: each future around it would hold, and copy, another instance.
            let work = Box::pin(context.execute(operation, effect));
            // Root may use the reserved space.
            if credentials.is_root() {
                server.run_interruptible(caller, effect, work, reply).await;
            } else {
                server.run_interruptible(caller, effect, server.for_user(work), reply).await;
            }
        }
    }
}

impl Server {
    /// Runs `work` and replies when it completes or is interrupted.
    async fn run_interruptible(
        &self,
        caller: Caller,
        effect: Effect,
        work: impl Future<Output = FuseResult<Bytes>>,
        reply: Reply,
    ) {
        let interrupt = Rc::new(Interrupt::default());
        let signalled = self.interrupts.register(caller.unique);
        let work = async {
            if effect == Effect::Changes && self.volume.is_lease_expired() {
                // Nothing has started yet, so this wait can be interrupted safely.
                self.volume
                    .ready(&interrupt)
                    .await
                    .map_err(|e| crate::fuse_wire::translate::errno(&e))?;
            }
            work.await
        };
        let mut work = pin!(self.volume.interruptible(&interrupt, work));
        let done = match select(&mut work, pin!(until_aborted(caller.thread, signalled))).await {
            Either::Left((done, _)) => Some(done),
            Either::Right(_) => None,
        };
        self.interrupts.unregister(caller.unique);
        if let Some(done) = done {
            return reply.send_bytes(done);
        }
        interrupt.raise();
        if matches!(effect, Effect::Changes | Effect::Handles) {
            // Its effects must not follow its reply.
            return reply.send_bytes(work.await);
        }
        reply.send(Err(Errno::INTR));
        // Run it to completion: it may be recovering a host.
        let late = work.await;
        if let (Effect::LookupCount, Ok(reply)) = (effect, late) {
            // The kernel never saw these lookups, so undo them.
            encode::looked_up(&reply).into_iter().for_each(|node| self.forget(node, 1));
        }
    }
}

/// Whether a thread sends this request only after the kernel has applied its previous reply. Others
/// may have been queued earlier, or may be part of applying it.
fn confirms_last_reply(operation: &Operation) -> bool {
    !matches!(
        operation,
        Operation::Read { .. }
            | Operation::Write { .. }
            | Operation::Release { .. }
            | Operation::Getxattr { .. }
            | Operation::Forget { .. }
            | Operation::Interrupt { .. }
    )
}

/// The server, target node and credentials of one request.
struct Context<'s> {
    server: &'s Rc<Server>,
    node: u64,
    /// The owner of a new file.
    owner: Credentials,
    /// Those of the caller.
    credentials: Credentials,
    recipient: Recipient,
}

impl Context<'_> {
    async fn execute(&self, operation: Operation, effect: Effect) -> FuseResult<Bytes> {
        let result = match operation {
            Operation::Read { handle, at, len, loads_pages, .. } => {
                Box::pin(self.server.read(handle, at, len, loads_pages)).await
            }
            Operation::Write { handle, at, data, mut kind } => {
                // The kernel sets FUSE_WRITE_KILL_SUIDGID for direct writes only.
                kind.writer = kind.writer.map(|flagged| match kind.is_direct {
                    true => Writer { gid: self.credentials.gid, ..flagged },
                    false => self.writer(),
                });
                let written = Box::pin(self.server.write(handle, at, data, kind)).await;
                written.map(|len| encode::size(len).into())
            }
            other => Box::pin(self.dispatch(other)).await.map(Bytes::from),
        };
        if let (Effect::Changes, Ok(file)) = (effect, self.server.file(self.node)) {
            self.server.note_changed(file);
        }
        result.map_err(|error| self.server.error_of(self.node, error))
    }

    async fn lookup(&self, name: Vec<u8>) -> FuseResult<Vec<u8>> {
        let Context { server, node, recipient, .. } = *self;
        match server.lookup(node, &name).await {
            found if name == b"." || name == b".." => found.map(|entry| encode::entry(&entry)),
            Ok(entry) => Ok(encode::entry(&server.grant_found((node, name), entry, recipient))),
            Err(Errno::NOENT) => match server.grant_absence((node, name), recipient) {
                Duration::ZERO => Err(Errno::NOENT),
                time => Ok(encode::no_entry(time)),
            },
            Err(error) if error == Errno::UCLEAN || stops_pool(recipient.thread, error) => {
                Ok(encode::entry(&Box::pin(server.lookup_damaged(node, &name)).await?))
            }
            Err(error) => Err(error),
        }
    }

    async fn getattr(&self, handle: Option<u64>) -> FuseResult<Vec<u8>> {
        let Context { server, node, recipient, .. } = *self;
        let found = match node {
            ROOT_NODE => server.getattr_of_root(recipient.thread).await,
            _ => server.getattr(node, handle).await,
        };
        let entry = match found.map_err(|error| server.error_of(node, error)) {
            // The kernel passes a handle before a read, which must not end at a made-up size.
            Err(error) if handle.is_none() && stops_pool(recipient.thread, error) => {
                server.getattr_damaged(node).ok_or(error)?
            }
            found => server.grant_attributes(found?, recipient),
        };
        Ok(encode::attributes(&entry))
    }

    async fn dispatch(&self, operation: Operation) -> FuseResult<Vec<u8>> {
        let Context { server, node, recipient: Recipient { thread, .. }, .. } = *self;
        let empty = |()| Vec::new();
        match operation {
            Operation::Lookup { name } => self.lookup(name).await,
            Operation::Getattr { handle } => self.getattr(handle).await,
            Operation::Setattr { handle, mut set, atime, mtime } => {
                (set.atime, set.mtime) = (atime.map(timestamp), mtime.map(timestamp));
                let changed =
                    Box::pin(server.setattr(node, handle, set, self.writer(), thread)).await;
                changed.map(|entry| encode::attributes(&entry))
            }
            Operation::Readlink => server.readlink(node).await,
            Operation::Symlink { .. }
            | Operation::Mknod { .. }
            | Operation::Mkdir { .. }
            | Operation::Link { .. }
            | Operation::Create { .. }
            | Operation::Tmpfile { .. } => Box::pin(self.create_node(operation)).await,
            Operation::Unlink { name } => {
                server.unlink(node, name).await?;
                self.commit_names().await.map(empty)
            }
            Operation::Rmdir { name } => {
                server.rmdir(node, name).await?;
                self.commit_names().await.map(empty)
            }
            Operation::Rename { name, to, to_name, mut mode } => {
                if let RenameMode::Whiteout { uid, gid, .. } = &mut mode {
                    (*uid, *gid) = (self.owner.uid, self.owner.gid);
                }
                server
                    .rename((node, name), (to, to_name), mode, self.recipient.thread)
                    .await
                    .map(empty)
            }
            Operation::Getxattr { name, size } => server.get_xattr(node, name, size).await,
            Operation::Listxattr { size } => server.list_xattrs(node, size).await,
            Operation::Setxattr { name, value, mode, keeps_set_gid } => {
                server.set_xattr(node, name, value, mode, keeps_set_gid).await?;
                server.commit_attributes(server.file(node)?, thread).await.map(empty)
            }
            Operation::Removexattr { name } => {
                server.remove_xattr(node, name).await?;
                server.commit_attributes(server.file(node)?, thread).await.map(empty)
            }
            Operation::Open { flags } if is_refresh(flags) => {
                let opening = Box::pin(server.open_for_refresh(self.recipient.thread, node, flags));
                opening.await.map(|(handle, mode)| encode::opened(handle, open_flags(mode)))
            }
            Operation::Open { flags } => server
                .open_as(self.recipient.thread, node, flags)
                .await
                .map(|(handle, mode)| encode::opened(handle, open_flags(mode))),
            Operation::Opendir => {
                server.open_directory(node).await.map(|handle| encode::opened(handle, 0))
            }
            Operation::Statfs => server.space().await.map(|space| encode::space(&space)),
            other => Box::pin(self.dispatch_on_handle(other)).await,
        }
    }

    async fn create_node(&self, operation: Operation) -> FuseResult<Vec<u8>> {
        let Context { server, node, recipient, .. } = *self;
        let (name, new) = match operation {
            Operation::Tmpfile { mode, umask, flags } => {
                let new = self.new_file(FileKind::File, mode, umask);
                let created = server.create_tmpfile(node, new, flags).await;
                return created.map(|(entry, (handle, mode))| {
                    encode::created(&entry, handle, open_flags(mode))
                });
            }
            Operation::Create { name, mode, umask, is_exclusive, flags } => {
                let new = self.new_file(FileKind::File, mode, umask);
                let (entry, opened) = server.create(node, &name, new, is_exclusive, flags).await?;
                if let Err(error) = self.commit_names().await {
                    server.close(opened.0).await;
                    server.forget(entry.node, 1);
                    return Err(error);
                }
                server.handles.borrow_mut().begin_creation(opened.0, recipient.thread);
                let entry = server.grant_added((node, name), entry, recipient);
                return Ok(encode::created(&entry, opened.0, open_flags(opened.1)));
            }
            Operation::Link { from, name } => {
                let entry = server.link(from, node, &name, recipient.thread).await?;
                return Ok(encode::entry(&server.grant_linked((node, name), entry, recipient)));
            }
            Operation::Symlink { name, target } => {
                (name, NewFile { target, ..self.new_file(FileKind::Symlink, 0o777, 0) })
            }
            Operation::Mknod { name, kind, mode, umask, rdev } => {
                (name, NewFile { rdev: rdev.into(), ..self.new_file(kind, mode, umask) })
            }
            Operation::Mkdir { name, mode, umask } => {
                (name, self.new_file(FileKind::Directory, mode, umask))
            }
            other => unreachable!("{other:?} creates no file"),
        };
        let entry = server.create_node(node, &name, new).await?;
        self.commit_names().await.inspect_err(|_| server.forget(entry.node, 1))?;
        Ok(encode::entry(&server.grant_added((node, name), entry, recipient)))
    }

    async fn commit_names(&self) -> FuseResult<()> {
        self.server.commit(self.server.file(self.node)?, self.recipient.thread).await
    }

    async fn dispatch_on_handle(&self, operation: Operation) -> FuseResult<Vec<u8>> {
        let (server, empty) = (self.server, |()| Vec::new());
        match operation {
            Operation::Readdir { handle, after, len, is_plus } => {
                server.list(handle, after, DirBuffer::new(len, is_plus), self.recipient).await
            }
            Operation::Fallocate { handle, at, len, mode } => {
                let writer = self.writer();
                Box::pin(server.fallocate(handle, at, len, mode, writer)).await.map(empty)
            }
            Operation::Lseek { handle, at, whence } => {
                server.seek(handle, at, whence).await.map(encode::offset)
            }
            Operation::Copy { from, to, len } => {
                Box::pin(server.copy(from, to, len, self.writer())).await.map(encode::size)
            }
            Operation::Fsync { handle, only_data } => {
                server.fsync(handle, only_data).await.map(empty)
            }
            Operation::Flush { handle, lock_owner } => {
                Box::pin(server.flush(self.recipient.thread, handle, lock_owner)).await.map(empty)
            }
            Operation::Release { handle } => {
                server.close(handle).await;
                Ok(Vec::new())
            }
            Operation::Getlk(lock) => {
                let found = server.find_lock(lock).await?;
                Ok(encode::lock(found.as_ref()))
            }
            // INIT and DESTROY are handled in device.rs.
            _ => Err(Errno::INVAL),
        }
    }

    /// The writer for requests that carry no flag about set-id bits. The kernel has already cleared
    /// the bits it knows of.
    fn writer(&self) -> Writer {
        Writer { keeps_set_ids: self.credentials.is_root(), gid: self.credentials.gid }
    }

    fn new_file(&self, kind: FileKind, mode: u32, umask: u32) -> NewFile {
        let Credentials { uid, gid } = self.owner;
        NewFile { kind, mode, umask, uid, gid, rdev: 0, target: Vec::new() }
    }
}

fn timestamp(timestamp: SetTime) -> Timestamp {
    match timestamp {
        SetTime::At(timestamp) => timestamp,
        SetTime::Now => Server::now(),
    }
}

fn open_flags(handle: HandleMode) -> u32 {
    match handle.mode {
        IoMode::Cached if handle.keeps_pages => encode::OPEN_KEEP_CACHE,
        IoMode::Cached => 0,
        IoMode::Direct => encode::OPEN_DIRECT_IO,
        IoMode::Parallel => encode::OPEN_DIRECT_IO | encode::OPEN_PARALLEL_DIRECT_WRITES,
    }
}
