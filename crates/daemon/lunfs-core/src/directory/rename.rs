//! Rename: replace, no-replace, exchange and whiteout.
//!
//! Invariants:
//! - A rename is one transaction over all inodes involved, under their guards.
//! - A directory changes its parent only under the volume's rename lock, so concurrent renames on
//!   different hosts cannot create a cycle.

use lunfs_format::{Inode, Lock, RENAME_LOCK};
use lunfs_rules::disk_state::Operation;

use super::snapshots::RemovedSnapshots;
use super::{Dir, Directories, LINKS_MAX, drop_subdir_link};
use crate::error::{Error, Kind, RACES_MAX, Result};
use crate::lock::table::{LockId, LockKind};
use crate::store::allocate::Purpose;
use crate::store::transaction::Transaction;
use crate::types::{Boxed, FileId, FileKind, NewFile, RenameMode};

/// Maximum number of ancestors that the cycle check follows.
const DEPTH_MAX: usize = 4096;

/// A rename before its names are looked up.
#[derive(Clone, Copy)]
struct Request<'a> {
    dir: FileId,
    name: &'a [u8],
    to_dir: FileId,
    to_name: &'a [u8],
    mode: RenameMode,
    /// The exports of a plain file do not refuse it.
    passes_exports: bool,
}

struct Rename<'a> {
    dir: FileId,
    name: &'a [u8],
    from: FileId,
    to_dir: FileId,
    to_name: &'a [u8],
    to: Option<FileId>,
    mode: RenameMode,
}

impl Rename<'_> {
    /// Checks that a file of this kind may replace the target.
    fn ensure_replaceable(&self, kind: FileKind, to: Option<&Inode>) -> Result<()> {
        let Some(to) = to else { return Ok(()) };
        if !self.mode.replaces() {
            return Ok(());
        }
        match (kind == FileKind::Directory, to.kind == lunfs_format::FileKind::Directory) {
            (true, false) => Err(Kind::NotDirectory.into()),
            (false, true) => Err(Kind::IsDirectory.into()),
            (true, true) if to.size > 0 => Err(Kind::NotEmpty.into()),
            _ => Ok(()),
        }
    }
}

