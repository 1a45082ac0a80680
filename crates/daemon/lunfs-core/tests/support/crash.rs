//! A fixture with one crashed host and two survivors.

use std::rc::Rc;

use futures_util::future::join;
use lunfs_core::env::Env;
use lunfs_core::{FileId, Volume};
use lunfs_format::BlockNo;

use super::{Fault, Host, MemoryLun, Op, directory, file, mount_host, while_serving};

/// Host `a` died with a synced file, `victim`, that is only in its journal. `b` and `c` may recover
/// it.
pub struct Crash {
    pub a: Rc<Volume>,
    pub b: Host,
    pub c: Host,
    /// A file of `c`, in a directory of its own.
    pub own: FileId,
    pub victim: FileId,
}

pub async fn crash(env: &Env) -> Crash {
    crash_after(env, async |_, _, _| {}).await
}

/// Like `crash`, but first calls `last(a, c, (victim, own))`.
pub async fn crash_after(
    env: &Env,
    last: impl AsyncFnOnce(&Volume, &Volume, (FileId, FileId)),
) -> Crash {
    let mut a = mount_host(env, "a").await;
    let mut b = while_serving(&mut a.serve, mount_host(env, "b")).await;
    let mut c = while_serving(join(&mut a.serve, &mut b.serve), mount_host(env, "c")).await;
    let scenario = async {
        let (root, c) = (c.volume.root(), &c.volume);
        let home = c.dirs.create(root, b"c", directory()).await.expect("create").id;
        let own = c.dirs.create(home, b"own", file()).await.expect("create").id;
        c.data.fsync(own).await.expect("fsync");
        // Leaves the root locked by `a`.
        let victim = a.volume.dirs.create(root, b"f", file()).await.expect("create").id;
        a.volume.data.fsync(victim).await.expect("fsync");
        last(&a.volume, c, (victim, own)).await;
        (own, victim)
    };
    let hosts = join(&mut a.serve, join(&mut b.serve, &mut c.serve));
    let (own, victim) = while_serving(hosts, scenario).await;
    env.fence.release_liveness_lock(a.volume.slot());
    Crash { a: a.volume, b, c, own, victim }
}

/// Replaces the LUN's rules: injects `fault` into every write that starts at `block`.
pub fn break_block(lun: &MemoryLun, block: BlockNo, fault: Fault) {
    lun.set_rule(move |request| {
        (request.op == Op::Write && request.at == block.offset()).then_some(fault)
    });
}
