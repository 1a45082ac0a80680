//! Detects image formats by their first and last bytes. Exports, `disk convert` and imports share
//! this table of magic numbers.

/// Bytes from the start in which all formats of the table are recognised.
pub const HEAD: usize = 512;
/// Start of the footer of a VHD, and of the header of one that is not fixed.
const VHD: &[u8] = b"conectix";

/// A compression format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompressionFormat {
    /// RFC 1952.
    Gzip,
    /// The container of LZMA2.
    Xz,
    /// RFC 8878.
    Zstd,
    /// bzip2.
    Bzip2,
}

/// The detected type of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// A compressed stream.
    Compressed(CompressionFormat),
    /// A tar archive, also an OVA.
    Tar,
    /// A zip archive.
    Zip,
    /// An image, by the name of its driver in QEMU.
    Image(&'static str),
    /// A VMDK text descriptor, which names the extent files.
    Descriptor,
}

struct Signature {
    content: Content,
    /// The name for messages, with its article.
    name: &'static str,
    /// Offsets and byte strings that must all match.
    magic: &'static [(usize, &'static [u8])],
}

const fn sign(
    content: Content,
    name: &'static str,
    magic: &'static [(usize, &'static [u8])],
) -> Signature {
    Signature { content, name, magic }
}

/// A fixed VHD is not among them: it is raw but for its last sector.
const SIGNATURES: &[Signature] = &[
    sign(Content::Image("qcow"), "a qcow image", &[(0, b"QFI\xfb\0\0\0\x01")]),
    sign(Content::Image("qcow2"), "a qcow2 image", &[(0, b"QFI\xfb")]),
    sign(Content::Image("qed"), "a QED image", &[(0, b"QED\0")]),
    sign(Content::Image("vmdk"), "a VMDK image", &[(0, b"KDMV")]),
    sign(Content::Image("vmdk"), "a VMDK image", &[(0, b"COWD")]),
    sign(Content::Image("vmdk"), "a VMDK image", &[(0, b"\xbe\xba\xfe\xca\0\0\0\0")]),
    sign(Content::Descriptor, "a VMDK image", &[(0, b"# Disk DescriptorFile")]),
    sign(Content::Image("vhdx"), "a VHDX image", &[(0, b"vhdxfile")]),
    sign(Content::Image("vpc"), "a VHD image", &[(0, VHD)]),
    sign(Content::Image("vdi"), "a VDI image", &[(64, b"\x7f\x10\xda\xbe")]),
    sign(Content::Image("parallels"), "a Parallels image", &[(0, b"WithoutFreeSpace")]),
    sign(Content::Image("parallels"), "a Parallels image", &[(0, b"WithouFreSpacExt")]),
    sign(Content::Image("bochs"), "a Bochs image", &[(0, b"Bochs Virtual HD Image")]),
    sign(
        Content::Image("cloop"),
        "a cloop image",
        &[(0, b"#!/bin/sh\n#V2.0 Format\nmodprobe cloop")],
    ),
    sign(Content::Image("luks"), "an encrypted disk (LUKS)", &[(0, b"LUKS\xba\xbe")]),
    sign(
        Content::Compressed(CompressionFormat::Gzip),
        "a gzip-compressed image",
        &[(0, b"\x1f\x8b\x08")],
    ),
    sign(
        Content::Compressed(CompressionFormat::Xz),
        "a xz-compressed image",
        &[(0, b"\xfd7zXZ\0")],
    ),
    sign(
        Content::Compressed(CompressionFormat::Zstd),
        "a zstd-compressed image",
        &[(0, b"\x28\xb5\x2f\xfd")],
    ),
    sign(Content::Compressed(CompressionFormat::Bzip2), "a bzip2-compressed image", BZIP2),
    // An empty stream has the end-of-stream marker instead of a block.
    sign(Content::Compressed(CompressionFormat::Bzip2), "a bzip2-compressed image", BZIP2_EMPTY),
    sign(Content::Zip, "a zip archive", &[(0, b"PK\x03\x04")]),
    sign(Content::Zip, "a zip archive", &[(0, b"PK\x05\x06")]),
];
const BZIP2: &[(usize, &[u8])] = &[(0, b"BZh"), (4, b"1AY&SY")];
const BZIP2_EMPTY: &[(usize, &[u8])] = &[(0, b"BZh"), (4, b"\x17\x72\x45\x38\x50\x90")];

impl Signature {
    fn is_in(&self, head: &[u8]) -> bool {
        let has = |(at, magic): &(usize, &[u8])| {
            head.get(*at..).is_some_and(|rest| rest.starts_with(magic))
        };
        self.magic.iter().all(has)
    }
}

fn signature(head: &[u8]) -> Option<&'static Signature> {
    SIGNATURES.iter().find(|signature| signature.is_in(head))
}

