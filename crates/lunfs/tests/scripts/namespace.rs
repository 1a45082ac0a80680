//! Gives the namespace of a test an empty `/run`, and a group `lunfs` in its `/etc/group`.

use std::process::Command;

use lunfs_harness::Fixture;

/// The ID of the group `lunfs`.
pub const GROUP: u32 = 61_235;
/// The fixture and the program, where every user can reach them.
pub const DIR: &str = "/run/fixture";
pub const PROGRAM: &str = "/run/program";

/// Runs `body` in a fixture at [`DIR`], which has the hooks and their queues, too.
pub fn with_group(body: impl FnOnce(&Fixture)) {
    let fixture = Fixture::new(&std::thread::current().name().unwrap().replace("::", "-"));
    let script = format!(
        "mount -t tmpfs -o mode=755 tmpfs /run && echo lunfs:x:{GROUP}: > /run/group && \
         mount --bind /run/group /etc/group && mkdir {DIR} && chmod 755 . && \
         mount --bind . {DIR} && touch {PROGRAM} /run/fstab && mount --bind \"$0\" {PROGRAM} && \
         if [ -e /etc/fstab ]; then mount --bind /run/fstab /etc/fstab; fi"
    );
    std::env::set_current_dir(&fixture.0).unwrap();
    let made = Command::new("sh").args(["-c", &script, env!("CARGO_BIN_EXE_lunfs")]).status();
    assert!(made.unwrap().success());
    // SAFETY: the test is alone in its process, and has started no thread yet.
    unsafe {
        std::env::set_var("LUNFS_HOOKS", format!("{DIR}/hooks"));
        std::env::set_var("LUNFS_HOOK_QUEUES", format!("{DIR}/state/queues"));
    }
    body(&Fixture(DIR.into()));
}
