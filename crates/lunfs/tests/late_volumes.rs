//! `lunfs start-waiting`, with stand-ins for libvirt and Proxmox VE.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;

use lunfs_harness::{Fixture, wait_until};
use lunfs_needs::test_needs;

use crate::lines::{ok, refused, run};

/// The UUID of a domain is its name. `state.NAME` has its state, unless it has never run.
const VIRSH: &str = r#"#!/bin/sh -e
shift 3
case $1 in
domstate) cat state.$3 2>/dev/null || echo 'shut off (failed)' ;;
start) [ $3 != broken ]; echo 'running (booted)' >state.$3; echo $3 >>calls ;;
pool-list) ;;
pool-*) cp /etc/libvirt/storage/$3.xml /run/libvirt/storage; echo $1:$3 >>calls ;;
esac
"#;

/// Also stands in for ha-manager, which starts no guest in the state `error`.
const PVESH: &str = r#"#!/bin/sh -e
status=/etc/pve/ha/manager_status
case $* in
get*) cat tasks ;;
*startall*) echo "startall:$5" >>calls ;;
set*disabled) sed -i "s/\"$2\": {\"state\": \"error\"/\"$2\": {\"state\": \"stopped\"/" $status ;;
set*started) grep -q "\"$2\": {\"state\": \"stopped\"" $status; echo "$2" >>calls ;;
esac
"#;

/// A machine with its own /run and /etc.
fn machine(test: &str) -> Fixture {
    let fixture = Fixture::new(test);
    ok(
        &fixture,
        "mount -t tmpfs -o mode=755 tmpfs /run; mkdir -p /run/libvirt/storage /run/etc /run/work
        mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
        mount -t tmpfs tmpfs /usr/local/bin; rm -rf /etc/libvirt /etc/pve; touch calls local",
    );
    for (name, script) in [("virsh", VIRSH), ("pvesh", PVESH), ("ha-manager", PVESH)] {
        fs::write(format!("/usr/local/bin/{name}"), script).unwrap();
    }
    ok(&fixture, "chmod +x /usr/local/bin/*");
    fixture
}

/// The starts since the last call.
fn calls(fixture: &Fixture) -> String {
    ok(fixture, "xargs <calls; : >calls")
}

#[test_needs(fuse)]
fn libvirt_gets_the_pools_and_domains_that_have_lacked_only_this_volume() {
    let fixture = machine("late-libvirt");
    let _a = fixture.mount("a");
    ok(
        &fixture,
        r#"mkdir -p a/pool /etc/libvirt/qemu/autostart /etc/libvirt/storage/autostart
        touch a/disk a/pool/disk; ln -s a/disk link; dir=$PWD; cd /etc/libvirt
        pool() {
            echo "<pool type='dir'><target><path>$2</path></target></pool>" >storage/$1.xml
            ln -s ../$1.xml storage/autostart
        }
        domain() {
            name=$1; shift; disks=$(printf '<disk><source %s/></disk>' "$@")
            echo "<domain><uuid>$name</uuid><devices>$disks</devices></domain>" >qemu/$name.xml
            ln -s ../$name.xml qemu/autostart
        }
        pool below $dir/a/pool; pool local $dir; pool top $dir/a
        cp storage/top.xml /run/libvirt/storage
        for name in plain destroyed ha manual resumed; do domain $name "file='$dir/a/disk'"; done
        domain exported "file='/run/lunfs-disks$dir/a/disk'"
        domain linked "file='$dir/link'"
        domain pooled "pool='below' volume='disk'"
        domain both "file='$dir/a/disk'" "file='$dir/b/disk'"
        domain local "file='$dir/local'" "file='$dir/a/disk' startupPolicy='optional'"
        rm qemu/autostart/manual.xml qemu/autostart/resumed.xml
        echo 'shut off (destroyed)' >$dir/state.destroyed
        mkdir -p /var/lib/lunfs/ha; printf $dir/a >/var/lib/lunfs/ha/ha
        echo default resumed local >/run/lunfs-libvirt-guests
        echo ON_BOOT=ignore >/etc/default/libvirt-guests"#,
    );
    assert!(ok(&fixture, "lunfs start-waiting a").contains("the domain both stays down"));
    assert_eq!(calls(&fixture), "pool-start:below pool-refresh:top exported linked plain pooled");
    refused(&fixture, "mkdir b; lunfs start-waiting b", "not on a mounted");
    let _b = fixture.mount("b");
    ok(&fixture, "lunfs start-waiting b");
    assert_eq!(calls(&fixture), "both");

    ok(
        &fixture,
        "echo ON_BOOT=start >/etc/default/libvirt-guests; cd /etc/libvirt; rm storage/autostart/*
        sed s/plain/broken/ qemu/plain.xml >qemu/broken.xml; ln -s ../broken.xml qemu/autostart",
    );
    refused(&fixture, "lunfs start-waiting a", "cannot start the domain broken");
    assert_eq!(calls(&fixture), "resumed");
}

