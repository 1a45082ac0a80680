//! Direct I/O from its permit to its end. The buffers and the requests are the caller's.
//!
//! Invariants:
//! - Every caller of direct I/O, on any thread, acts on `DirectEnd::decide`.
//! - The futures are never dropped early: the blocks could then move with I/O in flight.

use std::ops::Range;

use futures_util::future::join_all;

use super::DataPath;
use super::direct::DirectIo;
use crate::device::policy::{Action, Failed, Origin, Request, decide};
use crate::env::{Instant, IoError};
use crate::error::{Error, Kind, Result};
use crate::inode::map::BLOCK_SIZE;
use crate::map_cache::{CachedIo, Segment, are_aligned};

/// Requests to the LUN that bypass the core, with the caller's buffers.
pub trait DirectLun {
    /// Data to write, or data that was read.
    type Buffer: AsRef<[u8]> + From<Vec<u8>> + Send + 'static;
    /// The alignment of its reads, in bytes.
    const UNIT: u64;
    /// Reads aligned bytes.
    fn read_range(
        &self,
        at: u64,
        len: usize,
    ) -> impl Future<Output = std::result::Result<Self::Buffer, IoError>>;
    /// Writes consecutive parts of `data` to the segments, submitting none at or after `until`
    /// (R1). Returns the data and the errors once no part is in flight.
    fn write_segments(
        &self,
        segments: &[Segment],
        until: Instant,
        data: Self::Buffer,
    ) -> impl Future<Output = (Self::Buffer, Vec<IoError>)>;
}

/// Permission for one direct I/O. It must outlive the I/O, or the blocks could move meanwhile.
pub enum DirectPermit {
    /// From a lookup under the file's guards.
    Mapped(Box<DirectIo>),
    /// From a map cache.
    Cached(CachedIo),
}

impl From<DirectIo> for DirectPermit {
    fn from(direct: DirectIo) -> DirectPermit {
        DirectPermit::Mapped(Box::new(direct))
    }
}

impl DirectPermit {
    fn parts(&self) -> (&[Segment], Instant) {
        match self {
            DirectPermit::Mapped(direct) => (&direct.segments, direct.until),
            DirectPermit::Cached(cached) => (&cached.segments, cached.until),
        }
    }
}

/// What follows direct I/O once none of its requests is in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirectEnd {
    /// The client may be answered.
    Complete,
    /// It must be repeated through the core. Parts of a write may have landed.
    Repeat,
    /// A write failed and may still land, so the host must self-fence.
    InDoubt(String),
}

impl DirectEnd {
    /// Judges the errors of all its requests. Here `Failed` also stands for short I/O, of which
    /// nothing lands later. `is_late`: the permit's deadline has passed.
    pub fn decide(is_write: bool, errors: &[IoError], is_late: impl FnOnce() -> bool) -> DirectEnd {
        let request = if is_write { Request::Write } else { Request::Read };
        let failed = Failed { origin: Origin::Direct, request, failures: 0, is_array: false };
        if let Some(error) = errors.iter().find(|it| decide(it, failed) != Action::OtherPath) {
            return DirectEnd::InDoubt(format!("a write of file data failed: {error}"));
        }
        // R1: this host may have been fenced during a late read.
        let is_complete = errors.is_empty() && (is_write || !is_late());
        if is_complete { DirectEnd::Complete } else { DirectEnd::Repeat }
    }

    /// Ends cached I/O that is not in doubt, on any thread. Returns what follows now.
    pub fn of_cached(self, cached: CachedIo) -> DirectEnd {
        assert!(!matches!(self, DirectEnd::InDoubt(_)), "R19: the host must self-fence first");
        if self == DirectEnd::Complete && cached.complete() { self } else { DirectEnd::Repeat }
    }
}

/// Whether a range consists of the volume's blocks.
pub fn is_whole_blocks(range: &Range<u64>) -> bool {
    !range.is_empty() && [range.start, range.end].iter().all(|n| n.is_multiple_of(BLOCK_SIZE))
}

impl DataPath {
    /// Returns the permit of a direct I/O that has ended, and what follows now.
    pub fn end_direct(&self, permit: DirectPermit, end: DirectEnd) -> DirectEnd {
        match (permit, &end) {
            (DirectPermit::Mapped(direct), end) => direct.end(end),
            // While the permit lives: its end lets the file's lock go.
            (DirectPermit::Cached(_write), DirectEnd::InDoubt(why)) => {
                self.device.self_fence(why);
            }
            (DirectPermit::Cached(cached), _) => return end.of_cached(cached),
        }
        end
    }

    /// Reads a buffer for each segment. `None`: the caller must use `read`.
    pub async fn read_direct<L: DirectLun>(
        &self,
        lun: &L,
        permit: DirectPermit,
    ) -> Result<Option<Vec<L::Buffer>>> {
        let (segments, until) = permit.parts();
        if !are_aligned(segments, L::UNIT) {
            return Ok(None);
        }
        let reads = segments.iter().map(async |&Segment { at, len }| match at {
            Some(at) => lun.read_range(at, len as usize).await,
            None => Ok(vec![0; len as usize].into()),
        });
        let read: std::result::Result<Vec<_>, _> = join_all(reads).await.into_iter().collect();
        let errors = read.as_ref().err().map(std::slice::from_ref).unwrap_or_default();
        let end = DirectEnd::decide(false, errors, || self.device.now() >= until);
        if let DirectPermit::Mapped(direct) = permit {
            Box::pin(direct.confirm_read()).await?;
        }
        Ok(read.ok().filter(|_| end == DirectEnd::Complete))
    }

    /// Writes the permitted blocks. Returns the data if the caller must use `write`.
    pub async fn write_direct<L: DirectLun>(
        &self,
        lun: &L,
        mut permit: DirectPermit,
        data: L::Buffer,
    ) -> Result<Option<L::Buffer>> {
        if let DirectPermit::Cached(cached) = &mut permit
            && cached.needs_entry()
            && !cached.log_copy(data.as_ref())
        {
            return Ok(Some(data));
        }
        let (segments, until) = permit.parts();
        assert!(segments.iter().all(|it| it.at.is_some()), "R10: a direct write has no holes");
        let (data, errors) = lun.write_segments(segments, until, data).await;
        match self.end_direct(permit, DirectEnd::decide(true, &errors, || false)) {
            DirectEnd::Complete => Ok(None),
            DirectEnd::Repeat => Ok(Some(data)),
            DirectEnd::InDoubt(why) => Err(Error::new(Kind::Stopped, why)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DirectEnd::{Complete, InDoubt, Repeat};
    use super::*;

    #[test]
    fn only_a_write_that_may_still_land_self_fences() {
        let (refused, doubt) = (IoError::Refused(String::new()), IoError::InDoubt("t".into()));
        let fences = InDoubt("a write of file data failed: in doubt: t".into());
        for (is_write, errors, is_late, end) in [
            (true, vec![], true, Complete),
            (false, vec![], false, Complete),
            (false, vec![], true, Repeat),
            (false, vec![doubt.clone()], false, Repeat),
            (true, vec![refused.clone(), IoError::LeaseExpired], false, Repeat),
            (true, vec![refused, doubt], false, fences),
        ] {
            assert_eq!(DirectEnd::decide(is_write, &errors, || is_late), end, "{errors:?}");
        }
    }
}
