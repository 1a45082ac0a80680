//! Space reserved for root, for journals of joining hosts and for deletion.

use crate::support::*;
use lunfs_core::{Fallocate, FileId, Kind, Volume};
use lunfs_format::BLOCK;

const EXTENT: u64 = 256 << 10;
const MIB: u64 = 1 << 20;
const ALLOCATE: Fallocate = Fallocate::Allocate { keep_size: false };

/// Allocates until the volume is full and returns the number of blocks.
async fn take_all(host: &Volume, id: FileId) -> u64 {
    for i in 0.. {
        if let Err(e) = host.data.fallocate(id, i * EXTENT, EXTENT, ALLOCATE).await {
            assert_eq!(e.kind, Kind::NoSpace, "{e}");
            return i * EXTENT / BLOCK as u64;
        }
    }
    unreachable!("a volume has an end")
}

async fn make(host: &Volume, name: &str) -> FileId {
    host.dirs.create(host.root(), name.as_bytes(), file()).await.expect("create").id
}

/// `df` overstated the available space, and users could consume root's reserve.
#[test]
fn reported_available_space_is_accurate_for_users_and_root() {
    for size in [24, 64, 256, 1024, 4096] {
        on_volume(size * MIB, async |env, _| {
            let a = mount(env, "a").await;
            served(&[&a], async {
                let (theirs, ours) = (make(&a, "theirs").await, make(&a, "ours").await);
                a.sync().await.expect("sync");
                let before = a.store.space().await.expect("space");
                assert!(before.available < before.available_to_root, "{size}: {before:?}");
                let taken = a.store.for_user(take_all(&a, theirs)).await;
                let (promised, rest) = (before.available, before.total / 100 + 64);
                assert!(
                    (promised..=promised + rest).contains(&taken),
                    "{size}: {taken}, {before:?}"
                );

                a.sync().await.expect("sync");
                let left = a.store.space().await.expect("space");
                assert_eq!(left.available, 0, "{size}: {left:?}");
                let promised = left.available_to_root;
                assert!(promised > 0, "{size}: {left:?}");
                let taken = take_all(&a, ours).await;
                assert!((promised..=promised + rest).contains(&taken), "{size}: {taken}, {left:?}");
                a.dirs.unlink(a.root(), b"theirs").await.expect("a full volume can be emptied");
            })
            .await;
        });
    }
}

/// A full volume could not be mounted by further hosts.
#[test]
fn hosts_can_join_a_volume_that_root_has_filled() {
    on_volume(1024 * MIB, async |env, _| {
        let a = mount(env, "a").await;
        let mut serve_a = Box::pin(a.serve());
        let full = async {
            let id = make(&a, "full").await;
            take_all(&a, id).await;
            // Fill the remainder with empty files.
            let mut made = 0;
            while a.dirs.create(a.root(), format!("f{made}").as_bytes(), file()).await.is_ok() {
                made += 1;
            }
            a.sync().await.expect("sync");
        };
        while_serving(&mut serve_a, full).await;
        let b = while_serving(&mut serve_a, mount(env, "b")).await;
        let c = while_serving(&mut serve_a, mount(env, "c")).await;
        let emptied = async {
            let gone = c.dirs.unlink(c.root(), b"full");
            within(env, 60_000, gone).await.expect("a full volume can be emptied");
            let id =
                b.dirs.create(b.root(), b"new", file()).await.expect("there is space again").id;
            b.data.write(id, 0, pattern(4096, 1)).await.expect("there is space again");
        };
        while_serving(&mut serve_a, served(&[&b, &c], emptied)).await;
    });
}
