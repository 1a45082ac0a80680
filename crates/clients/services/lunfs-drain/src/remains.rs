//! What keeps a member in its pool.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Result;
use lunfs_client::failure::refuse;
pub use lunfs_paths::pool::membership::Obstacle;
use lunfs_paths::pool::verdict::LEFT;
use lunfs_paths::pool::{Member, Pool, tree};
use lunfs_rules::advice;
use lunfs_sys::text::encode;

use crate::Tenants;
use crate::queue::Queue;

/// The directories outside the pool that may hold data, and what to do about them.
const PRIVATE: [(&str, &str); 2] = [
    (".lunfs/sources", "instant copies still read it: complete them with `lunfs disk fill`"),
    ("lost+found", "a repair has left files there: move them to another directory, or delete them"),
];

/// The obstacles on a member that are no files of the pool.
pub fn besides_files(pool: &Pool, member: &Member, tenants: Tenants) -> Result<Vec<Obstacle>> {
    let (point, mut all) = (encode(&member.point), Vec::new());
    for (name, why) in PRIVATE {
        if let Some(dir) = tree::directory(member.mount()?, Path::new(name))?
            && dir.read_dir()?.next().is_some()
        {
            all.push(Obstacle { path: format!("{point}/{name}"), why: why.into() });
        }
    }
    all.extend(tenants(pool, member)?);
    Ok(all)
}

/// Copies the directories that no remaining member has to one of those.
pub fn keep_directories(pool: &Pool, member: &Member) -> Result<()> {
    let remaining = Vec::from_iter(
        pool.members.iter().filter(|other| !other.is_draining && other.volume != member.volume),
    );
    let Some(first) = remaining.first() else { return Ok(()) };
    for (name, _) in tree::walk(member.mount()?)?.iter().filter(|(_, found)| found.is_dir()) {
        // After a failed access, `create_directory` looks again and reports the error.
        if !remaining.iter().any(|other| other.point.join(name).is_dir()) {
            pool.create_directory(first, name, Some(member))?;
        }
    }
    Ok(())
}

/// Fails if a member has anything but directories, and keeps those for the pool.
pub fn prepare_removal(pool: &Pool, member: &Member, tenants: Tenants) -> Result<()> {
    let point = encode(&member.point);
    let mut files = tree::walk(member.mount()?)?;
    // Its readers go on, and only keep the volume from being unmounted.
    let lingering = Queue::of(member)?.moves;
    let is_replaced = |name: &Path, found: &Metadata| {
        let time = Some((found.mtime(), found.mtime_nsec().try_into().unwrap_or_default()));
        lingering
            .iter()
            .any(|entry| entry.lingering == time && encode(name) == format!("{}{LEFT}", entry.name))
    };
    files.retain(|(name, found)| !found.is_dir() && !is_replaced(name, found));
    let why = match (files.first(), besides_files(pool, member, tenants)?.first()) {
        (Some((name, _)), _) => format!(
            "{point} still has files ({}, such as {}): run {drain}",
            files.len(),
            encode(name),
            drain = advice!("lunfs pool drain {}", point)
        ),
        (_, Some(Obstacle { path, why })) => format!("{path}: {why}"),
        _ => return keep_directories(pool, member),
    };
    refuse!(NotEmpty, "nothing was done: {why}")
}
