//! `UringLun` on real files and loop devices: data integrity, races and deadlines.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use lunfs_needs::test_needs;
use lunfs_sys::{boottime, ofd};

use super::*;
use crate::scratch::{
    LoopDevice, Scratch, block_on, child_argument, fail_flushes, fail_syscall, signal_parent,
    spawn_child, wait_for_child,
};

const SIZE: u64 = 64 << 20;

fn open(path: &Path) -> UringLun {
    UringLun::open(path, Access::ReadWrite).unwrap()
}

fn open_on_threads(path: &Path) -> UringLun {
    let source = Source::open(path, Access::ReadWrite).unwrap();
    UringLun::start_on_threads(Arc::new(source)).unwrap()
}

/// With an io_uring, and without.
const ENGINES: [fn(&Path) -> UringLun; 2] = [open, open_on_threads];

fn test_path(test: &str) -> String {
    let (_crate, module) = module_path!().split_once("::").unwrap();
    format!("{module}::{test}")
}

fn pattern(seed: u64, len: usize) -> Vec<u8> {
    (0..len as u64).map(|i| (i.wrapping_mul(31) ^ (i >> 9) ^ seed) as u8).collect()
}

#[test]
fn reads_return_the_written_data() {
    for open in ENGINES {
        let scratch = Scratch::image("io", SIZE);
        block_on(async {
            let lun = open(scratch.path());
            let block = lun.capabilities().logical_block as usize;
            for (at, len) in
                [(0, block), (8192, 4096), (1 << 20, 1 << 20), (8 << 20, (3 << 20) + block)]
            {
                let data = pattern(at, len);
                lun.write(at, data.clone(), at == 0, Instant::FAR).await.unwrap();
                lun.flush().await.unwrap();
                assert_eq!(lun.read(at, len).await.unwrap(), data, "{len} bytes at {at}");
            }
            assert_eq!(lun.read(4096, 4096).await.unwrap(), vec![0; 4096], "untouched");
        });
    }
}

#[test]
fn a_thousand_concurrent_requests_complete() {
    for open in ENGINES {
        let scratch = Scratch::image("many", SIZE);
        block_on(async {
            let lun = open(scratch.path());
            let writes =
                (0..1000).map(|i| lun.write(i * 4096, pattern(i, 4096), false, Instant::FAR));
            assert!(join_all(writes).await.iter().all(Result::is_ok));
            let reads = join_all((0..1000).map(|i| lun.read(i * 4096, 4096))).await;
            for (i, found) in reads.into_iter().enumerate() {
                assert_eq!(found.unwrap(), pattern(i as u64, 4096));
            }
        });
    }
}

#[test]
fn registered_and_other_buffers_carry_the_same_data() {
    let scratch = Scratch::image("registered", SIZE);
    block_on(async {
        let lun = open(scratch.path());
        lun.drive_on_this_thread();
        // Others may not pin that much memory.
        assert!(lun.register_arena().await || !rustix::process::geteuid().is_root());
        // The last is too large for the arena.
        for (at, len) in [(4096, 4096), (1 << 20, 1 << 20), (8 << 20, 3 << 20)] {
            lun.write(at, pattern(at, len), len == 4096, Instant::FAR).await.unwrap();
            assert!(lun.read(at, len).await.unwrap() == pattern(at, len), "{len} bytes at {at}");
            assert!(open(scratch.path()).read(at, len).await.unwrap() == pattern(at, len));
        }
    });
}

#[test]
fn a_write_after_its_deadline_never_lands() {
    for open in ENGINES {
        let scratch = Scratch::image("late", SIZE);
        block_on(async {
            let lun = open(scratch.path());
            let block = lun.capabilities().logical_block as usize;
            let past = boottime();
            let late = lun.write(4096, pattern(1, 4096), false, past).await;
            assert_eq!(late, Err(IoError::LeaseExpired));
            let late = lun.compare_and_write(4096, vec![0; block], vec![1; block], past).await;
            assert_eq!(late, Err(IoError::LeaseExpired));
            assert_eq!(lun.unmap(0, SIZE, past).await, Err(IoError::LeaseExpired));
            assert_eq!(lun.read(4096, 4096).await.unwrap(), vec![0; 4096]);
        });
    }
}

