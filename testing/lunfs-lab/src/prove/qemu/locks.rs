//! QEMU's image locks.
//!
//! They are OFD locks on single bytes of the image. They must be enforced on every host, and
//! released soon after the VM's host is killed.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use xtask::shell;

use crate::prove::world::{Host, World};
use crate::prove::{TIMEOUT, wait_until};

/// Commands that must be refused while a VM uses the image.
const REFUSED: &[&str] = &[
    "qemu-img resize -q -f FORMAT IMAGE +1M",
    "qemu-io -f FORMAT -c quit IMAGE",
    "qemu-img convert -f FORMAT -O raw IMAGE /dev/null",
];
/// A command that must work nevertheless.
const ALLOWED: &str = "qemu-img info -U -f FORMAT IMAGE";
/// A modifying command that must work once the VM is gone.
const CHANGES: &str = "qemu-img resize -q -f FORMAT IMAGE +1M";

/// Runs a VM on one host and accesses its image from both, then kills the host of another VM.
/// Returns the longest time that an image stayed locked after such a kill.
pub fn check(world: &World, a: &Host, b: &Host) -> Result<Duration> {
    let mut longest = Duration::ZERO;
    for format in ["raw", "qcow2"] {
        let name = format!("locked.{format}");
        let (image, from_b) = (a.point.join(&name), b.point.join(&name));
        shell::output(
            shell::command("qemu-img", ["create", "-q", "-f", format]).arg(&image).arg("64M"),
        )?;
        let mut vm = start(world, a, &image, format)?;
        let checked = ["the same", "another"].iter().zip([&image, &from_b]);
        let checked = checked.map(|(host, image)| ensure_locked(image, format, host));
        let checked: Result<()> = checked.collect();
        vm.kill().and_then(|()| vm.wait())?;
        checked?;
        for image in [&from_b, &image] {
            // FUSE may deliver the release after the process has exited.
            let waited =
                wait_until("the image of a dead VM", || Ok(run(CHANGES, image, format)?.is_ok()));
            println!("{format}: free {} ms after its VM died", waited?.as_millis());
        }
        longest = longest.max(after_a_kill(world, &from_b, format)?);
    }
    Ok(longest)
}

/// Kills a VM with its host; returns how long the image stayed locked.
fn after_a_kill(world: &World, image: &Path, format: &str) -> Result<Duration> {
    let mut c = world.mount("c")?;
    let name = image.file_name().context("an image has a name")?;
    let mut vm = start(world, &c, &c.point.join(name), format)?;
    ensure_locked(image, format, "another")?;
    let killed = c.kill();
    vm.wait()?;
    let free = wait_until("the image of a dead host", || Ok(run(CHANGES, image, format)?.is_ok()));
    let waited = killed.elapsed();
    println!("{format}: free {} ms after its host was killed", waited.as_millis());
    world.clear_mount(&c)?;
    free.map(|_| waited)
}

fn ensure_locked(image: &Path, format: &str, host: &str) -> Result<()> {
    for line in REFUSED {
        match run(line, image, format)? {
            Ok(()) => bail!("{format}, {host} host: not refused while a VM runs: {line}"),
            Err(text) => ensure!(text.contains("lock"), "{format}: {line}: {text}"),
        }
    }
    let allowed = run(ALLOWED, image, format)?;
    ensure!(allowed.is_ok(), "{format}: {ALLOWED}: {allowed:?}");
    println!("{format}: {} commands refused on {host} host", REFUSED.len());
    Ok(())
}

/// Starts a paused VM that has the image open.
fn start(world: &World, host: &Host, image: &Path, format: &str) -> Result<Child> {
    let path = image.display();
    let cache = "cache.direct=on,file.cache.direct=on";
    let disk =
        format!("driver={format},node-name=disk,file.driver=file,file.filename={path},{cache}");
    let mut command = xtask::tools::qemu_system();
    command
        .args(["-m", "64M", "-S"])
        .args(["-nodefaults", "-display", "none", "-monitor", "stdio", "-blockdev", &disk])
        .args(["-device", "virtio-blk-pci,drive=disk"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(fs::File::create(world.path(&format!("logs/locks-{format}.stderr")))?);
    host.add_to_group(&mut command);
    let mut vm = command.spawn().context("cannot start qemu-system-x86_64")?;
    let is_up = wait_for_monitor(&mut vm);
    if is_up.is_err() {
        vm.kill().and_then(|()| vm.wait())?;
    }
    is_up.map(|()| vm)
}

/// Waits for the monitor, which replies only once all disks are open. Probing the image instead
/// could take the lock before the VM does.
fn wait_for_monitor(vm: &mut Child) -> Result<()> {
    let stdin = vm.stdin.as_mut().context("stdin is piped")?;
    stdin.write_all(b"info status\n")?;
    let stdout = vm.stdout.take().context("stdout is piped")?;
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        let lines = BufReader::new(stdout).lines().map_while(Result::ok);
        for _ in lines.filter(|line| line.contains("VM status")) {
            let _ = sender.send(());
        }
    });
    receiver.recv_timeout(TIMEOUT).context("the VM did not start")
}

/// Runs a command; the inner error holds its stderr if it failed.
fn run(line: &str, image: &Path, format: &str) -> Result<Result<(), String>> {
    let words = line.split(' ').map(|word| match word {
        "FORMAT" => format.into(),
        "IMAGE" => image.as_os_str().to_owned(),
        _ => word.into(),
    });
    let mut words = words.collect::<Vec<_>>().into_iter();
    let output = Command::new(words.next().context("an empty line")?)
        .args(words)
        .stdin(Stdio::null())
        .output()
        .with_context(|| line.to_owned())?;
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    Ok(if output.status.success() { Ok(()) } else { Err(text) })
}
