//! Direct I/O on the core thread, between the daemon's buffers and ranges that the core has mapped.
//!
//! The futures must not be dropped early: the blocks could then move with I/O in flight.

use futures_util::future::join_all;
use lunfs_core::env::{Bytes, Instant};
use lunfs_core::policy::{Request, may_repeat_direct};
use lunfs_core::{CachedIo, DirectIo, Error, Kind, Result, Segment, Volume};
use lunfs_format::BLOCK;

use super::UringLun;
use super::buffer::Buffer;
use super::errno::Op;
use crate::sys::clock::boottime;

impl UringLun {
    /// Whether a range qualifies: it consists of whole blocks.
    pub(crate) fn is_direct_range(at: u64, len: usize) -> bool {
        len > 0 && at.is_multiple_of(BLOCK as u64) && len.is_multiple_of(BLOCK)
    }

    /// Reads a buffer for each segment. `None`: the caller must read through the core.
    pub(crate) async fn read_direct(&self, direct: DirectIo) -> Result<Option<Vec<Buffer>>> {
        let read = self.read_segments(&direct.segments).await;
        direct.confirm_read().await.map(|()| read)
    }

    /// Reads a range from a map cache. `None`: the caller must read through the core.
    pub(crate) async fn read_cached(&self, cached: CachedIo) -> Option<Vec<Buffer>> {
        // R1: this host may have been fenced during the read.
        self.read_segments(&cached.segments).await.filter(|_| boottime() < cached.until)
    }

    /// Overwrites the mapped blocks. Returns the data if the caller must write it through the core.
    pub(crate) async fn write_direct(
        &self,
        direct: DirectIo,
        data: Buffer,
    ) -> Result<Option<Buffer>> {
        let written = self.write_segments(&direct.segments, direct.until, data).await;
        match &written {
            // Also after a refusal: other parts may have landed, which the next flush must cover.
            Ok(_) => direct.complete_write(),
            Err(error) => direct.self_fence(&error.what),
        }
        written
    }

    /// Overwrites a range from a map cache, with the results of `write_direct`.
    pub(crate) async fn write_cached(
        &self,
        (volume, cached): (&Volume, CachedIo),
        data: Buffer,
    ) -> Result<Option<Buffer>> {
        let written = self.write_segments(&cached.segments, cached.until, data).await;
        written.inspect_err(|error| volume.data.fail_cached_write(cached, &error.what))
    }

    async fn read_segments(&self, segments: &[Segment]) -> Option<Vec<Buffer>> {
        let is_whole = |it: &Segment| Self::is_direct_range(it.at.unwrap_or(0), it.len as usize);
        if !segments.iter().all(is_whole) {
            return None;
        }
        let reads = segments.iter().map(async |Segment { at, len }| {
            let Some(at) = at else { return Some(vec![0; *len as usize].into()) };
            let (buffer, outcome) =
                self.transfer(Op::Read, *at, Buffer::unfilled(*len as usize)).await;
            outcome.is_ok().then_some(buffer)
        });
        join_all(reads).await.into_iter().collect()
    }

    /// Returns the data if a part was not written. After an error the caller must self-fence.
    async fn write_segments(
        &self,
        segments: &[Segment],
        until: Instant,
        data: Buffer,
    ) -> Result<Option<Buffer>> {
        let op = Op::Write { fua: false, until };
        let address = |segment: &Segment| segment.at.expect("a direct write has no holes");
        let (data, errors) = match segments {
            [only] => {
                let (data, outcome) = self.transfer(op, address(only), data).await;
                (data, Vec::from_iter(outcome.err()))
            }
            several => {
                let data = Bytes::from_owner(data);
                let mut rest = data.clone();
                let writes = several.iter().map(|segment| {
                    self.transfer(op, address(segment), rest.split_to(segment.len as usize).into())
                });
                let done = join_all(writes).await;
                (data.into(), done.into_iter().filter_map(|(_, outcome)| outcome.err()).collect())
            }
        };
        match errors.iter().find(|error| !may_repeat_direct(error, Request::Write)) {
            Some(error) => {
                Err(Error::new(Kind::Stopped, format!("a write of file data failed: {error}")))
            }
            None => Ok((!errors.is_empty()).then_some(data)),
        }
    }
}
