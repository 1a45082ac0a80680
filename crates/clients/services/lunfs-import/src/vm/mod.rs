//! Imports a VM of VMware with all its disks.
//!
//! ```text
//! inspect -> verify -> copy each disk as NAME.partial -> inspect again -> name them -> convert
//!                        |-- a running VM ends here, with its frozen links                |
//!                        '-- a test clones what they have -> convert -----------------> configure
//! ```
//!
//! Invariants:
//! - Disks get their names only if the VM was off, and the same, before and after all copies.
//! - The configuration is written last, and replaces no file. Only then is the VM registered.
//! - A VM that is in use is left alone.
//! - Each step can be repeated after a kill. The source is only read.

pub mod convert;
mod disk;
mod earlier;
pub mod ids;
pub mod inspect;
pub mod inventory;
pub mod layout;
pub mod order;
mod places;
pub mod register;
pub mod space;
mod stages;
mod trial;

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use lunfs_api::ErrorKind;
use lunfs_client::background;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refusal, refuse, refused, require};
use lunfs_client::terminal::progress::Progress;
use lunfs_mover::room::Room;
use lunfs_vm::translate::Devices;
use lunfs_vmware::Vm;

use self::disk::Transfer;
use self::inspect::{Inspected, whole_identity};
use self::layout::Layout;
use self::order::{Ids, Mode, Order};
use self::space::Estimate;

/// The import of one VM.
pub struct VmImport<'a> {
    /// The VM.
    pub vm: Inspected<'a>,
    /// Its new files.
    pub layout: Layout,
    /// Those of its test, if that is asked for.
    pub test: Option<Layout>,
    order: &'a Order<'a>,
}

/// What earlier runs have left.
#[derive(Clone, PartialEq, Eq)]
pub enum Earlier {
    /// Work remains.
    Unfinished,
    /// The VM, or its test, is in use, for this reason.
    InUse(String),
}

/// What a run has done.
#[derive(Default)]
pub struct Outcome {
    /// The data that it has read.
    pub bytes: u64,
    /// The commands that the VM, or its test, needs before it can start.
    pub next_steps: Vec<String>,
    /// The path of its configuration, if Proxmox VE has taken that.
    pub config: Option<String>,
    /// Its manager has it, from this run or an earlier one.
    pub is_registered: bool,
    /// What people should know.
    pub warnings: Vec<String>,
}

