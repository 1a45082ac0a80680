//! `copy_file_range`: copies data inside the daemon, and preserves holes.

use lunfs_core::{Fallocate, FileId, Kind, Seek, Writer};
use rustix::io::Errno;

use super::device::FuseResult;
use super::server::Server;
use crate::fuse_wire::translate::OrErrno as _;

/// The chunk size of a copy, and the most data that one request copies.
const COPY_CHUNK: u64 = 1 << 20;
const COPIED_MAX: u64 = 32 << 20;
/// A short copy ends at a multiple of this.
const BLOCK: u32 = 4096;

impl Server {
    /// Copies between two (handle, offset) positions, preserving holes, and returns the byte count.
    /// It stops at the source's EOF, or after `COPIED_MAX` bytes of data so that the caller stays
    /// killable.
    pub async fn copy(
        &self,
        from: (u64, u64),
        to: (u64, u64),
        len: u64,
        writer: Writer,
    ) -> FuseResult<u32> {
        let source = self.file_of(0, Some(from.0))?;
        let target = self.file_to_change(to.0)?;
        let size = self.volume.files.getattr(source).await.or_errno()?.size;
        self.open_files.revalidate(source, size).await;
        self.open_files.flush_for_direct_read(source, from.1, len).await;
        if self.open_files.may_lose_stores(target, to.1, len) {
            // The kernel then copies through the page cache.
            return Err(Errno::XDEV);
        }
        self.prepare_change(target, writer).await?;
        let available = len.min(size.saturating_sub(from.1));
        let copying = self.copy_direct(source, from.1, target, to.1, len);
        let copied = self.open_files.write_direct(target, to.1, available, copying).await?;
        Ok(u32::try_from(copied).expect("the length is capped"))
    }

    async fn copy_direct(
        &self,
        source: FileId,
        from: u64,
        target: FileId,
        to: u64,
        len: u64,
    ) -> FuseResult<u64> {
        let size = self.volume.files.getattr(source).await.or_errno()?.size;
        let len = len.min(size.saturating_sub(from)).min(u64::from(u32::MAX / BLOCK * BLOCK));
        let (mut done, mut moved) = (0, 0);
        while done < len && moved < COPIED_MAX {
            let (at, to, rest) = (from + done, to + done, len - done);
            let data = match self.volume.data.seek(source, at, Seek::Data).await {
                Err(error) if error.kind == Kind::NotFound => at + rest,
                found => found.or_errno()?,
            };
            let hole = rest.min(data - at);
            if hole > 0 {
                let punch = self.volume.data.fallocate(target, to, hole, Fallocate::PunchHole);
                punch.await.or_errno()?;
                done += hole;
                continue;
            }
            let chunk = at..at + rest.min(COPY_CHUNK);
            let end = match self.volume.data.seek_before(source, chunk, Seek::Hole).await {
                // The file was truncated concurrently.
                Err(error) if error.kind == Kind::NotFound => break,
                found => found.or_errno()?,
            };
            let chunk = rest.min(end - at).min(COPY_CHUNK);
            let bytes = self.volume.data.read(source, at, chunk as usize).await.or_errno()?;
            if bytes.is_empty() {
                break;
            }
            let read = bytes.len() as u64;
            self.volume.data.write(target, to, bytes).await.or_errno()?;
            (done, moved) = (done + read, moved + read);
        }
        let end = to + done;
        if done > 0 && self.volume.files.getattr(target).await.or_errno()?.size < end {
            // The copy ends in a hole. Setting the size could truncate another host's append.
            self.volume.data.write(target, end - 1, vec![0]).await.or_errno()?;
        }
        self.note_change(target, end);
        Ok(done)
    }
}
