//! Dispatches FUSE requests to the server and encodes the results.

use std::rc::Rc;

use lunfs_core::{FileKind, NewFile, RenameMode, Writer};
use lunfs_format::Timestamp;
use rustix::io::Errno;

use super::device::Reply;
use super::encode::{self, DirBuffer};
use super::interrupts::{Caller, Effect};
use super::request::{Operation, Request, SetTime};
use super::server::{FuseResult, Server};

/// Cookies of "." and ".."; those of entries are higher.
const DOT: u64 = 1;
const DOT_DOT: u64 = 2;
/// Root may use the reserved space.
const ROOT: u32 = 0;

/// Executes a request and replies to it.
pub async fn dispatch(server: Rc<Server>, request: Request, reply: Reply) {
    let Request { unique, node, uid, gid, thread, operation } = request;
    let context = Context { server: &server, node, owner: (uid, gid) };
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
        Ok(Operation::Setlk { lock, waits }) => server.set_lock(unique, lock, waits, reply).await,
        Ok(operation) => {
            let (caller, effect) = (Caller { unique, thread }, Effect::of(&operation));
            let work = context.dispatch(operation);
            match uid {
                ROOT => server.run_interruptible(caller, effect, work, reply).await,
                _ => server.run_interruptible(caller, effect, server.for_user(work), reply).await,
            }
        }
    }
}

/// The server, target node and credentials of one request.
struct Context<'s> {
    server: &'s Server,
    node: u64,
    owner: (u32, u32),
}

