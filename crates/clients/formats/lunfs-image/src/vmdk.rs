//! VMDK, the VMware format. A text descriptor lists flat or sparse extents; a monolithic sparse
//! image embeds it. "Descriptor", "extent" and "grain" have VMware's meaning in this module.

mod chain;
mod header;
mod keys;
mod link;
mod sparse;

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;

use anyhow::{Context, Result, bail, ensure};
use encoding_rs::Encoding;

use self::header::{HostedHeader, decode, in_bytes};
use self::keys::Keys;
use crate::blob::Blob;
use crate::detect::{Kind, kind};
use crate::refusal::NotFound;

pub use self::chain::Chain;
pub(crate) use self::chain::LINKS_MAX;
pub(crate) use self::link::Link;

const SECTOR: u64 = 512;
/// Maximum length of a descriptor.
const DESCRIPTOR_MAX: usize = 1 << 20;
/// The first line of a descriptor.
pub(crate) const TITLE: &str = "# Disk DescriptorFile";
/// `parentCID` of an image without a parent.
const NO_PARENT: &str = "ffffffff";

/// A parsed descriptor.
#[derive(Clone, Default)]
pub(crate) struct Descriptor {
    /// It is inside its only extent.
    pub is_embedded: bool,
    /// The content ID, which changes at the first write after each open.
    pub cid: String,
    long_cid: String,
    pub parent_cid: String,
    kind: String,
    /// Encoding of file names.
    encoding: String,
    /// File name of the parent image.
    pub parent: Option<Vec<u8>>,
    pub extents: Vec<Extent>,
    /// The bytes of the guest's sectors. A delta may leave them to its parent, like the UUID.
    logical_sector: Option<u32>,
    physical_sector: Option<u32>,
    /// 32 hexadecimal digits.
    uuid: Option<String>,
    /// The lines that were not understood.
    unknown: Vec<String>,
}

/// A part of the disk.
#[derive(Clone)]
pub(crate) struct Extent {
    pub sectors: u64,
    pub kind: String,
    /// File name; empty for a zero extent.
    pub name: Vec<u8>,
    /// First sector within a flat file.
    pub first: u64,
}

impl Descriptor {
    /// Reads a standalone or embedded descriptor.
    pub fn of(file: &dyn Blob) -> Result<Descriptor> {
        let head = file.bytes_up_to(0, 512)?;
        let text = read_text(file, text_range(file, &head)?)?;
        Descriptor::from_text(file.shown(), &head, text)
    }

    /// Reads a descriptor; `None` if the file has no valid one. Only a failed read is an error.
    pub fn probe(file: &dyn Blob) -> Result<Option<Descriptor>> {
        let head = file.bytes_up_to(0, 512)?;
        let Ok(range) = text_range(file, &head) else { return Ok(None) };
        let text = read_text(file, range)?;
        Ok(Descriptor::from_text(file.shown(), &head, text).ok())
    }

    fn from_text(shown: &str, head: &[u8], mut text: Vec<u8>) -> Result<Descriptor> {
        let hosted: HostedHeader = decode(head);
        let is_hosted = hosted.magic == *b"KDMV";
        if !is_hosted && let Some((encoding, _)) = Encoding::for_bom(&text) {
            text = encoding.decode(&text).0.into_owned().into_bytes();
        }
        text.truncate(text.iter().position(|byte| *byte == 0).unwrap_or(text.len()));
        ensure!(
            !text.is_empty(),
            "{shown} is one part of an image, without its descriptor. Import the small .vmdk file \
             that names all parts"
        );
        let found = parse(&text).with_context(|| format!("cannot use {shown}"))?;
        Ok(Descriptor { is_embedded: is_hosted && hosted.capacity.get() != 0, ..found })
    }

    /// Whether the image is an overlay.
    pub fn has_parent(&self) -> bool {
        self.parent.is_some()
    }

    /// Bytes of the disk.
    pub fn size(&self) -> u64 {
        self.extents
            .iter()
            .fold(0, |sum, extent| extent.sectors.saturating_mul(SECTOR).saturating_add(sum))
    }

