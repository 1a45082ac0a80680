//! A libvirt without a daemon and without guests: this program, under the name `virsh`.
//!
//! It keeps libvirt's files, and calls the hook as that does. Under the name `qemu`, it holds the
//! disks of a domain with QEMU's locks. One lock orders all commands of a machine.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

const DEFINED: &str = "/etc/libvirt/qemu";
const RUNNING: &str = "/run/libvirt/qemu";
const SAVED: &str = "/var/lib/libvirt/qemu/save";
const SOCKETS: &str = "/run/lunfs-vhost/";
const HOOK: &str = "/etc/libvirt/hooks/qemu.d/lunfs";
/// QEMU reads and writes an image, and lets no other process write it.
const LOCKED_BYTES: [i64; 3] = [100, 101, 201];
const RELEASE_MAX: Duration = Duration::from_millis(300);

/// The text after the first `begin`, up to `end`.
pub fn between<'t>(text: &'t str, begin: &str, end: &str) -> Option<&'t str> {
    Some(text.split_once(begin)?.1.split_once(end)?.0)
}

/// The paths of the disks that a domain writes, by their drives, and that of its `nvram`.
pub fn files_of(xml: &str) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for disk in xml.split("<disk").skip(1).filter_map(|rest| rest.split("</disk>").next()) {
        let path = between(disk, " file='", "'").or_else(|| between(disk, " path='", "'"));
        if let Some((key, path)) = between(disk, "<target dev='", "'").zip(path)
            && !disk.contains("<readonly")
        {
            all.insert(key.into(), path.into());
        }
    }
    if let Some(nvram) = between(xml, "<nvram", "</nvram>") {
        let path = between(nvram, " file='", "'").or_else(|| nvram.rsplit('>').next());
        all.extend(path.map(|path| ("nvram".into(), path.into())));
    }
    all
}

/// Runs the stand-in that has this name, if one has.
pub fn run(program: &str, words: &[String]) -> Option<Result<()>> {
    match program.rsplit('/').next()? {
        "virsh" => Some(virsh(words)),
        "qemu" => Some(qemu(words)),
        _ => None,
    }
}

/// Returns whether another process has a lock on a byte.
fn lock(file: &File, command: i32, kind: i32, byte: i64) -> Result<bool> {
    let l_type = kind.try_into()?;
    let mut lock = libc::flock { l_type, l_whence: 0, l_start: byte, l_len: 1, l_pid: 0 };
    // SAFETY: both commands take a pointer to a `flock`, which outlives the call.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
    ensure!(result == 0, std::io::Error::last_os_error());
    Ok(i32::from(lock.l_type) != libc::F_UNLCK)
}

/// Its first three words identify its domain, and the others are its files.
fn qemu(words: &[String]) -> Result<()> {
    let mut open = Vec::new();
    let mut connected = Vec::new();
    // libvirt has written its ID when a daemon asks who connects.
    std::io::stdin().read_line(&mut String::new())?;
    for path in &words[3..] {
        if path.starts_with(SOCKETS) {
            connected.push(UnixStream::connect(path).context(path.clone())?);
            continue;
        }
        let file = File::options().read(true).write(true).open(path).context(path.clone())?;
        for byte in LOCKED_BYTES {
            lock(&file, libc::F_OFD_SETLK, libc::F_RDLCK, byte)?;
        }
        // The kernel releases the locks of a killed process only after its exit.
        let began = Instant::now();
        while lock(&file, libc::F_OFD_GETLK, libc::F_WRLCK, LOCKED_BYTES[2])? {
            ensure!(began.elapsed() < RELEASE_MAX, "another process writes {path}");
            std::thread::sleep(RELEASE_MAX / 100);
        }
        open.push(file);
    }
    println!("up");
    loop {
        std::thread::park();
    }
}

fn read(dir: &str, name: &str) -> Option<String> {
    fs::read_to_string(format!("{dir}/{name}.xml")).ok()
}

fn write(dir: &str, name: &str, text: &str) -> Result<()> {
    fs::write(format!("{dir}/.new"), text)?;
    Ok(fs::rename(format!("{dir}/.new"), format!("{dir}/{name}.xml"))?)
}

/// The domains with a file in these directories.
fn domains(dirs: &[&str]) -> Result<BTreeMap<String, Domain>> {
    let mut all = BTreeMap::new();
    for dir in dirs {
        for entry in fs::read_dir(dir)? {
            let file = entry?.file_name().to_string_lossy().into_owned();
            let text = file.strip_suffix(".xml").and_then(|name| read(dir, name));
            let domain = text.as_deref().map(Domain::of).transpose()?;
            all.extend(domain.map(|domain| (domain.name.clone(), domain)));
        }
    }
    Ok(all)
}

