//! Operations on the merging host while a request of the merge is slow.

use super::*;

/// Runs `actions` on the merging host while each request of the merge is slow. The last step waits
/// for the lock of the next layer, and holds no other guard meanwhile.
fn race_with_requests(history: History, actions: &[Action]) {
    let fixture = Fixture::new(history);
    at_every_step(|n| {
        on_image(fixture.image.clone(), async |env, lun| {
            let v = mount(env, "a").await;
            let is_merging = then_unmount(&v, async {
                let mut model = fixture.begin_merge(&v).await;
                let is_merging = delay_request(env, lun, &v, n, 200).await;
                for action in actions {
                    apply(&v, fixture.d, *action, &mut model).await;
                }
                sleep(env, 2000).await;
                assert!(contents(&v).await == model, "request {n}");
                is_merging
            })
            .await;
            check_clean(env).await;
            is_merging
        })
    });
}

/// The upper layer moves down, and its child is a snapshot whose lock the last step acquires.
const BELOW_SNAPSHOT: History = &[Write(0, 4, 1), Snapshot("s"), Snapshot("u"), Snapshot("v")];
/// The lower layer moves up, and the last step acquires the lock of `base`.
const ABOVE_SNAPSHOT: History =
    &[Write(0, 4, 1), Snapshot("base"), Write(64, 1, 2), Snapshot("s"), Write(128, 1, 3)];

#[test]
fn the_last_step_of_a_merge_notices_a_deleted_disk_or_snapshot() {
    race_with_requests(BELOW_SNAPSHOT, &[Delete("u")]);
    race_with_requests(BELOW_SNAPSHOT, &[Unlink]);
    race_with_requests(ABOVE_SNAPSHOT, &[Unlink]);
}

#[test]
fn the_last_step_of_a_merge_notices_a_new_child() {
    race_with_requests(BELOW_SNAPSHOT, &[Fork(Some("u"))]);
    race_with_requests(BELOW_SNAPSHOT, &[Rollback("u"), Write(1, 2, 9)]);
    race_with_requests(ABOVE_SNAPSHOT, &[Snapshot("new"), Write(64, 1, 9)]);
}

#[test]
fn the_last_step_of_a_merge_keeps_a_pending_write_or_truncation() {
    race_with_requests(ABOVE_SNAPSHOT, &[Write(1, 2, 9)]);
    race_with_requests(ABOVE_SNAPSHOT, &[Resize(5000), Resize(SIZE)]);
}

/// A copy from a top is outdated as soon as the guest may write again.
#[test]
fn an_overwrite_of_a_block_that_is_being_copied_is_kept() {
    race_with_requests(TOP_DOWN, &[Write(1, 1, 9)]);
}

/// A host that borrows the locks returns them before the last step. The disk's user merged the
/// upper layer away in that gap, and the last step read that layer without its guard, and panicked.
#[test]
fn the_last_step_of_a_merge_notices_that_another_host_has_removed_the_upper_layer() {
    let fixture = Fixture::new(&[
        Write(0, 1, 1),
        Snapshot("s"),
        Write(0, 65, 2),
        Snapshot("u"),
        Write(0, 192, 3),
    ]);
    at_every_step(|n| {
        on_image(fixture.image.clone(), async |env, lun| {
            let mut is_merging = false;
            on_two_hosts(env, async |a, b| {
                let mut model = fixture.begin_merge(a).await;
                delay_request(env, lun, a, 2, 900).await;
                b.files.open(fixture.d, lunfs_core::Access::Write).await.expect("open");
                apply(b, fixture.d, Write(64, 1, 3), &mut model).await;
                is_merging = delay_request(env, lun, a, n, 900).await;
                apply(b, fixture.d, Delete("u"), &mut model).await;
                merge_one_layer(env, b, fixture.d).await;
                sleep(env, 3000).await;
                b.files.close(fixture.d, lunfs_core::Access::Write);
                assert!(contents(a).await == model, "request {n}");
            })
            .await;
            check_clean(env).await;
            is_merging
        })
    });
}

/// Cancels a merge in the last step for its first layer, whose entries fit one batch.
async fn merge_one_layer(env: &Env, v: &Volume, disk: FileId) {
    let progress = Rc::<lunfs_core::Progress>::default();
    v.disks.start_merge(disk, progress.clone()).expect("start_merge");
    while progress.bytes().0 == 0 && v.counters().layers_merged == 0 {
        env.clock.sleep_until(env.clock.now() + Duration::from_micros(10)).await;
    }
    progress.cancel();
}
