//! The flush log of a disk: flushes without a commit, and their replay (R51 to R53).

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join;
use lunfs_core::env::Env;
use lunfs_core::{
    DamageMonitor, Fallocate, FileId, FlushLogLimits, Kind, MountOptions, ShownDamage, Volume,
};
use lunfs_format::{BlockNo, FlushLog, FlushRecord, Inode, LayerRef, Part, kind, kind_of};
use lunfs_testkit::MemoryMachine;

use crate::support::disks::*;
use crate::support::exports::{Export, GuestLun, machine};
use crate::support::*;

mod abandoned;
mod failed;
mod full_pool;
mod space;
mod steps;

const B: u64 = BLOCK_SIZE;
const SIZE: u64 = 8 * EXTENT;
/// The byte of the snapshot.
const OLD: u8 = 9;
const LIMITS: FlushLogLimits =
    FlushLogLimits { blocks: 64, commits: 2, idle: Duration::from_secs(10) };

/// A guest above a snapshot, whose disk has a flush log.
struct Guest {
    env: Env,
    lun: Rc<MemoryLun>,
    host: Rc<Volume>,
    machine: Rc<MemoryMachine>,
    disk: FileId,
    export: Export,
}

impl Guest {
    async fn start(env: &Env, lun: &Rc<MemoryLun>, host: &Rc<Volume>) -> Guest {
        host.inodes.limit_flush_logs(LIMITS);
        let disk = disk(host, "d", SIZE).await;
        put(host, disk, 0, &vec![OLD; SIZE as usize]).await;
        host.disks.snapshot(disk, b"s").await.expect("snapshot");
        let machine = machine(1);
        let export = Export::new(host, &machine, disk, false).await;
        assert!(export.admits(1).await);
        let env = env.clone();
        let lun = Rc::clone(lun);
        let host = Rc::clone(host);
        let guest = Guest { env, lun, host, machine, disk, export };
        guest.flush_often().await;
        guest
    }

    /// Changes no byte.
    async fn flush_often(&self) {
        for block in 1..=2 {
            self.export.write(SIZE - block * B, &[OLD; B as usize]).await;
            self.flush().await;
        }
        // The commit of the times follows within this.
        sleep(&self.env, 150).await;
    }

    async fn write(&self, at: u64, len: u64, byte: u8) {
        let lun = GuestLun(Rc::clone(&self.env.lun));
        self.export.write_direct(&lun, at, &vec![byte; len as usize]).await;
    }

    /// Returns whether that has needed a commit.
    async fn flush(&self) -> bool {
        let before = self.host.counters().commits;
        self.export.file.flush_for_client().await.expect("flush");
        self.host.counters().commits > before
    }

    /// Writes, and flushes without a commit.
    async fn record(&self, at: u64, len: u64, byte: u8) {
        self.write(at, len, byte).await;
        assert!(!self.flush().await, "the write to {at} has a record");
    }

    fn has_log(&self) -> bool {
        self.host.inodes.flush_log_blocks_in_use() > 0
    }
}

fn with_guest(scenario: impl AsyncFnOnce(&Guest, &Rc<Volume>)) {
    on_volume(64 * MIB, async |env, lun| {
        on_two_hosts(env, async |a, b| {
            let guest = Guest::start(env, lun, a).await;
            assert!(guest.has_log());
            scenario(&guest, b).await;
        })
        .await;
    });
}

/// What a guest has left when its host died.
struct Remains {
    env: Env,
    lun: Rc<MemoryLun>,
    host: Rc<Volume>,
    machine: Rc<MemoryMachine>,
    disk: FileId,
}

impl Remains {
    /// Runs `verify` on another host, and checks the volume.
    async fn recover(&self, verify: impl AsyncFnOnce(&Volume)) {
        recover_and_check(&self.env, &[&self.host], verify).await;
    }

