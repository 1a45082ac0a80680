//! The store layer and the freeing of orphans, under faults, races and damage.

mod allocation;
mod bulk;
mod listing;
mod metadata;
mod reaping;
mod stale_locks;

use std::cell::Cell;
use std::rc::Rc;

use lunfs_check::{Options, Report, check};
use lunfs_core::env::Env;
use lunfs_core::{Fallocate, FileId, Kind, Result, Volume, read_superblock};
use lunfs_format::{
    BLOCK, BlockNo, Group, Heartbeat, Inode, JOURNAL_ORPHANS, Lock, SECTOR, Superblock, kind,
    kind_of, stored_checksum,
};
use lunfs_testkit::Image;

use crate::support::disks::{EXTENT, MIB, bytes, disk, put, resize};
use crate::support::*;

/// A formatted LUN, with direct access to its structures.
#[derive(Clone)]
struct Fixture {
    env: Env,
    time: Time,
    lun: Rc<MemoryLun>,
    sb: Superblock,
}

/// Runs `scenario` on a new volume with this many groups of 1024 blocks.
fn with_groups(groups: u64, scenario: impl AsyncFnOnce(&Fixture)) {
    let (env, time, lun) = env_with_lun((groups + 2) * 4 * MIB);
    block_on(&time.clone(), async {
        mkfs(&env).await;
        let sb = read_superblock(&env).await.expect("read_superblock");
        let fx = Fixture { env, time, lun, sb };
        within(&fx.env, 2_000_000, scenario(&fx)).await;
    });
}

impl Fixture {
    /// An independent LUN with these contents and no live host.
    fn fork(&self, image: Image) -> Fixture {
        let lun = Rc::new(MemoryLun::new(image, &self.time));
        Fixture { env: Env { rng: self.env.rng.clone(), ..lun.env() }, lun, ..self.clone() }
    }

    /// Another path to the LUN, with its own fault rules.
    fn path(&self) -> Fixture {
        let lun = Rc::new(self.lun.path());
        Fixture { env: Env { lun: lun.clone(), ..self.env.clone() }, lun, ..self.clone() }
    }

    /// Mounts a host, runs `work` and unmounts.
    async fn mounted<T>(&self, work: impl AsyncFnOnce(&Volume) -> T) -> T {
        let host = mount(&self.env, &format!("h{}", self.env.rng.next() % 100_000)).await;
        let done = Box::pin(then_unmount(&host, work(&host))).await;
        self.env.fence.release_liveness_lock(host.slot());
        done
    }

    async fn report(&self) -> Report {
        check(&*self.lun, &Options { offline: true, progress: None }).await.expect("check")
    }

    fn group(&self, index: u64) -> BlockNo {
        self.sb.geometry().group_start(index)
    }

    fn lock(&self, at: BlockNo) -> Lock {
        Lock::decode(&self.lun.get(at.offset(), SECTOR), self.sb.volume, at).expect("a lock")
    }

    fn set_lock(&self, at: BlockNo, lock: Lock) {
        self.lun.put(at.offset(), &lock.encode(self.sb.volume, at)[..]);
    }

    fn inode(&self, id: FileId) -> Inode {
        let at = id.addr.plus(1);
        Inode::decode(&self.lun.get(at.offset(), BLOCK), self.sb.volume, at).expect("an inode")
    }

    fn edit_inode(&self, id: FileId, change: impl FnOnce(&mut Inode)) {
        let (at, mut inode) = (id.addr.plus(1), self.inode(id));
        change(&mut inode);
        self.lun.put(at.offset(), &inode.encode(self.sb.volume, at)[..]);
    }

    fn header(&self, index: u64) -> Group {
        let at = self.group(index).plus(1);
        Group::decode(&self.lun.get(at.offset(), BLOCK), self.sb.volume, at).expect("a header")
    }

    fn edit_group(&self, index: u64, change: impl FnOnce(&mut Group)) {
        let (at, volume) = (self.group(index).plus(1), self.sb.volume);
        let mut header = self.header(index);
        change(&mut header);
        let (block, mut lock) = (header.encode(volume, at), self.lock(self.group(index)));
        self.lun.put(at.offset(), &block[..]);
        lock.lvb.checksum = stored_checksum(&block[..]);
        self.set_lock(self.group(index), lock);
    }

    fn orphan_list(&self, host: &Volume) -> FileId {
        let sector = self.lun.get(self.sb.geometry().slot_offset(host.slot()), SECTOR);
        let heartbeat = Heartbeat::decode(&sector, self.sb.volume, host.slot()).expect("decode");
        let addr = heartbeat.journal.expect("a journal").plus(JOURNAL_ORPHANS);
        FileId { addr, birth: self.lock(addr).generation.birth }
    }

    /// Counts the reads that start at a block, and injects `fault` into them.
    fn watch_reads(&self, at: BlockNo, fault: Option<Fault>) -> Rc<Cell<u32>> {
        let reads = Rc::new(Cell::new(0));
        let count = reads.clone();
        self.lun.add_rule(move |request| {
            let matches = request.op == Op::Read && request.at == at.offset();
            count.set(count.get() + u32::from(matches));
            fault.filter(|_| matches)
        });
        reads
    }

    /// Fails the `n`-th read of a structure of these kinds, and its retries. The result is set once
    /// that has happened.
    fn fail_nth_read(&self, n: u32, kinds: &'static [u16]) -> Rc<Cell<Option<u64>>> {
        let failed = Rc::new(Cell::new(None));
        let (at, contents) = (failed.clone(), self.lun.path());
        let (seen, attempts) = (Cell::new(0), Cell::new(0));
        self.lun.set_rule(move |request| {
            let kind = kind_of(&contents.get(request.at, SECTOR))?;
            if request.op != Op::Read || !kinds.contains(&kind) {
                return None;
            }
            if seen.replace(seen.get() + 1) == n {
                at.set(Some(request.at));
            }
            let fails = at.get() == Some(request.at) && attempts.replace(attempts.get() + 1) < 5;
            fails.then_some(Fault::Fail)
        });
        failed
    }

    /// Injects `fault` into the `n`-th request that starts at a block.
    fn fault_nth(&self, n: u32, at: BlockNo, fault: Fault) {
        let seen = Cell::new(0);
        self.lun.once(fault, move |r| r.at == at.offset() && seen.replace(seen.get() + 1) == n);
    }
}

async fn create(host: &Volume, name: &str) -> FileId {
    host.dirs.create(host.root(), name.as_bytes(), file()).await.expect("create").id
}

/// Preallocates a range of extents.
async fn allocate(host: &Volume, id: FileId, extents: std::ops::Range<u64>) -> Result<()> {
    let (at, len) = (extents.start * EXTENT, (extents.end - extents.start) * EXTENT);
    host.data.fallocate(id, at, len, Fallocate::Allocate { keep_size: false }).await
}

async fn preallocated(host: &Volume, name: &str, extents: u64) -> FileId {
    let id = create(host, name).await;
    allocate(host, id, 0..extents).await.expect("fallocate");
    id
}

#[track_caller]
fn assert_fails<T>(result: Result<T>, kind: Kind, why: &str) {
    let Err(e) = result else { panic!("expected {kind:?}: {why}") };
    assert!(e.kind == kind && e.what.contains(why), "expected {kind:?}: {why}; found {e:?}");
}
