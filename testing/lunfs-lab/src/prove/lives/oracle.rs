//! What a user may expect of VMs, from their history alone.
//!
//! The user knows that an edit with `virsh` reaches the other machine only with the timer, and
//! follows the advice of a refused start.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, ensure};
use fastrand::Rng;

use super::site::{Outcome, Site};
use super::stand_in::{between, files_of};

const NAMES: [&str; 7] = ["web", "db", "app", "mail", "dns", "shop", "wiki"];
/// For two sites, whose old definitions and recovery points can have all others.
const MORE_NAMES: [&str; 9] = ["n1", "n2", "n3", "n4", "n5", "n6", "n7", "n8", "n9"];
const VMS_MAX: usize = 4;
/// The share of commands that are killed.
const KILLS: f64 = 0.25;

/// A file of a VM.
#[derive(Clone, Debug)]
pub struct File {
    /// Where it was last seen.
    pub path: String,
    /// Tells it from the other files that its drive has had.
    pub id: u64,
    /// What was last written to it.
    pub tag: u64,
}

/// What a VM is at one time.
#[derive(Clone, Debug, Default)]
pub struct Image {
    /// The description in its definition.
    pub note: u64,
    /// By the name of the drive, which a VM never uses twice, or `nvram`.
    pub files: BTreeMap<String, File>,
}

/// A backup of a VM.
#[derive(Clone, Debug)]
pub struct Backup {
    pub id: String,
    /// That of the VM then.
    pub name: String,
    /// `None`: it ran without its definition, which may have been another one.
    pub image: Option<Image>,
}

/// What the other site has of a VM.
#[derive(Clone, Debug)]
pub struct Point {
    pub name: String,
    pub image: Image,
    pub should_run: bool,
}

/// A VM.
#[derive(Clone, Debug, Default)]
pub struct Vm {
    pub name: String,
    pub uuid: String,
    /// The machine on which it runs, or its user has last worked with `virsh`.
    pub home: usize,
    /// That has its current definition.
    pub is_defined: bool,
    /// That has an edit, and its timer has not run since.
    pub is_edited: bool,
    pub is_running: bool,
    /// It was started, and no user has stopped it.
    pub should_run: bool,
    /// Its last recovery point.
    pub point: Option<Point>,
    /// A failover or a switch has brought it here.
    pub has_come: bool,
    pub is_under_ha: bool,
    pub image: Image,
    pub snapshots: BTreeMap<String, Image>,
    /// Its backups, the last one last.
    pub backups: Vec<Backup>,
    /// The disks that it has lost, by their IDs.
    pub detached: BTreeMap<u64, File>,
    /// The drives that it has ever had.
    pub drives: u8,
}

/// The site, and what is expected of it.
pub struct Lives<'w> {
    pub site: Site<'w>,
    pub random: Rng,
    pub vms: Vec<Vm>,
    /// The disks of deleted VMs that had been detached.
    pub orphans: Vec<File>,
    /// The deleted VMs that have backups.
    pub gone: Vec<Vm>,
    /// The number of backups in the repository.
    pub backups: usize,
    /// The VMs that have left this site, by their UUIDs, with the names that they had here.
    pub left: BTreeMap<String, String>,
    /// The names that the other site needs.
    pub reserved: Vec<String>,
    /// The number of its VMs.
    pub foreign: usize,
    pub last_number: u64,
}

