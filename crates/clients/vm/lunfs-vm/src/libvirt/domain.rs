//! A domain of this machine's libvirt. Its files tell the truth also while libvirt is down, hangs,
//! or runs a hook, which must not call it. Only commands go through `virsh`.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use lunfs_client::local_files::{modified, names_in, read};
use lunfs_client::process::Process;
use lunfs_rules::advice;
use rustix::process::Signal;

use super::xml::Xml;
use crate::command;
use crate::vm::File;

/// The PID files and the states of running domains.
pub const RUNNING: &str = "/run/libvirt/qemu";
/// The configs.
pub(super) const DEFINED: &str = "/etc/libvirt/qemu";
/// A directory for each domain, with a file for each snapshot.
pub(super) const SNAPSHOTS: &str = "/var/lib/libvirt/qemu/snapshot";
/// The memory of the domains that libvirt has saved.
const SAVED: &str = "/var/lib/libvirt/qemu/save";
/// What libvirt replaces in the name of a PID file, and in that of no other file.
const ESCAPES: [(&str, &str); 5] =
    [("&", "&amp;"), ("<", "&lt;"), (">", "&gt;"), ("'", "&apos;"), ("\"", "&quot;")];
/// The first words of each command.
pub(super) const VIRSH: [&str; 4] = ["virsh", "--quiet", "--connect", "qemu:///system"];

/// A domain of this machine's libvirt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Domain {
    /// Its name, which another domain may have.
    pub name: String,
    /// Empty if it is unknown: the name then decides.
    pub uuid: String,
}

/// Runs virsh with `input` on its stdin, and returns its output.
pub(super) fn virsh(arguments: &[&str], input: &str) -> Result<String> {
    let limit = match arguments[0] {
        "migrate" => "6h",
        "hostname" | "pool-list" => "10s",
        _ => command::LIMIT,
    };
    let mut words = [&VIRSH, arguments].concat();
    if arguments[0] == "domfsthaw" {
        // The default level, at which it tells how many file systems it has found frozen.
        words[1] = "--debug=4";
    }
    let output = command::output(limit, &words, input)?;
    output.text(&format!("virsh {}", arguments[0]))
}

/// Fails unless libvirt answers.
pub fn ping() -> Result<()> {
    virsh(&["hostname"], "").map(drop)
}

/// Adds a domain, or replaces the one that has its name and UUID.
pub fn define(xml: &str) -> Result<()> {
    virsh(&["define", "/dev/stdin"], xml).map(drop)
}

/// Whether a daemon of libvirt has its driver for QEMU, even if it does not answer. An error counts
/// as a daemon, which may be starting a domain.
pub fn has_daemon() -> bool {
    !matches!(is_locked(&Path::new(RUNNING).join("driver.pid")), Ok(false))
}

/// A daemon of libvirt locks the first byte of its PID file. The ID in it outlasts a crash.
fn is_locked(pid_file: &Path) -> io::Result<bool> {
    match std::fs::File::open(pid_file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        file => lunfs_sys::ofd::held_exclusively(file?, 0),
    }
}

/// The names of the domains that have a PID file, which may be stale.
pub fn started() -> Result<BTreeSet<String>> {
    let plain = |name: String| ESCAPES.iter().rfold(name, |name, (c, to)| name.replace(to, c));
    Ok(names_in(RUNNING, ".pid")?.into_iter().map(plain).collect())
}

/// The names of the domains that have a config or a status.
pub fn defined() -> Result<BTreeSet<String>> {
    Ok(&names_in(DEFINED, ".xml")? | &names_in(RUNNING, ".xml")?)
}

/// The names of the domains that libvirt runs, for display.
pub fn running() -> BTreeSet<String> {
    &started().unwrap_or_default() & &names_in(RUNNING, ".xml").unwrap_or_default()
}

impl Domain {
    /// The domain that has this name here, if libvirt has a file of it. An unreadable file leaves
    /// the UUID unknown, and fails the comparison of definitions that precedes a start.
    pub fn named(name: &str) -> Domain {
        let any = Domain { name: name.into(), uuid: String::new() };
        let text = [any.status(), any.config()].into_iter().find_map(|text| text.ok().flatten());
        let uuid = text.and_then(|text| Xml::parse(&text).ok().map(|xml| xml.uuid()));
        Domain { uuid: uuid.unwrap_or_default(), ..any }
    }

