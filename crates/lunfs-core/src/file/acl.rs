//! POSIX access control lists: what they grant, and how they and the permission bits follow each
//! other. Pure decisions.
//!
//! Hosts of earlier versions know nothing of ACLs and obey the permission bits of the inode.
//! So those never grant anybody more than the list does, and `stat` on this host shows what the
//! list makes of them. Such a host may change the bits: the list says which bits it was written
//! with, and a class whose bits are others by now has been changed by `chmod` there.

use lunfs_format::{Acl, AclEntry, AclTag};

use crate::error::{Error, Kind, Result};

/// The attribute of a file that says who may use it.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// The attribute of a directory from which new files take theirs.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";

/// The version in front of what Linux gives and takes.
const LINUX_VERSION: [u8; 4] = [2, 0, 0, 0];
/// Permission bits without set-id bits.
const CLASSES: u32 = 0o777;

/// Reads an ACL as `setxattr` brings it. `None`: without entries.
pub fn from_linux(value: &[u8]) -> Result<Option<Acl>> {
    let invalid = |why: &str| Error::new(Kind::Invalid, format!("it is no ACL: {why}"));
    let entries = value.strip_prefix(&LINUX_VERSION).ok_or_else(|| invalid("another version"))?;
    if entries.is_empty() {
        return Ok(None);
    }
    let entries = Acl::decode_entries(entries).map_err(|why| invalid(&why.to_string()))?;
    let acl = Acl { mode: 0, entries };
    acl.check().map_err(|why| invalid(&why.to_string()))?;
    Ok(Some(acl))
}

/// An ACL as `getxattr` returns it.
pub fn to_linux(acl: &Acl) -> Vec<u8> {
    [&LINUX_VERSION[..], &acl.encode_entries()].concat()
}

/// Does it say more than permission bits can?
pub fn is_extended(acl: &Acl) -> bool {
    acl.entries.len() > 3
}

fn permissions(acl: &Acl, tag: AclTag) -> Option<u32> {
    acl.entries.iter().find(|entry| entry.tag == tag).map(|entry| entry.permissions)
}

/// The entry that `chmod` changes for the group, and `stat` shows.
fn group_class(acl: &Acl) -> AclTag {
    if permissions(acl, AclTag::Mask).is_some() { AclTag::Mask } else { AclTag::OwningGroup }
}

/// The entries behind the three classes of permission bits, and how far to the left those are.
fn classes(acl: &Acl) -> [(AclTag, u32); 3] {
    [(AclTag::Owner, 6), (group_class(acl), 3), (AclTag::Others, 0)]
}

/// The permission bits that `stat` shows of a file with this list.
pub fn mode_of(acl: &Acl) -> u32 {
    classes(acl).iter().map(|(tag, left)| permissions(acl, *tag).unwrap_or(0) << left).sum()
}

/// The permission bits for hosts that know no ACLs: nobody may do more by them than by the list.
pub fn mode_without(acl: &Acl) -> u32 {
    let mask = permissions(acl, AclTag::Mask).unwrap_or(7);
    let least = |tags: &[AclTag]| {
        let named = acl.entries.iter().filter(|entry| tags.contains(&entry.tag));
        named.fold(7, |least, entry| least & entry.permissions & mask)
    };
    let of = |tag| permissions(acl, tag).unwrap_or(0);
    // A user whom the list names may belong to the group there, or to nobody's class but that of
    // the others. Who belongs to several groups has what any of them grants.
    let group = of(AclTag::OwningGroup) & mask & least(&[AclTag::User]);
    let others = of(AclTag::Others) & least(&[AclTag::User, AclTag::Group]);
    of(AclTag::Owner) << 6 | group << 3 | others
}

/// The list after `chmod`, in the classes that `changed` has bits of.
fn changed(acl: &Acl, mode: u32, changed: u32) -> Acl {
    let classes = classes(acl);
    let entries = acl.entries.iter().map(|entry| {
        let class = classes.iter().find(|(tag, _)| *tag == entry.tag);
        match class {
            Some((_, left)) if changed >> left & 7 != 0 => {
                AclEntry { permissions: mode >> left & 7, ..*entry }
            }
            _ => *entry,
        }
    });
    sealed(Acl { mode: 0, entries: entries.collect() })
}

/// The list after `chmod`.
pub fn with_mode(acl: &Acl, mode: u32) -> Acl {
    changed(acl, mode, CLASSES)
}

/// The list of a file whose inode has the permission bits `mode`: a host that knows no ACLs
/// may have changed them since.
pub fn current(acl: &Acl, mode: u32) -> Acl {
    changed(acl, mode, (acl.mode ^ mode) & CLASSES)
}

