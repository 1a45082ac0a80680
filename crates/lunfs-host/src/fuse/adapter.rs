//! Requests of the kernel as operations of the server, one after the other or side by side.

use std::rc::Rc;

use lunfs_core::{FileKind, New, RenameMode, Writer};
use lunfs_format::Timestamp;
use rustix::io::Errno;

use super::answer::{self, Names};
use super::device::Reply;
use super::interrupts::{Effect, Waiting};
use super::request::{Moment, Operation, Request};
use super::server::{Answer, Server};

/// Cookies of "." and ".."; those of entries are higher.
const DOT: u64 = 1;
const DOT_DOT: u64 = 2;
/// For whom some space is kept.
const ROOT: u32 = 0;

/// Does what a request asks for and answers it.
pub async fn perform(server: Rc<Server>, request: Request, reply: Reply) {
    let Request { unique, node, uid, gid, thread, operation } = request;
    let asked = Asked { server: &server, node, owner: (uid, gid) };
    match operation {
        Err(error) => reply.give(Err(error)),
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
            let (who, effect) = (Waiting { unique, thread }, Effect::of(&operation));
            let work = asked.perform(operation);
            match uid {
                ROOT => server.answer(who, effect, work, reply).await,
                _ => server.answer(who, effect, server.for_user(work), reply).await,
            }
        }
    }
}

/// Of whom something is asked, about what, by whom.
struct Asked<'s> {
    server: &'s Server,
    node: u64,
    owner: (u32, u32),
}