impl Directories {
    /// Renames a file, possibly into another directory.
    pub fn rename<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        to_dir: FileId,
        to_name: &'a [u8],
        mode: RenameMode,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move { self.rename_files(dir, name, to_dir, to_name, mode).await.map(drop) })
    }

    /// Gives a file a free name in its directory, on a request that the kernel has not seen.
    /// Returns the file.
    pub fn rename_uncached<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        to_name: &'a [u8],
    ) -> Boxed<'a, Result<FileId>> {
        Box::pin(async move {
            let _revoked = self.locks.revoke_files(&[dir]).await;
            Ok(self.rename_files(dir, name, dir, to_name, RenameMode::NoReplace).await?.0)
        })
    }

    /// Like `rename_uncached`, for the original of a move. If that is a plain file, its exports go
    /// on serving it under the new name.
    pub fn rename_original<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        to_name: &'a [u8],
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            let _revoked = self.locks.revoke_files(&[dir]).await;
            let mode = RenameMode::NoReplace;
            let request = Request { dir, name, to_dir: dir, to_name, mode, passes_exports: true };
            self.rename_patiently(request).await.map(drop)
        })
    }

    /// Like `rename`. Returns the files that the two names had.
    pub fn rename_files<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        to_dir: FileId,
        to_name: &'a [u8],
        mode: RenameMode,
    ) -> Boxed<'a, Result<(FileId, Option<FileId>)>> {
        self.rename_patiently(Request { dir, name, to_dir, to_name, mode, passes_exports: false })
    }

    fn rename_patiently<'a>(
        &'a self,
        request: Request<'a>,
    ) -> Boxed<'a, Result<(FileId, Option<FileId>)>> {
        let Request { dir, name, to_dir, to_name, mode, passes_exports } = request;
        Box::pin(async move {
            self.options.ensure_writable()?;
            Self::validate_length(name)?;
            Self::validate_name(to_name)?;
            self.files
                .patiently(async || {
                    for _ in 0..RACES_MAX {
                        let from =
                            self.inodes.with_view(dir, async |v| self.find(v, name).await).await?;
                        let from = from.ok_or(Kind::NotFound)?;
                        let to = self
                            .inodes
                            .with_view(to_dir, async |v| self.find(v, to_name).await)
                            .await?;
                        let op = Rename { dir, name, from, to_dir, to_name, to, mode };
                        if self.try_rename(&op, passes_exports).await? {
                            return Ok((from, to));
                        }
                    }
                    Err(Error::starved("the source or the target"))
                })
                .await
        })
    }

    /// Makes one attempt. Returns `false` if either entry changed since it was looked up.
    async fn try_rename(&self, op: &Rename<'_>, passes_exports: bool) -> Result<bool> {
        let is_dir = self.is_directory(op.from).await?
            || (op.mode == RenameMode::Exchange
                && match op.to {
                    Some(to) => self.is_directory(to).await?,
                    None => false,
                });
        let moves_dir = is_dir && op.dir != op.to_dir;
        let _rename_guard = if moves_dir {
            let lock_id = LockId { addr: RENAME_LOCK, birth: 0, kind: LockKind::System };
            let guard = self.locks.acquire(lock_id).await?;
            self.ensure_no_cycle(op.from, op.to_dir).await?;
            if let (RenameMode::Exchange, Some(to)) = (op.mode, op.to) {
                self.ensure_no_cycle(to, op.dir).await?;
            }
            Some(guard)
        } else {
            None
        };
        let mut lock_ids: Vec<LockId> = vec![op.dir.into(), op.to_dir.into(), op.from.into()];
        lock_ids.extend(op.to.map(LockId::from));
        let guards = match self.locks.acquire_all(&lock_ids).await {
            Err(e) if e.kind == Kind::Stale => {
                // If both entries are unchanged, one is dangling: corruption, not a race.
                let same = self.resolves_to(op.dir, op.name, Some(op.from)).await?
                    && self.resolves_to(op.to_dir, op.to_name, op.to).await?;
                return if same { Err(self.find_dangling_entry(op).await) } else { Ok(false) };
            }
            other => other?,
        };
        self.inodes.write_back_all(&guards).await?;
        let unchanged = self.find_held(op.dir, op.name).await? == Some(op.from)
            && self.find_held(op.to_dir, op.to_name).await? == op.to;
        if !unchanged {
            return Ok(false);
        }
        let is_admitted = passes_exports && self.inodes.current_ref(op.from).top.is_none();
        let has_effect = op.to.is_none() || op.mode.replaces() || op.mode == RenameMode::Exchange;
        if has_effect && !is_admitted {
            for file in [op.from].into_iter().chain(op.to).filter(|_| op.to != Some(op.from)) {
                let is_removed = file != op.from && op.mode.replaces();
                let operation = if is_removed { Operation::Unlink } else { Operation::Rename };
                self.files.admit_name_change(file, operation).await?;
            }
        }
        self.rename_held(op).await?;
        Ok(true)
    }

    async fn find_dangling_entry(&self, op: &Rename<'_>) -> Error {
        match (self.files.getattr(op.from).await, op.to) {
            (Ok(_), Some(to)) => self.dangling_entry(op.to_dir, to),
            _ => self.dangling_entry(op.dir, op.from),
        }
    }

    async fn is_directory(&self, id: FileId) -> Result<bool> {
        let kind = self.inodes.with_view(id, async |view| Ok(view.inode.kind)).await;
        match kind {
            Ok(kind) => Ok(kind == lunfs_format::FileKind::Directory),
            Err(e) if e.kind == Kind::Stale => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// The caller holds the rename lock, so no directory changes its parent during the walk.
    async fn ensure_no_cycle(&self, moved: FileId, into: FileId) -> Result<()> {
        let mut at = into;
        for _ in 0..DEPTH_MAX {
            if at == moved {
                return Err(Error::new(Kind::Invalid, "a directory cannot move into itself"));
            }
            if at == FileId::root(&self.sb) {
                return Ok(());
            }
            at = self.files.getattr(at).await?.parent;
        }
        Err(Error::new(Kind::TooLong, "directories are nested too deep"))
    }

    async fn rename_held(&self, op: &Rename<'_>) -> Result<()> {
        let may_exist = op.mode.replaces() || op.mode == RenameMode::Exchange;
        if op.to.is_some() && !may_exist {
            return Err(Kind::Exists.into());
        }
        if op.to == Some(op.from) {
            return Ok(());
        }
        let mut from_inode = self.inodes.current(op.from);
        let kind = FileKind::of(from_inode.kind).ok_or(Kind::Stale)?;
        let to_inode = op.to.map(|to| self.inodes.current(to));
        op.ensure_replaceable(kind, to_inode.as_ref())?;
        let snapshots = match op.to.filter(|_| op.mode.replaces()) {
            // A damaged snapshot table must not prevent replacement.
            Some(to) => self.snapshots_of_last_name(to).await.unwrap_or_default(),
            None => RemovedSnapshots::default(),
        };
        let mut tx = self.store.begin(24, Purpose::New).await?;
        let same = op.dir == op.to_dir;
        let mut source = self.open_dir(op.dir)?;
        let mut target = if same { None } else { Some(self.open_dir(op.to_dir)?) };
        let overflows = |into: &Dir, moved: FileKind, displaced: Option<FileKind>| {
            let gains_link = moved == FileKind::Directory && displaced != Some(FileKind::Directory);
            gains_link && into.inode.nlink >= LINKS_MAX
        };
        if let Some(target) = &target {
            let displaced = to_inode.as_ref().and_then(|to| FileKind::of(to.kind));
            let back = displaced.filter(|_| op.mode == RenameMode::Exchange);
            if overflows(target, kind, displaced)
                || back.is_some_and(|b| overflows(&source, b, Some(kind)))
            {
                return Err(Kind::TooManyLinks.into());
            }
        }
        let (mut last, mut whiteout) = (None, None);
        match (op.mode, op.to, to_inode) {
            (RenameMode::Exchange, Some(to), Some(mut inode)) => {
                let to_kind = FileKind::of(inode.kind).ok_or(Kind::Stale)?;
                self.insert(&mut tx, &mut source, op.name, to, to_kind).await?;
                reparent(&mut inode, op.dir, same);
                exchange_subdir_links(&mut source, target.as_mut(), to_kind, kind)?;
                inode.ctime = self.device.wall();
                tx.put_inode(to.addr, inode);
            }
            (RenameMode::Exchange, _, _) => return Err(Kind::NotFound.into()),
            (_, to, inode) => {
                self.remove(&mut tx, &mut source, op.name).await?;
                if let RenameMode::Whiteout { uid, gid, .. } = op.mode {
                    whiteout =
                        Some(self.create_whiteout(&mut tx, &mut source, op, uid, gid).await?);
                }
                if kind == FileKind::Directory
                    && let Some(target) = target.as_mut()
                {
                    drop_subdir_link(&mut source)?;
                    target.inode.nlink += 1;
                }
                if let (Some(to), Some(mut inode)) = (to, inode) {
                    if kind == FileKind::Directory {
                        drop_subdir_link(target.as_mut().unwrap_or(&mut source))?;
                    }
                    self.drop_link(&mut tx, to, &mut inode)?;
                    last = (inode.nlink == 0).then_some(to);
                    tx.put_inode(to.addr, inode);
                }
            }
        }
        let into = target.as_mut().unwrap_or(&mut source);
        self.insert(&mut tx, into, op.to_name, op.from, kind).await?;
        reparent(&mut from_inode, op.to_dir, same);
        from_inode.ctime = self.device.wall();
        tx.put_inode(op.from.addr, from_inode);
        tx.put_inode(op.dir.addr, source.into_inode());
        if let Some(target) = target {
            tx.put_inode(op.to_dir.addr, target.into_inode());
        }
        tx.prepare().await?;
        if let Some((id, lock)) = whiteout {
            self.locks.insert_new(id.addr, lock);
        }
        tx.apply();
        if let Some(id) = last {
            self.last_link_dropped(id);
            snapshots.log(op.to_name);
        }
        Ok(())
    }

    /// Creates a whiteout under the source name, which has already been removed.
    async fn create_whiteout(
        &self,
        tx: &mut Transaction<'_>,
        source: &mut Dir,
        op: &Rename<'_>,
        uid: u32,
        gid: u32,
    ) -> Result<(FileId, Lock)> {
        let kind = FileKind::CharDevice;
        let new = NewFile { kind, mode: 0, umask: 0, uid, gid, rdev: 0, target: Vec::new() };
        let reserved = self.store.reserve(2, Purpose::New).await?;
        let id = FileId { addr: reserved.start, birth: reserved.birth };
        let lock = self.init_lock(&reserved).await?;
        self.insert(tx, source, op.name, id, kind).await?;
        tx.put_new_inode(reserved, self.new_inode(op.dir, &new));
        Ok((id, lock))
    }
}

/// Updates the parent pointer of a moved directory.
fn reparent(inode: &mut Inode, parent: FileId, same: bool) {
    if !same && inode.kind == lunfs_format::FileKind::Directory {
        (inode.parent, inode.parent_birth) = (parent.addr, parent.birth);
    }
}

/// Adjusts both link counts for an exchange. `into` enters `source`, and `out` leaves it.
fn exchange_subdir_links(
    source: &mut Dir,
    target: Option<&mut Dir>,
    into: FileKind,
    out: FileKind,
) -> Result<()> {
    let Some(target) = target else { return Ok(()) };
    if into == FileKind::Directory {
        source.inode.nlink += 1;
        drop_subdir_link(target)?;
    }
    if out == FileKind::Directory {
        drop_subdir_link(source)?;
        target.inode.nlink += 1;
    }
    Ok(())
}
