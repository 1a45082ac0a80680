//! The environment of one scenario: binaries, an image or loop device, hosts, and their cleanup.
//!
//! All files are under `target/prove/<scenario>`. A failed scenario leaves its logs and image
//! there. The next run removes them, along with any processes and mounts left by an interrupted
//! run.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Instant;

use anyhow::{Context, Result, bail};
pub use lunfs_harness::Host;
use lunfs_harness::{LoopDevice, mounts, process};
use rustix::process::{Pid, Signal};
use serde_json::Value;
use xtask::shell;

use super::TIMEOUT;

const REDO_LOGS: &str = "/run/lunfs/unflushed";

/// A scenario's directory and everything started in it.
pub struct World {
    dir: PathBuf,
    binary: PathBuf,
    source: PathBuf,
    loop_device: Option<LoopDevice>,
    is_done: bool,
}

impl World {
    /// Builds `lunfs` and creates an empty directory for `scenario`.
    pub fn new(scenario: &str, is_slice: bool) -> Result<World> {
        World::with_binary(scenario, build("lunfs", is_slice)?)
    }

    /// Creates an empty directory for `scenario`, which runs the given `lunfs`.
    pub fn with_binary(scenario: &str, binary: PathBuf) -> Result<World> {
        let dir = crate::work_dir("prove")?.join(scenario);
        clear(&dir)?;
        fs::create_dir_all(dir.join("logs"))?;
        let source = dir.join("volume.img");
        Ok(World { dir, binary, source, loop_device: None, is_done: false })
    }

    /// A path in the scenario's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Makes an image file with an empty volume.
    pub fn format_image(&mut self, size: &str) -> Result<()> {
        let source = self.source.clone();
        shell::run(self.lunfs(["format", "--label", "prove", "--size", size]).arg(source))
    }

    /// Makes an image file with an empty volume and without holes, like a LUN: the file system
    /// below allocates nothing when lunfs writes.
    pub fn format_written_image(&mut self, size: &str) -> Result<()> {
        // In this order, because `lunfs format` punches out the contents of an image.
        self.format_image(size)?;
        rewrite_blocks(&self.source)
    }

    /// Makes a loop device over a new file, with an empty volume.
    pub fn format_loop(&mut self, bytes: u64) -> Result<()> {
        let backing = self.path("loop.img");
        fs::File::create(&backing)?.set_len(bytes)?;
        let device = self.loop_device.insert(LoopDevice::over(&backing)?).path().to_owned();
        println!("loop device {} over {}", device.display(), backing.display());
        self.format_device(device)
    }

    /// Makes an empty volume on a block device.
    pub fn format_device(&mut self, device: PathBuf) -> Result<()> {
        self.source = device;
        shell::run(self.lunfs(["format", "--force", "--label", "prove"]).arg(&self.source))
    }

    /// A `lunfs` command.
    pub fn lunfs<const N: usize>(&self, arguments: [&str; N]) -> Command {
        shell::command(&self.binary, arguments)
    }

    /// Runs `lunfs` with `--json` and parses its output.
    pub fn json<const N: usize>(&self, arguments: [&str; N], of: &Path) -> Result<Value> {
        let text = shell::output(self.lunfs(arguments).arg(of).arg("--json"))?;
        serde_json::from_str(&text).with_context(|| format!("not JSON: {text}"))
    }

    /// Mounts the volume as `name`; returns when the mount works.
    pub fn mount(&self, name: &str) -> Result<Host> {
        let started = Instant::now();
        let mut host = self.begin_mount(name)?;
        let mounted = host.wait_for_mount();
        if mounted.is_err() || started.elapsed() > TIMEOUT {
            let text = fs::read_to_string(host.log.with_extension("stderr")).unwrap_or_default();
            host.kill();
            bail!("{name} did not mount: {mounted:?} {text}");
        }
        Ok(host)
    }

    /// Mounts two hosts that keep their redo logs apart, as two machines do.
    pub fn mount_apart(&self) -> Result<[Host; 2]> {
        let mount =
            |arguments: &[&str]| shell::run_quietly(&mut shell::command("mount", arguments));
        in_memory(&[REDO_LOGS])?;
        // All other mounts of the second host then show here too.
        mount(&["--make-rshared", "/"]).and_then(|()| mount(&["--make-private", REDO_LOGS]))?;
        let second = || {
            unshare_mounts()?;
            mount(&["-t", "tmpfs", "tmpfs", REDO_LOGS]).and_then(|()| self.mount("b"))
        };
        let first = self.mount("a")?;
        let second = std::thread::scope(|scope| scope.spawn(second).join());
        Ok([first, second.ok().context("a thread has panicked")??])
    }

    /// Starts to mount the volume as `name`, and does not wait for it.
    pub fn begin_mount(&self, name: &str) -> Result<Host> {
        let point = self.path(&format!("mnt-{name}"));
        let log = self.path(&format!("logs/{name}-{}.jsonl", unique()));
        let mut lunfs = self.lunfs([]);
        lunfs.stderr(fs::File::create(log.with_extension("stderr"))?);
        let host = Host::begin(lunfs, name, [&self.source, &point, &log]);
        let host = host.context("cannot start lunfs mount")?;
        self.register_group(host.leader.id())?;
        Ok(host.without_clean_up())
    }

    /// Removes the mount point that a dead host left behind.
    pub fn clear_mount(&self, host: &Host) -> Result<()> {
        shell::output(self.lunfs(["unmount", "--force"]).arg(&host.point)).map(drop)
    }

