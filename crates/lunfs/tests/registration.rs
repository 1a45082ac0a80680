//! `lunfs import` and the managers, of which stand-ins keep the files: what it registers, and what
//! a later import leaves alone. `cargo xtask prove vm-kinds` has libvirt itself.

use lunfs_harness::{Fixture, Host, Mount};
use lunfs_needs::test_needs;

use crate::lines::{ok, refused};
use crate::waves::{import, kill_when, small, summary};

const QM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/proxmox/test/qm");
const VIRSH: &str = r#"#!/bin/sh -e
shift 3; cd /etc/libvirt/qemu
case $1 in
list) ls | sed s/.xml$// ;;
define) cat >../new; mv ../new "$(sed -n 's,.*<name>\(.*\)</name>,\1,p' ../new).xml" ;;
dumpxml) for id; do :; done; sed 's,<nvram>,<nvram template="/etc/passwd">,' $(grep -l ">$id<" *) ;;
esac
"#;

/// A machine with both managers, the volumes `a` and `b`, and the VMs `db` and `web` on VMware.
fn site(fixture: &Fixture) -> (Host, Mount<'_>) {
    ok(
        fixture,
        &format!(
            "mkdir upper work; mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work e /etc
            mount -t tmpfs none /usr/local/bin; cp '{QM}' /usr/local/bin; ln -s $0 /usr/local/bin
            mkdir -p /etc/pve/qemu-server /etc/libvirt/qemu; lunfs format --size 256M b.img
            printf 'lunfs: ds%s\\n\\tpath %s\\n\\n' 1 $PWD/a 2 $PWD/b >/etc/pve/storage.cfg"
        ),
    );
    std::fs::write("/usr/local/bin/virsh", VIRSH).expect("the directory is ours");
    small(fixture, "db", 1);
    small(fixture, "web", 2);
    ok(fixture, "chmod +x /usr/local/bin/virsh; sed -i 's/0e 0f/0e 01/' old/db/db.vmx");
    (fixture.mount("a"), Mount::new(fixture, "b.img", "b"))
}

fn add_uefi_and_tpm(fixture: &Fixture) {
    ok(fixture, "printf '%s\\n' firmware=efi vtpm.present=TRUE >>old/web/web.vmx");
}

/// A guest that got the ID meanwhile took the imported disk with it when it was destroyed.
#[test_needs(fuse)]
fn an_id_is_reserved_before_the_first_disk_and_the_vm_is_locked_until_it_is_whole() {
    let fixture = Fixture::new("registration-reserved");
    let _mounts = site(&fixture);
    add_uefi_and_tpm(&fixture);
    let options = "--vm web --to a --vmid 100 --storage ds1 --new-tpm";
    let config = "/etc/pve/qemu-server/100.conf";
    let slowly = format!("exec \"$0\" import old {options} --register --rate 1M");
    kill_when(&fixture, &slowly, "[ -s a/images/100/*.partial ]");
    refused(&fixture, "lunfs import old --vm db --to b --vmid 100 --storage ds2", "has a guest");
    // Without its lock, it passed for a VM in use.
    let unlocked =
        format!("cp {config} locked; sed -i /^lock:/d {config}; lunfs import old {options}");
    refused(&fixture, &unlocked, "unfinished or gone");
    ok(&fixture, &format!("cp locked {config}"));
    refused(&fixture, &format!("touch refuses; QM_STATE=. lunfs import old {options}"), "qm set");
    ok(&fixture, &format!("grep 'lock: create' {config}"));

    let done = import(&fixture, options, 0);
    assert_eq!((&done["config"], &done["registered"]), (&config.into(), &true.into()));
    assert_eq!(ok(&fixture, &format!("grep -cE '^(efidisk0|tpmstate0|sata0):' {config}")), "3");
    ok(&fixture, &format!("! grep -e lock: -e importing {config}; [ ! -e a/images/100/*.conf ]"));
}

