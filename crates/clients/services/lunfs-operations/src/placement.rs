//! Where a restore puts the disks of a backup, and the definition that names them there.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_mover::traits::{self, Scope};
use lunfs_paths::{resolve, series};
use lunfs_rules::advice;
use lunfs_sys::random_bytes;
use lunfs_sys::replace::{Draft, Outlives};
use lunfs_sys::text::{decode, encode, hex};
use lunfs_vm::libvirt::copy::{NewDisk, NewFiles};
use lunfs_vm::libvirt::state::give_to_swtpm;
use lunfs_vm::libvirt::{TPM_STATES, TpmState, Xml};
use lunfs_vm::proxmox;
use lunfs_vm::proxmox::config::{Config, VmCopy};
use sha2::{Digest as _, Sha256};

use crate::stored::{CONFIG, DEFINITION, Definition, FIREWALL, NVRAM, Stored, TPM};

fn old(disk: &Stored) -> PathBuf {
    decode(&disk.path).into()
}

/// The shortest end of a path that no other has.
fn distinct<'p>(path: &'p Path, all: &[&Stored]) -> &'p Path {
    let ends = || path.ancestors().skip(1).flat_map(|start| path.strip_prefix(start));
    let is_unique = |end: &&Path| all.iter().filter(|disk| old(disk).ends_with(end)).count() == 1;
    ends().find(is_unique).or_else(|| ends().last()).unwrap_or(path)
}

/// Creates the directories of a new disk, but only on a volume.
pub fn prepared(path: &Path, size: u64) -> Result<Disk> {
    prepared_on(&series::place(path, size)?)
}

/// The same for a path whose member of a pool is chosen.
pub fn prepared_on(path: &Path) -> Result<Disk> {
    let absolute = std::path::absolute(path)?;
    let dir = absolute.parent().unwrap_or(&absolute);
    Disk::named(&dir.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(dir).join("any"))?;
    fs::create_dir_all(dir)?;
    Disk::named(path)
}

/// The disks that `files` selects, or else all.
pub fn selected<'m>(disks: &'m [Stored], files: &[PathBuf]) -> Result<Vec<&'m Stored>> {
    let is_named = |disk: &Stored, file: &PathBuf| {
        old(disk).ends_with(file) || series::is_same(&encode(resolve::name(file)), &disk.path)
    };
    for file in files {
        let is_there = disks.iter().any(|disk| is_named(disk, file));
        require!(is_there, NotFound, "the backup has no {}", encode(file));
    }
    let is_wanted =
        |disk: &&Stored| files.is_empty() || files.iter().any(|file| is_named(disk, file));
    Ok(disks.iter().filter(is_wanted).collect())
}

/// The disks that `files` selects, with their new names.
pub fn targets<'m>(
    disks: &'m [Stored],
    files: &[PathBuf],
    to: Option<&Path>,
) -> Result<Vec<(&'m Stored, Disk)>> {
    let wanted = selected(disks, files)?;
    let is_dir = |to: &Path| {
        series::real(to).is_ok_and(|real| real.is_dir())
            || wanted.len() > 1
            || encode(to).ends_with('/')
    };
    let target = |stored: &&'m Stored| {
        let new = match (to, old(stored)) {
            (Some(dir), old) if is_dir(dir) => dir.join(distinct(&old, &wanted)),
            (to, old) => to.map_or(old, Into::into),
        };
        let advice =
            || format!("cannot create {} (--to names a place on a lunfs volume)", encode(&new));
        Ok((*stored, prepared(&new, stored.size.unwrap_or(0)).with_context(advice)?))
    };
    wanted.iter().map(target).collect()
}

/// The new path of a domain's disk.
pub fn in_place_of(old: &Stored, path: String) -> NewDisk<'_> {
    NewDisk { named: old.named.as_deref(), stored_as: old.pooled.as_ref(), path }
}