impl Context<'_> {
    async fn dispatch(&self, operation: Operation) -> FuseResult<Vec<u8>> {
        let Context { server, node, .. } = *self;
        let empty = |()| Vec::new();
        match operation {
            Operation::Lookup { name } => {
                server.lookup(node, name).await.map(|entry| encode::entry(&entry))
            }
            Operation::Getattr { handle } => {
                server.getattr(node, handle).await.map(|entry| encode::attributes(&entry))
            }
            Operation::Setattr { handle, mut set, atime, mtime } => {
                (set.atime, set.mtime) = (atime.map(timestamp), mtime.map(timestamp));
                let changed = server.setattr(node, handle, set, self.writer()).await;
                changed.map(|entry| encode::attributes(&entry))
            }
            Operation::Readlink => server.readlink(node).await,
            Operation::Symlink { .. }
            | Operation::Mknod { .. }
            | Operation::Mkdir { .. }
            | Operation::Link { .. }
            | Operation::Create { .. }
            | Operation::Tmpfile { .. } => self.create_node(operation).await,
            Operation::Unlink { name } => server.unlink(node, name).await.map(empty),
            Operation::Rmdir { name } => server.rmdir(node, name).await.map(empty),
            Operation::Rename { name, to, to_name, mut mode } => {
                if let RenameMode::Whiteout { uid, gid, .. } = &mut mode {
                    (*uid, *gid) = self.owner;
                }
                server.rename((node, name), (to, to_name), mode).await.map(empty)
            }
            Operation::Getxattr { name, size } => server.get_xattr(node, name, size).await,
            Operation::Listxattr { size } => server.list_xattrs(node, size).await,
            Operation::Setxattr { name, value, mode, keeps_set_gid } => {
                server.set_xattr(node, name, value, mode, keeps_set_gid).await.map(empty)
            }
            Operation::Removexattr { name } => server.remove_xattr(node, name).await.map(empty),
            Operation::Open { flags } => server.open(node, flags).await.map(encode::opened),
            Operation::Opendir => server.open_directory(node).await.map(encode::opened_directory),
            Operation::Statfs => server.space().await.map(|space| encode::space(&space)),
            other => self.dispatch_on_handle(other).await,
        }
    }

    async fn create_node(&self, operation: Operation) -> FuseResult<Vec<u8>> {
        let Context { server, node, .. } = *self;
        let created = match operation {
            Operation::Tmpfile { mode, umask, flags } => {
                let new = self.new_file(FileKind::File, mode, umask);
                let created = server.create_tmpfile(node, new, flags).await;
                return created.map(|(entry, opened)| encode::created(&entry, opened));
            }
            Operation::Create { name, mode, umask, is_exclusive, flags } => {
                let new = self.new_file(FileKind::File, mode, umask);
                let created = server.create(node, name, new, (is_exclusive, flags)).await;
                return created.map(|(entry, opened)| encode::created(&entry, opened));
            }
            Operation::Symlink { name, target } => {
                let new = NewFile { target, ..self.new_file(FileKind::Symlink, 0o777, 0) };
                server.create_node(node, name, new).await
            }
            Operation::Mknod { name, kind, mode, umask, rdev } => {
                let new = NewFile { rdev: rdev.into(), ..self.new_file(kind, mode, umask) };
                server.create_node(node, name, new).await
            }
            Operation::Mkdir { name, mode, umask } => {
                let new = self.new_file(FileKind::Directory, mode, umask);
                server.create_node(node, name, new).await
            }
            Operation::Link { from, name } => server.link(from, node, name).await,
            other => unreachable!("{other:?} creates no file"),
        };
        created.map(|entry| encode::entry(&entry))
    }

    async fn dispatch_on_handle(&self, operation: Operation) -> FuseResult<Vec<u8>> {
        let (server, empty) = (self.server, |()| Vec::new());
        match operation {
            Operation::Read { handle, at, len, fills_pages } => {
                server.read(handle, at, len, fills_pages).await
            }
            Operation::Readdir { handle, after, len } => list(server, handle, after, len).await,
            Operation::Write { handle, at, data, mut kind } => {
                // The kernel sets FUSE_WRITE_KILL_SUIDGID for direct writes only.
                if !kind.is_direct && kind.writer.is_some() {
                    kind.writer = Some(self.writer());
                }
                server.write(handle, at, data, kind).await.map(encode::size)
            }
            Operation::Fallocate { handle, at, len, mode } => {
                let writer = self.writer();
                server.fallocate(handle, (at, len), mode, writer).await.map(empty)
            }
            Operation::Lseek { handle, at, whence } => {
                server.seek(handle, at, whence).await.map(encode::offset)
            }
            Operation::Copy { from, to, len } => {
                server.copy(from, to, len, self.writer()).await.map(encode::size)
            }
            Operation::Fsync { handle } => server.fsync(handle).await.map(empty),
            Operation::Flush { handle, lock_owner } => {
                server.flush(handle, lock_owner).await.map(empty)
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
        let (uid, gid) = self.owner;
        Writer { keeps_set_ids: uid == 0, gid }
    }

    fn new_file(&self, kind: FileKind, mode: u32, umask: u32) -> NewFile {
        let (uid, gid) = self.owner;
        NewFile { kind, mode, umask, uid, gid, rdev: 0, target: Vec::new() }
    }
}

fn timestamp(timestamp: SetTime) -> Timestamp {
    match timestamp {
        SetTime::At(timestamp) => timestamp,
        SetTime::Now => Server::now(),
    }
}

/// As many entries after the cookie `after` as fit into `len` bytes.
async fn list(server: &Server, handle: u64, mut after: u64, len: u32) -> FuseResult<Vec<u8>> {
    let mut dirents = DirBuffer::new(len);
    if after < DOT_DOT {
        let (here, parent) = server.dots(handle).await?;
        let dir = FileKind::Directory;
        let has_room = (after >= DOT || dirents.add(here, DOT, dir, b"."))
            && dirents.add(parent, DOT_DOT, dir, b"..");
        if !has_room {
            return Ok(dirents.finish());
        }
        after = DOT_DOT;
    }
    loop {
        let entries = server.readdir(handle, after).await?;
        if entries.is_empty() {
            return Ok(dirents.finish());
        }
        for (node, entry) in entries {
            if !dirents.add(node, entry.cookie, entry.kind, &entry.name) {
                return Ok(dirents.finish());
            }
            after = entry.cookie;
        }
    }
}
