//! What the other files in the directory of a VMDK tell about it: that it is an old link of its
//! chain, or differs from a manifest.
//!
//! Invariant: a file that cannot be read is an error, since it may name a newer delta. Files of
//! other formats, directories and dangling links are skipped, unless they are named like a delta.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use anyhow::{Context, Result, bail};
use lunfs_sys::text::{decode, encode};
use lunfs_sys::trusted_path::PathHandle;

use crate::blob::Blob;
use crate::manifest::{self, Manifest, is_manifest};
use crate::refusal::{Reason, if_found};
use crate::sources::{Location, Source, Sources, ends_with};
use crate::store::{Directory, Entry};
use crate::vmdk::{Descriptor, LINKS_MAX};

/// The ends of the names of ESXi's files without a descriptor. Opening one may wait for its lock.
const DATA: [&str; 6] =
    ["-flat.vmdk", "-delta.vmdk", "-sesparse.vmdk", "-ctk.vmdk", "-rdm.vmdk", "-rdmp.vmdk"];

/// The valid descriptors of a directory, by their names.
pub(crate) struct Descriptors(BTreeMap<String, Descriptor>);

/// What the names of all links of a disk share: `web` for `dir/Web-000001-delta.vmdk`.
pub(crate) fn family(path: &str) -> String {
    let name = path.rsplit(['/', '\\']).next().unwrap_or(path).to_lowercase();
    let stem = DATA.iter().chain(&[".vmdk"]).find_map(|end| name.strip_suffix(end));
    let is_number = |(_, number): &(&str, &str)| {
        number.len() == 4 && number.bytes().all(|byte| byte.is_ascii_digit())
    };
    let stem = stem.unwrap_or(&name);
    stem.rsplit_once("-00").filter(is_number).map_or(stem, |(base, _)| base).into()
}

fn unreadable(name: &str, role: &str) -> String {
    format!(
        "{name} may {role} of the disk; make it readable, or give the disk a directory of its own"
    )
}

fn is_same_name(path: &str, name: &str) -> bool {
    path.rsplit(['/', '\\']).next().is_some_and(|last| last.to_lowercase() == name.to_lowercase())
}

fn refers_to(descriptor: &Descriptor, path: &[u8], name: &str) -> bool {
    let decoded = descriptor.in_utf8(path);
    is_same_name(&encode(OsStr::from_bytes(path)), name)
        || decoded.is_some_and(|decoded| is_same_name(&encode(OsStr::new(&decoded)), name))
}

impl Descriptors {
    pub fn of(sources: &Sources, dir: &Location) -> Result<Descriptors> {
        let read = |name: &str| match if_found(sources.open(&dir.join(name)))? {
            Some(file) => Descriptor::probe(&*file),
            None => Ok(None),
        };
        let mut all = BTreeMap::new();
        for Entry { name, is_dir } in sources.store(dir).list(&dir.path)? {
            if is_dir || !ends_with(&name, &[".vmdk"]) || ends_with(&name, &DATA) {
                continue;
            }
            let descriptor = read(&name).with_context(|| unreadable(&name, "be a newer delta"))?;
            all.extend(descriptor.map(|descriptor| (name, descriptor)));
        }
        Ok(Descriptors(all))
    }