#[test]
fn a_write_is_not_submitted_before_it_is_awaited() {
    for open in ENGINES {
        let scratch = Scratch::image("lazy", SIZE);
        block_on(async {
            let lun = open(scratch.path());
            drop(lun.write(0, pattern(1, 4096), false, Instant::FAR));
            tokio::time::sleep(Duration::from_millis(20)).await;
            assert_eq!(lun.read(0, 4096).await.unwrap(), vec![0; 4096]);
        });
    }
}

#[test]
fn io_beyond_the_end_fails_without_growing_the_image() {
    for open in ENGINES {
        let scratch = Scratch::image("end", SIZE);
        block_on(async {
            let lun = open(scratch.path());
            for at in [SIZE, u64::MAX - 4095] {
                assert!(matches!(lun.read(at, 4096).await, Err(IoError::Failed(_))));
                let write = lun.write(at, vec![1; 4096], false, Instant::FAR).await;
                assert!(matches!(write, Err(IoError::Failed(_))));
            }
            assert_eq!(scratch.open().metadata().unwrap().len(), SIZE);
        });
    }
}

#[test]
fn an_unmapped_range_reads_as_zeroes() {
    let scratch = Scratch::image("unmap", SIZE);
    block_on(async {
        let lun = open(scratch.path());
        lun.write(0, pattern(3, 1 << 20), true, Instant::FAR).await.unwrap();
        lun.unmap(0, 1 << 20, Instant::FAR).await.unwrap();
        assert_eq!(lun.read(0, 1 << 20).await.unwrap(), vec![0; 1 << 20]);
    });
}

#[test]
fn compare_and_write_writes_only_on_a_match() {
    let scratch = Scratch::image("caw", SIZE);
    block_on(async {
        let lun = open(scratch.path());
        let block = lun.capabilities().logical_block as usize;
        let image = |n: u8| vec![n; block];
        let caw =
            |old: u8, new: u8| lun.compare_and_write(4096, image(old), image(new), Instant::FAR);
        assert_eq!(caw(0, 1).await, Ok(Compared::Written));
        assert_eq!(caw(0, 2).await, Ok(Compared::Miscompare));
        assert_eq!(lun.read(4096, block).await.unwrap(), image(1));
        // Concurrent requests for one block have exactly one winner; those for distinct blocks all
        // win.
        let race = join_all((10..74).map(|new| caw(1, new))).await;
        assert_eq!(race.iter().filter(|o| **o == Ok(Compared::Written)).count(), 1);
        let many = (0..200)
            .map(|i| lun.compare_and_write((4 << 20) + i * 4096, image(0), image(9), Instant::FAR));
        assert!(join_all(many).await.iter().all(|o| *o == Ok(Compared::Written)));
    });
}

#[test]
fn a_contended_window_lock_is_awaited_with_a_timeout() {
    let scratch = Scratch::image("stuck", SIZE);
    let other = scratch.open();
    assert!(ofd::try_lock(&other, ofd::CAW_BASE + 4096).unwrap());
    block_on(async {
        let lun = open(scratch.path());
        let block = lun.capabilities().logical_block as usize;
        let caw = |at| lun.compare_and_write(at, vec![0; block], vec![1; block], Instant::FAR);
        let (stuck, free) = futures_util::future::join(caw(4096), caw(8192)).await;
        assert!(
            matches!(&stuck, Err(IoError::Held(why)) if why.contains("write lock")),
            "{stuck:?}"
        );
        assert_eq!(free, Ok(Compared::Written), "other blocks are not held up");
        let (passed, ()) = futures_util::future::join(caw(4096), async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            ofd::unlock(&other, ofd::CAW_BASE + 4096).unwrap();
        })
        .await;
        assert_eq!(passed, Ok(Compared::Written));
    });
}