/// Both got one ID, and the printed command for the second did nothing, with exit code 0.
#[test_needs(fuse)]
fn imports_to_two_storages_get_two_ids_and_a_taken_id_fails_the_printed_command() {
    let fixture = Fixture::new("registration-storages");
    let _mounts = site(&fixture);
    // On a node, an import registers the VM itself.
    ok(&fixture, "rmdir /etc/pve/qemu-server");
    let next = import(&fixture, "--vm db --to a --vmid 100 --storage ds1", 0)["next"][0].clone();
    refused(&fixture, "lunfs import old --vm web --to b --vmid 100 --storage ds2", "another VM");
    let second = import(&fixture, "--all --except db --to b --vmid 100 --storage ds2", 0);
    assert_eq!(summary(&second), "web:imported:101");
    let next = next.as_str().expect("it is a command");
    ok(&fixture, "mkdir /etc/pve/qemu-server");
    ok(&fixture, &format!("echo other >/etc/pve/qemu-server/100.conf; ! {next}"));
    ok(&fixture, &format!("rm /etc/pve/qemu-server/100.conf; {next}; [ ! -e a/images/*/*.conf ]"));
}

/// All data was copied, and the configuration named volumes that did not exist.
#[test_needs(fuse)]
fn a_storage_that_would_not_find_the_disks_is_refused() {
    let fixture = Fixture::new("registration-storage");
    let _mounts = site(&fixture);
    ok(
        &fixture,
        "mkdir a/images; printf 'dir: %s\\n\\tpath %s\\n\\t%s\\n' >>/etc/pve/storage.cfg \\
            iso $PWD/a 'content iso' dirs $PWD/a 'content-dirs images=vms'",
    );
    for (to, storage, why) in [
        ("a/images", "ds1", "give --to"),
        ("a", "ds2", "give --to"),
        ("a", "ds3", "is no storage"),
        ("a", "iso", "lacks the content"),
        ("a", "dirs", "a/vms"),
    ] {
        let line = format!("lunfs import old --all --to {to} --vmid 100 --storage {storage}");
        refused(&fixture, &line, why);
    }
    assert_eq!(ok(&fixture, "ls a/images"), "");
    ok(&fixture, "lunfs pool create p a; ln -s a link");
    import(&fixture, "--vm db --to /@p --vmid 100 --storage ds1", 0);
    import(&fixture, "--vm web --to link --vmid 101 --storage ds1", 0);
}

#[test_needs(fuse)]
fn a_guest_of_proxmox_is_not_copied_again_after_its_disk_has_left_the_storage() {
    let fixture = Fixture::new("registration-moved");
    let _mounts = site(&fixture);
    let options = "--all --to a --vmid 100 --storage ds1 --register";
    import(&fixture, options, 0);
    ok(
        &fixture,
        "mkdir -p b/images/100; lunfs disk move a/images/100/*.raw b/images/100/; rm -r a/images/*
        cd /etc/pve/qemu-server; sed -i 's/ds1:/ds2:/; s/^name:.*/name: renamed/' 100.conf
        sed -i 's/ds1:101./lvm:/' 101.conf",
    );
    assert_eq!(summary(&import(&fixture, options, 0)), "db:imported:100 web:imported:101");
    assert_eq!(ok(&fixture, "ls a/images"), "");
}

#[test_needs(fuse)]
fn a_domain_is_defined_with_all_its_state_on_the_volume_and_replaces_no_other() {
    let fixture = Fixture::new("registration-domain");
    let _mounts = site(&fixture);
    add_uefi_and_tpm(&fixture);
    let setup = "#!/bin/sh\n[ $# = 1 ] || echo made >${5#file://}\n";
    std::fs::write("/usr/local/bin/swtpm_setup", setup).expect("the directory is ours");
    ok(&fixture, "chmod +x /usr/local/bin/swtpm_setup");
    ok(&fixture, "echo '<domain><uuid>2</uuid></domain>' >/etc/libvirt/qemu/db.xml");
    let done = import(&fixture, "--all --to a --register --new-tpm=web", 1);
    assert_eq!(summary(&done), "db:failed:null web:imported:null");
    ok(&fixture, "[ ! -e a/db ]; grep '<uuid>2' /etc/libvirt/qemu/db.xml");
    ok(&fixture, "cmp /etc/passwd a/web/web.nvram; grep -a made a/web/web.tpm");
    let exports = "grep -c /run/lunfs-disks$PWD/a/web/web /etc/libvirt/qemu/web.xml";
    assert_eq!(ok(&fixture, exports), "3");
}

