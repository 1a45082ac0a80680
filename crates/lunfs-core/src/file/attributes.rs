//! Attributes: mode, owner, times, size, extended attributes; `acls` has access control lists.

pub(crate) mod acls;

use std::ops::Bound;
use std::rc::Rc;

use lunfs_format::{
    BlockNo, Content, EntryBytes, FileKind as Stored, Inode, Node, Opener, RangeLock, Tree,
};

use super::Files;
use super::privileges::CAPABILITY;
use crate::chain::Contents;
use crate::error::{Error, Kind, Result};
use crate::inode::ensure_file;
use crate::lock::table::LockId;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::tree::{self, NodeStore, NodeStoreMut};
use crate::types::{Attr, Boxed, FileId, FileKind, SetAttr, XattrMode};

/// Bytes of extended attributes that an inode keeps in itself.
const XATTRS_INLINE: usize = 1000;
/// Blocks of an inode: its lock and its body.
const INODE_BLOCKS: u64 = 2;
/// Bytes of one piece of a value.
const PIECE: usize = 1024;
/// Largest value in bytes.
const VALUE_MAX: usize = 64 * 1024;
/// Longest name in bytes.
const NAME_MAX: usize = 255;
/// The keys of range locks, which are in the same tree, lie before it.
const NAMES_FROM: &[u8] = &[1];

/// What becomes of an entry: its key, and its new value or none.
pub(crate) type Edit = (Vec<u8>, Option<Vec<u8>>);

impl Files {
    pub(crate) fn attr_of(&self, id: FileId, body: &Inode) -> Attr {
        Attr {
            id,
            kind: FileKind::of(body.kind).unwrap_or(FileKind::File),
            mode: body.mode,
            uid: body.uid,
            gid: body.gid,
            nlink: body.nlink,
            rdev: body.rdev,
            size: body.size,
            blocks: self.blocks_of(id, body),
            atime: body.atime,
            mtime: body.mtime,
            ctime: body.ctime,
            btime: body.btime,
            parent: FileId { addr: body.parent, birth: body.parent_birth },
            is_disk: body.top.is_some(),
        }
    }

    /// What a program is told of the blocks of a file. Some take one with less than its size for
    /// sparse, and one with none for a hole: so what is not written back counts, and the
    /// inode, where it holds the contents.
    fn blocks_of(&self, id: FileId, body: &Inode) -> u64 {
        let is_inside = matches!(&body.content, Content::Bytes(bytes) if !bytes.is_empty());
        let own = if is_inside { body.blocks + INODE_BLOCKS } else { body.blocks };
        let pending = self.inodes.states.borrow().get(&id).map_or(0, |inode| inode.growth());
        own.saturating_add_signed(pending)
    }

