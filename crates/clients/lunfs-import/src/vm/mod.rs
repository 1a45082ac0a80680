//! Imports a VM of VMware with all its disks.
//!
//! ```text
//! inspect -> verify -> copy each disk as NAME.partial -> inspect again -> name them -> configure
//!                        '-- a running VM ends here, with its frozen links
//! ```
//!
//! Invariants:
//! - Disks get their names only if the VM was off, and the same, before and after all copies.
//! - The configuration is written last, and replaces no file.
//! - Each step can be repeated after a kill. The source is only read.

pub mod choice;
mod disk;
pub mod inspect;
pub mod layout;
mod stages;

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::ErrorKind;
use lunfs_client::background;
use lunfs_client::failure::refused;
use lunfs_mover::job::Options;
use lunfs_mover::room::Room;
use lunfs_terminal::progress::Progress;

use self::disk::Transfer;
use self::inspect::Inspected;
use self::layout::Layout;

/// What to import, and how.
pub struct VmImport<'a> {
    /// The VM.
    pub vm: &'a Inspected<'a>,
    /// Its new files.
    pub layout: &'a Layout,
    /// Its disks are usable before their data has arrived.
    pub is_instant: bool,
    /// Frozen links become snapshots.
    pub with_snapshots: bool,
    /// The manifest of an OVF is compared.
    pub verifies: bool,
    /// The options of the mover.
    pub options: Options,
}

/// What a run has done.
#[derive(Default)]
pub struct Outcome {
    /// The data that it has read.
    pub bytes: u64,
    /// What people should know.
    pub warnings: Vec<String>,
}

impl VmImport<'_> {
    /// Imports the VM, or the frozen links of a running one.
    pub fn run(&self) -> Result<Outcome> {
        let mut outcome = Outcome::default();
        let all = self.prepare(&mut outcome).context("nothing was imported")?;
        for transfer in all.iter().filter(|transfer| transfer.is_copied()) {
            outcome.bytes += transfer.copy()?;
        }
        if self.vm.sign_of_life.is_some() {
            return Ok(outcome);
        }
        let ensure_same = || self.vm.ensure_same();
        ensure_same().context("the import is unfinished; repeat it when the VM is off")?;
        background::uninterrupted(|| {
            all.iter().try_for_each(Transfer::publish)?;
            if self.is_instant {
                // The daemon has opened the source anew.
                ensure_same().context("delete the new disks, and repeat the import")?;
            }
            // Last: after a crash before, no configuration leads to a VM that lacks a disk.
            self.layout.write_config()
        })??;
        Ok(outcome)
    }

    /// Makes all checks that can precede the first write.
    fn prepare(&self, outcome: &mut Outcome) -> Result<Vec<Transfer<'_>>> {
        self.ensure_possible()?;
        self.layout.ensure_free()?;
        let all = (0..self.vm.disks.len()).map(|index| Transfer::new(self, index));
        let all = all.collect::<Result<Vec<_>>>()?;
        let mut is_whole = true;
        for transfer in all.iter().filter(|transfer| !transfer.is_named) {
            is_whole &= transfer.to.partial().exists()?;
        }
        for transfer in &all {
            if let Some(why) = transfer.conflict(is_whole)? {
                return Err(refused(ErrorKind::Exists, why));
            }
        }
        let mut needed = BTreeMap::<_, u64>::new();
        for transfer in all.iter().filter(|transfer| !transfer.is_named && !self.options.is_forced)
        {
            let sum = needed.entry(transfer.to.mount.device).or_default();
            *sum += transfer.space();
            Room::of(&transfer.to)?
                .ensure(*sum)
                .context("it may not fit (if much of it is zeroes, try --force)")?;
        }
        for transfer in all.iter().filter(|transfer| transfer.is_named) {
            let shown = transfer.to.shown();
            outcome.warnings.push(format!("{shown} was imported before, and stays as it is"));
        }
        if let Some(first) = all.iter().find(|transfer| !transfer.is_named && self.verifies) {
            outcome.warnings.extend(self.verify(first)?);
        }
        Ok(all)
    }

    fn ensure_possible(&self) -> Result<()> {
        let Inspected { sign_of_life, disks, .. } = self.vm;
        if let Some(sign) = sign_of_life {
            let is_frozen = |disk: &inspect::Disk| disk.opened.chain.depth() > 0;
            let other = if self.is_instant { "omit --instant" } else { "take a snapshot of it" };
            ensure!(
                !self.is_instant && disks.iter().any(is_frozen),
                "the VM runs, as {sign} shows. Shut it down, or {other} to copy most of it now. If \
                 a crash or a copy has left that file, add --source-is-frozen"
            );
        }
        let has_lun = self.vm.origins.given.iter().any(|source| source.device.is_some());
        ensure!(
            !self.is_instant || !has_lun || self.vm.is_frozen,
            "ESXi could change or delete the VM on this LUN before all data has arrived. Unmap the \
             LUN from ESXi or use a snapshot of it, and add --source-is-frozen"
        );
        if let Some(file) =
            disks.iter().find_map(|disk| disk.opened.packed.as_ref().filter(|_| self.is_instant))
        {
            bail!("{} is compressed with gzip, so omit --instant", file.shown());
        }
        Ok(())
    }

    /// Returns a warning if the manifest lacks a disk.
    fn verify(&self, first: &Transfer<'_>) -> Result<Option<String>> {
        let Inspected { found, origins, disks, .. } = self.vm;
        let mut bar = None;
        let disks = Vec::from_iter(disks.iter().map(|disk| disk.opened.clone()));
        let unlisted = found.verify(&origins.sources, &disks, &mut |done, total| {
            let begin = || {
                background::begin_fetching(&first.to.mount, &first.to.shown());
                Progress::new("verifying", total)
            };
            bar.get_or_insert_with(begin).reach(done);
            background::ensure_not_cancelled()
        });
        let advice = "Copy it again, or add --no-verify if you have changed it";
        let unlisted = unlisted.map_err(|why| anyhow::anyhow!("{why:#}. {advice}"))?.join(", ");
        Ok((!unlisted.is_empty()).then(|| format!("no manifest has a checksum of {unlisted}")))
    }
}
