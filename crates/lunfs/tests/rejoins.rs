//! The unattended starts of `lunfs service`, the command of a mount's systemd unit.
//!
//! A damaged slot stands in for a lost link: the host fences itself, and nothing can be decided
//! until the sector is back. `cargo xtask prove san-rejoin` cuts real paths, and `prove outages`
//! has systemd.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Stdio};

use lunfs_format::{Heartbeat, SUPERBLOCK_COPIES, SlotNo, Superblock};
use lunfs_harness::guest::{FLUSH, Guest, READ, WRITE, create_disk};
use lunfs_harness::{Fixture, Host, daemon_of, json, open, problems, slot_of, wait_until};
use lunfs_needs::test_needs;
use rustix::process::{Signal, kill_process, kill_process_group};

use crate::ha::{Agent, wait_for_state};
use crate::lines::{ok, refused, run};
use crate::named_locks::{STAND_IN, tokens, wait_for_token};

/// The heartbeat of slot 0 (docs/reference/format.md).
const SLOT: u64 = 1024 * 4096;

fn volume() -> Fixture {
    let fixture = Fixture::empty("rejoin");
    ok(&fixture, "lunfs format --size 256M --timing quick volume.img; mkdir a");
    fixture
}

fn start_service(fixture: &Fixture) -> Child {
    let mut service = fixture.command(&["service", "a"]);
    service.process_group(0).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
}

/// Mounts host `a` as `mount.lunfs` does under systemd.
fn mount(fixture: &Fixture, options: &str) -> Host {
    let host = boot(fixture, options);
    wait_until_served(fixture);
    host
}

/// The same for `mount` in a shell.
fn mount_by_hand(fixture: &Fixture) -> Host {
    let host = request(fixture, "", true);
    wait_until_served(fixture);
    host
}

/// Starts the service of host `a` for a mount unit.
fn boot(fixture: &Fixture, options: &str) -> Host {
    request(fixture, options, false)
}

#[track_caller]
fn assert_boot_stays_out(fixture: &Fixture, why: &str) {
    ok(fixture, "rm -rf /run/lunfs/history /run/lunfs-group/*.rejoin");
    assert_eq!(boot(fixture, "").wait_for_exit().code(), Some(1));
    let status = "echo \"$PWD/volume.img $PWD/a lunfs\" >/etc/fstab; ! lunfs status; : >/etc/fstab";
    let said = ok(fixture, status);
    assert!(said.contains(why), "{said}");
}

fn request(fixture: &Fixture, options: &str, is_by_hand: bool) -> Host {
    let [source, dir, log] = ["volume.img", "a", "a.log"].map(|name| fixture.0.join(name));
    let options = format!("host=a,log={},{options}", log.display());
    let request = serde_json::json!({
        "source": source, "dir": dir, "options": options, "by_hand": is_by_hand
    });
    ok(fixture, "mkdir -p /run/lunfs/mounts; touch /run/lunfs/mounts/a.new");
    fs::write("/run/lunfs/mounts/a.json", request.to_string()).unwrap();
    Host::of(dir, start_service(fixture))
}

fn wait_until_served(fixture: &Fixture) {
    wait_until("the mount", || fixture.lunfs(&["export", "list", "a"]).status.success());
}

fn read_slot(fixture: &Fixture, at: u64) -> [u8; 512] {
    let mut sector = [0; 512];
    open(fixture, "volume.img").read_exact_at(&mut sector, at).unwrap();
    sector
}

/// The heartbeat that a slot has now, with another counter.
fn with_counter(fixture: &Fixture, at: u64, change: impl Fn(u64) -> u64) -> [u8; 512] {
    let mut first = vec![0; 4096];
    open(fixture, "volume.img").read_exact_at(&mut first, SUPERBLOCK_COPIES[0].offset()).unwrap();
    let volume = Superblock::decode(&first, SUPERBLOCK_COPIES[0]).unwrap().volume;
    let slot = SlotNo(u32::try_from((at - SLOT) / 4096).unwrap());
    let mut found = None;
    // A read that overlaps a heartbeat may be torn.
    wait_until("a whole heartbeat", || {
        found = Heartbeat::decode(&read_slot(fixture, at), volume, slot).ok();
        found.is_some()
    });
    let found = found.unwrap();
    Heartbeat { counter: change(found.counter), ..found }.encode(volume)[..].try_into().unwrap()
}