    /// Attributes of a file.
    pub fn getattr(&self, file: FileId) -> Boxed<'_, Result<Attr>> {
        Box::pin(async move {
            loop {
                let (attr, top) = self
                    .inodes
                    .with_view(file, async |view| {
                        ensure_file(&view.body)?;
                        let mode = acls::shown_mode(view, file, &view.body).await?;
                        Ok((Attr { mode, ..self.attr_of(file, &view.body) }, view.body.top))
                    })
                    .await?;
                let Some(top) = top.map(FileId::from) else { return Ok(attr) };
                let of_top = self
                    .inodes
                    .with_view(top, async |view| Ok(self.attr_of(top, &view.body)))
                    .await;
                match of_top {
                    // Another top took its place, and it was freed.
                    Err(e) if e.kind == Kind::Stale && !self.has_top(file, top).await? => {}
                    Err(e) if e.kind == Kind::Stale => {
                        return Err(Error::damaged(file.addr.plus(1), "the top of a disk is gone"));
                    }
                    of_top => return Ok(of_disk(attr, &of_top?)),
                }
            }
        })
    }

    async fn has_top(&self, disk: FileId, top: FileId) -> Result<bool> {
        self.inodes.with_view(disk, async |view| Ok(view.body.top == Some(top.into()))).await
    }

    /// Changes attributes; a size cuts or extends the file.
    pub fn setattr(&self, file: FileId, set: SetAttr) -> Boxed<'_, Result<Attr>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            self.store
                .with_space(async || {
                    let guard = self.locks.acquire(LockId::from(file)).await?;
                    ensure_file(&self.inodes.current(file))?;
                    let mut set = set.clone();
                    if let Some(mode) = set.mode
                        && self.change_listed_mode(&guard, file, mode).await?
                    {
                        set.mode = None;
                    }
                    let is_of_contents = set.size.is_some() || set.mtime.is_some();
                    let mut held = match self.inodes.current(file).top {
                        Some(_) if is_of_contents => {
                            drop(guard);
                            self.chains.lock_contents(file).await?
                        }
                        _ => Contents::of_file(file, guard),
                    };
                    if let Some(size) = set.size
                        && size != self.inodes.current(held.id).size
                    {
                        while !self.data.truncate(&held.guard, held.id, size).await? {
                            drop(held);
                            held = self.chains.lock_contents(file).await?;
                        }
                    }
                    let now = self.device.wall();
                    if let Some(mtime) = set.mtime {
                        let inode = self.inodes.state(held.id);
                        inode.change(
                            || self.store.cached_inode(held.id.addr),
                            |p| p.body.mtime = mtime,
                        );
                    }
                    self.inodes.state(file).change(
                        || self.store.cached_inode(file.addr),
                        |p| {
                            apply(&mut p.body, &set);
                            p.body.ctime = set.ctime.unwrap_or(now);
                        },
                    );
                    self.inodes.wake_write_back();
                    Ok(())
                })
                .await?;
            self.getattr(file).await
        })
    }

    /// The value of an extended attribute.
    pub fn get_xattr<'a>(&'a self, file: FileId, name: &'a [u8]) -> Boxed<'a, Result<Vec<u8>>> {
        Box::pin(async move {
            self.inodes
                .with_view(file, async |view| {
                    if Opener::is_reserved(name) {
                        return Err(Kind::NoAttribute.into());
                    }
                    read_value(view, &view.body.xattrs, name).await?.ok_or(Kind::NoAttribute.into())
                })
                .await
        })
    }

    /// Names of all extended attributes.
    pub fn list_xattrs(&self, file: FileId) -> Boxed<'_, Result<Vec<Vec<u8>>>> {
        Box::pin(async move {
            self.inodes
                .with_view(file, async |view| {
                    let mut names: Vec<Vec<u8>> = Vec::new();
                    let mut after: Option<EntryBytes> = None;
                    loop {
                        let from =
                            after.as_deref().map_or(Bound::Included(NAMES_FROM), Bound::Excluded);
                        let found = tree::scan(view, &view.body.xattrs, from, 256).await?;
                        let Some((last, _)) = found.last() else { return Ok(names) };
                        after = Some(last.clone());
                        for (key, _) in found {
                            let name = key[..key.len().saturating_sub(2)].to_vec();
                            if names.last() != Some(&name) && !Opener::is_reserved(&name) {
                                names.push(name);
                            }
                        }
                    }
                })
                .await
        })
    }

    /// Sets an extended attribute.
    pub fn set_xattr<'a>(
        &'a self,
        file: FileId,
        name: &'a [u8],
        value: &'a [u8],
        mode: XattrMode,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            if name.is_empty() || name.len() > NAME_MAX || value.len() > VALUE_MAX {
                return Err(Error::new(Kind::TooLong, "an attribute's name or value is too long"));
            }
            if name.contains(&0) {
                return Err(Error::new(Kind::Invalid, "a name with a zero byte"));
            }
            self.change_xattr(file, name, Some(value), mode).await
        })
    }

    /// Removes an extended attribute.
    pub fn remove_xattr<'a>(&'a self, file: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            self.change_xattr(file, name, None, XattrMode::Replace).await
        })
    }

    async fn change_xattr(
        &self,
        file: FileId,
        name: &[u8],
        value: Option<&[u8]>,
        mode: XattrMode,
    ) -> Result<()> {
        if Opener::is_reserved(name) {
            let kind = if value.is_some() { Kind::Unsupported } else { Kind::NoAttribute };
            return Err(Error::new(kind, "attributes of this name are lunfs's own"));
        }
        // Where nothing else can be had, room can still be made.
        let purpose = if value.is_some() { Purpose::New } else { Purpose::Metadata };
        self.store
            .with_space(async || {
                let guard = self.locks.acquire(LockId::from(file)).await?;
                self.inodes.write_back(&guard).await?;
                let mut body = self.inodes.current(file);
                ensure_file(&body)?;
                let store = HeldTree { store: &self.store, id: file };
                let old = pieces_of(&store, &body.xattrs, name).await?;
                match (mode, old.is_empty()) {
                    (XattrMode::Create, false) => return Err(Kind::Exists.into()),
                    (XattrMode::Replace, true) => return Err(Kind::NoAttribute.into()),
                    _ => {}
                }
                let edits = replacing(old, name, value);
                body.ctime = self.device.wall();
                self.edit_attributes(file, body, &edits, purpose).await?;
                if name == CAPABILITY {
                    self.store.note_lost_privileges();
                }
                Ok(())
            })
            .await
    }

    /// Changes entries of the tree of attributes in one transaction. `body` is that of the file,
    /// whose guard the caller has and which has nothing pending.
    pub(crate) async fn edit_attributes(
        &self,
        file: FileId,
        mut body: Inode,
        edits: &[Edit],
        purpose: Purpose,
    ) -> Result<()> {
        let mut tx = self.store.begin(4 * edits.len() as u64 + 4, purpose).await?;
        let mut store = tx.tree(file.addr);
        edit(&mut store, &mut body.xattrs, edits).await?;
        body.blocks = body.blocks.saturating_add_signed(store.nodes);
        tx.put_inode(file.addr, body);
        tx.finish().await
    }

    /// The same where the tree stays in the inode: one more change that is pending. `false`:
    /// it does not, and nothing was changed.
    pub(crate) async fn edit_inline(&self, file: FileId, edits: &[Edit]) -> Result<bool> {
        let mut xattrs = self.inodes.current(file).xattrs;
        if matches!(xattrs, Tree::Root(_)) {
            return Ok(false);
        }
        match edit(&mut NoRoom, &mut xattrs, edits).await {
            Err(e) if e.kind == Kind::NoSpace => return Ok(false),
            other => other?,
        }
        let inode = self.inodes.state(file);
        inode.change(|| self.store.cached_inode(file.addr), |p| p.body.xattrs = xattrs);
        if inode.is_changed_from(&self.store.cached_inode(file.addr)) {
            self.inodes.wake_write_back();
        }
        Ok(true)
    }

    /// The entries of range locks, which are in the same tree.
    pub(crate) async fn range_lock_entries(&self, file: FileId) -> Result<Vec<tree::Entry>> {
        let (store, xattrs) =
            (HeldTree { store: &self.store, id: file }, self.inodes.current(file).xattrs);
        let mut locks: Vec<tree::Entry> = Vec::new();
        loop {
            // What follows are attributes, whose values are long.
            let max = locks.len().max(8);
            let from = locks.last().map_or(Bound::Unbounded, |(key, _)| Bound::Excluded(&key[..]));
            let found = tree::scan(&store, &xattrs, from, max).await?;
            let count = found.len();
            let before = locks.len();
            locks.extend(found.into_iter().take_while(|(key, _)| RangeLock::is_key(key)));
            if count < max || locks.len() - before < count {
                return Ok(locks);
            }
        }
    }
}

