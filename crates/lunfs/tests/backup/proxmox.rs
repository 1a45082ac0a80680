//! VMs of Proxmox VE, with a stand-in for qm. `cargo xtask prove proxmox` has a real guest.

use lunfs_harness::Mount;
use lunfs_needs::test_needs;

use super::site::Site;

const STAND_INS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/proxmox/test");

/// Logs its calls, and writes to a disk when it freezes and when it thaws.
const AGENT: &str = r#"#!/bin/sh
echo $1 >>calls
case $1 in
fsfreeze-status) cat frozen 2>/dev/null || echo thawed ;;
fsfreeze-freeze) echo frozen 1<>a/images/100/vm-100-disk-1.raw; cat refusal 2>/dev/null || echo 1 ;;
fsfreeze-thaw) echo thawed 1<>a/images/100/vm-100-disk-1.raw
    cat lapse 2>/dev/null || echo 1; rm -f lapse ;;
esac"#;

const CONFIG: &str = "#a note
agent: 1
bios: ovmf
efidisk0: ds1:100/vm-100-disk-0.raw,efitype=4m,size=528K
ide0: ds1:100/vm-100-cloudinit.qcow2,media=cdrom
scsi0: ds1:100/vm-100-disk-1.raw,size=4M
smbios1: uuid=6f1b1a52-0000-4000-8000-000000000100
tpmstate0: ds1:100/vm-100-disk-2.raw,version=v2.0";

/// The storage `ds1` with the running VM 100, and the storage `ds2` at `b`, which is not mounted.
pub fn node(test: &str) -> Site {
    std::fs::create_dir_all("/etc/pve").unwrap();
    let flags = rustix::mount::MountFlags::empty();
    rustix::mount::mount("tmpfs", "/etc/pve", "tmpfs", flags, None).unwrap();
    let mut site = Site::new(test);
    site.variables.push(("QM_STATE", "."));
    site.ok(&format!(
        "mkdir -p bin a/images/100 /etc/pve/qemu-server /etc/pve/firewall; init
        cp '{STAND_INS}/qm' '{STAND_INS}/perl' bin
        echo '{AGENT}' >agent; chmod +x agent; echo running >100; echo '{CONFIG}' >wanted
        printf 'lunfs: ds%s\\n\\tpath %s\\n\\n' 1 $PWD/a 2 $PWD/b >/etc/pve/storage.cfg
        (cat wanted; printf 'parent: one\\n\\n[one]\\nbios: x\\n') >/etc/pve/qemu-server/100.conf
        echo rules >/etc/pve/firewall/100.fw
        for n in 0 1 2; do d=a/images/100/vm-100-disk-$n.raw
            lunfs disk create $d --size 4M; put $d 1 9
        done"
    ));
    site
}

#[test_needs(fuse)]
fn a_vm_is_frozen_for_its_backup_and_returns_under_its_old_id_or_a_new_one() {
    let site = node("vmid");
    site.back_up("--vmid 100");
    assert_eq!(site.ok("echo $(cat calls)"), "fsfreeze-status fsfreeze-freeze fsfreeze-thaw");
    site.ok("echo frozen 1<>a/images/100/vm-100-disk-1.raw; cat a/images/100/* >bytes");
    site.ok("lunfs backup verify; lunfs backup list | grep ' yes  *vm/100'");
    site.refused("lunfs backup restore vm/100", "has a guest 100");
    // That would also delete the drives that the backup has left out.
    site.ok("! lunfs backup restore vm/100 2>&1 | grep destroy");
    site.refused("rm /etc/pve/*/100.*; lunfs backup restore vm/100", "nothing is overwritten");
    site.ok("test ! -e /etc/pve/qemu-server/100.conf; rm -r a/images/100");

    site.ok("lunfs backup restore vm/100 | grep 'qm start 100'; cat a/images/100/* | cmp - bytes");
    site.ok("cmp wanted /etc/pve/qemu-server/100.conf; grep rules /etc/pve/firewall/100.fw");
    site.ok("echo '{\"ids\": {\"200\": {\"node\": \"pve2\"}}}' >/etc/pve/.vmlist");
    site.refused("lunfs backup restore vm/100 --vmid 200", "has a guest 200");
    site.refused("lunfs backup create --vmid 200", "on the node pve2");
    site.refused("lunfs backup restore vm/100 --vmid 300 --storage ds2", "lunfs volume");
    site.ok("lunfs backup restore vm/100 --vmid 300 --instant; cat a/images/300/* | cmp - bytes");
    site.ok("sed 's!100/vm-100!300/vm-300!' wanted | cmp - /etc/pve/qemu-server/300.conf");
    site.ok("lunfs backup restore vm/100 --to a/x 2>&1 | grep 'by their paths'");
    site.ok("grep \"^scsi0: $PWD/a/x/vm-\" a/x/100.conf");
}