    async fn mount_read_only(&self) -> Rc<Volume> {
        let name = "reader".into();
        let machines = lunfs_core::Machines::Several;
        let options =
            MountOptions { name, read_only: true, machines, identity: Default::default() };
        Volume::mount(self.env.clone(), options).await.expect("mount")
    }

    /// Recovers the dead host, and leaves its log alone.
    async fn recover_host(&self) {
        self.env.fence.release_liveness_lock(self.host.slot());
        let host = mount(&self.env, "recoverer").await;
        let top = self.records().last().expect("a record").1.layer.addr.offset();
        let recoverer = Rc::clone(&host);
        self.lun.set_rule(move |request| {
            let is_recovered = recoverer.counters().takeovers > 0;
            (is_recovered && request.op == Op::Read && request.covers(top)).then_some(Fault::Fail)
        });
        let takeover = within(&self.env, 600_000, wait_for_takeovers(&self.env, &host, 1));
        then_unmount(&host, takeover).await;
        self.lun.clear_rules();
        self.env.fence.release_liveness_lock(host.slot());
        check_clean(&self.env).await;
    }

    async fn on_next_host(&self, verify: impl AsyncFnOnce(&Volume)) {
        recover_and_check(&self.env, &[], verify).await;
    }

    /// Fails all reads of these blocks, until one is written.
    fn make_unreadable(&self, blocks: Vec<BlockNo>) {
        let blocks = RefCell::new(blocks);
        self.lun.set_rule(move |request| {
            let is_hit =
                |at: &BlockNo| (request.at..request.at + request.len as u64).contains(&at.offset());
            blocks.borrow_mut().retain(|at| request.op != Op::Write || !is_hit(at));
            (request.op == Op::Read && blocks.borrow().iter().any(is_hit)).then_some(Fault::Fail)
        });
    }

    fn flip(&self, at: BlockNo) {
        let mut bytes = self.lun.get(at.offset(), B as usize);
        bytes[100] ^= 1;
        self.lun.put(at.offset(), &bytes);
    }

    /// The top and its log, once the dead host is recovered.
    fn log(&self) -> (LayerRef, FlushLog) {
        let inode = |lock: BlockNo| {
            let bytes = self.lun.get(lock.plus(1).offset(), B as usize);
            Inode::decode(&bytes, self.host.superblock().volume, lock.plus(1)).expect("an inode")
        };
        let top = inode(self.disk.addr).top.expect("a disk");
        (top, inode(top.addr).layer.flush_log.expect("a log"))
    }

    /// Asserts that the disk has these writes, and otherwise the bytes of its snapshot.
    async fn assert_disk(&self, host: &Volume, writes: &[(u64, u64, u8)]) {
        let mut expected = vec![OLD; SIZE as usize];
        for (at, len, byte) in writes {
            expected[*at as usize..][..*len as usize].fill(*byte);
        }
        assert_eq!(first_difference(&bytes(host, self.disk).await, &expected), None);
    }

    /// The heads of all records on the LUN, oldest first.
    fn records(&self) -> Vec<(BlockNo, FlushRecord)> {
        let volume = self.host.superblock().volume;
        let decode = |at: BlockNo| {
            let bytes = self.lun.get(at.offset(), B as usize);
            let is_head = kind_of(&bytes) == Some(kind::FLUSH_RECORD);
            Some((at, is_head.then(|| FlushRecord::decode(&bytes, volume, at).ok())??))
        };
        let mut all = Vec::from_iter((0..64 * MIB / B).map(BlockNo).filter_map(decode));
        all.sort_by_key(|(_, record)| record.position);
        all
    }
}

/// Runs `work`, after which the host dies at once, and then `after`.
fn after_death(work: impl AsyncFnOnce(&Guest), after: impl AsyncFnOnce(&Remains)) {
    after_death_on(64 * MIB, work, after);
}

