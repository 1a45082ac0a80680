//! Names: looking up, listing, linking, removing.
//!
//! | module | what it holds |
//! |---|---|
//! | `create` | making files |
//! | `rename` | giving files other names |
//! | `target` | where symbolic links point |
//!
//! Invariants:
//! - Each operation is one transaction: after a crash it happened or it did not.
//! - The key of a name is its hash and the name itself, so equal hashes stay apart.
//! - The number of entries is the size of the directory.

pub(crate) mod create;
pub(crate) mod rename;
pub(crate) mod target;

use std::hash::Hasher;
use std::ops::Bound;
use std::rc::Rc;

use lunfs_format::{Content, EntryValue, Inode, Superblock, Tree};

use crate::base::Base;
use crate::chain::{Chains, snapshot_table};
use crate::device::Device;
use crate::error::{Error, Kind, Result};
use crate::file::Files;
use crate::inode::Inodes;
use crate::inode::view::View;
use crate::lock::Locks;
use crate::membership::Membership;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::orphan::Orphan;
use crate::store::transaction::Transaction;
use crate::store::{Store, tree};
use crate::types::{Attr, Boxed, DirEntry, FileId, FileKind, MountOptions};

/// Bytes of entries that a directory keeps in its inode.
const ENTRIES_INLINE: usize = 2400;
/// Longest name in bytes.
const NAME_MAX: usize = 255;
/// Most links of one file.
const LINKS_MAX: u32 = 65_000;

/// What a name may stand for that is removed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    /// Anything but a directory.
    File,
    /// An empty directory.
    Directory,
    /// A disk without snapshots, or one that has other names.
    WithoutSnapshots,
}

/// A directory being changed: its new body and how its entries change.
pub(crate) struct Dir {
    id: FileId,
    body: Inode,
    entries: Tree,
}

impl Dir {
    pub(crate) fn into_inode(self) -> Inode {
        Inode { content: Content::Tree(self.entries), ..self.body }
    }
}

fn entries_of(body: &Inode) -> Tree {
    match &body.content {
        Content::Tree(tree) => tree.clone(),
        Content::Empty | Content::Bytes(_) => Tree::Empty,
    }
}

/// Names of snapshots that are read at a time, and that one line of the log has at most.
const BATCH: usize = 256;
const LOGGED_MAX: usize = 20;

/// Operations on names.
pub struct Directories {
    sb: Rc<Superblock>,
    options: Rc<MountOptions>,
    device: Rc<Device>,
    members: Rc<Membership>,
    locks: Rc<Locks>,
    store: Rc<Store>,
    inodes: Rc<Inodes>,
    chains: Rc<Chains>,
    files: Rc<Files>,
}

impl Directories {
    pub(crate) fn new(
        base: &Base,
        locks: &Rc<Locks>,
        store: &Rc<Store>,
        inodes: &Rc<Inodes>,
        chains: &Rc<Chains>,
        files: &Rc<Files>,
    ) -> Rc<Directories> {
        Rc::new(Directories {
            sb: base.sb.clone(),
            options: base.options.clone(),
            device: base.device.clone(),
            members: base.members.clone(),
            locks: locks.clone(),
            store: store.clone(),
            inodes: inodes.clone(),
            chains: chains.clone(),
            files: files.clone(),
        })
    }

    fn key(&self, name: &[u8]) -> Vec<u8> {
        let mut hasher = siphasher::sip::SipHasher24::new_with_key(&self.sb.hash_key);
        hasher.write(name);
        let mut key = ((hasher.finish() >> 1) | 16).to_be_bytes().to_vec();
        key.extend_from_slice(name);
        key
    }

    /// For names that must exist: the kernel asks for longer ones, and they are not just missing.
    fn checked_length(name: &[u8]) -> Result<()> {
        if name.len() > NAME_MAX {
            return Err(Error::new(Kind::TooLong, "a name is longer than 255 bytes"));
        }
        Ok(())
    }

    /// For names that are to be made.
    pub(crate) fn validate_name(name: &[u8]) -> Result<()> {
        Self::checked_length(name)?;
        if name.is_empty() || name == b"." || name == b".." || name.contains(&b'/') {
            return Err(Error::new(Kind::Invalid, "not a name"));
        }
        Ok(())
    }

    async fn find(&self, view: &View<'_>, name: &[u8]) -> Result<Option<FileId>> {
        if view.body.kind != lunfs_format::FileKind::Directory {
            return Err(Kind::NotDirectory.into());
        }
        let value = tree::get(view, &view.content_tree(), &self.key(name)).await?;
        value.map(|v| decode_entry(view.id, &v)).transpose().map(|e| e.map(|(id, _)| id))
    }

    pub(crate) async fn find_held(&self, dir: FileId, name: &[u8]) -> Result<Option<FileId>> {
        let entries = entries_of(&self.inodes.current(dir));
        let store = HeldTree { store: &self.store, id: dir };
        let value = tree::get(&store, &entries, &self.key(name)).await?;
        value.map(|v| decode_entry(dir, &v)).transpose().map(|e| e.map(|(id, _)| id))
    }

