//! A guest is held still only under its manager's lock, and goes on however the backup ends.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use lunfs_harness::{Mount, problems, wait_until};
use lunfs_needs::test_needs;

use super::proxmox::node;
use super::site::Site;

const LOCK: &str = "/run/lock/qemu-server/lock-100.conf";
const CONFIG: &str = "/etc/pve/qemu-server/100.conf";
const BACKUP: &str = "lunfs backup create --vmid 100";

/// The guest is frozen while the file `frozen` exists. The script `VERB.sh` runs before a command.
const AGENT: &str = r#"#!/bin/sh
[ ! -e $1.sh ] || . ./$1.sh
case $1 in
fsfreeze-status) [ -e frozen ] && echo frozen || echo thawed ;;
fsfreeze-freeze) touch frozen; echo $1 >>calls; echo 1 ;;
fsfreeze-thaw) rm -f frozen; echo $1 >>calls; echo 1 ;;
esac"#;

fn site(test: &str) -> Site {
    let site = node(&format!("held-{test}"));
    site.ok(&format!(
        "mkdir -p /run/lock; mount -t tmpfs none /run/lock; mkdir /run/lock/qemu-server
        echo '{AGENT}' >agent; touch calls"
    ));
    site
}

fn calls(site: &Site) -> String {
    site.ok("echo $(cat calls)")
}

fn is_reported(site: &Site) -> bool {
    site.ok("lunfs status a --json || :").contains("guest_held")
}

/// A migration began during the freeze or the pause, and took the guest away as it was.
#[test_needs(fuse)]
fn no_migration_gets_the_lock_between_the_freeze_and_the_thaw() {
    let site = site("lock");
    site.ok("lunfs format --size 256M b.img");
    let _b = Mount::new(&site.fixture, "b.img", "b");
    site.ok(&format!(
        "echo 'grep -q ^lock:.backup {CONFIG} || echo migration >>calls' |
            tee fsfreeze-freeze.sh >fsfreeze-thaw.sh
        (echo '#!/bin/sh'; cat fsfreeze-thaw.sh; echo 'echo $1 >>calls') >monitor
        chmod +x monitor; mkdir -p b/images/100; lunfs disk create b/images/100/d.raw --size 1M
        sed -i '1a scsi1: ds2:100/d.raw' /etc/pve/qemu-server/100.conf; {BACKUP}"
    ));
    assert_eq!(calls(&site), "fsfreeze-freeze stop cont fsfreeze-thaw");
    site.ok(&format!("[ $(grep -c ^lock {CONFIG}) = 0 ]; sed -i '1a lock: migrate' {CONFIG}"));
    site.refused(&format!(": >calls; {BACKUP}"), "no common instant");
    assert_eq!(calls(&site), "");
}

#[test_needs(fuse)]
fn without_the_lock_nothing_is_frozen() {
    let site = site("unlocked");
    let said = site.ok(&format!("flock -o {LOCK} {BACKUP} 2>&1"));
    assert!(said.contains("as after a power loss") && said.contains("holds its lock"), "{said}");
    assert_eq!(calls(&site), "");
}

#[test_needs(fuse)]
fn a_drive_that_is_added_before_the_lock_is_not_left_out_of_a_good_backup() {
    let site = site("changed");
    let lock = std::fs::File::create(LOCK).unwrap();
    lock.lock().unwrap();
    let mut backup = site.shell(&format!("echo $$ >pid; exec {BACKUP} 2>said")).spawn().unwrap();
    wait_until("its wait", || {
        site.run("ls -l /proc/$(cat pid)/fd | grep lock-100").status.success()
    });
    site.ok("sed -i '1a scsi1: ds1:100/new.raw' /etc/pve/qemu-server/100.conf");
    lock.unlock().unwrap();
    assert!(!backup.wait().unwrap().success());
    site.ok("grep 'its drives have just changed' said");
}

/// The backup succeeded, and `status` said that all was well.
#[test_needs(fuse)]
fn a_failed_thaw_fails_the_run_and_shows_until_the_guest_runs() {
    let site = site("stuck");
    site.ok("echo 'touch frozen; exit 255' | tee fsfreeze-freeze.sh >fsfreeze-thaw.sh");
    site.refused(BACKUP, "may have left the guest vm/100 frozen");
    site.ok("lunfs backup list | grep vm/100");
    assert!(is_reported(&site));
    site.ok("lunfs metrics | grep 'findings.*guest_held'; rm frozen");
    assert!(!is_reported(&site));

    site.ok("mkdir a/replicas");
    site.refused("lunfs replicate --vmid 100 --to $PWD/a/replicas", "vm/100 frozen");
    site.ok(&format!("rm *.sh; {BACKUP}; [ ! -e frozen ]"));
    assert_eq!(calls(&site), "fsfreeze-thaw fsfreeze-freeze fsfreeze-thaw");
    assert!(!problems(&site.fixture, "a").contains(&"guest_held".into()));
}

