//! Recognises what other systems have put on a device.

use zerocopy::FromBytes;
use zerocopy::little_endian::{U32, U64};

use crate::units::{BLOCK, SECTOR};

/// All signatures lie within so many bytes from the start.
pub const HEAD: usize = (2 << 20) + BLOCK;

/// The mark of another system.
pub struct Signature {
    /// For people, with an article.
    pub name: &'static str,
    /// The places at which it may be.
    pub offsets: &'static [usize],
    /// The mark.
    pub bytes: &'static [u8],
    /// It only divides the device, and may hold nothing.
    pub is_container: bool,
}

impl Signature {
    fn is_in(&self, head: &[u8]) -> bool {
        self.offsets
            .iter()
            .any(|at| head.get(*at..).is_some_and(|rest| rest.starts_with(self.bytes)))
    }
}

const fn sign(name: &'static str, offsets: &'static [usize], bytes: &'static [u8]) -> Signature {
    Signature { name, offsets, bytes, is_container: false }
}

const fn container(signature: Signature) -> Signature {
    Signature { is_container: true, ..signature }
}

/// Most specific first: a file system may also carry a partition table signature.
pub const SIGNATURES: &[Signature] = &[
    sign("a LUKS encrypted device", &[0], b"LUKS\xba\xbe"),
    sign("a qcow2 image", &[0], b"QFI\xfb"),
    sign("a VMDK image", &[0], b"KDMV"),
    sign("a VHDX image", &[0], b"vhdxfile"),
    container(sign("an LVM physical volume", &[0, 512, 1024, 1536], b"LABELONE")),
    sign("a Linux RAID member", &[0, 4096], b"\xfc\x4e\x2b\xa9"),
    sign("a VMFS file system", &[1 << 20], b"\x0d\xd0\x01\xc0"),
    sign("a VMFS file system", &[2 << 20], b"\x5e\xf1\xab\x2f"),
    sign("an XFS file system", &[0], b"XFSB"),
    sign("a btrfs file system", &[65600], b"_BHRfS_M"),
    sign("an ext2, ext3 or ext4 file system", &[1080], b"\x53\xef"),
    sign("an F2FS file system", &[1024], b"\x10\x20\xf5\xf2"),
    sign("an OCFS2 file system", &[1024, 2048, 4096, 8192], b"OCFSV2"),
    sign("a GFS2 file system", &[65536], b"\x01\x16\x19\x70"),
    sign("a bcachefs or bcache device", &[4120], BCACHE),
    sign("a ReiserFS file system", &[65588], b"ReIs"),
    sign("a JFS file system", &[32768], b"JFS1"),
    sign("a SquashFS file system", &[0], b"hsqs"),
    sign("an NTFS file system", &[3], b"NTFS    "),
    sign("an exFAT file system", &[3], b"EXFAT   "),
    sign("a FAT file system", &[54], b"FAT1"),
    sign("a FAT file system", &[82], b"FAT32"),
    sign("swap space", &[4086, 65526], b"SWAPSPACE2"),
    sign("swap space", &[4086, 65526], b"SWAP-SPACE"),
    sign("an ISO 9660 file system", &[32769], b"CD001"),
    sign("a UDF file system", &[32769, 34817], b"BEA01"),
    sign("a ZFS pool member", ZFS_OFFSETS, b"\x0c\xb1\xba\x00\x00\x00\x00\x00"),
    sign("a ZFS pool member", ZFS_OFFSETS, b"\x00\x00\x00\x00\x00\xba\xb1\x0c"),
    container(sign("a GPT partition table", &[512, 4096], b"EFI PART")),
    container(sign("an MBR partition table or boot sector", &[510], b"\x55\xaa")),
];

const BCACHE: &[u8] = b"\xc6\x85\x73\xf6\x4e\x1a\x45\xca\x82\x65\xf5\x7f\x48\xba\x6d\x81";

/// The uberblocks of the first two labels, at every 1024 bytes of their arrays.
#[cfg_attr(not(test), expect(clippy::indexing_slicing, reason = "the compiler evaluates it"))]
const ZFS_OFFSETS: &[usize] = &{
    let mut offsets = [0; 256];
    let mut index = 0;
    while index < 256 {
        let label = (index / 128) * (256 << 10);
        offsets[index] = label + (128 << 10) + (index % 128) * 1024;
        index += 1;
    }
    offsets
};

/// What a device or partition holds that begins with these bytes.
pub fn identify(head: &[u8]) -> Option<&'static Signature> {
    SIGNATURES.iter().find(|signature| signature.is_in(head))
}

/// The byte offsets at which the MBR or GPT in these bytes may put partitions. An MBR does not tell
/// the size of its sectors, so both are tried.
pub fn partition_starts(head: &[u8]) -> Vec<u64> {
    let from = |at: usize| head.get(at..).unwrap_or_default();
    let mut starts = Vec::new();
    for unit in [SECTOR, BLOCK] {
        let mut firsts = Vec::new();
        if let Ok((Mbr { entries, magic: [0x55, 0xaa], .. }, _)) = Mbr::read_from_prefix(head) {
            firsts.extend(entries.iter().map(|entry| u64::from(entry.first_sector.get())));
        }
        if from(unit).starts_with(b"EFI PART")
            && let Ok((entries, _)) = <[GptEntry; 128]>::read_from_prefix(from(2 * unit))
        {
            firsts.extend(entries.iter().map(|entry| entry.first_sector.get()));
        }
        starts.extend(firsts.into_iter().filter_map(|first| first.checked_mul(unit as u64)));
    }
    starts
}

#[derive(FromBytes)]
#[repr(C)]
struct Mbr {
    boot_code: [u8; 446],
    entries: [MbrEntry; 4],
    magic: [u8; 2],
}

#[derive(FromBytes)]
#[repr(C)]
struct MbrEntry {
    status_and_kind: [u8; 8],
    first_sector: U32,
    sectors: U32,
}

#[derive(FromBytes)]
#[repr(C)]
struct GptEntry {
    kind_and_id: [u8; 32],
    first_sector: U64,
    end_and_name: [u8; 88],
}
