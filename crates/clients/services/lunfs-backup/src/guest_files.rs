//! Fetches files of a guest from a backup. libguestfs reads its file systems in a VM of its own, so
//! this machine's kernel never parses what a guest has written.

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use lunfs_api::source::SourceState;
use lunfs_cli::backup::RestoreVm;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_sys::text::encode;
use lunfs_vm::records::Registry;

use crate::manifest::Manifest;
use crate::restored_disks::Restore;

/// The names that are tried for the new directory.
const NAMES_MAX: u32 = 100;

fn guestfish() -> Command {
    let mut command = Command::new("guestfish");
    // With libvirt as its backend, the appliance would be one more domain.
    command.env("LIBGUESTFS_BACKEND", "direct").stdin(Stdio::null()).stdout(std::io::stderr());
    command
}

/// Creates a directory that only root can enter, since the guest chooses owners and modes.
fn new_directory(parent: &Path, stem: &str) -> Result<PathBuf> {
    for number in 1..NAMES_MAX {
        let name = if number == 1 { stem.into() } else { format!("{stem}-{number}") };
        let path = std::path::absolute(parent.join(name))?;
        match DirBuilder::new().mode(0o700).create(&path) {
            Err(why) if why.kind() == ErrorKind::AlreadyExists => {}
            made => {
                return made
                    .map(|()| path.clone())
                    .with_context(|| format!("cannot create {}", encode(path)));
            }
        }
    }
    refuse!(Exists, "{} has too many directories {stem}-*", encode(parent))
}

fn copy_out(disks: &[Disk], files: &[String], to: &Path) -> Result<()> {
    let mut command = guestfish();
    command.args(["--ro", "--inspector", "--format=raw"]);
    for disk in disks {
        command.arg("--add").arg(lunfs_sys::text::decode(&disk.shown()));
    }
    command.arg("--");
    for file in files {
        let inside = Path::new(file).parent().and_then(|dir| dir.strip_prefix("/").ok());
        let dir = to.join(inside.unwrap_or(Path::new("")));
        fs::create_dir_all(&dir)?;
        command.args(["copy-out", file]).arg(dir).arg(":");
    }
    let status = command.arg("exit").status()?;
    require!(
        status.success(),
        Failed,
        "libguestfs has not fetched all files. If it finds no system in the guest, `lunfs backup \
         mount` offers the disks for `guestfish --ro`"
    );
    Ok(())
}

/// Returns the new directory that has the files, each at its path in the guest.
pub fn fetch(restore: &Restore<'_>, manifest: &Manifest, options: &RestoreVm) -> Result<String> {
    for file in &options.file {
        let is_plain = file.starts_with('/') && file.split('/').all(|part| part != "..");
        require!(is_plain, Invalid, "{file} is no absolute path; on Windows, C:\\a\\b is /a/b");
        // A link that the guest has in the first would lead the second out of the directory.
        let is_nested = |other: &&String| Path::new(file).starts_with(other);
        require!(
            options.file.iter().filter(is_nested).count() == 1,
            Invalid,
            "{file} is given twice"
        );
    }
    let version = guestfish().arg("--version").stdout(Stdio::null()).status();
    version
        .context("--file needs guestfish: install the package guestfish, or libguestfs-tools")?;
    let stem = format!("{}-{}", restore.backup.name.replace('/', "-"), restore.backup.id.short());
    let registry = Registry::open()?;
    let volume = registry.volumes.iter().find(|volume| !volume.mount.is_read_only());
    let volume =
        volume.context("--file needs a writable volume, although it takes next to no space")?;
    let to = new_directory(options.to.as_deref().unwrap_or(Path::new(".")), &stem)?;
    let scratch = new_directory(&volume.mount.point, &format!("{stem}.files"))?;
    let mut wanted = Vec::new();
    for (index, stored) in manifest.disks.iter().enumerate() {
        wanted.push((stored, Disk::named(&scratch.join(format!("{index}.raw")))?));
    }
    let disks = Vec::from_iter(wanted.iter().map(|(_, disk)| disk.clone()));
    let fetched = restore
        .destinations(wanted)
        .and_then(|all| restore.create(all, &SourceState::MountedReadOnly, &[], || Ok(())))
        .and_then(|()| copy_out(&disks, &options.file, &to));
    for disk in disks.iter().filter(|disk| disk.exists().unwrap_or(true)) {
        disk.delete().unwrap_or_else(|why| errln!("{} stays: {why:#}", disk.shown()));
    }
    drop(fs::remove_dir(scratch));
    fetched.with_context(|| format!("{} is incomplete", encode(&to)))?;
    Ok(encode(to))
}
