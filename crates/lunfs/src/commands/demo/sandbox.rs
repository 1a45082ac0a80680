//! The directory, image and hosts of the demonstration, and their cleanup.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use anyhow::{Context, Result};
use lunfs_client::failure::refuse;
use lunfs_client::runtime;
use lunfs_client::terminal::out::{self, outln};
use lunfs_sys::{Signals, locked};
use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal};

/// The directory of the backups.
pub const REPOSITORY: &str = "backups";
/// The shell's exit code for SIGINT.
const INTERRUPTED: i32 = 130;

/// The directory and the processes of one demonstration.
pub struct Sandbox {
    dir: PathBuf,
    cleanup: Arc<Mutex<Cleanup>>,
}

/// Resources to release on every exit path.
#[derive(Default)]
struct Cleanup {
    groups: Vec<Pid>,
    mounts: Vec<PathBuf>,
    dir: Option<PathBuf>,
}

impl Cleanup {
    fn clear(&mut self) {
        for group in self.groups.drain(..) {
            let _ = rustix::process::kill_process_group(group, Signal::KILL);
        }
        for mount in self.mounts.drain(..) {
            let _ = rustix::mount::unmount(&mount, UnmountFlags::DETACH);
        }
        self.dir.take().map(fs::remove_dir_all);
    }
}

/// A mounted host: a process group.
pub struct Host {
    /// Mount point.
    pub dir: PathBuf,
    /// Log file.
    pub log: PathBuf,
    leader: Child,
}

impl Sandbox {
    /// Creates a working directory. Avoids /tmp, which is often tmpfs.
    pub fn new() -> Result<Sandbox> {
        let base = Path::new("/var/tmp");
        let base = if base.is_dir() { base.to_path_buf() } else { std::env::temp_dir() };
        let dir = base.join(format!("lunfs-demo-{}", std::process::id()));
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let cleanup = Cleanup { dir: Some(dir.clone()), ..Cleanup::default() };
        let cleanup = Arc::new(Mutex::new(cleanup));
        let on_broken_pipe = Arc::clone(&cleanup);
        drop(out::ON_BROKEN_PIPE.set(Box::new(move || locked(&on_broken_pipe).clear())));
        // Hosts have their own process groups, so Ctrl-C does not reach them.
        let interrupted = Arc::clone(&cleanup);
        runtime::on_signals(Signals::listen, move || {
            // Held until exit so that no new host starts.
            let mut cleanup = locked(&interrupted);
            cleanup.clear();
            std::process::exit(INTERRUPTED)
        })?;
        Ok(Sandbox { dir, cleanup })
    }

    /// A path in the working directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The image that holds the volume.
    pub fn image(&self) -> PathBuf {
        self.path("volume.img")
    }

    fn lunfs(&self) -> Result<Command> {
        let mut lunfs =
            Command::new(std::env::current_exe().context("cannot find the lunfs executable")?);
        // The takeover of a demo must not alarm anybody.
        lunfs.env(lunfs_host::observe::hooks::HOOKS_VARIABLE, "/dev/null");
        // The backup of a demo must not reach a real repository.
        lunfs.env_remove("RESTIC_REPOSITORY_FILE").env("RESTIC_REPOSITORY", self.path(REPOSITORY));
        lunfs.env_remove("RESTIC_PASSWORD_FILE").env("RESTIC_PASSWORD", "demo");
        Ok(lunfs)
    }

    /// Runs `lunfs`, echoing the command and its output.
    pub fn run_echoed(&self, arguments: &[&str], paths: &[&Path]) -> Result<()> {
        let paths: Vec<String> = paths.iter().map(|p| p.display().to_string()).collect();
        outln!("   $ lunfs {} {}", arguments.join(" "), paths.join(" "));
        let output = self.lunfs()?.args(arguments).args(&paths).output()?;
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            outln!("   {line}");
        }
        if !output.status.success() {
            refuse!(Failed, "{}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(())
    }

    /// Mounts the volume as `name`; all processes of the host are one group.
    pub fn mount(&mut self, name: &str) -> Result<Host> {
        let (dir, log) = (self.path(name), self.path(&format!("{name}.log")));
        fs::create_dir(&dir)?;
        outln!("   $ lunfs mount volume.img {} --host {name} --foreground &", dir.display());
        // A concurrent cleanup waits until the new host is registered.
        let mut cleanup = locked(&self.cleanup);
        let mut leader = self
            .lunfs()?
            .args(["mount", "--foreground", "--host", name, "--log"])
            .args([&log, &self.image(), &dir])
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(self.path(&format!("{name}.stderr")))?)
            .spawn()?;
        cleanup.groups.push(Pid::from_child(&leader));
        cleanup.mounts.push(dir.clone());
        drop(cleanup);
        let mut line = String::new();
        BufReader::new(leader.stdout.take().context("stdout is piped")?).read_line(&mut line)?;
        if !line.starts_with("mounted") {
            let message = fs::read_to_string(self.path(&format!("{name}.stderr")))?;
            refuse!(Failed, "{name} did not mount: {}", message.trim());
        }
        outln!("   {}", line.trim());
        Ok(Host { dir, log, leader })
    }

