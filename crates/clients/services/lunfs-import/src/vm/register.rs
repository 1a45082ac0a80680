//! Adds an imported VM to its manager, after the checks that the manager would make too late.

use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::failure::{ErrorKind, failure_of, refusal, refuse, require};
use lunfs_paths::{resolve, series};
use lunfs_sys::text::encode;
use lunfs_vm::Identity;
use lunfs_vm::libvirt::{Domain, Xml};
use lunfs_vm::{Claim, NewVm, manager_of, proxmox};

use super::layout::Layout;
use super::order::Order;
use super::{ids, places};

/// Fails unless the storage of Proxmox VE finds its images where the import puts them. A machine
/// that is no node cannot tell.
pub fn ensure_storage(order: &Order<'_>) -> Result<()> {
    let Some(id) = order.storage else { return Ok(()) };
    let Some(storages) = proxmox::storages()? else {
        require!(!order.registers, Invalid, "--register with --vmid needs a node of Proxmox VE");
        return Ok(());
    };
    let storage = storages.iter().find(|storage| storage.id == id);
    let storage =
        storage.ok_or_else(|| refusal!(Invalid, "{id} is no storage of the type lunfs or dir"))?;
    require!(storage.has_images, Invalid, "the storage {id} lacks the content `images`");
    let file_in = |dir: &Path| anyhow::Ok(encode(resolve::without_links(dir)?.join("any")));
    let images = storage.images();
    let is_same = series::is_same(&file_in(&images)?, &file_in(&order.to.join("images"))?);
    let cure = match images == storage.path.join("images") {
        true => format!("give --to {}", encode(&storage.path)),
        false => "an import needs them in `images`".into(),
    };
    let why = format!("the storage {id} has its images in {}: {cure}", encode(&images));
    require!(is_same, Invalid, "{why}");
    Ok(())
}

impl Layout {
    /// Whether an earlier run has reserved its ID. Fails if another guest has that.
    pub(super) fn is_reserved(&self) -> Result<bool> {
        let Some(id) = self.vmid else { return Ok(false) };
        match manager_of(&self.new.name).claim_on(&self.new.name)? {
            Claim::Free => Ok(false),
            Claim::Reserved { task, .. } if task == self.new.task => Ok(true),
            _ => {
                let why = format!("Proxmox VE has a guest {id} already: give another --vmid");
                refuse!(Exists, "{why}")
            }
        }
    }

    /// Fails if another VM has its name or its ID. Changes nothing.
    pub(super) fn ensure_name_is_free(&self, order: &Order<'_>) -> Result<()> {
        self.is_reserved()?;
        match self.vmid {
            // A batch has chosen one that is unused.
            Some(id) if !order.is_batch => ids::ensure_unused(&order.to, id, &self.key),
            None if order.registers => self.reserve().map_err(|why| match failure_of(&why).kind {
                ErrorKind::Exists => refusal!(Exists, "{why:#}: give another --name"),
                _ => why,
            }),
            None => self.ensure_replaces_no_domain(),
            Some(_) => Ok(()),
        }
    }

    /// libvirt takes a definition with the name and the UUID of a domain for a new version of that.
    fn ensure_replaces_no_domain(&self) -> Result<()> {
        let name = &self.new.name;
        let uuid = Xml::parse(&self.new.definition)?.uuid();
        let is_taken = !uuid.is_empty() && Domain::named(name).uuid == uuid;
        let why =
            format!("libvirt has another VM with the name and the UUID of {name}: give --name");
        require!(!is_taken, Exists, "{why}");
        Ok(())
    }

    /// Keeps its ID from other guests. For libvirt, this only checks its name.
    pub(super) fn reserve(&self) -> Result<()> {
        lunfs_vm::reserve(&self.new)
    }

    /// Adds the VM with the configuration that is on the volume. Returns where that is now, unless
    /// it stays there.
    pub(super) fn register(&self) -> Result<Option<String>> {
        let definition = self.stored_config()?.context("its configuration was removed")?;
        let defined =
            lunfs_vm::install(&NewVm { definition, ..self.new.clone() }, Identity::New, None);
        defined.with_context(|| {
            let config = encode(&self.config);
            format!("its disks are complete; remove the cause or edit {config}, and repeat this")
        })?;
        let Some(id) = self.vmid else { return Ok(None) };
        // After a crash before this, a file stays that nothing reads.
        places::existing(&self.config)?.map(|config| config.unlink()).transpose()?;
        Ok(Some(proxmox::config_path(id)))
    }
}
