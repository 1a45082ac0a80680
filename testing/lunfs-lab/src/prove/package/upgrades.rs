//! The upgrade from the last release, `old.deb`, and the way back (docs/upgrading.md).

use anyhow::{Result, ensure};

use super::container::Container;
use super::guest::Guest;
use super::{Bed, Stalls, install, running};
use crate::released::LAST;

/// Unlike dpkg, apt refuses a version that sorts below the installed one.
const UPGRADE: &str = "apt-get install --yes --no-install-recommends /shared/new.deb";
const GO_BACK: &str =
    "apt-get install --yes --no-install-recommends --allow-downgrades /shared/old.deb";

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
    running::upgrade(&system, &vhost, GO_BACK)?;
    system.expect("lunfs info /mnt/ds1", LAST.commit)?;
    nbd.wait_for_records()?;
    running::upgrade(&system, &vhost, UPGRADE)?;
    nbd.wait_for_records()?;
    ensure_upgraded(&system)?;
    system.power_off()?;
    let durable = [("nbd", nbd.durable()?), ("vhost", vhost.durable()?)];
    reboot_and_remove(bed, &durable)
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
