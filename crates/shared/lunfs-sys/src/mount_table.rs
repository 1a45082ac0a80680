//! Parses the kernel's mount table. This also works for a mount whose daemon is dead, where any
//! access to the mount point fails or hangs.
//!
//! Any user can make a FUSE mount with any subtype and source. So only [`Mount::is_volume`] and
//! [`Mount::is_file_export`] tell whether a mount is one of lunfs.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::mount::MountFlags;

use crate::text::{decode, encode};
use crate::{HostError, Result};

pub(crate) const OWN_TABLE: &str = "/proc/self/mountinfo";

/// One line of `/proc/self/mountinfo`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The mount id, unique across namespaces but reused right after the unmount.
    pub id: u64,
    /// The id of the parent mount.
    pub parent: u64,
    /// The device number of the file system, which is reused as well.
    pub device: (u32, u32),
    /// The directory of the file system that is the root of this mount.
    pub root: PathBuf,
    /// The mount point.
    pub point: PathBuf,
    /// Options of the mount and of its file system: `ro`, `nosuid`, ...
    pub options: Vec<String>,
    /// Its type: `ext4`, `fuse.lunfs`, ...
    pub kind: String,
    /// The source, encoded by `text::encode`.
    pub source: String,
    /// Its peer group, if it is *shared*.
    pub shared: Option<u64>,
    /// The peer group from which it receives propagation, if it is a *slave*.
    pub master: Option<u64>,
}

impl Mount {
    /// Whether an entry read later describes the same mount.
    pub fn is(&self, later: &Mount) -> bool {
        (self.id, self.device) == (later.id, later.device)
            && (&self.root, &self.point, &self.source) == (&later.root, &later.point, &later.source)
    }

    /// Whether it is the mount of a volume.
    pub fn is_volume(&self) -> bool {
        self.kind == FILE_SYSTEM && self.is_made_by_root()
    }

    /// Whether it is a file export.
    pub fn is_file_export(&self) -> bool {
        self.kind == FILE_EXPORT && self.is_made_by_root()
    }

    /// `fusermount` sets `user_id` to its caller. The root of a user namespace has 0 too, but its
    /// mounts do not propagate to ours.
    fn is_made_by_root(&self) -> bool {
        self.options.iter().filter_map(|option| option.strip_prefix("user_id=")).eq(["0"])
    }

    /// Whether the mount or its file system is read-only.
    pub fn is_read_only(&self) -> bool {
        self.options.iter().any(|option| option == "ro")
    }

    /// The flags of mount(2) that reproduce its options.
    pub fn flags(&self) -> MountFlags {
        let flag = |option: &String| match option.as_str() {
            "ro" => MountFlags::RDONLY,
            "nosuid" => MountFlags::NOSUID,
            "nodev" => MountFlags::NODEV,
            "noexec" => MountFlags::NOEXEC,
            "nosymfollow" => MountFlags::NOSYMFOLLOW,
            "noatime" => MountFlags::NOATIME,
            "nodiratime" => MountFlags::NODIRATIME,
            "relatime" => MountFlags::RELATIME,
            "lazytime" => MountFlags::LAZYTIME,
            _ => MountFlags::empty(),
        };
        self.options.iter().map(flag).collect()
    }

    /// The path of the source.
    pub fn source_path(&self) -> PathBuf {
        decode(&self.source).into()
    }
}

/// All mounts visible to this process, oldest first.
pub fn mounts() -> Result<Vec<Mount>> {
    mounts_in(Path::new(OWN_TABLE))
}

/// All mounts in a `mountinfo` file, with the paths that its process sees.
pub fn mounts_in(path: &Path) -> Result<Vec<Mount>> {
    let text =
        fs::read(path).map_err(|e| HostError::io(format!("cannot read {}", path.display()), e))?;
    Ok(text.split(|byte| *byte == b'\n').filter_map(parse).collect())
}

/// The topmost mount at exactly `point`, which must be absolute and free of links.
pub fn mounted_at(point: &Path) -> Result<Option<Mount>> {
    Ok(mounts()?.into_iter().rev().find(|mount| mount.point == point))
}

/// The mount that contains `path`, which must be absolute and free of links.
pub fn mount_of(path: &Path) -> Result<Option<Mount>> {
    Ok(containing(&mounts()?, path).cloned())
}

/// Like [`mount_of`], in a given table.
pub fn containing<'t>(table: &'t [Mount], path: &Path) -> Option<&'t Mount> {
    let around = table.iter().filter(|mount| path.starts_with(&mount.point));
    // Of mounts at one point the later covers the earlier, and `max_by_key` returns the last.
    around.max_by_key(|mount| mount.point.components().count())
}

