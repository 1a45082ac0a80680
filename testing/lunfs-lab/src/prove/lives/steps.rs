//! What a user does with VMs. Each step returns whether it has found something to do.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::oracle::{File, Image, Lives, Vm, with_note};
use crate::prove::wait_until;

const DISKS_MAX: usize = 3;
pub const SNAPSHOTS_MAX: usize = 3;
/// The names of drives end with one letter.
const DRIVES_MAX: u8 = 26;
pub const NVRAM: &str = "nvram";

/// Binds the index of a VM that fits, or ends the step.
macro_rules! pick {
    ($lives:expr, $fits:expr) => {
        match $lives.pick($fits) {
            Some(index) => index,
            None => return Ok(false),
        }
    };
}
pub(super) use pick;

fn drive(key: &str, path: &str) -> String {
    format!(
        "<disk type='file' device='disk'><driver name='qemu' type='raw' cache='none'/>\
         <source file='{path}'/><target dev='{key}' bus='virtio'/></disk>"
    )
}

/// Creates a disk with a tag, under the name that a user would choose if that is free.
fn new_disk(lives: &mut Lives<'_>, at: usize, name: &str, drive: u8) -> Result<(String, File)> {
    let tag = lives.number();
    let mut path = format!("/run/ds1/{name}/{name}-{drive}.raw");
    if lives.site.has(at, &path) {
        path = format!("/run/ds1/{name}/{tag}.raw");
    }
    lives
        .site
        .must(at, &format!("mkdir -p /run/ds1/{name}; lunfs disk create {path} --size 1M"))?;
    lives.site.write_tag(at, &path, tag)?;
    Ok((format!("vd{}", char::from(b'a' + drive)), File { path, id: tag, tag }))
}

/// Defines a domain, and then either adds it or just starts it.
pub fn create(lives: &mut Lives<'_>) -> Result<bool> {
    if lives.is_full() {
        return Ok(false);
    }
    let name = lives.free_name()?;
    let home = lives.random.usize(..2);
    let uuid = lives.new_uuid();
    let mut image = Image { note: lives.number(), ..Image::default() };
    let (key, disk) = new_disk(lives, home, &name, 0)?;
    let devices = drive(&key, &disk.path);
    image.files.insert(key, disk);
    let is_added = lives.random.usize(..4) > 0;
    let [code, vars] = ["code.fd", "vars.fd"].map(|name| lives.site.world.path(name));
    let mut os = format!("<loader readonly='yes' type='pflash'>{}</loader>", code.display());
    if is_added {
        let path = format!("/var/lib/libvirt/qemu/nvram/{uuid}.fd");
        os += &format!("<nvram template='{}'>{path}</nvram>", vars.display());
        image.files.insert(NVRAM.into(), File { path, id: 0, tag: 0 });
    } else {
        os = format!("<loader type='rom'>{}</loader>", code.display());
    }
    let xml = format!(
        "<domain type='qemu'><name>{name}</name><uuid>{uuid}</uuid><description>{}</description>\
         <memory unit='KiB'>16384</memory><os><type arch='x86_64' machine='pc'>hvm</type>{os}</os>\
         <features><acpi/></features><devices>{devices}<controller type='usb' model='none'/>\
         <memballoon model='none'/></devices></domain>",
        image.note
    );
    fs::write(lives.site.world.path("domain.xml"), xml)?;
    if !lives.site.attempt(home, "virsh define domain.xml")?.is_ok {
        // An old definition has the name.
        lives.run_timer(home)?;
        lives.site.must(home, "virsh define domain.xml")?;
    }
    lives.vms.push(Vm { name, uuid, home, is_defined: true, image, drives: 1, ..Vm::default() });
    let index = lives.vms.len() - 1;
    if is_added {
        lives.add(index, home)?;
    } else {
        start_on(lives, index, home)?;
    }
    Ok(true)
}

