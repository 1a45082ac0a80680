//! Two machines with three volumes, whose own files outlast a crash.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::process::Signal;
use xtask::{root, shell};

use crate::prove::ha::libvirt;
use crate::prove::ha::machine::Machine;
use crate::prove::wait_until;
use crate::prove::world::World;

const NAMES: [&str; 2] = ["m1", "m2"];
const TAG_LEN: usize = 32;
/// The lines of the log that a finding shows.
const STORY_MAX: usize = 40;

const KEPT: &str = r#"kept=kept/$(hostname); mkdir -p $kept/lib $kept/libvirt cache /etc/libvirt
mount --bind $kept/lib /var/lib; mount --bind cache /var/cache
mount --bind $kept/libvirt /etc/libvirt; mkdir -p /etc/lunfs; mount -t tmpfs none /etc/lunfs
(umask 77; printf '%s\n' RESTIC_REPOSITORY=$PWD/repo RESTIC_PASSWORD=hunter2 >/etc/lunfs/backup.env)
mkdir -p /var/lib/lunfs /var/lib/libvirt/qemu/nvram"#;

/// Makes `$lab` the machine's `virsh`.
const STAND_IN: &str = r#"mkdir -p /run/etc /run/work /run/libvirt/qemu /run/lunfs-disks
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
ln -s $lab /run/bin/virsh"#;

/// How a command has ended.
pub struct Outcome {
    /// With the exit code 0.
    pub is_ok: bool,
    /// Its output.
    pub printed: String,
    /// Its messages.
    pub said: String,
}

/// A command that runs.
pub struct Begun {
    child: Child,
    line: String,
}

/// The machines.
pub struct Site<'w> {
    /// The directory of the scenario.
    pub world: &'w World,
    /// The commands that were killed before their end.
    pub kills: u32,
    /// The packages of libvirt, unless the stand-in takes its place.
    tree: Option<PathBuf>,
    machines: Vec<Machine>,
    log: File,
    /// How long each command of lunfs has last taken.
    took: BTreeMap<String, Duration>,
}

