//! `san-refusals`: a mount whose fence would not work is refused, with the reason and the remedy.

use anyhow::Result;

use super::cluster::{self, Cluster, DIR};
use crate::prove::{Measurement, Params};
use crate::san::{COMMAND_LIMIT, MULTIPATH_CONF, Output, Settings};

/// A refusal. Its message must contain one of the phrases for the reason and one for the remedy.
struct Refusal {
    what: &'static str,
    reason: &'static [&'static str],
    remedy: &'static [&'static str],
}

const PATH_DEVICE: Refusal = Refusal {
    what: "a path below the map",
    reason: &["multipath", "path of"],
    remedy: &["/dev/mapper/"],
};
const RESERVATION_KEY: Refusal = Refusal {
    what: "reservation_key in multipath.conf",
    reason: &["reservation_key"],
    remedy: &["multipathd reconfigure"],
};
const SECOND_MOUNT: Refusal = Refusal {
    what: "a second mount on one machine",
    reason: &["may mount the volume once"],
    remedy: &["mount --bind"],
};
const NO_RESERVATIONS: Refusal = Refusal {
    what: "a second machine on an array without reservations",
    reason: &["no SCSI-3 persistent reservations"],
    remedy: &["tune --fence reservation"],
};

/// Provokes each refusal.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut verdicts = with_reservations(params)?;
    verdicts.push(without_reservations(params)?);
    let right = verdicts.iter().filter(|is_right| **is_right).count();
    Ok(Measurement {
        measured: format!("{right} of {} mounts refused with reason and remedy", verdicts.len()),
        bound: "all".into(),
        passed: right == verdicts.len(),
    })
}

fn with_reservations(params: &Params) -> Result<Vec<bool>> {
    let settings = cluster::settings(&params.san, 1);
    let cluster = Cluster::formatted("san-refusals", &params.san, &settings)?;
    let machine = cluster.bed.machine(1);
    let attempt = |source: &str| {
        let mount = format!("mkdir -p {DIR}2; lunfs mount {source} {DIR}2 --host second");
        let output = machine.shell().run(&mount, COMMAND_LIMIT)?;
        if output.code == 0 {
            machine.shell().check(&format!("lunfs unmount {DIR}2"))?;
        }
        anyhow::Ok(output)
    };
    let mut verdicts = vec![PATH_DEVICE.judge(&attempt("/dev/sda")?)];

    let with_key = MULTIPATH_CONF.replacen('{', "{\n    reservation_key 0x1234", 1);
    machine.set_multipath_conf(Some(&with_key))?;
    verdicts.push(RESERVATION_KEY.judge(&attempt(&machine.lun())?));
    machine.set_multipath_conf(None)?;

    cluster::mount(machine)?;
    verdicts.push(SECOND_MOUNT.judge(&attempt(&machine.lun())?));
    // The refused mount must not have taken the registration of the first.
    cluster::tree(machine, "write", params.seed, 1)?;
    cluster.finish()?;
    Ok(verdicts)
}

fn without_reservations(params: &Params) -> Result<bool> {
    let settings = Settings { has_reservations: false, ..cluster::settings(&params.san, 2) };
    let cluster = Cluster::formatted("san-refusals", &params.san, &settings)?;
    cluster::mount(cluster.bed.machine(1))?;
    let verdict = NO_RESERVATIONS.judge(&cluster::try_mount(cluster.bed.machine(2))?);
    cluster::tree(cluster.bed.machine(1), "write", params.seed, 1)?;
    cluster.finish()?;
    Ok(verdict)
}

impl Refusal {
    /// Prints the verdict and returns whether the refusal is right.
    fn judge(&self, mount: &Output) -> bool {
        let names = |phrases: &[&str]| phrases.iter().any(|phrase| mount.stderr.contains(phrase));
        let flaw = match mount.code {
            1 if !names(self.reason) => Some(format!("no reason such as {:?}", self.reason)),
            1 if !names(self.remedy) => Some(format!("no remedy such as {:?}", self.remedy)),
            1 => None,
            code => Some(format!("exit code {code} instead of 1")),
        };
        let verdict = flaw.as_ref().map_or("refused".into(), |flaw| format!("WRONG, {flaw}"));
        println!("{}: {verdict}\n  {}", self.what, mount.stderr.trim());
        flaw.is_none()
    }
}