/// The flush of a compare-and-write failed. The host got "in doubt" and flushed again, which
/// succeeded because the kernel reports an error only once. Data that it then considered durable
/// was lost at the next power failure.
#[test_needs(seccomp)]
fn a_failed_flush_fails_all_later_flushes() {
    let scratch = Scratch::image("unflushed", SIZE);
    fail_flushes();
    block_on(async {
        let lun = open(scratch.path());
        let block = lun.capabilities().logical_block as usize;
        let image = |n: u8| vec![n; block];
        lun.flush().await.expect("the cache works");
        let caw = |at, n| lun.compare_and_write(at, image(0), image(n), Instant::FAR);
        let differs = lun.compare_and_write(4096, image(9), image(1), Instant::FAR).await;
        assert_eq!(differs, Ok(Compared::Miscompare), "nothing was written or flushed");
        for (at, what) in [(4096, "the first that fails"), (8192, "one after it")] {
            let result = caw(at, 1).await;
            assert!(matches!(result, Err(IoError::Unflushed(_))), "{what}: {result:?}");
        }
        assert_eq!(lun.read(4096, block).await.unwrap(), image(1), "it was done");
        assert_eq!(lun.read(8192, block).await.unwrap(), image(0), "it was not begun");
        let flushed = lun.flush().await;
        assert!(matches!(flushed, Err(IoError::Unflushed(_))), "{flushed:?}");
        let now = Exchange { at: 8192, expect: image(0), new: image(1), until: Instant::FAR };
        let result = caw::compare_and_write_blocking(&lun.source(), &now);
        assert!(matches!(result, Err(IoError::Unflushed(_))), "{result:?}");
    });
}

/// The flush within a journal record's FUA write failed, and only that write saw the error. A
/// guest's next flush succeeded although its cached writes were lost.
#[test]
fn a_failed_fua_write_fails_all_later_flushes() {
    let scratch = Scratch::image("record", SIZE);
    for start in [UringLun::start, UringLun::start_on_threads] {
        block_on(async {
            // A read-only source fails every write.
            let source = Source::open(scratch.path(), Access::ReadOnly).unwrap();
            let lun = start(Arc::new(source)).unwrap();
            let write = |durable| lun.write(4096, pattern(1, 4096), durable, Instant::FAR);
            assert!(matches!(write(false).await, Err(IoError::InDoubt(_))));
            lun.flush().await.expect("no flush has failed");
            assert!(matches!(write(true).await, Err(IoError::Unflushed(_))));
            let flushed = lun.flush().await;
            assert!(matches!(flushed, Err(IoError::Unflushed(_))), "{flushed:?}");
        });
    }
}

/// R11.
#[test_needs(root)]
fn a_flush_gets_the_failure_of_one_that_overlaps_it_on_another_thread() {
    let scratch = Scratch::image("overlap", SIZE);
    block_on(async {
        let lun = open(scratch.path());
        let source = lun.source();
        let failing = source.overlaps.begin(Runner::BlockingThread);
        let (flushed, ()) = tokio::join!(lun.flush(), async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            source.latch_flush(Err(IoError::Unflushed("lost".into()))).unwrap_err();
            drop(failing);
        });
        assert!(matches!(flushed, Err(IoError::Unflushed(_))), "{flushed:?}");
    });
}

/// Adds one to the number in the block at `at` `count` times, by compare-and-write.
async fn count_up(lun: &UringLun, at: u64, block: usize, count: u32) {
    let mut done = 0;
    while done < count {
        let old = lun.read(at, block).await.unwrap();
        let mut new = old.clone();
        let number = u64::from_le_bytes(*old.first_chunk().unwrap());
        new[..8].copy_from_slice(&(number + 1).to_le_bytes());
        if lun.compare_and_write(at, old, new, Instant::FAR).await.unwrap() == Compared::Written {
            done += 1;
        }
    }
}

