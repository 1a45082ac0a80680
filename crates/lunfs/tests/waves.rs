//! `lunfs import` of many VMs: their IDs, linked clones, tests, conversions and obstacles.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;

use lunfs_harness::vmdk::{Delta, Vm, scribble};
use lunfs_harness::{Fixture, wait_until};
use lunfs_needs::test_needs;
use serde_json::Value;

use crate::lines::{ok, refused, run, shell};
use crate::vmware::{assert_disks, site, write};

/// Stands in for virt-v2v-in-place: it writes to the first disk, and runs the file `then`.
const V2V: &str = r#"#!/bin/sh
echo virtio 1<>"$(sed -n "s/.*source file='\(.*\)'.*/\1/p" "$5" | head -n 1)"
. ./then"#;

/// A VM in `old` with one disk of 2 MiB.
pub fn small(fixture: &Fixture, name: &str, seed: u64) -> Vm {
    let mut disk = vec![1; 2 << 20];
    scribble(&mut disk, seed, 20);
    Vm::create(&fixture.0.join("old").join(name), vec![disk])
}

/// The output of an import, which must exit with this code.
#[track_caller]
pub fn import(fixture: &Fixture, options: &str, code: i32) -> Value {
    let output = run(fixture, &format!("lunfs import old --json {options}"));
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// `NAME:STATE:ID` of each row.
pub fn summary(results: &Value) -> String {
    let row = |row: &Value| format!("{}:{}:{}", row["name"], row["state"], row["result"]["vmid"]);
    let rows = results["vms"].as_array().unwrap().iter().map(row);
    Vec::from_iter(rows).join(" ").replace('"', "")
}

/// Kills a line of shell once a test holds.
pub fn kill_when(fixture: &Fixture, line: &str, test: &str) {
    let mut child = shell(fixture, line).spawn().unwrap();
    wait_until(test, || run(fixture, test).status.success());
    child.kill().and_then(|()| child.wait()).unwrap();
    wait_until("its end", || {
        !run(fixture, "lunfs job list --json | grep -w running").status.success()
    });
}

#[test_needs(fuse)]
fn a_killed_batch_goes_on_with_the_same_ids_and_a_failure_stops_no_other_vm() {
    let fixture = Fixture::new("waves-batch");
    let _a = fixture.mount("a");
    let vms =
        [("b", 1), ("c", 2), ("d", 3), ("e", 4)].map(|(name, seed)| small(&fixture, name, seed));
    ok(
        &fixture,
        "mkdir -p a/images/101; touch a/images/101/foreign; echo vtpm.present=1 >>old/b/b.vmx
        printf '%s\\n' ethernet1.present=1 ethernet1.networkName=DMZ >>old/c/c.vmx
        printf '%s\\n' '# the map' 'VM Network=vmbr1,tag=20' Other=vmbr2 >map",
    );
    // All have one UUID, so files of the same instant would make them copies of each other.
    ok(&fixture, "touch -d yesterday old/d/*");
    let options = "--all --to a --vmid 100 --storage ds --bridges-from map";
    let dry = import(&fixture, &format!("{options} --dry-run"), 1);
    assert_eq!(summary(&dry), "b:failed:null c:ready:100 d:ready:102 e:ready:103");
    assert_eq!(
        (dry["needed"].as_u64(), ok(&fixture, "ls a/images")),
        (Some(6 << 20), "101".into())
    );
    let slowly = format!("exec \"$0\" import old {options} --rate 1M");
    kill_when(&fixture, &slowly, "[ -s a/images/102/*.partial ]");

    // Its place in the list no longer tells the ID of a VM.
    small(&fixture, "a", 5);
    let done = import(&fixture, &format!("{options} --new-tpm=b"), 0);
    let wanted = "a:imported:103 b:imported:104 c:imported:100 d:imported:102 e:imported:105";
    assert_eq!((&*summary(&done), &done["vms"][2]["result"]["transferred"]), (wanted, &0.into()));
    for (vm, id) in vms.iter().zip([104, 100, 102, 105]) {
        assert_disks(&fixture, &format!("a/images/{id}/vm-{id}-disk-#.raw"), &vm.states[0]);
    }
    assert!(done["vms"][1]["result"]["next"].to_string().contains("qm set 104 --tpmstate0"));
    let config = "a/images/100/100.conf";
    ok(
        &fixture,
        &format!("grep vmbr1,tag=20$ {config}; grep -x net1:.e1000e,link_down=1 {config}"),
    );
    assert_eq!(summary(&import(&fixture, &format!("{options} --new-tpm=b"), 0)), wanted);
    refused(&fixture, "lunfs import old --vm d --to a --vmid 100 --storage ds", "another VM");
}

/// Any guest that had taken its ID before the VM was registered passed for that VM.
#[test_needs(fuse)]
fn a_vm_counts_as_registered_only_if_its_guest_has_its_disk() {
    let fixture = Fixture::new("waves-registered");
    let (_a, _) = (fixture.mount("a"), small(&fixture, "web", 1));
    let line = "lunfs import old --all --to a --vmid 100 --storage ds";
    let (config, list) =
        ("/etc/pve/nodes/n/qemu-server/100.conf", r#"{"ids":{"100":{"node":"n"}}}"#);
    ok(
        &fixture,
        &format!(
            "mkdir -p /etc/pve; mount -t tmpfs none /etc/pve; mkdir -p $(dirname {config}); {line}
            echo '{list}' >/etc/pve/.vmlist; echo name: other >{config}"
        ),
    );
    refused(&fixture, line, "has a guest 100");
    ok(&fixture, &format!("mv a/images/100/100.conf {config}; {line}; [ ! -e a/images/*/*.conf ]"));
}

#[test_needs(fuse)]
fn copies_of_one_vm_get_domains_that_libvirt_can_tell_apart() {
    let fixture = Fixture::new("waves-twins");
    let (_a, _) = (fixture.mount("a"), small(&fixture, "web", 1));
    ok(&fixture, "cd old; cp -r web x; cp -r web y; mv y/web.vmx y/y.vmx");
    let done = import(&fixture, "--all --to a", 1);
    assert_eq!(summary(&done), "web:imported:null web:failed:null y:imported:null");
    ok(&fixture, "sed -i s,d0.vmdk,../y/d0.vmdk, old/x/web.vmx; lunfs import old | grep 'a copy'");
    assert_eq!(ok(&fixture, "grep -l '<uuid>' a/*/*.xml"), "a/web/web.xml");
    assert_eq!(ok(&fixture, "cat a/*/*.xml | grep -c \"link state='down'\""), "2");
}

#[test_needs(fuse)]
fn linked_clones_share_their_base_in_any_command_and_on_one_member() {
    let fixture = Fixture::new("waves-linked");
    let (_a, mut states) = (fixture.mount("a"), Vec::new());
    for (name, seed) in [("t", 1), ("x", 2), ("y", 3)] {
        let mut vm = small(&fixture, name, 0);
        vm.snapshot(Delta::Se, |disks| scribble(&mut disks[0], seed, 2));
        states.push(vm.states.remove(1));
    }
    ok(
        &fixture,
        "lunfs pool create p a; cd old; rm [xy]/d0.vmdk [xy]/d0-flat.vmdk [xy]/*.vmsd
        sed -i s,d0.vmdk,../t/d0.vmdk, [xy]/d0-000001.vmdk; touch t/t.vswp",
    );
    assert!(import(&fixture, "--all --to /@p --dry-run", 0)["needed"].as_u64() < Some(4 << 20));
    ok(&fixture, "rm old/t/t.vswp");
    let read = |options| import(&fixture, options, 0)["transferred"].as_u64().unwrap();
    assert!(read("--vm x --to /@p") >= 2 << 20);
    assert!(read("--vm y --to /@p --snapshots") + read("--vm t --to /@p --snapshots") < 2 << 20);
    ok(&fixture, "lunfs clone a/t/t-0.raw@s1 a/s1; cmp a/s1 old/t/d0-flat.vmdk");
    ok(&fixture, "lunfs disk delete a/vmware-bases/*; lunfs check a");
    for (name, state) in ["t", "x", "y"].into_iter().zip(states) {
        assert_disks(&fixture, &format!("a/{name}/{name}-#.raw"), &state);
    }
}

#[test_needs(fuse)]
fn a_test_runs_on_clones_and_the_last_run_copies_only_the_rest() {
    let (fixture, _a, mut vm) = site("waves-test");
    ok(&fixture, "touch old/web/web.vswp");
    let first = import(&fixture, "--to a --test --bridge br0", 0);
    assert_disks(&fixture, "a/web-test/web-test-#.raw", &vm.states[1]);
    ok(&fixture, "cd a/web-test; grep \"state='down'\" *.xml; ! grep -e br0 -e '<uuid' *.xml");
    ok(&fixture, "echo tested 1<>a/web-test/web-test-0.raw");
    assert_eq!(import(&fixture, "--to a --test", 0)["transferred"], 0);
    write(&mut vm, Delta::Se, 4);
    refused(&fixture, "lunfs import old --to a --test", "is no test of the VM as it is now");
    ok(&fixture, "rm old/web/web.vswp");
    let needed = import(&fixture, "--to a --dry-run", 0)["needed"].as_u64();
    let is_rest = |rest| rest > 0 && Some(rest * 2) < first["transferred"].as_u64();
    assert!(needed.is_some_and(is_rest), "{needed:?}");
    let last = import(&fixture, "--to a", 0);
    assert!(last["transferred"].as_u64().map(|rest| rest * 3) < first["transferred"].as_u64());
    assert_disks(&fixture, "a/web/web-#.raw", &vm.states[3]);
    assert_eq!(ok(&fixture, "head -c 6 a/web-test/web-test-0.raw"), "tested");
}

#[test_needs(fuse)]
fn a_conversion_that_fails_or_is_killed_leaves_the_disks_as_they_were() {
    let fixture = Fixture::new("waves-convert");
    let (_a, vm) = (fixture.mount("a"), small(&fixture, "web", 1));
    fs::write(fixture.0.join("virt-v2v-in-place"), V2V).unwrap();
    let convert = |then: &str| {
        format!(
            "chmod +x virt-*; echo '{then}' >then; export PATH=$PWD:$PATH
            exec \"$0\" import old --to a --convert --vmid 100 --storage ds"
        )
    };
    let assert_unchanged =
        || assert_disks(&fixture, "a/images/100/vm-100-disk-#.raw", &vm.states[0]);
    refused(&fixture, &convert("echo no root found >&2; exit 1"), "no root found");
    refused(&fixture, &convert("echo This guest does not have virtio drivers"), "virtio-win");
    assert_unchanged();
    kill_when(&fixture, &convert("touch begun; exec sleep 600"), "[ -e begun ]");
    ok(&fixture, "[ ! -e a/images/100/100.conf ]; touch -d tomorrow a/images/100/*.raw");
    refused(&fixture, &convert("exit 1"), "a guest may have run since");
    ok(&fixture, "touch a/images/100/*.raw");
    wait_until("the rollback", || {
        run(&fixture, "lunfs import old --to a --vmid 100 --storage ds").status.success()
    });
    assert_unchanged();
    ok(&fixture, "rm a/images/100/100.conf");
    let said =
        convert("echo v2v: warning: antivirus; echo This guest has virtio drivers installed.");
    ok(&fixture, &format!("{said} 2>said"));
    ok(&fixture, "grep antivirus said");
    ok(&fixture, &convert("exit 1"));
    ok(&fixture, "cd a/images/100; grep ^virtio0: 100.conf; [ $(head -c 6 *.raw) = virtio ]");
    ok(&fixture, "lunfs snapshot rollback a/images/100/vm-100-disk-0.raw@before-virt-v2v");
    assert_unchanged();
}

#[test_needs(fuse)]
fn obstacles_are_passed_by_leaving_things_out_and_each_is_named() {
    let (fixture, _a, vm) = site("waves-omit");
    ok(
        &fixture,
        "cd old/web; sed -i 's/ VMFS / VMFSRDM /' d0.vmdk; touch d1-000007.vmdk notes.iso
        printf '%s\\n' vtpm.present=1 encryption.keySafe=x disk.enableUUID=1 >>web.vmx
        printf '%s\\n' ddb.logicalSectorSize=4096 ddb.iofilters=cache \\
            'ddb.uuid=\"60 00 C2 90 00 00 00 00-00 00 00 00 00 00 00 07\"' >>d1.vmdk",
    );
    let mut line = "lunfs import old --to a".to_owned();
    for (why, option) in [
        ("--new-tpm", "--new-tpm"),
        ("--omit scsi0:0", "--omit web=scsi0:0"),
        ("d1-000007.vmdk may have later writes", "--omit d1-000007.vmdk"),
        ("sectors of 4096 bytes", "--devices vmware"),
    ] {
        refused(&fixture, &line, why);
        line += &format!(" {option}");
    }
    refused(&fixture, &format!("{line} --omit scsi0:9"), "has no \"scsi0:9\"");
    refused(&fixture, "lunfs import old --to a --all --omit scsi0:0", "several VMs");
    let said = ok(&fixture, &line);
    for loss in ["BitLocker", "the device scsi0:0", "d1-000007.vmdk", "notes.iso", "ddb.iofilters"]
    {
        assert!(said.contains(loss), "{loss}: {said}");
    }
    assert_disks(&fixture, "a/web/web-#.raw", &vm.states[2][1..]);
    let domain = ok(&fixture, "cat a/web/web.xml");
    for part in ["<tpm", "logical_block_size='4096'", ">6000c290000000000000000000000007<"] {
        assert!(domain.contains(part), "{part}: {domain}");
    }
    let create = "lunfs disk create a/d --from old/web/d1-000002.vmdk";
    refused(&fixture, create, "d1-000007.vmdk has no valid descriptor");
    ok(&fixture, &format!("{create} --from-as-is 2>&1 | grep 'sectors of 4096.*iofilters'"));
}
