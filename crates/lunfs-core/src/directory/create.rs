//! Making files, directories, links and nodes.
//!
//! Invariant: a new inode's lock is on disk, ours and durable, before the record that makes it
//! reachable commits.

use lunfs_format::{Content, Inode, Lock, Tree, Version};

use super::target::{self, TARGET_MAX};
use super::{Directories, LINKS_MAX};
use crate::error::{Error, Kind, Result};
use crate::file::attributes::edit;
use crate::format::lock_block;
use crate::lock::state::prepared;
use crate::lock::table::{LockId, WriteGuard};
use crate::store::allocate::{Purpose, Reservation};
use crate::store::orphan::Orphan;
use crate::types::{Attr, Boxed, FileId, FileKind, New};

impl Directories {
    /// Makes a file.
    pub fn create<'a>(&'a self, dir: FileId, name: &'a [u8], new: New) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            Self::validate_name(name)?;
            self.create_where(dir, Some(name), &new).await
        })
    }

    /// Makes a regular file without a name, open for writing (of Linux: `O_TMPFILE`). `link` may
    /// give it one; otherwise it goes with its last handle, or with this host.
    pub fn create_unnamed(&self, dir: FileId, new: New) -> Boxed<'_, Result<Attr>> {
        Box::pin(async move { self.create_where(dir, None, &new).await })
    }

    async fn create_where(&self, dir: FileId, name: Option<&[u8]>, new: &New) -> Result<Attr> {
        self.options.ensure_writable()?;
        if new.target.len() > TARGET_MAX {
            return Err(Error::new(Kind::TooLong, "a link's target is longer than 4095 bytes"));
        }
        self.store
            .with_space(async || {
                let guard = self.locks.acquire(LockId::from(dir)).await?;
                self.create_in(&guard, dir, name, new).await
            })
            .await
    }

    async fn create_in(
        &self,
        guard: &WriteGuard,
        dir: FileId,
        name: Option<&[u8]>,
        new: &New,
    ) -> Result<Attr> {
        let mut parent = self.open_dir(dir)?;
        if let Some(name) = name
            && self.find_held(dir, name).await?.is_some()
        {
            return Err(Kind::Exists.into());
        }
        if new.kind == FileKind::Directory && parent.body.nlink >= LINKS_MAX {
            return Err(Kind::TooManyLinks.into());
        }
        let inherited = self.files.inherited(dir, new).await?;
        self.inodes.write_back(guard).await?;
        let mut tx = self.store.begin(20, Purpose::New).await?;
        let reserved = self.store.reserve(2, Purpose::New).await?;
        let id = FileId { addr: reserved.start, birth: reserved.birth };
        let lock = self.init_lock(&reserved).await?;
        let mut body = Inode { mode: inherited.mode, ..self.new_inode(dir, new) };
        if new.kind == FileKind::Symlink {
            target::place(&mut tx, id, &mut body, &new.target).await?;
        }
        let mut store = tx.tree(id.addr);
        edit(&mut store, &mut body.xattrs, &inherited.attributes).await?;
        body.blocks = body.blocks.saturating_add_signed(store.nodes);
        if let Some(name) = name {
            if new.kind == FileKind::Directory {
                parent.body.nlink += 1;
            }
            self.insert(&mut tx, &mut parent, name, id, new.kind).await?;
            tx.put_inode(dir.addr, parent.into_inode());
        } else {
            body.nlink = 0;
            // A crash behind this transaction leaves an orphan, which the next host frees.
            tx.list_orphan(Orphan::File(id));
        }
        tx.put_new_inode(reserved, body);
        tx.prepare().await?;
        self.locks.insert_new(id.addr, lock);
        if name.is_none() {
            // Orphans that nobody has open are freed at any time.
            self.files.open_new(id);
            let inode = self.inodes.state(id);
            inode.unlinked.set(true);
            inode.unnamed.set(true);
        }
        tx.apply();
        Ok(Attr { mode: inherited.shown, ..self.files.attr_of(id, &self.inodes.current(id)) })
    }

    /// Writes the first image of a new inode's lock: ours, before anything refers to it. One
    /// flush makes all locks of a record durable before the record. A crash behind this write
    /// leaves a lock in free space, which nobody looks at.
    pub(crate) async fn init_lock(&self, reserved: &Reservation) -> Result<Lock> {
        let lock = prepared(reserved.birth, self.members.me(), self.device.nonce());
        let block = lock_block(self.sb.volume, reserved.start, &lock);
        self.device.write(reserved.start, block, false).await?;
        self.store.journal().order_after_lock_write(&self.device);
        Ok(lock)
    }

    pub(crate) fn new_inode(&self, dir: FileId, new: &New) -> Inode {
        let now = self.device.wall();
        let is_dir = new.kind == FileKind::Directory;
        Inode {
            version: Version::default(),
            owner: lunfs_format::BlockNo(0),
            kind: new.kind.to_format(),
            mode: new.mode & !new.umask & 0o7777,
            uid: new.uid,
            gid: new.gid,
            nlink: if is_dir { 2 } else { 1 },
            rdev: new.rdev,
            size: 0,
            blocks: 0,
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            parent: if is_dir { dir.addr } else { lunfs_format::BlockNo(0) },
            parent_birth: if is_dir { dir.birth } else { 0 },
            top: None,
            user: None,
            layer: lunfs_format::Layer::default(),
            content: Content::Empty,
            xattrs: Tree::Empty,
        }
    }
}