/// Starts a VM. Only a machine that may lack its current definition may refuse that at first.
pub fn start_on(lives: &mut Lives<'_>, index: usize, at: usize) -> Result<()> {
    let Vm { name, home, is_defined, is_under_ha, .. } = lives.vms[index].clone();
    let start = format!("virsh start {name}");
    if is_under_ha {
        // In place of an agent.
        lives.add(index, at)?;
        lives.site.must(at, &format!("lunfs ha start --no-wait {name}; {start}"))?;
    } else if !lives.site.attempt(at, &start)?.is_ok {
        ensure!(at != home || !is_defined, "{name} does not start where it is at home");
        lives.add(index, at)?;
        lives.site.must(at, &start)?;
    }
    note_start(lives, index, at)
}

/// Notes that a VM runs, and verifies it.
pub fn note_start(lives: &mut Lives<'_>, index: usize, at: usize) -> Result<()> {
    let vm = &mut lives.vms[index];
    vm.home = at;
    vm.is_running = true;
    vm.should_run = true;
    vm.is_defined = true;
    vm.is_edited = false;
    lives.observe(index, "")
}

pub fn start(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| !vm.is_running);
    let at = lives.machine_for(index)?;
    start_on(lives, index, at).map(|()| true)
}

/// Turns a VM off. Its guest has written all its files.
pub fn stop_vm(lives: &mut Lives<'_>, index: usize) -> Result<()> {
    let Vm { name, home, is_under_ha, .. } = lives.vms[index].clone();
    if is_under_ha {
        lives.site.must(home, &format!("lunfs ha stop --no-wait {name}"))?;
    }
    lives.site.must(home, &format!("virsh destroy {name}"))?;
    if is_under_ha {
        let lock = format!("ha:{name} ");
        let is_free = || Ok(!lives.site.must(home, "lunfs locks /run/ds1")?.contains(&lock));
        wait_until("the release of its lock", is_free)?;
    }
    lives.vms[index].is_running = false;
    lives.vms[index].should_run = false;
    lives.vms[index].is_edited = false;
    lives.write(index)
}

/// Leaves a VM stopped by its user, whatever it has done.
pub fn start_and_stop(lives: &mut Lives<'_>, index: usize) -> Result<()> {
    if !lives.vms[index].is_running {
        start_on(lives, index, lives.vms[index].home)?;
    }
    stop_vm(lives, index)
}

pub fn stop(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| vm.is_running);
    stop_vm(lives, index).map(|()| true)
}

pub fn migrate(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| vm.is_running && vm.is_defined && !vm.is_under_ha);
    let Vm { name, home, .. } = lives.vms[index].clone();
    let all = ["--persistent", "--persistent", "--persistent --undefinesource", ""];
    let flags = all[lives.random.usize(..all.len())];
    let line = format!("virsh migrate --live {flags} {name} '{}'", lives.site.uri(1 - home));
    if !lives.site.attempt(home, &line)?.is_ok {
        // An old definition there has its name or its UUID.
        lives.run_timer(1 - home)?;
        lives.site.must(home, &line)?;
    }
    let vm = &mut lives.vms[index];
    vm.home = 1 - home;
    vm.is_edited = false;
    vm.is_defined = !flags.is_empty();
    Ok(true)
}

/// Notes an edit with `virsh`. Under HA, `vm add` stores it in place of an agent.
fn note_edit(lives: &mut Lives<'_>, index: usize) -> Result<bool> {
    lives.vms[index].is_edited = true;
    if lives.vms[index].is_under_ha {
        lives.add(index, lives.vms[index].home)?;
    }
    Ok(true)
}

pub fn edit(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| vm.is_defined && !(vm.is_under_ha && vm.is_running));
    let note = lives.number();
    let vm = &lives.vms[index];
    lives.redefine(vm.home, &vm.name, |xml| with_note(xml, note))?;
    lives.vms[index].image.note = note;
    note_edit(lives, index)
}

