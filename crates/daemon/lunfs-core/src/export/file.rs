//! One export's handle of a file.
//!
//! Invariant: a write to a sector that tools probe for an image format is never direct, and
//! `RAW_XATTR` is durable before it makes the file resemble an image.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use lunfs_format::xattr::RAW_XATTR;
use lunfs_format::{Access, SECTOR};
use lunfs_rules::disk_state::{Condition, Operation};

use super::anchored::{Anchor, ensure_shared};
use super::boot_trace::BootTrace;
use super::machine::{Client, Machine};
use super::redo_log::RedoLog;
use super::standby::Incoming;
use crate::error::Result;
use crate::map_cache::MapCache;
use crate::types::{Attr, Boxed, FileId, XattrMode};
use crate::volume::Volume;

/// Whether a file with this first and last sector resembles an image of another format.
pub type ImageProbe = fn(&[u8], &[u8]) -> bool;

/// What a writable export has besides.
pub struct Writable {
    /// The file's log on this mount.
    pub redo_log: Rc<RedoLog>,
    /// The export number that owns its writer lock. `None`: the file is shared on purpose.
    pub writer_lock: Option<u64>,
}

/// A file as a block device; closed when dropped.
pub struct BlockFile {
    /// Its volume.
    pub volume: Rc<Volume>,
    /// The file, or the disk of a snapshot.
    pub id: FileId,
    /// The last component of its path when it was exported, for messages.
    pub name: String,
    /// It is a disk, which has one writer.
    pub is_disk: bool,
    /// Set while a raw file may come to resemble an image.
    pub probe: Cell<Option<ImageProbe>>,
    /// Learns of each read and write of a client.
    pub boot_trace: Arc<BootTrace>,
    pub(super) machine: Rc<dyn Machine>,
    /// Of the handle. A snapshot has none, since other hosts may use or delete its disk.
    pub(super) access: Option<Access>,
    pub(super) writable: Option<Writable>,
    pub(super) anchor: Option<Anchor>,
    /// The map for direct I/O, on the core thread and on guest threads.
    pub cache: Arc<MapCache>,
    /// The size last reported to clients.
    end: Cell<u64>,
    /// The connections that are admitted, and how many more are being admitted.
    pub(super) admitted: RefCell<Vec<Option<Client>>>,
    pub(super) entering: Cell<usize>,
    /// The connections that wait for the file without holding anything of it.
    pub(super) standbys: RefCell<Vec<Option<Client>>>,
    /// The last client that could not resume.
    pub(super) refused: Cell<Option<Client>>,
    /// See `expect_migration`.
    pub(super) incoming: Incoming,
    pub(super) commits: super::flush_log::Commits,
    /// The handle of its marker, while it is parked.
    pub(super) parked_as: Cell<Option<u64>>,
    /// Its handle is writable, and marked as idle.
    is_idle: Cell<bool>,
    /// Its mount has become read-only.
    is_write_protected: Cell<bool>,
}

impl BlockFile {
    /// The disk of a snapshot, which is not opened.
    pub fn of_snapshot(volume: &Rc<Volume>, machine: &Rc<dyn Machine>, id: FileId) -> BlockFile {
        BlockFile::new(volume, machine, id)
    }

    fn new(volume: &Rc<Volume>, machine: &Rc<dyn Machine>, id: FileId) -> BlockFile {
        BlockFile {
            volume: Rc::clone(volume),
            id,
            name: String::new(),
            is_disk: false,
            probe: Cell::new(None),
            boot_trace: Arc::default(),
            machine: Rc::clone(machine),
            access: None,
            writable: None,
            anchor: None,
            cache: Arc::default(),
            end: Cell::new(0),
            admitted: RefCell::default(),
            entering: Cell::new(0),
            standbys: RefCell::default(),
            refused: Cell::new(None),
            incoming: Incoming::default(),
            commits: Default::default(),
            parked_as: Cell::new(None),
            is_idle: Cell::new(false),
            is_write_protected: Cell::new(false),
        }
    }

