//! Calls that must fail, and similar ones that must succeed.

use std::ffi::CString;
use std::fs::{self, File, OpenOptions};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _, chown, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, FallocateFlags, FileType, Mode, OFlags, RenameFlags, SeekFrom, XattrFlags,
    copy_file_range, fallocate, ftruncate, getxattr, linkat, listxattr, mkdirat, mknodat,
    readlinkat, removexattr, renameat, renameat_with, seek, setxattr, unlinkat,
};

use super::reference::{Case, OTHER, OWNER, case, open, outcome};

/// An offset beyond the maximum file size.
const FAR: u64 = 1 << 62;
const RW: OFlags = OFlags::RDWR;

/// Creates the directories, files and links that the cases use.
fn populate(dir: &Path) {
    for sub in ["dir", "full", "full/dir", "closed", "sticky", "sgid"] {
        fs::create_dir(dir.join(sub)).unwrap();
    }
    for file in ["file", "other", "full/file", "closed/file", "sticky/file", "private"] {
        fs::write(dir.join(file), b"contents").unwrap();
    }
    let mode = |name: &str, mode| {
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(mode)).unwrap();
    };
    mode("closed", 0o700);
    mode("sticky", 0o1777);
    mode("sgid", 0o2777);
    mode("private", 0o600);
    mode("file", 0o666);
    chown(dir.join("sgid"), None, Some(1000)).unwrap();
    fs::hard_link(dir.join("file"), dir.join("second")).unwrap();
    symlink("file", dir.join("link")).unwrap();
    symlink("loop", dir.join("loop")).unwrap();
    symlink("nowhere", dir.join("dangling")).unwrap();
    let node = |name: &str, kind, device| {
        mknodat(CWD, dir.join(name), kind, Mode::from_raw_mode(0o666), device).unwrap();
    };
    node("pipe", FileType::Fifo, 0);
    node("null", FileType::CharacterDevice, rustix::fs::makedev(1, 3));
    drop(UnixListener::bind(dir.join("socket")).unwrap());
}

