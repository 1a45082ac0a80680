//! Machines on intent records boot together, and eight of them lose power.
//!
//! `lunfs-sim crowd` runs the same with up to 128 machines, and on other arrays.

use lunfs_format::LATE_WRITES_DEFAULT;
use lunfs_sim::crowd::{self, Figures, Loss, Scenario};
use lunfs_sim::lun::array::Aborts;

const MACHINES: usize = 24;

/// Each claimer found the keys of the other victims gone, removed by their claimers, and waited for
/// the bound on late writes, although the array had given proof for every key.
#[test]
fn concurrent_takeovers_wait_for_no_late_writes_and_free_all_positions() {
    let scenario = Scenario { latency: crowd::SLOW, ..Scenario::new(MACHINES, 6) };
    assert_eq!((scenario.aborts, scenario.loss), (Aborts::Instant, Loss::Scattered));
    let mut figures = Vec::new();
    assert_eq!(crowd::run(scenario, |step| figures.push(step)), Ok(()));
    let [Figures::Boot(boot), _, Figures::Recovery(recovery), Figures::Restart(restart), _] =
        figures[..]
    else {
        panic!("a step is missing: {figures:?}");
    };
    assert_eq!([boot.positions, restart.positions], [MACHINES as u32; 2]);
    assert!(u128::from(recovery) < LATE_WRITES_DEFAULT.as_nanos(), "{recovery} ns");
}