impl<'w> Site<'w> {
    /// Formats the further volumes, and boots both machines.
    pub fn boot(world: &'w World, has_libvirt: bool) -> Result<Site<'w>> {
        for image in ["ds2.img", "ds3.img"] {
            let mut format = world.lunfs(["format", "--slots", "64", "--size", "1G"]);
            shell::output(format.arg(world.path(image)))?;
        }
        // A firmware that only halts.
        fs::write(world.path("code.fd"), [0xf4; 64 << 10])?;
        fs::write(world.path("vars.fd"), [0; 64 << 10])?;
        let tree = if has_libvirt { Some(libvirt::packages()?) } else { None };
        let log = File::create(world.path("logs/lives"))?;
        let mut site =
            Site { world, kills: 0, tree, machines: Vec::new(), log, took: BTreeMap::new() };
        site.machines = vec![site.boot_machine(0)?, site.boot_machine(1)?];
        // The key of the tests takes no time to open.
        let cheap = root().join("crates/lunfs/tests/backup/empty-repository");
        site.must(
            0,
            &format!("lunfs backup init; rm repo/keys/*; cp -r '{}'/* repo", cheap.display()),
        )?;
        Ok(site)
    }

    fn boot_machine(&self, at: usize) -> Result<Machine> {
        let machine = match &self.tree {
            Some(tree) => libvirt::boot_without_agent(self.world, NAMES[at], tree, "root", KEPT)?,
            None => {
                let hooks = root().join("packaging/etc/libvirt");
                let setup = format!(
                    "lab={}\n{STAND_IN}\n{KEPT}\ncp -a {} /etc; mkdir -p /etc/libvirt/qemu",
                    std::env::current_exe()?.display(),
                    hooks.display()
                );
                Machine::boot(self.world, NAMES[at], &setup)?
            }
        };
        machine.with_further_volumes()
    }

    /// Whether its guests are real.
    pub fn has_libvirt(&self) -> bool {
        self.tree.is_some()
    }

    /// Cuts the power of a machine, and boots it again: with `burns`, as a new one of its name.
    pub fn crash(&mut self, at: usize, burns: bool) -> Result<()> {
        self.log(&format!("{} {}", NAMES[at], if burns { "burns" } else { "crashes" }));
        self.machines[at].kill()?;
        if burns {
            fs::remove_dir_all(self.world.path(&format!("kept/{}", NAMES[at])))?;
        }
        self.machines[at] = self.boot_machine(at)?;
        Ok(())
    }

    /// How the other machine reaches the libvirt of this one.
    pub fn uri(&self, at: usize) -> String {
        self.machines[at].uri()
    }

    /// Adds a line to the log. Without it, a finding only says less.
    pub fn log(&self, line: &str) {
        drop(writeln!(&self.log, "{line}"));
    }

    /// The end of the log, and then where a finding was made.
    pub fn story(&self, place: &str) -> String {
        let all = fs::read_to_string(self.world.path("logs/lives")).unwrap_or_default();
        let lines = Vec::from_iter(all.lines().filter(|line| !line.starts_with("--")));
        format!("{}\n{place}", lines[lines.len().saturating_sub(STORY_MAX)..].join("\n"))
    }

    /// Starts a line of a shell.
    pub fn begin(&self, at: usize, line: &str) -> Result<Begun> {
        let script = format!("cd \"$0\"; PATH=/run/bin:/usr/sbin:/usr/bin\n{line}");
        let mut sh = shell::command("sh", ["-ec", &script]);
        sh.arg(self.world.path(""));
        let mut command = self.machines[at].enter(&sh);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(Begun { child: command.spawn()?, line: format!("{}# {line}", NAMES[at]) })
    }

    /// Waits for it. A panic is a finding.
    pub fn end(&self, Begun { child, line }: Begun) -> Result<Outcome> {
        let output = child.wait_with_output()?;
        let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        self.log(format!("{line} -> {} {said}", output.status.code().unwrap_or(-1)).trim());
        ensure!(!said.contains("panicked"), "{line} has panicked");
        Ok(Outcome {
            is_ok: output.status.success(),
            printed: String::from_utf8(output.stdout)?,
            said,
        })
    }

    /// Runs a line that may fail.
    pub fn attempt(&self, at: usize, line: &str) -> Result<Outcome> {
        self.end(self.begin(at, line)?)
    }

    /// Runs a line that must succeed, and returns its output.
    pub fn must(&self, at: usize, line: &str) -> Result<String> {
        let outcome = self.attempt(at, line)?;
        ensure!(outcome.is_ok, "a proper command has failed: {line}");
        Ok(outcome.printed)
    }

    /// Runs a line that must fail.
    pub fn must_not(&self, at: usize, line: &str) -> Result<()> {
        ensure!(!self.attempt(at, line)?.is_ok, "this was not refused: {line}");
        Ok(())
    }

    /// Runs a command of lunfs, and kills it after this share of its usual time, if one is given.
    /// `None`: it was killed.
    pub fn run_or_kill(
        &mut self,
        at: usize,
        line: &str,
        share: Option<f64>,
    ) -> Result<Option<Outcome>> {
        let kind = line.split(' ').take(3).collect::<String>();
        let began = Instant::now();
        let mut begun = self.begin(at, &format!("exec {line}"))?;
        if let Some((share, took)) = share.zip(self.took.get(&kind)) {
            std::thread::sleep(took.mul_f64(share));
            if begun.child.try_wait()?.is_none() {
                begun.child.kill()?;
                self.end(begun)?;
                self.kills += 1;
                // What it has asked of libvirt goes on.
                let machine = &self.machines[at];
                wait_until("its virsh", || Ok(machine.signal("virsh --quiet", Signal::CONT) == 0))?;
                return Ok(None);
            }
            return self.end(begun).map(Some);
        }
        let outcome = self.end(begun)?;
        self.took.insert(kind, began.elapsed());
        Ok(Some(outcome))
    }

    fn open(&self, at: usize, path: &str, flags: OFlags) -> Result<File> {
        let root = File::open(format!("/proc/{}/root", self.machines[at].pid()))?;
        let file =
            openat2(root, path, flags | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT);
        Ok(file.with_context(|| format!("cannot open {path} on {}", NAMES[at]))?.into())
    }

    /// Whether a machine has a file.
    pub fn has(&self, at: usize, path: &str) -> bool {
        self.open(at, path, OFlags::PATH | OFlags::NOFOLLOW).is_ok()
    }

    /// The tag at the start of a file; 0 if it has none.
    pub fn tag(&self, at: usize, path: &str) -> Result<u64> {
        let mut bytes = [0; TAG_LEN];
        self.open(at, path, OFlags::RDONLY)?.read_exact_at(&mut bytes, 0)?;
        Ok(String::from_utf8_lossy(&bytes).trim().parse().unwrap_or(0))
    }

    /// Writes a tag durably, as a guest would.
    pub fn write_tag(&self, at: usize, path: &str, tag: u64) -> Result<()> {
        let file = self.open(at, path, OFlags::WRONLY)?;
        file.write_all_at(format!("{tag:TAG_LEN$}").as_bytes(), 0)?;
        Ok(file.sync_data()?)
    }
}
