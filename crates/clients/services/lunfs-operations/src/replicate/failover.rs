//! `lunfs vm failover`: takes VMs over from their replicas.
//!
//! ```text
//! check -> lock the replicas -> write the VM's files -> define it -> promote each disk -> start
//! ```
//!
//! Invariant: the VM gets its definition and state before its last disk is promoted. Until then it
//! cannot start, so a repeated command replaces nothing that a guest has written.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_cli::vm::Failover;
use lunfs_cli::vm_output::{FailedOver, RecoveredVm};
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::time::duration;
use lunfs_mover::eviction::Contender;
use lunfs_mover::plan::digest;
use lunfs_mover::points::{self, Point, VmName};
use lunfs_mover::{promotion, traits};
use lunfs_rules::disk_state::Operation;
use lunfs_sys::now_ms;
use lunfs_vm::{Identity, NewVm};
use lunfs_vm::{manager_of, proxmox};

use super::inventory::{self, Inventory, Standby};
use super::rehearsal;
use crate::saved_vm::SavedVm;
use crate::stored::{Definition, FIREWALL};
use crate::{placement, power};

/// A recovery point of a VM, with all its disks.
pub struct Takeover {
    /// Its record.
    pub point: Point,
    /// Its disks, in the order of that.
    pub disks: Vec<Disk>,
    /// Its VM.
    pub vm: SavedVm,
    name: VmName,
}

/// Gives the manager of this machine a VM, whose files are complete.
pub fn install(name: &VmName, text: &str, definition: &Definition) -> Result<()> {
    let manager = manager_of(&name.name);
    manager.ensure_installable(&name.name, name.uuid.as_deref())?;
    placement::replace_tpm(text, definition)?;
    if let Some(vmid) = definition.vmid {
        let path = proxmox::firewall_path(vmid);
        let rules = definition.files.get(FIREWALL);
        // Before the VM: after a crash in between, it does not start unprotected. It may also have
        // lost the rules that it had at this site.
        if rules.is_some() || Path::new(&path).try_exists()? {
            fs::create_dir_all(Path::new(&path).with_file_name(""))?;
            placement::replace(&path, rules.map_or(&[], |rules| rules))?;
        }
    }
    let new = NewVm { name: name.name.clone(), definition: text.into(), ..NewVm::default() };
    lunfs_vm::install(&new, Identity::Same, None)?;
    power::redefine(&name.name)
}

fn row_of(point: &Point, disks: &[Disk]) -> Result<RecoveredVm> {
    let VmName { name, uuid } = point.vm.clone().unwrap_or_default();
    let as_of_ms = disks[0].version(&point.snapshot)?.created_ms();
    Ok(RecoveredVm {
        name,
        uuid,
        point: Some(point.number),
        snapshot: Some(point.snapshot.clone()),
        as_of_ms: Some(as_of_ms),
        disks: disks.iter().map(Disk::shown).collect(),
        lacks: point.lacks.clone(),
        ..RecoveredVm::default()
    })
}

impl Takeover {
    /// The point that these disks have of a snapshot.
    pub fn of(disks: Vec<Disk>, snapshot: &str) -> Result<Takeover> {
        let first = disks.first().context("the request names no replica")?;
        let point = points::of(first, snapshot)?;
        let point = point.with_context(|| format!("{snapshot} is no recovery point here"))?;
        for (index, disk) in disks.iter().enumerate() {
            disk.version(snapshot)?;
            let is_own = |own: Point| own.id == point.id && own.index == index;
            require!(
                points::of(disk, snapshot)?.is_some_and(is_own) && disks.len() == point.disks.len(),
                Invalid,
                "its recovery point {} has other disks than {}",
                point.number,
                disk.shown()
            );
        }
        let vm = SavedVm::of_point(first, snapshot)?.context("its point has no definition")?;
        Ok(Takeover { name: vm.name()?, point, disks, vm })
    }

    /// What a user is told of it.
    pub fn row(&self) -> Result<RecoveredVm> {
        row_of(&self.point, &self.disks)
    }

