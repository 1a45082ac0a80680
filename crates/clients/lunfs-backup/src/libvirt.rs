//! The disks and the definition of a domain of this machine's libvirt.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::request;
use lunfs_client::control;
use lunfs_client::disk::{Disk, call};
use lunfs_client::failure::is_too_old;
use lunfs_disks::list::ANCHORED;
use lunfs_ha::definition::{Layer, Place, TpmState, Xml, child, exported_file};
use lunfs_ha::virsh;
use lunfs_paths::series;
use lunfs_sys::Mount;
use lunfs_sys::text::{decode, encode};
use lunfs_terminal::out::errln;

use crate::manifest::{DEFINITION, Definition, NVRAM, Stored, TPM};
use crate::pause::{Pause, Pauses};
use crate::source::{Source, Vm};

/// How often a small file is read until two readings agree.
const READINGS_MAX: u32 = 100;

/// The domains that run on this machine.
pub fn running_domains() -> Result<Vec<String>> {
    let names = virsh::run(&["list", "--name"], "")?;
    Ok(names.lines().map(str::trim).filter(|name| !name.is_empty()).map(Into::into).collect())
}

/// The UUID of a domain. `None` also after an error.
pub fn uuid_of(name: &str) -> Option<String> {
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
        found.history()?;
        if found.is_anchored()? {
            errln!("the disk {name} is {ANCHORED}");
            return Ok(None);
        }
        Ok(Some((found, Stored { path, ..named })))
    };
    find().with_context(|| {
        format!("its disk {name} cannot be backed up (snapshot='no' leaves it out)")
    })
}

/// The path and the contents of a small file, on whichever member of a pool it is. `None`: there is
/// no such file.
fn read_settled(path: PathBuf) -> Result<Option<(String, Vec<u8>)>> {
    let path = match series::real(&path) {
        Err(error) if lunfs_pool::is_missing(&error) => path,
        real => real?,
    };
    if !path.try_exists()? {
        return Ok(None);
    }
    // Its VM may be rewriting it in place.
    let mut last = std::fs::read(&path)?;
    for _ in 0..READINGS_MAX {
        let again = std::fs::read(&path)?;
        if std::mem::replace(&mut last, again) == last {
            return Ok(Some((encode(&path), last)));
        }
    }
    bail!("{} keeps changing", encode(&path))
}

/// The path and the contents of the UEFI variables. A domain that has never run has none.
fn nvram_of(xml: &Xml<'_>, is_running: bool) -> Result<Option<(String, Vec<u8>)>> {
    let Some(layer) = xml.layers().find(|layer| layer.node.has_tag_name("nvram")) else {
        return Ok(None);
    };
    let (is_file, found) = match file_of(&layer) {
        Ok(path) => (true, read_settled(path)?),
        Err(_) => (false, None),
    };
    if found.is_none() && (is_running || !is_file) {
        errln!("the UEFI variables are in no file, and are left out");
    }
    Ok(found)
}

/// The permanent state of an emulated TPM. It may be on another machine that has run the domain.
fn tpm_of(xml: &Xml<'_>) -> Result<Option<Vec<u8>>> {
    let named = || {
        let layer = xml.layers().find(|layer| layer.node.has_tag_name("backend"));
        file_of(&layer.context("its source has no path")?)
    };
    let path = match xml.tpm_state() {
        None => return Ok(None),
        Some(TpmState::Local(path)) => path.into(),
        Some(TpmState::InDirectory(name)) => named()?.join(name),
        Some(TpmState::File) => named()?,
    };
    let found = read_settled(path.clone())?;
    if found.is_none() {
        errln!("the state of the TPM is not at {}, and is left out", encode(path));
    }
    Ok(found.map(|(_, bytes)| bytes))
}

/// A domain of this machine's libvirt.
pub fn source(name: &str) -> Result<Source> {
    let live = virsh::run(&["dumpxml", "--domain", name], "")?;
    let options = ["dumpxml", "--inactive", "--security-info", "--migratable", "--domain", name];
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
    let (disks, named): (Vec<_>, Vec<_>) = found.into_iter().unzip();
    let is_running = virsh::run(&["domstate", "--domain", name], "")?.trim() == "running";
    let nvram = nvram_of(&live, is_running).context("cannot read its UEFI variables")?;
    let tpm = tpm_of(&live).context("cannot read the state of its TPM")?;
    let (nvram, variables) = nvram.unzip();
    let files = [(DEFINITION, Some(xml.into())), (NVRAM, variables), (TPM, tpm)].into_iter();
    let files = files.filter_map(|(path, bytes)| Some((path.into(), bytes?))).collect();
    let pauses = if is_running { pauses_of(name, live.has_agent()) } else { Pauses::default() };
    let vm = Vm {
        definition: Definition { name: name.into(), vmid: None, files },
        disks: named,
        nvram,
        uuid: live.text("uuid").map(Into::into),
        pauses: Box::new(move || Ok(pauses.clone())),
    };
    Source::of_vm(vm, disks)
}

fn pauses_of(name: &str, has_agent: bool) -> Pauses {
    let virsh = |verb: &str| {
        let words = ["virsh", "--quiet", "--connect", "qemu:///system", verb, "--domain", name];
        words.map(String::from).into()
    };
    Pauses {
        freeze: has_agent.then(|| Pause::of("domfsfreeze", "domfsthaw", virsh)),
        suspend: Some(Pause::of("suspend", "resume", virsh)),
    }
}

#[cfg(test)]
mod tests {
    use lunfs_sys::HostError;

    use super::*;

    /// After a timeout, a disk on vhost-user passed for foreign, and its VM's backup lacked it.
    #[test]
    fn an_export_is_foreign_only_if_all_daemons_have_answered() {
        let silent = || Err(HostError::timeout("no response").into());
        assert_eq!(first_found([silent(), Ok(None), Ok(Some(1))]).unwrap(), Some(1));
        assert_eq!(first_found::<u8>([Ok(None), Ok(None)]).unwrap(), None);
        assert!(first_found([Ok(None), silent(), Ok(None)]).is_err());
    }
}
