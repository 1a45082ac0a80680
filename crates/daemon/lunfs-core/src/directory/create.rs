//! Creation of files, directories, symbolic links and special files.
//!
//! Invariant: the lock of a new inode is durable and held by this host before the record that makes
//! the inode reachable commits.

use std::rc::Rc;
use std::time::Duration;

use lunfs_format::xattr::DISKS_XATTR;
use lunfs_format::{Content, Inode, Lock, Tree, Version};

use super::symlink::{self, TARGET_MAX};
use super::{Directories, LINKS_MAX};
use crate::error::{Error, Kind, Result};
use crate::file::attributes::{edit_xattrs, flag};
use crate::format::lock_block;
use crate::lock::state::prepared;
use crate::lock::table::{LockId, WriteGuard};
use crate::store::allocate::{Purpose, Reservation};
use crate::store::orphan::Orphan;
use crate::types::{Attr, Boxed, FileId, FileKind, NewFile};

/// How long the lock of a new inode waits for others that can share its write.
const LOCK_WRITE_DELAY: Duration = Duration::from_millis(2);

impl Directories {
    /// Creates a file of any kind, and waits until other hosts can use its id.
    pub fn create<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        new: NewFile,
    ) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            Self::validate_name(name)?;
            let _operation = self.lifecycle.operation()?;
            let attr = self.lock_and_create(dir, Some(name), &new).await?;
            self.store.journal().write_new_locks(&self.device).await?;
            Ok(attr)
        })
    }

    /// Like `create`, without waiting for I/O. Other hosts find the file at once by its name, and
    /// a moment later by its id.
    pub fn create_buffered<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        new: NewFile,
    ) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            Self::validate_name(name)?;
            let attr = self.lock_and_create(dir, Some(name), &new).await?;
            self.schedule_lock_write();
            Ok(attr)
        })
    }

    fn schedule_lock_write(&self) {
        if self.is_lock_write_due.replace(true) {
            return;
        }
        let (is_due, device) = (self.is_lock_write_due.clone(), self.device.clone());
        self.lifecycle.spawn(&Rc::downgrade(self.store.journal()), |journal| async move {
            device.sleep(LOCK_WRITE_DELAY).await;
            is_due.set(false);
            // A failed write has self-fenced this host.
            let _ = journal.write_new_locks(&device).await;
        });
    }

    /// Creates an unnamed regular file, open for writing (`O_TMPFILE`). Unless `link` names it, it
    /// is freed on its last close or when this incarnation ends.
    pub fn create_unnamed(&self, dir: FileId, new: NewFile) -> Boxed<'_, Result<Attr>> {
        Box::pin(async move {
            let attr = self.lock_and_create(dir, None, &new).await?;
            self.schedule_lock_write();
            Ok(attr)
        })
    }

    async fn lock_and_create(
        &self,
        dir: FileId,
        name: Option<&[u8]>,
        new: &NewFile,
    ) -> Result<Attr> {
        self.options.ensure_writable()?;
        if new.target.len() > TARGET_MAX {
            return Err(Error::new(Kind::TooLong, "a link's target is longer than 4095 bytes"));
        }
        self.store
            .with_space(async || {
                let guard = self.locks.acquire(LockId::from(dir)).await?;
                self.create_locked(&guard, dir, name, new).await
            })
            .await
    }

    async fn create_locked(
        &self,
        guard: &WriteGuard,
        dir: FileId,
        name: Option<&[u8]>,
        new: &NewFile,
    ) -> Result<Attr> {
        let mut parent = self.open_dir(dir)?;
        if let Some(name) = name
            && self.find_held(dir, name).await?.is_some()
        {
            return Err(Kind::Exists.into());
        }
        if new.kind == FileKind::Directory && parent.inode.nlink >= LINKS_MAX {
            return Err(Kind::TooManyLinks.into());
        }
        let mut inherited = self.files.inherited(dir, new).await?;
        if new.kind == FileKind::Directory && self.files.has_flag_held(dir, DISKS_XATTR).await? {
            inherited.attributes.push(flag(DISKS_XATTR));
        }
        self.inodes.write_back(guard).await?;
        let mut tx = self.store.begin(20, Purpose::New).await?;
        let reserved = self.store.reserve(2, Purpose::New).await?;
        let id = FileId { addr: reserved.start, birth: reserved.birth };
        let mut inode = Inode { mode: inherited.mode, ..self.new_inode(dir, new) };
        if new.kind == FileKind::Symlink {
            symlink::write_target(&mut tx, id, &mut inode, &new.target).await?;
        }
        let mut store = tx.tree(id.addr);
        edit_xattrs(&mut store, &mut inode.xattrs, &inherited.attributes).await?;
        inode.blocks = inode.blocks.saturating_add_signed(store.nodes);
        if let Some(name) = name {
            if new.kind == FileKind::Directory {
                parent.inode.nlink += 1;
            }
            self.insert(&mut tx, &mut parent, name, id, new.kind).await?;
            tx.put_inode(dir.addr, parent.into_inode());
        } else {
            inode.nlink = 0;
            // A crash after this transaction leaves an orphan, which recovery frees.
            tx.list_orphan(Orphan::File(id));
        }
        tx.put_new_inode(reserved, inode);
        tx.prepare().await?;
        let lock = prepared(id.birth, self.members.me(), self.device.nonce());
        self.store.journal().queue_new_lock(id.addr, lock_block(self.sb.volume, id.addr, &lock));
        self.locks.insert_new(id.addr, lock);
        if name.is_none() {
            // Open it before the transaction applies: a closed orphan may be freed at any time.
            self.files.open_new(id);
            let state = self.inodes.state(id);
            state.unlinked.set(true);
            state.unnamed.set(true);
        }
        tx.apply();
        Ok(Attr {
            mode: inherited.visible_mode,
            ..self.files.attr_of(id, &self.inodes.current_ref(id))
        })
    }

    /// Writes the lock of a new inode, held by this host, before anything refers to it.
    ///
    /// One flush makes all new locks of a record durable before the record. A crash between the two
    /// leaves an unreferenced lock in free space, which is harmless.
    pub(crate) async fn init_lock(&self, reserved: &Reservation) -> Result<Lock> {
        let lock = prepared(reserved.birth, self.members.me(), self.device.nonce());
        let block = lock_block(self.sb.volume, reserved.start, &lock);
        self.device.write(reserved.start, block, false).await?;
        self.store.journal().order_after_lock_write(&self.device);
        Ok(lock)
    }

    pub(crate) fn new_inode(&self, dir: FileId, new: &NewFile) -> Inode {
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
