//! Backups and restores. While `status` has no complaint about backups, each VM can be restored
//! whole, unless it is younger than the last night.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::oracle::{Backup, File, Image, Lives, Vm};
use super::stand_in::files_of;
use super::steps::{self, NVRAM, SNAPSHOTS_MAX, pick};

fn rows(lives: &Lives<'_>, at: usize, line: &str, key: &str) -> Result<Vec<Value>> {
    let printed: Value = serde_json::from_str(&lives.site.must(at, line)?)?;
    printed[key].as_array().cloned().with_context(|| format!("{line} has printed {printed}"))
}

fn text(row: &Value, key: &str) -> String {
    row[key].as_str().unwrap_or_default().into()
}

/// Notes the new backups in the repository, and returns their names.
fn note_backups(lives: &mut Lives<'_>, at: usize) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for row in rows(lives, at, "lunfs backup list --json", "backups")?.iter().skip(lives.backups) {
        let name = text(row, "name");
        let vm = lives.vms.iter_mut().find(|vm| vm.name == name);
        let vm = vm.with_context(|| format!("{name} is no VM, and has a new backup"))?;
        let image = if vm.is_defined || !vm.is_running { Some(vm.image.clone()) } else { None };
        vm.backups.push(Backup { id: text(row, "id"), name: name.clone(), image });
        names.push(name);
    }
    lives.backups += names.len();
    Ok(names)
}

/// Backs a VM up on any machine.
pub fn back_up(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |_| true);
    let at = lives.machine_for(index)?;
    lives.site.must(at, &format!("lunfs backup create --domain {}", lives.vms[index].name))?;
    note_backups(lives, at).map(|_| true)
}

/// Both machines run their nightly job, which takes each VM once.
pub fn night(lives: &mut Lives<'_>) -> Result<bool> {
    pick!(lives, |_| true);
    (0..lives.vms.len()).try_for_each(|index| lives.settle(index))?;
    let first = lives.random.usize(..2);
    let kills = lives.site.kills;
    for at in [first, 1 - first] {
        lives.order([at, at], "lunfs run-timer backup", "")?;
    }
    let mut names = note_backups(lives, first)?;
    names.sort();
    if lives.site.kills > kills {
        names.dedup();
    }
    let mut wanted = Vec::from_iter(lives.vms.iter().map(|vm| vm.name.clone()));
    wanted.sort();
    ensure!(names == wanted, "the night has backed up {names:?}, not {wanted:?}");
    Ok(true)
}

/// Each VM is expected, and no other. One that counts as backed up is, with all its disks.
pub fn status(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |_| true);
    let at = lives.random.usize(..2);
    [1 - at, at].into_iter().try_for_each(|at| lives.run_timer(at))?;
    let expected = rows(lives, at, "lunfs expect list --json", "expected")?;
    let found = BTreeSet::from_iter(expected.iter().map(|row| text(row, "uuid")));
    let wanted = BTreeSet::from_iter(lives.vms.iter().map(|vm| vm.uuid.clone()));
    ensure!(found == wanted, "backups of {found:?} are expected, not of {wanted:?}");
    let vm = &lives.vms[index];
    let is_well = |row: &Value| text(row, "uuid") == vm.uuid && row["state"] != "waiting";
    if !expected.iter().any(is_well) {
        return Ok(true);
    }
    let last = vm.backups.last().with_context(|| format!("{} has no backup", vm.name))?;
    let line = format!("lunfs backup restore {} --to /run/ds1/drill/ --json", last.id);
    let mut tags = BTreeSet::new();
    for disk in rows(lives, at, &line, "disks")? {
        tags.insert(lives.site.tag(at, disk.as_str().unwrap_or_default())?);
    }
    if let Some(image) = &last.image {
        let disks = image.files.iter().filter(|(key, _)| *key != NVRAM);
        let wanted = BTreeSet::from_iter(disks.map(|(_, file)| file.tag));
        ensure!(tags == wanted, "the backup of {} has {tags:?}, not {wanted:?}", vm.name);
    }
    lives.site.must(at, "rm -r /run/ds1/drill").map(|_| true)
}

/// Chooses a backup. Returns the options of its restore, and what that brings.
fn choose(
    lives: &mut Lives<'_>,
    backups: &[Backup],
    may_omit: bool,
) -> Option<(String, Backup, Image)> {
    let backup = lives.random.choice(backups)?.clone();
    let mut options = String::new();
    if !may_omit || backups.last()?.id != backup.id {
        options += &format!(" --backup {}", backup.id);
    }
    if lives.random.bool() {
        options += " --instant";
    }
    let image = backup.image.clone()?;
    Some((options, backup, image))
}

