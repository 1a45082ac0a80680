//! The disks of a backup, and their snapshot at one instant.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::request::{self, SnapshotName};
use lunfs_ha::virsh;
use lunfs_host::control;
use lunfs_host::export::FILE_EXPORTS;
use lunfs_host::sys::text::decode;
use lunfs_mover::disk::{Disk, call};
use roxmltree::{Document, Node};

use crate::output::warn;

/// Undoes a freeze or a pause when its input ends, however the backup has ended. libvirt may
/// refuse that while it restarts, or while the freeze is still at work.
const RELEASE: &str = r#"trap '' HUP INT TERM PIPE; echo; read -r line
for attempt in 1 2 3 4 5 6 7 8 9 10 11 12; do
    timeout -s KILL 5m virsh --quiet --connect qemu:///system "$0" --domain "$1" >/dev/null && exit
    sleep 2
done
exit 1"#;

/// What one backup holds.
pub struct Source {
    /// Its disks.
    pub disks: Vec<Disk>,
    /// Their domain.
    pub domain: Option<Domain>,
}

/// A domain of libvirt.
pub struct Domain {
    /// Its name.
    pub name: String,
    /// Its definition.
    pub xml: String,
    /// How that names the file of each disk, which may be through a link.
    pub files: Vec<Option<String>>,
    /// The path and the contents of its UEFI variables.
    pub nvram: Option<(String, Vec<u8>)>,
    is_running: bool,
    has_agent: bool,
}

/// The domains that run on this machine.
pub fn running_domains() -> Result<Vec<String>> {
    let names = virsh::run(&["list", "--name"], "")?;
    Ok(names.lines().map(str::trim).filter(|name| !name.is_empty()).map(Into::into).collect())
}

fn child<'a, 'x>(node: Node<'a, 'x>, name: &str) -> Option<Node<'a, 'x>> {
    node.children().find(|it| it.has_tag_name(name))
}

/// The file behind the `<source>` of a disk.
fn file_of(source: Node<'_, '_>) -> Result<PathBuf> {
    if let Some(file) = source.attribute("file") {
        return Ok(file.strip_prefix(FILE_EXPORTS).unwrap_or(file).into());
    }
    let socket = source.attribute("path").or_else(|| child(source, "host")?.attribute("socket"));
    let socket = socket.context("it is neither a file nor an export")?;
    for mount in control::lunfs_mounts()? {
        let found = call(&mount, request::FindExports { key: socket.into() }).unwrap_or_default();
        if let Some((path, settings)) = found.into_iter().find_map(|it| it.path.zip(it.settings)) {
            let file = mount.point.join(decode(&path));
            ensure!(Disk::find(&file)?.history()?.inode == settings.inode, "its file was renamed");
            return Ok(file);
        }
    }
    bail!("no lunfs volume is exported at {socket}")
}

/// The disk, and the file that the definition names, if any.
fn disk_of(disk: Node<'_, '_>) -> Result<Option<(Disk, Option<String>)>> {
    let name = child(disk, "target").and_then(|it| it.attribute("dev")).unwrap_or_default();
    let is_medium = disk.attribute("device").is_some_and(|it| matches!(it, "cdrom" | "floppy"));
    let Some(source) = child(disk, "source").filter(|_| !is_medium) else { return Ok(None) };
    // libvirt itself gives this attribute to every disk on vhost-user.
    let is_ours = disk.attribute("type") == Some("vhostuser") && file_of(source).is_ok();
    if disk.attribute("snapshot") == Some("no") && !is_ours {
        warn(&format!("the disk {name} has snapshot='no', and is left out"));
        return Ok(None);
    }
    let named =
        source.attribute("file").map(|it| it.strip_prefix(FILE_EXPORTS).unwrap_or(it).into());
    let find = || {
        let backing = child(disk, "backingStore").and_then(|it| child(it, "source"));
        ensure!(backing.is_none(), "it has a backing file");
        let found = Disk::find(&file_of(source)?)?;
        found.history().map(|_| Some((found, named)))
    };
    find().with_context(|| {
        format!("its disk {name} cannot be backed up (snapshot='no' leaves it out)")
    })
}

