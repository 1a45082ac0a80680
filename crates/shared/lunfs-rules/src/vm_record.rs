//! The record of a VM, and how the definitions of libvirt relate to it (R56).
//!
//! Each machine's libvirt has at most a *copy*. A machine notes the *origin* of its copy: the
//! stored definition that it was made from, or has given to the record.
//!
//! ```text
//!               the user edits it              it is stored
//!     Current ---------------------> Edited ----------------> Current
//!        | another machine stores       | another machine stores first
//!        v                              v
//!     Outdated -------------------> Conflict          a person decides
//!        `--- it is replaced ---> Current
//! ```
//!
//! Invariants:
//! - Only an edit of the stored definition is stored, or a copy on the machine that runs the VM
//!   that has all its disks.
//! - An edit that is not stored is never replaced without a person.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::census::KnownVm;
use crate::residence::Residence;
use crate::stored::Stored;

/// Ends the name of a test.
pub const TEST_SUFFIX: &str = "-test";

/// A VM. Its volume has this under its UUID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct VmRecord {
    /// Its name, its files, and whether it runs.
    pub vm: KnownVm,
    /// Its XML. Empty under Proxmox VE, which keeps the configuration itself.
    pub definition: String,
    /// When that was saved, or the VM deleted, since 1970.
    pub defined_ms: u64,
    /// It is that of a transient domain, and so may lack passwords.
    pub is_transient: bool,
    /// Whether the VM exists.
    pub phase: Phase,
    /// The host that runs it, or has run or added it last. Empty once that has undefined it.
    pub machine: String,
    /// It is known to have run there last.
    pub has_run: bool,
    /// That has saved its memory, and resumes it at the next start.
    pub is_saved: bool,
    /// It was started and not stopped, or HA is to keep it running.
    pub should_run: bool,
    /// Under HA: the identity of the volume that has its workload, whose definition this follows.
    pub ha_volume: Option<String>,
    /// The site at which it lives, and those that have its replicas.
    pub residence: Residence,
    /// The UUID of the VM whose failover it was made to test.
    pub test_of: Option<String>,
    /// A person wants no backups of it.
    pub is_excluded: bool,
    /// The drives that a person wants in no backup, each with the place and the serial that it had
    /// then: another disk in its place is backed up.
    pub excluded_drives: BTreeMap<String, String>,
    /// The disks that an instant restore has replaced. They have its earlier snapshots.
    pub former_disks: BTreeSet<String>,
    /// The destination of its migration.
    pub arriving: Option<String>,
    /// The hosts whose libvirt has a copy.
    pub copies: BTreeSet<String>,
    /// The hosts whose copy is in conflict.
    pub conflicts: BTreeSet<String>,
    /// For each host that has saved its memory: the sizes and times of its disks then.
    pub saved: BTreeMap<String, String>,
    /// The identity of the volume that it was written on.
    pub volume: String,
    /// Tells it from an earlier record of this VM, which was lost.
    pub created_ms: u64,
    /// Rises with each change. Of two records, the higher one counts. 0: there is none.
    pub revision: u64,
}

impl Stored for VmRecord {
    const KIND: &str = "vm-records";
}

/// The life of a record: `Unfinished -> Ready -> Deleted`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// A command creates its files, under its lock. They are deleted if that dies.
    Unfinished,
    /// It is a VM.
    #[default]
    Ready,
    /// It only waits for the machines to remove their copies, and for other sites to learn of it.
    Deleted,
}

/// What a machine remembers about its copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// That of the record. `None`: HA has noted this.
    pub created_ms: Option<u64>,
    /// The checksum of the stored definition that the copy descends from.
    pub stored: u32,
    /// The checksum of the copy then. `None`: lunfs is replacing it.
    pub config: Option<u32>,
    /// The name that the machine had then.
    pub host: String,
}

