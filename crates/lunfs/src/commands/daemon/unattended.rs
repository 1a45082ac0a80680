//! The checks of a daemon that follows another one without an administrator. An error that is a
//! [`Refusal`] ends the attempts of its parent.

use anyhow::{Context as _, Result};
use lunfs_core::env::Env;
use lunfs_core::{Kind, MountOptions, Volume, fence_order};
use lunfs_host::daemon::history::History;
use lunfs_host::daemon::rejoin::{examine, fingerprint};
use lunfs_rules::rejoin::{End, Refusal};

use super::Options;

const UNKNOWN: &str = "cannot read whether an administrator has fenced this host";

/// Keeps a host that must stay out from registering or writing at all.
pub(super) async fn before_join(options: &Options, env: &Env, host: &MountOptions) -> Result<()> {
    let History { predecessor, end, .. } = History::of(&options.dir)?.unwrap_or_default();
    if let Some(array) = env.lun.reservations().filter(|_| end == End::Fence) {
        // A join waits for the commands of lost connections only if their host still has a slot.
        tokio::time::sleep(array.assurances().linger).await;
    }
    // The LUN may have been away again since the parent has read it.
    let source = options.source.clone();
    tokio::task::spawn_blocking(move || examine(&source, predecessor.as_ref())).await???;
    match fence_order::exists_before_join(env.clone(), host.clone()).await {
        // The join may replay a torn block, and the second read decides.
        Err(error) if error.kind == Kind::Corrupt => {}
        exists => {
            if exists.context(UNKNOWN)? {
                return Err(Refusal::Ordered.into());
            }
        }
    }
    Ok(())
}

/// Repeats the checks under a slot, which any later `lunfs fence` or offline command sees.
pub(super) async fn after_join(options: &Options, volume: &Volume) -> Result<()> {
    let found = fingerprint(volume.superblock());
    if options.rejoin.as_ref().is_some_and(|before| *before != found) {
        return Err(Refusal::Replaced.into());
    }
    if fence_order::exists(volume).await.context(UNKNOWN)? {
        return Err(Refusal::Ordered.into());
    }
    Ok(())
}