    /// The domain that has this UUID here, by libvirt's files.
    pub fn with_uuid(uuid: &str) -> Result<Option<Domain>> {
        for name in defined()? {
            let domain = Domain::named(&name);
            if !uuid.is_empty() && domain.uuid == uuid {
                return Ok(Some(domain));
            }
        }
        Ok(None)
    }

    /// Whether a UUID may be its own.
    pub fn has_uuid(&self, uuid: &str) -> bool {
        self.uuid.is_empty() || uuid.is_empty() || self.uuid == uuid
    }

    /// Runs a command of virsh on it.
    pub(super) fn run(&self, command: &str, options: &[&str], input: &str) -> Result<String> {
        virsh(&[&[command, "--domain", self.id()], options].concat(), input)
    }

    /// Asks libvirt for its XML.
    pub(super) fn dump_xml(&self, flags: &[&str]) -> Result<String> {
        virsh(&[&["dumpxml"], flags, &["--domain", self.id()]].concat(), "")
    }

    /// How virsh is to be told of it. That takes a name such as `1` for the number of another one.
    pub(super) fn id(&self) -> &str {
        if self.uuid.is_empty() { &self.name } else { &self.uuid }
    }

    /// Where libvirt writes the ID of its QEMU, before that runs.
    pub fn pid_file(&self) -> PathBuf {
        let escaped = ESCAPES.iter().fold(self.name.clone(), |name, (c, to)| name.replace(c, to));
        format!("{RUNNING}/{escaped}.pid").into()
    }

    /// Its QEMU, if that runs on this machine.
    pub fn qemu(&self) -> io::Result<Option<Process>> {
        // QEMU's options double a comma.
        let guest = format!("guest={},", self.name.replace(',', ",,"));
        let unescaped = self.file(RUNNING, "pid");
        // The escapes are not documented. Without them, a running domain must not pass for stopped.
        let qemu = match Process::of_file(&self.pid_file(), &guest)? {
            None if unescaped != self.pid_file() => Process::of_file(&unescaped, &guest)?,
            found => found,
        };
        let Some(qemu) = qemu else { return Ok(None) };
        Ok(self.has_uuid(&qemu.argument_after("-uuid")?.unwrap_or_default()).then_some(qemu))
    }

    /// Whether its QEMU runs on this machine. An error counts as that, so that it keeps its lock.
    pub fn is_running(&self) -> bool {
        !matches!(self.qemu(), Ok(None))
    }

    fn file(&self, dir: &str, extension: &str) -> PathBuf {
        format!("{dir}/{}.{extension}", self.name).into()
    }

    /// The directory of its snapshots.
    pub fn snapshots(&self) -> PathBuf {
        Path::new(SNAPSHOTS).join(&self.name)
    }

    /// Its definition for the next start, without libvirt's comment.
    pub fn config(&self) -> Result<Option<String>> {
        self.read_own(DEFINED)
    }

    /// Its files, live or at its next start. `None`: this machine's libvirt does not have it.
    pub fn files(&self) -> Result<Option<Vec<File>>> {
        let Some(text) = self.config()?.or(self.status()?) else { return Ok(None) };
        Ok(Some(Xml::parse(&text)?.files()))
    }

    /// Its state and live definition.
    pub fn status(&self) -> Result<Option<String>> {
        self.read_own(RUNNING)
    }

    /// Its status, if its QEMU runs.
    pub fn live(&self) -> Result<Option<String>> {
        if self.is_running() { self.status() } else { Ok(None) }
    }

    /// Whether libvirt resumes its saved memory at its next start.
    pub fn has_managed_save(&self) -> Result<bool> {
        Ok(self.file(SAVED, "save").try_exists()?)
    }

    /// When libvirt has last saved its config.
    pub fn config_saved(&self) -> Option<SystemTime> {
        modified(self.file(DEFINED, "xml"))
    }

    /// When libvirt has last saved its status.
    pub fn status_saved(&self) -> Option<SystemTime> {
        modified(self.file(RUNNING, "xml"))
    }

    /// Asks libvirt for its definition for the next start.
    pub fn definition(&self) -> Result<String> {
        self.dump_xml(&["--inactive", "--security-info"])
    }

