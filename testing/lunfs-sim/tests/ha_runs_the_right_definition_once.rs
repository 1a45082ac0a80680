//! A slice of `lunfs-sim ha`.

use lunfs_sim::failover::{self, Counts};

#[test]
fn no_seed_has_two_copies_an_outdated_definition_or_an_unreported_outage() {
    let mut counts = Counts::new();
    for seed in 0..100 {
        let outcome = failover::run(seed, false);
        assert_eq!(outcome.finding, None, "see `lunfs-sim ha --seeds 1 --from {seed}`");
        counts.extend(outcome.counts);
    }
    for event in ["doubt", "migration", "pivot", "power off", "restart", "stalled", "start refused"]
    {
        assert!(counts.contains_key(event), "no {event} in {counts:?}");
    }
}
