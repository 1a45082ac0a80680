//! Cluster-wide `flock` and `fcntl` locks.

use std::fs::{File, OpenOptions, TryLockError};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use lunfs_harness::{Fixture, Host, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;

fn open(host: &Host, name: &str) -> File {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(host.path(name))
        .unwrap()
}

fn is_locked(file: &File) -> bool {
    match file.try_lock() {
        Ok(()) => false,
        Err(TryLockError::WouldBlock) => true,
        Err(TryLockError::Error(e)) => panic!("{e}"),
    }
}

#[test_needs(fuse)]
fn flock_holds_between_hosts_until_the_last_close() {
    let fixture = Fixture::public();
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    let (here, there) = (open(&a, "f"), open(&b, "f"));
    here.lock_shared().unwrap();
    there.try_lock_shared().unwrap();
    assert!(is_locked(&there), "the lock is shared");
    // The failed upgrade has dropped the shared lock, as on any file system.
    here.try_lock().unwrap();
    assert!(is_locked(&there));
    let second = here.try_clone().unwrap();
    drop(here);
    assert!(is_locked(&there), "it is still open");
    drop(second);
    wait_until("the lock is free", || !is_locked(&there));
    drop(there);
    fixture.unmount(a);
    fixture.unmount(b);
}

/// `fcntl` locks belong to a process. This process is a separate lock owner on each host.
#[test_needs(fuse)]
fn fcntl_locks_hold_between_hosts_until_any_close() {
    let fixture = Fixture::public();
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    let (here, there) = (open(&a, "f"), open(&b, "f"));
    let lock = FlockOperation::NonBlockingLockExclusive;
    fcntl_lock(&here, lock).unwrap();
    fcntl_lock(open(&a, "g"), lock).unwrap();
    assert_eq!(fcntl_lock(&there, lock), Err(Errno::AGAIN));
    there.try_lock().expect("flock is another kind");
    // Any close of the file releases the process's locks on it.
    drop(open(&a, "f"));
    fcntl_lock(&there, lock).unwrap();
    assert_eq!(fcntl_lock(&here, lock), Err(Errno::AGAIN));
    fcntl_lock(&there, FlockOperation::Unlock).unwrap();
    fcntl_lock(&here, lock).unwrap();
    drop((here, there));
    fixture.unmount(a);
    fixture.unmount(b);
}

/// `flock` of util-linux, which waits for the lock and then runs `sleep`.
fn spawn_waiter(host: &Host) -> Child {
    let mut command = Command::new("flock");
    command.arg(host.path("f")).args(["sleep", "100"]).stdin(Stdio::null());
    command.spawn().unwrap()
}

/// The kernel delivers no signal, not even SIGKILL, while it waits for our reply.
#[test_needs(fuse)]
fn a_process_that_waits_for_a_lock_can_be_killed() {
    let fixture = Fixture::public();
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    let here = open(&a, "f");
    here.lock().unwrap();
    for host in [&a, &b] {
        let mut child = spawn_waiter(host);
        std::thread::sleep(Duration::from_millis(300));
        assert_eq!(child.try_wait().unwrap(), None, "it waits");
        child.kill().unwrap();
        wait_until("the waiter exits", || child.try_wait().unwrap().is_some());
    }
    here.unlock().unwrap();
    let there = open(&b, "f");
    wait_until("the lock is free", || !is_locked(&there));
    drop((here, there));
    fixture.unmount(a);
    fixture.unmount(b);
}
