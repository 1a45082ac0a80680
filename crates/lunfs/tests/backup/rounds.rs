//! Rounds of changes, each with a backup that may be killed first.

use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Duration;

use lunfs_harness::{Mount, run_ok, sample_or};
use lunfs_needs::test_needs;

use super::proxy::{ANSWERS, Server, spoiling};
use super::site::Site;

const CHANGES: [&str; 5] = [
    "put a/d $((round % 7)) 300; lunfs snapshot create a/d@$round",
    "fallocate -p -o $((round % 3))100K -l 3M a/d; put a/d 9 1",
    "lunfs disk resize a/d $((5000 + round))K --shrink; lunfs disk resize a/d $((15000 + round))K",
    "put a/d 13 9; lunfs disk resize a/d $((14000 + round))K --shrink",
    "lunfs snapshot rollback a/d@$((round - 4))",
];

/// lunfs reaches the repository at `spoilt`, and restic at that of the site. `sample` is the number
/// of rounds unless the test is exhaustive.
fn rounds(site: &Site, spoilt: &str, sample: usize) {
    let count = sample_or(sample, 2 * CHANGES.len());
    let backup = format!("--repo {spoilt} --timeout 3");
    let init = if spoilt == "repo" { "init".into() } else { format!("lunfs backup init {backup}") };
    site.ok(&format!("{init}; lunfs disk create a/d --size 16M; put a/d 0 2000"));
    let mut done = Vec::new();
    for round in 0..count {
        site.ok(&format!(
            "round={round}; {}; cp a/d expected-{round}",
            CHANGES[round % CHANGES.len()]
        ));
        let mut killed = site.shell(&format!("exec lunfs backup create a/d {backup} --rate 20M"));
        let mut killed = killed.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        std::thread::sleep(Duration::from_millis(round as u64 * 370 % 1500));
        drop((killed.kill(), killed.wait()));
        let (id, _) = site.back_up(&format!("a/d {backup}"));
        done.push(id);
    }
    site.ok("restic unlock --remove-all; restic check --read-data");
    run_ok(&site.fixture, &["format", "--size", "256M", "new.img"]);
    let _new = Mount::new(&site.fixture, "new.img", "new");
    for (round, id) in done.iter().enumerate() {
        site.ok(&format!(
            "lunfs backup restore {id} --to new {backup}; cmp new/d expected-{round}; rm new/d"
        ));
        site.ok(&format!("restic dump {id} $PWD/a/d | cmp - expected-{round}"));
    }
    site.ok("restic unlock --remove-all; restic forget --keep-last 1 --prune --max-unused 0; put \
         a/d 2 1");
    let (id, read) = site.back_up(&format!("a/d {backup}"));
    assert!(read <= 3, "{read} MiB were read");
    site.ok(&format!(
        "same {id} a/d; restic unlock --remove-all; restic check --read-data; lunfs \
         backup verify --all {backup}"
    ));
    assert_eq!(site.ok("lunfs snapshot list a/d | grep -c lunfs-backup"), "1");
}

#[test_needs(fuse, restic)]
fn every_backup_in_a_directory_restores() {
    rounds(&Site::new("directory"), "repo", CHANGES.len());
}

#[test_needs(fuse, restic)]
fn every_backup_on_a_failing_rest_server_restores() {
    let mut site = Site::new("rest");
    let (_server, port) = Server::start(|port| {
        let mut rclone = Command::new("rclone");
        rclone.args(["serve", "restic", "--user=me", "--pass=p@ss", "--config=/dev/null"]);
        rclone.arg(format!("--addr=127.0.0.1:{port}")).arg(site.fixture.0.join("served"));
        rclone
    });
    site.repository = format!("rest:http://me:p%40ss@127.0.0.1:{port}/");
    site.refused("lunfs backup list --repo $RESTIC_REPOSITORY", "command line");
    site.refused(&format!("lunfs backup list --repo rest:http://127.0.0.1:{port}"), "credentials");
    site.variables = vec![("RESTIC_REST_USERNAME", "me"), ("RESTIC_REST_PASSWORD", "p@ss")];
    rounds(&site, &format!("rest:http://127.0.0.1:{}", spoiling(port)), 2);
    assert!(ANSWERS.load(Ordering::Relaxed) > 100);
}

#[test_needs(fuse, restic, current_restic)]
fn every_backup_on_a_failing_s3_server_restores() {
    let mut site = Site::current("s3");
    site.ok("mkdir served");
    let (_server, port) = Server::start(|port| {
        let mut rclone = Command::new(format!("{}/rclone", lunfs_harness::needs::CURRENT));
        rclone.args(["serve", "s3", "--auth-key=access,secret", "--config=/dev/null"]);
        rclone.arg(format!("--addr=127.0.0.1:{port}")).arg(site.fixture.0.join("served"));
        rclone
    });
    site.repository = format!("s3:http://127.0.0.1:{port}/bucket/a+b");
    site.refused("AWS_SECRET_ACCESS_KEY=hunter2 lunfs backup init", "SignatureDoesNotMatch");
    rounds(&site, &format!("s3:http://127.0.0.1:{}/bucket/a+b", spoiling(port)), 2);
}
