//! Puts the UEFI variables and the state of a TPM of a domain on a volume.
//!
//! libvirt would create them at the first start, but only a file that exists can get an export. Nor
//! could swtpm, which does not run as root, create a file in the directory of a VM.
//!
//! Invariant: state is copied to a new file, and its original stays.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, fchown, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::disk::unique;
use lunfs_client::failure::{if_found, refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_format::xattr::VM_XATTR;
use lunfs_paths::{resolve, series};
use lunfs_sys::replace::Draft;
use rustix::fs::{XattrFlags, fsetxattr};

use super::copy::StatePaths;
use super::domain::{Domain, define};
use super::xml::{TpmState, Xml};
use super::{Libvirt, exports, files_with_paths, users};
use crate::command;
use crate::manager::Hypervisor as _;
use crate::vm::{File, Role};

/// swtpm cannot grow its file through an export.
const TPM_SIZE: usize = 4 << 20;
/// Begins a file of swtpm. In a directory, it keeps the permanent state without any header.
const TPM_MAGIC: &[u8] = b"nilmptws";
/// The header has 15 sections, of which the first is the permanent state.
const TPM_HEADER: u16 = 192;
/// The room for that state: several times what a full TPM needs.
const TPM_SECTION: u32 = 1 << 20;
/// The names that are tried for a new file.
const NAMES_MAX: u32 = 100;

/// Lets libvirt's swtpm open its state. libvirt runs `swtpm_setup` before it changes any owner.
pub fn give_to_swtpm(path: &Path) -> Result<()> {
    let user = users::of_tpm()?.filter(|_| rustix::process::geteuid().is_root());
    lchown(path, user, None).with_context(|| format!("cannot give {} to swtpm", path.display()))
}

/// Creates a file with this owner, unless one has its name. Returns whether it has done so. It
/// names the VM with this UUID from the start.
pub fn create(path: &Path, bytes: &[u8], owner: Option<u32>, uuid: Option<&str>) -> Result<bool> {
    let write = || {
        let draft = Draft::of(path, bytes, 0o600)?;
        fchown(draft.file(), owner, None)?;
        if let Some(uuid) = uuid {
            fsetxattr(draft.file(), VM_XATTR, uuid.as_bytes(), XattrFlags::empty())?;
        }
        // Durable before a definition names it: after a crash in between, libvirt would make new
        // state.
        match draft.create() {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            created => created.map(|_| true),
        }
    };
    write().with_context(|| format!("cannot create {}", path.display()))
}

/// The state of a TPM as swtpm has it in a file, from that or from its directory.
pub fn tpm_as_file(state: &[u8]) -> Result<Vec<u8>> {
    let mut file = Vec::new();
    if !state.starts_with(TPM_MAGIC) {
        let length = u32::try_from(state.len()).unwrap_or(0);
        require!((1..=TPM_SECTION).contains(&length), Corrupt, "that is not the state of a TPM");
        let version = [1, 0];
        file = [TPM_MAGIC, &version, &TPM_HEADER.to_le_bytes()].concat();
        file.extend([TPM_HEADER.into(), length, TPM_SECTION].map(u32::to_le_bytes).concat());
        file.resize(TPM_HEADER.into(), 0);
    }
    file.extend(state);
    file.resize(file.len().max(TPM_SIZE), 0);
    Ok(file)
}

/// Whether this machine has the program for [`create_tpm`].
pub fn can_create_tpm() -> bool {
    command::run(&["swtpm_setup", "--print-capabilities"]).is_ok()
}

/// The state of a new TPM. It has no certificates: as root, swtpm would take the files of its
/// certificate authority from libvirt's user.
fn new_tpm() -> Result<Vec<u8>> {
    let dir = std::env::temp_dir().join(unique("lunfs-tpm-"));
    fs::DirBuilder::new().mode(0o700).create(&dir)?;
    let state = format!("file://{}/state", dir.display());
    let setup = ["swtpm_setup", "--tpm2", "--createek", "--lock-nvram", "--tpm-state", &state];
    let bytes = command::run(&setup).and_then(|_| Ok(fs::read(dir.join("state"))?));
    fs::remove_dir_all(&dir)?;
    bytes
}

/// Creates the file of a new TPM, unless it exists.
pub fn create_tpm(path: &Path) -> Result<()> {
    create(path, &tpm_as_file(&new_tpm()?)?, users::of_tpm()?, None).map(drop)
}

/// UEFI variables or a TPM, and where they are now.
struct State {
    role: Role,
    path: PathBuf,
    /// `None`: the domain has not run on this machine.
    bytes: Option<Vec<u8>>,
    /// It is a file on a volume, or will be.
    is_in_place: bool,
}

impl State {
    /// `None`: it is a device, or on a server.
    fn of(file: &File, xml: &Xml<'_>) -> Result<Option<State>> {
        let Some(named) = file.path() else { return Ok(None) };
        let path = match series::real(named.as_ref()) {
            Err(error) if lunfs_paths::pool::is_missing(&error) => {
                series::place(named.as_ref(), 0)?
            }
            real => real?,
        };
        let bytes = if_found(fs::read(&path)).with_context(|| format!("cannot read {named}"))?;
        let is_file = file.role != Role::Tpm || xml.tpm_state() == Some(TpmState::File);
        let is_in_place = is_file && resolve::on_volume(&path)?.is_some();
        Ok(Some(State { role: file.role, path, bytes, is_in_place }))
    }

    /// What its file on the volume is to hold. `None`: only libvirt can make that.
    fn contents(&self, xml: &Xml<'_>) -> Result<Option<Vec<u8>>> {
        match (self.role, &self.bytes) {
            (Role::Tpm, Some(bytes)) => tpm_as_file(bytes).map(Some),
            (Role::Tpm, None) if xml.has_default_tpm() && can_create_tpm() => {
                tpm_as_file(&new_tpm()?).map(Some)
            }
            (Role::Tpm, None) => Ok(None),
            (_, Some(bytes)) => Ok(Some(bytes.clone())),
            (_, None) => {
                let read = |path| fs::read(path).with_context(|| format!("cannot read {path}"));
                xml.template_of_variables().map(read).transpose()
            }
        }
    }

    /// libvirt may be set to change no owners.
    fn owner(&self, disk: &Path) -> Result<Option<u32>> {
        match (self.role, &self.bytes) {
            (Role::Tpm, _) => users::of_tpm(),
            (_, Some(_)) => Ok(Some(self.path.metadata()?.uid())),
            (_, None) => Ok(Some(series::real(disk)?.metadata()?.uid())),
        }
    }

    /// Gives it a file on a volume. Returns the path of that if it is a new one, beside `disk`.
    fn place(&self, xml: &Xml<'_>, disk: &Path) -> Result<Option<String>> {
        let Some(bytes) = self.contents(xml)? else { return Ok(None) };
        let uuid = xml.uuid();
        if self.is_in_place {
            return create(&self.path, &bytes, self.owner(disk)?, Some(&uuid)).map(|_| None);
        }
        let name = xml.name().unwrap_or_default();
        let extension = if self.role == Role::Tpm { "tpm" } else { "nvram" };
        for number in 1..NAMES_MAX {
            let suffix = if number == 1 { String::new() } else { format!("-{number}") };
            let path = disk.with_file_name(format!("{name}{suffix}.{extension}"));
            if series::real(&path).is_ok_and(|real| real.exists()) {
                continue;
            }
            let path = series::place(&path, 0)?;
            if create(&path, &bytes, self.owner(disk)?, Some(&uuid))? {
                let new = path.display();
                let old = self.path.display();
                match self.bytes {
                    Some(_) => errln!("{new} is a copy of {old}"),
                    None => errln!("{new} is made anew, since there is no {old}"),
                }
                return Ok(Some(path.to_str().context("its path is not UTF-8")?.into()));
            }
        }
        refuse!(Exists, "all names for its state are taken beside {}", disk.display())
    }

    fn has_changed(&self) -> Result<bool> {
        Ok(!self.is_in_place && if_found(fs::read(&self.path))? != self.bytes)
    }
}

/// Puts the state of a domain on the volume of its first disk, and gives it exports. State that
/// does not exist yet is created: libvirt has only now chosen the template of the UEFI variables.
pub(super) fn complete(domain: &Domain) -> Result<()> {
    let old = domain.definition()?;
    let xml = Xml::parse(&old)?;
    let files = files_with_paths(&xml);
    let mut states = Vec::new();
    for file in files.iter().filter(|file| file.role.is_state()) {
        states.extend(State::of(file, &xml)?);
    }
    states.retain(|state| !state.is_in_place || state.bytes.is_none());
    let is_home = |file: &&File| file.role == Role::Disk && matches!(file.on_volume(), Ok(Some(_)));
    let Some(home) = files.iter().find(is_home).filter(|_| !states.is_empty()) else {
        return Ok(());
    };
    let is_copied = states.iter().any(|state| state.bytes.is_some());
    let is_off = || if is_copied { Libvirt.is_off(&domain.name) } else { Ok(!domain.is_running()) };
    require!(is_off()?, Busy, "it runs: shut it down first");
    let mut paths = StatePaths::default();
    for state in &states {
        let new = if state.role == Role::Tpm { &mut paths.tpm } else { &mut paths.variables };
        *new = state.place(&xml, &home.find()?)?;
    }
    define(&exports::with_exports(&xml.with_state(&paths))?)?;
    // A guest that has started meanwhile has written the originals.
    let is_outdated = states.iter().any(|state| state.has_changed().unwrap_or(true));
    if is_outdated || !is_off().unwrap_or(false) {
        define(&old)?;
        refuse!(Busy, "it was started meanwhile: shut it down first");
    }
    let Some(tpm) = paths.tpm else { return Ok(()) };
    if Xml::parse(&domain.definition()?)?.tpm_state() != Some(TpmState::File) {
        fs::remove_file(tpm)?;
        refuse!(Unsupported, "libvirt before 10.10 keeps each TPM on its own machine");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_in_a_directory_of_swtpm_becomes_the_first_section_of_its_file() {
        let file = tpm_as_file(b"state").unwrap();
        assert_eq!(file[..8], 0x7377_7470_6d6c_696e_u64.to_le_bytes());
        assert_eq!(file[8..24], [1, 0, 192, 0, 192, 0, 0, 0, 5, 0, 0, 0, 0, 0, 16, 0]);
        assert!(file[24..192].iter().all(|byte| *byte == 0) && file[192..].starts_with(b"state"));
        assert!(file.len() == TPM_SIZE && tpm_as_file(&file).unwrap() == file);
        tpm_as_file(&[]).unwrap_err();
    }
}
