//! The records on the volumes of this machine.
//!
//! A VM has its record on one volume, its *home*, which has a disk of it. A crash during a move
//! leaves two, of which the higher revision counts.
//!
//! Invariant: a volume without a lease is not accessed, since that could wait for ever. Its records
//! are then missing, which never deletes anything.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use lunfs_api::request;
use lunfs_client::control;
use lunfs_client::failure::{refuse, require};
use lunfs_client::records::{self, Records};
use lunfs_mover::plan::digest;
use lunfs_paths::resolve;
use lunfs_rules::vm_record::{Phase, VmRecord};
use lunfs_sys::text::encode;
use lunfs_sys::{Mount, now_ms};

use super::attribute;
use crate::attach::backing::is_on_volume;
use crate::vm::existing;

/// A daemon has its lease in memory.
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Each attempt at a change fails only because the record has moved meanwhile.
const ATTEMPTS: u32 = 3;

/// A volume that answers.
#[derive(Clone)]
pub struct Volume {
    /// A mount of its root, writable if there is one.
    pub mount: Mount,
    /// The name of this machine there.
    pub host: String,
    /// The other hosts that have it mounted.
    pub peers: BTreeSet<String>,
    /// The incarnation of this machine's mount.
    pub incarnation: String,
    /// Those of all mounts, when it was asked.
    pub incarnations: BTreeSet<String>,
    /// Its identity.
    pub identity: String,
    /// Those of all its mounts.
    devices: Vec<(u32, u32)>,
}

/// A record, and its home.
#[derive(Clone)]
pub struct Entry {
    /// Its home.
    pub volume: Volume,
    /// Its value when it was read.
    pub record: VmRecord,
}

/// The volumes of this machine.
pub struct Registry {
    /// Those that answer, each once.
    pub volumes: Vec<Volume>,
    /// The mounts that do not, with the reasons.
    pub down: Vec<(Mount, String)>,
}

impl Volume {
    fn of(mount: &Mount) -> Result<Volume> {
        let lease = control::poll(mount, request::Lease { holds: None }, LEASE_TIMEOUT)?;
        let has_lease = !lease.is_fenced && lease.left_ms > 0;
        require!(has_lease || mount.is_read_only(), Failed, "it has no lease");
        // A directory that cannot be used must not keep the VMs of other volumes down.
        Records::<VmRecord>::find(mount)?;
        let name = |slot, number| digest(&format!("{} {slot} {number}", lease.volume))[..12].into();
        let incarnation: String = name(lease.slot, lease.incarnation);
        let others = lease.mounts.iter().map(|peer| name(peer.slot, peer.incarnation));
        let incarnations = others.chain([incarnation.clone()]).collect();
        let alive = lease.mounts.into_iter().filter(|peer| peer.is_alive);
        Ok(Volume {
            mount: mount.clone(),
            peers: alive.map(|peer| peer.host).filter(|host| *host != lease.host).collect(),
            host: lease.host,
            incarnation,
            incarnations,
            identity: lease.volume,
            devices: vec![mount.device],
        })
    }

    /// Whether a stored value is a record. Those on a copy of a volume describe the VMs of its
    /// original, unless the copy has taken the place of that.
    fn counts(&self, record: &VmRecord) -> bool {
        let is_here = |path: &String| Path::new(path).starts_with(&self.mount.point);
        record.revision > 0
            && (record.volume == self.identity || record.vm.disks.iter().any(is_here))
    }

    fn entry(&self, records: &Records<VmRecord>, uuid: &str) -> Result<Option<Entry>> {
        let record = records.read(uuid)?;
        if !self.counts(&record) {
            return Ok(None);
        }
        Ok(Some(Entry { volume: self.clone(), record }))
    }

    /// Whether a mount is one of its own.
    pub fn has(&self, mount: &Mount) -> bool {
        self.devices.contains(&mount.device)
    }

    /// Stores a record, unless it has one of that VM with this revision or a higher one.
    pub(super) fn insert(&self, record: &VmRecord, revision: u64) -> Result<()> {
        let records = Records::<VmRecord>::create(&self.mount)?;
        // A full volume could not create it later.
        drop(records.try_lock(&record.vm.uuid, true)?);
        records.update(&record.vm.uuid, |stored| {
            if !self.counts(stored) || stored.revision < revision {
                *stored = VmRecord { volume: self.identity.clone(), revision, ..record.clone() };
            }
            Ok(())
        })
    }

