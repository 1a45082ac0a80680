//! `instant-restore`: Debian boots from instant restores of a slow repository, with and without
//! its boot trace. Then it writes, loses its daemon and migrates while its disk is incomplete.
//!
//! The model is QEMU's `blkverify`: it repeats each write in a plain file, and compares each read.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::shell;

use super::super::workers;
use super::hosts::Hosts;
use super::qemu::{Attachment, Guest, Installed};
use super::slow_link::SlowRepository;
use super::{migrate, wait_for_writes};
use crate::prove::package::tree;
use crate::prove::world::World;
use crate::prove::{Measurement, Params};
use crate::vm::BOOT_LIMIT;

/// Makes the image `$2` of the tree `$1`. A GiB that no boot reads precedes the system.
const INSTALL: &str = r#"
root=$2.root; cp -a "$1" $root; cd $root
head -c 1G /dev/urandom >0data
ln -s /dev/null etc/systemd/system/serial-getty@ttyS0.service
ln -s ../work.service etc/systemd/system/multi-user.target.wants
printf '%s\n' [Unit] After=multi-user.target SuccessAction=poweroff [Service] \
    'ExecStart=/bin/sh -e /work' StandardInput=tty TTYPath=/dev/ttyS0 \
    >etc/systemd/system/work.service
cat >work <<'END'
printf '\nguest: booted\n'
if grep -q lunfs.writes /proc/cmdline; then
    (read _ </dev/ttyS0; touch /run/stop) &
    find /usr -type f -size -2000k | while [ ! -e /run/stop ] && read -r file; do
        n=$((${n:-0} + 1))
        cat "$file" >>/srv/$((n % 50))
        [ $((n % 10)) != 0 ] || sync
        echo guest: progress $n
    done
    echo guest: verified 1
fi
echo guest: done
END
cp boot/vmlinuz-* $2.kernel; cp boot/initrd.img-* $2.initramfs
mke2fs -q -t ext4 -E lazy_itable_init=0 -d . $2 4G; rm -r $root
"#;

struct Site {
    hosts: Hosts,
    image: PathBuf,
    directory: PathBuf,
}

/// Runs the scenario.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut world = World::new("instant-restore", params.is_slice)?;
    world.format_image("16G")?;
    let (image, directory) = (world.path("debian"), world.path("repository"));
    shell::output(
        shell::command("sh", ["-ec", INSTALL, "sh"]).arg(tree::get("bookworm")?).arg(&image),
    )?;
    let mut site = Site { hosts: Hosts::mount(world)?, image, directory };
    shell::output(site.lunfs(&["disk", "create", "original", "--from"]).arg(&site.image))?;
    shell::output(&mut site.lunfs(&["backup", "init"]))?;
    site.boot_time("original", Attachment::File)?;
    let untraced = site.back_up()?;
    let normal = site.boot_time("original", Attachment::FileExport)?;
    let traced = site.back_up()?;
    let slow = SlowRepository::serve(&site.directory)?;
    let mut times = [0.0; 2];
    for (time, id) in times.iter_mut().zip([&untraced, &traced]) {
        let began = Instant::now();
        site.restore(&slow, &[id, "--to", "timed"])?;
        *time = began.elapsed().as_secs_f64() + site.boot_time("timed", Attachment::FileExport)?;
        shell::output(&mut site.lunfs(&["disk", "delete", "timed"]))?;
    }
    site.restore(&slow, &[&traced, "--to", "restored", "--rate", "1M"])?;
    site.survive()?;
    site.hosts.end()?;
    let [without, with] = times.map(|time| format!("{time:.1} s ({:.2} times)", time / normal));
    Ok(Measurement {
        measured: format!(
            "a boot takes {normal:.1} s; from the backup {with} with its trace, {without} without"
        ),
        bound: "equal to the model after a kill and a migration, clean".into(),
        passed: true,
    })
}

impl Site {
    /// A command on the first host, for the repository's directory.
    fn lunfs(&self, arguments: &[&str]) -> Command {
        let mut command = self.hosts.lunfs();
        command.env("RESTIC_REPOSITORY", &self.directory).env("RESTIC_PASSWORD", "password");
        command.args(arguments);
        command
    }

    fn back_up(&self) -> Result<String> {
        let made = shell::output(&mut self.lunfs(&["backup", "create", "--json", "original"]))?;
        let made: Value = serde_json::from_str(&made)?;
        Ok(made["backups"][0]["id"].as_str().context("no ID")?.into())
    }

    fn restore(&self, from: &SlowRepository, arguments: &[&str]) -> Result<()> {
        let mut restore = self.lunfs(&["backup", "restore", "--instant"]);
        shell::output(restore.args(arguments).env("RESTIC_REPOSITORY", from.location())).map(drop)
    }

    fn guest(&self, disk: &str, attachment: Attachment, model: Option<&Path>) -> Guest {
        let system = Installed { image: self.image.clone(), model: model.map(Into::into) };
        let init = if model.is_some() { "lunfs.writes" } else { "" }.into();
        Guest { attachment, disks: vec![disk.into()], init, system: Some(system) }
    }

    fn boot_time(&mut self, disk: &str, attachment: Attachment) -> Result<f64> {
        let began = Instant::now();
        let mut qemu = self.hosts.boot(&self.guest(disk, attachment, None))?;
        qemu.vm.wait_for_line("booted", BOOT_LIMIT)?;
        let took = began.elapsed().as_secs_f64();
        println!("{disk} has booted in {took:.1} s");
        qemu.vm.wait_for_power_off()?;
        self.hosts.unexport_all().map(|()| took)
    }

    fn survive(&mut self) -> Result<()> {
        let model = self.image.with_extension("model");
        fs::copy(self.hosts.point().join("original"), &model)?;
        let mut qemu =
            self.hosts.boot(&self.guest("restored", Attachment::FileExport, Some(&model)))?;
        qemu.vm.wait_for_line("booted", BOOT_LIMIT)?;
        wait_for_writes(&mut qemu)?;
        self.hosts.kill_daemon_of(&qemu)?;
        self.hosts.restart_daemon_of(&qemu)?;
        wait_for_writes(&mut qemu).context("after the kill")?;
        let qemu = migrate(&mut self.hosts, qemu, |_, source| wait_for_writes(source))?;
        let info = shell::output(&mut self.lunfs(&["disk", "info", "--json", "restored"]))?;
        ensure!(info.contains("filling"), "the disk was complete too early: {info}");
        workers::stop(qemu.vm)?;
        self.hosts.unexport_all()?;
        let restored = self.hosts.point().join("restored");
        shell::output(&mut self.lunfs(&["disk", "fill", "restored", "--full-speed"]))?;
        shell::output(&mut shell::command("cmp", [&restored, &model]))?;
        shell::output(shell::command("e2fsck", ["-fn"]).arg(&restored)).map(drop)
    }
}
