//! `O_TMPFILE` and `RENAME_WHITEOUT`.

use std::fs::{self, File};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, RenameFlags, linkat, renameat_with};
use rustix::io::Result;

use super::reference::{Case, case, open, outcome};

type Probe = (&'static str, fn(&Path) -> String);

const STEPS: &[Probe] = &[
    ("a file gets its name when it is whole", |d| {
        let file = File::from(unnamed(d, OFlags::empty()).unwrap());
        file.write_all_at(b"whole", 0).unwrap();
        let before = (file.metadata().unwrap().nlink(), fs::read_dir(d).unwrap().count());
        let linked = [publish(&file, &d.join("a")), publish(&file, &d.join("b"))].map(outcome);
        let after = file.metadata().unwrap().nlink();
        drop(file);
        let read = fs::read_to_string(d.join("a")).unwrap();
        format!("{before:?} {linked:?} {after} {read}")
    }),
    ("a file that shall stay without a name", |d| {
        outcome(publish(&unnamed(d, OFlags::EXCL).unwrap(), &d.join("a")))
    }),
    ("a name that is there", |d| {
        fs::write(d.join("a"), b"old").unwrap();
        let file = unnamed(d, OFlags::empty()).unwrap();
        let linked = [publish(&file, &d.join("a")), publish(&file, &d.join("b"))].map(outcome);
        format!("{linked:?}")
    }),
    ("a published file that is removed again", |d| {
        let file = unnamed(d, OFlags::empty()).unwrap();
        publish(&file, &d.join("a")).unwrap();
        fs::remove_file(d.join("a")).unwrap();
        outcome(publish(&file, &d.join("b")))
    }),
    ("only for reading", |d| {
        let flags = OFlags::TMPFILE | OFlags::RDONLY;
        outcome(open(d, flags, Mode::from_raw_mode(0o600)))
    }),
    ("in a file", |d| {
        fs::write(d.join("a"), b"").unwrap();
        outcome(unnamed(&d.join("a"), OFlags::empty()))
    }),
    ("a rename leaves a whiteout", |d| {
        fs::write(d.join("a"), b"new").unwrap();
        fs::write(d.join("b"), b"old").unwrap();
        whiteout(d, RenameFlags::WHITEOUT)
    }),
    ("a directory leaves a whiteout", |d| {
        fs::create_dir(d.join("a")).unwrap();
        let links = fs::metadata(d).unwrap().nlink();
        format!(
            "{} {}",
            whiteout(d, RenameFlags::WHITEOUT),
            fs::metadata(d).unwrap().nlink() - links
        )
    }),
    ("a whiteout that may not replace", |d| {
        fs::write(d.join("a"), b"new").unwrap();
        fs::write(d.join("b"), b"old").unwrap();
        whiteout(d, RenameFlags::WHITEOUT | RenameFlags::NOREPLACE)
    }),
    ("a whiteout in an exchange", |d| {
        fs::write(d.join("a"), b"new").unwrap();
        whiteout(d, RenameFlags::WHITEOUT | RenameFlags::EXCHANGE)
    }),
];

pub fn cases() -> Vec<Case> {
    STEPS.iter().map(|(name, step)| case(*name, step)).collect()
}

fn unnamed(dir: &Path, flags: OFlags) -> Result<OwnedFd> {
    open(dir, OFlags::TMPFILE | OFlags::RDWR | flags, Mode::from_raw_mode(0o640))
}

fn publish(file: &impl std::os::fd::AsFd, name: &Path) -> Result<()> {
    let open = format!("/proc/self/fd/{}", file.as_fd().as_raw_fd());
    linkat(CWD, open, CWD, name, AtFlags::SYMLINK_FOLLOW)
}

fn whiteout(dir: &Path, flags: RenameFlags) -> String {
    let renamed = outcome(renameat_with(CWD, dir.join("a"), CWD, dir.join("b"), flags));
    let left = fs::symlink_metadata(dir.join("a")).unwrap();
    let kind = left.file_type();
    let is_node = kind.is_char_device();
    format!("{renamed} {is_node} {:o} {} {}", left.mode(), left.rdev(), dir.join("b").exists())
}
