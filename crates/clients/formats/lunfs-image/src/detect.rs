//! Content detection: image format, compression, archive, or a file that is not a disk.
//!
//! A raw disk can contain anything, so every other match must be certain. Unknown content is raw.

use anyhow::{Context, Result};
use lunfs_sys::image_format::{Content, content, may_probe_as_image};

use crate::tables::Number;
use crate::vmdk::TITLE;
pub use lunfs_sys::image_format::{CompressionFormat, is_skippable};

/// Leading bytes examined. The btrfs superblock lies after the first 64 KiB.
pub const HEAD: usize = 128 << 10;

/// Common format names and their QEMU drivers.
const DRIVERS: &[(&str, &str)] = &[
    ("raw", "raw"),
    ("qcow2", "qcow2"),
    ("qcow", "qcow"),
    ("qed", "qed"),
    ("vmdk", "vmdk"),
    ("vhd", "vpc"),
    ("vhdx", "vhdx"),
    ("vdi", "vdi"),
    ("parallels", "parallels"),
    ("dmg", "dmg"),
    ("bochs", "bochs"),
    ("cloop", "cloop"),
];

/// The driver for a format name. QEMU's driver names are accepted too.
pub fn driver_of(format: &str) -> Result<&'static str> {
    let lower = format.to_ascii_lowercase();
    let known = DRIVERS.iter().find(|(name, driver)| lower == *name || lower == *driver);
    known.map(|(_, driver)| *driver).with_context(|| {
        let names: Vec<_> = DRIVERS.iter().map(|(name, _)| *name).collect();
        format!(
            "{format} is not a known format; nothing was done. Known formats: {}",
            names.join(", ")
        )
    })
}

/// The common name of a driver's format.
pub fn format_name(driver: &str) -> &str {
    DRIVERS.iter().find(|(_, its)| *its == driver).map_or(driver, |(name, _)| name)
}

/// The content type of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A compressed stream.
    Packed(CompressionFormat),
    /// A tar archive, also an OVA.
    Tar,
    /// A zip archive.
    Zip,
    /// An image, and its format's name in QEMU.
    Image(&'static str),
    /// Not a disk: a description, and advice for the user.
    Other(&'static str, &'static str),
    /// Unrecognised, and therefore a raw disk.
    Raw,
}

/// Description of an unrecognised text file.
pub const TEXT: &str = "a text file";
const UNPACK: &str = "Unpack it and import its contents";
const CONVERT: &str = "Convert it to a raw disk with the tool that created it, and import that";
const DOWNLOAD: &str = "Download the image itself";
const PART_OF_ZIP: &str = "one part of a split zip archive";
const JOIN_ZIP: &str = "Join the parts with `zip -s 0`, and import that";

const CPIO: &str = "a cpio archive";

const OTHERS: &[(&[u8], &str, &str)] = &[
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive", UNPACK),
    (b"Rar!\x1a\x07", "a RAR archive", UNPACK),
    (b"MSCF\0\0\0\0", "a cabinet archive", UNPACK),
    (b"\x04\x22\x4d\x18", "packed with lz4", UNPACK),
    (b"\x02\x21\x4c\x18", "packed with lz4", UNPACK),
    (b"LZIP\x01", "packed with lzip", UNPACK),
    (b"\x89LZO\0\r\n\x1a\n", "packed with lzop", UNPACK),
    (b"\x1f\x9d\x90", "packed with compress", UNPACK),
    (b"070701", CPIO, UNPACK),
    (b"070702", CPIO, UNPACK),
    (b"070707", CPIO, UNPACK),
    (b"PK\x07\x08", PART_OF_ZIP, JOIN_ZIP),
    (b"PK00PK\x03\x04", PART_OF_ZIP, JOIN_ZIP),
    (b"\x3a\xff\x26\xed", "an Android sparse image", "Convert it to a raw disk with simg2img"),
    (b"VMA\0", "a Proxmox VE backup", "Extract its disks with `vma extract`"),
    (b"EVF\x09\x0d\x0a\xff\0", "an EnCase image", CONVERT),
    (b"MSWIM\0\0\0", "a Windows image of files (WIM), not of a disk", CONVERT),
    (b"partclone-image", "a partclone image", CONVERT),
    (b"btrfs-stream\0", "a btrfs send stream, not a disk", CONVERT),
    (b"sprs", "an Apple sparse image", CONVERT),
    (b"!<arch>\n", "a software package", DOWNLOAD),
    (b"\xed\xab\xee\xdb", "a software package", DOWNLOAD),
    (b"\x7fELF", "an executable", DOWNLOAD),
    (b"%PDF-", "a PDF document", DOWNLOAD),
];

