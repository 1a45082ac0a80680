//! The workloads of `bench files` on one mount.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use xtask::shell;

use super::subject::Subject;
use crate::prove::world::unique;

const APPENDS: u32 = 1000;

/// Runs `work`, which does `count` operations, and returns their rate.
pub fn rate(count: u32, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let started = Instant::now();
    work()?;
    Ok(f64::from(count) / started.elapsed().as_secs_f64())
}

/// The rate of `count` operations in `dir`, including an fsync of the directory at the end.
pub fn rate_in(dir: &Path, count: u32, each: impl Fn(u32) -> std::io::Result<()>) -> Result<f64> {
    rate(count, || {
        (0..count).try_for_each(each)?;
        Ok(File::open(dir)?.sync_all()?)
    })
}

/// Appends 4 KiB durably.
pub fn append_block(mut file: &File) -> std::io::Result<()> {
    file.write_all(&[0x5a; 4096])?;
    file.sync_all()
}

/// Operations on the names of one directory with `count` files.
pub fn names(subject: &mut Subject<'_>, count: u32) -> Result<()> {
    let dir = subject.dir().join("names");
    let [old, new] = ["old", "new"].map(|prefix| {
        let dir = &dir;
        move |index| dir.join(format!("{prefix}-{index}"))
    });
    let name = |operation| format!("{operation}, {count} files");
    fs::create_dir(&dir)?;
    subject
        .record(&name("create"), rate_in(&dir, count, |i| File::create_new(old(i)).map(drop))?)?;
    let stat = || rate_in(&dir, count, |i| fs::metadata(old(i)).map(drop));
    subject.record(&name("stat"), warm(stat)?)?;
    subject.record(&name("`ls -l`"), warm(|| list(&dir, count))?)?;
    subject.record(&name("rename"), rate_in(&dir, count, |i| fs::rename(old(i), new(i)))?)?;
    subject.record(&name("unlink"), rate_in(&dir, count, |i| fs::remove_file(new(i)))?)?;
    (0..count).try_for_each(|index| File::create_new(old(index)).map(drop))?;
    subject.make_cold()?;
    subject.record(&name("`ls -l` cold"), list(&dir, count)?)?;
    // Removing these files would take longer than all that is measured.
    fs::rename(&dir, subject.dir().join(format!("listed-{}", unique())))?;
    Ok(())
}

/// The rate of a workload that directly follows itself.
fn warm(workload: impl Fn() -> Result<f64>) -> Result<f64> {
    workload()?;
    workload()
}

/// Runs `ls -l` on a directory of `count` files.
pub fn list(dir: &Path, count: u32) -> Result<f64> {
    rate(count, || {
        let listing = shell::output(shell::command("ls", ["-l"]).arg(dir).env("LC_ALL", "C"))?;
        ensure!(listing.lines().count() == count as usize + 1, "`ls -l` misses files");
        Ok(())
    })
}

pub fn append(subject: &mut Subject<'_>) -> Result<()> {
    let path = subject.dir().join("log");
    let file = File::options().create_new(true).append(true).open(&path)?;
    let appends = rate(APPENDS, || Ok((0..APPENDS).try_for_each(|_| append_block(&file))?))?;
    drop(file);
    fs::remove_file(path)?;
    subject.record("4 KiB append + fsync", appends)
}

/// Tools on a tree of real files; rates are in files of the archive.
pub fn tree(subject: &mut Subject<'_>, archive: &Path) -> Result<()> {
    let dir = subject.dir().join("tree");
    let count = shell::output(shell::command("tar", ["-tf"]).arg(archive))?.lines().count();
    let count = u32::try_from(count)?;
    let git = |arguments: &[&str]| {
        let identity =
            ["-c", "user.name=bench", "-c", "user.email=bench@invalid", "-c", "gc.auto=0"];
        shell::output(shell::command("git", identity).args(arguments).current_dir(&dir)).map(drop)
    };
    fs::create_dir(&dir)?;
    let mut untar = shell::command("tar", ["-xf"]);
    untar.arg(archive).current_dir(&dir);
    subject.record("untar, files", rate(count, || shell::output(&mut untar).map(drop))?)?;
    for arguments in [&["init"][..], &["add", "."], &["commit", "-m", "tree"]] {
        git(arguments)?;
    }
    subject.record("`git status`, files", warm(|| rate(count, || git(&["status"])))?)?;
    let mut remove = shell::command("rm", ["-r"]);
    remove.arg(&dir);
    subject.record("`rm -r`, files", rate(count, || shell::output(&mut remove).map(drop))?)
}
