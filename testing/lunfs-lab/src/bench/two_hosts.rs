//! The workloads of `bench files` on two hosts. Their baseline is one host alone.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rustix::fs::{Mode, OFlags};

use super::one_host::{append_block, list, rate, rate_in};
use super::subject::wait_until_idle;
use super::table::{Side, Table};
use crate::prove::world::World;

/// How long the hosts create files.
const DURATION: Duration = Duration::from_secs(2);
const FILES: u32 = 10_000;
const TURNS: u32 = 200;
const LISTED: u32 = 4000;

/// Runs one round.
pub fn run(world: &World, round: u32, table: &mut Table) -> Result<()> {
    let hosts = [world.mount("a")?, world.mount("b")?];
    let settle = || hosts.iter().try_for_each(|host| wait_until_idle(world, host));
    let new_dir = |host: usize, name: &str| -> Result<[PathBuf; 2]> {
        let paths = hosts.each_ref().map(|host| host.point.join(format!("{name}-{round}")));
        fs::create_dir(&paths[host])?;
        Ok(paths)
    };
    let alone = create_files(&new_dir(0, "alone")?[0], "a")?;
    settle()?;

    let ([own_a, _], [_, own_b]) = (new_dir(0, "own-a")?, new_dir(1, "own-b")?);
    let [a, b] = create_on_both(&[own_a, own_b])?;
    let mut compare = |name, rate, baseline| {
        table.add(name, Side::Lunfs, rate);
        table.add(name, Side::Baseline, baseline);
    };
    compare("two hosts create in own directories: the slower, to one alone", a.min(b), alone);
    settle()?;
    let [a, b] = create_on_both(&new_dir(0, "shared")?)?;
    compare("two hosts create in one directory: both, to one alone", a + b, alone);
    compare("the same: the slower, to both", a.min(b), a + b);
    settle()?;

    let fill = |dir: &Path, prefix: &str, count| {
        rate_in(dir, count, |index| {
            File::create_new(dir.join(format!("{prefix}{index}"))).map(drop)
        })
    };
    let ([one, _], [a, b]) = (new_dir(0, "of-one")?, new_dir(0, "of-two")?);
    fill(&one, "a", LISTED)?;
    settle()?;
    let of_one = list(&one, LISTED)?;
    std::thread::scope(|scope| {
        let other = scope.spawn(|| fill(&b, "b", LISTED / 2));
        fill(&a, "a", LISTED / 2).and(other.join().expect("the workload does not panic"))
    })?;
    settle()?;
    compare("`ls -l` of 4000 files of two hosts, to those of one", list(&a, LISTED)?, of_one);
    settle()?;

    let stats = stat_new_files(&new_dir(0, "new")?)?;
    table.add("stat of 10000 files that the other host just made", Side::Lunfs, stats);
    settle()?;
    let turns = append_in_turns(&new_dir(0, "turns")?)?;
    table.add("two hosts append + fsync to one file in turns", Side::Lunfs, turns);
    hosts.into_iter().try_for_each(|host| world.unmount(host))
}

/// Creates files for `DURATION`, like a process whose working directory is `dir`.
fn create_files(dir: &Path, prefix: &str) -> Result<f64> {
    let (dir, started, mut count) = (File::open(dir)?, Instant::now(), 0u32);
    while started.elapsed() < DURATION {
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY;
        rustix::fs::openat(&dir, format!("{prefix}-{count}"), flags, Mode::RUSR)?;
        count += 1;
    }
    Ok(f64::from(count) / started.elapsed().as_secs_f64())
}

fn create_on_both([a, b]: &[PathBuf; 2]) -> Result<[f64; 2]> {
    std::thread::scope(|scope| {
        let other = scope.spawn(|| create_files(b, "b"));
        Ok([create_files(a, "a")?, other.join().expect("the workload does not panic")?])
    })
}

fn stat_new_files([a, b]: &[PathBuf; 2]) -> Result<f64> {
    rate_in(a, FILES, |index| File::create_new(a.join(index.to_string())).map(drop))?;
    rate_in(b, FILES, |index| fs::metadata(b.join(index.to_string())).map(drop))
}

fn append_in_turns(dirs: &[PathBuf; 2]) -> Result<f64> {
    let open = |dir: &PathBuf| File::options().create(true).append(true).open(dir.join("log"));
    let files = [open(&dirs[0])?, open(&dirs[1])?];
    let mut turns = files.iter().cycle().take(TURNS as usize);
    let turns = rate(TURNS, || Ok(turns.try_for_each(append_block)?))?;
    ensure!(files[0].metadata()?.len() == u64::from(TURNS) * 4096, "appends were lost");
    Ok(turns)
}