impl<'w> Lives<'w> {
    pub fn new(site: Site<'w>, seed: u64) -> Lives<'w> {
        let random = Rng::with_seed(seed);
        Lives {
            site,
            random,
            vms: Vec::new(),
            orphans: Vec::new(),
            gone: Vec::new(),
            backups: 0,
            left: BTreeMap::new(),
            reserved: Vec::new(),
            foreign: 0,
            last_number: 0,
        }
    }

    /// A number that no tag, note or name has yet.
    pub fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub fn new_uuid(&mut self) -> String {
        format!("00000000-0000-4000-8000-{:012x}", self.number())
    }

    /// The index of a VM that fits.
    pub fn pick(&mut self, fits: impl Fn(&Vm) -> bool) -> Option<usize> {
        let all = Vec::from_iter((0..self.vms.len()).filter(|index| fits(&self.vms[*index])));
        self.random.choice(all)
    }

    /// A name that no VM has, also in the view of a machine that lacks the last edits.
    pub fn free_name(&mut self) -> Result<String> {
        (0..self.vms.len()).try_for_each(|index| self.settle(index))?;
        let mut taken = self.names();
        taken.extend(self.reserved.iter().chain(self.left.values()).cloned());
        let is_free = |name: &&str| taken.iter().all(|other| other != name);
        let usual = self.random.choice(Vec::from_iter(NAMES.into_iter().filter(is_free)));
        Ok(usual.or(MORE_NAMES.into_iter().find(is_free)).context("no name is free")?.into())
    }

    /// The names of its VMs, also those that a failover would give them.
    pub fn names(&self) -> Vec<String> {
        let of_points = self.vms.iter().filter_map(|vm| vm.point.as_ref()).map(|it| &it.name);
        self.vms.iter().map(|vm| &vm.name).chain(of_points).cloned().collect()
    }

    pub fn is_full(&self) -> bool {
        self.vms.len() + self.foreign >= VMS_MAX
    }

    /// Waits for the timer of a machine.
    pub fn run_timer(&mut self, at: usize) -> Result<()> {
        self.site.must(at, "lunfs publish-vms")?;
        self.vms.iter_mut().filter(|vm| vm.home == at).for_each(|vm| vm.is_edited = false);
        Ok(())
    }

    /// Waits until the edits of a VM have reached the volume.
    pub fn settle(&mut self, index: usize) -> Result<()> {
        if self.vms[index].is_edited { self.run_timer(self.vms[index].home) } else { Ok(()) }
    }

    /// A machine for a command on a VM: any, unless that runs.
    pub fn machine_for(&mut self, index: usize) -> Result<usize> {
        let vm = &self.vms[index];
        let at = if vm.is_running { vm.home } else { self.random.usize(..2) };
        if at != vm.home {
            self.settle(index)?;
        }
        Ok(at)
    }

    /// Runs a command of lunfs, or else kills it.
    pub fn run_or_kill(&mut self, at: usize, line: &str) -> Result<Option<Outcome>> {
        let mut share = None;
        if self.random.f64() < KILLS {
            share = Some(self.random.f64());
        }
        self.site.run_or_kill(at, line, share)
    }

    /// Runs a command of lunfs that must succeed. One that is killed is repeated on the machine
    /// `again`, and may then fail with the message `if_done`. Returns the machine that has done it.
    pub fn order(&mut self, [at, again]: [usize; 2], line: &str, if_done: &str) -> Result<usize> {
        if let Some(outcome) = self.run_or_kill(at, line)? {
            ensure!(outcome.is_ok, "a proper command has failed: {line}");
            return Ok(at);
        }
        let outcome = self.site.attempt(again, line)?;
        let was_done =
            !if_done.is_empty() && if_done.split('|').any(|it| outcome.said.contains(it));
        ensure!(outcome.is_ok || was_done, "a killed command cannot be repeated: {line}");
        Ok(if outcome.is_ok { again } else { at })
    }

    /// Runs `lunfs vm add`, after which a machine has the current definition of a VM.
    pub fn add(&mut self, index: usize, at: usize) -> Result<()> {
        let is_fast = self.site.has_libvirt() && self.random.bool();
        let attachment = if is_fast { "vhost-user-blk" } else { "file" };
        let line = format!("lunfs vm add {} --attachment {attachment}", self.vms[index].name);
        self.order([at, at], &line, "")?;
        self.arrive(index, at)
    }

    /// Notes that a machine has the current definition of a VM, and verifies that.
    pub fn arrive(&mut self, index: usize, at: usize) -> Result<()> {
        let vm = &mut self.vms[index];
        vm.is_edited &= vm.home == at;
        vm.home = at;
        vm.is_defined = true;
        self.observe(index, "--inactive")
    }

    /// Compares a VM, as the libvirt of its home has it, with its image.
    pub fn observe(&mut self, index: usize, flags: &str) -> Result<()> {
        let vm = &mut self.vms[index];
        let name = &vm.name;
        let xml = self.site.must(vm.home, &format!("virsh dumpxml {flags} {name}"))?;
        let uuid = between(&xml, "<uuid>", "<").context("it has no UUID")?;
        if vm.uuid.is_empty() {
            vm.uuid = uuid.into();
        }
        ensure!(vm.uuid == uuid, "{name} is another VM");
        let note = between(&xml, "<description>", "<").and_then(|note| note.parse().ok());
        ensure!(note == Some(vm.image.note), "{name} has the note {note:?}, not {}", vm.image.note);
        let found = files_of(&xml);
        ensure!(found.keys().eq(vm.image.files.keys()), "{name} has {found:?}, not {:?}", vm.image);
        for (file, path) in vm.image.files.values_mut().zip(found.into_values()) {
            let on_mount = ["/run/lunfs-disks", "/run/lunfs-vhost"].map(|it| path.strip_prefix(it));
            file.path = on_mount.into_iter().flatten().next().unwrap_or(&path).into();
        }
        self.verify_files_of(&self.vms[index])
    }

    /// Changes the definition that a machine has under a name.
    pub fn redefine(&self, at: usize, name: &str, edit: impl Fn(&str) -> String) -> Result<()> {
        let old = self.site.must(at, &format!("virsh dumpxml --inactive {name}"))?;
        fs::write(self.site.world.path("domain.xml"), edit(&old))?;
        self.site.must(at, "virsh define domain.xml").map(drop)
    }

    /// Writes new tags to all files of a VM.
    pub fn write(&mut self, index: usize) -> Result<()> {
        for key in Vec::from_iter(self.vms[index].image.files.keys().cloned()) {
            let tag = self.number();
            let vm = &mut self.vms[index];
            let file = vm.image.files.get_mut(&key).expect("it was just listed");
            self.site.write_tag(vm.home, &file.path, tag)?;
            file.tag = tag;
        }
        Ok(())
    }

    /// No file of a VM has changed or gone.
    fn verify_files_of(&self, vm: &Vm) -> Result<()> {
        for File { path, tag, .. } in vm.image.files.values().chain(vm.detached.values()) {
            let found = self.site.tag(vm.home, path).with_context(|| vm.name.clone())?;
            ensure!(found == *tag, "{path} of {} has the tag {found}, not {tag}", vm.name);
        }
        Ok(())
    }

    /// The same for all VMs.
    pub fn verify_files(&self) -> Result<()> {
        self.vms.iter().try_for_each(|vm| self.verify_files_of(vm))
    }
}

impl Image {
    /// Whether it has the file with this ID.
    pub fn has(&self, id: u64) -> bool {
        self.files.values().any(|file| file.id == id)
    }
}

/// A definition with another note.
pub fn with_note(xml: &str, note: u64) -> String {
    let old = between(xml, "<description>", "<").unwrap_or_default();
    xml.replace(&format!("<description>{old}<"), &format!("<description>{note}<"))
}
