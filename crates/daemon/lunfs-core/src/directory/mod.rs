//! The directory layer: lookup, readdir and all operations that change names.
//!
//! | file | contents |
//! |---|---|
//! | `mod` | directory entries; lookup, readdir, link, unlink, rmdir |
//! | `create` | new inodes |
//! | `damaged` | removing the name of a damaged file |
//! | `prefetch` | acquiring the locks of listed files in batches |
//! | `rename` | rename in all its modes |
//! | `snapshots` | the snapshots that are removed with a disk, and their line in the log |
//! | `symlink` | targets of symbolic links |
//!
//! Invariants:
//! - Each operation is one transaction, and therefore atomic across a crash.
//! - An entry's key is the hash of the name followed by the name, so hash collisions are harmless.
//! - The size of a directory is its number of entries.

mod create;
mod damaged;
mod prefetch;
mod rename;
mod snapshots;
mod symlink;

use std::cell::{Cell, RefCell};
use std::hash::Hasher;
use std::ops::Bound;
use std::rc::{Rc, Weak};

use lunfs_format::xattr::REPLACED_XATTR;
use lunfs_format::{Content, EntryValue, Inode, Superblock, Timestamp, Tree};
use lunfs_rules::disk_state::Operation;

use self::prefetch::Listings;
use self::snapshots::RemovedSnapshots;
use crate::base::Base;
use crate::device::Device;
use crate::error::{Error, Kind, RACES_MAX, Result};
use crate::file::Files;
use crate::inode::view::View;
use crate::inode::{Inodes, tree_of};
use crate::lifecycle::Lifecycle;
use crate::lock::Locks;
use crate::lock::table::WriteGuard;
use crate::membership::Membership;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::orphan::Orphan;
use crate::store::transaction::{Transaction, content_tree};
use crate::store::{Store, tree};
use crate::types::{Attr, Boxed, DirEntry, FileId, FileKind, MountOptions};

/// Maximum bytes of entries stored inline in the inode.
const ENTRIES_INLINE: usize = 2400;
/// Maximum name length in bytes.
const NAME_MAX: usize = 255;
/// Maximum link count.
const LINKS_MAX: u32 = 65_000;

/// The kind of file that a removal accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    /// Anything but a directory.
    File,
    /// An empty directory.
    Directory,
    /// A disk that is neither locked nor open, or one that has other names.
    Disk,
    /// The same, or a damaged file that other hosts may be using.
    Forced,
    /// A disk as for `Disk` that has no snapshots.
    WithoutSnapshots,
    /// A disk without snapshots that the caller has locked to fill it.
    Partial,
    /// A file that was last modified at this time, and that no host has open for writing.
    Unwritten(Timestamp),
}

impl Removal {
    /// Whether it depends on nothing that the damage of a file may hide.
    fn accepts_damage(self) -> bool {
        matches!(self, Removal::File | Removal::Disk | Removal::Forced)
    }
}

/// Working copy of a directory during a transaction.
pub(crate) struct Dir {
    id: FileId,
    inode: Inode,
    entries: Tree,
}

impl Dir {
    pub(crate) fn into_inode(self) -> Inode {
        Inode { content: Content::Tree(self.entries), ..self.inode }
    }
}

/// Operations on names.
pub struct Directories {
    weak: Weak<Directories>,
    sb: Rc<Superblock>,
    options: Rc<MountOptions>,
    lifecycle: Rc<Lifecycle>,
    device: Rc<Device>,
    members: Rc<Membership>,
    locks: Rc<Locks>,
    store: Rc<Store>,
    inodes: Rc<Inodes>,
    files: Rc<Files>,
    listings: RefCell<Listings>,
    walk: RefCell<prefetch::Walk>,
    /// A task is about to write the queued locks of new inodes.
    is_lock_write_due: Rc<Cell<bool>>,
}

impl Directories {
    pub(crate) fn new(
        base: &Base,
        locks: &Rc<Locks>,
        store: &Rc<Store>,
        inodes: &Rc<Inodes>,
        files: &Rc<Files>,
    ) -> Rc<Directories> {
        Rc::new_cyclic(|weak| Directories {
            weak: weak.clone(),
            sb: base.sb.clone(),
            options: base.options.clone(),
            lifecycle: base.lifecycle.clone(),
            device: base.device.clone(),
            members: base.members.clone(),
            locks: locks.clone(),
            store: store.clone(),
            inodes: inodes.clone(),
            files: files.clone(),
            listings: RefCell::default(),
            walk: RefCell::default(),
            is_lock_write_due: Rc::default(),
        })
    }

