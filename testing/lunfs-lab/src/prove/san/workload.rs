//! The programs that SAN scenarios run in guests.
//!
//! Every block that they write repeats a stamp of seed, file and position, so that a reader can
//! tell stale and misplaced blocks without a record of the writes. Blocks are built and compared by
//! copying, which is fast also in a debug build under emulation.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Instant, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use rustix::fs::OFlags;
use xtask::TaskResult;

use super::{boot_sector, outages, qemu_io};
use crate::prove::writer::Rng;
use crate::vm::qmp::Qmp;

/// Printed by `overwrite` and `overwrite-once` when the first write is durable.
pub const FIRST_WRITE: &str = "first write";
/// Printed by `overwrite` after its first pass, and by `contend` after its first record.
pub const RUNNING: &str = "running";
/// `contend` and `write-image` end when this file of its machine exists.
pub const STOP_FILE: &str = "/tmp/stop";
/// The file that `overwrite` writes with O_DIRECT.
pub const BLOCKS_FILE: &str = "blocks";
/// How many files or blocks the workloads from `create` on handle. Each prints its seconds.
pub const OPERATIONS: u64 = 200;

const BLOCK: usize = 4096;
const BLOCKS: u64 = 64;
const SMALL_FILES: u64 = 4;
const TREE_DIRECTORIES: u64 = 16;
const SHARED_FILES: u64 = 4;

