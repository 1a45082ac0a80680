//! What the default settings keep from other users, and from a slip.

use lunfs_harness::vmdk::Vm;
use lunfs_needs::test_needs;
use rustix::fs::{XattrFlags, setxattr};

use super::Machine;
use super::setup::SYSTEMD;

/// Prints the files with contents that a user without groups can open. It is given their names,
/// which it might guess.
const READABLE: &str = "find c nas /etc/lunfs /run/lunfs* /var/lib/lunfs -type f -size +0 |
    setpriv --reuid 4711 --regid 4711 --clear-groups sh -c \\
        'while read -r f; do if head -c 1 \"$f\" >/dev/null 2>&1; then echo \"$f\"; fi; done'";

#[test_needs(fuse, linux_6_9)]
fn a_user_without_groups_reads_no_disk_state_secret_or_log() {
    let machine = Machine::new("defaults-closed");
    Vm::create(&machine.0.fixture.0.join("old/imported"), vec![vec![1; 4096]]);
    machine.ok(&format!(
        "{SYSTEMD}; sed -i 's/ --log c.log//' bin/mount; umask 022; chmod 755 .
        lunfs unmount a; lunfs setup c.img c --name a --yes; lunfs import old --to c --vm imported
        yes | head -c 1M >image; cat image >c/pool/created; cp -p image c/pool/copied
        cp image c/converted; lunfs disk convert c/converted; cp image c/plain
        lunfs disk create c/pool/older --size 1M
        domain web c/plain c/pool/older; lunfs vm add web; on web; echo readable >c/notes
        unset RESTIC_REPOSITORY RESTIC_PASSWORD
        printf 'RESTIC_REPOSITORY=%s\\nRESTIC_PASSWORD=x\\n' $PWD/nas >/etc/lunfs/backup.env
        lunfs backup init 2>&1 | grep 'is closed now'; lunfs backup create --domain web --monitor 1d
        install image c/pool/installed
        lunfs disk copy c/pool/older c/copy; mkdir c/back; lunfs backup restore web --to c/back"
    ));
    // As a disk of 0.7.0 may be. `chmod` no longer opens one.
    let entry = |tag: u16, bits: u16| [tag, bits, u16::MAX, u16::MAX].map(u16::to_le_bytes);
    let entries = [entry(1, 6), entry(4, 4), entry(0x20, 4)];
    let acl = [&2u32.to_le_bytes(), entries.as_flattened().as_flattened()].concat();
    let open = machine.0.fixture.0.join("c/pool/copied");
    setxattr(open, "system.posix_acl_access", &acl, XattrFlags::empty()).expect("an ACL");
    machine.ok("[ $(stat -c %a c/pool/copied) = 644 ]; lunfs attach c/pool/copied");

    let readable = machine.ok(READABLE);
    // What `status` and the metrics show.
    let is_harmless = |file: &&str| {
        file.starts_with("/var/lib/lunfs/") && file.ends_with(".json")
            || *file == "/run/lunfs-vms/survey.json"
    };
    let readable = Vec::from_iter(readable.lines().filter(|file| !is_harmless(file)));
    assert_eq!(readable, ["c/notes"]);
    machine.ok("findmnt c | grep nosuid,nodev; off web; lunfs unmount --force c");
}

/// The location was stored with its key, which the metrics of all machines then showed.
#[test_needs(fuse)]
fn a_location_that_is_refused_leaves_no_secret_behind() {
    Machine::new("defaults-location").ok(
        "lunfs disk create a/d --size 1M; export RESTIC_REPOSITORY=s3:key:hidden@127.0.0.1/bucket
        never lunfs backup create a/d --monitor 1d >said 2>&1; grep -q 'keys of S3' said
        never lunfs expect add backup a/d --within 1d --to rest:http://me:hidden@host 2>>said
        lunfs metrics >>said; lunfs status >>said || :; never grep hidden said",
    );
}

#[test_needs(fuse)]
fn only_lunfs_deletes_a_disk_with_snapshots() {
    let machine = Machine::new("defaults-rm");
    machine.ok("for d in d e; do lunfs disk create a/$d --size 1M; done; mkdir a/far
        lunfs snapshot create a/d@lunfs-0.8; lunfs replicate a/e --to $PWD/a/far");
    for line in ["rm a/d", "mv a/e a/d", "rm a/far/e"] {
        machine.refused(line, "not permitted");
    }
    machine.ok(
        "ln a/d a/link; rm a/link; mv a/d a/e; lunfs snapshot list a/e | grep 0.8; lunfs rm a/e",
    );
}

/// The VM did not start any more.
#[test_needs(fuse)]
fn the_move_of_a_disk_that_a_stopped_vm_names_leaves_a_link() {
    let machine = Machine::new("defaults-move");
    machine.ok("domain web a/d; lunfs format --size 256M b.img; mkdir b
        lunfs mount b.img b --log b.log; lunfs disk move a/d b; [ -L a/d ]; lunfs unmount b");
}

/// A node without the plugin drops the storage from the cluster, and nothing said so.
#[test_needs(fuse)]
fn a_storage_that_proxmox_has_dropped_is_reported_and_added_again() {
    let machine = Machine::new("defaults-storage");
    machine.ok(&format!(
        "{SYSTEMD}; rm /etc/libvirt/qemu.conf; mkdir -p /etc/pve/qemu-server
        echo 'scsi0: c:100/vm-100-disk-0.raw' >/etc/pve/qemu-server/100.conf
        echo 'printf \"lunfs: $3\\\\n path $5\\\\n\" >/etc/pve/storage.cfg' >bin/pvesm
        chmod +x bin/*; lunfs setup c.img c --yes; : >/etc/pve/storage.cfg
        lunfs status --json | grep storage_missing; lunfs vm list | grep vm/100
        lunfs setup c.img c --yes; lunfs status; lunfs setup c.img c --yes --undo"
    ));
}

/// A space broke the command, and `$(..)` would have run.
#[test_needs(fuse)]
fn advice_can_be_pasted() {
    Machine::new("defaults-advice").ok(
        r#"d='a/it'"'"'s $(touch ran)'; lunfs disk create "$d" --size 1M; lunfs disk demote "$d"
        never lunfs disk resize "$d" +1M 2>said
        eval "$(grep -o '`lunfs disk promote.*`' said | tr -d '`')"
        lunfs disk resize "$d" +1M; [ ! -e ran ]"#,
    );
}