/// Clones a snapshot with the owner and the mode of its disk. A failure leaves no clone.
pub fn clone_disk(disk: &Disk, snapshot: &str, clone: &Disk, accepts_damage: bool) -> Result<()> {
    let snapshot = Some(snapshot.into());
    let path = clone.path();
    disk.call(request::CloneDisk { source: disk.path(), snapshot, path, accepts_damage })?;
    traits::of(disk, Scope::Other)
        .and_then(|traits| traits::set_access(&traits, clone, Scope::Other))
        .inspect_err(|_| drop(clone.delete()))
}

/// The UUID of a new VM.
pub fn random_uuid() -> String {
    let digits = hex(&random_bytes::<16>());
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| &digits[range]).join("-")
}

/// The files of a VM that are written beside its first disk.
pub struct Beside<'a> {
    /// What they hold.
    pub definition: &'a Definition,
    /// Their name, without its extension.
    pub stem: &'a str,
    /// Each disk as the definition names it, and the disk that takes its place.
    pub disks: &'a [(&'a Stored, &'a Disk)],
    /// Names this state of the disks.
    pub version: &'a str,
}

impl Beside<'_> {
    /// Writes them, with the new paths. Returns the path of the definition.
    pub fn write_all(&self) -> Result<Option<String>> {
        match self.definition.vmid {
            Some(vmid) => self.write_config(vmid),
            None => self.write_domain(),
        }
    }

    /// The path of the file with this extension.
    pub fn path(&self, extension: &str) -> String {
        let (_, first) = self.disks[0];
        first.sibling(format!("{}.{extension}", self.stem.replace('/', "_"))).shown()
    }

    /// Tells the guest that it has gone back in time. A resumed restore must write the same bytes.
    fn generation(&self) -> u128 {
        let hash = Sha256::digest(format!("{}{}", self.version, self.path("conf")));
        u128::from_be_bytes(std::array::from_fn(|index| hash[index]))
    }

    /// Writes one of the files if the VM has it, and returns whether it has.
    fn copy(&self, file: &str, to: &str) -> Result<bool> {
        let bytes = self.definition.files.get(file);
        bytes.map_or(Ok(false), |bytes| write_new(to, bytes).map(|()| true))
    }

    fn write_domain(&self) -> Result<Option<String>> {
        let xml = self.definition.text(DEFINITION)?.map(Xml::parse).transpose()?;
        let (nvram, tpm) = (self.path("nvram"), self.path("tpm"));
        let state = xml.as_ref().and_then(Xml::tpm_state);
        let has_nvram = self.copy(NVRAM, &nvram)?;
        let has_tpm = match state {
            Some(TpmState::InDirectory(name)) if self.definition.files.contains_key(TPM) => {
                fs::create_dir_all(decode(&tpm))?;
                self.copy(TPM, &format!("{tpm}/{name}"))?
            }
            _ => self.copy(TPM, &tpm)?,
        };
        if has_tpm {
            give_to_swtpm(decode(&tpm).as_ref())?;
        }
        let Some(xml) = xml else { return Ok(None) };
        let disks = self.disks.iter().map(|(old, new)| in_place_of(old, new.shown()));
        let text = xml.of_copy(&NewFiles {
            disks: disks.collect(),
            variables: has_nvram.then_some(nvram),
            tpm: has_tpm.then_some(tpm),
            keeps_shared: false,
        });
        let text = Xml::parse(&text)?.with_generation(self.generation());
        let path = self.path("xml");
        write_new(&path, text.as_bytes()).map(|()| Some(path))
    }

    fn write_config(&self, vmid: u32) -> Result<Option<String>> {
        self.copy(FIREWALL, &self.path("fw"))?;
        let Some(text) = self.definition.text(CONFIG)? else { return Ok(None) };
        let path = self.path("conf");
        let text = config_on(text, vmid, self.disks, self.generation())?;
        write_new(&path, text.as_bytes()).map(|()| Some(path))
    }
}

