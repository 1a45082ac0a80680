//! Publishes the files that this machine's domains open without libvirt's hook, and so cannot
//! follow.
//!
//! libvirt would refuse a domain whose disk has moved, but silently give it new UEFI variables or a
//! new TPM.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Result;
use lunfs_client::failure::require;
use lunfs_disks::finish::host_on;
use lunfs_paths::pool::Member;
use lunfs_sys::text::{decode, encode};
use lunfs_vm::libvirt::DirectFiles;

use crate::queue::Queue;

/// The names on a member that domains open directly, each with the names of those domains.
pub type Users = BTreeMap<String, BTreeSet<String>>;

fn users_on(member: &Member, all: &DirectFiles) -> Users {
    let name_of = |path: &PathBuf| path.strip_prefix(&member.point).ok().map(encode);
    all.iter().filter_map(|(path, domains)| Some((name_of(path)?, domains.clone()))).collect()
}

/// Tells the workers of all machines which files of a member this machine's domains open directly.
pub fn publish(member: &Member, all: &DirectFiles) -> Result<()> {
    let host = host_on(member)?;
    let users = users_on(member, all);
    let names = BTreeSet::from_iter(users.keys().cloned());
    let mut old = Queue::of(member)?;
    if old.direct.remove(&host).unwrap_or_default() == names
        && old.users.remove(&host).unwrap_or_default() == users
    {
        return Ok(());
    }
    Queue::change(member, |queue| {
        queue.direct.insert(host.clone(), names);
        queue.users.insert(host, users);
    })
}

/// Fails if a domain that is not `forced` opens a name, or a directory above it.
fn ensure_unused_on(
    host: &str,
    users: &Users,
    name: &Path,
    forced: &BTreeSet<String>,
) -> Result<()> {
    let above = users.iter().filter(|(direct, _)| name.starts_with(decode(direct)));
    let domains = above.flat_map(|(_, domains)| domains).filter(|domain| !forced.contains(*domain));
    let domains = Vec::from_iter(domains.map(String::as_str));
    require!(
        domains.is_empty(),
        Busy,
        "a domain of host {host} names it without an export, and would not find it after a move: \
         {}. Run `lunfs vm add` for it there, or add --force-domain",
        domains.join(", ")
    );
    Ok(())
}

/// Fails if a domain of any machine opens a name directly. `here` replaces what this machine has
/// published, which a dry run does not bring up to date.
pub fn ensure_unused(
    member: &Member,
    name: &Path,
    here: Option<&DirectFiles>,
    forced: &BTreeSet<String>,
) -> Result<()> {
    let Queue { mut direct, mut users, .. } = Queue::of(member)?;
    if let Some(all) = here.filter(|all| !all.is_empty() || !direct.is_empty()) {
        let host = host_on(member)?;
        let path = member.point.join(name);
        let above = path.ancestors().filter_map(|above| all.get_key_value(above));
        let above = above.map(|(path, domains)| (path.clone(), domains.clone())).collect();
        ensure_unused_on(&host, &users_on(member, &above), name, forced)?;
        direct.remove(&host);
    }
    for (host, names) in direct {
        let mut known = users.remove(&host).unwrap_or_default();
        // 0.6.0 publishes no names of domains, and drops those of other hosts.
        let unknown = || BTreeSet::from(["its name is unknown".into()]);
        let users = names.into_iter().map(|name| {
            let domains = known.remove(&name).unwrap_or_else(unknown);
            (name, domains)
        });
        ensure_unused_on(&host, &users.collect(), name, forced)?;
    }
    Ok(())
}
