//! `san-migration`: QEMU 10 migrates a guest between two machines and back, on each attachment.
//!
//! The guest is that of `boot_sector`. The destination has its disk open while the source runs.
//! The machines have no network between them, so the migration goes through a file of the volume.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use xtask::tools;

use super::boot_sector::{self, COUNT_ADDRESS, EXIT_DEVICE};
use super::cluster::{self, Cluster, DIR};
use crate::prove::guest::live::{Attachment, attachments};
use crate::prove::{Measurement, Params};
use crate::san::{COMMAND_LIMIT, Job, Machine};
use crate::vm::initramfs::Archive;

/// The default of `--rounds`.
pub const ROUNDS: u32 = 1;
/// The writes that show that a guest runs.
const WRITES: u64 = 20;

const PROGRAM: &str = "usr/bin/qemu-system-x86_64";
const FIRMWARE: [&str; 2] = ["usr/share/seabios/bios-256k.bin", "usr/share/qemu/kvmvapic.bin"];
const MONITOR: &str = "/run/monitor";
const SOCKET: &str = "/run/export";
const MEMORY: &str = "/tmp/memory";
const MEMORY_SIZE: &str = "8M";

/// A QEMU on a machine.
struct Qemu<'a> {
    machine: Machine<'a>,
    attachment: Attachment,
    job: Job,
}

/// Migrates a guest on each attachment.
pub fn run(params: &Params) -> Result<Measurement> {
    let (rounds, attachments) = (params.rounds.unwrap_or(ROUNDS), attachments(params)?);
    let cluster = Cluster::mounted("san-migration", &params.san, 2)?;
    let files = emulator()?;
    cluster.bed.on_all(|machine| machine.shell().unpack(&files))?;
    let (pair, mut writes) = ([1, 2].map(|number| cluster.bed.machine(number)), 0);
    for attachment in &attachments {
        let found = migrate_guest(pair, *attachment, rounds).context(attachment.name())?;
        println!("{}: there and back; {found} writes", attachment.name());
        writes += found;
    }
    cluster::ensure_nobody_fenced(&cluster.bed)?;
    cluster.finish()?;
    let migrations = 2 * rounds as usize * attachments.len();
    Ok(Measurement {
        measured: format!("{migrations} migrations; {writes} guest writes, all there"),
        bound: "equal memory, no I/O error, no lost write, no fence, clean".into(),
        passed: migrations > 0,
    })
}

fn emulator() -> Result<Archive> {
    let (root, mut archive) = (tools::qemu_10_root(), Archive::default());
    archive.packaged_program(&root, PROGRAM)?;
    FIRMWARE.iter().try_for_each(|name| archive.copy(name, &root.join(name)))?;
    Ok(archive)
}

/// Returns the number of verified writes.
fn migrate_guest([home, away]: [Machine; 2], attachment: Attachment, rounds: u32) -> Result<u64> {
    let disk = disk(attachment);
    home.shell().write("/tmp/sector", &boot_sector::bytes())?;
    home.shell().check(&format!(
        "lunfs disk create {disk} --size 1G; dd if=/tmp/sector of={disk} conv=notrunc"
    ))?;
    let mut qemu = Qemu::start(home, attachment, false)?;
    qemu.wait_for_writes()?;
    for _ in 0..rounds {
        home.shell().check(&format!("lunfs snapshot create {disk}@round"))?;
        qemu = migrate(qemu, away).context("there")?;
        away.shell().check(&format!("lunfs snapshot delete {disk}@round"))?;
        qemu = migrate(qemu, home).context("back")?;
        home.shell().check(&format!("lunfs disk merge {disk}"))?;
    }
    let writes = qemu.writes()?;
    qemu.quit()?;
    cluster::workload(away, &format!("verify-sectors {disk} {writes}"))?.succeed(COMMAND_LIMIT)?;
    Ok(writes)
}

