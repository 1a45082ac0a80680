//! Finds the hash of each chunk of a disk, and reads only those that may have changed.
//!
//! A missed change would stay in all later backups. So each backup also reads a part that it takes
//! to be unchanged, another one each time, and reads everything if that differs.

use std::cell::RefCell;
use std::ops::Range;

use anyhow::{Context, Result};
use lunfs_api::transfer::TransferStep;
use lunfs_format::is_blank;
use lunfs_mover::job::Pace;
use lunfs_mover::pipeline::{self, Piece};
use lunfs_mover::reader::Reader;
use lunfs_mover::scrub::Verified;
use lunfs_restic::format::BlobKind;
use lunfs_restic::id::Id;
use lunfs_restic::index::Index;
use lunfs_restic::writer::Writer;

use crate::manifest::{Layout, zeroes};
use crate::variables::elsewhere;

/// After this many backups, every chunk has been read again.
const PARTS: u64 = 30;

/// The previous backup of a disk.
pub struct Parent {
    /// The snapshot that it has read.
    pub reader: Reader,
    /// Its size.
    pub size: u64,
    /// Its chunks.
    pub ids: Vec<Id>,
}

/// What a chunk needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    Keep,
    Zero,
    Read,
    /// Read it, and expect the parent's hash.
    Compare,
}

/// A version of a disk, and where its chunks go.
pub struct Chunks<'a> {
    /// The version.
    pub from: &'a Verified,
    /// Its size.
    pub size: u64,
    /// The size of a chunk.
    pub chunk: u64,
    /// The blobs so far.
    pub index: &'a Index<'a>,
    /// Stores new blobs.
    pub writer: &'a Writer<'a>,
    /// The pace of the job.
    pub pace: &'a Pace,
}

/// Marks the chunks that a changed range touches.
fn touch(tasks: &mut [Task], chunk: u64, change: Piece) {
    for at in change.at / chunk..change.end().div_ceil(chunk).min(tasks.len() as u64) {
        let is_covered = change.at <= at * chunk && (at + 1) * chunk <= change.end();
        tasks[at as usize] = if is_covered && !change.has_data { Task::Zero } else { Task::Read };
    }
}

/// The chunks that this round reads again.
fn part(round: u64, count: u64) -> Range<u64> {
    let number = round % PARTS;
    count * number / PARTS..count * (number + 1) / PARTS
}

