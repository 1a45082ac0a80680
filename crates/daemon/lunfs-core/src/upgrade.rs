//! Gives a volume the features that it lacks, mounted or not. A writable mount *migrates* it to
//! those of the last release; later ones wait for `lunfs upgrade`. The steps run for each feature.
//!
//! | | step | crash right after it |
//! |---|---|---|
//! | 1 | refuse if a slot has an older host | nothing was changed |
//! | 2 | second superblock, then first: begun | older versions mount until both are written |
//! | 3 | shut out older hosts (membership/upgrade.rs) | the next mount or upgrade repeats this |
//! | 4 | second superblock, then first: complete | hosts follow the first copy |
//!
//! Invariants:
//! - R27: a copy says complete only after both have said begun, and step 3 has followed.
//! - The state in a copy never falls, and nothing else in it changes. So the upgrade can be
//!   repeated from any step, also by two hosts at once.
//! - No map changes before the migration: callers await it, and merges do not start.

use lunfs_format::{BlockNo, Feature, SUPERBLOCK_COPIES, Upgrade};

use crate::env::{Env, Instant};
use crate::error::Result;
use crate::format::read_superblock;
use crate::membership::exclude_hosts;
use crate::membership::upgrade::{ensure_no_older_host, seal_unmounted};
use crate::superblocks::Copies;
use crate::types::{Boxed, Identity};
use crate::volume::Volume;
use crate::waits::waiting_for;

impl Copies {
    /// The features that either copy lacks, oldest first.
    fn missing(&self) -> Vec<Feature> {
        let is_missing =
            |feature: &Feature| self.0.iter().any(|copy| !copy.upgrade().has(*feature));
        Feature::ALL.into_iter().filter(is_missing).collect()
    }

    /// The writes that bring both copies to at least `state`, in order.
    fn writes(&self, state: Upgrade) -> Vec<(BlockNo, Vec<u8>)> {
        let copies = SUPERBLOCK_COPIES.into_iter().zip(&self.0).rev();
        let behind = copies.filter(|(_, copy)| copy.upgrade() < state);
        behind.map(|(at, copy)| (at, copy.with_upgrade(state).encode(at).to_vec())).collect()
    }
}

impl Volume {
    /// Recovers the dead hosts of older versions, and adds the features that all writes rely on.
    /// A read-only mount changes nothing. The caller polls `serve`, and admits no user until then.
    ///
    /// # Errors
    /// `Busy`: the message names the hosts in the way. It can be repeated after any error.
    pub fn migrate(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            if self.members.options.read_only || self.members.is_migrated() {
                return Ok(());
            }
            let _operation = self.lifecycle.operation()?;
            self.members.recover_older_hosts().await?;
            let _wait = waiting_for("the volume to get the features of this version");
            self.add_features(Feature::REQUIRED).await.map(drop)
        })
    }

    /// Upgrades the volume while other hosts use it. Returns `false` if it was up to date.
    ///
    /// # Errors
    /// As for [`Volume::migrate`].
    pub fn upgrade(&self) -> Boxed<'_, Result<bool>> {
        Box::pin(async move {
            self.members.options.ensure_writable()?;
            let _operation = self.lifecycle.operation()?;
            self.add_features(Feature::NEWEST).await
        })
    }

    /// Returns whether one up to `last` was missing.
    async fn add_features(&self, last: Feature) -> Result<bool> {
        let mut missing = self.read_copies().await?.missing();
        missing.retain(|feature| *feature <= last);
        for feature in &missing {
            self.members.ensure_no_older_host().await?;
            self.advance_upgrade(feature.begun()).await?;
            self.members.shut_out_older_hosts(*feature).await?;
            self.advance_upgrade(feature.complete()).await?;
        }
        // This host may not have noticed the upgrade of another yet.
        self.advance_upgrade(last.complete()).await?;
        Ok(!missing.is_empty())
    }

    async fn advance_upgrade(&self, state: Upgrade) -> Result<()> {
        let (_guard, copies) = self.lock_copies().await?;
        for (at, block) in copies.writes(state) {
            self.device.write(at, block, true).await?;
        }
        self.members.note_upgrade(state);
        Ok(())
    }
}

/// Upgrades a volume that no host has mounted. Returns `false` if it was up to date.
///
/// `identity` and `others_are_gone`: see [`exclude_hosts`].
///
/// # Errors
/// `Busy`: it may be mounted, or an older host is not recovered. It can be repeated after any
/// error.
pub fn upgrade_unmounted<'a>(
    env: &'a Env,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<bool>> {
    Box::pin(async move {
        let before = read_superblock(env).await?;
        if Copies::read(env).await?.missing().is_empty() {
            env.lun.flush().await?;
            return Ok(false);
        }
        // Also before the exclusion, which may take a minute and fence hosts.
        ensure_no_older_host(env, &before).await?;
        let exclusion = exclude_hosts(env, identity, others_are_gone).await?;
        let work = async {
            let before = read_superblock(env).await?;
            ensure_no_older_host(env, &before).await?;
            for feature in Copies::read(env).await?.missing() {
                advance(env, feature.begun()).await?;
                seal_unmounted(env, &before.with_upgrade(feature.begun()), feature).await?;
                advance(env, feature.complete()).await?;
            }
            Ok(true)
        };
        exclusion.end(work.await).await
    })
}

async fn advance(env: &Env, state: Upgrade) -> Result<()> {
    let copies = Copies::read(env).await?;
    // What an interrupted upgrade wrote may only be cached.
    env.lun.flush().await?;
    for (at, block) in copies.writes(state) {
        env.lun.write(at.offset(), block, true, Instant::FAR).await?;
    }
    Ok(())
}
