//! POSIX ACLs and their relation to the mode bits. Pure functions.
//!
//! Older versions ignore ACLs and enforce the mode stored in the inode. That mode therefore never
//! grants more than the ACL, and `stat` reports a mode derived from the ACL instead.
//!
//! An older host may also change the stored mode. Each ACL includes the mode it was written with,
//! so a class whose bits now differ was changed by `chmod` on such a host.

use lunfs_format::{Acl, AclEntry, AclTag};

use crate::error::{Error, Kind, Result};

/// Attribute name of the access ACL.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// Attribute name of a directory's default ACL, which new files inherit.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";

/// Version header of the Linux xattr encoding.
const LINUX_VERSION: [u8; 4] = [2, 0, 0, 0];
/// Permission bits without set-id bits.
const CLASSES: u32 = 0o777;

/// Parses a `setxattr` value. Returns `None` if it has no entries.
pub fn from_linux(value: &[u8]) -> Result<Option<Acl>> {
    let invalid = |why: &str| Error::new(Kind::Invalid, format!("invalid ACL: {why}"));
    let entries = value.strip_prefix(&LINUX_VERSION).ok_or_else(|| invalid("unknown version"))?;
    if entries.is_empty() {
        return Ok(None);
    }
    let entries = Acl::decode_entries(entries).map_err(|why| invalid(&why.to_string()))?;
    let acl = Acl { mode: 0, entries };
    acl.check().map_err(|why| invalid(&why.to_string()))?;
    Ok(Some(acl))
}

/// Encodes an ACL for `getxattr`.
pub fn to_linux(acl: &Acl) -> Vec<u8> {
    [&LINUX_VERSION[..], &acl.encode_entries()].concat()
}

/// Whether the ACL cannot be expressed by mode bits alone.
pub fn is_extended(acl: &Acl) -> bool {
    acl.entries.len() > 3
}

fn permissions(acl: &Acl, tag: AclTag) -> Option<u32> {
    acl.entries.iter().find(|entry| entry.tag == tag).map(|entry| entry.permissions)
}

/// The entry that corresponds to the group bits in `chmod` and `stat`.
fn group_class(acl: &Acl) -> AclTag {
    if permissions(acl, AclTag::Mask).is_some() { AclTag::Mask } else { AclTag::OwningGroup }
}

/// The entry and bit shift of each of the three permission classes.
fn classes(acl: &Acl) -> [(AclTag, u32); 3] {
    [(AclTag::Owner, 6), (group_class(acl), 3), (AclTag::Others, 0)]
}

/// The permission bits that `stat` reports.
pub fn mode_of(acl: &Acl) -> u32 {
    classes(acl).iter().map(|(tag, shift)| permissions(acl, *tag).unwrap_or(0) << shift).sum()
}

/// The permission bits for hosts without ACL support. They grant no user more than the ACL does.
pub fn fallback_mode(acl: &Acl) -> u32 {
    let mask = permissions(acl, AclTag::Mask).unwrap_or(7);
    let common = |tags: &[AclTag]| {
        let named = acl.entries.iter().filter(|entry| tags.contains(&entry.tag));
        named.fold(7, |common, entry| common & entry.permissions & mask)
    };
    let of = |tag| permissions(acl, tag).unwrap_or(0);
    // Without the ACL, a named user falls into the group class or the other class. Named groups do
    // not restrict the group class: a member of several groups gets what any of them grants.
    let group = of(AclTag::OwningGroup) & mask & common(&[AclTag::User]);
    let others = of(AclTag::Others) & common(&[AclTag::User, AclTag::Group]);
    of(AclTag::Owner) << 6 | group << 3 | others
}

/// Applies `chmod` to the classes that have a bit set in `changed`.
fn chmod_classes(acl: &Acl, mode: u32, changed: u32) -> Acl {
    let classes = classes(acl);
    let entries = acl.entries.iter().map(|entry| {
        let class = classes.iter().find(|(tag, _)| *tag == entry.tag);
        match class {
            Some((_, shift)) if changed >> shift & 7 != 0 => {
                AclEntry { permissions: mode >> shift & 7, ..*entry }
            }
            _ => *entry,
        }
    });
    with_fallback_mode(Acl { mode: 0, entries: entries.collect() })
}

