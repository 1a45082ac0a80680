//! Prepares the files of a VM for its manager: announces the VM, and starts the exports.
//!
//! | module | purpose |
//! |---|---|
//! | [`backing`] | the backing chain of a qcow2 image |
//! | [`attachment`] | the export or link through which a VM opens one file |
//! | [`socket`] | the vhost-user-blk export of a disk |
//! | [`loop_device`] | the loop device of a file |

pub mod attachment;
pub mod backing;
pub mod loop_device;
pub mod socket;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::ErrorKind;
use lunfs_api::request::{self, Occasion};
use lunfs_client::failure::{is_reply, refusal, refuse, require};
use lunfs_client::location;
use lunfs_disks::finish;
use lunfs_format::xattr::SHARED_XATTR;
use lunfs_paths::resolve::{self, Resolved};
use lunfs_sys::FILE_EXPORTS;

use self::attachment::{Attachment, Content};
use self::loop_device::Device;

/// A file that a VM is about to open.
#[derive(Clone, Copy)]
pub struct AttachRequest<'a> {
    /// The file on a mount, or any of its names in a pool.
    pub path: &'a Path,
    /// What the file holds.
    pub content: Content,
    /// The announcement of a VM that takes no image locks.
    pub occasion: Option<Occasion>,
    /// Otherwise the VM gets the file on the mount.
    pub exports: bool,
}

/// A file that a VM may open now.
pub struct Attached {
    /// The path for the VM: a file export, or the file on the mount.
    pub path: String,
    /// Why the export has failed.
    pub warning: Option<String>,
    /// The loop device, if one was asked for and the file has or got one.
    pub device: Option<Device>,
}

/// Announces the VM, and starts the exports. Only a refused VM is a failure.
pub fn attach(request: &AttachRequest<'_>) -> Result<Attached> {
    let AttachRequest { path, content, occasion, exports } = *request;
    let path = &resolve::name(path);
    let real = &finish::usable(&std::path::absolute(path)?)?;
    resolve::trusted_file(real)?;
    require!(
        !real.is_dir(),
        Invalid,
        "{} is a directory, not the file of a VM",
        location::shown(path)
    );
    let attachment = attachment_of(path, real, content)?;
    // Before the announcement, which would take this process for the VM.
    let backing = attachment.backing();
    if occasion.is_some() {
        announce(real, occasion, content == Content::Tpm)?;
    }
    let export = || {
        backing?.iter().try_for_each(Attachment::start)?;
        attachment.export(real)
    };
    let (path, warning) = match exports.then(export) {
        Some(Ok(())) => (format!("{FILE_EXPORTS}{}", attachment.disk), None),
        Some(Err(why)) => {
            let has_stayed = finish::usable(Path::new(&attachment.disk))? == *real;
            require!(has_stayed, Busy, "{} has just moved; try again", attachment.disk);
            (location::shown(real), Some(format!("{:#}", attachment.unless_anchored(real, why)?)))
        }
        None => {
            attachment.unless_anchored(real, refusal!(Invalid, "exports are turned off"))?;
            (location::shown(real), None)
        }
    };
    Ok(Attached { path, warning, device: None })
}

/// Removes the loop devices, withdraws an announcement, and ends the export. That fails while the
/// export has clients. Returns the devices on the mount's file that are still in use.
pub fn detach(path: &Path) -> Result<Vec<Device>> {
    let remaining = loop_device::detach(path)?;
    let path = &resolve::name(path);
    if let Some(used) = remaining.iter().find(|device| device.is_on_export) {
        let node = used.attachment.node();
        refuse!(
            Busy,
            "{} is in use through the loop device {}, which ends with its last user: unmount it",
            location::shown(path),
            node.display()
        );
    }
    let real = &real_or_name(path);
    if real.try_exists()? {
        announce(real, None, false)?;
    }
    attachment_of(path, real, Content::Raw)?.end().context("`lunfs unexport` has failed")?;
    Ok(remaining)
}

/// An export ends even if its name no longer leads to one file.
fn real_or_name(name: &Path) -> PathBuf {
    resolve::locate(name).ok().flatten().map_or_else(|| name.into(), |located| located.path)
}

fn attachment_of(path: &Path, real: &Path, content: Content) -> Result<Attachment> {
    let disk = std::path::absolute(path)?.into_os_string().into_string();
    let disk = disk.ok().context("the path is not UTF-8")?;
    // After an error the export admits one writer only, which is the safe side.
    let is_shared = rustix::fs::getxattr(real, SHARED_XATTR, &mut [0; 0]).is_ok();
    Ok(Attachment { disk, content, is_shared, is_exclusive: true })
}

fn announce(path: &Path, occasion: Option<Occasion>, tpm: bool) -> Result<()> {
    let Resolved { mount, inside: path } = resolve::trusted_file(path)?;
    match location::call(&mount, request::AnnounceVm { path, occasion, tpm }) {
        // A read-only mount admits no VM, so none needs to be withdrawn.
        Err(why) if occasion.is_none() && is_reply(&why, &ErrorKind::ReadOnly) => Ok(()),
        announced => announced.map(drop),
    }
}
