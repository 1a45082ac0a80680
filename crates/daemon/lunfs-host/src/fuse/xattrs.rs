//! Extended attributes, including those that carry ACLs.

use lunfs_core::XattrMode;
use lunfs_format::xattr::RAW_XATTR;
use rustix::io::Errno;

use super::device::FuseResult;
use super::server::Server;
use crate::fuse_wire::encode;
use crate::fuse_wire::translate::{OrErrno as _, acl_kind};

impl Server {
    pub async fn get_xattr(&self, node: u64, name: Vec<u8>, size: u32) -> FuseResult<Vec<u8>> {
        let file = self.file(node)?;
        let value = match acl_kind(&name) {
            Some(kind) => {
                let acl = self.volume.files.get_acl(file, kind).await;
                acl.inspect(|_| self.nodes.borrow_mut().mark_uncacheable(node))
            }
            // Lets a process identify a disk by descriptor, since its path may have been replaced.
            None if name == RAW_XATTR && self.volume.files.is_raw(file).await.or_errno()? => {
                Ok(b"1".to_vec())
            }
            None => self.volume.files.get_xattr(file, &name).await,
        };
        sized(value.or_errno()?, size)
    }

    pub async fn list_xattrs(&self, node: u64, size: u32) -> FuseResult<Vec<u8>> {
        let names = self.volume.files.list_xattrs(self.file(node)?).await.or_errno()?;
        // Hide internal attributes from `cp -a`: a copy is a new disk with its own history.
        let listed = names.into_iter().filter(|name| !name.starts_with(b"trusted.lunfs-"));
        let list = listed.flat_map(|name| name.into_iter().chain([0])).collect();
        sized(list, size)
    }

    pub async fn set_xattr(
        &self,
        node: u64,
        name: Vec<u8>,
        value: Vec<u8>,
        mode: XattrMode,
        keeps_set_gid: bool,
    ) -> FuseResult<()> {
        if let Some(kind) = acl_kind(&name) {
            let set =
                self.volume.files.set_acl(self.file(node)?, kind, Some(&value), keeps_set_gid);
            return set.await.or_errno();
        }
        ensure_valid_name(&name)?;
        self.volume.files.set_xattr(self.file(node)?, &name, &value, mode).await.or_errno()
    }

    pub async fn remove_xattr(&self, node: u64, name: Vec<u8>) -> FuseResult<()> {
        if let Some(kind) = acl_kind(&name) {
            return self.volume.files.set_acl(self.file(node)?, kind, None, true).await.or_errno();
        }
        self.volume.files.remove_xattr(self.file(node)?, &name).await.or_errno()
    }
}

/// Refuses unknown namespaces and empty names.
fn ensure_valid_name(name: &[u8]) -> FuseResult<()> {
    let spaces = [&b"user."[..], b"trusted.", b"security."];
    match spaces.iter().find_map(|space| name.strip_prefix(*space)) {
        None => Err(Errno::OPNOTSUPP),
        Some([]) => Err(Errno::INVAL),
        Some(_) => Ok(()),
    }
}

/// The size protocol of xattrs: zero asks for the size.
fn sized(bytes: Vec<u8>, size: u32) -> FuseResult<Vec<u8>> {
    let len = u32::try_from(bytes.len()).map_err(|_| Errno::RANGE)?;
    match size {
        0 => Ok(encode::size(len)),
        _ if len > size => Err(Errno::RANGE),
        _ => Ok(bytes),
    }
}
