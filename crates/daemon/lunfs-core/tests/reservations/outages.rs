//! Failovers, a loss of all paths, lost commands, a full pool, and a LUN that is gone.

use std::time::Duration;

use futures_util::future::join;
use lunfs_core::env::Fabric;
use lunfs_core::{Kind, Recall, Tuning};
use lunfs_format::{BLOCK, SUPERBLOCK_COPIES, Superblock};

use super::fixture::*;

fn lose_path(machine: &Machine) {
    let fabric = machine.fabric.get();
    machine.fabric.set(Fabric { outages: fabric.outages + 1, ..fabric });
}

fn assert_undisturbed(hosts: &[&Host]) {
    for host in hosts {
        assert_eq!((host.stopped(), host.counters().takeovers), (None, 0));
        assert!(!host.is_lease_expired());
    }
}

/// The first machine to return took the others over 6 s later.
#[test]
fn machines_that_return_from_a_failover_a_minute_apart_do_not_fence_each_other() {
    // How long each is away, and how much earlier the second one is hit.
    for (first, second, lead) in [(3000, 63_000, 0), (10_000, 73_000, 3000), (600_000, 660_000, 0)]
    {
        with_san(async move |san| {
            let (a, b) = (san.host(1).await, san.host(2).await);
            let id = b.create().await;
            b.machine.cut_off(second);
            san.sleep(lead).await;
            a.machine.cut_off(first);
            let (ours, theirs) = (vec![2; 4096], vec![3; 4096]);
            let written = join(a.data.write(id, 0, ours), b.data.write(id, 4096, theirs)).await;
            assert_eq!(written, (Ok(()), Ok(())));
            san.sleep(5000).await;
            assert_undisturbed(&[&a, &b]);
            assert_eq!(logged("takeover_delayed"), 1);
            assert_eq!(a.data.read(id, 4095, 2).await.expect("read"), [2, 3]);
        });
    }
}

#[test]
fn a_dead_host_gets_more_time_only_if_it_fell_silent_around_an_outage() {
    for (ms_before_death, ms) in [(0, 73_000..78_000), (20_000, 5000..8000), (900_000, 5000..8000)]
    {
        with_san(async move |san| {
            let (a, b) = (san.host(1).await, san.host(2).await);
            lose_path(&a.machine);
            san.sleep(ms_before_death).await;
            b.kill();
            a.recovers(1, ms).await;
            assert_eq!(logged("takeover_delayed"), usize::from(ms_before_death == 0));
        });
    }
}

#[test]
fn a_flapping_path_delays_a_takeover_only_once() {
    with_san(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        b.kill();
        let flap = async {
            for _ in 0..20 {
                lose_path(&a.machine);
                san.sleep(5000).await;
                let hosts = a.hosts().await.expect("hosts");
                assert!(hosts.get(1).is_none_or(|silent| silent.timeout_ms == Some(75_000)));
            }
        };
        join(flap, a.recovers(1, 74_000..78_000)).await;
    });
}

#[test]
fn a_machine_that_mounts_during_a_failover_leaves_the_others_their_time() {
    with_san(async |san| {
        let late = san.host(1).await;
        late.machine.cut_off(60_000);
        let machine = san.machine(2);
        lose_path(&machine);
        let joined = machine.mount().await.expect("mount");
        san.sleep(10_000).await;
        assert_undisturbed(&[&late, &joined]);
    });
}

/// A multipath map without queueing fails them at once.
#[test]
fn reads_wait_while_all_of_them_fail_but_not_for_a_bad_block() {
    with_san(async |san| {
        let host = san.host(1).await;
        let id = host.create().await;
        san.lun.set_rule(|it| (it.op == Op::Read).then_some(Fault::Fail));
        let repair = async {
            san.sleep(100_000).await;
            san.lun.set_rule(|it| (it.op == Op::Read && it.len == 8192).then_some(Fault::Fail));
        };
        let (read, ()) = join(host.data.read(id, 0, 1), repair).await;
        assert_eq!(read.expect("read"), [1]);
        let read = san.takes(0..200, host.data.read(id, 0, 8192)).await;
        assert_eq!(read.map_err(|e| e.kind), Err(Kind::Io));
    });
}

