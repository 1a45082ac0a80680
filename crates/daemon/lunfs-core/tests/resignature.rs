//! Giving the copy of a mounted volume its own identity, interrupted at every write.

use std::cell::Cell;
use std::rc::Rc;

use crate::support::*;
use lunfs_core::env::Env;
use lunfs_core::{Identity, read_superblock, resignature};
use lunfs_format::{SECTOR, SUPERBLOCK_COPIES, Superblock};

/// Tears the `nth` write after its first sector and fails all later writes.
fn interrupt_at(lun: &MemoryLun, nth: u32) {
    let writes = Cell::new(0);
    lun.set_rule(move |request| {
        writes.set(writes.get() + u32::from(request.op == Op::Write));
        let fault = if writes.get() == nth { Fault::Torn(512) } else { Fault::Fail };
        (request.op == Op::Write && writes.get() >= nth).then_some(fault)
    });
}

/// Both superblock copies, where valid.
fn copies(lun: &MemoryLun) -> [Option<Superblock>; 2] {
    SUPERBLOCK_COPIES.map(|at| Superblock::decode(&lun.get(at.offset(), 4096), at).ok())
}

#[test]
fn an_interrupted_resignature_leaves_the_old_or_the_new_identity() {
    let (env, time, original) = env_with_lun(256 << 20);
    block_on(&time, async {
        mkfs(&env).await;
        let a = mount(&env, "a").await;
        served(&[&a], async {
            a.dirs.create(a.root(), b"f", file()).await.expect("create");
            a.sync().await.expect("sync");
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let before = read_superblock(&env).await.expect("a volume");
        let slot = before.geometry().slot_offset(a.slot());
        // Two writes for the superblock, and one more for a damaged copy of it; then one for the
        // slot in use.
        for (damaged, writes) in
            (0..=1).flat_map(|damaged| (1..=4 + damaged).map(move |n| (damaged, n)))
        {
            let copy = Rc::new(original.copy());
            if damaged == 1 {
                copy.put(SUPERBLOCK_COPIES[0].offset(), &[7; 4096]);
            }
            interrupt_at(&copy, writes);
            let env = Env { lun: copy.clone(), ..env.clone() };
            let done = resignature(&env, &Identity::default(), false).await;
            assert_eq!(done.is_ok(), writes == 4 + damaged, "{done:?}");
            let [first, second] = copies(&copy);
            let now = first.or(second).expect("one of them is whole at any time");
            assert_eq!(now.volume, before.volume, "the volume id is unchanged");
            assert_eq!(
                now.identity != before.identity,
                writes >= 2 + damaged,
                "after {writes} writes"
            );
            // Clearing the slots first left a copy with the original's identity and no way to
            // distinguish the two.
            let names_hosts = copy.get(slot, SECTOR) == original.get(slot, SECTOR);
            assert!(now.identity != before.identity || names_hosts, "after {writes} writes");

            copy.clear_rules();
            let after = resignature(&env, &Identity::default(), false).await.expect("finishes");
            assert_ne!(after.identity, before.identity);
            assert_eq!(copies(&copy), [Some(after.clone()), Some(after)]);
            // Synced changes survive in the copy.
            let b = mount(&env, "b").await;
            then_unmount(&b, async {
                b.dirs.lookup(b.root(), b"f").await.expect("lookup");
            })
            .await;
            env.fence.release_liveness_lock(b.slot());
            check_clean(&env).await;
        }
    });
}