pub fn attach(lives: &mut Lives<'_>) -> Result<bool> {
    let has_room = |vm: &Vm| vm.image.files.len() <= DISKS_MAX && vm.drives < DRIVES_MAX;
    let index = pick!(lives, |vm| vm.is_defined && !vm.is_running && has_room(vm));
    let Vm { name, home, drives, .. } = lives.vms[index].clone();
    let (key, disk) = new_disk(lives, home, &name, drives)?;
    let devices = drive(&key, &disk.path) + "</devices>";
    lives.redefine(home, &name, |xml| xml.replace("</devices>", &devices))?;
    lives.vms[index].image.files.insert(key, disk);
    lives.vms[index].drives += 1;
    note_edit(lives, index)
}

pub fn detach(lives: &mut Lives<'_>) -> Result<bool> {
    let spare =
        |vm: &Vm| vm.image.files.keys().rfind(|key| *key != NVRAM && *key != "vda").cloned();
    let index = pick!(lives, |vm| vm.is_defined && !vm.is_running && spare(vm).is_some());
    let vm = &lives.vms[index];
    let key = spare(vm).expect("it has one");
    let without = |xml: &str| {
        let target = xml.find(&format!("dev='{key}'")).unwrap_or(0);
        let begin = xml[..target].rfind("<disk ").unwrap_or(0);
        let rest = xml[target..].split_once("</disk>").unwrap_or_default().1;
        format!("{}{rest}", &xml[..begin])
    };
    lives.redefine(vm.home, &vm.name, without)?;
    let vm = &mut lives.vms[index];
    vm.detached.extend(vm.image.files.remove(&key).map(|file| (file.id, file)));
    note_edit(lives, index)
}

pub fn rename(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| !vm.is_running);
    let new = lives.free_name()?;
    let Vm { name, home, is_defined, is_under_ha, .. } = lives.vms[index].clone();
    if is_defined && !is_under_ha && lives.random.bool() {
        let line = format!("virsh domrename {name} {new}");
        if !lives.site.attempt(home, &line)?.is_ok {
            // An old definition has the name.
            lives.run_timer(home)?;
            lives.site.must(home, &line)?;
        }
        lives.vms[index].is_edited = true;
    } else {
        let machines = [lives.machine_for(index)?, lives.machine_for(index)?];
        lives.order(
            machines,
            &format!("lunfs vm rename {name} {new}"),
            "is called|there is no VM",
        )?;
        lives.vms[index].is_defined = false;
    }
    lives.vms[index].name = new;
    Ok(true)
}

pub fn toggle_ha(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| !vm.is_running);
    let at = lives.machine_for(index)?;
    let vm = &mut lives.vms[index];
    let verb = if vm.is_under_ha { "remove" } else { "add --stopped --volume /run/ds1" };
    lives.site.must(at, &format!("lunfs ha {verb} {}", vm.name))?;
    vm.is_under_ha ^= true;
    vm.is_defined = false;
    Ok(true)
}

pub fn snapshot(lives: &mut Lives<'_>) -> Result<bool> {
    // A guest that runs without its definition has that of its start in the snapshot.
    let fits = |vm: &Vm| vm.snapshots.len() < SNAPSHOTS_MAX && (vm.is_defined || !vm.is_running);
    let index = pick!(lives, fits);
    let at = lives.machine_for(index)?;
    let name = format!("s{}", lives.number());
    let named = format!("{} {name}", lives.vms[index].name);
    let create = format!("lunfs vm snapshot create {named}");
    match lives.run_or_kill(at, &create)? {
        Some(outcome) => ensure!(outcome.is_ok, "a proper command has failed: {create}"),
        None => {
            lives.site.attempt(at, &format!("lunfs vm snapshot delete {named}"))?;
            lives.site.must(at, &create)?;
        }
    }
    let vm = &mut lives.vms[index];
    vm.snapshots.insert(name, vm.image.clone());
    Ok(true)
}

