//! `lunfs ha` with commands, and the lock that libvirt's hook takes.
//! `cargo xtask prove ha-libvirt` tries it with libvirt.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::process::{Child, Stdio};
use std::time::Duration;

use lunfs_harness::{Fixture, Mount, problems, run_ok, wait_until};
use lunfs_needs::test_needs;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::lines::{ok, refused, shell};
use crate::named_locks::{STAND_IN, tokens, wait_for_token};

/// An agent, killed on drop.
pub struct Agent(Child);

impl Agent {
    fn spawn(fixture: &Fixture, host: &str) -> Agent {
        let mut agent = fixture.command(&["ha", "agent", "--volume", host]);
        Agent(agent.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    }

    pub fn of_all_volumes(fixture: &Fixture) -> Agent {
        let mut agent = fixture.command(&["ha", "agent"]);
        Agent(agent.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    }

    pub fn start(fixture: &Fixture, host: &str) -> Agent {
        Agent::start_with(fixture, host, "active")
    }

    /// Waits until its machine has this state.
    fn start_with(fixture: &Fixture, host: &str, state: &str) -> Agent {
        let agent = Agent::spawn(fixture, host);
        wait_until("its report", || {
            let mut machines = status(fixture, host)["machines"].take();
            let machines = machines.as_array_mut().unwrap();
            machines.iter().any(|it| it["host"] == host && it["state"] == state)
        });
        agent
    }

    fn stop(mut self) {
        kill_process(Pid::from_child(&self.0), Signal::TERM).unwrap();
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn status(fixture: &Fixture, host: &str) -> Value {
    let output = fixture.lunfs(&["ha", "status", "--json", "--volume", host]);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

#[track_caller]
pub fn wait_for_state(fixture: &Fixture, seen_by: &str, state: &str, host: Option<&str>) {
    wait_until(state, || {
        let workload = &status(fixture, seen_by)["workloads"][0];
        workload["state"] == state && workload["host"].as_str() == host
    });
}

fn add_stand_in(fixture: &Fixture) {
    add_stand_in_with(fixture, "w", "--priority 0");
}

fn add_stand_in_with(fixture: &Fixture, name: &str, options: &str) {
    let words = ["ha", "add", "--volume", "a", name].into_iter().chain(options.split(' '));
    let command = ["--", "sh", "-c", STAND_IN, fixture.0.to_str().unwrap()];
    run_ok(fixture, &Vec::from_iter(words.chain(command)));
}

#[test_needs(fuse, cgroups)]
fn a_workload_outlives_its_agent_follows_an_evacuation_and_returns_after_a_crash() {
    let fixture = Fixture::new("failover");
    let (_a, mut b) = (fixture.mount("a"), fixture.mount("b"));
    let first = Agent::start(&fixture, "a");
    add_stand_in(&fixture);
    wait_for_token(&fixture, 1);
    wait_until("the warning", || problems(&fixture, "a").contains(&"ha_no_reserve".to_owned()));
    drop(first);
    let _agents = ["a", "b"].map(|host| Agent::start(&fixture, host));
    wait_for_state(&fixture, "b", "running", Some("a"));
    wait_for_token(&fixture, 1);
    refused(&fixture, "lunfs ha remove --volume b w", "run `lunfs ha stop w` first");

    let evacuate = "lunfs ha evacuate --volume b a";
    assert!(ok(&fixture, &format!("{evacuate} -n || :")).contains("add --restart"));
    assert!(ok(&fixture, &format!("{evacuate} --restart")).contains("w has moved from a to b"));
    wait_for_token(&fixture, 2);
    ok(&fixture, &format!("{evacuate} --undo"));

    b.kill();
    wait_for_token(&fixture, 3);
    wait_for_state(&fixture, "a", "running", Some("a"));
    let metric = r#"lunfs_ha_workload_info{mountpoint"#;
    wait_until("the metric", || ok(&fixture, "lunfs metrics a").contains(metric));
    assert_eq!(ok(&fixture, "lunfs ha stop --volume a w"), "w: stopped");
    ok(&fixture, "lunfs ha remove --volume a w");
    fixture.wait_for_log("a", |line| line.contains("w has started on host a"));
    // The frozen copy ends when its machine has a mount again.
    drop(b);
    let _b = fixture.mount("b");
    wait_until("no ticket", || ok(&fixture, "ls /run/lunfs/guard").lines().count() == 2);
    assert!(tokens(&fixture).is_sorted());
}

/// An agent read the table five times a second, and all reports every three seconds.
#[test_needs(fuse, cgroups)]
fn idle_agents_leave_the_volume_alone_and_still_follow_another_hosts_command() {
    let fixture = Fixture::new("idle-agents");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    add_stand_in_with(&fixture, "w", "--stopped");
    let _agent = Agent::start(&fixture, "b");
    let counts = || {
        let counters = lunfs_harness::json(&fixture, &["info", "b"])["counters"].take();
        let metrics = ok(&fixture, "lunfs metrics b | grep '^lunfs_io_duration_seconds_count'");
        let values = metrics.lines().map(|line| line.rsplit(' ').next().unwrap().parse::<u64>());
        (counters["pulses"].as_u64().unwrap(), values.map(Result::unwrap).sum::<u64>())
    };
    wait_until("few commands for each heartbeat", || {
        let (pulses, commands) = counts();
        wait_until("three heartbeats", || {
            std::thread::sleep(Duration::from_secs(1));
            counts().0 >= pulses + 3
        });
        let (later, more) = counts();
        more - commands < 40 * (later - pulses)
    });
    ok(&fixture, "lunfs ha start --no-wait --volume a w");
    wait_for_token(&fixture, 1);
    assert_eq!(ok(&fixture, "lunfs ha stop --volume a w"), "w: stopped");
}

#[test_needs(fuse, cgroups)]
fn a_workload_that_keeps_failing_or_finds_no_room_stays_down_and_is_critical() {
    let fixture = Fixture::new("failing");
    let _a = fixture.mount("a");
    let _agent = Agent::start(&fixture, "a");
    let add = r#"lunfs ha add w --stopped --attempts 2 -- sh -c "echo >>$PWD/starts""#;
    assert_eq!(
        ok(&fixture, &format!("{add}; lunfs ha start --no-wait w >/dev/null")),
        "w: stopped"
    );
    wait_for_state(&fixture, "a", "failed", None);
    assert_eq!(fs::read(fixture.0.join("starts")).unwrap().len(), 2);
    wait_until("the problem", || problems(&fixture, "a").contains(&"ha_failed".to_owned()));
    ok(&fixture, "lunfs ha add w --memory 1P; lunfs ha start --no-wait w");
    wait_for_state(&fixture, "a", "unplaced", None);
    assert_eq!(fixture.lunfs(&["ha", "status"]).status.code(), Some(2));
    refused(&fixture, "lunfs ha stop other", "there is no workload other");
}

#[test_needs(fuse, cgroups)]
fn libvirt_starts_a_domain_only_with_its_lock_and_a_destination_joins_that() {
    let fixture = Fixture::new("hook");
    ok(&fixture, "mount -t tmpfs -o mode=755 tmpfs /run; mkdir -p /run/libvirt/qemu bin");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    let xml = "<domain><name>vm</name><memory>1024</memory></domain>";
    fs::write(fixture.0.join("bin/virsh"), format!("#!/bin/sh\necho '{xml}'")).unwrap();
    ok(&fixture, "chmod +x bin/virsh; PATH=$PWD/bin:$PATH lunfs ha add --volume a vm --stopped");
    let hook = |operation| format!("echo '{xml}' | lunfs libvirt-hook vm {operation} begin -");
    let holders = || ok(&fixture, "lunfs locks a | grep -c '^ha:vm .* held' || :");
    refused(&fixture, &hook("prepare"), "lunfs ha start vm");
    let incoming = format!("{} | lunfs libvirt-hook vm prepare begin -", hook("migrate"));
    refused(&fixture, &incoming, "its source does not hold its lock");
    ok(&fixture, &format!("lunfs ha start --volume a --no-wait vm; {}", hook("prepare")));
    assert_eq!(holders(), "1");

    // From here on, this machine plays the other host.
    ok(&fixture, "printf %s $PWD/b >/var/lib/lunfs/ha/vm");
    refused(&fixture, &hook("prepare"), "runs already: process");
    assert_eq!(ok(&fixture, &incoming), "");
    assert_eq!(holders(), "2");
    ok(&fixture, &hook("release"));
    ok(&fixture, &format!("printf %s $PWD/a >/var/lib/lunfs/ha/vm; {}", hook("release")));
    wait_until("the release", || holders() == "0");
}

/// The command moves to another cgroup and outlives its parent, as with `su` and a daemon.
const STRAY: &str = r#"own=$(findmnt -nt cgroup2 -o TARGET | head -n 1)/lunfs/session-$$
mkdir -p $own; echo $own >"$0/cgroup"; echo 0 >$own/cgroup.procs; sh -c "$1" "$0" &"#;

/// HA took such a command for ended, started it again, and stopped none of the copies.
#[test_needs(fuse, cgroups)]
fn a_command_that_leaves_its_cgroup_keeps_its_lock_and_is_frozen_and_stopped() {
    let fixture = Fixture::new("stray");
    let mut a = fixture.mount("a");
    let _agent = Agent::start(&fixture, "a");
    let dir = fixture.0.to_str().unwrap();
    run_ok(&fixture, &["ha", "add", "w", "--", "sh", "-c", STRAY, dir, STAND_IN]);
    wait_for_token(&fixture, 1);
    let states =
        || ok(&fixture, "for it in $(cat $(cat cgroup)/cgroup.procs); do ps -o s= $it || :; done");
    a.kill();
    wait_until("the freeze", || states().split_whitespace().any(|it| it == "T"));
    drop(a);
    let _a = fixture.mount("a");
    wait_for_token(&fixture, 1);
    assert_eq!(ok(&fixture, "lunfs ha stop --force w"), "w: stopped");
    wait_until("its cgroup is empty", || {
        ok(&fixture, "rmdir $(cat cgroup) && echo gone || :") == "gone"
    });
    assert!(tokens(&fixture).iter().all(|token| *token == 1));
}

#[test_needs(fuse, cgroups)]
fn the_workloads_of_a_copy_stay_down_until_it_is_activated() {
    let fixture = Fixture::new("copy");
    let a = fixture.mount("a");
    add_stand_in(&fixture);
    fixture.unmount(a);
    ok(&fixture, "lunfs resignature volume.img");
    let _a = fixture.mount("a");
    let _agent = Agent::spawn(&fixture, "a");
    let has_agent = || {
        ok(&fixture, "lunfs metrics a")
            .lines()
            .any(|it| it.starts_with("lunfs_ha_agent_up") && it.ends_with('1'))
    };
    wait_until("the agent", has_agent);
    assert_eq!(problems(&fixture, "a"), ["ha_copy"]);
    wait_for_state(&fixture, "a", "dormant", None);
    refused(&fixture, "lunfs ha start w", "lunfs ha activate");
    assert!(tokens(&fixture).is_empty());
    ok(&fixture, "lunfs ha activate");
    wait_for_token(&fixture, 1);
    ok(&fixture, "lunfs ha stop w");
}

/// The report of a killed agent hid the end of its workload for 90 s, and without any agent
/// `status` said that all was well.
#[test_needs(fuse, cgroups)]
fn a_workload_is_seen_and_restarted_without_the_agent_of_its_machine() {
    let fixture = Fixture::new("no-agent");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    add_stand_in(&fixture);
    wait_until("the problem", || problems(&fixture, "b") == ["ha_unplaced"]);
    assert!(ok(&fixture, "lunfs metrics b").contains(r#"workload="w",cause="no_agent"} 1"#));
    let first = Agent::start(&fixture, "a");
    wait_for_state(&fixture, "b", "running", Some("a"));
    first.stop();
    refused(&fixture, "lunfs ha evacuate --volume b a --restart >&2", "its machine has no agent");
    drop(Agent::start_with(&fixture, "a", "evacuated"));
    ok(&fixture, "touch end");
    wait_for_state(&fixture, "b", "unplaced", None);
    ok(&fixture, "rm end");
    let _second = Agent::start(&fixture, "b");
    wait_for_state(&fixture, "a", "running", Some("b"));
    ok(&fixture, "lunfs ha stop --volume b w");
}

#[test_needs(fuse, cgroups)]
fn a_start_waits_for_a_second_volume_without_using_an_attempt_and_needs_no_free_space() {
    let fixture = Fixture::new("needs");
    let _a = fixture.mount("a");
    let _agent = Agent::start(&fixture, "a");
    ok(&fixture, "lunfs format --size 64M second.img");
    let second = Mount::new(&fixture, "second.img", "second");
    add_stand_in_with(&fixture, "w", "--stopped --attempts 1 --needs second");
    refused(&fixture, "lunfs ha add w --volume second -- true", "both would start it");
    second.unmount();
    ok(
        &fixture,
        "for size in 16M 1M 64K 4K; do while fallocate -l $size a/f$((n += 1)); do :; done; done",
    );
    ok(&fixture, "lunfs ha start --no-wait w");
    wait_until("the cause", || status(&fixture, "a")["workloads"][0]["cause"] == "no_volume");
    ok(&fixture, "lunfs format --size 64M other.img");
    let other = Mount::new(&fixture, "other.img", "second");
    let error = || status(&fixture, "a")["workloads"][0]["error"].to_string();
    wait_until("the other volume", || error().contains("is not the one"));
    other.unmount();
    let _second = Mount::new(&fixture, "second.img", "second");
    wait_for_state(&fixture, "a", "running", Some("a"));
    ok(&fixture, "lunfs ha stop --volume a w");
}

/// Other hosts took the lock 6 s after the old daemon had left, and the guard then killed.
#[test_needs(fuse, cgroups)]
fn a_slow_restart_keeps_its_locks_and_waits_for_an_open_record() {
    let fixture = Fixture::new("restart");
    let (a, _b) = (fixture.mount("a"), fixture.mount("b"));
    let _agent = Agent::start(&fixture, "a");
    add_stand_in(&fixture);
    wait_for_state(&fixture, "a", "running", Some("a"));
    // A command of HA waits with the table open, as an agent does on slow storage.
    let busy = "flock b/.lunfs/ha/table sh -c 'touch held; sleep 3' &
        until [ -e held ]; do sleep 0.1; done
        lunfs ha start --volume a --no-wait w >/dev/null 2>&1 & sleep 0.5; lunfs restart a";
    kill_process(a.parent(), Signal::STOP).unwrap();
    let mut restart = shell(&fixture, busy).stdout(Stdio::null()).spawn().unwrap();
    wait_until("the gap", || ok(&fixture, "lunfs locks b").contains("expiring"));
    // No event shows that the usual hold-off has passed.
    std::thread::sleep(Duration::from_secs(7));
    let _rival = Agent::start(&fixture, "b");
    wait_for_state(&fixture, "b", "starting", None);
    kill_process(a.parent(), Signal::CONT).unwrap();
    assert!(restart.wait().unwrap().success());
    wait_for_token(&fixture, 1);
    assert_eq!(
        ok(&fixture, "grep -aho 'hold_off_ms\":[0-9]*' a/.lunfs/locks/ha:w | head -n 1"),
        "hold_off_ms\":6000"
    );
    ok(&fixture, "lunfs ha stop --volume b w");
}

#[test_needs(fuse, cgroups)]
fn starts_and_evacuations_obey_rules_and_status_names_a_broken_one() {
    let fixture = Fixture::new("rules");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    let _agents = ["a", "b"].map(|host| Agent::start(&fixture, host));
    ["w", "x"].iter().for_each(|name| add_stand_in_with(&fixture, name, "--stopped"));
    let ha = |line: &str| ok(&fixture, &format!("lunfs ha --volume a {line}"));
    ha("rule add home w --on b");
    ha("rule add pair w x --together");
    refused(&fixture, "lunfs ha --volume a rule add split w x --apart", "both together and apart");
    assert_eq!([ha("start w"), ha("start x")], ["w: running on host b", "x: running on host b"]);
    let stays = ha("evacuate b --restart --dry-run || :");
    assert!(
        stays.contains("the rule home forbids") && stays.contains("the rule pair forbids"),
        "{stays}"
    );
    assert!(ha("rule add pair w x --apart").contains("broken"));
    assert!(ha("status || :").contains("the rule pair is broken by w on b, x on b"));
    ha("stop x");
    assert_eq!(ha("start x"), "x: running on host a");
    for line in ["stop w", "stop x", "remove w"] {
        ha(line);
    }
    assert!(!ha("rule list").contains("home"));
}

#[test_needs(fuse, cgroups)]
fn a_damaged_lock_is_named_as_the_cause() {
    let fixture = Fixture::new("damaged");
    let _a = fixture.mount("a");
    add_stand_in(&fixture);
    ok(&fixture, "echo >a/.lunfs/locks/ha:w; truncate -s 2M a/.lunfs/locks/ha:w");
    let _agent = Agent::start(&fixture, "a");
    let error = || status(&fixture, "a")["workloads"][0]["error"].to_string();
    wait_until("the cause", || error().contains("both of its copies are damaged"));
}
