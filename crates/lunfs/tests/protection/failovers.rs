//! `lunfs vm failover` and `lunfs vm switch`.

use lunfs_harness::{Mount, wait_until};
use lunfs_needs::test_needs;

use super::sites::Sites;
use super::{codes, snapshots};
use crate::backup::proxmox::node;
use crate::backup::site::Site;

const VM: &str = "disk a/vm/d a/vm/e; domain vm a/vm/d a/vm/e; echo 1 >vm.vars; sync --domain vm";

#[test_needs(fuse)]
fn a_site_fails_over_and_returns_with_all_writes_of_the_second() {
    let site = Site::new("failover");
    let sites = Sites::new(&site);
    sites.ok(&format!(
        "{VM}; disk a/web; domain web a/web; sync --domain web; cp a/vm/d sent; put a/vm/d 0 1
        cp a/vm/d unsent"
    ));
    let said = sites.ok("far lunfs vm failover --all --start");
    assert_eq!(said.matches("promoted to recovery point 1 of 20").count(), 2, "{said}");
    sites.ok("cmp sent far/vm/d; cmp vm.vars far/vm/vm.nvram; [ -e far.libvirt/web.on ]
        grep far/vm/vm.nvram far.libvirt/vm.xml; echo 2 >far/vm/vm.nvram
        far lunfs vm failover --all");
    sites.ok("far lunfs vm failover vm | grep already; [ $(cat far/vm/vm.nvram) = 2 ]");
    assert_eq!(codes(&site, "far"), "");

    let back = "far lunfs vm switch vm --to near:$PWD/a";
    sites.refused(&format!("exec 3<>a/vm/d; {back} 3>&-"), "outdated since a failover");
    sites.refused(back, "runs here");
    sites.ok(&format!(
        "[ -e far.libvirt/vm.on ]; mv near.libvirt/vm.on near.libvirt/vm.saved
        echo 'echo last 1<>far/vm/e; cp far/vm/e last' >last-writes; {back}
        cmp last a/vm/e; cmp sent a/vm/d; [ $(cat a/vm/vm.nvram) = 2 ]
        [ \"$(ls near.libvirt/vm.* far.libvirt/vm.* | xargs)\" = \
          'far.libvirt/vm.xml near.libvirt/vm.on near.libvirt/vm.xml' ]; never cat far/vm/d"
    ));
    let demoted = snapshots(&site, "a/vm/d").into_iter().find(|name| name.starts_with("demoted-"));
    sites.ok(&format!("lunfs clone a/vm/d@{} a/kept; cmp unsent a/kept", demoted.unwrap()));
    sites.ok("sync --domain vm | grep ' 0 B sent'; lunfs expect remove replication web");
    wait_until("all is well", || site.run("lunfs status").status.success());
}

/// Both sites then led the same epoch, and the return was refused.
#[test_needs(fuse)]
fn a_vm_returns_to_a_site_that_was_lost_right_after_a_switch() {
    let site = Site::new("lost-at-once");
    let sites = Sites::new(&site);
    let switch = "lunfs vm switch vm --to far:$PWD/far";
    sites.ok(&format!(
        "{VM}; {switch}; put far/vm/d 0 1; rm far.libvirt/vm.on; lunfs vm failover vm --from a
        put a/vm/d 1 1; cp a/vm/d last; {switch}; cmp last far/vm/d"
    ));
}

/// The switch ended the monitoring at both sites, so nothing warned if no replication followed.
#[test_needs(fuse)]
fn the_site_that_a_vm_has_left_expects_its_replicas_as_often_as_it_had_sent_them() {
    let site = Site::new("expected-back");
    let sites = Sites::new(&site);
    sites.ok("disk a/d; domain vm a/d; sync --domain vm --monitor 3h
        lunfs vm switch vm --to far,third:$PWD/far");
    let listed = sites.ok("lunfs expect list | tail -n +2");
    assert_eq!(listed.lines().count(), 1, "{listed}");
    assert!(listed.starts_with("replica ") && listed.contains(" 3h"), "{listed}");
    assert!(listed.trim_end().ends_with("/a/d"), "{listed}");
    assert_eq!(codes(&site, "a"), "");
}

#[test_needs(fuse)]
fn a_switch_that_would_leave_writes_behind_keeps_the_vm_at_its_site() {
    let site = Site::new("behind");
    let sites = Sites::new(&site);
    let switch = "lunfs vm switch vm --to far:$PWD/far";
    let runs_here = "[ -e near.libvirt/vm.on ]; put a/vm/d 0 1; put a/vm/e 0 1; never cat far/vm/d";
    sites.ok(VM);
    sites.refused(&format!("far domain vm; sed -i s/uuid/x/g far.libvirt/*; {switch}"), "another");
    sites.ok(&format!("rm far.libvirt/*; {runs_here}"));
    sites.refused(&format!("echo 'rm up-far' >last-writes; {switch}"), "stays at this site");
    sites.ok(&format!("touch up-far; {runs_here}"));

    // Something writes the second disk after the last snapshot.
    let late = "[ -e near.libvirt/vm.on ] || echo $$ 1<>a/vm/e";
    sites.ok(&format!("rm last-writes; cp bin/ssh ssh; sed -i '1a {late}' bin/ssh"));
    sites.refused(switch, "has changed");
    sites.ok(&format!("cp ssh bin; {runs_here}"));

    sites.refused(&format!("touch refuses; cp a/vm/e last; {switch}"), "`lunfs vm failover` there");
    sites
        .ok("rm refuses; never cat a/vm/d; far lunfs vm failover vm --from far; cmp last far/vm/e");
}

#[test_needs(fuse)]
fn an_interrupted_failover_is_finished_at_the_same_point() {
    let site = Site::new("interrupted");
    let sites = Sites::new(&site);
    sites.ok(&format!("{VM}; cp a/vm/e first; put a/vm/e 0 1; sync --domain vm"));
    let first = &snapshots(&site, "far/vm/d")[0];
    sites.ok(&format!("lunfs disk promote far/vm/d@{first}"));
    sites.refused("far lunfs vm failover vm --point 2", "has begun");
    sites.ok("far lunfs vm failover --all --start | grep 'point 1 '; cmp first far/vm/e");
}

#[test_needs(fuse)]
fn a_failover_guesses_neither_a_missing_disk_nor_one_of_two_candidates() {
    let site = Site::new("doubt");
    let sites = Sites::new(&site);
    let _other = sites.volume("other");
    sites.ok(&format!("{VM}; disk a/f; domain vm a/vm/d a/f; sync --domain vm"));
    sites.refused("lunfs rm far/f; far lunfs vm failover vm", "lacks the replica");
    sites.refused("far lunfs vm failover vm --point 7", "no recovery point 7");
    sites.ok("lunfs replicate --domain vm --to far:$PWD/other");
    sites.refused("far lunfs vm failover vm", "--from");
    sites.ok("lunfs rm other/f; lunfs rm other/vm/d
        disk a/g; domain vm a/g; sed -i 's/<uuid>[0-9]*/<uuid>2/' near*/*
        sync --domain vm");
    sites.ok("far lunfs vm failover --all --test 2>&1 | grep 'a later VM has its name'");
    sites.ok("far lunfs vm failover $(echo vm | cksum | cut -c-8) --point 1; cmp a/vm/e far/vm/e");
    sites.refused("far lunfs vm failover 2", "another domain");
    sites.ok("never cat far/g");
}

#[test_needs(fuse)]
fn a_test_runs_on_clones_without_a_network_while_replication_goes_on() {
    let site = Site::new("rehearsal");
    let sites = Sites::new(&site);
    sites.ok(&format!("{VM}; cp a/vm/d tested"));
    sites.refused("touch refuses; far lunfs vm failover vm --test", "cannot add the test VM");
    sites.ok(
        "rm refuses; far lunfs vm failover vm --test --start >said
        never grep interface far.libvirt/vm-test.xml; grep -c -- -test far.libvirt/vm-test.xml
        [ $(lunfs disk serial a/vm/d) = $(lunfs disk serial far/vm/d-test) ]
        put far/vm/e-test 0 1; put a/vm/d 0 1; sync --domain vm --keep 1; cmp tested far/vm/d-test",
    );
    sites.refused("far lunfs vm failover vm --test", "end the earlier test");
    sites.ok(r#"export SITE=far; eval "$(sed -n 's/.*to end the test, run: //p' said)"
        lunfs vm failover vm --test; lunfs vm failover vm; cmp a/vm/e far/vm/e"#);
}

/// Both sites share one configuration here, so it is the return that replaces it.
#[test_needs(fuse)]
fn a_vm_of_proxmox_is_tested_and_fails_over_with_its_firewall() {
    let site = node("standby");
    site.ok("lunfs format --size 256M b.img");
    let _b = Mount::new(&site.fixture, "b.img", "b");
    let config = "/etc/pve/qemu-server/100.conf";
    site.ok(&format!(
        "sed -i '1a net0: virtio,bridge=vmbr0\\nide2: ds1:iso/gone.iso,media=cdrom' {config}
        lunfs replicate --vmid 100 --to $PWD/b; lunfs vm failover 100 --test
        cd /etc/pve; grep 'scsi0: ds2:990000/vm-990000-disk-1.raw' qemu-server/990000.conf
        ! grep net0 qemu-server/990000.conf"
    ));
    site.ok("lunfs backup create --all-vms; ! lunfs backup list | grep 990000");
    site.refused("lunfs vm failover 100", "runs here");
    site.ok(&format!(
        "rm 100 /etc/pve/firewall/100.fw; lunfs vm failover 100 --start; [ -e 100 ]
        grep rules /etc/pve/firewall/100.fw
        [ $(head -c 6 b/images/100/vm-100-disk-1.raw) = frozen ]
        for line in 'scsi0: ds2:100/' 'ide2: none' net0 '.one.$'; do grep \"^$line\" {config}; done"
    ));
}

#[test_needs(fuse)]
fn a_switch_demotes_no_site_that_has_failed_over_since_the_last_switch() {
    let site = Site::new("failed-back");
    let sites = Sites::new(&site);
    let there = "lunfs vm switch vm --to far:$PWD/far";
    sites.ok(&format!("{VM}; {there}"));
    sites.refused(there, "`lunfs vm failover` there");
    sites.ok("lunfs vm failover vm --from a; put a/vm/d 0 1; cp a/vm/d newer");
    sites.refused("far lunfs vm switch vm --to near:$PWD/a", "has the newer data");
    sites.ok(&format!("rm far.libvirt/vm.on; {there}; cmp newer far/vm/d"));
}

/// Both sites were promoted from one point, and the switch demoted whichever did not run it.
#[test_needs(fuse)]
fn a_switch_chooses_between_no_two_sites_of_one_epoch() {
    let site = Site::new("rivals");
    let sites = Sites::new(&site);
    let there = "lunfs vm switch vm --to far:$PWD/far";
    sites.ok(&format!("{VM}; far lunfs vm failover vm"));
    sites.ok("lunfs disk demote a/vm/d; lunfs disk demote a/vm/e
        lunfs disk promote a/vm/d; lunfs disk promote a/vm/e; put a/vm/d 0 1; cp a/vm/d newer");
    sites.refused("far lunfs vm switch vm --to near:$PWD/a", "may have newer data");
    sites.refused(there, "may have newer data");
    sites.ok("lunfs disk demote far/vm/d; lunfs disk demote far/vm/e");
    sites.refused(there, "--new-source");
    sites.ok(&format!("{there} --new-source; cmp newer far/vm/d"));
}

/// Each of these left a disk whose old point the failover took for the last one.
#[test_needs(fuse)]
fn no_disk_that_a_vm_has_lost_takes_its_failover_back() {
    let site = Site::new("leftovers");
    let sites = Sites::new(&site);
    // The VM goes back to a disk that it has had before.
    sites.ok("disk a/d a/e a/f; for d in d e e e d; do domain vm a/$d; sync --domain vm; done
        far lunfs vm failover --list | tail -n 1 | grep 'point 5 '
        domain vm a/d a/f; sync --domain vm; far lunfs vm failover vm; cmp a/d far/d");
    // It loses a promoted disk, and returns to a site that has lost all.
    sites.ok("sed -i /far.f/d far.libvirt/vm.xml; rm a/d a/f near.libvirt/*
        far lunfs vm switch vm --to near:$PWD/a; put a/d 0 1; sync --domain vm
        far lunfs vm failover vm --from far; cmp a/d far/d");
    // A disk passes to another VM.
    sites.ok("disk a/x a/y; domain old a/x a/y; sync --domain old
        put a/y 0 1; domain young a/y; sync --domain young");
    sites.refused("far lunfs vm failover --all --from far", "of another VM by now");
    sites.ok("cmp a/y far/y");
}

#[test_needs(fuse)]
fn a_failover_of_all_vms_names_what_it_leaves_out_and_goes_back_behind_no_demotion() {
    let site = Site::new("omitted");
    let sites = Sites::new(&site);
    sites.ok(&format!(
        "{VM}; disk a/plain; sync a/plain; far lunfs vm failover vm; put far/vm/d 0 1
        lunfs disk demote far/vm/d; lunfs disk demote far/vm/e"
    ));
    sites.refused("far lunfs vm failover --all", "far/plain has no recovery point of a VM");
    sites.refused("far lunfs vm failover vm", "may have later data");
    sites.ok("far lunfs vm failover vm --point 1; cmp a/vm/d far/vm/d");
}