/// The name of one snapshot of a VM.
pub fn some_snapshot(lives: &mut Lives<'_>, index: usize) -> Result<String> {
    let all = Vec::from_iter(lives.vms[index].snapshots.keys());
    lives.random.choice(all).cloned().context("it has no snapshot")
}

/// Notes that a machine has rolled a VM back, and verifies it.
pub fn note_rollback(lives: &mut Lives<'_>, index: usize, at: usize, to: Image) -> Result<()> {
    let vm = &mut lives.vms[index];
    let old = std::mem::replace(&mut vm.image, to).files.into_values();
    vm.detached.extend(old.map(|file| (file.id, file)));
    vm.detached.retain(|id, _| !vm.image.has(*id));
    vm.is_edited = false;
    lives.arrive(index, at)
}

pub fn roll_back(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| !vm.is_running && !vm.snapshots.is_empty());
    let name = some_snapshot(lives, index)?;
    let machines = [lives.machine_for(index)?, lives.machine_for(index)?];
    let line =
        format!("lunfs vm snapshot rollback --with-detached {} {name}", lives.vms[index].name);
    let at = lives.order(machines, &line, "")?;
    note_rollback(lives, index, at, lives.vms[index].snapshots[&name].clone()).map(|()| true)
}

pub fn delete_snapshot(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| !vm.snapshots.is_empty());
    let name = some_snapshot(lives, index)?;
    let at = lives.machine_for(index)?;
    let line = format!("lunfs vm snapshot delete {} {name}", lives.vms[index].name);
    lives.order([at, at], &line, "has no snapshot")?;
    lives.vms[index].snapshots.remove(&name);
    Ok(true)
}

/// Notes that a machine has a new clone of a VM with this image, and verifies it.
pub fn note_clone(
    lives: &mut Lives<'_>,
    of: usize,
    at: usize,
    name: String,
    image: Image,
) -> Result<()> {
    let drives = lives.vms[of].drives;
    lives.vms.push(Vm { name, home: at, image, drives, ..Vm::default() });
    lives.arrive(lives.vms.len() - 1, at)
}

pub fn clone(lives: &mut Lives<'_>) -> Result<bool> {
    if lives.is_full() {
        return Ok(false);
    }
    let index = pick!(lives, |vm| vm.is_defined || !vm.is_running);
    let name = lives.free_name()?;
    let machines = [lives.machine_for(index)?, lives.machine_for(index)?];
    let mut line = format!("lunfs vm clone {} {name}", lives.vms[index].name);
    let mut image = lives.vms[index].image.clone();
    if !lives.vms[index].snapshots.is_empty() && lives.random.bool() {
        let snapshot = some_snapshot(lives, index)?;
        line += &format!(" --snapshot {snapshot}");
        image = lives.vms[index].snapshots[&snapshot].clone();
    }
    let at = lives.order(machines, &line, "already")?;
    note_clone(lives, index, at, name, image).map(|()| true)
}

/// Notes that a VM was deleted, and verifies that.
pub fn note_deletion(lives: &mut Lives<'_>, index: usize) -> Result<()> {
    let vm = lives.vms.remove(index);
    for File { path, .. } in vm.image.files.values() {
        ensure!(lives.site.tag(vm.home, path).is_err(), "{} has left {path}", vm.name);
    }
    lives.orphans.extend(vm.detached.into_values());
    let Vm { uuid, backups, drives, .. } = vm;
    lives.gone.push(Vm { uuid, backups, drives, ..Vm::default() });
    Ok(())
}

fn delete_vm(lives: &mut Lives<'_>, index: usize) -> Result<()> {
    let machines = [lives.machine_for(index)?, lives.machine_for(index)?];
    let line = format!("lunfs vm delete --yes {}", lives.vms[index].name);
    lives.order(machines, &line, "there is no VM|was deleted")?;
    note_deletion(lives, index)
}

