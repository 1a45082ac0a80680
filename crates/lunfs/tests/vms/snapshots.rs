//! `lunfs vm add` and `lunfs vm snapshot`.

use lunfs_harness::Mount;
use lunfs_needs::test_needs;
use serde_json::json;

use super::Machine;

const VM: &str = "domain vm a/vm/d a/vm/e; lunfs vm add vm --attachment file";
const SNAPSHOT: &str = "lunfs vm snapshot create vm one; cp a/vm/d d1; cp a/vm/e e1
    put a/vm/d 0 1; put a/vm/e 0 1; cp a/vm/d d2; cp a/vm/e e2; echo newer >a/vm/vm.nvram";
const ROLLBACK: &str = "lunfs vm snapshot rollback vm one";

#[test_needs(fuse)]
fn an_added_domain_has_exports_disks_and_its_state_on_the_volume() {
    let machine = Machine::new("vm-add");
    machine.refused("touch local; domain far ./local; lunfs vm add far", "no disk on a volume");
    machine.ok("mkdir a/vm; put a/vm/plain 0 9; echo other >a/vm/vm.nvram; domain vm a/vm/plain");
    machine.refused("touch on-vm; lunfs vm add vm", "on this machine only");
    machine.ok("rm on-vm; grep $PWD/vm.vars $(xml vm)");
    let added = machine.json("lunfs vm add vm");
    assert_eq!(
        [&added["attachments"], &added["attention"]],
        [&json!(["vhost-user-blk"]), &json!([])]
    );
    assert_eq!(machine.ok("state vm; cat a/vm/vm.nvram"), "variables keys\nother");
    machine.ok(
        "lunfs disk info a/vm/plain; cp $(xml vm) before; lunfs vm add vm; cmp before $(xml vm)",
    );
    machine.ok("on vm; off vm; lunfs vm add vm --ha; lunfs ha info vm | grep vm-2.nvram");
}

#[test_needs(fuse)]
fn a_repeated_add_keeps_file_exports_and_a_copy_on_the_same_disks_is_named() {
    let machine = Machine::new("vm-again");
    assert_eq!(machine.ok(&format!("{VM} >&2; lunfs vm add vm")), "vm: its attachment is file");
    // That is what virt-clone makes of a domain on vhost-user-blk.
    machine.ok("sed 's,<name>vm<,<name>copy<,; s,<uuid>.,<uuid>x,' $(xml vm) >$(xml copy)");
    machine.refused("lunfs vm add copy", "vm writes");
    machine.ok("lunfs vm list | grep '^vm .*copy writes .*a/vm/d too'");
}

