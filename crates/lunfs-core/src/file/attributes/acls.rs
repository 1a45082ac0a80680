//! Access control lists of files: kept among their extended attributes, and changed together with
//! their permission bits in one transaction (acl.rs has the rules).

use lunfs_format::{Acl, FileKind, Inode, Tree};

use super::{Edit, pieces_of, read_value, replacing};
use crate::error::{Error, Kind, Result};
use crate::file::{Files, acl};
use crate::inode::ensure_file;
use crate::lock::table::{LockId, WriteGuard};
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::tree::{self, NodeStore};
use crate::types::{AclKind, Boxed, FileId, New};

/// Set-id bits and the sticky bit, of which lists say nothing.
const SPECIAL: u32 = 0o7000;
const SET_GID: u32 = 0o2000;

impl AclKind {
    fn name(self) -> &'static [u8] {
        match self {
            AclKind::Access => acl::ACCESS,
            AclKind::Default => acl::DEFAULT,
        }
    }
}

/// What a new file gets from the directory it is made in.
pub(crate) struct Inherited {
    /// Permission bits of its inode.
    pub mode: u32,
    /// What programs are told of them.
    pub shown: u32,
    /// Its extended attributes.
    pub attributes: Vec<Edit>,
}

impl Files {
    /// An ACL of a file in the form that Linux gives to programs.
    pub fn get_acl(&self, file: FileId, kind: AclKind) -> Boxed<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            self.inodes
                .with_view(file, async |view| {
                    let found = match kind {
                        AclKind::Access => access_list(view, file, &view.body).await?,
                        AclKind::Default => stored(view, file, &view.body, kind).await?,
                    };
                    found.as_ref().map(acl::to_linux).ok_or(Kind::NoAttribute.into())
                })
                .await
        })
    }

    /// Sets an ACL, in the same form, or removes it. `keeps_set_gid`: who asks may leave the
    /// set-group-id bit.
    pub fn set_acl<'a>(
        &'a self,
        file: FileId,
        kind: AclKind,
        value: Option<&'a [u8]>,
        keeps_set_gid: bool,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            let list = value.map(acl::from_linux).transpose()?.flatten();
            // Where nothing else can be had, room can still be made.
            let purpose = if list.is_some() { Purpose::New } else { Purpose::Metadata };
            self.store
                .with_space(async || {
                    let guard = self.locks.acquire(LockId::from(file)).await?;
                    self.inodes.write_back(&guard).await?;
                    let mut body = self.inodes.current(file);
                    ensure_file(&body)?;
                    let kept = match kind {
                        AclKind::Default if list.is_some() && body.kind != FileKind::Directory => {
                            return Err(Error::new(
                                Kind::Invalid,
                                "only directories have a default",
                            ));
                        }
                        AclKind::Default => list.clone(),
                        AclKind::Access => {
                            let store = HeldTree { store: &self.store, id: file };
                            let shown = match &list {
                                Some(list) => acl::mode_of(list),
                                None => shown_mode(&store, file, &body).await? & !SPECIAL,
                            };
                            // What permission bits can say needs no list.
                            let kept = list.clone().filter(acl::is_extended).map(acl::sealed);
                            let special = if keeps_set_gid { SPECIAL } else { SPECIAL & !SET_GID };
                            body.mode =
                                body.mode & special | kept.as_ref().map_or(shown, |l| l.mode);
                            kept
                        }
                    };
                    let edits = self.list_edits(file, &body, kind, kept.as_ref()).await?;
                    body.ctime = self.device.wall();
                    self.edit_attributes(file, body, &edits, purpose).await
                })
                .await
        })
    }

    async fn list_edits(
        &self,
        file: FileId,
        body: &Inode,
        kind: AclKind,
        list: Option<&Acl>,
    ) -> Result<Vec<Edit>> {
        let store = HeldTree { store: &self.store, id: file };
        let old = pieces_of(&store, &body.xattrs, kind.name()).await?;
        Ok(replacing(old, kind.name(), list.map(Acl::encode).as_deref()))
    }

    /// `chmod` of a file with an access list, whose guard the caller has. `false`: it has none, and
    /// nothing was changed.
    pub(super) async fn change_listed_mode(
        &self,
        guard: &WriteGuard,
        file: FileId,
        mode: u32,
    ) -> Result<bool> {
        let store = HeldTree { store: &self.store, id: file };
        let Some(list) = access_list(&store, file, &self.inodes.current(file)).await? else {
            return Ok(false);
        };
        self.inodes.write_back(guard).await?;
        let (mut body, list) = (self.inodes.current(file), acl::with_mode(&list, mode));
        let edits = self.list_edits(file, &body, AclKind::Access, Some(&list)).await?;
        body.mode = mode & SPECIAL | list.mode;
        body.ctime = self.device.wall();
        self.edit_attributes(file, body, &edits, Purpose::Metadata).await?;
        Ok(true)
    }

    /// What a new file gets from the directory `dir`, whose guard the caller has.
    pub(crate) async fn inherited(&self, dir: FileId, new: &New) -> Result<Inherited> {
        let (store, body) = (HeldTree { store: &self.store, id: dir }, self.inodes.current(dir));
        let default = match new.kind {
            crate::types::FileKind::Symlink => None,
            _ => stored(&store, dir, &body, AclKind::Default).await?,
        };
        let asked = new.mode & (SPECIAL | 0o777);
        let Some(default) = default else {
            let mode = asked & !new.umask;
            return Ok(Inherited { mode, shown: mode, attributes: Vec::new() });
        };
        let (list, shown) = acl::inherited(&default, asked);
        let (mut mode, mut attributes) = (shown, Vec::new());
        let mut add = |kind: AclKind, list: &Acl| {
            attributes.extend(replacing(Vec::new(), kind.name(), Some(&list.encode())));
        };
        if acl::is_extended(&list) {
            mode = shown & SPECIAL | list.mode;
            add(AclKind::Access, &list);
        }
        if new.kind == crate::types::FileKind::Directory {
            add(AclKind::Default, &default);
        }
        Ok(Inherited { mode, shown, attributes })
    }
}

async fn stored(
    store: &impl NodeStore,
    id: FileId,
    body: &Inode,
    kind: AclKind,
) -> Result<Option<Acl>> {
    // Most files have none, and each look at a file asks.
    let first = super::piece_key(kind.name(), 0);
    if body.xattrs == Tree::Empty || tree::get(store, &body.xattrs, &first).await?.is_none() {
        return Ok(None);
    }
    let value = read_value(store, &body.xattrs, kind.name()).await?;
    let damaged = |why| Error::damaged(id.addr.plus(1), format!("an ACL: {why}"));
    value.map(|value| Acl::decode(&value).map_err(damaged)).transpose()
}

/// The list that says who may use a file. `None`: its permission bits do.
async fn access_list(store: &impl NodeStore, id: FileId, body: &Inode) -> Result<Option<Acl>> {
    let list = stored(store, id, body, AclKind::Access).await?;
    Ok(list.map(|list| acl::current(&list, body.mode)))
}

/// What programs are told of the permission bits.
pub(super) async fn shown_mode(store: &impl NodeStore, id: FileId, body: &Inode) -> Result<u32> {
    let list = access_list(store, id, body).await?;
    Ok(list.map_or(body.mode, |list| body.mode & SPECIAL | acl::mode_of(&list)))
}