pub fn delete(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| !vm.is_running);
    delete_vm(lives, index).map(|()| true)
}

/// Deletes a disk that no VM and no snapshot has.
pub fn tidy(lives: &mut Lives<'_>) -> Result<bool> {
    for index in 0..lives.vms.len() {
        let vm = &mut lives.vms[index];
        let is_unused = |id: &u64, _: &mut File| vm.snapshots.values().all(|image| !image.has(*id));
        let unused = Vec::from_iter(vm.detached.extract_if(.., is_unused).map(|(_, file)| file));
        if !unused.is_empty() {
            lives.settle(index)?;
        }
        lives.orphans.extend(unused);
    }
    let Some(File { path, tag, .. }) = lives.orphans.pop() else { return Ok(false) };
    let at = lives.random.usize(..2);
    ensure!(lives.site.tag(at, &path)? == tag, "the detached disk {path} has changed");
    lives.site.must(at, &format!("lunfs disk delete $(readlink -f {path})")).map(|_| true)
}

/// Moves a disk to another volume. Its VM keeps the old path.
pub fn move_disk(lives: &mut Lives<'_>) -> Result<bool> {
    let index = pick!(lives, |vm| !vm.is_running);
    let at = lives.machine_for(index)?;
    let path = lives.vms[index].image.files["vda"].path.clone();
    let old = lives.site.must(at, &format!("readlink -f {path}"))?;
    let volume = if old.starts_with("/run/ds2/") { "ds1" } else { "ds2" };
    let line = format!("lunfs disk move {} /run/{volume}/{}.raw", old.trim(), lives.number());
    lives.site.must(at, &line).map(|_| true)
}

pub fn timer(lives: &mut Lives<'_>) -> Result<bool> {
    let at = lives.random.usize(..2);
    if lives.run_or_kill(at, "lunfs publish-vms")?.is_none_or(|outcome| !outcome.is_ok) {
        lives.run_timer(at)?;
    }
    Ok(true)
}

/// The list has each VM with its state, and no other.
pub fn list(lives: &mut Lives<'_>) -> Result<bool> {
    let at = lives.random.usize(..2);
    lives.run_timer(1 - at)?;
    let listed: Value = serde_json::from_str(&lives.site.must(at, "lunfs vm list --json")?)?;
    let describe = |row: &Value| {
        // Only an agent would tell the state of a workload.
        let state = if row["ha"] == true { Some("HA") } else { row["state"].as_str() };
        format!("{} {}", row["name"], state.unwrap_or_default())
    };
    let found = Vec::from_iter(
        listed["vms"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|row| row["state"] != "elsewhere")
            .map(describe),
    );
    let describe = |vm: &Vm| {
        let state = if vm.is_running { "running" } else { "stopped" };
        format!("{:?} {}", vm.name, if vm.is_under_ha { "HA" } else { state })
    };
    let mut wanted = Vec::from_iter(lives.vms.iter().map(describe));
    wanted.sort();
    ensure!(found == wanted, "the list has {found:?}, not {wanted:?}");
    Ok(true)
}

/// Deletes all VMs, after which no file, no record and no domain is left.
pub fn finish(lives: &mut Lives<'_>) -> Result<()> {
    while let Some(index) = lives.pick(|_| true) {
        if lives.vms[index].is_running {
            stop_vm(lives, index)?;
        }
        delete_vm(lives, index)?;
    }
    while tidy(lives)? {}
    [0, 1, 0, 1].into_iter().try_for_each(|at| lives.run_timer(at))?;
    let files =
        "find /run/ds? -type f -size +0 \\( -path '*/vm-records/*' -o ! -path '*/.lunfs/*' \\)";
    for at in 0..2 {
        let left = lives.site.must(at, &format!("{files}; virsh list --all --name"))?;
        ensure!(left.trim().is_empty(), "this is left: {left}");
    }
    Ok(())
}