    /// Removes a record after `last` has accepted its final value.
    fn remove(&self, uuid: &str, last: impl FnOnce(&VmRecord) -> Result<bool>) -> Result<()> {
        let records = Records::<VmRecord>::create(&self.mount)?;
        let is_void = records.update(uuid, |stored| {
            // Before its name goes: a process that has it open must not change it any more.
            if stored.revision > 0 && last(stored)? {
                *stored = VmRecord::default();
            }
            Ok(stored.revision == 0)
        })?;
        if is_void {
            records.remove(uuid)?;
            records.remove(&format!(".{uuid}.lock"))?;
        }
        Ok(())
    }
}

impl Entry {
    /// Whether this machine is that of the VM.
    pub fn is_own(&self) -> bool {
        self.record.machine == self.volume.host
    }

    /// Whether the VM was last seen running, on a machine that is still mounted.
    pub fn runs(&self) -> bool {
        self.record.vm.is_running && (self.is_own() || self.is_of_peer())
    }

    /// Whether the machine of the VM is another one, which is mounted.
    pub fn is_of_peer(&self) -> bool {
        self.volume.peers.contains(&self.record.machine)
    }
}

impl Registry {
    /// Asks the daemons of this machine.
    pub fn open() -> Result<Registry> {
        let mut mounts = control::lunfs_mounts()?;
        mounts.retain(|mount| mount.root == Path::new("/"));
        mounts.sort_by_key(Mount::is_read_only);
        let mut registry = Registry { volumes: Vec::new(), down: Vec::new() };
        for mount in mounts {
            match Volume::of(&mount) {
                Ok(new) => registry.add(new),
                Err(why) => registry.down.push((mount, format!("{why:#}"))),
            }
        }
        Ok(registry)
    }

    fn add(&mut self, new: Volume) {
        match self.volumes.iter_mut().find(|known| known.identity == new.identity) {
            Some(known) => known.devices.extend(new.devices),
            None => self.volumes.push(new),
        }
    }

    /// Why records may be missing.
    pub fn failures(&self) -> Vec<String> {
        self.down.iter().map(|(mount, why)| format!("{}: {why}", encode(&mount.point))).collect()
    }

    /// The records of a VM, the one that counts last.
    fn entries(&self, uuid: &str) -> Result<Vec<Entry>> {
        let mut all = Vec::new();
        if records::name(uuid).is_err() {
            return Ok(all);
        }
        for volume in &self.volumes {
            if let Some(records) = Records::find(&volume.mount)? {
                all.extend(volume.entry(&records, uuid)?);
            }
        }
        all.sort_by(|one, other| rank(one).cmp(&rank(other)));
        Ok(all)
    }

    /// The record of a VM.
    pub fn find(&self, uuid: &str) -> Result<Option<Entry>> {
        Ok(self.entries(uuid)?.pop())
    }

    /// All records, and why some cannot be read.
    pub fn all(&self) -> Result<(Vec<Entry>, Vec<String>)> {
        let mut found = BTreeMap::<String, Entry>::new();
        let mut failures = Vec::new();
        for volume in &self.volumes {
            let Some(records) = Records::find(&volume.mount)? else { continue };
            for uuid in records.names()? {
                match volume.entry(&records, &uuid) {
                    Ok(Some(new)) if found.get(&uuid).is_none_or(|old| rank(old) < rank(&new)) => {
                        found.insert(uuid, new);
                    }
                    Ok(_) => {}
                    Err(why) => failures.push(format!("{why:#}")),
                }
            }
        }
        Ok((found.into_values().collect(), failures))
    }

