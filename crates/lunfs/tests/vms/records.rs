//! The record of a VM, on two machines. `prove lives` combines these cases at random.

use lunfs_harness::{Host, Mount};
use lunfs_needs::test_needs;
use serde_json::json;

use super::Machine;

/// Both machines have the current definition of `web`, which was added on the first one last.
fn two_machines(test: &str) -> (Machine, Host) {
    let machine = Machine::new(test);
    let other = machine.0.fixture.mount("b");
    machine.ok("domain web a/web/web-0.raw; lunfs vm add web --attachment file");
    machine.on_b("lunfs vm add web");
    machine.ok("lunfs vm add web; cp a/web/web-0.raw orders");
    (machine, other)
}

const ADD_DISK: &str = "lunfs disk create a/web/data --size 1M; put a/web/data 0 1
    attach web \"$(drive a/web/data \"<target dev='vdb'/>\")\"; lunfs publish-vms";

/// Only HA had kept definitions on the volume.
#[test_needs(fuse)]
fn a_template_outlives_its_machine_and_a_new_one_of_that_name() {
    let machine = Machine::new("record-burnt");
    let other = machine.0.fixture.mount("b");
    machine.on_b("domain template a/t/d; lunfs vm add template --attachment file");
    machine.ok("rm -r b.libvirt b.lib");
    machine.on_b("lunfs publish-vms; lunfs vm list | grep '^template .*defines it on a machine'");
    drop(other);
    machine.refused("lunfs disk delete a/t/d", "the VM template uses");
    machine.ok("lunfs vm snapshot create template one; lunfs vm clone template app
        cmp a/t/d a/t/app-0; [ ! -e $(xml template) ]
        lunfs vm add template; grep 52:54 $(xml template); on template; off template");
}

/// `vm delete` of the old name had deleted the disks of the renamed VM.
#[test_needs(fuse)]
fn an_old_name_neither_starts_nor_deletes_a_vm_and_the_timer_renames_it() {
    let (machine, _other) = two_machines("record-old-name");
    machine.ok("virsh -q -c x domrename --domain web --new-name shop; lunfs publish-vms");
    machine.on_b(
        "refused 'web is called shop now' lunfs vm delete web --yes
        refused 'is called shop now' on web; rm -f on-web; init
        lunfs backup create --all-vms; lunfs backup list | grep shop
        lunfs publish-vms; [ ! -e $(xml web) ]; [ -e $(xml shop) ]",
    );
    // The way to rebuild a VM. The advice had been to delete the disk of the old one.
    machine.ok("lunfs vm clone shop web; grep a/web-2/web-2-0.raw $(xml web)
        cmp orders a/web/web-0.raw");
}

#[test_needs(fuse)]
fn a_rename_takes_ha_its_rules_and_the_expectations_along() {
    let (machine, _other) = two_machines("record-rename");
    machine.on_b(
        "domain db a/db; lunfs vm add db --ha; lunfs ha add web --stopped --priority 7
        lunfs ha rule add pair --apart web db; init; lunfs backup create --domain web --monitor 1d",
    );
    machine.ok("refused 'there is a VM db' lunfs vm rename web db; lunfs vm rename web shop");
    machine.on_b(
        "lunfs ha rule list | grep shop | never grep web; never lunfs ha info web
        lunfs ha status --json | grep '\"priority\": *7'; lunfs expect list | never grep web
        lunfs vm snapshot create shop one; [ ! -e $(xml web) ]",
    );
    let info = machine.json("lunfs vm info shop");
    let facts = [&info["ha"], &info["has_backup"], &info["snapshots"][0]["name"]];
    assert_eq!(facts, [&json!(true), &json!(true), &json!("one")], "{info}");
    let disk =
        info["files"].as_array().unwrap().iter().find(|file| file["role"] == "disk").unwrap();
    assert!(disk["size"] == 4 << 20 && disk["used"].as_u64() > Some(0), "{info}");
}

/// The backup of the other machine had been the latest, and had lacked the new disk.
#[test_needs(fuse)]
fn an_outdated_definition_neither_starts_nor_spoils_a_backup() {
    let (machine, _other) = two_machines("record-outdated");
    machine.ok(ADD_DISK);
    machine.on_b(
        "refused 'is outdated' on web; rm -f on-web; init; lunfs backup create --all-vms
        lunfs backup restore web --to a/drill/; cmp a/web/data a/drill/data
        lunfs ha add web --stopped; lunfs ha info web | grep web/data",
    );
}

#[test_needs(fuse)]
fn an_edit_of_an_outdated_definition_waits_for_a_person() {
    let (machine, _other) = two_machines("record-conflict");
    machine.ok(ADD_DISK);
    machine.on_b(
        "sed -i s,1024,2048, $(xml web); lunfs publish-vms; grep 2048 $(xml web)
        refused 'does not descend' on web; rm -f on-web
        refused 'does not descend' lunfs vm add web",
    );
    machine.ok("lunfs vm list | grep 'definition on b is in conflict'; on web; off web");
    machine.on_b("lunfs vm add web --last-ran-here");
    machine.ok("lunfs publish-vms; grep 2048 $(xml web); lunfs disk delete a/web/data");
}

#[test_needs(fuse)]
fn commands_on_disks_name_the_vm_and_change_nothing_until_that_gives_the_disk_up() {
    let (machine, _other) = two_machines("record-disks");
    machine.ok(&format!("{ADD_DISK}; lunfs snapshot create a/web/data@s"));
    machine.on_b(
        "refused 'the VM web uses' lunfs disk delete a/web/data
        refused 'the VM web uses' lunfs snapshot rollback a/web/data@s
        refused 'the VM web uses' lunfs disk resize --shrink a/web/data 512
        lunfs disk resize a/web/data +1M; lunfs snapshot rollback --ignore-vm a/web/data@s",
    );
    machine.ok("lunfs disk list | grep ' web .*/data$'; sed -i /web.data/d $(xml web)
        lunfs publish-vms
        lunfs disk list | grep ' - *[^ ]*/data$'; lunfs disk delete a/web/data
        rm $(xml web); refused 'the VM web uses' lunfs disk delete a/web/web-0.raw");
    // No machine defines it any more.
    machine
        .on_b("rm $(xml web); lunfs disk delete a/web/web-0.raw; lunfs vm list | never grep web");
}

#[test_needs(fuse)]
fn a_disk_that_a_workload_has_given_up_outlives_its_vm_as_an_orphan() {
    Machine::new("record-detached").ok("domain vm a/d a/e; lunfs vm add vm --ha --attachment file
        sed -i '\\,/a/e,d' $(xml vm); lunfs ha add vm --redefine --stopped
        lunfs vm delete --yes vm; lunfs publish-vms; lunfs disk delete a/e");
}

#[test_needs(fuse)]
fn a_disk_whose_record_is_out_of_reach_stays() {
    let machine = Machine::new("record-missing");
    machine.ok("domain vm a/d; lunfs publish-vms; rm -r $(xml vm) a/.lunfs/vm-records
        lunfs publish-vms; refused 'whose record is on no volume' lunfs disk delete a/d
        domain other a/d; lunfs vm delete other --yes | grep 'another VM'; [ -e a/d ]");
}

/// virt-clone makes such a copy, whose guest had written the template.
#[test_needs(fuse)]
fn a_second_vm_gets_a_disk_only_on_purpose() {
    let (machine, _other) = two_machines("record-twin");
    machine.ok("sed 's,<name>web<,<name>copy<,; s,<uuid>.,<uuid>x,' $(xml web) >$(xml copy)
        lunfs publish-vms; refused 'web writes' on copy; rm -f on-copy
        lunfs vm add copy --take-disks; on copy; off copy");
    machine.on_b(
        "refused 'copy writes' on web; rm -f on-web; lunfs vm delete web --yes
        cmp orders a/web/web-0.raw",
    );
}

#[test_needs(fuse)]
fn the_definitions_of_a_deleted_vm_go_and_never_get_the_files_of_its_successor() {
    let (machine, _other) = two_machines("record-deleted");
    machine.ok("lunfs vm delete web --yes | grep 'its definition on b'
        domain web a/web/web-0.raw; lunfs vm add web --attachment file");
    machine
        .on_b("refused 'was deleted' on web; rm -f on-web; lunfs publish-vms; [ ! -e $(xml web) ]");
    assert_eq!(machine.ok("ls a/.lunfs/vm-records | wc -l; on web; off web"), "1");
}

#[test_needs(fuse)]
fn a_saved_memory_resumes_only_on_its_own_disks() {
    let machine = Machine::new("record-saved");
    machine.ok("domain vm a/d; lunfs vm add vm --attachment file; lunfs snapshot create a/d@s
        hook() { lunfs libvirt-hook vm $1 - ${2:--} <$(xml vm); }
        save() { hook started; hook release saved; }
        hook prepare; put a/d 0 1; save; hook restore; hook prepare; save
        lunfs snapshot rollback --ignore-vm a/d@s
        for attempt in 1 2; do
            hook restore; refused 'have changed since' hook prepare; hook release failed
        done
        lunfs vm add vm --last-ran-here; hook restore; refused 'have changed since' hook prepare
        hook prepare; hook release destroyed");
}

/// The deletion had not taken the lock, and the rollback could never be finished.
#[test_needs(fuse)]
fn the_deletion_of_a_snapshot_waits_for_the_lock_of_its_vm() {
    let machine = Machine::new("record-lock");
    machine.ok("domain vm a/d; lunfs vm add vm; lunfs vm snapshot create vm one
        never flock a/.lunfs/vm-records/.*.lock timeout 2 lunfs vm snapshot delete vm one
        lunfs vm snapshot rollback vm one");
}

#[test_needs(fuse)]
fn only_the_files_of_a_dead_clone_are_discarded() {
    let (machine, _other) = two_machines("record-killed");
    machine.ok("echo define >kills; never lunfs vm clone web new; rm kills
        refused 'is unfinished' on new; rm -f on-new
        rm a/new/new.nvram; echo mine >a/new/new.nvram; [ -e a/new/new-0.raw ]");
    machine.on_b("lunfs publish-vms");
    machine.ok("lunfs publish-vms; [ ! -e $(xml new) ]; cmp orders a/web/web-0.raw");
    assert_eq!(machine.ok("ls -A a/new; ls a/.lunfs/vm-records | wc -l"), "new.nvram\n1");
}

#[test_needs(fuse)]
fn the_record_leaves_a_volume_with_the_last_disk() {
    let machine = Machine::new("record-move");
    machine.ok("lunfs format --size 256M c.img");
    let _c = Mount::new(&machine.0.fixture, "c.img", "c");
    let count = "ls a/.lunfs/vm-records | wc -l; lunfs vm list | grep -c ^vm";
    machine.ok("domain vm a/d a/e; lunfs publish-vms; lunfs disk move a/d c");
    assert_eq!(machine.ok(count), "1\n1");
    machine.ok("lunfs disk move a/e c");
    assert_eq!(machine.ok(count), "0\n1");
    machine.refused("lunfs disk delete c/e", "the VM vm uses");
}

#[test_needs(fuse)]
fn a_host_that_may_be_of_the_last_release_gets_its_census_and_its_locks() {
    let machine = Machine::new("record-older");
    let _other = machine.0.fixture.mount("b");
    machine.ok("domain vm a/d
        until lunfs vm add vm; grep -aq /a/d a/.lunfs/vms/a; do sleep 0.1; done; lunfs vm add vm
        for lock in a/.lunfs/vms/.*.lock a/.lunfs/locks/.still-*; do
            [ -e $lock ]; never flock $lock timeout 2 lunfs vm snapshot create vm one
        done");
    machine.on_b("lunfs publish-vms");
    machine.ok("flock a/.lunfs/vms/.*.lock lunfs vm snapshot create vm one
        lunfs publish-vms; head -n 2 a/.lunfs/vms/a | never grep /a/d");
}

#[test_needs(fuse)]
fn local_state_is_taken_only_where_the_vm_has_last_run() {
    let machine = Machine::new("record-state");
    let _other = machine.0.fixture.mount("b");
    machine.ok("domain vm a/d; lunfs publish-vms; cp $(xml vm) vm.xml");
    machine.on_b(
        "cp vm.xml $(xml vm); refused 'may be outdated' lunfs vm add vm
        for step in prepare started; do lunfs libvirt-hook vm $step <vm.xml; done
        lunfs libvirt-hook vm release - shutdown <vm.xml",
    );
    machine.refused("lunfs vm snapshot create vm one", "only b, where it has last run");
    machine.refused("init; lunfs backup create --domain vm", "only b, where it has last run");
    machine.on_b("lunfs vm add vm");
    machine.ok("lunfs vm snapshot create vm one");
}

/// The old copy of the other machine had got a new record, and the VM was refused.
#[test_needs(fuse)]
fn a_vm_that_leaves_the_volumes_takes_its_other_definitions_along() {
    let (machine, _other) = two_machines("record-left");
    machine.ok(
        "cp orders local; sed -i \"s,/run/lunfs-disks$PWD/a/web/web-0.raw,$PWD/local,\" $(xml web)
        lunfs publish-vms; lunfs publish-vms",
    );
    machine.on_b(
        "lunfs publish-vms; grep $PWD/local $(xml web); grep web-0.raw b.lib/vms/.replaced/*",
    );
    machine.ok("on web; off web; lunfs vm list | never grep web");
}

/// As Terraform and virt-sysprep do.
#[test_needs(fuse)]
fn a_new_domain_gets_the_disk_of_an_undefined_one_and_an_appliance_borrows_it() {
    let machine = Machine::new("record-anew");
    machine.ok("domain vm a/d; on vm; off vm; rm $(xml vm); domain vm a/d; on vm; off vm
        domain guestfs-1 a/d; on guestfs-1; lunfs publish-vms; off guestfs-1; rm $(xml guestfs-1)
        lunfs disk list | grep ' vm '; on vm; off vm");
}

#[test_needs(fuse)]
fn the_timer_repeats_an_autostart_that_an_outdated_definition_has_failed() {
    let (machine, _other) = two_machines("record-autostart");
    machine.on_b(ADD_DISK);
    machine.ok("mkdir /etc/libvirt/qemu/autostart; ln -s $(xml web) /etc/libvirt/qemu/autostart
        refused 'is outdated' on web; [ ! -e on-web ]; lunfs publish-vms; [ -e on-web ]; off web");
}

#[test_needs(fuse)]
fn a_deleted_vm_that_is_defined_again_stays_until_its_disks_are_back() {
    let (machine, _other) = two_machines("record-again");
    machine.ok("cp $(xml web) web.xml; lunfs vm delete web --yes; sleep 0.1; cp web.xml $(xml web)
        lunfs publish-vms; mkdir a/web; cp orders a/web/web-0.raw
        lunfs vm list | grep '^web .* a '");
}

/// It would have had neither a freeze nor one instant.
#[test_needs(fuse)]
fn no_backup_is_made_of_a_vm_that_only_another_machine_has_and_runs() {
    let machine = Machine::new("record-away");
    let _other = machine.0.fixture.mount("b");
    machine.on_b("domain far a/d; lunfs vm add far; init");
    machine.refused(
        "exec 3<>b/d; echo >&3; lunfs backup create --domain far 3>&-",
        "does not run here",
    );
}

#[test_needs(fuse)]
fn a_volume_whose_records_cannot_be_used_keeps_no_vm_of_another_down() {
    let machine = Machine::new("record-denied");
    machine.ok("lunfs format --size 256M c.img");
    let _c = Mount::new(&machine.0.fixture, "c.img", "c");
    machine.ok("mkdir -p c/.lunfs; chown 4711 c/.lunfs; domain vm a/d; on vm; off vm");
}
