//! VMDK, the VMware format. A text descriptor lists flat or sparse extents; a monolithic sparse
//! image embeds it. "Descriptor", "extent" and "grain" have VMware's meaning in this file.

use std::fmt::Write as _;

use anyhow::{Context, Result, bail, ensure};

use crate::file::ImageFile;
use crate::refusal::Reason;
use crate::tables::{Number, Table, Tree};

const SECTOR: u64 = 512;
/// The last extent may be rounded up to this size.
const GRAIN: u64 = 64 << 10;
/// Maximum length of a descriptor.
const DESCRIPTOR_MAX: usize = 1 << 20;
/// The first line of a descriptor.
pub const TITLE: &str = "# Disk DescriptorFile";
/// The offset of the grain directory is in the footer.
const IN_FOOTER: u64 = u64::MAX;
const IS_COMPRESSED: u64 = 1 << 16;
/// `parentCID` of an image without a parent.
const NO_PARENT: &str = "ffffffff";

/// Windows-1252 from 0x80 to 0x9f. Higher bytes equal their Unicode code points.
const WINDOWS_1252: [u16; 32] = [
    0x20ac, 0x0081, 0x201a, 0x0192, 0x201e, 0x2026, 0x2020, 0x2021, 0x02c6, 0x2030, 0x0160, 0x2039,
    0x0152, 0x008d, 0x017d, 0x008f, 0x0090, 0x2018, 0x2019, 0x201c, 0x201d, 0x2022, 0x2013, 0x2014,
    0x02dc, 0x2122, 0x0161, 0x203a, 0x0153, 0x009d, 0x017e, 0x0178,
];

const ENCRYPTED: &str = "it is encrypted. Decrypt it with VMware, and import that";

/// A parsed descriptor.
pub struct Descriptor {
    cid: String,
    parent_cid: String,
    kind: String,
    /// Encoding of file names.
    encoding: String,
    /// File name of the parent image.
    pub parent: Option<Vec<u8>>,
    pub extents: Vec<Extent>,
}

/// A part of the disk.
pub struct Extent {
    pub sectors: u64,
    pub kind: String,
    /// File name; empty for a zero extent.
    pub name: Vec<u8>,
    /// First sector within a flat file.
    pub first: u64,
}

/// The tables of a sparse extent.
struct Sparse {
    tree: Tree,
    /// Bytes per grain, the unit of allocation.
    grain: u64,
    size: u64,
    is_compressed: bool,
}

impl Descriptor {
    /// Reads a standalone or embedded descriptor.
    pub fn of(file: &ImageFile) -> Result<Option<Descriptor>> {
        let head = file.bytes_up_to(0, 512)?;
        let text = match head.starts_with(b"KDMV") {
            true => {
                let (at, len) = (Number::Le64.at(&head, 28), Number::Le64.at(&head, 36));
                if at == 0 || len == 0 {
                    return Ok(None);
                }
                let len = usize::try_from(len.saturating_mul(SECTOR))?.min(DESCRIPTOR_MAX);
                file.bytes(at.saturating_mul(SECTOR), len, "descriptor")?
            }
            false => file.bytes_up_to(0, DESCRIPTOR_MAX)?,
        };
        let end = text.iter().position(|byte| *byte == 0).unwrap_or(text.len());
        if end == 0 {
            return Ok(None);
        }
        parse(&text[..end])
            .with_context(|| format!("{} has a bad descriptor", file.shown))
            .map(Some)
    }

    /// Whether the image is an overlay.
    pub fn has_parent(&self) -> bool {
        self.parent.is_some() || self.parent_cid != NO_PARENT
    }

