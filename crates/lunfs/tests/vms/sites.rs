//! Both sites know where a VM lives. `prove lives-sites` takes VMs through random such lives.

use lunfs_harness::Mount;
use lunfs_needs::test_needs;

use super::{FUNCTIONS, Machine};
use crate::backup::proxmox::node;

/// Stands for ssh. The only machine of a site has its name, the volume of that name, and a libvirt
/// of its own. `cut` takes the link down.
const SSH: &str = r#"#!/bin/sh
while [ "$1" != -- ]; do shift; done
top=$(dirname "$(dirname "$0")")
[ ! -e $top/cut ] || [ -n "${IS_LOCAL:-}" ] || { echo "no route to $2" >&2; exit 255; }
mkdir -p $top/$2.d/libvirt $top/$2.d/lib $top/$2.d/vms /run/lunfs-vms
IS_LOCAL= exec nsenter --mount --target $(cat $top/pid) unshare --mount --uts sh -ec "cd $top
    hostname $2; for site in a near far; do [ \$site = $2 ] || umount \$site; done
    cd $2.d; ln -sfn ../$2 v; mount --bind libvirt /etc/libvirt/qemu; mount --bind lib /var/lib
    mount --bind vms /run/lunfs-vms; eval \"\$0\"" "$3""#;