async fn counted(lun: &UringLun, at: u64) -> u64 {
    u64::from_le_bytes(*lun.read(at, SECTOR).await.unwrap().first_chunk().unwrap())
}

#[test]
fn four_opens_that_race_lose_no_update() {
    let scratch = Scratch::image("opens", SIZE);
    block_on(async {
        let luns: Vec<UringLun> = (0..4).map(|_| open(scratch.path())).collect();
        join_all(luns.iter().map(|lun| count_up(lun, 4096, SECTOR, 25))).await;
        assert_eq!(counted(&luns[0], 4096).await, 100);
    });
}

#[test]
fn four_processes_that_race_lose_no_update() {
    let name = &test_path("four_processes_that_race_lose_no_update");
    if let Some(path) = child_argument() {
        return block_on(async {
            let lun = open(Path::new(&path));
            join_all([4096, 8192].map(|at| count_up(&lun, at, SECTOR, 40))).await;
        });
    }
    let scratch = Scratch::image("processes", SIZE);
    let path = scratch.path().to_str().unwrap();
    let children: Vec<_> = (0..4).map(|_| spawn_child(name, path)).collect();
    for child in children {
        assert!(child.wait_with_output().unwrap().status.success());
    }
    let lun = open(scratch.path());
    assert_eq!(block_on(counted(&lun, 4096)), 160);
    assert_eq!(block_on(counted(&lun, 8192)), 160);
}

#[test_needs(loop_device)]
fn block_devices_of_both_block_sizes_work_like_images() {
    for logical_block in [512, 4096] {
        let scratch = Scratch::image("device", SIZE);
        let device = LoopDevice::attach(scratch.path(), logical_block);
        block_on(async {
            let luns = [open(device.path()), open(device.path())];
            assert_eq!(luns[0].capabilities(), Capabilities { logical_block, size: SIZE });
            let data = pattern(1, 1 << 20);
            luns[0].write(1 << 20, data.clone(), true, Instant::FAR).await.unwrap();
            assert!(luns[1].read(1 << 20, 1 << 20).await.unwrap() == data);
            join_all(luns.iter().map(|lun| count_up(lun, 4096, SECTOR, 20))).await;
            assert_eq!(counted(&luns[0], 4096).await, 40);
            luns[0].unmap(1 << 20, 1 << 20, Instant::FAR).await.unwrap();
            luns[0].flush().await.unwrap();
        });
    }
}

/// The kernel split it, and reported only the first error.
#[test_needs(loop_device)]
fn each_command_of_a_long_write_has_its_own_completion() {
    let scratch = Scratch::image("parts", SIZE);
    let device = LoopDevice::attach(scratch.path(), 512);
    for lun in ENGINES.map(|open| open(device.path())) {
        // Beyond the hints, whose writes are not counted.
        let at = SIZE / 2;
        let len = lun.source.limits.len_at(at) as usize;
        assert!(len <= 1 << 20);
        let data = pattern(lun.engine() as u64, 3 * len + 4096);
        block_on(lun.write(at, data.clone(), false, Instant::FAR)).unwrap();
        assert_eq!(lun.source.cached_writes(), 4);
        assert!(block_on(lun.read(at, data.len())).unwrap() == data);
    }
}

/// A volume with 512-byte logical blocks was refused on a 4Kn device, where eight sectors of
/// several hosts share one unit.
#[test_needs(loop_device)]
fn neighbours_in_one_sector_lose_no_update() {
    let scratch = Scratch::image("neighbours", SIZE);
    let device = LoopDevice::attach(scratch.path(), 4096);
    block_on(async {
        let luns: Vec<UringLun> = (0..4).map(|_| open(device.path())).collect();
        let sectors = || (0..8).map(|index| 4096 + index * 512);
        let own = sectors().zip(luns.iter().cycle());
        let own = own.map(|(at, lun)| count_up(lun, at, SECTOR, 10));
        let shared = luns.iter().map(|lun| count_up(lun, 8192 + 512, SECTOR, 10));
        join_all(own.chain(shared)).await;
        for at in sectors() {
            assert_eq!(counted(&luns[0], at).await, 10, "the sector at {at}");
        }
        assert_eq!(counted(&luns[0], 8192 + 512).await, 40);
        assert_eq!(counted(&luns[0], 8192).await, 0, "never written");
        // `check --repair` writes single sectors.
        luns[1].write(4096 + 1024, vec![7; 512], true, Instant::FAR).await.unwrap();
        assert_eq!(luns[0].read(4096 + 1024, 512).await.unwrap(), vec![7; 512]);
        assert_eq!(counted(&luns[0], 4096 + 1536).await, 10);
    });
}