impl Source {
    /// Disks of one mount.
    pub fn of_disks(paths: &[PathBuf]) -> Result<Source> {
        let disks = paths.iter().map(|path| Disk::find(path)).collect::<Result<Vec<_>>>()?;
        let is_together = disks.iter().all(|disk| disk.mount.device == disks[0].mount.device);
        ensure!(
            is_together,
            "disks of several mounts have no common instant: use --domain or --each"
        );
        Ok(Source { disks, domain: None })
    }

    /// A domain of this machine's libvirt.
    pub fn of_domain(name: &str) -> Result<Source> {
        let live = virsh::run(&["dumpxml", "--domain", name], "")?;
        let live = Document::parse(&live).context("virsh printed no XML")?;
        let all = |tag| live.descendants().filter(move |it| it.has_tag_name(tag));
        let found = all("disk").filter_map(|disk| disk_of(disk).transpose());
        let (disks, files): (Vec<_>, Vec<_>) = found.collect::<Result<_>>()?;
        ensure!(!disks.is_empty(), "it has no disk on a lunfs volume");
        let is_agent = |it: Node<'_, '_>| {
            (it.attribute("name"), it.attribute("state"))
                == (Some("org.qemu.guest_agent.0"), Some("connected"))
        };
        let nvram = all("nvram")
            .find_map(|it| it.text())
            .map(|it| it.trim().strip_prefix(FILE_EXPORTS).unwrap_or(it.trim()))
            .filter(|it| Path::new(it).exists());
        let read = |path: &str| Ok::<_, std::io::Error>((path.into(), std::fs::read(path)?));
        let options =
            ["dumpxml", "--inactive", "--security-info", "--migratable", "--domain", name];
        let domain = Domain {
            name: name.into(),
            files,
            xml: virsh::run(&options, "")?,
            nvram: nvram.map(read).transpose().context("cannot read its UEFI variables")?,
            is_running: virsh::run(&["domstate", "--domain", name], "")?.trim() == "running",
            has_agent: all("target").any(is_agent),
        };
        Ok(Source { disks, domain: Some(domain) })
    }

    /// Snapshots these disks under one name. Returns whether the guest's file systems were frozen.
    pub fn snapshot(&self, disks: &[&Disk], name: &str) -> Result<bool> {
        let mut mounts: BTreeMap<_, Vec<&Disk>> = BTreeMap::new();
        disks.iter().for_each(|disk| mounts.entry(disk.mount.device).or_default().push(disk));
        let running = self.domain.as_ref().filter(|domain| domain.is_running);
        let frozen =
            running.filter(|it| it.has_agent).map(|it| Still::new(it, "domfsfreeze", "domfsthaw"));
        let frozen = frozen.and_then(|frozen| {
            frozen
                .inspect_err(|why| warn(&format!("the backup is as after a power loss: {why:#}")))
                .ok()
        });
        // Two volumes have no common instant, unless the guest stands still.
        let paused =
            running.filter(|_| mounts.len() > 1).map(|it| Still::new(it, "suspend", "resume"));
        let paused = paused.transpose()?;
        for disks in mounts.values() {
            let all =
                disks.iter().map(|disk| SnapshotName { path: disk.path(), name: name.into() });
            disks[0].call(request::CreateSnapshots { all: all.collect() })?;
        }
        let is_frozen = frozen.is_some();
        [paused, frozen].into_iter().flatten().try_for_each(Still::end).map(|()| is_frozen)
    }
}

/// Keeps a guest frozen or paused until it is dropped, or this process dies.
struct Still(Child, String);

impl Still {
    fn new(domain: &Domain, begin: &str, end: &str) -> Result<Still> {
        let mut shell = Command::new("sh");
        shell.args(["-c", RELEASE, end, &domain.name]).process_group(0);
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        // It ignores signals by then.
        std::io::Read::read_exact(child.stdout.as_mut().context("stdout is piped")?, &mut [0])?;
        let still = Still(child, format!("virsh {end} {}", domain.name));
        virsh::run(&[begin, "--domain", &domain.name], "").map(|_| still)
    }

    fn end(mut self) -> Result<()> {
        ensure!(self.0.wait()?.success(), "the guest may hang: `{}` has failed", self.1);
        Ok(())
    }
}

impl Drop for Still {
    fn drop(&mut self) {
        // It has printed its own errors.
        drop(self.0.wait());
    }
}
