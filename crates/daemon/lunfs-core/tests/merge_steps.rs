//! Interrupts small merges at every step: by another operation, an I/O error or a crash.

mod cost;
mod slow_requests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use self::Action::*;
use crate::support::disks::*;
use crate::support::*;
use futures_util::future::{join, select};
use lunfs_core::env::Env;
use lunfs_core::{Fallocate, FileId, Volume};
use lunfs_format::kind;
use lunfs_testkit::Image;

const SIZE: u64 = 3 * EXTENT;

/// An operation on the disk `d`.
#[derive(Clone, Copy, Debug)]
enum Action {
    /// Fills a number of blocks, from the given one on, with a byte.
    Write(u64, u64, u8),
    /// Punches out an extent.
    Punch(u64),
    Resize(u64),
    Snapshot(&'static str),
    Delete(&'static str),
    Rollback(&'static str),
    /// Creates the clone `c` from a snapshot or the current state.
    Fork(Option<&'static str>),
    Unlink,
}

/// Histories in which the snapshot `s` is then deleted. The names give the direction of the merge.
type History = &'static [Action];
const TOP_DOWN: History = &[Write(0, 4, 1), Write(64, 2, 2), Snapshot("s"), Write(1, 1, 3)];
const TOP_DOWN_WITHOUT_COPY: History =
    &[Write(64, 1, 1), Write(128, 1, 2), Snapshot("s"), Write(1, 1, 3)];
const INTO_TOP: History = &[Write(0, 4, 1), Snapshot("s"), Write(1, 1, 2), Write(64, 1, 3)];
const SNAPSHOT_DOWN: History =
    &[Write(0, 4, 1), Write(64, 2, 2), Snapshot("s"), Write(1, 1, 3), Punch(1), Snapshot("u")];
const INTO_SNAPSHOT: History = &[
    Write(127, 4, 1),
    Snapshot("base"),
    Resize(2 * EXTENT + BLOCK_SIZE),
    Resize(SIZE),
    Write(0, 2, 2),
    Punch(1),
    Snapshot("s"),
    Write(1, 3, 3),
    Snapshot("u"),
];
const REGROWN: History = &[
    Write(127, 2, 1),
    Snapshot("base"),
    Write(0, 4, 2),
    Write(64, 1, 3),
    Snapshot("s"),
    Resize(5000),
    Resize(SIZE),
];
const ALL: [History; 5] = [TOP_DOWN, INTO_TOP, SNAPSHOT_DOWN, INTO_SNAPSHOT, REGROWN];

/// The contents of the disks `c` and `d` and of the snapshots of `d`, by name.
type Contents = BTreeMap<String, Rc<Vec<u8>>>;

async fn apply(v: &Volume, d: FileId, action: Action, model: &mut Contents) {
    let mut now = model.remove("d").expect("the disk exists");
    match action {
        Write(block, count, byte) => {
            let (at, data) = (block * BLOCK_SIZE, vec![byte; (count * BLOCK_SIZE) as usize]);
            put(v, d, at, &data).await;
            Rc::make_mut(&mut now)[at as usize..][..data.len()].copy_from_slice(&data);
        }
        Punch(extent) => {
            let (at, zeroes) = (extent * EXTENT, vec![0; EXTENT as usize]);
            v.data.fallocate(d, at, EXTENT, Fallocate::PunchHole).await.expect("fallocate");
            Rc::make_mut(&mut now)[at as usize..][..zeroes.len()].copy_from_slice(&zeroes);
        }
        Resize(size) => {
            resize(v, d, size).await;
            let (mut new, common) = (vec![0; size as usize], now.len().min(size as usize));
            new[..common].copy_from_slice(&now[..common]);
            now = Rc::new(new);
        }
        Snapshot(name) => {
            v.disks.snapshot(d, name.as_bytes()).await.expect("snapshot");
            model.insert(name.into(), now.clone());
        }
        Delete(name) => {
            v.disks.delete_snapshot(d, name.as_bytes()).await.expect("delete_snapshot");
            model.remove(name);
        }
        Rollback(name) => {
            v.disks.rollback(d, name.as_bytes()).await.expect("rollback");
            now = model[name].clone();
        }
        Fork(from) => {
            clone(v, d, from, "c").await;
            model.insert("c".into(), from.map_or(&now, |name| &model[name]).clone());
        }
        Unlink => {
            v.dirs.unlink(v.root(), b"d").await.expect("unlink");
            model.retain(|name, _| name == "c");
            return;
        }
    }
    model.insert("d".into(), now);
}

async fn contents(v: &Volume) -> Contents {
    let mut found = Contents::new();
    for name in ["c", "d"] {
        let Ok(attr) = v.dirs.lookup(v.root(), name.as_bytes()).await else { continue };
        found.insert(name.into(), Rc::new(bytes(v, attr.id).await));
        for snapshot in v.disks.snapshots(attr.id).await.expect("snapshots") {
            let data = v.disks.read_snapshot(attr.id, &snapshot.name, 0, 2 * SIZE as usize).await;
            let name = String::from_utf8_lossy(&snapshot.name).into_owned();
            found.insert(name, Rc::new(data.expect("read_snapshot")));
        }
    }
    found
}

fn on_image<T>(image: Image, test: impl AsyncFnOnce(&Env, &Rc<MemoryLun>) -> T) -> T {
    let time = Time::begin();
    let lun = Rc::new(MemoryLun::new(image, &time));
    let env = lun.env();
    block_on(&time, within(&env, 60_000, test(&env, &lun)))
}

/// The contents after recovery from a crash.
fn recovered(image: Image) -> Contents {
    on_image(image, async |env, _| {
        let v = mount(env, "survivor").await;
        served(&[&v], contents(&v)).await
    })
}

/// An unmounted volume with a history.
struct Fixture {
    image: Image,
    d: FileId,
    model: Contents,
}

impl Fixture {
    fn new(history: History) -> Fixture {
        on_image(Image::zeroed(64 * MIB), async |env, lun| {
            mkfs(env).await;
            let v = mount(env, "creator").await;
            let mut model = Contents::from([("d".into(), Rc::new(vec![0; SIZE as usize]))]);
            let d = then_unmount(&v, async {
                let d = disk(&v, "d", SIZE).await;
                for action in history {
                    apply(&v, d, *action, &mut model).await;
                }
                d
            })
            .await;
            Fixture { image: lun.image(), d, model }
        })
    }

    /// Fills the caches, deletes `s` and returns when the merge is about to scan the disk.
    async fn begin_merge(&self, v: &Volume) -> Contents {
        let mut model = self.model.clone();
        assert!(contents(v).await == model);
        apply(v, self.d, Delete("s"), &mut model).await;
        let other = v.dirs.create(v.root(), b"other", file()).await.expect("create").id;
        v.sync().await.expect("sync");
        // Gives the merge's first commit a record to write.
        v.dirs.link(other, v.root(), b"link").await.expect("link");
        v.disks.start_merge(self.d, Rc::default()).expect("start_merge");
        model
    }

    /// Lets the merge take the disk's guard about `n` times: slow reads keep it waiting in between.
    /// Returns `false` if the merge has ended by then.
    async fn advance(&self, env: &Env, v: &Volume, n: u32) -> bool {
        for _ in 0..n {
            let read = v.data.map_direct_read(self.d, BLOCK_SIZE, 512).await;
            sleep(env, 60).await;
            drop(read);
        }
        v.counters().layers_merged == 0
    }
}

async fn wait_for_merge(env: &Env, v: &Volume) {
    while v.counters().layers_merged == 0 {
        sleep(env, 5).await;
    }
}

/// Calls `run` with 0, 1, ... until it reports that the merge had already ended.
fn at_every_step(mut run: impl FnMut(u32) -> bool) {
    let steps = (0..100).find(|n| !run(*n)).expect("the merge ends");
    assert!(steps > 1, "the merge was not interrupted");
}

/// Injects `fault` into the `n`th request from now on, not counting those for membership. A read
/// that is retried meets it again. Returns whether that has happened.
fn inject(lun: &MemoryLun, v: &Volume, n: u32, fault: Fault) -> Rc<Cell<bool>> {
    let (first, seen, at) = (v.root().addr.offset(), Cell::new(0), Cell::new(None));
    let injected = Rc::new(Cell::new(false));
    let result = injected.clone();
    lun.set_rule(move |request| {
        if (request.op == Op::Flush || request.at >= first) && seen.replace(seen.get() + 1) == n {
            injected.set(true);
            at.set(Some((request.op, request.at)).filter(|_| fault == Fault::Fail));
            return Some(fault);
        }
        (at.get() == Some((request.op, request.at))).then_some(fault)
    });
    result
}

/// Runs `actions` on the merging host at every step. Within the same round, `merged` layers or
/// more must be merged.
fn race(history: History, actions: &[Action], merged: u64) {
    let fixture = Fixture::new(history);
    for reads in [0, 20] {
        race_with_reads(&fixture, actions, merged, reads);
    }
}

/// Further reads keep the merge from overtaking an action that takes the guard several times.
fn race_with_reads(fixture: &Fixture, actions: &[Action], merged: u64, reads: u32) {
    at_every_step(|n| {
        on_image(fixture.image.clone(), async |env, _| {
            let v = mount(env, "a").await;
            let is_merging = then_unmount(&v, async {
                let mut model = fixture.begin_merge(&v).await;
                let is_merging = fixture.advance(env, &v, n).await;
                let acts = async {
                    for action in actions {
                        apply(&v, fixture.d, *action, &mut model).await;
                    }
                    assert!(contents(&v).await == model, "step {n}");
                };
                join(fixture.advance(env, &v, reads), acts).await;
                sleep(env, 1000).await;
                assert!(v.counters().layers_merged >= merged, "step {n}: the merge was dropped");
                assert!(contents(&v).await == model, "step {n}");
                is_merging
            })
            .await;
            check_clean(env).await;
            is_merging
        })
    });
}

#[test]
fn a_write_to_a_top_that_moves_down_is_kept() {
    race(TOP_DOWN, &[Write(63, 2, 9)], 1);
}

#[test]
fn a_write_to_a_top_that_receives_entries_is_kept() {
    race(INTO_TOP, &[Write(1, 2, 9)], 1);
}

#[test]
fn a_read_finds_the_entries_that_have_moved() {
    race(TOP_DOWN_WITHOUT_COPY, &[], 1);
}

#[test]
fn entries_that_move_beyond_the_old_size_of_the_lower_layer_stay_visible() {
    const GROWN: History = &[
        Resize(2 * EXTENT),
        Write(63, 2, 1),
        Snapshot("s"),
        Resize(SIZE),
        Write(128, 1, 2),
        Snapshot("u"),
    ];
    race(GROWN, &[], 1);
}

#[test]
fn a_hole_punched_during_a_merge_stays() {
    race(TOP_DOWN, &[Punch(1)], 1);
}

#[test]
fn a_truncation_during_a_merge_stays() {
    race(TOP_DOWN, &[Resize(5000), Resize(SIZE + 1)], 1);
}

#[test]
fn a_snapshot_taken_during_a_merge_is_immutable() {
    race(TOP_DOWN, &[Snapshot("new"), Write(1, 2, 9)], 1);
}

#[test]
fn a_clone_made_during_a_merge_into_the_top_is_independent() {
    race(INTO_TOP, &[Fork(None), Write(1, 2, 9)], 0);
}

#[test]
fn the_upper_snapshot_can_be_deleted_during_a_merge() {
    race(SNAPSHOT_DOWN, &[Delete("u")], 1);
}

#[test]
fn the_upper_snapshot_can_be_cloned_during_a_merge() {
    race(SNAPSHOT_DOWN, &[Fork(Some("u"))], 0);
}

#[test]
fn a_disk_can_be_rolled_back_during_a_merge() {
    race(SNAPSHOT_DOWN, &[Rollback("u"), Write(1, 2, 9)], 0);
}

#[test]
fn a_merge_does_not_replace_a_top_that_a_rollback_has_installed() {
    race(&[Snapshot("base"), Write(0, 4, 1), Snapshot("s")], &[Rollback("base")], 0);
}

#[test]
fn a_disk_can_be_deleted_during_a_merge() {
    race(INTO_SNAPSHOT, &[Unlink], 0);
}

/// Returns once the `n`th request of the merge is delayed by `ms`; `false` if it ends before.
async fn delay_request(env: &Env, lun: &MemoryLun, v: &Volume, n: u32, ms: u64) -> bool {
    let injected = inject(lun, v, n, Fault::Delayed(Duration::from_millis(ms)));
    while !injected.get() && v.counters().layers_merged == 0 {
        sleep(env, 1).await;
    }
    v.counters().layers_merged == 0
}

/// Runs `actions` on another host while each request of the merge is slow.
fn race_with_other_host(history: History, actions: &[Action]) {
    let fixture = Fixture::new(history);
    at_every_step(|n| {
        on_image(fixture.image.clone(), async |env, lun| {
            let mut is_merging = false;
            on_two_hosts(env, async |a, b| {
                let mut model = fixture.begin_merge(a).await;
                is_merging = delay_request(env, lun, a, n, 900).await;
                for action in actions {
                    apply(b, fixture.d, *action, &mut model).await;
                }
                for v in [b, b, a] {
                    assert!(contents(v).await == model, "request {n}");
                    sleep(env, 1000).await;
                }
            })
            .await;
            is_merging
        })
    });
}

#[test]
fn another_host_can_write_during_a_merge() {
    race_with_other_host(TOP_DOWN, &[Write(1, 2, 9)]);
}

#[test]
fn another_host_can_clone_during_a_merge() {
    race_with_other_host(SNAPSHOT_DOWN, &[Fork(Some("u"))]);
}

/// A clone reads its backing layers unlocked, and has cached where their blocks are.
#[test]
fn a_merge_notices_a_clone_that_was_made_during_a_copy() {
    const HISTORY: History =
        &[Write(60, 8, 1), Snapshot("s"), Write(63, 2, 2), Snapshot("u"), Snapshot("v")];
    let fixture = Fixture::new(HISTORY);
    for is_remote in [false, true] {
        on_image(fixture.image.clone(), async |env, lun| {
            on_two_hosts(env, async |a, b| {
                let mut model = fixture.begin_merge(a).await;
                lun.once(Fault::Hold, |request| *request.data == [2; BLOCK_SIZE as usize]);
                let [copy] = lun.wait_held().await;
                apply(if is_remote { b } else { a }, fixture.d, Fork(Some("v")), &mut model).await;
                let clone = b.dirs.lookup(b.root(), b"c").await.expect("lookup").id;
                bytes(b, clone).await;
                lun.release(&copy);
                wait_for_merge(env, a).await;
                sleep(env, 6000).await;
                let filler = disk(a, "filler", SIZE).await;
                a.disks.snapshot(filler, b"s").await.expect("snapshot");
                for block in 0..8 {
                    put(a, filler, block * 2 * BLOCK_SIZE, &[9; BLOCK_SIZE as usize]).await;
                }
                assert!(bytes(b, clone).await == *model["c"], "remote: {is_remote}");
                assert!(contents(b).await == model);
            })
            .await;
        });
    }
}

#[test]
fn a_merge_stops_when_its_open_disk_is_deleted() {
    let fixture = Fixture::new(SNAPSHOT_DOWN);
    on_image(fixture.image.clone(), async |env, lun| {
        let v = mount(env, "a").await;
        served(&[&v], async {
            v.files.open(fixture.d, Access::Read).await.expect("open");
            let mut model = fixture.begin_merge(&v).await;
            lun.once(Fault::Hold, |request| *request.data == [3; BLOCK_SIZE as usize]);
            let [copy] = lun.wait_held().await;
            apply(&v, fixture.d, Unlink, &mut model).await;
            lun.release(&copy);
            sleep(env, 2000).await;
            assert_eq!(v.counters().layers_merged, 0);
        })
        .await;
    });
}

/// Runs `actions` after the scan, and crashes before each later flush and record, with and without
/// the write cache. Each crash must leave the state before or after an action.
fn crash_throughout(history: History, actions: &[Action]) {
    let fixture = Fixture::new(history);
    let images = Rc::new(RefCell::new(Vec::new()));
    let states = on_image(fixture.image.clone(), async |env, lun| {
        let v = mount(env, "a").await;
        served(&[&v], async {
            let mut model = fixture.begin_merge(&v).await;
            // The merge commits after its scan, without guards.
            lun.once(Fault::Hold, |request| request.writes(kind::JOURNAL_RECORD));
            let [record] = lun.wait_held().await;
            assert_eq!(v.counters().layers_merged, 0, "the merge began without a commit");
            let mut states = vec![model.clone()];
            for action in actions {
                apply(&v, fixture.d, *action, &mut model).await;
                states.push(model.clone());
            }
            lun.release(&record);
            let (path, taken) = (lun.path(), images.clone());
            lun.set_rule(move |request| {
                if request.op == Op::Flush || request.writes(kind::JOURNAL_RECORD) {
                    taken.borrow_mut().push(path.image());
                    if !path.volatile().is_empty() {
                        taken.borrow_mut().push(path.crash_image(|_| false));
                    }
                }
                None
            });
            wait_for_merge(env, &v).await;
            assert!(contents(&v).await == model);
            v.data.fsync(v.root()).await.expect("commit");
            images.borrow_mut().push(lun.crash_image(|_| false));
            states
        })
        .await
    });
    for (crash, image) in images.take().into_iter().enumerate() {
        assert!(states.contains(&recovered(image)), "crash {crash} of {history:?}");
    }
}

#[test]
fn a_crash_during_a_merge_changes_no_contents() {
    for history in ALL {
        crash_throughout(history, &[]);
    }
}

/// The merge zeroes the lower layer's last block beyond the limit.
#[test]
fn a_truncation_undone_by_a_crash_leaves_no_zeroes() {
    crash_throughout(TOP_DOWN, &[Resize(10_000), Resize(SIZE)]);
}

/// The old top knows of the unflushed write, but `fsync` sees only the new one.
#[test]
fn fsync_covers_an_overwrite_in_a_top_that_was_merged_away() {
    let fixture = Fixture::new(TOP_DOWN_WITHOUT_COPY);
    at_every_step(|n| {
        let (is_merging, model, image) = on_image(fixture.image.clone(), async |env, lun| {
            let v = mount(env, "a").await;
            served(&[&v], async {
                let mut model = fixture.begin_merge(&v).await;
                let is_merging = fixture.advance(env, &v, n).await;
                apply(&v, fixture.d, Write(1, 1, 9), &mut model).await;
                wait_for_merge(env, &v).await;
                v.data.fsync(fixture.d).await.expect("fsync");
                (is_merging, model, lun.crash_image(|_| false))
            })
            .await
        });
        assert!(recovered(image) == model, "step {n}");
        is_merging
    });
}

/// An overwrite changes no metadata, so it needs no `fsync` to survive the death of the process.
#[test]
fn an_overwrite_of_a_moved_block_survives_its_host() {
    for history in [TOP_DOWN, INTO_TOP] {
        let fixture = Fixture::new(history);
        let (model, image) = on_image(fixture.image.clone(), async |env, lun| {
            let v = mount(env, "a").await;
            served(&[&v], async {
                let mut model = fixture.begin_merge(&v).await;
                lun.set_rule(|request| {
                    let slow = Fault::Delayed(Duration::from_millis(200));
                    request.writes(kind::JOURNAL_RECORD).then_some(slow)
                });
                wait_for_merge(env, &v).await;
                apply(&v, fixture.d, Write(1, 1, 9), &mut model).await;
                (model, lun.image())
            })
            .await
        });
        assert!(recovered(image) == model, "{history:?}");
    }
}

/// Fails each request of a merge in turn, and then the power.
fn fail_throughout(histories: &[History]) {
    for history in histories {
        let fixture = Fixture::new(history);
        at_every_step(|n| {
            let (has_failed, model, image) = on_image(fixture.image.clone(), async |env, lun| {
                let Host { volume: v, mut serve } = mount_host(env, "a").await;
                let model = while_serving(&mut serve, fixture.begin_merge(&v)).await;
                let injected = inject(lun, &v, n, Fault::Fail);
                let survives = async {
                    sleep(env, 300).await;
                    lun.clear_rules();
                    if v.data.fsync(v.root()).await.is_ok() && v.stopped().is_none() {
                        assert!(contents(&v).await == model, "request {n} of {history:?}");
                    }
                };
                select(serve, Box::pin(survives)).await;
                (injected.get(), model, lun.crash_image(|_| false))
            });
            assert!(recovered(image) == model, "request {n} of {history:?}");
            has_failed
        });
    }
}

#[test]
fn a_failed_copy_changes_no_contents() {
    fail_throughout(&[TOP_DOWN, INTO_TOP, SNAPSHOT_DOWN]);
}

#[test]
fn a_failed_resize_of_the_lower_layer_changes_no_contents() {
    fail_throughout(&[REGROWN]);
}

/// Otherwise a crash would expose the copy's target, possibly torn.
#[test]
fn the_entry_that_hides_a_block_is_durable_before_the_block_is_overwritten() {
    let fixture = Fixture::new(&[Write(0, 4, 1), Write(64, 1, 2), Snapshot("s")]);
    at_every_step(|n| {
        let (model, image) = on_image(fixture.image.clone(), async |env, lun| {
            let v = mount(env, "a").await;
            served(&[&v], async {
                let mut model = fixture.begin_merge(&v).await;
                if !fixture.advance(env, &v, n).await {
                    return (model, None);
                }
                apply(&v, fixture.d, Write(1, 1, 9), &mut model).await;
                lun.once(Fault::Hold, |request| *request.data == [9; BLOCK_SIZE as usize]);
                sleep(env, 200).await;
                (model, lun.held().first().map(|_| lun.image()))
            })
            .await
        });
        image.map(|image| assert!(recovered(image) == model, "step {n}")).is_some()
    });
}

#[test]
fn unmounting_abandons_a_merge_after_the_current_step() {
    let fixture = Fixture::new(SNAPSHOT_DOWN);
    on_image(fixture.image.clone(), async |env, lun| {
        let v = mount(env, "a").await;
        let work = async {
            fixture.begin_merge(&v).await;
            let slow = Fault::Delayed(Duration::from_millis(500));
            lun.once(slow, |request| *request.data == [3; BLOCK_SIZE as usize]);
            sleep(env, 100).await;
        };
        then_unmount(&v, work).await;
        assert_eq!((v.counters().merges_copied, v.counters().layers_merged), (1, 0));
        check_clean(env).await;
    });
}
