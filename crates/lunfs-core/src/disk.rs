//! Disks: files whose contents are a stack of layers (docs/protocol.md#disks).
//!
//! | module | what it holds |
//! |---|---|
//! | `create` | making disks and clones |
//! | `adopt` | making a plain file a disk |
//! | `snapshot` | freezing, listing and deleting snapshots |
//! | `rollback` | making a disk what it was at one of them |
//! | `read` | reading a snapshot in place |
//! | `stack` | what shows from the layers below |
//! | `ancestors` | which these are, as a hint |
//! | `moment` | a disk as it is now or was at a snapshot, with all its layers |
//! | `changes` | what may differ between two moments |
//! | `map` | where the bytes of a disk lie |
//! | `space` | what a disk and its snapshots take |
//! | `gone` | giving up layers that nobody refers to |
//! | `merge` | what deleted snapshots left becomes one with what is above |
//! | `user` | who may use a disk |
//! | `lent` | what is done to a disk that another host uses |
//!
//! ```text
//!   name ---> file --top--> T --below--> L2 --below--> L1
//!               |                         ^             ^
//!               +--snapshots: "b" --------+    "a" -----+
//! ```
//!
//! Invariants:
//! - The top of a disk is not frozen, has one name (the disk) and no children. All else in a stack
//!   is frozen.
//! - A layer counts its names and children; one without either is listed as an orphan by the
//!   transaction that took the last (R12).
//! - Guards of a disk and of layers are taken as those of several files are: looked for without
//!   holding any, then in the order of addresses.

mod adopt;
mod ancestors;
mod changes;
mod create;
mod gone;
mod lent;
mod map;
mod merge;
mod moment;
mod read;
mod rollback;
mod snapshot;
mod space;
mod stack;
mod user;

pub use changes::Change;
pub(crate) use gone::log_deleted;
pub use map::{Mapped, Said};
pub(crate) use merge::Later;
pub use moment::{Moment, Page};
pub use snapshot::{DISKS_AT_ONCE_MAX, SnapshotStatus};
pub use space::{DiskSpace, SnapshotSpace};
pub(crate) use stack::{Patch, Stack};

use futures_util::future::join_all;
use lunfs_format::{BlockNo, Content, FileKind, Inode, Layer, LayerRef, Tree, Version};

use crate::error::{Error, Kind, Result};
use crate::locks::{ReadGuard, Wish, WriteGuard};
use crate::orphans::Orphan;
use crate::transaction::Transaction;
use crate::types::FileId;
use crate::volume::Volume;

impl From<LayerRef> for FileId {
    fn from(layer: LayerRef) -> FileId {
        FileId { addr: layer.addr, birth: layer.birth }
    }
}

impl From<FileId> for LayerRef {
    fn from(id: FileId) -> LayerRef {
        LayerRef { addr: id.addr, birth: id.birth }
    }
}

/// Layers below a top at most.
const LAYERS_MAX: u32 = 1024;

/// The object that has the contents of a file, for changing them: the file itself, or the top of a
/// disk.
pub(crate) struct Contents {
    /// Which object.
    pub id: FileId,
    /// Its guard.
    pub guard: WriteGuard,
    /// That of the disk.
    _disk: Option<WriteGuard>,
}

/// The same beside others: for reading them, and for writes that change neither their size nor give
/// up any blocks.
pub(crate) struct SharedContents {
    /// Which object.
    pub id: FileId,
    /// Its guard.
    pub guard: ReadGuard,
    /// That of the disk.
    pub disk: Option<ReadGuard>,
}

impl Contents {
    /// Those of a file that has them itself, or whose contents do not matter.
    pub fn of_file(file: FileId, guard: WriteGuard) -> Contents {
        Contents { id: file, guard, _disk: None }
    }
}

impl Volume {
    /// What holds the contents of a file, for changing them.
    pub(crate) async fn hold_contents(&self, file: FileId) -> Result<Contents> {
        let guard = self.hold(file).await?;
        let body = self.current(file);
        must_be_file(&body)?;
        if body.top.is_none() {
            return Ok(Contents::of_file(file, guard));
        }
        drop(guard);
        let (disk, id, guard) = self.hold_disk(file).await?;
        self.use_disk(file).await?;
        self.inode(file).used_before.set(None);
        Ok(Contents { id, guard, _disk: Some(disk) })
    }

    /// The guards of a disk and of its top.
    pub(crate) async fn hold_disk(&self, disk: FileId) -> Result<(WriteGuard, FileId, WriteGuard)> {
        let (mut guards, top) = self.hold_disk_and(disk, None).await?;
        Ok((take_guard(&mut guards, disk)?, top, take_guard(&mut guards, top)?))
    }