    /// Looks for one of its files, also by its name in UTF-8: files copied from Windows usually
    /// have their names converted.
    pub fn find<T>(&self, name: &[u8], find: impl Fn(&OsStr) -> Result<T>) -> Result<T> {
        let found = find(OsStr::from_bytes(name));
        let Some(decoded) = self.in_utf8(name) else { return found };
        let found = match found {
            Err(why) if why.is::<NotFound>() => find(OsStr::new(&decoded)),
            found => found,
        };
        found.with_context(|| format!("its names are in the encoding {}", self.encoding))
    }

    /// The name of one of its files in UTF-8, if its encoding spells that differently.
    pub fn in_utf8(&self, name: &[u8]) -> Option<String> {
        let encoding = Encoding::for_label(self.encoding.as_bytes())?;
        if encoding == encoding_rs::UTF_8 || name.is_ascii() {
            return None;
        }
        let (decoded, ..) = encoding.decode(name);
        Some(decoded.into())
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

/// Where a file that starts with `head` has its descriptor; empty for a mere extent. No I/O.
fn text_range(file: &dyn Blob, head: &[u8]) -> Result<Range<u64>> {
    let hosted: HostedHeader = decode(head);
    if hosted.magic == *b"KDMV" {
        let (at, len) = (in_bytes(hosted.descriptor_offset), in_bytes(hosted.descriptor_size));
        let end = if at == 0 { 0 } else { at.saturating_add(len.min(DESCRIPTOR_MAX as u64)) };
        file.ensure_len(end, "descriptor")?;
        return Ok(at..end);
    }
    if head.starts_with(b"COWD") || head.starts_with(b"\xbe\xba\xfe\xca") {
        return Ok(0..0);
    }
    let is_other = matches!(kind(head, None), Kind::Image(format) if format != "vmdk");
    ensure!(
        !is_other && file.size() <= DESCRIPTOR_MAX as u64,
        "{} is no VMDK descriptor. `lunfs disk create --from` reads other formats",
        file.shown()
    );
    Ok(0..file.size())
}

fn read_text(file: &dyn Blob, range: Range<u64>) -> Result<Vec<u8>> {
    file.bytes(range.start, (range.end - range.start) as usize, "descriptor")
}

/// Copies the header and embedded descriptor for QEMU. The parent's name is commented out, or QEMU
/// would open it instead of the checked file.
pub(crate) fn header_for_qemu(start: &[u8]) -> Vec<u8> {
    const PARENT: &[u8] = b"parentFileNameHint";
    let hosted: HostedHeader = decode(start);
    let end = hosted.descriptor_offset.get().saturating_add(hosted.descriptor_size.get());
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
    let (text, mut keys) = (text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text), Keys::default());
    let mut found =
        Descriptor { cid: NO_PARENT.into(), parent_cid: NO_PARENT.into(), ..Descriptor::default() };
    for line in text.split(|byte| matches!(byte, b'\n' | b'\r')).map(<[u8]>::trim_ascii) {
        if line.starts_with(b"#") || line.is_empty() {
            continue;
        }
        if let Some(extent) = extent(line)? {
            found.extents.push(extent);
        } else if let Some(equals) = line.iter().position(|byte| *byte == b'=') {
            let (key, value) = (line[..equals].trim_ascii(), line[equals + 1..].trim_ascii());
            let value = value.strip_prefix(b"\"").unwrap_or(value);
            let value = value.strip_suffix(b"\"").unwrap_or(value);
            keys.apply(&mut found, key, value)?;
        } else if line.iter().filter(|byte| **byte == b'"').count() > 1 {
            bail!("invalid extent: {:.80}", String::from_utf8_lossy(line));
        } else {
            found.unknown.push(String::from_utf8_lossy(line).into());
        }
    }
    keys.finish(&found)?;
    let is_kind = !found.kind.is_empty() && found.kind.bytes().all(|b| b.is_ascii_alphanumeric());
    ensure!(is_kind, "createType is missing or invalid");
    Ok(found)
}

/// As in `RW 4192256 SPARSE "disk-s001.vmdk"` or `RW 20971520 FLAT "disk-flat.vmdk" 0`.
fn extent(line: &[u8]) -> Result<Option<Extent>> {
    let quote = line.iter().position(|byte| *byte == b'"').unwrap_or(line.len());
    let words = String::from_utf8_lossy(&line[..quote]).to_ascii_uppercase();
    let mut words = words.split_ascii_whitespace();
    let access = words.next().unwrap_or_default();
    if !matches!(access, "RW" | "RDONLY" | "NOACCESS") {
        return Ok(None);
    }
    let shown = || String::from_utf8_lossy(line).into_owned();
    let (sectors, kind) = (words.next().and_then(|word| word.parse().ok()), words.next());
    let (Some(sectors), Some(kind)) = (sectors, kind) else { bail!("invalid extent: {}", shown()) };
    let is_object = ["\"vsan://", "\"vvol://"].iter().any(|scheme| shown().contains(scheme));
    match kind {
        _ if is_object || kind == "VSANSPARSE" => bail!(
            "its data is an object of vSAN or vVols. Move the VM to an NFS or VMFS datastore, or \
             export it as an OVF"
        ),
        "VMFSRDM" | "VMFSRAW" => bail!(
            "it is a raw device mapping. Give its LUN to the new VM, or import that with \
             `lunfs disk create --from`"
        ),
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
        let names: [(_, &[u8], _); 2] = [
            ("windows-1252", b"B\xfcro \x80", "B\u{fc}ro \u{20ac}"),
            ("Shift_JIS", b"\x83\x65", "\u{30c6}"),
        ];
        for (encoding, name, file) in names {
            let text = format!("encoding=\"{encoding}\"\ncreateType=\"a\"");
            let descriptor = parse(text.as_bytes()).expect("a descriptor");
            descriptor
                .find(name, |tried| {
                    (tried == file).then_some(()).context(NotFound("missing".into()))
                })
                .expect(encoding);
        }
    }

    /// Regression: the ciphertext was imported as a disk.
    #[test]
    fn an_encrypted_image_is_refused() {
        for line in ["encryptionKeys=\"vmware:key\"", "ddb.iofilters = \"vmwarevmcrypt\""] {
            let parsed = parse(format!("createType=\"vmfs\"\n{line}\nRW 8 VMFS \"a\"").as_bytes());
            assert!(parsed.is_err_and(|why| why.to_string().contains("encrypted")), "{line}");
        }
    }

    /// Sectors of 4 KiB were skipped, and the guest looked for its partitions in the wrong place.
    #[test]
    fn a_line_is_understood_harmless_or_kept() {
        let with = |lines: &str| parse(format!("{FLAT}{lines}").as_bytes());
        let plain = with("ddb.logicalSectorSize = \"4096\"\nddb.geometry.heads=1").unwrap();
        assert_eq!((plain.logical_sector, plain.unknown.len()), (Some(4096), 0));
        for line in ["ddb.iofilters=cache", "isnativesnapshot=yes", "version=6", "RX 8 ZERO"] {
            assert_eq!(with(line).unwrap().unknown, [line]);
        }
        assert!(with("CID=0b").is_err() && with("ddb.logicalSectorSize=520").is_err());
    }

    #[test]
    fn an_extent_that_qemu_would_skip_is_refused() {
        for line in [
            "RW 8 VMFSRDM \"a\"",
            "NOACCESS 8 ZERO",
            "RW x FLAT \"a\"",
            "RW 8 FLAT",
            "W 8 FLAT \"a\"",
        ] {
            assert!(parse(format!("createType=\"a\"\n{line}").as_bytes()).is_err(), "{line}");
        }
    }

    #[test]
    fn a_failed_lookup_is_not_repeated_with_the_converted_name() {
        let descriptor = parse(b"encoding=\"windows-1252\"\ncreateType=\"a\"").unwrap();
        let found = descriptor.find(b"\xfc", |name| name.to_str().map(drop).context("timed out"));
        crate::testing::assert_fails(found, "timed out");
    }

    #[test]
    fn a_failed_read_is_not_taken_for_another_format() {
        let file = crate::file::memory("descriptor").unwrap();
        file.set_len(1024).unwrap();
        let file = crate::file::ImageFile::new(file, "a.vmdk".into(), Vec::new()).unwrap();
        assert!(Descriptor::probe(&file).unwrap().is_none());
        for readable in [512, 0] {
            file.reader().set_len(readable).unwrap();
            crate::testing::assert_fails(Descriptor::probe(&file), "cannot read a.vmdk");
        }
    }
}