/// The thaw overtook the freeze, whose command had yet to reach the guest.
#[test_needs(fuse)]
fn a_kill_before_the_freeze_has_arrived_leaves_the_lock_until_the_thaw() {
    let site = site("killed");
    site.ok("mkfifo go; echo 'kill -9 $(cat pid); cat go' >fsfreeze-freeze.sh");
    site.run(&format!("echo $$ >pid; exec {BACKUP} >&- 2>&-"));
    // A guest that hangs in its freeze can be stopped.
    site.ok(&format!("grep 'lock: backup' {CONFIG}; flock -n {LOCK} true"));
    assert!(!is_reported(&site));
    site.ok(&format!(
        "echo >go; flock /run/lock/qemu-server/lunfs-100 true; ! grep ^lock {CONFIG}"
    ));
    assert_eq!(calls(&site), "fsfreeze-freeze fsfreeze-thaw");
    assert!(!is_reported(&site));
}

#[test_needs(fuse)]
fn the_hook_lets_a_domain_arrive_only_after_its_thaw_and_a_migrating_one_is_not_frozen() {
    let site = Site::new("held-domain");
    let virsh = r#"#!/bin/sh
shift 3
case $1 in
dumpxml) cat domain.xml ;;
domstate) echo running ;;
domfsfreeze) echo $1 >>calls
    (lunfs libvirt-hook vm migrate begin - <domain.xml; echo arrived >>calls) >&- 2>&- &
    until ls -l /proc/$!/task/*/fd $(pgrep -P $! | sed "s,.*,/proc/&/fd,") | grep -q vm-records
    do sleep 0.1; done ;;
domfsthaw) echo $1 >>calls ;;
esac"#;
    let domain = "<domain><uuid>1</uuid><devices><disk><source file='$PWD/a/d'/></disk><channel>
        <target name='org.qemu.guest_agent.0' state='connected'/></channel></devices></domain>";
    site.ok(&format!(
        "mkdir bin; echo '{virsh}' >bin/virsh; chmod +x bin/virsh; echo \"{domain}\" >domain.xml
        init; lunfs disk create a/d --size 1M; lunfs backup create --domain vm"
    ));
    wait_until("the arrival", || calls(&site) == "domfsfreeze domfsthaw arrived");
    site.ok("mkdir -p /run/libvirt; mount -t tmpfs none /run/libvirt; mkdir /run/libvirt/qemu
        echo \"<domstatus><job async='migration out'/>$(cat domain.xml)</domstatus>\" \\
            >/run/libvirt/qemu/vm.xml
        : >calls; lunfs backup create --domain vm 2>&1 | grep 'migration out'");
    assert_eq!(calls(&site), "");
}

/// lunfs ended the freeze of another program, and took one that Windows had ended for good.
#[test_needs(fuse)]
fn a_refused_freeze_is_not_thawed_and_a_lapsed_one_does_not_count() {
    let site = Site::new("held-outcomes");
    let virsh = r#"#!/bin/sh
shift 3
case $1 in
dumpxml) cat domain.xml ;;
domstate) echo running ;;
domtime) echo Time: 1 ;;
domfs*) echo $1 >>calls; [ ! -e $1 ] || . ./$1 ;;
esac"#;
    let domain = "<domain><uuid>1</uuid><devices><disk><source file='$PWD/a/d'/></disk><channel>
        <target name='org.qemu.guest_agent.0' state='connected'/></channel></devices></domain>";
    site.ok(&format!(
        "mkdir bin; echo '{virsh}' >bin/virsh; chmod +x bin/virsh; echo \"{domain}\" >domain.xml
        init; lunfs disk create a/d --size 1M"
    ));
    let error = "echo unable to execute QEMU agent command >&2; exit 1";
    for (verb, answer, wanted, frozen) in [
        ("domfsfreeze", error, "domfsfreeze", "no"),
        ("domfsfreeze", "echo timed out >&2; exit 1", "domfsfreeze domfsthaw", "no"),
        ("domfsthaw", error, "domfsfreeze domfsthaw", "no"),
        ("domfsthaw", "echo Thawed 0 filesystems", "domfsfreeze domfsthaw", "no"),
        ("domfsthaw", "echo Thawed 2 filesystems", "domfsfreeze domfsthaw", "yes"),
    ] {
        site.ok(&format!(
            "rm -f domfs* calls; echo '{answer}' >{verb}; lunfs backup create --domain vm
            lunfs backup list | tail -n 1 | grep ' {frozen}  *vm'"
        ));
        assert_eq!(calls(&site), wanted, "{answer}");
    }
}
