//! Turns an input into damage: bit flips, swaps, stale blocks and forged structures.
//!
//! Each damage consumes eight bytes of the input:
//!
//! ```text
//!   byte    0        1        2..4      4..6     6..8
//!         action   flags     region     one     other
//! ```

use lunfs_format::{BLOCK, Lock, Lvb, SECTOR, VolumeId, layout, peek_header, stored_checksum};

use crate::history::{History, Region};
use crate::input::Choices;
use crate::seal::seal;
use crate::world::Image;

/// Maximum number of damages per input.
const DAMAGES_MAX: usize = 12;

/// Flag: recompute the checksum.
const SEALED: u8 = 1;
/// Flag: set the header's address to the block's location.
const READDRESSED: u8 = 2;
/// Flag: update the lock value block in the preceding lock.
const LVB_UPDATED: u8 = 4;

/// Boundary values.
const EDGES: [u64; 32] = [
    0,
    1,
    2,
    3,
    4,
    5,
    7,
    8,
    62,
    63,
    64,
    65,
    255,
    1023,
    1024,
    1025,
    4095,
    4096,
    0x7FFF,
    0xFFFF,
    0x1_0000,
    0xFFFF_FFFF,
    (1 << 40) - 1,
    1 << 52,
    (1 << 56) - 1,
    (1 << 56) + 1,
    1 << 62,
    (1 << 63) - 1,
    1 << 63,
    u64::MAX - 4096,
    u64::MAX - 1,
    u64::MAX,
];

/// A damaged image.
pub struct Damaged {
    /// The image.
    pub image: Image,
    /// No checksum was forged: every change is noise or an earlier valid version.
    pub is_unforged: bool,
    /// Number of damages applied.
    pub count: usize,
}

/// Applies the input's damages to `regions` of `image`.
pub fn damage(
    mut image: Image,
    history: &History,
    regions: &[Region],
    choices: &mut Choices<'_>,
) -> Damaged {
    let (mut is_unforged, mut count) = (true, 0);
    while !choices.is_over() && count < DAMAGES_MAX {
        let (action, flags) = (choices.byte(), choices.byte());
        let (region, one, other) = (choices.word(), choices.word(), choices.word());
        let region = pick(regions, region);
        // File data has no checksum, so changes there are undetectable.
        let is_structure = lunfs_format::kind_of(slice_of(&image, region)).is_some();
        let is_detectable =
            change(&mut image, history, regions, Mutation { action, region, one, other });
        let is_forged = flags & (SEALED | READDRESSED | LVB_UPDATED) != 0;
        if is_forged {
            forge(&mut image, history.superblock.volume, region, flags);
        }
        is_unforged &= is_structure && is_detectable && !is_forged;
        count += 1;
    }
    Damaged { image, is_unforged, count }
}

fn pick(regions: &[Region], number: u16) -> Region {
    regions[usize::from(number) % regions.len()]
}

/// One damage to a region. The meaning of `one` and `other` depends on `action`.
struct Mutation {
    action: u8,
    region: Region,
    one: u16,
    other: u16,
}

/// Applies one damage. Returns `false` if checksums may hide a state that never existed.
fn change(
    image: &mut Image,
    history: &History,
    regions: &[Region],
    Mutation { action, region, one, other }: Mutation,
) -> bool {
    let past = &history.snapshots[usize::from(one) % history.snapshots.len()];
    let second = pick(regions, one);
    match action % 16 {
        0 => {
            let bit = usize::from(one) % (region.len * 8);
            bytes_of(image, region)[bit / 8] ^= 1 << (bit % 8);
        }
        1 => {
            let at = usize::from(one) % region.len;
            bytes_of(image, region)[at] = other as u8;
        }
        2 => {
            swap(image, region, second);
            return lunfs_format::kind_of(slice_of(image, region)).is_some();
        }
        3 => copy(past, region, image, region),
        4 => {
            let from = image.clone();
            copy(&from, second, image, region);
        }
        5 => bytes_of(image, region).fill(0),
        6 => {
            // A torn write: the tail is from an earlier snapshot.
            let keep = SECTOR * (1 + usize::from(other) % 7).min(region.len / SECTOR);
            let old = slice_of(past, region)[keep.min(region.len)..].to_vec();
            bytes_of(image, region)[keep.min(region.len)..].copy_from_slice(&old);
        }
        7 => {
            for same in regions.iter().filter(|p| p.group() == region.group()) {
                copy(past, *same, image, *same);
            }
            return false;
        }
        8..=10 => set_field(image, region, one, |_| edge(other, regions)),
        11 | 12 => {
            let delta = u64::from(other % 32).wrapping_sub(16);
            set_field(image, region, one, |old| old.wrapping_add(delta));
        }
        13 | 14 => {
            let from = pick(regions, other);
            let value =
                field(slice_of(image, from), one).map_or(0, |f| f.get(slice_of(image, from)));
            set_field(image, region, one, |_| value);
        }
        _ => {
            // Swap two words, such as entries, runs or children.
            let (a, b) =
                (usize::from(one) % (region.len / 8), usize::from(other) % (region.len / 8));
            let bytes = bytes_of(image, region);
            for i in 0..8 {
                bytes.swap(a * 8 + i, b * 8 + i);
            }
        }
    }
    true
}

