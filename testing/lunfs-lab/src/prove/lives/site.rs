//! Two machines with two volumes, whose own files outlast a crash.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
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

/// The machines of each site.
pub const NAMES: [[&str; 2]; 2] = [["m1", "m2"], ["m3", "m4"]];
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

/// Stands for ssh. `$0.d` has the process of each machine that is up, and `cut` while no link is.
const SSH: &str = r#"#!/bin/sh
while [ "$1" != -- ]; do shift; done
dir=$(readlink "$0").d
[ -e $dir/$2 ] && [ ! -e $dir/cut ] || { echo "ssh: no route to $2" >&2; exit 255; }
exec nsenter --mount --uts --target $(cat $dir/$2) sh -c "$3""#;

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
    /// Those of its machines.
    pub names: [&'static str; 2],
    machines: Vec<Machine>,
    /// The directory of the first site, which has the log and the link of all.
    shared: PathBuf,
    log: File,
    /// How long each command of lunfs has last taken.
    took: BTreeMap<String, Duration>,
}

impl<'w> Site<'w> {
    /// Formats the volumes, and boots both machines: of the first site, or else of a second one.
    pub fn boot(world: &'w World, has_libvirt: bool, first: Option<&World>) -> Result<Site<'w>> {
        for image in ["volume.img", "ds2.img"] {
            let mut format = world.lunfs(["format", "--slots", "64", "--size", "2G"]);
            shell::output(format.arg(world.path(image)))?;
        }
        let shared = first.unwrap_or(world).path("");
        fs::create_dir_all(shared.join("ssh.d"))?;
        fs::write(shared.join("ssh"), SSH)?;
        fs::set_permissions(shared.join("ssh"), Permissions::from_mode(0o755))?;
        // A firmware that only halts.
        fs::write(world.path("code.fd"), [0xf4; 64 << 10])?;
        fs::write(world.path("vars.fd"), [0; 64 << 10])?;
        let tree = if has_libvirt { Some(libvirt::packages()?) } else { None };
        let log = File::options().create(true).append(true).open(shared.join("logs/lives"))?;
        let names = NAMES[usize::from(first.is_some())];
        let took = BTreeMap::new();
        let mut site =
            Site { world, kills: 0, tree, names, machines: Vec::new(), shared, log, took };
        site.power_on()?;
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
            Some(tree) => {
                libvirt::boot_without_agent(self.world, self.names[at], tree, "root", KEPT)?
            }
            None => {
                let hooks = root().join("packaging/etc/libvirt");
                let setup = format!(
                    "lab={}\n{STAND_IN}\n{KEPT}\ncp -a {} /etc; mkdir -p /etc/libvirt/qemu",
                    std::env::current_exe()?.display(),
                    hooks.display()
                );
                Machine::boot(self.world, self.names[at], &setup)?
            }
        };
        let name = machine.name;
        machine.run(&format!(
            "ln -s {}ssh /run/bin/ssh; mkdir /run/ds2
            lunfs mount ds2.img /run/ds2 --host {name} --log logs/{name}-2.jsonl",
            self.shared.display()
        ))?;
        fs::write(self.shared.join("ssh.d").join(name), machine.pid().to_string())?;
        Ok(machine)
    }

    /// Boots both machines.
    pub fn power_on(&mut self) -> Result<()> {
        self.machines = vec![self.boot_machine(0)?, self.boot_machine(1)?];
        Ok(())
    }

    /// Cuts the power of both.
    pub fn power_off(&mut self) -> Result<()> {
        self.log(&format!("{:?} lose their power", self.names));
        for mut machine in self.machines.drain(..) {
            fs::remove_file(self.shared.join("ssh.d").join(machine.name))?;
            machine.kill()?;
        }
        Ok(())
    }

    /// Cuts the link between the sites, or mends it.
    pub fn set_link(&self, is_up: bool) -> Result<()> {
        self.log(if is_up { "the link is up" } else { "the link is down" });
        let cut = self.shared.join("ssh.d/cut");
        Ok(if is_up { fs::remove_file(cut) } else { fs::write(cut, "") }?)
    }

    /// Waits for the requests that a killed command of the other site has sent.
    pub fn wait_for_requests(&self) -> Result<()> {
        let is_idle = |machine: &Machine| machine.signal("replicate --serve", Signal::CONT) == 0;
        wait_until("its requests", || Ok(self.machines.iter().all(is_idle))).map(drop)
    }

    /// Whether its guests are real.
    pub fn has_libvirt(&self) -> bool {
        self.tree.is_some()
    }

    /// Cuts the power of a machine, and boots it again: with `burns`, as a new one of its name.
    pub fn crash(&mut self, at: usize, burns: bool) -> Result<()> {
        self.log(&format!("{} {}", self.names[at], if burns { "burns" } else { "crashes" }));
        self.machines[at].kill()?;
        if burns {
            fs::remove_dir_all(self.world.path(&format!("kept/{}", self.names[at])))?;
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
        let all = fs::read_to_string(self.shared.join("logs/lives")).unwrap_or_default();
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
        Ok(Begun { child: command.spawn()?, line: format!("{}# {line}", self.names[at]) })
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
        Ok(file.with_context(|| format!("cannot open {path} on {}", self.names[at]))?.into())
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
