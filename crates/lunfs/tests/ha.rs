//! `lunfs ha` with commands, and the lock that libvirt's hook takes.
//! `cargo xtask prove ha-libvirt` tries it with libvirt.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::process::{Child, Stdio};

use lunfs_harness::{Fixture, problems, run_ok, wait_until};
use lunfs_needs::test_needs;
use serde_json::Value;

use crate::lines::{ok, refused};
use crate::named_locks::{STAND_IN, tokens, wait_for_token};

/// An agent, killed on drop.
pub struct Agent(Child);

impl Agent {
    pub fn start(fixture: &Fixture, host: &str) -> Agent {
        let mut agent = fixture.command(&["ha", "agent", "--volume", host]);
        let agent = Agent(agent.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        wait_until("its report", || {
            let mut machines = status(fixture, host)["machines"].take();
            let machines = machines.as_array_mut().unwrap();
            machines.iter().any(|it| it["host"] == host && it["state"] == "active")
        });
        agent
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn status(fixture: &Fixture, host: &str) -> Value {
    let output = fixture.lunfs(&["ha", "status", "--json", "--volume", host]);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

#[track_caller]
fn wait_for_state(fixture: &Fixture, seen_by: &str, state: &str, host: Option<&str>) {
    wait_until(state, || {
        let workload = &status(fixture, seen_by)["workloads"][0];
        workload["state"] == state && workload["host"].as_str() == host
    });
}

fn add_stand_in(fixture: &Fixture) {
    let dir = fixture.0.to_str().unwrap();
    run_ok(fixture, &["ha", "add", "--volume", "a", "w", "--", "sh", "-c", STAND_IN, dir]);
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
    // A slow machine may take longer between two hooks than libvirt does.
    let incoming = |fixture: &Fixture, is_done: &dyn Fn(&str) -> bool| {
        wait_until("a migration", || {
            let line = format!("{}; {} 2>&1 || :", hook("migrate"), hook("prepare"));
            is_done(&ok(fixture, &line))
        });
    };
    incoming(&fixture, &|said| said.contains("its source does not hold its lock"));
    ok(&fixture, &format!("lunfs ha start --volume a --no-wait vm; {}", hook("prepare")));
    assert_eq!(holders(), "1");

    // From here on, this machine plays the other host.
    ok(&fixture, "printf %s $PWD/b >/var/lib/lunfs/ha/vm");
    refused(&fixture, &hook("prepare"), "runs already: process");
    incoming(&fixture, &str::is_empty);
    assert_eq!(holders(), "2");
    ok(&fixture, &hook("release"));
    ok(&fixture, &format!("printf %s $PWD/a >/var/lib/lunfs/ha/vm; {}", hook("release")));
    wait_until("the release", || holders() == "0");
}
