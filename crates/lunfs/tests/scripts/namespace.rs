//! Runs a test in a mount namespace that looks like a machine of its own: it has no other lunfs
//! mounts, an empty `/run`, and a group `lunfs` in its `/etc/group`.

use std::fs;
use std::process::Command;

use lunfs_harness::{Fixture, stderr_of};
use rustix::mount::UnmountFlags;

/// The ID of the group `lunfs`.
pub const GROUP: u32 = 61_235;
/// The fixture and the program, where every user can reach them.
pub const DIR: &str = "/run/fixture";
pub const PROGRAM: &str = "/run/program";
/// Names the namespace of the outer process.
const OUTER: &str = "LUNFS_TEST_OUTER_NAMESPACE";

/// Runs the calling test again in a new namespace, and `body` only there.
pub fn isolated(body: impl FnOnce(&Fixture)) {
    let test = std::thread::current().name().unwrap().to_owned();
    let namespace = fs::read_link("/proc/self/ns/mnt").unwrap();
    let Some(outer) = std::env::var_os(OUTER) else {
        let fixture = Fixture::new(&test.replace("::", "-"));
        let mut again = Command::new("unshare");
        again.args(["--mount", "--propagation=private"]).arg(std::env::current_exe().unwrap());
        again.args(["--exact", &test]).env(OUTER, namespace).current_dir(&fixture.0);
        again.env("LUNFS_HOOKS", format!("{DIR}/hooks"));
        again.env("LUNFS_HOOK_QUEUES", format!("{DIR}/state/queues"));
        let output = again.output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        return assert!(report.contains("ok. 1 passed"), "{report}{}", stderr_of(&output));
    };
    assert_ne!(namespace, outer);
    // These copies would keep the mounts of other tests busy.
    while let Some(mount) = lunfs_host::control::lunfs_mounts().unwrap().pop() {
        rustix::mount::unmount(&mount.point, UnmountFlags::DETACH).unwrap();
    }
    let script = format!(
        "mount -t tmpfs -o mode=755 tmpfs /run && echo lunfs:x:{GROUP}: > /run/group && \
         mount --bind /run/group /etc/group && mkdir {DIR} && chmod 755 . && \
         mount --bind . {DIR} && touch {PROGRAM} /run/fstab && mount --bind \"$0\" {PROGRAM} && \
         if [ -e /etc/fstab ]; then mount --bind /run/fstab /etc/fstab; fi"
    );
    let made = Command::new("sh").args(["-c", &script, env!("CARGO_BIN_EXE_lunfs")]).status();
    assert!(made.unwrap().success());
    body(&Fixture(DIR.into()));
}