    /// The deltas of a link, and whether each builds on its present contents.
    pub fn children<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, bool)> {
        self.0.iter().filter_map(move |(child, descriptor)| {
            let hint = descriptor.parent.as_ref()?;
            let fits = self.0.get(name).is_some_and(|parent| parent.cid == descriptor.parent_cid);
            let is_here = fits || !hint.iter().any(|byte| b"/\\".contains(byte));
            (child != name && is_here && refers_to(descriptor, hint, name))
                .then_some((&**child, fits))
        })
    }

    /// A delta that has all that this link has, and more.
    pub fn successor<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.children(name).find_map(|(child, fits)| fits.then_some(child))
    }

    /// The descriptor that names a file as one of its extents.
    pub fn owner(&self, file: &str) -> Option<&str> {
        let has_file = |descriptor: &Descriptor| {
            !descriptor.is_embedded
                && descriptor.extents.iter().any(|extent| refers_to(descriptor, &extent.name, file))
        };
        self.0.iter().find(|(_, descriptor)| has_file(descriptor)).map(|(name, _)| &**name)
    }

    /// Those of `names` that are named like a delta of this link's disk, and of which no valid
    /// descriptor tells what they build on.
    pub fn unexplained<'a>(&self, link: &str, names: &'a [String]) -> Vec<&'a str> {
        let base = format!("{}.vmdk", family(link));
        let is_unexplained = |name: &&String| {
            named_after(&base, std::iter::once(*name)).is_some()
                && **name != link
                && !self.0.contains_key(*name)
                && self.owner(name).is_none()
        };
        names.iter().filter(is_unexplained).map(String::as_str).collect()
    }

    fn base<'a>(&'a self, name: &'a str) -> &'a str {
        let parent = |name: &&str| {
            let own = self.0.get(*name)?;
            let hint = own.parent.as_ref()?;
            self.0.keys().map(String::as_str).find(|other| refers_to(own, hint, other))
        };
        std::iter::successors(Some(name), parent).take(LINKS_MAX).last().unwrap_or(name)
    }

    /// The link with the current state of the disk that a file belongs to, if that is another.
    /// `current` has the links that VMs name, and `names` all files.
    fn newer<'a>(
        &'a self,
        file: &'a str,
        current: &'a [String],
        names: &'a [String],
    ) -> Option<&'a str> {
        let own = self.owner(file).unwrap_or(file);
        let is_current = |name: &str| current.iter().any(|link| is_same_name(link, name));
        if is_current(own) {
            return self.successor(own);
        }
        let mut all = self.0.keys().map(String::as_str);
        let last_child = |link: &&'a str| self.children(link).last().map(|(child, _)| child);
        let descendants = std::iter::successors(Some(own), last_child);
        all.find(|link| is_current(link) && self.base(link) == self.base(own))
            .or_else(|| descendants.take(LINKS_MAX).skip(1).last())
            .or_else(|| named_after(file, current.iter().chain(names)))
    }
}

/// A file that is named like a delta of this one, as `web-000001.vmdk` is of `web-flat.vmdk`.
pub(crate) fn named_after<'a>(
    file: &str,
    mut names: impl Iterator<Item = &'a String>,
) -> Option<&'a str> {
    let file = file.to_lowercase();
    let stem = file.strip_suffix("-flat.vmdk").or(file.strip_suffix(".vmdk"))?;
    let is_delta = |name: &str| {
        let (number, end) = name.strip_prefix(stem)?.strip_prefix("-00")?.split_at_checked(4)?;
        Some(
            number.bytes().all(|byte| byte.is_ascii_digit())
                && [".vmdk", DATA[1], DATA[2]].contains(&end),
        )
    };
    names.find(|name| is_delta(&name.to_lowercase()) == Some(true)).map(String::as_str)
}

/// The error for a file that lacks what was written since a snapshot.
pub(crate) fn outdated(file: &str, newer: &str) -> anyhow::Error {
    let why = format!("{file} is the disk as of a snapshot; its current contents are in {newer}");
    Reason::Outdated.error(why).into()
}

