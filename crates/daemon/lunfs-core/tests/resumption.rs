//! Guests that outlive their daemon, beside everything else that changes their file (R25, R34).

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, join, select};
use lunfs_core::env::Env;
use lunfs_core::export::Refusal;
use lunfs_core::{Access, Fallocate, FileId, Kind, SetAttr, Volume};
use lunfs_testkit::MemoryMachine;

use crate::support::disks::{EXTENT, bytes, disk, put, resize};
use crate::support::exports::{Export, LOG, machine};
use crate::support::{self, Fault, MemoryLun, mount, served, sleep, then_unmount};

mod failed_flushes;
mod unreadable;

const BLOCK: usize = 4096;
const SIZE: u64 = 8 * EXTENT;
/// The process of the guest, and the byte that it writes. Others use 2.
const GUEST: u64 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    PlainFile,
    Disk,
    SharedDisk,
}
use Subject::{Disk, PlainFile, SharedDisk};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Crash,
    Restart,
}
use End::{Crash, Restart};

/// A way to change the second block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Write,
    Punch,
    Zero,
    Truncate,
    Resize,
    /// A client on another machine.
    Client,
}
const WAYS: [Way; 6] = [Way::Write, Way::Punch, Way::Zero, Way::Truncate, Way::Resize, Way::Client];

/// A file, the machine of its guest, and a host that stays.
struct Site {
    env: Env,
    lun: Rc<MemoryLun>,
    id: FileId,
    machine: Rc<MemoryMachine>,
    other: Rc<Volume>,
}

fn with_site(subject: Subject, scenario: impl AsyncFnOnce(&Site)) {
    let (env, time, lun) = support::env_with_lun(256 << 20);
    support::block_on(&time, async {
        support::mkfs(&env).await;
        let other = mount(&env, "other").await;
        let work = async {
            let id = match subject {
                PlainFile => {
                    other.dirs.create(other.root(), b"f", support::file()).await.expect("create").id
                }
                Disk | SharedDisk => disk(&other, "f", SIZE).await,
            };
            resize(&other, id, SIZE).await;
            if subject == SharedDisk {
                other.disks.set_shared(id, true).await.expect("set_shared");
            }
            let other = other.clone();
            scenario(&Site { env: env.clone(), lun, id, machine: machine(1), other }).await;
        };
        then_unmount(&other, Box::pin(work)).await;
    });
}

impl Site {
    /// One daemon with an export, from its mount to its end.
    async fn daemon<T>(
        &self,
        is_shared: bool,
        end: End,
        work: impl AsyncFnOnce(&Export) -> T,
    ) -> T {
        let volume = mount(&self.env, "a").await;
        let work = Box::pin(async {
            let export = Export::new(&volume, &self.machine, self.id, is_shared).await;
            (work(&export).await, export)
        });
        let (result, _) = match end {
            Crash => served(&[&volume], work).await,
            Restart => then_unmount(&volume, work).await,
        };
        self.await_recovery(&volume).await;
        result
    }

    /// The same, in which the guest first writes two blocks.
    async fn guest_writes(&self, is_shared: bool, end: End, then: impl AsyncFnOnce(&Export)) {
        let work = async |export: &Export| {
            assert!(export.admits(GUEST).await);
            export.write(0, &[1; 2 * BLOCK]).await;
            then(export).await;
        };
        self.daemon(is_shared, end, work).await;
    }

    async fn await_recovery(&self, ended: &Volume) {
        self.env.fence.release_liveness_lock(ended.slot());
        sleep(&self.env, 10_000).await;
    }

    async fn guest_resumes(&self, is_shared: bool) -> bool {
        let work = async |export: &Export| {
            let is_admitted = export.admits(GUEST).await;
            assert_eq!(export.file.has_refused_client(), !is_admitted);
            is_admitted
        };
        self.daemon(is_shared, Restart, work).await
    }

