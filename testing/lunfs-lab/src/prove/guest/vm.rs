//! A QEMU VM with one disk, and its serial console.
//!
//! QEMU joins the process group of a host and dies with it.

use std::fs::File;
use std::io::{BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use xtask::shell;

use crate::prove::wait_within;
use crate::prove::world::{Host, World};
use crate::vm::initramfs::Archive;
use crate::vm::{BOOT_LIMIT, Boot, GUEST_PREFIX, NO_TRACING, kernel};

/// Twice the largest initramfs, which briefly exists both packed and unpacked.
///
/// It is 8 KiB more than 512 MiB. If the size is a multiple of 256 KiB, a migration in QEMU 7.2
/// clears dirty bits without resetting the emulated TLBs, and loses writes of the guest's CPUs.
const MEMORY: &str = "524296K";
const MODULES: &[&str] = &["virtio_pci", "virtio_blk", "crc32c_generic", "ext4"];
/// The defaults of mke2fs.
const SETTINGS: &str = "/etc/mke2fs.conf";

/// Builds an initramfs in `world` that includes the extra `programs`.
pub fn boot_images(world: &World, programs: &[&str]) -> Result<Boot> {
    let kernel = kernel::get(kernel::Release::Stable)?;
    println!("guest kernel {}", kernel.image.display());
    let mut archive = Archive::bootable(kernel.modules(MODULES)?);
    archive.program("init", &crate::own_program())?;
    for program in programs {
        archive.program(&program[1..], Path::new(program))?;
    }
    if Path::new(SETTINGS).exists() {
        archive.copy(&SETTINGS[1..], Path::new(SETTINGS))?;
    }
    let initramfs = world.path("initramfs");
    std::fs::write(&initramfs, archive.bytes())?;
    Ok(Boot { kernel: kernel.image, initramfs })
}

/// How a file on a mount is attached to a VM.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Attachment {
    /// QEMU opens it with O_DIRECT (`cache=none`) and this `aio` mode.
    File(&'static str),
    /// Its host exports it, by this protocol of `lunfs export`.
    Export(&'static str),
    /// A snapshot exported over NBD. Guest writes go to an overlay.
    Snapshot,
}

impl Attachment {
    /// The protocol by which its host exports it, if it does.
    pub fn protocol(self) -> Option<&'static str> {
        match self {
            Attachment::File(_) => None,
            Attachment::Export(protocol) => Some(protocol),
            Attachment::Snapshot => Some("nbd"),
        }
    }
}

impl std::fmt::Display for Attachment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Attachment::File(aio) => write!(f, "file-{aio}"),
            Attachment::Export(protocol) => f.write_str(protocol),
            Attachment::Snapshot => f.write_str("snapshot"),
        }
    }
}

/// A running or terminated VM.
pub struct Vm {
    qemu: Child,
    console: Receiver<String>,
    durable: u64,
    progress: u64,
    last: Vec<String>,
}

/// The disk of a VM.
pub struct Disk {
    /// The file with its contents.
    pub file: PathBuf,
    /// How it is attached.
    pub attachment: Attachment,
    /// The console log. Socket, overlay and stderr paths are derived from it.
    pub log: PathBuf,
}

impl Disk {
    /// The socket of the export.
    pub fn socket(&self) -> PathBuf {
        self.log.with_extension("sock")
    }

    /// The overlay for writes to a snapshot.
    pub fn scratch(&self) -> PathBuf {
        self.log.with_extension("qcow2")
    }

    /// Exports the file if the attachment needs it.
    pub fn export(&self, world: &World) -> Result<()> {
        let Some(protocol) = self.attachment.protocol() else { return Ok(()) };
        let exporting = &mut world.lunfs(["export", protocol]);
        shell::output(exporting.arg(&self.file).arg("--socket").arg(self.socket())).map(drop)
    }

    /// Removes the export, if any.
    pub fn unexport(&self, world: &World) -> Result<()> {
        if self.attachment.protocol().is_none() {
            return Ok(());
        }
        shell::output(world.lunfs(["unexport"]).arg(self.socket())).map(drop)
    }
}

