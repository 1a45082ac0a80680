//! Volumes of one slot, failing system calls and child processes for the tests of this crate.

use std::future::Future;
use std::io::Read;
use std::os::unix::fs::FileExt as _;
use std::process::{Child, Command, Stdio};

use lunfs_format::{
    Geometry, Heartbeat, HeartbeatState, Incarnation, SUPERBLOCK_COPIES, SlotNo, Superblock,
    Timing, VolumeId,
};
pub use lunfs_harness::{LoopDevice, Scratch};

use crate::sys::identity::{identity, process_start};

/// A superblock of a volume labelled `ds1`.
pub fn superblock(volume: VolumeId, geometry: Geometry) -> Superblock {
    Superblock {
        volume,
        identity: volume,
        label: "ds1".into(),
        compat: 0,
        ro_compat: 0,
        incompat: 0,
        logical_block: geometry.logical_block,
        group_blocks: geometry.group_blocks,
        slot_count: geometry.slot_count,
        volume_blocks: geometry.volume_blocks,
        group_count: geometry.group_count,
        groups_start: geometry.groups_start,
        root: geometry.groups_start.plus(2),
        root_birth: 1,
        created_seconds: 1,
        hash_key: [3; 16],
        device_identity: None,
        timing: Timing::FAST,
        geometry_epoch: 1,
    }
}

/// An image that contains only a superblock and one slot.
pub fn volume(volume: VolumeId, geometry: Geometry, heartbeat: &Heartbeat) -> Scratch {
    let scratch = Scratch::image("volume", 1 << 30);
    let (file, at) = (scratch.open(), SUPERBLOCK_COPIES[0]);
    file.write_all_at(superblock(volume, geometry).encode(at).as_slice(), at.offset()).unwrap();
    file.write_all_at(&heartbeat.encode(volume)[..], geometry.slot_offset(heartbeat.slot)).unwrap();
    scratch
}

/// The heartbeat of a process on this machine.
pub fn heartbeat_of(slot: SlotNo, pid: u32) -> Heartbeat {
    let us = identity(false).unwrap();
    Heartbeat {
        state: HeartbeatState::Live,
        name: "victim".into(),
        run: us.run,
        boot: us.boot,
        machine: us.machine,
        pid,
        pid_start: process_start(pid).ok().flatten().unwrap_or(1),
        pid_namespace: us.pid_namespace,
        timing: Timing::FAST,
        ..Heartbeat::free(slot, Incarnation(1), 1)
    }
}

/// Makes `fdatasync` fail with EIO in this thread and its future children. io_uring is unaffected.
pub fn fail_flushes() {
    fail_syscall(libc::SYS_fdatasync, libc::EIO);
}

/// Runs `work` on a thread in which `call` fails with `error`.
pub fn with_failing<T: Send>(call: libc::c_long, error: i32, work: impl FnOnce() -> T + Send) -> T {
    let failing = || {
        fail_syscall(call, error);
        work()
    };
    std::thread::scope(|scope| scope.spawn(failing).join().expect("the work does not panic"))
}

/// The user of [`as_nobody`].
pub const NOBODY: u32 = 65534;

/// Runs `work` on a thread without privileges.
pub fn as_nobody<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let unprivileged = || {
        let nobody = rustix::process::Uid::from_raw(NOBODY);
        rustix::thread::set_thread_uid(nobody).expect("the test runs as root");
        work()
    };
    std::thread::scope(|scope| scope.spawn(unprivileged).join().expect("the work does not panic"))
}

/// Runs `work` on a thread that can open no file.
pub fn without_descriptors<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    with_failing(libc::SYS_openat, libc::EMFILE, work)
}

/// Makes a system call fail with `error` in this thread and its future children.
pub fn fail_syscall(call: libc::c_long, error: i32) {
    let step = |code: u32, jf: u8, k: u32| libc::sock_filter {
        code: u16::try_from(code).expect("a small number"),
        jt: 0,
        jf,
        k,
    };
    let number = u32::try_from(call).expect("a small number");
    let error = libc::SECCOMP_RET_ERRNO | error.unsigned_abs();
    let mut filter = [
        // The system call number is the first field of `seccomp_data`.
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, number),
        step(libc::BPF_RET | libc::BPF_K, 0, error),
        step(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let len = u16::try_from(filter.len()).expect("a small number");
    let program = libc::sock_fprog { len, filter: filter.as_mut_ptr() };
    // SAFETY: takes no pointer; it forbids this thread to gain privileges.
    let no_new_privs = unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) };
    let mode = libc::SECCOMP_MODE_FILTER;
    // SAFETY: the program and the filter it points to are valid for the whole call.
    let set = unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) };
    assert_eq!((no_new_privs, set), (0, 0), "seccomp is unavailable");
}

/// Runs the test `name` of this crate again as a process of its own, with `LUNFS_CHILD` set to
/// `argument`. The test must do the child's part when it finds that set, see `child_argument`.
pub fn spawn_child(name: &str, argument: &str) -> Child {
    let program = std::env::current_exe().expect("a test has a program");
    let mut command = Command::new(program);
    command.args(["--exact", name, "--nocapture", "--test-threads=1"]).env("LUNFS_CHILD", argument);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    command.spawn().expect("a test can run itself")
}

/// In a process made by `spawn_child`: its argument.
pub fn child_argument() -> Option<String> {
    std::env::var("LUNFS_CHILD").ok()
}

/// In a child: sends a line to the parent.
pub fn signal_parent(word: &str) {
    eprintln!("{word}");
}

/// Waits for a line from the child that starts with `word`, and returns it.
pub fn wait_for_child(child: &mut Child, word: &str) -> String {
    let stderr = child.stderr.as_mut().expect("piped");
    let mut line = Vec::new();
    let mut byte = [0];
    while stderr.read(&mut byte).expect("a pipe can be read") == 1 {
        if byte != *b"\n" {
            line.push(byte[0]);
            continue;
        }
        let text = String::from_utf8_lossy(&line).into_owned();
        if text.starts_with(word) {
            return text;
        }
        eprintln!("child: {text}");
        line.clear();
    }
    panic!("the child exited without sending {word:?}");
}

/// Runs a future of the core on a runtime like the real one.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let local = tokio::task::LocalSet::new();
    local.block_on(&runtime.expect("a runtime can be made"), future)
}
