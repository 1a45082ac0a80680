//! The fixture of a row: an array, and a machine that has the volume in fstab and runs two VMs.
//!
//! VM 1 is a unit with `RequiresMountsFor=` and no `Restart=`, on an NBD export. VM 2 is a workload
//! of HA, on a file.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xtask::{package, root};

use super::vm::{DISK_MB, HELD, Hold, LEDGER};
use crate::prove::package::tree;
use crate::prove::san::Options;
use crate::prove::san::cluster::{self, Cluster, DIR};
use crate::prove::world;
use crate::san::{self, Bed, COMMAND_LIMIT, Machine, Settings};

/// With an outage of this length, all times are the defaults. A shorter one scales two of them.
const REAL_MINUTES: u32 = 10;
/// The default of open-iscsi's `initial_login_retry_max`.
const LOGIN_RETRIES: u32 = 8;
/// The time that the VMs have to come back, and to read their records.
const RETURN_LIMIT: Duration = Duration::from_secs(420);

const VM_UNIT: &str = r#"
cat >/usr/local/bin/vm <<'END'
#!/bin/sh
exec xtask san-workload run-vm 'json:{"file": {"driver": "nbd", "reconnect-delay": 3600,
    "server": {"type": "unix", "path": "/run/vm.sock"}}}' 1
END
chmod +x /usr/local/bin/vm
cat >/etc/systemd/system/vm.service <<END
[Unit]
RequiresMountsFor=$dir
[Service]
ExecStart=vm
[Install]
WantedBy=multi-user.target
END
"#;

const START_VMS: &str = r#"
systemctl enable --no-reload vm lunfs-ha
lunfs setup $lun $dir --yes
for number in 1 2; do lunfs disk create $dir/$number.raw --size ${mb}M; done
echo "nbd $dir/1.raw --socket /run/vm.sock" >>/etc/lunfs/exports
lunfs export all
systemctl start vm lunfs-ha
until lunfs ha status | grep -q active; do sleep 2; done
lunfs ha add vm2 -- /usr/local/bin/xtask san-workload run-vm $dir/2.raw 2
sync
"#;

/// Makes the machines' root file system in `dir`, with a package of the program under test.
pub fn make_root(dir: &Path, options: &Options) -> Result<PathBuf> {
    let lunfs = match &options.lunfs {
        Some(given) => given.canonicalize()?,
        None => world::build("lunfs-backup", false).and_then(|_| world::build("lunfs", false))?,
    };
    let package = package::build(&root(), &lunfs, 1, dir)?;
    let image = dir.join("root.img");
    san::make_root(&image, &tree::initiator()?, &package, &format!("dir={DIR}{VM_UNIT}"))?;
    Ok(image)
}

fn scaled(real: u32, minutes: u32) -> u32 {
    (real * minutes / REAL_MINUTES).clamp(1, real)
}

/// A running site.
pub struct Site {
    cluster: Cluster,
    /// Those of its bed.
    pub settings: Settings,
    /// How long the array stays away.
    pub outage: Duration,
}

impl Site {
    /// Returns when both VMs write.
    pub fn start(name: &str, options: &Options, settings: Settings, minutes: u32) -> Result<Site> {
        let cluster = Cluster::formatted(name, options, &settings)?;
        let site = Site { cluster, settings, outage: Duration::from_secs(60) * minutes };
        let lun = site.machine().lun();
        let late_writes = scaled(crate::prove::san::LATE_WRITES_DEFAULT.into(), minutes);
        let retries = scaled(LOGIN_RETRIES, minutes);
        site.check(&format!(
            "lunfs tune --late-writes {late_writes}s {lun}
            iscsiadm -m node -o update -n node.session.initial_login_retry_max -v {retries}"
        ))?;
        site.check(&format!("lun={lun} dir={DIR} mb={DISK_MB}{START_VMS}"))?;
        site.verify()?;
        Ok(site)
    }

    /// The array and the machine.
    pub fn bed(&self) -> &Bed {
        &self.cluster.bed
    }

    /// The only machine.
    pub fn machine(&self) -> Machine<'_> {
        self.bed().machine(1)
    }

    /// Runs a script on the machine that must succeed.
    pub fn check(&self, script: &str) -> Result<String> {
        self.machine().shell().check(script)
    }

    /// Returns when both VMs are held.
    pub fn hold(&self, hold: Hold) -> Result<()> {
        let script = format!(
            "rm -f {HELD}?; touch {}; until [ -e {HELD}1 -a -e {HELD}2 ]; do sleep 2; done",
            hold.file()
        );
        let held = self.machine().shell().spawn(&script)?.succeed(RETURN_LIMIT);
        held.map(drop).context("a VM does not run")
    }

    /// Lets the VMs go on.
    pub fn release(&self, hold: Hold) -> Result<()> {
        self.check(&format!("rm -f {}", hold.file())).map(drop)
    }

    /// Waits until both VMs have read all their records, and written new ones. Returns the time
    /// until both ran.
    pub fn verify(&self) -> Result<Duration> {
        let began = Instant::now();
        self.hold(Hold::Idle)?;
        let took = began.elapsed();
        let script = format!(
            "records() {{ stat -c %s {LEDGER}$1; }}
            first=$(records 1); second=$(records 2); rm {}
            until [ $(records 1) -gt $((first + 2)) -a $(records 2) -gt $((second + 2)) ]
            do sleep 2; done",
            Hold::Idle.file()
        );
        let written = self.machine().shell().spawn(&script)?.succeed(RETURN_LIMIT);
        written.map(|_| took).context("a VM does not find its records, or cannot write")
    }

    /// The output of `lunfs status`, if it warns or is critical.
    pub fn problems(&self) -> Result<Option<String>> {
        let status = self.machine().shell().run("lunfs status", COMMAND_LIMIT)?;
        ensure!(
            status.code <= 2,
            "`lunfs status` knows nothing: {}{}",
            status.stdout,
            status.stderr
        );
        Ok((status.code != 0).then_some(status.stdout))
    }

    /// The process of the daemon.
    pub fn daemon(&self) -> Result<u64> {
        cluster::json(self.machine(), &format!("info {DIR}"))?["pid"].as_u64().context("no PID")
    }

    /// Saves the last status and the journal of all boots, if the machine is on.
    pub fn save_journal(&self, path: &Path) -> Result<()> {
        let script = "journalctl --output=short-monotonic; systemctl list-jobs; lunfs status";
        Ok(fs::write(path, self.machine().shell().run(script, RETURN_LIMIT)?.stdout)?)
    }

    /// Stops the VMs, checks the volume, and removes the site if that is clean.
    pub fn finish(self) -> Result<()> {
        self.check("lunfs ha stop vm2; systemctl stop vm lunfs-ha")?;
        self.cluster.finish()
    }

    /// Removes the site.
    pub fn discard(self) -> Result<()> {
        self.cluster.discard()
    }
}
