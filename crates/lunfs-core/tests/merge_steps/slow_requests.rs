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
                let is_merging = delay_request(env, lun, &v, (n, 200)).await;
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
