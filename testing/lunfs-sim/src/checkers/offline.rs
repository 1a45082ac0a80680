//! Runs the core's offline checker, which shares no code with the paths that it checks.

use std::rc::Rc;

use lunfs_check::{Options, check};

use crate::clock::HostClock;
use crate::executor::Owner;
use crate::lun::HostLun;
use crate::lun::faults::SECOND;
use crate::world::World;

/// Virtual time within which a check must complete.
const BOUND: u64 = 600 * SECOND;
/// Maximum number of errors reported per check.
const ERRORS_MAX: usize = 8;

/// Checks the unmounted volume. Each error is a finding.
pub fn check_offline(world: &Rc<World>, when: &str) {
    world.count(|stats| stats.offline_checks += 1);
    world.note(Owner::WORLD, "check", 0, "");
    let clock = HostClock::exact(&world.executor);
    let lun = HostLun::new(&world.lun, Owner::WORLD, &clock);
    let checking = async move {
        let options = Options { offline: true, ..Options::default() };
        check(&lun, &options).await
    };
    match world.complete(Owner::WORLD, BOUND, checking) {
        None => world.findings.add(Owner::WORLD, format!("{when}: the offline check hangs")),
        Some(Err(error)) => world.findings.add(Owner::WORLD, format!("{when}: {error}")),
        Some(Ok(report)) => {
            for error in report.errors().take(ERRORS_MAX) {
                world.findings.add(Owner::WORLD, format!("{when}: {error}"));
            }
        }
    }
}
