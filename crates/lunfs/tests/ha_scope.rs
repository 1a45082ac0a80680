//! HA on a machine with several volumes: a workload is found by its name, whatever that is, and a
//! command about the machine covers them all.

use lunfs_harness::{Fixture, wait_until};
use lunfs_needs::test_needs;

use crate::ha::Agent;
use crate::lines::{ok, refused, run};

const NAME: &str = "'SQL Server, B\u{fc}ro (prod)'";

/// The evacuation of one volume exited with 0, and a script rebooted the machine under a workload.
#[test_needs(fuse, cgroups)]
fn an_evacuation_succeeds_only_if_no_workload_of_any_volume_stays() {
    let fixture = Fixture::empty("ha-scope");
    ok(&fixture, "for volume in x y; do lunfs format --size 256M $volume.img; done");
    ok(
        &fixture,
        "mkdir x y; for name in x y; do lunfs mount $name.img $name --host m --log $name.log; done",
    );
    let _agent = Agent::of_all_volumes(&fixture);
    ok(&fixture, &format!("lunfs ha add --volume y {NAME} -- sleep 999; lunfs ha start {NAME}"));
    ok(&fixture, "lunfs ha add --volume x idle --stopped -- true; lunfs locks y | grep 'ha:SQL'");
    wait_until("both agents", || {
        ok(&fixture, "lunfs ha status --volume x || :").contains("active")
    });
    assert_eq!(
        ok(&fixture, "lunfs ha status | grep -c -e '^SQL.* running' -e ^idle -e '^m '"),
        "3"
    );
    refused(&fixture, "lunfs ha stop nothing", "there is no workload nothing");
    refused(&fixture, &format!("lunfs ha rule add far --apart idle {NAME}"), "of one volume");

    for options in ["--volume x", ""] {
        let output = run(&fixture, &format!("lunfs ha evacuate m {options}"));
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.code() == Some(1) && said.contains("(prod) stays on m"),
            "{output:?}"
        );
    }
    ok(&fixture, &format!("lunfs ha stop --force {NAME}; lunfs ha evacuate m"));
    let evacuated = "for volume in x y; do lunfs ha status --volume $volume || :; done | grep -c \
                     '^m *evacuated' || :";
    assert_eq!(ok(&fixture, evacuated), "2");
    assert_eq!(ok(&fixture, &format!("lunfs ha evacuate --undo m >&2; {evacuated}")), "0");
    ok(&fixture, &format!("lunfs ha info {NAME} | grep sleep; lunfs ha remove {NAME}"));
    ok(&fixture, "for name in x y; do lunfs unmount --force $name; done");
}
