//! `san-relogin`: paths log out of LIO and in again, and no machine is refused or fenced.
//!
//! LIO keeps the registration of an ended session, and admits by initiator. So an old registration
//! admits a machine that has not registered, for which version 0.3.0 refused to mount. And when
//! another machine swept it away, LIO refused the healthy owner, which was then fenced.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::cluster::{self, Cluster, DIR};
use super::workload::STOP_FILE;
use crate::prove::{Measurement, Params};
use crate::san::{COMMAND_LIMIT, Layout, Machine, PATHS, Settings};

/// A mounted machine has registered a new session by then.
const REGISTRATION: Duration = Duration::from_secs(8);
/// An old key is swept about 18 s after a mount, and a refused machine is fenced 17 s later.
const SWEEP_AND_FENCE: Duration = Duration::from_secs(40);
const PATH_SETS: [&[u8]; 3] = [&[PATHS[0]], &[PATHS[1]], &PATHS];

/// One step, which begins and ends with both machines mounted.
type ReloginStep = fn([Machine; 2]) -> Result<()>;

/// LIO treats the first machine to mount differently, so its steps come after the other's.
const STEPS: [(&str, ReloginStep); 5] = [
    ("mounted, second machine", |[a, b]| while_mounted(b, &[a, b])),
    ("unmounted, second machine", |[_, b]| while_unmounted(b)),
    ("mounted, first machine", |[a, b]| while_mounted(a, &[a, b])),
    ("unmounted, first machine", |[a, _]| while_unmounted(a)),
    ("last mounted machine", on_last_machine),
];

/// Runs all steps.
pub fn run(params: &Params) -> Result<Measurement> {
    let settings = Settings { layout: Layout::Lio, ..cluster::settings(&params.san, 2) };
    let cluster =
        Cluster::mounted_on("san-relogin", &params.san.with_protected_cache(), &settings)?;
    let pair = [cluster.bed.machine(1), cluster.bed.machine(2)];
    for (name, step) in STEPS {
        let started = Instant::now();
        step(pair).and_then(|()| outlast_sweep(&pair)).context(name)?;
        println!("{name}: {:.1} s", started.elapsed().as_secs_f64());
    }
    let records = pair.into_iter().map(|machine| verify(machine, pair)).sum::<Result<usize>>()?;
    cluster.finish()?;
    Ok(Measurement {
        measured: format!("{} steps; {records} synced records, all there", STEPS.len()),
        bound: "no refusal, no fence, no error, all synced data, clean".into(),
        passed: records > 0,
    })
}

/// Each new mount leaves the key of the last one on the ended session.
fn while_mounted(machine: Machine, mounted: &[Machine]) -> Result<()> {
    PATHS.into_iter().try_for_each(|path| {
        while_writing(mounted, || {
            machine.log_in_again(&[path])?;
            std::thread::sleep(REGISTRATION);
            Ok(())
        })?;
        cluster::unmount(machine)?;
        cluster::mount(machine)
    })
}

fn while_unmounted(machine: Machine) -> Result<()> {
    PATH_SETS.into_iter().try_for_each(|paths| {
        cluster::unmount(machine)?;
        machine.log_in_again(paths)?;
        cluster::mount(machine)?;
        while_writing(&[machine], || Ok(()))
    })
}

/// The last machine leaves its key behind, to keep the reservation.
fn on_last_machine([a, b]: [Machine; 2]) -> Result<()> {
    cluster::unmount(a)?;
    while_mounted(b, &[b])?;
    while_unmounted(b)?;
    cluster::mount(a)
}

fn outlast_sweep(mounted: &[Machine]) -> Result<()> {
    while_writing(mounted, || {
        std::thread::sleep(SWEEP_AND_FENCE);
        Ok(())
    })
}

/// Runs `act` while each machine appends and syncs a record every second, and once more afterwards.
/// It also keeps them in a local file. No write may fail, and no machine be fenced.
fn while_writing(mounted: &[Machine], act: impl FnOnce() -> Result<()>) -> Result<()> {
    let append = format!(
        "set -e
        append() {{
            cat /proc/uptime | tee -a /tmp/records >> {DIR}/$(hostname)
            sync {DIR}/$(hostname)
        }}
        until [ -e {STOP_FILE} ]; do append; sleep 1; done
        append
        rm {STOP_FILE}"
    );
    let writers = mounted.iter().map(|machine| machine.shell().spawn(&append));
    let writers = writers.collect::<Result<Vec<_>>>()?;
    act()?;
    mounted.iter().zip(writers).try_for_each(|(machine, mut writer)| {
        machine.shell().check(&format!("touch {STOP_FILE}"))?;
        let written = writer.succeed(COMMAND_LIMIT).map(drop);
        cluster::ensure_no_fence_logged(*machine).and(written)
    })
}

/// Fails unless each of `readers` finds the records of `writer`. Returns their number.
fn verify(writer: Machine, readers: [Machine; 2]) -> Result<usize> {
    let written = writer.shell().check("cat /tmp/records")?;
    for reader in readers {
        let found = reader.shell().check(&format!("cat {DIR}/{}", writer.name()))?;
        ensure!(found == written, "{} misses records of {}", reader.name(), writer.name());
    }
    Ok(written.lines().count())
}
