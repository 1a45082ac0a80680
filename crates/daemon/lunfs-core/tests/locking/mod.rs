//! On-disk locks, reads without them, and the background tasks that serve other hosts.

mod acquire;
mod background;
mod coherence;
mod release;
mod stalls;

use std::cell::RefCell;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use crate::support::disks::{EXTENT, bytes, put};
use crate::support::*;
use futures_util::future::{Either, join, join3, select};
use lunfs_core::env::Env;
use lunfs_core::{DirectIo, FileId, Kind, Volume};
use lunfs_format::Request::{RecheckFiles, Release, Transfer};
use lunfs_format::{BLOCK, BellState, BlockNo, Doorbell, Holder, Lock, LockObject, SECTOR};

/// The size of the fixture's file.
const LEN: usize = 2 * BLOCK;
/// The doorbell entry that tests write directly. Neither host prefers it.
const ENTRY: u32 = 5;

/// Two running hosts, each with its own path to the LUN.
struct Pair {
    env: Env,
    lun: Rc<MemoryLun>,
    a: Rc<Volume>,
    b: Rc<Volume>,
    path_a: Rc<MemoryLun>,
    path_b: Rc<MemoryLun>,
    /// The file `f`, with `pattern(LEN, 1)` synced. Host `a` holds its lock.
    id: FileId,
}

/// Runs `scenario` for at most 90 s. A host may unmount or self-fence meanwhile.
fn with_pair(scenario: impl AsyncFnOnce(&Pair)) {
    let (env, time, lun) = env_with_lun(64 << 20);
    block_on(&time, async {
        mkfs(&env).await;
        let (path_a, path_b) = (Rc::new(lun.path()), Rc::new(lun.path()));
        let a = mount(&Env { lun: path_a.clone(), ..env.clone() }, "a").await;
        let b = mount(&Env { lun: path_b.clone(), ..env.clone() }, "b").await;
        let work = async {
            let id = synced_file(&a, b"f").await;
            let (env, a, b) = (env.clone(), a.clone(), b.clone());
            scenario(&Pair { env, lun, a, b, path_a, path_b, id }).await;
        };
        let hosts = join3(a.serve(), b.serve(), pending::<()>());
        while_serving(hosts, within(&env, 90_000, work)).await;
    });
}

async fn synced_file(host: &Volume, name: &[u8]) -> FileId {
    let id = host.dirs.create(host.root(), name, file()).await.expect("create").id;
    put(host, id, 0, &pattern(LEN, 1)).await;
    host.data.fsync(id).await.expect("fsync");
    id
}

fn holds(host: &Volume, addr: BlockNo) -> bool {
    host.locks().iter().any(|lock| lock.addr == addr)
}

/// Matches the requests of one type that start at `block`.
fn at(op: Op, block: BlockNo) -> impl Fn(&Request) -> bool {
    move |request| request.op == op && request.at == block.offset()
}

/// Collects the matching requests of a path from now on, and injects `fault` into each.
fn intercept(
    path: &MemoryLun,
    fault: Option<Fault>,
    matches: impl Fn(&Request) -> bool + 'static,
) -> Rc<RefCell<Vec<Request>>> {
    let requests = Rc::new(RefCell::new(Vec::new()));
    let log = requests.clone();
    path.add_rule(move |request| {
        matches(request).then(|| log.borrow_mut().push(request.clone())).and(fault)
    });
    requests
}

impl Pair {
    async fn sleep(&self, ms: u64) {
        sleep(&self.env, ms).await;
    }

    /// Polls `operation` for `ms` and asserts that it does not complete.
    async fn assert_blocked(&self, ms: u64, operation: impl Future) {
        let (operation, timer) = (pin!(operation), pin!(self.sleep(ms)));
        assert!(matches!(select(operation, timer).await, Either::Right(_)), "it did not wait");
    }

    fn lock(&self, addr: BlockNo) -> Lock {
        let sector = self.lun.get(addr.offset(), SECTOR);
        Lock::decode(&sector, self.a.superblock().volume, addr).expect("a lock")
    }

    fn put_lock(&self, addr: BlockNo, lock: Lock) {
        self.lun.put(addr.offset(), &lock.encode(self.a.superblock().volume, addr)[..]);
    }

    /// The lock of the group that contains `block`.
    fn group_of(&self, block: BlockNo) -> BlockNo {
        let geometry = self.a.superblock().geometry();
        geometry.group_start(geometry.group_of(block).expect("in a group"))
    }

    /// The lock of the orphan list of `a`, while the volume has no file but the fixture's.
    fn orphan_list(&self) -> BlockNo {
        let mut held = self.a.locks().into_iter().map(|lock| lock.addr);
        let named = [self.id.addr, self.a.root().addr];
        held.find(|addr| self.lock(*addr).object == LockObject::Inode && !named.contains(addr))
            .expect("an orphan list")
    }

    /// A request from `b` to `a`.
    fn bell(&self, request: lunfs_format::Request, locks: &[BlockNo]) -> Doorbell {
        Doorbell {
            state: BellState::Rung,
            request,
            ringer: self.b.me(),
            target_incarnation: self.a.me().incarnation,
            nonce: self.env.rng.next(),
            locks: locks.to_vec(),
        }
    }

    fn bell_offset(&self) -> u64 {
        self.a.superblock().geometry().doorbell_offset(self.a.slot(), ENTRY)
    }

    fn bell_state(&self) -> BellState {
        let (sector, volume) =
            (self.lun.get(self.bell_offset(), SECTOR), self.a.superblock().volume);
        Doorbell::decode(&sector, volume, self.a.slot(), ENTRY).expect("an entry").state
    }

    /// Puts a request into the doorbell of `a`, and allows time to serve it.
    async fn send(&self, bell: Doorbell) {
        let sector = bell.encode(self.a.superblock().volume, self.a.slot(), ENTRY);
        self.lun.put(self.bell_offset(), &sector[..]);
        self.sleep(350).await;
    }

    /// Asks `a` once to release these locks.
    async fn request_release(&self, locks: &[BlockNo]) {
        self.send(self.bell(Release, locks)).await;
    }

    /// Starts a direct read on `a`, which holds the file's read guard until it is dropped.
    async fn direct_read(&self, id: FileId) -> DirectIo {
        self.a.data.map_direct_read(id, 0, 4096).await.expect("map").expect("direct I/O")
    }

    /// Leaves `a` with a pending extent that cannot be written back until its rules are cleared:
    /// the old run must be listed as an orphan, and the list is unreadable. Returns the lock of the
    /// group with the new run. The file then contains `pattern(EXTENT, 2)`.
    async fn break_write_back(&self) -> BlockNo {
        let group = async || {
            let offset = self.direct_read(self.id).await.segments[0].at.expect("mapped");
            self.group_of(BlockNo(offset / 4096))
        };
        let list = self.orphan_list();
        self.send(self.bell(Transfer, &[list, group().await])).await;
        intercept(&self.path_a, Some(Fault::Fail), at(Op::Read, list));
        put(&self.a, self.id, 0, &pattern(EXTENT as usize, 2)).await;
        group().await
    }
}
