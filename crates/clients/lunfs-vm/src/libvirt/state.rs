//! Creates the UEFI variables and the state of a TPM of a new domain on a volume.
//!
//! libvirt would do so at the first start, but only a file that exists can get an export. Nor could
//! swtpm, which does not run as root, create a file in the directory of a VM.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, fchown, lchown};
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::disk::unique;
use lunfs_terminal::out::errln;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::domain::{Domain, define};
use super::xml::{TpmState, Xml, exported_file};
use super::{exports, users};
use crate::command;

/// swtpm cannot grow its file through an export.
const TPM_SIZE: u64 = 4 << 20;

/// Lets libvirt's swtpm open its state. libvirt runs `swtpm_setup` before it changes any owner.
pub fn give_to_swtpm(path: &Path) -> Result<()> {
    let user = users::of_tpm()?.filter(|_| rustix::process::geteuid().is_root());
    lchown(path, user, None).with_context(|| format!("cannot give {} to swtpm", path.display()))
}

/// Creates a file that `fill` completes, unless one has its name.
fn create(path: &Path, fill: impl FnOnce(&mut fs::File) -> Result<()>) -> Result<()> {
    let new = path.with_added_extension("new");
    let write = || {
        // The directory may belong to a user, who may have put a link there.
        drop(fs::remove_file(&new));
        let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(&new)?;
        fill(&mut file)?;
        // Before it has its name, which a crash in between would give to a part of it.
        file.sync_all()?;
        match renameat_with(CWD, &new, CWD, path, RenameFlags::NOREPLACE) {
            Err(errno) if errno.kind() == ErrorKind::AlreadyExists => Ok(fs::remove_file(&new)?),
            renamed => anyhow::Ok(renamed?),
        }
    };
    write()
        .inspect_err(|_| drop(fs::remove_file(&new)))
        .with_context(|| format!("cannot create {}", path.display()))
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
    let user = users::of_tpm()?;
    create(path, |file| {
        file.write_all(&new_tpm()?)?;
        file.set_len(TPM_SIZE)?;
        Ok(fchown(&*file, user, None)?)
    })
}

/// Gives a new domain its UEFI variables, whose template libvirt has only now chosen, and their
/// export. A domain without that starts too, so a failure is only printed.
pub(super) fn complete(domain: &Domain) -> Result<()> {
    let text = domain.dump_xml(&["--inactive", "--security-info"])?;
    let xml = Xml::parse(&text)?;
    if let Some(TpmState::Local(path)) = xml.tpm_state() {
        errln!(
            "its TPM is on this machine only, in {path}: its definition is older than this lunfs, \
             or libvirt is older than 10.10. The manual's page on HA says how to move it"
        );
    }
    let Some(layer) = xml.layers().find(|layer| layer.node.has_tag_name("nvram")) else {
        return Ok(());
    };
    // One that exists has got its export already.
    let file = layer.path().filter(|path| exported_file(path).is_none());
    let Some((file, template)) = file.zip(layer.node.attribute("template")) else {
        return Ok(());
    };
    let switch = || {
        let bytes = fs::read(template).with_context(|| format!("cannot read {template}"))?;
        create(file.as_ref(), |file| Ok(file.write_all(&bytes)?))?;
        define(&exports::with_exports(&text)?)
    };
    if let Err(why) = switch() {
        errln!(
            "its UEFI variables get no export: {why:#}. After its first start, pass its XML \
             through `lunfs libvirt-xml`"
        );
    }
    Ok(())
}