/// What the slot of host `a` held some heartbeats ago.
fn outdated_slot(fixture: &Fixture) -> [u8; 512] {
    let old = with_counter(fixture, SLOT, |counter| counter);
    for _ in 0..4 {
        let last = read_slot(fixture, SLOT);
        wait_until("a heartbeat", || read_slot(fixture, SLOT) != last);
    }
    old
}

/// Kills the parent of host `a`, and starts its service again as systemd would.
fn replace_parent(fixture: &Fixture, a: &mut Host) {
    kill_process_group(a.parent(), Signal::KILL).unwrap();
    a.wait_for_exit();
    a.leader = start_service(fixture);
}

/// Keeps `sector` in a slot until host `a` has fenced itself. A heartbeat may replace it.
fn impose(fixture: &Fixture, at: u64, sector: &[u8]) {
    wait_until("the self-fence", || {
        open(fixture, "volume.img").write_all_at(sector, at).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(200));
        problems(fixture, "a") == ["dead_mount"]
    });
}

/// Has host `a` fence itself. The result ends the outage.
fn cut_off(fixture: &Fixture) -> impl Fn() {
    let at = SLOT + 4096 * slot_of(fixture, "a");
    // Further heartbeats may land before the damage, and the LUN must not seem to have lost them.
    let sector = with_counter(fixture, at, |counter| counter + 1000);
    impose(fixture, at, &[0x5a; 512]);
    move || open(fixture, "volume.img").write_all_at(&sector, at).unwrap()
}

/// Cuts `a` off until `b` has taken it over and `work` is done.
fn while_taken_over(fixture: &Fixture, a: &Host, work: impl FnOnce()) {
    let reconnect = cut_off(fixture);
    expect(fixture, "waiting", "slot of this host is unreadable");
    kill_process(a.parent(), Signal::STOP).unwrap();
    reconnect();
    fixture.wait_for_log("b", |line| line.contains("\"recovered\""));
    work();
    kill_process(a.parent(), Signal::CONT).unwrap();
}

/// Waits for a message in the log. `status` must repeat it, and the metrics must have this state.
#[track_caller]
fn expect(fixture: &Fixture, state: &str, message: &str) {
    fixture.wait_for_log("a", |line| line.contains(message) && line.contains("by itself"));
    let status = run(fixture, "lunfs status a");
    let text = String::from_utf8_lossy(&status.stdout);
    assert!(!status.status.success() && text.contains(message), "{text}");
    let metric = ok(fixture, "lunfs metrics a | grep '^lunfs_rejoin_state.* 1$'");
    assert!(metric.contains(&format!("state=\"{state}\"")), "{metric}");
}

#[track_caller]
fn expect_to_stay_out(fixture: &Fixture, a: &mut Host, why: &str) {
    assert_eq!(a.wait_for_exit().code(), Some(1));
    expect(fixture, "stays_out", why);
    let page =
        lunfs_client::monitor::targets(std::slice::from_ref(&a.point)).unwrap()[0].status(None);
    assert!(page.is_err_and(|failure| failure.state == "dead" && failure.why.contains(why)));
    refused(fixture, "lunfs service a", why);
}

#[test_needs(fuse)]
fn a_host_rejoins_and_only_the_guest_with_an_untouched_disk_resumes() {
    let fixture = volume();
    let (a, _b) = (mount(&fixture, "nosuid"), fixture.mount("b"));
    let socket = |name: &str| fixture.0.join(format!("{name}.sock"));
    let [mut same, mut written, _replaced] = ["same", "written", "replaced"].map(|name| {
        create_disk(&fixture, &format!("a/{name}"));
        ok(&fixture, &format!("lunfs export vhost-user-blk a/{name} --socket {name}.sock"));
        let mut guest = Guest::connect(&socket(name));
        guest.execute(WRITE, 0, &[1; 4096], 0).unwrap();
        guest
    });
    while_taken_over(&fixture, &a, || {
        ok(&fixture, "printf other | dd of=b/written conv=notrunc,fsync; rm b/replaced");
        create_disk(&fixture, "b/replaced");
    });
    expect(&fixture, "rejoined", "has rejoined");
    same.reconnect(&socket("same"));
    assert!(same.execute(READ, 0, b"", 4096) == Ok(vec![1; 4096]));
    same.execute(FLUSH, 0, b"", 0).unwrap();
    written.assert_refused(&socket("written"));
    assert!(!ok(&fixture, "lunfs export list a").contains("replaced"));
    assert_eq!(ok(&fixture, "head -c 5 a/written"), "other");
    ok(&fixture, "findmnt a | grep nosuid");
}

