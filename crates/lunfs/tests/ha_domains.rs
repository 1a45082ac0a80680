//! Domains under HA, with a stand-in that keeps libvirt's files and calls its hook.
//! `cargo xtask prove ha-habits` does the same with libvirt.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::os::unix::fs::symlink;

use lunfs_harness::{Fixture, Host, Mount, program, wait_until};
use lunfs_needs::test_needs;

use crate::ha::{Agent, status, wait_for_state};
use crate::lines::{ok, refused};

const CONFIG: &str = "/etc/libvirt/qemu/vm.xml";
const UUID: &str = "00000000-0000-4000-8000-000000000001";

/// `save STATE REASON` writes the status of the live definition, and `hook` passes that.
const VIRSH: &str = r#"#!/bin/sh -e
[ "$1" != --quiet ] || shift 3
config=/etc/libvirt/qemu/vm.xml run=/run/libvirt/qemu/vm
hook() { lunfs libvirt-hook vm "$1" - "${2:--}" </run/live; }
save() {
    echo "<domstatus state='$1' reason='$2'>$(cat /run/live)</domstatus>" >/run/new
    mv /run/new $run.xml
}
end() {
    pid=$(cat $run.pid); kill -KILL $pid
    while grep -qs guest= /proc/$pid/cmdline; do sleep 0.1; done
    rm $run.*; hook release "$1"
}
launch() {
    hook prepare || { hook release failed; exit 1; }
    disk=$(sed "s/.*file='\([^']*\).*/\1/" /run/live)
    uuid=$(sed 's/.*<uuid>\(.*\)<.uuid>.*/\1/' /run/live)
    setsid sh -c 'while [ -e /run/libvirt/qemu ]; do sleep 0.2 3<&-; done' \
        guest=vm, -uuid $uuid 3<>$disk <&- >&- 2>&- &
    echo $! >$run.pid; echo $disk >>/run/boots; save ${STATE:-running booted}
}
case $1 in
define) cat >$config.new; mv $config.new $config ;;
dumpxml) cat $config ;;
start) [ ! -e /run/refuse ]; cp $config /run/live; launch ;;
destroy) end destroyed ;;
shutdown) [ ! -e /run/power-button ] || end shutdown ;;
domstate) if [ -e $run.pid ]; then echo running; else echo shut off; fi ;;
halt) end 'from snapshot'; mkdir -p /var/lib/libvirt/qemu/snapshot/vm ;;
resume) save running unpaused ;;
save) save "$2" "$3" ;;
revert) end 'from snapshot'; sleep 1; launch; touch $config ;;
esac
"#;

/// A machine with the hosts a and b, of which the first has the domain.
struct Bed {
    a: Host,
    _b: Host,
    fixture: Fixture,
}

impl Bed {
    #[track_caller]
    fn new(test: &str) -> Bed {
        let fixture = Fixture::new(test);
        ok(
            &fixture,
            "mount -t tmpfs -o mode=755 tmpfs /run; mkdir -p /run/libvirt/qemu /run/etc /run/work
            mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
            mount -t tmpfs tmpfs /usr/local/bin
            mkdir -p /var/lib/libvirt; mount -t tmpfs tmpfs /var/lib/libvirt
            mkdir -p /etc/libvirt/qemu",
        );
        fs::write("/usr/local/bin/virsh", VIRSH).unwrap();
        symlink(program(), "/usr/local/bin/lunfs").unwrap();
        let bed = Bed { a: fixture.mount("a"), _b: fixture.mount("b"), fixture };
        fs::write(CONFIG, bed.xml("old", "")).unwrap();
        bed.ok("chmod +x /usr/local/bin/virsh; touch a/old a/new");
        bed
    }

    fn xml(&self, disk: &str, more: &str) -> String {
        let source = self.fixture.0.join("a").join(disk);
        format!(
            "<domain><name>vm</name><uuid>{UUID}</uuid><memory>1024</memory><devices><disk>{more}\
             <source file='{}'/><target dev='vda'/></disk></devices></domain>\n",
            source.display()
        )
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        ok(&self.fixture, line)
    }