/// A configuration on other disks. One that no storage of this machine has is named by its path:
/// its old volume ID might be the original.
pub fn config_on(
    text: &str,
    vmid: u32,
    disks: &[(&Stored, &Disk)],
    generation: u128,
) -> Result<String> {
    let volumes = &mut BTreeMap::new();
    for (old, new) in disks {
        volumes.extend(old.named.clone().zip(Some(proxmox::volume_of(&new.shown())?)));
    }
    if volumes.values().any(|volume| volume.starts_with('/')) {
        errln!(
            "the VM {vmid} names disks by their paths, with which they get no exports, and a TPM \
             does not start. Before it runs, put them into images/{vmid} of a storage"
        );
    }
    Ok(Config(text).of_copy(&VmCopy { vmid, volumes, generation, is_beside: false }))
}

/// Gives libvirt the state of a domain's TPM, which is also in the file `copy`, unless it has one.
/// Returns whether the domain would start with that state.
pub fn install_tpm(definition: &Definition, copy: &str) -> Result<bool> {
    let xml = definition.text(DEFINITION)?.map(Xml::parse).transpose()?;
    let state = xml.and_then(|xml| xml.tpm_state()).zip(definition.files.get(TPM));
    let Some((TpmState::Local(path), bytes)) = state else { return Ok(true) };
    let file = Path::new(&path);
    let has_libvirt = Path::new(TPM_STATES).with_file_name("").exists();
    if has_libvirt && !file.try_exists()? {
        return write_local_tpm(&path, bytes).map(|()| true);
    }
    let is_installed = has_libvirt && fs::read(file)? == *bytes;
    if !is_installed {
        errln!(
            "the TPM has its state of the backup only after {install}",
            install = advice!("install -Dm 600 {} {}", copy, path)
        );
    }
    Ok(is_installed)
}

/// Gives libvirt the state of the TPM of a stopped domain with this text, in place of an older one.
pub fn replace_tpm(text: &str, definition: &Definition) -> Result<()> {
    let Some(bytes) = definition.files.get(TPM) else { return Ok(()) };
    let Some(TpmState::Local(path)) = Xml::parse(text)?.tpm_state() else { return Ok(()) };
    write_local_tpm(&path, bytes)
}

fn write_local_tpm(path: &str, bytes: &[u8]) -> Result<()> {
    let dir = Path::new(path).with_file_name("");
    fs::DirBuilder::new().recursive(true).mode(0o711).create(&dir)?;
    replace(path, bytes)?;
    give_to_swtpm(&dir).and_then(|()| give_to_swtpm(path.as_ref()))
}

/// Writes a file, or completes what an earlier run has left of it.
pub fn write_new(path: &str, bytes: &[u8]) -> Result<()> {
    // Usually no member has the name. Whatever the error, no file is overwritten.
    let real = series::real(decode(path).as_ref()).map_or_else(|_| path.into(), encode);
    require!(
        real == path,
        Exists,
        "{real} exists in its pool: move it away, and repeat the command"
    );
    let mut options = fs::File::options();
    options.read(true).append(true).create(true).mode(0o600);
    let flags = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();
    let mut file = options.custom_flags(flags).open(Path::new(&decode(path)))?;
    let mut found = Vec::new();
    std::io::Read::read_to_end(&mut file, &mut found)?;
    let rest = bytes.strip_prefix(&found[..]);
    let rest =
        rest.with_context(|| format!("{path} exists: move it away, and repeat the command"))?;
    file.write_all(rest)
        .and_then(|()| file.sync_all())
        .with_context(|| format!("cannot write {path}"))
}

/// Replaces a file as a whole, on whichever member of a pool it is.
pub fn replace(path: &str, bytes: &[u8]) -> Result<()> {
    let path = PathBuf::from(decode(path));
    let path = series::real(&path).unwrap_or(path);
    if fs::symlink_metadata(&path).is_ok_and(|found| found.is_file()) && fs::read(&path)? == bytes {
        return Ok(());
    }
    let written = Draft::of(&path, bytes, 0o600).and_then(|draft| draft.replace(Outlives::Boot));
    written.map(drop).with_context(|| format!("cannot write {}", encode(&path)))
}