/// Detects the type from the first bytes; `None` for a raw disk or an unsupported format.
pub fn content(head: &[u8]) -> Option<Content> {
    if is_tar(head) {
        return Some(Content::Tar);
    }
    let is_zstd = is_skippable(head).then_some(Content::Compressed(CompressionFormat::Zstd));
    signature(head).map(|signature| signature.content).or(is_zstd)
}

/// Names the image format if an export of the file would not show the disk inside it. Archives are
/// accepted, since guests use disks as tapes.
pub fn image_format(head: &[u8]) -> Option<&'static str> {
    let signature = signature(head)?;
    let is_exportable =
        matches!(signature.content, Content::Zip | Content::Image("luks" | "bochs" | "cloop"));
    (!is_exportable).then_some(signature.name)
}

/// Names the format from the first and last 512 bytes unless the file is a raw disk. A disk
/// encrypted by its guest counts as raw.
pub fn foreign_format(head: &[u8], tail: &[u8]) -> Option<&'static str> {
    if is_tar(head) {
        return Some("a tar archive");
    }
    match signature(head) {
        Some(signature) if signature.content != Content::Image("luks") => Some(signature.name),
        _ => format_by_end(tail),
    }
}

/// Names the format from the last 512 bytes. The rest of such a file may resemble a raw disk.
pub fn format_by_end(tail: &[u8]) -> Option<&'static str> {
    match tail {
        _ if is_vhd_footer(tail) => Some("a VHD image"),
        _ if tail.starts_with(b"koly") => Some("a DMG image"),
        _ => None,
    }
}

/// Whether `disk create --from` or QEMU could probe a raw disk with this start as another format. A
/// VMDK descriptor needs no title: comments and the version suffice.
pub fn may_probe_as_image(head: &[u8]) -> bool {
    let text = head[..head.len().min(HEAD)].trim_ascii_start();
    let has_version = text.get(..8).is_some_and(|start| start.eq_ignore_ascii_case(b"version="));
    content(head).is_some() || text.starts_with(b"#") || has_version
}

/// Whether this starts a skippable zstd frame.
pub fn is_skippable(head: &[u8]) -> bool {
    head.len() >= 4 && head[0] & 0xf0 == 0x50 && head[1..4] == *b"\x2a\x4d\x18"
}

/// Verifies the checksum of the first member's header.
fn is_tar(head: &[u8]) -> bool {
    let Some(header) = head.get(..512).filter(|header| header[0] != 0) else { return false };
    let field =
        header[148..156].split(|byte| matches!(byte, 0 | b' ')).find(|part| !part.is_empty());
    let stored =
        field.and_then(|octal| u32::from_str_radix(std::str::from_utf8(octal).ok()?, 8).ok());
    let sum = |bytes: &[u8]| bytes.iter().map(|byte| u32::from(*byte)).sum::<u32>();
    stored == Some(sum(header) - sum(&header[148..156]) + 8 * u32::from(b' '))
}

/// Whether the last 512 bytes of a file, or the last 511, are the footer of a VHD. Its checksum is
/// the complement of the sum of all its other bytes.
pub fn is_vhd_footer(footer: &[u8]) -> bool {
    let sum = |bytes: &[u8]| bytes.iter().map(|byte| u32::from(*byte)).sum::<u32>();
    let stored = footer.get(64..68).filter(|_| footer.starts_with(VHD));
    stored.is_some_and(|stored| stored == (!(sum(footer) - sum(stored))).to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_known_by_their_first_bytes() {
        assert_eq!(image_format(b"QFI\xfb\0\0\0\x03"), Some("a qcow2 image"));
        let vdi = [&[0; 64][..], b"\x7f\x10\xda\xbe"].concat();
        assert_eq!(image_format(&vdi), Some("a VDI image"));
        assert_eq!(content(b"BZh51AY&SY"), Some(Content::Compressed(CompressionFormat::Bzip2)));
        for raw in [&b""[..], &[0; HEAD], b"QFI", b"\xeb\x63\x90", b"LUKS\xba\xbe"] {
            assert_eq!(image_format(raw), None);
            assert_eq!(foreign_format(raw, &[0; 512]), None);
        }
    }

    #[test]
    fn image_headers_forged_by_a_guest_are_detected() {
        let mut vmdk = b" \n version=1\ncreateType=\"vmfs\"\nRW 8 FLAT \"bob.raw\" 0\n".to_vec();
        vmdk.resize(HEAD, 0);
        assert!(may_probe_as_image(&vmdk));
        assert!(may_probe_as_image(b"# a comment\nversion=1\n"));
        assert!(may_probe_as_image(b"PK\x03\x04"));
        assert!(!may_probe_as_image(&[0; HEAD]));
    }
}