#[derive(Clone)]
struct Domain {
    name: String,
    uuid: String,
}

impl Domain {
    fn of(xml: &str) -> Result<Domain> {
        let name = between(xml, "<name>", "<").context("it has no name")?.into();
        Ok(Domain { name, uuid: between(xml, "<uuid>", "<").context("it has no UUID")?.into() })
    }

    fn find(word: &str) -> Result<Domain> {
        let mut all = domains(&[DEFINED, RUNNING])?.into_values();
        let found = all.find(|domain| domain.name == word || domain.uuid == word);
        found.with_context(|| format!("failed to get domain '{word}'"))
    }

    fn ensure_no_rival(&self) -> Result<()> {
        for other in domains(&[DEFINED, RUNNING])?.values() {
            let is_rival = (other.name == self.name) != (other.uuid == self.uuid);
            ensure!(!is_rival, "domain '{}' already exists with uuid {}", other.name, other.uuid);
        }
        Ok(())
    }

    fn live(&self) -> Option<String> {
        Some(between(&read(RUNNING, &self.name)?, ">", "</domstatus>")?.into())
    }

    fn saved(&self) -> PathBuf {
        Path::new(SAVED).join(format!("{}.save", self.name))
    }

    fn pid_file(&self) -> String {
        format!("{RUNNING}/{}.pid", self.name)
    }

    /// Returns what the hook prints.
    fn hook(&self, operation: &str, reason: &str, xml: &str) -> Result<String> {
        let mut hook = Command::new(HOOK);
        hook.args([&self.name, operation, "begin", reason]);
        output_with(&mut hook, xml)
    }

    fn spawn_qemu(&self, xml: &str) -> Result<()> {
        let mut qemu = Command::new(std::env::current_exe()?);
        qemu.arg0("qemu").arg(format!("guest={},", self.name)).args(["-uuid", &self.uuid]);
        qemu.args(files_of(xml).values()).process_group(0);
        let mut child =
            qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        fs::write(self.pid_file(), child.id().to_string())?;
        drop(child.stdin.take());
        let mut line = String::new();
        BufReader::new(child.stdout.take().context("it is piped")?).read_line(&mut line)?;
        if line.is_empty() {
            bail!("QEMU: {}", String::from_utf8_lossy(&child.wait_with_output()?.stderr));
        }
        write(RUNNING, &self.name, &format!("<domstatus state='running'>{xml}</domstatus>"))
    }

    fn end_qemu(&self) -> Result<()> {
        let pid = Pid::from_raw(fs::read_to_string(self.pid_file())?.parse()?).context("no ID")?;
        let process = pidfd_open(pid, PidfdFlags::empty())?;
        pidfd_send_signal(&process, Signal::KILL)?;
        poll(&mut [PollFd::new(&process, PollFlags::IN)], None)?;
        fs::remove_file(self.pid_file())?;
        Ok(fs::remove_file(format!("{RUNNING}/{}.xml", self.name))?)
    }

    /// Runs the steps of a start, and tells the hook if they fail.
    fn or_release(&self, xml: &str, steps: impl FnOnce() -> Result<String>) -> Result<String> {
        steps().inspect_err(|_| drop(self.hook("release", "failed", xml)))
    }

    fn start(&self) -> Result<()> {
        ensure!(self.live().is_none(), "Domain is already active");
        let saved = fs::read_to_string(self.saved()).ok();
        let xml =
            &saved.clone().or_else(|| read(DEFINED, &self.name)).context("it is transient")?;
        if saved.is_some() {
            self.hook("restore", "-", xml)?;
        }
        self.or_release(xml, || {
            self.hook("prepare", "-", xml)?;
            self.spawn_qemu(xml)?;
            self.hook("started", "-", xml)
        })?;
        drop(fs::remove_file(self.saved()));
        Ok(())
    }

    fn stop(&self, reason: &str) -> Result<()> {
        let xml = self.live().context("domain is not running")?;
        if reason == "saved" {
            fs::create_dir_all(SAVED)?;
            fs::write(self.saved(), &xml)?;
        }
        self.end_qemu()?;
        self.hook("release", reason, &xml).map(drop)
    }