/// Classifies a file by its first bytes and, if known, its length.
pub fn kind(head: &[u8], len: Option<u64>) -> Kind {
    match content(head) {
        Some(Content::Compressed(packing)) => return Kind::Packed(packing),
        Some(Content::Tar) => return Kind::Tar,
        Some(Content::Zip) => return Kind::Zip,
        Some(Content::Image(format)) => return Kind::Image(format),
        Some(Content::Descriptor) | None => {}
    }
    if let Some((_, what, advice)) = OTHERS.iter().find(|(magic, _, _)| head.starts_with(magic)) {
        return Kind::Other(what, advice);
    }
    if is_lzma(head) {
        return Kind::Other("packed with lzma", UNPACK);
    }
    if is_binary_cpio(head) {
        return Kind::Other(CPIO, UNPACK);
    }
    text(head, len).unwrap_or(Kind::Raw)
}

/// An LZMA stream has no magic number: `| properties | dictionary size | size | data |`. Only the
/// default properties are recognised.
fn is_lzma(head: &[u8]) -> bool {
    const SIZE_MAX: u64 = 1 << 38;
    let (dictionary, size) = (Number::Le32.at(head, 1), Number::Le64.at(head, 5));
    // A dictionary size has one bit set, or two adjacent bits.
    let bits = dictionary >> dictionary.trailing_zeros().min(63);
    let is_size = size == u64::MAX || (1..SIZE_MAX).contains(&size);
    // The data starts with a zero byte.
    let is_begun = head.first() == Some(&0x5d) && head.get(13) == Some(&0);
    is_begun && is_size && dictionary >= 4096 && matches!(bits, 1 | 3)
}

/// A binary cpio header has a two-byte magic in either byte order and is followed by a
/// NUL-terminated file name.
fn is_binary_cpio(head: &[u8]) -> bool {
    const HEADER: usize = 26;
    let name_len = match head {
        [0xc7, 0x71, ..] => Number::Le16.at(head, 20),
        [0x71, 0xc7, ..] => Number::Le16.at(head, 20).swap_bytes() >> 48,
        _ => return false,
    };
    let name = head.get(HEADER..).unwrap_or_default();
    let end = name.iter().position(|byte| *byte == 0);
    name_len > 1 && end.is_some_and(|end| end as u64 + 1 == name_len)
}

/// Detects text conservatively: it must have only text bytes, and either start like a known text
/// type, have a length impossible for a disk, or fit into `head`.
fn text(head: &[u8], len: Option<u64>) -> Option<Kind> {
    let has_bom = head.starts_with(b"\xef\xbb\xbf");
    let utf16 = utf16(head);
    let text = utf16.as_deref().unwrap_or(if has_bom { &head[3..] } else { head });
    let end = text.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let (text, padding) = text.split_at(end);
    let is_whole = len.is_some_and(|len| len <= head.len() as u64);
    // QEMU terminates a descriptor with NUL and may leave the tail of a longer one after it.
    let descriptor = text.split(|byte| is_whole && *byte == 0).next().unwrap_or(text);
    if is_text(descriptor) && is_descriptor(descriptor) {
        return Some(match has_bom || utf16.is_some() {
            false => Kind::Image("vmdk"),
            true => Kind::Other(
                "a VMDK descriptor in another encoding, or with a byte order mark",
                "Save it as UTF-8 without one",
            ),
        });
    }
    if !is_text(text) {
        return None;
    }
    let start = start_of(text);
    let known = known_text(&start);
    if !padding.is_empty() {
        // Sector-based transports pad the last sector with zeroes. More zeroes indicate a disk.
        let is_filled = is_whole && padding.len() < 512;
        return known.filter(|_| is_filled).map(|(what, advice)| Kind::Other(what, advice));
    }
    let is_odd = len.is_some_and(|len| !len.is_multiple_of(512));
    let certain = is_odd || is_whole && text.contains(&b'\n');
    let (what, advice) = known.or(certain.then_some((TEXT, DOWNLOAD)))?;
    Some(Kind::Other(what, advice))
}