impl Vm {
    /// Starts a VM in the process group of `host`. `init` holds the arguments of the guest's init.
    pub fn start(boot: &Boot, disk: &Disk, host: &Host, init: &str) -> Result<Vm> {
        Vm::spawn(Vm::command(boot, disk, init), &disk.log, Some(host))
    }

    /// The command of [`Vm::start`], for a caller that adds options.
    pub fn command(boot: &Boot, disk: &Disk, init: &str) -> Command {
        let mut command = boot.qemu(MEMORY, NO_TRACING, &format!("prove-guest {init}"));
        command.args(["-cpu", "max", "-serial", "stdio"]).args(arguments(disk));
        command
    }

    /// Runs a [`Vm::command`] in the process group of `host` and copies its console to `log`.
    pub fn spawn(mut command: Command, log: &Path, host: Option<&Host>) -> Result<Vm> {
        let errors = File::create(log.with_extension("stderr"))?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors);
        host.iter().for_each(|host| host.add_to_group(&mut command));
        let mut qemu = command.spawn().context("cannot start qemu-system-x86_64")?;
        let output = qemu.stdout.take().context("stdout is piped")?;
        let (sender, console) = channel();
        let copy = File::create(log).with_context(|| log.display().to_string())?;
        std::thread::spawn(move || forward_lines(BufReader::new(output), copy, &sender));
        Ok(Vm { qemu, console, durable: 0, progress: 0, last: Vec::new() })
    }

    /// Waits for a guest line that starts with `word` and returns the rest of it.
    pub fn wait_for_line(&mut self, word: &str, limit: Duration) -> Result<String> {
        let started = Instant::now();
        loop {
            let line = match self.console.recv_timeout(limit.saturating_sub(started.elapsed())) {
                Ok(line) => line,
                Err(RecvTimeoutError::Timeout) => {
                    bail!("no {word:?} within {} s; {}", limit.as_secs(), self.last_lines())
                }
                Err(RecvTimeoutError::Disconnected) => {
                    bail!("the guest ended before {word:?}; {}", self.last_lines())
                }
            };
            self.track(&line);
            let Some(text) = line.strip_prefix(GUEST_PREFIX) else { continue };
            if let Some(rest) = text.strip_prefix(word) {
                return Ok(rest.trim().to_owned());
            }
            self.ensure_no_failure(&line)?;
        }
    }

    /// Waits for a guest line that starts with `word` and parses the number after it.
    pub fn wait_for_number(&mut self, word: &str, limit: Duration) -> Result<u64> {
        let text = self.wait_for_line(word, limit)?;
        text.parse().with_context(|| format!("{word} {text}"))
    }

    /// The highest record reported durable so far.
    pub fn durable(&mut self) -> u64 {
        while let Ok(line) = self.console.try_recv() {
            self.track(&line);
        }
        self.durable
    }

    /// Drains the console and returns the last progress reported. Fails if the guest has failed.
    pub fn progress(&mut self) -> Result<u64> {
        while let Ok(line) = self.console.try_recv() {
            self.track(&line);
            self.ensure_no_failure(&line)?;
        }
        Ok(self.progress)
    }

    /// Enters an empty line on the console.
    pub fn press_enter(&mut self) -> Result<()> {
        let input = self.qemu.stdin.as_mut().context("stdin is piped")?;
        input.write_all(b"\n").context("input to the console")
    }

    /// Whether QEMU is still running.
    pub fn is_running(&mut self) -> Result<bool> {
        Ok(self.qemu.try_wait()?.is_none())
    }

    /// Kills the VM and returns the highest record reported durable.
    pub fn kill(&mut self) -> Result<u64> {
        self.qemu.kill()?;
        self.last_durable()
    }

    /// Waits for QEMU to exit, drains the console and returns the highest record reported durable.
    pub fn last_durable(&mut self) -> Result<u64> {
        self.qemu.wait()?;
        while let Ok(line) = self.console.recv() {
            self.track(&line);
        }
        Ok(self.durable)
    }

    /// Waits until the guest has powered off.
    pub fn wait_for_power_off(mut self) -> Result<()> {
        self.wait_for_line("done", BOOT_LIMIT)?;
        self.wait_for_exit()
    }

    /// Waits until QEMU has exited.
    pub fn wait_for_exit(&mut self) -> Result<()> {
        wait_within("the end of QEMU", BOOT_LIMIT, || Ok(!self.is_running()?)).map(drop)
    }

    fn ensure_no_failure(&self, line: &str) -> Result<()> {
        match line.strip_prefix(GUEST_PREFIX) {
            Some(text) if text.starts_with("failed") => {
                bail!("the guest {text}; {}", self.last_lines())
            }
            _ => Ok(()),
        }
    }

    fn track(&mut self, line: &str) {
        if let Some(number) = line.strip_prefix("guest: durable ") {
            self.durable = number.parse().unwrap_or(self.durable);
        } else if let Some(number) = line.strip_prefix("guest: progress ") {
            self.progress = number.parse().unwrap_or(self.progress);
        } else {
            self.last.push(line.to_owned());
            self.last.drain(..self.last.len().saturating_sub(5));
        }
    }

    fn last_lines(&self) -> String {
        format!("the console ends with {:?}", self.last)
    }
}

