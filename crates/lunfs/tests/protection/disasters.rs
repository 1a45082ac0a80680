//! Two months of nights in which a VM changes sites, disks and names at random.

use std::collections::BTreeMap;
use std::process::Stdio;

use lunfs_needs::test_needs;

use super::points::mount_ahead;
use super::sites::Sites;
use super::snapshots;
use crate::backup::site::Site;

const KEEP: usize = 4;
const DISKS_MAX: usize = 4;
/// Prints the paths of the disks of the domain `$name` at `$SITE`, in their order.
const DISKS: &str =
    "disks() { grep -o \"<disk><source file='[^']*\" $SITE.libvirt/$name.xml | cut -c21-; }";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Night {
    Good,
    LineBreaks,
    WrongClock,
    Rename,
    NewDisk,
    Test,
    /// The site is lost, and a later switch returns the VM.
    Failover,
    /// The same during a stream, whose connection stays open.
    Silence,
    Switch,
}

const NIGHTS: [Night; 10] = [
    Night::Good,
    Night::LineBreaks,
    Night::LineBreaks,
    Night::WrongClock,
    Night::Rename,
    Night::NewDisk,
    Night::Test,
    Night::Failover,
    Night::Silence,
    Night::Switch,
];

/// A site, and the mount point of its volume.
#[derive(Clone, Copy)]
struct Place {
    site: &'static str,
    volume: &'static str,
}

struct World<'s> {
    sites: Sites<'s>,
    /// Where the VM runs.
    here: Place,
    there: Place,
    /// The other site has outdated disks, and no replicas.
    is_failed_over: bool,
    /// The sums of the disks and of the UEFI variables, for each night.
    instants: BTreeMap<u32, String>,
    /// The last night whose run has succeeded.
    acknowledged: u32,
}