    /// Changes the live definition, and waits until the stored one has `wanted`.
    fn change_live(&self, xml: &str, wanted: &str) {
        fs::write("/run/live", xml).unwrap();
        self.ok("virsh save running booted");
        wait_until(wanted, || self.ok("sed -n 2p b/.lunfs/workloads/vm").contains(wanted));
    }

    fn boots(&self) -> String {
        self.ok("sed 's|.*/||' /run/boots | xargs")
    }

    fn holders(&self) -> String {
        self.ok("lunfs locks b | grep -c '^ha:vm .* held' || :")
    }

    fn cause(&self) -> String {
        status(&self.fixture, "b")["workloads"][0]["cause"].as_str().unwrap_or_default().into()
    }
}

impl Drop for Bed {
    fn drop(&mut self) {
        crate::lines::run(&self.fixture, "kill -KILL $(cat /run/libvirt/qemu/vm.pid)");
    }
}

/// A failover booted the disk that a transient domain had left by `virsh blockcopy`.
#[test_needs(fuse, cgroups)]
fn the_live_disk_is_stored_without_an_agent_and_an_outdated_config_does_not_start() {
    let bed = Bed::new("pivot");
    bed.ok("virsh start; lunfs ha add --volume a vm");
    bed.change_live(&bed.xml("new", ""), "a/new");
    bed.ok("virsh destroy");
    refused(&bed.fixture, "virsh start", "has another disk as vda");
    fs::write(CONFIG, bed.xml("old", "").replace("1024", "2048")).unwrap();
    let _agent = Agent::start(&bed.fixture, "a");
    wait_for_state(&bed.fixture, "b", "running", Some("a"));
    assert_eq!(bed.boots(), "old new");
    assert_eq!(status(&bed.fixture, "b")["workloads"][0]["memory"], 2 << 20);
}

#[test_needs(fuse, cgroups)]
fn a_domain_that_has_ended_in_a_block_job_starts_only_by_force() {
    let bed = Bed::new("doubt");
    bed.ok("virsh start; lunfs ha add --volume a vm");
    let mirror = "<mirror ready='yes'><source file='/elsewhere'/></mirror>";
    bed.change_live(&bed.xml("old", mirror), "a block job to /elsewhere");
    bed.ok("virsh destroy");
    let _agent = Agent::start(&bed.fixture, "a");
    wait_for_state(&bed.fixture, "b", "failed", None);
    refused(&bed.fixture, "lunfs ha start --volume a vm", "may have switched to another disk");
    bed.ok("lunfs ha start --volume a --force vm");
    assert_eq!(bed.boots(), "old old");
}

/// Stands for ssh to a site whose libvirt has no domain, and whose machine has no HA.
const SSH: &str = r#"#!/bin/sh
exec unshare -m sh -ec 'mount --bind /bin/true /usr/local/bin/virsh
    for dir in /var/lib/lunfs /etc/libvirt /run/libvirt; do mount -t tmpfs tmpfs $dir; done
    lunfs replicate --serve'"#;