/// Which workload to run, and where.
#[derive(Args)]
pub struct Options {
    workload: Workload,
    dir: PathBuf,
    /// Determines the contents
    seed: u64,
    /// Size of a tree or an image in MB
    #[arg(default_value_t = 1)]
    mb: u64,
    /// For `monitor`: QMP commands, each followed by its arguments in JSON
    #[arg(last = true)]
    commands: Vec<String>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Workload {
    /// Write and sync a tree
    WriteTree,
    /// Fail unless the tree is complete and unchanged
    VerifyTree,
    /// Overwrite a file with O_DIRECT, and rewrite and sync small files, until an error
    Overwrite,
    /// One pass of the same, synced
    OverwriteOnce,
    /// Print the number of bytes that differ from those of `overwrite-once`
    CountStale,
    /// Append numbered records to shared files, and create and rename a file for each
    Contend,
    /// Write to the image DIR through qemu-io, and print the number of flushed writes
    WriteImage,
    /// The same without a pause, and with a flush after each write
    CommitImage,
    /// Verify the image DIR and write to it without end, as VM number SEED of `outages`
    RunVm,
    /// Fail unless the image DIR has the first SEED writes
    VerifyImage,
    /// Fail unless the image DIR has the first SEED writes of the boot sector
    VerifySectors,
    /// Execute commands on QEMU's monitor DIR, and print the last result
    Monitor,
    /// Create small files, and sync their directory
    Create,
    /// Open those files, and read them
    Open,
    /// Change their times, which takes the lock of each
    Touch,
    /// Overwrite the blocks of the file of `overwrite` with O_DIRECT
    WriteBlocks,
    /// Read them likewise
    ReadBlocks,
}

/// Runs the workload.
pub fn run(options: &Options) -> Result<TaskResult> {
    let Options { ref dir, seed, mb, .. } = *options;
    match options.workload {
        Workload::WriteTree => write_tree(dir, seed, mb)?,
        Workload::VerifyTree => verify_tree(dir, seed, mb)?,
        Workload::Overwrite => overwrite(dir, seed, u64::MAX)?,
        Workload::OverwriteOnce => overwrite(dir, seed, 1)?,
        Workload::CountStale => println!("{}", count_stale(dir, seed)?),
        Workload::Contend => println!("{}", contend(dir, seed)?),
        Workload::WriteImage => qemu_io::write(dir, mb, qemu_io::Pace::CALM)?,
        Workload::CommitImage => qemu_io::write(dir, mb, qemu_io::Pace::COMMITS)?,
        Workload::RunVm => outages::vm::run(dir, seed)?,
        Workload::VerifyImage => qemu_io::verify(dir, mb, seed)?,
        Workload::VerifySectors => boot_sector::verify(dir, seed)?,
        Workload::Monitor => monitor(dir, &options.commands)?,
        Workload::Create => create(dir)?,
        Workload::Open => on_each_file(dir, |path| fs::read(path).map(drop))?,
        Workload::Touch => on_each_file(dir, |path| File::open(path)?.set_modified(UNIX_EPOCH))?,
        Workload::WriteBlocks => on_blocks(dir, |file, block, at| file.write_all_at(block, at))?,
        Workload::ReadBlocks => on_blocks(dir, File::read_exact_at)?,
    }
    Ok(TaskResult::Passed)
}

/// The name of a record of `contend`, and of its file.
pub fn record(seed: u64, number: u64) -> String {
    format!("{seed}-{number}")
}

fn monitor(socket: &Path, commands: &[String]) -> Result<()> {
    let (mut qmp, mut result) = (Qmp::connect(socket)?, serde_json::Value::Null);
    for [command, arguments] in commands.as_chunks().0 {
        result = qmp.execute(command, serde_json::from_str(arguments)?)?;
    }
    println!("{result}");
    Ok(())
}

fn block(seed: u64, file: u64, index: u64) -> Vec<u8> {
    let stamp = [seed, file, index, !seed].map(u64::to_le_bytes).concat();
    stamp.repeat(BLOCK / stamp.len())
}

fn contents(seed: u64, file: u64, length: u64) -> Vec<u8> {
    let blocks = (0..length.div_ceil(BLOCK as u64)).map(|index| block(seed, file, index));
    let mut bytes = blocks.collect::<Vec<_>>().concat();
    bytes.truncate(length as usize);
    bytes
}

/// Number, path and length of each file of a tree. One in four is large.
fn tree(dir: &Path, seed: u64, mb: u64) -> Vec<(u64, PathBuf, u64)> {
    let (mut rng, mut left) = (Rng(seed | 1), mb * 1_000_000);
    let files = (0..).map_while(|file: u64| {
        let limit = if file.is_multiple_of(4) { 4_000_000 } else { 40_000 };
        let length = (1 + rng.below(limit)).min(left);
        left -= length;
        let path = dir.join(format!("d{}/f{file}", file % TREE_DIRECTORIES));
        (length > 0).then_some((file, path, length))
    });
    files.collect()
}

fn write_tree(dir: &Path, seed: u64, mb: u64) -> Result<()> {
    for (file, path, length) in tree(dir, seed, mb) {
        fs::create_dir_all(path.parent().unwrap_or(dir))?;
        write_durably(&path, &contents(seed, file, length))?;
    }
    fs::read_dir(dir)?.try_for_each(|entry| File::open(entry?.path())?.sync_all())?;
    sync_with_parent(dir)
}

fn verify_tree(dir: &Path, seed: u64, mb: u64) -> Result<()> {
    for (file, path, length) in tree(dir, seed, mb) {
        let found = fs::read(&path).with_context(|| path.display().to_string())?;
        let wrong = differing_bytes(&found, &contents(seed, file, length));
        ensure!(wrong == 0, "{}: {wrong} of {length} bytes differ", path.display());
    }
    Ok(())
}

fn overwrite(dir: &Path, seed: u64, passes: u64) -> Result<()> {
    fs::create_dir_all(dir)?;
    let blocks = direct().write(true).create(true).open(dir.join(BLOCKS_FILE))?;
    let mut memory = vec![0; 2 * BLOCK];
    let buffer = aligned_block(&mut memory);
    for pass in 0..passes {
        for index in 0..BLOCKS {
            buffer.copy_from_slice(&block(seed, 0, index));
            blocks.write_all_at(buffer, index * BLOCK as u64).context(BLOCKS_FILE)?;
            if (pass, index) == (0, 0) {
                blocks.sync_all()?;
                println!("{FIRST_WRITE}");
            }
            if index.is_multiple_of(BLOCKS / SMALL_FILES) {
                let (path, bytes) = small_file(dir, seed, index / (BLOCKS / SMALL_FILES));
                replace(&path, &bytes)?;
            }
        }
        if pass == 0 {
            blocks.sync_all()?;
            sync_with_parent(dir)?;
            println!("{RUNNING}");
        }
    }
    Ok(())
}

fn count_stale(dir: &Path, seed: u64) -> Result<usize> {
    let blocks = direct().open(dir.join(BLOCKS_FILE)).context(BLOCKS_FILE)?;
    let mut memory = vec![0; 2 * BLOCK];
    let buffer = aligned_block(&mut memory);
    let mut stale = 0;
    for index in 0..BLOCKS {
        blocks.read_exact_at(buffer, index * BLOCK as u64)?;
        stale += differing_bytes(buffer, &block(seed, 0, index));
    }
    for (path, bytes) in (0..SMALL_FILES).map(|number| small_file(dir, seed, number)) {
        let found = fs::read(&path).with_context(|| path.display().to_string())?;
        stale += differing_bytes(&found, &bytes);
    }
    Ok(stale)
}

/// Returns the number of records.
fn contend(dir: &Path, seed: u64) -> Result<u64> {
    let mut count = 0;
    while !Path::new(STOP_FILE).exists() {
        let name = record(seed, count);
        let shared = dir.join(format!("shared-{}", count % SHARED_FILES));
        let mut shared = File::options().append(true).create(true).open(shared)?;
        shared.write_all(format!("{name}\n").as_bytes())?;
        let new = dir.join(format!("names/{name}.new"));
        File::create_new(&new)?;
        fs::rename(&new, new.with_extension(""))?;
        count += 1;
        if count == 1 {
            println!("{RUNNING}");
        }
    }
    Ok(count)
}

fn create(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir)?;
    on_each_file(dir, |path| fs::write(path, "small"))?;
    sync_with_parent(dir)
}