impl<'a> VmImport<'a> {
    /// Chooses the files of a VM without obstacles. Touches none.
    pub fn of(vm: Inspected<'a>, order: &'a Order<'a>, ids: Ids) -> Result<VmImport<'a>> {
        let (name, obstacles) = (&vm.found.vm.name, vm.obstacles.join("; "));
        require!(obstacles.is_empty(), Failed, "nothing of {name:?} was imported: {obstacles}");
        let layout = Layout::of(&vm, order, ids.own).context("nothing was imported")?;
        let test = (order.mode == Mode::Test).then(|| Layout::of_test(&vm, order, ids.test));
        Ok(VmImport { test: test.transpose()?, vm, layout, order })
    }

    /// The files of the VM that can start afterwards.
    pub fn result(&self) -> &Layout {
        self.test.as_ref().unwrap_or(&self.layout)
    }

    /// All that the new VM lacks.
    pub fn lost(&self) -> Vec<String> {
        let mut lost = [&self.vm.lost[..], &self.result().lost].concat();
        let with_snapshots = self.order.adjustments.with_snapshots;
        let left = self.vm.snapshots().into_iter().filter(|_| !with_snapshots);
        lost.extend(left.map(|snapshot| format!("the snapshot {snapshot:?} (see --snapshots)")));
        let is_testing_early = self.test.is_some() && self.vm.sign_of_life.is_some();
        for (disk, named) in self.vm.disks.iter().zip(&self.vm.found.vm.disks) {
            let node = &named.node;
            if is_testing_early && disk.opened.chain.depth() == 0 {
                lost.push(format!("in the test, all data of {node}, which has no snapshot"));
            }
            if self.order.mode == Mode::Instant && disk.base.is_some() {
                lost.push(format!("the space that {node} shares with other VMs (omit --instant)"));
            }
        }
        lost
    }

    /// Stands for the present contents of all its disks, which belong together.
    fn state(&self) -> String {
        self.vm.disks.iter().map(|disk| whole_identity(&disk.opened)).collect()
    }

    /// An estimate of the space that it still needs.
    pub fn space(&self, estimate: &mut Estimate) -> Result<u64> {
        let disks = self.layout.disks.iter().zip(&self.vm.disks);
        disks.map(|(path, disk)| estimate.add(self.order, path, disk)).sum()
    }

    /// Imports the VM, or the frozen links of a running one.
    pub fn run(&self) -> Result<Outcome> {
        let mut outcome = Outcome::default();
        if let Earlier::InUse(why) = self.check().context("nothing was imported")? {
            outcome.warnings.push(format!("it was imported before, and is left alone: {why}"));
            return Ok(Outcome { is_registered: self.find_guest()?.is_some(), ..outcome });
        }
        let all = self.prepare(&mut outcome).context("nothing was imported")?;
        let registers = self.order.registers || self.result().is_reserved()?;
        // Before any disk bears the ID: Proxmox VE deletes such disks with whichever guest has it.
        if registers && self.test.is_some() && !all.iter().all(|transfer| transfer.is_named) {
            self.layout.vmid.map(|_| self.layout.reserve()).transpose()?;
        }
        if registers {
            self.result().reserve()?;
        }
        for transfer in all.iter().filter(|transfer| transfer.is_copied()) {
            outcome.bytes += transfer.copy()?;
        }
        let disks = match &self.test {
            Some(test) => trial::clone_all(self, test, &all)?,
            None if self.vm.sign_of_life.is_some() => return Ok(outcome),
            None => self.publish(all)?,
        };
        let (vm, disks) = self.without_shared(disks);
        convert::undo_interrupted(&disks)?;
        let is_configured = self.result().is_configured()?;
        if self.order.devices == Devices::Converted && !is_configured && !disks.is_empty() {
            outcome.warnings.push(convert::convert(&vm, &disks)?);
        }
        if is_configured {
            let kept = self.result().difference()?;
            outcome.warnings.extend(kept.map(|why| format!("{why}; it stays as it is")));
        } else {
            self.result().create_tpm()?;
            // Last: after a crash before, no configuration leads to a VM that lacks a file.
            self.result().write_config()?;
        }
        match registers {
            true => {
                Ok(Outcome { config: self.result().register()?, is_registered: true, ..outcome })
            }
            false => Ok(Outcome { next_steps: self.result().next_steps(), ..outcome }),
        }
    }

    /// The VM and those of its disks that a conversion may snapshot and change.
    fn without_shared(&self, disks: Vec<Disk>) -> (Vm, Vec<Disk>) {
        let (mut vm, mut own) = (self.vm.found.vm.clone(), Vec::new());
        for (named, disk) in self.vm.found.vm.disks.iter().zip(disks) {
            match named.is_shared {
                true => assert!(vm.omit(&named.node), "it is one of its disks"),
                false => own.push(disk),
            }
        }
        (vm, own)
    }

    /// Gives the disks their names.
    fn publish(&self, all: Vec<Transfer<'_>>) -> Result<Vec<Disk>> {
        let ensure_same = || self.vm.ensure_same();
        ensure_same().context("the import is unfinished; repeat it when the VM is off")?;
        background::uninterrupted(|| all.iter().try_for_each(Transfer::publish))??;
        if self.order.mode == Mode::Instant {
            // The daemon has opened the source anew.
            ensure_same().context("delete the new disks, and repeat the import")?;
        }
        let unfinished = "the import is unfinished; the same command resumes it";
        all.iter().try_for_each(Transfer::anchor_if_shared).context(unfinished)?;
        Ok(all.into_iter().map(|transfer| transfer.to).collect())
    }

    /// Makes all checks but those of space and of a manifest. Writes nothing.
    pub fn check(&self) -> Result<Earlier> {
        self.ensure_possible()?;
        if let Some(test) = &self.test {
            trial::check(self, test)?;
        }
        if let Some(guest) = self.find_guest()? {
            return Ok(Earlier::InUse(guest));
        }
        // A batch repeats the VMs of earlier waves unasked. One that is named gets all refusals.
        if self.order.is_batch
            && let Some(sign) = self.find_signs_of_use()?
        {
            return Ok(Earlier::InUse(sign));
        }
        let is_named = self.check_disks()?;
        if self.test.is_some() && !is_named {
            self.ensure_free(&self.layout, false)?;
        }
        let has_disks = self.test.as_ref().map_or(Ok(is_named), |test| trial::check(self, test))?;
        self.ensure_free(self.result(), has_disks)?;
        Ok(self.find_signs_of_use()?.map_or(Earlier::Unfinished, Earlier::InUse))
    }

    /// Fails if a disk of an earlier run cannot stay. Returns whether all have their names.
    fn check_disks(&self) -> Result<bool> {
        let begun = (0..self.vm.disks.len()).map(|index| Transfer::begun(self, index).transpose());
        let begun = begun.flatten().collect::<Result<Vec<_>>>()?;
        let is_whole = begun.len() == self.vm.disks.len();
        for transfer in &begun {
            if let Some(why) = transfer.conflict(is_whole)? {
                return Err(refused(ErrorKind::Exists, why));
            }
        }
        Ok(is_whole && !begun.is_empty() && begun.iter().all(|disk| disk.is_named))
    }

    /// Fails if the VM would replace another, or a configuration. But one beside its own disks may
    /// have been edited, and serves a batch or a registration as it is.
    fn ensure_free(&self, layout: &Layout, has_disks: bool) -> Result<()> {
        layout.ensure_name_is_free(self.order)?;
        let keeps_edit = has_disks && (self.order.is_batch || self.order.registers);
        let Some(why) = layout.difference()?.filter(|_| !keeps_edit) else { return Ok(()) };
        Err(refused(
            ErrorKind::Exists,
            format!("{why}: remove it, or give another --name or --vmid"),
        ))
    }

    /// Places the disks, and makes the remaining checks that can precede the first write.
    fn prepare(&self, outcome: &mut Outcome) -> Result<Vec<Transfer<'_>>> {
        let (mut all, mut needed) = (Vec::new(), BTreeMap::<_, u64>::new());
        let mut estimate = Estimate::default();
        for (index, path) in self.layout.disks.iter().enumerate() {
            let transfer = Transfer::placed(self, index)?;
            transfer.ensure_anchors()?;
            let sum = needed.entry(transfer.to.mount.device).or_default();
            *sum += estimate.add(self.order, path, &self.vm.disks[index])?;
            if transfer.is_named {
                let shown = transfer.to.shown();
                outcome.warnings.push(format!("{shown} was imported before, and stays as it is"));
            } else if !self.order.options.is_forced {
                Room::beside_fills(&transfer.to)?
                    .ensure(*sum)
                    .context("it may not fit (if much of it is zeroes, try --force)")?;
            }
            all.push(transfer);
        }
        if let Some(first) = all.iter().find(|transfer| !transfer.is_named && self.order.verifies) {
            outcome.warnings.extend(self.verify(first)?);
        }
        Ok(all)
    }

