//! Backups as sources: instant restores, mounts and archives.

use lunfs_harness::{json, problems, wait_until};
use lunfs_needs::test_needs;

use super::site::Site;

const DISK: &str = "init; mkdir a/vms; lunfs disk create a/vms/d --size 30M
put a/vms/d 0 1500; put a/vms/d 20 700; chown 7:8 a/vms/d; cp a/vms/d expected";
const PINS: &str = "restic snapshots --tag lunfs-pin --json | grep -o '\"short_id\"' | wc -l";
/// Leaves only the pins.
const PRUNE: &str = r#"all=$(restic snapshots --json | sed 's/"short_id"/\n/g')
restic forget $(echo "$all" | sed -n '/lunfs-pin/!s/.*"id":"\([0-9a-f]*\)".*/\1/p')
restic forget --keep-last 1 --keep-daily 7 --prune --max-unused 0; restic check --read-data"#;

#[test_needs(fuse, restic, qemu)]
fn an_instant_restore_keeps_its_writes_across_a_takeover_and_a_prune() {
    let site = Site::new("instant");
    let mut b = site.fixture.mount("b");
    site.ok(&format!("{DISK}; lunfs export nbd a/vms/d --socket s"));
    let boot = "qemu-io -f raw nbd:unix:s -c 'read 0 512' -c 'read 21M 4k' -c 'write -P 0 29M 4k'";
    site.ok(&format!("{boot}; until lunfs unexport s; do sleep .1; done"));
    let (id, _) = site.back_up("a/vms/d");
    let restore = format!("lunfs backup restore {id} --to b/e --instant --rate 1K");
    site.ok(&format!(
        "{restore}; {restore}; [ $(lunfs disk serial a/e) = $(lunfs disk serial a/vms/d) ]"
    ));
    let absent = || site.ok("lunfs disk map b/e | awk '/absent/ { print $1 / 2^20 }'");
    wait_until("the boot trace", || absent().lines().any(|start| start == "22"));
    site.ok(
        "for d in expected b/e; do echo x | dd of=$d bs=1 seek=5000000 conv=notrunc,fsync; done",
    );
    b.kill();
    site.ok(&format!("{PRUNE}; [ $(stat -c %u:%g a/e) = 7:8 ]; cmp expected a/e"));
    site.ok("timeout 300 lunfs disk fill a/e --full-speed");
    wait_until("the release", || site.ok(&format!("{PINS}; ls /run/lunfs/sources")) == "0");
    site.ok("rm -r repo; cmp expected a/e");
}

#[test_needs(fuse, restic)]
fn a_mounted_backup_takes_no_space_and_no_write_reaches_the_repository() {
    let site = Site::new("mount");
    site.ok(DISK);
    let (id, _) = site.back_up("a/vms/d");
    site.ok(&format!("lunfs backup mount {id} a/r; lunfs backup mount {id} a/w --writable"));
    site.refused("put a/r 0 1", "a/r");
    site.ok("cmp expected a/r; put a/w 1 1; cmp -i 2M expected a/w");
    site.refused("cmp expected a/w", "");
    site.ok("cmp expected a/r; tar -cSf t a/r; tar -xOf t | cmp - expected");
    let found = json(&site.fixture, &["disk", "info", "a/r"]);
    assert!(found["kept"].as_u64().unwrap() < 1 << 16);
    assert_eq!(found["source_state"], "mounted-read-only");
    assert_eq!(site.ok(&format!("{PINS}; lunfs rm a/r >&2; rm a/w")), "2");
    wait_until("the release", || site.ok(PINS) == "0");
}

#[test_needs(fuse, restic, qemu)]
fn an_archived_disk_is_recalled_by_its_next_vm_across_forget_and_prune() {
    let site = Site::new("archive");
    site.ok(&format!(
        "{DISK}; lunfs clone a/vms/d a/vms/new; lunfs disk create a/vms/kept --size 1M"
    ));
    site.ok("lunfs snapshot create a/vms/kept@s");
    site.ok("touch -d '100 days ago' a/vms/d a/vms/kept a/vms/plain");
    site.ok("put a/vms/new 0 7680; lunfs backup create --each a/vms/d a/vms/new");
    site.refused("lunfs archive a --idle 90d", "a recall must find");
    let describe = "stat -c '%s %Y %u' a/vms/d; lunfs disk serial a/vms/d";
    let before = site.ok(&format!("configure; lunfs archive -n a --idle 90d >&2; {describe}"));
    let said = site.ok("lunfs archive a --idle 90d");
    for part in ["d is archived", "kept stays: it has snapshots", "new stays: it was written"] {
        assert!(said.contains(part), "{said}");
    }
    let state = || json(&site.fixture, &["disk", "info", "a/vms/d"]);
    site.ok("mv repo away; ls -l a/vms; du a/vms; lunfs ls a --space; qemu-img info a/vms/d");
    site.ok("mv away repo");
    let (id, read) = site.back_up("a/vms/d");
    site.ok(&format!(
        "restic dump {id} $PWD/a/vms/d | cmp - expected; cmp expected a/vms/d; {PRUNE}"
    ));
    assert_eq!(
        (read, site.ok(describe), &state()["source_state"]),
        (0, before, &"archived".into())
    );
    assert!(state()["kept"].as_u64().unwrap() <= 2 << 20);
    site.ok("lunfs backup restore $PWD/a/vms/d --to a/again; cmp expected a/again");
    site.ok("qemu-io -f raw a/vms/d -c 'read 0 512'");
    wait_until("the recall", || site.ok(PINS) == "0");
    site.ok("cmp expected a/vms/d");
    let (id, _) = site.back_up("a/vms/d");
    site.ok(&format!(
        "restic dump {id} $PWD/a/vms/d | cmp - expected; rm -r repo; cmp expected a/vms/d"
    ));
    assert!(problems(&site.fixture, "a").iter().all(|code| !code.starts_with("fill")));
}
