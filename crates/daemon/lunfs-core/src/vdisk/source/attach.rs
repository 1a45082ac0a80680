//! Gives a new or an archived disk its source, changes that, and takes it away.
//!
//! A source is asked for a piece before any record names it, by the way that the filler will take.

use std::rc::Rc;

use lunfs_format::xattr::SOURCE_XATTR;
use lunfs_format::{Content, Inode, Lock};
use lunfs_rules::disk_state::Operation;
use lunfs_rules::limits::PIECE;

use super::store::Base;
use super::{FETCH_MAX, Source, Sources};
use crate::chain::absent::Demand;
use crate::chain::source::{SourceMode, SourceRecord};
use crate::chain::{snapshot_table, take_guard};
use crate::env::Bytes;
use crate::error::{Error, Kind, Result};
use crate::file::attributes::{edit_xattrs, read_chunks, replacement_edits};
use crate::store::allocate::Purpose;
use crate::store::orphan::Orphan;
use crate::store::transaction::Transaction;
use crate::store::tree;
use crate::types::{Attr, Boxed, FileId, NewFile};
use crate::vdisk::Disks;
use crate::vdisk::create::NewDisk;
use crate::vdisk::rollback::Top;
use crate::vdisk::snapshot::SNAPSHOTS_INLINE;
use crate::vdisk::version::LockedVersion;

/// Bytes of a description, and of all other attributes.
const ATTRIBUTES_MAX: usize = 16 << 10;
/// Journal images to archive a disk: it, its attributes and four layers.
const IMAGES: u64 = 48;

/// A disk that is created before its data.
pub struct NewSource<'a> {
    /// How to reach the data.
    pub description: &'a [u8],
    /// When it is stored.
    pub mode: SourceMode,
    /// The disk's owner and permissions.
    pub file: NewFile,
    /// It holds a guest's bytes, whatever they resemble.
    pub is_raw: bool,
    /// The names and values of its attributes.
    pub attributes: Vec<(&'a [u8], Vec<u8>)>,
}

/// The source that a disk needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskSource {
    /// Its record.
    pub record: SourceRecord,
    /// The disk has not been written or resized.
    pub is_unchanged: bool,
}

/// A source that has answered.
struct Probed<'a> {
    disks: &'a Disks,
    source: Rc<dyn Source>,
    record: SourceRecord,
    size: u64,
    first: Bytes,
}

impl<'a> Probed<'a> {
    async fn of(
        disks: &'a Disks,
        sources: &dyn Sources,
        description: &[u8],
        mode: SourceMode,
    ) -> Result<Self> {
        if description.len() > ATTRIBUTES_MAX {
            return Err(Error::new(Kind::TooLong, "the name of the source is too long"));
        }
        let source = sources.open(description);
        let answer = disks.within(FETCH_MAX, source.fetch(0)).await?;
        let (identity, size) = (answer.identity, answer.size);
        if size == 0 {
            return Err(Error::new(Kind::Invalid, "the source is empty"));
        }
        let (first, _) = answer.checked(0, identity, size)?;
        let record = SourceRecord { mode, identity, description: description.into() };
        Ok(Probed { disks, source, record, size, first })
    }

    async fn piece(&self, piece: u64) -> Result<(u64, Bytes)> {
        if piece == 0 {
            return Ok((0, self.first.clone()));
        }
        let answer = self.disks.within(FETCH_MAX, self.source.fetch(piece * PIECE)).await?;
        Ok((piece, answer.checked(piece * PIECE, self.record.identity, self.size)?.0))
    }

    /// Its first and last piece, which tools read to tell the format of an image.
    async fn ends(&self) -> Result<Vec<(u64, Bytes)>> {
        let mut ends = vec![self.piece(0).await?, self.piece((self.size - 1) / PIECE).await?];
        ends.dedup_by_key(|(piece, _)| *piece);
        Ok(ends)
    }
}

fn ensure_equal(fetched: &[u8], own: &[u8]) -> Result<()> {
    match own.strip_prefix(fetched).is_some_and(lunfs_format::is_blank) {
        true => Ok(()),
        false => Err(Error::new(Kind::Invalid, "the source differs from the disk")),
    }
}

