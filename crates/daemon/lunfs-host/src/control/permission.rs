//! Decides what the client of a socket may read, as the kernel would by mode bits and POSIX ACLs.
//!
//! Capabilities are ignored, and any doubt denies.

use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use lunfs_format::{Acl, AclEntry, AclTag};
use rustix::io::Errno;
use tokio::net::UnixStream;

/// The permission to list a directory.
pub(super) const READ: u32 = 4;
/// The permission to look up a name in a directory.
pub(super) const SEARCH: u32 = 1;

/// Most supplementary groups of a process, and the longest attribute value, as in the kernel.
const GROUPS_MAX: usize = 65536;
const XATTR_MAX: usize = 65536;
/// The header of an ACL attribute.
const ACL_VERSION: [u8; 4] = [2, 0, 0, 0];

/// The credentials that a client had when it connected.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    pub uid: u32,
    pub gid: u32,
    groups: Vec<u32>,
}

/// The attributes that control access to a file.
pub(super) struct Permissions {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    /// The value of `system.posix_acl_access`.
    pub acl: Option<Vec<u8>>,
}

impl Caller {
    /// Asks the kernel; the client has no say.
    pub fn of(stream: &UnixStream) -> io::Result<Caller> {
        let peer = stream.peer_cred()?;
        Ok(Caller { uid: peer.uid(), gid: peer.gid(), groups: peer_groups(stream)? })
    }

    /// Whether the caller has all the `wanted` permissions.
    pub fn may(&self, wanted: u32, file: &Permissions) -> bool {
        let grants = |bits: u32| bits & wanted == wanted;
        if self.uid == file.uid {
            return grants(file.mode >> 6);
        }
        let Some(acl) = &file.acl else {
            return grants(if self.is_in(file.gid) { file.mode >> 3 } else { file.mode });
        };
        let entries = acl.strip_prefix(&ACL_VERSION).map(Acl::decode_entries);
        let Some(Ok(entries)) = entries else { return false };
        // With an ACL, the group bits of the mode are its mask.
        let grants_masked = |entry: &AclEntry| grants(entry.permissions & file.mode >> 3);
        let is_user = |entry: &&AclEntry| entry.tag == AclTag::User && entry.id == Some(self.uid);
        if let Some(entry) = entries.iter().find(is_user) {
            return grants_masked(entry);
        }
        let mut groups = entries.iter().filter(|entry| match entry.tag {
            AclTag::OwningGroup => self.is_in(file.gid),
            AclTag::Group => entry.id.is_some_and(|gid| self.is_in(gid)),
            _ => false,
        });
        match groups.clone().next() {
            Some(_) => groups.any(grants_masked),
            None => grants(file.mode),
        }
    }

    fn is_in(&self, gid: u32) -> bool {
        self.gid == gid || self.groups.contains(&gid)
    }

    /// Whether the caller may search all directories above a mount point. Blocks.
    pub fn can_reach(&self, point: &Path) -> bool {
        let may_search = |dir| permissions_of(dir).is_ok_and(|dir| self.may(SEARCH, &dir));
        point.ancestors().skip(1).all(may_search)
    }
}

fn permissions_of(path: &Path) -> io::Result<Permissions> {
    let metadata = std::fs::metadata(path)?;
    let mut value = vec![0; XATTR_MAX];
    let acl = match rustix::fs::getxattr(path, "system.posix_acl_access", &mut value[..]) {
        Err(Errno::NODATA | Errno::OPNOTSUPP) => None,
        len => Some(value[..len?].to_vec()),
    };
    Ok(Permissions { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode(), acl })
}

fn peer_groups(stream: &UnixStream) -> io::Result<Vec<u32>> {
    let mut groups = vec![0_u32; GROUPS_MAX];
    let mut len = size_of_val(&groups[..]) as libc::socklen_t;
    let (socket, buffer) = (stream.as_raw_fd(), groups.as_mut_ptr().cast());
    // SAFETY: the kernel writes at most `len` bytes to `buffer`, which has that many.
    if unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_PEERGROUPS, buffer, &mut len) }
        != 0
    {
        return Err(io::Error::last_os_error());
    }
    Ok(groups[..len as usize / size_of::<u32>()].to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An ACL with these entries for named users and groups, whose owning group may do nothing.
    fn acl(named: &[(AclTag, u32, u32)]) -> Option<Vec<u8>> {
        let named = named.iter().map(|&(tag, id, permissions)| (tag, Some(id), permissions));
        let entries = named.chain([(AclTag::OwningGroup, None, 0)]);
        let entries = entries.map(|(tag, id, permissions)| AclEntry { tag, id, permissions });
        let acl = Acl { mode: 0, entries: entries.collect() };
        Some([&ACL_VERSION[..], &acl.encode_entries()].concat())
    }

    #[test]
    fn the_first_class_that_matches_decides() {
        use AclTag::{Group, User};
        let caller = Caller { uid: 10, gid: 20, groups: vec![21, 22] };
        for (what, (uid, gid), mode, acl, may_list) in [
            ("owner", (10, 0), 0o500, None, true),
            ("owner without bits", (10, 20), 0o077, None, false),
            ("primary group", (0, 20), 0o750, None, true),
            ("supplementary group", (0, 22), 0o750, None, true),
            ("excluded group", (0, 22), 0o705, None, false),
            ("others", (0, 0), 0o755, None, true),
            ("search only", (0, 0), 0o751, None, false),
            ("named user", (0, 0), 0o750, acl(&[(User, 10, 5)]), true),
            ("masked user", (0, 0), 0o715, acl(&[(User, 10, 5)]), false),
            ("excluded user", (0, 0), 0o755, acl(&[(User, 10, 0), (Group, 21, 5)]), false),
            ("named group", (0, 20), 0o750, acl(&[(Group, 21, 5)]), true),
            ("groups do not add up", (0, 0), 0o755, acl(&[(Group, 21, 4), (Group, 22, 1)]), false),
            ("the mask is not the group's", (0, 20), 0o755, acl(&[(User, 11, 5)]), false),
            ("not named", (0, 0), 0o755, acl(&[(User, 11, 0)]), true),
            ("unreadable ACL", (0, 0), 0o755, Some(vec![9]), false),
        ] {
            let file = Permissions { uid, gid, mode, acl };
            assert_eq!(caller.may(READ | SEARCH, &file), may_list, "{what}");
        }
    }
}