type Probe = (&'static str, fn(&Path) -> String);

/// Cases run as root.
const BY_ROOT: &[Probe] = &[
    // Sizes.
    ("write beyond the maximum size", |d| outcome(rw(d, "file").write_at(b"x", FAR))),
    ("write over the last offset", |d| outcome(rw(d, "file").write_at(b"xx", i64::MAX as u64))),
    ("write at a negative offset", |d| outcome(rw(d, "file").write_at(b"x", u64::MAX))),
    ("truncate to more than the largest size", |d| outcome(ftruncate(rw(d, "file"), FAR))),
    ("truncate to a negative size", |d| outcome(ftruncate(rw(d, "file"), u64::MAX))),
    ("truncate what is open for reading", |d| outcome(ftruncate(ro(d, "file"), 0))),
    ("truncate a directory", |d| outcome(truncate(d, "dir"))),
    ("truncate a pipe", |d| outcome(truncate(d, "pipe"))),
    ("truncate a device", |d| outcome(truncate(d, "null"))),
    ("allocate beyond the maximum size", |d| allocate(d, FallocateFlags::empty(), FAR, 4096)),
    ("allocate nothing", |d| allocate(d, FallocateFlags::empty(), 0, 0)),
    ("allocate at a negative offset", |d| allocate(d, FallocateFlags::empty(), u64::MAX, 1)),
    ("allocate what is open for reading", |d| {
        outcome(fallocate(ro(d, "file"), FallocateFlags::empty(), 0, 1))
    }),
    ("punch a hole and grow", |d| allocate(d, FallocateFlags::PUNCH_HOLE, 0, 4096)),
    ("read a directory", |d| outcome(ro(d, "dir").read_at(&mut [0; 1], 0))),
    ("read what is open for writing", |d| {
        outcome(OpenOptions::new().write(true).open(d.join("file")).unwrap().read_at(&mut [0], 0))
    }),
    ("write what is open for reading", |d| outcome(ro(d, "file").write_at(b"x", 0))),
    ("seek to data beyond EOF", |d| outcome(seek(ro(d, "file"), SeekFrom::Data(9)))),
    ("seek to a hole beyond EOF", |d| outcome(seek(ro(d, "file"), SeekFrom::Hole(9)))),
    ("seek to a hole at the end", |d| outcome(seek(ro(d, "file"), SeekFrom::Hole(8)))),
    ("seek to a hole", |d| format!("{:?}", seek(ro(d, "file"), SeekFrom::Hole(0)))),
    ("seek before the start", |d| outcome(seek(ro(d, "file"), SeekFrom::Current(-1)))),
    ("copy into the same range", |d| {
        let file = rw(d, "file");
        outcome(copy_file_range(&file, Some(&mut 0), &file, Some(&mut 4), 8))
    }),
    ("copy to a file that is open for appending", |d| {
        let to = OpenOptions::new().append(true).open(d.join("other")).unwrap();
        outcome(copy_file_range(ro(d, "file"), None, to, None, 8))
    }),
    ("copy from beyond EOF", |d| {
        format!("{:?}", copy_file_range(ro(d, "file"), Some(&mut 99), rw(d, "other"), None, 8))
    }),
    ("copy beyond the maximum size", |d| {
        let (to, mut at) = (rw(d, "other"), FAR);
        outcome(copy_file_range(ro(d, "file"), None, to, Some(&mut at), 8))
    }),
    ("copy from a directory", |d| {
        outcome(copy_file_range(ro(d, "dir"), None, rw(d, "other"), None, 8))
    }),
    // Opening.
    ("open a directory for writing", |d| opens(d, "dir", RW)),
    ("open a file as a directory", |d| opens(d, "file", OFlags::DIRECTORY)),
    ("open a file with a trailing slash", |d| opens(d, "file/", OFlags::RDONLY)),
    ("open below a file", |d| opens(d, "file/below", OFlags::RDONLY)),
    ("open a link that must not be followed", |d| opens(d, "link", OFlags::NOFOLLOW)),
    ("open a loop of links", |d| opens(d, "loop", OFlags::RDONLY)),
    ("open a link to nothing", |d| opens(d, "dangling", OFlags::RDONLY)),
    ("create through a link to nothing", |d| opens(d, "dangling", RW | OFlags::CREATE)),
    ("create what a link names", |d| opens(d, "dangling", RW | OFlags::CREATE | OFlags::EXCL)),
    ("create what is there", |d| opens(d, "file", RW | OFlags::CREATE | OFlags::EXCL)),
    ("create a directory by opening it", |d| opens(d, "dir", RW | OFlags::CREATE)),
    ("create with a trailing slash", |d| opens(d, "new/", RW | OFlags::CREATE)),
    ("create where no directory is", |d| opens(d, "none/new", RW | OFlags::CREATE)),
    ("open nothing", |d| opens(d, "none", OFlags::RDONLY)),
    ("open a socket", |d| opens(d, "socket", RW)),
    ("write to a pipe without a reader", |d| opens(d, "pipe", OFlags::WRONLY | OFlags::NONBLOCK)),
    ("open a device", |d| opens(d, "null", RW)),
    // Long names.
    ("a name of 255 bytes", |d| outcome(File::create(d.join("n".repeat(255))))),
    ("a name of 256 bytes", |d| outcome(File::create(d.join("n".repeat(256))))),
    ("a directory with a name of 256 bytes", |d| outcome(fs::create_dir(d.join("n".repeat(256))))),
    ("look up a name of 256 bytes", |d| outcome(fs::metadata(d.join("n".repeat(256))))),
    ("remove a name of 256 bytes", |d| outcome(fs::remove_file(d.join("n".repeat(256))))),
    ("rename to a name of 256 bytes", |d| {
        outcome(fs::rename(d.join("file"), d.join("n".repeat(256))))
    }),
    ("link as a name of 256 bytes", |d| {
        outcome(fs::hard_link(d.join("file"), d.join("n".repeat(256))))
    }),
    ("a link with a name of 256 bytes", |d| outcome(symlink("x", d.join("n".repeat(256))))),
    // Symbolic links.
    ("a link to nothing at all", |d| outcome(symlink("", d.join("new")))),
    ("links with long targets", long_targets),
    ("a link with a target of 4096 bytes", |d| outcome(symlink("t".repeat(4096), d.join("new")))),
    ("a link where a name is", |d| outcome(symlink("x", d.join("file")))),
    ("where a file points", |d| outcome(readlinkat(CWD, d.join("file"), Vec::new()))),
    // Directories.
    ("make a directory that is there", |d| outcome(fs::create_dir(d.join("dir")))),
    ("make a directory where a link is", |d| outcome(fs::create_dir(d.join("dangling")))),
    ("make a directory called .", |d| outcome(mkdirat(CWD, d.join("dir/."), 0o700.into()))),
    ("make a directory called ..", |d| outcome(mkdirat(CWD, d.join("dir/.."), 0o700.into()))),
    ("remove a directory that is not empty", |d| outcome(fs::remove_dir(d.join("full")))),
    ("remove a file as a directory", |d| outcome(fs::remove_dir(d.join("file")))),
    ("remove a link as a directory", |d| outcome(fs::remove_dir(d.join("link")))),
    ("remove the directory .", |d| outcome(unlinkat(CWD, d.join("dir/."), AtFlags::REMOVEDIR))),
    ("remove the directory ..", |d| {
        outcome(unlinkat(CWD, d.join("full/dir/.."), AtFlags::REMOVEDIR))
    }),
    ("remove no directory", |d| outcome(fs::remove_dir(d.join("none")))),
    ("unlink a directory", |d| outcome(unlinkat(CWD, d.join("dir"), AtFlags::empty()))),
    ("unlink nothing", |d| outcome(fs::remove_file(d.join("none")))),
    ("unlink below a file", |d| outcome(fs::remove_file(d.join("file/x")))),
    ("create in a directory that was removed", |d| {
        in_removed(d, |at| {
            outcome(rustix::fs::openat(at, "new", RW | OFlags::CREATE, 0o600.into()))
        })
    }),
    ("make a directory in one that was removed", |d| {
        in_removed(d, |at| outcome(mkdirat(at, "new", 0o700.into())))
    }),
    ("link into a directory that was removed", |d| {
        let file = d.join("file");
        in_removed(d, move |at| outcome(linkat(CWD, &file, at, "new", AtFlags::empty())))
    }),
    ("rename into a directory that was removed", |d| {
        let file = d.join("file");
        in_removed(d, move |at| outcome(renameat(CWD, &file, at, "new")))
    }),
    ("list a directory that was removed", |d| {
        in_removed(d, |at| rustix::fs::Dir::read_from(at).unwrap().count().to_string())
    }),
    // Other names.
    ("link a directory", |d| links(d, "dir", "new")),
    ("link nothing", |d| links(d, "none", "new")),
    ("link to a name that is there", |d| links(d, "file", "other")),
    ("link a link", |d| {
        let made = links(d, "link", "new");
        format!("{made}, {}", fs::symlink_metadata(d.join("new")).unwrap().is_symlink())
    }),
    ("link a pipe", |d| links(d, "pipe", "new")),
    ("link an open file without a name", |d| {
        let file = ro(d, "other");
        fs::remove_file(d.join("other")).unwrap();
        let name = format!("/proc/self/fd/{}", file.as_raw_fd());
        outcome(linkat(CWD, name, CWD, d.join("new"), AtFlags::SYMLINK_FOLLOW))
    }),
    ("rename nothing", |d| renames(d, "none", "new", RenameFlags::empty())),
    ("rename a file to a directory", |d| renames(d, "file", "dir", RenameFlags::empty())),
    ("rename a directory to a file", |d| renames(d, "dir", "file", RenameFlags::empty())),
    ("rename a directory to a full one", |d| renames(d, "dir", "full", RenameFlags::empty())),
    ("rename a directory to an empty one", |d| renames(d, "full", "dir", RenameFlags::empty())),
    ("rename a directory into itself", |d| renames(d, "full", "full/new", RenameFlags::empty())),
    ("rename a directory to its parent", |d| renames(d, "full/dir", "full", RenameFlags::empty())),
    ("rename a directory to its child", |d| renames(d, "full", "full/dir", RenameFlags::empty())),
    ("rename to another name of the file", |d| {
        let done = renames(d, "file", "second", RenameFlags::empty());
        format!("{done}, {}", d.join("file").exists())
    }),
    ("rename to a name that is there", |d| renames(d, "file", "other", RenameFlags::NOREPLACE)),
    ("exchange with nothing", |d| renames(d, "file", "none", RenameFlags::EXCHANGE)),
    ("exchange a file and a directory", |d| renames(d, "file", "full", RenameFlags::EXCHANGE)),
    ("exchange a directory and its child", |d| {
        renames(d, "full", "full/dir", RenameFlags::EXCHANGE)
    }),
    ("exchange and do not replace", |d| {
        renames(d, "file", "other", RenameFlags::EXCHANGE | RenameFlags::NOREPLACE)
    }),
    ("rename .", |d| renames(d, "dir/.", "new", RenameFlags::empty())),
    ("rename a file to a trailing slash", |d| renames(d, "file", "new/", RenameFlags::empty())),
    // Extended attributes.
    ("an attribute that is not there", |d| {
        outcome(getxattr(d.join("file"), "user.a", &mut [0; 9]))
    }),
    ("an attribute for too small a buffer", |d| {
        set(d, "file", "user.a", b"value", XattrFlags::empty());
        outcome(getxattr(d.join("file"), "user.a", &mut [0; 2]))
    }),
    ("names of attributes for too small a buffer", |d| {
        set(d, "file", "user.a", b"value", XattrFlags::empty());
        outcome(listxattr(d.join("file"), &mut [0; 2]))
    }),
    ("an attribute without a name", |d| set(d, "file", "", b"", XattrFlags::empty())),
    ("an attribute of a namespace without a name", |d| {
        set(d, "file", "user.", b"", XattrFlags::empty())
    }),
    ("an attribute without a namespace", |d| set(d, "file", "alone", b"", XattrFlags::empty())),
    ("an attribute of an unknown namespace", |d| set(d, "file", "my.a", b"", XattrFlags::empty())),
    ("an attribute with a name of 256 bytes", |d| {
        set(d, "file", &format!("user.{}", "n".repeat(251)), b"", XattrFlags::empty())
    }),
    ("an attribute of more than 64 KiB", |d| {
        set(d, "file", "user.a", &[0; 65_537], XattrFlags::empty())
    }),
    ("make an attribute that is there", |d| {
        set(d, "file", "user.a", b"", XattrFlags::empty());
        set(d, "file", "user.a", b"", XattrFlags::CREATE)
    }),
    ("replace an attribute that is not there", |d| {
        set(d, "file", "user.a", b"", XattrFlags::REPLACE)
    }),
    ("remove an attribute that is not there", |d| outcome(removexattr(d.join("file"), "user.a"))),
    ("a user's attribute of a pipe", |d| set(d, "pipe", "user.a", b"", XattrFlags::empty())),
    ("a user's attribute of a link", |d| {
        let name = d.join("dangling");
        outcome(rustix::fs::lsetxattr(name, "user.a", b"", XattrFlags::empty()))
    }),
    ("an invalid ACL", |d| {
        set(d, "file", "system.posix_acl_access", b"nonsense", XattrFlags::empty())
    }),
    ("a default ACL of a file", |d| {
        set(d, "file", "system.posix_acl_default", &super::acls::SHARED, XattrFlags::empty())
    }),
    ("an ACL of a link", |d| {
        let name = d.join("dangling");
        let acl = super::acls::SHARED;
        outcome(rustix::fs::lsetxattr(name, "system.posix_acl_access", &acl, XattrFlags::empty()))
    }),
    ("no ACL", |d| outcome(getxattr(d.join("file"), "system.posix_acl_access", &mut [0; 99]))),
];

/// Cases run as a user other than the owner.
const BY_OTHERS: &[Probe] = &[
    ("open what is private", |d| opens(d, "private", OFlags::RDONLY)),
    ("open in a closed directory", |d| opens(d, "closed/file", OFlags::RDONLY)),
    ("write what may be read", |d| opens(d, "other", RW)),
    ("create in a foreign directory", |d| opens(d, "dir/new", RW | OFlags::CREATE)),
    ("make a directory in a foreign one", |d| outcome(fs::create_dir(d.join("dir/new")))),
    ("remove from a foreign directory", |d| outcome(fs::remove_file(d.join("full/file")))),
    ("remove from a sticky directory", |d| outcome(fs::remove_file(d.join("sticky/file")))),
    ("rename in a sticky directory", |d| {
        renames(d, "sticky/file", "sticky/new", RenameFlags::empty())
    }),
    ("replace in a sticky directory", |d| {
        fs::write(d.join("sticky/mine"), b"").unwrap();
        renames(d, "sticky/mine", "sticky/file", RenameFlags::empty())
    }),
    ("change a mode", |d| {
        outcome(fs::set_permissions(d.join("file"), fs::Permissions::from_mode(0o777)))
    }),
    ("change an owner", |d| outcome(chown(d.join("file"), Some(1001), None))),
    ("change a group", |d| outcome(chown(d.join("file"), None, Some(1001)))),
    ("set times to a moment", |d| outcome(rw(d, "file").set_modified(std::time::UNIX_EPOCH))),
    ("set an attribute of what may be read", |d| {
        set(d, "other", "user.a", b"", XattrFlags::empty())
    }),
    ("set a trusted attribute", |d| set(d, "file", "trusted.a", b"", XattrFlags::empty())),
    ("set a security attribute", |d| set(d, "file", "security.a", b"", XattrFlags::empty())),
    ("set an ACL", |d| {
        set(d, "file", "system.posix_acl_access", &super::acls::SHARED, XattrFlags::empty())
    }),
    ("make a device", |d| {
        let (kind, mode) = (FileType::CharacterDevice, Mode::from_raw_mode(0o666));
        outcome(mknodat(CWD, d.join("sticky/new"), kind, mode, rustix::fs::makedev(1, 3)))
    }),
    ("make files in a directory that hands its group down", |d| {
        let made = |name: &str| {
            let made = fs::metadata(d.join("sgid").join(name)).unwrap();
            let mode = made.permissions().mode();
            format!("{:o} {}", mode, std::os::unix::fs::MetadataExt::gid(&made))
        };
        let flags = RW | OFlags::CREATE;
        open(d.join("sgid/new"), flags, Mode::from_raw_mode(0o2775)).unwrap();
        open(d.join("sgid/plain"), flags, Mode::from_raw_mode(0o2644)).unwrap();
        fs::create_dir(d.join("sgid/dir")).unwrap();
        [made("new"), made("plain"), made("dir")].join(", ")
    }),
    ("set the group's bit of a file of another group", |d| {
        let name = d.join("sgid/new");
        fs::write(&name, b"").unwrap();
        let set = outcome(fs::set_permissions(&name, fs::Permissions::from_mode(0o2775)));
        format!("{set}, {:o}", fs::metadata(&name).unwrap().permissions().mode())
    }),
];

pub fn cases() -> Vec<Case> {
    let by_root = BY_ROOT.iter().map(|(name, step)| {
        case(*name, move |dir| {
            populate(dir);
            step(dir)
        })
    });
    let by_others = BY_OTHERS.iter().flat_map(|(name, step)| {
        [OWNER, OTHER].map(|caller| {
            case(format!("{name}, as {}", caller.uid), move |dir| {
                populate(dir);
                caller.run(|| step(dir))
            })
        })
    });
    by_root.chain(by_others).collect()
}

fn rw(dir: &Path, name: &str) -> File {
    OpenOptions::new().read(true).write(true).open(dir.join(name)).unwrap()
}

fn ro(dir: &Path, name: &str) -> File {
    OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(dir.join(name)).unwrap()
}

fn opens(dir: &Path, name: &str, flags: OFlags) -> String {
    // Preserve a trailing slash or dot, as a shell would.
    let path = format!("{}/{name}", dir.display());
    outcome(open(path, flags, Mode::from_raw_mode(0o600)))
}

fn truncate(dir: &Path, name: &str) -> Result<(), std::io::Error> {
    let path = CString::new(dir.join(name).to_str().unwrap()).unwrap();
    // SAFETY: the path ends with a zero byte.
    let done = unsafe { libc::truncate(path.as_ptr(), 0) };
    if done == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()) }
}

