//! A VM and its files, whichever manager has it.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_client::control;
use lunfs_client::disk::{Disk, call};
use lunfs_client::failure::{if_found, refuse, require};
use lunfs_format::xattr::ROLLBACK_XATTR;
use lunfs_paths::resolve::{self, Resolved};
use lunfs_paths::series;
use lunfs_rules::advice;
use lunfs_sys::Mount;
use lunfs_sys::text::{decode, encode};

/// Begins the name of the snapshot that a restore takes of the present state.
pub const BEFORE_RESTORE: &str = "before-restore-";
/// Follows that name in the mark of a disk which the restore has created. No name has it.
pub const CREATED: &str = "@";

/// A domain of libvirt, or a VM of Proxmox VE.
#[derive(Clone, Debug, Default)]
pub struct Vm {
    /// The name of a domain, or `vm/ID`. No domain has a slash in its own.
    pub name: String,
    /// Its ID in Proxmox VE.
    pub vmid: Option<u32>,
    /// Tells it from an earlier VM of its name.
    pub uuid: Option<String>,
    /// Its XML or its configuration, for its next start.
    pub definition: String,
    /// The rules of its firewall in Proxmox VE.
    pub firewall: Option<String>,
    /// Its guest has an agent that may freeze its file systems.
    pub has_agent: bool,
    /// The files that it uses now.
    pub files: Vec<File>,
    /// The further disks that it gets at its next start.
    pub pending: Vec<File>,
    /// It is described by its record, and does not run on this machine.
    pub is_absent: bool,
}

/// Anything that a VM reads or writes on storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The name of its drive in the VM, such as `vda` or `scsi0`; empty if it is no drive.
    pub key: String,
    /// What it holds.
    pub role: Role,
    /// How the VM reaches it.
    pub attachment: Attachment,
    /// The pool or storage of the manager, and its name there, if the VM names it so.
    pub stored_as: Option<(String, String)>,
    /// The guest writes it.
    pub is_written: bool,
    /// The VM also starts without it.
    pub is_optional: bool,
    /// Its definition leaves it out of backups.
    pub is_excluded: bool,
}

/// What a file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A disk of the guest.
    Disk,
    /// An image that the disk of the same key builds on.
    Backing,
    /// A CD, a floppy or a cloud-init drive.
    Medium,
    /// The variables of UEFI.
    Variables,
    /// The permanent state of a TPM.
    Tpm,
    /// Firmware, a kernel or a shared directory. It never has an export.
    Other,
}

/// How a VM reaches a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attachment {
    /// Through the export that its manager starts for this path, as a file or by vhost-user-blk.
    /// That follows the file when it moves.
    Export(String),
    /// By this path, which may be on no volume.
    Direct(String),
    /// Through this socket of NBD.
    Nbd(String),
    /// Through this socket of vhost-user-blk, which an administrator has set up.
    VhostUser(String),
    /// It is a device, or on a server, under this name.
    Device(String),
    /// It is in a pool that this machine's manager lacks.
    Undefined,
    /// That cannot be told, for this reason.
    Unknown(String),
}

impl Role {
    /// Whether it is state that libvirt silently makes anew where it is missing.
    pub fn is_state(self) -> bool {
        matches!(self, Role::Variables | Role::Tpm)
    }
}

impl File {
    /// A file that is no drive, that the guest only reads, and without which it does not start.
    pub fn new(role: Role, attachment: Attachment) -> File {
        File {
            key: String::new(),
            role,
            attachment,
            stored_as: None,
            is_written: false,
            is_optional: false,
            is_excluded: false,
        }
    }

    /// The path that its definition gives it, without the directory of the exports.
    pub fn path(&self) -> Option<&str> {
        match &self.attachment {
            Attachment::Export(path) | Attachment::Direct(path) => Some(path),
            _ => None,
        }
    }

    /// Its path, its socket or its device, as its definition has that.
    pub fn place(&self) -> String {
        match (&self.stored_as, &self.attachment) {
            (Some((pool, name)), _) => format!("{pool}:{name}"),
            (None, Attachment::Export(place) | Attachment::Direct(place))
            | (None, Attachment::Nbd(place) | Attachment::VhostUser(place))
            | (None, Attachment::Device(place)) => place.clone(),
            (None, Attachment::Undefined | Attachment::Unknown(_)) => String::new(),
        }
    }