/// A failed write of a unit may land later and revert the neighbouring sectors, so they must stay
/// locked until this process exits.
#[test_needs(loop_device, seccomp)]
fn a_failed_write_keeps_neighbouring_sectors_locked() {
    let scratch = Scratch::image("adjacent", SIZE);
    let device = LoopDevice::attach(scratch.path(), 4096);
    block_on(async {
        let caw = |lun: &UringLun, at, old: u8, new: u8| {
            lun.compare_and_write(at, vec![old; 512], vec![new; 512], Instant::FAR)
        };
        let other = open(device.path());
        assert_eq!(caw(&other, 4096, 0, 1).await, Ok(Compared::Written));
        fail_syscall(libc::SYS_pwrite64, libc::EIO);
        let failing = open(device.path());
        let alone = caw(&failing, 8192, 0, 1).await;
        assert!(matches!(alone, Err(IoError::Stray(_))), "it has no neighbours: {alone:?}");
        let adjacent = caw(&failing, 4096 + 512, 0, 1).await;
        assert!(matches!(adjacent, Err(IoError::StrayUnit(_))), "{adjacent:?}");
        assert_eq!(caw(&other, 8192, 0, 2).await, Ok(Compared::Written));
        let held = caw(&other, 4096, 1, 2).await;
        assert!(matches!(held, Err(IoError::Held(_))), "{held:?}");
        drop(failing);
        while matches!(caw(&other, 4096, 1, 2).await, Err(IoError::Held(_))) {}
        assert_eq!(other.read(4096, 512).await.unwrap(), vec![2; 512]);
    });
}

/// The other way round: a volume with logical blocks of 4096 bytes on sectors of 512.
#[test_needs(loop_device)]
fn a_block_of_several_sectors_is_compared_and_written_whole() {
    let scratch = Scratch::image("sectors", SIZE);
    let device = LoopDevice::attach(scratch.path(), 512);
    block_on(async {
        let luns: Vec<UringLun> = (0..4).map(|_| open(device.path())).collect();
        join_all(luns.iter().map(|lun| count_up(lun, 4096, BLOCK, 10))).await;
        assert_eq!(counted(&luns[0], 4096).await, 40);
    });
}

/// EPERM is the result with `kernel.io_uring_disabled`, and in containers.
#[test_needs(seccomp)]
fn a_kernel_without_io_uring_is_served_through_threads() {
    let scratch = Scratch::image("refused", SIZE);
    fail_syscall(libc::SYS_io_uring_setup, libc::EPERM);
    block_on(async {
        let lun = open(scratch.path());
        assert_eq!(lun.engine(), IoEngine::Threads);
        lun.write(4096, pattern(1, 4096), true, Instant::FAR).await.unwrap();
        assert_eq!(lun.read(4096, 4096).await.unwrap(), pattern(1, 4096));
    });
}

