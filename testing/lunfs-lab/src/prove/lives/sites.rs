//! Lives at two sites. A VM runs at one of them, and a failover brings its last recovery point.

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::mishaps;
use super::oracle::{Lives, Point, Vm};
use super::stand_in::files_of;
use super::steps::{self, pick};

/// The deleted VMs whose old definitions a user leaves at the other site.
const FORGOTTEN_MAX: usize = 2;

/// Takes a step at the site of this index, which is up. Returns whether it has found something to
/// do.
pub type Step = fn(&mut Sites<'_>, usize) -> Result<bool>;

/// Each with its name and its weight.
pub const ALL: [(&str, u32, Step); 10] = [
    ("replicate", 12, replicate),
    ("switch", 8, switch),
    ("test", 4, test),
    ("take", 4, take),
    ("disaster", 2, disaster),
    ("return", 5, come_back),
    ("outage", 1, outage),
    ("left", 8, use_left),
    ("delete", 4, delete),
    ("crash", 1, crash),
];

/// One site, or two.
#[derive(Default)]
pub struct Sites<'w> {
    pub lives: Vec<Lives<'w>>,
    /// The one that has no power.
    down: Option<usize>,
}

impl<'w> Sites<'w> {
    /// Chooses a site that is up, and tells it of the other.
    pub fn choose(&mut self) -> usize {
        let [first, _] = &mut self.lives[..] else { return 0 };
        let at = self.down.map_or_else(|| first.random.usize(..2), |down| 1 - down);
        self.lives[at].reserved = self.lives[1 - at].names();
        self.lives[at].foreign = self.lives[1 - at].vms.len();
        at
    }

    pub fn verify_files(&self) -> Result<()> {
        let mut up = (0..self.lives.len()).filter(|at| self.down != Some(*at));
        up.try_for_each(|at| self.lives[at].verify_files())
    }

    /// This site and the other.
    fn both(&mut self, at: usize) -> [&mut Lives<'w>; 2] {
        self.lives.get_disjoint_mut([at, 1 - at]).expect("there are two")
    }
}

fn destination(to: &Lives<'_>, first: usize) -> String {
    format!("{},{}:/run/ds1", to.site.names[first], to.site.names[1 - first])
}

fn point_of(vm: &Vm) -> Point {
    Point { name: vm.name.clone(), image: vm.image.clone(), should_run: vm.should_run }
}

/// A guest that runs without its definition has that of its start in a point.
fn has_definition(vm: &Vm) -> bool {
    vm.is_defined || !vm.is_running
}

fn run_timers(lives: &mut Lives<'_>) -> Result<()> {
    (0..2).try_for_each(|at| lives.run_timer(at))
}

/// The machine of a site on which a VM runs.
fn machine_of(lives: &Lives<'_>, name: &str) -> Result<Option<usize>> {
    let mut found = None;
    for at in 0..2 {
        if lives.site.must(at, "virsh list --name")?.lines().any(|line| line == name) {
            ensure!(found.replace(at).is_none(), "{name} runs on both machines");
        }
    }
    Ok(found)
}

/// Notes that a VM has changed its site, to this point. Returns its index there.
fn hand_over(from: &mut Lives<'_>, to: &mut Lives<'_>, index: usize, point: Point) -> usize {
    let Vm { name, uuid, drives, .. } = from.vms.remove(index);
    from.left.insert(uuid.clone(), name);
    // An old definition that has its name gets another.
    to.left.retain(|other, name| *other != uuid && *name != point.name);
    let Point { name, image, should_run } = point;
    to.vms.push(Vm { name, uuid, image, should_run, drives, has_come: true, ..Vm::default() });
    to.vms.len() - 1
}

