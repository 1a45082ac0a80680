//! Reads an abandoned flush log, for the replay, the checker and the repair.
//!
//! The first invalid record ends the log, unless a later one shows that it was durable. A record
//! that cannot be read may have been flushed, and counts as durable. No other unreadable block
//! matters.

use std::collections::BTreeMap;
use std::ops::Range;

use lunfs_format::{BLOCK, BlockNo, FlushLog, FlushRecord, LayerRef, VolumeId};

use super::headers::UNREADABLE;
use crate::env::Bytes;
use crate::error::{Error, Kind, Result};

/// The blocks of one read, and those behind a record that are searched for a further head. That is
/// about four of the longest records.
const REACH: u64 = 256;

/// A write in a record.
#[derive(Debug, PartialEq, Eq)]
pub struct RecordedWrite {
    /// Its offset in the disk.
    pub at: u64,
    /// Its bytes.
    pub data: Bytes,
    /// The positions of its record.
    pub record: Range<u64>,
}

/// What a replay finds in a log.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FlushedWrites {
    /// Oldest first.
    pub writes: Vec<RecordedWrite>,
    /// The positions of lost records. A filler for each leaves a log that can be replayed.
    pub gaps: Vec<Range<u64>>,
    /// The failure of a read in one of them.
    pub unreadable: Option<Error>,
    /// No replay needs a block from this position on.
    pub unused: u64,
}

impl FlushedWrites {
    /// The size that the disk must have.
    pub fn end(&self) -> u64 {
        self.writes.iter().map(|write| write.at + write.data.len() as u64).max().unwrap_or(0)
    }
}

/// The blocks of a log from its start on, as far as they were needed.
struct Blocks<R> {
    log: FlushLog,
    read: R,
    bytes: Vec<u8>,
    /// By position.
    failures: BTreeMap<u64, Error>,
}

impl<R: AsyncFn(BlockNo, usize) -> Result<Vec<u8>>> Blocks<R> {
    fn loaded(&self) -> u64 {
        self.log.start + (self.bytes.len() / BLOCK) as u64
    }

    /// Those at `positions`, up to the end of the log.
    async fn get(&mut self, positions: Range<u64>) -> Result<&[u8]> {
        let end = positions.end.min(self.log.end());
        while self.loaded() < end {
            let from = self.loaded();
            for (at, len) in self.log.runs(from..self.log.end().min(from + REACH)) {
                self.load(at, len).await?;
            }
        }
        let offset = |position: u64| (position.min(end) - self.log.start) as usize * BLOCK;
        Ok(&self.bytes[offset(positions.start)..offset(end)])
    }

    async fn load(&mut self, at: BlockNo, len: u64) -> Result<()> {
        match (self.read)(at, len as usize).await {
            Err(e) if e.kind == Kind::Io => {}
            read => return read.map(|bytes| self.bytes.extend(bytes)),
        }
        for offset in 0..len {
            match (self.read)(at.plus(offset), 1).await {
                Err(e) if e.kind == Kind::Io => {
                    self.failures.insert(self.loaded(), e);
                    self.bytes.extend(UNREADABLE);
                }
                read => self.bytes.extend(read?),
            }
        }
        Ok(())
    }

    fn failure_in(&self, positions: Range<u64>) -> Option<Error> {
        self.failures.range(positions).next().map(|(_, error)| error.clone())
    }
}

/// A valid head, and its data if that is intact.
struct Record {
    head: FlushRecord,
    data: Option<Bytes>,
}

impl Record {
    /// The positions of its head and its data.
    fn used(&self) -> Range<u64> {
        self.head.position..self.head.position + FlushRecord::blocks_for(self.head.data_len())
    }

    fn positions(&self) -> Range<u64> {
        self.head.position..self.head.position + u64::from(self.head.blocks)
    }
}

