//! What the files around a VM tell about it: that it runs, or has files that an import leaves.

use anyhow::Result;

use crate::siblings::{Descriptors, family};
use crate::sources::{Location, Sources, ends_with};
use crate::survey::{Found, VmDisk};

/// The VM's own description, and what VMware keeps of its runs: logs, swap, memory, locks, the
/// tracking of changes, and digests for caches.
const HARMLESS: &str = ".vmx .vmx~ .vmtx .vmxf .vmsd .nvram .log .hlog .scoreboard .vswp .vmsn \
    .vmss .vmem .lck .psf -aux.xml -ctk.vmdk -digest.vmdk -digest-flat.vmdk -digest-delta.vmdk";

/// A file that VMware has only while a VM runs: a lock of NFS or of the VM, or its swap.
fn is_sign(name: &str) -> bool {
    name.starts_with(".lck-") || ends_with(name, &[".vmx.lck", ".vmdk.lck", ".vswp"])
}

/// The signs of life in a directory. If the source `is_frozen`, only those that ESXi has locked.
fn signs_in(sources: &Sources, dir: &Location, is_frozen: bool) -> Result<Vec<Location>> {
    let mut signs = Vec::new();
    for name in sources.names(dir)?.into_iter().filter(|name| is_sign(name)) {
        let sign = dir.join(&name);
        if !is_frozen || sources.store(dir).is_locked(&sign.path)? {
            signs.push(sign);
        }
    }
    Ok(signs)
}

/// Whether the directory of a link has VMs, and none of them has a link of that disk.
fn is_guest_in_its_directory(sources: &Sources, link: &Location) -> Result<bool> {
    let dir = link.dir();
    let files = sources.names(&dir)?.into_iter().filter(|name| ends_with(name, &[".vmx"]));
    let vms = Vec::from_iter(files.flat_map(|name| Found::read(sources, &dir.join(&name))));
    let may_have_it = |found: &Found| {
        let mut names = found.vm.disks.iter().flat_map(|disk| &disk.file);
        !found.vm.obstacles.is_empty()
            || names.any(|file| family(&file.name) == family(link.name()))
    };
    Ok(!vms.is_empty() && !vms.iter().any(may_have_it))
}

/// A file that shows a VM to be running which may write this link.
pub fn sign_of_writer(
    sources: &Sources,
    link: &Location,
    is_frozen: bool,
) -> Result<Option<String>> {
    let mut signs = signs_in(sources, &link.dir(), is_frozen)?;
    // A lock of NFS does not tell its file, so only a running VM beside it explains it.
    let has_running_vm = signs.iter().any(|sign| ends_with(sign.name(), &[".vmx.lck", ".vswp"]));
    if has_running_vm && is_guest_in_its_directory(sources, link)? {
        signs.retain(|sign| family(sign.name().trim_end_matches(".lck")) == family(link.name()));
    }
    Ok(signs.into_iter().next().map(|sign| sign.path))
}

impl Found {
    /// A file that shows it to be running, or another VM that may have one of its disks.
    pub fn sign_of_life(&self, sources: &Sources, is_frozen: bool) -> Result<Option<String>> {
        if self.is_ovf() {
            return Ok(None);
        }
        let names = self.vm.disks.iter().filter_map(|disk| Some(&disk.file.as_ref()?.name));
        let tops = sources.resolve_existing(&self.at, names)?;
        let own = signs_in(sources, &self.at.dir(), is_frozen)?.into_iter().next();
        let of_disks = tops.iter().map(|top| sign_of_writer(sources, top, is_frozen).transpose());
        own.map(|sign| Ok(sign.path)).or_else(|| of_disks.flatten().next()).transpose()
    }

    /// The files in its directory that are neither harmless, nor belong to one of these disks.
    pub fn unused_files(&self, sources: &Sources, disks: &[&VmDisk]) -> Result<Vec<String>> {
        if self.is_ovf() {
            return Ok(Vec::new());
        }
        let (dir, harmless) = (self.at.dir(), Vec::from_iter(HARMLESS.split_whitespace()));
        let descriptors = Descriptors::of(sources, &dir)?;
        let is_used = |name: &str| {
            disks.iter().any(|disk| disk.links.contains(&dir.join(name)))
                || descriptors.owner(name).is_some()
        };
        let entries = sources.store(&dir).list(&dir.path)?.into_iter();
        let mut names =
            Vec::from_iter(entries.filter(|entry| !entry.is_dir).map(|entry| entry.name));
        names
            .retain(|name| !name.starts_with('.') && !ends_with(name, &harmless) && !is_used(name));
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use anyhow::bail;

    use super::*;
    use crate::blob::Blob;
    use crate::sources::Source;
    use crate::store::{Entry, Store};
    use crate::survey::tests::vm_with;
    use crate::testing::{Scratch, assert_fails};

    #[test]
    fn an_unreadable_directory_of_a_disk_does_not_mean_that_the_vm_is_off() {
        let (scratch, vm) = (Scratch::new("running", "true"), vm_with("a.vmx", "other/a.vmdk"));
        assert_eq!(vm.sign_of_life(&scratch.sources(), false).unwrap(), None);
        scratch.run("ln -s other other");
        assert_fails(vm.sign_of_life(&scratch.sources(), false), "needs other/a.vmdk");
    }

    #[test]
    fn an_unreadable_lock_does_not_mean_that_the_vm_is_off() {
        struct Failing;
        impl Store for Failing {
            fn shown(&self, path: &str) -> String {
                path.into()
            }

            fn list(&self, _: &str) -> Result<BTreeSet<Entry>> {
                Ok([Entry { name: "a.vswp".into(), is_dir: false }].into())
            }

            fn open(&self, _: &str) -> Result<Arc<dyn Blob>> {
                bail!("timed out")
            }

            fn is_locked(&self, _: &str) -> Result<bool> {
                bail!("timed out")
            }
        }
        let sources = Sources(vec![Source::of(Failing)]);
        assert_fails(vm_with("a.vmx", "a.vmdk").sign_of_life(&sources, true), "timed out");
    }

    /// It counted as running, and could not be imported while the other VM was needed.
    #[test]
    fn a_disk_in_the_directory_of_a_running_vm_counts_only_if_that_may_have_it() {
        let scratch = Scratch::new("guest", "mkdir b; cd b; touch a.vmdk b.vswp .lck-1");
        let sign = || vm_with("a.vmx", "b/a.vmdk").sign_of_life(&scratch.sources(), false).unwrap();
        assert!(sign().is_some());
        scratch.run("printf 'ide0:0.present=1\\nide0:0.fileName=b.vmdk' >b/b.vmx");
        assert_eq!(sign(), None);
        scratch.run("rm b/b.vswp");
        assert!(sign().is_some());
        scratch.run("touch b/b.vswp b/a.vmdk.lck");
        assert!(sign().is_some());
        scratch.run("rm b/a.vmdk.lck; sed -i s/b.vmdk/a-000001.vmdk/ b/b.vmx");
        assert!(sign().is_some());
    }
}
