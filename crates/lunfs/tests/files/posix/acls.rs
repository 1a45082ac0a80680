//! ACLs: the access they grant, and their interaction with the mode.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;

use rustix::fs::{
    CWD, FileType, Mode, OFlags, XattrFlags, getxattr, listxattr, mknodat, removexattr, setxattr,
};

use super::reference::{Caller, Case, OTHER, OWNER, ROOT, case, open, outcome};

const ACCESS: &str = "system.posix_acl_access";
const DEFAULT: &str = "system.posix_acl_default";

/// `u::rw,u:1001:rw,g::-,m::rw,o::-`: private, but shared with one user.
pub const SHARED: [u8; 44] =
    list([(1, 6, NONE), (2, 6, 1001), (4, 0, NONE), (16, 6, NONE), (32, 0, NONE)]);
/// `u::rwx,u:1001:rwx,g::rx,m::rwx,o::rx`
const OPEN: [u8; 44] =
    list([(1, 7, NONE), (2, 7, 1001), (4, 5, NONE), (16, 7, NONE), (32, 5, NONE)]);
/// `u::rwx,g::rx,o::-`: equivalent to plain permission bits.
const SHORT: [u8; 28] = list([(1, 7, NONE), (4, 5, NONE), (32, 0, NONE)]);
const NONE: u32 = u32::MAX;

/// Encodes entries of tag, permissions and id for `setxattr`.
const fn list<const COUNT: usize, const LEN: usize>(entries: [(u8, u8, u32); COUNT]) -> [u8; LEN] {
    let mut bytes = [0; LEN];
    bytes[0] = 2;
    let mut index = 0;
    while index < COUNT {
        let (tag, permissions, id) = entries[index];
        let (at, id) = (4 + 8 * index, id.to_le_bytes());
        (bytes[at], bytes[at + 2]) = (tag, permissions);
        let mut byte = 0;
        while byte < 4 {
            bytes[at + 4 + byte] = id[byte];
            byte += 1;
        }
        index += 1;
    }
    bytes
}

type Probe = (&'static str, fn(&Path) -> String);

const STEPS: &[Probe] = &[
    ("a list makes the mode", |d| {
        set(&d.join("file"), ACCESS, &SHARED);
        permissions_of(&d.join("file"))
    }),
    ("a short list is the mode", |d| {
        set(&d.join("file"), ACCESS, &SHARED);
        set(&d.join("file"), ACCESS, &SHORT);
        permissions_of(&d.join("file"))
    }),
    ("a list that is removed leaves the mode", |d| {
        set(&d.join("file"), ACCESS, &SHARED);
        let removed = outcome(removexattr(d.join("file"), ACCESS));
        format!("{removed}, {}", permissions_of(&d.join("file")))
    }),
    ("no list can be removed", |d| outcome(removexattr(d.join("file"), ACCESS))),
    ("chmod changes the mask", |d| {
        set(&d.join("file"), ACCESS, &OPEN);
        let results = [0o4755, 0o640, 0o1607].map(|mode| {
            fs::set_permissions(d.join("file"), fs::Permissions::from_mode(mode)).unwrap();
            permissions_of(&d.join("file"))
        });
        results.join(" ")
    }),
    ("a list grants access", |d| {
        set(&d.join("file"), ACCESS, &SHARED);
        access_of(&d.join("file"))
    }),
    ("a mask takes it away", |d| {
        set(&d.join("file"), ACCESS, &SHARED);
        fs::set_permissions(d.join("file"), fs::Permissions::from_mode(0o600)).unwrap();
        access_of(&d.join("file"))
    }),
    ("writing and changes of owner leave the list", |d| {
        let file = d.join("file");
        set(&file, ACCESS, &OPEN);
        fs::set_permissions(&file, fs::Permissions::from_mode(0o6775)).unwrap();
        OTHER.run(|| fs::write(&file, b"new")).unwrap();
        chown(&file, Some(1001), Some(1001)).unwrap();
        permissions_of(&file)
    }),
    ("the owner may set one, and loses the bit of another group", |d| {
        let file = d.join("file");
        chown(&file, Some(1000), Some(7)).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o2755)).unwrap();
        let set = OWNER.run(|| outcome(setxattr(&file, ACCESS, &OPEN, XattrFlags::empty())));
        format!("{set}, {}", permissions_of(&file))
    }),
    ("a default is inherited", |d| {
        set(&d.join("dir"), DEFAULT, &OPEN);
        inherited_in(&d.join("dir"))
    }),
    ("a short default is inherited", |d| {
        set(&d.join("dir"), DEFAULT, &SHORT);
        inherited_in(&d.join("dir"))
    }),
    ("a default without rights for others", |d| {
        set(&d.join("dir"), DEFAULT, &SHARED);
        inherited_in(&d.join("dir"))
    }),
    ("without a default the umask counts", |d| inherited_in(&d.join("dir"))),
    ("a default that was removed", |d| {
        set(&d.join("dir"), DEFAULT, &OPEN);
        removexattr(d.join("dir"), DEFAULT).unwrap();
        inherited_in(&d.join("dir"))
    }),
    ("both lists of a directory", |d| {
        set(&d.join("dir"), DEFAULT, &OPEN);
        set(&d.join("dir"), ACCESS, &SHARED);
        permissions_of(&d.join("dir"))
    }),
    ("a list of many entries", |d| {
        let users = (0..300_u32).flat_map(|id| [&[2, 0, 4, 0][..], &id.to_le_bytes()].concat());
        let long: Vec<u8> = SHARED[..12].iter().copied().chain(users).collect();
        let long = [&long, &SHARED[20..]].concat();
        set(&d.join("dir"), DEFAULT, &long);
        File::create(d.join("dir/new")).unwrap();
        permissions_of(&d.join("dir/new"))
    }),
];

