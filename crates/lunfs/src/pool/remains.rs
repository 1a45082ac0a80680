//! What keeps a member in its pool.

use std::path::Path;

use anyhow::{Result, bail};
use lunfs_api::{ErrorKind, record};
use lunfs_ha::pool::{Member, Pool, tree};
use lunfs_ha::site::Site;
use lunfs_ha::{locks, table};
use lunfs_mover::failure::refused;
use lunfs_sys::text::encode;

/// The directories outside the pool that may hold data, and what to do about them.
const PRIVATE: [(&str, &str); 2] = [
    (".lunfs/sources", "instant copies still read it: complete them with `lunfs disk fill`"),
    ("lost+found", "a repair has left files there: move them to another directory, or delete them"),
];

record! {
    /// Something that cannot leave a member now.
    pub struct Obstacle {
        /// Its absolute path on the member.
        pub path: String,
        /// The reason and the cure, for people.
        pub why: String,
    }
}

/// All that is no file of the pool.
pub fn besides_files(pool: &Pool, member: &Member) -> Result<Vec<Obstacle>> {
    let (site, point, mut all) =
        (Site::for_records(member.point.clone()), encode(&member.point), vec![]);
    for (name, why) in PRIVATE {
        if let Some(dir) = tree::directory(member.mount()?, Path::new(name))?
            && dir.read_dir()?.next().is_some()
        {
            all.push(Obstacle { path: format!("{point}/{name}"), why: why.into() });
        }
    }
    let heir = pool.members.iter().find(|it| !it.is_draining && it.volume != member.volume);
    let heir = heir.map_or("NEW".into(), |it| encode(&it.point));
    let cure = format!("`lunfs ha move-records --volume {point} {heir}`");
    let workloads = site.table()?.workloads.into_keys();
    let leaving = site.catalog()?.new_home.unwrap_or_default().leaving;
    let workloads = Vec::from_iter(workloads.chain(leaving.into_keys()));
    let is_listed = |lock: &String| workloads.iter().any(|it| table::lock_of(it) == *lock);
    let held = locks::list(&site)?.into_iter().filter(|it| !it.1.holders.is_empty());
    let held = Vec::from_iter(held.map(|it| it.0).filter(|it| !is_listed(it)));
    let path = format!("{point}/.lunfs");
    if !workloads.is_empty() {
        let why = format!("HA keeps {} there: run {cure}", workloads.join(", "));
        all.push(Obstacle { path: path.clone(), why });
    }
    if !held.is_empty() {
        let why = format!("the locks {} are held: end their holders", held.join(", "));
        all.push(Obstacle { path, why });
    }
    Ok(all)
}

/// Copies the directories that no remaining member has to one of those.
pub fn keep_directories(pool: &Pool, member: &Member) -> Result<()> {
    let heirs = Vec::from_iter(
        pool.members.iter().filter(|it| !it.is_draining && it.volume != member.volume),
    );
    let Some(first) = heirs.first() else { return Ok(()) };
    for (name, _) in tree::walk(member.mount()?)?.iter().filter(|it| it.1.is_dir()) {
        if !heirs.iter().any(|it| it.point.join(name).is_dir()) {
            pool.create_directory(first, name, Some(member))?;
        }
    }
    Ok(())
}

/// Fails if a member has anything but directories, and keeps those for the pool.
pub fn prepare_removal(pool: &Pool, member: &Member) -> Result<()> {
    let (mut files, point) = (tree::walk(member.mount()?)?, encode(&member.point));
    files.retain(|(_, it)| !it.is_dir());
    let why = match (files.first(), besides_files(pool, member)?.first()) {
        (Some((name, _)), _) => format!(
            "{point} still has files ({}, such as {}): run `lunfs pool drain {point}`",
            files.len(),
            encode(name)
        ),
        (_, Some(Obstacle { path, why })) => format!("{path}: {why}"),
        _ => return keep_directories(pool, member),
    };
    bail!(refused(ErrorKind::NotEmpty, format!("nothing was done: {why}")))
}