#[test_needs(fuse)]
fn a_rollback_returns_all_disks_the_definition_and_the_state() {
    let machine = Machine::new("vm-rollback");
    machine.ok("lunfs format --size 256M b.img");
    let _b = Mount::new(&machine.0.fixture, "b.img", "b");
    // The snapshot is older than the move of its state, and a disk is renamed, moved and added.
    machine.ok(
        "domain vm a/vm/d a/vm/e; lunfs vm snapshot create vm one; cp a/vm/d d1; cp a/vm/e e1
        lunfs vm add vm --attachment file --ha; put a/vm/d 0 1; put a/vm/e 0 1
        echo newer >a/vm/vm.nvram; echo newer | dd of=a/vm/vm.tpm bs=1 seek=192 conv=notrunc
        mv a/vm/d a/vm/renamed; lunfs disk move a/vm/e b/e; lunfs disk create a/vm/f --size 1M
        sed -i 's,vm/d,vm/renamed,; s,a/vm/e,b/e,; s,1024,2048,' $(xml vm)
        attach vm \"$(drive a/vm/f \"<target dev='vdf'/>\")\"; lunfs vm snapshot create vm two
        lunfs snapshot prune a/vm/renamed --keep-last 0",
    );
    machine.refused("lunfs vm snapshot create vm one", "already");
    assert!(machine.ok(ROLLBACK).contains("vm/f then; that disk stays"));
    machine.ok("cmp d1 a/vm/renamed; cmp e1 b/e; never grep -e vm/f -e '<genid>1<' $(xml vm)
        lunfs ha info vm | grep 1024");
    assert_eq!(machine.ok("state vm"), "variables keys");

    machine.refused("lunfs vm snapshot rollback vm two", "vm/f was detached");
    machine.ok(
        "lunfs vm snapshot rollback vm two --with-detached; grep vm/f $(xml vm); never cmp e1 b/e",
    );
    assert_eq!(machine.ok("state vm"), "newer newer");
    let listed = machine.json("lunfs vm snapshot delete vm one >&2; lunfs vm snapshot list vm");
    assert_eq!(listed["snapshots"].as_array().unwrap().len(), 1, "{listed}");
    machine.ok("never lunfs clone b/e@lunfs-vm-one b/clone");
}

#[test_needs(fuse)]
fn a_disk_that_a_snapshot_has_left_out_does_not_return_from_another_vm() {
    let machine = Machine::new("vm-left-out");
    machine.ok(&format!(
        "domain vm a/vm/d a/vm/e; sed -i \"/vm.e/s/<disk/& snapshot='no'/\" $(xml vm)
        lunfs vm snapshot create vm one; {ROLLBACK}; grep vm/e $(xml vm)
        sed -i /vm.e/d $(xml vm); domain other a/vm/e; {ROLLBACK}; never grep vm/e $(xml vm)"
    ));
}

#[test_needs(fuse)]
fn a_refused_rollback_changes_nothing() {
    let machine = Machine::new("vm-refused");
    machine.ok(&format!("{VM}; {SNAPSHOT}"));
    for (obstacle, why, end) in [
        ("on vm", "runs", "off vm"),
        ("exec 3<>a/vm/e", "not rolled back", ":"),
        ("echo define >fails", "not rolled back", "rm fails"),
        ("domain other a/vm/e", "other uses", "rm $(xml other)"),
        ("lunfs snapshot delete a/vm/e@lunfs-vm-one", "incomplete", ":"),
    ] {
        machine.refused(&format!("{obstacle}; {ROLLBACK} 3>&-"), why);
        machine.ok(&format!(
            "{end}; cmp d2 a/vm/d; cmp e2 a/vm/e; grep newer a/vm/vm.nvram; on vm; off vm"
        ));
    }
    machine.ok("lunfs vm snapshot list vm | grep incomplete; lunfs vm snapshot delete vm one
        lunfs vm snapshot create vm one");
}

#[test_needs(fuse)]
fn nothing_sees_a_vm_whose_rollback_was_killed_until_that_is_repeated() {
    let machine = Machine::new("vm-killed");
    machine.ok(&format!("{VM}; {SNAPSHOT}; init; echo define >kills; never {ROLLBACK}; rm kills"));
    // As after a kill between its two disks.
    machine.ok("lunfs snapshot rollback --ignore-vm a/vm/d@lunfs-vm-one");
    for line in [
        "on vm || { touch on-vm; off vm; exit 1; }",
        "lunfs backup create --domain vm",
        "lunfs backup create a/vm/d a/vm/e",
        "lunfs vm snapshot create vm two",
        "lunfs vm snapshot delete vm one",
        "lunfs vm clone vm new",
        "lunfs attach --vm start a/vm/d",
    ] {
        machine.refused(line, "unfinished rollback");
    }
    machine.ok(&format!("{ROLLBACK}; cmp d1 a/vm/d; cmp e1 a/vm/e; on vm; off vm"));
    assert_eq!(machine.ok("state vm"), "variables keys");
}

#[test_needs(fuse)]
fn a_restore_registers_its_domain_as_an_add_would() {
    let machine = Machine::new("vm-register");
    machine.ok("domain vm a/vm/d; init; lunfs backup create --domain vm; cp a/vm/d d1");
    let restore = "lunfs backup restore vm --to a/new/ --register";
    machine.refused(restore, "there is a VM vm already");
    machine.ok(&format!(
        "[ ! -e a/new/d ]; lunfs vm delete vm --yes; {restore}; cmp d1 a/new/d; on vm; off vm"
    ));
    assert_eq!(machine.ok("state vm"), "variables keys");
    machine.ok("lunfs vm delete vm --yes | grep delete.*new/vm.xml");
}

#[test_needs(fuse)]
fn proxmox_is_told_its_own_commands() {
    let site = crate::backup::proxmox::node("vm-proxmox");
    for (line, command) in [
        ("add 100", "ha-manager add 100"),
        ("snapshot create vm/100 one", "qm snapshot 100 one"),
        ("snapshot rollback 100 one", "qm rollback 100 one"),
        ("clone 100 new", "qm clone 100"),
        ("delete 100 --yes", "qm destroy 100"),
    ] {
        site.refused(&format!("lunfs vm {line}"), command);
    }
    let listed =
        site.ok("mkdir /etc/pve/ha; echo 'vm: 100' >/etc/pve/ha/resources.cfg; lunfs vm list");
    assert!(
        listed.lines().any(|row| row.starts_with("vm/100") && row.contains(" yes ")),
        "{listed}"
    );
}