    /// The destination takes the locks when the source has ended.
    fn migrate(&self, uri: &str, has: impl Fn(&str) -> bool) -> Result<()> {
        let pid = between(uri, "/proc/", "/").context("that is no machine")?;
        let there = |verb: &str, xml: &str| {
            let mut virsh = Command::new("nsenter");
            output_with(virsh.args(["--mount", "--uts", "--target", pid, "virsh", verb]), xml)
        };
        let live = self.live().context("domain is not running")?;
        let arriving = there("expect", &live)?;
        self.end_qemu()?;
        there("receive", &arriving)?;
        if has("--persistent") {
            there("define", &read(DEFINED, &self.name).unwrap_or(live.clone()))?;
        }
        self.hook("release", "migrated", &live)?;
        if has("--undefinesource") {
            fs::remove_file(format!("{DEFINED}/{}.xml", self.name))?;
        }
        Ok(())
    }

    fn rename(&self, new: &str) -> Result<()> {
        ensure!(self.live().is_none() && !self.saved().exists(), "it is active or saved");
        ensure!(Domain::find(new).is_err(), "domain with name '{new}' already exists");
        let xml = read(DEFINED, &self.name).context("it is transient")?;
        write(
            DEFINED,
            new,
            &xml.replace(&format!("<name>{}<", self.name), &format!("<name>{new}<")),
        )?;
        Ok(fs::remove_file(format!("{DEFINED}/{}.xml", self.name))?)
    }
}

fn output_with(command: &mut Command, input: &str) -> Result<String> {
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().context("it is piped")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8(output.stdout)?)
}

/// The commands that take a definition. `expect` and `receive` are the halves of a migration.
fn with_definition(verb: &str, path: &str) -> Result<()> {
    let xml = &fs::read_to_string(path)?;
    let domain = Domain::of(xml)?;
    domain.ensure_no_rival()?;
    match verb {
        "define" => write(DEFINED, &domain.name, xml),
        "expect" => {
            let marked = domain.hook("migrate", "-", xml)?;
            let xml = if marked.is_empty() { xml } else { &marked };
            print!("{xml}");
            domain.or_release(xml, || domain.hook("prepare", "-", xml)).map(drop)
        }
        _ => domain.spawn_qemu(xml).and_then(|()| domain.hook("started", "-", xml).map(drop)),
    }
}

fn virsh(words: &[String]) -> Result<()> {
    let has = |flag: &str| words.iter().any(|word| word == flag);
    let is_plain = |word: &&str| !word.starts_with("--") && *word != "qemu:///system";
    let plain = Vec::from_iter(words.iter().map(String::as_str).filter(is_plain));
    let alone = File::create("/run/libvirt/lock")?;
    alone.lock()?;
    let (verb, domain, more) = match plain[..] {
        ["hostname"] => return Ok(()),
        ["list"] => {
            let dirs: &[&str] = if has("--all") { &[DEFINED, RUNNING] } else { &[RUNNING] };
            domains(dirs)?.keys().for_each(|name| println!("{name}"));
            return Ok(());
        }
        [verb @ ("define" | "expect" | "receive"), ref file @ ..] => {
            return with_definition(verb, file.first().unwrap_or(&"/dev/stdin"));
        }
        [verb, word, ref more @ ..] => (verb, Domain::find(word)?, more),
        _ => bail!("the stand-in lacks {words:?}"),
    };
    let config = read(DEFINED, &domain.name);
    match (verb, more) {
        ("dumpxml", []) if has("--inactive") => {
            print!("{}", config.or(domain.live()).unwrap_or_default());
        }
        ("dumpxml", []) => print!("{}", domain.live().or(config).unwrap_or_default()),
        ("domstate", []) => println!("{}", domain.live().map_or("shut off", |_| "running")),
        ("dominfo", []) if domain.saved().exists() => println!("Managed save: yes"),
        ("dominfo" | "suspend" | "resume", []) => {}
        ("start", []) => domain.start()?,
        ("destroy", []) => domain.stop("destroyed")?,
        ("shutdown", []) => domain.stop("shutdown")?,
        ("managedsave", []) => domain.stop("saved")?,
        ("managedsave-remove", []) => fs::remove_file(domain.saved())?,
        ("undefine", []) => {
            drop(fs::remove_file(domain.saved()));
            fs::remove_file(format!("{DEFINED}/{}.xml", domain.name))?;
        }
        ("domrename", [new]) => domain.rename(new)?,
        ("migrate", [uri]) => domain.migrate(uri, has)?,
        _ => bail!("the stand-in lacks {words:?}"),
    }
    Ok(())
}
