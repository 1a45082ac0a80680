//! Tagged 4 KiB blocks, and the workers that write and read them in a guest with O_DIRECT.
//!
//! A block repeats a tag of seed, block number and generation, so a mismatch shows which write the
//! data came from. Generation 0 is a block that was never written: it reads as zeroes.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::workers::Worker;
use crate::prove::writer::Rng;

/// The size of a block, and of a page of the guest.
const BLOCK: usize = 4096;
const SECTOR: usize = 512;
const MAGIC: &[u8; 8] = b"lunfsblk";
const TAG: usize = 32;

const WRITERS: u64 = 8;
/// One in this many writes extends the used part of the disk.
const EXTEND_EVERY: u64 = 4;
/// One in this many writes is followed by a flush.
const FLUSH_EVERY: u64 = 500;

const READERS: u32 = 4;
/// The number of buffers of a reader.
pub const BUFFERS: usize = 256;
const BLOCKS_PER_READ: usize = 4;
/// A buffer starts at any sector of its first page and shares no page with another buffer.
const BUFFER_STRIDE: usize = (BLOCKS_PER_READ + 1) * BLOCK;
/// Reader `n` pauses `n` times this long after each read. The first keeps a request in flight. The
/// others reuse a buffer so rarely that one logged read does not hide another that was not logged.
const PAUSE: Duration = Duration::from_millis(4);

/// A disk with tagged blocks.
pub struct TaggedDisk {
    file: File,
    blocks: u64,
    seed: u64,
}

impl TaggedDisk {
    /// The disk of `bytes` in `file`.
    pub fn new(file: File, bytes: u64, seed: u64) -> TaggedDisk {
        TaggedDisk { file, blocks: bytes / BLOCK as u64, seed }
    }

    /// Writes the blocks that readers expect to an empty disk, which must not be opened O_DIRECT.
    pub fn populate(&self) -> Result<()> {
        for block in (0..self.blocks).filter(|block| initial_generation(*block) > 0) {
            self.write(block, &self.contents(block, initial_generation(block)))?;
        }
        self.file.sync_all().context("fsync")
    }

    /// Workers that together write the whole disk, which must be empty.
    pub fn writers(&self) -> Result<Vec<Writer>> {
        (0..WRITERS).map(|number| Ok(Writer::new(self.try_clone()?, number))).collect()
    }

    /// Workers that read a disk after [`TaggedDisk::populate`].
    pub fn readers(&self) -> Result<Vec<Reader>> {
        (0..READERS).map(|number| Ok(Reader::new(self.try_clone()?, number))).collect()
    }

    fn try_clone(&self) -> Result<TaggedDisk> {
        Ok(TaggedDisk { file: self.file.try_clone()?, ..*self })
    }