/// The switch ran `ha stop`, so the agent killed a slow guest, whose crashed disks were then sent.
#[test_needs(fuse, cgroups)]
fn a_switch_of_sites_kills_no_guest_and_leaves_a_slow_one_under_ha() {
    let bed = Bed::new("switch");
    fs::write("/usr/local/bin/ssh", SSH).unwrap();
    bed.ok("chmod +x /usr/local/bin/ssh; rm a/old; lunfs disk create a/old --size 4M
        lunfs format --size 256M far.img
        virsh start; lunfs ha add --volume a vm --stop-timeout 1s");
    let _far = Mount::new(&bed.fixture, "far.img", "far");
    let _agent = Agent::start(&bed.fixture, "a");
    let switch = "lunfs vm switch vm --to far:$PWD/far";
    refused(&bed.fixture, &format!("{switch} --shutdown-timeout 12s"), "not shut down in time");
    wait_for_state(&bed.fixture, "b", "running", Some("a"));
    assert_eq!(bed.boots(), "old");
    bed.ok("grep '\"stop_ms\": *1000\\b' -r a/.lunfs/ha");

    // An interrupted switch leaves its order, which a repeated one takes over.
    let mut interrupted =
        crate::lines::shell(&bed.fixture, &format!("exec {switch}")).spawn().unwrap();
    wait_for_state(&bed.fixture, "b", "stopping", Some("a"));
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();
    refused(&bed.fixture, &format!("{switch} --shutdown-timeout 8s"), "not shut down in time");
    assert_eq!(bed.boots(), "old");

    bed.ok("lunfs ha add --volume a vm --stop-timeout 1h; lunfs ha stop --volume a --no-wait vm");
    refused(&bed.fixture, switch, "HA is stopping it");
    let start = "lunfs ha start --volume a vm";
    bed.ok(&format!("{start}; touch /run/power-button; {switch}; cat far/old"));
    wait_for_state(&bed.fixture, "b", "stopped", None);
}

/// The commands of VMs took the first volume, whose lock says nothing about the other workload.
#[test_needs(fuse, cgroups)]
fn a_vm_that_is_a_workload_of_two_volumes_is_left_alone() {
    let bed = Bed::new("twice");
    bed.ok("rm a/old; lunfs disk create a/old --size 4M; lunfs format --size 256M other.img");
    let other = Mount::new(&bed.fixture, "other.img", "other");
    bed.ok("lunfs ha add --volume other --stopped vm");
    drop(other);
    bed.ok("lunfs ha add --volume a --stopped vm");
    let _other = Mount::new(&bed.fixture, "other.img", "other");
    for line in ["lunfs vm snapshot create vm one", "lunfs vm switch vm --to far:/far"] {
        refused(&bed.fixture, line, "vm is a workload of several volumes");
    }
}

/// After a late mount, the agent was faster than the start of the pool, and used up an attempt.
#[test_needs(fuse, cgroups)]
fn a_start_that_lacks_an_active_pool_is_no_attempt() {
    let bed = Bed::new("inactive-pool");
    let disk = "<disk><source pool='p' volume='new'/><target dev='vdb'/></disk></devices>";
    fs::write(CONFIG, bed.xml("old", "").replace("</devices>", disk)).unwrap();
    bed.ok("mkdir -p /etc/libvirt/storage /run/libvirt/storage; touch /run/refuse
        echo \"<pool type='dir'><target><path>$PWD/a</path></target></pool>\" \\
            >/etc/libvirt/storage/p.xml
        lunfs ha add --volume a --attempts 1 vm");
    let _agent = Agent::start(&bed.fixture, "a");
    wait_until("the refusal", || {
        let log = fs::read_to_string("/run/lunfs/log/agent.jsonl").unwrap();
        assert!(!log.contains("stays down"), "{log}");
        log.contains("the pool p is not active")
    });
    bed.ok("rm /run/refuse; cp /etc/libvirt/storage/p.xml /run/libvirt/storage");
    wait_for_state(&bed.fixture, "b", "running", Some("a"));
}

/// The gap of a revert counted as an end, and another machine booted the guest.
#[test_needs(fuse, cgroups)]
fn a_revert_keeps_the_lock() {
    let bed = Bed::new("revert");
    bed.ok("virsh start; lunfs ha add --volume a vm");
    bed.change_live(&bed.xml("new", ""), "a/new");
    let mut revert = crate::lines::shell(&bed.fixture, "virsh revert").spawn().unwrap();
    wait_until("the revert", || {
        assert_eq!(bed.holders(), "1");
        revert.try_wait().unwrap().inspect(|status| assert!(status.success())).is_some()
    });
    wait_until("no doubt", || !bed.ok("sed -n 2p b/.lunfs/workloads/vm").contains("doubt"));
    assert_eq!((bed.boots(), bed.holders()), ("old new".into(), "1".into()));
}

/// libvirt gives its hook the same reason as for a revert, and saves no config afterwards.
#[test_needs(fuse, cgroups)]
fn a_snapshot_that_halts_its_domain_is_no_revert() {
    let bed = Bed::new("halt");
    bed.ok("virsh start; lunfs ha add --volume a vm");
    bed.change_live(&bed.xml("new", ""), "a/new");
    refused(&bed.fixture, "virsh halt; virsh start", "has another disk as vda");
}

#[test_needs(fuse, cgroups)]
fn a_switch_of_disks_freezes_its_guest_until_the_volume_has_it_and_no_longer() {
    let bed = Bed::new("frozen");
    bed.ok("virsh start; lunfs ha add --volume a vm");
    bed.change_live(&bed.xml("new", ""), "a/new");
    let record = fs::File::open(bed.fixture.0.join("b/.lunfs/workloads/vm")).unwrap();
    record.lock().unwrap();
    fs::write("/run/live", bed.xml("old", "")).unwrap();
    bed.ok("mount -o remount,bind,ro /var/lib/lunfs; virsh save running booted");
    wait_until("the cause", || bed.cause() == "unrecorded");
    let is_frozen = || bed.ok("ps -o s= $(cat /run/libvirt/qemu/vm.pid)") == "T";
    assert!(is_frozen());
    drop(record);
    wait_until("the thaw", || !is_frozen());
}

/// The destination of a migration may have other disks, which are a partial copy if it fails.
#[test_needs(fuse, cgroups)]
fn the_disks_of_a_guest_that_has_never_run_are_not_stored() {
    let bed = Bed::new("incoming");
    bed.ok("lunfs ha add --volume a vm; STATE='paused migration' virsh start");
    wait_until("its QEMU", || bed.ok("ls /run/lunfs/guard/*/").contains("attached"));
    fs::write("/run/live", bed.xml("new", "")).unwrap();
    bed.ok("virsh save paused migration; virsh destroy");
    wait_until("the release", || bed.holders() == "0");
    assert!(bed.ok("sed -n 2p b/.lunfs/workloads/vm").contains("a/old"));
}

#[test_needs(fuse, cgroups)]
fn a_guest_without_progress_shows_with_its_cause_and_is_resumed_or_restarted() {
    let mut bed = Bed::new("stalled");
    bed.ok("virsh start; lunfs ha add --volume a vm; virsh save paused ioerror");
    wait_until("the cause", || bed.cause() == "io_error");
    wait_until("the problem", || lunfs_harness::problems(&bed.fixture, "b")[0] == "ha_stalled");
    let _agent = Agent::start(&bed.fixture, "a");
    wait_for_state(&bed.fixture, "b", "running", Some("a"));
    assert_eq!(bed.boots(), "old");

    // Its file on the mount does not outlive the daemon.
    bed.a.kill();
    bed.ok("umount --lazy --internal-only a; lunfs mount volume.img a --host a");
    wait_until("the restart", || bed.boots() == "old old");
    bed.ok("lunfs ha stop --force --volume b vm; lunfs unmount --force a");
}

/// `ha stop --force` destroyed an unrelated domain of the same name.
#[test_needs(fuse, cgroups)]
fn a_domain_is_known_by_its_uuid() {
    let bed = Bed::new("namesake");
    bed.ok("lunfs ha add --volume a vm --stopped");
    let renamed = format!("lunfs libvirt-hook other prepare begin - <{CONFIG}");
    refused(&bed.fixture, &renamed, "other is under HA as vm");
    bed.ok("lunfs format --size 64M second.img");
    let second = lunfs_harness::Mount::new(&bed.fixture, "second.img", "second");
    refused(&bed.fixture, "lunfs ha add --volume second vm", "has the name or the UUID of vm");
    second.unmount();

    let namesake = |disk| fs::write(CONFIG, bed.xml(disk, "").replace("0001<", "0002<")).unwrap();
    namesake("old");
    refused(&bed.fixture, "virsh start", "has a disk of the workload vm");
    namesake("new");
    bed.ok("virsh start");
    let _agent = Agent::start(&bed.fixture, "a");
    bed.ok("lunfs ha start --volume a --no-wait vm");
    wait_until("the cause", || bed.cause() == "namesake");
    bed.ok("lunfs ha stop --volume a --force vm; kill -0 $(cat /run/libvirt/qemu/vm.pid)");
    assert_eq!(bed.holders(), "0");
}

#[test_needs(fuse, cgroups)]
fn a_device_that_nothing_fences_needs_a_flag_and_all_local_storage_is_named() {
    let bed = Bed::new("devices");
    let more = "<disk><source dev='/dev/lun'/><target dev='vdb'/></disk>\
                <disk><source pool='none' volume='pooled'/><target dev='vdc'/></disk></devices>";
    let backing = "<backingStore><source file='/local/base'/></backingStore>";
    fs::write(CONFIG, bed.xml("old", backing).replace("</devices>", more)).unwrap();
    let add = "lunfs ha add --volume a vm";
    refused(&bed.fixture, add, "nothing fences /dev/lun");
    let said = bed.ok(&format!("{add} --unfenced-devices 2>&1"));
    assert!(
        ["/dev/lun", "none/pooled", "/local/base"].iter().all(|it| said.contains(it)),
        "{said}"
    );
    let _agent = Agent::start(&bed.fixture, "a");
    wait_until("the cause", || bed.cause() == "no_file");
    bed.ok("echo 'exit 1' >/usr/local/bin/virsh");
    wait_until("the cause", || bed.cause() == "no_libvirt");
}

/// A pool on a volume counted as unfenced, and a failover took a local pool of the same name.
#[test_needs(fuse, cgroups)]
fn a_volume_of_a_pool_is_its_file_and_needs_the_same_pool() {
    let bed = Bed::new("pool");
    let pool = |dir: &str| {
        bed.ok(&format!(
            "mkdir -p /run/libvirt/storage; echo \"<poolstate><pool type='dir'><target><path>\\
{dir}</path></target></pool></poolstate>\" >/run/libvirt/storage/p.xml"
        ))
    };
    pool("$PWD/a");
    let more = "<disk><source pool='p' volume='new'/><target dev='vdb'/></disk></devices>";
    fs::write(CONFIG, bed.xml("old", "").replace("</devices>", more)).unwrap();
    assert!(!bed.ok("lunfs ha add --volume a vm 2>&1").contains("no lunfs volume"));
    bed.ok(&format!("lunfs ha info --volume b vm | cmp - {CONFIG}"));
    pool("/local");
    refused(&bed.fixture, "virsh start", "the pool p is not the directory");
}

#[test_needs(fuse, cgroups)]
fn the_records_of_a_running_domain_move_to_another_volume() {
    let bed = Bed::new("rehoming");
    bed.ok("lunfs format --size 256M other.img");
    let _new = lunfs_harness::Mount::new(&bed.fixture, "other.img", "c");
    bed.ok("virsh start; lunfs ha add --volume a vm --priority 7
        lunfs ha add --volume a idle --stopped -- true
        lunfs ha rule add --volume a far --apart vm idle");
    refused(&bed.fixture, "lunfs ha move-records --volume b c --timeout 0s", "not moved yet: vm");
    let problems = status(&bed.fixture, "b")["problems"].to_string();
    assert!(problems.contains("ha_moving"), "{problems}");
    let _agents = ["a", "c"].map(|volume| Agent::start(&bed.fixture, volume));
    wait_until("the move", || {
        !status(&bed.fixture, "b")["problems"].to_string().contains("ha_moving")
    });
    bed.ok("lunfs ha rule list --volume c | grep far");
    bed.ok("lunfs ha remove --volume c idle");
    wait_for_state(&bed.fixture, "c", "running", Some("c"));
    assert_eq!(status(&bed.fixture, "c")["workloads"][0]["priority"], 7);
    wait_until("the old lock is free", || bed.holders() == "0");
    assert_eq!(bed.boots(), "old");
    bed.ok("virsh destroy");
    wait_until("a restart", || bed.boots() == "old old");
    assert_eq!(bed.holders(), "0");
}

/// The guard watched the volume that the domain names, which has only a link.
#[test_needs(fuse, cgroups, linux_6_9)]
fn a_domain_needs_the_volume_to_which_its_disk_has_moved() {
    let bed = Bed::new("moved");
    bed.ok("lunfs format --size 256M other.img; lunfs disk create a/d --size 1M");
    let _new = lunfs_harness::Mount::new(&bed.fixture, "other.img", "c");
    fs::write(CONFIG, bed.xml("d", "").replace("file='", "file='/run/lunfs-disks")).unwrap();
    bed.ok("virsh start; lunfs ha add --volume a vm; lunfs disk move a/d c");
    wait_until("its needs", || bed.ok("sed -n 2p b/.lunfs/ha/catalog").contains("/c\":"));
    bed.ok("virsh destroy; virsh start; lunfs export list c | grep a/d; lunfs unmount --force c");
    wait_until("the report", || bed.cause() == "no_volume");
}

/// A workload that had left the old table could be neither started nor removed.
#[test_needs(fuse, cgroups)]
fn an_aborted_move_of_the_records_returns_a_domain_to_its_table() {
    let bed = Bed::new("rehoming-aborted");
    bed.ok("lunfs format --size 256M other.img");
    let _new = lunfs_harness::Mount::new(&bed.fixture, "other.img", "c");
    bed.ok("virsh start; lunfs ha add --volume a vm");
    wait_until("the guard", || bed.ok("find /run/lunfs/guard -name arrived").contains("arrived"));
    let blocked = "lunfs lock --volume c x -- cp c/.lunfs/locks/x c/.lunfs/locks/ha:vm
        lunfs ha move-records --volume a c --timeout 0s";
    refused(&bed.fixture, blocked, "its lock on the new volume is held");
    refused(&bed.fixture, "virsh destroy; virsh start", "its records are moving");
    bed.ok("lunfs unmount --force c; lunfs ha move-records --volume a --abort; virsh start");
    assert_eq!((&*bed.boots(), &*bed.holders()), ("old old", "1"));
}

/// It failed over with a new TPM, and `status` had said that all was well.
#[test_needs(fuse, cgroups)]
fn state_that_only_one_machine_has_is_refused_and_if_it_comes_later_reported() {
    let bed = Bed::new("local-state");
    let with = |state: &str| bed.xml("old", "").replace("<devices>", state);
    let tpm = with("<devices><tpm><backend type='emulator'/></tpm>");
    for xml in [&tpm, &with("<os firmware='efi'/><devices>")] {
        fs::write(CONFIG, xml).unwrap();
        refused(&bed.fixture, "lunfs ha add --volume a vm", "--local-state");
    }
    let on_volume = format!("<os><nvram>{}/a/vars</nvram></os><devices>", bed.fixture.0.display());
    fs::write(CONFIG, with(&on_volume)).unwrap();
    bed.ok("lunfs ha add --volume a vm");
    fs::write(CONFIG, tpm).unwrap();
    let _agent = Agent::start(&bed.fixture, "a");
    let problems = || status(&bed.fixture, "b")["problems"].to_string();
    wait_until("the obstacle", || problems().contains("lacks its state"));
    assert!(problems().contains("ha_local_state"), "{}", problems());
    bed.ok("[ ! -e /run/boots ]; lunfs ha add --volume a vm --local-state; virsh start || :");
    wait_for_state(&bed.fixture, "b", "running", Some("a"));
    assert!(!problems().contains("ha_local_state"), "{}", problems());
}

/// libvirt escapes the name of its PID file, so HA took it for stopped, and started it again.
#[test_needs(fuse, cgroups)]
fn a_domain_with_markup_in_its_name_is_seen_to_run() {
    let bed = Bed::new("markup");
    let xml = bed.xml("old", "").replace("<name>vm", "<name>R&amp;D");
    fs::write("/etc/libvirt/qemu/R&D.xml", &xml).unwrap();
    let state = format!("<domstatus state='running' reason='booted'>{xml}</domstatus>");
    fs::write("/run/libvirt/qemu/R&D.xml", state).unwrap();
    bed.ok(&format!(
        "cd /run/libvirt/qemu; rm {CONFIG}; sed -i s/vm.xml/R?D.xml/ /usr/local/bin/virsh
        setsid sh -c 'while :; do sleep 0.2; done' 'guest=R&D,' -uuid {UUID} <&- >&- 2>&- &
        echo $! | tee vm.pid >'R&amp;D.pid'"
    ));
    bed.ok("lunfs ha add --volume a 'R&D'");
    let _agent = Agent::start(&bed.fixture, "a");
    wait_for_state(&bed.fixture, "b", "running", Some("a"));
    bed.ok("[ ! -e /run/boots ]");
}