fn is_text(bytes: &[u8]) -> bool {
    let is_text =
        |byte: &u8| matches!(byte, b'\t' | b'\n' | b'\r' | 0x0c | 0x1b | b' '..=b'~' | 0x80..);
    !bytes.is_empty() && bytes.iter().all(is_text)
}

/// The first words of a text, in lower case.
fn start_of(text: &[u8]) -> String {
    let start = text.trim_ascii_start();
    String::from_utf8_lossy(&start[..start.len().min(4096)]).to_ascii_lowercase()
}

/// As in QEMU, a descriptor without a title must start with its version.
fn is_descriptor(text: &[u8]) -> bool {
    let start = start_of(text);
    let mut lines = start.lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
    let has_version = first.is_some_and(|line| line.starts_with("version="));
    let is_known = start.starts_with(&TITLE.to_ascii_lowercase())
        || has_version && start.contains("createtype");
    // Exports flag a raw file by the same test, so no guest's descriptor passes here unflagged.
    is_known && may_probe_as_image(text)
}

fn known_text(start: &str) -> Option<(&'static str, &'static str)> {
    let begins = |words: &[&str]| words.iter().any(|word| start.starts_with(word));
    let digits = start.find(|c: char| !c.is_ascii_hexdigit()).unwrap_or(start.len());
    if begins(&["<!doctype html", "<html", "<head", "<body"]) {
        return Some(("a web page", DOWNLOAD));
    }
    if start.contains("<envelope") || start.contains("<ovf:envelope") {
        return Some(("an OVF descriptor", "Import the disk that it names, or the whole .ova"));
    }
    if begins(&["<?xml", "<!--", "<!doctype"]) {
        return Some(("an XML document", DOWNLOAD));
    }
    if start.starts_with('<') && start[1..].starts_with(|c: char| c.is_ascii_alphabetic()) {
        return Some(("a web page or XML document", DOWNLOAD));
    }
    if begins(&["{\"", "{\n", "{\r", "{ ", "[{", "[\n"]) {
        return Some(("a JSON document", DOWNLOAD));
    }
    if begins(&["version https://git-lfs.github.com"]) {
        return Some(("a Git LFS pointer", "Fetch the image with `git lfs pull`"));
    }
    let is_sum = matches!(digits, 32 | 40 | 56 | 64 | 96 | 128) && start[digits..].starts_with(' ');
    if is_sum || begins(&["sha256 (", "sha512 (", "md5 (", "-----begin pgp"]) {
        return Some(("a file of checksums or signatures", DOWNLOAD));
    }
    None
}

