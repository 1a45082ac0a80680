//! The members of the pools that this machine remembers, for monitoring by any user.
//!
//! Invariant: it asks no daemon and accesses no mount.

use lunfs_client::location::mounted_at;
use lunfs_sys::text::decode;
use serde::Serialize;

use crate::pool::Backlog;

/// A member, as of the last command or pass of the worker.
#[derive(Clone, Default, Serialize)]
pub struct Watched {
    /// The name of its pool.
    pub pool: String,
    /// Its encoded mount point.
    pub point: String,
    /// Its identity.
    #[serde(skip)]
    pub volume: String,
    /// No name of its pool is resolved.
    #[serde(skip)]
    pub is_split: bool,
    /// The names of its pool that several members have.
    #[serde(skip)]
    pub duplicates: usize,
    /// It gets no new files, and its own move away.
    pub is_draining: bool,
    /// Some volume is mounted there now.
    pub is_mounted: bool,
    /// The moves that are planned for it.
    #[serde(flatten)]
    pub backlog: Backlog,
}

/// The members of all pools.
pub fn all() -> Vec<Watched> {
    let mut all = Vec::new();
    for (record, backlogs) in crate::pool::remembered() {
        let is_split = crate::pool::was_split(&record);
        let duplicates = crate::pool::memory::duplicates(&record);
        all.extend(record.members.into_iter().map(|entry| Watched {
            pool: record.name.clone(),
            is_mounted: mounted_at(decode(&entry.point).as_ref()).is_ok(),
            backlog: backlogs.get(&entry.volume).copied().unwrap_or_default(),
            is_split,
            duplicates,
            point: entry.point,
            volume: entry.volume,
            is_draining: entry.is_draining,
        }));
    }
    all
}

/// The members of the pool that has one at this mount point.
pub fn beside(point: &str) -> Vec<Watched> {
    let all = all();
    let pool = all.iter().find(|member| member.point == point).map(|member| member.pool.clone());
    all.into_iter().filter(|member| Some(&member.pool) == pool.as_ref()).collect()
}