fn after_death_on(size: u64, work: impl AsyncFnOnce(&Guest), after: impl AsyncFnOnce(&Remains)) {
    on_volume(size, async |env, lun| {
        let host = mount(env, "a").await;
        let work = async {
            let guest = Guest::start(env, lun, &host).await;
            work(&guest).await;
            let Guest { env, lun, host, machine, disk, .. } = guest;
            Remains { env, lun, host, machine, disk }
        };
        let remains = served(&[&host], Box::pin(work)).await;
        lun.clear_rules();
        Box::pin(after(&remains)).await;
    });
}

const WRITES: [(u64, u64, u8); 3] = [(0, B, 1), (EXTENT, 2 * B, 2), (2 * EXTENT + 512, 512, 3)];

/// Runs `after` once the power has failed, and only records have `WRITES`.
fn with_abandoned_log(after: impl AsyncFnOnce(&Remains)) {
    let work = async |guest: &Guest| {
        for (at, len, byte) in WRITES {
            guest.record(at, len, byte).await;
        }
    };
    after_death(work, async |remains| {
        remains.lun.lose_power();
        after(remains).await;
    });
}

/// Runs `work` before a power loss, after which the disk must have these writes.
fn assert_durable(work: impl AsyncFnOnce(&Guest), writes: &[(u64, u64, u8)]) {
    after_death(work, async |remains| {
        remains.lun.lose_power();
        remains.recover(async |host| remains.assert_disk(host, writes).await).await;
    });
}

#[test]
fn flushed_first_writes_need_no_commit_and_outlast_a_power_loss() {
    let writes = [(0, B, 1), (5 * B + 512, 512, 2), (EXTENT - B, 16 * B, 3), (0, 1024, 4)];
    let work = async |guest: &Guest| {
        for (at, len, byte) in writes {
            guest.record(at, len, byte).await;
        }
    };
    assert_durable(work, &writes);
}

#[test]
fn a_change_without_a_record_makes_the_flush_commit_and_retires_older_records() {
    let work = async |guest: &Guest| {
        guest.record(0, 2 * B, 1).await;
        guest.write(0, 17 * B, 2).await;
        assert!(guest.flush().await, "it is too large");
        guest.record(EXTENT, 2 * B, 3).await;
        guest.export.file.zero(EXTENT, B, false).await.expect("zero");
        assert!(guest.flush().await);
        guest.record(2 * EXTENT, B, 4).await;
    };
    assert_durable(work, &[(0, 17 * B, 2), (EXTENT, B, 0), (EXTENT + B, B, 3), (2 * EXTENT, B, 4)]);
}

#[test]
fn an_fsync_on_the_mount_retires_the_records_too() {
    for is_of_volume in [false, true] {
        let sync = async |Guest { host, disk, .. }: &Guest| match is_of_volume {
            true => host.sync().await,
            false => host.data.sync_data(*disk).await,
        };
        let work = async |guest: &Guest| {
            guest.record(0, B, 1).await;
            guest.write(0, 17 * B, 2).await;
            sync(guest).await.expect("sync");
        };
        assert_durable(work, &[(0, 17 * B, 2)]);
    }
}

#[test]
fn an_overwrite_after_a_commit_is_not_undone_by_a_retired_record() {
    let work = async |guest: &Guest| {
        guest.record(0, B, 1).await;
        sleep(&guest.env, 150).await;
        guest.record(0, B, 2).await;
    };
    assert_durable(work, &[(0, B, 2)]);
}

#[test]
fn the_log_is_reused_many_times() {
    let writes = Vec::from_iter((0..200).map(|n| (n * 7 % 300 * B, (1 + n % 3) * B, 10 + n as u8)));
    let work = async |guest: &Guest| {
        let mut commits = 0;
        for (at, len, byte) in &writes {
            guest.write(*at, *len, *byte).await;
            commits += u32::from(guest.flush().await);
            sleep(&guest.env, 1).await;
        }
        assert!(commits < 20, "the log is emptied in the background, but {commits} flushes commit");
    };
    assert_durable(work, &writes);
}