/// Decodes the ASCII subset of UTF-16. Without a BOM, two characters determine the byte order.
fn utf16(head: &[u8]) -> Option<Vec<u8>> {
    let (low, text) = match head {
        [0xff, 0xfe, text @ ..] => (0, text),
        [0xfe, 0xff, text @ ..] => (1, text),
        [1..=255, 0, 1..=255, 0, ..] => (0, head),
        [0, 1..=255, 0, 1..=255, ..] => (1, head),
        _ => return None,
    };
    let pairs = text.chunks_exact(2);
    pairs.map(|pair| (pair[1 - low] == 0).then_some(pair[low])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind_of(bytes: &[u8]) -> Kind {
        kind(bytes, Some(bytes.len() as u64))
    }

    #[test]
    fn raw_disks_are_not_taken_for_anything_else() {
        let noise: Vec<u8> = (0..4096_u32).map(|at| (at * 7 % 251) as u8).collect();
        let line = b"a line of text that a test wrote to its disk\n".repeat(3000);
        let mut begins_with_text = b"hello\n".to_vec();
        begins_with_text.resize(512, 0);
        for raw in [&[0; 4096][..], &noise, &line[..HEAD], &[b'a'; 512], &begins_with_text, b"BZh"]
        {
            assert_eq!(kind(raw, Some(1 << 20)), Kind::Raw, "{:?}", &raw[..3]);
        }
        assert_eq!(kind_of(&[b'a'; 512]), Kind::Raw);
    }

    #[test]
    fn common_format_names_are_accepted() {
        assert_eq!(driver_of("VHD").expect("a format"), "vpc");
        assert_eq!(driver_of("vpc").expect("QEMU calls it so"), "vpc");
        assert_eq!(format_name("vpc"), "vhd");
        assert!(driver_of("ova").is_err_and(|why| why.to_string().contains("vhd, vhdx")));
    }

    #[test]
    fn text_is_detected_by_content() {
        for (text, expected) in [
            (&b"<!DOCTYPE html>\n<p>Log in"[..], "a web page"),
            (b"\xef\xbb\xbf<?xml version='1.0'?><Envelope>", "an OVF descriptor"),
            (b"\xff\xfe<\0?\0x\0m\0l\0 \0", "an XML document"),
            (b"{\"error\": 404}", "a JSON document"),
            (b"d41d8cd98f00b204e9800998ecf8427e  a.img\n", "a file of checksums or signatures"),
            (b"Not found", "a text file"),
        ] {
            let kind = kind_of(text);
            assert!(matches!(kind, Kind::Other(what, _) if what == expected), "{kind:?}");
        }
        let mut descriptor = b"# Disk DescriptorFile\nversion=1\n".to_vec();
        assert_eq!(kind_of(&descriptor), Kind::Image("vmdk"));
        descriptor.resize(512, 0);
        assert_eq!(kind_of(&descriptor), Kind::Image("vmdk"));
        // qemu-img leaves such a tail if the CID has leading zeroes.
        let remains = [&descriptor[..], b"\n\0"].concat();
        assert_eq!(kind_of(&remains), Kind::Image("vmdk"));
        assert_eq!(kind(&remains, Some(1 << 30)), Kind::Raw, "it is a large disk");
        let mut wide: Vec<u8> = descriptor.iter().flat_map(|byte| [*byte, 0]).collect();
        assert!(matches!(kind_of(&wide), Kind::Other(what, _) if what.contains("encoding")));
        wide.rotate_right(1);
        assert!(matches!(kind_of(&wide), Kind::Other(what, _) if what.contains("encoding")));
        let marked = kind_of(b"\xef\xbb\xbf# Disk DescriptorFile\r\nversion=1\r\n");
        assert!(matches!(marked, Kind::Other(what, _) if what.contains("byte order mark")));
    }

    /// Regression: web pages with a length of whole sectors were imported as disks.
    #[test]
    fn web_page_is_detected_by_its_first_tag() {
        for tag in ["<title>", "<h1>", "<div>", "<meta ", "<script>", "<Error>", "\n<p>"] {
            for len in [512, HEAD, 2 * HEAD] {
                let mut page = tag.as_bytes().to_vec();
                page.resize(len, b'a');
                assert!(matches!(kind_of(&page), Kind::Other(..)), "{tag} and {len} bytes");
                page[500..512].fill(0);
                let is_page = matches!(kind_of(&page), Kind::Other(..));
                assert_eq!(is_page, len == 512, "{tag} and zeroes in {len} bytes");
            }
        }
        assert_eq!(kind_of(&[b'<'; 512]), Kind::Raw);
    }

    /// A cpio archive is always padded to whole sectors.
    #[test]
    fn padded_archives_are_not_disks() {
        let padded = |start: &[u8]| [start, &[0; 512]].concat()[..512].to_vec();
        let header = [&[0; 18][..], b"\x02\0", &[0; 4], b"a\0"].concat();
        let swapped = [&[0; 18][..], b"\0\x02", &[0; 4], b"a\0"].concat();
        for (start, expected) in [
            (b"070701000".to_vec(), "a cpio archive"),
            (b"070707000".to_vec(), "a cpio archive"),
            ([b"\xc7\x71", &header[..]].concat(), "a cpio archive"),
            ([b"\x71\xc7", &swapped[..]].concat(), "a cpio archive"),
            (b"PK\x07\x08PK\x03\x04".to_vec(), "one part of a split zip archive"),
            (b"\x5d\0\0\x04\0\xff\xff\xff\xff\xff\xff\xff\xff\0".to_vec(), "packed with lzma"),
            (b"\x5d\0\0\x80\0\0\x10\0\0\0\0\0\0\0".to_vec(), "packed with lzma"),
        ] {
            let kind = kind_of(&padded(&start));
            assert!(matches!(kind, Kind::Other(what, _) if what == expected), "{kind:?}");
        }
        assert_eq!(kind_of(&padded(b"\xc7\x71 noise")), Kind::Raw);
    }
}