    /// A byte of each of the first blocks.
    async fn blocks<const N: usize>(&self) -> [u8; N] {
        let all = bytes(&self.other, self.id).await;
        std::array::from_fn(|block| all[block * BLOCK])
    }

    /// Changes the second block durably, and returns its new byte.
    async fn change(&self, v: &Rc<Volume>, way: Way) -> u8 {
        let (id, at) = (self.id, BLOCK as u64);
        let fallocate = async |mode| v.data.fallocate(id, at, at, mode).await.expect("fallocate");
        v.files.open(id, Access::Write).await.expect("open");
        match way {
            Way::Write => put(v, id, at, &[2; BLOCK]).await,
            Way::Punch => fallocate(Fallocate::PunchHole).await,
            Way::Zero => fallocate(Fallocate::ZeroRange { keep_size: true }).await,
            Way::Truncate => {
                resize(v, id, at).await;
                resize(v, id, SIZE).await;
            }
            Way::Resize => {
                v.disks.resize_disk(id, at).await.expect("shrink");
                v.disks.resize_disk(id, SIZE).await.expect("grow");
            }
            Way::Client => {
                let export = Export::new(v, &machine(2), id, true).await;
                assert!(export.admits(2).await);
                export.write(at, &[2; BLOCK]).await;
                export.exit(2).await;
            }
        }
        v.data.sync_data(id).await.expect("sync_data");
        v.files.close(id, Access::Write);
        if matches!(way, Way::Write | Way::Client) { 2 } else { 0 }
    }
}

fn all_changes() -> impl Iterator<Item = (Subject, Way)> {
    let all = [PlainFile, Disk, SharedDisk].into_iter().flat_map(|it| WAYS.map(|way| (it, way)));
    all.filter(|case| *case != (PlainFile, Way::Resize))
}

/// A restart put the guest's unflushed write back over a newer, flushed one.
#[test]
fn a_change_beside_a_running_guest_stays_and_the_guest_resumes_with_its_other_writes() {
    for (subject, way) in all_changes() {
        for (is_local, end) in [(true, Crash), (true, Restart), (false, Crash), (false, Restart)] {
            let is_impossible =
                if is_local { way == Way::Client } else { subject == Disk && way != Way::Resize };
            if is_impossible {
                continue;
            }
            with_site(subject, async |site| {
                let mut newer = 0;
                let beside = async |export: &Export| {
                    newer = site
                        .change(if is_local { &export.file.volume } else { &site.other }, way)
                        .await;
                    export.write(2 * BLOCK as u64, &[1; BLOCK]).await;
                };
                site.guest_writes(false, end, beside).await;
                let found = (site.guest_resumes(false).await, site.blocks().await);
                assert_eq!(found, (true, [1, newer, 1]), "{subject:?} {way:?} {is_local} {end:?}");
            });
        }
    }
}

/// The guest resumed, and its unflushed writes replaced those of `dd`.
#[test]
fn a_change_while_a_guest_waits_stays_and_the_guest_is_refused() {
    for (subject, way) in all_changes() {
        with_site(subject, async |site| {
            site.guest_writes(false, Crash, async |_| {}).await;
            let newer = site.change(&site.other, way).await;
            let found = (site.guest_resumes(false).await, site.blocks::<2>().await[1]);
            assert_eq!(found, (false, newer), "{subject:?} {way:?}");
        });
    }
}

