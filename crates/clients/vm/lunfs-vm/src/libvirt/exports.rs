//! The exports of libvirt's domains.
//!
//! A hook cannot change a domain at its start. So the domain names the path of the export, and the
//! hook puts the export there. In place of a file export, that may be a link to the mount.

use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::ErrorKind;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{failure_of, is_no_disk, refuse, require};
use lunfs_client::local_files::read_note;
use lunfs_client::terminal::out::errln;
use lunfs_disks::finish;
use lunfs_format::xattr::SHARED_XATTR;
use lunfs_paths::{resolve, series};
use lunfs_rules::advice;
use lunfs_sys::SOCKET_EXPORTS;

use super::domain::{Domain, running};
use super::pools::{self, PoolKind};
use super::switch::{self, Below, Source};
use super::xml::Xml;
use super::{sectors, snapshot_guard, state, users, vhost};
use crate::attach::attachment::{Attachment, Content};
use crate::attach::backing::{Backing, chain_of};
use crate::attach::socket::{self, Start};
use crate::manager::Preferred;
use crate::vm::{self, File, Role, ensure_settled};

/// Has `1` if SELinux is enforced.
const ENFORCING: &str = "/sys/fs/selinux/enforce";

/// Switches the files of a domain or a disk that are on volumes to their exports.
pub fn with_exports(xml: &str) -> Result<String> {
    sectors::adapted(&switch::with_exports(xml, &Volumes { warns: true })?)
}

/// Switches the exported disks of a domain or a disk to an attachment.
pub fn with_attachment(xml: &str, attachment: Preferred) -> Result<String> {
    match attachment {
        Preferred::File => vhost::without_sockets(xml, &Volumes { warns: true }),
        Preferred::VhostUserBlk => {
            if has_selinux()? {
                errln!("warning: the VM hangs unless SELinux lets QEMU use {SOCKET_EXPORTS}");
            }
            vhost::with_sockets(xml, &Volumes { warns: true })
        }
    }
}

fn has_selinux() -> Result<bool> {
    Ok(read_note(ENFORCING.as_ref())?.is_some_and(|setting| setting.trim() == "1"))
}

/// Both, but silent about the files that are yet to be created.
pub(super) fn for_new_domain(xml: &str, attachment: Option<Preferred>) -> Result<String> {
    // A backup product may rely on the file exports that a domain has.
    let old = Xml::parse(xml)?;
    let is_exported = |disk: &File| {
        disk.role == Role::Disk && matches!(disk.attachment, vm::Attachment::Export(_))
    };
    let keeps_file = old.vhost_disks().next().is_none() && old.files().iter().any(is_exported);
    let attachment = attachment.or(keeps_file.then_some(Preferred::File));
    let xml = sectors::adapted(&switch::with_exports(xml, &Volumes { warns: false })?)?;
    if attachment.is_none() && has_selinux()? {
        errln!("its disks get file exports: SELinux would keep QEMU from the sockets of lunfs");
        return Ok(xml);
    }
    with_attachment(&xml, attachment.unwrap_or(Preferred::VhostUserBlk))
}

/// Switches all exports of a domain or a disk to their files on the mount.
pub fn with_mount(xml: &str) -> Result<String> {
    switch::with_mount(&with_attachment(xml, Preferred::File)?, on_mount)
}

/// Where a file is now, for a domain that opens it without the hook.
fn on_mount(path: &str) -> Result<String> {
    match lunfs_paths::pool::locate(Path::new(path)) {
        Ok(Some(found)) => Ok(found.path.to_str().context("its path is not UTF-8")?.into()),
        Err(error) if !lunfs_paths::pool::is_missing(&error) => Err(resolve::typed(error)),
        _ => Ok(path.into()),
    }
}

struct Volumes {
    warns: bool,
}

impl switch::Files for Volumes {
    /// A path in a pool that cannot be looked up counts too, and `chain_of` then says why.
    fn is_on_volume(&self, path: &str) -> bool {
        resolve::as_written(Path::new(path)).is_ok_and(|found| found.is_some())
            || !matches!(lunfs_paths::pool::locate(Path::new(path)), Ok(None))
    }

    fn directory_of(&self, pool: &str) -> Result<Option<String>> {
        Ok(if let PoolKind::Directory(dir) = pools::kind(pool)? { Some(dir) } else { None })
    }

    fn chain_of(&self, path: &str, content: Content) -> Result<Vec<Backing>> {
        require!(finish::usable(Path::new(path))?.is_file(), Failed, "it does not exist yet");
        if content == Content::Qcow2 { chain_of(path) } else { Ok(Vec::new()) }
    }

    fn place(&self, path: &str) -> Result<String> {
        let placed = series::place(Path::new(path), 0)?;
        Ok(placed.to_str().context("its path is not UTF-8")?.into())
    }

    fn warn(&self, path: &str, why: &str) {
        if self.warns {
            errln!("{path} stays on the mount, and so prevents `lunfs restart`: {why}");
        }
    }

    fn examine_shareable(&self, path: &str) {
        // After an error the advice does no harm.
        if !resolve::disk(Path::new(path)).and_then(|disk| disk.is_anchored()).unwrap_or(false) {
            errln!(
                "{path} is shareable, but not anchored, so its guests wait for each other or get \
                 I/O errors: run {share} before they start",
                share = advice!("lunfs disk share --anchor {}", path)
            );
        }
    }
}

