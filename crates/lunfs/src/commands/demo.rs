//! `lunfs demo`: a half-minute failover demonstration on an image file. Needs root.
//!
//! Two hosts (two process groups, two FUSE mounts) share one volume. One is killed while it writes,
//! and the other recovers it. `sha256sum` verifies the contents; times come from the logs.

mod backup;
mod migration;
mod sandbox;
mod timeline;

use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result};
use clap::Args;
use lunfs_api::record;
use lunfs_client::failure::{CouldNotRun, refuse};
use lunfs_client::terminal::out::outln;
use sandbox::{Host, Sandbox};

const SIZE: &str = "1G";
const FILES: u32 = 200;
/// How long the first host writes before it is killed.
const WRITING: Duration = Duration::from_millis(1500);

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Keep the surviving mount and the image for inspection
    #[arg(long)]
    keep: bool,
    /// Print the result as JSON, and the steps to stderr
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// Files that the killed host had synced.
        #[unit(count)]
        pub synced: usize,
        /// Its files that are intact on the survivor.
        #[unit(count)]
        pub intact: usize,
        /// From the kill until the survivor had written to the same directory.
        #[unit(ms)]
        pub waited_ms: u64,
    }
}

/// Runs the demonstration.
pub fn run(options: &Options) -> Result<ExitCode> {
    check_requirements()?;
    if !options.json {
        return narrate(options).map(|_| ExitCode::SUCCESS);
    }
    let stdout = rustix::io::fcntl_dupfd_cloexec(std::io::stdout(), 0)?;
    rustix::stdio::dup2_stdout(std::io::stderr())?;
    let result = narrate(options)?;
    rustix::stdio::dup2_stdout(stdout)?;
    lunfs_client::terminal::out::json(result);
    Ok(ExitCode::SUCCESS)
}

/// Runs and prints the steps, and returns the result of the takeover.
fn narrate(options: &Options) -> Result<Output> {
    let started = Instant::now();
    let mut sandbox = Sandbox::new()?;
    outln!("lunfs demo: two hosts share one volume; one of them dies while it writes.");
    outln!("It takes under half a minute.");
    outln!("");

    outln!("1. A volume: a sparse image of {SIZE}iB");
    sandbox.run_echoed(&["format", "--label", "demo", "--size", SIZE], &[&sandbox.image()])?;

    outln!("");
    outln!("2. Two hosts mount it: two process groups, two FUSE mounts");
    let alpha = sandbox.mount("alpha")?;
    let beta = sandbox.mount("beta")?;
    sandbox.run_echoed(&["hosts"], &[&beta.dir])?;

    outln!("");
    outln!("3. alpha writes {FILES} files, beta reads them");
    compare_through_both(&sandbox, &alpha, &beta)?;

    outln!("");
    outln!("4. A client that writes a disk moves from alpha to beta, as a VM does");
    migration::move_client(&sandbox, &alpha, &beta)?;

    outln!("");
    outln!("5. alpha keeps writing and syncing, and is killed with -9");
    let (survivor, result) = kill_and_recover(&mut sandbox, alpha, beta)?;

    outln!("");
    outln!("6. beta backs the disk up, deletes it and restores it");
    backup::back_up_and_restore(&sandbox, &survivor)?;

    outln!("");
    outln!("7. Check the volume");
    let image = sandbox.image();
    if options.keep {
        sandbox.run_echoed(&["check"], &[&survivor.dir])?;
        sandbox.keep(&survivor);
    } else {
        sandbox.unmount(survivor)?;
        sandbox.run_echoed(&["check"], &[&image])?;
    }
    outln!("");
    let next = NEXT.replace("PROGRAM", &lunfs_client::location::shown(std::env::current_exe()?));
    let done = format!("Done in {:.0} s.{next}", started.elapsed().as_secs_f64());
    done.lines().for_each(|line| outln!("{line}"));
    Ok(result)
}

const NEXT: &str = " What to type next (as root):

    lunfs=PROGRAM
    $lunfs format --label mine --size 10G /var/tmp/mine.img
    mkdir -p /mnt/a /mnt/b
    $lunfs mount /var/tmp/mine.img /mnt/a --host a
    $lunfs mount /var/tmp/mine.img /mnt/b --host b
    cp -a /usr/share/doc /mnt/a && ls /mnt/b/doc
    $lunfs hosts /mnt/b
    $lunfs unmount /mnt/a && $lunfs unmount /mnt/b && $lunfs check /var/tmp/mine.img

  `$lunfs --help` lists all commands; the package has the manual in /usr/share/doc/lunfs.";