/// Linux repeats a lost command after 30 s, which was also the watchdog's limit.
#[test]
fn a_lost_doorbell_read_neither_ends_the_host_nor_holds_up_others() {
    with_san(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        let id = a.create().await;
        let (at, len) = (san.offset(0), san.sb.geometry().slot_len());
        let is_doorbell = move |it: &lunfs_testkit::Request| it.at == at && it.len == len;
        san.lun.once(Fault::Slow(Duration::from_secs(100)), is_doorbell);
        san.sleep(300).await;
        san.takes(1000..3000, b.data.write(id, 0, vec![2; 4096])).await.expect("write");
        san.sleep(300_000).await;
        assert_undisturbed(&[&a, &b]);
        b.leave().await;
        san.lun.once(Fault::Hang, is_doorbell);
        a.stops(180_000..182_000, "hanging for 180 s").await;
    });
}

#[test]
fn a_full_pool_pauses_only_the_writes_that_need_space() {
    with_san(async |san| {
        let host = san.host(1).await;
        let old = host.create().await;
        let new = host.dirs.create(host.root(), b"new", file()).await.expect("create").id;
        host.sync().await.expect("sync");
        let is_new = |it: &lunfs_testkit::Request| it.op == Op::Write && it.data[0] == 7;
        san.lun.set_rule(move |it| is_new(it).then_some(Fault::PoolFull));
        let others = async {
            san.sleep(600_000).await;
            assert!(host.is_pool_full());
            // The held write does not keep this path from being registered.
            host.machine.add_path();
            let work = async {
                host.data.write(old, 0, vec![2; 4096]).await.expect("overwrite");
                host.data.fsync(old).await.expect("fsync");
                assert_eq!(host.data.read(old, 4095, 2).await.expect("read"), [2, 1]);
            };
            san.takes(0..1000, work).await;
            san.lun.clear_rules();
        };
        let write = san.takes(600_000..603_000, host.data.write(new, 0, vec![7; 8192]));
        join(write, others).await.0.expect("write");
        san.sleep(7000).await;
        assert_eq!(
            (host.is_pool_full(), logged("pool_full"), logged("pool_resumed")),
            (false, 1, 1)
        );
        assert_eq!(host.data.read(new, 0, 8192).await.expect("read"), [7; 8192]);
        host.leave().await;
        check_clean(&san.env).await;
    });
}

/// The pool refused the next block of the journal, and every flush of the host waited for it.
#[test]
fn overwrites_are_synced_while_the_pool_holds_up_commits_or_checkpoints() {
    for holds_commits in [true, false] {
        with_san(async move |san| {
            let (host, other) = (san.host(1).await, san.host(2).await);
            let old = host.create().await;
            let new = host.dirs.create(host.root(), b"new", file()).await.expect("create").id;
            host.sync().await.expect("sync");
            let data = host.data.map_direct_read(old, 0, 4096).await.expect("map");
            let data = data.and_then(|it| it.segments[0].at).expect("mapped");
            let heartbeats = san.offset(63);
            // Records and the journal's headers are written with FUA, checkpoints without.
            san.lun.set_rule(move |it| {
                let is_metadata = it.at > heartbeats && it.at != data && it.op == Op::Write;
                (is_metadata && it.fua == holds_commits).then_some(Fault::PoolFull)
            });
            let guest = async {
                let mut without_times = 0;
                for round in 0..700_u32 {
                    let work = async {
                        let data = vec![round as u8; 4096];
                        host.data.write(old, 0, data).await.expect("overwrite");
                        let has_times =
                            host.data.sync_data_and_try_times(old, Recall::Nothing).await;
                        without_times += u32::from(!has_times.expect("sync"));
                        host.data.sync_data(old).await.expect("sync_data");
                    };
                    san.takes(0..1000, work).await;
                    san.sleep(100).await;
                }
                assert!(without_times > 600, "{without_times}");
                // Small data lies in the inode, so that this sync needs a record.
                host.data.write(new, 0, vec![7; 100]).await.expect("write");
                let extend = async {
                    san.sleep(60_000).await;
                    san.lun.clear_rules();
                };
                let ms = if holds_commits { 60_000..63_000 } else { 0..1000 };
                join(san.takes(ms, host.data.sync_data(new)), extend).await.0.expect("sync_data");
            };
            // Its request for the file's lock must not stop the guest.
            let reader = async {
                san.sleep(20_000).await;
                other.files.getattr(old).await
            };
            assert_eq!(join(guest, reader).await.1.expect("getattr").size, 8192);
            other.leave().await;
            host.leave().await;
            check_clean(&san.env).await;
        });
    }
}