impl World<'_> {
    fn run_at(&self, place: Place, line: &str) -> String {
        self.sites.ok(&format!("export SITE={} name=vm; {DISKS}\n{line}", place.site))
    }

    fn replicate(&self) -> String {
        let Place { site, volume } = self.there;
        format!("lunfs replicate --domain vm --to {site}:$PWD/{volume} --keep {KEEP}")
    }

    fn sums(&self, place: Place, name: &str) -> String {
        let variables = "$(sed -n 's,.*<nvram>\\(.*\\)</nvram>.*,\\1,p' $SITE.libvirt/$name.xml)";
        self.run_at(
            place,
            &format!("name={name}; for f in $(disks) {variables}; do cksum <$f; done"),
        )
    }

    /// The guest writes each of its files, and more of the last disk than a broken line carries.
    fn write(&mut self, number: u32) {
        self.run_at(
            self.here,
            &format!(
                "for d in $(disks); do put $d {} 2; done; put $d 0 500
            echo {number} >$(sed -n 's,.*<nvram>\\(.*\\)</nvram>.*,\\1,p' $SITE.libvirt/vm.xml)",
                number % 4
            ),
        );
        self.instants.insert(number, self.sums(self.here, "vm"));
    }

    /// The VM of this name at the other site has one instant, and none before the acknowledged one.
    #[track_caller]
    fn assert_recovered(&self, name: &str) -> u32 {
        let found = self.sums(self.there, name);
        let mut later = self.instants.range(self.acknowledged..);
        let instant = later.find(|(_, sums)| **sums == found);
        *instant.unwrap_or_else(|| panic!("no instant since night {}", self.acknowledged)).0
    }

    fn change_disks(&self, night: Night, number: u32) {
        let xml = "$SITE.libvirt/vm.xml";
        let new = format!("$PWD/{}/vm/n{number}", self.here.volume);
        let count = self.run_at(self.here, "disks").lines().count();
        self.run_at(
            self.here,
            &match night {
                Night::Rename => format!(
                    "old=$(disks | head -n 1); mv $old {new}; sed -i \"s,$old',{new}',\" {xml}"
                ),
                Night::NewDisk if count < DISKS_MAX => format!(
                    "disk {new}
                device=\"<disk><source file='{new}'/><target dev='n{number}'/></disk>\"
                sed -i \"s,</devices>,$device\\n&,\" {xml}"
                ),
                _ => String::new(),
            },
        );
    }

    fn fail_over(&mut self) {
        let volume = self.there.volume;
        self.run_at(self.here, "rm $SITE.libvirt/vm.on");
        self.run_at(self.there, &format!("lunfs vm failover vm --from {volume} --start"));
        self.acknowledged = self.assert_recovered("vm");
        std::mem::swap(&mut self.here, &mut self.there);
        self.is_failed_over = true;
    }

    /// Starts a run whose line falls silent, and fails over while its receiver waits.
    fn fail_over_in_silence(&mut self) {
        let site = self.sites.site;
        let run = format!("touch silent; SITE={} exec {}", self.here.site, self.replicate());
        let mut sender = site.shell(&run).stderr(Stdio::null()).spawn().unwrap();
        lunfs_harness::wait_until("the line is silent", || site.fixture.0.join("waits").exists());
        self.fail_over();
        site.ok("rm silent waits");
        assert!(!sender.wait().unwrap().success());
    }

    fn switch(&mut self, number: u32) {
        let Place { site, volume } = self.there;
        self.run_at(
            self.here,
            &format!("lunfs vm switch vm --to {site}:$PWD/{volume} --keep {KEEP}"),
        );
        self.acknowledged = number;
        self.assert_recovered("vm");
        std::mem::swap(&mut self.here, &mut self.there);
        self.is_failed_over = false;
    }

    fn test(&self) {
        let volume = self.there.volume;
        self.run_at(self.there, &format!("lunfs vm failover vm --from {volume} --test"));
        self.assert_recovered("vm-test");
        self.run_at(self.there, "name=vm-test; rm $(disks) $SITE.libvirt/vm-test.xml");
    }

    fn spend(&mut self, night: Night, number: u32) {
        self.change_disks(night, number);
        self.write(number);
        let replicate = self.replicate();
        match night {
            Night::Switch => self.switch(number),
            _ if self.is_failed_over => self.switch(number),
            Night::Failover => self.fail_over(),
            Night::Silence => self.fail_over_in_silence(),
            Night::Test => self.test(),
            Night::LineBreaks | Night::NewDisk => {
                self.run_at(self.here, &format!("touch cut; ! {replicate} || exit; rm cut"));
            }
            Night::WrongClock if self.here.volume == "a" => {
                self.run_at(
                    self.here,
                    &format!(
                        "sed -i \"s,$PWD/a/,$PWD/ahead/,\" near.libvirt/vm.xml; {replicate}
                    sed -i \"s,$PWD/ahead/,$PWD/a/,\" near.libvirt/vm.xml"
                    ),
                );
                self.acknowledged = number;
            }
            Night::Good | Night::Rename | Night::WrongClock => {
                self.run_at(self.here, &replicate);
                self.acknowledged = number;
            }
        }
    }
}

fn spend_nights(seed: u64, nights: u32) {
    let site = Site::new("disasters");
    let _ahead = mount_ahead(&site);
    let mut world = World {
        sites: Sites::new(&site),
        here: Place { site: "near", volume: "a" },
        there: Place { site: "far", volume: "far" },
        is_failed_over: false,
        instants: BTreeMap::new(),
        acknowledged: 0,
    };
    world.sites.ok("disk a/vm/d a/vm/e; domain vm a/vm/d a/vm/e");
    world.spend(Night::Good, 0);
    let mut random = fastrand::Rng::with_seed(seed);
    let mut order = NIGHTS;
    for number in 0..nights {
        let index = number as usize % order.len();
        if index == 0 {
            random.shuffle(&mut order);
        }
        println!("night {}: {:?} at {}", number + 1, order[index], world.here.site);
        world.spend(order[index], number + 1);
        for disk in world.run_at(world.here, "disks").lines() {
            let all = snapshots(&site, disk);
            let own = all.iter().filter(|name| name.starts_with("lunfs-replica-"));
            assert!(own.count() <= KEEP + 2, "{disk} has {all:?}");
        }
    }
}

#[test_needs(fuse, faketime)]
fn ten_nights_of_disasters_lose_no_recovery_point() {
    spend_nights(1, 10);
}

#[test_needs(fuse, faketime)]
fn two_months_of_nights_of_disasters_lose_no_recovery_point() {
    spend_nights(2, 61);
}
