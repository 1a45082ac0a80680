//! The one way by which a command, a backup or a replication opens a VM, on any machine.
//!
//! A name only leads to a record. The VM is then described by this machine's libvirt if that runs
//! it or has its current definition, and otherwise by the record.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{is_refused_by, refusal, refuse, require};
use lunfs_ha::admin::workloads;
use lunfs_ha::site::Site;
use lunfs_ha::vm_records;
use lunfs_paths::series;
use lunfs_rules::advice;
use lunfs_rules::disk_state::{Condition, Operation};
use lunfs_rules::vm_record::{Phase, Standing};
use lunfs_sys::text::{decode, encode};
use lunfs_vm::libvirt::{self, Domain, Libvirt, Xml};
use lunfs_vm::proxmox::{self, Proxmox, Task};
use lunfs_vm::records::census::{self, Everyone};
use lunfs_vm::records::{Entry, Lock, Registry, copies, owners, residence, upkeep};
use lunfs_vm::{Claim, File, Hypervisor as _, LOCK_TIMEOUT, Role, Users, Vm};

/// It outlasts many clones of one template that are made at once.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

/// What a caller does with a VM.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// It only reads, without the lock.
    Read,
    /// It takes a snapshot, also if the lock is not to be had.
    Hold,
    /// It needs the lock.
    Change,
    /// The same, and a copy on this machine counts even if it is in conflict.
    Override,
}

/// A VM with its current definition.
pub struct Managed {
    /// What its manager or its record says of it.
    pub vm: Vm,
    /// Its record. `None`: it writes no disk on a volume, or lacks one.
    pub entry: Option<Entry>,
    /// The volume that has its workload, if it is under HA and is opened for a change.
    pub ha: Option<Site>,
    /// Its lock, or why that was not taken.
    pub lock: Result<Lock>,
    /// The volumes of this machine.
    pub registry: Registry,
    /// That of this machine's copy.
    standing: Option<Standing>,
}

/// What all machines know of the other VMs.
pub struct Others {
    everyone: Everyone,
    users: Users,
    uuid: String,
}

/// The error for a name that only an old definition has.
#[derive(Debug)]
pub struct Gone(String);

impl fmt::Display for Gone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A record, and the standing of the copy if this machine has one.
type Found = (Entry, Option<Standing>);