/// Until its recovery, another machine cannot tell a dead daemon from one whose guest is idle. The
/// guest then finds the second client's write, even if that was never answered.
#[test]
fn a_second_client_of_a_plain_file_refuses_the_guest_only_after_the_recovery_of_its_daemon() {
    for (is_recovered, is_answered) in [(false, false), (false, true), (true, false), (true, true)]
    {
        with_site(PlainFile, async |site| {
            let volume = mount(&site.env, "a").await;
            let until_death = Box::pin(async {
                let export = Export::new(&volume, &site.machine, site.id, false).await;
                assert!(export.admits(GUEST).await);
                export.write(0, &[1; 3 * BLOCK]).await;
                site.change(&site.other, Way::Write).await;
                (export, Export::new(&site.other, &machine(2), site.id, false).await)
            });
            let (dead, second) = served(&[&volume], until_death).await;
            if is_recovered {
                site.await_recovery(&volume).await;
            }
            assert!(second.admits(2).await);
            if is_answered {
                second.write(2 * BLOCK as u64, &[3; BLOCK]).await;
            } else {
                site.lun.once(Fault::LandAndHang, |request| request.data.starts_with(&[3; 512]));
                let write = second.write(2 * BLOCK as u64, &[3; BLOCK]);
                let end = select(Box::pin(write), Box::pin(sleep(&site.env, 100))).await;
                assert!(matches!(end, Either::Right(_)), "the write is in flight");
            }
            second.exit(2).await;
            drop(dead);
            site.await_recovery(&volume).await;
            let found = (site.guest_resumes(false).await, site.blocks().await);
            assert_eq!(found, (!is_recovered, [1, 2, 3]));
        });
    }
}

/// That host had seen the daemon alive, and did not look again while it kept the lock.
#[test]
fn a_new_writer_refuses_the_guest_although_its_host_has_written_beside_it_before() {
    for subject in [PlainFile, SharedDisk] {
        with_site(subject, async |site| {
            let beside = async |_: &Export| {
                site.change(&site.other, Way::Zero).await;
                site.other.files.open(site.id, Access::Write).await.expect("open");
            };
            site.guest_writes(false, Crash, beside).await;
            site.change(&site.other, Way::Write).await;
            assert_eq!((site.guest_resumes(false).await, site.blocks().await), (false, [1, 2]));
        });
    }
}

/// The daemon died before the write failed. The file grew, and the replay wrote there.
#[test]
fn a_write_beyond_the_end_is_never_replayed() {
    for subject in [PlainFile, Disk] {
        with_site(subject, async |site| {
            let shrink = async |export: &Export| {
                resize(&export.file.volume, site.id, BLOCK as u64).await;
                export.write(0, &[3; BLOCK]).await;
                export.abandon_write(BLOCK as u64, &[3; BLOCK]);
            };
            site.guest_writes(false, Crash, shrink).await;
            match subject {
                PlainFile => resize(&site.other, site.id, SIZE).await,
                _ => site.other.disks.resize_disk(site.id, SIZE).await.expect("resize_disk"),
            }
            assert_eq!((site.guest_resumes(false).await, site.blocks().await), (true, [3, 0]));
        });
    }
}

/// A rollback counts as a cut to nothing, which was not noted if the disk was empty already.
#[test]
fn no_guest_resumes_on_an_empty_disk_that_was_rolled_back() {
    with_site(SharedDisk, async |site| {
        site.other.disks.snapshot(site.id, b"s").await.expect("snapshot");
        let empty = async |export: &Export| {
            resize(&export.file.volume, site.id, 0).await;
            export.file.volume.sync().await.expect("sync");
        };
        site.guest_writes(false, Crash, empty).await;
        site.other.disks.rollback(site.id, b"s").await.expect("rollback");
        assert!(!site.guest_resumes(false).await);
    });
}

#[test]
fn a_shared_export_replays_the_logged_writes_that_its_disk_lacks() {
    with_site(Disk, async |site| {
        site.guest_writes(false, Crash, async |_| {}).await;
        assert_eq!(site.blocks().await, [0, 0]);
        site.other.disks.set_shared(site.id, true).await.unwrap();
        site.guest_resumes(true).await;
        assert_eq!(site.blocks().await, [1, 1]);
    });
}

#[test]
fn a_guest_of_a_shared_export_resumes_whatever_others_have_written() {
    for (subject, way) in all_changes().filter(|(subject, _)| *subject != Disk) {
        with_site(subject, async |site| {
            site.guest_writes(true, Crash, async |_| {}).await;
            let newer = site.change(&site.other, way).await;
            let found = (site.guest_resumes(true).await, site.blocks().await);
            assert_eq!(found, (true, [1, newer]), "{subject:?} {way:?}");
        });
    }
}

