//! Each VM is expected and backed up, with all that it writes.

use lunfs_needs::test_needs;

use super::Machine;

const NIGHT: &str = "lunfs run-timer backup | cut -d: -f1 | xargs";
const EXPECTED: &str = "lunfs publish-vms; lunfs expect list | awk 'NR > 1 { print $2 }' | xargs";

#[test_needs(fuse)]
fn a_stopped_vm_is_expected_before_any_run_and_taken_once_until_it_is_excluded() {
    let machine = Machine::new("nightly");
    let _other = machine.0.fixture.mount("b");
    assert_eq!(machine.ok(&format!("domain web a/w; lunfs vm add web >&2; {EXPECTED}")), "");
    assert_eq!(machine.ok(&format!("init >&2; configure; {EXPECTED}")), "waiting");
    assert_eq!([machine.on_b(NIGHT), machine.ok(NIGHT), machine.on_b(NIGHT)], ["web", "", "web"]);
    assert_eq!(machine.ok(EXPECTED), "ok");
    machine.ok("lunfs backup exclude web; lunfs vm list | grep excluded");
    assert_eq!([machine.on_b(NIGHT), machine.on_b(EXPECTED)], ["", ""]);
    assert_eq!(machine.ok(&format!("lunfs backup exclude web --undo >&2; {EXPECTED}")), "waiting");
}

#[test_needs(fuse)]
fn a_drive_stays_out_of_a_good_backup_only_if_a_person_has_excluded_that_very_drive() {
    let machine = Machine::new("drives");
    let mark = "sed -i \"s,<disk ,&snapshot='no' ,\" $(xml db)";
    machine.ok(&format!("init; configure; domain db a/d a/e; {mark}; lunfs run-timer backup"));
    machine.ok("lunfs backup restore db --to a/all/; cmp a/e a/all/e; touch plain other");
    machine.ok(
        "attach db \"$(drive plain \"<target dev='vdp'/>\" | sed \"s,<disk ,&snapshot='no' ,\")\"",
    );
    machine.refused("lunfs run-timer backup", "lacks the drive vdp");
    assert_eq!(machine.0.codes(), "backup_failed");
    machine.refused("lunfs backup exclude db --drive vdx", "has no drive");
    machine.ok("lunfs backup exclude db --drive vdp; lunfs run-timer backup");
    machine.ok("lunfs vm list | grep 'without vdp'");
    assert_eq!(machine.0.codes(), "");
    machine.ok(
        "lunfs backup exclude db --drive vde; lunfs run-timer backup 2>&1 | grep 'vde is excl'
        lunfs vm restore db | never grep detached
        lunfs rm --ignore-vm a/e; lunfs disk create a/e --size 1M; lunfs run-timer backup
        lunfs backup list | tail -n 1 | grep ' 2  *no'",
    );
    machine.refused("sed -i s,/plain,/other, $(xml db); lunfs run-timer backup", "lacks the drive");
}

#[test_needs(fuse, qemu)]
fn an_anchored_disk_is_backed_up_while_no_guest_of_any_host_has_it() {
    let machine = Machine::new("cluster");
    let _other = machine.0.fixture.mount("b");
    machine.ok("init; domain db a/d; lunfs disk create a/e --size 3M; put a/e 1 9; cp a/e tables
        lunfs disk share --anchor a/e
        attach db \"$(drive a/e \"<target dev='vdb'/><shareable/>\")\"");
    for host in ["a", "b"] {
        machine.ok(&format!("lunfs export nbd {host}/e --shared --socket $PWD/{host}.sock"));
        let guest = format!(
            "qemu-io -f raw nbd+unix:///?socket={host}.sock -c 'read 0 4k' -c 'sleep 60000'"
        );
        machine.ok(&format!(
            "stdbuf -oL {guest} >said.{host} & trap 'kill $!' EXIT
            until grep -q read said.{host}; do sleep 0.1; done
            refused 'lacks the drive vdb.*guests are stopped' lunfs backup create --domain db"
        ));
        machine.ok(&format!("lunfs unexport --force $PWD/{host}.sock"));
    }
    machine.ok("lunfs backup create --domain db
        lunfs vm restore db 2>&1 | grep 'a/e is shared'; lunfs vm restore db --as copy --instant
        lunfs disk info a/copy-1 | grep anchored
        lunfs vm delete --yes db; lunfs vm restore db; grep a/e\\' $(xml db)
        lunfs disk share --undo a/copy-1; cmp a/copy-1 tables");
}
