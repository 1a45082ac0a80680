//! The kernel's cache of names and attributes: it saves requests, and never shows outdated state.

use std::fs::{self, File, Permissions};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use lunfs_core::CACHE_TIME;
use lunfs_harness::process::is_stopped;
use lunfs_harness::{Fixture, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::{Signal, kill_process};

/// The names in a directory with their sizes and modes, as `ls -l` gets them.
fn long_listing(dir: &Path) -> Vec<(PathBuf, u64, u32)> {
    let describe = |entry: std::io::Result<fs::DirEntry>| {
        let entry = entry.unwrap();
        let metadata = entry.metadata().unwrap();
        (entry.file_name().into(), metadata.len(), metadata.mode())
    };
    fs::read_dir(dir).unwrap().map(describe).collect()
}

/// The sizes of the files that the tests use, without a listing.
fn sizes(dir: &Path) -> [Option<(u64, u32, u64)>; 4] {
    let stat = |name| fs::metadata(dir.join(name)).ok();
    ["f", "g", "sub/f", "sub/g"]
        .map(|name| stat(name).map(|file| (file.len(), file.mode(), file.nlink())))
}

/// A step in a directory with the files "f" and "sub/g".
type Probe = fn(&Path) -> std::io::Result<()>;

/// Each case is a step on the host that caches, then one on another host.
const CASES: [(Probe, Probe); 11] = [
    (|_| Ok(()), |dir| fs::write(dir.join("g"), "new")),
    (|_| Ok(()), |dir| fs::write(dir.join("f"), "longer than before")),
    (|_| Ok(()), |dir| fs::remove_file(dir.join("f"))),
    (|_| Ok(()), |dir| fs::rename(dir.join("f"), dir.join("g"))),
    (|_| Ok(()), |dir| fs::rename(dir.join("sub/g"), dir.join("f"))),
    (|_| Ok(()), |dir| fs::rename(dir.join("sub"), dir.join("moved"))),
    (|_| Ok(()), |dir| fs::hard_link(dir.join("f"), dir.join("sub/f"))),
    (|_| Ok(()), |dir| fs::set_permissions(dir.join("f"), Permissions::from_mode(0o400))),
    (|dir| fs::rename(dir.join("f"), dir.join("sub/f")), |dir| fs::remove_file(dir.join("sub/f"))),
    (|dir| fs::hard_link(dir.join("f"), dir.join("g")), |dir| fs::remove_file(dir.join("g"))),
    (|dir| exchange(&dir.join("f"), &dir.join("sub/g")), |dir| fs::remove_file(dir.join("f"))),
];

fn exchange(one: &Path, other: &Path) -> std::io::Result<()> {
    Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
}

#[test_needs(fuse)]
fn a_change_on_one_host_is_seen_at_once_by_the_host_that_had_cached_it() {
    let fixture = Fixture::public();
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    for (index, (local, remote)) in CASES.iter().cycle().take(2 * CASES.len()).enumerate() {
        let [on_a, on_b] = [&a, &b].map(|host| host.path(&index.to_string()));
        fs::create_dir_all(on_a.join("sub")).unwrap();
        fs::write(on_a.join("f"), "old").unwrap();
        fs::write(on_a.join("sub/g"), "other").unwrap();
        long_listing(&on_a);
        local(&on_a).unwrap();
        let before = sizes(&on_a);
        std::thread::scope(|scope| {
            let changing = scope.spawn(|| remote(&on_b).unwrap());
            // In the second pass, the cache is in use during the change.
            while index >= CASES.len() && !changing.is_finished() {
                sizes(&on_a);
                std::thread::yield_now();
            }
        });
        let after = sizes(&on_a);
        assert_ne!(after, before, "case {index}");
        assert_eq!((after, long_listing(&on_a)), (sizes(&on_b), long_listing(&on_b)), "{index}");
    }
    fixture.unmount(a);
    fixture.unmount(b);
}

/// Whether the first page of the file is in memory.
fn is_cached(file: &File) -> bool {
    let (mut is_resident, null) = (0, std::ptr::null_mut());
    // SAFETY: the mapping is private to this function and never accessed; `mincore` writes one byte
    // for its one page.
    unsafe {
        let page = libc::mmap(null, 1, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), 0);
        assert_eq!(libc::mincore(page, 1, &raw mut is_resident), 0);
        libc::munmap(page, 1);
    }
    is_resident & 1 == 1
}

#[test_needs(fuse)]
fn pages_outlive_a_close_only_until_the_file_may_have_changed() {
    let fixture = Fixture::public();
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    for (index, writer) in [&a, &b].into_iter().enumerate() {
        let path = a.path(&index.to_string());
        fs::write(&path, [1; 8192]).unwrap();
        let modified = fs::metadata(&path).unwrap().modified().unwrap();
        // The daemon learns of a close asynchronously.
        let is_kept = (0..1000).any(|_| {
            assert_eq!(fs::read(&path).unwrap(), [1; 8192]);
            is_cached(&File::open(&path).unwrap())
        });
        assert!(is_kept);
        // The kernel sees no difference in the attributes.
        let file = File::options().write(true).open(writer.path(&index.to_string())).unwrap();
        file.write_all_at(&[2; 8192], 0).unwrap();
        file.set_modified(modified).unwrap();
        drop(file);
        assert_eq!(fs::read(&path).unwrap(), [2; 8192]);
    }
    fixture.unmount(a);
    fixture.unmount(b);
}

/// Runs `call` on a thread; the receiver gets a message when it has returned.
fn spawn(call: impl FnOnce() + Send + 'static) -> Receiver<()> {
    let (done, is_done) = channel();
    std::thread::spawn(move || {
        call();
        done.send(()).unwrap();
    });
    is_done
}

#[test_needs(fuse)]
fn a_stopped_daemon_is_not_needed_for_a_cached_stat_until_the_grant_expires() {
    let fixture = Fixture::public();
    let host = fixture.mount("a");
    let (daemon, dir) = (host.daemon().unwrap(), host.point.join("dir"));
    fs::create_dir(&dir).unwrap();
    ["f", "open"].into_iter().for_each(|name| fs::write(dir.join(name), "data").unwrap());
    let stop = || {
        kill_process(daemon, Signal::STOP).unwrap();
        wait_until("the daemon stops", || is_stopped(daemon));
    };
    let spawn_stat = || {
        let dir = dir.clone();
        spawn(move || assert!(matches!(sizes(&dir), [Some(_), None, None, None])))
    };
    let returns = |call: &Receiver<()>| call.recv_timeout(Duration::from_millis(200)).is_ok();
    // On a busy machine a grant may expire before it is used.
    let is_cached = (0..100).any(|_| {
        sizes(&dir);
        stop();
        let stat = spawn_stat();
        let has_returned = returns(&stat);
        kill_process(daemon, Signal::CONT).unwrap();
        has_returned || stat.recv().is_err()
    });
    assert!(is_cached);

    fs::metadata(dir.join("open")).unwrap();
    let open = File::open(dir.join("open")).unwrap();
    let read = move || open.read_exact_at(&mut [0; 4], 0).unwrap();
    read();
    sizes(&dir);
    stop();
    // Far less than the lease.
    std::thread::sleep(CACHE_TIME + Duration::from_millis(100));
    let calls = [spawn(read), spawn_stat()];
    assert!(!calls.iter().any(returns), "served without a lease");
    kill_process(daemon, Signal::CONT).unwrap();
    calls.iter().for_each(|call| call.recv().unwrap());
}