/// Finds the records in the flush log of a layer.
pub async fn read_flush_log(
    log: FlushLog,
    volume: VolumeId,
    layer: LayerRef,
    read: impl AsyncFn(BlockNo, usize) -> Result<Vec<u8>>,
) -> Result<FlushedWrites> {
    let mut blocks = Blocks { log, read, bytes: Vec::new(), failures: BTreeMap::new() };
    let mut records = Vec::new();
    let mut position = log.start;
    let mut reach = position + REACH;
    while position < reach.min(log.end()) {
        let bytes = blocks.get(position..position + 1).await?;
        let head = FlushRecord::decode(bytes, volume, log.block_at(position)).ok();
        let Some(head) = head.filter(|head| (head.layer, head.position) == (layer, position))
        else {
            position += 1;
            continue;
        };
        if head.is_void() {
            break;
        }
        let mut record = Record { head, data: None };
        let data = blocks.get(position + 1..record.used().end).await?;
        record.data = record.head.checked_data(data).map(Bytes::copy_from_slice);
        position = record.positions().end;
        reach = position + REACH;
        records.push(record);
    }
    Ok(follow(log, &records, |positions| blocks.failure_in(positions)))
}

/// Decides which of the records are replayed.
fn follow(
    log: FlushLog,
    records: &[Record],
    failure_in: impl Fn(Range<u64>) -> Option<Error>,
) -> FlushedWrites {
    let flushed = records.iter().map(|record| record.head.flushed).max().unwrap_or(0);
    let mut found = FlushedWrites { unused: log.start, ..FlushedWrites::default() };
    let mut expected = log.start;
    let mut rest = records;
    while expected < log.end() {
        let next = rest.first().filter(|record| record.head.position == expected);
        if let Some(record @ Record { head, data: Some(data) }) = next {
            let mut data = data.clone();
            for write in &head.writes {
                let own = data.split_to((write.end - write.start) as usize);
                let record = record.positions();
                found.writes.push(RecordedWrite { at: write.start, data: own, record });
            }
            found.unused = record.used().end;
            expected = record.positions().end;
            rest = &rest[1..];
            continue;
        }
        let failure = failure_in(next.map_or(expected..expected + 1, Record::used));
        if expected >= flushed && failure.is_none() {
            break;
        }
        rest = &rest[rest.iter().take_while(|record| record.data.is_none()).count()..];
        let end = rest.first().map_or(log.end(), |record| record.head.position);
        found.unreadable = found.unreadable.or(failure);
        found.gaps.push(expected..end);
        expected = end;
    }
    found
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;

    use super::*;

    const VOLUME: VolumeId = VolumeId([7; 16]);
    const LAYER: LayerRef = LayerRef { addr: BlockNo(2050), birth: 4 };
    const LOG: FlushLog = FlushLog { at: BlockNo(9000), blocks: 1000, start: 995 };
    const END: u64 = 1995;

    fn head(layer: LayerRef, position: u64, flushed: u64) -> FlushRecord {
        let writes = Vec::from_iter(Some(position..position + 512));
        let data_checksum = FlushRecord::checksum_of(&[position as u8; 512]);
        FlushRecord { layer, position, flushed, blocks: 2, writes, data_checksum }
    }

    /// A record that writes 512 bytes at the offset of its position.
    fn encode(head: &FlushRecord) -> Vec<u8> {
        let data = [head.position as u8; 512];
        [&head.encode(VOLUME, LOG.block_at(head.position))[..], &data, &[0; BLOCK - 512]].concat()
    }

    fn record(position: u64, flushed: u64) -> Vec<u8> {
        encode(&head(LAYER, position, flushed))
    }

    /// What is found in a log that begins with `bytes`, and the blocks that were read.
    fn read(bytes: &[u8], bad: &[u64]) -> (FlushedWrites, usize) {
        let mut ring = bytes.to_vec();
        ring.resize(LOG.blocks as usize * BLOCK, 0);
        ring.rotate_right(LOG.start as usize * BLOCK);
        let count = Cell::new(0);
        let read = async |at: BlockNo, len: usize| {
            count.update(|count| count + len);
            if bad.iter().any(|it| (at..at.plus(len as u64)).contains(&LOG.block_at(*it))) {
                return Err(Kind::Io.into());
            }
            Ok(ring[(at.0 - LOG.at.0) as usize * BLOCK..][..len * BLOCK].to_vec())
        };
        let found = read_flush_log(LOG, VOLUME, LAYER, read).now_or_never().expect("it is ready");
        (found.expect("a log"), count.get())
    }

    /// The offsets of the writes, and the start and end of each gap.
    fn scan(bytes: &[u8], bad: &[u64]) -> (Vec<u64>, Vec<u64>) {
        let (FlushedWrites { writes, gaps, unreadable, .. }, _) = read(bytes, bad);
        assert!(writes.iter().all(|write| *write.data == [write.at as u8; 512]));
        assert_eq!(unreadable.is_some(), !bad.is_empty() && !gaps.is_empty());
        let gaps = gaps.iter().flat_map(|gap| [gap.start, gap.end]).collect();
        (writes.iter().map(|write| write.at).collect(), gaps)
    }

    #[test]
    fn an_invalid_record_ends_the_log_unless_a_later_one_calls_it_durable() {
        let head = 100;
        let data = BLOCK + 100;
        for (flushed, damaged, writes, gaps) in [
            (995, vec![], vec![995, 997, 999, 1001], vec![]),
            (997, vec![(1, head)], vec![995], vec![]),
            (997, vec![(1, data)], vec![995], vec![]),
            (999, vec![(1, head)], vec![995, 999, 1001], vec![997, 999]),
            (999, vec![(1, data), (2, head)], vec![995, 1001], vec![997, 1001]),
            (998, vec![(1, head)], vec![995, 999, 1001], vec![997, 999]),
            (1001, vec![(0, head), (2, data)], vec![997, 1001], vec![995, 997, 999, 1001]),
            (1001, vec![(2, head), (3, data)], vec![995, 997], vec![999, END]),
        ] {
            let mut records = [995, 997, 999].map(|position| record(position, 995)).to_vec();
            records.push(record(1001, flushed));
            damaged.iter().for_each(|(index, at)| records[*index][*at] ^= 1);
            assert_eq!(scan(&records.concat(), &[]), (writes, gaps), "{flushed} {damaged:?}");
        }
    }

    #[test]
    fn an_unreadable_block_matters_only_where_a_flushed_record_may_be() {
        let bytes = [record(995, 995), record(997, 995)].concat();
        for (bad, writes, gaps) in [
            (vec![995], vec![997], vec![995, 997]),
            (vec![998], vec![995], vec![997, END]),
            (vec![999], vec![995, 997], vec![999, END]),
            (Vec::from_iter(1000..END), vec![995, 997], vec![]),
        ] {
            assert_eq!(scan(&bytes, &bad), (writes, gaps), "{}", bad[0]);
        }
    }

    #[test]
    fn the_search_ends_soon_after_the_last_record() {
        let (found, blocks) = read(&[], &[]);
        assert_eq!((found.unused, blocks), (995, REACH as usize));
        for (lost, gaps) in [(REACH - 1, 1), (REACH, 0)] {
            let next = 997 + lost;
            let bytes = [record(995, 995), vec![0; lost as usize * BLOCK], record(next, next)];
            assert_eq!(read(&bytes.concat(), &[]).0.gaps.len(), gaps);
        }
    }

    #[test]
    fn no_record_of_another_layer_or_an_earlier_round_is_replayed() {
        let deleted = encode(&head(LayerRef { birth: 3, ..LAYER }, 997, 997));
        for other in [deleted, record(1997, 1997)] {
            assert_eq!(scan(&[record(995, 995), other].concat(), &[]), (vec![995], vec![]));
        }
    }

    #[test]
    fn a_filler_bridges_a_gap_and_needs_only_its_head() {
        let filler = |positions: Range<u64>| {
            let at = LOG.block_at(positions.start);
            FlushRecord::filler(LAYER, positions).encode(VOLUME, at).to_vec()
        };
        let bytes = [filler(995..999), vec![7; 3 * BLOCK], record(999, 999), filler(1001..END)];
        assert_eq!(scan(&bytes.concat(), &[996, 1002]), (vec![999], vec![]));
        assert_eq!(read(&bytes.concat(), &[]).0.unused, 1002);
    }

    #[test]
    fn a_void_head_hides_all_records_and_differs_in_one_sector() {
        let first = head(LAYER, 995, 995);
        let void = encode(&first.clone().voided().voided());
        assert_eq!(void[512..], encode(&first)[512..]);
        assert_eq!(scan(&[void, record(997, 997)].concat(), &[996]), (vec![], vec![]));
    }
}
