//! Builds a guest's initramfs: the lab as `/init`, programs, their libraries and kernel modules.
//!
//! The format is cpio *newc* (see early-userspace/buffer-format in the kernel documentation); the
//! kernel accepts several archives in a row. Guests run this machine's binaries.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use xtask::{packages, shell};

use super::kernel::Module;

/// Where the guest's loader finds the libraries of unpacked packages.
const LIBRARIES: &str = "lib/x86_64-linux-gnu";

const DIRECTORY: u32 = 0o040_755;
const PROGRAM: u32 = 0o100_755;
const SYMLINK: u32 = 0o120_777;
const CHARACTER_DEVICE: u32 = 0o020_600;

/// Entries by relative path. The sort order puts each directory before its contents.
#[derive(Default)]
pub struct Archive(BTreeMap<String, Entry>);

struct Entry {
    mode: u32,
    device: (u32, u32),
    bytes: Vec<u8>,
}

impl Archive {
    /// An archive with what `early::set_up` needs: mount points, a console and `modules`.
    pub fn bootable(modules: Vec<Module>) -> Archive {
        let mut archive = Archive::default();
        ["dev", "proc", "sys", "mnt", "tmp"].iter().for_each(|dir| archive.directory(dir));
        // Before /dev is mounted the kernel opens this one for init.
        let console = Entry { mode: CHARACTER_DEVICE, device: (5, 1), bytes: Vec::new() };
        archive.put("dev/console", console);
        for (order, module) in modules.into_iter().enumerate() {
            archive.file(&format!("modules/{order:03}-{}.ko", module.name), module.bytes);
        }
        archive
    }

    /// Adds a program of this machine and its shared libraries.
    pub fn program(&mut self, name: &str, path: &Path) -> Result<()> {
        self.copy(name, path)?;
        let loads = shell::output(&mut shell::command("ldd", [path]))?;
        let mut libraries = loads.lines().filter_map(library);
        libraries.try_for_each(|library| self.copy(&library[1..], Path::new(library)))
    }

    /// Adds a program or library of the unpacked `packages`, and its shared libraries.
    pub fn packaged_program(&mut self, packages: &Path, name: &str) -> Result<()> {
        let path = packaged_file(packages, name);
        self.copy(name, &path)?;
        let mut ldd = shell::command("ldd", [path]);
        let loads = shell::output(ldd.env("LD_LIBRARY_PATH", packages::library_path(packages)))?;
        for library in loads.lines().filter_map(library) {
            let name = match library.rsplit_once('/') {
                Some((_, file)) if Path::new(library).starts_with(packages) => {
                    format!("{LIBRARIES}/{file}")
                }
                _ => library[1..].to_owned(),
            };
            self.copy(&name, Path::new(library))?;
        }
        Ok(())
    }

    /// Adds the file at `path`.
    pub fn copy(&mut self, name: &str, path: &Path) -> Result<()> {
        self.file(name, fs::read(path).with_context(|| path.display().to_string())?);
        Ok(())
    }

    /// Adds an executable file.
    pub fn file(&mut self, name: &str, bytes: Vec<u8>) {
        self.put(name, Entry { mode: PROGRAM, device: (0, 0), bytes });
    }

    /// Adds an empty directory.
    pub fn directory(&mut self, name: &str) {
        self.put(name, Entry { mode: DIRECTORY, device: (0, 0), bytes: Vec::new() });
    }

    /// Adds a symbolic link.
    pub fn symlink(&mut self, name: &str, target: &str) {
        self.put(name, Entry { mode: SYMLINK, device: (0, 0), bytes: target.into() });
    }

    fn put(&mut self, name: &str, entry: Entry) {
        for (at, _) in name.match_indices('/') {
            let dir = Entry { mode: DIRECTORY, device: (0, 0), bytes: Vec::new() };
            self.0.entry(name[..at].to_owned()).or_insert(dir);
        }
        self.0.insert(name.to_owned(), entry);
    }

    /// The encoded archive.
    pub fn bytes(&self) -> Vec<u8> {
        let mut archive = Vec::new();
        for (inode, (name, entry)) in self.0.iter().enumerate() {
            append(&mut archive, inode + 1, name, entry);
        }
        let end = Entry { mode: 0, device: (0, 0), bytes: Vec::new() };
        append(&mut archive, 0, "TRAILER!!!", &end);
        archive
    }
}

/// The path of `name` in unpacked `packages`. Newer releases have moved it below `usr`.
pub fn packaged_file(packages: &Path, name: &str) -> PathBuf {
    let path = packages.join(name);
    if path.exists() { path } else { packages.join("usr").join(name) }
}

/// The path in a line of ldd: `NAME => PATH (ADDRESS)`, or `PATH (ADDRESS)` for the loader.
fn library(line: &str) -> Option<&str> {
    line.split_whitespace().find(|word| word.starts_with('/'))
}

fn append(archive: &mut Vec<u8>, inode: usize, name: &str, entry: &Entry) {
    let (major, minor) = entry.device;
    let numbers = [
        u32::try_from(inode).unwrap_or_default(),
        entry.mode,
        0, // owner
        0, // group
        1, // links
        0, // time
        u32::try_from(entry.bytes.len()).unwrap_or_default(),
        0, // containing device
        0,
        major,
        minor,
        u32::try_from(name.len() + 1).unwrap_or_default(),
        0, // no checksum
    ];
    archive.extend_from_slice(b"070701");
    for number in numbers {
        archive.extend_from_slice(format!("{number:08x}").as_bytes());
    }
    archive.extend_from_slice(name.as_bytes());
    archive.push(0);
    pad(archive);
    archive.extend_from_slice(&entry.bytes);
    pad(archive);
}

fn pad(archive: &mut Vec<u8>) {
    archive.resize(archive.len().next_multiple_of(4), 0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_precede_their_contents() {
        let mut archive = Archive::default();
        archive.file("lib/a/b.so", vec![1, 2, 3]);
        archive.file("init", vec![4]);
        let names: Vec<_> = archive.0.keys().map(String::as_str).collect();
        assert_eq!(names, ["init", "lib", "lib/a", "lib/a/b.so"]);
        let bytes = archive.bytes();
        assert_eq!(bytes.len() % 4, 0);
        assert_eq!(bytes.windows(6).filter(|six| six == b"070701").count(), 5);
    }

    #[test]
    fn ldd_output_is_parsed() {
        assert_eq!(library("\tlibc.so.6 => /lib/x/libc.so.6 (0x7f)"), Some("/lib/x/libc.so.6"));
        assert_eq!(
            library("\t/lib64/ld-linux-x86-64.so.2 (0x7f)"),
            Some("/lib64/ld-linux-x86-64.so.2")
        );
        assert_eq!(library("\tlinux-vdso.so.1 (0x7ffd)"), None);
    }
}