impl vhost::Disks for Volumes {
    fn ensure_fit(&self, path: &str) -> Result<()> {
        let disk = Disk::find(&finish::usable(Path::new(path))?)?;
        match disk.history() {
            Err(error) if is_no_disk(&error) => {
                refuse!(Unsupported, "it is a plain file, which `lunfs disk convert` makes a disk")
            }
            history => history?,
        };
        require!(disk.xattr(SHARED_XATTR)?.is_none(), Unsupported, "it is a shared disk");
        Ok(())
    }

    fn serial_of(&self, path: &str) -> Result<String> {
        Disk::find(&finish::usable(Path::new(path))?)?.serial()
    }

    fn keeps(&self, path: &str, why: &str) {
        errln!("{path} keeps its file export: {why}");
    }
}

/// Whether a domain names any export.
pub fn has_any(xml: &str) -> Result<bool> {
    Ok(Xml::parse(xml)?.vhost_disks().next().is_some() || !switch::sources(xml)?.is_empty())
}

/// Starts the exports that a domain or a disk names. Its sockets belong to the user of
/// `start`, or else to that of its QEMU.
pub fn start(xml: &str, start: Start<'_>) -> Result<()> {
    let parsed = Xml::parse(xml)?;
    // A migration cannot change what its guest sees, and refusing it would protect nothing.
    if !start.is_incoming {
        sectors::ensure_adapted(&parsed)?;
    }
    snapshot_guard::prepare(&parsed)?;
    for layer in parsed.layers() {
        let Some(disk) = layer.vhost_disk() else { continue };
        let user = start.user.map_or_else(|| users::of_qemu(&parsed), |user| Ok(Some(user)))?;
        let start = Start { user, ..start };
        let started = vhost::ensure_reconnects(&layer).and_then(|()| socket::start(disk, start));
        started.with_context(|| format!("cannot export {disk} by vhost-user-blk"))?;
    }
    for Source { attachment, below } in switch::sources(xml)? {
        attachment.start()?;
        if attachment.content == Content::Tpm {
            state::give_to_swtpm(&attachment.path()?)?;
        }
        match below {
            Below::Header => attachment.backing()?.iter().try_for_each(Attachment::start)?,
            Below::Export(named) => ensure_backing_file(&attachment.disk, &named)?,
            Below::Other => {}
        }
    }
    Ok(())
}

/// Fails if some disks of a domain may be rolled back, and others not. Its exports have started, so
/// a rollback that begins later is refused.
pub fn ensure_no_rollback(xml: &str) -> Result<()> {
    let xml = Xml::parse(xml)?;
    for file in xml.files().iter().filter(|file| file.role == Role::Disk) {
        // QEMU reports a file that cannot be looked up.
        if let Ok(Some(_)) = file.on_volume()
            && let Ok((disk, _)) = file.find().and_then(|path| series::find(&path))
        {
            ensure_settled(xml.name(), &disk)?;
        }
    }
    Ok(())
}

/// The sockets of a running domain at which nothing is exported. Its guest waits there.
pub fn unserved(xml: &Xml<'_>) -> Vec<String> {
    xml.sockets().filter(|path| socket::is_unserved(path)).collect()
}

/// The same for all running domains. Only root can read them, and gets any.
pub fn all_unserved() -> Result<Vec<String>> {
    let mut all = Vec::new();
    if !rustix::process::geteuid().is_root() || !Path::new(SOCKET_EXPORTS).try_exists()? {
        return Ok(all);
    }
    for name in running() {
        let domain = Domain { name, ..Domain::default() };
        let Some(status) = domain.status()? else { continue };
        all.extend(unserved(&Xml::parse(&status)?).into_iter().filter(|_| domain.is_running()));
    }
    Ok(all)
}

/// libvirt prefers the XML to the header, so an image that was replaced or rebased since
/// `libvirt-xml` would show another file's data.
fn ensure_backing_file(image: &str, named: &str) -> Result<()> {
    let own = chain_of(image)?.into_iter().next().map(|backing| backing.path);
    require!(
        own.as_deref().map(|own| is_same_file(own, named)).transpose()? == Some(true),
        Invalid,
        "the domain gives {image} the backing file {named}, but the image names {}: remove its \
         <backingStore>, and run `lunfs libvirt-xml` again",
        own.as_deref().unwrap_or("none")
    );
    Ok(())
}

/// Two missing files count as the same, since the start of that export then names the cause.
fn is_same_file(one: &str, other: &str) -> Result<bool> {
    let real = |path: &str| match finish::usable(Path::new(path))
        .and_then(|usable| Ok(usable.canonicalize()?))
    {
        Err(error) if failure_of(&error).kind == ErrorKind::NotFound => Ok(None),
        real => real.map(Some).with_context(|| format!("cannot find {path}")),
    };
    Ok(real(one)? == real(other)?)
}

/// Ends the exports of a domain that has ended. The failures of single ones are only printed.
pub fn end(xml: &str) -> Result<()> {
    for disk in Xml::parse(xml)?.layers().filter_map(|layer| layer.vhost_disk()) {
        socket::end(disk).unwrap_or_else(|e| errln!("{e:#}"));
    }
    for Source { attachment, .. } in switch::sources(xml)? {
        attachment.end().unwrap_or_else(|e| errln!("{e:#}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backing_files_that_cannot_be_looked_up_are_not_the_same() {
        assert!(is_same_file("/dev/null", "/dev/./null").unwrap());
        assert!(!is_same_file("/dev/null", "/proc/missing").unwrap());
        is_same_file("/dev/null/one", "/dev/null/other").unwrap_err();
    }
}
