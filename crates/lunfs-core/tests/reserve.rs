//! What is kept on a full volume: for root, for hosts that join, and for deleting. What `df`
//! promises can be had.

use crate::support::{beside, block_on, env, file, formatted, mount, pattern, served, within};
use lunfs_core::{Fallocate, FileId, Kind, Volume};
use lunfs_format::BLOCK;

const EXTENT: u64 = 256 << 10;
const MIB: u64 = 1 << 20;
const ALLOCATE: Fallocate = Fallocate::Allocate { keep_size: false };

/// Takes space for a file until there is none; returns the blocks it got.
async fn take_all(host: &Volume, id: FileId) -> u64 {
    for i in 0.. {
        if let Err(e) = host.fallocate(id, i * EXTENT, EXTENT, ALLOCATE).await {
            assert_eq!(e.kind, Kind::NoSpace, "{e}");
            return i * EXTENT / BLOCK as u64;
        }
    }
    unreachable!("a volume has an end")
}

async fn make(host: &Volume, name: &str) -> FileId {
    host.create(host.root(), name.as_bytes(), file()).await.expect("works").id
}

/// `df` promised what nobody could write, and a user could write what root needs.
#[test]
fn users_and_root_get_what_they_were_promised_and_hardly_more() {
    for size in [24, 64, 256, 1024, 4096] {
        let (env, time) = env(size * MIB);
        block_on(&time, async {
            formatted(&env).await;
            let a = mount(&env, "a").await;
            served(&[&a], async {
                let (theirs, ours) = (make(&a, "theirs").await, make(&a, "ours").await);
                a.sync().await.expect("works");
                let before = a.space().await.expect("works");
                assert!(before.available < before.available_to_root, "{size}: {before:?}");
                let taken = a.for_user(take_all(&a, theirs)).await;
                let (promised, rest) = (before.available, before.total / 100 + 64);
                assert!(
                    (promised..=promised + rest).contains(&taken),
                    "{size}: {taken}, {before:?}"
                );

                a.sync().await.expect("works");
                let left = a.space().await.expect("works");
                assert_eq!(left.available, 0, "{size}: {left:?}");
                let promised = left.available_to_root;
                assert!(promised > 0, "{size}: {left:?}");
                let taken = take_all(&a, ours).await;
                assert!((promised..=promised + rest).contains(&taken), "{size}: {taken}, {left:?}");
                a.unlink(a.root(), b"theirs").await.expect("a full volume can be emptied");
            })
            .await;
        });
    }
}

/// One user filled the volume, and no other host could mount it until somebody had deleted enough.
#[test]
fn hosts_can_join_a_volume_that_root_has_filled() {
    let (env, time) = env(1024 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let mut serve_a = Box::pin(a.serve());
        let full = async {
            let id = make(&a, "full").await;
            take_all(&a, id).await;
            // And with what is small, as far as that goes.
            let mut made = 0;
            while a.create(a.root(), format!("f{made}").as_bytes(), file()).await.is_ok() {
                made += 1;
            }
            a.sync().await.expect("works");
        };
        beside(&mut serve_a, full).await;
        let b = beside(&mut serve_a, mount(&env, "b")).await;
        let c = beside(&mut serve_a, mount(&env, "c")).await;
        let emptied = async {
            let gone = c.unlink(c.root(), b"full");
            within(&env, 60_000, gone).await.expect("a full volume can be emptied");
            let id = b.create(b.root(), b"new", file()).await.expect("there is space again").id;
            b.write(id, 0, pattern(4096, 1)).await.expect("there is space again");
        };
        beside(&mut serve_a, served(&[&b, &c], emptied)).await;
    });
}