#[test]
fn of_two_overlapping_writes_the_flushed_winner_stays() {
    for (is_first_logged, is_second_cached) in [(true, true), (false, true), (false, false)] {
        // A cached write gets its entry for a new block. The core would drain the cache for one.
        let len = if is_second_cached { 2 * B } else { B };
        let work = async |guest: &Guest| {
            if !is_first_logged {
                guest.record(0, B, 7).await;
                // The commit of the times drops its entry.
                sleep(&guest.env, 150).await;
            }
            guest.lun.once(Fault::Hold, |request| request.data.first() == Some(&1));
            join(guest.write(0, B, 1), async {
                let [slow] = guest.lun.wait_held().await;
                match is_second_cached {
                    true => guest.write(0, len, 2).await,
                    false => within(&guest.env, 50, guest.export.write(0, &[2; B as usize])).await,
                }
                guest.lun.release(&slow);
            })
            .await;
            assert!(guest.flush().await, "{is_first_logged} {is_second_cached}");
        };
        assert_durable(work, &[(0, len, 2), (0, B, 1)]);
    }
}

#[test]
fn a_flush_waits_for_an_earlier_record_and_a_commit_for_a_recorded_write() {
    with_guest(async |guest, _| {
        guest.write(0, B, 1).await;
        guest.lun.once(Fault::Hold, |request| request.writes(kind::FLUSH_RECORD));
        let mut first = Box::pin(guest.flush());
        assert!((&mut first).now_or_never().is_none());
        let [record] = guest.lun.wait_held().await;
        guest.write(B, B, 2).await;
        let mut second = Box::pin(guest.flush());
        within(&guest.env, 50, join(sleep(&guest.env, 20), async {})).await;
        assert!((&mut second).now_or_never().is_none());
        sleep(&guest.env, 20).await;
        assert!((&mut second).now_or_never().is_none(), "its own record follows a gap");
        guest.lun.release(&record);
        assert_eq!(join(first, second).await, (false, false));

        guest.lun.once(Fault::Hold, |request| request.data.first() == Some(&3));
        join(guest.write(2 * B, B, 3), async {
            let [write] = guest.lun.wait_held().await;
            let mut commit = Box::pin(guest.host.data.sync_data(guest.disk));
            let before = guest.host.counters().commits;
            assert!((&mut commit).now_or_never().is_none());
            sleep(&guest.env, 20).await;
            assert_eq!(guest.host.counters().commits, before);
            guest.lun.release(&write);
            commit.await.expect("sync");
        })
        .await;
    });
}

#[test]
fn each_other_change_closes_the_log_and_no_replay_undoes_it() {
    let work = async |guest: &Guest| {
        guest.record(0, 2 * B, 1).await;
        put(&guest.host, guest.disk, 0, &[2; B as usize]).await;
        assert!(!guest.has_log());
        guest.host.data.fsync(guest.disk).await.expect("fsync");
    };
    assert_durable(work, &[(0, 2 * B, 1), (0, B, 2)]);
}

#[test]
fn snapshots_clones_merges_and_other_hosts_get_all_recorded_writes() {
    with_guest(async |guest, other| {
        let host = &guest.host;
        let disk = guest.disk;
        guest.record(0, B, 1).await;
        assert_eq!(status(host, disk).await.flush_log, 64);
        assert_eq!(other.data.read(disk, 0, 1).await, Ok(vec![1]));
        assert!(!guest.has_log());

        guest.flush_often().await;
        guest.record(0, B, 2).await;
        host.disks.snapshot(disk, b"t").await.expect("snapshot");
        assert_eq!(other.disks.read_snapshot(disk, b"t", 0, 1).await, Ok(vec![2]));

        guest.flush_often().await;
        guest.record(0, B, 3).await;
        for name in [b"s", b"t"] {
            host.disks.delete_snapshot(disk, name).await.expect("delete");
        }
        while host.counters().layers_merged < 2 {
            sleep(&guest.env, 100).await;
        }
        assert_eq!(other.data.read(disk, 0, 1).await, Ok(vec![3]));

        host.disks.snapshot(disk, b"u").await.expect("snapshot");
        guest.flush_often().await;
        guest.record(0, B, 4).await;
        let copy = clone(host, disk, None, "c").await;
        assert_eq!(other.data.read(copy, 0, 1).await, Ok(vec![4]));
    });
}

