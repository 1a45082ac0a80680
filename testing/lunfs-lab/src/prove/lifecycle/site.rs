//! Two volumes, `a` and `b`, at the mount points `a0`, `a1`, `b0` and `b1`, and a repository.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lunfs_harness::process::{kill_group, members, start_group};
use lunfs_harness::stderr_of;
use serde_json::Value;

use crate::prove::world::World;
use crate::prove::{wait_until, wait_within};

const MOUNTS: [&str; 4] = ["a0", "a1", "b0", "b1"];
/// A new daemon may take a further slot, whose journal must not count as a leak.
const SPARES: [&str; 4] = ["a2", "a3", "b2", "b3"];
/// Freeing goes on in the background.
const FREEING_MAX: Duration = Duration::from_secs(120);

/// The mounts, and what was done to them.
pub struct Site {
    world: World,
    log: File,
    began: Instant,
    /// The bytes in use on each empty volume.
    empty: [u64; 2],
    pub commands: u32,
    pub refusals: u32,
    pub kills: u32,
    pub daemons: u32,
    pub races: u32,
    /// Moves that have given up for the space of their source.
    pub shortages: u32,
    pub obstacles: usize,
}

impl Site {
    /// The scenario has an `/etc/lunfs` of its own.
    pub fn new(world: World) -> Result<Site> {
        let (log, began) = (File::create(world.path("logs/commands"))?, Instant::now());
        let mut site = Site {
            world,
            log,
            began,
            empty: [0; 2],
            commands: 0,
            refusals: 0,
            kills: 0,
            daemons: 0,
            races: 0,
            shortages: 0,
            obstacles: 0,
        };
        site.ok("lunfs format --size 2G a.img; lunfs format --size 2G b.img")?;
        MOUNTS.iter().try_for_each(|mount| site.mount(mount))?;
        site.ok(
            "printf 'RESTIC_REPOSITORY=%s\\nRESTIC_PASSWORD=test\\n' \"$PWD/repository\" >env",
        )?;
        site.ok("install -m 600 env /etc/lunfs/backup.env; lunfs backup init")?;
        site.ok("mkdir -p {a0,b0}/.lunfs/sources; sync a0 b0")?;
        site.empty = site.used()?;
        Ok(site)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.world.path(name)
    }

    fn shell(&mut self, line: &str) -> Result<Command> {
        writeln!(self.log, "{:8.3} {line}", self.began.elapsed().as_secs_f64())?;
        self.commands += 1;
        let mut shell = Command::new("bash");
        shell.args(["-eo", "pipefail", "-c", &format!("lunfs() {{ \"$0\" \"$@\"; }}; {line}")]);
        shell
            .arg(self.world.lunfs([]).get_program())
            .current_dir(self.path(""))
            .stdin(Stdio::null());
        // Its backups must not reach the repository of whoever runs it.
        shell.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        Ok(shell)
    }

    /// Runs a line of a shell, whatever its result.
    pub fn run(&mut self, line: &str) -> Result<Output> {
        let output = self.shell(line)?.output()?;
        self.log.write_all(&output.stderr)?;
        Ok(output)
    }

    /// Runs a line that must succeed.
    pub fn ok(&mut self, line: &str) -> Result<()> {
        self.expect(true, line).map(drop)
    }

    /// Runs a line that must succeed if `is_admitted`, and be refused otherwise. Returns that.
    pub fn expect(&mut self, is_admitted: bool, line: &str) -> Result<bool> {
        let output = self.run(line)?;
        let is_due = output.status.code() == Some((!is_admitted).into());
        ensure!(is_due, "`{line}` ends with {}: {}", output.status, stderr_of(&output));
        self.refusals += u32::from(!is_admitted);
        Ok(is_admitted)
    }

