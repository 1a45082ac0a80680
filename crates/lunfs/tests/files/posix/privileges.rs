//! Clearing of set-id bits and file capabilities on writes and changes of owner.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::ptr;

use rustix::fs::{FallocateFlags, XattrFlags, copy_file_range, fallocate, getxattr, setxattr};
use rustix::mm::{MapFlags, MsyncFlags, ProtFlags, mmap, msync, munmap};

use super::reference::{Caller, Case, OTHER, OWNER, ROOT, case, outcome};

const CAPABILITY: &str = "security.capability";
/// `cap_net_raw=ep`, as `setcap` writes it.
const NET_RAW: [u8; 20] = [1, 0, 0, 2, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

type Change = (&'static str, fn(&Path) -> String);

const CHANGES: &[Change] = &[
    ("write", |path| outcome(open(path, 0).and_then(|file| file.write_at(b"x", 0)))),
    ("append", |path| {
        let file = OpenOptions::new().append(true).open(path);
        outcome(file.and_then(|mut file| std::io::Write::write(&mut file, b"x")))
    }),
    ("direct write", |path| {
        let page = vec![0_u8; 8192];
        let at = page.as_ptr().align_offset(4096);
        let file = open(path, libc::O_DIRECT);
        outcome(file.and_then(|file| file.write_at(&page[at..at + 4096], 0)))
    }),
    ("synchronous write", |path| {
        outcome(open(path, libc::O_DSYNC).and_then(|file| file.write_at(b"x", 0)))
    }),
    ("empty write", |path| outcome(open(path, 0).and_then(|file| file.write_at(b"", 0)))),
    ("store into a map", store),
    ("truncate", |path| {
        outcome(
            super::reference::open(path, rustix::fs::OFlags::WRONLY, 0.into())
                .and_then(|file| rustix::fs::ftruncate(file, 5)),
        )
    }),
    ("truncate to the same size", |path| {
        outcome(open(path, 0).and_then(|file| file.set_len(8192)))
    }),
    ("extend", |path| outcome(open(path, 0).and_then(|file| file.set_len(1 << 20)))),
    ("open with O_TRUNC", |path| outcome(open(path, libc::O_TRUNC))),
    ("allocate", |path| allocate(path, FallocateFlags::empty())),
    ("allocate beyond EOF", |path| allocate(path, FallocateFlags::KEEP_SIZE)),
    ("punch a hole", |path| allocate(path, FallocateFlags::KEEP_SIZE | FallocateFlags::PUNCH_HOLE)),
    ("zero a range", |path| allocate(path, FallocateFlags::ZERO_RANGE)),
    ("copy_file_range", |path| {
        let source = File::open(path.with_file_name("source")).unwrap();
        let target = open(path, 0);
        outcome(target.and_then(|to| Ok(copy_file_range(source, None, to, None, 4096)?)))
    }),
    ("change of owner to the same", |path| outcome(chown(path, Some(1000), None))),
    ("change of group to the same", |path| outcome(chown(path, None, Some(1000)))),
    ("change of owner", |path| outcome(chown(path, Some(1001), None))),
    ("change of group", |path| outcome(chown(path, None, Some(1001)))),
    ("change of mode", |path| {
        outcome(fs::set_permissions(path, fs::Permissions::from_mode(0o6777)))
    }),
    ("change of times", |path| {
        outcome(File::open(path).and_then(|file| file.set_modified(std::time::UNIX_EPOCH)))
    }),
    ("new name", |path| {
        outcome(
            fs::rename(path, path.with_file_name("renamed"))
                .and_then(|()| fs::rename(path.with_file_name("renamed"), path)),
        )
    }),
];

/// Every change by every caller, on files with privileges.
pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for (action, change) in CHANGES {
        for (user, caller) in [("root", ROOT), ("owner", OWNER), ("other", OTHER)] {
            for (mode, has_capability) in [(0o6777, true), (0o2767, false), (0o777, true)] {
                let with = if has_capability { " with capabilities" } else { "" };
                let name = format!("{action} by {user}, mode {mode:o}{with}");
                let change = *change;
                cases.push(case(name, move |dir| {
                    run_case(dir, caller, (mode, has_capability), change)
                }));
            }
        }
    }
    cases
}

fn run_case(dir: &Path, caller: Caller, had: (u32, bool), change: fn(&Path) -> String) -> String {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o777)).unwrap();
    let path = dir.join("file");
    for name in ["file", "source"] {
        fs::write(dir.join(name), [7; 8192]).unwrap();
        chown(dir.join(name), Some(1000), Some(1000)).unwrap();
    }
    fs::set_permissions(&path, fs::Permissions::from_mode(had.0)).unwrap();
    if had.1 {
        setxattr(&path, CAPABILITY, &NET_RAW, XattrFlags::empty()).unwrap();
    }
    let outcome = caller.run(|| change(&path));
    let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o7777;
    let capability = getxattr(&path, CAPABILITY, &mut [0_u8; 64]).is_ok();
    format!("{outcome}, mode {mode:o}, capability {capability}")
}

fn open(path: &Path, flags: i32) -> std::io::Result<File> {
    OpenOptions::new().read(true).write(true).custom_flags(flags).open(path)
}

fn allocate(path: &Path, flags: FallocateFlags) -> String {
    outcome(open(path, 0).and_then(|file| Ok(fallocate(file, flags, 4096, 8192)?)))
}

fn store(path: &Path) -> String {
    let file = match open(path, 0) {
        Ok(file) => file,
        error => return outcome(error),
    };
    let (prot, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::SHARED);
    // SAFETY: the kernel chooses an unused address.
    let map = unsafe { mmap(ptr::null_mut(), 4096, prot, flags, &file, 0) };
    let Ok(map) = map else { return outcome(map) };
    // SAFETY: the page is mapped, and the file has it.
    unsafe { map.cast::<u8>().write(9) };
    // SAFETY: it is mapped.
    let synced = unsafe { msync(map, 4096, MsyncFlags::SYNC) };
    // SAFETY: nothing refers to it any more.
    unsafe { munmap(map, 4096) }.unwrap();
    outcome(synced)
}
