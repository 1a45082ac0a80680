//! The members of the pools that this machine remembers, for monitoring by any user.
//!
//! Invariant: it asks no daemon and accesses no mount.

use std::path::PathBuf;

use lunfs_client::control;
use lunfs_sys::Mount;
use lunfs_sys::text::decode;
use serde::Serialize;

use crate::Backlog;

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
    /// It gets no new files, and its own move away.
    pub is_draining: bool,
    /// Some volume is mounted there now.
    pub is_mounted: bool,
    /// The moves that are planned for it.
    #[serde(flatten)]
    pub backlog: Backlog,
}

fn mount_at(point: &str) -> Option<Mount> {
    let point = PathBuf::from(decode(point));
    control::containing_mount(&point).ok()?.filter(|it| it.point == point)
}

/// The members of all pools.
pub fn all() -> Vec<Watched> {
    let mut all = Vec::new();
    for (record, backlogs) in crate::remembered() {
        let is_split = crate::was_split(&record);
        all.extend(record.members.into_iter().map(|it| Watched {
            pool: record.name.clone(),
            is_mounted: mount_at(&it.point).is_some(),
            backlog: backlogs.get(&it.volume).copied().unwrap_or_default(),
            is_split,
            point: it.point,
            volume: it.volume,
            is_draining: it.is_draining,
        }));
    }
    all
}

/// Those of the pool that has a member at this mount point.
pub fn beside(point: &str) -> Vec<Watched> {
    let all = all();
    let pool = all.iter().find(|it| it.point == point).map(|it| it.pool.clone());
    all.into_iter().filter(|it| Some(&it.pool) == pool.as_ref()).collect()
}