#[test]
fn dropping_the_lun_releases_its_locks() {
    for open in ENGINES {
        let scratch = Scratch::image("dropped", SIZE);
        let watcher = scratch.open();
        let held = || ofd::held_elsewhere(&watcher, ofd::LIVENESS_BASE, 1).unwrap().is_some();
        block_on(async {
            let lun = open(scratch.path());
            assert!(ofd::try_lock(&*lun.source(), ofd::LIVENESS_BASE).unwrap());
            lun.flush().await.unwrap();
            assert!(held());
        });
        let started = boottime();
        while held() {
            assert!(
                boottime().since(started) < Duration::from_secs(120),
                "its threads did not exit"
            );
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// A process is killed with hundreds of writes in flight. None may land once its liveness lock is
/// free: journal replay relies on that (R4).
#[test]
fn a_liveness_lock_outlives_every_write_in_flight() {
    kill_a_writer("a_liveness_lock_outlives_every_write_in_flight", open);
}

#[test]
fn a_liveness_lock_outlives_every_write_of_threads() {
    kill_a_writer("a_liveness_lock_outlives_every_write_of_threads", open_on_threads);
}

fn kill_a_writer(test: &str, open: fn(&Path) -> UringLun) {
    let name = &test_path(test);
    if let Some(path) = child_argument() {
        return block_on(write_for_ever(&open(Path::new(&path))));
    }
    let scratch = Scratch::image("liveness", SIZE);
    let throttle = Throttle::new(scratch.path(), 32 << 20);
    let mut child = spawn_child(name, scratch.path().to_str().unwrap());
    wait_for_child(&mut child, "writing");
    if let Some(throttle) = &throttle {
        throttle.apply(child.id());
    }
    std::thread::sleep(Duration::from_millis(300));
    let watcher = Source::open(scratch.path(), Access::ReadOnly).unwrap();
    let held = || ofd::held_elsewhere(&watcher, ofd::LIVENESS_BASE, 1).unwrap().is_some();
    assert!(held());
    child.kill().unwrap();
    let killed = boottime();
    while held() {
        std::thread::sleep(Duration::from_micros(100));
    }
    eprintln!("the lock was free {:?} after the kill", boottime().since(killed));
    let first = watcher.read_blocking(0, SIZE as usize).unwrap();
    std::thread::sleep(Duration::from_millis(300));
    assert!(first == watcher.read_blocking(0, SIZE as usize).unwrap(), "a write landed afterwards");
    child.wait().unwrap();
}

/// Slows a process's writes down, so that many are in flight for a long time. Needs root and the
/// blkio controller of cgroup 1; without it the test still runs, but proves less.
struct Throttle {
    group: PathBuf,
}

impl Throttle {
    fn new(image: &Path, bytes_per_second: u64) -> Option<Throttle> {
        let number = std::fs::metadata(image).unwrap().dev();
        let (major, minor) = (libc::major(number), libc::minor(number));
        let name = image.file_stem().unwrap().display();
        let group = format!("/sys/fs/cgroup/blkio/{name}");
        let throttle = Throttle { group: group.into() };
        let limit = format!("{major}:{minor} {bytes_per_second}");
        let made = std::fs::create_dir(&throttle.group)
            .and_then(|()| throttle.set("blkio.throttle.write_bps_device", &limit));
        if let Err(e) = &made {
            eprintln!("skipped in part: writes cannot be slowed down here: {e}");
        }
        made.is_ok().then_some(throttle)
    }

    fn set(&self, file: &str, value: &str) -> io::Result<()> {
        std::fs::OpenOptions::new()
            .write(true)
            .open(self.group.join(file))?
            .write_all(value.as_bytes())
    }

    fn apply(&self, pid: u32) {
        self.set("cgroup.procs", &pid.to_string()).unwrap();
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        if let Err(e) = std::fs::remove_dir(&self.group) {
            eprintln!("cannot remove {}: {e}", self.group.display());
        }
    }
}

async fn write_for_ever(lun: &UringLun) {
    assert!(ofd::try_lock(&*lun.source(), ofd::LIVENESS_BASE).unwrap());
    let one = |index: u64| async move {
        for round in 0.. {
            let data = pattern(round, 256 << 10);
            lun.write(index * (256 << 10), data, false, Instant::FAR).await.unwrap();
            if index == 0 && round == 1 {
                signal_parent("writing");
            }
        }
    };
    join_all((0..SIZE / (256 << 10)).map(one)).await;
}