    /// Returns the encoding of a non-UTF-8 name and, if supported, the name in UTF-8: files copied
    /// from Windows usually have their names converted.
    pub fn foreign<'a>(&'a self, name: &[u8]) -> Option<(&'a str, Option<String>)> {
        let encoding = self.encoding.to_ascii_lowercase();
        if name.is_ascii() || matches!(&*encoding, "" | "utf-8" | "utf8") {
            return None;
        }
        let is_western = matches!(&*encoding, "windows-1252" | "iso-8859-1" | "us-ascii");
        let letter = |byte: &u8| match byte {
            0x80..0xa0 => u32::from(WINDOWS_1252[usize::from(byte - 0x80)]),
            _ => u32::from(*byte),
        };
        Some((
            &self.encoding,
            is_western.then(|| name.iter().map(letter).filter_map(char::from_u32).collect()),
        ))
    }

    /// Renders the descriptor with `files` as its extents.
    pub fn with_files(&self, files: &[String]) -> Result<String> {
        let Descriptor { cid, parent_cid, kind, .. } = self;
        // No empty lines: QEMU counts an extent twice if it follows one.
        let mut text = format!(
            "{TITLE}\nversion=1\nCID={cid}\nparentCID={parent_cid}\ncreateType=\"{kind}\"\n"
        );
        for (Extent { sectors, kind, first, .. }, file) in self.extents.iter().zip(files) {
            match kind.as_str() {
                "FLAT" | "VMFS" | "ZERO" => {
                    writeln!(text, "RW {sectors} FLAT \"{file}\" {first}")?;
                }
                _ => writeln!(text, "RW {sectors} {kind} \"{file}\"")?,
            }
        }
        Ok(text)
    }
}

/// Copies the header and embedded descriptor for QEMU. The parent's name is commented out, or QEMU
/// would open it instead of the checked file.
pub fn header_for_qemu(start: &[u8]) -> Vec<u8> {
    const PARENT: &[u8] = b"parentFileNameHint";
    let end = Number::Le64.at(start, 28).saturating_add(Number::Le64.at(start, 36));
    let end = usize::try_from(end.saturating_mul(SECTOR)).unwrap_or(usize::MAX).max(512);
    let mut header = start[..end.min(start.len() / 512 * 512)].to_vec();
    for at in 0..header.len() {
        if header[at..].starts_with(PARENT) {
            header[at] = b'#';
        }
    }
    header
}

fn parse(text: &[u8]) -> Result<Descriptor> {
    let mut found = Descriptor {
        cid: NO_PARENT.into(),
        parent_cid: NO_PARENT.into(),
        kind: String::new(),
        encoding: String::new(),
        parent: None,
        extents: Vec::new(),
    };
    for line in text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii) {
        if line.starts_with(b"#") || line.is_empty() {
            continue;
        }
        if let Some(extent) = extent(line)? {
            found.extents.push(extent);
        } else if let Some(equals) = line.iter().position(|byte| *byte == b'=') {
            let (key, value) = (line[..equals].trim_ascii(), line[equals + 1..].trim_ascii());
            let value = value.strip_prefix(b"\"").unwrap_or(value);
            let value = value.strip_suffix(b"\"").unwrap_or(value);
            let word = || String::from_utf8_lossy(value).into_owned();
            match key {
                b"CID" => found.cid = hex(&word())?,
                b"parentCID" => found.parent_cid = hex(&word())?,
                b"createType" => found.kind = word(),
                b"encoding" => found.encoding = word(),
                b"parentFileNameHint" => found.parent = Some(value.to_vec()),
                // The keys of Workstation and vSphere, respectively.
                _ if key.starts_with(b"encrypt") => bail!(ENCRYPTED),
                b"ddb.iofilters" if word().to_ascii_lowercase().contains("crypt") => {
                    bail!(ENCRYPTED)
                }
                _ => {}
            }
        }
    }
    let is_kind = !found.kind.is_empty() && found.kind.bytes().all(|b| b.is_ascii_alphanumeric());
    ensure!(is_kind, "createType is missing or invalid");
    Ok(found)
}

fn hex(word: &str) -> Result<String> {
    let number =
        u32::from_str_radix(word, 16).with_context(|| format!("{word} is not a number"))?;
    Ok(format!("{number:08x}"))
}