/// Applies `chmod`.
pub fn with_mode(acl: &Acl, mode: u32) -> Acl {
    chmod_classes(acl, mode, CLASSES)
}

/// The effective ACL of an inode with `mode`, which a host without ACL support may have changed.
pub fn current(acl: &Acl, mode: u32) -> Acl {
    chmod_classes(acl, mode, (acl.mode ^ mode) & CLASSES)
}

/// Sets `acl.mode` to the bits that must be stored in the inode together with the ACL.
pub fn with_fallback_mode(acl: Acl) -> Acl {
    Acl { mode: fallback_mode(&acl), ..acl }
}

/// Derives the ACL and visible mode of a new file from a default ACL, limited by the requested
/// `mode`.
pub fn inherited(default: &Acl, mode: u32) -> (Acl, u32) {
    let classes = classes(default);
    let entries = default.entries.iter().map(|entry| {
        let class = classes.iter().find(|(tag, _)| *tag == entry.tag);
        let limit = class.map_or(7, |(_, shift)| mode >> shift & 7);
        AclEntry { permissions: entry.permissions & limit, ..*entry }
    });
    let acl = with_fallback_mode(Acl { mode: 0, entries: entries.collect() });
    let visible = mode & !CLASSES | mode_of(&acl);
    (acl, visible)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `u:7 U:6 ...`: a tag letter and permissions per entry.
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
        acl.check().expect("a valid ACL");
        with_fallback_mode(acl)
    }

    /// A file shared with one user must not become readable by its group on an older host.
    #[test]
    fn fallback_mode_grants_no_more_than_the_acl() {
        for (list, visible, fallback) in [
            ("u:6 g:4 o:4", 0o644, 0o644),
            ("u:6 U:6 g:0 m:6 o:0", 0o660, 0o600),
            ("u:6 U:0 g:4 m:4 o:4", 0o644, 0o600),
            ("u:6 g:6 G:0 m:6 o:4", 0o664, 0o660),
            ("u:7 U:7 g:7 m:5 o:5", 0o755, 0o755),
        ] {
            let acl = acl(list);
            assert_eq!((mode_of(&acl), fallback_mode(&acl)), (visible, fallback), "{list}");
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
    fn chmod_on_an_older_host_applies_to_changed_classes_only() {
        let list = acl("u:6 U:6 g:0 m:6 o:0");
        assert_eq!(list.mode, 0o600);
        assert_eq!(current(&list, 0o4600), list);
        assert_eq!(current(&list, 0o700), acl("u:7 U:6 g:0 m:6 o:0"));
        assert_eq!(current(&list, 0o640), acl("u:6 U:6 g:0 m:4 o:0"));
        assert_eq!(current(&list, 0o604), acl("u:6 U:6 g:0 m:6 o:4"));
    }

    #[test]
    fn inherited_acl_is_limited_by_the_requested_mode() {
        let (created, mode) = inherited(&acl("u:7 U:7 g:5 m:7 o:5"), 0o2640);
        assert_eq!((created, mode), (acl("u:6 U:7 g:5 m:4 o:0"), 0o2640));
        let (created, mode) = inherited(&acl("u:7 g:5 o:0"), 0o666);
        assert_eq!((created, mode), (acl("u:6 g:4 o:0"), 0o640));
    }

    #[test]
    fn setxattr_values_are_validated() {
        let list = acl("u:6 U:6 g:4 m:6 o:0");
        let entries = list.entries.clone();
        assert_eq!(from_linux(&to_linux(&list)), Ok(Some(Acl { mode: 0, entries })));
        assert_eq!(from_linux(&LINUX_VERSION), Ok(None));
        for invalid in [&b""[..], &[1, 0, 0, 0], &[2, 0, 0, 0, 1], &to_linux(&list)[..28]] {
            assert_eq!(from_linux(invalid).unwrap_err().kind, Kind::Invalid);
        }
    }
}
