//! Direct I/O on the core thread, between the daemon's buffers and ranges that the core has mapped.

use futures_util::future::join_all;
use lunfs_core::env::{Bytes, Instant, IoError};
use lunfs_core::{DirectLun, Segment};

use super::UringLun;
use super::buffer::Buffer;
use super::errno::Op;

impl DirectLun for UringLun {
    type Buffer = Buffer;
    const UNIT: u64 = lunfs_format::BLOCK as u64;

    async fn read_range(&self, at: u64, len: usize) -> Result<Buffer, IoError> {
        let (buffer, outcome) = self.transfer(Op::Read, at, Buffer::unfilled(len)).await;
        outcome.map(|()| buffer)
    }

    async fn write_segments(
        &self,
        segments: &[Segment],
        until: Instant,
        data: Buffer,
    ) -> (Buffer, Vec<IoError>) {
        let op = Op::Write { fua: false, until };
        let address = |segment: &Segment| segment.at.expect("a direct write has no holes");
        if let [only] = segments {
            let (data, outcome) = self.transfer(op, address(only), data).await;
            return (data, Vec::from_iter(outcome.err()));
        }
        let data = Bytes::from_owner(data);
        let mut rest = data.clone();
        let writes = segments.iter().map(|segment| {
            self.transfer(op, address(segment), rest.split_to(segment.len as usize).into())
        });
        let done = join_all(writes).await;
        (data.into(), done.into_iter().filter_map(|(_, outcome)| outcome.err()).collect())
    }
}
