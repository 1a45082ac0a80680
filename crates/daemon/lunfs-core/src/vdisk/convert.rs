//! Converts a plain file to a disk, atomically and without copying.
//!
//! ```text
//!   name ---> file             name ---> new file --top--> old inode
//! ```
//!
//! The old inode becomes the layer, because the map nodes name it as their owner. The directory
//! entry gets a new inode with the file's attributes.
//!
//! Invariants:
//! - One record has the name, the new file and the layer: a crash leaves a plain file or a disk.
//! - Handles on other hosts then refer to a layer and fail with `Stale`.

use lunfs_format::{Content, FileKind as Stored, Inode, Layer, Tree};
use lunfs_rules::disk_state::Operation;

use super::Disks;
use crate::error::{Error, Kind, Result};
use crate::store::allocate::Purpose;
use crate::types::{Attr, Boxed, FileId, FileKind};

/// Journal images: both inodes, the directory and its tree path.
const IMAGES: u64 = 16;

impl Disks {
    /// Converts a plain file to a disk with the same contents. Durable after the disk's next
    /// `fsync`.
    pub fn convert_to_disk<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            let file = self.dirs.lookup(dir, name).await?.id;
            let _revoked = self.locks.revoke_files(&[dir, file]).await;
            let made = self.files.patiently(async || self.convert(dir, name, file).await).await?;
            self.files.getattr(made).await
        })
    }

    async fn convert(&self, dir: FileId, name: &[u8], file: FileId) -> Result<FileId> {
        // This removes the locks of dead hosts, which take room among the attributes.
        self.file_locks.range_locks(file).await?;
        let guards = self.locks.acquire_all(&[dir.into(), file.into()]).await?;
        self.inodes.write_back_all(&guards).await?;
        if self.dirs.find_held(dir, name).await? != Some(file) {
            return Err(Error::new(Kind::NotFound, "the file was replaced meanwhile"));
        }
        self.ensure_convertible(file).await?;
        if matches!(self.inodes.current(file).content, Content::Bytes(_)) {
            // Layers cannot have inline data.
            self.data.convert_inline(&self.inodes.state(file), file).await?;
            self.inodes.write_back_all(&guards).await?;
        }
        let mut parent = self.dirs.open_dir(dir)?;
        let inode = self.inodes.current(file);
        let mut tx = self.store.begin(IMAGES, Purpose::New).await?;
        let reserved = self.store.reserve(2, Purpose::New).await?;
        let disk = FileId { addr: reserved.start, birth: reserved.birth };
        let lock = self.dirs.init_lock(&reserved).await?;
        self.dirs.insert(&mut tx, &mut parent, name, disk, FileKind::File).await?;
        tx.put_inode(dir.addr, parent.into_inode());
        tx.put_new_inode(reserved, disk_of(&inode, file));
        tx.put_inode(file.addr, layer_of(inode, disk));
        tx.prepare().await?;
        self.locks.insert_new(disk.addr, lock);
        tx.apply();
        self.inodes.state(disk).top.set(Some(file));
        Ok(disk)
    }

    /// Rejects files that cannot be converted safely.
    async fn ensure_convertible(&self, file: FileId) -> Result<()> {
        let inode = self.inodes.current(file);
        let refused = |kind, why: &str| Err(Error::new(kind, why));
        if inode.kind != Stored::File {
            return refused(Kind::Invalid, "only a plain file can become a disk");
        }
        if inode.top.is_some() {
            return refused(Kind::Exists, "it is a disk already");
        }
        self.files.admit(file, Operation::Convert).await?;
        if matches!(inode.xattrs, Tree::Root(_)) {
            let why = "it has more extended attributes than fit its inode: remove some";
            return refused(Kind::Invalid, why);
        }
        Ok(())
    }
}

/// The new disk inode: the file's attributes without its data.
fn disk_of(file: &Inode, top: FileId) -> Inode {
    Inode { top: Some(top.into()), size: 0, blocks: 0, content: Content::Empty, ..file.clone() }
}

/// The file's inode as the only layer of `disk`.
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