    fn rng(&self, worker: u64) -> Rng {
        Rng(self.seed.wrapping_add(worker).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    fn read(&self, block: u64, buffer: &mut [u8]) -> Result<()> {
        let read = self.file.read_exact_at(buffer, block * BLOCK as u64);
        read.with_context(|| format!("read of block {block}"))
    }

    fn write(&self, block: u64, buffer: &[u8]) -> Result<()> {
        let written = self.file.write_all_at(buffer, block * BLOCK as u64);
        written.with_context(|| format!("write of block {block}"))
    }

    fn contents(&self, block: u64, generation: u64) -> Vec<u8> {
        if generation == 0 {
            return vec![0; BLOCK];
        }
        let [seed, block, generation] = [self.seed, block, generation].map(u64::to_le_bytes);
        [*MAGIC, seed, block, generation].as_flattened().repeat(BLOCK / TAG)
    }

    fn verify(&self, block: u64, generation: u64, found: &[u8]) -> Result<()> {
        let expected = self.contents(block, generation);
        ensure!(found == expected, "block {block}: {}", difference(&expected, found));
        Ok(())
    }
}

/// The generation of a block of a filled disk. Single blocks and whole MiB stay holes, for which
/// the server writes zeroes to guest memory itself.
fn initial_generation(block: u64) -> u64 {
    u64::from(!block.is_multiple_of(7) && !(block / 256).is_multiple_of(5))
}

/// Describes the first tag that differs.
fn difference(expected: &[u8], found: &[u8]) -> String {
    let same = expected.iter().zip(found).take_while(|(a, b)| a == b).count();
    let at = (same - same % TAG).min(BLOCK - TAG);
    let [expected, found] = [expected, found].map(|bytes| describe(&bytes[at..at + TAG]));
    format!("expected {expected} at byte {at}, found {found}")
}

fn describe(tag: &[u8]) -> String {
    let number = |at: usize| tag[at..at + 8].try_into().map_or(0, u64::from_le_bytes);
    if tag.starts_with(MAGIC) {
        format!("generation {} of block {}", number(24), number(16))
    } else if tag.iter().all(|byte| *byte == 0) {
        "zeroes".into()
    } else {
        format!("{tag:02x?}")
    }
}

/// Memory that starts at a page boundary.
pub struct Pages(Vec<u8>);

impl Pages {
    /// Zeroes.
    pub fn new(bytes: usize) -> Pages {
        Pages(vec![0; bytes + BLOCK])
    }

    /// `length` bytes from byte `at` on.
    pub fn slice(&mut self, at: usize, length: usize) -> &mut [u8] {
        let start = self.0.as_ptr().align_offset(BLOCK) + at;
        &mut self.0[start..start + length]
    }
}

/// Writes every eighth block, so that the writers share extents but no block.
///
/// It verifies a block before overwriting it, and all blocks at the end. Every acknowledged write
/// is therefore read back.
pub struct Writer {
    disk: TaggedDisk,
    number: u64,
    rng: Rng,
    /// Of this writer's blocks, up to the last that it wrote.
    generations: Vec<u64>,
    buffer: Pages,
}

impl Writer {
    fn new(disk: TaggedDisk, number: u64) -> Writer {
        let rng = disk.rng(number);
        Writer { disk, number, rng, generations: Vec::new(), buffer: Pages::new(BLOCK) }
    }

    fn block(&self, index: usize) -> u64 {
        index as u64 * WRITERS + self.number
    }

    /// Chooses the next block to write: a verified one of the used part, or one shortly after it.
    fn choose(&mut self) -> Result<usize> {
        let used = self.generations.len();
        let new = used + self.rng.below(3) as usize;
        let has_room = self.block(new) < self.disk.blocks;
        if used == 0 || has_room && self.rng.below(EXTEND_EVERY) == 0 {
            self.generations.resize(new + 1, 0);
            return Ok(new);
        }
        let old = self.rng.below(used as u64) as usize;
        self.read_back(old).map(|()| old)
    }

    fn read_back(&mut self, index: usize) -> Result<()> {
        let block = self.block(index);
        let buffer = self.buffer.slice(0, BLOCK);
        self.disk.read(block, buffer)?;
        self.disk.verify(block, self.generations[index], buffer)
    }
}

impl Worker for Writer {
    fn step(&mut self) -> Result<()> {
        let index = self.choose()?;
        let block = self.block(index);
        self.generations[index] += 1;
        let buffer = self.buffer.slice(0, BLOCK);
        buffer.copy_from_slice(&self.disk.contents(block, self.generations[index]));
        self.disk.write(block, buffer)?;
        if self.rng.below(FLUSH_EVERY) == 0 {
            self.disk.file.sync_data().context("flush")?;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        (0..self.generations.len()).try_for_each(|index| self.read_back(index))
    }
}

/// Reads random blocks into a ring of buffers, and verifies a buffer only just before its reuse.
///
/// Only the server writes to the buffers, so only its dirty log makes a migration copy them again.
/// Whenever the guest is stopped, the whole ring is still to be verified.
pub struct Reader {
    disk: TaggedDisk,
    rng: Rng,
    pause: Duration,
    buffers: Pages,
    /// The first block in each buffer.
    first_blocks: Vec<Option<u64>>,
    next: usize,
}

impl Reader {
    fn new(disk: TaggedDisk, number: u32) -> Reader {
        Reader {
            rng: disk.rng(number.into()),
            disk,
            pause: PAUSE * number,
            buffers: Pages::new(BUFFERS * BUFFER_STRIDE),
            first_blocks: vec![None; BUFFERS],
            next: 0,
        }
    }

    fn buffer(buffers: &mut Pages, index: usize) -> &mut [u8] {
        buffers.slice(index * BUFFER_STRIDE + index * SECTOR % BLOCK, BLOCKS_PER_READ * BLOCK)
    }

    fn verify(&mut self, index: usize) -> Result<()> {
        let Some(first) = self.first_blocks[index] else { return Ok(()) };
        let mut blocks = (first..).zip(Reader::buffer(&mut self.buffers, index).chunks(BLOCK));
        blocks
            .try_for_each(|(block, found)| {
                self.disk.verify(block, initial_generation(block), found)
            })
            .context("the buffer of an earlier read")
    }
}

impl Worker for Reader {
    fn step(&mut self) -> Result<()> {
        let index = self.next;
        self.next = (index + 1) % BUFFERS;
        self.verify(index)?;
        let first = self.rng.below(self.disk.blocks - BLOCKS_PER_READ as u64);
        self.disk.read(first, Reader::buffer(&mut self.buffers, index))?;
        self.first_blocks[index] = Some(first);
        std::thread::sleep(self.pause);
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        (0..BUFFERS).try_for_each(|index| self.verify(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 2 << 20;

    fn disk(name: &str) -> TaggedDisk {
        let path = std::env::temp_dir().join(format!("lunfs-{name}-{}", std::process::id()));
        let file = File::create_new(&path).expect("a file");
        std::fs::remove_file(path).expect("unlinked");
        file.set_len(BYTES).expect("its size");
        TaggedDisk::new(file, BYTES, 7)
    }

    #[test]
    fn a_lost_write_is_noticed() {
        let disk = disk("lost-write");
        let mut writer = disk.writers().expect("writers").remove(3);
        (0..500).try_for_each(|_| writer.step()).expect("written");
        writer.finish().expect("intact");
        let (block, generation) = (writer.block(1), writer.generations[1]);
        disk.write(block, &disk.contents(block, generation - 1)).expect("the previous write");
        assert!((0..500).try_for_each(|_| writer.step()).is_err(), "an overwrite hid the loss");
        assert!(writer.finish().is_err());
    }

    #[test]
    fn a_stale_buffer_is_noticed_before_its_reuse() {
        let disk = disk("stale-buffer");
        disk.populate().expect("filled");
        let mut reader = disk.readers().expect("readers").remove(0);
        (0..BUFFERS).try_for_each(|_| reader.step()).expect("read");
        let stale = reader.buffers.0.clone();
        (0..BUFFERS).try_for_each(|_| reader.step()).expect("read again");
        reader.finish().expect("intact");
        reader.buffers.0.copy_from_slice(&stale);
        assert!((0..BUFFERS).try_for_each(|_| reader.step()).is_err());
    }
}
