//! Where features meet: what is still needed stays, and a transfer keeps what a disk is.
//! `cargo xtask prove lifecycle` combines them at random.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use lunfs_harness::{Fixture, Mount, run_ok, stderr_of, wait_until};
use lunfs_needs::test_needs;

use crate::lines;

const FUNCTIONS: &str = r#"
put() { dd if=/dev/urandom of=$1 bs=1M count=$2 conv=notrunc,fsync status=none; }
disk() { lunfs disk create $1 --size $2M >&2; put $1 $2; }
replicate() { lunfs send --for $(lunfs receive --state $2) $1 | lunfs receive $2 $3 >&2; }
repository() {
    (umask 77; printf 'RESTIC_REPOSITORY=%s\nRESTIC_PASSWORD=x\n' $PWD/repo >/etc/lunfs/backup.env)
    lunfs backup init
}"#;

/// One volume at `a` and `a2`, and another at `b`.
struct Site<'f>(&'f Fixture);

impl Site<'_> {
    #[track_caller]
    fn ok(&self, line: &str) -> String {
        lines::ok(self.0, &format!("{FUNCTIONS}\n{line}"))
    }

    #[track_caller]
    fn refused(&self, line: &str, why: &str) {
        lines::refused(self.0, &format!("{FUNCTIONS}\n{line}"), why);
    }

    fn info(&self, disk: &str) -> serde_json::Value {
        lunfs_harness::json(self.0, &["disk", "info", disk])
    }

    /// Runs `meanwhile` while a line keeps a disk in a condition, and then kills the line.
    fn during(&self, line: &str, disk: &str, condition: &str, meanwhile: impl FnOnce()) {
        let mut group =
            lunfs_harness::process::start_group(&mut lines::shell(self.0, line)).unwrap();
        let holds = || self.info(disk)["conditions"].to_string().contains(condition);
        wait_until(condition, holds);
        meanwhile();
        lunfs_harness::process::kill_group(&mut group);
        wait_until("its end", || !holds());
    }
}