/// A tree inside an inode has nowhere to put a node.
struct NoRoom;

impl NodeStore for NoRoom {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        Err(Error::damaged(at, "a tree inside a descriptor leads there"))
    }
}

impl NodeStoreMut for NoRoom {
    fn put(&mut self, _: BlockNo, _: Node) {}
    async fn allocate(&mut self) -> Result<BlockNo> {
        Err(Kind::NoSpace.into())
    }
    fn free(&mut self, _: BlockNo) {}
}

pub(crate) async fn edit(
    store: &mut impl NodeStoreMut,
    xattrs: &mut Tree,
    edits: &[Edit],
) -> Result<()> {
    for (key, value) in edits {
        match value {
            Some(value) => tree::insert(store, xattrs, XATTRS_INLINE, key, value).await?,
            None => tree::remove(store, xattrs, XATTRS_INLINE, key).await?,
        };
    }
    Ok(())
}

/// A disk has its size, its space and its times of writing from its top.
fn of_disk(disk: Attr, top: &Attr) -> Attr {
    let merge_schedule =
        (disk.ctime.seconds, disk.ctime.nanos) > (top.ctime.seconds, top.ctime.nanos);
    Attr {
        size: top.size,
        blocks: disk.blocks + top.blocks,
        mtime: top.mtime,
        ctime: if merge_schedule { disk.ctime } else { top.ctime },
        ..disk
    }
}

fn apply(body: &mut Inode, set: &SetAttr) {
    if let Some(mode) = set.mode {
        body.mode = mode & 0o7777;
    }
    if let Some(uid) = set.uid {
        body.uid = uid;
    }
    if let Some(gid) = set.gid {
        body.gid = gid;
    }
    if let Some(atime) = set.atime {
        body.atime = atime;
    }
    assert!(body.kind != Stored::Deleted, "a deleted file has no attributes to set");
}

/// What makes `value` of the pieces that an attribute has.
fn replacing(old: Vec<tree::Entry>, name: &[u8], value: Option<&[u8]>) -> Vec<Edit> {
    let new: Vec<&[u8]> = match value {
        Some([]) => vec![&[]],
        Some(value) => value.chunks(PIECE).collect(),
        None => Vec::new(),
    };
    let gone = old.into_iter().skip(new.len()).map(|(key, _)| (key.into_vec(), None));
    let pieces = (0u8..).zip(&new);
    let put = pieces.map(|(i, piece)| (piece_key(name, i), Some(piece.to_vec())));
    gone.chain(put).collect()
}

fn piece_key(name: &[u8], piece: u8) -> Vec<u8> {
    [name, &[0, piece]].concat()
}

async fn pieces_of(store: &impl NodeStore, xattrs: &Tree, name: &[u8]) -> Result<Vec<tree::Entry>> {
    let first = piece_key(name, 0);
    let mut found = tree::scan(store, xattrs, Bound::Included(&first), VALUE_MAX / PIECE).await?;
    let prefix = &first[..first.len() - 1];
    found.retain(|(key, _)| key.len() == first.len() && key.starts_with(prefix));
    Ok(found)
}

async fn read_value(store: &impl NodeStore, xattrs: &Tree, name: &[u8]) -> Result<Option<Vec<u8>>> {
    let pieces = pieces_of(store, xattrs, name).await?;
    if pieces.is_empty() {
        return Ok(None);
    }
    Ok(Some(pieces.into_iter().flat_map(|(_, piece)| piece).collect()))
}