    /// The domain that has this name or this UUID. One that all machines have undefined counts only
    /// if no other has the name.
    pub fn named(&self, word: &str) -> Result<Option<Entry>> {
        let (mut all, _) = self.all()?;
        all.retain(|Entry { record, .. }| {
            let is_domain = record.phase == Phase::Ready && !record.definition.is_empty();
            is_domain && (record.vm.name == word || record.vm.uuid == word)
        });
        if all.iter().any(|entry| entry.record.is_live()) {
            all.retain(|entry| entry.record.is_live());
        }
        let describe =
            |Entry { record, .. }: &Entry| format!("{} ({})", record.vm.uuid, record.machine);
        require!(
            all.len() <= 1,
            Invalid,
            "several VMs are called {word}; give the UUID of one: {}",
            Vec::from_iter(all.iter().map(describe)).join(", ")
        );
        Ok(all.pop())
    }

    /// The volume that has a file now.
    pub fn volume_with(&self, path: &str) -> Result<Option<&Volume>> {
        if !is_on_volume(path) {
            return Ok(None);
        }
        let Some(real) = existing(path.as_ref())? else { return Ok(None) };
        let Some(found) = resolve::as_written(&real)? else { return Ok(None) };
        Ok(self.volumes.iter().find(|volume| volume.has(&found.mount)))
    }

    /// The home for a new record of a VM that writes these disks.
    pub fn home_for(&self, disks: &BTreeSet<String>) -> Result<Option<&Volume>> {
        for path in disks {
            if let Some(volume) = self.volume_with(path)?
                && !volume.mount.is_read_only()
            {
                return Ok(Some(volume));
            }
        }
        Ok(None)
    }

    /// Gives a VM a record on this volume, unless another machine has just done so.
    pub fn create(&self, volume: &Volume, record: VmRecord) -> Result<()> {
        records::name(&record.vm.uuid)?;
        volume.insert(&VmRecord { created_ms: now_ms(), ..record }, 1)
    }

    /// Changes a record atomically, and returns it. `change` may be called several times. Nothing
    /// is written if it changes nothing. `None`: the VM has no record.
    pub fn update<R>(
        &self,
        uuid: &str,
        change: impl Fn(&mut Entry) -> Result<R>,
    ) -> Result<Option<(Entry, R)>> {
        for _ in 0..ATTEMPTS {
            let Some(mut entry) = self.find(uuid)? else { return Ok(None) };
            let before = entry.record.clone();
            let result = change(&mut entry)?;
            if entry.record == before {
                return Ok(Some((entry, result)));
            }
            // First: after a crash in between, the timer gives these files their VM again. In the
            // other order, they would name it for good.
            let given_up = before.vm.exclusive.difference(&entry.record.vm.exclusive);
            attribute::release(uuid, given_up)?;
            let volume = entry.volume;
            let changed = Records::<VmRecord>::create(&volume.mount)?.update(uuid, |stored| {
                if !volume.counts(stored) {
                    return Ok(None);
                }
                let mut entry = Entry { volume: volume.clone(), record: stored.clone() };
                let result = change(&mut entry)?;
                entry.record.revision += 1;
                entry.record.volume.clone_from(&volume.identity);
                stored.clone_from(&entry.record);
                Ok(Some((entry, result)))
            })?;
            if changed.is_some() {
                return Ok(changed);
            }
        }
        refuse!(Busy, "the record of the VM {uuid} keeps moving; try again")
    }

    /// Removes the record of a VM, unless it has changed since it was read.
    pub fn remove(&self, entry: &Entry) -> Result<()> {
        let uuid = &entry.record.vm.uuid;
        // The one that counts last: after a crash in between, no older one takes its place.
        for found in self.entries(uuid)? {
            let newest = if rank(&found) < rank(entry) { &found } else { entry };
            found.volume.remove(uuid, |last| Ok(last.revision <= newest.record.revision))?;
        }
        Ok(())
    }

    /// Moves a record to another volume. The caller holds the VM's lock.
    pub(super) fn rehome(&self, entry: &Entry, to: &Volume) -> Result<()> {
        // The new one first: after a crash in between, both are there.
        entry.volume.remove(&entry.record.vm.uuid, |last| {
            let mut moved = last.clone();
            moved.residence.vouch(&entry.volume.incarnation, &to.incarnations);
            to.insert(&moved, last.revision + 1)?;
            Ok(true)
        })
    }
}

/// A failover to another volume of this site begins a record beside one that is out of reach.
fn rank(Entry { record, volume }: &Entry) -> ([u64; 2], &str) {
    ([record.residence.epoch, record.revision], &volume.identity)
}
