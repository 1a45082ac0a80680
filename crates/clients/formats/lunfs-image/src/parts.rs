//! Detects parts of split images: their names are sequential, and all but the last are equally
//! long.
//!
//! Complete disks have sequential names too, so the naming scheme and the contents both count: a
//! later part has no partition table of its own.

use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context, Error, Result, anyhow, bail};
use lunfs_sys::text::decode;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::blob::Blob as _;
use crate::detect::{HEAD, Kind, kind};
use crate::file::{ImageFile, find};
use crate::layout::{is_pool_member, layout};
use crate::refusal::if_found;

/// Allowed slack: file systems round down to a block, and CDs omit some sectors.
const ROUNDING: u64 = 512 << 10;

/// How strongly a name indicates a part, given that the next name exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Naming {
    /// Also common for complete disks: `disk-01.img`, `disk.0`.
    Counted,
    /// The trailing letters may be a counter or part of a word: `diskab`.
    Word,
    /// Typical of splitting tools: `xaa`, `disk.001`, `disk-f001.vmdk`.
    Split,
}

/// Classification of the first bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Start {
    /// Nothing that a disk typically starts with.
    Unknown,
    /// Another image format, a compressed file or an archive.
    Image,
    /// Partitions or a file system that fill most of the file.
    Disk,
    /// A partition table or file system that ends where the file ends.
    WholeDisk,
}

impl Start {
    /// Classifies a file of `len` bytes that starts with `head`.
    pub fn of(head: &[u8], len: u64) -> Start {
        match kind(head, Some(len)) {
            Kind::Raw => {}
            Kind::Other(..) => return Start::Unknown,
            _ => return Start::Image,
        }
        match layout(head) {
            Some(layout) if layout.end > len => Start::Unknown,
            Some(layout) if layout.spans_disk && len - layout.end < ROUNDING => Start::WholeDisk,
            Some(layout) if len - layout.end <= len / 8 => Start::Disk,
            None if is_pool_member(head) => Start::Disk,
            _ => Start::Unknown,
        }
    }
}

/// A file that may be a part.
#[derive(Clone, Copy)]
pub struct Piece {
    /// Length in bytes.
    pub len: u64,
    /// What its first bytes are.
    pub start: Start,
}

impl Piece {
    fn of(file: &ImageFile) -> Result<Piece> {
        Ok(Piece { len: file.len, start: Start::of(&file.bytes_up_to(0, HEAD)?, file.len) })
    }

    /// `None` if the path leads to no regular file.
    fn at(path: &str) -> Result<Option<Piece>> {
        let found = match if_found(find(Path::new(&decode(path)))) {
            Ok(Some(found)) => found,
            // The name of an unpacked member is no path.
            Err(why) if path.starts_with('/') => return Err(why),
            _ => return Ok(None),
        };
        let failed = || format!("cannot open {path}");
        // Opening other file types may have side effects.
        if !fs::metadata(&found).with_context(failed)?.is_file() {
            return Ok(None);
        }
        let file = File::open(&found).with_context(failed)?;
        Piece::of(&ImageFile::new(file, path.into(), Vec::new())?).map(Some)
    }
}

/// Refuses a raw file whose siblings show it to be a part. Namings below `least` are ignored.
pub fn ensure_not_part(file: &ImageFile, least: Naming, advice: &str) -> Result<()> {
    let path = &file.shown;
    if is_xva_chunk(path) {
        bail!("{path} is {XVA}. {advice}");
    }
    match refusal_by_siblings(path, Piece::of(file)?, least, Piece::at, advice) {
        Some((naming, why)) if naming != Naming::Counted || !reads_zero(file)? => Err(why),
        _ => Ok(()),
    }
}

/// Refuses one of several individually compressed parts, whose lengths are not comparable.
pub fn ensure_not_packed_part(packed: &str, unpacked: &ImageFile, advice: &str) -> Result<()> {
    if Piece::of(unpacked)?.start != Start::Unknown {
        return Ok(());
    }
    let piece = Piece { len: 1, start: Start::Unknown };
    let probe = |path: &str| Ok(Piece::at(path)?.map(|_| piece));
    refusal_by_siblings(packed, piece, Naming::Split, probe, advice)
        .map_or(Ok(()), |(_, why)| Err(why))
}

