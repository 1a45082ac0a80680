//! Publishes the files that this machine's domains open without libvirt's hook, and so cannot
//! follow.
//!
//! libvirt would refuse a domain whose disk has moved, but silently give it new UEFI variables or a
//! new TPM.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use lunfs_paths::finish::host_on;
use lunfs_pool::Member;
use lunfs_sys::text::{decode, encode};

use crate::queue::Queue;

/// Tells the workers of all machines which files of a member this machine's domains open directly.
pub fn publish(member: &Member, all: &BTreeMap<PathBuf, String>) -> Result<()> {
    let names = all.keys().filter_map(|path| path.strip_prefix(&member.point).ok()).map(encode);
    let (host, names) = (host_on(member)?, BTreeSet::from_iter(names));
    if Queue::of(member)?.direct.remove(&host).unwrap_or_default() == names {
        return Ok(());
    }
    Queue::change(member, |queue| drop(queue.direct.insert(host, names)))
}

/// Fails if a machine has published this name, or a directory above it.
pub fn ensure_not_direct(member: &Member, name: &Path) -> Result<()> {
    let mut all = Queue::of(member)?.direct.into_iter();
    let found = all.find(|(_, names)| names.iter().any(|direct| name.starts_with(decode(direct))));
    let Some((host, names)) = found else { return Ok(()) };
    // The root of the member stands for a definition that may name any file.
    ensure!(
        !names.contains(""),
        "host {host} cannot read the definition of a domain, which may need it; `lunfs pool \
         drain --dry-run` there names the file"
    );
    bail!("a domain of host {host} names it without an export: use `lunfs libvirt-xml`, or --force")
}