#[test_needs(fuse)]
fn proxmox_gets_its_guests_with_onboot_and_those_that_its_ha_has_given_up() {
    let fixture = machine("late-proxmox");
    let _a = fixture.mount("a");
    ok(
        &fixture,
        r#"mkdir -p a/images/1 /etc/pve/qemu-server /etc/pve/lxc /etc/pve/ha; touch a/images/1/d.raw
        task() { printf '{"id": "%s", "type": "%s", "status": "%s"},' "$@"; }
        tasks=$(task 100 qmstart 'not mounted' 102 qmstart OK 103 qmstop OK 110 qmstart failed \
            111 qmstart failed)
        echo "[$tasks {\"type\": \"startall\"}]" >tasks
        printf 'lunfs: %s\n\tpath %s\n\n' ds1 $PWD/a ds2 $PWD/b >/etc/pve/storage.cfg
        cd /etc/pve
        for vmid in 100 101 102 103 104 105 110 111 112 113; do
            printf 'onboot: 1\nscsi0: ds1:1/d.raw,size=1G\n' >qemu-server/$vmid.conf
        done
        sed -i /onboot/d qemu-server/101.conf
        echo 'scsi1: ds2:1/d.raw' >>qemu-server/104.conf
        sed -i s/ds1/lvm/ qemu-server/105.conf
        printf 'onboot: 1\nrootfs: lvm:x\nmp3: ds1:1/d.raw,mp=/srv\n' >lxc/200.conf
        printf 'vm: 110\n\nvm: 111\n\tstate stopped\n\nvm: 112\n\nvm: 113\n\tstate ignored\n' \
            >ha/resources.cfg
        states=$(printf '"vm:%s": {"state": "error"},' 110 111 112)
        echo "{\"service_status\": {${states%,}}}" >ha/manager_status"#,
    );
    ok(&fixture, "lunfs start-waiting a");
    assert_eq!(calls(&fixture), "vm:110 startall:100,113,200");
    refused(&fixture, "rm tasks; lunfs start-waiting a", "cannot start the guests of Proxmox VE");
    assert_eq!(calls(&fixture), "");
}

#[test_needs(fuse, cgroups)]
fn an_agent_that_began_without_a_volume_starts_the_workloads_of_a_late_one() {
    let fixture = Fixture::new("late-agent");
    let a = fixture.mount("a");
    ok(&fixture, "lunfs ha add job -- sh -c \"touch $PWD/started; sleep 600\"");
    fixture.unmount(a);
    let _agent = crate::ha::Agent::of_all_volumes(&fixture);
    wait_until("its log", || run(&fixture, "test -e /run/lunfs/log/agent.jsonl").status.success());
    let _a = fixture.mount("a");
    wait_until("the workload", || fixture.0.join("started").exists());
    ok(&fixture, "lunfs ha stop --force job");
}