/// Waits for the data of a VM's disks, since clones need that.
fn fill(lives: &Lives<'_>, vm: &Vm) -> Result<()> {
    let disks = vm.image.files.iter().filter(|(key, _)| *key != NVRAM);
    let lines = disks.map(|(_, file)| format!("lunfs disk fill {}; ", file.path));
    lives.site.must(vm.home, &String::from_iter(lines)).map(drop)
}

/// Deletes the disks that a killed restore has left, as a user would who sees them without a VM.
fn sweep(lives: &Lives<'_>, at: usize) -> Result<()> {
    let of_vms =
        lives.vms.iter().flat_map(|vm| vm.image.files.values().chain(vm.detached.values()));
    let known =
        String::from_iter(of_vms.chain(&lives.orphans).map(|file| format!(" {}", file.path)));
    let line = format!(
        "readlink -f{known} >known; for disk in $(find /run/ds? -type f -name '*.raw*' \\
        ! -path '*/.lunfs/*' | grep -vxFf known); do lunfs disk delete --force $disk; done"
    );
    lives.site.must(at, &line).map(drop)
}

/// Returns a VM to a backup. It keeps its snapshots, and gets one of its present state.
pub fn restore(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| !vm.is_running && !vm.backups.is_empty());
    let Vm { name, backups, image: before, .. } = lives.vms[index].clone();
    let Some((options, _, mut image)) = choose(lives, &backups, true) else { return Ok(false) };
    let machines = [lives.machine_for(index)?, lives.machine_for(index)?];
    let kills = lives.site.kills;
    let at = lives.order(machines, &format!("lunfs vm restore {name}{options}"), "")?;
    let was_killed = lives.site.kills > kills;
    let paths = files_of(&lives.site.must(at, &format!("virsh dumpxml --inactive {name}"))?);
    for (key, file) in &mut image.files {
        let is_same = |old: &&File| paths.get(key).is_some_and(|path| path.ends_with(&old.path));
        let same = before.files.get(key).filter(is_same);
        file.id = same.map_or_else(|| lives.number(), |old| old.id);
    }
    steps::note_rollback(lives, index, at, image)?;
    fill(lives, &lives.vms[index])?;

    let listed = rows(lives, at, &format!("lunfs vm snapshot list {name} --json"), "snapshots")?;
    let mut new = BTreeSet::from_iter(listed.iter().map(|row| text(row, "name")));
    let vm = &mut lives.vms[index];
    for old in vm.snapshots.keys() {
        ensure!(new.remove(old), "{name} has lost its snapshot {old}");
    }
    ensure!(
        new.len() == 1 || was_killed && !new.is_empty(),
        "{name} has got the snapshots {new:?}"
    );
    for snapshot in new {
        if was_killed || vm.snapshots.len() >= SNAPSHOTS_MAX {
            lives.site.must(at, &format!("lunfs vm snapshot delete {name} {snapshot}"))?;
        } else {
            vm.snapshots.insert(snapshot, before.clone());
        }
    }
    if was_killed {
        sweep(lives, at)?;
    }
    Ok(true)
}

/// Makes a new VM of a backup, or brings a deleted one back.
pub fn restore_new(lives: &mut Lives<'_>) -> Result<bool> {
    let is_gone = lives.random.bool();
    let all = if is_gone { &lives.gone } else { &lives.vms };
    let (Some(old), false) = (lives.random.choice(all).cloned(), lives.is_full()) else {
        return Ok(false);
    };
    let mut name = lives.free_name()?;
    let Some((mut options, backup, image)) = choose(lives, &old.backups, !is_gone) else {
        return Ok(false);
    };
    let mut vm = Vm { image, drives: old.drives, home: lives.random.usize(..2), ..Vm::default() };
    let mut of = old.name;
    if is_gone {
        if lives.vms.iter().any(|other| other.name == backup.name) {
            return Ok(false);
        }
        name = backup.name;
        of.clone_from(&name);
        lives.gone.retain(|other| other.uuid != old.uuid);
        vm.uuid = old.uuid;
        vm.backups = old.backups;
    } else {
        options += &format!(" --as {name}");
    }
    let at = vm.home;
    let line = format!("lunfs vm restore {of}{options}");
    let outcome = lives.run_or_kill(at, &line)?;
    ensure!(outcome.as_ref().is_none_or(|it| it.is_ok), "a proper command has failed: {line}");
    if outcome.is_none() && !lives.site.attempt(at, &format!("lunfs vm info {name}"))?.is_ok {
        lives.site.must(at, &line)?;
    }
    lives.vms.push(Vm { name, ..vm });
    let index = lives.vms.len() - 1;
    lives.arrive(index, at)?;
    fill(lives, &lives.vms[index])?;
    if outcome.is_none() {
        sweep(lives, at)?;
    }
    Ok(true)
}
