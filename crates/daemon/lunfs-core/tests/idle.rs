//! A large cluster that does nothing leaves the LUN alone, and still notices who comes and goes.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use lunfs_core::env::Env;
use lunfs_core::{NewFile, Volume};
use lunfs_format::{AgentState, HeartbeatState, Sizes};
use lunfs_testkit::Stage;

use crate::support::*;

const HOSTS: usize = 24;

/// Runs a scenario on hosts with logical blocks of 4096 bytes. The last one is not served by this.
fn in_cluster(scenario: impl AsyncFnOnce(&Env, &MemoryLun, &[Rc<Volume>], Host)) {
    on_lun(1 << 30, async |env, lun| {
        let (group_blocks, logical_block) = (Some(1024), Some(4096));
        mkfs_with(env, Sizes { group_blocks, logical_block, slot_count: None }).await;
        let mut hosts = vec![mount_host(env, "0").await];
        for name in 1..HOSTS {
            let running = select_all(hosts.iter_mut().map(|it| &mut it.serve));
            let running = async { running.await.0 };
            let host = while_serving(running, mount_host(env, &name.to_string())).await;
            hosts.push(host);
        }
        let volumes: Vec<_> = hosts.iter().map(|it| it.volume.clone()).collect();
        let last = hosts.pop().expect("a host");
        let running = select_all(hosts.iter_mut().map(|it| &mut it.serve));
        while_serving(async { running.await.0 }, scenario(env, lun, &volumes, last)).await;
    });
}

/// What a daemon does for its status, for some seconds.
async fn watch(env: &Env, hosts: &[Rc<Volume>], seconds: u64) {
    let one = async |host: &Rc<Volume>| {
        for _ in 0..2 * seconds {
            host.survey_hosts().await.expect("survey_hosts");
            sleep(env, 500).await;
        }
    };
    join_all(hosts.iter().map(one)).await;
}

/// The commands and KiB of one host in a second of `work`.
async fn cost(env: &Env, lun: &MemoryLun, work: impl Future<Output = ()>) -> (u64, u64) {
    let began = env.clock.now();
    lun.start_log();
    work.await;
    let each = env.clock.now().since(began).as_secs() * HOSTS as u64;
    let log = lun.take_log().into_iter().filter(|event| event.stage == Stage::Submitted);
    let sizes: Vec<u64> = log.map(|event| event.request.len as u64).collect();
    (sizes.len() as u64 / each, sizes.iter().sum::<u64>() / each / 1024)
}

/// Each host read all used slots twice a second, and polled its doorbell 400 times after each
/// deletion of another.
#[test]
fn idle_hosts_read_little_also_while_one_deletes_files() {
    in_cluster(async |env, lun, hosts, mut last| {
        while_serving(&mut last.serve, async {
            watch(env, hosts, 3).await;
            let (commands, kib) = cost(env, lun, watch(env, hosts, 6)).await;
            assert!(commands < 15 && kib < 1200, "{commands} commands, {kib} KiB");
            let deletions = async {
                for _ in 0..5 {
                    let (dirs, root) = (&hosts[0].dirs, hosts[0].root());
                    dirs.create(root, b"f", file()).await.expect("create");
                    dirs.unlink(root, b"f").await.expect("unlink");
                    sleep(env, 1000).await;
                }
            };
            let (commands, _) = cost(env, lun, deletions).await;
            assert!(commands < 40, "{commands} commands");
            assert!(hosts[1].counters().rings_served > 0);
        })
        .await;
    });
}

#[test]
fn a_distant_host_sees_a_death_at_its_next_survey_after_the_takeover() {
    in_cluster(async |env, _, hosts, mut last| {
        let (watcher, slot) = (&hosts[..1], last.volume.slot());
        while_serving(&mut last.serve, watch(env, watcher, 3)).await;
        env.fence.release_liveness_lock(slot);
        while hosts.iter().all(|host| host.counters().takeovers == 0) {
            watcher[0].survey_hosts().await.expect("survey_hosts");
            sleep(env, 50).await;
        }
        let seen = watcher[0].survey_hosts().await.expect("survey_hosts");
        let is_live = |state| state == Some(HeartbeatState::Live);
        assert!(seen.iter().all(|(it, _)| is_live(it.heartbeat.as_ref().map(|it| it.state))));
        assert_eq!(seen.len(), HOSTS - 1);
        let new = mount(env, "new").await;
        assert_eq!(watcher[0].survey_hosts().await.expect("survey_hosts").len(), HOSTS);
        then_unmount(&new, watch(env, watcher, 3)).await;
        assert_eq!(watcher[0].survey_hosts().await.expect("survey_hosts").len(), HOSTS - 1);
    });
}

/// Each reader took the lock at its fourth read, and the next one waited for its doorbell.
#[test]
fn readers_of_a_sticky_file_leave_its_lock_free() {
    for (mode, is_taken) in [(0o1600, false), (0o600, true), (0o1666, true)] {
        on_shared_volume(64 << 20, async |env, _, a, b| {
            let new = NewFile { mode, ..file() };
            let id = a.dirs.create(a.root(), b"f", new).await.expect("create").id;
            for round in 0..3 {
                a.data.write(id, 0, vec![round; 8192]).await.expect("write");
                for _ in 0..8 {
                    assert_eq!(b.data.read(id, 8191, 1).await.expect("read")[..], [round]);
                    sleep(env, 1000).await;
                }
                assert_eq!(b.locks().iter().any(|lock| lock.addr == id.addr), is_taken);
            }
        });
    }
}

/// Sixteen agents took the root from each other, which made a failover 17 s longer.
#[test]
fn a_host_with_an_agent_takes_the_root_only_for_many_reads_in_a_second() {
    on_shared_volume(64 << 20, async |env, _, _, b| {
        b.announce_agent(AgentState::Older, Duration::from_secs(90));
        for (pause, is_taken) in [(10, false), (0, true)] {
            for _ in 0..600 {
                b.files.getattr(b.root()).await.expect("getattr");
                sleep(env, pause).await;
            }
            assert_eq!(b.locks().iter().any(|lock| lock.addr == b.root().addr), is_taken);
        }
    });
}