pub fn cases() -> Vec<Case> {
    let case = |(name, step): &(&'static str, fn(&Path) -> String)| {
        let step = *step;
        case(*name, move |dir| {
            fs::write(dir.join("file"), b"contents").unwrap();
            fs::create_dir(dir.join("dir")).unwrap();
            for name in ["file", "dir"] {
                chown(dir.join(name), Some(1000), Some(1000)).unwrap();
            }
            step(dir)
        })
    };
    STEPS.iter().map(case).collect()
}

fn set(path: &Path, name: &str, list: &[u8]) {
    setxattr(path, name, list, XattrFlags::empty()).unwrap();
}

/// The mode and ACLs of a file.
fn permissions_of(path: &Path) -> String {
    let lists = [ACCESS, DEFAULT].map(|name| {
        let mut list = [0; 4096];
        let len = getxattr(path, name, &mut list);
        len.map_or_else(|error| format!("{error:?}"), |len| format!("{:?}", &list[..len]))
    });
    let mut names = [0; 4096];
    let len = listxattr(path, &mut names).unwrap();
    let mut names: Vec<_> = names[..len].split(|byte| *byte == 0).collect();
    names.sort();
    let names = String::from_utf8(names.concat()).unwrap();
    format!("{:o} {} {names}", fs::metadata(path).unwrap().mode(), lists.join(" "))
}

/// The read and write access of each test user.
fn access_of(path: &Path) -> String {
    // In the group of the file, and nothing else.
    let member = Caller { uid: 1002, gid: 1000 };
    let stranger = Caller { uid: 1002, gid: 1002 };
    let tried = [ROOT, OWNER, OTHER, member, stranger]
        .map(|caller| caller.run(|| outcome(OpenOptions::new().read(true).write(true).open(path))));
    tried.join(" ")
}

/// The mode and ACLs that each file type inherits in a directory.
fn inherited_in(dir: &Path) -> String {
    OpenOptions::new().write(true).create_new(true).open(dir.join("file")).unwrap();
    let flags = OFlags::RDWR | OFlags::CREATE;
    open(dir.join("private"), flags, Mode::from_raw_mode(0o600)).unwrap();
    fs::create_dir(dir.join("dir")).unwrap();
    fs::create_dir(dir.join("dir/below")).unwrap();
    mknodat(CWD, dir.join("pipe"), FileType::Fifo, Mode::from_raw_mode(0o666), 0).unwrap();
    std::os::unix::fs::symlink("file", dir.join("link")).unwrap();
    let unnamed = open(dir, OFlags::RDWR | OFlags::TMPFILE, Mode::from_raw_mode(0o666)).unwrap();
    let unnamed = rustix::fs::fstat(&unnamed).unwrap().st_mode;
    let made =
        ["file", "private", "dir", "dir/below", "pipe"].map(|name| permissions_of(&dir.join(name)));
    format!("{} {unnamed:o}", made.join(" "))
}