/// The host that the guest had left still listed the top, and asked for its lock.
#[test]
fn the_log_of_a_guest_stays_open_after_its_migration() {
    on_volume(64 * MIB, async |env, lun| {
        on_two_hosts(env, async |a, b| {
            let Guest { disk, export, .. } = Guest::start(env, lun, a).await;
            export.exit(1).await;
            drop(export);
            sleep(env, 100).await;
            b.inodes.limit_flush_logs(LIMITS);
            let export = Export::new(b, &machine(2), disk, false).await;
            assert!(export.admits(2).await);
            for block in 0..100 {
                export.write(block * B, &[1; B as usize]).await;
                export.file.flush_for_client().await.expect("flush");
                sleep(env, 100).await;
            }
            assert_eq!(b.counters().flush_logs_opened, 1);
        })
        .await;
    });
}

#[test]
fn a_log_is_given_back_when_it_is_idle_and_when_space_is_short() {
    with_guest(async |guest, _| {
        let host = &guest.host;
        for second in 0..15 {
            guest.record(second * B, B, 1).await;
            sleep(&guest.env, 1000).await;
        }
        assert_eq!(host.counters().flush_logs_opened, 1, "it stays while it is used");
        sleep(&guest.env, 15_000).await;
        assert!(!guest.has_log());
        assert_eq!(host.counters().flushes_by_record, 15);

        host.disks.snapshot(guest.disk, b"t").await.expect("snapshot");
        guest.flush_often().await;
        assert!(guest.has_log());
        fill(host).await;
        sleep(&guest.env, 3000).await;
        assert!(!guest.has_log());
        guest.export.write(0, &[1; B as usize]).await;
        guest.flush().await;
        guest.flush_often().await;
        assert!(!guest.has_log());
    });
}

#[test]
fn only_a_disk_that_flushes_often_gets_a_log() {
    for (blocks, pause, gets_log) in [(32, 100, true), (32, 1100, false), (0, 100, false)] {
        on_lun(64 * MIB, async |env, _| {
            mkfs(env).await;
            on_two_hosts(env, async |host, _| {
                host.inodes.limit_flush_logs(FlushLogLimits { blocks, ..LIMITS });
                assert_eq!(host.inodes.permits_flush_logs(), blocks > 0);
                let export =
                    Export::new(host, &machine(1), disk(host, "d", SIZE).await, false).await;
                assert!(export.admits(1).await);
                for block in 0..5 {
                    export.write(block * B, &[1; B as usize]).await;
                    export.file.flush_for_client().await.expect("flush");
                    sleep(env, pause).await;
                }
                assert_eq!(host.inodes.flush_log_blocks_in_use() > 0, gets_log, "{blocks} {pause}");
            })
            .await;
        });
    }
}

/// Takes all space for the file `ballast`.
async fn fill(host: &Volume) {
    let id = host.dirs.create(host.root(), b"ballast", file()).await.expect("create").id;
    let mode = Fallocate::Allocate { keep_size: false };
    let mut at = 0;
    while host.data.fallocate(id, at, EXTENT, mode).await.map_err(|e| e.kind) != Err(Kind::NoSpace)
    {
        at += EXTENT;
    }
}

/// The parts and names that a monitor shows once it has looked at them again.
async fn shown(monitor: &DamageMonitor) -> Vec<(Part, Vec<u8>)> {
    monitor.review().await;
    let paths =
        |shown: ShownDamage| shown.paths.into_iter().map(move |it| (shown.damage.part, it.name));
    monitor.list().into_iter().flat_map(paths).collect()
}
