//! The medium and its volatile write cache.
//!
//! The image file is the non-volatile medium. It is never synced: a power loss is simulated, and
//! the page cache outlives the process. A block in the cache is newer than the one in the file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use crate::Config;

/// A cache that grows beyond this size is written back whole.
const CACHE_BYTES_MAX: usize = 256 << 20;

pub struct Medium {
    file: File,
    block_size: usize,
    blocks: u64,
    write_cache: bool,
    dirty: BTreeMap<u64, Box<[u8]>>,
}

impl Medium {
    pub fn new(file: File, config: &Config) -> io::Result<Self> {
        let blocks = file.metadata()?.len() / u64::from(config.block_size);
        if blocks == 0 {
            let problem = "the image is smaller than one block";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, problem));
        }
        let block_size = config.block_size as usize;
        let write_cache = config.write_cache;
        Ok(Self { file, block_size, blocks, write_cache, dirty: BTreeMap::new() })
    }

    pub fn blocks(&self) -> u64 {
        self.blocks
    }

    pub fn dirty_blocks(&self) -> usize {
        self.dirty.len()
    }

    pub fn read(&self, lbas: Range<u64>) -> io::Result<Vec<u8>> {
        let mut data = vec![0; (lbas.end - lbas.start) as usize * self.block_size];
        self.file.read_exact_at(&mut data, self.offset(lbas.start))?;
        for (lba, block) in self.dirty.range(lbas.clone()) {
            let at = (lba - lbas.start) as usize * self.block_size;
            data[at..at + self.block_size].copy_from_slice(block);
        }
        Ok(data)
    }

    pub fn write(&mut self, lba: u64, data: &[u8], fua: bool) -> io::Result<()> {
        let blocks = (lba..).zip(data.chunks(self.block_size));
        if self.write_cache && !fua {
            self.dirty.extend(blocks.map(|(lba, block)| (lba, block.into())));
            let is_full = self.dirty.len() * self.block_size > CACHE_BYTES_MAX;
            return if is_full { self.write_back(0..self.blocks) } else { Ok(()) };
        }
        self.file.write_all_at(data, self.offset(lba))?;
        for (lba, _) in blocks {
            self.dirty.remove(&lba);
        }
        Ok(())
    }

    pub fn write_back(&mut self, lbas: Range<u64>) -> io::Result<()> {
        while let Some((&lba, block)) = self.dirty.range(lbas.clone()).next() {
            self.file.write_all_at(block, self.offset(lba))?;
            self.dirty.remove(&lba);
        }
        Ok(())
    }

    pub fn lose_cache(&mut self) {
        self.dirty.clear();
    }

    fn offset(&self, lba: u64) -> u64 {
        lba * self.block_size as u64
    }
}
