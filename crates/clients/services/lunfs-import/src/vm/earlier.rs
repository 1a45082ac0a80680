//! Recognises a VM that was imported before and is in use, so that no later run copies it again or
//! replaces its definition.
//!
//! Its manager tells best, wherever its disks are by now. But libvirt knows only the domains of its
//! own machine, so what has happened to the files of the import counts too.

use std::path::Path;

use anyhow::Result;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_format::xattr::IMPORTED_VM_XATTR;
use lunfs_paths::{resolve, series};
use lunfs_sys::text::encode;
use lunfs_vm::libvirt::{Domain, Xml};
use lunfs_vm::proxmox::config::Config;
use lunfs_vm::{File, Role, proxmox};

use super::disk::Transfer;
use super::layout::Layout;
use super::{VmImport, ids, places};

/// The disks of a guest that an import has made, each with the key of its VM.
fn imported_disks(files: &[File]) -> Result<Vec<(Disk, Vec<u8>)>> {
    let mut all = Vec::new();
    for path in files.iter().filter(|file| file.role == Role::Disk).filter_map(File::path) {
        // A move leaves a link.
        let Some(name) = places::existing(Path::new(path))? else { continue };
        let Some(disk) = places::existing(&resolve::without_links(name.shown().as_ref())?)? else {
            continue;
        };
        all.extend(disk.xattr(IMPORTED_VM_XATTR)?.map(|key| (disk, key)));
    }
    Ok(all)
}

/// Fails if a guest names a disk of the import that is unfinished or gone.
fn ensure_disks_exist(layout: &Layout, files: &[File], shown: &str) -> Result<()> {
    let is_named =
        |disk: &str| files.iter().filter_map(File::path).any(|path| series::is_same(path, disk));
    for disk in layout.disks.iter().filter(|disk| is_named(&encode(disk))) {
        let why = format!(
            "{shown}, but its disk {} is unfinished or gone. If the disk has moved, correct the \
             definition. An import goes on only without that guest, or while Proxmox VE has it \
             locked as `create`",
            encode(disk)
        );
        require!(places::existing(disk)?.is_some(), Exists, "{why}");
    }
    Ok(())
}

/// A guest that may be the VM of an import.
struct Candidate {
    /// Says where it is, for people.
    shown: String,
    files: Vec<File>,
    /// Its name and UUID are those of the VM. This decides if no disk does.
    resembles: bool,
}

impl VmImport<'_> {
    fn guest_of_proxmox(&self, layout: &Layout, id: u32) -> Result<Option<Candidate>> {
        let Some(text) = proxmox::configs()?.remove(&id) else { return Ok(None) };
        let config = Config(&text);
        if config.reserved_for().is_some() {
            return Ok(None);
        }
        let first = Config(&layout.new.definition).drives().next();
        let has_first =
            config.drives().any(|drive| Some(drive.volume) == first.map(|first| first.volume));
        let is_imported =
            layout.disks.first().map_or(Ok(false), |path| self.has_key(layout, path))?;
        Ok(Some(Candidate {
            shown: format!("Proxmox VE has it as {id}"),
            files: proxmox::files(&text)?,
            resembles: has_first && is_imported
                || self.test.is_none() && ids::resembles(config, &self.vm.found.vm),
        }))
    }

    fn domain_of_libvirt(&self, layout: &Layout) -> Result<Option<Candidate>> {
        let uuid = Xml::parse(&layout.new.definition)?.uuid();
        let mut domain = Domain::named(&layout.new.name);
        // It may have been renamed since.
        if domain.files()?.is_none() {
            domain = Domain::with_uuid(&uuid)?.unwrap_or(domain);
        }
        let Some(files) = domain.files()? else { return Ok(None) };
        let has_name = domain.name == layout.new.name || layout.is_configured()?;
        Ok(Some(Candidate {
            shown: format!("libvirt has it as {}", domain.name),
            files,
            resembles: has_name && !uuid.is_empty() && domain.uuid == uuid,
        }))
    }

    fn has_key(&self, layout: &Layout, path: &Path) -> Result<bool> {
        let Some(disk) = places::existing(path)? else { return Ok(false) };
        Ok(disk.xattr(IMPORTED_VM_XATTR)?.is_some_and(|key| key == layout.key.as_bytes()))
    }

    /// Says where the manager has the VM, or its test, if it has that.
    pub(super) fn find_guest(&self) -> Result<Option<String>> {
        let layout = self.result();
        let candidate = match layout.vmid {
            Some(id) => self.guest_of_proxmox(layout, id)?,
            None => self.domain_of_libvirt(layout)?,
        };
        let Some(Candidate { shown, files, resembles }) = candidate else { return Ok(None) };
        let disks = imported_disks(&files)?;
        let (own, foreign): (Vec<_>, Vec<_>) =
            disks.into_iter().partition(|(_, key)| key == layout.key.as_bytes());
        if own.is_empty() && (!resembles || !foreign.is_empty()) {
            return Ok(None);
        }
        ensure_disks_exist(layout, &files, &shown)?;
        self.ensure_same_source(own.into_iter().map(|(disk, _)| disk).collect(), &shown)?;
        Ok(Some(shown))
    }

    /// Says why a domain that this machine lacks may be in use on another one. The configuration is
    /// written last, so its disks were complete and unchanged then.
    pub(super) fn find_signs_of_use(&self) -> Result<Option<String>> {
        let layout = self.result();
        let (None, Some(text)) = (layout.vmid, layout.stored_config()?) else { return Ok(None) };
        let written = |file: &Disk| anyhow::Ok(file.handle()?.metadata()?.modified()?);
        let Some(config) = places::existing(&layout.config)? else { return Ok(None) };
        let mut own = Vec::new();
        let mut sign = None;
        let unshared = layout.disks.iter().zip(&self.vm.disks).filter(|(_, disk)| !disk.is_shared);
        for (path, _) in unshared {
            match places::existing(path)? {
                Some(disk) if Path::new(&disk.shown()).is_symlink() => sign = Some("have moved"),
                Some(disk) if self.has_key(layout, path)? => {
                    sign = sign.or((written(&disk)? > written(&config)?).then_some("were written"));
                    own.push(disk);
                }
                Some(_) => return Ok(None),
                None => sign = Some("have moved, or were deleted"),
            }
        }
        let uuid = Xml::parse(&layout.new.definition)?.uuid();
        let has_uuid = !uuid.is_empty() && Xml::parse(&text).is_ok_and(|xml| xml.uuid() == uuid);
        let is_own = !own.is_empty() || has_uuid || text == layout.new.definition;
        let Some(sign) = sign.filter(|_| is_own) else { return Ok(None) };
        let shown = format!(
            "its disks {sign} since, so another machine may have its domain. If none has, {} is \
             its first definition; without that file, an import begins anew",
            encode(&layout.config)
        );
        self.ensure_same_source(own, &shown).map(|()| Some(shown))
    }

    /// Fails unless one of the VM's imported disks, if it has any, is of its source as that is now.
    /// Otherwise `imported` would invite the deletion of a source with newer data.
    fn ensure_same_source(&self, disks: Vec<Disk>, shown: &str) -> Result<()> {
        let mut is_same = disks.is_empty() || self.test.is_some();
        for disk in disks {
            for index in 0..self.vm.disks.len() {
                is_same |= Transfer::of_vm(self, index, disk.clone())?.has_identity()?;
            }
        }
        let why = format!(
            "it was imported before, but its source has changed since, or that import was given \
             up. Leave it out with --except, or import it beside with another --name or --vmid; \
             {shown}"
        );
        require!(is_same, Exists, "{why}");
        Ok(())
    }
}