    /// The position of a name in its directory.
    fn cookie(&self, name: &[u8]) -> u64 {
        let mut hasher = siphasher::sip::SipHasher24::new_with_key(&self.sb.hash_key);
        hasher.write(name);
        (hasher.finish() >> 1) | 16
    }

    pub(crate) fn key(&self, name: &[u8]) -> Vec<u8> {
        [&self.cookie(name).to_be_bytes(), name].concat()
    }

    /// Checks a name to look up. The kernel passes overlong names on, and they must fail with
    /// `TooLong` rather than `NotFound`.
    fn validate_length(name: &[u8]) -> Result<()> {
        if name.len() > NAME_MAX {
            return Err(Error::new(Kind::TooLong, "a name is longer than 255 bytes"));
        }
        Ok(())
    }

    /// Checks a name to create.
    pub(crate) fn validate_name(name: &[u8]) -> Result<()> {
        Self::validate_length(name)?;
        if name.is_empty() || name == b"." || name == b".." || name.contains(&b'/') {
            return Err(Error::new(Kind::Invalid, "invalid file name"));
        }
        Ok(())
    }

    async fn find(&self, view: &View<'_>, name: &[u8]) -> Result<Option<FileId>> {
        if view.inode.kind != lunfs_format::FileKind::Directory {
            return Err(Kind::NotDirectory.into());
        }
        let value = tree::get(view, view.content_tree(), &self.key(name)).await?;
        value.map(|v| decode_entry(view.id, &v)).transpose().map(|e| e.map(|(id, _)| id))
    }

    /// Looks up a name in a directory whose guard the caller holds.
    pub(crate) async fn find_held(&self, dir: FileId, name: &[u8]) -> Result<Option<FileId>> {
        let inode = self.inodes.current_ref(dir);
        let store = HeldTree { store: &self.store, id: dir };
        let value = tree::get(&store, tree_of(&inode), &self.key(name)).await?;
        value.map(|v| decode_entry(dir, &v)).transpose().map(|e| e.map(|(id, _)| id))
    }