    /// The disks that are not promoted yet. Fails if this machine could not take the VM.
    fn check(&self, accepts_damage: bool) -> Result<Vec<Disk>> {
        let VmName { name, uuid } = &self.name;
        let snapshot = &self.point.snapshot;
        let mut replicas = Vec::new();
        for disk in &self.disks {
            if disk.history()?.role.is_none() {
                require!(
                    points::head(disk)?.as_ref() == Some(snapshot),
                    Invalid,
                    "{} was promoted from another snapshot; nothing was done: use `lunfs disk \
                     promote` for the other disks too",
                    disk.shown()
                );
                continue;
            }
            promotion::ensure_replica(disk)?;
            if !accepts_damage {
                disk.check_data(Operation::Promote, Some(snapshot))?;
            }
            replicas.push(disk.clone());
        }
        require!(!replicas.is_empty(), Invalid, "all its disks are promoted; nothing was done");
        manager_of(name).ensure_installable(name, uuid.as_deref())?;
        Ok(replicas)
    }

    /// Fails unless the VM could be taken over, and could then start. It changes nothing.
    pub fn ensure_startable(&self) -> Result<()> {
        self.check(false)?;
        let lacks = self.point.lacks.join(", ");
        require!(lacks.is_empty(), NotFound, "it could not start here without {lacks}");
        Ok(())
    }

    /// Takes the VM over.
    pub fn run(&self, accepts_damage: bool) -> Result<RecoveredVm> {
        let snapshot = &self.point.snapshot;
        let replicas = self.check(accepts_damage)?;
        let define = || {
            // Not the files of the replica, which a late request of the other site may rewrite.
            // Another VM of this name may have its disks in the same directory.
            let kind =
                format!("promoted-{}", &digest(self.name.uuid.as_deref().unwrap_or(""))[..8]);
            let written = self.vm.write_beside(&self.disks, &kind, snapshot)?;
            install(&self.name, &written.text, &self.vm.definition)?;
            Ok(written)
        };
        let written = Contender::Promotion.holding(&replicas, define)?;
        for replica in &replicas {
            promotion::promote(replica, Some(snapshot), accepts_damage)
                .context("it cannot start until all its disks are promoted: repeat the command")?;
            lunfs_disks::expected::forget_replica(replica);
        }
        for disk in &replicas {
            traits::allocate(disk, false).inspect(|warning| errln!("{}: {warning}", disk.shown()));
        }
        Ok(RecoveredVm {
            lacks: self.vm.lacks(&written)?,
            unsent: self.vm.unsent(&written, &self.disks)?,
            definition: Some(written.path),
            ..self.row()?
        })
    }
}

/// Runs the command. A VM that fails delays no other.
pub fn run(options: &Failover, json: bool) -> Result<()> {
    require!(
        options.point.is_none() || options.vms.len() == 1,
        Invalid,
        "--point is for one VM at a time; nothing was done"
    );
    let inventory = inventory::take(options.from.as_deref())?;
    let mut rows = Vec::new();
    for (name, standby) in chosen(&inventory, options)? {
        let done = standby.and_then(|standby| match options.list {
            true => list(standby),
            false => Ok(vec![recover(&standby.refreshed()?, options)?]),
        });
        for row in done.unwrap_or_else(|why| vec![failed(name, &why)]) {
            print(&row, options, json)?;
            rows.push(row);
        }
    }
    let failed = rows.iter().filter(|row| row.error.is_some()).count();
    let all = rows.len();
    match json {
        true => out::json(FailedOver { vms: rows }),
        false if all == 0 => outln!("no VM has replicas here"),
        false => {}
    }
    require!(failed == 0, Failed, "the failover of {failed} of {all} VMs is incomplete; see above");
    require!(
        inventory.unknown == 0 || !options.vms.is_empty(),
        Failed,
        "not all disks could be examined, so a VM may be missing"
    );
    Ok(())
}

