//! A copy of a volume in use gets an identity of its own, whenever that is interrupted.

use std::cell::Cell;
use std::rc::Rc;

use crate::support::{
    Ram, block_on, check_clean, env_with_lun, file, formatted, left_after, mount, served,
};
use lunfs_core::env::{Capabilities, Compared, Env, Instant, IoError, IoFuture, Lun};
use lunfs_core::{Identity, read_superblock, resignature};
use lunfs_format::{RECORD, SUPERBLOCK_COPIES, Superblock};

/// A disk whose power fails at a write, of which only the first sector lands.
struct Failing {
    disk: Rc<Ram>,
    left: Cell<u32>,
}

impl Lun for Failing {
    fn capabilities(&self) -> Capabilities {
        self.disk.capabilities()
    }
    fn read(&self, at: u64, len: usize) -> IoFuture<Result<Vec<u8>, IoError>> {
        self.disk.read(at, len)
    }
    fn write(
        &self,
        at: u64,
        data: Vec<u8>,
        fua: bool,
        until: Instant,
    ) -> IoFuture<Result<(), IoError>> {
        let Some(left) = self.left.get().checked_sub(1) else {
            return Box::pin(async { Err(IoError::Failed("no power".into())) });
        };
        self.left.set(left);
        if left == 0 {
            self.disk.put(at, &data[..512]);
            return Box::pin(async { Err(IoError::InDoubt("no power".into())) });
        }
        self.disk.write(at, data, fua, until)
    }
    fn flush(&self) -> IoFuture<Result<(), IoError>> {
        self.disk.flush()
    }
    fn compare_and_write(
        &self,
        at: u64,
        expect: Vec<u8>,
        new: Vec<u8>,
        until: Instant,
    ) -> IoFuture<Result<Compared, IoError>> {
        self.disk.compare_and_write(at, expect, new, until)
    }
    fn unmap(&self, at: u64, len: u64, until: Instant) -> IoFuture<Result<(), IoError>> {
        self.disk.unmap(at, len, until)
    }
}

/// What any host would read, whichever copy it begins with.
fn copies(disk: &Ram) -> [Option<Superblock>; 2] {
    SUPERBLOCK_COPIES.map(|at| Superblock::decode(&disk.get(at.offset(), 4096), at).ok())
}

#[test]
fn a_copy_is_one_volume_or_the_other_whenever_its_resignature_is_interrupted() {
    let (env, time, original) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        served(&[&a], async {
            a.create(a.root(), b"f", file()).await.expect("works");
            a.sync().await.expect("works");
        })
        .await;
        env.fence.leave(a.slot());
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
            let failing = Rc::new(Failing { disk: copy.clone(), left: Cell::new(writes) });
            let env = Env { lun: failing.clone(), ..env.clone() };
            let done = resignature(&env, &Identity::default(), false).await;
            assert_eq!(done.is_ok(), writes == 4 + damaged, "{done:?}");
            let [first, second] = copies(&copy);
            let now = first.or(second).expect("one of them is whole at any time");
            assert_eq!(now.volume, before.volume, "all other blocks go on naming it");
            assert_eq!(
                now.identity != before.identity,
                writes >= 2 + damaged,
                "after {writes} writes"
            );
            // A copy that was interrupted after its slots had the identity of the original, and
            // nothing by which to tell the two apart.
            let names_hosts = copy.get(slot, RECORD) == original.get(slot, RECORD);
            assert!(now.identity != before.identity || names_hosts, "after {writes} writes");

            failing.left.set(u32::MAX);
            let after = resignature(&env, &Identity::default(), false).await.expect("finishes");
            assert_ne!(after.identity, before.identity);
            assert_eq!(copies(&copy), [Some(after.clone()), Some(after)]);
            // What was durable in the copy is there.
            let b = mount(&env, "b").await;
            left_after(&b, async {
                b.lookup(b.root(), b"f").await.expect("is there");
            })
            .await;
            env.fence.leave(b.slot());
            check_clean(&env).await;
        }
    });
}