    /// The same, and that of another object.
    async fn hold_disk_and(
        &self,
        disk: FileId,
        other: Option<FileId>,
    ) -> Result<(Vec<WriteGuard>, FileId)> {
        let (guards, tops) = self.hold_disks(&[disk], other).await?;
        Ok((guards, tops[0]))
    }

    /// The guards of several disks and of their tops, all at one moment, and that of another
    /// object.
    async fn hold_disks(
        &self,
        disks: &[FileId],
        other: Option<FileId>,
    ) -> Result<(Vec<WriteGuard>, Vec<FileId>)> {
        let mut tops = self.tops_of(disks).await?;
        loop {
            if disks.len() > 1 {
                // Guests of other hosts wait for the slowest of these locks then, not for the sum.
                join_all(tops.iter().map(async |top| drop(self.hold(*top).await))).await;
            }
            let objects = disks.iter().chain(&tops).copied().chain(other);
            let wishes: Vec<Wish> = objects.map(Wish::from).collect();
            let held = self.hold_all(&wishes).await;
            let now = match &held {
                Ok(_) => disks.iter().map(|disk| self.top_of(*disk)).collect::<Result<_>>()?,
                // One was replaced and freed, or it is damaged.
                Err(e) if e.kind == Kind::Stale => self.tops_of(disks).await?,
                Err(_) => tops.clone(),
            };
            if now != tops {
                tops = now;
                continue;
            }
            let guards = held?;
            for (disk, top) in disks.iter().zip(&tops) {
                check_top(*top, &self.current(*top))?;
                self.inode(*disk).top.set(Some(*top));
            }
            return Ok((guards, tops));
        }
    }

    async fn tops_of(&self, disks: &[FileId]) -> Result<Vec<FileId>> {
        let tops = disks.iter().map(async |disk| {
            let _guard = self.hold(*disk).await?;
            self.top_of(*disk)
        });
        join_all(tops).await.into_iter().collect()
    }

    /// The guards of a disk and of its top, for reading both.
    pub(crate) async fn share_disk(&self, disk: FileId) -> Result<SharedContents> {
        if let Some(shared) = self.share_held(disk).await {
            return Ok(shared);
        }
        let (guard, id, top) = self.hold_disk(disk).await?;
        self.use_disk(disk).await?;
        Ok(SharedContents { id, guard: top.downgrade(), disk: Some(guard.downgrade()) })
    }

    /// The same if both are here and this host may use it.
    async fn share_held(&self, disk: FileId) -> Option<SharedContents> {
        let entry = self.locks.exactly(disk.into())?;
        entry.held()?;
        let top = FileId::from(self.current(disk).top.filter(|top| top.addr != disk.addr)?);
        let wishes = if disk < top { [disk, top] } else { [top, disk] };
        let first = self.read_held(Wish::from(wishes[0])).await?;
        let second = self.read_held(Wish::from(wishes[1])).await?;
        // Waiting for guards, it may have got another top.
        if self.current(disk).top != Some(top.into()) || !self.is_used_by_us(disk) {
            return None;
        }
        check_top(top, &self.current(top)).ok()?;
        self.inode(disk).top.set(Some(top));
        let (guard, of_disk) = if disk < top { (second, first) } else { (first, second) };
        Some(SharedContents { id: top, guard, disk: Some(of_disk) })
    }

    /// What holds the contents of a file, if all locks for them are here.
    pub(crate) async fn share_contents(&self, file: FileId) -> Option<SharedContents> {
        let guard = self.read_held(file.into()).await?;
        let body = self.current(file);
        must_be_file(&body).ok()?;
        if body.top.is_none() {
            return Some(SharedContents { id: file, guard, disk: None });
        }
        drop(guard);
        self.share_held(file).await
    }

    /// The top of a disk whose guard the caller has.
    fn top_of(&self, disk: FileId) -> Result<FileId> {
        let body = self.current(disk);
        let top = body.top.ok_or_else(|| match body.nlink {
            0 => Error::new(Kind::Stale, format!("the disk at {} is gone", disk.addr)),
            _ => Error::new(Kind::Invalid, "it is a plain file, not a disk"),
        })?;
        if top.addr == disk.addr {
            return Err(two_roles(disk));
        }
        Ok(top.into())
    }

    /// A layer says how many are below it, at most: merges make less of them. Where that keeps
    /// another one from being put above it, they are counted.
    async fn count_depth(&self, id: FileId, body: &mut Inode) -> Result<()> {
        if body.layer.depth >= LAYERS_MAX {
            let stack = self.stack_from(id, body.layer.below, body.layer.visible).await?;
            body.layer.depth = u32::try_from(stack.ids().len()).unwrap_or(u32::MAX);
        }
        Ok(())
    }

