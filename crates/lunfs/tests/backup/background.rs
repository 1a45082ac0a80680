//! `--no-wait` of the commands that move data themselves.

use lunfs_needs::test_needs;

use super::site::Site;

/// The disks `a/d` and `a/e` have 8 MiB of data each.
fn site(test: &str) -> Site {
    let site = Site::new(test);
    site.ok("for d in a/d a/e; do lunfs disk create $d --size 8M; put $d 0 2048; done");
    site
}

#[test_needs(fuse)]
fn a_copy_outlives_its_caller_and_resumes_after_a_cancellation_or_a_kill() {
    let site = site("worker");
    let copy = "lunfs disk copy a/d a/c --no-wait";
    site.run(&format!("setsid -w sh -c '{copy} --rate 1K >id; kill -KILL 0'"));
    assert_eq!(site.run("lunfs job wait $(cat id) --timeout 500ms").status.code(), Some(2));
    site.ok("lunfs job list a | grep \"part of $(cat id)\"; lunfs job cancel $(cat id)");
    site.refused("lunfs job wait $(cat id)", "was cancelled");
    site.ok(&format!("{copy} --rate 1K >id; pkill -KILL -f \"worker-of $(cat id)\""));
    site.refused("lunfs job wait $(cat id)", "its process ended early");
    site.ok("! lunfs job wait $(lunfs job list a | grep \"part of $(cat id)\" | cut -c1-12)");
    assert!(site.ok(&format!("lunfs job wait $({copy}); cmp a/d a/c")).contains("is a copy of"));
}

#[test_needs(fuse)]
fn a_refusal_reaches_the_caller_as_it_does_in_the_foreground() {
    let site = site("refusal");
    for line in [
        "disk copy a/d a/e",
        "disk move a/none a/f",
        "disk create a/f --from none",
        "send a/d --output a/e",
        "backup restore none",
    ] {
        let [waiting, detached] =
            ["", "--no-wait"].map(|option| site.run(&format!("lunfs {line} --json {option}")));
        assert_eq!((waiting.status.code(), &waiting), (Some(1), &detached), "{line}");
    }
    site.refused("echo | lunfs receive a/r --no-wait", "needs the stream in a file");
    assert_eq!(site.ok("lunfs job list --json"), r#"{"jobs":[]}"#);
}

/// The first job of the daemon is done in both cases.
#[test_needs(fuse)]
fn a_job_is_done_only_if_its_whole_command_has_succeeded() {
    let site = site("whole");
    site.ok("init; lunfs backup create --each a/d a/none --no-wait >id");
    site.refused("lunfs job wait $(cat id)", "1 of 2 backups have failed");
    site.ok("lunfs backup create a/e a/d; mkdir a/to
        lunfs job wait $(lunfs backup restore a/e --to a/to --rate 8M --no-wait)
        cmp a/d a/to/d; cmp a/e a/to/e");
}

#[test_needs(fuse)]
fn a_cancelled_job_begins_no_further_backup() {
    let site = site("cancelled");
    site.ok("init; lunfs disk create a/empty --size 1M
        lunfs job cancel $(lunfs backup create --each a/d a/empty --rate 1K --no-wait)");
    assert_eq!(site.ok("lunfs backup list --json; ls repo/locks"), r#"{"backups":[]}"#);
}

#[test_needs(fuse)]
fn a_backup_keeps_its_id_over_a_restart_of_the_daemon() {
    let site = site("restarted");
    site.ok("init; id=$(lunfs backup create a/d --rate 2M --no-wait)
        lunfs restart a; lunfs job wait $id
        lunfs backup restore a/d --to a/r; cmp a/d a/r");
}

#[test_needs(fuse, qemu)]
fn images_and_streams_arrive_in_the_background() {
    let site = site("streams");
    site.ok("gzip -1 <a/d >d.gz; lunfs job wait $(lunfs disk create a/i --from d.gz --no-wait)
        lunfs job wait $(lunfs send a/i --output stream --no-wait)
        lunfs job wait $(lunfs receive a/r --promote --no-wait <stream); cmp a/d a/r
        lunfs job cancel $(lunfs send a/d --output cut --rate 1K --no-wait); ! ls cut*");
}

#[test_needs(fuse)]
fn a_cancellation_waits_for_restic() {
    let site = site("pruning");
    site.ok(r"init; mkdir bin
        printf '#!/bin/sh\ntouch began; sleep 5; touch ended' >bin/restic; chmod +x bin/restic
        LUNFS_KEEP=--keep-last=1 lunfs backup create --each a/d a/e --prune --no-wait >id");
    lunfs_harness::wait_until("restic", || site.fixture.0.join("began").exists());
    site.ok("lunfs job cancel $(cat id); test -e ended");
}

/// The copy slept for its rate, here for a quarter of an hour, and passed for running meanwhile.
#[test_needs(fuse)]
fn a_slow_copy_fails_when_the_daemon_of_its_target_dies() {
    let site = site("died");
    let mut b = site.fixture.mount("b");
    site.ok("lunfs disk copy a/d b/c --rate 1K --no-wait >id");
    lunfs_harness::wait_until("the copy", || {
        site.ok("lunfs job info $(cat id)").contains("copying")
    });
    b.kill();
    site.refused("lunfs job wait $(cat id) --timeout 2min", "has failed");
}

#[test_needs(fuse)]
fn a_stream_for_a_promoted_disk_does_not_just_advise_its_demotion() {
    let site = site("promoted");
    site.ok("lunfs send a/d --output stream; lunfs receive a/r --promote <stream");
    for option in ["", "--no-wait"] {
        site.refused(&format!("lunfs receive a/r {option} <stream"), "it has the newer data");
    }
}