fn allocate(dir: &Path, flags: FallocateFlags, at: u64, len: u64) -> String {
    outcome(fallocate(rw(dir, "file"), flags, at, len))
}

fn links(dir: &Path, from: &str, to: &str) -> String {
    outcome(linkat(CWD, dir.join(from), CWD, dir.join(to), AtFlags::empty()))
}

fn renames(dir: &Path, from: &str, to: &str, flags: RenameFlags) -> String {
    let [from, to] = [from, to].map(|name| format!("{}/{name}", dir.display()));
    outcome(renameat_with(CWD, from, CWD, to, flags))
}

fn set(dir: &Path, name: &str, attribute: &str, value: &[u8], flags: XattrFlags) -> String {
    outcome(setxattr(dir.join(name), attribute, value, flags))
}

fn in_removed(dir: &Path, step: impl Fn(&File) -> String) -> String {
    let at = File::open(dir.join("dir")).unwrap();
    fs::remove_dir(dir.join("dir")).unwrap();
    step(&at)
}

/// Each link target must be read back intact, with the right size.
fn long_targets(dir: &Path) -> String {
    let tried = [1, 59, 60, 1024, 2600, 2601, 3000, 3840, 4000, 4095].map(|len| {
        let (name, target) = (dir.join(format!("long{len}")), "t/".repeat(len)[..len].to_owned());
        if let Err(error) = symlink(&target, &name) {
            return outcome::<(), _>(Err(error));
        }
        let size = fs::symlink_metadata(&name).unwrap().len();
        let is_whole = fs::read_link(&name).unwrap() == Path::new(&target);
        fs::remove_file(&name).unwrap();
        format!("{size} {is_whole}")
    });
    tried.join(", ")
}