/// The error for a file that has another part on this machine. An unreadable sibling is assumed
/// to look like a part, so it is an error only where its contents would decide.
fn refusal_by_siblings(
    path: &str,
    piece: Piece,
    least: Naming,
    probe: impl Fn(&str) -> Result<Option<Piece>>,
    advice: &str,
) -> Option<(Naming, Error)> {
    let failure = Cell::new(None);
    let assume_part = |why| {
        failure.set(Some(why));
        Some(Piece { start: Start::Unknown, ..piece })
    };
    let (naming, other) =
        other_part(path, piece, least, |name| probe(name).unwrap_or_else(assume_part))?;
    let why = match failure.take() {
        Some(why) => anyhow!("{path} may be one part of a split image: {why:#}. {advice}"),
        None => refusal(path, &other, advice),
    };
    Some((naming, why))
}

/// The error for a part of a split image.
pub fn refusal(path: &str, other: &str, advice: &str) -> Error {
    anyhow!(
        "{path} is one part of a split image, as {other} is. Join them with `cat`, and import \
         that. {advice}"
    )
}

/// Error text for a chunk of a XenServer export.
pub const XVA: &str = "one part of a disk in a XenServer export. Export the disk by itself as VHD \
                       (`xe vdi-export`), and import that";

/// XenServer omits all-zero chunks, so a chunk need not have a sibling.
pub fn is_xva_chunk(path: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let mut names = path.rsplit('/');
    let (file, dir) = (names.next().unwrap_or_default(), names.next().unwrap_or_default());
    is_number(file) && dir.strip_prefix("Ref:").is_some_and(is_number)
}

/// Finds another part of the same split image, with the strength of its naming. `probe` examines a
/// sibling. A `disk.1` that is longer than `disk.0` is a separate disk.
pub fn other_part(
    name: &str,
    piece: Piece,
    least: Naming,
    probe: impl Fn(&str) -> Option<Piece>,
) -> Option<(Naming, String)> {
    let (dir, file) = name.split_at(name.rfind('/').map_or(0, |slash| slash + 1));
    let found = |names: Vec<String>| {
        let mut names = names.into_iter().map(|name| format!("{dir}{name}"));
        names.find_map(|name| probe(&name).map(|piece| (name, piece)))
    };
    counters(file).into_iter().filter(|counter| counter.naming >= least).find_map(|counter| {
        let (next, before) = (found(counter.adjacent(true)), found(counter.adjacent(false)));
        let is_known = |adjacent: &Option<(String, Piece)>| {
            adjacent.as_ref().is_some_and(|(_, piece)| piece.start != Start::Unknown)
        };
        let is_any_known = piece.start != Start::Unknown || is_known(&next) || is_known(&before);
        if counter.naming == Naming::Counted && is_any_known {
            return None;
        }
        let next =
            next.filter(|(_, next)| next.len <= piece.len && !are_separate_disks(&piece, next));
        let before = before
            .filter(|(_, before)| before.len >= piece.len && !are_separate_disks(before, &piece));
        let (other, _) = next.or(before)?;
        let first = counter.first();
        let has_first = first.is_empty() || found(first).is_some();
        has_first.then_some((counter.naming, other))
    })
}

/// Two disks, not two parts of one.
fn are_separate_disks(lower: &Piece, upper: &Piece) -> bool {
    lower.start == Start::WholeDisk || upper.start >= Start::Disk
}

/// A file name split around a numeric or alphabetic counter.
struct Counter<'a> {
    before: &'a str,
    count: &'a str,
    after: &'a str,
    naming: Naming,
    base: Base,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Base {
    Ten,
    Sixteen,
    Letters,
}

/// Separators between a word and a number.
const SEPARATORS: &[char] = &['-', '_', '.', ' '];