#[test_needs(fuse, cgroups)]
fn a_lone_host_runs_its_workload_again_and_stays_out_after_its_last_attempt() {
    let fixture = volume();
    let mut a = mount(&fixture, "rejoin=1");
    let _agent = Agent::start(&fixture, "a");
    ok(&fixture, &format!("lunfs ha add --volume a w -- sh -c '{STAND_IN}' \"$PWD\""));
    wait_for_token(&fixture, 1);
    cut_off(&fixture)();
    wait_for_token(&fixture, 2);
    wait_for_state(&fixture, "a", "running", Some("a"));
    assert!(tokens(&fixture).is_sorted());
    cut_off(&fixture)();
    expect_to_stay_out(&fixture, &mut a, "keeps failing");
}

#[test_needs(fuse)]
fn an_order_keeps_out_a_host_whose_slot_was_reused_meanwhile() {
    let fixture = volume();
    let (mut a, _b, mut c) = (mount(&fixture, ""), fixture.mount("b"), None);
    while_taken_over(&fixture, &a, || {
        c = Some(fixture.mount("c"));
        assert_eq!(slot_of(&fixture, "c"), 0);
        refused(&fixture, "lunfs fence a b", "--absent");
        assert!(ok(&fixture, "lunfs fence a b --absent").contains("none was fenced"));
    });
    expect_to_stay_out(&fixture, &mut a, "an administrator has fenced");
    assert_eq!(ok(&fixture, "grep -c '\"joining\"' a.log"), "1");
}

/// Regression: a local fence kills the daemon, so systemd mounted again as after a crash.
#[test_needs(fuse)]
fn an_order_holds_until_an_administrator_mounts() {
    let fixture = volume();
    let mut a = mount(&fixture, "");
    ok(&fixture, "mkdir b; lunfs mount --read-only --host b --log b.log volume.img b");
    // It hangs with the lock that the order needs.
    ok(&fixture, "touch a/file");
    kill_process(daemon_of(&fixture, &a), Signal::STOP).unwrap();
    ok(&fixture, "lunfs fence a b");
    assert_eq!(a.wait_for_exit().code(), Some(75));
    a.leader = start_service(&fixture);
    expect_to_stay_out(&fixture, &mut a, "an administrator has fenced");

    drop(a);
    ok(&fixture, "lunfs unmount b");
    assert_boot_stays_out(&fixture, "an administrator has fenced");
    let mut a = mount_by_hand(&fixture);
    let order = || rustix::fs::getxattr(&a.point, "trusted.lunfs-fenced.a", &mut [0; 1]);
    wait_until("the order is lifted", || order() == Err(rustix::io::Errno::NODATA));
    ok(&fixture, "lunfs restart a");
    kill_process(daemon_of(&fixture, &a), Signal::KILL).unwrap();
    assert_eq!(a.wait_for_exit().code(), Some(75));
    a.leader = start_service(&fixture);
    wait_until_served(&fixture);
}

#[test_needs(fuse)]
fn a_host_leaves_an_unmounted_volume_to_offline_commands_and_joins_no_new_one() {
    let fixture = volume();
    let (mut a, b) = (mount(&fixture, ""), fixture.mount("b"));
    while_taken_over(&fixture, &a, || fixture.unmount(b));
    expect(&fixture, "waiting", "once another host has mounted");
    ok(&fixture, "lunfs check --offline volume.img; lunfs format --force volume.img");
    expect_to_stay_out(&fixture, &mut a, "the volume was replaced");
    assert_eq!(json(&fixture, &["info", "volume.img"])["slots_in_use"], 0);
}