/// Whether a VM with these files has state that another machine would lack.
pub fn has_local_state(files: &[File]) -> Result<bool> {
    for file in files.iter().filter(|file| file.role.is_state() && file.path().is_some()) {
        if file.on_volume()?.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A record, after this machine has stored its edits.
fn compare(registry: &Registry, entry: Entry) -> Result<Found> {
    let Some(copy) = Domain::with_uuid(&entry.record.vm.uuid)? else { return Ok((entry, None)) };
    let compared = copies::store(registry, &copy)?;
    Ok(compared.map_or((entry, None), |(entry, standing)| (entry, Some(standing))))
}

/// The record that a name or a UUID leads to. A domain of this machine comes before a namesake.
fn find(registry: &Registry, word: &str) -> Result<Option<Found>> {
    let local = Domain::named(word);
    if !local.is_running() {
        workloads::update_record(registry, word)?;
    }
    let is_meant = |Entry { record, .. }: &Entry| {
        record.phase == Phase::Ready && [&record.vm.name, &record.vm.uuid].contains(&&word.into())
    };
    let mut former = match copies::store(registry, &local)? {
        None if !local.uuid.is_empty() => return Ok(None),
        Some((entry, standing)) if is_meant(&entry) || standing == Standing::Conflict => {
            return Ok(Some((entry, Some(standing))));
        }
        compared => compared.map(|(entry, _)| entry),
    };
    // Each round stores one rename that was made on this machine.
    while let Some(entry) = registry.named(word)? {
        let (entry, standing) = compare(registry, entry)?;
        if is_meant(&entry) {
            return Ok(Some((entry, standing)));
        }
        former = Some(entry);
    }
    match former {
        Some(entry) => {
            let why = Gone(copies::why_gone(word, &entry.record));
            Err(refusal!(NotFound, "`lunfs vm list` shows all VMs").context(why))
        }
        None => Ok(None),
    }
}

/// Like [`find`]. A host of 0.7.0 may have taken the VM out of HA, and a rename may be unfinished.
fn find_current(registry: &Registry, word: &str) -> Result<Option<Found>> {
    let found = find(registry, word)?;
    if let Some((Entry { record, .. }, _)) = &found
        && record.is_under_ha()
        && vm_records::site_with(registry, &record.vm.name)?.is_none()
    {
        vm_records::follow_all(registry).pop().map_or(Ok(()), Err)?;
        return find(registry, word);
    }
    Ok(found)
}

/// A domain of this machine that has no record.
fn describe_local(name: &str) -> Result<Vm> {
    Libvirt.describe(name).or_else(|error| match Libvirt.claim_on(name) {
        Ok(Claim::Free) => refuse!(
            NotFound,
            "there is no VM {name} on this machine or in the records; `lunfs vm list` shows which \
             machine has each"
        ),
        _ => Err(error),
    })
}

impl Managed {
    /// Opens a domain for a command. A VM of Proxmox VE is refused, with its command for this task.
    pub fn for_task(name: &str, task: Task<'_>, access: Access) -> Result<Managed> {
        proxmox::ensure_not_own(name, task)?;
        require!(rustix::process::geteuid().is_root(), Denied, "only root may do that; use sudo");
        let managed = Managed::open(name, access)?;
        if matches!(task, Task::Snapshot(_) | Task::Rollback(_) | Task::Clone(_)) {
            managed.ensure_at_this_site()?;
        }
        Ok(managed)
    }

    /// Fails if it lives at another site.
    pub fn ensure_at_this_site(&self) -> Result<()> {
        self.entry.iter().try_for_each(|entry| residence::ensure_here(&entry.record))
    }

    /// Opens the VM that has this name or this UUID.
    pub fn open(word: &str, access: Access) -> Result<Managed> {
        let registry = Registry::open()?;
        let lock = Ok(Lock::default());
        let vm = Vm::default();
        let mut managed = Managed { vm, entry: None, ha: None, lock, registry, standing: None };
        if proxmox::vmid_in(word).is_some() {
            managed.open_proxmox(word, access)?;
            return Ok(managed);
        }
        let mut found = find_current(&managed.registry, word)?;
        if access == Access::Read {
            managed.describe(word, found, access)?;
            return Ok(managed);
        }
        let uuid = managed.take_lock(word, found.as_ref(), access)?;
        found = find_current(&managed.registry, word)?;
        managed.describe(word, found, access)?;
        require!(
            uuid.is_empty() || managed.vm.uuid == Some(uuid),
            Busy,
            "another VM has just got the name {word}; nothing was done"
        );
        Ok(managed)
    }

    /// A VM of another node can only be read, and only while that has no volume mounted.
    fn open_proxmox(&mut self, name: &str, access: Access) -> Result<()> {
        if access != Access::Read {
            self.lock = Lock::of_proxmox(name);
        }
        let (entries, _) = self.registry.all()?;
        let entry = entries.into_iter().find(|entry| entry.record.vm.name == name);
        let is_stranded = entry.as_ref().is_some_and(|it| !it.is_own() && !it.is_of_peer());
        self.vm = match access {
            Access::Read | Access::Hold if is_stranded => proxmox::describe_on_any_node(name)?,
            _ => Proxmox.describe(name)?,
        };
        self.entry = entry.filter(|entry| entry.record.vm.uuid == self.uuid());
        Ok(())
    }

    /// Returns the UUID whose lock it has asked for.
    fn take_lock(&mut self, word: &str, found: Option<&Found>, access: Access) -> Result<String> {
        let (uuid, files) = match found {
            Some((Entry { record, .. }, _)) => {
                (record.vm.uuid.clone(), Xml::parse(&record.definition)?.files())
            }
            None => {
                self.describe(word, None, access)?;
                (self.vm.uuid.clone().unwrap_or_default(), self.vm.files.clone())
            }
        };
        let limit = if access == Access::Hold { LOCK_TIMEOUT } else { CHANGE_TIMEOUT };
        self.lock = match Lock::of_domain(&self.registry, &uuid, &files, limit) {
            Err(why) if access != Access::Hold => {
                return Err(why.context(format!("nothing was done to {word}")));
            }
            lock => lock,
        };
        Ok(uuid)
    }

    fn describe(&mut self, word: &str, found: Option<Found>, access: Access) -> Result<()> {
        let is_change = matches!(access, Access::Change | Access::Override);
        let Some((entry, standing)) = found else {
            if is_change {
                self.ha = workloads::fetch_domain(word)?;
            }
            self.vm = describe_local(word)?;
            return Ok(());
        };
        let record = &entry.record;
        let copy = Domain::with_uuid(&record.vm.uuid)?;
        if is_change && record.is_under_ha() {
            if standing == Some(Standing::Outdated) {
                copies::fetch(&self.registry, &entry)?;
            }
            self.ha = workloads::fetch_domain(&record.vm.name)?;
        }
        let runs_here = copy.as_ref().is_some_and(Domain::is_running);
        let is_here = match standing {
            Some(Standing::Conflict) if access == Access::Override => true,
            Some(Standing::Conflict) if is_change || access == Access::Hold && !runs_here => {
                refuse!(Invalid, "{}", copies::conflict(&copy.unwrap_or_default().name))
            }
            Some(Standing::Current) if !record.is_under_ha() => true,
            // A full volume has not stored it.
            Some(Standing::Edited) if !(record.vm.is_running && entry.is_of_peer()) => true,
            _ => runs_here,
        };
        self.vm = match copy {
            _ if self.ha.is_some() => Libvirt.describe(&record.vm.name)?,
            Some(copy) if is_here => Libvirt.describe(&copy.name)?,
            _ => libvirt::describe_stored(&record.definition)?,
        };
        self.standing = standing;
        self.entry = Some(entry);
        Ok(())
    }

    /// Gives this machine's libvirt its current definition.
    pub fn fetch(&mut self) -> Result<()> {
        let is_outdated = self.standing == Some(Standing::Outdated) && self.ha.is_none();
        if let Some(entry) = &self.entry
            && (self.vm.is_absent || is_outdated)
        {
            let name = &entry.record.vm.name;
            let fetched = copies::fetch(&self.registry, entry);
            fetched.with_context(|| format!("cannot define {name} on this machine"))?;
            self.vm = Libvirt.describe(name)?;
            self.standing = Some(Standing::Current);
        }
        Ok(())
    }

    /// Its UUID; empty if it has none.
    pub fn uuid(&self) -> &str {
        self.vm.uuid.as_deref().unwrap_or_default()
    }

    /// Its definition in this machine's libvirt, which may be outdated.
    pub fn copy(&self) -> Result<Option<Domain>> {
        match self.vm.is_absent {
            true => Domain::with_uuid(self.uuid()),
            false => Ok(Some(Domain::named(&self.vm.name))),
        }
    }

    /// Its files, with those that it gets at its next start.
    pub fn files(&self) -> impl Iterator<Item = &File> {
        self.vm.files.iter().chain(&self.vm.pending)
    }

    /// Its drives that are files on volumes. A missing one is left out.
    pub fn drives(&self) -> Result<Vec<(&File, Disk)>> {
        let mut all = Vec::new();
        for file in self.files().filter(|file| file.role == Role::Disk) {
            if file.existing()?.is_some() && file.on_volume()?.is_some() {
                all.push((file, series::find(&file.find()?)?.0));
            }
        }
        Ok(all)
    }

    /// The disks that an instant restore has replaced, unless they are gone or in use again.
    pub fn former_disks(&self) -> Result<Vec<Disk>> {
        let mut all = Vec::new();
        for path in self.entry.iter().flat_map(|entry| &entry.record.former_disks) {
            let Some(real) = lunfs_vm::existing(decode(path).as_ref())? else { continue };
            let disk = Disk::find(&real)?;
            let is_drive = self.drives()?.iter().any(|(_, drive)| drive.shown() == disk.shown());
            let is_foreign = owners::of(&real)?.is_some_and(|owner| owner != self.uuid());
            if !is_drive && !is_foreign && disk.find_history()?.is_some() {
                all.push(disk);
            }
        }
        Ok(all)
    }

    /// Notes that it is about to lose disks which have its snapshots.
    pub fn add_former_disks(&self, disks: &[&Disk]) -> Result<()> {
        let kept = self.former_disks()?;
        let add = |entry: &mut Entry| {
            entry.record.former_disks =
                kept.iter().chain(disks.iter().copied()).map(Disk::shown).collect();
            Ok(())
        };
        self.registry.update(self.uuid(), add).map(drop)
    }

    /// Fails unless it is shut off on this machine, and HA leaves it so.
    pub fn ensure_stopped(&self) -> Result<()> {
        let name = &self.vm.name;
        if self.vm.vmid.is_some() {
            require!(
                Proxmox.is_off(name)?,
                Busy,
                "{name} runs; nothing was done. Shut it down first"
            );
            return Ok(());
        }
        self.ha.iter().try_for_each(|site| workloads::ensure_not_due(site, name))?;
        if let Some(entry) = self.entry.as_ref().filter(|it| it.record.is_saved && it.is_of_peer())
        {
            let machine = &entry.record.machine;
            refuse!(Busy, "{machine} has saved the memory of {name}: start it there first");
        }
        let Some(copy) = self.copy()? else { return Ok(()) };
        require!(
            Libvirt.is_off(&copy.name).with_context(|| format!("nothing was done to {name}"))?,
            Busy,
            "{name} runs; nothing was done. Shut it down first"
        );
        Ok(())
    }

    /// Fails if it does not run here, but something writes one of its own disks. Another machine
    /// then runs it, and has its current definition and state.
    pub fn ensure_not_elsewhere(&self) -> Result<()> {
        if self.is_running() {
            return Ok(());
        }
        let name = &self.vm.name;
        let peer = self.entry.as_ref().filter(|entry| entry.is_of_peer());
        let machine = peer.map_or("another machine", |entry| &entry.record.machine);
        for (_, disk) in self.drives()?.iter().filter(|(file, _)| file.is_written) {
            let is_foreign = owners::of(&disk.entry())?.is_some_and(|owner| owner != self.uuid());
            if is_foreign || crate::vm_files::is_shared(disk)? {
                continue;
            }
            let mut checked = disk.check(Operation::Start);
            if checked.is_ok() && peer.is_some_and(|entry| entry.record.vm.is_running) {
                // A guest on vhost-user-blk holds its disk only from its first request on.
                checked = disk.check(Operation::Rename);
            }
            // No VM starts with a disk that is being rolled back.
            if !checked.as_ref().is_err_and(|why| is_refused_by(why, Condition::RollingBack)) {
                checked.with_context(|| {
                    format!("{name} does not run here, but may run on {machine}: repeat this there")
                })?;
            }
        }
        Ok(())
    }

    /// Fails if it runs on another machine, unless a snapshot from this one is as good as a power
    /// loss there, and this one has a definition of it.
    pub fn ensure_whole_snapshot(&self, has_one_volume: bool) -> Result<()> {
        let Some(entry) = &self.entry else { return Ok(()) };
        if self.vm.vmid.is_some() {
            let needs_pause = self.vm.is_absent && !has_one_volume;
            return if needs_pause { self.ensure_not_elsewhere() } else { Ok(()) };
        }
        let is_drive = |path: &String| self.files().any(|file| file.path() == Some(path));
        if has_one_volume && entry.record.vm.disks.iter().all(is_drive) && self.copy()?.is_some() {
            return Ok(());
        }
        self.ensure_not_elsewhere()
    }

    /// The other machine on which it is known to have run last, if its UEFI variables or its TPM
    /// are outside the volumes.
    pub fn machine_with_state(&self) -> Result<Option<&str>> {
        let Some(entry) = &self.entry else { return Ok(None) };
        let has_run_elsewhere = entry.record.has_run && !entry.is_own() && !self.is_running();
        if has_run_elsewhere && has_local_state(&self.vm.files)? {
            return Ok(Some(&entry.record.machine));
        }
        Ok(None)
    }

    /// Fails if there is such a machine.
    pub fn ensure_state_is_here(&self) -> Result<()> {
        let Some(machine) = self.machine_with_state()? else { return Ok(()) };
        refuse!(
            Invalid,
            "only {machine}, where it has last run, has the UEFI variables or the TPM of {name}. \
             Run {add} there. If that machine is lost, {take} takes those of this one",
            name = self.vm.name,
            add = advice!("lunfs vm add {}", self.vm.name),
            take = advice!("lunfs vm add --last-ran-here {}", self.vm.name)
        )
    }

    /// The same, also if another machine may have run it.
    pub fn ensure_current_state(&self) -> Result<()> {
        self.ensure_state_is_here()?;
        if self.is_running() || !has_local_state(&self.vm.files)? {
            return Ok(());
        }
        let is_known = match &self.entry {
            Some(entry @ Entry { volume, record }) => {
                let is_only_here = record.copies.iter().all(|host| *host == volume.host);
                entry.is_own()
                    && (record.has_run || is_only_here && self.ha.is_none())
                    && !census::is_on_older_host(volume, self.uuid())?
            }
            None => {
                let others = Everyone::read(&self.registry)?.others;
                self.ha.is_none() && others.iter().all(|(_, vm)| vm.uuid != self.uuid())
            }
        };
        require!(
            is_known,
            Invalid,
            "each machine has its own UEFI variables or TPM of {name}, and those of this one may \
             be outdated. Where it has last run, run {add}",
            name = self.vm.name,
            add = advice!("lunfs vm add --last-ran-here {}", self.vm.name)
        );
        Ok(())
    }

    /// Whether it has a process on this machine.
    pub fn is_running(&self) -> bool {
        !self.vm.is_absent && Domain::named(&self.vm.name).is_running()
    }

    /// Asks the volumes for all other VMs.
    pub fn others(&self) -> Result<Others> {
        // What these fail to store is still in libvirt's files, or in a census.
        drop(vm_records::follow_all(&self.registry));
        drop(upkeep::publish(&self.registry));
        let everyone = Everyone::read(&self.registry)?;
        let unknown = [self.registry.failures(), everyone.failures.clone()].concat().join("; ");
        require!(unknown.is_empty(), Failed, "cannot tell which files other VMs use: {unknown}");
        let users = Users::of(&everyone.except(self.uuid()))?;
        Ok(Others { everyone, users, uuid: self.uuid().into() })
    }
}

impl Others {
    /// Another VM that uses a file, or to which it belongs.
    pub fn user_of(&self, path: &Path) -> Result<Option<&str>> {
        if let Some(user) = self.users.user_of(path)? {
            return Ok(Some(user));
        }
        let Some(real) = lunfs_vm::existing(path)? else { return Ok(None) };
        match owners::is_foreign(&self.everyone, &self.uuid, &real)? {
            true => Ok(Some("another VM")),
            false => Ok(None),
        }
    }

    /// Whether no other VM has this path in its definition, although the file may be missing.
    pub fn is_unnamed(&self, path: &Path) -> bool {
        self.everyone.except(&self.uuid).iter().all(|vm| !vm.files.contains(&encode(path)))
    }

    /// The machines whose libvirt has a definition of the VM.
    pub fn copies(&self) -> BTreeSet<String> {
        self.everyone.record(&self.uuid).map(|record| record.copies.clone()).unwrap_or_default()
    }
}