    /// A layer to be made above `below`, which shows up to its size.
    fn new_layer(&self, size: u64, below: Option<(FileId, &Inode)>) -> Result<Inode> {
        let now = self.device.wall();
        let depth = below.map_or(0, |(_, body)| body.layer.depth.saturating_add(1));
        if depth > LAYERS_MAX {
            let why = format!(
                "the disk has {LAYERS_MAX} layers below it already; nothing was changed, copy it \
                 to a new disk"
            );
            return Err(Error::new(Kind::TooManyLinks, why));
        }
        let disk = below.and_then(|(_, body)| body.layer.disk);
        let hints = below.map_or(Tree::Empty, |(id, body)| {
            ancestors::listing([id.into()].into_iter().chain(ancestors::listed(body)))
        });
        let below = below.map(|(id, _)| LayerRef::from(id));
        Ok(Inode {
            version: Version::default(),
            owner: BlockNo(0),
            kind: FileKind::Layer,
            mode: 0,
            uid: 0,
            gid: 0,
            nlink: 0,
            rdev: 0,
            size,
            blocks: 0,
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            parent: BlockNo(0),
            parent_birth: 0,
            top: None,
            user: None,
            layer: Layer {
                below,
                visible: if below.is_some() { size } else { 0 },
                names: 1,
                depth,
                disk,
                ..Layer::default()
            },
            content: Content::Empty,
            xattrs: hints,
        })
    }

    /// A layer has a child more.
    fn add_child(layer: &mut Inode, child: FileId) -> Result<()> {
        let more = layer.layer.children.checked_add(1);
        layer.layer.children = more.ok_or(Kind::TooManyLinks)?;
        layer.layer.combine(child.into());
        Ok(())
    }

    /// Takes a name from a layer; who has nothing left is listed as an orphan.
    fn drop_name(&self, tx: &mut Transaction<'_>, id: FileId, body: &mut Inode) -> Result<()> {
        let fewer = body.layer.names.checked_sub(1);
        body.layer.names = fewer.ok_or_else(|| miscounted(id, "names"))?;
        list_if_unused(tx, id, body);
        Ok(())
    }

    /// Takes a child from a layer.
    fn drop_child(
        &self,
        tx: &mut Transaction<'_>,
        id: FileId,
        body: &mut Inode,
        child: FileId,
    ) -> Result<()> {
        let fewer = body.layer.children.checked_sub(1);
        body.layer.children = fewer.ok_or_else(|| miscounted(id, "children"))?;
        body.layer.combine(child.into());
        let rest = (body.layer.children_addresses, body.layer.children_births);
        if body.layer.children == 0 && rest != (0, 0) {
            return Err(miscounted(id, "children"));
        }
        list_if_unused(tx, id, body);
        list_if_loose(tx, id, body);
        Ok(())
    }
}

fn list_if_unused(tx: &mut Transaction<'_>, id: FileId, body: &Inode) {
    if body.layer.names == 0 && body.layer.children == 0 {
        tx.list_orphan(Orphan::File(id));
    }
}

/// Only the layer above needs this one: they can become one.
fn list_if_loose(tx: &mut Transaction<'_>, id: FileId, body: &Inode) {
    if body.layer.names == 0 && body.layer.children == 1 {
        tx.list_orphan(Orphan::Layer(id));
    }
}

/// One of several guards.
fn take_guard(guards: &mut Vec<WriteGuard>, id: FileId) -> Result<WriteGuard> {
    let at = guards.iter().position(|guard| guard.entry.addr == id.addr);
    at.map(|at| guards.swap_remove(at)).ok_or_else(|| two_roles(id))
}

/// A disk writes to what it names as its top: that must be nobody else's.
fn check_top(id: FileId, body: &Inode) -> Result<()> {
    let layer = &body.layer;
    let is_top = body.kind == FileKind::Layer && !layer.frozen;
    if is_top && (layer.names, layer.children) == (1, 0) {
        return Ok(());
    }
    Err(Error::damaged(id.addr.plus(1), "a disk names it as its top, and it is none"))
}

/// Nobody outside has a layer, but for who opened a file on one host that was made a disk on
/// another one. Nor a void body, but for who still knows a deleted file whose lock could not be
/// made void yet.
pub(crate) fn must_be_file(body: &Inode) -> Result<()> {
    let why = match body.kind {
        FileKind::Layer => "the file was made a disk since it was opened: open it again",
        FileKind::Deleted => "the file was deleted",
        _ => return Ok(()),
    };
    Err(Error::new(Kind::Stale, why))
}

fn miscounted(id: FileId, what: &str) -> Error {
    Error::damaged(id.addr.plus(1), format!("a layer counts other {what} than it has"))
}

fn two_roles(disk: FileId) -> Error {
    Error::damaged(disk.addr.plus(1), "a disk is its own top")
}