/// Refuses a file with an absolute name if it has a newer delta, or differs from a manifest.
pub fn check(file: &dyn Blob, admit: &mut dyn FnMut(u64) -> Result<()>) -> Result<()> {
    let Some((dir, name)) =
        file.shown().rsplit_once('/').filter(|(_, name)| ends_with(name, &[".vmdk", ".vmdk.gz"]))
    else {
        return Ok(());
    };
    let dir = PathHandle::find(Path::new(&decode(&format!("{dir}/"))))?;
    let (sources, root) = (Sources(vec![Source::of(Directory(dir))]), &Location::default());
    let names = sources.names(root)?;
    let current = current_links(&sources, &names)?;
    let descriptors = Descriptors::of(&sources, root)?;
    if let Some(newer) = descriptors.newer(name, &current, &names) {
        bail!(outdated(name, newer));
    }
    // Opening the chain tells more about a damaged link of its own.
    let parent = descriptors.0.get(descriptors.base(name)).and_then(|last| last.parent.as_ref());
    let is_broken = parent.is_some_and(|hint| names.iter().any(|name| name.as_bytes() == hint));
    if let Some(delta) = descriptors.unexplained(name, &names).first().filter(|_| !is_broken) {
        let why = format!("{delta} has no valid descriptor, and may have later writes to {name}");
        bail!(Reason::Outdated.error(why));
    }
    let mut manifest = Manifest::default();
    for other in names.iter().filter(|other| is_manifest(other)) {
        let bytes = sources.read_if_small(&root.join(other), manifest::LEN_MAX);
        if let Some(bytes) = bytes.with_context(|| unreadable(other, "have the checksum"))? {
            // An invalid manifest may belong to any other file of the directory.
            drop(manifest.add(other, &bytes));
        }
    }
    if manifest.lists(name) { manifest.verify(name, file, admit) } else { Ok(()) }
}

/// The links that the valid VMX files among `names` refer to.
fn current_links(sources: &Sources, names: &[String]) -> Result<Vec<String>> {
    let mut links = Vec::new();
    for name in names.iter().filter(|name| ends_with(name, &[".vmx", ".vmtx"])) {
        let bytes = sources.read_if_small(&Location::default().join(name), lunfs_vmware::TEXT_MAX);
        let bytes = bytes.with_context(|| unreadable(name, "name a newer delta"))?;
        if let Some(Ok(vm)) = bytes.as_deref().map(lunfs_vmware::vmx::parse) {
            links.extend(vm.disks.into_iter().filter_map(|disk| Some(disk.file?.name)));
        }
    }
    Ok(links)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Scratch, assert_fails};

    const BASE: &str = "echo createType=vmfs >base.vmdk";

    fn check_base(scratch: &Scratch) -> Result<()> {
        check(&scratch.open("base.vmdk"), &mut |_| Ok(()))
    }

    /// Regression: such files were skipped, so an old or damaged disk was imported silently.
    #[test]
    fn an_unreadable_descriptor_vmx_or_manifest_is_an_error() {
        for name in ["delta.vmdk", "web.vmx", "web.mf"] {
            let scratch = Scratch::new(name, &format!("{BASE}; ln -s {name} {name}"));
            assert_fails(check_base(&scratch), &format!("{name} may"));
        }
    }

    /// A copy onto a full disk had left it empty, and the old base was imported.
    #[test]
    fn a_file_that_is_named_like_a_delta_needs_a_valid_descriptor() {
        let vmx = "printf 'ide0:0.present=1\\nide0:0.fileName=base.vmdk' >a.vmx";
        for name in ["base-000001.vmdk", "base-000002-sesparse.vmdk"] {
            let scratch = Scratch::new(name, &format!("{BASE}; {vmx}; touch {name}"));
            assert_fails(check_base(&scratch), &format!("{name} has no valid descriptor"));
        }
    }

    #[test]
    fn stray_files_are_skipped() {
        let scratch = Scratch::new("stray", BASE);
        scratch.run(
            "for end in vmdk vmx mf; do
                mkdir dir.$end; mkfifo pipe.$end; echo text >text.$end; truncate -s 9M long.$end
                ln -s gone dangling.$end; ln -s $PWD/text.$end absolute.$end
            done",
        );
        check_base(&scratch).unwrap();
        scratch.run("(cat base.vmdk; echo parentFileNameHint=base.vmdk) >delta.vmdk");
        assert_fails(check_base(&scratch), "its current contents are in delta.vmdk");
    }
}