    /// The name of its drive, or else its place.
    pub fn label(&self) -> String {
        if self.key.is_empty() { self.place() } else { self.key.clone() }
    }

    /// Its path, or that of the disk which a daemon of this machine exports at its socket.
    pub fn find(&self) -> Result<PathBuf> {
        match &self.attachment {
            Attachment::Export(path) | Attachment::Direct(path) => Ok(path.into()),
            Attachment::Nbd(socket) | Attachment::VhostUser(socket) => exported_at(socket)?
                .with_context(|| format!("no lunfs volume is exported at {socket}")),
            Attachment::Device(_) => refuse!(Unsupported, "it is neither a file nor an export"),
            Attachment::Undefined => refuse!(Failed, "its pool is not defined on this machine"),
            Attachment::Unknown(why) => refuse!(Failed, "{why}"),
        }
    }

    /// Like [`File::find`]. `None`: it is no file of this machine.
    fn find_if_file(&self) -> Result<Option<PathBuf>> {
        match &self.attachment {
            Attachment::Nbd(socket) | Attachment::VhostUser(socket) => exported_at(socket),
            Attachment::Device(_) | Attachment::Undefined => Ok(None),
            _ => self.find().map(Some),
        }
    }

    /// The real path of its file, if it has one that exists.
    pub fn existing(&self) -> Result<Option<PathBuf>> {
        self.find_if_file()?.map_or(Ok(None), |path| existing(&path))
    }

    /// Its place on a volume, on whichever member of a pool that is now. `None`: it is on none.
    pub fn on_volume(&self) -> Result<Option<Resolved>> {
        self.find_if_file()?.map_or(Ok(None), |path| resolve::on_volume(&series::real(&path)?))
    }
}

/// The path of a file without links, on whichever member of a pool it is. `None`: it is missing.
pub fn existing(path: &Path) -> Result<Option<PathBuf>> {
    let real = match series::real(path) {
        Err(error) if lunfs_paths::pool::is_missing(&error) => return Ok(None),
        real => real?,
    };
    if_found(real.canonicalize()).with_context(|| format!("cannot look up {}", encode(path)))
}

/// Fails if a disk is part of an unfinished rollback. `name` is that of its VM, if known.
pub fn ensure_settled(name: Option<&str>, disk: &Disk) -> Result<()> {
    let name = name.unwrap_or("VM");
    let Some(snapshot) = disk.xattr(ROLLBACK_XATTR)? else { return Ok(()) };
    let snapshot = String::from_utf8_lossy(&snapshot);
    let snapshot = snapshot.trim_end_matches(CREATED);
    require!(
        !snapshot.starts_with(BEFORE_RESTORE),
        Busy,
        "{} is part of an unfinished restore. Repeat `lunfs vm restore`, or roll its VM back to \
         the snapshot {snapshot}",
        disk.shown()
    );
    refuse!(
        Busy,
        "{} is part of an unfinished rollback, and may not fit the other disks of its VM. Finish \
         that with {rollback}",
        disk.shown(),
        rollback = advice!("lunfs vm snapshot rollback {} {}", name, snapshot)
    )
}

/// The disk that a daemon of this machine exports at a socket.
fn exported_at(socket: &str) -> Result<Option<PathBuf>> {
    first_found(control::lunfs_mounts()?.iter().map(|mount| exported_by(mount, socket)))
        .with_context(|| format!("cannot find the export at {socket}"))
}

fn exported_by(mount: &Mount, socket: &str) -> Result<Option<PathBuf>> {
    let exports = call(mount, request::FindExports { key: socket.into() })?;
    let found = exports.into_iter().find_map(|export| export.path.zip(export.settings));
    let Some((path, settings)) = found else { return Ok(None) };
    let file = mount.point.join(decode(&path));
    require!(Disk::find(&file)?.history()?.inode == settings.inode, Failed, "its file was renamed");
    let located = lunfs_paths::pool::locate(&file)?;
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
