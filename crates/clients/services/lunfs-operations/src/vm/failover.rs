//! `lunfs vm failover`: makes the records in the recovery points true at this site.

use anyhow::Result;
use lunfs_cli::vm::Failover;
use lunfs_cli::vm_output::{FailedOver, RecoveredVm};
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::time::duration;
use lunfs_rules::advice;
use lunfs_sys::now_ms;
use lunfs_vm::libvirt::Xml;
use lunfs_vm::proxmox::config::Config;
use lunfs_vm::records::{Entry, Registry, residence, upkeep};
use lunfs_vm::{Claim, manager_of};

use super::rehearsal;
use crate::managed::has_local_state;
use crate::replicate::inventory::{self, Inventory, Standby};
use crate::replicate::sites;
use crate::replicate::takeover::{self, Occasion, Takeover, row_of};
use crate::{placement, power};

/// Runs the command. A VM that fails delays no other.
pub fn run(options: &Failover, json: bool) -> Result<()> {
    require!(
        options.point.is_none() || options.vms.len() == 1,
        Invalid,
        "--point is for one VM at a time; nothing was done"
    );
    let inventory = inventory::take(options.from.as_deref())?;
    let mut rows = Vec::new();
    let mut note = |name: &str, done: Result<Vec<RecoveredVm>>| {
        for row in done.unwrap_or_else(|why| vec![failed(name, &why)]) {
            print(&row, options, json)?;
            rows.push(row);
        }
        anyhow::Ok(())
    };
    if options.end {
        for test in rehearsal::find(&inventory, &options.vms)? {
            note(&test.name.clone(), rehearsal::end(test).map(|row| vec![row]))?;
        }
    } else {
        if !options.list {
            // The records of a machine that has just booted may still say that its VMs run.
            drop(upkeep::publish(&Registry::open()?));
        }
        for (name, standby) in chosen(&inventory, options)? {
            let done = standby.and_then(|standby| match (options.list, options.test) {
                (true, _) => list(standby),
                (_, true) => Ok(vec![test(&standby.refreshed()?, options)?]),
                _ => Ok(vec![recover(standby, options)?]),
            });
            note(name, done)?;
        }
    }
    if !options.list {
        // Other machines learn of the change now, or else from the timer.
        drop(crate::upkeep::exchange());
    }
    let failed = rows.iter().filter(|row| row.error.is_some()).count();
    let all = rows.len();
    match json {
        true => out::json(FailedOver { vms: rows }),
        false if all == 0 && options.end => outln!("there is no test"),
        false if all == 0 && options.list => outln!("no VM has replicas here"),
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

/// Whether a person or 0.7.0 has promoted the replicas of a VM that had left. After an error, the
/// VM counts as one with outdated disks.
fn is_promoted_by_hand(standby: &Standby, entry: &Entry) -> bool {
    let last = standby.choose(None).and_then(|(snapshot, disks)| Takeover::of(disks, &snapshot));
    last.is_ok_and(|last| last.is_later_than(entry))
}

/// Why `--all` leaves a VM out, if it does.
fn why_left_out(
    inventory: &Inventory,
    standby: &Standby,
    options: &Failover,
) -> Result<Option<String>> {
    if standby.is_promoted()? {
        let entry = sites::entry_of(&Registry::open()?, &standby.vm)?;
        return Ok(match entry {
            _ if options.list || options.test => Some("it is promoted already".into()),
            Some(Entry { record, .. }) if !record.is_live() => Some("it was undefined here".into()),
            Some(entry) if is_promoted_by_hand(standby, &entry) => None,
            Some(Entry { record, .. }) => residence::whereabouts(&record),
            None => None,
        });
    }
    if options.list {
        return Ok(None);
    }
    let uuid = standby.vm.uuid.as_ref().unwrap_or(&standby.vm.name);
    let cure = advice!("lunfs vm failover {}", uuid);
    if standby.is_deleted() {
        return Ok(Some(format!("the other site has deleted it; {cure} brings it back")));
    }
    if inventory.is_replaced(standby)? {
        return Ok(Some(format!(
            "a later VM has its name; once that has another, {cure} takes it"
        )));
    }
    Ok(None)
}

/// Lower ones start first. An error comes again when the VM is taken over.
fn rank(standby: &Standby) -> i64 {
    let last = standby.choose(None).and_then(|(snapshot, disks)| Takeover::of(disks, &snapshot));
    let Ok(Takeover { vm, .. }) = last else { return 0 };
    match vm.definition.vmid {
        Some(_) => Config(vm.text().unwrap_or_default()).startup_order().into(),
        None => vm.record.and_then(|record| record.ha).map_or(0, |ha| -i64::from(ha.priority)),
    }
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
        match why_left_out(inventory, standby, options) {
            Ok(Some(why)) => errln!("{name} is left out, since {why}"),
            Ok(None) if options.list || standby.is_promoted()? => all.push((name, Ok(standby))),
            // This refuses a name that several VMs have.
            Ok(None) => all.push((name, inventory.named(name))),
            Err(why) => all.push((name, Err(why))),
        }
    }
    if options.start {
        all.sort_by_cached_key(|(_, standby)| standby.as_deref().map_or(0, rank));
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

fn takeover_of(standby: &Standby, options: &Failover) -> Result<Takeover> {
    let (snapshot, disks) = standby.choose(options.point)?;
    Takeover::of(disks, &snapshot)
}

fn test(standby: &Standby, options: &Failover) -> Result<RecoveredVm> {
    require!(
        !standby.is_promoted()?,
        Invalid,
        "all its disks are promoted: `lunfs vm clone` copies it"
    );
    let takeover = takeover_of(standby, options)?;
    let mut row = rehearsal::run(&takeover, options.force)?;
    let should_run = takeover.vm.record.is_none_or(|record| record.should_run);
    if let (Some(name), true) = (&row.test, options.start && (should_run || !options.all)) {
        row.error = power::start(name).err().map(|why| format!("it has not started: {why:#}"));
        row.is_running = row.error.is_none();
    }
    Ok(row)
}

/// The row of a VM that an earlier command has taken over.
fn repeated(standby: &Standby, entry: Option<&Entry>, options: &Failover) -> Result<RecoveredVm> {
    require!(options.point.is_none(), Invalid, "all its disks are promoted; nothing was done");
    let mut row = RecoveredVm { uuid: standby.vm.uuid.clone(), ..RecoveredVm::default() };
    row.name.clone_from(entry.map_or(&standby.vm.name, |entry| &entry.record.vm.name));
    let Some(entry @ Entry { record, .. }) = entry else { return Ok(row) };
    residence::ensure_here(record)?;
    if record.definition.is_empty() || !record.residence.awaits_start && record.has_run {
        return Ok(row);
    }
    // It has never run here, so all that the first command has found still holds.
    let Ok(first) = takeover_of(standby, options) else { return Ok(row) };
    row.unsent = first.vm.unsent(&record.definition, &first.disks)?;
    row.unsent.retain(|path| first.vm.text().is_ok_and(|sent| sent.contains(path)));
    if !entry.is_own() && has_local_state(&Xml::parse(&record.definition)?.files())? {
        placement::replace_tpm(&record.definition, &first.vm.definition)?;
    }
    Ok(row)
}

fn recover(standby: &Standby, options: &Failover) -> Result<RecoveredVm> {
    let registry = &Registry::open()?;
    let lock = takeover::lock(registry, &standby.vm, &standby.disks())?;
    let standby = &standby.refreshed()?;
    let vm = &standby.vm;
    let known = sites::entry_of(registry, vm)?;
    let manager = manager_of(&vm.name);
    let is_done = standby.is_promoted()?
        && match &known {
            Some(entry) => !is_promoted_by_hand(standby, entry),
            None => {
                manager.claim_on(&vm.name)? == Claim::Taken && manager.uuid_of(&vm.name)? == vm.uuid
            }
        };
    let mut row = if is_done {
        repeated(standby, known.as_ref(), options)?
    } else {
        let occasion = Occasion::Failover { accepts_damage: options.force };
        takeover_of(standby, options)?.run(registry, &lock, occasion)?
    };
    let entry = sites::entry_of(registry, vm)?;
    let is_due = |Entry { record, .. }: &Entry| record.should_run || record.residence.awaits_start;
    let mut starts = options.start && (!options.all || entry.as_ref().is_none_or(is_due));
    if starts && !row.unsent.is_empty() {
        row.error = Some("it is not started until you have checked those disks".into());
        starts = false;
    }
    match takeover::bring_up(registry, vm, starts) {
        Ok(()) => row.is_running = starts || entry.is_some_and(|entry| entry.runs()),
        Err(why) => row.error = Some(format!("it is at this site, but {why:#}")),
    }
    Ok(row)
}

fn print(row: &RecoveredVm, options: &Failover, json: bool) -> Result<()> {
    let name = &row.name;
    let ready = row.test.as_ref().unwrap_or(name);
    let next = || match row.is_running {
        true => anyhow::Ok("It runs".to_owned()),
        false => Ok(format!("`{}` starts it", power::start_command(ready)?)),
    };
    match row.point.zip(row.as_of_ms) {
        _ if json => {}
        Some((number, as_of_ms)) => {
            let time =
                jiff::Timestamp::from_millisecond(as_of_ms.try_into()?)?.strftime("%F %T UTC");
            let age = now_ms().checked_sub(as_of_ms).map(|age| duration(age / 1000) + " old");
            let age = age.unwrap_or_else(|| "by a clock that was ahead".into());
            let point = format!("recovery point {number} of {time}, {age}");
            match (options.list, &row.uuid) {
                (true, Some(uuid)) => outln!("{name} ({uuid}): {point}"),
                (true, None) => outln!("{name}: {point}"),
                _ if options.test => {
                    outln!("{name}: the test VM {ready} has {point}. {}", next()?);
                    outln!(
                        "{name}: to end the test, run: lunfs vm failover --test --end {}",
                        lunfs_rules::quoted(name)
                    );
                }
                _ => outln!("{name}: promoted to {point}. {}", next()?),
            }
        }
        None if row.error.is_some() => {}
        None if options.end => outln!("{name}: the test VM {ready} is deleted with its files"),
        None => outln!("{name}: it is at this site already. {}", next()?),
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
