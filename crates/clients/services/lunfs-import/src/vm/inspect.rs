//! What the sources say about one VM: its disks, its snapshots, and its obstacles.

use anyhow::{Context, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::size::Size;
use lunfs_format::{BLOCK, EXTENT_BLOCKS, SIZE_MAX};
use lunfs_image::sources::{Location, Sources};
use lunfs_image::survey::{Found, VmDisk};
use lunfs_mover::plan::{TEMPORARY, digest};
use lunfs_vmware::{TPM, Vm};

use super::inventory::{Inventory, is_same};
use super::stages::{Kept, snapshot_name};
use crate::chains;

/// The snapshot of a base from which its clones are made.
pub(super) const BASE_SNAPSHOT: &str = "base";

/// What the user says about the VMs.
#[derive(Default)]
pub struct Adjustments<'a> {
    /// The VMs whose source nothing changes, so that they count as off despite leftover locks.
    pub frozen: Chosen<'a>,
    /// The devices and files to leave out.
    pub omitted: Vec<Omission<'a>>,
    /// The VMs whose TPM is replaced by an empty one.
    pub with_new_tpm: Chosen<'a>,
    /// Frozen links become snapshots.
    pub with_snapshots: bool,
}

/// The VMs that an option is given for. `None` stands for each.
#[derive(Default)]
pub struct Chosen<'a>(pub Vec<Option<&'a Found>>);

impl Chosen<'_> {
    fn has(&self, vm: &Found) -> bool {
        self.0.iter().any(|chosen| chosen.is_none_or(|chosen| is_same(chosen, vm)))
    }
}

/// A device or a file to leave out.
pub struct Omission<'a> {
    /// Its VM; `None` stands for each.
    pub of: Option<&'a Found>,
    /// Its name.
    pub device: &'a str,
}

/// A disk whose tables are checked.
#[derive(Default)]
pub struct Disk {
    /// Its links.
    pub opened: VmDisk,
    /// An estimate of the bytes of data in its links.
    pub data: u64,
    /// The snapshots in its chain, oldest first.
    pub snapshots: Vec<Kept>,
    /// Its first links, if other disks build on them too.
    pub base: Option<Box<Disk>>,
    /// Several VMs write it: it is imported once for all, and anchored.
    pub is_shared: bool,
    /// The same estimate for each link.
    of_links: Vec<u64>,
}

/// The snapshot that shows a partial disk to have these links. Its name identifies their contents.
pub(super) fn milestone_name(disk: &VmDisk, depth: usize) -> String {
    format!("{TEMPORARY}{}", digest(&disk.version(depth)))
}

/// Identifies the size and the contents of a whole disk.
pub(super) fn whole_identity(disk: &VmDisk) -> String {
    digest(&format!("{} {}", disk.size, disk.version(disk.chain.depth())))
}

/// A VM with its open disks.
pub struct Inspected<'a> {
    /// The VMs around it.
    pub inventory: &'a Inventory<'a>,
    /// Its description, with the adjustments, and with what its disks say of themselves.
    pub found: Found,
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
    /// The VMs that the user says so of.
    frozen: Vec<&'a Found>,
    /// Its description as it was read.
    original: Vm,
}

