//! The VMs of the sources, and what they have in common.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use lunfs_client::failure::refuse;
use lunfs_image::sources::Location;
use lunfs_image::survey::{Found, Survey};
use lunfs_sys::text::encode;
use lunfs_vmware::unescaped;

use crate::origins::Origins;

/// All VMs of the sources.
pub struct Inventory<'a> {
    /// Their sources.
    pub origins: &'a Origins,
    /// In the order of the search.
    pub vms: Vec<Found>,
    /// The places that may have more.
    pub skipped: Vec<String>,
    /// For each frozen link, the number of disks that build on it.
    users: BTreeMap<Location, usize>,
    /// For each last link, the number of disks that name it.
    attached: BTreeMap<Location, usize>,
}

impl<'a> Inventory<'a> {
    /// Searches the sources.
    pub fn of(origins: &'a Origins) -> Result<Inventory<'a>> {
        let Survey { vms, skipped } = Survey::of(&origins.sources)?;
        let (mut users, mut attached) = (BTreeMap::new(), BTreeMap::new());
        for links in vms.iter().flat_map(|found| found.links(&origins.sources)) {
            for (index, link) in links.into_iter().enumerate() {
                let counts = if index == 0 { &mut attached } else { &mut users };
                *counts.entry(link).or_default() += 1;
            }
        }
        Ok(Inventory { origins, vms, skipped, users, attached })
    }

    /// Whether several disks have this file as their last link.
    pub(super) fn is_attached_twice(&self, link: &Location) -> bool {
        self.attached.get(link) > Some(&1)
    }

    /// The VMs that have this file as the last link of a disk.
    pub(super) fn vms_with(&self, link: &Location) -> impl Iterator<Item = &Found> {
        let has_it = move |links: &Vec<Location>| links.first() == Some(link);
        self.vms.iter().filter(move |found| found.links(&self.origins.sources).iter().any(has_it))
    }

    /// The file of a VM, for people.
    pub fn shown(&self, found: &Found) -> String {
        self.origins.sources.shown(&found.at)
    }

    /// The number of disks that build on a link of some disk.
    pub(super) fn users(&self, link: &Location) -> usize {
        self.users.get(link).copied().unwrap_or(1)
    }

    /// An earlier VM with the same UUID, as a copy of a directory has.
    pub(super) fn twin(&self, found: &Found) -> Option<&Found> {
        let has_it = |other: &&Found| other.vm.uuid.is_some() && other.vm.uuid == found.vm.uuid;
        self.vms.iter().find(has_it).filter(|first| !is_same(first, found))
    }

    /// The VM as its file describes it now. The VMs before it may have taken hours.
    pub(super) fn reread(&self, found: &Found) -> Found {
        let mut now = Found::read(&self.origins.sources, &found.at);
        if now.len() == 1 { now.remove(0) } else { found.clone() }
    }

    /// The VMs that `wanted` may mean; at least one. A file goes before a name, and that before a
    /// name in another case.
    pub fn matching(&self, wanted: Option<&str>) -> Result<Vec<&Found>> {
        if self.vms.is_empty() {
            let why = "the source has no VMX or OVF; --files lists what it has";
            refuse!(NotFound, "{why}");
        }
        let Some(wanted) = wanted else { return Ok(self.vms.iter().collect()) };
        let real = Path::new(wanted).canonicalize().map_or(wanted.into(), encode);
        let tests: [&dyn Fn(&Found) -> bool; 3] = [
            &|found| found.at.path == wanted || self.shown(found) == real,
            &|found| found.vm.name == wanted,
            &|found| found.vm.name.to_lowercase() == unescaped(wanted).to_lowercase(),
        ];
        for test in tests {
            let chosen = Vec::from_iter(self.vms.iter().filter(|found| test(found)));
            if !chosen.is_empty() {
                return Ok(chosen);
            }
        }
        let why =
            format!("the source has no VM {wanted:?}; without --vm and --to, its VMs are listed");
        refuse!(NotFound, "{why}")
    }

    /// The only VM that `wanted` may mean.
    pub fn one(&self, wanted: Option<&str>) -> Result<&Found> {
        match &self.matching(wanted)?[..] {
            [found] => Ok(found),
            several => {
                let shown = |found: &&Found| format!("{:?} ({})", found.vm.name, self.shown(found));
                let some = Vec::from_iter(several.iter().take(5).map(shown)).join(", ");
                let all = if wanted.is_none() { ", or add --all" } else { "" };
                let count = several.len();
                refuse!(
                    Invalid,
                    "{count} VMs match, such as {some}: give one name or file to --vm{all}"
                )
            }
        }
    }
}

/// Whether both stand for one VM. An OVF may have several.
pub fn is_same(one: &Found, other: &Found) -> bool {
    one.at == other.at && one.vm.name == other.vm.name
}