    /// Asks libvirt for its definition for the next start, in the form that any machine accepts.
    pub fn portable_definition(&self) -> Result<String> {
        self.dump_xml(&["--inactive", "--security-info", "--migratable"])
    }

    /// Boots it. A state that libvirt has saved on this machine may be older than its disks, and is
    /// discarded.
    pub fn boot(&self) -> Result<()> {
        match self.run("start", &["--force-boot"], "") {
            Err(error) if !self.is_running() => Err(error),
            _ => Ok(()),
        }
    }

    /// Says how a state that libvirt has saved is discarded, for people.
    pub fn how_to_discard_save(&self) -> String {
        format!(
            "{managedsave_remove} discards a managed save",
            managedsave_remove = advice!("virsh managedsave-remove {}", self.name)
        )
    }

    /// Asks its guest to shut down.
    pub fn shut_down(&self) -> Result<()> {
        self.run("shutdown", &[], "").map(drop)
    }

    /// Ends its QEMU. If libvirt is down, it finds the end later.
    pub fn kill(&self) -> Result<()> {
        let Err(error) = self.run("destroy", &[], "") else { return Ok(()) };
        Ok(self.qemu()?.ok_or(error)?.signal(Signal::KILL)?)
    }

    /// Removes it from libvirt, with its list of snapshots. Its UEFI variables stay.
    pub fn undefine(&self, keeps_tpm: bool) -> Result<()> {
        let mut options = vec!["--keep-nvram", "--snapshots-metadata", "--checkpoints-metadata"];
        options.push("--managed-save");
        options.extend(keeps_tpm.then_some("--keep-tpm"));
        self.run("undefine", &options, "").map(drop)
    }

    /// The command with which a user removes the definition of a domain, and none of its files.
    pub fn undefine_command(name: &str) -> String {
        format!("virsh undefine --keep-nvram --keep-tpm {}", lunfs_rules::quoted(name))
    }

    /// Lets its paused guest continue.
    pub fn resume(&self) -> Result<()> {
        self.run("resume", &[], "").map(drop)
    }

    /// Moves it to the libvirt at `uri` while it runs.
    pub fn migrate(&self, uri: &str) -> Result<()> {
        let options = ["--live", "--persistent", "--auto-converge", "--desturi", uri];
        self.run("migrate", &options, "").map(drop)
    }

    /// Gives its name to the domain that has its UUID.
    pub fn take_name(&self) -> Result<()> {
        self.run("domrename", &["--new-name", &self.name], "").map(drop)
    }

    /// Takes a snapshot off libvirt's list, and leaves its images.
    pub fn unlist_snapshot(&self, name: &str) -> Result<()> {
        self.run("snapshot-delete", &["--metadata", "--snapshotname", name], "").map(drop)
    }

    /// Puts a snapshot whose images exist on libvirt's list.
    pub fn list_snapshot(&self, xml: &str) -> Result<()> {
        let mut options = vec!["--redefine", "--xmlfile", "/dev/stdin"];
        let is_current = Xml::parse(xml)?.field(&["active"]) == Some("1");
        options.extend(is_current.then_some("--current"));
        self.run("snapshot-create", &options, xml).map(drop)
    }

    fn read_own(&self, dir: &str) -> Result<Option<String>> {
        let path = self.file(dir, "xml");
        let Some(text) = read(&path)? else { return Ok(None) };
        let xml = Xml::parse(&text).with_context(|| format!("cannot read {}", path.display()))?;
        Ok(self.has_uuid(&xml.uuid()).then(|| xml.without_comment().to_owned() + "\n"))
    }
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;

    /// A dead libvirt counted as one that hangs, for as long as any process had its ID.
    #[test]
    fn only_the_lock_of_its_pid_file_shows_a_daemon() {
        let dir = Scratch::dir("driver-pid");
        let path = dir.path().join("driver.pid");
        assert!(!is_locked(&path).unwrap());
        std::fs::write(&path, std::process::id().to_string()).unwrap();
        assert!(!is_locked(&path).unwrap());
        let daemon = std::fs::File::options().write(true).open(&path).unwrap();
        assert!(lunfs_sys::ofd::try_lock(&daemon, 0).unwrap());
        assert!(is_locked(&path).unwrap());
    }
}
