//! A file or snapshot as a block device: the operations that all export protocols share.
//!
//! The rules of writes, flushes and admission are those of the core's `BlockFile`.
//!
//! Invariants:
//! - No call of the volume copies more than a FUSE request does (`PIECE`). A longer read or write
//!   is split into sequential pieces and is not atomic.
//! - Reading beyond the end of a truncated file is an error, not zeroes.
//! - A snapshot is identified by its origin, so a later snapshot of the same name is never read.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;

use lunfs_core::export::{Admission, BlockFile};
use lunfs_core::range_lock::ImagePart;
use lunfs_core::{Attr, DiskVersion, Error, FileId, Kind, Result, Seek, SnapshotStatus, Volume};
use lunfs_sys::image_format::HEAD;

use super::connections::Connections;
use super::counts::IoCounts;
use super::raw::holds_image;
use crate::lun::{Buffer, UringLun};

/// Bytes per read or write of the volume, as with FUSE.
pub const PIECE: u64 = 1 << 20;
/// Bytes per direct I/O, slightly more than guests usually request at most.
pub const DIRECT_MAX: u32 = 2 << 20;
/// The volume's block size. Smaller first writes need a read-modify-write.
pub const BLOCK: u64 = 4096;

/// A range of bytes with the same block status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusRun {
    pub len: u64,
    /// The queried property: the range has data, or may have changed.
    pub is_set: bool,
}

/// An open file of the volume; closed when dropped.
pub struct ExportedFile {
    block: BlockFile,
    snapshot: Option<SnapshotStatus>,
    /// The base snapshot for changed-block queries.
    since: Option<SnapshotStatus>,
    pub connections: Connections,
    pub counts: Arc<IoCounts>,
    /// The LUN for all direct I/O, also of guest threads. Without it, the core serves each request.
    pub direct: Option<UringLun>,
    /// Identifies the disk to the guest.
    pub serial: String,
    /// The export number that owns its image locks.
    pub locked: Cell<Option<u64>>,
    /// The last answer to the connected guest.
    pub guest: Cell<Option<Admission>>,
    /// It was exported whatever its format.
    pub may_hold_image: bool,
    is_header_read: Cell<bool>,
    last_size: Cell<u64>,
}

impl std::ops::Deref for ExportedFile {
    type Target = BlockFile;

    fn deref(&self) -> &BlockFile {
        &self.block
    }
}

impl ExportedFile {
    /// Serves `block`, or that snapshot of it.
    pub async fn new(
        block: BlockFile,
        snapshot: Option<&str>,
        direct: Option<UringLun>,
    ) -> Result<Self> {
        let snapshot = match snapshot {
            Some(name) => Some(snapshot_named(&block.volume, block.id, name).await?),
            None => None,
        };
        Ok(ExportedFile {
            block,
            snapshot,
            since: None,
            connections: Connections::default(),
            counts: Arc::default(),
            direct,
            serial: String::new(),
            locked: Cell::new(None),
            guest: Cell::new(None),
            may_hold_image: false,
            is_header_read: Cell::new(false),
            last_size: Cell::new(0),
        })
    }

    /// Shows in the log and in `status` that a guest waits for space.
    pub fn note_no_space(&self, error: &Error) {
        self.counts.note_no_space();
        tracing::warn!(event = "export", "a guest waits for space: {error}");
    }

    pub fn snapshot(&self) -> Option<&SnapshotStatus> {
        self.snapshot.as_ref()
    }

    /// Sets the base snapshot for `changes`.
    pub async fn compare_with(&mut self, name: &str) -> Result<()> {
        self.since = Some(snapshot_named(&self.volume, self.id, name).await?);
        Ok(())
    }

    /// The identities of the snapshot and of the base snapshot, as far as it has them.
    pub fn origins(&self) -> Vec<FileId> {
        self.snapshot.iter().chain(&self.since).map(|found| found.origin).collect()
    }

    /// The locks that keep them while a client is connected.
    pub fn snapshot_markers(&self) -> Vec<ImagePart> {
        self.snapshot
            .iter()
            .chain(&self.since)
            .map(|found| ImagePart::snapshot(&found.name))
            .collect()
    }

    /// Whether the snapshot or the base snapshot is gone, even if another has its name.
    pub async fn has_lost_snapshot(&self) -> Result<bool> {
        if self.origins().is_empty() {
            return Ok(false);
        }
        let all = self.volume.disks.snapshots(self.id).await?;
        Ok(self.origins().iter().any(|origin| all.iter().all(|it| it.origin != *origin)))
    }

    /// The name of the base snapshot.
    pub fn since(&self) -> Option<&str> {
        self.since.as_ref().and_then(|found| std::str::from_utf8(&found.name).ok())
    }

    pub async fn size(&self) -> Result<u64> {
        match &self.snapshot {
            Some(snapshot) => Ok(snapshot.size),
            None => Ok(self.attributes().await?.size),
        }
    }