/// Verifies a VM that has arrived. `runs` says whether it must.
fn verify_arrival(lives: &mut Lives<'_>, index: usize, runs: Option<bool>) -> Result<()> {
    let name = &lives.vms[index].name;
    let machine = machine_of(lives, name)?;
    ensure!(runs.is_none_or(|runs| runs == machine.is_some()), "{name} runs on {machine:?}");
    match machine {
        Some(at) => steps::note_start(lives, index, at),
        None => {
            let at = lives.random.usize(..2);
            lives.add(index, at)
        }
    }
}

/// Both machines run a timer of replication: that of the user, or the one for VMs that have come.
fn replicate(sites: &mut Sites<'_>, at: usize) -> Result<bool> {
    let is_reachable = sites.down.is_none();
    let [here, there] = sites.both(at);
    if !is_reachable || here.vms.is_empty() || !here.vms.iter().all(has_definition) {
        return Ok(false);
    }
    (0..here.vms.len()).try_for_each(|index| here.settle(index))?;
    let is_back = here.random.bool();
    let first = here.random.usize(..2);
    let line = match is_back {
        true => "lunfs replicate --back".into(),
        false => format!("lunfs replicate --all-vms --to {}", destination(there, first)),
    };
    for machine in [first, 1 - first] {
        match here.run_or_kill(machine, &line)? {
            Some(outcome) => ensure!(outcome.is_ok, "a proper command has failed: {line}"),
            None => {
                there.site.wait_for_requests()?;
                here.site.must(machine, &line)?;
            }
        }
    }
    for vm in here.vms.iter_mut().filter(|vm| vm.has_come || !is_back) {
        vm.point = Some(point_of(vm));
    }
    Ok(true)
}

/// Switches a VM. After a kill, its user follows the manual.
fn switch(sites: &mut Sites<'_>, at: usize) -> Result<bool> {
    let is_reachable = sites.down.is_none();
    let [here, there] = sites.both(at);
    // The firmware of real guests knows no power button.
    let can_stop = !here.site.has_libvirt();
    let index = pick!(here, |vm| is_reachable && (!vm.is_running || can_stop && vm.is_defined));
    let machine = here.machine_for(index)?;
    here.settle(index)?;
    let target = here.random.usize(..2);
    let point = point_of(&here.vms[index]);
    let line = format!("lunfs vm switch {} --to {}", point.name, destination(there, target));
    let mut runs = Some(here.vms[index].is_running);
    match here.run_or_kill(machine, &line)? {
        Some(outcome) => ensure!(outcome.is_ok, "a proper command has failed: {line}"),
        None => {
            runs = None;
            there.site.wait_for_requests()?;
            if !here.site.attempt(machine, &line)?.is_ok {
                there.site.must(target, &format!("lunfs vm failover {}", point.name))?;
            }
        }
    }
    let index = hand_over(here, there, index, point.clone());
    verify_arrival(there, index, runs)?;
    there.vms[index].point = Some(point);
    if runs.is_none() {
        // A kill may have cost its points the note that it was running.
        steps::start_and_stop(there, index)?;
        replicate_one(there, here, index)?;
    }
    Ok(true)
}

fn replicate_one(here: &mut Lives<'_>, there: &Lives<'_>, index: usize) -> Result<()> {
    let vm = &mut here.vms[index];
    let line = format!("lunfs replicate --domain {} --to {}", vm.name, destination(there, 0));
    here.site.must(vm.home, &line)?;
    vm.point = Some(point_of(vm));
    Ok(())
}