#[test]
fn a_pool_that_refuses_metadata_or_heartbeats_ends_no_host() {
    for names in [&["write"][..], &["lock"], &["write", "lock", "compare"]] {
        with_san(async move |san| {
            let (a, b) = (san.host(1).await, san.host(2).await);
            let id = a.create().await;
            for host in [&a, &b] {
                host.machine
                    .set_rule(move |name| names.contains(&name).then_some(Mishap::PoolFull));
            }
            let change = async {
                a.dirs.unlink(a.root(), b"f").await?;
                a.sync().await?;
                b.dirs.create(b.root(), b"g", file()).await
            };
            let extend = async {
                san.sleep(200_000).await;
                assert!(a.is_pool_full());
                b.machine.set_rule(|_| None);
                san.sleep(20_000).await;
                a.machine.set_rule(|_| None);
            };
            let (created, ()) = join(san.takes(220_000..230_000, change), extend).await;
            assert_ne!(created.expect("create").id, id);
            assert_undisturbed(&[&a, &b]);
        });
    }
}

#[test]
fn a_takeover_waits_for_space_in_the_pool() {
    with_san(async |san| {
        let (a, b) = (san.host(1).await, san.host(2).await);
        b.create().await;
        b.kill();
        a.machine.always("write", Mishap::PoolFull);
        san.sleep(300_000).await;
        a.machine.set_rule(|_| None);
        a.recovers(1, 0..5000).await;
    });
}

#[test]
fn a_lun_that_is_gone_ends_the_host() {
    with_san(async |san| {
        let host = san.host(1).await;
        host.machine.cut_off(3_600_000);
        san.sleep(60_000).await;
        host.machine.fabric.set(Fabric { is_gone: true, ..Fabric::default() });
        host.stops(0..1100, "the LUN is gone").await;
        assert_eq!(logged("lun_gone"), 1);
    });
}

/// The host only waited, and resumed without its synced writes once the mapping was corrected.
#[test]
fn a_path_to_another_lun_ends_the_host_and_keeps_it_out_even_without_a_lease() {
    with_san(async |san| {
        let host = san.host(1).await;
        host.machine.cut_off(3_600_000);
        san.sleep(60_000).await;
        host.machine.other_lun.set(Some("sda has led to naa.2"));
        host.stops(0..1100, "sda has led to naa.2").await;
        assert_eq!(host.rejoin_refusal(), Some(lunfs_rules::rejoin::Refusal::OtherLun));
        assert!(host.has_lost_writes());
    });
}

#[test]
fn freeing_gives_way_when_the_lun_gets_slow() {
    for (ms, gives_way) in [(1, false), (40, true)] {
        with_san(async move |san| {
            let host = san.host(1).await;
            let id = host.create().await;
            for extent in 1..100 {
                host.data.write(id, extent << 18, vec![1; 4096]).await.expect("write");
            }
            let slow = Fault::Slow(Duration::from_millis(ms));
            san.lun.set_rule(move |it| (it.op == Op::Read).then_some(slow));
            san.sleep(5000).await;
            host.dirs.unlink(host.root(), b"f").await.expect("unlink");
            san.sleep(60_000).await;
            assert_eq!(host.counters().background_yields > 0, gives_way);
            assert!(is_freed(&san.lun, &host, id));
        });
    }
}

#[test]
fn a_volume_with_unknown_features_for_writing_is_not_changed() {
    with_san(async |san| {
        for at in SUPERBLOCK_COPIES {
            let old = Superblock::decode(&san.lun.get(at.offset(), BLOCK), at).expect("valid");
            san.lun.put(at.offset(), &Superblock { ro_compat: 4, ..old }.encode(at)[..]);
        }
        let machine = san.machine(1);
        let newer = Err("only a newer lunfs");
        assert_outcome(machine.tune(Tuning::default(), false).await, newer);
        let repair =
            machine.run(async |env, me| lunfs_check::repair(env, me, Default::default()).await);
        assert_outcome(repair.await.map(drop), newer);
        assert_eq!(machine.log.take(), [""; 0]);
    });
}
