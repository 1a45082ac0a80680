//! The disks of a backup, and their snapshot at one instant.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::request::{self, SnapshotName};
use lunfs_client::control;
use lunfs_client::disk::{Disk, call};
use lunfs_client::failure::{is_no_disk, is_too_old};
use lunfs_ha::definition::{Layer, Place, Xml, child, exported_file};
use lunfs_ha::virsh;
use lunfs_mover::supply::volume_of;
use lunfs_pool::{resolve, series};
use lunfs_sys::text::{decode, encode};
use lunfs_sys::{HostError, Mount};
use lunfs_terminal::out::errln;

use crate::manifest::Stored;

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
    /// The path of each in the backup.
    pub paths: Vec<String>,
    /// Their domain.
    pub domain: Option<Domain>,
}

/// A domain of libvirt.
pub struct Domain {
    /// Its name.
    pub name: String,
    /// Its definition.
    pub xml: String,
    /// How the definition names each disk, which may be through a link.
    pub files: Vec<Stored>,
    /// The path and the contents of its UEFI variables.
    pub nvram: Option<(String, Vec<u8>)>,
    uuid: Option<String>,
    is_running: bool,
    has_agent: bool,
}

/// The domains that run on this machine.
pub fn running_domains() -> Result<Vec<String>> {
    let names = virsh::run(&["list", "--name"], "")?;
    Ok(names.lines().map(str::trim).filter(|name| !name.is_empty()).map(Into::into).collect())
}

/// A path as the name of a backup, even if its file is gone.
pub fn absolute(path: &str) -> String {
    let path = std::path::absolute(resolve::name(decode(path).as_ref())).unwrap_or_default();
    if let Some(Ok((_, name))) = path.is_symlink().then(|| series::find(&path)) {
        return name;
    }
    let resolve =
        |start: &Path| Some(start.canonicalize().ok()?.join(path.strip_prefix(start).ok()?));
    encode(path.ancestors().find_map(resolve).unwrap_or_default().components().as_path())
}

/// Whether an error says that no file has a path, or can have it.
pub fn is_absent(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidFilename, NotADirectory, NotFound};
    matches!(error.kind(), NotFound | NotADirectory | InvalidFilename)
}

/// The file at a path. `None`: there is none, or it is on no writable mount of a volume.
pub fn on_volume(path: &Path) -> Result<Option<Disk>> {
    let find = || -> Result<Option<Disk>> {
        let mount = control::containing_mount(&path.canonicalize()?)?;
        mount.filter(|mount| !mount.is_read_only()).map(|_| Disk::find(path)).transpose()
    };
    match find() {
        Err(why) if why.root_cause().downcast_ref().is_some_and(is_absent) => Ok(None),
        found => found.with_context(|| format!("cannot access {}", encode(path))),
    }
}

/// The reply to a request about a disk. `None`: its daemon has answered that there is no such disk.
pub fn if_disk<T>(reply: Result<T>) -> Result<Option<T>> {
    match reply {
        Err(why) if is_no_disk(&why) => Ok(None),
        reply => reply.map(Some),
    }
}

/// The identity of the volume on which a path is or would be.
pub fn volume_at(path: &str) -> Result<Option<String>> {
    let path = PathBuf::from(decode(path));
    let dir = path.ancestors().find(|ancestor| path.is_absolute() && ancestor.is_dir());
    let Some(dir) = dir else { return Ok(None) };
    if_mounted(control::file_to_change(dir))?.map(|(mount, _)| volume_of(&mount)).transpose()
}

