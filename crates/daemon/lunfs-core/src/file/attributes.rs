//! Inode attributes and extended attributes.
//!
//! The xattr tree stores each value as numbered chunks. It also holds ACLs (`acls`), byte-range
//! locks and opener entries; the last two are hidden from the xattr calls.

mod acls;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

use lunfs_format::xattr::{
    ANCHOR_XATTR, ANY_FORMAT_XATTR, BOOT_XATTR, GUEST_XATTR, RAW_XATTR, REPLACED_XATTR,
};
use lunfs_format::{
    BlockNo, Content, EntryBytes, FileKind as Stored, Inode, Node, Opener, RangeLock, Tree,
};

use super::privileges::CAPABILITY;
use super::{Files, acl};
use crate::chain::Contents;
use crate::chain::ancestors::shown_below;
use crate::chain::effect::Effect;
use crate::error::{Error, Kind, RACES_MAX, Result};
use crate::inode::ensure_file;
use crate::lock::table::LockId;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::tree::{self, NodeStore, NodeStoreMut};
use crate::types::{Attr, Boxed, FileId, FileKind, SetAttr, XattrMode};

/// Maximum bytes of extended attributes stored inline in the inode.
const XATTRS_INLINE: usize = 1000;
/// Blocks per inode: the lock and the inode itself.
pub(crate) const INODE_BLOCKS: u64 = 2;
/// Chunk size of a value.
const CHUNK: usize = 1024;
/// Maximum value length in bytes.
pub(super) const VALUE_MAX: usize = 64 * 1024;
/// Maximum name length in bytes.
const NAME_MAX: usize = 255;
/// Lowest key of an extended attribute. Keys of byte-range locks sort before it.
const NAMES_FROM: &[u8] = &[1];

/// Values of extended attributes, by the part of their names after a common prefix.
pub type Attributes = BTreeMap<Vec<u8>, Vec<u8>>;

/// A change to the xattr tree: a key and its new value, or `None` to remove it.
pub(crate) type Edit = (Vec<u8>, Option<Vec<u8>>);

impl Files {
    pub(crate) fn attr_of(&self, id: FileId, inode: &Inode) -> Attr {
        let blocks = self.blocks_of(id, inode);
        Attr {
            id,
            kind: FileKind::of(inode.kind).unwrap_or(FileKind::File),
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            nlink: inode.nlink,
            rdev: inode.rdev,
            size: inode.size,
            blocks,
            atime: inode.atime,
            mtime: inode.mtime,
            ctime: inode.ctime,
            btime: inode.btime,
            parent: FileId { addr: inode.parent, birth: inode.parent_birth },
            is_disk: inode.top.is_some(),
            // `tar -S` and others take a file without blocks for one hole, and do not read it.
            backing_blocks: shown_below(inode, blocks)
                .max(u64::from(blocks == 0 && inode.layer.below.is_some())),
        }
    }

    /// The block count for `stat`. Some tools treat a file with too few blocks as sparse, and one
    /// with none as a hole. So pending extents count, as does an inode with inline data.
    fn blocks_of(&self, id: FileId, inode: &Inode) -> u64 {
        let is_inline = matches!(&inode.content, Content::Bytes(bytes) if !bytes.is_empty());
        let own = if is_inline { inode.blocks + INODE_BLOCKS } else { inode.blocks };
        let pending = self.inodes.states.borrow().get(&id).map_or(0, |state| state.growth());
        own.saturating_add_signed(pending)
    }

