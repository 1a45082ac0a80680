//! Storage of ACLs as extended attributes. An ACL and the mode change in one transaction. The rules
//! are in `file::acl`.

use lunfs_format::{Acl, FileKind, Inode, Tree};

use super::{Edit, read_chunks, read_value, replacement_edits};
use crate::error::{Error, Kind, Result};
use crate::file::{Files, acl};
use crate::inode::ensure_file;
use crate::lock::table::{LockId, WriteGuard};
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::tree::{self, NodeStore};
use crate::types::{AclKind, Boxed, FileId, NewFile};

/// The set-id and sticky bits, which ACLs do not cover.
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

/// Permissions that a new file inherits from its directory.
pub(crate) struct Inherited {
    /// The mode to store in the inode.
    pub mode: u32,
    /// The mode that `stat` reports.
    pub visible_mode: u32,
    /// The ACLs, as edits of the xattr tree.
    pub attributes: Vec<Edit>,
}

impl Files {
    /// Returns an ACL in the Linux xattr encoding.
    pub fn get_acl(&self, file: FileId, kind: AclKind) -> Boxed<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            self.inodes
                .with_metadata(file, async |view| {
                    let found = match kind {
                        AclKind::Access => access_acl(view, file, &view.inode).await?,
                        AclKind::Default => read_acl(view, file, &view.inode, kind).await?,
                    };
                    found.as_ref().map(acl::to_linux).ok_or(Kind::NoAttribute.into())
                })
                .await
        })
    }

    /// Sets an ACL from the Linux xattr encoding, or removes it. `keeps_set_gid` is whether the
    /// caller is entitled to preserve the set-group-id bit.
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
            // Removal frees space, so it may use the reserve of a full volume.
            let purpose = if list.is_some() { Purpose::New } else { Purpose::Metadata };
            self.store
                .with_space(async || {
                    let guard = self.locks.acquire(LockId::from(file)).await?;
                    self.inodes.write_back(&guard).await?;
                    let mut inode = self.inodes.current(file);
                    ensure_file(&inode)?;
                    let to_store = match kind {
                        AclKind::Default if list.is_some() && inode.kind != FileKind::Directory => {
                            return Err(Error::new(
                                Kind::Invalid,
                                "only directories have a default ACL",
                            ));
                        }
                        AclKind::Default => list.clone(),
                        AclKind::Access => {
                            let store = HeldTree { store: &self.store, id: file };
                            let visible_mode = match &list {
                                Some(list) => acl::mode_of(list),
                                None => read_visible_mode(&store, file, &inode).await? & !SPECIAL,
                            };
                            // An ACL equivalent to the mode bits is not stored.
                            let to_store =
                                list.clone().filter(acl::is_extended).map(acl::with_fallback_mode);
                            let special = if keeps_set_gid { SPECIAL } else { SPECIAL & !SET_GID };
                            inode.mode = inode.mode & special
                                | to_store.as_ref().map_or(visible_mode, |l| l.mode);
                            to_store
                        }
                    };
                    let edits = self.acl_edits(file, &inode, kind, to_store.as_ref()).await?;
                    inode.ctime = self.device.wall();
                    self.edit_attributes(file, inode, &edits, purpose).await
                })
                .await
        })
    }

    async fn acl_edits(
        &self,
        file: FileId,
        inode: &Inode,
        kind: AclKind,
        list: Option<&Acl>,
    ) -> Result<Vec<Edit>> {
        let store = HeldTree { store: &self.store, id: file };
        let old = read_chunks(&store, &inode.xattrs, kind.name()).await?;
        Ok(replacement_edits(old, kind.name(), list.map(Acl::encode).as_deref()))
    }

    /// Applies `chmod` to a file with an access ACL. Returns `false` and changes nothing if the
    /// file has none.
    pub(super) async fn chmod_with_acl(
        &self,
        guard: &WriteGuard,
        file: FileId,
        mode: u32,
    ) -> Result<bool> {
        let store = HeldTree { store: &self.store, id: file };
        let Some(list) = access_acl(&store, file, &self.inodes.current(file)).await? else {
            return Ok(false);
        };
        self.inodes.write_back(guard).await?;
        let (mut inode, list) = (self.inodes.current(file), acl::with_mode(&list, mode));
        let edits = self.acl_edits(file, &inode, AclKind::Access, Some(&list)).await?;
        inode.mode = mode & SPECIAL | list.mode;
        inode.ctime = self.device.wall();
        self.edit_attributes(file, inode, &edits, Purpose::Metadata).await?;
        Ok(true)
    }

    /// Computes the permissions of a new file in `dir`. The caller holds the directory's guard.
    pub(crate) async fn inherited(&self, dir: FileId, new: &NewFile) -> Result<Inherited> {
        let (store, inode) =
            (HeldTree { store: &self.store, id: dir }, self.inodes.current_ref(dir));
        let default = match new.kind {
            crate::types::FileKind::Symlink => None,
            _ => read_acl(&store, dir, &inode, AclKind::Default).await?,
        };
        let requested = new.mode & (SPECIAL | 0o777);
        let Some(default) = default else {
            let mode = requested & !new.umask;
            return Ok(Inherited { mode, visible_mode: mode, attributes: Vec::new() });
        };
        let (list, visible_mode) = acl::inherited(&default, requested);
        let (mut mode, mut attributes) = (visible_mode, Vec::new());
        let mut add = |kind: AclKind, list: &Acl| {
            attributes.extend(replacement_edits(Vec::new(), kind.name(), Some(&list.encode())));
        };
        if acl::is_extended(&list) {
            mode = visible_mode & SPECIAL | list.mode;
            add(AclKind::Access, &list);
        }
        if new.kind == crate::types::FileKind::Directory {
            add(AclKind::Default, &default);
        }
        Ok(Inherited { mode, visible_mode, attributes })
    }
}

async fn read_acl(
    store: &impl NodeStore,
    id: FileId,
    inode: &Inode,
    kind: AclKind,
) -> Result<Option<Acl>> {
    // Fast path: every `getattr` gets here, and most files have no ACL.
    let first = super::chunk_key(kind.name(), 0);
    if inode.xattrs == Tree::Empty || tree::get(store, &inode.xattrs, &first).await?.is_none() {
        return Ok(None);
    }
    let value = read_value(store, &inode.xattrs, kind.name()).await?;
    let damaged = |why| Error::damaged(id.addr.plus(1), format!("invalid ACL: {why}"));
    value.map(|value| Acl::decode(&value).map_err(damaged)).transpose()
}

/// The effective access ACL, or `None` if only the mode applies.
async fn access_acl(store: &impl NodeStore, id: FileId, inode: &Inode) -> Result<Option<Acl>> {
    let list = read_acl(store, id, inode, AclKind::Access).await?;
    Ok(list.map(|list| acl::current(&list, inode.mode)))
}

/// The mode that `stat` reports.
pub(super) async fn read_visible_mode(
    store: &impl NodeStore,
    id: FileId,
    inode: &Inode,
) -> Result<u32> {
    let list = access_acl(store, id, inode).await?;
    Ok(list.map_or(inode.mode, |list| inode.mode & SPECIAL | acl::mode_of(&list)))
}