fn edge(number: u16, regions: &[Region]) -> u64 {
    let number = usize::from(number);
    match EDGES.get(number % (2 * EDGES.len())) {
        Some(edge) => *edge,
        None => pick(regions, (number / (2 * EDGES.len())) as u16 * 7).block.0,
    }
}

/// The position of an integer in a structure.
struct FieldAt {
    at: usize,
    len: usize,
}

impl FieldAt {
    fn get(&self, bytes: &[u8]) -> u64 {
        let mut word = [0; 8];
        if let Some(found) = bytes.get(self.at..self.at + self.len) {
            word[..self.len].copy_from_slice(found);
        }
        u64::from_le_bytes(word)
    }

    fn set(&self, bytes: &mut [u8], value: u64) {
        if let Some(region) = bytes.get_mut(self.at..self.at + self.len) {
            region.copy_from_slice(&value.to_le_bytes()[..self.len]);
        }
    }
}

/// Selects a field of the format for even numbers, and an arbitrary word otherwise.
fn field(bytes: &[u8], number: u16) -> Option<FieldAt> {
    let number = usize::from(number);
    let known = lunfs_format::kind_of(bytes)
        .and_then(|kind| layout::ALL.get(usize::from(kind)))
        .filter(|_| number.is_multiple_of(2));
    let Some(layout) = known else {
        let at = number / 2 % (bytes.len() / 8) * 8;
        return Some(FieldAt { at, len: 8 });
    };
    let header = layout::ALL[0].fields.iter();
    let fields: Vec<_> = header.chain(layout.fields.iter().skip(1)).collect();
    let number = number / 2;
    let selected = fields[number % fields.len()];
    let words = selected.size.div_ceil(8);
    let at = selected.offset + number / fields.len() % words * 8;
    Some(FieldAt { at, len: selected.size.min(8).min(selected.offset + selected.size - at) })
}

fn set_field(image: &mut Image, region: Region, number: u16, new: impl FnOnce(u64) -> u64) {
    let bytes = bytes_of(image, region);
    if let Some(field) = field(bytes, number) {
        let value = new(field.get(bytes));
        field.set(bytes, value);
    }
}

fn slice_of(image: &Image, region: Region) -> &[u8] {
    &image.block(region.block)[region.offset..region.offset + region.len]
}

fn bytes_of(image: &mut Image, region: Region) -> &mut [u8] {
    &mut image.block_mut(region.block)[region.offset..region.offset + region.len]
}

fn copy(from: &Image, source: Region, into: &mut Image, target: Region) {
    let len = source.len.min(target.len);
    let bytes = slice_of(from, source)[..len].to_vec();
    bytes_of(into, target)[..len].copy_from_slice(&bytes);
}

fn swap(image: &mut Image, one: Region, other: Region) {
    let before = image.clone();
    copy(&before, other, image, one);
    copy(&before, one, image, other);
}

/// Makes the address, checksum and lock value block match the damaged bytes.
fn forge(image: &mut Image, volume: VolumeId, region: Region, flags: u8) {
    if flags & READDRESSED != 0 && region.offset == 0 && region.len == BLOCK {
        let address = region.block.0.to_le_bytes();
        bytes_of(image, region)[32..40].copy_from_slice(&address);
    }
    seal(bytes_of(image, region));
    if flags & LVB_UPDATED == 0 || region.block.0 == 0 {
        return;
    }
    let at = lunfs_format::BlockNo(region.block.0 - 1);
    let Ok(header) = peek_header(slice_of(image, region)) else { return };
    let Ok(mut lock) = Lock::decode(&image.block(at)[..SECTOR], volume, at) else { return };
    let checksum = stored_checksum(slice_of(image, region));
    lock.lvb = Lvb { version: header.version, checksum };
    image.block_mut(at)[..SECTOR].copy_from_slice(&lock.encode(volume, at)[..]);
}