impl Asked<'_> {
    async fn perform(&self, operation: Operation) -> Answer<Vec<u8>> {
        let Asked { server, node, .. } = *self;
        let nothing = |()| Vec::new();
        match operation {
            Operation::Lookup { name } => {
                server.lookup(node, name).await.map(|entry| answer::entry(&entry))
            }
            Operation::Getattr { handle } => {
                server.getattr(node, handle).await.map(|entry| answer::attributes(&entry))
            }
            Operation::Setattr { handle, mut set, atime, mtime } => {
                (set.atime, set.mtime) = (atime.map(moment), mtime.map(moment));
                let changed = server.setattr(node, handle, set, self.writer()).await;
                changed.map(|entry| answer::attributes(&entry))
            }
            Operation::Readlink => server.readlink(node).await,
            Operation::Symlink { .. }
            | Operation::Mknod { .. }
            | Operation::Mkdir { .. }
            | Operation::Link { .. }
            | Operation::Create { .. }
            | Operation::Tmpfile { .. } => self.make(operation).await,
            Operation::Unlink { name } => server.unlink(node, name).await.map(nothing),
            Operation::Rmdir { name } => server.rmdir(node, name).await.map(nothing),
            Operation::Rename { name, to, to_name, mut mode } => {
                if let RenameMode::Whiteout { uid, gid, .. } = &mut mode {
                    (*uid, *gid) = self.owner;
                }
                server.rename((node, name), (to, to_name), mode).await.map(nothing)
            }
            Operation::Getxattr { name, size } => server.get_xattr(node, name, size).await,
            Operation::Listxattr { size } => server.list_xattrs(node, size).await,
            Operation::Setxattr { name, value, mode, keeps_set_gid } => {
                server.set_xattr(node, name, value, mode, keeps_set_gid).await.map(nothing)
            }
            Operation::Removexattr { name } => server.remove_xattr(node, name).await.map(nothing),
            Operation::Open { flags } => server.open(node, flags).await.map(answer::opened),
            Operation::Opendir => server.open_directory(node).await.map(answer::opened_directory),
            Operation::Statfs => server.space().await.map(|space| answer::space(&space)),
            of_a_handle => self.use_handle(of_a_handle).await,
        }
    }

    async fn make(&self, operation: Operation) -> Answer<Vec<u8>> {
        let Asked { server, node, .. } = *self;
        let made = match operation {
            Operation::Tmpfile { mode, umask, flags } => {
                let new = self.new_file(FileKind::File, mode, umask);
                let made = server.make_unnamed(node, new, flags).await;
                return made.map(|(entry, opened)| answer::created(&entry, opened));
            }
            Operation::Create { name, mode, umask, is_exclusive, flags } => {
                let new = self.new_file(FileKind::File, mode, umask);
                let made = server.create(node, name, new, (is_exclusive, flags)).await;
                return made.map(|(entry, opened)| answer::created(&entry, opened));
            }
            Operation::Symlink { name, target } => {
                let new = New { target, ..self.new_file(FileKind::Symlink, 0o777, 0) };
                server.make(node, name, new).await
            }
            Operation::Mknod { name, kind, mode, umask, rdev } => {
                let new = New { rdev: rdev.into(), ..self.new_file(kind, mode, umask) };
                server.make(node, name, new).await
            }
            Operation::Mkdir { name, mode, umask } => {
                let new = self.new_file(FileKind::Directory, mode, umask);
                server.make(node, name, new).await
            }
            Operation::Link { from, name } => server.link(from, node, name).await,
            other => unreachable!("{other:?} makes nothing"),
        };
        made.map(|entry| answer::entry(&entry))
    }

    async fn use_handle(&self, operation: Operation) -> Answer<Vec<u8>> {
        let (server, nothing) = (self.server, |()| Vec::new());
        match operation {
            Operation::Read { handle, at, len, fills_pages } => {
                server.read(handle, at, len, fills_pages).await
            }
            Operation::Readdir { handle, after, len } => list(server, handle, after, len).await,
            Operation::Write { handle, at, data, mut kind } => {
                // The kernel says who may keep set-id bits for direct writes only.
                if !kind.is_direct && kind.writer.is_some() {
                    kind.writer = Some(self.writer());
                }
                server.write(handle, at, data, kind).await.map(answer::size)
            }
            Operation::Fallocate { handle, at, len, mode } => {
                let writer = self.writer();
                server.fallocate(handle, (at, len), mode, writer).await.map(nothing)
            }
            Operation::Lseek { handle, at, what } => {
                server.seek(handle, at, what).await.map(answer::place)
            }
            Operation::Copy { from, to, len } => {
                server.copy(from, to, len, self.writer()).await.map(answer::size)
            }
            Operation::Fsync { handle } => server.fsync(handle).await.map(nothing),
            Operation::Flush { handle, lock_owner } => {
                server.flush(handle, lock_owner).await.map(nothing)
            }
            Operation::Release { handle } => {
                server.close(handle).await;
                Ok(Vec::new())
            }
            Operation::Getlk(lock) => {
                let found = server.find_lock(lock).await?;
                Ok(answer::lock(found.as_ref()))
            }
            // What begins and ends a mount is the reader's.
            _ => Err(Errno::INVAL),
        }
    }

    /// For what the kernel has cleared already, as far as it knows: it tells nobody who may keep
    /// set-id bits then.
    fn writer(&self) -> Writer {
        let (uid, gid) = self.owner;
        Writer { keeps_set_ids: uid == 0, gid }
    }

    fn new_file(&self, kind: FileKind, mode: u32, umask: u32) -> New {
        let (uid, gid) = self.owner;
        New { kind, mode, umask, uid, gid, rdev: 0, target: Vec::new() }
    }
}

fn moment(moment: Moment) -> Timestamp {
    match moment {
        Moment::At(moment) => moment,
        Moment::Now => Server::now(),
    }
}

/// The entries behind the cookie `after`, as many as fit.
async fn list(server: &Server, handle: u64, mut after: u64, len: u32) -> Answer<Vec<u8>> {
    let mut names = Names::new(len);
    if after < DOT_DOT {
        let (here, parent) = server.dots(handle).await?;
        let dir = FileKind::Directory;
        let has_room = (after >= DOT || names.add(here, DOT, dir, b"."))
            && names.add(parent, DOT_DOT, dir, b"..");
        if !has_room {
            return Ok(names.end());
        }
        after = DOT_DOT;
    }
    loop {
        let entries = server.readdir(handle, after).await?;
        if entries.is_empty() {
            return Ok(names.end());
        }
        for (node, entry) in entries {
            if !names.add(node, entry.cookie, entry.kind, &entry.name) {
                return Ok(names.end());
            }
            after = entry.cookie;
        }
    }
}
