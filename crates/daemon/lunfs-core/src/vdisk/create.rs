//! Creates disks and clones.
//!
//! The locks of new inodes are held and durable before the record that makes them reachable
//! commits. One record holds the directory entry, the disk, its top and the backing layer's
//! reference count.

use lunfs_format::xattr::{ANY_FORMAT_XATTR, RAW_XATTR};
use lunfs_format::{Content, Inode, Lock, Tree};
use lunfs_rules::disk_state::Operation;

use super::Disks;
use super::layer::list_if_unnamed;
use super::snapshot::no_snapshot;
use super::version::DiskVersion;
use crate::chain::take_guard;
use crate::directory::Directories;
use crate::error::{Error, Kind, Result};
use crate::file::attributes::{Edit, edit_xattrs, flag};
use crate::inode::tree_of;
use crate::lock::table::LockId;
use crate::store::allocate::Purpose;
use crate::store::transaction::Transaction;
use crate::types::{Attr, Boxed, FileId, FileKind, NewFile};

/// Journal images: the disk and its attributes, top, backing layer, directory and its tree path.
const IMAGES: u64 = 18;

pub(super) struct NewDisk<'a> {
    pub file: &'a NewFile,
    /// Otherwise it gets `ANY_FORMAT_XATTR`.
    pub is_raw: bool,
    /// Its further attributes if it has a source, and so an incomplete layer.
    pub with_source: Option<Vec<Edit>>,
}

/// The initial contents of a disk.
struct NewContents {
    size: u64,
    /// The backing layer of a clone.
    below: Option<(FileId, Inode)>,
}

