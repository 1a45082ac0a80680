//! What the sources say about one VM: its disks, its snapshots, and its obstacles.

use anyhow::{Context, Result, ensure};
use lunfs_format::SIZE_MAX;
use lunfs_image::sources::Location;
use lunfs_image::survey::{Found, VmDisk};
use lunfs_mover::plan::digest;
use lunfs_terminal::size::Size;

use super::stages::{Kept, snapshot_name};
use crate::chains;
use crate::origins::Origins;

/// A disk whose tables are checked.
#[derive(Default)]
pub struct Disk {
    /// Its links.
    pub opened: VmDisk,
    /// An estimate of the bytes of data in its links.
    pub data: u64,
    /// The snapshots in its chain, oldest first.
    pub snapshots: Vec<Kept>,
}

/// Identifies the contents of a disk up to a link.
pub(super) fn identity(disk: &VmDisk, depth: usize) -> String {
    digest(&disk.version(depth))
}

/// Identifies the size and the contents of a whole disk.
pub(super) fn whole_identity(disk: &VmDisk) -> String {
    digest(&format!("{} {}", disk.size, disk.version(disk.chain.depth())))
}

/// A VM with its open disks.
pub struct Inspected<'a> {
    /// Its sources.
    pub origins: &'a Origins,
    /// Its description.
    pub found: &'a Found,
    /// The file that shows it to be running.
    pub sign_of_life: Option<String>,
    /// In the order of its description. One with an obstacle is empty.
    pub disks: Vec<Disk>,
    /// What prevents its import.
    pub obstacles: Vec<String>,
    /// What no import keeps.
    pub lost: Vec<String>,
    /// The user says that nothing changes its source.
    pub is_frozen: bool,
}

impl<'a> Inspected<'a> {
    /// Reads all but the data. A VM whose source `is_frozen` counts as off.
    pub fn of(origins: &'a Origins, found: &'a Found, is_frozen: bool) -> Inspected<'a> {
        let (mut obstacles, lost) = (found.vm.obstacles.clone(), found.vm.lost.clone());
        let sign = found
            .sign_of_life(&origins.sources, is_frozen)
            .map_err(|why| obstacles.push(format!("{why:#}")));
        let sign_of_life = sign.unwrap_or_default();
        let mut vm = Inspected {
            origins,
            found,
            sign_of_life,
            disks: Vec::new(),
            obstacles,
            lost,
            is_frozen,
        };
        for disk in &found.vm.disks {
            let opened =
                vm.open(disk).map_err(|why| vm.obstacles.push(format!("{}: {why:#}", disk.node)));
            vm.disks.push(opened.unwrap_or_default());
        }
        let orphans = vm.disks.iter().flat_map(|disk| &disk.opened.orphans);
        for orphan in orphans {
            vm.lost.push(format!("the writes in {orphan}, which the VM no longer uses"));
        }
        vm.find_snapshots();
        vm
    }

    fn open(&self, disk: &lunfs_vm::Disk) -> Result<Disk> {
        let opened = self.found.open(&self.origins.sources, disk, self.sign_of_life.is_some())?;
        ensure!(opened.size <= SIZE_MAX, "a disk has at most {}", Size(SIZE_MAX));
        chains::ensure_no_writer(&opened.chain)?;
        let packed = opened.packed.as_ref().map_or(0, |file| file.size());
        Ok(Disk { data: opened.chain.check()? + packed, opened, snapshots: Vec::new() })
    }

    fn find_snapshots(&mut self) {
        let listed = self.found.snapshots(&self.origins.sources).unwrap_or_else(|why| {
            self.lost.push(format!("the names of its snapshots ({why:#})"));
            Vec::new()
        });
        let mut names = Vec::new();
        for (snapshot, frozen) in listed {
            let (name, mut is_found) = (snapshot_name(&snapshot.name, &names), false);
            for disk in &mut self.disks {
                if let Some(index) = disk.frozen().iter().position(|link| frozen.contains(link)) {
                    disk.keep(index + 1, name.clone(), snapshot.created);
                    is_found = true;
                }
            }
            if is_found {
                names.push(name);
            } else if self.obstacles.is_empty() {
                self.lost
                    .push(format!("the snapshot {:?}, which is on another branch", snapshot.name));
            }
        }
        for disk in &mut self.disks {
            for depth in 1..=disk.frozen().len() {
                if disk.snapshots.iter().all(|kept| kept.depth != depth) {
                    disk.keep(depth, snapshot_name(&format!("link-{depth}"), &names), None);
                }
            }
            disk.snapshots.sort_by_key(|kept| kept.depth);
        }
    }

    /// The names of the snapshots of all its disks.
    pub fn snapshots(&self) -> Vec<String> {
        let mut names = Vec::new();
        for Kept { name, .. } in self.disks.iter().flat_map(|disk| &disk.snapshots) {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        names
    }

    /// Fails if the VM was started or changed since. Its open files do not show that: it may write
    /// to new deltas.
    pub fn ensure_same(&self) -> Result<()> {
        const CHANGED: &str = "the VM was started or changed during the import";
        let sources = &self.origins.sources;
        let now = Found::read(sources, &self.found.at)
            .into_iter()
            .find(|found| found.vm == self.found.vm);
        let now = now.context(CHANGED)?;
        for (disk, before) in now.vm.disks.iter().zip(&self.disks) {
            let opened = now.open(sources, disk, false).context(CHANGED)?;
            ensure!(whole_identity(&opened) == whole_identity(&before.opened), CHANGED);
        }
        ensure!(now.sign_of_life(sources, self.is_frozen)?.is_none(), CHANGED);
        Ok(())
    }
}

impl Disk {
    fn frozen(&self) -> &[Location] {
        self.opened.links.split_last().map_or(&[], |(_, below)| below)
    }

    fn keep(&mut self, depth: usize, name: String, created: Option<(i64, u32)>) {
        let created = created.unwrap_or((self.opened.chain.prefix(depth).modified(), depth as u32));
        self.snapshots.push(Kept { depth, name, created });
    }
}