#[test]
fn no_guest_resumes_on_a_shared_disk_that_was_rolled_back() {
    for is_shared in [false, true] {
        with_site(SharedDisk, async |site| {
            site.other.disks.snapshot(site.id, b"s").await.expect("snapshot");
            site.guest_writes(is_shared, Crash, async |_| {}).await;
            site.other.disks.rollback(site.id, b"s").await.expect("rollback");
            assert_eq!((site.guest_resumes(is_shared).await, site.blocks().await), (false, [0, 0]));
        });
    }
}

/// The replay left out the whole of a write that reached beyond the new end.
#[test]
fn a_waiting_guest_survives_reads_snapshots_and_resizing() {
    with_site(Disk, async |site| {
        site.guest_writes(false, Crash, async |_| {}).await;
        assert_eq!(site.blocks().await, [0], "only the log has the write");
        site.other.disks.snapshot(site.id, b"s").await.expect("snapshot");
        for size in [2 * SIZE, BLOCK as u64] {
            site.other.disks.resize_disk(site.id, size).await.expect("resize_disk");
        }
        assert_eq!((site.guest_resumes(false).await, site.blocks().await), (true, [1]));
    });
}

/// `touch` and `disk provision thick` counted as writers.
#[test]
fn a_waiting_guest_survives_a_new_time_and_an_allocation() {
    with_site(Disk, async |site| {
        let (other, id) = (&site.other, site.id);
        site.guest_writes(false, Crash, async |_| {}).await;
        let mtime = Some(other.files.getattr(id).await.expect("getattr").ctime);
        other.files.open(id, Access::Write).await.expect("open");
        other.files.setattr(id, SetAttr { mtime, ..SetAttr::default() }).await.expect("setattr");
        let allocate = Fallocate::Allocate { keep_size: true };
        other.data.fallocate(id, 0, SIZE, allocate).await.expect("fallocate");
        other.files.close(id, Access::Write);
        assert_eq!((site.guest_resumes(false).await, site.blocks().await), (true, [1, 1, 0]));
    });
}

/// The attempt counted as another writer once its export had ended.
#[test]
fn a_waiting_guest_survives_a_replay_that_found_no_space() {
    with_site(Disk, async |site| {
        site.guest_writes(false, Crash, async |_| {}).await;
        let (other, mut at) = (&site.other, 0);
        let filler = disk(other, "full", 1 << 30).await;
        for len in [EXTENT, BLOCK as u64] {
            while other.data.write(filler, at, vec![2; len as usize]).await.is_ok() {
                at += len;
            }
        }
        let export = Export::new(other, &site.machine, site.id, false).await;
        assert_eq!(export.enter(GUEST).await, Err(Kind::NoSpace));
        drop(export);
        resize(other, filler, 0).await;
        sleep(&site.env, 10_000).await;
        assert_eq!((site.guest_resumes(false).await, site.blocks().await), (true, [1, 1]));
    });
}

/// The crash undid the growth, and the replay skipped the acknowledged write beyond the end.
#[test]
fn a_write_behind_an_unsynced_growth_survives_the_daemon() {
    with_site(PlainFile, async |site| {
        let grow = async |export: &Export| {
            resize(&export.file.volume, site.id, 2 * SIZE).await;
            export.write(SIZE, &[1; BLOCK]).await;
        };
        site.guest_writes(false, Crash, grow).await;
        assert!(site.guest_resumes(false).await);
        assert_eq!(site.other.data.read(site.id, SIZE, 1).await, Ok(vec![1]));
    });
}