    /// Those of the file, with the size that clients see.
    pub async fn attributes(&self) -> Result<Attr> {
        let attr = self.block.attributes().await?;
        let size = self.snapshot.as_ref().map_or(attr.size, |snapshot| snapshot.size);
        self.last_size.set(size);
        Ok(Attr { size, ..attr })
    }

    /// Writes consecutive pieces, starting at `at`. `is_declined`: a guest thread has got no permit
    /// for direct I/O.
    pub async fn write(&self, mut at: u64, pieces: Vec<Buffer>, is_declined: bool) -> Result<()> {
        self.counts.copied.add(1);
        for piece in pieces {
            let len = piece.len() as u64;
            self.end_probe_of_image(at, len).await?;
            self.block.write(self.direct.as_ref().filter(|_| !is_declined), at, piece).await?;
            at += len;
        }
        Ok(())
    }

    /// Keeps a write from flagging a real image as raw. The header is read at the first write, when
    /// this host has the file, and at each probed one, since an image may replace the contents.
    async fn end_probe_of_image(&self, at: u64, len: u64) -> Result<()> {
        let last_sector = self.last_size.get().saturating_sub(HEAD as u64);
        let is_due = !self.is_header_read.get() || at < HEAD as u64 || at + len > last_sector;
        if self.may_hold_image && self.probe.get().is_some() && is_due {
            if Box::pin(holds_image(&self.volume, self.id)).await? {
                self.expect_image();
            }
            self.is_header_read.set(true);
        }
        Ok(())
    }

    /// Notes that the header is a program's and no guest's, if the export admits images.
    pub fn expect_image(&self) {
        if self.may_hold_image {
            self.probe.set(None);
        }
    }

    /// Reads a whole range, in pieces.
    pub async fn read(&self, at: u64, len: u32) -> Result<Vec<Buffer>> {
        self.counts.copied.add(1);
        self.write_back_mappings(at, len.into()).await;
        let mut read = Vec::new();
        for (at, len) in pieces(at, len) {
            if let Some(lun) = &self.direct
                && let Some(segments) = self.read_direct(lun, at..at + len as u64).await?
            {
                read.extend(segments);
                continue;
            }
            let piece = match &self.snapshot {
                Some(found) => {
                    self.volume.disks.read_snapshot(self.id, &found.name, at, len).await?
                }
                None => self.block.read(at, len).await?,
            };
            if piece.len() < len {
                return Err(self.truncated());
            }
            read.push(piece.into());
        }
        self.ensure_same_snapshot().await?;
        Ok(read)
    }

    /// A layer is named only once, so if the name still refers to our snapshot, it did during the
    /// read.
    async fn ensure_same_snapshot(&self) -> Result<()> {
        let Some(ours) = &self.snapshot else { return Ok(()) };
        match find_snapshot(&self.volume, self.id, &ours.name).await? {
            Some(found) if found.origin == ours.origin => Ok(()),
            _ => Err(Error::new(Kind::Stale, format!("the snapshot \"{}\" is gone", self.name))),
        }
    }

    /// The allocation status of at most `len` bytes from `at`, in one to about `count_max` runs.
    pub async fn extents(&self, at: u64, len: u64, count_max: usize) -> Result<Vec<StatusRun>> {
        let end = at + len;
        let mut extents = StatusRuns { at, list: Vec::new() };
        if let Some(found) = &self.snapshot {
            let moment = DiskVersion { disk: self.id, snapshot: Some(&found.name) };
            let (mut next, wanted) = (at, [found.origin]);
            while extents.at < end && extents.list.len() < count_max {
                let page = self.volume.disks.map(moment, next).await?;
                ensure_origins(&page.origins, &wanted, &self.name)?;
                for run in page.runs {
                    extents.extend_to((run.at + run.len).min(end), run.has_data());
                }
                next = page.next.unwrap_or(end);
            }
            return Ok(extents.list);
        }
        if self.is_anchored() {
            extents.extend_to(end, true);
        }
        self.write_back_mappings(at, len).await;
        while extents.at < end && extents.list.len() < count_max {
            let from = extents.at;
            let Some(data) = self.seek(from..end, Seek::Data).await? else {
                let size = self.size().await?;
                if size <= from && extents.list.is_empty() {
                    return Err(self.truncated());
                }
                extents.extend_to(end.min(size), false);
                break;
            };
            extents.extend_to(data.min(end), false);
            if data < end {
                // After a concurrent punch the hole may start at `data`.
                let hole = self.seek(data..end, Seek::Hole).await?.unwrap_or(end);
                extents.extend_to(hole.min(end).max(data + 1), true);
            }
        }
        Ok(extents.list)
    }

