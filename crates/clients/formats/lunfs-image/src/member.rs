//! Selects the disk among the members of an archive, skipping manifests, settings and firmware.

use std::collections::HashMap;
use std::io::Read as _;

use crate::detect::{HEAD, Kind, kind};
use crate::frames::{Frames, Input};
use crate::parts::{Naming, Piece, Start, XVA, is_xva_chunk, other_part};
use crate::siblings::named_after;

/// How likely a member is the disk. The highest rank is selected if it is unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// Not a disk.
    Never,
    /// An archive, which may contain a disk.
    Archive,
    /// Unrecognised data, or a CD.
    Data,
    /// Unrecognised data with the file extension of a disk.
    Named,
    /// An image, or a raw disk with a partition table or file system.
    Disk,
}

const NAMES: &[&str] =
    &[".raw", ".img", ".dd", ".disk", ".hdd", ".vhd", ".vmdk", ".qcow2", ".vhdx", ".vdi"];
/// Firmware volumes, macOS resource forks, VMware NVRAM.
const NEVER: &[(usize, &[u8])] = &[(40, b"_FVH"), (0, b"\0\x05\x16\x07"), (0, b"MRVN")];
/// Partition tables and file systems.
const DISK: &[(usize, &[u8])] = &[
    (510, b"\x55\xaa"),
    (512, b"EFI PART"),
    (512, b"LABELONE"),
    (1080, b"\x53\xef"),
    (0, b"XFSB"),
];
const CD: &[(usize, &[u8])] = &[(32769, b"CD001")];

/// Maximum nesting of archives and compression, as in `box.tar.gz` with a `disk.vmdk.gz`.
pub const DEPTH_MAX: usize = 4;

/// The rank of a file by its name, its first bytes and its size.
pub fn rank(name: &str, head: &[u8], mut size: u64, window_max: u64) -> Rank {
    let mut head = head.to_vec();
    // A stream can unpack to itself.
    for _ in 0..DEPTH_MAX {
        let Kind::Packed(packing) = kind(&head, Some(size)) else { break };
        let mut inner = Vec::new();
        let frames = Frames::new(packing, Input::new(&head[..]), window_max);
        // `head` is a truncated stream: ignore the error after the decodable part.
        let _ = frames.take(HEAD as u64).read_to_end(&mut inner);
        if inner.is_empty() {
            break;
        }
        // The size is unknown. A large one keeps the length from suggesting text.
        (head, size) = (inner, 1 << 40);
    }
    rank_of_contents(name, &head, size)
}

fn rank_of_contents(name: &str, head: &[u8], size: u64) -> Rank {
    let has = |magics: &[(usize, &[u8])]| {
        magics.iter().any(|(at, magic)| head.get(*at..).is_some_and(|rest| rest.starts_with(magic)))
    };
    let name = name.to_ascii_lowercase();
    let has_name = |end: &str| NAMES.iter().any(|its| name.ends_with(&format!("{its}{end}")));
    match kind(head, Some(size)) {
        Kind::Image(_) => Rank::Disk,
        Kind::Tar | Kind::Zip => Rank::Archive,
        Kind::Packed(_) => {
            let is_named = ["", ".gz", ".xz", ".zst", ".bz2"].into_iter().any(has_name);
            if is_named { Rank::Named } else { Rank::Data }
        }
        Kind::Raw if has(NEVER) || !size.is_multiple_of(512) || size == 0 => Rank::Never,
        Kind::Raw if has(CD) => Rank::Data,
        Kind::Raw if has(DISK) => Rank::Disk,
        Kind::Raw if has_name("") => Rank::Named,
        Kind::Raw => Rank::Data,
        Kind::Other(..) => Rank::Never,
    }
}

/// The files of an archive that may be the disk.
pub struct Choice {
    /// The member given by `--from-member`.
    wanted: Option<String>,
    best: Rank,
    found: Vec<String>,
    others: Vec<String>,
    all: HashMap<String, Piece>,
}

/// Maximum number of names in an error.
const SHOWN_MAX: usize = 20;

impl Choice {
    pub fn new(wanted: Option<&str>) -> Choice {
        let wanted = wanted.map(|name| plain(name).to_owned());
        let (found, others, all) = (Vec::new(), Vec::new(), HashMap::new());
        Choice { wanted, best: Rank::Never, found, others, all }
    }

    /// Records a member and returns whether it is the best so far. `probe` classifies it.
    pub fn take(&mut self, name: &str, len: u64, probe: impl FnOnce() -> (Rank, Start)) -> bool {
        let name = plain(name);
        if let Some(wanted) = &self.wanted {
            self.all.insert(name.to_owned(), Piece { len, start: Start::Unknown });
            let is_wanted = wanted == name;
            let list = if is_wanted { &mut self.found } else { &mut self.others };
            add(list, name);
            return is_wanted;
        }
        let (rank, start) = probe();
        self.all.insert(name.to_owned(), Piece { len, start });
        if rank == Rank::Never || rank < self.best {
            add(&mut self.others, name);
            return false;
        }
        let is_better = rank > self.best;
        if is_better {
            self.others.append(&mut self.found);
            self.best = rank;
        }
        add(&mut self.found, name);
        is_better
    }

    /// A member that is named like a delta of the selected one.
    pub fn newer(&self) -> Option<String> {
        named_after(self.found.first()?, self.all.keys()).map(Into::into)
    }

