//! The one way by which lunfs gives a manager a definition, and the VM its record.

use anyhow::{Context, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_client::records;
use lunfs_rules::advice;

use crate::libvirt::{Domain, Xml};
use crate::manager::{LOCK_TIMEOUT, NewVm};
use crate::managers::manager_of;
use crate::proxmox;
use crate::records::census::Everyone;
use crate::records::{Lock, Registry, copies, owners, upkeep};

/// Which VM a definition is that of.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Identity {
    /// One that no machine has. Its files get exports, and its state a place on the volume.
    New,
    /// The one that has its UUID, if any, at another point in time. It is defined as it is.
    Same,
}

/// Fails if a VM of any machine has the name or the UUID of a new domain.
pub fn ensure_unknown(registry: &Registry, new: &Domain) -> Result<()> {
    ensure_no_namesake(registry, new, &new.uuid)
}

/// Fails if a VM of any machine has the name that a domain is to get.
pub fn ensure_name_is_free(registry: &Registry, renamed: &Domain) -> Result<()> {
    ensure_no_namesake(registry, renamed, "")
}

/// Fails unless [`Identity::Same`] could give this machine a VM that another site has had.
pub fn ensure_installable(registry: &Registry, name: &str, uuid: Option<&str>) -> Result<()> {
    if proxmox::vmid_in(name).is_none() {
        let domain = Domain { name: name.into(), uuid: uuid.unwrap_or_default().into() };
        drop(upkeep::publish(registry));
        copies::make_room(registry, &domain)?;
        let others = Everyone::read(registry)?.except(&domain.uuid);
        require!(
            uuid.is_none() || others.iter().all(|vm| vm.name != name),
            Exists,
            "another domain of this site is called {name}; nothing was done: rename that"
        );
    }
    manager_of(name).ensure_installable(name, uuid)
}

fn ensure_no_namesake(registry: &Registry, new: &Domain, uuid: &str) -> Result<()> {
    // What these fail to do shows in the check below.
    drop(upkeep::discard_unfinished(registry));
    drop(upkeep::publish(registry));
    copies::make_room(registry, new)?;
    let everyone = Everyone::read(registry)?;
    let Some(other) = everyone.namesake(&new.name, uuid) else { return Ok(()) };
    let info = advice!("lunfs vm info {}", other.name);
    refuse!(Exists, "there is a VM {} already; see {info}", other.name)
}

fn domain_of(new: &NewVm) -> Result<Option<Domain>> {
    if proxmox::vmid_in(&new.name).is_some() {
        return Ok(None);
    }
    Ok(Some(Domain { name: new.name.clone(), uuid: Xml::parse(&new.definition)?.uuid() }))
}

/// Keeps the name of a new VM, as far as its manager can, and fails if another VM has it.
pub fn reserve(new: &NewVm) -> Result<()> {
    if let Some(domain) = domain_of(new)? {
        ensure_unknown(&Registry::open()?, &domain)?;
    }
    manager_of(&new.name).reserve(new)
}

/// Installs the definition of a VM whose files are complete. It takes the VM's lock, unless the
/// caller has that.
pub fn install(new: &NewVm, identity: Identity, held: Option<&Lock>) -> Result<()> {
    let manager = manager_of(&new.name);
    let define = || match identity {
        Identity::New => manager.define(new),
        Identity::Same => manager.install(&new.name, &new.definition),
    };
    // Proxmox VE has the one definition itself.
    let Some(domain) = domain_of(new)? else { return define() };
    let registry = &Registry::open()?;
    if identity == Identity::New {
        ensure_unknown(registry, &domain)?;
    }
    let _lock;
    if records::name(&domain.uuid).is_err() {
        // libvirt chooses its UUID.
        define()?;
    } else {
        if held.is_none() {
            let files = Xml::parse(&new.definition)?.files();
            _lock = Lock::of_domain(registry, &domain.uuid, &files, LOCK_TIMEOUT)?;
        }
        copies::replace(registry, &domain, define)?;
    }
    // After libvirt has accepted it. A crash in between leaves an outdated copy.
    let taken = copies::take(registry, &Domain::named(&new.name));
    let Some((entry, _)) = taken.context("cannot write its record")? else { return Ok(()) };
    let vm = &entry.record.vm;
    let moved = registry.update(&vm.uuid, |entry| {
        entry.record.move_to(&entry.volume.host);
        Ok(())
    });
    moved.and_then(|_| owners::claim(&Everyone::read(registry)?, vm, &owners::unclaimed(vm)?))
}
