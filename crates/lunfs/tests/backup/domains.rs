//! Whole VMs, with a stand-in for virsh. `cargo xtask prove ha-libvirt` tries libvirt itself.

use lunfs_needs::test_needs;

use super::site::Site;

/// Logs its calls, and writes to a disk when it freezes and when it thaws.
const VIRSH: &str = r#"#!/bin/sh
shift 3
case $1 in
list) echo vm ;;
dumpxml) cat domain.xml ;;
vol-path) echo $PWD/a/$3/$5 ;;
domstate) echo running ;;
domfsfreeze) echo $1 >>calls; echo frozen 1<>a/d; [ ! -e die ] || kill -9 $(cat die) ;;
domfsthaw) echo $1 >>calls; echo thawed 1<>a/d ;;
esac"#;

const DOMAIN: &str = "<domain><os><nvram>$PWD/vars</nvram></os><devices>
<disk device='disk'><source file='/run/lunfs-disks$PWD/a/d'/></disk>
<disk device='disk'><source file='$PWD/a/e \\ \u{e9}'/></disk>
<disk device='cdrom'><source file='/none.iso'/></disk>
<channel><target name='org.qemu.guest_agent.0' state='connected'/></channel></devices></domain>";

#[test_needs(fuse, restic)]
fn a_domain_is_frozen_for_its_snapshot_thawed_in_any_case_and_restored_with_its_definition() {
    let site = Site::new("domain");
    site.ok(&format!(
        "mkdir bin a/new; echo '{VIRSH}' >bin/virsh; chmod +x bin/virsh; echo variables >vars"
    ));
    site.ok(&format!("cat >domain.xml <<END\n{DOMAIN}\nEND\ninit"));
    site.ok("lunfs disk create a/d --size 1M; lunfs disk create 'a/e \\ \u{e9}' --size 3M; chown \
         7:8 a/d");
    site.back_up("--running-domains");
    assert_eq!(site.ok("echo $(cat calls) $(head -c 6 a/d)"), "domfsfreeze domfsthaw thawed");
    site.ok("restic check --read-data; restic restore latest --target out; cmp out$PWD/a/e* a/e*");
    site.ok("lunfs backup restore vm --to a/new; cmp vars a/new/vm.nvram; cmp a/e* a/new/e*");
    assert_eq!(
        site.ok(
            "echo $(head -c 6 a/new/d) $(stat -c %u:%g a/new/d) $(grep -c a/new/ a/new/vm.xml)"
        ),
        "frozen 7:8 3"
    );
    site.ok("[ $(lunfs disk serial a/d) = $(lunfs disk serial a/new/d) ]");

    assert!(
        !site.run("rm calls; echo $$ >die; exec lunfs backup create --domain vm").status.success()
    );
    lunfs_harness::wait_until("the thaw", || site.ok("xargs <calls") == "domfsfreeze domfsthaw");
    site.refused(
        "rm die; sed -i s/cdrom/disk/ domain.xml; lunfs backup create --domain vm",
        "backup exclude",
    );
}

#[test_needs(fuse, qemu)]
fn an_overlay_is_refused_and_an_export_over_vhost_user_is_not_left_out() {
    let site = Site::new("overlay");
    site.ok("mkdir bin a/pool; init; lunfs disk mark a/pool; lunfs disk create a/d \
         --size 1M");
    site.ok("qemu-img create -f qcow2 -b $PWD/a/d -F raw a/pool/top");
    site.refused("lunfs backup create a/pool/top", "backing");
    site.ok(&format!("echo '{VIRSH}' >bin/virsh; chmod +x bin/virsh; put a/d 0 1"));
    let disk = "<disk type='vhostuser' snapshot='no'><source path='/run/d.sock'/></disk>";
    site.ok(&format!(
        "lunfs export vhost-user-blk a/d --socket /run/d.sock; echo \"{disk}\" >domain.xml"
    ));
    assert_eq!(site.read_by_backup("--domain vm"), 1);
}