/// Candidate counters in a name: at its end and before its extension.
fn counters(file: &str) -> Vec<Counter<'_>> {
    let is_extension = |text: &str| {
        (1..=5).contains(&text.len()) && text.as_bytes()[0].is_ascii_alphabetic() && text.is_ascii()
    };
    let stem = file.rsplit_once('.').filter(|(_, end)| is_extension(end)).map(|(stem, _)| stem);
    let texts = [Some(file), stem].into_iter().flatten();
    let texts = texts.flat_map(|text| [Some(text), before_total(text)]).flatten();
    let counter = |text| {
        numbered(text, file).or_else(|| hexadecimal(text, file)).or_else(|| lettered(text, file))
    };
    texts.filter_map(counter).collect()
}

/// The start of `disk.1of3` up to the number of the part.
fn before_total(text: &str) -> Option<&str> {
    let before = text.trim_end_matches(|c: char| c.is_ascii_digit());
    let word = before.trim_end_matches(SEPARATORS);
    let at = word.len().checked_sub(2).filter(|_| before.len() < text.len())?;
    let is_of = word.get(at..)?.eq_ignore_ascii_case("of");
    is_of.then(|| word[..at].trim_end_matches(SEPARATORS))
}

fn numbered<'a>(text: &'a str, file: &'a str) -> Option<Counter<'a>> {
    let before = text.trim_end_matches(|c: char| c.is_ascii_digit());
    let (count, after) = (&text[before.len()..], &file[text.len()..]);
    let lower = before.to_ascii_lowercase();
    let ends = |ends: &[&str]| ends.iter().any(|end| lower.ends_with(end));
    let is_vmdk = after.eq_ignore_ascii_case(".vmdk") && ends(&["-f", "-s"]);
    let is_of = after.trim_start_matches(SEPARATORS).to_ascii_lowercase().starts_with("of");
    let is_split = lower == "x"
        || is_vmdk
        || is_of
        || ends(&["part", "part-", "part_", "part.", ".z"])
        || count.len() > 1 && (lower.is_empty() || ends(&["."]));
    let is_counted = count.len() > 1 || ends(&["."]) || lower.is_empty();
    let naming = if is_split { Naming::Split } else { Naming::Counted };
    let is_number = (1..=20).contains(&count.len()) && !is_date(before);
    let counter = Counter { before, count, after, naming, base: Base::Ten };
    (is_number && (is_split || is_counted)).then_some(counter)
}

/// `split -x` counts `09`, `0a` and so on.
fn hexadecimal<'a>(text: &'a str, file: &'a str) -> Option<Counter<'a>> {
    let before = text.trim_end_matches(|c: char| c.is_ascii_digit() || ('a'..='f').contains(&c));
    let (count, after) = (&text[before.len()..], &file[text.len()..]);
    let is_count = (2..=20).contains(&count.len()) && count.contains(|c: char| c.is_ascii_digit());
    let (naming, base) = (Naming::Word, Base::Sixteen);
    is_count.then_some(Counter { before, count, after, naming, base })
}

/// Dated names indicate backups of one disk, not parts.
fn is_date(before: &str) -> bool {
    let date = before.trim_end_matches(|c: char| c.is_ascii_digit() || "-_".contains(c));
    before[date.len()..].bytes().filter(u8::is_ascii_digit).count() >= 6
}

/// `split` counts with `aa`, `ab` and so on.
fn lettered<'a>(text: &'a str, file: &'a str) -> Option<Counter<'a>> {
    let before = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let (count, after) = (&text[before.len()..], &file[text.len()..]);
    let letters = ["x", "part"].iter().find_map(|word| count.strip_prefix(word)).unwrap_or(count);
    let naming = match count.len() {
        1 if before.ends_with('.') => Naming::Counted,
        0 | 1 => return None,
        _ if is_early(letters) => Naming::Split,
        _ => Naming::Word,
    };
    Some(Counter { before, count, after, naming, base: Base::Letters })
}

/// One of the first 26 counts: `aa` to `az`, or the same with more letters.
fn is_early(letters: &str) -> bool {
    let start = letters.as_bytes().split_last().map_or(&[][..], |(_, start)| start);
    !start.is_empty() && start.iter().all(|letter| letter.eq_ignore_ascii_case(&b'a'))
}

