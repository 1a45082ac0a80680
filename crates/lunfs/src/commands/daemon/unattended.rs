//! The checks of a daemon that follows a crash or a fence without an administrator. An error that
//! is a [`Refusal`] ends the attempts of its parent.

use anyhow::{Context as _, Result, ensure};
use lunfs_core::env::Env;
use lunfs_core::{Kind, MountOptions, Volume, fence_order};
use lunfs_format::Superblock;
use lunfs_host::daemon::rejoin::fingerprint;
use lunfs_rules::rejoin::Refusal;

use super::Options;

const UNKNOWN: &str = "cannot read whether an administrator has fenced this host";

/// Keeps a host that must stay out from registering or writing at all.
pub(super) async fn before_join(
    options: &Options,
    env: &Env,
    superblock: &Superblock,
    host: &MountOptions,
) -> Result<()> {
    ensure_same_volume(options, superblock)?;
    if let Some(array) = env.lun.reservations().filter(|_| options.rejoin.is_some()) {
        // A join waits for the commands of lost connections only if their host still has a slot.
        tokio::time::sleep(array.assurances().linger).await;
    }
    match fence_order::exists_before_join(env.clone(), host.clone()).await {
        // The join may replay a torn block, and the second read decides.
        Err(error) if error.kind == Kind::Corrupt => {}
        exists => ensure!(!exists.context(UNKNOWN)?, Refusal::Ordered),
    }
    Ok(())
}

/// Repeats the checks under a slot, which any later `lunfs fence` or offline command sees.
pub(super) async fn after_join(options: &Options, volume: &Volume) -> Result<()> {
    ensure_same_volume(options, volume.superblock())?;
    ensure!(!fence_order::exists(volume).await.context(UNKNOWN)?, Refusal::Ordered);
    Ok(())
}

fn ensure_same_volume(options: &Options, superblock: &Superblock) -> Result<()> {
    let is_same = options.rejoin.as_ref().is_none_or(|before| *before == fingerprint(superblock));
    ensure!(is_same, Refusal::Replaced);
    Ok(())
}
