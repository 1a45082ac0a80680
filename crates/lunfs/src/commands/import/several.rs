//! `lunfs import --all`, with several `--vm`, or with `--dry-run`: a row for each VM.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use lunfs_api::record;
use lunfs_client::background;
use lunfs_client::failure::refuse;
use lunfs_client::terminal::out::{self, errln, or_dash, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::table::Table;
use lunfs_image::survey::Found;
use lunfs_import::vm::ids::Numbering;
use lunfs_import::vm::inspect::Inspected;
use lunfs_import::vm::inventory::Inventory;
use lunfs_import::vm::order::{Ids, Order};
use lunfs_import::vm::space::{self, Estimate};
use lunfs_import::vm::{Earlier, VmImport};

use super::UNFINISHED;
use super::report::Imported;

const FAILED: &str = "failed";
const RUNNING: &str = "running";

record! {
    /// The output of `--json` with `--all`, several `--vm`, or `--dry-run`.
    pub struct Results {
        /// The VMs.
        pub vms: Vec<Row>,
        /// With `--all`: the places that were not searched, each with the reason.
        #[each("a text")]
        pub skipped: Vec<String>,
        /// An estimate of the space that the VMs needed when their imports began.
        #[unit(bytes)]
        pub needed: u64,
        /// The space that imports could take before this run.
        #[unit(bytes)]
        pub available: u64,
    }
}

record! {
    /// The result for one VM.
    pub struct Row {
        /// Its name in VMware.
        pub name: String,
        /// Its VMX or OVF.
        pub file: String,
        /// `imported`; `test`, if its test can start; `running`, if only its frozen links are
        /// copied; `ready`, in a dry run; or `failed`.
        pub state: String,
        /// Why it has failed, or would; otherwise null.
        pub error: Option<String>,
        /// An estimate of the space that it needed when its import began.
        #[unit(bytes)]
        pub needed: u64,
        /// What it has become, or would; null after a failure.
        pub result: Option<Imported>,
    }
}

/// The imports of one command.
pub(super) struct Batch<'a> {
    inventory: &'a Inventory<'a>,
    order: &'a Order<'a>,
    is_dry: bool,
    /// The IDs of the only VM, or the first of several.
    first: Ids,
    numbering: Numbering<'a>,
    estimate: Estimate,
    /// The file of the VM that has taken each configuration.
    taken: BTreeMap<PathBuf, String>,
}

impl<'a> Batch<'a> {
    pub(super) fn new(
        inventory: &'a Inventory<'a>,
        order: &'a Order<'a>,
        first: Ids,
        is_dry: bool,
    ) -> Self {
        let (numbering, (estimate, taken)) = (Numbering::new(&order.to, first), Default::default());
        Batch { inventory, order, is_dry, first, numbering, estimate, taken }
    }

    /// Imports one VM after the other. A failure stops no other.
    pub(super) fn run(
        mut self,
        vms: &[&Found],
        skipped: Vec<String>,
        json: bool,
    ) -> Result<ExitCode> {
        let (available, mut rows) = (space::available(&self.order.to)?, Vec::new());
        for (index, found) in vms.iter().enumerate() {
            background::ensure_not_cancelled()?;
            let (name, file) = (found.vm.name.clone(), self.inventory.shown(found));
            if !self.is_dry {
                errln!("{name} ({} of {})", index + 1, vms.len());
            }
            let mut row =
                Row { name, file, state: FAILED.into(), error: None, needed: 0, result: None };
            row.error = self.import(found, &mut row).err().map(|why| format!("{why:#}"));
            rows.push(row);
        }
        let needed = rows.iter().map(|row| row.needed).sum();
        let results = Results { vms: rows, skipped, needed, available };
        let is_short = self.is_dry && needed > available && !self.order.options.is_forced;
        let has = |state| results.vms.iter().any(|row| row.state == state);
        let code = match has(FAILED) || is_short || !results.skipped.is_empty() {
            true => ExitCode::FAILURE,
            false if has(RUNNING) && !self.is_dry => UNFINISHED.into(),
            false => ExitCode::SUCCESS,
        };
        match json {
            true => out::json(results),
            false => results.print(is_short),
        }
        Ok(code)
    }

    fn import(&mut self, found: &Found, row: &mut Row) -> Result<()> {
        let inspected = Inspected::of(self.inventory, found, &self.order.adjustments);
        let ids = match self.order.is_batch && inspected.obstacles.is_empty() {
            true => self.numbering.of(self.inventory, found)?,
            false => self.first,
        };
        let import = VmImport::of(inspected, self.order, ids)?;
        let first = self.taken.entry(import.layout.config.clone()).or_insert(row.file.clone());
        if *first != row.file {
            refuse!(
                Exists,
                "{first} has the same name: import this one alone, with --name or --vmid"
            );
        }
        // A VM that is in use needs no space, wherever its disks are by now.
        let is_in_use = import.check().is_ok_and(|earlier| earlier != Earlier::Unfinished);
        row.needed = if is_in_use { 0 } else { import.space(&mut self.estimate)? };
        let (result, is_complete) = match self.is_dry {
            true => (Imported::planned(&import), import.check()? != Earlier::Unfinished),
            false => Imported::by_running(&import).map(|result| {
                let is_complete = result.config.is_some();
                (result, is_complete)
            })?,
        };
        let state = match (is_complete, &import.test) {
            (true, Some(_)) => "test",
            (true, None) => "imported",
            (false, None) if import.vm.sign_of_life.is_some() => RUNNING,
            (false, _) => "ready",
        };
        (row.state, row.result) = (state.into(), Some(result));
        Ok(())
    }
}

impl Results {
    fn print(&self, is_short: bool) {
        for Row { name, error, result, .. } in &self.vms {
            error.iter().for_each(|why| errln!("{name}: {why}"));
            result.iter().for_each(|result| result.print(&format!("{name}:"), false));
        }
        self.skipped.iter().for_each(|why| errln!("skipped: {why}"));
        outln!("");
        let mut table = Table::new(&["state", ">ID", ">needed", ">read", "VM"]);
        for Row { name, state, needed, result, .. } in &self.vms {
            let id = or_dash(result.as_ref().and_then(|result| result.vmid));
            let read = or_dash(result.as_ref().map(|result| Size(result.transferred)));
            table.add(&[state, &id, &Size(*needed), &read, name]);
        }
        table.print();
        let verdict = if is_short { ": it may not fit" } else { "" };
        outln!("up to {} needed, {} available{verdict}", Size(self.needed), Size(self.available));
        let results = self.vms.iter().flat_map(|row| &row.result);
        let steps = Vec::from_iter(results.flat_map(|result| &result.next));
        if !steps.is_empty() {
            outln!("next:");
            steps.iter().for_each(|step| outln!("  {step}"));
        }
    }
}