    pub fn json(&mut self, line: &str) -> Result<Value> {
        let output = self.run(&format!("{line} --json"))?;
        ensure!(output.status.success(), "`{line}` fails: {}", stderr_of(&output));
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Kills a line after a time, and just before that the daemon of `victim`.
    pub fn interrupt(&mut self, line: &str, after: Duration, victim: Option<&str>) -> Result<()> {
        let daemon = victim.map(|mount| self.daemon(mount)).transpose()?;
        let mut shell = self.shell(&format!("{line} # killed after {after:?}"))?;
        let mut group = start_group(shell.stderr(self.log.try_clone()?))?;
        std::thread::sleep(after);
        daemon.iter().try_for_each(|pid| self.ok(&format!("kill -9 {pid}")))?;
        self.kills += u32::from(!members(group.id()).is_empty());
        kill_group(&mut group);
        wait_until("the command ends", || Ok(members(group.id()).is_empty()))?;
        victim.map_or(Ok(()), |mount| self.mount_again(mount))
    }

    fn daemon(&mut self, mount: &str) -> Result<u64> {
        self.json(&format!("lunfs info {mount}"))?["pid"].as_u64().context("no daemon")
    }

    fn mount(&mut self, mount: &str) -> Result<()> {
        let (image, log) = (format!("{}.img", &mount[..1]), format!("logs/{mount}.jsonl"));
        self.ok(&format!(
            "mkdir -p {mount}; lunfs mount {image} {mount} --host host{} --log {log}",
            &mount[1..]
        ))
    }

    fn mount_again(&mut self, mount: &str) -> Result<()> {
        self.daemons += 1;
        let again = || {
            self.run(&format!("lunfs unmount --force {mount}"))?;
            Ok(self.mount(mount).is_ok())
        };
        wait_until("a new daemon", again).map(drop)
    }

    /// The names in a directory, in order.
    pub fn names(&self, dir: impl AsRef<Path>) -> Result<Vec<String>> {
        let name =
            |entry: std::io::Result<fs::DirEntry>| Ok(entry?.file_name().display().to_string());
        let mut names =
            fs::read_dir(self.path("").join(dir))?.map(name).collect::<Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    /// By a new mount of each volume, which has no old figures.
    fn used(&mut self) -> Result<[u64; 2]> {
        // Each frees what an earlier daemon has left in its slot.
        SPARES.iter().try_for_each(|mount| self.mount(mount))?;
        std::thread::sleep(Duration::from_secs(2));
        MOUNTS.iter().chain(&SPARES).try_for_each(|mount| {
            let unmount = format!("lunfs unmount {mount}");
            wait_until("an unmount", || Ok(self.run(&unmount)?.status.success())).map(drop)
        })?;
        self.ok("lunfs check a.img; lunfs check b.img")?;
        MOUNTS.iter().try_for_each(|mount| self.mount(mount))?;
        let used = |mount| {
            rustix::fs::statvfs(self.path(mount)).map(|it| (it.f_blocks - it.f_bfree) * it.f_frsize)
        };
        Ok([used("a0")?, used("b0")?])
    }

    /// Fails unless both volumes are sound, and as empty as at first.
    pub fn end(mut self) -> Result<()> {
        self.ok("for it in a0 b0; do lunfs scrub $it; rm $it/.lunfs/scrub/lock; done")?;
        self.ok("rmdir {a0,b0}/.lunfs/scrub; rm -rf {a0,b0}/.lunfs/{pool,watchlist}")?;
        let (mut used, mut left) = ([0; 2], Vec::new());
        let has_none = wait_until("no file is left", || {
            left = self.run("find a0 b0 -type f")?.stdout;
            Ok(left.is_empty())
        });
        has_none.with_context(|| String::from_utf8_lossy(&left).into_owned())?;
        let is_back = wait_within("all space is back", FREEING_MAX, || {
            used = self.used()?;
            Ok(used == self.empty)
        });
        is_back.with_context(|| format!("{used:?} bytes are in use, not {:?}", self.empty))?;
        MOUNTS.iter().try_for_each(|mount| self.ok(&format!("lunfs unmount {mount}")))?;
        self.world.done();
        Ok(())
    }
}