/// As in `RW 4192256 SPARSE "disk-s001.vmdk"` or `RW 20971520 FLAT "disk-flat.vmdk" 0`.
fn extent(line: &[u8]) -> Result<Option<Extent>> {
    let quote = line.iter().position(|byte| *byte == b'"').unwrap_or(line.len());
    let words = String::from_utf8_lossy(&line[..quote]).into_owned();
    let mut words = words.split_ascii_whitespace();
    let access = words.next().unwrap_or_default();
    if !matches!(access, "RW" | "RDONLY" | "NOACCESS") {
        return Ok(None);
    }
    let shown = || String::from_utf8_lossy(line).into_owned();
    let (sectors, kind) = (words.next().and_then(|it| it.parse().ok()), words.next());
    let (Some(sectors), Some(kind)) = (sectors, kind) else { bail!("invalid extent: {}", shown()) };
    match kind {
        "FLAT" | "VMFS" | "SPARSE" | "VMFSSPARSE" | "SESPARSE" | "ZERO" if access != "NOACCESS" => {
        }
        _ => bail!("only VMware can read this extent: {}", shown()),
    }
    let rest = line.get(quote + 1..).unwrap_or_default();
    let end = rest.iter().rposition(|byte| *byte == b'"').unwrap_or(0);
    let (name, rest) = (rest[..end].to_vec(), String::from_utf8_lossy(&rest[end..]));
    let first = rest.trim_matches('"').split_ascii_whitespace().next();
    let first = first.map_or(Ok(0), str::parse);
    let first = first.with_context(|| format!("invalid extent: {}", shown()))?;
    ensure!(kind == "ZERO" || !name.is_empty(), "an extent has no file: {}", shown());
    Ok(Some(Extent { sectors, kind: kind.into(), name, first }))
}

/// Ensures that an extent matches the descriptor. QEMU takes the length of a sparse extent from its
/// header, so a mismatch would shift all later extents.
pub fn check_extent(file: &ImageFile, extent: &Extent, is_last: bool) -> Result<()> {
    let len = extent.sectors.saturating_mul(SECTOR);
    if matches!(extent.kind.as_str(), "FLAT" | "VMFS") {
        let first = extent.first.saturating_mul(SECTOR);
        return file.ensure_len(first.saturating_add(len), "data");
    }
    let (size, shown) = (check_sparse(file)?, &file.shown);
    ensure!(size >= len, "{shown} is shorter than its descriptor says");
    let longer_max = if is_last { GRAIN } else { 1 };
    ensure!(size - len < longer_max, "{shown} is longer than its descriptor says");
    Ok(())
}

/// All grains must be in the file. Returns the size of the disk or the part of one.
pub fn check_sparse(file: &ImageFile) -> Result<u64> {
    let head = file.bytes(0, 512, "header")?;
    if head.starts_with(&0xcafe_babe_u64.to_le_bytes()) {
        return check_se_sparse(file, &head);
    }
    let sparse = match &head[..4] {
        b"KDMV" => sparse(file, &head)?,
        b"COWD" => esx_sparse(&head),
        _ => bail!("{} is not the sparse extent that its descriptor declares", file.shown),
    };
    sparse.tree.each(
        file,
        |table| table * SECTOR,
        |index, entry| {
            let used = sparse.size.saturating_sub(index.saturating_mul(sparse.grain));
            // The checksum of a compressed grain detects its truncation.
            let used = if sparse.is_compressed { used.min(1) } else { used.min(sparse.grain) };
            // 1 is a grain of zeroes.
            if entry <= 1 || used == 0 {
                Ok(())
            } else {
                file.ensure_len(entry * SECTOR + used, "data")
            }
        },
    )?;
    Ok(sparse.size)
}

fn sparse(file: &ImageFile, head: &[u8]) -> Result<Sparse> {
    let mut head = head.to_vec();
    if Number::Le64.at(&head, 56) == IN_FOOTER {
        // The end-of-stream marker follows the footer.
        let at = file.len.saturating_sub(2 * SECTOR);
        head = file.bytes(at, 512, "footer")?;
        if !head.starts_with(b"KDMV") {
            let message = format!("{} is truncated: it has no footer at its end", file.shown);
            bail!(Reason::Truncated.error(message));
        }
    }
    let le64 = |at| Number::Le64.at(&head, at);
    let (capacity, grain, entries) = (le64(12), le64(20), Number::Le32.at(&head, 44));
    let is_known = grain.is_power_of_two() && grain <= 1 << 20 && (1..=1 << 16).contains(&entries);
    ensure!(is_known, "{} is damaged: invalid grain size", file.shown);
    ensure!(capacity < 1 << 54, "{} is damaged: invalid capacity", file.shown);
    let top = Table {
        name: "table",
        at: le64(56).saturating_mul(SECTOR),
        entries: capacity.div_ceil(grain * entries),
        number: Number::Le32,
    };
    Ok(Sparse {
        tree: Tree { top, entries },
        grain: grain * SECTOR,
        size: capacity * SECTOR,
        is_compressed: Number::Le32.at(&head, 8) & IS_COMPRESSED != 0,
    })
}