impl Drop for Vm {
    fn drop(&mut self) {
        let _ = self.qemu.kill();
        let _ = self.qemu.wait();
    }
}

/// Forwards complete lines only: the last line of a killed VM may end in a truncated number.
fn forward_lines(mut output: impl std::io::BufRead, mut copy: File, lines: &Sender<String>) {
    let mut line = Vec::new();
    while output.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
        let _ = copy.write_all(&line);
        if line.ends_with(b"\n") {
            let text = String::from_utf8_lossy(&line).trim().to_owned();
            if lines.send(text).is_err() {
                return;
            }
        }
        line.clear();
    }
}

fn arguments(disk: &Disk) -> Vec<String> {
    let socket = disk.socket().display().to_string();
    let blockdev = match disk.attachment {
        Attachment::File(aio) => {
            let path = disk.file.display();
            format!(
                "driver=raw,node-name=disk,discard=unmap,file.driver=file,file.filename={path},\
                 file.aio={aio},file.cache.direct=on,file.discard=unmap,cache.direct=on"
            )
        }
        Attachment::Export("nbd") => format!(
            "driver=nbd,node-name=disk,server.type=unix,server.path={socket},discard=unmap,\
             reconnect-delay={}",
            BOOT_LIMIT.as_secs()
        ),
        Attachment::Export(_) => return vhost_user_arguments(&socket),
        Attachment::Snapshot => format!(
            "driver=qcow2,node-name=disk,file.driver=file,file.filename={},backing.driver=nbd,\
             backing.server.type=unix,backing.server.path={socket}",
            disk.scratch().display()
        ),
    };
    ["-blockdev", &blockdev, "-device", "virtio-blk-pci,drive=disk"].map(Into::into).into()
}

/// Arguments for a vhost-user-blk disk with shared memory and reconnection.
fn vhost_user_arguments(socket: &str) -> Vec<String> {
    let memory = format!("memory-backend-memfd,id=memory,size={MEMORY},share=on");
    let channel = format!("socket,id=disk,path={socket},reconnect=1");
    let device = "vhost-user-blk-pci,chardev=disk";
    // A queue for each processor.
    let vm = ["-smp", "2", "-object", &memory, "-machine", "memory-backend=memory"];
    [&vm[..], &["-chardev", &channel, "-device", device]]
        .concat()
        .iter()
        .map(|word| (*word).into())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a kill truncated "durable 123" to "durable 12".
    #[test]
    fn a_partial_line_is_not_forwarded() {
        let path = std::env::temp_dir().join(format!("lunfs-console-{}", std::process::id()));
        let (sender, lines) = channel();
        let copy = File::create(&path).expect("a file");
        forward_lines(&b"guest: durable 7\r\nguest: dura"[..], copy, &sender);
        drop(sender);
        assert_eq!(lines.iter().collect::<Vec<_>>(), ["guest: durable 7"]);
        assert_eq!(std::fs::read(&path).expect("all of it").len(), 29);
        std::fs::remove_file(path).expect("gone");
    }
}
