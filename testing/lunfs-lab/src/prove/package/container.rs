//! Boots a Debian tree with its own systemd, in new namespaces and a cgroup of its own.
//!
//! Changes go to an overlay. Of this machine it sees `/dev/fuse`, one loop device, and the
//! directory `shared` as `/shared`; `/sys` and `/proc/sys` are read-only, and there is no network,
//! except in a [`Container::terminal`].

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lunfs_harness::notes::{self, Kind};
use xtask::shell;

use crate::prove::supervisor;
use crate::prove::{TIMEOUT, wait_until};
use crate::vm::BOOT_LIMIT;

/// Runs as PID 1 of the new namespaces, with the tree and the loop device as arguments.
const BOOT: &str = r#"
mount -t overlay overlay -o "lowerdir=$1,upperdir=upper,workdir=work" root
mkdir -p root/old
cd root
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/fuse dev
touch ".$2"
mount --bind "$2" ".$2"
mkdir dev/pts dev/shared
# At shutdown, systemd leaves the mounts below /dev alone.
mount --bind ../shared dev/shared
ln -sfn dev/shared shared
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
pivot_root . old
umount --lazy /old
mount --make-rshared /
exec env -i container=lunfs setpriv --bounding-set=-sys_module,-sys_time,-sys_rawio /sbin/init
"#;
const UNSHARE: &str = r#"
echo $$ >"$0/cgroup.procs"
exec setpriv --pdeathsig=KILL \
    unshare --mount --pid --cgroup --net --uts --ipc --kill-child sh -ec "$@"
"#;

/// A running system. Dropping it kills all its processes.
pub struct Container {
    unshare: Child,
    init: String,
    cgroup: PathBuf,
}

impl Container {
    /// Boots `tree` with the overlay in `dir`, and waits until all units have started.
    pub fn boot(tree: &Path, dir: &Path, device: &Path) -> Result<Container> {
        for name in ["upper", "work", "root"] {
            fs::create_dir_all(dir.join(name))?;
        }
        let console = File::options().create(true).append(true).open(dir.join("shared/console"))?;
        let cgroup = new_cgroup(&dir.file_name().unwrap_or_default().to_string_lossy())?;
        let unshare = shell::command("sh", ["-ec", UNSHARE])
            .arg(&cgroup)
            .args([BOOT, "boot"])
            .args([tree, device])
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(console.try_clone()?)
            .stderr(console)
            .spawn()?;
        let children = format!("/proc/{0}/task/{0}/children", unshare.id());
        let mut container = Container { unshare, init: String::new(), cgroup };
        wait_until("systemd starts", || {
            ensure!(container.unshare.try_wait()?.is_none(), "no boot: see shared/console");
            container.init = fs::read_to_string(&children)?.trim().to_owned();
            // Until it is systemd, its root directory may be this machine's.
            let name = fs::read_to_string(format!("/proc/{}/comm", container.init));
            Ok(name.is_ok_and(|name| name == "systemd\n"))
        })?;
        wait_until("the boot ends", || {
            let state = container.run("systemctl is-system-running --wait || :")?;
            Ok(["running", "degraded"].contains(&state.as_str()))
        })?;
        Ok(container)
    }

    /// Runs a shell script that must succeed, and returns stdout and stderr.
    pub fn run(&self, script: &str) -> Result<String> {
        let output = self.shell(&["--all"], TIMEOUT, &format!("exec 2>&1\n{script}")).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().into();
        ensure!(output.status.success(), "{}: {script}\n{text}", output.status);
        Ok(text)
    }

    /// A script in `/shared`, with the network of this machine so that apt reaches its mirror.
    pub fn terminal(&self, script: &str) -> Command {
        let namespaces = ["--mount", "--pid", "--cgroup", "--uts", "--ipc"];
        self.shell(&namespaces, 2 * BOOT_LIMIT, &format!("cd /shared\n{script}"))
    }

    fn shell(&self, namespaces: &[&str], limit: Duration, script: &str) -> Command {
        let mut sh = shell::command("timeout", ["--signal=KILL", &limit.as_secs().to_string()]);
        sh.args(["nsenter", "--target", &self.init])
            .args(namespaces)
            .args(["sh", "-ec", script])
            .env_clear()
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .env("DEBIAN_FRONTEND", "noninteractive")
            .stdin(Stdio::null());
        sh
    }

    /// Runs a script whose output must contain `wanted`.
    pub fn expect(&self, script: &str, wanted: &str) -> Result<()> {
        let text = self.run(script)?;
        ensure!(text.contains(wanted), "{script}: no {wanted:?} in {text:?}");
        Ok(())
    }

    /// Runs a command that must fail with a message that contains `wanted`.
    pub fn expect_failure(&self, command: &str, wanted: &str) -> Result<()> {
        self.expect(&format!("if {command}; then echo it succeeded; exit 1; fi"), wanted)
    }

    /// Shuts down in systemd's order.
    pub fn power_off(mut self) -> Result<()> {
        // The command may be killed before it returns.
        drop(self.run("systemctl poweroff"));
        wait_until("the shutdown", || Ok(self.unshare.try_wait()?.is_some())).map(drop)
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = self.unshare.kill();
        let _ = self.unshare.wait();
        let _ = supervisor::remove_cgroup(&self.cgroup);
    }
}

/// Creates a cgroup below that of this process.
fn new_cgroup(name: &str) -> Result<PathBuf> {
    let arguments = ["--noheadings", "--first-only", "--types=cgroup2", "--output=TARGET"];
    let mount = shell::output(&mut shell::command("findmnt", arguments)).context("no cgroup2")?;
    let groups = fs::read_to_string("/proc/self/cgroup")?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/")).context("no cgroup2")?;
    let name = format!("lunfs-prove-{}-{name}", std::process::id());
    let dir = Path::new(mount.trim()).join(own).join(name);
    notes::add(Kind::Cgroup, &dir.to_string_lossy());
    fs::create_dir(&dir).with_context(|| dir.display().to_string())?;
    Ok(dir)
}