    /// What a name names.
    pub fn lookup<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<Attr>> {
        Box::pin(async move {
            Self::checked_length(name)?;
            loop {
                let found =
                    self.inodes.with_view(dir, async |view| self.find(view, name).await).await?;
                let id = found.ok_or(Kind::NotFound)?;
                match self.files.getattr(id).await {
                    // Removed between the two looks: look again.
                    Err(e) if e.kind == Kind::Stale => {
                        if self.still(dir, name, Some(id)).await? {
                            return Err(names_nothing(dir, id));
                        }
                    }
                    other => return other,
                }
            }
        })
    }

    /// Entries behind cookie `after`, in the order of their cookies.
    pub fn readdir(&self, dir: FileId, after: u64, max: usize) -> Boxed<'_, Result<Vec<DirEntry>>> {
        Box::pin(async move {
            self.inodes
                .with_view(dir, async |view| {
                    if view.body.kind != lunfs_format::FileKind::Directory {
                        return Err(Kind::NotDirectory.into());
                    }
                    // Nothing is behind the last cookie there can be.
                    let Some(from) = after.checked_add(1).map(u64::to_be_bytes) else {
                        return Ok(Vec::new());
                    };
                    let found =
                        tree::scan(view, &view.content_tree(), Bound::Included(&from[..]), max)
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
        let body = self.inodes.current(id);
        if body.kind != lunfs_format::FileKind::Directory {
            return Err(Kind::NotDirectory.into());
        }
        if body.nlink == 0 {
            return Err(Error::new(Kind::NotFound, "the directory was removed"));
        }
        let entries = entries_of(&body);
        Ok(Dir { id, body, entries })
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
        dir.body.blocks = dir.body.blocks.saturating_add_signed(store.nodes);
        dir.body.size += u64::from(old.is_none());
        self.touch(&mut dir.body);
        Ok(())
    }

    async fn remove(&self, tx: &mut Transaction<'_>, dir: &mut Dir, name: &[u8]) -> Result<()> {
        let mut store = tx.tree(dir.id.addr);
        let key = self.key(name);
        let old = tree::remove(&mut store, &mut dir.entries, ENTRIES_INLINE, &key).await?;
        dir.body.blocks = dir.body.blocks.saturating_add_signed(store.nodes);
        let fewer = dir.body.size.checked_sub(u64::from(old.is_some()));
        dir.body.size =
            fewer.ok_or_else(|| Error::damaged(dir.id.addr, "it has more entries than it says"))?;
        self.touch(&mut dir.body);
        Ok(())
    }

    fn touch(&self, body: &mut Inode) {
        let now = self.device.wall();
        (body.mtime, body.ctime) = (now, now);
    }

    /// Gives a file one more name.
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
                    let mut body = self.inodes.current(file);
                    let kind = FileKind::of(body.kind).ok_or(Kind::Stale)?;
                    if kind == FileKind::Directory {
                        return Err(Error::new(Kind::IsDirectory, "directories have one name"));
                    }
                    // A deleted file stays deleted.
                    let inode = self.inodes.state(file);
                    if body.nlink == 0 && !inode.unnamed.get() {
                        return Err(Kind::NotFound.into());
                    }
                    if body.nlink >= LINKS_MAX {
                        return Err(Kind::TooManyLinks.into());
                    }
                    let mut parent = self.open_dir(dir)?;
                    if self.find_held(dir, name).await?.is_some() {
                        return Err(Kind::Exists.into());
                    }
                    let mut tx = self.store.begin(12, Purpose::New).await?;
                    self.insert(&mut tx, &mut parent, name, file, kind).await?;
                    if body.nlink == 0 {
                        tx.unlist_orphan(self.store.orphan_list().addr, Orphan::File(file));
                    }
                    body.nlink += 1;
                    body.ctime = self.device.wall();
                    tx.put_inode(dir.addr, parent.into_inode());
                    tx.put_inode(file.addr, body);
                    tx.finish().await?;
                    if inode.unnamed.replace(false) {
                        inode.unlinked.set(false);
                    }
                    Ok(())
                })
                .await?;
            self.files.getattr(file).await
        })
    }

    /// Removes a name that is not a directory's.
    pub fn unlink<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move { self.remove_name(dir, name, Removal::File).await.map(drop) })
    }

    /// Removes an empty directory.
    pub fn rmdir<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        Box::pin(async move { self.remove_name(dir, name, Removal::Directory).await.map(drop) })
    }

    /// Removes a name of a disk. Returns the names of the snapshots that were deleted with the last
    /// one. With `if_no_snapshots` a disk that has any is left as it is: `NotEmpty`.
    pub fn delete_disk<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        if_no_snapshots: bool,
    ) -> Boxed<'a, Result<Vec<Vec<u8>>>> {
        let removal = if if_no_snapshots { Removal::WithoutSnapshots } else { Removal::File };
        Box::pin(async move { self.remove_name(dir, name, removal).await })
    }

    async fn remove_name(
        &self,
        dir: FileId,
        name: &[u8],
        removal: Removal,
    ) -> Result<Vec<Vec<u8>>> {
        self.options.ensure_writable()?;
        Self::checked_length(name)?;
        self.store
            .with_space(async || {
                loop {
                    let found =
                        self.inodes.with_view(dir, async |v| self.find(v, name).await).await?;
                    let id = found.ok_or(Kind::NotFound)?;
                    let guards = match self.locks.acquire_all(&[dir.into(), id.into()]).await {
                        Err(e)
                            if e.kind == Kind::Stale && self.still(dir, name, Some(id)).await? =>
                        {
                            return Err(names_nothing(dir, id));
                        }
                        Err(e) if e.kind == Kind::Stale => continue,
                        other => other?,
                    };
                    self.inodes.write_back_all(&guards).await?;
                    if self.find_held(dir, name).await? == Some(id) {
                        self.chains.ensure_no_other_user(&self.inodes.current(id)).await?;
                        return self.remove_entry(dir, name, id, removal).await;
                    }
                }
            })
            .await
    }

    async fn still(&self, dir: FileId, name: &[u8], id: Option<FileId>) -> Result<bool> {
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
        let mut body = self.inodes.current(id);
        let directory = removal == Removal::Directory;
        match (directory, body.kind == lunfs_format::FileKind::Directory) {
            (true, false) => return Err(Kind::NotDirectory.into()),
            (false, true) => return Err(Kind::IsDirectory.into()),
            (true, true) if body.size > 0 => return Err(Kind::NotEmpty.into()),
            _ => {}
        }
        let snapshots = match self.snapshots_of_last_name(id).await {
            // What is damaged can be deleted all the same.
            Err(_) if removal == Removal::File => Vec::new(),
            found => found?,
        };
        if removal == Removal::WithoutSnapshots && !snapshots.is_empty() {
            return Err(Error::new(Kind::NotEmpty, "the disk has snapshots"));
        }
        let mut tx = self.store.begin(16, Purpose::Metadata).await?;
        self.remove(&mut tx, &mut parent, name).await?;
        if directory {
            fewer_links(&mut parent)?;
        }
        self.drop_link(&mut tx, id, &mut body)?;
        tx.put_inode(dir.addr, parent.into_inode());
        let last = body.nlink == 0;
        tx.put_inode(id.addr, body);
        tx.finish().await?;
        self.gone_if(last, id);
        log_deleted(name, &snapshots);
        Ok(snapshots)
    }

    /// Takes a link from a body; the last one lists the file as an orphan.
    fn drop_link(&self, tx: &mut Transaction<'_>, id: FileId, body: &mut Inode) -> Result<()> {
        let directory = body.kind == lunfs_format::FileKind::Directory;
        let fewer = body.nlink.checked_sub(1);
        let fewer = fewer.ok_or_else(|| Error::damaged(id.addr, "it has a name but no links"))?;
        body.nlink = if directory { 0 } else { fewer };
        body.ctime = self.device.wall();
        if body.nlink == 0 {
            tx.list_orphan(Orphan::File(id));
        }
        Ok(())
    }

    fn gone_if(&self, last: bool, id: FileId) {
        if last {
            self.inodes.state(id).unlinked.set(true);
            self.files.reap_if_closed(id);
        }
    }

    /// Names of the snapshots that are deleted with the next name of a file whose guard the caller
    /// has: none, unless it is the last name of a disk.
    async fn snapshots_of_last_name(&self, id: FileId) -> Result<Vec<Vec<u8>>> {
        let mut body = self.inodes.current(id);
        if body.top.is_none() || body.nlink > 1 {
            return Ok(Vec::new());
        }
        let (table, store) = (snapshot_table(&mut body), HeldTree { store: &self.store, id });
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
}

