//! Operations that look an object up before they lock it, while others keep replacing it.

use crate::support::disks::{MIB, disk};
use crate::support::*;
use futures_util::future::join_all;
use lunfs_core::{RenameMode, Result, Volume};

/// Replaces `f` by a new file, as an editor does.
async fn replace(v: &Volume, temporary: &str) -> Result<()> {
    let (root, name) = (v.root(), temporary.as_bytes());
    v.dirs.create(root, name, file()).await?;
    v.dirs.rename(root, name, root, b"f", RenameMode::Replace).await
}

#[test]
fn a_name_that_is_replaced_without_pause_can_be_looked_up_replaced_and_removed() {
    for is_remote in [false, true] {
        let World { env, time, .. } = world();
        block_on(&time, mkfs(&env));
        let scenario = on_two_hosts(&env, async |a, b| {
            let rival = if is_remote { b } else { a };
            let rivals = ["r1", "r2", "r3"].map(async |name| {
                loop {
                    replace(rival, name).await.expect("replace");
                }
            });
            let work = async {
                for _ in 0..3 {
                    replace(a, "own").await.expect("replace");
                    a.dirs.lookup(a.root(), b"f").await.expect("lookup");
                    a.dirs.unlink(a.root(), b"f").await.expect("unlink");
                }
            };
            while_serving::<Vec<()>, _>(join_all(rivals), within(&env, 10_000, work)).await;
        });
        block_on(&time, scenario);
    }
}

#[test]
fn a_disk_whose_top_is_replaced_without_pause_has_attributes() {
    let World { env, time, .. } = world();
    block_on(&time, mkfs(&env));
    let scenario = on_two_hosts(&env, async |a, b| {
        let d = disk(b, "d", MIB).await;
        b.disks.snapshot(d, b"s").await.expect("snapshot");
        let roll_back = async {
            loop {
                b.disks.rollback(d, b"s").await.expect("rollback");
            }
        };
        let work = async {
            for v in [a, b].repeat(10) {
                assert_eq!(v.files.getattr(d).await.map(|attr| attr.size), Ok(MIB));
                sleep(&env, 1).await;
            }
        };
        while_serving::<(), _>(roll_back, within(&env, 10_000, work)).await;
    });
    block_on(&time, scenario);
}
