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
use lunfs_cli::backup::Failover;
use lunfs_cli::backup::output::{FailedOver, RecoveredVm};
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_mover::eviction::Contender;
use lunfs_mover::points::{self, Point, VmName};
use lunfs_mover::{promotion, traits};
use lunfs_rules::disk_state::Operation;
use lunfs_sys::now_ms;
use lunfs_terminal::out::{self, errln, outln};
use lunfs_terminal::time::duration;
use lunfs_vm::{manager_of, proxmox};

use super::definition::ReplicatedVm;
use super::inventory::{self, Standby};
use super::{power, rehearsal};
use crate::manifest::{Definition, FIREWALL};
use crate::placement;

/// A recovery point of a VM, with all its disks.
pub struct Takeover {
    /// Its record.
    pub point: Point,
    /// Its disks, in the order of that.
    pub disks: Vec<Disk>,
    /// Its VM.
    pub vm: ReplicatedVm,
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
    manager.install(&name.name, text)
}

fn row_of(point: &Point, disk: &Disk) -> Result<RecoveredVm> {
    let VmName { name, uuid } = point.vm.clone().unwrap_or_default();
    let as_of_ms = disk.version(&point.snapshot)?.created_ms();
    Ok(RecoveredVm {
        name,
        uuid,
        point: Some(point.number),
        snapshot: Some(point.snapshot.clone()),
        as_of_ms: Some(as_of_ms),
        disks: point.disks.clone(),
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
        let vm = ReplicatedVm::of_point(first, snapshot)?.context("its point has no definition")?;
        Ok(Takeover { name: vm.name()?, point, disks, vm })
    }

    /// What a user is told of it.
    pub fn row(&self) -> Result<RecoveredVm> {
        let disks = self.disks.iter().map(Disk::shown).collect();
        Ok(RecoveredVm { disks, ..row_of(&self.point, &self.disks[0])? })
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
            let written = self.vm.write_beside(&self.disks, "promoted", snapshot)?;
            install(&self.name, &written.text, &self.vm.definition)?;
            Ok((self.vm.lacks(&written)?, written.path))
        };
        let (lacks, definition) = Contender::Promotion.holding(&replicas, define)?;
        for replica in &replicas {
            promotion::promote(replica, Some(snapshot), accepts_damage)
                .context("it cannot start until all its disks are promoted: repeat the command")?;
            lunfs_expected::forget_replica(replica);
        }
        let warnings = replicas.iter().filter_map(|disk| traits::allocate(disk, false));
        warnings.for_each(|warning| errln!("{warning}"));
        Ok(RecoveredVm { lacks, definition: Some(definition), ..self.row()? })
    }
}

/// Runs the command. A VM that fails delays no other.
pub fn run(options: &Failover, json: bool) -> Result<()> {
    require!(
        options.point.is_none() || options.vms.len() == 1,
        Invalid,
        "--point is for one VM at a time; nothing was done"
    );
    let all = inventory::all(options.from.as_deref())?;
    let mut chosen = Vec::from_iter(options.vms.iter().map(|it| (it, inventory::named(&all, it))));
    if chosen.is_empty() {
        let waiting = all.iter().filter(|standby| !standby.is_promoted());
        for standby @ Standby { vm: VmName { name, .. }, .. } in waiting {
            // A name that several VMs have is refused.
            let found = if options.list { Ok(standby) } else { inventory::named(&all, name) };
            chosen.push((name, found));
        }
        require!(options.list || !all.is_empty(), NotFound, "no VM has a recovery point here");
    }
    let mut rows = Vec::new();
    for (name, standby) in chosen {
        let done = standby.and_then(|standby| match options.list {
            true => standby.points()?.iter().map(|(point, disk)| row_of(point, disk)).collect(),
            false => Ok(vec![recover(standby, options)?]),
        });
        let failed =
            |why| RecoveredVm { name: name.clone(), error: Some(why), ..Default::default() };
        for row in done.unwrap_or_else(|why| vec![failed(format!("{why:#}"))]) {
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
    require!(failed == 0, Failed, "{failed} of {all} have failed");
    Ok(())
}

fn recover(standby: &Standby, options: &Failover) -> Result<RecoveredVm> {
    require!(!standby.is_promoted(), Invalid, "all its disks are promoted; nothing was done");
    let (snapshot, disks) = standby.choose(options.point)?;
    let takeover = Takeover::of(disks, &snapshot)?;
    let mut row = match options.test {
        true => rehearsal::run(&takeover, options.force)?,
        false => takeover.run(options.force)?,
    };
    if options.start {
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
    row.error.iter().for_each(|why| errln!("{name}: {why}"));
    Ok(())
}