    /// Kills every process of a host, as a power failure would; returns the group.
    pub fn kill(&mut self, mut host: Host) -> Result<u32> {
        let group = Pid::from_child(&host.leader);
        rustix::process::kill_process_group(group, Signal::KILL)?;
        host.leader.wait()?;
        locked(&self.cleanup).groups.retain(|other| *other != group);
        Ok(host.leader.id())
    }

    /// Unmounts cleanly.
    pub fn unmount(&mut self, mut host: Host) -> Result<()> {
        self.run_echoed(&["unmount"], &[&host.dir])?;
        host.leader.wait()?;
        locked(&self.cleanup).groups.retain(|other| *other != Pid::from_child(&host.leader));
        Ok(())
    }

    /// Cancels the cleanup and prints how to do it by hand.
    pub fn keep(&mut self, survivor: &Host) {
        *locked(&self.cleanup) = Cleanup::default();
        outln!("");
        outln!("   beta is still mounted: {}", survivor.dir.display());
        outln!("   to clean up: lunfs unmount {}", survivor.dir.display());
        outln!("   and: umount {}; rm -r {}", self.path("alpha").display(), self.dir.display());
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        locked(&self.cleanup).clear();
    }
}

/// Bytes that differ from file to file.
pub fn content(seed: u64, len: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    (0..len)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state.to_le_bytes()[5]
        })
        .collect()
}

/// Writes the hashes of all files of a directory.
pub fn sha256sum(dir: &Path, sums: &Path) -> Result<()> {
    let mut names: Vec<_> = Vec::new();
    for entry in fs::read_dir(dir)? {
        names.push(entry?.file_name());
    }
    names.sort();
    let status = Command::new("sha256sum")
        .args(names)
        .current_dir(dir)
        .stdout(File::create(sums)?)
        .status()
        .context("cannot start sha256sum")?;
    if !status.success() {
        refuse!(Failed, "sha256sum in {}: {status}", dir.display());
    }
    Ok(())
}

/// Counts the files in `dir` that match their hash in `sums`.
pub fn sha256sum_check(dir: &Path, sums: &Path) -> Result<usize> {
    let output = Command::new("sha256sum")
        .arg("-c")
        .arg(sums)
        .current_dir(dir)
        .output()
        .context("cannot start sha256sum")?;
    let message = String::from_utf8_lossy(&output.stdout);
    for line in message.lines().filter(|line| !line.ends_with(": OK")) {
        outln!("   {line}");
    }
    Ok(message.lines().filter(|line| line.ends_with(": OK")).count())
}

/// A thread that writes and syncs small files. After each fsync completes, it saves a reference
/// copy outside the volume.
pub struct Writer {
    thread: JoinHandle<usize>,
    cancelled: Arc<AtomicBool>,
}

impl Writer {
    /// Starts writing to `dir`, with copies in `expected`.
    pub fn start(dir: &Path, expected: &Path) -> Result<Writer> {
        fs::create_dir(expected)?;
        let (dir, expected) = (dir.to_path_buf(), expected.to_path_buf());
        let cancelled = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&cancelled);
        let thread = std::thread::spawn(move || {
            let mut durable = 0;
            while !seen.load(Ordering::Relaxed) {
                if write_one(&dir, &expected, durable).is_err() {
                    // The host is dead: the contents of this file are undefined.
                    break;
                }
                durable += 1;
            }
            durable
        });
        Ok(Writer { thread, cancelled })
    }

    /// Stops the thread and returns the number of synced files.
    pub fn stop(self) -> usize {
        self.cancelled.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_default()
    }
}

fn write_one(dir: &Path, expected: &Path, number: usize) -> std::io::Result<()> {
    let name = format!("file-{number:05}");
    let bytes = content(number as u64 + 1000, 5000 + (number as u64 * 769) % 60_000);
    let mut file = File::create(dir.join(&name))?;
    file.write_all(&bytes)?;
    file.sync_all()?;
    File::open(dir)?.sync_all()?;
    fs::write(expected.join(&name), &bytes)
}