impl Counter<'_> {
    fn named(&self, count: &str) -> String {
        format!("{}{count}{}", self.before, self.after)
    }

    /// The next or previous name, with and without zero padding.
    fn adjacent(&self, is_next: bool) -> Vec<String> {
        let width = self.count.len();
        let adjacent =
            |number: u128| if is_next { Some(number + 1) } else { number.checked_sub(1) };
        let counts = match self.base {
            Base::Letters => [step(self.count, is_next), None],
            Base::Sixteen => {
                let number = u128::from_str_radix(self.count, 16).ok().and_then(adjacent);
                [number.map(|number| format!("{number:0width$x}")), None]
            }
            Base::Ten => {
                let number = self.count.parse().ok().and_then(adjacent);
                let short = number.filter(|_| !self.count.starts_with('0'));
                let padded = number.map(|number| format!("{number:0width$}"));
                [padded, short.map(|number| number.to_string())]
            }
        };
        counts.into_iter().flatten().map(|count| self.named(&count)).collect()
    }

    /// Possible names of the first part. Unless one exists, a word or a large number is not a
    /// counter.
    fn first(&self) -> Vec<String> {
        let (count, width) = (self.count, self.count.len());
        let zeroes = format!("{:0width$}", 0);
        let firsts = match (self.base, count.as_bytes()) {
            (Base::Ten, [_] | [b'0', ..]) => Vec::new(),
            (Base::Ten, _) => vec![zeroes, format!("{:0width$}", 1), "0".into(), "1".into()],
            (Base::Sixteen, _) => vec![zeroes],
            (Base::Letters, [_] | [.., b'a' | b'A', _]) => Vec::new(),
            (Base::Letters, [.., last]) => {
                let first = if last.is_ascii_uppercase() { "AA" } else { "aa" };
                vec![format!("{}{first}", &count[..width - 2])]
            }
            (Base::Letters, []) => Vec::new(),
        };
        firsts.iter().map(|first| self.named(first)).collect()
    }
}

/// The successor or predecessor of `letters` in the sequence of `split`.
fn step(letters: &str, is_next: bool) -> Option<String> {
    let mut letters = letters.as_bytes().to_vec();
    for letter in letters.iter_mut().rev() {
        let (first, last) = if letter.is_ascii_uppercase() { (b'A', b'Z') } else { (b'a', b'z') };
        let (end, begin) = if is_next { (last, first) } else { (first, last) };
        if *letter != end {
            *letter = if is_next { *letter + 1 } else { *letter - 1 };
            return String::from_utf8(letters).ok();
        }
        *letter = begin;
    }
    None
}