/// Says which snapshots went with a disk. `mv` and `rm` have nobody else to say it.
fn log_deleted(disk: &[u8], snapshots: &[Vec<u8>]) {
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

/// A file's last name goes before the file does: a name without a file is damage.
fn names_nothing(dir: FileId, id: FileId) -> Error {
    Error::damage(format!(
        "an entry of directory {} names block {}, where the lock of its file is damaged or gone; \
         nothing was changed",
        dir.addr, id.addr
    ))
}

/// A directory has a subdirectory less.
fn fewer_links(dir: &mut Dir) -> Result<()> {
    let fewer = dir.body.nlink.checked_sub(1);
    dir.body.nlink =
        fewer.ok_or_else(|| Error::damaged(dir.id.addr, "it has more directories than links"))?;
    Ok(())
}

fn bad_entry(dir: FileId) -> Error {
    Error::damaged(dir.addr, "an entry of a directory makes no sense")
}

fn decode_entry(dir: FileId, value: &[u8]) -> Result<(FileId, FileKind)> {
    let entry = EntryValue::decode(value).map_err(|_| bad_entry(dir))?;
    let kind = FileKind::of(entry.kind).ok_or_else(|| bad_entry(dir))?;
    Ok((FileId { addr: entry.addr, birth: entry.birth }, kind))
}
