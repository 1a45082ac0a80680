//! Making a plain file a disk, in one step and without a copy.
//!
//! ```text
//!   name ---> file             name ---> new file --top--> what the file was
//! ```
//!
//! The object that has the map becomes the layer: its nodes name it as their owner, and so it keeps
//! all of them. The name gets a new object, which has what else the file had.
//!
//! Invariants:
//! - One record has the name, the new file and the layer: a crash leaves a plain file or a disk.
//! - Who has the file open on another host has a layer by then, and is told that the file is gone.

use lunfs_format::{Content, FileKind as Stored, Inode, Layer, Tree};

use super::Disks;
use crate::error::{Error, Kind, Result};
use crate::range_lock::CLOSE_LAG;
use crate::store::allocate::Purpose;
use crate::types::{Attr, Boxed, FileId, FileKind};

/// Images of the record: both objects, the directory and its path.
const IMAGES: u64 = 16;

impl Disks {
    /// Makes the plain file of this name a disk with the same contents. It is durable with the next
    /// `fsync` of the disk.
    pub fn convert_to_disk<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            let file = self.dirs.lookup(dir, name).await?.id;
            if self.inodes.is_open(file) {
                // A program may just have closed it, as `cp` does before it ends.
                self.device.sleep(CLOSE_LAG).await;
            }
            let made = self.store.with_space(async || self.adopt(dir, name, file).await).await?;
            self.files.getattr(made).await
        })
    }

    async fn adopt(&self, dir: FileId, name: &[u8], file: FileId) -> Result<FileId> {
        // Without those of the dead: what is left is in use.
        if !self.file_locks.range_locks(file).await?.is_empty() {
            return Err(Error::new(Kind::Busy, "a program has locked the file"));
        }
        let guards = self.locks.acquire_all(&[dir.into(), file.into()]).await?;
        self.inodes.write_back_all(&guards).await?;
        if self.dirs.find_held(dir, name).await? != Some(file) {
            return Err(Error::new(Kind::NotFound, "the file was replaced meanwhile"));
        }
        self.must_be_adoptable(file).await?;
        if matches!(self.inodes.current(file).content, Content::Bytes(_)) {
            // A layer has a map and no bytes in its inode.
            self.data.convert_inline(&self.inodes.state(file), file).await?;
            self.inodes.write_back_all(&guards).await?;
        }
        let mut parent = self.dirs.open_dir(dir)?;
        let body = self.inodes.current(file);
        let mut tx = self.store.begin(IMAGES, Purpose::New).await?;
        let reserved = self.store.reserve(2, Purpose::New).await?;
        let disk = FileId { addr: reserved.start, birth: reserved.birth };
        let lock = self.dirs.init_lock(&reserved).await?;
        self.dirs.insert(&mut tx, &mut parent, name, disk, FileKind::File).await?;
        tx.put_inode(dir.addr, parent.into_inode());
        tx.put_new_inode(reserved, disk_of(&body, file));
        tx.put_inode(file.addr, layer_of(body, disk));
        tx.prepare().await?;
        self.locks.insert_new(disk.addr, lock);
        tx.apply();
        self.inodes.state(disk).top.set(Some(file));
        Ok(disk)
    }

    /// Refuses what cannot become a disk without harm to somebody.
    async fn must_be_adoptable(&self, file: FileId) -> Result<()> {
        let body = self.inodes.current(file);
        let refused = |kind, why: &str| Err(Error::new(kind, why));
        if body.kind != Stored::File {
            return refused(Kind::Invalid, "only a plain file can become a disk");
        }
        if body.top.is_some() {
            return refused(Kind::Exists, "it is a disk already");
        }
        if body.nlink != 1 {
            // The others would go on naming what is a layer then, and nobody knows where they are.
            return refused(Kind::Invalid, "it has other names, which would be lost: remove them");
        }
        if self.inodes.is_open(file) {
            return refused(Kind::Busy, "a program has the file open, or it is exported");
        }
        if !self.files.range_lock_entries(file).await?.is_empty() {
            return refused(Kind::Busy, "a program has locked the file");
        }
        if matches!(body.xattrs, Tree::Root(_)) {
            let why = "it has more extended attributes than fit its descriptor: remove some";
            return refused(Kind::Invalid, why);
        }
        Ok(())
    }
}

/// What the name stands for from now on: all of the file but its contents.
fn disk_of(file: &Inode, top: FileId) -> Inode {
    Inode { top: Some(top.into()), size: 0, blocks: 0, content: Content::Empty, ..file.clone() }
}

/// The contents, as the only layer of a disk.
fn layer_of(file: Inode, disk: FileId) -> Inode {
    Inode {
        kind: Stored::Layer,
        mode: 0,
        uid: 0,
        gid: 0,
        nlink: 0,
        layer: Layer { names: 1, disk: Some(disk.into()), ..Layer::default() },
        xattrs: Tree::Empty,
        ..file
    }
}