    /// Like `extents`, for the ranges that may have changed since the base snapshot.
    pub async fn changes(&self, at: u64, len: u64, count_max: usize) -> Result<Vec<StatusRun>> {
        let since = self.since.as_ref().ok_or(Kind::Invalid)?;
        let name = self.snapshot.as_ref().map(|found| found.name.as_slice());
        let moment = DiskVersion { disk: self.id, snapshot: name };
        let wanted = self.origins();
        let (end, mut next) = (at + len, at);
        let mut extents = StatusRuns { at, list: Vec::new() };
        while extents.at < end && extents.list.len() < count_max {
            let page = self.volume.disks.changes((self.id, &since.name), moment, next).await?;
            ensure_origins(&page.origins, &wanted, &String::from_utf8_lossy(&since.name))?;
            for run in page.runs {
                extents.extend_to(run.at.min(end), false);
                extents.extend_to((run.at + run.len).min(end), true);
            }
            next = page.next.unwrap_or(end);
            extents.extend_to(next.min(end), false);
        }
        Ok(extents.list)
    }

    /// `None` if the rest of the file has no match.
    async fn seek(&self, range: Range<u64>, what: Seek) -> Result<Option<u64>> {
        match self.volume.data.seek_before(self.id, range, what).await {
            Err(e) if e.kind == Kind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    fn truncated(&self) -> Error {
        Error::new(Kind::Io, format!("{} was truncated while exported", self.name))
    }
}

impl Drop for ExportedFile {
    fn drop(&mut self) {
        if let Some(export) = self.locked.get() {
            // The export failed to start, or ended with requests in flight.
            self.volume.file_locks.spawn_unlock_image(self.id, export);
        }
    }
}

/// Fails if a snapshot's name now refers to another snapshot.
fn ensure_origins(found: &[FileId], wanted: &[FileId], name: &str) -> Result<()> {
    match found == wanted {
        true => Ok(()),
        false => Err(Error::new(Kind::Stale, format!("the snapshot \"{name}\" is gone"))),
    }
}

async fn snapshot_named(volume: &Volume, disk: FileId, name: &str) -> Result<SnapshotStatus> {
    let found = find_snapshot(volume, disk, name.as_bytes()).await?;
    let missing = || Error::new(Kind::NotFound, format!("the disk has no snapshot \"{name}\""));
    found.ok_or_else(missing)
}

async fn find_snapshot(
    volume: &Volume,
    disk: FileId,
    name: &[u8],
) -> Result<Option<SnapshotStatus>> {
    let all = volume.disks.snapshots(disk).await?;
    Ok(all.into_iter().find(|found| found.name == name))
}

/// Builds a list of consecutive runs.
struct StatusRuns {
    at: u64,
    list: Vec<StatusRun>,
}

impl StatusRuns {
    fn extend_to(&mut self, to: u64, is_set: bool) {
        if to <= self.at {
            return;
        }
        let len = to - self.at;
        self.at = to;
        match self.list.last_mut() {
            Some(last) if last.is_set == is_set => last.len += len,
            _ => self.list.push(StatusRun { len, is_set }),
        }
    }
}

/// Splits a range at multiples of `PIECE`.
pub fn pieces(at: u64, len: u32) -> impl Iterator<Item = (u64, usize)> {
    let end = at.saturating_add(len.into());
    let mut next = at;
    std::iter::from_fn(move || {
        let from = next;
        next = end.min((from / PIECE + 1).saturating_mul(PIECE));
        let len = usize::try_from(next - from).expect("a piece fits the address space");
        (from < end).then_some((from, len))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_cover_a_range_and_end_at_their_multiples() {
        let all = |at, len| pieces(at, len).collect::<Vec<_>>();
        assert_eq!(all(5, 0), []);
        // Clients may send any offset.
        assert_eq!(all(u64::MAX - 9, 0), []);
        assert_eq!(all(u64::MAX - 9, 20), [(u64::MAX - 9, 9)]);
        assert_eq!(all(5, 7), [(5, 7)]);
        assert_eq!(all(PIECE - 1, 2), [(PIECE - 1, 1), (PIECE, 1)]);
        assert_eq!(all(0, 3 << 20).len(), 3);
        assert_eq!(all(1, 32 << 20).len(), 33);
        let far = (1 << 56) - 10;
        assert_eq!(all(far, 10), [(far, 10)]);
    }

    #[test]
    fn status_runs_are_consecutive_and_never_empty() {
        let mut extents = StatusRuns { at: 10, list: Vec::new() };
        extents.extend_to(10, false);
        extents.extend_to(14, true);
        extents.extend_to(12, false);
        extents.extend_to(18, false);
        extents.extend_to(20, false);
        let hole = StatusRun { len: 6, is_set: false };
        assert_eq!(
            extents.list,
            [StatusRun { len: 4, is_set: true }, hole],
            "equal runs are merged"
        );
    }
}