#[test]
fn a_write_at_any_moment_of_a_replay_stays() {
    let is_replayed = Cell::new(false);
    let overlaps = Cell::new(0);
    for ms in 0..30 {
        is_replayed.set(false);
        with_site(PlainFile, async |site| {
            let scatter = async |export: &Export| {
                for at in (1..8).map(|extent| extent * EXTENT).chain([BLOCK as u64]) {
                    export.write(at, &[1; BLOCK]).await;
                }
            };
            site.guest_writes(false, Crash, scatter).await;
            let race = async |export: &Export| {
                site.lun.set_rule(|_| Some(Fault::Delayed(Duration::from_millis(1))));
                let writing = async {
                    sleep(&site.env, ms).await;
                    overlaps.set(overlaps.get() + u32::from(!is_replayed.get()));
                    site.change(&export.file.volume, Way::Write).await;
                };
                let replay = async {
                    export.admits(GUEST).await;
                    is_replayed.set(true);
                };
                join(replay, writing).await;
            };
            site.daemon(false, Restart, race).await;
            assert_eq!(site.blocks::<2>().await[1], 2, "after {ms} ms");
        });
    }
    assert!((8..30).contains(&overlaps.get()), "the writes do not span the replay: {overlaps:?}");
}

/// `disk share --off` left the disk without a user, so that a restart cut its guest off.
#[test]
fn a_guest_resumes_on_a_disk_that_was_shared_for_a_while() {
    with_site(Disk, async |site| {
        let toggle = async |export: &Export| {
            for is_shared in [true, false] {
                export.file.volume.disks.set_shared(site.id, is_shared).await.expect("set_shared");
            }
            export.file.volume.sync().await.expect("sync");
        };
        site.guest_writes(false, Crash, toggle).await;
        assert!(site.guest_resumes(false).await);
    });
}

#[test]
fn a_restart_is_refused_if_the_next_daemon_might_refuse_the_guest() {
    with_site(PlainFile, async |site| {
        let examine = async |export: &Export| {
            assert_eq!(export.file.refusal_after_restart().await, Ok(None));
            site.other.files.open(site.id, Access::Write).await.expect("open");
            assert_eq!(export.file.refusal_after_restart().await, Ok(Some(Refusal::Written)));
            site.machine.remove(Path::new(LOG));
            assert_eq!(export.file.refusal_after_restart().await, Ok(Some(Refusal::LogMissing)));
        };
        site.guest_writes(false, Restart, examine).await;
    });
}

/// Such a guest was never listed, and resumed without its writes.
#[test]
fn a_missing_log_is_noticed_for_a_guest_that_connected_while_another_waited() {
    with_site(PlainFile, async |site| {
        assert!(site.daemon(false, Crash, async |export| export.admits(2).await).await);
        site.guest_writes(false, Crash, async |_| {}).await;
        site.machine.remove(Path::new(LOG));
        assert!(!site.guest_resumes(false).await);
    });
}

/// The list of the other machine replaced that of the guest's.
#[test]
fn a_missing_log_is_noticed_after_another_machine_has_served_the_file() {
    with_site(PlainFile, async |site| {
        site.guest_writes(false, Crash, async |_| {}).await;
        let export = Export::new(&site.other, &machine(2), site.id, false).await;
        assert!(export.admits(2).await);
        export.exit(2).await;
        site.machine.remove(Path::new(LOG));
        assert!(!site.guest_resumes(false).await);
    });
}

/// Otherwise each of them would be flushed.
#[test]
fn overwrites_of_a_shared_disk_are_direct() {
    with_site(SharedDisk, async |site| {
        let overwrite = async |export: &Export| {
            assert!(export.file.permit(0..4096, true).await.expect("map").is_some());
        };
        site.guest_writes(true, Restart, overwrite).await;
    });
}

#[test]
fn a_guest_that_had_its_file_alone_is_not_admitted_through_a_shared_export() {
    with_site(PlainFile, async |site| {
        site.guest_writes(false, Restart, async |_| {}).await;
        site.change(&site.other, Way::Write).await;
        assert!(!site.guest_resumes(true).await);
    });
}
