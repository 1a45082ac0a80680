//! Turns the running transaction into a record, and writes that.
//!
//! Records are closed and submitted in order, by one task at a time, and written concurrently. So a
//! commit waits for the write of an earlier record only if that takes longer than its own (R44).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use lunfs_format::{
    BLOCK, Block, BlockNo, ENTRIES_PER_HEAD, RecordEntry, RecordHead, chain, stored_checksum,
};

use super::{CommitTurn, Dirty, Journal, RecordInFlight, RecordStart};
use crate::device::Device;
use crate::error::Result;
use crate::store::allocate::Freed;
use crate::store::cache::Cache;

/// A record with its images, ready to be written.
struct ClosedRecord {
    heads: Vec<RecordHead>,
    images: Vec<(BlockNo, BlockNo, Rc<Block>)>,
    revokes: BTreeSet<BlockNo>,
    freed: Vec<Freed>,
}

impl Journal {
    /// Waits until no other task closes a record.
    pub async fn take_turn(&self) -> CommitTurn<'_> {
        CommitTurn { _guard: self.closing.lock().await }
    }

    /// Commits the running transaction as one record, unless it is empty.
    pub async fn write_record(
        &self,
        turn: CommitTurn<'_>,
        device: &Device,
        cache: &RefCell<Cache>,
    ) -> Result<()> {
        let after_in_flight = self.in_flight.borrow().back().map(|record| record.successor);
        let start = after_in_flight.unwrap_or(self.ring.borrow().end);
        let Some(closed) = self.close(cache, start) else { return Ok(()) };
        assert_eq!(start.sequence, self.closed.get(), "replay needs gapless numbers (R8)");
        let (bytes, record) = self.encode(&closed, start);
        self.in_flight.borrow_mut().push_back(record);
        let has_room = self.used_with_in_flight() <= self.ring_blocks;
        assert!(has_room, "admission keeps room for every record");
        // A crash after the record finds the locks of all inodes that it makes reachable.
        self.write_new_locks(device).await?;
        if let Some(begun) = self.lock_written.take() {
            // Equivalent mutation (ignore the error): the host has self-fenced; no write follows.
            device.flush_after(begun).await?;
        }
        // While the gate is closed, transactions gather in the next record.
        device.wait_for_lease().await?;
        drop(turn);
        // A crash during this write loses the whole record: its checksums fail, and it is the torn
        // end of the journal (R8). Afterwards replay finds all of it.
        self.write_ring(device, start.position, bytes).await?;
        // After a crash before an earlier record is durable, replay does not reach this one.
        self.commit_to(device, start.sequence - 1).await?;
        device.count(|c| {
            c.commits += 1;
            c.images_logged += closed.images.len() as u64;
        });
        self.note_durable(closed, start.sequence);
        Ok(())
    }

    /// Closes the running transaction: raises the versions and encodes the images.
    fn close(&self, cache: &RefCell<Cache>, start: RecordStart) -> Option<ClosedRecord> {
        let running = self.running.take();
        if running.is_empty() {
            return None;
        }
        self.closed.set(self.closed.get() + 1);
        let mut cache = cache.borrow_mut();
        let mut entries = Vec::new();
        let mut images = Vec::new();
        for (&at, &(lock, generation)) in &running.blocks {
            let cached = cache.next_version(at).expect("a block in the transaction is cached");
            let image: Rc<Block> = Rc::from(cached.encode(self.volume, at));
            entries.push(RecordEntry::Image {
                block: at,
                lock,
                lock_generation: generation,
                version: cached.version,
                checksum: stored_checksum(&image[..]),
            });
            images.push((at, lock, image));
        }
        entries.extend(running.revokes.iter().map(|&block| RecordEntry::Revoke { block }));
        let heads = self.heads(start, &entries, u32::try_from(images.len()).expect("few images"));
        Some(ClosedRecord { heads, images, revokes: running.revokes, freed: running.freed })
    }

    fn heads(
        &self,
        start: RecordStart,
        entries: &[RecordEntry],
        image_count: u32,
    ) -> Vec<RecordHead> {
        let chunks: Vec<Vec<RecordEntry>> = if entries.is_empty() {
            vec![Vec::new()]
        } else {
            entries.chunks(ENTRIES_PER_HEAD).map(<[RecordEntry]>::to_vec).collect()
        };
        let head_count = u16::try_from(chunks.len()).expect("few heads");
        (0u16..)
            .zip(chunks)
            .map(|(head_index, entries)| RecordHead {
                slot: self.owner.slot,
                incarnation: self.owner.incarnation,
                sequence: start.sequence,
                head_index,
                head_count,
                image_count,
                previous: start.previous,
                durable: self.durable.get(),
                entries,
            })
            .collect()
    }

    fn encode(&self, closed: &ClosedRecord, start: RecordStart) -> (Vec<u8>, RecordInFlight) {
        let (mut bytes, mut checksums) = (Vec::new(), Vec::new());
        for (position, head) in (start.position..).zip(&closed.heads) {
            let block = head.encode(self.volume, self.ring_block(position));
            checksums.push(stored_checksum(&block[..]));
            bytes.extend_from_slice(&block[..]);
        }
        for (_, _, image) in &closed.images {
            bytes.extend_from_slice(&image[..]);
        }
        let len = (bytes.len() / BLOCK) as u64;
        let successor = RecordStart {
            sequence: start.sequence + 1,
            position: (start.position + len) % self.ring_blocks,
            previous: chain(start.sequence, &checksums),
        };
        let blocks = closed.images.iter().map(|(at, ..)| *at).collect();
        (bytes, RecordInFlight { blocks, len, successor })
    }

    fn note_durable(&self, closed: ClosedRecord, sequence: u64) {
        assert_eq!(self.durable.get() + 1, sequence, "R44: records become durable in order");
        let record = self.in_flight.borrow_mut().pop_front().expect("it is in flight");
        let mut ring = self.ring.borrow_mut();
        ring.end = record.successor;
        ring.used += record.len;
        let mut dirty = self.dirty.borrow_mut();
        for at in &closed.revokes {
            dirty.remove(at);
        }
        for (at, lock, image) in closed.images {
            dirty.insert(at, Dirty { image, lock });
        }
        self.durable.set(sequence);
        self.needed.forget_up_to(sequence);
        if !closed.freed.is_empty() {
            self.freed.borrow_mut().extend(closed.freed);
            self.has_freed.notify_one();
        }
        self.progress.notify_waiters();
    }

    fn ring_block(&self, position: u64) -> BlockNo {
        self.ring_start.plus(position % self.ring_blocks)
    }

    async fn write_ring(&self, device: &Device, position: u64, mut bytes: Vec<u8>) -> Result<()> {
        let start = position % self.ring_blocks;
        let until_end = usize::try_from((self.ring_blocks - start) * BLOCK as u64).expect("fits");
        if bytes.len() <= until_end {
            return device.write(self.ring_block(start), bytes, true).await;
        }
        let rest = bytes.split_off(until_end);
        let (a, b) = futures_util::future::join(
            device.write(self.ring_block(start), bytes, true),
            device.write(self.ring_start, rest, true),
        )
        .await;
        a.and(b)
    }
}
