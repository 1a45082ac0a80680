//! The upgrades from released versions, as docs/upgrading.md describes them. `old.deb` is the
//! package of the last release.

use std::fs;

use anyhow::{Context, Result, ensure};

use super::container::Container;
use super::guest::Guest;
use super::{Bed, Stalls, install, running};
use crate::released::{FIRST, LAST};

/// Unlike dpkg, apt refuses a version that sorts below the installed one.
const UPGRADE: &str = "apt-get install --yes --no-install-recommends /shared/new.deb";

/// The program of 0.1.0 is installed and started as its manual says.
const FIRST_SETUP: &str = "
install /shared/lunfs /usr/bin/lunfs
cp /shared/srv-ds1.service /etc/systemd/system
mkdir /mnt/ds1 /run/vms
lunfs format --label ds1 --size 1G /srv/ds1.img
systemctl enable --now srv-ds1
for name in vhost nbd; do lunfs disk create /mnt/ds1/$name.raw --size 64M; done
lunfs export nbd /mnt/ds1/nbd.raw --socket /run/vms/nbd.sock
";

/// The package replaces that of the last release, and its daemon under two guests. The stall has no
/// bound, because the old program is not optimised.
pub fn from_last(bed: &Bed) -> Result<Stalls> {
    let system = bed.boot()?;
    install::install(&system)?;
    install::configure(&system, bed)?;
    system.power_off()?;

    let system = bed.boot()?;
    running::ensure_booted(&system)?;
    system.expect("lunfs info /mnt/ds1", LAST.commit)?;
    let nbd = Guest::start(&system, &bed.shared, "nbd", bed.seed)?;
    let vhost = Guest::start(&system, &bed.shared, "vhost", bed.seed)?;
    running::upgrade(&system, &vhost, UPGRADE)?;
    nbd.wait_for_records()?;
    ensure_upgraded(&system)?;
    system.power_off()?;
    let durable = [("nbd", nbd.durable()?), ("vhost", vhost.durable()?)];
    reboot_and_remove(bed, &durable)
}

/// The package replaces the program of 0.1.0 under a guest. That daemon cannot be restarted, so it
/// serves on until the guest is stopped and fstab has replaced its unit.
pub fn from_first(bed: &Bed) -> Result<Stalls> {
    let manual = fs::read_to_string(FIRST.source().join("docs/operating.md"))?;
    let unit = manual.split("```").find_map(|block| block.strip_prefix("ini\n"));
    fs::write(bed.shared.join("srv-ds1.service"), unit.context("no unit in the manual")?)?;
    fs::copy(FIRST.program(), bed.shared.join("lunfs"))?;
    let system = bed.boot()?;
    bed.mount_device(&system, "/srv")?;
    system.run(FIRST_SETUP)?;
    let guest = Guest::start(&system, &bed.shared, "nbd", bed.seed)?;
    system.run(UPGRADE)?;
    system.expect_failure("lunfs restart", "too old to be restarted")?;
    guest.wait_for_records()?;
    let durable = guest.durable()?;
    guest.kill(&system)?;
    system.run("systemctl disable --now srv-ds1 && rm /etc/systemd/system/srv-ds1.service")?;
    system.run(&install::clean(&"/srv/ds1.img"))?;
    install::configure_boot(&system, bed)?;
    system.run("systemctl daemon-reload && mount /mnt/ds1")?;
    ensure_upgraded(&system)?;
    system.power_off()?;
    reboot_and_remove(bed, &[("nbd", durable)])
}

/// The files and the daemon are those of the new package.
fn ensure_upgraded(system: &Container) -> Result<()> {
    let differences = system.run("dpkg --verify lunfs | grep -v ' /etc/lunfs/exports$' || :")?;
    ensure!(differences.is_empty(), "installed files differ: {differences}");
    let daemon = running::daemon(system)?;
    system.run(&format!("cmp /proc/{daemon}/exe /usr/bin/lunfs"))?;
    println!("{}", system.run("grep -E ' (install|upgrade) lunfs' /var/log/dpkg.log")?);
    Ok(())
}

fn reboot_and_remove(bed: &Bed, durable: &[(&'static str, u64)]) -> Result<Stalls> {
    let system = bed.boot()?;
    running::ensure_booted(&system)?;
    for (name, durable) in durable {
        running::ensure_records(&system, bed, name, *durable)?;
    }
    install::remove(&system)?;
    system.power_off()?;
    Ok(Stalls::new())
}
