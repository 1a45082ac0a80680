//! VMs that run as services of the container, with its QEMU, and write records without a pause.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask::shell;

use super::container::Container;
use crate::prove::wait_within;
use crate::vm::initramfs::Archive;
use crate::vm::{BOOT_LIMIT, Boot, NO_TRACING, kernel};

/// Records that prove that a guest has its disk.
const PROOF: u64 = 20;

/// Stops a guest as its own shutdown would: it needs its disk for a while longer.
const SHUT_DOWN: &str = r#"#!/bin/sh
log=/shared/$1.log
systemctl is-active --quiet vm-$1 || [ -n "$MAINPID" ] || exit 0
sleep 1
wanted=$(($(wc -l <$log) + 20))
for _ in $(seq 300); do
    [ "$(wc -l <$log)" -lt $wanted ] || { echo "stop guest-$1 wrote" >>/shared/order; break; }
    sleep 0.1
done
kill "$(cat /run/vm-$1.pid)"
"#;

/// Puts the guests' kernel and programs into the shared directory.
pub fn prepare(shared: &Path) -> Result<()> {
    let kernel = kernel::get(kernel::Release::Stable)?;
    let mut archive = Archive::bootable(kernel.modules(&["virtio_pci", "virtio_blk"])?);
    let init = shared.join("init");
    shell::output(shell::command("strip", ["-o"]).arg(&init).arg(crate::own_program()))?;
    archive.program("init", &init)?;
    fs::write(shared.join("initramfs"), archive.bytes())?;
    fs::copy(kernel.image, shared.join("kernel"))?;
    Ok(fs::write(shared.join("shut-down"), SHUT_DOWN)?)
}

/// A running VM.
pub struct Guest {
    name: &'static str,
    log: PathBuf,
}

impl Guest {
    /// Starts the VM of `/mnt/ds1/NAME.raw`, and waits until it has verified its disk and writes.
    pub fn start(
        system: &Container,
        shared: &Path,
        name: &'static str,
        seed: u64,
    ) -> Result<Guest> {
        let guest = Guest { name, log: shared.join(format!("{name}.log")) };
        fs::write(&guest.log, "")?;
        let boot = Boot { kernel: "/shared/kernel".into(), initramfs: "/shared/initramfs".into() };
        let init = format!("prove-guest write --layout raw --seed {seed}");
        let qemu = boot.qemu("256M", NO_TRACING, &init);
        // The container has its own firmware.
        let arguments = qemu.get_args().skip_while(|argument| *argument != "-m");
        let arguments: Vec<_> = arguments.map(|it| format!("'{}'", it.display())).collect();
        system.run(&format!(
            "systemd-run --unit=vm-{name} --collect {} qemu-system-x86_64 -accel tcg {} {} \
             -pidfile /run/vm-{name}.pid -serial file:/shared/{name}.log",
            unit_options(name),
            arguments.join(" "),
            disk_arguments(name, system)?,
        ))?;
        guest.wait_for_records()?;
        Ok(guest)
    }

    /// The highest record that the guest has reported as durable. Fails after any I/O error.
    pub fn durable(&self) -> Result<u64> {
        let text = self.console()?;
        Ok(numbers_after(&text, "guest: durable ").last().unwrap_or(0))
    }

    /// The highest record that it found at its start, with all before it intact.
    pub fn found(&self) -> Result<u64> {
        numbers_after(&self.console()?, "guest: writes after ").next().context("no verification")
    }

    fn console(&self) -> Result<String> {
        let text = String::from_utf8_lossy(&fs::read(&self.log)?).into_owned();
        let error =
            text.lines().find(|line| line.contains("failed:") || line.contains("I/O error"));
        ensure!(error.is_none(), "the guest on {}: {}", self.name, error.unwrap_or_default());
        Ok(text)
    }

    /// Waits until it has written further records.
    pub fn wait_for_records(&self) -> Result<()> {
        let wanted = self.durable()? + PROOF;
        let has_written = || {
            std::thread::sleep(Duration::from_millis(50));
            Ok(self.durable()? >= wanted)
        };
        wait_within(&format!("the guest on {} writes", self.name), BOOT_LIMIT / 4, has_written)?;
        Ok(())
    }

    /// The longest time without a durable record, from before `action` until it writes again.
    pub fn stall_during(&self, action: impl FnOnce() -> Result<()>) -> Result<Duration> {
        let is_done = AtomicBool::new(false);
        let watch = || {
            let (mut longest, mut since, mut size) = (Duration::ZERO, Instant::now(), 0);
            while !is_done.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(2));
                longest = longest.max(since.elapsed());
                let now = fs::metadata(&self.log).map_or(size, |log| log.len());
                if now != size {
                    (since, size) = (Instant::now(), now);
                }
            }
            longest
        };
        std::thread::scope(|scope| {
            let watcher = scope.spawn(watch);
            let result = action().and_then(|()| self.wait_for_records());
            is_done.store(true, Ordering::Relaxed);
            result.map(|()| watcher.join().expect("it does not panic"))
        })
    }

    /// Kills the VM.
    pub fn kill(self, system: &Container) -> Result<()> {
        self.durable()?;
        system.run(&format!("systemctl stop vm-{}", self.name)).map(drop)
    }
}

/// The numbers after `prefix` in complete lines.
fn numbers_after<'t>(text: &'t str, prefix: &'t str) -> impl Iterator<Item = u64> + 't {
    let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    lines.filter_map(move |line| line.strip_prefix(prefix)?.trim().parse().ok())
}

/// Like a VM of libvirt, the one on `vhost` is stopped by libvirt-guests and has no order of its
/// own. The others are units as the manual describes them.
fn unit_options(name: &str) -> String {
    match name {
        "vhost" => "-p DefaultDependencies=no".into(),
        "file" => {
            "-p RequiresMountsFor=/mnt/ds1 -p 'ExecStop=/bin/sh /shared/shut-down file'".into()
        }
        _ => "-p RequiresMountsFor=/mnt/ds1".into(),
    }
}

fn disk_arguments(name: &str, system: &Container) -> Result<String> {
    let virtio = "-device virtio-blk-pci,drive=disk";
    Ok(match name {
        "vhost" => {
            // The manual's setting, which QEMU 9.2 has renamed.
            let is_old = system.run("qemu-system-x86_64 --version")?.contains("version 7.");
            format!(
                "-object memory-backend-memfd,id=memory,size=256M,share=on \
                 -machine memory-backend=memory \
                 -device vhost-user-blk-pci,chardev=disk \
                 -chardev socket,id=disk,path=/run/vms/vhost.sock,{}",
                if is_old { "reconnect=1" } else { "reconnect-ms=1000" }
            )
        }
        "nbd" => format!(
            "-blockdev driver=nbd,node-name=disk,server.type=unix,server.path=/run/vms/nbd.sock,\
             reconnect-delay=600 {virtio}"
        ),
        _ => format!(
            "-blockdev driver=file,node-name=disk,filename=/mnt/ds1/{name}.raw,cache.direct=on \
             {virtio}"
        ),
    })
}
