//! Slips, races and lost machines, none of which may cost a byte.

use anyhow::{Result, ensure};

use super::oracle::{Lives, Vm, with_note};
use super::stand_in::between;
use super::steps::{self, pick};

/// Starts or deletes what an old definition calls by a name that no VM has.
pub fn use_old_name(lives: &mut Lives<'_>) -> Result<bool> {
    let name = lives.free_name()?;
    let at = lives.random.usize(..2);
    if !lives.site.has(at, &format!("/etc/libvirt/qemu/{name}.xml")) {
        return Ok(false);
    }
    lives.site.must_not(at, &format!("virsh start {name}"))?;
    lives.site.attempt(at, &format!("lunfs vm delete --yes {name}")).map(|_| true)
}

/// Deletes, shrinks or rolls back the disk of a VM.
pub fn change_disk_of_vm(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |_| true);
    let at = lives.machine_for(index)?;
    let vm = &lives.vms[index];
    let disks = Vec::from_iter(vm.image.files.iter().filter(|(key, _)| key.starts_with("vd")));
    let (_, disk) = disks[lives.random.usize(..disks.len())];
    let path = format!("$(readlink -f {})", disk.path);
    let mut lines =
        vec![format!("lunfs disk delete {path}"), format!("lunfs disk resize --shrink {path} 512")];
    let rollback = |name| format!("lunfs snapshot rollback {path}@lunfs-vm-{name}");
    lines.extend(vm.snapshots.keys().map(rollback));
    lives.site.must_not(at, &lines[lives.random.usize(..lines.len())]).map(|()| true)
}

/// Starts a VM that runs on the other machine, or deletes it.
pub fn start_second_copy(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| vm.is_running);
    let Vm { name, home, .. } = &lives.vms[index];
    let verb = ["virsh start", "lunfs vm delete --yes"][lives.random.usize(..2)];
    lives.site.must_not(1 - home, &format!("{verb} {name}")).map(|()| true)
}

/// Defines a second VM on the files of another, as virt-clone does, starts it and deletes it.
pub fn define_twin(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| vm.is_defined && !vm.is_running);
    lives.settle(index)?;
    let other = lives.new_uuid();
    let Vm { name, uuid, home, .. } = lives.vms[index].clone();
    let twin =
        |xml: &str| xml.replace(&format!("<name>{name}<"), "<name>twin<").replace(&uuid, &other);
    lives.redefine(home, &name, twin)?;
    if lives.random.bool() {
        lives.run_timer(home)?;
    }
    lives.site.must_not(home, "virsh start twin")?;
    lives.site.must(home, "lunfs vm delete --yes twin").map(|_| true)
}

/// Edits the definition that the other machine has. That counts only if it was the current one.
pub fn edit_other_copy(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| !vm.is_running && !vm.is_under_ha);
    let Vm { name, uuid, home, image, .. } = lives.vms[index].clone();
    let at = 1 - home;
    let old = lives.site.attempt(at, &format!("virsh dumpxml --inactive {name}"))?;
    if between(&old.printed, "<uuid>", "<") != Some(&uuid) {
        return Ok(false);
    }
    lives.settle(index)?;
    let note = lives.number();
    lives.redefine(at, &name, |xml| with_note(xml, note))?;
    if !lives.site.attempt(at, &format!("virsh start {name}"))?.is_ok {
        lives.site.must(at, &format!("virsh undefine --keep-nvram {name}"))?;
        return lives.add(index, at).map(|()| true);
    }
    let was = between(&old.printed, "<description>", "<");
    ensure!(was == Some(&image.note.to_string()), "an edit of an outdated {name} has counted");
    lives.vms[index].image.note = note;
    steps::note_start(lives, index, at).map(|()| true)
}

/// Saves the memory of a VM, which then resumes unless its disks have changed.
pub fn save(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| vm.is_running && vm.is_defined && !vm.is_under_ha);
    let Vm { name, home, .. } = lives.vms[index].clone();
    lives.site.must(home, &format!("virsh managedsave {name}"))?;
    if lives.random.bool() {
        return lives.site.must(home, &format!("virsh start {name}")).map(|_| true);
    }
    lives.vms[index].is_running = false;
    lives.vms[index].is_edited = true;
    lives.write(index)?;
    lives.site.must_not(home, &format!("virsh start {name}"))?;
    lives.site.must(home, &format!("virsh managedsave-remove {name}")).map(|_| true)
}

