//! Builds the guest's initramfs: xtask as `/init`, ext4 tools, their libraries and kernel modules.
//!
//! The format is cpio *newc* (see early-userspace/buffer-format in the kernel documentation).
//! Nothing is built for the guest: it runs this machine's binaries.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::shell;

/// The defaults of mke2fs.
const SETTINGS: &str = "/etc/mke2fs.conf";

const DIRECTORY: u32 = 0o040_755;
const PROGRAM: u32 = 0o100_755;
const CHARACTER_DEVICE: u32 = 0o020_600;

/// Entries by relative path. The sort order puts each directory before its contents.
#[derive(Default)]
pub struct Archive(BTreeMap<String, Entry>);

struct Entry {
    mode: u32,
    device: (u32, u32),
    bytes: Vec<u8>,
}

/// Writes the initramfs to `path`, including the extra `programs`.
pub fn make(path: &Path, modules: &[PathBuf], programs: &[&str]) -> Result<()> {
    let mut archive = Archive::default();
    for dir in ["dev", "proc", "sys", "mnt", "tmp"] {
        archive.put(dir, Entry { mode: DIRECTORY, device: (0, 0), bytes: Vec::new() });
    }
    // Before /dev is mounted the kernel opens this one for init.
    let console = Entry { mode: CHARACTER_DEVICE, device: (5, 1), bytes: Vec::new() };
    archive.put("dev/console", console);
    // Not by path: a build may have replaced this binary since it started.
    archive.program("init", &format!("/proc/{}/exe", std::process::id()))?;
    for program in programs {
        archive.program(&program[1..], program)?;
    }
    if Path::new(SETTINGS).exists() {
        archive.file(&SETTINGS[1..], fs::read(SETTINGS)?);
    }
    for module in modules {
        let name = module.file_name().unwrap_or_default().to_string_lossy();
        let name = name.trim_end_matches(".xz");
        archive.file(&format!("modules/{name}"), read_module(module)?);
    }
    fs::write(path, archive.bytes()).with_context(|| path.display().to_string())
}

/// Reads a module, decompressing it if necessary.
fn read_module(module: &Path) -> Result<Vec<u8>> {
    if module.extension().is_some_and(|extension| extension == "xz") {
        let unpacked = shell::command("xz", ["-dc"]).arg(module).output().context("xz")?;
        anyhow::ensure!(unpacked.status.success(), "xz cannot read {}", module.display());
        return Ok(unpacked.stdout);
    }
    fs::read(module).with_context(|| module.display().to_string())
}

impl Archive {
    /// Adds a program and its shared libraries.
    fn program(&mut self, name: &str, path: &str) -> Result<()> {
        self.file(name, fs::read(path).with_context(|| path.to_owned())?);
        let loads = shell::output(&mut shell::command("ldd", [path]))?;
        for library in loads.lines().filter_map(library) {
            self.file(&library[1..], fs::read(library).with_context(|| library.to_owned())?);
        }
        Ok(())
    }

    fn file(&mut self, name: &str, bytes: Vec<u8>) {
        self.put(name, Entry { mode: PROGRAM, device: (0, 0), bytes });
    }

    fn put(&mut self, name: &str, entry: Entry) {
        for (at, _) in name.match_indices('/') {
            let dir = Entry { mode: DIRECTORY, device: (0, 0), bytes: Vec::new() };
            self.0.entry(name[..at].to_owned()).or_insert(dir);
        }
        self.0.insert(name.to_owned(), entry);
    }

    fn bytes(&self) -> Vec<u8> {
        let mut archive = Vec::new();
        for (inode, (name, entry)) in self.0.iter().enumerate() {
            append(&mut archive, inode + 1, name, entry);
        }
        let end = Entry { mode: 0, device: (0, 0), bytes: Vec::new() };
        append(&mut archive, 0, "TRAILER!!!", &end);
        archive
    }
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