    /// The selected member, or the reason why there is none.
    pub fn end(mut self) -> Result<String, String> {
        self.ensure_not_part()?;
        if self.found.len() == 1 {
            return Ok(self.found.remove(0));
        }
        let list = |mut names: Vec<String>| {
            names.truncate(SHOWN_MAX);
            names.join(", ")
        };
        Err(match (self.found.is_empty(), self.wanted) {
            (true, Some(wanted)) => format!("it has no {wanted}, only {}", list(self.others)),
            (true, None) => format!(
                "it contains no disk image, only {}. Use --from-member NAME to import one anyway",
                list(self.others)
            ),
            (false, Some(wanted)) => format!("it has {wanted} more than once"),
            (false, None) => format!(
                "it has several disks: {}. Choose one with --from-member NAME",
                list(self.found)
            ),
        })
    }

    /// Refuses a part of a split image. An explicit choice outweighs a merely numbered name.
    fn ensure_not_part(&self) -> Result<(), String> {
        if let Some(part) = self.found.iter().find(|name| is_xva_chunk(name)) {
            return Err(format!("{part} is {XVA}"));
        }
        let least = if self.wanted.is_some() { Naming::Word } else { Naming::Counted };
        let probe = |name: &str| self.all.get(name).copied();
        let other = |name: &String| other_part(name, probe(name)?, least, probe);
        let found = self.found.iter().find_map(|name| Some((name, other(name)?)));
        let Some((part, (naming, other))) = found else { return Ok(()) };
        let hint = match naming {
            Naming::Split | Naming::Word => "",
            Naming::Counted => ". If they are disks, choose one with --from-member NAME",
        };
        Err(format!(
            "{part} is one part of a split image, as {other} is. Unpack all parts, join them with \
             `cat`, and import that{hint}"
        ))
    }
}

fn add(list: &mut Vec<String>, name: &str) {
    if list.len() <= SHOWN_MAX {
        list.push(name.to_owned());
    }
}

fn plain(name: &str) -> &str {
    name.trim_start_matches("./")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(wanted: Option<&str>, files: &[(&str, Rank)]) -> Result<String, String> {
        let mut choice = Choice::new(wanted);
        for (name, rank) in files {
            choice.take(name, 512, || (*rank, Start::Unknown));
        }
        choice.end()
    }

    #[test]
    fn the_only_disk_is_taken() {
        let files = [("./a.ovf", Rank::Never), ("tools.iso", Rank::Data), ("a.vmdk", Rank::Disk)];
        assert_eq!(choose(None, &files), Ok("a.vmdk".into()));
        assert_eq!(choose(Some("tools.iso"), &files), Ok("tools.iso".into()));
        assert!(choose(Some("b"), &files).is_err_and(|why| why.contains("has no b, only a.ovf")));
        assert!(choose(None, &files[..1]).is_err_and(|why| why.contains("no disk image")));
        // Only the first part has a boot sector.
        let parts = [("disk.img.001", Rank::Disk), ("disk.img.002", Rank::Data)];
        assert!(choose(None, &parts).is_err_and(|why| why.contains("one part of a split image")));
        let chunks = [("ova.xml", Rank::Never), ("Ref:10/00000000", Rank::Disk)];
        assert!(choose(None, &chunks).is_err_and(|why| why.contains("XenServer export")));
        let counted = [("disk-00.img", Rank::Named), ("disk-01.img", Rank::Named)];
        assert!(choose(None, &counted).is_err_and(|why| why.contains("If they are disks")));
        assert_eq!(choose(Some("disk-00.img"), &counted), Ok("disk-00.img".into()));
        let two = [("a", Rank::Disk), ("b", Rank::Disk)];
        assert!(choose(None, &two).is_err_and(|why| why.contains("a, b. Choose one with --from")));
    }

    /// Regression: a member was ranked by all that its first 128 KiB unpack to, in memory, and by
    /// unbounded recursion.
    #[test]
    fn ranking_unpacks_only_the_start_of_a_few_layers() {
        let gzip = |bytes: &[u8]| {
            let mut packed = Vec::new();
            let mut encoder = flate2::bufread::GzEncoder::new(bytes, flate2::Compression::fast());
            encoder.read_to_end(&mut packed).expect("memory");
            packed
        };
        let nested = |depth| (0..depth).fold(b"KDMV".to_vec(), |inner, _| gzip(&inner));
        assert_eq!(rank("a", &nested(DEPTH_MAX), 512, 0), Rank::Disk);
        assert_eq!(rank("a", &nested(DEPTH_MAX + 1), 512, 0), Rank::Data);
        let late_binary = [&b"<html>"[..], &[b' '; HEAD], b"\x01"].concat();
        assert_eq!(rank("a", &gzip(&late_binary), 512, 0), Rank::Never, "only text was seen");
    }

    #[test]
    fn disks_outrank_other_members() {
        let mut boot = vec![0; 4096];
        boot[510..512].copy_from_slice(&[0x55, 0xaa]);
        let mut firmware = vec![0; 4096];
        firmware[40..44].copy_from_slice(b"_FVH");
        assert_eq!(rank("a", &boot, 4096, 0), Rank::Disk);
        assert_eq!(rank("a.RAW", &[0; 4096], 4096, 0), Rank::Named);
        assert_eq!(rank("vars.img", &firmware, 4096, 0), Rank::Never);
        assert_eq!(rank("a.nvram", &[0; 4096], 8684, 0), Rank::Never);
        assert_eq!(rank("a.ovf", b"<?xml version='1.0'?>", 21, 0), Rank::Never);
        assert_eq!(rank("a.vmdk", b"KDMV\x01\0\0\0", 4096, 0), Rank::Disk);
    }
}