impl Chunks<'_> {
    /// Reads all that has data. What has not arrived from the disk's source is not fetched if that
    /// is a backup with these chunks.
    pub fn whole(&self, of_source: &[Id]) -> Result<Vec<Id>> {
        let mut tasks = vec![Task::Zero; self.size.div_ceil(self.chunk) as usize];
        for range in self.from.reader.changes(None, 0) {
            touch(&mut tasks, self.chunk, range?);
        }
        let mut ids = vec![Id::default(); tasks.len()];
        let zero = zeroes(self.chunk);
        for range in
            self.from.reader.absent().take(if of_source.is_empty() { 0 } else { usize::MAX })
        {
            let range = range?;
            // A shrinking may have cut its last block short.
            for at in range.at.div_ceil(self.chunk)..(range.end() - 1) / self.chunk {
                let is_stored = |id: &&Id| **id == zero || self.index.has(BlobKind::Data, **id);
                if let Some(id) = of_source.get(at as usize).filter(is_stored) {
                    (tasks[at as usize], ids[at as usize]) = (Task::Keep, *id);
                }
            }
        }
        self.work(tasks, &mut ids).map(|_| ids)
    }

    /// Fails if the disk lacks a chunk that its source has lost. A read of it would never end.
    pub fn ensure_readable(&self, source: &Layout) -> Result<()> {
        let (index, kind, zero) = (self.index, BlobKind::Data, zeroes(source.chunk));
        for range in self.from.reader.absent() {
            let all =
                range.map(|piece| piece.at / source.chunk..piece.end().div_ceil(source.chunk))?;
            let ids = all.filter_map(|at| source.ids.get(at as usize).copied());
            for id in ids.filter(|id| *id != zero && !index.has(kind, *id)) {
                let read = index
                    .read(kind, id)
                    .or_else(|why| elsewhere(index.repository, kind, id).ok_or(why));
                read.context("its source is damaged")?;
            }
        }
        Ok(())
    }

    /// Reads what may differ from the parent. `None`: something else differs too.
    pub fn changed(&self, parent: Parent, round: u64) -> Result<Option<Vec<Id>>> {
        let Parent { reader, size, mut ids } = parent;
        let zero = zeroes(self.chunk);
        let (count, common) = (self.size.div_ceil(self.chunk), size.min(self.size) / self.chunk);
        ids.resize(count as usize, Id::default());
        let task = |(at, id): (u64, &Id)| match at < common
            && (*id == zero || self.index.has(BlobKind::Data, *id))
        {
            true => Task::Keep,
            false => Task::Read,
        };
        let mut tasks: Vec<Task> = (0..).zip(&ids).map(task).collect();
        for range in self.from.reader.changes(Some(&reader), 0) {
            touch(&mut tasks, self.chunk, range?);
        }
        let part = part(round, count);
        let mut has_data = vec![Task::Zero; tasks.len()];
        for range in self.from.reader.changes(None, part.start * self.chunk) {
            match range? {
                range if range.at < part.end * self.chunk => {
                    touch(&mut has_data, self.chunk, range);
                }
                _ => break,
            }
        }
        for at in part.map(|at| at as usize) {
            if tasks[at] == Task::Keep && (has_data[at] == Task::Read || ids[at] != zero) {
                tasks[at] = Task::Compare;
            }
        }
        Ok(self.work(tasks, &mut ids)?.then_some(ids))
    }

    /// Returns whether all comparisons have held.
    fn work(&self, mut tasks: Vec<Task>, ids: &mut [Id]) -> Result<bool> {
        if let Some(last) = tasks.last_mut().filter(|_| !self.size.is_multiple_of(self.chunk)) {
            *last = Task::Read;
        }
        let zero = zeroes(self.chunk);
        let mut is_as_expected = true;
        ids.iter_mut()
            .zip(&tasks)
            .filter(|(_, task)| **task == Task::Zero)
            .for_each(|(id, _)| *id = zero);
        let read =
            || (0..tasks.len()).filter(|at| matches!(tasks[*at], Task::Read | Task::Compare));
        self.pace.begin(TransferStep::Copying, read().count() as u64 * self.chunk);
        let store = |at: usize| Ok((at, self.store(at as u64 * self.chunk, zero)?));
        pipeline::run(read().map(Ok), store, |(at, id)| {
            is_as_expected &= std::mem::replace(&mut ids[at], id) == id || tasks[at] == Task::Read;
            Ok(())
        })?;
        Ok(is_as_expected)
    }

    fn store(&self, at: u64, zero: Id) -> Result<Id> {
        thread_local!(static BUFFER: RefCell<Vec<u8>> = RefCell::default());
        let len = self.chunk.min(self.size - at);
        self.pace.admit(len)?;
        BUFFER.with_borrow_mut(|bytes| {
            bytes.resize(len as usize, 0);
            self.from.read(at, bytes)?;
            self.pace.advance(self.chunk, len);
            if len == self.chunk && is_blank(bytes) {
                Ok(zero)
            } else {
                self.writer.add(BlobKind::Data, bytes)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Task::{Keep, Read, Zero};
    use super::*;

    #[test]
    fn only_a_chunk_that_is_trimmed_as_a_whole_is_not_read() {
        let mut tasks = [Keep; 7];
        for (at, len, has_data) in [(15, 20, false), (49, 2, true), (60, 90, false)] {
            touch(&mut tasks, 10, Piece { at, len, has_data });
        }
        assert_eq!(tasks, [Keep, Read, Zero, Read, Read, Read, Zero]);
    }

    #[test]
    fn thirty_rounds_read_every_chunk_once() {
        for count in [0, 1, 29, 1000] {
            assert!((30..60).flat_map(|round| part(round, count)).eq(0..count));
        }
    }
}