/// Runs a line on each machine at nearly the same time. Returns which have succeeded.
pub fn at_once(lives: &mut Lives<'_>, at: usize, lines: [&str; 2]) -> Result<[bool; 2]> {
    let first = lives.site.begin(at, lines[0])?;
    let delay = format!("sleep 0.{:03}; {}", lives.random.u32(..60), lines[1]);
    let second = lives.site.begin(1 - at, &delay)?;
    Ok([lives.site.end(first)?.is_ok, lives.site.end(second)?.is_ok])
}

/// Two users work on one VM.
pub fn race(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| !vm.is_running);
    let new = lives.free_name()?;
    let vm = lives.vms[index].clone();
    let name = &vm.name;
    let may_start = vm.is_defined && !vm.is_under_ha;
    let start = format!("virsh start {name}");
    // The second command runs at its home.
    let at = 1 - vm.home;
    match lives.random.usize(..4) {
        0 if !lives.is_full() => {
            let clone = format!("lunfs vm clone {name} {new}");
            let [first, second] = at_once(lives, at, [&clone, &clone])?;
            ensure!(first != second, "not exactly one clone has got the name {new}");
            steps::note_clone(lives, index, if first { at } else { vm.home }, new, vm.image)?;
        }
        1 if may_start => {
            let delete = format!("lunfs vm delete --yes {name}");
            match at_once(lives, at, [&delete, &start])? {
                [true, true] => anyhow::bail!("{name} was deleted, and runs"),
                [false, true] => return steps::note_start(lives, index, vm.home).map(|()| true),
                [false, false] => drop(lives.site.must(at, &delete)?),
                [true, false] => {}
            }
            steps::note_deletion(lives, index)?;
        }
        2 | 3 if !vm.snapshots.is_empty() => return race_with_rollback(lives, index, may_start),
        _ => return Ok(false),
    }
    Ok(true)
}

fn race_with_rollback(lives: &mut Lives<'_>, index: usize, may_start: bool) -> Result<bool> {
    let snapshot = steps::some_snapshot(lives, index)?;
    let vm = lives.vms[index].clone();
    let name = &vm.name;
    let at = 1 - vm.home;
    let image = vm.snapshots[&snapshot].clone();
    let rollback = format!("lunfs vm snapshot rollback --with-detached {name} {snapshot}");
    if may_start && lives.random.bool() {
        match at_once(lives, at, [&rollback, &format!("virsh start {name}")])? {
            [false, true] => return steps::note_start(lives, index, vm.home).map(|()| true),
            // It has started afterwards, and its definition has not changed.
            [true, true] => {
                steps::note_rollback(lives, index, at, image)?;
                return steps::note_start(lives, index, vm.home).map(|()| true);
            }
            [false, false] => drop(lives.site.must(at, &rollback)?),
            [true, false] => {}
        }
        return steps::note_rollback(lives, index, at, image).map(|()| true);
    }
    let delete = format!("lunfs vm snapshot delete {name} {snapshot}");
    let [is_rolled_back, is_deleted] = at_once(lives, at, [&rollback, &delete])?;
    ensure!(is_deleted, "the deletion has not waited for the rollback");
    lives.vms[index].snapshots.remove(&snapshot);
    if is_rolled_back {
        steps::note_rollback(lives, index, at, image)?;
    }
    Ok(true)
}

/// A machine loses its power, and perhaps all its files.
pub fn crash(lives: &mut Lives<'_>) -> Result<bool> {
    let at = lives.random.usize(..2);
    // The lock of a workload would outlast it for seconds.
    if lives.vms.iter().any(|vm| vm.home == at && vm.is_running && vm.is_under_ha) {
        return Ok(false);
    }
    let burns = lives.random.bool();
    if burns {
        lives.run_timer(at)?;
    }
    lives.site.crash(at, burns)?;
    for vm in lives.vms.iter_mut().filter(|vm| vm.home == at) {
        vm.is_running = false;
        vm.is_defined &= !burns;
    }
    Ok(true)
}