#[test_needs(fuse)]
fn an_interrupted_restore_leaves_a_locked_vm_which_the_same_command_completes() {
    let site = node("resumed");
    site.ok("put a/images/100/vm-100-disk-2.raw 0 1024; lunfs backup create --vmid 100");
    site.ok("cp -r repo whole; spoil");
    site.refused("lunfs backup restore vm/100 --vmid 200", "stays locked");
    site.ok("grep 'lock: create' /etc/pve/qemu-server/200.conf; rm -r repo; mv whole repo");
    site.ok("grep rules /etc/pve/firewall/200.fw");
    site.refused("lunfs backup create --vmid 200", "may be incomplete");
    site.refused("lunfs backup restore vm/100 --vmid 200 --storage ds2", "unfinished restore");
    site.ok("lunfs backup restore vm/100 --vmid 200; cmp a/images/[12]00/vm-*-disk-2.raw");
    site.ok("sed 's!100/vm-100!200/vm-200!' wanted | cmp - /etc/pve/qemu-server/200.conf");
}

#[test_needs(fuse)]
fn all_vms_include_new_ones_and_no_disk_is_left_out_unasked() {
    let site = node("all");
    let names = |what: &str| site.ok(&format!("echo $(lunfs backup create {what} | cut -d: -f1)"));
    site.ok("mkdir a/images/101; lunfs disk create a/images/101/d.raw --size 1M; cd /etc/pve/q*
        echo 'scsi0: ds1:101/d.raw' >101.conf
        printf 'lock: clone\\nscsi0: lvm:vm-102-disk-0' >102.conf");
    assert_eq!([names("--running-domains"), names("--all-vms")], ["vm/100", "vm/100 vm/101"]);
    assert_eq!(names("--all-vms --except 100"), "vm/101");
    let config = "/etc/pve/qemu-server/101.conf";
    site.ok(&format!("touch a/images/101/e.qcow2; echo 'scsi1: ds1:101/e.qcow2' >>{config}"));
    site.refused("lunfs backup create --all-vms", "qm disk move 101 scsi1");
    site.ok(&format!("sed -i '$s/$/,backup=0/' {config}; lunfs backup create --all-vms"));
    site.ok("printf 'dir: gone\\n\\tpath /gone\\n' >>/etc/pve/storage.cfg
        echo 'scsi0: gone:103/d.raw' >/etc/pve/qemu-server/103.conf");
    site.refused("lunfs backup create --all-vms", "is that volume mounted?");
    site.ok("lunfs backup restore vm/101 --vmid 201; grep '^#scsi1' /etc/pve/qemu-server/201.conf");
}

#[test_needs(fuse)]
fn a_backup_says_when_the_agent_has_not_frozen_and_ends_no_freeze_of_another() {
    let site = node("agent");
    let calls = |change: &str| {
        let run = "lunfs backup create --vmid 100 --json | grep -q '\"frozen\":false'";
        site.ok(&format!("{change}; : >calls; {run}; echo $(cat calls)"))
    };
    let all = "fsfreeze-status fsfreeze-freeze fsfreeze-thaw";
    assert_eq!(
        calls("echo '{\"error\": {\"desc\": \"busy\"}}' >refusal"),
        "fsfreeze-status fsfreeze-freeze"
    );
    assert_eq!(calls("mv refusal lapse"), format!("{all} fsfreeze-status"));
    assert_eq!(calls("echo 0 >lapse"), format!("{all} fsfreeze-status"));
    let config = "/etc/pve/qemu-server/100.conf";
    assert_eq!(calls(&format!("sed -i '1a lock: migrate' {config}")), "");
    assert_eq!(calls(&format!("sed -i /^lock/d {config}; echo frozen >frozen")), "fsfreeze-status");
    assert_eq!(calls("echo paused >100"), "");
    assert_eq!(calls("echo running >100; rm agent"), "");
}

#[test_needs(fuse)]
fn a_replica_has_a_configuration_for_the_storage_of_its_site() {
    let site = node("replica");
    site.ok("lunfs format --size 256M b.img");
    let _b = Mount::new(&site.fixture, "b.img", "b");
    site.ok("lunfs replicate --vmid 100 --to $PWD/b; rm 100 /etc/pve/*/100.*
        lunfs disk promote b/images/100/*.raw; lunfs vm failover 100
        sed s/ds1:/ds2:/ wanted | cmp - /etc/pve/qemu-server/100.conf
        grep rules /etc/pve/firewall/100.fw
        [ $(head -c 6 b/images/100/vm-100-disk-1.raw) = frozen ]");
}

/// The promotion of all replicas in its directory went back to the day of the removal.
#[test_needs(fuse)]
fn the_replica_of_a_removed_disk_does_not_take_the_others_back() {
    let site = node("removed");
    site.ok("lunfs format --size 256M b.img");
    let _b = Mount::new(&site.fixture, "b.img", "b");
    let replicate = "lunfs replicate --vmid 100 --to $PWD/b";
    site.ok(replicate);
    for key in ["tpmstate0", "efidisk0"] {
        site.ok(&format!("sed -i /^{key}/d /etc/pve/qemu-server/100.conf; {replicate}"));
        site.refused("lunfs disk promote b/images/100/*.raw", "no longer replicated");
    }
    site.ok("cd b/images/100; lunfs disk promote vm-100-disk-1.raw");
}

#[test_needs(fuse)]
fn a_guest_returns_in_place_with_its_snapshots_or_as_a_stranger() {
    let site = node("in-place");
    let config = "/etc/pve/qemu-server/100.conf";
    site.ok(&format!(
        "sed -i '1a net0: virtio=BC:24:11:00:00:01,bridge=br' {config}
        sed -i '1a meta: ctime=1,rtime=2,uid=abc' {config}
        rm agent; cat a/images/100/* >then; lunfs backup create --vmid 100
        put a/images/100/vm-100-disk-1.raw 2 1; cat a/images/100/* >now; sed -i s/ovmf/x/ {config}"
    ));
    site.refused("lunfs vm restore 100", "runs");
    site.ok(&format!(
        "rm 100; lunfs vm restore 100 | grep 'qm start 100'; cat a/images/100/* | cmp - then
        sed '/^$/,$d' {config} >current; grep ovmf current; grep uid=abc current
        grep 'parent: before-restore' current; grep -F '[one]' {config}
        for disk in a/images/100/*; do
            lunfs snapshot rollback --ignore-vm $disk@$(sed -n 's/^parent: //p' current)
        done; cat a/images/100/* | cmp - now"
    ));
    site.ok("lunfs vm restore 100 --as 200 --instant; cat a/images/200/* | cmp - then");
    let copy = site.ok("cat /etc/pve/qemu-server/200.conf");
    assert!(copy.contains("bridge=br,link_down=1") && copy.contains("meta: ctime=1\n"), "{copy}");
    assert!(!copy.contains("BC:24:11:00:00:01") && !copy.contains("000000000100"), "{copy}");
    site.ok(&format!(
        "rm {config}; mv a/images/100 a/lost; lunfs vm restore 100; cat a/images/100/* | cmp - then
        grep 'BC:24:11:00:00:01,bridge=br$' {config}"
    ));
}

#[test_needs(fuse)]
fn a_guest_of_a_node_that_is_down_is_backed_up_by_another() {
    let site = node("stranded");
    let other = site.fixture.mount("b");
    site.ok("unshare -m sh -ec 'umount a; mount --move b a; lunfs publish-vms'
        mkdir -p /etc/pve/nodes/b/qemu-server; mv /etc/pve/qemu-server/100.conf /etc/pve/nodes/b/q*
        echo '{\"ids\": {\"100\": {\"node\": \"b\"}}}' >/etc/pve/.vmlist; configure");
    site.fixture.unmount(other);
    lunfs_harness::wait_until("its backup", || {
        site.ok("lunfs run-timer backup").contains("vm/100")
    });
}