#[test_needs(fuse)]
fn volumes_of_pools_equal_names_and_a_source_of_variables_return_on_an_empty_volume() {
    let site = Site::new("forms");
    let xml = "<domain><os><nvram type='file'> <source file='$PWD/vars'/></nvram></os><devices>
        <disk type='volume'><source pool='x' volume='d'/></disk>
        <disk><source file='$PWD/a/y/d'/></disk></devices></domain>";
    site.ok(&format!("mkdir bin a/x a/y; echo '{VIRSH}' >bin/virsh; echo \"{xml}\" >domain.xml"));
    site.ok(
        "for d in x y; do lunfs disk create a/$d/d --size 1M; put a/$d/d 0 9; cp a/$d/d $d; done",
    );
    site.ok("chmod +x bin/*; echo v >vars; init; lunfs backup create --domain vm");
    site.ok("rm -r a/x a/y; lunfs backup restore vm; lunfs backup restore vm --to a/new");
    for to in ["a", "a/new"] {
        site.ok(&format!("cmp x {to}/x/d; cmp y {to}/y/d; cmp vars {to}/x/vm.nvram"));
        assert_eq!(site.ok(&format!("grep -c \"file='$PWD/{to}/[xy]/\" {to}/x/vm.xml")), "3");
    }
}

#[test_needs(fuse, restic)]
fn a_domain_is_backed_up_and_restored_after_its_files_have_moved_within_their_pool() {
    let site = Site::new("pool");
    site.ok("lunfs format --size 256M b.img; init");
    let _b = lunfs_harness::Mount::new(&site.fixture, "b.img", "b");
    site.ok(&format!("mkdir bin; echo '{VIRSH}' >bin/virsh; chmod +x bin/virsh; echo 1 >a/vars"));
    site.ok("echo \"<domain><os><nvram>/run/lunfs-disks$PWD/a/vars</nvram></os><devices><disk>
        <source file='/run/lunfs-disks$PWD/a/d'/></disk></devices></domain>\" >domain.xml
        lunfs disk create a/d --size 40M; put a/d 0 10240");
    assert_eq!(site.read_by_backup("--domain vm"), 40);
    site.ok("lunfs pool create p a b; lunfs pool drain a; put b/d 3 1");
    assert!(site.read_by_backup("--domain vm") < 20);
    site.ok("lunfs backup restore vm --to /@p/new/; cmp b/d b/new/d; cmp b/vars b/new/vm.nvram");
}

#[test_needs(fuse)]
fn the_state_of_a_tpm_returns_wherever_libvirt_keeps_it() {
    let site = Site::new("tpm");
    std::fs::create_dir_all("/var/lib/libvirt").unwrap();
    let flags = rustix::mount::MountFlags::empty();
    rustix::mount::mount("tmpfs", "/var/lib/libvirt", "tmpfs", flags, None).unwrap();
    site.ok(&format!("mkdir bin; echo '{VIRSH}' >bin/virsh; chmod +x bin/virsh; init"));
    site.ok("lunfs disk create a/d --size 1M");
    let local = "/var/lib/libvirt/swtpm/ab-12/tpm2/tpm2-00.permall";
    for (to, source, old, new) in [
        ("x", "", local, local),
        ("y", "<source type='file' path='$PWD/a/tpm'/>", "a/tpm", "a/y/vm.tpm"),
        ("z", "<source type='dir' path='$PWD/t'/>", "t/tpm2-00.permall", "a/z/vm.tpm/tpm2-00*"),
    ] {
        site.ok(&format!(
            "echo \"<domain><uuid>ab-12</uuid><devices><disk><source file='$PWD/a/d'/></disk><tpm>
            <backend type='emulator'>{source}</backend></tpm></devices></domain>\" >domain.xml
            mkdir -p $(dirname {old}); echo {to} >{old}; lunfs backup create --domain vm; rm {old}
            lunfs backup restore vm --to a/{to}/; grep {to} {new}"
        ));
        assert_eq!(site.run(&format!("grep vm.tpm a/{to}/vm.xml")).status.success(), to != "x");
    }
    site.ok(&format!(
        "sed -i 's!<source type[^>]*>!!' domain.xml; lunfs backup create --domain vm
        echo later >{local}; lunfs backup restore vm --to a/w/ 2>&1 | grep install
        grep later {local}; rm {local}; lunfs backup create --domain vm 2>&1 | grep 'left out'"
    ));
}