/// The definition of a VM in one machine's libvirt.
#[derive(Clone, Copy, Debug)]
pub struct LocalCopy<'a> {
    /// That machine.
    pub host: &'a str,
    /// Its text.
    pub definition: &'a str,
    /// Its name and its disks.
    pub vm: &'a KnownVm,
    /// When libvirt has saved it, since 1970.
    pub saved_ms: u64,
    /// What the machine has noted.
    pub origin: Option<&'a Origin>,
    /// The VM runs there, or has just ended there.
    pub has_run: bool,
    /// All its disks exist, and none names another VM.
    pub is_complete: bool,
}

/// How a copy relates to the record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It is the stored definition.
    Current,
    /// It is to replace that.
    Edited,
    /// That is to replace it.
    Outdated,
    /// Each may have something that the other lacks.
    Conflict,
    /// Its VM is still being created, or never will be.
    Unfinished,
    /// Its VM is gone.
    Deleted,
}

/// The checksum of a definition.
pub fn checksum(definition: &str) -> u32 {
    crc32c::crc32c(definition.as_bytes())
}

impl VmRecord {
    /// Whether HA keeps its definition.
    pub fn is_under_ha(&self) -> bool {
        self.ha_volume.is_some()
    }

    /// Whether all machines have undefined it. Other VMs may then have its name and its files.
    pub fn is_abandoned(&self) -> bool {
        let is_defined = !self.machine.is_empty() || !self.copies.is_empty();
        self.phase == Phase::Ready && !is_defined && !self.is_under_ha()
    }

    /// Whether its name and its files are taken.
    pub fn is_live(&self) -> bool {
        self.phase != Phase::Deleted && !self.is_abandoned()
    }

    /// Whether it tests a failover. Another name makes it an ordinary VM.
    pub fn is_test(&self) -> bool {
        self.test_of.is_some() && self.vm.name.ends_with(TEST_SUFFIX)
    }

    /// Whether backups and replicas of this site are to hold it.
    pub fn needs_protection(&self) -> bool {
        self.residence.is_here() && !self.is_test()
    }

    /// The origin of a copy with this text that is in step with the record.
    pub fn origin_of(&self, host: &str, config: &str) -> Origin {
        Origin {
            created_ms: Some(self.created_ms),
            stored: checksum(&self.definition),
            config: Some(checksum(config)),
            host: host.into(),
        }
    }

    /// The origin of a copy with this text and this standing, which a migration may replace. What
    /// that brings does not descend from the stored definition for certain.
    pub fn origin_at_arrival(
        &self,
        host: &str,
        config: &str,
        standing: Option<Standing>,
    ) -> Origin {
        let mut origin = self.origin_of(host, config);
        origin.stored = !origin.stored;
        if matches!(standing, Some(Standing::Edited | Standing::Conflict)) {
            origin.config = Some(!checksum(config));
        }
        origin
    }

    /// Judges a copy.
    pub fn standing(&self, copy: &LocalCopy<'_>) -> Standing {
        let descends = |origin: &Origin| origin.stored == checksum(&self.definition);
        let origin = copy.origin.filter(|origin| match origin.created_ms {
            Some(ms) => ms == self.created_ms,
            // Only an unchanged copy that is later shows that HA has noted it for a lost record.
            None => {
                let is_changed = origin.config.is_some_and(|it| it != checksum(copy.definition));
                descends(origin) || is_changed || copy.saved_ms <= self.defined_ms
            }
        });
        let is_new = origin.is_none() || copy.saved_ms > self.defined_ms;
        match self.phase {
            Phase::Unfinished => return Standing::Unfinished,
            // A user has restored it.
            Phase::Deleted if is_new && copy.is_complete => return Standing::Edited,
            Phase::Deleted => return Standing::Deleted,
            Phase::Ready if self.is_under_ha() && copy.vm.name != self.vm.name => {
                return Standing::Outdated;
            }
            Phase::Ready if self.is_under_ha() || copy.definition == self.definition => {
                return Standing::Current;
            }
            Phase::Ready => {}
        }
        let Some(origin) = origin else { return self.standing_without_origin(copy) };
        let Some(config) = origin.config else { return Standing::Outdated };
        match (config != checksum(copy.definition), descends(origin)) {
            (false, true) if copy.vm.disks == self.vm.disks => Standing::Current,
            // HA may have let an edit of the disks wait.
            (_, true) => Standing::Edited,
            (false, false) => Standing::Outdated,
            // A migration has brought it.
            (true, false) if copy.has_run && copy.vm.disks.is_superset(&self.vm.disks) => {
                Standing::Edited
            }
            (true, false) => Standing::Conflict,
        }
    }