fn migrate<'a>(mut source: Qemu, to: Machine<'a>) -> Result<Qemu<'a>> {
    let mut destination = Qemu::start(to, source.attachment, true)?;
    let state = json!({ "uri": format!("file:{DIR}/state") });
    source.migrate("migrate", &state)?;
    destination.migrate("migrate-incoming", &state)?;
    ensure!(source.memory_checksum()? == destination.memory_checksum()?, "the memory differs");
    destination.execute("cont", &json!({}))?;
    source.quit()?;
    destination.wait_for_writes()?;
    Ok(destination)
}

fn disk(attachment: Attachment) -> String {
    format!("{DIR}/{}", attachment.name())
}

impl<'a> Qemu<'a> {
    fn start(machine: Machine<'a>, attachment: Attachment, is_incoming: bool) -> Result<Qemu<'a>> {
        let (shell, mut path) = (machine.shell(), disk(attachment));
        shell.check(&format!("rm -f {MONITOR} {MEMORY}"))?;
        if attachment.is_export() {
            let flag = if is_incoming && attachment == Attachment::Nbd { "--incoming" } else { "" };
            let [protocol, at] = attachment.export_words();
            shell.check(&format!("lunfs export {protocol} {path} {at} {SOCKET} {flag}"))?;
            path = SOCKET.into();
        }
        let job = shell.spawn(&format!(
            "exec /{PROGRAM} -accel tcg,tb-size=16 -nodefaults -display none \
             -L /usr/share/seabios -L /usr/share/qemu -m {MEMORY_SIZE} -machine memory-backend=ram \
             -object memory-backend-file,id=ram,size={MEMORY_SIZE},share=on,mem-path={MEMORY} \
             -qmp unix:{MONITOR},server=on,wait=off -device {EXIT_DEVICE} {} {}",
            attachment.arguments(0, path.as_ref()).join(" "),
            if is_incoming { "-S -incoming defer" } else { "" }
        ))?;
        let mut qemu = Qemu { machine, attachment, job };
        cluster::poll("QEMU's monitor", || {
            qemu.job.ensure_running()?;
            Ok(shell.run(&format!("[ -S {MONITOR} ]"), COMMAND_LIMIT)?.code == 0)
        })?;
        // The monitor answers when the disk is open.
        qemu.execute("query-status", &json!({}))?;
        Ok(qemu)
    }

    fn execute(&mut self, command: &str, arguments: &Value) -> Result<Value> {
        let request = format!("monitor {MONITOR} 0 -- {command} '{arguments}'");
        let result = cluster::workload(self.machine, &request)?.succeed(COMMAND_LIMIT);
        self.job.ensure_running().context("QEMU or its guest has failed")?;
        Ok(serde_json::from_str(&result?)?)
    }

    /// Executes the `command` of one end, and waits until that end has completed.
    fn migrate(&mut self, command: &str, arguments: &Value) -> Result<()> {
        self.execute(command, arguments)?;
        cluster::poll(command, || {
            let migration = self.execute("query-migrate", &json!({}))?;
            ensure!(migration["status"] != "failed", "the migration failed: {migration}");
            Ok(migration["status"] == "completed")
        })
    }

    fn memory_checksum(&self) -> Result<String> {
        self.machine.shell().check(&format!("md5sum {MEMORY}"))
    }

    /// The number of writes that were acknowledged to the guest.
    fn writes(&mut self) -> Result<u64> {
        let command = json!({ "command-line": format!("xp /1wu {COUNT_ADDRESS}") });
        let line = self.execute("human-monitor-command", &command)?;
        let number = line.as_str().and_then(|line| line.split_whitespace().last()?.parse().ok());
        number.with_context(|| format!("no number in {line}"))
    }

    fn wait_for_writes(&mut self) -> Result<()> {
        let wanted = self.writes()? + WRITES;
        cluster::poll("writes of the guest", || Ok(self.writes()? >= wanted))
    }

    fn quit(mut self) -> Result<()> {
        // QEMU may exit before it replies.
        let _ = self.execute("quit", &json!({}));
        self.job.succeed(COMMAND_LIMIT)?;
        if self.attachment.is_export() {
            self.machine.shell().check(&format!("lunfs unexport {SOCKET}"))?;
        }
        Ok(())
    }
}