fn on_each_file(dir: &Path, act: impl Fn(&Path) -> io::Result<()>) -> Result<()> {
    timed(|number| act(&dir.join(number.to_string())))
}

fn on_blocks(dir: &Path, act: impl Fn(&File, &mut [u8], u64) -> io::Result<()>) -> Result<()> {
    let blocks = direct().write(true).open(dir.join(BLOCKS_FILE))?;
    let mut memory = vec![1; 2 * BLOCK];
    timed(|number| act(&blocks, aligned_block(&mut memory), number % BLOCKS * BLOCK as u64))
}

fn timed(operation: impl FnMut(u64) -> io::Result<()>) -> Result<()> {
    let started = Instant::now();
    (0..OPERATIONS).try_for_each(operation)?;
    println!("{}", started.elapsed().as_secs_f64());
    Ok(())
}

fn small_file(dir: &Path, seed: u64, number: u64) -> (PathBuf, Vec<u8>) {
    (dir.join(format!("small-{number}")), contents(seed, 1 + number, 1000 + 3000 * number))
}

/// Frees the old file and allocates a new one.
fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    let new = path.with_extension("new");
    write_durably(&new, bytes)?;
    fs::rename(new, path).with_context(|| path.display().to_string())
}

fn write_durably(path: &Path, bytes: &[u8]) -> Result<()> {
    let written = File::create(path).and_then(|mut file| {
        file.write_all(bytes)?;
        file.sync_all()
    });
    written.with_context(|| path.display().to_string())
}

fn sync_with_parent(dir: &Path) -> Result<()> {
    Ok(dir.ancestors().take(2).try_for_each(|dir| File::open(dir)?.sync_all())?)
}

fn direct() -> fs::OpenOptions {
    let mut options = File::options();
    options.read(true).custom_flags(OFlags::DIRECT.bits().cast_signed());
    options
}

fn aligned_block(memory: &mut [u8]) -> &mut [u8] {
    let start = memory.as_ptr().align_offset(BLOCK);
    &mut memory[start..start + BLOCK]
}

fn differing_bytes(found: &[u8], expected: &[u8]) -> usize {
    if found == expected {
        return 0;
    }
    let changed = found.iter().zip(expected).filter(|(found, expected)| found != expected);
    changed.count() + found.len().abs_diff(expected.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_has_the_requested_size() {
        let files = tree(Path::new("/"), 7, 300);
        assert_eq!(files.iter().map(|(.., length)| length).sum::<u64>(), 300_000_000);
    }

    #[test]
    fn stale_misplaced_and_missing_bytes_are_counted() {
        assert_eq!(differing_bytes(&block(1, 2, 3), &block(1, 2, 3)), 0);
        for other in [block(0, 2, 3), block(1, 0, 3), block(1, 2, 0)] {
            assert!(differing_bytes(&other, &block(1, 2, 3)) > 0);
        }
        assert_eq!(differing_bytes(&contents(1, 2, 10), &contents(1, 2, 5000)), 4990);
    }
}