    /// Unmounts cleanly and waits for the host's processes.
    pub fn unmount(&self, mut host: Host) -> Result<()> {
        shell::output(self.lunfs(["unmount"]).arg(&host.point))?;
        let status = host.leader.wait()?;
        if !status.success() {
            bail!("{}: unmounted, but its parent ended with {status}", host.name);
        }
        Ok(())
    }

    /// Checks the volume; it must be clean.
    pub fn check(&self) -> Result<()> {
        let text =
            shell::output(self.lunfs(["check", "--offline"]).arg(&self.source)).context("check")?;
        println!("check: {}", text.trim().lines().last().unwrap_or("clean"));
        Ok(())
    }

    /// Starts a writer in `dir`, with its ledger outside the volume. Writers with different file
    /// name prefixes can share a directory.
    pub fn writer(&self, dir: &Path, log: &Path, seed: u64, prefix: &str) -> Result<Child> {
        // Not by path: a build may have replaced this binary since it started.
        let writer = shell::command("/proc/self/exe", ["prove-writer", "--seed"])
            .arg(seed.to_string())
            .args(["--prefix", prefix])
            .args([dir, log])
            .stderr(fs::File::create(log.with_extension("stderr"))?)
            .spawn()
            .context("cannot start the writer")?;
        Ok(writer)
    }

    /// Ends a successful scenario and removes its files.
    pub fn done(mut self) {
        self.is_done = true;
    }

    fn register_group(&self, pid: u32) -> Result<()> {
        let mut list = fs::File::options().create(true).append(true).open(self.path("groups"))?;
        writeln!(list, "{pid}")?;
        Ok(())
    }
}

impl Drop for World {
    fn drop(&mut self) {
        kill_groups(&self.dir);
        mounts::detach_below(&self.dir);
        drop(self.loop_device.take());
        if self.is_done {
            let _ = fs::remove_dir_all(&self.dir);
        } else {
            println!("kept for inspection: {}", self.dir.display());
        }
    }
}

/// Keeps the redo logs of later mounts on tmpfs, so that they cost no I/O. In a container, /run may
/// be on real storage.
pub fn keep_redo_logs_in_memory() -> Result<()> {
    const TMPFS: i64 = 0x0102_1994;
    if rustix::fs::statfs("/run")?.f_type == TMPFS {
        return Ok(());
    }
    in_memory(&[REDO_LOGS])
}

/// Mounts an empty tmpfs on each directory, for this thread and the processes that it starts.
pub fn in_memory(directories: &[&str]) -> Result<()> {
    // In the machine's namespace, the mounts would hide the files of other daemons.
    unshare_mounts()?;
    shell::run(&mut shell::command("mount", ["--make-rslave", "/"]))?;
    directories.iter().try_for_each(|dir| {
        fs::create_dir_all(dir)?;
        shell::run(&mut shell::command("mount", ["-t", "tmpfs", "tmpfs", dir]))
    })
}

fn unshare_mounts() -> Result<()> {
    // SAFETY: only the mount namespace is unshared, not the table of descriptors.
    Ok(unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }?)
}

/// Writes each block of a file with its present contents, and leaves none in the page cache.
pub fn rewrite_blocks(path: &Path) -> Result<()> {
    const CHUNK: u64 = 8 << 20;
    let file = fs::File::options().read(true).write(true).open(path)?;
    let (len, mut buffer) = (file.metadata()?.len(), vec![0; CHUNK as usize]);
    for at in (0..len).step_by(CHUNK as usize) {
        let chunk = &mut buffer[..CHUNK.min(len - at) as usize];
        file.read_exact_at(chunk, at)?;
        file.write_all_at(chunk, at)?;
    }
    file.sync_all()?;
    Ok(rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?)
}

/// Builds a program and returns its path. Slices reuse the debug build of the tests; all else gets
/// the profile `optimised`.
pub fn build(program: &str, is_slice: bool) -> Result<PathBuf> {
    let profile = if is_slice { "dev" } else { crate::OPTIMISED };
    shell::run(&mut shell::cargo([
        "build",
        "--quiet",
        "--profile",
        profile,
        "--package",
        program,
    ]))?;
    Ok(built(program, is_slice))
}

/// The path of a program after [`build`].
pub fn built(program: &str, is_slice: bool) -> PathBuf {
    xtask::target_dir().join(if is_slice { "debug" } else { crate::OPTIMISED }).join(program)
}

/// A unique suffix for names.
pub fn unique() -> u128 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |since| since.as_millis())
}

fn clear(dir: &Path) -> Result<()> {
    if dir.exists() {
        kill_groups(dir);
        mounts::detach_below(dir);
        LoopDevice::detach_all(&dir.join("loop.img"));
        fs::remove_dir_all(dir).with_context(|| format!("cannot clear {}", dir.display()))?;
    }
    Ok(())
}

/// Kills the process groups recorded in `dir`. Pids are reused, so a group is killed only if one of
/// its command lines still mentions `dir`.
fn kill_groups(dir: &Path) {
    let dir_name = dir.to_string_lossy();
    let mentions_dir = |pid: &u32| {
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&command).contains(&*dir_name)
    };
    let noted = fs::read_to_string(dir.join("groups")).unwrap_or_default();
    for group in noted.lines().filter_map(|line| line.parse::<u32>().ok()) {
        let pid = i32::try_from(group).ok().and_then(Pid::from_raw);
        if let (true, Some(pid)) = (process::members(group).iter().any(mentions_dir), pid) {
            let _ = rustix::process::kill_process_group(pid, Signal::KILL);
        }
    }
}