    /// Resolves a name and returns the attributes of its file.
    pub fn lookup<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            Self::validate_length(name)?;
            for _ in 0..RACES_MAX {
                let found = self
                    .inodes
                    .with_metadata(dir, async |view| self.find(view, name).await)
                    .await?;
                let id = found.ok_or(Kind::NotFound)?;
                if let Some(batch) = self.due_batch(dir, id) {
                    Box::pin(self.prefetch(dir, name, id, batch)).await;
                }
                self.prefetch_ahead(dir, id);
                match self.files.getattr(id).await {
                    // The file may have been deleted between the two reads: retry.
                    Err(e) if e.kind == Kind::Stale => {
                        if self.resolves_to(dir, name, Some(id)).await? {
                            return Err(self.dangling_entry(dir, id));
                        }
                    }
                    other => return other,
                }
            }
            Err(Error::starved("the file"))
        })
    }

    /// Resolves a name without reading its file, which another host may be using.
    pub fn resolve<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<Option<FileId>>> {
        Box::pin(self.inodes.with_metadata(dir, async move |view| self.find(view, name).await))
    }

    /// Returns up to `max` entries that follow cookie `after`, in cookie order.
    pub fn readdir(&self, dir: FileId, after: u64, max: usize) -> Boxed<'_, Result<Vec<DirEntry>>> {
        Box::pin(async move {
            self.listings.borrow_mut().add(dir, self.device.now());
            self.inodes
                .with_metadata(dir, async |view| {
                    if view.inode.kind != lunfs_format::FileKind::Directory {
                        return Err(Kind::NotDirectory.into());
                    }
                    // No entry follows the largest cookie.
                    let Some(from) = after.checked_add(1).map(u64::to_be_bytes) else {
                        return Ok(Vec::new());
                    };
                    let found =
                        tree::scan(view, view.content_tree(), Bound::Included(&from[..]), max)
                            .await?;
                    found
                        .into_iter()
                        .map(|(key, value)| {
                            let (hash, name) =
                                key.split_at_checked(8).ok_or_else(|| bad_entry(dir))?;
                            let (id, kind) = decode_entry(dir, &value)?;
                            let hash = hash.try_into().map_err(|_| bad_entry(dir))?;
                            let cookie = u64::from_be_bytes(hash);
                            Ok(DirEntry { name: name.to_vec(), id, kind, cookie })
                        })
                        .collect()
                })
                .await
        })
    }

    pub(crate) fn open_dir(&self, id: FileId) -> Result<Dir> {
        let mut inode = self.inodes.current(id);
        if inode.kind != lunfs_format::FileKind::Directory {
            return Err(Kind::NotDirectory.into());
        }
        if inode.nlink == 0 {
            return Err(Error::new(Kind::NotFound, "the directory was removed"));
        }
        let entries = content_tree(&mut inode);
        Ok(Dir { id, inode, entries })
    }

    pub(crate) async fn insert(
        &self,
        tx: &mut Transaction<'_>,
        dir: &mut Dir,
        name: &[u8],
        id: FileId,
        kind: FileKind,
    ) -> Result<()> {
        let value = EntryValue { addr: id.addr, birth: id.birth, kind: kind.to_format() }.encode();
        let mut store = tx.tree(dir.id.addr);
        let key = self.key(name);
        let old = tree::insert(&mut store, &mut dir.entries, ENTRIES_INLINE, &key, &value).await?;
        dir.inode.blocks = dir.inode.blocks.saturating_add_signed(store.nodes);
        dir.inode.size += u64::from(old.is_none());
        self.touch(&mut dir.inode);
        Ok(())
    }

    async fn remove(&self, tx: &mut Transaction<'_>, dir: &mut Dir, name: &[u8]) -> Result<()> {
        let mut store = tx.tree(dir.id.addr);
        let key = self.key(name);
        let old = tree::remove(&mut store, &mut dir.entries, ENTRIES_INLINE, &key).await?;
        dir.inode.blocks = dir.inode.blocks.saturating_add_signed(store.nodes);
        let remaining = dir.inode.size.checked_sub(u64::from(old.is_some()));
        dir.inode.size =
            remaining.ok_or_else(|| Error::damaged(dir.id.addr, "entry count is too low"))?;
        self.touch(&mut dir.inode);
        Ok(())
    }

    fn touch(&self, inode: &mut Inode) {
        let now = self.device.wall();
        (inode.mtime, inode.ctime) = (now, now);
    }

    /// Creates a hard link.
    pub fn link<'a>(
        &'a self,
        file: FileId,
        dir: FileId,
        name: &'a [u8],
    ) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            Self::validate_name(name)?;
            self.store
                .with_space(async || {
                    let guards = self.locks.acquire_all(&[file.into(), dir.into()]).await?;
                    self.inodes.write_back_all(&guards).await?;
                    let mut inode = self.inodes.current(file);
                    let kind = FileKind::of(inode.kind).ok_or(Kind::Stale)?;
                    if kind == FileKind::Directory {
                        return Err(Error::new(Kind::IsDirectory, "cannot link a directory"));
                    }
                    // Only an `O_TMPFILE` file can be linked with a link count of zero.
                    let state = self.inodes.state(file);
                    if inode.nlink == 0 && !state.unnamed.get() {
                        return Err(Kind::NotFound.into());
                    }
                    if inode.nlink >= LINKS_MAX {
                        return Err(Kind::TooManyLinks.into());
                    }
                    self.files.admit(file, Operation::Link).await?;
                    let mut parent = self.open_dir(dir)?;
                    if self.find_held(dir, name).await?.is_some() {
                        return Err(Kind::Exists.into());
                    }
                    let mut tx = self.store.begin(12, Purpose::New).await?;
                    self.insert(&mut tx, &mut parent, name, file, kind).await?;
                    if inode.nlink == 0 {
                        tx.unlist_orphan(self.store.orphan_list().addr, Orphan::File(file));
                    }
                    inode.nlink += 1;
                    inode.ctime = self.device.wall();
                    tx.put_inode(dir.addr, parent.into_inode());
                    tx.put_inode(file.addr, inode);
                    tx.finish().await?;
                    if state.unnamed.replace(false) {
                        state.unlinked.set(false);
                    }
                    Ok(())
                })
                .await?;
            self.files.getattr(file).await
        })
    }

    /// Removes the name of a non-directory.
    pub fn unlink<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move { self.remove_name(dir, name, Removal::File).await.map(drop) })
    }

    /// Like `unlink`, for a caller that does not update the kernel's caches.
    pub fn delete_file<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let _revoked = self.locks.revoke_files(&[dir]).await;
            self.unlink(dir, name).await
        })
    }

    /// Removes an empty directory.
    pub fn rmdir<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move { self.remove_name(dir, name, Removal::Directory).await.map(drop) })
    }

    /// Unlinks a disk and returns the names of the snapshots deleted with its last link. With
    /// `if_no_snapshots`, fails with `NotEmpty` instead of deleting snapshots.
    pub fn delete_disk<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        if_no_snapshots: bool,
    ) -> Boxed<'a, Result<Vec<Vec<u8>>>> {
        let removal = if if_no_snapshots { Removal::WithoutSnapshots } else { Removal::Disk };
        Box::pin(async move {
            let _revoked = self.locks.revoke_files(&[dir]).await;
            self.remove_name(dir, name, removal).await
        })
    }

    /// Unlinks a disk that the caller has failed to fill, and still has locked.
    pub fn delete_partial_disk<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let _revoked = self.locks.revoke_files(&[dir]).await;
            self.remove_name(dir, name, Removal::Partial).await.map(drop)
        })
    }

    /// Unlinks a plain file that a copy has replaced, unless it was modified at another time or has
    /// a writer. An open for writing that has already found the name then fails.
    pub fn delete_original<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        modified: Timestamp,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let file = self.resolve(dir, name).await?.ok_or(Kind::NotFound)?;
            // Before the unlink. After a crash in between, the flag has no effect.
            self.files.set_flag(file, REPLACED_XATTR, true).await?;
            let _revoked = self.locks.revoke_files(&[dir]).await;
            self.remove_name(dir, name, Removal::Unwritten(modified)).await.map(drop)
        })
    }

    async fn remove_name(
        &self,
        dir: FileId,
        name: &[u8],
        removal: Removal,
    ) -> Result<Vec<Vec<u8>>> {
        self.options.ensure_writable()?;
        Self::validate_length(name)?;
        self.files
            .patiently(async || {
                for _ in 0..RACES_MAX {
                    let found =
                        self.inodes.with_view(dir, async |v| self.find(v, name).await).await?;
                    let id = found.ok_or(Kind::NotFound)?;
                    let guards = match self.lock_named(dir, name, id).await {
                        Err(e) if e.kind == Kind::Stale => continue,
                        Err(e) if e.kind == Kind::Corrupt => {
                            match Box::pin(self.remove_damaged(dir, name, removal, e)).await? {
                                true => return Ok(Vec::new()),
                                false => continue,
                            }
                        }
                        other => other?,
                    };
                    self.inodes.write_back_all(&guards).await?;
                    if self.find_held(dir, name).await? == Some(id) {
                        self.admit_removal(id, removal).await?;
                        return self.remove_entry(dir, name, id, removal).await;
                    }
                }
                Err(Error::starved("the file"))
            })
            .await
    }

    /// The caller holds the file's guard.
    async fn admit_removal(&self, id: FileId, removal: Removal) -> Result<()> {
        let operation = match removal {
            Removal::Directory => return Ok(()),
            Removal::Partial => Operation::UnlinkOne,
            Removal::File => Operation::Unlink,
            Removal::Unwritten(since) => {
                if self.inodes.current_ref(id).mtime != since {
                    return Err(Error::new(Kind::Busy, "it was modified"));
                }
                self.files.admit(id, Operation::Start).await?;
                Operation::Unlink
            }
            _ if self.inodes.current_ref(id).top.is_none() => {
                return Err(Error::new(Kind::Invalid, "it is not a disk"));
            }
            Removal::Disk | Removal::Forced | Removal::WithoutSnapshots => Operation::Delete,
        };
        self.files.admit_name_change(id, operation).await
    }

    /// Locks a directory and the file of one of its names. `Stale`: the name has changed.
    async fn lock_named(&self, dir: FileId, name: &[u8], id: FileId) -> Result<Vec<WriteGuard>> {
        match self.locks.acquire_all(&[dir.into(), id.into()]).await {
            Err(e) if e.kind == Kind::Stale && self.resolves_to(dir, name, Some(id)).await? => {
                Err(self.dangling_entry(dir, id))
            }
            guards => guards,
        }
    }

    /// A file is freed only after its last entry is removed, so a dangling entry is corruption.
    fn dangling_entry(&self, dir: FileId, id: FileId) -> Error {
        let error = Error::damage(format!(
            "an entry of directory {} names block {}, where the lock of its file is damaged or \
             gone; nothing was changed",
            dir.addr, id.addr
        ));
        self.locks.blame_lock(id, error)
    }

    async fn resolves_to(&self, dir: FileId, name: &[u8], id: Option<FileId>) -> Result<bool> {
        Ok(self.inodes.with_view(dir, async |v| self.find(v, name).await).await? == id)
    }

    async fn remove_entry(
        &self,
        dir: FileId,
        name: &[u8],
        id: FileId,
        removal: Removal,
    ) -> Result<Vec<Vec<u8>>> {
        let mut parent = self.open_dir(dir)?;
        let mut inode = self.inodes.current(id);
        let directory = removal == Removal::Directory;
        match (directory, inode.kind == lunfs_format::FileKind::Directory) {
            (true, false) => return Err(Kind::NotDirectory.into()),
            (false, true) => return Err(Kind::IsDirectory.into()),
            (true, true) if inode.size > 0 => return Err(Kind::NotEmpty.into()),
            _ => {}
        }
        let snapshots = match self.snapshots_of_last_name(id).await {
            // A damaged snapshot table must not prevent deletion.
            Err(_) if removal.accepts_damage() => RemovedSnapshots::default(),
            found => found?,
        };
        if matches!(removal, Removal::WithoutSnapshots | Removal::Partial)
            && !snapshots.names.is_empty()
        {
            return Err(Error::new(Kind::NotEmpty, "the disk has snapshots"));
        }
        let mut tx = self.store.begin(16, Purpose::Metadata).await?;
        self.remove(&mut tx, &mut parent, name).await?;
        if directory {
            drop_subdir_link(&mut parent)?;
        }
        self.drop_link(&mut tx, id, &mut inode)?;
        tx.put_inode(dir.addr, parent.into_inode());
        let last = inode.nlink == 0;
        tx.put_inode(id.addr, inode);
        tx.finish().await?;
        if last {
            self.last_link_dropped(id);
        }
        snapshots.log(name);
        Ok(snapshots.names)
    }

    /// Decrements the link count, and lists the file as an orphan when it reaches zero.
    fn drop_link(&self, tx: &mut Transaction<'_>, id: FileId, inode: &mut Inode) -> Result<()> {
        let directory = inode.kind == lunfs_format::FileKind::Directory;
        let remaining = inode.nlink.checked_sub(1);
        let remaining =
            remaining.ok_or_else(|| Error::damaged(id.addr, "named file has no links"))?;
        inode.nlink = if directory { 0 } else { remaining };
        inode.ctime = self.device.wall();
        if inode.nlink == 0 {
            tx.list_orphan(Orphan::File(id));
        }
        Ok(())
    }

    fn last_link_dropped(&self, id: FileId) {
        self.inodes.state(id).unlinked.set(true);
        self.files.reap_if_closed(id);
    }
}

/// Decrements the link count of a directory that loses a subdirectory.
fn drop_subdir_link(dir: &mut Dir) -> Result<()> {
    let remaining = dir.inode.nlink.checked_sub(1);
    dir.inode.nlink =
        remaining.ok_or_else(|| Error::damaged(dir.id.addr, "more subdirectories than links"))?;
    Ok(())
}

fn bad_entry(dir: FileId) -> Error {
    Error::damaged(dir.addr, "invalid directory entry")
}

fn decode_entry(dir: FileId, value: &[u8]) -> Result<(FileId, FileKind)> {
    let entry = EntryValue::decode(value).map_err(|_| bad_entry(dir))?;
    let kind = FileKind::of(entry.kind).ok_or_else(|| bad_entry(dir))?;
    Ok((FileId { addr: entry.addr, birth: entry.birth }, kind))
}