fn on_site(test: &str, scenario: impl FnOnce(&Site<'_>)) {
    let fixture = Fixture::new(test);
    run_ok(&fixture, &["format", "--size", "256M", "other.img"]);
    let all = [("other.img", "b"), ("volume.img", "a"), ("volume.img", "a2")];
    let _mounts = all.map(|(image, name)| Mount::new(&fixture, image, name));
    scenario(&Site(&fixture));
}

/// A prune by age once left a replica that nothing could open.
#[test_needs(fuse)]
fn a_replica_keeps_the_snapshots_that_a_promotion_may_need() {
    on_site("prune", |site| {
        site.ok("disk a/d 1; for n in 1 2 3; do put a/d 1; lunfs snapshot create a/d@$n; done");
        site.ok("for n in 2 3 1; do replicate a/d@$n b/d; done");
        for (option, said) in
            [("--dry-run", "1 would be deleted, 2 kept"), ("", "1 deleted, 2 kept")]
        {
            assert!(
                site.ok(&format!("lunfs snapshot prune b --keep-last 0 {option}")).contains(said)
            );
        }
        site.refused("lunfs disk promote b/d", "the newer 3");
        site.refused("repository; lunfs backup create b/d", "the newer 3");
        site.refused("lunfs snapshot delete --json b/d@3", r#"{"condition":"last_snapshot","#);
        site.ok("lunfs snapshot delete --force b/d@1 b/d@3");
        site.refused("lunfs disk promote b/d", "--force");
        site.ok("lunfs disk promote --force b/d; lunfs clone a/d@1 a/c; cmp a/c b/d");
    });
}

#[test_needs(fuse)]
fn no_host_takes_the_source_of_an_instant_copy_away() {
    on_site("source", |site| {
        site.ok("disk a/d 40; cp a/d wanted; lunfs disk copy --instant --rate 4K a/d b; rm a/d");
        for command in ["lunfs disk delete @", "lunfs disk move @ b/x", "lunfs disk resize @ +1M"] {
            site.refused(&command.replace('@', "a2/.lunfs/sources/*"), "source of an instant copy");
        }
        site.refused("rm -r a2/.lunfs", "busy");
        site.ok("lunfs restart b; lunfs disk fill --full-speed b/d; cmp wanted b/d");
        wait_until("its release", || site.ok("ls a/.lunfs/sources").is_empty());
    });
}

#[test_needs(fuse, qemu)]
fn an_image_is_not_parted_from_its_backing_file() {
    on_site("backing", |site| {
        site.ok("lunfs disk mark a; disk a/base 1; disk b/base 1");
        site.ok("qemu-img create -f qcow2 -b base -F raw a/vm; qemu-img convert a/vm wanted");
        for command in [
            "move a/vm b",
            "copy a/vm b",
            "copy --instant a/vm b",
            "move a/base b/x",
            "delete a/base",
        ] {
            site.refused(&format!("lunfs disk {command}"), "backing or data file");
        }
        assert!(stderr_of(&lines::run(site.0, "lunfs send a/vm")).contains("lacks base"));
        let files = site.ok("echo $(find a b -type f ! -path '*/.lunfs/pool/*' | sort)");
        assert_eq!(files, "a/base a/vm b/base");
        site.during("sleep 999 | qemu-io a/vm", "a/base", "vm_reads", || {
            site.refused("rm a2/base", "busy");
            site.refused("lunfs disk resize --shrink a2/base 4K", "backing or data file");
        });
        site.ok("qemu-img create -f qcow2 b/scratch 1M");
        site.ok("{ until [ -s out ]; do sleep .1; done; rm b/scratch; } | qemu-io b/scratch >out");
        site.ok("test ! -e b/scratch");
        site.ok("rm b/base; for d in vm base; do lunfs disk move --force a/$d b; done");
        site.ok("qemu-img compare wanted b/vm");
    });
}

#[test_needs(fuse)]
fn a_disk_stays_while_it_is_read_and_a_killed_reader_leaves_nothing() {
    on_site("readers", |site| {
        site.ok("repository; disk a/d 8");
        for line in ["lunfs backup create --rate 4K a/d", "lunfs send a/d | sleep 999"] {
            site.during(line, "a/d", "snapshot_read", || {
                site.refused("rm a2/d", "busy");
                site.refused("lunfs disk move a2/d b", "reads a snapshot");
            });
            wait_until("its snapshot goes", || site.info("a/d")["snapshots"][0].is_null());
        }
        for end in ["lunfs disk delete b/d.partial", "mv a/d a/e; lunfs disk copy a/d b --abort"] {
            assert!(site.info("a/d")["snapshots"][0].is_null());
            site.during("lunfs disk copy --rate 4K a/d b", "a/d", "snapshot_read", || {});
            site.ok(&format!("lunfs clone a/d a/.lunfs-reader-of-a-crash; {end}"));
        }
        assert_eq!(site.ok("find a b -type f ! -path '*/.lunfs/pool/*'"), "a/e");
    });
}

/// Each block once took 256 KiB, which filled the volume.
#[test_needs(fuse)]
fn every_transfer_keeps_sparseness_owner_time_and_sharing() {
    on_site("traits", |site| {
        site.ok("repository; lunfs disk create a/t --size 16M; lunfs clone a/t a/d");
        site.ok("for n in $(seq 0 63); do echo x | dd of=a/d bs=256K seek=$n conv=notrunc; done");
        site.ok("chown 7:8 a/d; chmod 660 a/d; setfattr -n user.k -v v a/d; lunfs disk share a/d");
        site.ok("touch -d 2020-02-02 a/d; cp a/d wanted; lunfs backup create a/d");
        let traits = |disk: &str| {
            let line =
                format!("stat -c '%u %g %a %y' {disk}; getfattr --only-values -n user.k {disk}");
            (site.ok(&line), site.info(disk)["multi_writer"].take())
        };
        let before = traits("a/d");
        for line in TRANSFERS {
            site.ok(&format!("{line}; lunfs disk fill b/d; cmp wanted b/d"));
            assert_eq!(traits("b/d"), before, "{line}");
            assert!(site.info("b/d")["referenced"].as_u64().unwrap() < 300 << 10, "{line}");
            site.ok("rm b/d");
        }
    });
}

const TRANSFERS: [&str; 6] = [
    "lunfs disk copy a/d b",
    "lunfs disk copy --instant a/d b",
    "replicate a/d b/d --promote",
    "lunfs backup restore $PWD/a/d --to b",
    "lunfs backup restore $PWD/a/d --to b --instant",
    "lunfs snapshot prune a/d --prefix lunfs-backup- --keep-last 0; lunfs disk move a/d b",
];

#[test_needs(fuse)]
fn every_transfer_keeps_a_disk_thick() {
    on_site("thick", |site| {
        site.ok("repository; lunfs disk create a/d --size 8M --provision thick; put a/d 1");
        site.ok("lunfs backup create a/d");
        for line in TRANSFERS {
            site.ok(line);
            assert_eq!(site.info("b/d")["thick"], true, "{line}");
            wait_until(line, || site.info("b/d")["allocated"].as_u64() >= Some(8 << 20));
            site.ok("rm b/d");
        }
    });
}

#[test_needs(fuse)]
fn a_transfer_that_does_not_fit_leaves_room_for_others() {
    on_site("room", |site| {
        site.ok("disk a/d 16; lunfs snapshot create a/d@1; put a/d 16");
        site.ok(
            "while [ $(stat -f -c %a b) -gt 7500 ]; do fallocate -l $((n += 2))M b/ballast; done",
        );
        let send = "lunfs send --snapshots a/d 2>/dev/null | lunfs receive b/d";
        for line in ["lunfs disk copy --snapshots a/d b", "lunfs disk move a/d b", send] {
            site.refused(&format!("{line} --json"), r#""kind":"no_space""#);
            assert_eq!(site.ok("ls -AI .lunfs b"), "ballast", "{line}");
            wait_until(line, || site.info("a/d")["snapshots"][1].is_null());
        }
        site.refused(&format!("{send} --force"), "d.partial");
        site.refused(
            "repository; lunfs backup create a/d; lunfs backup restore $PWD/a/d --to b/r",
            "may not fit",
        );
        site.ok("put b/other 4");
    });
}

#[test_needs(fuse)]
fn a_replica_is_moved_and_backed_up_and_follows_a_disk_that_replaces_its_original() {
    on_site("replica", |site| {
        site.ok("repository; disk a/d 2; lunfs snapshot create a/d@1; replicate a/d@1 a/r");
        let said = site.ok("lunfs disk move a/r b; lunfs backup create b/r; cp a/d first");
        assert!(
            said.contains(&site.info("a/d")["snapshots"][0]["created"].as_str().unwrap()[..19])
        );
        site.ok("lunfs backup restore $PWD/b/r --to a/trial; cmp first a/trial");
        site.refused("replicate a/trial b/r", "--new-source");
        site.ok("lunfs backup create a/d; lunfs rm a/d; lunfs backup restore $PWD/a/d");
        site.ok("put a/d 1");
        site.ok("lunfs snapshot create a/d@2; replicate a/d@2 b/r; disk a/e 3");
        site.refused("lunfs send a/e | head -c 2M | lunfs receive --new-source b/r", "truncated");
        assert_eq!(site.info("b/r")["serial"], site.info("a/d")["serial"]);
        site.ok("replicate a/e b/r --new-source; lunfs disk promote b/r; cmp a/e b/r");
        site.ok("for n in 1 2; do lunfs clone b/r@$n b/$n; done; cmp first b/1; cmp a/d b/2");
    });
}

#[test_needs(fuse)]
fn an_archived_disk_moves_with_its_pin_and_without_its_data() {
    on_site("archived", |site| {
        site.ok("repository; disk a/d 8; cp a/d wanted; lunfs archive --idle 0s a/d");
        site.ok("lunfs snapshot create a/d@s; lunfs disk move a/d b; lunfs unmount a");
        let (moved, pins) = (site.info("b/d"), || site.ok("ls repo/snapshots | wc -l"));
        assert!(
            moved["source_state"] == "archived" && moved["referenced"].as_u64() < Some(3 << 20)
        );
        assert_eq!(pins(), "2");
        site.ok("lunfs disk fill b/d; cmp wanted b/d; lunfs clone b/d@s b/s; cmp wanted b/s");
        wait_until("its pin goes", || pins() == "1");
    });
}

#[test_needs(fuse)]
fn a_disk_that_runs_from_an_instant_restore_is_backed_up_without_fetching_it() {
    on_site("instant", |site| {
        site.ok("repository; disk a/d 24; lunfs backup create a/d");
        site.ok("lunfs backup restore $PWD/a/d --to b --instant --rate 4K");
        for change in [
            "echo x 1<>$d; truncate -s $((20 * 1048576 - 512)) $d; truncate -s 24M $d",
            "echo y | dd of=$d bs=1M seek=9 conv=notrunc",
        ] {
            site.ok(&format!("for d in a/d b/d; do {change}; done; lunfs backup create b/d"));
            site.ok("lunfs backup restore $PWD/b/d --to a/r; cmp a/d a/r; rm a/r");
        }
        assert_eq!(site.info("b/d")["source_state"], "filling");
    });
}

/// The old path once showed the moved disk in place of the next one of that name.
#[test_needs(fuse)]
fn a_file_export_at_its_default_path_follows_a_move() {
    on_site("export", |site| {
        site.ok("disk a/d 1; lunfs export file a/d; lunfs disk move a/d b; disk a/d 1");
        site.ok("lunfs export file a/d; for d in a/d b/d; do cmp $d /run/lunfs-disks$PWD/$d; done");
    });
}

#[test_needs(fuse)]
fn a_job_whose_result_cannot_be_saved_is_not_lost() {
    on_site("job", |site| {
        site.ok("mkdir -p /run/lunfs/jobs; mount -t tmpfs -o size=4k none /run/lunfs/jobs");
        let id = site.ok("lunfs disk create a/d --size 1M --provision thick --no-wait");
        site.ok(&format!("lunfs job wait {id}; lunfs job wait {id}"));
    });
}

/// The snapshot of the new source passed for the replica's own, and the next one was built on that.
#[test_needs(fuse)]
fn a_replica_with_a_new_source_builds_on_none_of_its_old_snapshots() {
    on_site("inherited", |site| {
        site.ok("repository; disk a/o 2; lunfs backup create a/o");
        site.ok("lunfs backup mount --writable $PWD/a/o a/d; lunfs snapshot create a/d@1");
        site.ok("replicate a/d@1 b/d; mv repo/data lost; lunfs restart a");
        site.ok("lunfs disk fill --give-up a/d; lunfs snapshot create a/d@2");
        site.refused(
            "lunfs send --snapshots a/d@2 | lunfs receive --new-source b/d",
            "another snapshot",
        );
        site.refused("lunfs send -i 1 a/d@2 | lunfs receive b/d", "lacks the snapshot");
        site.ok("replicate a/d@2 b/d --promote; cmp a/d b/d");
    });
}

#[test_needs(fuse)]
fn an_abort_spares_the_only_disk_that_is_left_of_a_move() {
    on_site("only", |site| {
        site.ok("disk a/d 1; cp a/d wanted");
        site.refused("exec 3<>a/d; lunfs disk move a/d b", "is unfinished");
        site.refused("rm a/d; lunfs disk move a/d b --abort", "the only copy");
        site.ok("lunfs disk promote --force b/d.partial; cmp wanted b/d.partial");
    });
}