    fn ensure_possible(&self) -> Result<()> {
        let Inspected { sign_of_life, disks, inventory, is_frozen, .. } = &self.vm;
        let is_instant = self.order.mode == Mode::Instant;
        // Without a name, an option would cover the whole batch.
        let for_it = match self.order.is_batch {
            true => format!("={}", lunfs_rules::quoted(&self.vm.found.vm.name)),
            false => String::new(),
        };
        if let Some(sign) = sign_of_life {
            let has_frozen_link = |disk: &inspect::Disk| disk.opened.chain.depth() > 0;
            let other = if is_instant { "omit --instant" } else { "take a snapshot of it" };
            require!(
                !is_instant && disks.iter().any(has_frozen_link),
                Busy,
                "the VM runs, as {sign} shows. Shut it down, or {other} to copy most of it now. If \
                 a crash or a copy has left that file, add --source-is-frozen{for_it}"
            );
        }
        let vm = &self.vm.found.vm;
        require!(
            self.order.devices != Devices::Converted
                || vm.disks.get(vm.boot_disk).is_none_or(|disk| disk.sectors.logical == 512),
            Invalid,
            "virt-v2v cannot read a boot disk with sectors of 4 KiB, so omit --convert"
        );
        if let Some(shared) = vm.disks.iter().find(|disk| disk.is_shared && self.test.is_some()) {
            refuse!(
                Invalid,
                "a test cannot have the shared disk {0}, so add --omit {0}",
                shared.node
            );
        }
        // Only a disk tells the next run which ID a VM has.
        let needs_disk = self.order.is_batch && self.order.storage.is_some();
        let has_own = disks.first().is_some_and(|disk| !disk.is_shared);
        require!(
            !needs_disk || has_own,
            Invalid,
            "its first disk is missing or shared, so import it alone"
        );
        let has_lun = inventory.origins.given.iter().any(|source| source.device.is_some());
        require!(
            !is_instant || !has_lun || *is_frozen,
            Invalid,
            "ESXi could change or delete the VM on this LUN before all data has arrived. Unmap the \
             LUN from ESXi or use a snapshot of it, and add --source-is-frozen{for_it}"
        );
        if let Some(file) = disks.iter().find_map(|disk| disk.opened.packed.as_ref())
            && is_instant
        {
            refuse!(Invalid, "{} is compressed with gzip, so omit --instant", file.shown());
        }
        Ok(())
    }

    /// Returns a warning if the manifest lacks a disk.
    fn verify(&self, first: &Transfer<'_>) -> Result<Option<String>> {
        let mut bar = None;
        let disks = Vec::from_iter(self.vm.disks.iter().map(|disk| disk.opened.clone()));
        let unlisted = self.vm.found.verify(self.vm.sources(), &disks, &mut |done, total| {
            let begin = || {
                background::begin_fetching(&first.to.mount, &first.to.shown());
                Progress::new("verifying", total)
            };
            bar.get_or_insert_with(begin).reach(done);
            background::ensure_not_cancelled()
        });
        let advice = "Copy it again, or add --no-verify if you have changed it";
        let unlisted = unlisted.map_err(|why| refusal!(Failed, "{why:#}. {advice}"))?.join(", ");
        Ok((!unlisted.is_empty()).then(|| format!("no manifest has a checksum of {unlisted}")))
    }
}