    /// The later definition counts, unless that would drop a disk.
    fn standing_without_origin(&self, copy: &LocalCopy<'_>) -> Standing {
        let own = &copy.vm.disks;
        let is_later = copy.saved_ms > self.defined_ms;
        if copy.has_run && !own.is_disjoint(&self.vm.disks)
            || is_later && own.is_superset(&self.vm.disks)
        {
            Standing::Edited
        } else if !is_later && own.is_subset(&self.vm.disks) {
            Standing::Outdated
        } else {
            Standing::Conflict
        }
    }

    /// Takes note of a copy, and stores its edit. That waits while the VM runs on another machine,
    /// which `is_machine_up` says is mounted. Returns its standing afterwards.
    pub fn merge(&mut self, copy: &LocalCopy<'_>, is_machine_up: bool) -> Standing {
        let standing = self.standing(copy);
        if standing == Standing::Conflict {
            self.conflicts.insert(copy.host.into());
            return standing;
        }
        self.conflicts.remove(copy.host);
        self.copies.insert(copy.host.into());
        let is_renamed = copy.origin.is_some_and(|origin| origin.host == self.machine);
        if standing == Standing::Current && (self.machine.is_empty() || is_renamed) {
            self.machine = copy.host.into();
        }
        let runs_elsewhere = self.vm.is_running && self.machine != copy.host && is_machine_up;
        if standing != Standing::Edited || runs_elsewhere && !copy.has_run {
            return standing;
        }
        self.define(copy);
        Standing::Current
    }

    /// Stores a copy, whatever its standing.
    pub fn define(&mut self, copy: &LocalCopy<'_>) {
        if !self.has_run || self.machine.is_empty() {
            self.move_to(copy.host);
        }
        self.definition = copy.definition.into();
        self.defined_ms = copy.saved_ms;
        self.is_transient = false;
        self.vm = KnownVm { is_running: self.vm.is_running, ..copy.vm.clone() };
        self.phase = Phase::Ready;
        self.copies.insert(copy.host.into());
        self.conflicts.remove(copy.host);
    }

    /// Gives a stopped VM to a machine.
    pub fn move_to(&mut self, host: &str) {
        if self.machine != host {
            self.machine = host.into();
            self.has_run = false;
            self.is_saved = false;
            self.vm.is_running = false;
        }
    }

    /// Notes that its guest runs on a machine.
    pub fn note_running(&mut self, host: &str) {
        self.machine = host.into();
        self.has_run = true;
        self.is_saved = false;
        self.vm.is_running = true;
        self.should_run |= !self.is_under_ha();
        self.residence.awaits_start = false;
        self.arriving.take_if(|destination| destination == host);
    }

    /// Ends the VM.
    pub fn delete(&mut self, now_ms: u64) {
        self.phase = Phase::Deleted;
        self.defined_ms = now_ms;
        self.ha_volume = None;
        self.should_run = false;
        self.vm.is_running = false;
        self.saved.clear();
        self.is_excluded = false;
        self.excluded_drives.clear();
        self.former_disks.clear();
        self.test_of = None;
        let Residence { epoch, elsewhere, standbys, back, .. } =
            std::mem::take(&mut self.residence);
        self.residence.epoch = epoch;
        // They are yet to learn of it, unless the VM lives on at another site.
        if elsewhere.is_none() {
            self.residence.standbys = standbys;
            self.residence.back = back;
        }
        self.move_to("");
    }
}

