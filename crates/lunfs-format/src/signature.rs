//! The signature by which other programs see that a disk is in use.
//!
//! libblkid, and with it `wipefs`, `lsblk`, udev and every `mkfs`, does not know lunfs. It knows
//! the first version of Oracle's group file system, which no kernel mounts any more, 8 KiB behind
//! the start of a disk: a place where no such file system ever had its header, so that nothing but
//! libblkid believes it. Its label says what is there.
//!
//! Nothing of lunfs reads it. Bytes: docs/format.md#signature.

use zerocopy::little_endian::U16;

use crate::layout::raw;
use crate::superblock::Superblock;
use crate::units::{BLOCK, Block, BlockNo};

/// Where it lies.
pub const SIGNATURE: BlockNo = BlockNo(2);

const MAGIC: [u8; 9] = *b"OracleCFS";
/// What the label of each volume begins with, and the whole label of one that has none.
const NAME: &str = "lunfs";

raw! {
    RawSignature, LAYOUT, "Signature" {
        magic: [u8; 9],
        reserved1: [u8; 551] = zero,
        label: [u8; 64],
        label_len: U16,
        volume: [u8; 16],
        volume_len: U16,
        reserved2: [u8; 3452] = zero,
    }
}

const _: () = assert!(size_of::<RawSignature>() == BLOCK);

impl Superblock {
    /// The block at [`SIGNATURE`].
    pub fn signature(&self) -> Box<Block> {
        let mut label = match self.label.as_str() {
            "" => NAME.to_owned(),
            label => format!("{NAME}:{label}"),
        };
        label.truncate(label.floor_char_boundary(64));
        let mut raw = RawSignature {
            magic: MAGIC,
            reserved1: [0; 551],
            label: [0; 64],
            label_len: u16::try_from(label.len()).unwrap_or_default().into(),
            volume: self.identity.0,
            volume_len: 16.into(),
            reserved2: [0; 3452],
        };
        for (byte, letter) in raw.label.iter_mut().zip(label.bytes()) {
            *byte = letter;
        }
        Box::new(zerocopy::transmute!(raw))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{VolumeId, samples};

    /// A copy that had got an identity of its own was shown with that of the original.
    #[test]
    fn programs_see_the_identity_of_a_copy() {
        let copy = samples::superblock().with_identity(VolumeId([7; 16]));
        assert_eq!(copy.signature()[626..642], [7; 16]);
    }

    #[test]
    fn the_label_says_that_it_is_lunfs() {
        let label = |label: &str| {
            let block = Superblock { label: label.into(), ..samples::superblock() }.signature();
            let len = usize::from(u16::from_le_bytes([block[624], block[625]]));
            String::from_utf8(block[560..560 + len].to_vec()).unwrap()
        };
        assert_eq!(label(""), "lunfs");
        assert_eq!(label("ds1"), "lunfs:ds1");
        assert_eq!(label(&"\u{e4}".repeat(32)), format!("lunfs:{}", "\u{e4}".repeat(29)));
    }
}