/// The result of a lookup. `None`: it has found that its path leads to no volume.
fn if_mounted<T>(lookup: lunfs_sys::Result<T>) -> Result<Option<T>> {
    let is_answer = |why: &HostError| {
        !why.is_timeout() && why.kind().is_none_or(|kind| is_absent(&kind.into()))
    };
    match lookup {
        Err(why) if is_answer(&why) => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// The identity of the volume or the domain that has a backup's name now. `None` also after an
/// error: the user must then choose among the series of that name.
pub fn owner_of(name: &str) -> Option<String> {
    if name.starts_with('/') {
        return series::owner(name).ok()?.or_else(|| volume_at(name).ok()?);
    }
    let xml = virsh::run(&["dumpxml", "--domain", name], "").ok()?;
    Xml::parse(&xml).ok()?.text("uuid").map(Into::into)
}

/// The file behind a disk or the UEFI variables.
fn file_of(layer: &Layer<'_>) -> Result<PathBuf> {
    let on_mount = |path: &str| Ok(exported_file(path).unwrap_or(path).into());
    match layer.place {
        Place::File(path) => on_mount(path),
        Place::Volume(pool, volume) => {
            let path = virsh::run(&["vol-path", "--pool", pool, "--vol", volume], "")?;
            on_mount(path.trim_end_matches('\n'))
        }
        Place::Socket(socket) => {
            exported_at(socket)?.with_context(|| format!("no lunfs volume is exported at {socket}"))
        }
        Place::Other => bail!("it is neither a file nor an export"),
    }
}

/// The disk that a daemon of this machine exports at a socket.
fn exported_at(socket: &str) -> Result<Option<PathBuf>> {
    first_found(control::lunfs_mounts()?.iter().map(|mount| exported_by(mount, socket)))
        .with_context(|| format!("cannot find the export at {socket}"))
}

fn exported_by(mount: &Mount, socket: &str) -> Result<Option<PathBuf>> {
    let exports = match call(mount, request::FindExports { key: socket.into() }) {
        Err(why) if is_too_old(&why) => return Ok(None),
        exports => exports?,
    };
    let found = exports.into_iter().find_map(|export| export.path.zip(export.settings));
    let Some((path, settings)) = found else { return Ok(None) };
    let file = mount.point.join(decode(&path));
    ensure!(Disk::find(&file)?.history()?.inode == settings.inode, "its file was renamed");
    let located = lunfs_pool::locate(&file)?;
    Ok(Some(located.map_or(file, |located| located.named.pool.path(&located.named.name))))
}

/// The first thing that a search has found. A failed search hides no other, but `None` means that
/// all have succeeded.
fn first_found<T>(searches: impl IntoIterator<Item = Result<Option<T>>>) -> Result<Option<T>> {
    let mut nothing = Ok(None);
    for search in searches {
        match search {
            Ok(Some(found)) => return Ok(Some(found)),
            failed_or_empty => nothing = nothing.and(failed_or_empty),
        }
    }
    nothing
}

/// The disk, and how the definition names it.
fn disk_of(layer: &Layer<'_>) -> Result<Option<(Disk, Stored)>> {
    let (disk, name) = (layer.node, layer.target().unwrap_or_default());
    // libvirt itself gives snapshot='no' to every disk on vhost-user.
    let is_ours = || match layer.place {
        Place::Socket(socket) if disk.attribute("type") == Some("vhostuser") => {
            exported_at(socket).map(|file| file.is_some())
        }
        _ => Ok(false),
    };
    if disk.attribute("snapshot") == Some("no") && !is_ours()? {
        errln!("the disk {name} has snapshot='no', and is left out");
        return Ok(None);
    }
    let mut named = Stored { named: layer.file().map(Into::into), ..Stored::default() };
    if let Place::Volume(pool, volume) = layer.place {
        named.pooled = Some((pool.into(), volume.into()));
    }
    let find = || {
        let backing = child(disk, "backingStore").and_then(|store| child(store, "source"));
        ensure!(backing.is_none(), "it has a backing file");
        let (found, path) = series::find(&file_of(layer)?)?;
        found.history().map(|_| Some((found, Stored { path, ..named })))
    };
    find().with_context(|| {
        format!("its disk {name} cannot be backed up (snapshot='no' leaves it out)")
    })
}

/// The path and the contents of the UEFI variables. A domain that has never run has none.
fn nvram_of(xml: &Xml<'_>, is_running: bool) -> Result<Option<(String, Vec<u8>)>> {
    let Some(layer) = xml.layers().find(|layer| layer.node.has_tag_name("nvram")) else {
        return Ok(None);
    };
    let file = match file_of(&layer).map(|path| (series::real(&path), path)) {
        Ok((Err(error), path)) if lunfs_pool::is_missing(&error) => Ok(path),
        Ok((real, _)) => Ok(real?),
        Err(why) => Err(why),
    };
    match file {
        Ok(path) if path.try_exists()? => return Ok(Some((encode(&path), std::fs::read(path)?))),
        Ok(_) if !is_running => {}
        _ => errln!("the UEFI variables are in no file, and are left out"),
    }
    Ok(None)
}

impl Source {
    /// Disks of one mount.
    pub fn of_disks(paths: &[PathBuf]) -> Result<Source> {
        let (disks, paths): (Vec<_>, _) =
            paths.iter().map(|path| series::find(path)).collect::<Result<_>>()?;
        let is_together = disks.iter().all(|disk| disk.mount.device == disks[0].mount.device);
        ensure!(
            is_together,
            "disks of several mounts have no common instant: use --domain or --each"
        );
        Ok(Source { disks, paths, domain: None })
    }

    /// A domain of this machine's libvirt.
    pub fn of_domain(name: &str) -> Result<Source> {
        let live = virsh::run(&["dumpxml", "--domain", name], "")?;
        let options =
            ["dumpxml", "--inactive", "--security-info", "--migratable", "--domain", name];
        let (live, xml) = (Xml::parse(&live)?, virsh::run(&options, "")?);
        let found =
            live.layers().filter(Layer::is_disk).filter_map(|layer| disk_of(&layer).transpose());
        let mut found: Vec<_> = found.collect::<Result<_>>()?;
        // The disks that the domain gets at its next start.
        let is_new = |layer: &Layer<'_>| {
            layer.is_disk() && live.layers().all(|old| old.target() != layer.target())
        };
        for layer in Xml::parse(&xml)?.layers().filter(is_new) {
            let new = disk_of(&layer).inspect_err(|why| errln!("{name}: {why:#}")).ok();
            let new = new
                .flatten()
                .filter(|(new, _)| found.iter().all(|(old, _)| old.shown() != new.shown()));
            found.extend(new);
        }
        let (disks, files): (Vec<_>, Vec<_>) = found.into_iter().unzip();
        ensure!(!disks.is_empty(), "it has no disk on a lunfs volume");
        let is_running = virsh::run(&["domstate", "--domain", name], "")?.trim() == "running";
        let domain = Domain {
            name: name.into(),
            files,
            xml,
            nvram: nvram_of(&live, is_running).context("cannot read its UEFI variables")?,
            uuid: live.text("uuid").map(Into::into),
            is_running,
            has_agent: live.has_agent(),
        };
        let paths = domain.files.iter().map(|file| file.path.clone()).collect();
        Ok(Source { disks, paths, domain: Some(domain) })
    }

    /// The identity of its domain, or else of its volume.
    pub fn owner(&self) -> Result<String> {
        let uuid = self.domain.as_ref().and_then(|domain| domain.uuid.clone());
        let owner = if uuid.is_some() { uuid } else { series::owner(&self.paths[0])? };
        let owner = if owner.is_some() { owner } else { volume_at(&self.paths[0])? };
        owner.map_or_else(|| volume_of(&self.disks[0].mount), Ok)
    }

    /// Snapshots these disks under one name. Returns whether the guest's file systems were frozen.
    pub fn snapshot(&self, disks: &[&Disk], name: &str) -> Result<bool> {
        let mut mounts: BTreeMap<_, Vec<&Disk>> = BTreeMap::new();
        disks.iter().for_each(|disk| mounts.entry(disk.mount.device).or_default().push(disk));
        let running = self.domain.as_ref().filter(|domain| domain.is_running);
        let frozen = running
            .filter(|domain| domain.has_agent)
            .map(|domain| GuestPause::new(domain, "domfsfreeze", "domfsthaw"));
        let frozen = frozen.and_then(|frozen| {
            frozen.inspect_err(|why| errln!("the snapshot is as after a power loss: {why:#}")).ok()
        });
        // Two volumes have no common instant, unless the guest stands still.
        let paused = running
            .filter(|_| mounts.len() > 1)
            .map(|domain| GuestPause::new(domain, "suspend", "resume"));
        let paused = paused.transpose()?;
        for disks in mounts.values() {
            let all =
                disks.iter().map(|disk| SnapshotName { path: disk.path(), name: name.into() });
            disks[0].call(request::CreateSnapshots { all: all.collect() })?;
        }
        let is_frozen = frozen.is_some();
        [paused, frozen].into_iter().flatten().try_for_each(GuestPause::end).map(|()| is_frozen)
    }
}

/// Keeps a guest frozen or paused until it is dropped, or this process dies.
struct GuestPause {
    /// Runs [`RELEASE`].
    shell: Child,
    /// The command that it runs then, for messages.
    release: String,
}

impl GuestPause {
    fn new(domain: &Domain, begin: &str, end: &str) -> Result<GuestPause> {
        let mut shell = Command::new("sh");
        shell.args(["-c", RELEASE, end, &domain.name]).process_group(0);
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        // It ignores signals by then.
        std::io::Read::read_exact(child.stdout.as_mut().context("stdout is piped")?, &mut [0])?;
        let pause = GuestPause { shell: child, release: format!("virsh {end} {}", domain.name) };
        virsh::run(&[begin, "--domain", &domain.name], "").map(|_| pause)
    }

    fn end(mut self) -> Result<()> {
        ensure!(self.shell.wait()?.success(), "the guest may hang: `{}` has failed", self.release);
        Ok(())
    }
}

impl Drop for GuestPause {
    fn drop(&mut self) {
        // It has printed its own errors.
        drop(self.shell.wait());
    }
}

/// Whether a repository is a directory on the volume of one of these disks, and would be lost with
/// it.
pub fn shares_volume(location: &str, disks: &[Disk]) -> Result<bool> {
    let Some(volume) = volume_at(location)? else { return Ok(false) };
    for disk in disks {
        if volume_of(&disk.mount)? == volume {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use lunfs_api::{ErrorKind, Failure};

    use super::*;

    /// After a time-out, `archive` accepted a repository on the disk's own volume, and the backup
    /// of a moved disk joined another series, so that a restore gave the one before.
    #[test]
    fn a_failed_lookup_does_not_mean_that_a_path_is_on_no_volume() {
        let is_answer = |why| if_mounted::<()>(Err(why)).is_ok();
        assert!(is_answer(HostError::new("it is not on a mounted lunfs volume")));
        assert!(is_answer(HostError::io("it was removed", io::ErrorKind::NotFound)));
        assert!(!is_answer(HostError::timeout("its mount has not responded")));
        assert!(!is_answer(HostError::io("it is unreadable", rustix::io::Errno::IO)));
    }

    #[test]
    fn a_path_that_cannot_be_resolved_is_not_taken_for_absent() {
        let dir = std::env::temp_dir().join(format!("lunfs-backup-paths-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("plain"), "").unwrap();
        std::os::unix::fs::symlink("loop", dir.join("loop")).unwrap();
        let find = |name| on_volume(&dir.join(name)).map(|disk| disk.is_some()).ok();
        let found = ["plain", "gone", "gone/disk", "plain/disk", "loop"].map(find);
        fs::remove_dir_all(&dir).unwrap();
        assert_eq!(found, [Some(false), Some(false), Some(false), Some(false), None]);
    }

    #[test]
    fn only_a_daemon_can_say_that_there_is_no_disk() {
        let reply = |kind| HostError::of_daemon(Failure::new(kind, ""));
        for (error, is_answer) in [
            (reply(ErrorKind::NotADisk), true),
            (reply(ErrorKind::NotFound), true),
            (reply(ErrorKind::Io), false),
            (HostError::timeout("no response"), false),
            (HostError::io("no socket", io::ErrorKind::NotFound), false),
        ] {
            let shown = format!("{error:?}");
            assert_eq!(if_disk::<()>(Err(error.into())).is_ok(), is_answer, "{shown}");
        }
    }

    /// After a timeout, a disk on vhost-user passed for foreign, and its VM's backup lacked it.
    #[test]
    fn an_export_is_foreign_only_if_all_daemons_have_answered() {
        let silent = || Err(HostError::timeout("no response").into());
        assert_eq!(first_found([silent(), Ok(None), Ok(Some(1))]).unwrap(), Some(1));
        assert_eq!(first_found::<u8>([Ok(None), Ok(None)]).unwrap(), None);
        assert!(first_found([Ok(None), silent(), Ok(None)]).is_err());
    }
}