/// Tests a failover at the other site. Its end leaves nothing.
fn test(sites: &mut Sites<'_>, at: usize) -> Result<bool> {
    let is_reachable = sites.down.is_none();
    let [here, there] = sites.both(at);
    let index = pick!(here, |vm| is_reachable && vm.point.is_some());
    let Point { name, image, .. } = here.vms[index].point.clone().expect("it has one");
    let machine = there.random.usize(..2);
    there.site.must(machine, &format!("lunfs vm failover {name} --test --start"))?;
    let found = files_of(&there.site.must(machine, &format!("virsh dumpxml {name}-test"))?);
    ensure!(found.keys().eq(image.files.keys()), "its test has {found:?}, not {image:?}");
    let backed_up = there.site.must(machine, "lunfs publish-vms; lunfs expect list")?;
    ensure!(!backed_up.contains("-test"), "a backup of its test is expected");
    there.site.must(machine, &format!("virsh destroy {name}-test"))?;
    for (file, path) in image.files.values().zip(found.values()) {
        let on_mount = path.find("/run/ds").map(|start| &path[start..]);
        let tag = there.site.tag(machine, on_mount.context("it is on no volume")?)?;
        ensure!(tag == file.tag, "{path} has the tag {tag}, not {}", file.tag);
    }
    let end = format!("lunfs vm failover {name} --test --end");
    there.order([machine, machine], &end, "has no test")?;
    let left =
        there.site.must(machine, "find /run/ds? -name '*-test*'; virsh list --all --name")?;
    ensure!(!left.contains("-test"), "its test has left {left}");
    Ok(true)
}

/// Fails a VM over although its site is up. That must refuse it or give it up.
fn take(sites: &mut Sites<'_>, at: usize) -> Result<bool> {
    let is_reachable = sites.down.is_none();
    let [here, there] = sites.both(at);
    let index = pick!(here, |vm| is_reachable && vm.point.is_some());
    let point = here.vms[index].point.clone().expect("it has one");
    let machines = [there.random.usize(..2), there.random.usize(..2)];
    let line = format!("lunfs vm failover {} --start", point.name);
    if here.vms[index].is_running {
        return there.site.must_not(machines[0], &line).map(|()| true);
    }
    there.order(machines, &line, "")?;
    let Vm { name, home, .. } = &here.vms[index];
    here.site.must_not(*home, &format!("virsh start {name}"))?;
    let index = hand_over(here, there, index, point);
    verify_arrival(there, index, Some(true)).map(|()| true)
}

/// Notes that all machines of a site have lost their power.
fn power_off(lives: &mut Lives<'_>) -> Result<()> {
    lives.vms.iter_mut().for_each(|vm| vm.is_running = false);
    lives.site.power_off()
}

/// A site is lost, and the other one takes all its VMs: on one machine, or on both at once.
fn disaster(sites: &mut Sites<'_>, at: usize) -> Result<bool> {
    if sites.down.is_some() || sites.lives[at].vms.iter().all(|vm| vm.point.is_none()) {
        return Ok(false);
    }
    sites.down = Some(at);
    let [here, there] = sites.both(at);
    power_off(here)?;
    (0..there.vms.len()).try_for_each(|index| there.settle(index))?;
    let starts = there.random.usize(..4) > 0;
    let line = format!("lunfs vm failover --all{}", if starts { " --start" } else { "" });
    let machines = [there.random.usize(..2), there.random.usize(..2)];
    if there.random.bool() {
        there.order(machines, &line, "")?;
    } else {
        let succeeded = mishaps::at_once(there, machines[0], [&line, &line])?;
        ensure!(succeeded == [true; 2], "two failovers at once have failed");
    }
    // It also starts a VM that an earlier failover has brought, and that should run.
    for index in 0..there.vms.len() {
        let Vm { name, is_running, should_run, .. } = there.vms[index].clone();
        match machine_of(there, &name)? {
            Some(machine) if !is_running && should_run => steps::note_start(there, index, machine)?,
            Some(_) if !is_running => bail!("the failover has started {name}"),
            _ => {}
        }
    }
    while let Some(index) = here.vms.iter().position(|vm| vm.point.is_some()) {
        let point = here.vms[index].point.clone().expect("it has one");
        let runs = starts && point.should_run;
        let index = hand_over(here, there, index, point);
        verify_arrival(there, index, Some(runs))?;
    }
    let listed: Value = serde_json::from_str(&there.site.must(0, "lunfs vm list --json")?)?;
    let rows = listed["vms"].as_array().context("it has no VMs")?;
    let count = rows.iter().filter(|row| row["state"] != "elsewhere").count();
    ensure!(count == there.vms.len(), "the failover has brought other VMs: {listed}");
    Ok(true)
}

