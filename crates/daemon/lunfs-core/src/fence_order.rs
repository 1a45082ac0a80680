//! The record of `lunfs fence`, which keeps a host from rejoining by itself.
//!
//! It is an attribute of the root directory, so it outlasts the host's slot, and older versions
//! preserve it. It is checkpointed at once, so a process without a slot can read it.
//!
//! Invariant: [`issue`] ends with a stored order and a later scan that finds no such host, while a
//! rejoining host takes its slot and then reads the order. So at least one sees the other.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use lunfs_format::xattr::FENCED_XATTR;
use lunfs_format::{BlockNo, Holder, Inode, Node};
use tokio::sync::oneshot;

use crate::env::Env;
use crate::error::{Error, Kind, Result};
use crate::file::attributes::read_value;
use crate::store::tree::NodeStore;
use crate::types::{Boxed, MountOptions};
use crate::volume::Volume;

/// How long the order may delay the fence. It needs a lock that the host may hold.
const HEAD_START: Duration = Duration::from_secs(1);
/// How long it may take after the fence.
const STORE_MAX: Duration = Duration::from_secs(120);
/// Fences of a host that keeps mounting.
const ROUNDS_MAX: u32 = 4;
/// Reads of an attribute that another host may be checkpointing, and the pause between them.
const READS_MAX: u32 = 10;
const READ_PAUSE: Duration = Duration::from_millis(50);

/// Fences and recovers the other hosts of this name, keeps them from rejoining, and returns them.
/// Fails if there is none, unless it `may_be_absent`.
pub fn issue<'a>(
    volume: &'a Volume,
    name: &'a str,
    may_be_absent: bool,
) -> Boxed<'a, Result<Vec<Holder>>> {
    Box::pin(async move {
        if name == volume.members.options.name {
            // This host has replaced them, and must not keep itself out.
            return volume.fence_host(name).await;
        }
        let is_name = (1..=64).contains(&name.len()) && !name.contains('\0');
        let mut hosts = match volume.members.hosts_named(name).await {
            Err(e) if e.kind == Kind::NotFound && may_be_absent && is_name => BTreeSet::new(),
            named => BTreeSet::from_iter(named?),
        };
        for round in 0..ROUNDS_MAX {
            // A crash between the two leaves a live host with an order, or a fenced one that may
            // rejoin. The command then fails, and is repeated.
            let stored =
                store_within(volume, name, if round == 0 { HEAD_START } else { STORE_MAX }).await;
            match (volume.fence_host(name).await, stored) {
                (Ok(fenced), _) => hosts.extend(fenced),
                (Err(e), _) if e.kind != Kind::NotFound => return Err(e),
                (Err(_), Ok(())) => return Ok(hosts.into_iter().collect()),
                (Err(_), Err(_)) if round == 0 => {}
                (Err(_), Err(e)) => return Err(not_kept_out(name, &e)),
            }
        }
        Err(not_kept_out(name, &Error::new(Kind::Busy, "it keeps mounting")))
    })
}

fn not_kept_out(name: &str, cause: &Error) -> Error {
    let why = format!(
        "{name:?} was fenced, but may rejoin: {cause}. Unmount on its machine, or repeat this with \
         --absent"
    );
    Error::new(cause.kind, why)
}

/// Stores the order in a task, since an operation must not be cancelled.
async fn store_within(volume: &Volume, name: &str, limit: Duration) -> Result<()> {
    let ((done, is_done), name) = (oneshot::channel(), name.to_owned());
    volume.lifecycle.spawn(&volume.weak, |volume| async move {
        drop(done.send(store(&volume, &name, Some(b"1")).await));
    });
    match select(is_done, volume.device.sleep(limit)).await {
        Either::Left((Ok(stored), _)) => stored,
        _ => Err(Error::new(Kind::Busy, "the order could not be stored in time")),
    }
}

/// Works on a full volume and on a read-only mount, as a fence does.
async fn store(volume: &Volume, name: &str, value: Option<&[u8]>) -> Result<()> {
    let guard = volume.locks.acquire(volume.root()).await?;
    volume.inodes.write_back(&guard).await?;
    volume.files.replace_xattr_held(volume.root(), &attribute(name), value).await?;
    drop(guard);
    volume.store.journal().commit(&volume.device).await?;
    volume.store.journal().checkpoint(&volume.device).await
}

/// Removes the order against this host in the background, after an administrator has mounted it.
pub fn lift(volume: &Volume) {
    volume.lifecycle.spawn(&volume.weak, |volume| async move {
        let lifted = match exists(&volume).await {
            Ok(true) => store(&volume, &volume.members.options.name, None).await,
            other => other.map(drop),
        };
        if let Err(error) = lifted {
            tracing::warn!(event = "rejoin", %error, "this host may not rejoin after a fence");
        }
    });
}

/// Like [`exists`], for a process that has not joined. It only reads.
pub fn exists_before_join(env: Env, options: MountOptions) -> Boxed<'static, Result<bool>> {
    Box::pin(async move { exists(&*Volume::open(env, options).await?).await })
}

/// Whether an order names this host. It takes no lock, so it waits for no other host.
pub fn exists(volume: &Volume) -> Boxed<'_, Result<bool>> {
    Box::pin(async move {
        for _ in 1..READS_MAX {
            match read(volume).await {
                Err(e) if e.kind == Kind::Corrupt => volume.device.sleep(READ_PAUSE).await,
                result => return result,
            }
        }
        read(volume).await
    })
}

async fn read(volume: &Volume) -> Result<bool> {
    let at = volume.root().addr.plus(1);
    let block = volume.device.read(at, 1).await?;
    let root = Inode::decode(&block, volume.sb.volume, at).map_err(|e| Error::corrupt(at, &e))?;
    let name = attribute(&volume.members.options.name);
    Ok(read_value(&Checkpointed(volume), &root.xattrs, &name).await?.is_some())
}

fn attribute(name: &str) -> Vec<u8> {
    [FENCED_XATTR, name.as_bytes()].concat()
}

/// The nodes of the root directory as they are on the LUN.
struct Checkpointed<'v>(&'v Volume);

impl NodeStore for Checkpointed<'_> {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        let Checkpointed(volume) = self;
        Ok(Rc::new(volume.store.read_node(volume.root().addr, at).await?.node))
    }
}