#[cfg(test)]
mod tests {
    use super::Standing::*;
    use super::*;

    /// Each letter of a definition is a disk.
    fn vm(definition: &str) -> KnownVm {
        let disks = definition.chars().filter(char::is_ascii_lowercase).map(String::from);
        KnownVm { disks: disks.collect(), ..KnownVm::default() }
    }

    fn record(definition: &str) -> VmRecord {
        let machine = "m1".into();
        let base = VmRecord { machine, defined_ms: 5, has_run: true, ..VmRecord::default() };
        VmRecord { vm: vm(definition), definition: definition.into(), ..base }
    }

    fn with_copy<R>(
        definition: &str,
        made_from: Option<&str>,
        judge: impl FnOnce(LocalCopy<'_>) -> R,
    ) -> R {
        let origin = made_from.map(|old| record(old).origin_of("m2", old));
        judge(LocalCopy {
            host: "m2",
            definition,
            vm: &vm(definition),
            saved_ms: 1,
            origin: origin.as_ref(),
            has_run: false,
            is_complete: true,
        })
    }

    #[test]
    fn a_copy_is_judged_by_its_origin_or_else_by_its_age_and_its_disks() {
        for (definition, made_from, saved_ms, has_run, wanted) in [
            ("ab", Some("a"), 1, false, Current),
            ("abc", Some("ab"), 1, false, Edited),
            ("a", Some("a"), 9, true, Outdated),
            ("ac", Some("a"), 9, false, Conflict),
            ("ac", Some("a"), 1, true, Conflict),
            ("abc", Some("a"), 1, true, Edited),
            ("a", None, 1, false, Outdated),
            ("a", None, 9, false, Conflict),
            ("abc", None, 9, false, Edited),
            ("abc", None, 1, false, Conflict),
            ("a", None, 1, true, Edited),
            ("xy", None, 9, true, Conflict),
        ] {
            let found = with_copy(definition, made_from, |copy| {
                record("ab").standing(&LocalCopy { saved_ms, has_run, ..copy })
            });
            assert_eq!(found, wanted, "{definition} from {made_from:?} at {saved_ms}");
        }
    }

    /// After `ha remove`, an edit on a machine that had missed a rollback undid that, and a disk
    /// that the rollback had detached made a conflict without any edit.
    #[test]
    fn a_copy_that_ha_has_left_behind_is_outdated_and_its_edit_a_conflict() {
        let origin = Origin { created_ms: None, ..record("ab").origin_of("m2", "ab") };
        for (definition, saved_ms, wanted) in [("abX", 9, Conflict), ("ab", 1, Outdated)] {
            let found = with_copy(definition, None, |copy| {
                record("a").standing(&LocalCopy { saved_ms, origin: Some(&origin), ..copy })
            });
            assert_eq!(found, wanted, "{definition}");
        }
    }

    #[test]
    fn an_edit_waits_while_the_vm_runs_on_another_machine_that_is_up() {
        let mut stored = record("a");
        stored.note_running("m1");
        assert_eq!(with_copy("ab", Some("a"), |copy| stored.merge(&copy, true)), Edited);
        assert_eq!(stored.definition, "a");
        assert_eq!(with_copy("ab", Some("a"), |copy| stored.merge(&copy, false)), Current);
        assert_eq!((&*stored.definition, &*stored.machine), ("ab", "m1"));
    }

    #[test]
    fn a_deleted_vm_returns_only_by_a_new_definition_with_its_own_disks() {
        let mut stored = record("a");
        stored.delete(5);
        for (saved_ms, is_complete, wanted) in
            [(1, true, Deleted), (9, false, Deleted), (9, true, Edited)]
        {
            let found = with_copy("a", Some("a"), |copy| {
                stored.standing(&LocalCopy { saved_ms, is_complete, ..copy })
            });
            assert_eq!(found, wanted);
        }
    }
}
