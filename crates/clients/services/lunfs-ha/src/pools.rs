//! What HA keeps on the members of a pool, and no drain can move.

use anyhow::Result;
use lunfs_paths::pool::membership::Obstacle;
use lunfs_paths::pool::{Member, Pool};
use lunfs_rules::advice;
use lunfs_sys::text::encode;

use crate::site::Site;
use crate::{locks, table};

/// The workloads that HA keeps on a member, and the locks that are held there.
pub fn obstacles(pool: &Pool, member: &Member) -> Result<Vec<Obstacle>> {
    let (site, point) = (Site::for_records(member.point.clone()), encode(&member.point));
    let mut all = Vec::new();
    let successor =
        pool.members.iter().find(|other| !other.is_draining && other.volume != member.volume);
    let successor = successor.map_or("NEW".into(), |other| encode(&other.point));
    let remedy = advice!("lunfs ha move-records --volume {} {}", point, successor).to_string();
    let workloads = site.table()?.workloads.into_keys();
    let leaving = site.catalog()?.new_home.unwrap_or_default().leaving;
    let workloads = Vec::from_iter(workloads.chain(leaving.into_keys()));
    let is_listed = |lock: &String| workloads.iter().any(|name| table::lock_of(name) == *lock);
    let held = locks::list(&site)?.into_iter().filter(|(_, record, _)| !record.holders.is_empty());
    let held = Vec::from_iter(held.map(|(lock, ..)| lock).filter(|lock| !is_listed(lock)));
    let path = format!("{point}/.lunfs");
    if !workloads.is_empty() {
        let why = format!("HA keeps {} there: run {remedy}", workloads.join(", "));
        all.push(Obstacle { path: path.clone(), why });
    }
    if !held.is_empty() {
        let why = format!("the locks {} are held: end their holders", held.join(", "));
        all.push(Obstacle { path, why });
    }
    Ok(all)
}