/// `36 35 98:0 /root /point options [tags] - type source options`
fn parse(line: &[u8]) -> Option<Mount> {
    let mut fields = line.split(|byte| *byte == b' ');
    let id = ascii(fields.next()?)?.parse().ok()?;
    let parent = ascii(fields.next()?)?.parse().ok()?;
    let (major, minor) = ascii(fields.next()?)?.split_once(':')?;
    let device = (major.parse().ok()?, minor.parse().ok()?);
    let root = PathBuf::from(unescape(fields.next()?));
    let point = PathBuf::from(unescape(fields.next()?));
    let of_mount = ascii(fields.next()?)?;
    let (mut shared, mut master) = (None, None);
    for tag in fields.by_ref().map_while(|field| ascii(field).filter(|tag| *tag != "-")) {
        let group = |name| tag.strip_prefix(name)?.parse().ok();
        shared = shared.or(group("shared:"));
        master = master.or(group("master:"));
    }
    let kind = encode(unescape(fields.next()?));
    let source = encode(unescape(fields.next()?));
    let of_system = fields.next().and_then(ascii).unwrap_or_default();
    let options = of_mount.split(',').chain(of_system.split(',')).map(str::to_owned).collect();
    Some(Mount { id, parent, device, root, point, options, kind, source, shared, master })
}

fn ascii(field: &[u8]) -> Option<&str> {
    std::str::from_utf8(field).ok()
}

/// Space, tab, newline and backslash are written as `\ooo`.
fn unescape(field: &[u8]) -> OsString {
    let mut plain = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&first, after)) = rest.split_first() {
        let digits = if first == b'\\' { after.get(..3).and_then(ascii) } else { None };
        match digits.and_then(|octal| u8::from_str_radix(octal, 8).ok()) {
            Some(byte) => {
                plain.push(byte);
                rest = &after[3..];
            }
            None => {
                plain.push(first);
                rest = after;
            }
        }
    }
    OsString::from_vec(plain)
}

/// The type of the mounts of volumes.
pub const FILE_SYSTEM: &str = "fuse.lunfs";
/// The type of the mounts of file exports.
pub const FILE_EXPORT: &str = "fuse.lunfs-file";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_with_tags_and_escapes_is_understood() {
        let line =
            b"36 35 0:98 / /srv/my\\040disks rw,noatime master:1 shared:4 - fuse.lunfs /a\\134b ro";
        let expected = Mount {
            id: 36,
            parent: 35,
            device: (0, 98),
            root: PathBuf::from("/"),
            point: PathBuf::from("/srv/my disks"),
            options: ["rw", "noatime", "ro"].map(str::to_owned).into(),
            kind: "fuse.lunfs".into(),
            source: "/a\\b".into(),
            shared: Some(4),
            master: Some(1),
        };
        assert!(expected.is_read_only());
        assert_eq!(parse(line), Some(expected));
        let plain = parse(b"27 1 254:0 / / rw - ext4 /dev/vda rw").expect("no tags at all");
        assert_eq!((plain.kind.as_str(), plain.shared, plain.master), ("ext4", None, None));
        assert_eq!(parse(b"36 35 nonsense"), None);
    }

    #[test]
    fn only_mounts_of_root_are_volumes_and_exports() {
        for (end, expected) in [
            (&b"fuse.lunfs /lun rw,user_id=0,group_id=0"[..], (true, false)),
            (b"fuse.lunfs-file /mnt rw,user_id=0,group_id=0", (false, true)),
            (b"fuse.lunfs /lun rw,user_id=1000,group_id=0", (false, false)),
            (b"fuse.lunfs-file /mnt rw,user_id=1000,group_id=0", (false, false)),
            (b"fuse.lunfs a\\040rw,user_id=0 rw,user_id=1000", (false, false)),
            (b"fuse.lunfs /lun rw", (false, false)),
            (b"fuse.\xff /lun rw,user_id=0", (false, false)),
        ] {
            let mount = parse(&[b"36 35 0:98 / /a rw - ", end].concat()).expect("a mount");
            assert_eq!((mount.is_volume(), mount.is_file_export()), expected, "{mount:?}");
        }
    }

    /// A forced unmount killed the daemon of another mount, which had reused the ids meanwhile.
    #[test]
    fn a_mount_with_reused_ids_is_a_different_mount() {
        let there = mounted_at(Path::new("/proc")).unwrap().expect("it is mounted");
        assert!(there.is_mounted().unwrap());
        let gone = Mount { point: PathBuf::from("/gone"), ..there };
        assert!(!gone.is_mounted().unwrap());
    }

    #[test]
    fn every_path_is_on_a_mount() {
        let root = mounted_at(Path::new("/")).unwrap().expect("the root is mounted");
        assert_eq!(mount_of(Path::new("/no such directory")).unwrap(), Some(root));
        assert_eq!(mount_of(Path::new("/proc/self")).unwrap().unwrap().kind, "proc");
    }
}