/// The ESX overlay format.
fn esx_sparse(head: &[u8]) -> Sparse {
    let le32 = |at| Number::Le32.at(head, at);
    let top =
        Table { name: "table", at: le32(20) * SECTOR, entries: le32(24), number: Number::Le32 };
    Sparse {
        tree: Tree { top, entries: 4096 },
        grain: le32(16) * SECTOR,
        size: le32(12) * SECTOR,
        is_compressed: false,
    }
}

/// The overlay format since ESX 6.5.
fn check_se_sparse(file: &ImageFile, head: &[u8]) -> Result<u64> {
    let sectors = |at| Number::Le64.at(head, at).saturating_mul(SECTOR);
    let (size, grain, tables, data) = (sectors(16), sectors(24), sectors(144), sectors(192));
    let top =
        Table { name: "table", at: sectors(128), entries: sectors(136) / 8, number: Number::Le64 };
    // Each table has 64 sectors, and each entry its kind in the highest bits.
    let table_offset = |entry: u64| match entry >> 60 {
        1 => tables.saturating_add((entry & 0xffff_ffff) * 64 * SECTOR),
        _ => 0,
    };
    Tree { top, entries: 4096 }.each(file, table_offset, |_, entry| {
        let number = (entry >> 48 & 0xfff) | (entry & 0xffff_ffff_ffff) << 12;
        match entry >> 60 {
            3 => file.ensure_len((number + 1).saturating_mul(grain).saturating_add(data), "data"),
            _ => Ok(()),
        }
    })?;
    Ok(size)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLAT: &str = "# Disk DescriptorFile\r\nversion=1\r\nCID=0a\r\nparentCID=ffffffff\r\n\
                        createType=\"monolithicFlat\"\r\n\r\nRW 64 FLAT \"a \"b\".vmdk\" 8\r\n\
                        RW 8 ZERO\r\nddb.adapterType = \"lsilogic\"\r\n";

    #[test]
    fn a_descriptor_keeps_all_but_the_names_of_its_files() {
        let flat = parse(FLAT.as_bytes()).expect("a descriptor");
        assert!(!flat.has_parent());
        assert_eq!(flat.extents[0].name, b"a \"b\".vmdk");
        let text = flat.with_files(&["/x".into(), "/y".into()]).expect("a text file");
        assert!(text.contains("CID=0000000a\n"));
        assert!(text.ends_with("RW 64 FLAT \"/x\" 8\nRW 8 FLAT \"/y\" 0\n"), "{text}");
    }

    /// Regression: the search began anew after each name, which took hours for this header.
    #[test]
    fn every_name_of_a_parent_is_commented_out() {
        let header = header_for_qemu(&b"parentFileNameHint".repeat(100_000));
        assert!(header.len() > 1 << 20);
        assert!(header.chunks_exact(18).all(|name| name == b"#arentFileNameHint"));
    }

    #[test]
    fn windows_names_are_decoded() {
        let text = "encoding=\"windows-1252\"\ncreateType=\"a\"";
        let western = parse(text.as_bytes()).expect("a descriptor");
        let name = western.foreign(b"B\xfcro \x80.vmdk");
        assert_eq!(name, Some(("windows-1252", Some("B\u{fc}ro \u{20ac}.vmdk".into()))));
        assert_eq!(western.foreign(b"a.vmdk"), None);
        let other = parse(text.replace("windows-1252", "Shift_JIS").as_bytes()).expect("another");
        assert_eq!(other.foreign(b"\x83\x65"), Some(("Shift_JIS", None)));
    }

    /// Regression: the ciphertext was imported as a disk.
    #[test]
    fn an_encrypted_image_is_refused() {
        for line in ["encryptionKeys=\"vmware:key\"", "ddb.iofilters = \"vmwarevmcrypt\""] {
            let parsed = parse(format!("createType=\"vmfs\"\n{line}\nRW 8 VMFS \"a\"").as_bytes());
            assert!(parsed.is_err_and(|why| why.to_string().contains("encrypted")), "{line}");
        }
    }

    #[test]
    fn an_extent_that_qemu_would_skip_is_refused() {
        for line in ["RW 8 VMFSRDM \"a\"", "NOACCESS 8 ZERO", "RW x FLAT \"a\"", "RW 8 FLAT"] {
            assert!(parse(format!("createType=\"a\"\n{line}").as_bytes()).is_err(), "{line}");
        }
    }
}