impl Disks {
    /// Creates a sparse disk of `size` bytes.
    pub fn create_disk<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        new: NewFile,
        size: u64,
    ) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            let _revoked = self.locks.revoke_files(&[dir]).await;
            self.create_empty(
                dir,
                name,
                &NewDisk { file: &new, is_raw: true, with_source: None },
                size,
            )
            .await
        })
    }

    /// Creates a disk in place of a plain file, for a caller that updates the kernel's caches.
    pub fn create_as_file<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        new: NewFile,
    ) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            self.create_empty(
                dir,
                name,
                &NewDisk { file: &new, is_raw: false, with_source: None },
                0,
            )
            .await
        })
    }

    pub(super) async fn create_empty(
        &self,
        dir: FileId,
        name: &[u8],
        new: &NewDisk<'_>,
        size: u64,
    ) -> Result<Attr> {
        self.options.ensure_writable()?;
        Directories::validate_name(name)?;
        Self::validate_disk(new.file, size)?;
        let made = self
            .store
            .with_space(async || {
                let guard = self.locks.acquire(LockId::from(dir)).await?;
                self.inodes.write_back(&guard).await?;
                self.make_disk(dir, name, new, size, None).await
            })
            .await?;
        self.files.getattr(made).await
    }

    /// A clone is as raw as its source, whose guard the caller holds.
    async fn clone_of<'a>(&self, source: FileId, file: &'a NewFile) -> Result<NewDisk<'a>> {
        let is_raw = !self.chains.has_flag(source, ANY_FORMAT_XATTR).await?
            || self.chains.has_flag(source, RAW_XATTR).await?;
        Ok(NewDisk { file, is_raw, with_source: None })
    }

    /// Clones a snapshot of a disk, or its current state.
    pub fn clone_disk<'a>(
        &'a self,
        source: DiskVersion<'a>,
        dir: FileId,
        name: &'a [u8],
        new: NewFile,
    ) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            Directories::validate_name(name)?;
            Self::validate_disk(&new, 0)?;
            let _revoked = self.locks.revoke_files(&[dir]).await;
            let made = self
                .store
                .with_space(async || match source.snapshot {
                    Some(from) => self.clone_snapshot(source.disk, from, dir, name, &new).await,
                    None => self.clone_current(source.disk, dir, name, &new).await,
                })
                .await?;
            self.files.getattr(made).await
        })
    }

    async fn clone_snapshot(
        &self,
        source: FileId,
        snapshot: &[u8],
        dir: FileId,
        name: &[u8],
        new: &NewFile,
    ) -> Result<FileId> {
        // A merge may replace the layer between lookup and locking.
        loop {
            let below = self
                .find_snapshot_layer(source, snapshot)
                .await?
                .ok_or_else(|| no_snapshot(snapshot))?;
            let lock_ids = [dir.into(), source.into(), below.into()];
            let guards = match self.locks.acquire_all(&lock_ids).await {
                Err(e) if e.kind == Kind::Stale => {
                    drop(self.locks.acquire(dir).await?);
                    self.ensure_not_dangling(source, snapshot, below.into()).await?;
                    continue;
                }
                other => other?,
            };
            self.inodes.write_back_all(&guards).await?;
            if self.names_layer(source, snapshot, below).await? {
                let size = self.inodes.current(below).size;
                self.files.admit(source, Operation::CloneSnapshot).await?;
                let new = self.clone_of(source, new).await?;
                let clone = self.make_disk(dir, name, &new, size, Some(below)).await?;
                self.share_merged(source, clone);
                return Ok(clone);
            }
        }
    }

    /// Freezes the source and adds both new tops in one record. Between two records the frozen
    /// layer could be merged.
    async fn clone_current(
        &self,
        source: FileId,
        dir: FileId,
        name: &[u8],
        new: &NewFile,
    ) -> Result<FileId> {
        let (mut guards, top) = self.chains.lock_disk_and(source, Some(dir)).await?;
        self.files.admit(source, Operation::Clone).await?;
        let new = &self.clone_of(source, new).await?;
        self.inodes.write_back_all(&guards).await?;
        self.inodes.close_flush_logs_of(&guards).await?;
        let mut tx = self.store.begin(2 * IMAGES, Purpose::New).await?;
        let switch = self.freeze_in(&mut tx, source, top, None).await?;
        let contents =
            NewContents { size: switch.frozen.size, below: Some((top, switch.frozen.clone())) };
        let clone = self.create_in(&mut tx, dir, name, new, contents).await?;
        tx.prepare().await?;
        clone.iter().for_each(|(id, lock)| self.locks.insert_new(id.addr, *lock));
        self.apply_with_tops(tx, vec![switch]);
        self.share_merged(source, clone[0].0);
        // As for a snapshot, the release checkpoints the frozen layer for unlocked readers.
        let old = take_guard(&mut guards, top)?;
        self.locks.release_held(vec![old]).await?;
        self.chains.release_borrowed(vec![take_guard(&mut guards, source)?]).await?;
        Ok(clone[0].0)
    }

    fn validate_disk(new: &NewFile, size: u64) -> Result<()> {
        if new.kind != FileKind::File {
            return Err(Error::new(Kind::Invalid, "only a file can be a disk"));
        }
        if size > lunfs_format::SIZE_MAX {
            return Err(Error::new(Kind::TooLarge, "beyond the largest size of a file"));
        }
        Ok(())
    }

    async fn find_snapshot_layer(&self, source: FileId, snapshot: &[u8]) -> Result<Option<FileId>> {
        let _guard = self.locks.acquire(source).await?;
        Ok(self.find_snapshot(source, snapshot).await?.map(|found| found.layer.into()))
    }

    async fn names_layer(&self, source: FileId, snapshot: &[u8], layer: FileId) -> Result<bool> {
        let found = self.find_snapshot(source, snapshot).await?;
        Ok(found.is_some_and(|found| FileId::from(found.layer) == layer))
    }

    /// The caller holds the guards of the directory and the backing layer.
    async fn make_disk(
        &self,
        dir: FileId,
        name: &[u8],
        new: &NewDisk<'_>,
        size: u64,
        below: Option<FileId>,
    ) -> Result<FileId> {
        below.iter().chain([&dir]).for_each(|id| self.locks.assert_guarded(*id));
        let more = new.with_source.as_ref().map_or(0, |edits| 4 + 2 * edits.len() as u64);
        let mut tx = self.store.begin(IMAGES + more, Purpose::New).await?;
        let below = below.map(|below| (below, self.inodes.current(below)));
        let made = self.create_in(&mut tx, dir, name, new, NewContents { size, below }).await?;
        tx.prepare().await?;
        made.iter().for_each(|(id, lock)| self.locks.insert_new(id.addr, *lock));
        tx.apply();
        // Other hosts read an incomplete layer under the lock of its disk.
        made[2..].iter().for_each(|(base, _)| self.note_changed_layer(made[0].0, *base));
        Ok(made[0].0)
    }

    /// Adds a new disk to `tx`, backed by `below` if given. Returns the disk, its top and any
    /// incomplete layer with their locks.
    async fn create_in(
        &self,
        tx: &mut Transaction<'_>,
        dir: FileId,
        name: &[u8],
        new: &NewDisk<'_>,
        NewContents { size, mut below }: NewContents,
    ) -> Result<Vec<(FileId, Lock)>> {
        let mut parent = self.dirs.open_dir(dir)?;
        if self.dirs.find_held(dir, name).await?.is_some() {
            return Err(Kind::Exists.into());
        }
        let (file, top) = (
            self.store.reserve(2, Purpose::New).await?,
            self.store.reserve(2, Purpose::New).await?,
        );
        let [id, top_id] = [&file, &top].map(|made| FileId { addr: made.start, birth: made.birth });
        let mut made = vec![
            (id, self.dirs.init_lock(&file).await?),
            (top_id, self.dirs.init_lock(&top).await?),
        ];
        let mut inherited = self.files.inherited(dir, new.file).await?;
        inherited.attributes.extend((!new.is_raw).then(|| flag(ANY_FORMAT_XATTR)));
        inherited.attributes.extend(new.with_source.iter().flatten().cloned());
        let mut inode = Inode {
            mode: inherited.mode,
            top: Some(top_id.into()),
            size: 0,
            content: Content::Empty,
            ..self.dirs.new_inode(dir, new.file)
        };
        let mut store = tx.tree(id.addr);
        edit_xattrs(&mut store, &mut inode.xattrs, &inherited.attributes).await?;
        inode.blocks = inode.blocks.saturating_add_signed(store.nodes);
        self.dirs.insert(tx, &mut parent, name, id, FileKind::File).await?;
        tx.put_inode(dir.addr, parent.into_inode());
        tx.put_new_inode(file, inode);
        if let Some((below, inode)) = &mut below {
            self.count_depth(*below, inode).await?;
        }
        let layer = below.as_ref().map(|(below, inode)| (*below, inode));
        let mut new_top = self.new_layer(size, layer)?;
        if new.with_source.is_some() {
            let (base, above) = self.add_incomplete(tx, id, top_id, size, Purpose::New).await?;
            made.push(base);
            new_top = above;
        }
        new_top.layer.disk = Some(id.into());
        tx.put_new_inode(top, new_top);
        if let Some((below, mut inode)) = below {
            if !inode.layer.frozen {
                return Err(Error::damaged(below.addr.plus(1), "a snapshot that is not frozen"));
            }
            Self::add_child(&mut inode, top_id)?;
            self.clones.set(self.clones.get() + 1);
            if *tree_of(&inode) == Tree::Empty {
                // A layer of an unchanged disk would only lengthen the chains.
                list_if_unnamed(tx, below, &inode);
            }
            tx.put_inode(below.addr, inode);
        }
        Ok(made)
    }
}