/// A second wave copied a moved disk again, and printed the command that reset both VMs.
#[test_needs(fuse)]
fn a_later_import_leaves_a_domain_alone_on_its_machine_and_on_any_other() {
    let fixture = Fixture::new("registration-waves");
    let _mounts = site(&fixture);
    let steps = |options: &str| {
        let done = import(&fixture, &format!("--all --to a {options}"), 0);
        assert_eq!(summary(&done), "db:imported:null web:imported:null");
        done.to_string().matches("virsh define").count()
    };
    assert_eq!(steps(""), 2);
    ok(&fixture, "sed -i s/kvm/qemu/ a/*/*.xml");
    assert_eq!((steps(""), steps("--register")), (2, 0));
    ok(&fixture, "cd /etc/libvirt/qemu; grep \"type='qemu'\" db.xml; mv db.xml renamed.xml");
    assert_eq!(steps(""), 0);

    ok(&fixture, "echo written 1<>a/db/db-0.raw; lunfs disk move a/web/web-0.raw b");
    ok(&fixture, "lunfs import old --all --to a; rm a/web/web-0.raw");
    refused(&fixture, "lunfs import old --all --to a", "correct the definition");
    ok(&fixture, "sed -i s,/a/web/web-0,/b/web-0, /etc/libvirt/qemu/web.xml");
    assert_eq!(steps("--register"), 0);
    ok(&fixture, "rm /etc/libvirt/qemu/*");
    assert_eq!((steps(""), steps("--register")), (0, 0));
    ok(&fixture, "rm -f a/web/web-0.raw");
    assert_eq!(steps(""), 0);
    ok(&fixture, "[ ! -e a/web/web-0.raw ] && [ -z \"$(ls /etc/libvirt/qemu)\" ]");
    refused(&fixture, "touch old/db/*.vmdk; lunfs import old --all --to a", "source has changed");
}

/// The printed command would have put the domain on the disks of that copy.
#[test_needs(fuse)]
fn a_copy_of_a_vm_does_not_replace_its_domain_and_gets_another_uuid_with_another_name() {
    let fixture = Fixture::new("registration-copy");
    let _mounts = site(&fixture);
    import(&fixture, "--vm web --to a --register", 0);
    ok(&fixture, "cp -r old/web restored");
    refused(&fixture, "lunfs import restored --to b", "give --name");
    for _ in 0..2 {
        ok(&fixture, "lunfs import restored --to b --name copy --register");
    }
    ok(&fixture, "cd /etc/libvirt/qemu; grep /a/web/ web.xml; ! grep '<uuid>' copy.xml");
}

#[test_needs(fuse)]
fn a_registered_domain_gets_vhost_user_blk_unless_that_is_declined() {
    let fixture = Fixture::new("registration-vhost");
    let _mounts = site(&fixture);
    import(&fixture, "--vm web --to a --register --devices virtio", 0);
    import(&fixture, "--vm db --to a --register --devices virtio --attachment file", 0);
    ok(&fixture, "cd /etc/libvirt/qemu; grep lunfs-vhost/ web.xml; ! grep lunfs-disks/ web.xml");
    ok(&fixture, "cd /etc/libvirt/qemu; grep lunfs-disks/ db.xml; ! grep vhostuser db.xml");
    import(&fixture, "--vm web --to a --register --devices virtio", 0);
}

#[test_needs(fuse)]
fn an_override_that_names_a_vm_covers_no_other() {
    let fixture = Fixture::new("registration-override");
    let _mounts = site(&fixture);
    ok(&fixture, "touch old/db/db.vswp old/web/web.vswp");
    // It also covered a VM that really ran.
    refused(&fixture, "lunfs import old --all --to a --source-is-frozen", "name each one");
    let done = import(&fixture, "--all --to a --source-is-frozen=db", 1);
    assert_eq!(summary(&done), "db:imported:null web:failed:null");
}

#[test_needs(fuse)]
fn a_dry_run_writes_the_map_of_networks_and_a_test_does_not_pass_for_the_real_vm() {
    let fixture = Fixture::new("registration-map");
    let _mounts = site(&fixture);
    let line = "lunfs import old --all --to a --dry-run --write-bridges map";
    assert_eq!(ok(&fixture, &format!("{line} >/dev/null; tail -n 1 map")), "\"VM Network\"=none");
    refused(&fixture, line, "cannot create map");
    refused(
        &fixture,
        "echo x=br0,vlan=2 >>map; lunfs import old --all --to a --bridges-from map",
        "line 3",
    );
    ok(&fixture, "lunfs import old --vm web --to a --test; ! grep '<title>web<' a/web-test/*.xml");
}
