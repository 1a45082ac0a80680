//! Giving up layers: a deleted disk gives up its snapshots and its top, a layer that nobody refers
//! to the one below it.
//!
//! Invariant: each step is one transaction that takes a reference and the count of it, and lists
//! what has none left (R12). A crash between two steps leaves the orphan listed, and it goes on
//! with what is left.

use std::ops::Bound;

use lunfs_format::{FileKind, Inode};

use super::snapshot::table_of;
use crate::allocate::Purpose;
use crate::data::Held;
use crate::error::{Error, Kind, Result};
use crate::tree;
use crate::types::FileId;
use crate::volume::Volume;

/// Images of a record that takes a reference.
const IMAGES: u64 = 8;
/// Names of snapshots that are read at a time, and that one line of the log has at most.
const BATCH: usize = 256;
const LOGGED_MAX: usize = 20;

impl Volume {
    /// Has a layer freed that nobody refers to any more.
    pub(super) fn reap_if_unused(&self, id: FileId, body: &Inode) {
        if body.layer.names == 0 && body.layer.children == 0 {
            self.inode(id).unlinked.set(true);
            self.reap_if_closed(id);
        }
    }

    /// Names of the snapshots that are deleted with the next name of a file whose guard the caller
    /// has: none, unless it is the last name of a disk.
    pub(crate) async fn snapshots_of_last_name(&self, id: FileId) -> Result<Vec<Vec<u8>>> {
        let mut body = self.current(id);
        if body.top.is_none() || body.nlink > 1 {
            return Ok(Vec::new());
        }
        let (table, store) = (table_of(&mut body), Held { volume: self, id });
        let mut names: Vec<Vec<u8>> = Vec::new();
        loop {
            let from = names.last().map_or(Bound::Unbounded, |last| Bound::Excluded(&last[..]));
            let found = tree::scan(&store, &table, from, BATCH).await?;
            if found.is_empty() {
                return Ok(names);
            }
            names.extend(found.into_iter().map(|(name, _)| name.into_vec()));
        }
    }

    /// Gives up all layers of a deleted disk.
    pub(crate) async fn give_up_layers(&self, disk: FileId) -> Result<()> {
        loop {
            let found = {
                let _guard = self.hold(disk).await?;
                let body = self.current(disk);
                if body.top.is_none() {
                    return Ok(());
                }
                is_nameless(disk, &body)?;
                self.first_snapshot(disk).await?
            };
            match found {
                Some((name, layer)) => {
                    self.drop_snapshot(disk, &name, layer).await?;
                }
                None if self.give_up_top(disk).await? => return Ok(()),
                None => {}
            }
        }
    }

    /// `false`: a snapshot came meanwhile.
    async fn give_up_top(&self, disk: FileId) -> Result<bool> {
        let (guard, id, top) = self.hold_disk(disk).await?;
        is_nameless(disk, &self.current(disk))?;
        if self.first_snapshot(disk).await?.is_some() {
            return Ok(false);
        }
        if let Some(inode) = self.inodes.borrow().get(&id) {
            // What was never in a transaction dies with the disk.
            *inode.pending.borrow_mut() = None;
        }
        self.write_back(&guard).await?;
        let (mut body, mut layer) = (self.current(disk), self.current(id));
        let mut tx = self.begin(IMAGES, Purpose::Metadata).await?;
        (body.top, body.user) = (None, None);
        self.drop_name(&mut tx, id, &mut layer)?;
        tx.put_inode(disk.addr, body);
        tx.put_inode(id.addr, layer.clone());
        tx.finish().await?;
        drop((guard, top));
        self.reap_if_unused(id, &layer);
        Ok(true)
    }

    /// Takes the reference of a layer that is being freed to the one below it.
    pub(crate) async fn leave_below(&self, id: FileId) -> Result<()> {
        let below = {
            let _guard = self.hold(id).await?;
            let body = self.current(id);
            if body.kind != FileKind::Layer {
                return Ok(());
            }
            if body.layer.names > 0 || body.layer.children > 0 {
                let why = "a layer is listed as an orphan and has referrers";
                return Err(Error::damaged(id.addr.plus(1), why));
            }
            let Some(below) = body.layer.below else { return Ok(()) };
            FileId::from(below)
        };
        let guards = self.hold_all(&[id.into(), below.into()]).await.map_err(|e| match e.kind {
            Kind::Stale => Error::damaged(id.addr.plus(1), "the layer below it is gone"),
            _ => e,
        })?;
        // A merge that failed may have left changes pending.
        self.write_back_all(&guards).await?;
        let (mut body, mut lower) = (self.current(id), self.current(below));
        if body.layer.below != Some(below.into()) {
            return Ok(());
        }
        let mut tx = self.begin(IMAGES, Purpose::Metadata).await?;
        (body.layer.below, body.layer.visible) = (None, 0);
        self.drop_child(&mut tx, below, &mut lower, id)?;
        tx.put_inode(id.addr, body);
        tx.put_inode(below.addr, lower.clone());
        tx.finish().await?;
        drop(guards);
        if lower.layer.children == 1 {
            self.later.borrow_mut().fork_ended();
        }
        self.reap_if_unused(below, &lower);
        Ok(())
    }
}

/// Says which snapshots went with a disk. `mv` and `rm` have nobody else to say it.
pub(crate) fn log_deleted(disk: &[u8], snapshots: &[Vec<u8>]) {
    if snapshots.is_empty() {
        return;
    }
    let shown = |name: &[u8]| format!("{:?}", String::from_utf8_lossy(name));
    let mut names: Vec<String> =
        snapshots.iter().take(LOGGED_MAX).map(|name| shown(name)).collect();
    if snapshots.len() > LOGGED_MAX {
        names.push(format!("and {} more", snapshots.len() - LOGGED_MAX));
    }
    let (disk, names) = (shown(disk), names.join(", "));
    tracing::warn!(
        event = "disk",
        "the disk {disk} was deleted, and its snapshots with it: {names}"
    );
}

/// An orphan has no name. One that has was listed by mistake, and nothing of it may go.
fn is_nameless(disk: FileId, body: &Inode) -> Result<()> {
    if body.nlink > 0 {
        return Err(Error::damaged(disk.addr, "it is listed as an orphan and has a name"));
    }
    Ok(())
}