/// Reports all missing requirements in one error.
fn check_requirements() -> Result<()> {
    let lacks_backup = super::backup::program().err().map(|error| error.to_string());
    let lacks: Vec<String> = [lacks_root(), lacks_fuse(), lacks_sha256sum(), lacks_backup]
        .into_iter()
        .flatten()
        .collect();
    if lacks.is_empty() {
        return Ok(());
    }
    let lacks = lacks.join("; ");
    Err(CouldNotRun(format!("the demo cannot run here: {lacks}; nothing was done")).into())
}

fn lacks_root() -> Option<String> {
    let is_root = rustix::process::geteuid().is_root();
    (!is_root).then(|| "it mounts, so it needs root (sudo)".into())
}

fn lacks_fuse() -> Option<String> {
    let fuse = std::fs::File::options().read(true).write(true).open("/dev/fuse");
    let error = fuse.err()?;
    if error.kind() == ErrorKind::PermissionDenied && lacks_root().is_some() {
        // Already reported as missing root.
        return None;
    }
    Some(format!("/dev/fuse: {error}; load the module with `modprobe fuse`"))
}

fn lacks_sha256sum() -> Option<String> {
    let started = Command::new("sha256sum").stdin(Stdio::null()).stdout(Stdio::null()).status();
    Some(format!("sha256sum, which compares the files, cannot be started: {}", started.err()?))
}

fn compare_through_both(sandbox: &Sandbox, alpha: &Host, beta: &Host) -> Result<()> {
    let dir = alpha.dir.join("files");
    std::fs::create_dir(&dir)?;
    let mut bytes = 0;
    for number in 0..FILES {
        let content = sandbox::content(u64::from(number), u64::from(number) * 997);
        bytes += content.len();
        std::fs::write(dir.join(format!("file-{number:03}")), content)?;
    }
    let sums = sandbox.path("files.sha256");
    sandbox::sha256sum(&dir, &sums)?;
    outln!("   $ cd {} && sha256sum * > files.sha256", dir.display());
    let seen = beta.dir.join("files");
    outln!("   $ cd {} && sha256sum -c files.sha256", seen.display());
    let good = sandbox::sha256sum_check(&seen, &sums)?;
    outln!("   {good} of {FILES} files are the same ({} KiB)", bytes >> 10);
    if good != FILES as usize {
        refuse!(Failed, "beta does not see what alpha wrote");
    }
    Ok(())
}

/// Kills alpha while it writes, verifies the recovery, and returns beta and the result.
fn kill_and_recover(sandbox: &mut Sandbox, alpha: Host, beta: Host) -> Result<(Host, Output)> {
    let writing = alpha.dir.join("durable");
    std::fs::create_dir(&writing)?;
    let expected = sandbox.path("expected");
    let writer = sandbox::Writer::start(&writing, &expected)?;
    std::thread::sleep(WRITING);

    let killed_at = SystemTime::now();
    let killed = Instant::now();
    let dead = sandbox.kill(alpha)?;
    let listed = std::fs::read_dir(beta.dir.join("durable"))?.count();
    std::fs::write(beta.dir.join("durable/written-by-beta"), "beta survived\n")
        .context("beta cannot write where alpha wrote")?;
    let waited = killed.elapsed();
    let durable = writer.stop();

    outln!("   timeline, from the hosts' logs:");
    let mut events = timeline::read(&beta.log, killed_at)?;
    events.push(timeline::Event::new(0.0, "demo", format!("kill -9 of process group {dead}")));
    events.push(timeline::Event::new(
        waited.as_secs_f64(),
        "demo",
        format!("beta has listed {listed} files and added one"),
    ));
    timeline::print(events);

    let good = check_durable(&expected, &beta.dir.join("durable"))?;
    outln!("   alpha's fsync had completed for {durable} files; {good} of them are intact on beta");
    if good < durable {
        refuse!(Failed, "{} durable files were lost", durable - good);
    }
    Ok((beta, Output { synced: durable, intact: good, waited_ms: waited.as_millis().try_into()? }))
}

/// Counts the synced files that are intact on the survivor.
fn check_durable(expected: &Path, seen: &Path) -> Result<usize> {
    let sums = expected.with_extension("sha256");
    sandbox::sha256sum(expected, &sums)?;
    sandbox::sha256sum_check(seen, &sums)
}