#[test_needs(fuse)]
fn a_host_stays_out_of_a_lun_that_has_lost_writes() {
    let fixture = volume();
    let mut a = mount(&fixture, "");
    let old = read_slot(&fixture, SLOT);
    wait_until("a heartbeat", || read_slot(&fixture, SLOT) != old);
    impose(&fixture, SLOT, &old);
    expect_to_stay_out(&fixture, &mut a, "gone back to an older state");
    assert_data_is_not_called_safe(&fixture);
    expect(&fixture, "stays_out", "gone back to an older state");
    // The reason was only in /run, so a boot mounted the volume, and `status` said OK.
    drop(a);
    assert_boot_stays_out(&fixture, "gone back to an older state");
    fixture.unmount(mount_by_hand(&fixture));
    mount(&fixture, "");
}

#[test_needs(fuse)]
fn a_boot_notices_that_the_lun_has_gone_back_while_the_machine_was_off() {
    let fixture = volume();
    ok(&fixture, "cp --sparse=always volume.img older");
    let a = mount(&fixture, "");
    wait_until("the note", || run(&fixture, "ls /var/lib/lunfs/mounts/*").status.success());
    fixture.unmount(a);
    fixture.unmount(mount(&fixture, ""));
    ok(&fixture, "cp --sparse=always older volume.img");
    assert_boot_stays_out(&fixture, "gone back to an older state");
}

/// Regression: `status`, the service and the unmount said that synced data was safe.
#[track_caller]
fn assert_data_is_not_called_safe(fixture: &Fixture) {
    let said = ok(fixture, "lunfs status a || true; lunfs unmount a");
    assert_eq!(said.matches("synced data may be lost").count(), 3, "{said}");
    assert!(!said.contains("is safe") && said.contains("run `lunfs check`"), "{said}");
}

#[test_needs(fuse)]
fn a_mount_without_a_service_does_not_call_lost_data_safe() {
    let fixture = volume();
    let before_join = read_slot(&fixture, SLOT);
    let _b = fixture.mount("a");
    impose(&fixture, SLOT, &before_join);
    assert_data_is_not_called_safe(&fixture);
}

/// Regression: the parent compared only incarnations, and rejoined a LUN that lacked synced files.
#[test_needs(fuse)]
fn a_waiting_host_notices_lost_heartbeats_also_after_its_parent_was_killed() {
    let fixture = volume();
    let mut a = mount(&fixture, "");
    let old = outdated_slot(&fixture);
    drop(cut_off(&fixture));
    expect(&fixture, "waiting", "slot of this host is unreadable");
    replace_parent(&fixture, &mut a);
    open(&fixture, "volume.img").write_all_at(&old, SLOT).unwrap();
    expect_to_stay_out(&fixture, &mut a, "gone back to an older state");
}

#[test_needs(fuse)]
fn the_successor_of_a_killed_daemon_notices_lost_heartbeats_and_writes_nothing() {
    let fixture = volume();
    let mut a = mount(&fixture, "");
    let old = outdated_slot(&fixture);
    kill_process(a.parent(), Signal::STOP).unwrap();
    kill_process(daemon_of(&fixture, &a), Signal::KILL).unwrap();
    wait_until("its end", || problems(&fixture, "a") == ["dead_mount"]);
    open(&fixture, "volume.img").write_all_at(&old, SLOT).unwrap();
    kill_process(a.parent(), Signal::CONT).unwrap();
    assert_eq!(a.wait_for_exit().code(), Some(75));
    a.leader = start_service(&fixture);
    expect_to_stay_out(&fixture, &mut a, "gone back to an older state");
    assert!(read_slot(&fixture, SLOT) == old);
}

/// Regression: a parent that was killed while it waited left its host out for good.
#[test_needs(fuse)]
fn a_new_parent_continues_the_wait_and_warns_of_the_fence() {
    let fixture = volume();
    let mut a = mount(&fixture, "");
    let reconnect = cut_off(&fixture);
    expect(&fixture, "waiting", "slot of this host is unreadable");
    replace_parent(&fixture, &mut a);
    reconnect();
    expect(&fixture, "rejoined", "has rejoined");
}