impl<'a> Inspected<'a> {
    /// Reads all but the data.
    pub fn of(
        inventory: &'a Inventory<'a>,
        listed: &Found,
        how: &Adjustments<'_>,
    ) -> Inspected<'a> {
        let mut found = inventory.reread(listed);
        let original = found.vm.clone();
        if how.with_new_tpm.has(listed) {
            found.vm.renew_tpm();
        }
        let own =
            how.omitted.iter().filter(|omitted| omitted.of.is_none_or(|of| is_same(of, listed)));
        let mut files = Vec::from_iter(own.map(|omitted| omitted.device));
        files.retain(|device| !found.vm.omit(device) && *device != TPM);
        let mut vm = Inspected {
            inventory,
            sign_of_life: None,
            disks: Vec::new(),
            obstacles: found.vm.obstacles.iter().map(|obstacle| obstacle.text.clone()).collect(),
            lost: found.vm.lost.clone(),
            is_frozen: how.frozen.has(listed),
            frozen: inventory.vms.iter().filter(|vm| how.frozen.has(vm)).collect(),
            found,
            original,
        };
        match vm.found.sign_of_life(vm.sources(), vm.is_frozen) {
            Ok(sign) => vm.sign_of_life = sign,
            Err(why) => vm.obstacles.push(format!("{why:#}")),
        }
        vm.open_disks();
        vm.judge_other_files(&files);
        vm.find_snapshots();
        vm.disks.iter_mut().for_each(|disk| disk.find_bases(inventory, how.with_snapshots));
        vm
    }

    pub(super) fn sources(&self) -> &'a Sources {
        &self.inventory.origins.sources
    }

    fn open_disks(&mut self) {
        for index in 0..self.found.vm.disks.len() {
            let named = &self.found.vm.disks[index];
            let disk = self.open(named).unwrap_or_else(|why| {
                let node = &named.node;
                self.obstacles.push(format!("{node}: {why:#}. --omit {node} leaves it out"));
                Disk::default()
            });
            let (named, chain) = (&mut self.found.vm.disks[index], &disk.opened.chain);
            (named.sectors, named.uuid) = (chain.sectors().unwrap_or(named.sectors), chain.uuid());
            self.lost.extend(chain.doubts());
            let top = disk.opened.top.first().filter(|_| !disk.is_shared);
            if top.is_some_and(|top| self.inventory.is_attached_twice(top)) {
                let node = &named.node;
                self.lost.push(format!("that another VM has the file of {node}: each gets a copy"));
            }
            self.disks.push(disk);
        }
    }

    fn open(&self, disk: &lunfs_vmware::Disk) -> Result<Disk> {
        let opened = self.found.open(self.sources(), disk, self.sign_of_life.is_some())?;
        require!(opened.size <= SIZE_MAX, Invalid, "a disk has at most {}", Size(SIZE_MAX));
        chains::ensure_no_writer(&opened.chain)?;
        let packed = opened.packed.as_ref().map_or(0, |file| file.size());
        let of_links = opened.chain.check_each()?;
        let data = of_links.iter().sum::<u64>() + packed;
        if disk.is_shared {
            self.ensure_shareable(&opened)?;
        }
        Ok(Disk { opened, data, of_links, is_shared: disk.is_shared, ..Disk::default() })
    }

    fn ensure_shareable(&self, disk: &VmDisk) -> Result<()> {
        let top = disk.top.first().context("it is shared, and has no file that other VMs name")?;
        let extent = u64::from(EXTENT_BLOCKS) * BLOCK as u64;
        require!(
            disk.size.is_multiple_of(extent),
            Invalid,
            "it is shared, and no multiple of 256 KiB"
        );
        require!(
            self.is_frozen || self.inventory.is_attached_twice(top),
            Invalid,
            "it is shared, but no other VM of the sources has it, and one may still write it. Give \
             the directories of all its VMs, or shut those down and add --source-is-frozen (in a \
             batch, --source-is-frozen=VM)"
        );
        for other in self.inventory.vms_with(top).filter(|other| !is_same(other, &self.found)) {
            if let Some(sign) = other
                .sign_of_life(self.sources(), self.frozen.iter().any(|vm| is_same(vm, other)))?
            {
                refuse!(Busy, "it is shared with {:?}, which runs, as {sign} shows", other.vm.name);
            }
        }
        Ok(())
    }

    /// Reports each file around its disks that is not imported. `omitted` may name some.
    fn judge_other_files(&mut self, omitted: &[&str]) {
        let disks = Vec::from_iter(self.disks.iter().map(|disk| &disk.opened));
        for (disk, named) in disks.iter().zip(&self.found.vm.disks) {
            for orphan in disk.orphans.iter().filter(|orphan| !disk.later.contains(orphan)) {
                self.lost.push(format!("the writes in {orphan}, which the VM no longer uses"));
            }
            for later in &disk.later {
                match omitted.contains(&&**later) {
                    true => self.lost.push(format!("any writes in {later}")),
                    false => self.obstacles.push(format!(
                        "{}: {later} may have later writes than the file that the VM names. If \
                         they count, correct the VMX; otherwise add --omit '{later}'",
                        named.node
                    )),
                }
            }
        }
        let later = Vec::from_iter(disks.iter().flat_map(|disk| &disk.later));
        for name in omitted.iter().filter(|name| later.iter().all(|file| file != name)) {
            self.obstacles.push(format!("it has no {name:?} that --omit could leave out"));
        }
        match self.found.unused_files(self.sources(), &disks) {
            Ok(mut names) if self.obstacles.is_empty() => {
                names.retain(|name| !self.lost.iter().any(|loss| loss.contains(name)));
                self.lost.extend(lunfs_vmware::loss("files that none of its disks uses", &names));
            }
            Ok(_) => {}
            Err(why) => self.lost.push(format!("the other files of its directory ({why:#})")),
        }
    }

    fn find_snapshots(&mut self) {
        let listed = self.found.snapshots(self.sources()).unwrap_or_else(|why| {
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
                // A link that other disks build on is no part of this VM's history.
                let is_own = self.inventory.users(&disk.frozen()[depth - 1]) == 1;
                if is_own && disk.snapshots.iter().all(|kept| kept.depth != depth) {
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
        let sources = self.sources();
        let now = Found::read(sources, &self.found.at);
        require!(now.iter().any(|found| found.vm == self.original), Failed, "{CHANGED}");
        for (disk, before) in self.found.vm.disks.iter().zip(&self.disks) {
            let opened = self.found.open(sources, disk, false).context(CHANGED)?;
            let is_equal = whole_identity(&opened) == whole_identity(&before.opened);
            require!(is_equal && opened.later == before.opened.later, Failed, "{CHANGED}");
            if before.is_shared {
                self.ensure_shareable(&opened).context(CHANGED)?;
            }
        }
        require!(self.found.sign_of_life(sources, self.is_frozen)?.is_none(), Failed, "{CHANGED}");
        Ok(())
    }
}

impl Disk {
    /// An estimate of the bytes of data in all but its first links.
    pub(super) fn data_above(&self, depth: usize) -> u64 {
        self.data - self.of_links[..depth].iter().sum::<u64>()
    }

    /// The links that can become snapshots or bases. An anchored disk has neither.
    fn frozen(&self) -> &[Location] {
        self.opened.links.split_last().filter(|_| !self.is_shared).map_or(&[], |(_, below)| below)
    }

    fn keep(&mut self, depth: usize, name: String, created: Option<(i64, u32)>) {
        let created = created.unwrap_or((self.opened.chain.prefix(depth).modified(), depth as u32));
        self.snapshots.push(Kept { depth, name, created });
    }

    /// Makes a base of each prefix above which disks part. A clone has no snapshot below its base.
    fn find_bases(&mut self, inventory: &Inventory<'_>, with_snapshots: bool) {
        let first_kept = self.snapshots.first().filter(|_| with_snapshots).map(|kept| kept.depth);
        for depth in 1..=first_kept.unwrap_or(self.frozen().len()) {
            let VmDisk { links, chain, size, .. } = &self.opened;
            let (chain, links, next) = (chain.prefix(depth), &links[..depth], &links[depth]);
            if inventory.users(&links[depth - 1]) > inventory.users(next) && chain.size() == *size {
                let mut base = Disk {
                    opened: VmDisk { size: *size, chain, links: links.into(), ..VmDisk::default() },
                    data: self.of_links[..depth].iter().sum(),
                    base: self.base.take(),
                    of_links: self.of_links[..depth].into(),
                    ..Disk::default()
                };
                base.keep(depth, BASE_SNAPSHOT.into(), None);
                self.base = Some(base.into());
            }
        }
    }
}