    /// Opens a file, without becoming the user of a disk.
    pub fn open<'a>(
        volume: &'a Rc<Volume>,
        machine: &'a Rc<dyn Machine>,
        id: FileId,
        writable: Option<Writable>,
    ) -> Boxed<'a, Result<BlockFile>> {
        Box::pin(async move {
            let access = if writable.is_some() { Access::Write } else { Access::Read };
            let is_anchored = match volume.files.open(id, access).await {
                Err(e)
                    if e.refusal.as_ref().is_some_and(|it| it.condition == Condition::Anchored) =>
                {
                    ensure_shared(writable.as_ref())?;
                    volume.files.open_by(id, access, Operation::Export).await.map(|_| true)?
                }
                opened => opened.map(|_| false)?,
            };
            if access == Access::Write {
                volume.inodes.begin_uncached_writes(id).await;
            }
            let mut file = BlockFile::new(volume, machine, id);
            (file.access, file.writable) = (Some(access), writable);
            file.set_idle(true);
            file.is_disk = volume.files.getattr(id).await?.is_disk;
            if is_anchored || (access == Access::Read && volume.files.is_anchored(id).await?) {
                file.take_anchor().await?;
            }
            Ok(file)
        })
    }

    /// The same for either disk of a move. Nothing is served until `Handles::unpark` allows it.
    pub fn open_in_move<'a>(
        volume: &'a Rc<Volume>,
        machine: &'a Rc<dyn Machine>,
        id: FileId,
        writable: Option<Writable>,
    ) -> Boxed<'a, Result<BlockFile>> {
        Box::pin(async move {
            volume.files.admit_transfer(id, writable.is_some());
            let opened = BlockFile::open(volume, machine, id, writable).await;
            volume.files.admit_transfer(id, false);
            opened
        })
    }

    pub(super) fn end_parking(&self) {
        if let Some(marker) = self.parked_as.take() {
            self.volume.files.parked.borrow_mut().retain(|it| it.marker != marker);
        }
    }

    /// Whether clients may only read.
    pub fn is_read_only(&self) -> bool {
        self.writable.is_none()
    }

    /// Whether writes are refused now, also if the export is writable.
    pub fn refuses_writes(&self) -> bool {
        self.is_read_only() || self.is_write_protected.get()
    }

    /// Refuses new writes, or admits them again. Acknowledged ones are still replayed and flushed.
    pub fn set_write_protected(&self, is_protected: bool) {
        self.is_write_protected.set(is_protected);
        self.cache.clear();
    }

    /// The export number that owns its writer lock. `None`: it is read-only or shared.
    pub fn writer_lock(&self) -> Option<u64> {
        self.writable.as_ref()?.writer_lock
    }

    /// Whether its clients write beside others on purpose.
    pub(super) fn is_shared(&self) -> bool {
        self.writable.as_ref().is_some_and(|writable| writable.writer_lock.is_none())
    }

    pub(super) fn redo_log(&self) -> Option<&Rc<RedoLog>> {
        self.writable.as_ref().map(|writable| &writable.redo_log)
    }

    /// The file's current size.
    pub async fn size(&self) -> Result<u64> {
        Ok(self.attributes().await?.size)
    }

    /// The file's attributes, with its current size.
    pub async fn attributes(&self) -> Result<Attr> {
        let attr = match &self.anchor {
            Some(anchor) => Box::pin(self.follow_growth(anchor)).await?,
            None => self.volume.files.getattr(self.id).await?,
        };
        if self.end.replace(attr.size) != attr.size {
            // Another extent now has the last sector, whose writes may be inspected.
            self.cache.clear();
        }
        Ok(attr)
    }

    /// Reads at most `len` bytes through the core; fewer at the end of the file.
    pub async fn read(&self, at: u64, len: usize) -> Result<Vec<u8>> {
        match self.is_anchored() {
            true => Box::pin(self.read_anchored(at, len as u64)).await,
            false => self.volume.data.read(self.id, at, len).await,
        }
    }

    /// Writes back pages that local processes dirtied through `mmap`. A writable export excludes
    /// such mappings (`begin_uncached_writes`).
    pub async fn write_back_mappings(&self, at: u64, len: u64) {
        if self.access == Some(Access::Read) && !self.is_anchored() {
            self.volume.inodes.flush_pages(self.id, at, len).await;
        }
    }

    pub(super) fn set_idle(&self, is_idle: bool) {
        if !self.is_read_only() && self.is_idle.replace(is_idle) != is_idle {
            self.volume.files.set_idle(self.id, is_idle);
        }
    }

    /// Whether a write touches a probed sector and must be inspected first.
    pub(super) fn touches_probed_sector(&self, at: u64, len: u64) -> bool {
        at < self.unprobed().start || at.saturating_add(len) > self.unprobed().end
    }

    /// The bytes whose writes need no inspection.
    pub(super) fn unprobed(&self) -> Range<u64> {
        self.probe.get().map_or(0..u64::MAX, |_| SECTOR as u64..self.last_sector())
    }

    fn last_sector(&self) -> u64 {
        self.end.get().saturating_sub(SECTOR as u64)
    }

    /// Sets `RAW_XATTR` if this write would make the file resemble an image.
    pub(super) fn keep_raw<'a>(&'a self, at: u64, bytes: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let head = self.sector_after(0, at, bytes).await?;
            let tail = self.sector_after(self.last_sector(), at, bytes).await?;
            if self.probe.get().is_some_and(|resembles_image| resembles_image(&head, &tail)) {
                // Durable before the write. In the opposite order, a crash between the two would
                // leave a raw file that is indistinguishable from an image.
                self.volume.files.set_xattr(self.id, RAW_XATTR, b"1", XattrMode::Any).await?;
                self.volume.data.fsync(self.id).await?;
                self.probe.set(None);
            }
            Ok(())
        })
    }

    /// The sector at `start` as it will be once `bytes` are written at `at`.
    async fn sector_after(&self, start: u64, at: u64, bytes: &[u8]) -> Result<Vec<u8>> {
        let mut sector = self.volume.data.read(self.id, start, SECTOR).await?;
        sector.resize(SECTOR, 0);
        for (offset, byte) in (start..).zip(&mut sector) {
            let written = offset.checked_sub(at).and_then(|i| bytes.get(usize::try_from(i).ok()?));
            *byte = written.copied().unwrap_or(*byte);
        }
        Ok(sector)
    }
}

impl Drop for BlockFile {
    fn drop(&mut self) {
        self.end_parking();
        self.drop_anchor();
        if let Some(log) = self.redo_log() {
            if self.volume.has_lost_writes() {
                log.set_lost_writes();
            }
            log.close();
        }
        self.set_idle(false);
        if let Some(export) = self.writer_lock() {
            // The export ended with requests in flight.
            self.volume.file_locks.spawn_unlock_image(self.id, export);
        }
        if !self.is_read_only() {
            self.volume.inodes.end_uncached_writes(self.id);
        }
        if let Some(access) = self.access {
            self.volume.files.close(self.id, access);
        }
    }
}