/// The VMs that the command concerns, each with the name that its failure gets.
fn chosen<'a>(
    inventory: &'a Inventory,
    options: &'a Failover,
) -> Result<Vec<(&'a str, Result<&'a Standby>)>> {
    let mut all = Vec::from_iter(options.vms.iter().map(|word| (&**word, inventory.named(word))));
    if !all.is_empty() {
        return Ok(all);
    }
    for replica in &inventory.loose {
        errln!("{} has no recovery point of a VM, and is left out", replica.shown());
    }
    require!(
        options.list || !inventory.vms.is_empty(),
        NotFound,
        "no VM has a recovery point here"
    );
    for standby in &inventory.vms {
        let name = &*standby.vm.name;
        match standby.is_promoted() {
            Ok(true) => errln!("{name} is left out, since it is promoted already"),
            Ok(false) if options.list => all.push((name, Ok(standby))),
            // This refuses a name that several VMs have.
            Ok(false) => all.push((name, inventory.named(name))),
            Err(why) => all.push((name, Err(why))),
        }
    }
    Ok(all)
}

fn failed(name: &str, why: &anyhow::Error) -> RecoveredVm {
    RecoveredVm { name: name.into(), error: Some(format!("{why:#}")), ..RecoveredVm::default() }
}

/// The points of a VM that have all their disks. If the last one lacks any, that is a failure.
fn list(standby: &Standby) -> Result<Vec<RecoveredVm>> {
    let mut rows = Vec::new();
    let mut incomplete = None;
    for point in standby.points()? {
        let row = standby.disks_of(&point, true).and_then(|disks| row_of(&point, &disks));
        incomplete = row.as_ref().err().map(|why| failed(&standby.vm.name, why));
        rows.extend(row);
    }
    Ok(rows.into_iter().chain(incomplete).collect())
}

fn recover(standby: &Standby, options: &Failover) -> Result<RecoveredVm> {
    let command = power::start_command(&standby.vm.name)?;
    require!(!standby.is_promoted()?, Invalid, "all its disks are promoted: `{command}` starts it");
    let (snapshot, disks) = standby.choose(options.point)?;
    let takeover = Takeover::of(disks, &snapshot)?;
    let mut row = match options.test {
        true => rehearsal::run(&takeover, options.force)?,
        false => takeover.run(options.force)?,
    };
    if options.start && !row.unsent.is_empty() {
        row.error = Some("it is not started until you have checked those disks".into());
    } else if options.start {
        let started = power::start(row.test.as_ref().unwrap_or(&row.name));
        row.error = started.err().map(|why| format!("it is ready, but has not started: {why:#}"));
    }
    Ok(row)
}

fn print(row: &RecoveredVm, options: &Failover, json: bool) -> Result<()> {
    let name = &row.name;
    if let Some((number, as_of_ms)) = row.point.zip(row.as_of_ms).filter(|_| !json) {
        let time = jiff::Timestamp::from_millisecond(as_of_ms.try_into()?)?.strftime("%F %T UTC");
        let age = now_ms().checked_sub(as_of_ms).map(|age| duration(age / 1000) + " old");
        let age = age.unwrap_or_else(|| "by a clock that was ahead".into());
        let point = format!("recovery point {number} of {time}, {age}");
        let ready = row.test.as_ref().unwrap_or(name);
        let next = match options.start && row.error.is_none() {
            true => "It runs".into(),
            false => format!("`{}` starts it", power::start_command(ready)?),
        };
        match (options.list, &row.uuid) {
            (true, Some(uuid)) => outln!("{name} ({uuid}): {point}"),
            (true, None) => outln!("{name}: {point}"),
            _ if options.test => outln!("{name}: the test VM {ready} has {point}. {next}"),
            _ => outln!("{name}: promoted to {point}. {next}"),
        }
        if let Some(test) = &row.test {
            outln!("{name}: to end the test, run: {}", rehearsal::removal(test, row));
        }
    }
    if !row.lacks.is_empty() {
        errln!("{name}: it cannot start here without {}", row.lacks.join(", "));
    }
    for path in &row.unsent {
        errln!("{name}: it writes {path}, which was not sent. Check that this is its own here");
    }
    row.error.iter().for_each(|why| errln!("{name}: {why}"));
    Ok(())
}
