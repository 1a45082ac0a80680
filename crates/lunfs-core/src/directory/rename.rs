//! Renaming: replacing, refusing to replace, exchanging, leaving a whiteout.
//!
//! Invariants:
//! - A rename is one transaction over all directories and files it touches, under their guards.
//! - A directory is moved to another parent only under the volume's rename lock, so no two hosts
//!   can together make a circle.

use lunfs_format::{Inode, Lock, RENAME_LOCK};

use super::{Dir, Directories, LINKS_MAX, fewer_links, log_deleted, names_nothing};
use crate::error::{Error, Kind, Result};
use crate::lock::table::{LockId, LockKind};
use crate::store::allocate::Purpose;
use crate::store::transaction::Transaction;
use crate::types::{Boxed, FileId, FileKind, New, RenameMode};

/// Deepest directory that a move into is checked for.
const DEPTH_MAX: usize = 4096;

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
    /// May a file of this kind take the target's place?
    fn judge(&self, kind: FileKind, to: Option<&Inode>) -> Result<()> {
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
    /// Gives a file another name, which may be in another directory.
    pub fn rename<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        to_dir: FileId,
        to_name: &'a [u8],
        mode: RenameMode,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            Self::checked_length(name)?;
            Self::validate_name(to_name)?;
            self.store
                .with_space(async || {
                    loop {
                        let from =
                            self.inodes.with_view(dir, async |v| self.find(v, name).await).await?;
                        let from = from.ok_or(Kind::NotFound)?;
                        let to = self
                            .inodes
                            .with_view(to_dir, async |v| self.find(v, to_name).await)
                            .await?;
                        let step = Rename { dir, name, from, to_dir, to_name, to, mode };
                        if self.rename_step(&step).await? {
                            return Ok(());
                        }
                    }
                })
                .await
        })
    }

    /// One try; `false`: the names changed meanwhile.
    async fn rename_step(&self, step: &Rename<'_>) -> Result<bool> {
        let is_dir = self.is_directory(step.from).await?
            || (step.mode == RenameMode::Exchange
                && match step.to {
                    Some(to) => self.is_directory(to).await?,
                    None => false,
                });
        let moves_dir = is_dir && step.dir != step.to_dir;
        let _alone = if moves_dir {
            let lock_id = LockId { addr: RENAME_LOCK, birth: 0, kind: LockKind::System };
            let guard = self.locks.acquire(lock_id).await?;
            self.refuse_circle(step.from, step.to_dir).await?;
            if let (RenameMode::Exchange, Some(to)) = (step.mode, step.to) {
                self.refuse_circle(to, step.dir).await?;
            }
            Some(guard)
        } else {
            None
        };
        let mut lock_ids: Vec<LockId> = vec![step.dir.into(), step.to_dir.into(), step.from.into()];
        lock_ids.extend(step.to.map(LockId::from));
        let guards = match self.locks.acquire_all(&lock_ids).await {
            Err(e) if e.kind == Kind::Stale => {
                // Names that still stand for what is gone are damage, not a race.
                let same = self.still(step.dir, step.name, Some(step.from)).await?
                    && self.still(step.to_dir, step.to_name, step.to).await?;
                return if same { Err(self.which_names_nothing(step).await) } else { Ok(false) };
            }
            other => other?,
        };
        self.inodes.write_back_all(&guards).await?;
        let unchanged = self.find_held(step.dir, step.name).await? == Some(step.from)
            && self.find_held(step.to_dir, step.to_name).await? == step.to;
        if !unchanged {
            return Ok(false);
        }
        if let Some(to) = step.to.filter(|_| step.mode.replaces()) {
            self.chains.ensure_no_other_user(&self.inodes.current(to)).await?;
        }
        self.rename_held(step).await?;
        Ok(true)
    }

    async fn which_names_nothing(&self, step: &Rename<'_>) -> Error {
        match (self.files.getattr(step.from).await, step.to) {
            (Ok(_), Some(to)) => names_nothing(step.to_dir, to),
            _ => names_nothing(step.dir, step.from),
        }
    }

    async fn is_directory(&self, id: FileId) -> Result<bool> {
        let kind = self.inodes.with_view(id, async |view| Ok(view.body.kind)).await;
        match kind {
            Ok(kind) => Ok(kind == lunfs_format::FileKind::Directory),
            Err(e) if e.kind == Kind::Stale => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// The caller has the rename lock: no directory changes its parent meanwhile.
    async fn refuse_circle(&self, moved: FileId, into: FileId) -> Result<()> {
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

    async fn rename_held(&self, step: &Rename<'_>) -> Result<()> {
        let may_be_there = step.mode.replaces() || step.mode == RenameMode::Exchange;
        if step.to.is_some() && !may_be_there {
            return Err(Kind::Exists.into());
        }
        if step.to == Some(step.from) {
            return Ok(());
        }
        let mut from_body = self.inodes.current(step.from);
        let kind = FileKind::of(from_body.kind).ok_or(Kind::Stale)?;
        let to_body = step.to.map(|to| self.inodes.current(to));
        step.judge(kind, to_body.as_ref())?;
        let snapshots = match step.to.filter(|_| step.mode == RenameMode::Replace) {
            // What is damaged can be replaced all the same.
            Some(to) => self.snapshots_of_last_name(to).await.unwrap_or_default(),
            None => Vec::new(),
        };
        let mut tx = self.store.begin(24, Purpose::New).await?;
        let same = step.dir == step.to_dir;
        let mut source = self.open_dir(step.dir)?;
        let mut target = if same { None } else { Some(self.open_dir(step.to_dir)?) };
        let gains = |into: &Dir, moved: FileKind, left: Option<FileKind>| {
            let is_more = moved == FileKind::Directory && left != Some(FileKind::Directory);
            is_more && into.body.nlink >= LINKS_MAX
        };
        if let Some(target) = &target {
            let left = to_body.as_ref().and_then(|to| FileKind::of(to.kind));
            let back = left.filter(|_| step.mode == RenameMode::Exchange);
            if gains(target, kind, left) || back.is_some_and(|b| gains(&source, b, Some(kind))) {
                return Err(Kind::TooManyLinks.into());
            }
        }
        let (mut last, mut whiteout) = (None, None);
        match (step.mode, step.to, to_body) {
            (RenameMode::Exchange, Some(to), Some(mut body)) => {
                let to_kind = FileKind::of(body.kind).ok_or(Kind::Stale)?;
                self.insert(&mut tx, &mut source, step.name, to, to_kind).await?;
                moved(&mut body, step.dir, same);
                count_moved(&mut source, target.as_mut(), to_kind, kind)?;
                body.ctime = self.device.wall();
                tx.put_inode(to.addr, body);
            }
            (RenameMode::Exchange, _, _) => return Err(Kind::NotFound.into()),
            (_, to, body) => {
                self.remove(&mut tx, &mut source, step.name).await?;
                if let RenameMode::Whiteout { uid, gid, .. } = step.mode {
                    whiteout =
                        Some(self.leave_whiteout(&mut tx, &mut source, step, (uid, gid)).await?);
                }
                if kind == FileKind::Directory
                    && let Some(target) = target.as_mut()
                {
                    fewer_links(&mut source)?;
                    target.body.nlink += 1;
                }
                if let (Some(to), Some(mut body)) = (to, body) {
                    if kind == FileKind::Directory {
                        fewer_links(target.as_mut().unwrap_or(&mut source))?;
                    }
                    self.drop_link(&mut tx, to, &mut body)?;
                    last = (body.nlink == 0).then_some(to);
                    tx.put_inode(to.addr, body);
                }
            }
        }
        let into = target.as_mut().unwrap_or(&mut source);
        self.insert(&mut tx, into, step.to_name, step.from, kind).await?;
        moved(&mut from_body, step.to_dir, same);
        from_body.ctime = self.device.wall();
        tx.put_inode(step.from.addr, from_body);
        tx.put_inode(step.dir.addr, source.into_inode());
        if let Some(target) = target {
            tx.put_inode(step.to_dir.addr, target.into_inode());
        }
        tx.prepare().await?;
        if let Some((id, lock)) = whiteout {
            self.locks.insert_new(id.addr, lock);
        }
        tx.apply();
        if let Some(id) = last {
            self.gone_if(true, id);
            log_deleted(step.to_name, &snapshots);
        }
        Ok(())
    }

    /// Makes a whiteout of the old name, which is free by now.
    async fn leave_whiteout(
        &self,
        tx: &mut Transaction<'_>,
        source: &mut Dir,
        step: &Rename<'_>,
        (uid, gid): (u32, u32),
    ) -> Result<(FileId, Lock)> {
        let kind = FileKind::CharDevice;
        let new = New { kind, mode: 0, umask: 0, uid, gid, rdev: 0, target: Vec::new() };
        let reserved = self.store.reserve(2, Purpose::New).await?;
        let id = FileId { addr: reserved.start, birth: reserved.birth };
        let lock = self.init_lock(&reserved).await?;
        self.insert(tx, source, step.name, id, kind).await?;
        tx.put_new_inode(reserved, self.new_inode(step.dir, &new));
        Ok((id, lock))
    }
}

/// A directory that changed its parent says so.
fn moved(body: &mut Inode, parent: FileId, same: bool) {
    if !same && body.kind == lunfs_format::FileKind::Directory {
        (body.parent, body.parent_birth) = (parent.addr, parent.birth);
    }
}

/// Links of two directories between which two files change places.
fn count_moved(
    source: &mut Dir,
    target: Option<&mut Dir>,
    into: FileKind,
    out: FileKind,
) -> Result<()> {
    let Some(target) = target else { return Ok(()) };
    if into == FileKind::Directory {
        source.body.nlink += 1;
        fewer_links(target)?;
    }
    if out == FileKind::Directory {
        fewer_links(source)?;
        target.body.nlink += 1;
    }
    Ok(())
}