/// Regression: one failed attempt after a crash was final.
#[test_needs(fuse)]
fn a_start_after_a_crash_is_repeated_until_it_succeeds() {
    let fixture = volume();
    let mut a = mount(&fixture, "");
    ok(&fixture, "echo synced >a/file; sync a/file a");
    kill_process(daemon_of(&fixture, &a), Signal::KILL).unwrap();
    assert_eq!(a.wait_for_exit().code(), Some(75));
    // A second host of this name is refused.
    ok(&fixture, "mkdir b; lunfs mount --host a --log b.log volume.img b");
    a.leader = start_service(&fixture);
    expect(&fixture, "waiting", "after a pause of");
    ok(&fixture, "lunfs unmount b; lunfs mount --host b --log b.log volume.img b");
    wait_until_served(&fixture);
    assert_eq!(ok(&fixture, "cat a/file; lunfs unmount b >/dev/null"), "synced");
    assert_eq!(problems(&fixture, "a"), [""; 0]);
}

/// Regression: the daemon had removed the dead mount when it failed, which looked like an unmount.
#[test_needs(fuse)]
fn a_daemon_that_fails_after_its_join_is_followed_by_another() {
    let fixture = volume();
    let mut a = mount(&fixture, "nosuid");
    kill_process(daemon_of(&fixture, &a), Signal::KILL).unwrap();
    assert_eq!(a.wait_for_exit().code(), Some(75));
    // No socket can be bound there, whichever device number the next mount gets.
    ok(&fixture, "rm /run/lunfs/0-*.sock; seq -f /run/lunfs/0-%g.sock/x 2000 | xargs mkdir -p");
    a.leader = start_service(&fixture);
    fixture.wait_for_log("a", |line| line.contains("after a pause of"));
    ok(&fixture, "rm -r /run/lunfs/0-*.sock");
    wait_until_served(&fixture);
    ok(&fixture, "findmnt a | grep nosuid");
}

/// Regression: a LUN that appeared late was never mounted.
#[test_needs(fuse)]
fn a_boot_waits_for_its_source_and_keeps_files_out_of_the_mount_point() {
    let fixture = volume();
    ok(&fixture, "mv volume.img late.img");
    let mut a = boot(&fixture, "");
    let is_waiting = || {
        let status = run(&fixture, "lunfs status a");
        String::from_utf8_lossy(&status.stdout).contains("by itself once its storage is back")
    };
    wait_until("the wait", is_waiting);
    replace_parent(&fixture, &mut a);
    wait_until("the wait of the next parent", is_waiting);
    expect(&fixture, "waiting", "once its storage is back");
    refused(&fixture, "mkdir a/images", "not permitted");
    ok(&fixture, "mv late.img volume.img");
    wait_until_served(&fixture);
    assert_eq!(problems(&fixture, "a"), [""; 0]);
    ok(&fixture, "lunfs unmount a");
    assert!(a.wait_for_exit().success());
    refused(&fixture, "lunfs service a", "no dead mount");
    ok(&fixture, "touch a/writable");
}

#[test_needs(fuse)]
fn a_signal_ends_the_wait_of_a_boot_for_good() {
    let fixture = volume();
    ok(&fixture, "touch a/stray");
    let mut a = boot(&fixture, "");
    wait_until("its log", || fixture.0.join("a.log").exists());
    fixture.wait_for_log("a", |line| line.contains("pause of") && line.contains("not empty"));
    kill_process(a.parent(), Signal::TERM).unwrap();
    assert!(a.wait_for_exit().success());
    ok(&fixture, "rm a/stray; (lunfs status a || true) | grep 'mount it'");
    refused(&fixture, "lunfs service a", "no dead mount");
}

#[test_needs(fuse)]
fn a_rejoin_waits_for_the_old_io_until_an_unmount_ends_it() {
    let fixture = volume();
    let mut a = mount(&fixture, "");
    let reconnect = cut_off(&fixture);
    expect(&fixture, "waiting", "slot of this host is unreadable");
    // A request in the kernel would keep the liveness lock of slot 0 in the same way.
    let request = open(&fixture, "volume.img");
    assert!(lunfs_sys::ofd::try_lock(&request, lunfs_sys::ofd::LIVENESS_BASE).unwrap());
    reconnect();
    expect(&fixture, "waiting", "the I/O of its old daemon");
    ok(&fixture, "lunfs unmount a");
    assert!(a.wait_for_exit().success() && !a.is_mounted());
}