/// All bytes of the file are zeroes, or holes.
fn reads_zero(file: &ImageFile) -> Result<bool> {
    let mut piece = vec![0; 1 << 20];
    let mut at = 0;
    while at < file.len {
        at = match seek(file.reader(), SeekFrom::Data(at)) {
            Ok(data) => data,
            Err(Errno::NXIO) => return Ok(true),
            // Not every file system supports `SEEK_DATA`.
            Err(_) => at,
        };
        let read = file.reader().read_at(&mut piece, at)?;
        if read == 0 || piece[..read].iter().any(|byte| *byte != 0) {
            return Ok(read == 0);
        }
        at += read as u64;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Scratch, assert_fails};

    /// Whether the first of these files is a part, if all but the last have 5 bytes.
    fn is_part(names: &[&str], start: &[Start]) -> bool {
        let probe = |name: &str| {
            let at = names.iter().position(|other| *other == name)?;
            let len = if at + 1 == names.len() { 3 } else { 5 };
            Some(Piece { len, start: start.get(at).copied().unwrap_or(Start::Unknown) })
        };
        let first = probe(names[0]).expect("it is there");
        other_part(names[0], first, Naming::Counted, probe).is_some()
    }

    /// Regression: each part was imported as a complete disk.
    #[test]
    fn parts_are_detected_by_name_and_length() {
        for names in [
            ["a/disk.001", "a/disk.002"],
            ["disk.img.aa", "disk.img.ab"],
            ["disk.img.aaa", "disk.img.aab"],
            ["/xaa", "/xab"],
            ["xaaa", "xaab"],
            ["diskaz.img", "diskba.img"],
            ["DISK.AA", "DISK.AB"],
            ["x00", "x01"],
            ["d.img.0", "d.img.1"],
            ["d.img.a", "d.img.b"],
            ["d.img.09", "d.img.10"],
            ["d.part1", "d.part2"],
            ["d.part9", "d.part10"],
            ["part000", "part001"],
            ["raw_00", "raw_01"],
            ["disk-00.img", "disk-01.img"],
            ["disk1.raw.000000000", "disk1.raw.000000001"],
            ["d-f001.vmdk", "d-f002.vmdk"],
            ["s.z01", "s.z02"],
            ["bands/00", "bands/01"],
            ["d.img.1of3", "d.img.2of3"],
            ["d-00001-of-00003.raw", "d-00002-of-00003.raw"],
        ] {
            assert!(is_part(&names, &[]), "{names:?}");
            assert!(!is_part(&names[..1], &[]), "{names:?}: it is alone");
            assert!(
                !is_part(&[names[1], "-", names[0]], &[]),
                "{names:?}: the last one is longest"
            );
        }
        assert!(is_part(&["disk-12.img", "disk-13.img", "disk-00.img", "-"], &[]));
        assert!(is_part(&["xbc", "xbd", "xaa", "-"], &[]));
        assert!(is_part(&["disk0a", "disk0b", "disk00", "-"], &[]));
        assert!(is_xva_chunk("Ref:10/00000000") && is_xva_chunk("/a/Ref:7/00000012"));
        assert!(!is_xva_chunk("Ref:10/a") && !is_xva_chunk("10/00000000"));
    }

    /// Pool members can be recognised only by their labels.
    #[test]
    fn pool_members_are_recognised() {
        let start = |bytes: &[(usize, &[u8])]| {
            let mut head = vec![0; HEAD];
            for (at, bytes) in bytes {
                head[*at..at + bytes.len()].copy_from_slice(bytes);
            }
            Start::of(&head, 1 << 30)
        };
        assert_eq!(start(&[(0, b"LUKS\xba\xbe\0\x02")]), Start::Image);
        assert_eq!(start(&[(32, b"ORCLDISK")]), Start::Disk);
        assert_eq!(start(&[(16384, b"\x01\x01\0\0"), (16412, b"version")]), Start::Disk);
        assert_eq!(start(&[(0, b"LUKS")]), Start::Unknown);
    }

    #[test]
    fn numbered_complete_disks_are_not_parts() {
        for names in [
            ["vm-100-disk-0.raw", "vm-100-disk-1.raw"],
            ["vda", "vdb"],
            ["sda.img", "sdb.img"],
            ["disk1.img", "disk2.img"],
            ["node-11.img", "node-12.img"],
            ["backup-2026-12-01.raw", "backup-2026-12-02.raw"],
            ["disk-4f3a.raw", "disk-4f3b.raw"],
            ["backup_20261201.raw", "backup_20261202.raw"],
        ] {
            assert!(!is_part(&names, &[]), "{names:?}");
        }
        let disk = Start::Disk;
        // A data disk next to its VM's boot disk.
        assert!(!is_part(&["disk.1", "disk.0", "-"], &[Start::Unknown, disk]));
        assert!(!is_part(&["web-01.img", "web-02.img"], &[disk]));
        // Copies of one disk, and a first part with the partition table of the whole image.
        assert!(!is_part(&["disk.img.01", "disk.img.02"], &[disk, disk]));
        assert!(!is_part(&["disk.img.01", "disk.img.02"], &[Start::WholeDisk]));
        assert!(is_part(&["disk.img.01", "disk.img.02"], &[disk]));
    }

    #[test]
    fn an_unreadable_sibling_is_an_error_only_if_it_could_be_a_part() {
        let scratch = Scratch::new("parts", "echo >d.001; echo >vda; ln -s gone d.002");
        let check = |name| ensure_not_part(&scratch.open(name), Naming::Counted, "");
        check("d.001").unwrap();
        scratch.run("rm d.002; ln -s d.002 d.002; ln -s vdb vdb");
        assert_fails(check("d.001"), "may be one part");
        check("vda").unwrap();
    }
}