    /// Returns the attributes of a file.
    pub fn getattr(&self, file: FileId) -> Boxed<'_, Result<Attr>> {
        Box::pin(async move {
            for _ in 0..RACES_MAX {
                let (attr, top) = self
                    .inodes
                    .with_metadata(file, async |view| {
                        ensure_file(&view.inode)?;
                        let mode = acls::read_visible_mode(view, file, &view.inode).await?;
                        Ok((Attr { mode, ..self.attr_of(file, &view.inode) }, view.inode.top))
                    })
                    .await?;
                let Some(top) = top.map(FileId::from) else { return Ok(attr) };
                if let Some(top) = Box::pin(self.top_attr(file, top)).await? {
                    return Ok(disk_attr(attr, &top));
                }
            }
            Err(Error::starved("the top layer of the disk"))
        })
    }

    /// The attributes of a disk's top layer. `None`: it was replaced in the meantime, and may be
    /// partly freed.
    async fn top_attr(&self, disk: FileId, top: FileId) -> Result<Option<Attr>> {
        let read = self.inodes.with_view(top, async |view| match view.inode.layer.names {
            0 => Err(Kind::Stale.into()),
            _ => Ok(self.attr_of(top, &view.inode)),
        });
        match read.await {
            Err(e) if e.kind == Kind::Stale && !self.has_top(disk, top).await? => Ok(None),
            Err(e) if e.kind == Kind::Stale => {
                let missing = Error::damaged(disk.addr.plus(1), "the top layer is missing");
                Err(self.locks.blame_lock(top, missing))
            }
            attr => attr.map(Some),
        }
    }

    /// The current attributes of a file, if the kernel may cache them.
    ///
    /// The size of a disk is under another lock. The kernel rereads an ACL only together with the
    /// attributes, so it must ask for those of a file that has one.
    pub fn cacheable_attr(&self, file: FileId) -> Option<Attr> {
        let view = self.inodes.try_view(file).filter(|_| self.inodes.may_cache(file))?;
        view.ensure_whole().ok()?;
        let inode = &view.inode;
        let is_acl = |key: &[u8]| key.starts_with(acl::ACCESS) || key.starts_with(acl::DEFAULT);
        let may_have_acl = match &inode.xattrs {
            Tree::Empty => false,
            Tree::Inline(leaf) => leaf.entries.iter().any(|(key, _)| is_acl(key)),
            Tree::Root(_) => true,
        };
        let is_plain = ensure_file(inode).is_ok() && inode.top.is_none() && !may_have_acl;
        is_plain.then(|| self.attr_of(file, inode))
    }

    async fn has_top(&self, disk: FileId, top: FileId) -> Result<bool> {
        self.inodes.with_view(disk, async |view| Ok(view.inode.top == Some(top.into()))).await
    }

    /// Changes attributes. Setting the size truncates or extends the file.
    pub fn setattr(&self, file: FileId, set: SetAttr) -> Boxed<'_, Result<Attr>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            if let Some(size) = set.size {
                let _operation = self.lifecycle.operation()?;
                // First, since a refusal must leave no space allocated.
                let guard = self.locks.acquire(file).await?;
                self.admit_truncation(file).await?;
                drop(guard);
                self.data.allocate_growth(file, size).await?;
            }
            self.store
                .with_space(async || {
                    let guard = self.locks.acquire(LockId::from(file)).await?;
                    ensure_file(&self.inodes.current(file))?;
                    if set.size.is_some() {
                        self.admit_truncation(file).await?;
                    }
                    let mut set = set.clone();
                    if let Some(mode) = set.mode
                        && self.chmod_with_acl(&guard, file, mode).await?
                    {
                        set.mode = None;
                    }
                    let effect = set.size.map_or(Effect::None, Effect::Cut);
                    let is_disk = self.inodes.current_ref(file).top.is_some();
                    let mut held = if set.size.is_some() || is_disk && set.mtime.is_some() {
                        drop(guard);
                        self.chains.lock_contents(file, effect).await?
                    } else {
                        Contents::of_file(file, guard)
                    };
                    if let Some(size) = set.size
                        && size != self.inodes.current(held.id).size
                    {
                        // Again, since the guard was dropped.
                        self.admit_truncation(file).await?;
                        let is_thick = self.data.is_thick(file).await?;
                        while !self.data.truncate(&held.guard, held.id, size, is_thick).await? {
                            drop(held);
                            held = self.chains.lock_contents(file, effect).await?;
                        }
                    }
                    let now = self.device.wall();
                    if let Some(mtime) = set.mtime {
                        let state = self.inodes.state(held.id);
                        self.inodes.collect_cached_writes(&state);
                        state.change(
                            || self.store.cached_inode(held.id.addr),
                            |p| p.inode.mtime = mtime,
                        );
                    }
                    self.inodes.state(file).change(
                        || self.store.cached_inode(file.addr),
                        |p| {
                            apply(&mut p.inode, &set);
                            p.inode.ctime = set.ctime.unwrap_or(now);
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
                .with_metadata(file, async |view| {
                    if Opener::is_reserved(name) {
                        return Err(Kind::NoAttribute.into());
                    }
                    read_value(view, &view.inode.xattrs, name)
                        .await?
                        .ok_or(Kind::NoAttribute.into())
                })
                .await
        })
    }

    /// Names of all extended attributes.
    pub fn list_xattrs(&self, file: FileId) -> Boxed<'_, Result<Vec<Vec<u8>>>> {
        Box::pin(async move {
            self.inodes
                .with_metadata(file, async |view| {
                    let mut names: Vec<Vec<u8>> = Vec::new();
                    let mut after: Option<EntryBytes> = None;
                    loop {
                        let from =
                            after.as_deref().map_or(Bound::Included(NAMES_FROM), Bound::Excluded);
                        let found = tree::scan(view, &view.inode.xattrs, from, 256).await?;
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
                return Err(Error::new(Kind::Invalid, "the name contains a zero byte"));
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

    /// Whether a file has this attribute.
    pub async fn has_flag(&self, file: FileId, name: &[u8]) -> Result<bool> {
        match self.get_xattr(file, name).await {
            Err(e) if e.kind == Kind::NoAttribute => Ok(false),
            value => value.map(|_| true),
        }
    }

    /// Whether a file is an anchored disk.
    pub fn is_anchored(&self, file: FileId) -> Boxed<'_, Result<bool>> {
        Box::pin(self.inodes.with_metadata(file, async |view| {
            let is_disk = view.inode.top.is_some();
            Ok(is_disk && read_value(view, &view.inode.xattrs, ANCHOR_XATTR).await?.is_some())
        }))
    }

    /// Sets or removes an attribute whose value means nothing.
    pub async fn set_flag(&self, file: FileId, name: &[u8], is_set: bool) -> Result<()> {
        let changing = match is_set {
            true => self.set_xattr(file, name, b"1", XattrMode::Any),
            false => self.remove_xattr(file, name),
        };
        changing.await.or_else(|e| if e.kind == Kind::NoAttribute { Ok(()) } else { Err(e) })
    }

    /// Whether a file is known to hold a guest's bytes, whatever they resemble.
    pub async fn is_raw(&self, file: FileId) -> Result<bool> {
        Ok(self.has_flag(file, RAW_XATTR).await?
            || (self.getattr(file).await?.is_disk
                && !self.has_flag(file, ANY_FORMAT_XATTR).await?))
    }

    /// `has_flag` for a caller that holds the guard.
    pub(crate) async fn has_flag_held(&self, file: FileId, name: &[u8]) -> Result<bool> {
        self.chains.has_flag(file, name).await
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
            return Err(Error::new(kind, "this attribute name is reserved by lunfs"));
        }
        // Removal frees space, so it may use the reserve of a full volume.
        let frees = value.is_none() || name == REPLACED_XATTR;
        let purpose = if frees { Purpose::Metadata } else { Purpose::New };
        self.store
            .with_space(async || {
                let guard = self.locks.acquire(LockId::from(file)).await?;
                self.inodes.write_back(&guard).await?;
                let mut inode = self.inodes.current(file);
                ensure_file(&inode)?;
                let store = HeldTree { store: &self.store, id: file };
                let old = read_chunks(&store, &inode.xattrs, name).await?;
                match (mode, old.is_empty()) {
                    (XattrMode::Create, false) => return Err(Kind::Exists.into()),
                    (XattrMode::Replace, true) => return Err(Kind::NoAttribute.into()),
                    _ => {}
                }
                let edits = replacement_edits(old, name, value);
                if ![GUEST_XATTR, BOOT_XATTR].contains(&name) {
                    inode.ctime = self.device.wall();
                }
                self.edit_attributes(file, inode, &edits, purpose).await?;
                if name == CAPABILITY {
                    self.store.note_lost_privileges();
                }
                Ok(())
            })
            .await
    }

    /// Sets or removes an attribute. The caller holds the guard, and has written the file back.
    pub(crate) async fn replace_xattr_held(
        &self,
        file: FileId,
        name: &[u8],
        value: Option<&[u8]>,
    ) -> Result<()> {
        let (store, inode) = (HeldTree { store: &self.store, id: file }, self.inodes.current(file));
        let edits = replacement_edits(read_chunks(&store, &inode.xattrs, name).await?, name, value);
        self.edit_attributes(file, inode, &edits, Purpose::Metadata).await
    }

    /// Edits the xattr tree and stores `inode` in one transaction. The caller holds the file's
    /// guard and has written back its pending changes.
    pub(crate) async fn edit_attributes(
        &self,
        file: FileId,
        mut inode: Inode,
        edits: &[Edit],
        purpose: Purpose,
    ) -> Result<()> {
        let mut tx = self.store.begin(4 * edits.len() as u64 + 4, purpose).await?;
        let mut store = tx.tree(file.addr);
        edit_xattrs(&mut store, &mut inode.xattrs, edits).await?;
        inode.blocks = inode.blocks.saturating_add_signed(store.nodes);
        tx.put_inode(file.addr, inode);
        tx.finish().await
    }

    /// Edits an inline xattr tree as a pending change, without a transaction. Returns `false` and
    /// changes nothing unless the tree is inline both before and after.
    pub(crate) async fn edit_inline(&self, file: FileId, edits: &[Edit]) -> Result<bool> {
        let mut xattrs = self.inodes.current(file).xattrs;
        if matches!(xattrs, Tree::Root(_)) {
            return Ok(false);
        }
        match edit_xattrs(&mut InlineOnly, &mut xattrs, edits).await {
            Err(e) if e.kind == Kind::NoSpace => return Ok(false),
            other => other?,
        }
        let state = self.inodes.state(file);
        state.change(|| self.store.cached_inode(file.addr), |p| p.inode.xattrs = xattrs);
        if state.retain_if_changed(&self.store.cached_inode(file.addr)) {
            self.inodes.wake_write_back();
        }
        Ok(true)
    }

    /// Returns the byte-range lock entries of the xattr tree.
    pub(crate) async fn range_lock_entries(&self, file: FileId) -> Result<Vec<tree::Entry>> {
        let (store, xattrs) =
            (HeldTree { store: &self.store, id: file }, self.inodes.current(file).xattrs);
        read_lock_entries(&store, &xattrs).await
    }
}

pub(super) async fn read_lock_entries(
    store: &impl NodeStore,
    xattrs: &Tree,
) -> Result<Vec<tree::Entry>> {
    let mut locks: Vec<tree::Entry> = Vec::new();
    loop {
        // Start with small batches: the entries after the locks have large values.
        let max = locks.len().max(8);
        let from = locks.last().map_or(Bound::Unbounded, |(key, _)| Bound::Excluded(&key[..]));
        let found = tree::scan(store, xattrs, from, max).await?;
        let count = found.len();
        let before = locks.len();
        locks.extend(found.into_iter().take_while(|(key, _)| RangeLock::is_key(key)));
        if count < max || locks.len() - before < count {
            return Ok(locks);
        }
    }
}

/// A node store that cannot allocate, so that an edit fails if the tree outgrows the inode.
struct InlineOnly;

impl NodeStore for InlineOnly {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        Err(Error::damaged(at, "an inline tree points to this block"))
    }
}

impl NodeStoreMut for InlineOnly {
    fn put(&mut self, _: BlockNo, _: Node) {}
    async fn allocate(&mut self) -> Result<BlockNo> {
        Err(Kind::NoSpace.into())
    }

    fn free(&mut self, _: BlockNo) {}
}

/// Applies `edits` to an xattr tree.
pub(crate) async fn edit_xattrs(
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

/// Attributes of a disk: size and mtime come from its top layer, blocks and ctime from both.
fn disk_attr(disk: Attr, top: &Attr) -> Attr {
    let disk_is_newer =
        (disk.ctime.seconds, disk.ctime.nanos) > (top.ctime.seconds, top.ctime.nanos);
    Attr {
        size: top.size,
        blocks: disk.blocks + top.blocks,
        backing_blocks: top.backing_blocks,
        mtime: top.mtime,
        ctime: if disk_is_newer { disk.ctime } else { top.ctime },
        ..disk
    }
}

fn apply(inode: &mut Inode, set: &SetAttr) {
    if let Some(mode) = set.mode {
        inode.mode = mode & 0o7777;
    }
    if let Some(uid) = set.uid {
        inode.uid = uid;
    }
    if let Some(gid) = set.gid {
        inode.gid = gid;
    }
    if let Some(atime) = set.atime {
        inode.atime = atime;
    }
    assert!(inode.kind != Stored::Deleted, "a deleted file has no attributes to set");
}

/// Returns the edits that replace the `old` chunks of an attribute with `value`.
pub(crate) fn replacement_edits(
    old: Vec<tree::Entry>,
    name: &[u8],
    value: Option<&[u8]>,
) -> Vec<Edit> {
    let new: Vec<&[u8]> = match value {
        Some([]) => vec![&[]],
        Some(value) => value.chunks(CHUNK).collect(),
        None => Vec::new(),
    };
    let removed = old.into_iter().skip(new.len()).map(|(key, _)| (key.to_vec(), None));
    let chunks = (0u8..).zip(&new);
    let put = chunks.map(|(i, chunk)| (chunk_key(name, i), Some(chunk.to_vec())));
    removed.chain(put).collect()
}

/// The edit that gives a new file a flag.
pub(crate) fn flag(name: &[u8]) -> Edit {
    (chunk_key(name, 0), Some(b"1".to_vec()))
}

fn chunk_key(name: &[u8], chunk: u8) -> Vec<u8> {
    [name, &[0, chunk]].concat()
}

pub(crate) async fn read_chunks(
    store: &impl NodeStore,
    xattrs: &Tree,
    name: &[u8],
) -> Result<Vec<tree::Entry>> {
    let first = chunk_key(name, 0);
    let mut found = tree::scan(store, xattrs, Bound::Included(&first), VALUE_MAX / CHUNK).await?;
    let prefix = &first[..first.len() - 1];
    found.retain(|(key, _)| key.len() == first.len() && key.starts_with(prefix));
    Ok(found)
}

/// The attributes whose names begin with `prefix`.
pub(crate) async fn read_prefixed(
    store: &impl NodeStore,
    xattrs: &Tree,
    prefix: &[u8],
) -> Result<Attributes> {
    let (mut all, mut after) = (Attributes::new(), prefix.to_vec());
    loop {
        let found = tree::scan(store, xattrs, Bound::Excluded(&after), 256).await?;
        let Some((last, _)) = found.last().filter(|(last, _)| last[..] > after[..]) else {
            return Ok(all);
        };
        after = last.to_vec();
        for (key, chunk) in &found {
            let Some([name @ .., 0, _]) = key.strip_prefix(prefix) else { return Ok(all) };
            all.entry(name.to_vec()).or_default().extend(chunk.iter());
        }
    }
}

pub(crate) async fn read_value(
    store: &impl NodeStore,
    xattrs: &Tree,
    name: &[u8],
) -> Result<Option<Vec<u8>>> {
    let chunks = read_chunks(store, xattrs, name).await?;
    if chunks.is_empty() {
        return Ok(None);
    }
    Ok(Some(chunks.iter().flat_map(|(_, chunk)| chunk.iter().copied()).collect()))
}
