//! Every host reports when backups, replicas or scrubs stop, and `lunfs replicate`.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

mod dead_senders;
mod disasters;
mod expected;
mod failovers;
mod nights;
mod pairs;
mod points;
mod replication;
pub mod sites;

use std::process::{Child, Stdio};

use lunfs_harness::{Mount, wait_until};

use crate::backup::site::Site;

/// Stands for ssh: a host is reachable while `up-HOST` exists. While `cut` exists, a connection
/// breaks after 1.5 MiB. While `silent` exists, it then stays open instead, and creates `waits`.
const SSH: &str = r#"#!/bin/sh
while [ "$1" != -- ]; do shift; done
[ -e up-$2 ] || { echo "connect to host $2: No route to host" >&2; exit 255; }
export SITE=$2
[ -e cut ] || [ -e silent ] || exec sh -c "$3"
{   stdbuf -o0 head -c 1536K
    if [ -e silent ] && [ "$(head -c 9 | wc -c)" = 9 ]; then
        touch waits; while [ -e silent ]; do sleep 0.1; done
    fi
} | sh -c "$3""#;

/// Gives a site a second one, with the host `far` and its volume at `far`.
fn with_far_site(site: &Site) -> Mount<'_> {
    site.ok(&format!(
        "mkdir -p bin; cat >bin/ssh <<'END'\n{SSH}\nEND\nchmod +x bin/ssh; touch up-far
        lunfs format --size 512M far.img"
    ));
    Mount::new(&site.fixture, "far.img", "far")
}

/// The codes of the problems of a mount, sorted.
fn codes(site: &Site, mount: &str) -> String {
    let mut all = lunfs_harness::problems(&site.fixture, mount);
    all.sort();
    all.join(" ")
}

/// Starts a line that runs for long, and waits until a mount has its job.
fn start(site: &Site, line: &str, mount: &str) -> Child {
    let child = site.shell(&format!("exec {line}")).stderr(Stdio::null()).spawn().unwrap();
    wait_until("its job runs", || {
        let list = lunfs_harness::json(&site.fixture, &["job", "list", mount]);
        let mut jobs = list["jobs"].as_array().unwrap().iter();
        jobs.any(|job| job["state"] == "running" && job["kind"] != "merge")
    });
    child
}

fn kill(mut child: Child) {
    child.kill().unwrap();
    child.wait().unwrap();
}

/// The names of a disk's snapshots, oldest first.
fn snapshots(site: &Site, disk: &str) -> Vec<String> {
    let found = lunfs_harness::json(&site.fixture, &["disk", "info", disk]);
    let all = found["snapshots"].as_array().unwrap().iter();
    all.map(|snapshot| snapshot["name"].as_str().unwrap().into()).collect()
}
