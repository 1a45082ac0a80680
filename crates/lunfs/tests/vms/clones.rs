//! `lunfs vm clone` and `lunfs vm delete`.

use lunfs_needs::test_needs;

use super::Machine;

#[test_needs(fuse)]
fn a_clone_has_an_identity_of_its_own_and_writes_no_file_of_its_original() {
    let machine = Machine::new("vm-clone");
    machine.ok("domain vm a/vm/d.raw; lunfs vm add vm --attachment file; cp a/vm/d.raw d1
        for d in scratch base; do lunfs disk create a/$d --size 1M; done
        attach vm \"$(drive a/base '<readonly\\/>')\"
        attach vm \"$(drive a/scratch | sed \"s/<disk/& snapshot='no'/\")\"
        lunfs vm snapshot create vm one; put a/vm/d.raw 0 1
        lunfs vm clone vm now; lunfs vm clone vm old --snapshot one --keep-tpm --ha
        cmp a/vm/d.raw a/now/now-0.raw; cmp d1 a/old/old-0.raw; lunfs ha info old
        uuid=$(grep -o '<uuid>[^<]*' $(xml vm)); grep a/base $(xml now)
        never grep -e a/vm/ -e scratch -e '<mac' -e $uuid -e '<genid>1<' $(xml now) $(xml old)
        never grep -a keys a/now/now.tpm; grep -a made a/now/now.tpm; on vm; on now; off vm; off now
        [ $(lunfs snapshot list a/vm/d.raw | grep -c lunfs-) = 1 ]");
    assert_eq!(machine.ok("state old"), "variables keys");
    machine.refused("lunfs vm clone vm now", "there is a VM now already");
    machine.ok("mkdir a/x; echo mine >a/x/x.tpm; lunfs vm clone vm x; grep a/x-2/x-2.tpm $(xml x)");
    machine.refused("echo define >fails; lunfs vm clone vm y", "was not cloned");
    assert_eq!(machine.ok("cat a/x/*; [ ! -e a/y ]"), "mine");
}

#[test_needs(fuse)]
fn a_deletion_keeps_backups_replicas_and_what_other_vms_use() {
    let machine = Machine::new("vm-delete");
    machine.ok("domain vm a/vm/own a/vm/linked a/vm/far a/vm/replica
        lunfs vm add vm --attachment file --ha
        init; lunfs backup create --domain vm --monitor 1d; lunfs disk demote a/vm/replica
        ln -s vm/linked a/link; domain near a/link");
    // Only the other host knows this VM.
    let other = machine.0.fixture.mount("b");
    machine.on_b("domain far a/vm/far; lunfs publish-vms");
    drop(other);
    machine.refused("lunfs vm delete vm", "add --yes");
    let plan = machine.ok("lunfs vm delete vm --dry-run");
    for part in
        ["linked: near", "far: far on b uses it", "its role is replica", "in HA", "its backup"]
    {
        assert!(plan.contains(part), "{plan}");
    }
    machine.refused("exec 3<>a/vm/own; lunfs vm delete vm --yes 3>&-", "was not deleted");
    machine.refused("lunfs ha info vm; echo undefine >fails; lunfs vm delete vm --yes", "repeat");
    machine.ok("rm fails; lunfs vm delete vm --yes; never lunfs ha info vm; [ ! -e $(xml vm) ]
        lunfs expect list | never grep vm; lunfs backup list | grep vm");
    assert_eq!(machine.ok("ls a/vm | xargs"), "far linked replica vm.nvram vm.tpm");
}

#[test_needs(fuse, qemu)]
fn a_disk_that_an_image_of_another_vm_builds_on_is_neither_deleted_nor_rolled_back() {
    let machine = Machine::new("vm-backing");
    machine.ok("domain vm a/vm/d; lunfs vm snapshot create vm one; mkdir a/other
        qemu-img create -q -f qcow2 -F raw -b $PWD/a/vm/d a/other/top; domain other a/other/top
        sed -i s/raw/qcow2/ $(xml other)");
    machine.refused("lunfs vm snapshot rollback vm one", "other uses");
    machine.refused("echo '<' >$(xml broken); lunfs vm delete vm --yes", "which files broken uses");
    machine.ok("rm $(xml broken); lunfs vm delete vm --yes; qemu-img check a/other/top");
}

#[test_needs(fuse, qemu)]
fn a_deletion_keeps_the_files_of_a_copy_and_of_a_local_image_on_another_machine() {
    let machine = Machine::new("vm-twin");
    let other = machine.0.fixture.mount("b");
    machine.ok("domain vm a/vm/own a/vm/common a/vm/base; init; lunfs backup create --domain vm
        lunfs disk create a/vm/other --size 1M
        sed 's,vm/own,vm/other,; /vm.base/d' $(xml vm) >twin");
    machine.on_b(
        "cp twin $(xml vm); qemu-img create -q -f qcow2 -F raw -b $PWD/a/vm/base top
        domain app ./top; sed -i s/raw/qcow2/ $(xml app); lunfs publish-vms; rm top
        refused 'does not descend' lunfs vm delete vm --yes",
    );
    machine.refused("lunfs backup restore vm --to a/new/ --register", "there is a VM vm");
    assert_eq!(machine.ok("lunfs vm delete vm --yes >&2; ls a/vm | xargs"), "base common other");
    machine.on_b("rm $(xml app); lunfs publish-vms; grep vm/other $(xml vm)");
    drop(other);
}