/// The list with the permission bits that are to be written together with it.
pub fn sealed(acl: Acl) -> Acl {
    Acl { mode: mode_without(&acl), ..acl }
}

/// The list of a new file in a directory with this default, and what `stat` shows of its mode. A
/// program that makes a file asks for `mode`, and nobody gets more than that.
pub fn inherited(default: &Acl, mode: u32) -> (Acl, u32) {
    let classes = classes(default);
    let entries = default.entries.iter().map(|entry| {
        let class = classes.iter().find(|(tag, _)| *tag == entry.tag);
        let most = class.map_or(7, |(_, left)| mode >> left & 7);
        AclEntry { permissions: entry.permissions & most, ..*entry }
    });
    let acl = sealed(Acl { mode: 0, entries: entries.collect() });
    let shown = mode & !CLASSES | mode_of(&acl);
    (acl, shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `u:7 U1:6 ... `: a letter for the tag, the permissions.
    fn acl(text: &str) -> Acl {
        let entry = |word: &str| {
            let (tag, permissions) = word.split_once(':').expect("a tag and permissions");
            let (tag, id) = match tag {
                "u" => (AclTag::Owner, None),
                "g" => (AclTag::OwningGroup, None),
                "m" => (AclTag::Mask, None),
                "o" => (AclTag::Others, None),
                "U" => (AclTag::User, Some(1)),
                _ => (AclTag::Group, Some(2)),
            };
            AclEntry { tag, permissions: permissions.parse().expect("a number"), id }
        };
        let acl = Acl { mode: 0, entries: text.split(' ').map(entry).collect() };
        acl.check().expect("a sound list");
        sealed(acl)
    }

    /// A secret that is shown to one user must not be open to its group where nobody knows ACLs.
    #[test]
    fn a_host_without_acls_grants_nobody_more() {
        for (list, shown, without) in [
            ("u:6 g:4 o:4", 0o644, 0o644),
            ("u:6 U:6 g:0 m:6 o:0", 0o660, 0o600),
            ("u:6 U:0 g:4 m:4 o:4", 0o644, 0o600),
            ("u:6 g:6 G:0 m:6 o:4", 0o664, 0o660),
            ("u:7 U:7 g:7 m:5 o:5", 0o755, 0o755),
        ] {
            let acl = acl(list);
            assert_eq!((mode_of(&acl), mode_without(&acl)), (shown, without), "{list}");
        }
    }

    #[test]
    fn chmod_changes_the_mask() {
        let list = acl("u:6 U:6 g:4 m:6 o:0");
        assert_eq!(with_mode(&list, 0o640), acl("u:6 U:6 g:4 m:4 o:0"));
        assert_eq!(with_mode(&acl("u:6 g:4 o:0"), 0o777), acl("u:7 g:7 o:7"));
        assert_eq!(with_mode(&list, mode_of(&list)), list);
    }

    #[test]
    fn a_chmod_by_a_host_without_acls_counts_for_the_classes_it_changed() {
        let list = acl("u:6 U:6 g:0 m:6 o:0");
        assert_eq!(list.mode, 0o600);
        assert_eq!(current(&list, 0o4600), list);
        assert_eq!(current(&list, 0o700), acl("u:7 U:6 g:0 m:6 o:0"));
        assert_eq!(current(&list, 0o640), acl("u:6 U:6 g:0 m:4 o:0"));
        assert_eq!(current(&list, 0o604), acl("u:6 U:6 g:0 m:6 o:4"));
    }

    #[test]
    fn a_new_file_has_no_more_than_its_program_asked_for() {
        let (made, mode) = inherited(&acl("u:7 U:7 g:5 m:7 o:5"), 0o2640);
        assert_eq!((made, mode), (acl("u:6 U:7 g:5 m:4 o:0"), 0o2640));
        let (made, mode) = inherited(&acl("u:7 g:5 o:0"), 0o666);
        assert_eq!((made, mode), (acl("u:6 g:4 o:0"), 0o640));
    }

    #[test]
    fn what_linux_brings_is_checked() {
        let list = acl("u:6 U:6 g:4 m:6 o:0");
        let entries = list.entries.clone();
        assert_eq!(from_linux(&to_linux(&list)), Ok(Some(Acl { mode: 0, entries })));
        assert_eq!(from_linux(&LINUX_VERSION), Ok(None));
        for nonsense in [&b""[..], &[1, 0, 0, 0], &[2, 0, 0, 0, 1], &to_linux(&list)[..28]] {
            assert_eq!(from_linux(nonsense).unwrap_err().kind, Kind::Invalid);
        }
    }
}