impl Disks {
    /// Creates a disk with the size and the contents of a source. Durable on return.
    pub fn create_from_source<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        new: NewSource<'a>,
        sources: &'a dyn Sources,
    ) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            if new.attributes.iter().map(|(_, value)| value.len()).sum::<usize>() > ATTRIBUTES_MAX {
                return Err(Error::new(Kind::TooLong, "its attributes are too long"));
            }
            let probed = Probed::of(self, sources, new.description, new.mode).await?;
            let (record, size) = (&probed.record, probed.size);
            let all = new.attributes.into_iter().chain([(SOURCE_XATTR, record.encode())]);
            let edits = all.flat_map(|(name, value)| replacement_edits(vec![], name, Some(&value)));
            let disk =
                NewDisk { file: &new.file, is_raw: new.is_raw, with_source: Some(edits.collect()) };
            let revoked = self.locks.revoke_files(&[dir]).await;
            let made = self.create_empty(dir, name, &disk, size).await?;
            drop(revoked);
            if new.mode == SourceMode::Archived
                && let ((Some(base), _), Ok(ends)) =
                    (self.find_source(made.id).await?, probed.ends().await)
            {
                // As in `archive`.
                drop(self.store_pieces(base, &ends, 0).await);
            }
            self.data.fsync(made.id).await?;
            self.chains.absences.demand(made.id, Demand::Listed);
            Ok(made)
        })
    }

    /// Adds an empty, incomplete layer below a new top. Returns it, and the inode for that top.
    pub(in crate::vdisk) async fn add_incomplete(
        &self,
        tx: &mut Transaction<'_>,
        disk: FileId,
        top: FileId,
        size: u64,
        purpose: Purpose,
    ) -> Result<((FileId, Lock), Inode)> {
        let made = self.store.reserve(2, purpose).await?;
        let id = FileId { addr: made.start, birth: made.birth };
        let (lock, mut base) = (self.dirs.init_lock(&made).await?, self.new_layer(size, None)?);
        (base.layer.frozen, base.layer.names) = (true, 0);
        (base.layer.disk, base.layer.filled) = (Some(disk.into()), Some(0));
        Self::add_child(&mut base, top)?;
        let above = self.new_layer(size, Some((id, &base)))?;
        tx.put_new_inode(made, base);
        // So the host that recovers this one resumes the fill.
        tx.list_orphan(Orphan::Layer(id));
        Ok(((id, lock), above))
    }

    /// Frees the data of a disk, which a source has instead. The disk must have no writer, and must
    /// equal `snapshot`, which is its only one, and is deleted. Durable on return.
    pub fn archive<'a>(
        &'a self,
        disk: FileId,
        snapshot: &'a [u8],
        description: &'a [u8],
        sources: &'a dyn Sources,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            let probed = Probed::of(self, sources, description, SourceMode::Archived).await?;
            let ends = probed.ends().await?;
            for (piece, bytes) in &ends {
                let own = self.read_snapshot(disk, snapshot, piece * PIECE, PIECE as usize).await?;
                ensure_equal(bytes, &own)?;
            }
            let replace = async || self.replace_data(disk, snapshot, &probed).await;
            let base = self.files.patiently(replace).await?;
            // Without them, as after a crash here, a listing of images waits for the source.
            drop(self.store_pieces(base, &ends, 0).await);
            self.data.fsync(disk).await
        })
    }

    async fn replace_data(&self, disk: FileId, name: &[u8], probed: &Probed<'_>) -> Result<Base> {
        let (guards, top, below) = self.lock_snapshot(disk, name, Top::Needed).await?;
        // A writer that comes later finds the same contents.
        self.files.admit(disk, Operation::Archive).await?;
        if self.held_snapshots(disk).await?.len() > 1 {
            return Err(Error::new(Kind::Busy, "the disk has snapshots"));
        }
        self.inodes.write_back_all(&guards).await?;
        self.ensure_unchanged(disk, top, name).await?;
        let [mut inode, mut old, mut lower] = [disk, top, below].map(|id| self.inodes.current(id));
        if old.size != probed.size {
            return Err(Error::new(Kind::Invalid, "the source has another size than the disk"));
        }
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        let made = self.store.reserve(2, Purpose::Metadata).await?;
        let (new, lock) =
            (FileId { addr: made.start, birth: made.birth }, self.dirs.init_lock(&made).await?);
        let ((layer, layer_lock), above) =
            self.add_incomplete(&mut tx, disk, new, old.size, Purpose::Metadata).await?;
        tx.put_new_inode(made, Inode { mtime: old.mtime, ..above });
        let mut store = tx.tree(disk.addr);
        let chunks = read_chunks(&store, &inode.xattrs, SOURCE_XATTR).await?;
        let edits = replacement_edits(chunks, SOURCE_XATTR, Some(&probed.record.encode()));
        edit_xattrs(&mut store, &mut inode.xattrs, &edits).await?;
        let mut table = snapshot_table(&mut inode);
        tree::remove(&mut store, &mut table, SNAPSHOTS_INLINE, name).await?;
        inode.blocks = inode.blocks.saturating_add_signed(store.nodes);
        // One record: a snapshot that outlived the old top would be a version without the layer.
        (inode.top, inode.content) = (Some(new.into()), Content::Tree(table));
        self.drop_name(&mut tx, top, &mut old)?;
        self.drop_name(&mut tx, below, &mut lower)?;
        [(disk, inode), (top, old.clone()), (below, lower)]
            .into_iter()
            .for_each(|(id, it)| tx.put_inode(id.addr, it));
        tx.prepare().await?;
        self.locks.insert_new(new.addr, lock);
        self.locks.insert_new(layer.addr, layer_lock);
        tx.apply();
        self.note_changed_layer(disk, layer);
        [top, below].iter().for_each(|id| self.chains.invalidate_chain(id.addr));
        self.inodes.state(disk).top.set(Some(new));
        drop(guards);
        self.reap_if_unused(top, &old);
        Ok(Base { disk, layer, size: probed.size })
    }

    /// The incomplete layer of a disk, and its record. A crash may have left only the record.
    pub(super) async fn find_source(
        &self,
        disk: FileId,
    ) -> Result<(Option<Base>, Option<SourceRecord>)> {
        let _operation = self.lifecycle.operation()?;
        let shared = match self.chains.lock_disk_shared(disk).await {
            Err(e) if e.kind == Kind::Invalid => return Err(Kind::Stale.into()),
            shared => shared?,
        };
        let found = (self.base_of(disk, shared.id).await?, self.held_record(disk).await?);
        self.chains.release_borrowed_soon(disk);
        Ok(found)
    }

    /// The source that a disk still needs, if any.
    pub fn source_of(&self, disk: FileId) -> Boxed<'_, Result<Option<DiskSource>>> {
        Box::pin(self.store.with_space(async move || {
            let guard = self.locks.acquire(disk).await?;
            let record = self.held_record(disk).await?;
            self.chains.release_borrowed_soon(disk);
            drop(guard);
            let Some(record) = record else { return Ok(None) };
            let (_disk, top, guard) = self.chains.lock_disk(disk).await?;
            self.inodes.write_back(&guard).await?;
            self.chains.release_borrowed_soon(disk);
            let Some(base) = self.base_of(disk, top).await? else { return Ok(None) };
            let chain = self.chains.chain_from(disk, Some(base.layer.into()), base.size).await?;
            let old = LockedVersion { chain, size: base.size, origin: None };
            let is_unchanged = self.are_equal(&old, &self.top_version(top).await?).await?;
            Ok(Some(DiskSource { record, is_unchanged }))
        }))
    }

    /// Has this host store all data of a disk. With a description, that replaces its source, if it
    /// agrees with all that has arrived. Returns `false` if the disk is complete.
    pub fn start_fill<'a>(
        &'a self,
        disk: FileId,
        other: Option<(&'a [u8], &'a dyn Sources)>,
    ) -> Boxed<'a, Result<bool>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            let (base, _) = self.find_source(disk).await?;
            let mut record = None;
            if let Some((base, (description, sources))) = base.zip(other) {
                let probed = Probed::of(self, sources, description, SourceMode::Filling).await?;
                self.compare_stored(base, &probed).await?;
                record = Some(probed.record);
            }
            if let Some(base) = base {
                self.store
                    .with_space(async || self.set_filling(base, record.clone()).await)
                    .await?;
                self.data.fsync(disk).await?;
            }
            self.chains.absences.demand(disk, Demand::Requested);
            Ok(base.is_some())
        })
    }

    async fn set_filling(&self, base: Base, new: Option<SourceRecord>) -> Result<()> {
        let (mut guards, _) = self.chains.lock_disk_and(base.disk, Some(base.layer)).await?;
        let disk = take_guard(&mut guards, base.disk)?;
        self.inodes.write_back(&disk).await?;
        if let Some(new) = new {
            self.files.replace_xattr_held(base.disk, SOURCE_XATTR, Some(&new.encode())).await?;
        }
        self.begin_fill(base).await?;
        drop(guards);
        self.chains.release_borrowed(vec![disk]).await
    }

    /// Lists the layer, and sets the mode. The caller holds the guards, and has written them back.
    pub(super) async fn begin_fill(&self, base: Base) -> Result<()> {
        self.locks.assert_guarded(base.disk);
        self.locks.assert_guarded(base.layer);
        if self.inodes.current_ref(base.layer).layer.filled.is_none() {
            return Ok(());
        }
        // First: after a crash in between, the entry is merely removed.
        let mut tx = self.store.begin(0, Purpose::Metadata).await?;
        tx.list_orphan(Orphan::Layer(base.layer));
        tx.finish().await?;
        match self.held_record(base.disk).await?.filter(|it| it.mode != SourceMode::Filling) {
            Some(record) => {
                let value = SourceRecord { mode: SourceMode::Filling, ..record }.encode();
                self.files.replace_xattr_held(base.disk, SOURCE_XATTR, Some(&value)).await
            }
            None => Ok(()),
        }
    }

    async fn compare_stored(&self, base: Base, probed: &Probed<'_>) -> Result<()> {
        if probed.size != base.size {
            return Err(Error::new(Kind::Invalid, "it has another size than the old source"));
        }
        let lock = async || self.chains.lock_disk_and(base.disk, Some(base.layer)).await;
        let list = async || {
            let _guards = lock().await?;
            self.stored_pieces(base).await
        };
        // One piece at a time, so that a guest waits for no source.
        for piece in self.store.with_space(list).await?.iter() {
            let read = async || {
                let _guards = lock().await?;
                let layer = Some(base.layer.into());
                let chain = self.chains.chain_from(base.disk, layer, base.size).await?;
                let mut own = vec![0; PIECE.min(base.size - piece * PIECE) as usize];
                self.data.read_chain(&chain, piece * PIECE, &mut own).await?;
                Ok(own)
            };
            let own = self.store.with_space(read).await?;
            ensure_equal(&probed.piece(piece).await?.1, &own)?;
        }
        Ok(())
    }

    /// Gives a source another description, which must lead to the same contents.
    pub async fn redescribe(
        &self,
        disk: FileId,
        old: &SourceRecord,
        description: Vec<u8>,
    ) -> Result<()> {
        self.options.ensure_writable()?;
        let new = SourceRecord { description, ..old.clone() };
        Box::pin(self.replace_record(disk, Some(old), Some(&new))).await
    }

    /// Turns all that has not arrived into zeroes. The source is kept. Durable on return.
    pub fn give_up_source(&self, disk: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            let (Some(base), _) = self.find_source(disk).await? else { return Ok(()) };
            // First, or a filler would release the source, which may come back. The record stays,
            // since it keeps clones away: after a crash in between, the command is repeated.
            let none = SourceRecord { mode: SourceMode::View, identity: 0, description: vec![] };
            self.replace_record(disk, None, Some(&none)).await?;
            self.store_pieces(base, &[], base.size.div_ceil(PIECE)).await?;
            self.chains.absences.forget(base.layer, |_| true);
            self.replace_record(disk, Some(&none), None).await?;
            self.data.fsync(disk).await
        })
    }

    /// Releases the source of a complete disk, and then removes its record. After a crash in
    /// between, the next writer repeats both.
    pub(super) async fn detach(
        &self,
        disk: FileId,
        record: Option<SourceRecord>,
        sources: &dyn Sources,
    ) -> Result<()> {
        let Some(record) = record.filter(|_| !self.options.read_only) else { return Ok(()) };
        self.release_source(record.clone(), sources).await;
        self.replace_record(disk, Some(&record), None).await
    }

    /// With `only`, spares the record of a disk that was archived since.
    async fn replace_record(
        &self,
        disk: FileId,
        only: Option<&SourceRecord>,
        new: Option<&SourceRecord>,
    ) -> Result<()> {
        let new = new.map(SourceRecord::encode);
        let replace = async || {
            let guard = self.locks.acquire(disk).await?;
            self.inodes.write_back(&guard).await?;
            if only.is_none() || self.held_record(disk).await?.as_ref() == only {
                self.files.replace_xattr_held(disk, SOURCE_XATTR, new.as_deref()).await?;
            }
            self.chains.release_borrowed(vec![guard]).await
        };
        self.store.with_space(replace).await
    }
}