/// No VM that has left a site starts there.
fn start_left(lives: &Lives<'_>) -> Result<()> {
    for name in lives.left.values() {
        (0..2).try_for_each(|at| lives.site.must_not(at, &format!("virsh start {name}")))?;
    }
    Ok(())
}

/// The lost site boots, with the link up or down.
fn come_back(sites: &mut Sites<'_>, at: usize) -> Result<bool> {
    if sites.down.take().is_none() {
        return Ok(false);
    }
    let [here, lost] = sites.both(at);
    lost.site.power_on()?;
    if lost.random.bool() {
        lost.site.set_link(false)?;
        start_left(lost)?;
        lost.site.set_link(true)?;
    }
    start_left(lost)?;
    run_timers(here)?;
    run_timers(lost).map(|()| true)
}

/// A site loses its power and its link, and nothing fails over. Its replicated VMs wait.
fn outage(sites: &mut Sites<'_>, at: usize) -> Result<bool> {
    let is_reachable = sites.down.is_none();
    let here = &mut sites.lives[at];
    let index = pick!(here, |vm| is_reachable && vm.point.is_some() && vm.is_defined);
    power_off(here)?;
    here.site.set_link(false)?;
    here.site.power_on()?;
    let Vm { name, home, .. } = here.vms[index].clone();
    here.site.must_not(home, &format!("virsh start {name}"))?;
    let status = here.site.attempt(home, "lunfs status --json")?;
    ensure!(status.printed.contains("vm_waits"), "`status` does not say that {name} waits");
    let is_claimed = here.random.bool();
    if is_claimed {
        here.site.must(home, &format!("lunfs vm claim {name}"))?;
    } else {
        here.site.set_link(true)?;
    }
    steps::start_on(here, index, home)?;
    if is_claimed {
        here.site.set_link(true)?;
    }
    run_timers(here).map(|()| true)
}

/// Uses a VM at the site that it has left.
fn use_left(sites: &mut Sites<'_>, at: usize) -> Result<bool> {
    let here = &mut sites.lives[at];
    let Some(name) = here.random.choice(here.left.values()).cloned() else { return Ok(false) };
    let machine = here.random.usize(..2);
    let lines = [
        format!("virsh start {name}"),
        format!("lunfs vm add {name}; virsh start {name}"),
        format!("lunfs vm snapshot create {name} late"),
        format!("lunfs backup create --domain {name}"),
        format!("lunfs vm claim {name}"),
    ];
    here.site.must_not(machine, &lines[here.random.usize(..lines.len())]).map(|()| true)
}

/// Deletes a VM, and perhaps what is left of it at the other site.
fn delete(sites: &mut Sites<'_>, at: usize) -> Result<bool> {
    let is_reachable = sites.down.is_none();
    let [here, there] = sites.both(at);
    if !is_reachable || !steps::delete(here)? {
        return Ok(false);
    }
    here.run_timer(0)?;
    let uuid = &here.gone.last().expect("it was just deleted").uuid;
    let is_forgotten = there.left.len() < here.vms.len() + FORGOTTEN_MAX && there.random.bool();
    if !is_forgotten && there.left.remove(uuid).is_some() {
        run_timers(there)?;
        there.site.must(0, &format!("lunfs vm delete --yes {uuid}"))?;
    }
    Ok(true)
}

/// One machine crashes. The timer of the other vouches for it.
fn crash(sites: &mut Sites<'_>, at: usize) -> Result<bool> {
    let here = &mut sites.lives[at];
    mishaps::crash(here)?;
    run_timers(here)?;
    run_timers(here).map(|()| true)
}