/// `vm NAME` defines a domain with a disk and UEFI variables on the site's volume. `sync` and
/// `switch` go to the other site.
const MORE: &str = r#"
here=$(realpath v) other=near; [ $(hostname) = far ] || other=far; to=$other:${here%/*}/$other
vm() {
    domain $1 v/$1/$1; echo $1 >v/$1/$1.nvram
    sed -i "s,$PWD/v/,$here/,; s,$PWD/$1.vars,$here/$1/$1.nvram," $(xml $1)
}
sync() { lunfs replicate --all-vms --to $to; }
switch() { lunfs vm switch $1 --to $to; }
problems() { lunfs status --json | grep -o '"vm_[rw][a-z_]*"' | xargs; }"#;

struct Sites<'m> {
    machine: &'m Machine,
    near: Option<Mount<'m>>,
    _far: Mount<'m>,
}

impl<'m> Sites<'m> {
    fn new(machine: &'m Machine) -> Sites<'m> {
        machine.ok(&format!(
            "cat >bin/ssh <<'END'\n{SSH}\nEND\nchmod +x bin/ssh; echo {} >pid
            for site in near far; do lunfs format --size 256M --slots 64 $site.img; done",
            std::process::id()
        ));
        let fixture = &machine.0.fixture;
        let near = Some(Mount::new(fixture, "near.img", "near"));
        Sites { machine, near, _far: Mount::new(fixture, "far.img", "far") }
    }

    #[track_caller]
    fn at(&self, site: &str, line: &str) -> String {
        let script = format!("{FUNCTIONS}\n{MORE}\nput() {{ echo $$ 1<>$1; }}\n{line}");
        std::fs::write(self.machine.0.fixture.0.join("script"), script).unwrap();
        self.machine.0.ok(&format!("IS_LOCAL=1 ssh -- {site} '. ../script'"))
    }

    /// The first site loses its power and its link, and boots again.
    fn interrupt(&mut self) {
        self.near = None;
        self.machine.ok("touch cut; rm -f near.d/on-*");
        self.near = Some(Mount::new(&self.machine.0.fixture, "near.img", "near"));
    }
}

/// It booted templates and deleted VMs, and refused one that had the name of a deleted one.
#[test_needs(fuse)]
fn a_failover_starts_what_was_running_and_can_be_repeated() {
    let machine = Machine::new("true-records");
    let mut sites = Sites::new(&machine);
    sites.at(
        "near",
        "for name in web template old; do vm $name; done; sync
        for name in web old; do lunfs vm delete --yes $name; done
        vm web; echo rebuilt 1<>v/web/web; on web; sync
        exec 3<>v/web/web; printf rebuilt >&3
        refused 'is up and uses it' ssh -- far 'lunfs vm failover web'",
    );
    sites.interrupt();
    sites.at(
        "far",
        "echo start >fails; refused 'has not started' lunfs vm failover --all --start
        rm fails; lunfs vm failover --all --start; [ \"$(ls -d on-*)\" = on-web ]
        [ \"$(ls /etc/libvirt/qemu | xargs)\" = 'template.xml web.xml' ]
        grep -q rebuilt $(grep -o \"$here/web/web[-0-9]*'\" $(xml web) | tr -d \\')",
    );
}

/// Its HA and its autostart ran the outdated VM, and its backups mixed two instants.
#[test_needs(fuse)]
fn a_site_that_returns_asks_first_and_then_follows_the_other() {
    let machine = Machine::new("returns");
    let mut sites = Sites::new(&machine);
    sites.at("near", "vm web; sync; echo unsent 1<>v/web/web; echo unsent >v/web/web.nvram");
    sites.interrupt();
    sites.at("far", "lunfs vm failover web --start; echo later >v/web/web.nvram");
    sites.at(
        "near",
        "refused 'waits until far:' on web; [ $(problems) = vm_waits ]
        lunfs backup init; refused 'waits until' lunfs backup create --domain web; rm ../cut
        refused 'lives at the other site far:' on web; [ -z \"$(problems)\" ]
        lunfs vm list | grep '^web  *elsewhere'; refused 'other site' lunfs vm claim web
        refused 'other site' lunfs vm snapshot create web late; sync 2>&1 | never grep arrived",
    );
    sites.at(
        "far",
        "lunfs replicate --back | grep arrived; [ -e on-web ]; switch web
        refused 'other site near:' on web",
    );
    sites.at(
        "near",
        "[ -e on-web ]; [ $(cat v/web/web.nvram) = later ]
        [ $(cat v/web/web.nvram.demoted-*) = unsent ]
        lunfs clone v/web/web@$(ls v/web | sed -n s/web.nvram.//p) v/kept; grep -q unsent v/kept
        off web; lunfs vm delete --yes web; [ ! -e v/web ]",
    );
}

#[test_needs(fuse)]
fn a_person_lets_a_vm_start_once_or_for_good_and_none_waits_without_replication() {
    let machine = Machine::new("claims");
    let mut sites = Sites::new(&machine);
    sites.at(
        "near",
        "for name in once router ended; do vm $name; done; sync
        lunfs vm claim --always router",
    );
    for _ in 0..2 {
        sites.interrupt();
        sites
            .at("near", "on router; refused 'vm claim once' on once; lunfs vm claim once; on once");
    }
    sites.at("near", "never on ended; lunfs expect remove replication ended; on ended");
}

#[test_needs(fuse)]
fn a_forced_claim_makes_the_other_site_the_outdated_one() {
    let machine = Machine::new("forced");
    let sites = Sites::new(&machine);
    sites.at("near", "vm web; sync; echo wanted 1<>v/web/web");
    sites.at("far", "lunfs vm failover web");
    sites.at("near", "never on web; lunfs vm claim --force web; sync; on web");
    sites.at(
        "far",
        "refused 'other site near:' on web; lunfs vm failover web --test
        grep -q wanted v/web/web-test; lunfs vm failover --all --test --end
        [ -z \"$(find v/ -name '*-test*')\" ]",
    );
}

/// Only a forced claim was left, which gave the later disks the UEFI variables of the day it left.
#[test_needs(fuse)]
fn a_vm_whose_replicas_were_promoted_by_hand_returns_with_the_state_of_their_point() {
    let machine = Machine::new("by-hand");
    let sites = Sites::new(&machine);
    sites.at("near", "vm web; switch web");
    sites.at("far", "echo later >v/web/web.nvram; sync");
    sites.at(
        "near",
        "lunfs disk promote v/web/web; never on web; lunfs vm failover web --start
        [ $(cat v/web/web.nvram) = later ]",
    );
}

/// The other site's own disk of that name was taken for a promoted replica.
#[test_needs(fuse)]
fn a_namesake_at_the_other_site_keeps_its_disk_and_shows_in_its_status() {
    let machine = Machine::new("namesakes");
    let sites = Sites::new(&machine);
    sites.at("far", "vm dns; on dns");
    sites.at("near", "vm dns; sync | grep far/dns/dns-2");
    sites.at(
        "far",
        "lunfs status | grep 'its name, which another VM has'
        refused 'another domain' lunfs vm failover dns; off dns; lunfs vm rename dns own
        lunfs vm failover dns
        [ \"$(cat v/dns/dns.nvram v/dns/dns-2.nvram | xargs)\" = 'dns dns' ]",
    );
}

/// Its own old definition refused its failover.
#[test_needs(fuse)]
fn a_renamed_vm_keeps_its_points_and_returns_to_its_old_definition() {
    let machine = Machine::new("renamed");
    let sites = Sites::new(&machine);
    sites.at("near", "vm web; switch web");
    sites.at("far", "switch web");
    sites.at("near", "lunfs vm rename web shop; vm new; lunfs vm rename new web; sync");
    sites.at(
        "far",
        "lunfs vm failover shop --list | grep '^web '; lunfs vm failover --all
        [ \"$(ls /etc/libvirt/qemu | xargs)\" = 'shop.xml web.xml' ]",
    );
}

/// Both sites reported a good replica, which no VM could open.
#[test_needs(fuse, qemu)]
fn an_overlay_without_its_base_is_no_good_point() {
    let machine = Machine::new("overlay");
    let sites = Sites::new(&machine);
    sites.at(
        "near",
        "mkdir v/vms; lunfs disk mark v/vms; truncate -s 1M v/base
        qemu-img create -f qcow2 -F raw -b ../base v/vms/web; domain web v/vms/web
        refused 'no stream has' sync",
    );
    sites.at("far", "lunfs status | grep 'cannot start at this site without .*base'");
}

#[test_needs(fuse)]
fn the_plugin_of_proxmox_starts_no_vm_that_waits_for_the_other_site() {
    let site = node("waits");
    let attach = "lunfs attach --no-export --vm start a/images/100/vm-100-disk-1.raw";
    site.ok("echo stopped >100; touch up
        printf '#!/bin/sh\\n[ -e %s/up ] || exit 255\\nexec lunfs replicate --serve' $PWD \
            >bin/ssh
        chmod +x bin/ssh; mkdir a/far; lunfs replicate --vmid 100 --to far:$PWD/a/far; rm up
        lunfs restart a");
    site.refused(attach, "waits until far:");
    site.ok(&format!("touch up; {attach}"));
}
