//! The contents of a LUN: sparse and copy-on-write, so clones are cheap.

use std::ops::Range;
use std::rc::Rc;

use lunfs_format::{BLOCK, Block, BlockNo};

/// Blocks per second-level table.
const TABLE: usize = 128;
static ZEROES: Block = [0; BLOCK];

type Table = [Option<Rc<Block>>; TABLE];

/// The contents of a LUN. Clones share all blocks that neither has changed.
#[derive(Clone)]
pub struct Image {
    size: u64,
    tables: Vec<Option<Rc<Table>>>,
    /// `Some` exactly for [`Image::used`]: other images do not pay for hashing.
    hash: Option<u128>,
}

impl Image {
    /// An image of `size` zero bytes.
    pub fn zeroed(size: u64) -> Image {
        Image { size, tables: Vec::new(), hash: None }
    }

    /// An image whose unwritten blocks hold noise, which exposes reads of stale data. It maintains
    /// a [hash](Image::hash) and is accessed only by `read` and `write`.
    pub fn used(size: u64) -> Image {
        Image { hash: Some(0), ..Image::zeroed(size) }
    }

    /// Size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// A 128-bit hash of a used image, independent of the writes that led to its contents.
    pub fn hash(&self) -> u128 {
        self.hash.expect("only used images are hashed")
    }

    /// Whether any part of this block has ever been written.
    pub fn is_written(&self, at: BlockNo) -> bool {
        self.stored(at).is_some()
    }

    /// Borrows a block of an image that began zeroed.
    pub fn block(&self, at: BlockNo) -> &Block {
        assert!(self.hash.is_none(), "use `read` on a used image");
        self.stored(at).unwrap_or(&ZEROES)
    }

    /// Mutably borrows a block of an image that began zeroed.
    pub fn block_mut(&mut self, at: BlockNo) -> &mut Block {
        assert!(self.hash.is_none(), "use `write` on a used image");
        self.stored_mut(at)
    }

    /// Reads at any byte offset.
    pub fn read(&self, at: u64, len: usize) -> Vec<u8> {
        let mut out = Vec::with_capacity(len);
        while out.len() < len {
            let (number, range) = first_part(at + out.len() as u64, len - out.len());
            match self.stored(number) {
                Some(block) => out.extend_from_slice(&block[range]),
                None if self.hash.is_some() => out.extend_from_slice(&noise(number)[range]),
                None => out.extend_from_slice(&ZEROES[range]),
            }
        }
        out
    }

    /// Writes at any byte offset.
    pub fn write(&mut self, mut at: u64, mut data: &[u8]) {
        while !data.is_empty() {
            let (number, range) = first_part(at, data.len());
            let (part, rest) = data.split_at(range.len());
            let sum = self.hash;
            let block = self.stored_mut(number);
            let without = sum.map(|sum| sum ^ hash(number, block));
            block[range].copy_from_slice(part);
            self.hash = without.map(|sum| sum ^ hash(number, block));
            (at, data) = (at + part.len() as u64, rest);
        }
    }

    fn stored(&self, at: BlockNo) -> Option<&Block> {
        let (table, entry) = indices(at);
        self.tables.get(table)?.as_ref()?[entry].as_deref()
    }

    fn stored_mut(&mut self, at: BlockNo) -> &mut Block {
        let (table, entry) = indices(at);
        self.tables.resize(self.tables.len().max(table + 1), None);
        let table = self.tables[table].get_or_insert_with(|| Rc::new([const { None }; TABLE]));
        let initial = || Rc::new(if self.hash.is_some() { noise(at) } else { ZEROES });
        Rc::make_mut(Rc::make_mut(table)[entry].get_or_insert_with(initial))
    }
}

fn indices(at: BlockNo) -> (usize, usize) {
    let index = usize::try_from(at.0).expect("block number fits in usize");
    (index / TABLE, index % TABLE)
}

/// The first block of a byte range, and the bytes of that block within the range.
fn first_part(at: u64, len: usize) -> (BlockNo, Range<usize>) {
    let from = usize::try_from(at % BLOCK as u64).expect("less than a block");
    (BlockNo(at / BLOCK as u64), from..BLOCK.min(from + len))
}

/// One step of splitmix64.
fn mix(x: u64) -> u64 {
    let x = x.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ (x >> 31)
}

fn noise(at: BlockNo) -> Block {
    let (mut block, seed) = (ZEROES, mix(at.0));
    for (index, word) in (0..).zip(block.as_chunks_mut::<8>().0) {
        *word = mix(seed.wrapping_add(index)).to_le_bytes();
    }
    block
}

fn hash(at: BlockNo, block: &Block) -> u128 {
    let (mut a, mut b) = (mix(at.0), mix(!at.0));
    for word in block.as_chunks::<8>().0 {
        let word = u64::from_le_bytes(*word);
        a = (a ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29);
        b = (b.rotate_left(31) ^ word).wrapping_mul(0xC2B2_AE3D_27D4_EB4F);
    }
    (u128::from(mix(a)) << 64) | u128::from(mix(b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_depends_only_on_the_contents() {
        let mut one = Image::used(1 << 20);
        let mut other = one.clone();
        one.write(512, &[1; 512]);
        one.write(8192, &[2; 4096]);
        assert_ne!(one.hash(), other.hash());
        other.write(8192, &[3; 4096]);
        other.write(8192, &[2; 4096]);
        other.write(512, &[1; 512]);
        assert_eq!(one.hash(), other.hash());
        assert_eq!(one.read(0, 16384), other.read(0, 16384));
    }

    #[test]
    fn undoing_a_write_restores_the_hash() {
        let image = Image::used(1 << 20);
        let mut other = image.clone();
        let before = other.read(4096, 512);
        other.write(4096, &[0; 512]);
        other.write(4096, &before);
        assert_eq!(image.hash(), other.hash());
    }
}
