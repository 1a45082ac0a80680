//! Two months of nightly backups and replication, with outages.

use std::time::{Duration, Instant};

use lunfs_harness::wait_until;
use lunfs_needs::test_needs;

use super::{codes, kill, snapshots, start, with_far_site};
use crate::backup::site::Site;

/// The limit of both routines. A good night is examined within it, and an outage waits for it.
const LIMIT: Duration = Duration::from_secs(20);
const BACK_UP: &str = "lunfs backup create --domain vm --monitor 20s";
const REPLICATE: &str = "lunfs replicate --domain vm --to far:$PWD/far --keep 5 --monitor 20s";
/// The VM runs on the host that the file `host` names.
const VIRSH: &str = r#"#!/bin/sh
[ $4 = dumpxml ] || exit 0
echo "<domain><uuid>1</uuid><devices><disk><source file=\"$PWD/$(cat host)/d\"/></disk>
    <disk><source file=\"$PWD/$(cat host)/e\"/></disk></devices></domain>""#;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Night {
    Good,
    SiteDown,
    LineBreaks,
    RepositoryGone,
    BackupKilled,
    ReplicationKilled,
    /// The machine of the VM dies during its backup, and nothing runs until the next good night.
    MachineDies,
    NothingRuns,
}

fn night(number: u32) -> Night {
    match number {
        6..=19 => Night::SiteDown,
        23..=25 => Night::LineBreaks,
        28 | 29 => Night::RepositoryGone,
        32 | 33 => Night::BackupKilled,
        36..=38 => Night::ReplicationKilled,
        42 => Night::MachineDies,
        43..=47 | 54..=56 => Night::NothingRuns,
        _ => Night::Good,
    }
}

#[test_needs(fuse)]
fn two_months_of_nights_keep_snapshots_bounded_and_report_each_gap() {
    let site = Site::new("nights");
    let (mut machine, _far) = (site.fixture.mount("b"), with_far_site(&site));
    site.ok(&format!(
        "init; echo '{VIRSH}' >bin/virsh; chmod +x bin/virsh; echo b >host
        for d in d e; do lunfs disk create a/$d --size 16M; done"
    ));
    let (mut host, mut replicated) = ("b", Instant::now());
    for number in 1..=61 {
        let night = night(number);
        site.ok(&format!("put {host}/d {} 8; put {host}/e {} 1024", number % 16, number % 12));
        let run = |line: &str| site.run(line).status.success();
        let kill_slow = |line: &str| kill(start(&site, &format!("{line} --rate 1K"), host));
        let [has_backup, has_replica] = match night {
            Night::Good => [run(BACK_UP), run(REPLICATE)],
            Night::SiteDown => [run(BACK_UP), run(&format!("rm up-far; {REPLICATE}"))],
            Night::LineBreaks => [run(BACK_UP), run(&format!("touch cut; {REPLICATE}"))],
            Night::RepositoryGone => [run(&format!("mv repo away; {BACK_UP}")), run(REPLICATE)],
            Night::BackupKilled => {
                kill_slow(BACK_UP);
                [false, run(REPLICATE)]
            }
            Night::ReplicationKilled => {
                kill_slow(REPLICATE);
                [run(BACK_UP), false]
            }
            Night::MachineDies => {
                let backup = start(&site, &format!("{BACK_UP} --rate 1K"), host);
                machine.kill();
                kill(backup);
                site.ok("lunfs unmount --force b; echo a >host");
                host = "a";
                [false; 2]
            }
            Night::NothingRuns => [false; 2],
        };
        assert_eq!(has_backup && has_replica, night == Night::Good, "night {number}");
        site.ok("touch up-far; rm -f cut; [ -e repo ] || mv away repo");
        replicated = if has_replica { Instant::now() } else { replicated };
        wait_until(&format!("the report of night {number}, {night:?}"), || {
            let [near, far] = ["a", "far"].map(|mount| codes(&site, mount));
            let is_quiet = night != Night::Good || near.is_empty() && far.is_empty();
            near.contains("backup_") != has_backup
                && near.contains("replication_") != has_replica
                && (far.contains("replica_") || replicated.elapsed() < LIMIT)
                && is_quiet
        });
        for (disk, most) in [("a/d", 4), ("a/e", 4), ("far/d", 6), ("far/e", 6)] {
            let all = snapshots(&site, disk);
            assert!(all.len() <= most, "night {number}: {disk} has {all:?}");
        }
    }
    assert_eq!(["a/e", "far/e"].map(|disk| snapshots(&site, disk).len()), [2, 5]);
    site.ok("lunfs disk promote far/d far/e; cmp a/d far/d; cmp a/e far/e
        lunfs backup restore vm --to a/restored/; cmp a/d a/restored/d; cmp a/e a/restored/e");
}
