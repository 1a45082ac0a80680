//! `lunfs vm list`, and the VMs in `status` and in the metrics.

use lunfs_needs::test_needs;
use serde_json::json;

use super::Machine;

#[test_needs(fuse)]
fn the_vms_of_all_machines_are_listed_and_an_unprotected_one_is_no_warning() {
    let machine = Machine::new("vm-list");
    let other = machine.0.fixture.mount("b");
    machine.on_b("domain far a/far; lunfs publish-vms");
    drop(other);
    machine.ok("domain bare a/bare; domain safe a/safe; touch local; domain outside ./local
        lunfs vm add safe; init; lunfs backup create --domain safe --monitor 1d");
    let listing = machine.json("lunfs vm list");
    let vms = listing["vms"].as_array().unwrap();
    let keys = ["name", "state", "machines", "attachments", "has_backup"];
    let wanted = json!([
        ["bare", "stopped", ["a"], ["mount"], false],
        ["far", "stopped", ["b"], ["mount"], false],
        ["safe", "stopped", ["a"], ["vhost-user-blk"], true],
    ]);
    assert_eq!(json!(Vec::from_iter(vms.iter().map(|vm| keys.map(|key| &vm[key])))), wanted);
    assert!(vms[0]["attention"].to_string().contains("a/bare bypasses the exports"), "{listing}");
    assert!(vms[2]["attention"] == json!([]) && vms[2]["last_backup_ms"].is_u64(), "{listing}");

    let status = machine.json("lunfs status");
    assert_eq!([&status["status"], &status["vms"]], [&json!("ok"), &listing["vms"]]);
    assert!(machine.ok("lunfs status").lines().nth(2).unwrap().starts_with("VM "));
    machine.ok("lunfs metrics | grep '^lunfs_vm_protected.vm=.safe.*backup.. 1'");
    machine.ok("for n in $(seq 30); do domain n$n a/bare; done; lunfs status | grep 'all 33 VMs'");
}

/// Without the census, other machines would take the disks of its VMs for unused.
#[test_needs(fuse)]
fn a_census_is_replaced_if_it_is_damaged_but_not_after_a_failed_read() {
    let machine = Machine::new("unread-record");
    machine.ok("touch local; domain vm ./local; lunfs publish-vms; ln -sf gone a/.lunfs/vms/a");
    machine.refused("lunfs publish-vms", "other machines do not see");
    machine.ok("[ -L a/.lunfs/vms/a ]; rm a/.lunfs/vms/a; truncate -s 4M a/.lunfs/vms/a
        lunfs publish-vms; grep -aq /local a/.lunfs/vms/a");
}

#[test_needs(fuse)]
fn an_unreadable_overlay_of_another_machine_may_need_any_disk() {
    let machine = Machine::new("unread-overlay");
    machine.ok(r#"domain far; mkdir local.qcow2
        attach far "$(drive local.qcow2 "<target dev='vda'/>" | sed s/raw/qcow2/)"
        lunfs publish-vms; rm $(xml far); mv a/.lunfs/vms/a a/.lunfs/vms/other; domain vm a/d"#);
    machine.refused("rmdir local.qcow2; lunfs vm delete vm --yes", "which files far on a uses");
}
