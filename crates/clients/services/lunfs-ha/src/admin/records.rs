//! Waits for the workloads of a volume to move to the records of another.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;

use crate::site::Site;
use crate::{locks, rehoming};

/// Agents usually take less, so only a longer wait is explained.
const NOTICE: Duration = Duration::from_secs(5);

/// Does this machine's share of the ordered move, and waits for the other machines. Fails when no
/// workload has moved for `limit`.
pub fn wait(old: &Site, limit: Duration) -> Result<()> {
    let (mut since, mut fewest) = (Instant::now(), usize::MAX);
    let mut shown = BTreeMap::new();
    loop {
        let left = rehoming::work(old)?;
        if left.is_empty() {
            return Ok(());
        } else if left.len() < fewest {
            (since, fewest) = (Instant::now(), left.len());
        }
        let waited = since.elapsed();
        for (name, why) in left.iter().filter(|_| waited >= NOTICE.min(limit)) {
            if shown.insert(name.clone(), why.clone()).as_ref() != Some(why) {
                errln!("waiting for {name}: {why}");
            }
        }
        let names = Vec::from_iter(left.into_keys()).join(", ");
        require!(
            waited < limit,
            Failed,
            "not moved yet: {names}. The order stands until you add --abort"
        );
        std::thread::sleep(locks::POLL);
    }
}
