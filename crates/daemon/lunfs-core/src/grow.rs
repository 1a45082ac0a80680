//! Extends a volume over a larger device, mounted or not.
//!
//! | | step | crash right after it |
//! |---|---|---|
//! | 1 | wait until all hosts see the device | nothing was changed |
//! | 2 | second superblock: the new size | hosts accept its addresses, and none uses them |
//! | 3 | wait until all hosts accept them; else undo step 2 | the same |
//! | 4 | first superblock: the new size | done |
//!
//! Invariant (R28): no group is initialised before every running host accepts its addresses.

use lunfs_format::{BLOCK, SUPERBLOCK_COPIES, Superblock};

use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::format::read_superblock;
use crate::membership::exclude_hosts;
use crate::membership::growth::{Readiness, mebibytes};
use crate::superblocks::Copies;
use crate::types::{Boxed, Identity};
use crate::volume::Volume;

impl Copies {
    /// Both copies with `size` bytes, or with all `device` blocks. `None`: that adds no group.
    fn grown(&self, size: Option<u64>, device: u64) -> Result<Option<[Superblock; 2]>> {
        let ([first, second], blocks) = (&self.0, size.map_or(device, |it| it / BLOCK as u64));
        let refuse = |why: String| Error::new(Kind::Invalid, format!("{why}; nothing was changed"));
        // Groups of an announced size may be in use, if a power loss has undone step 4.
        let least = first.volume_blocks.max(second.volume_blocks);
        if blocks < least && blocks != first.volume_blocks {
            return Err(refuse(format!("a volume of {} MiB cannot shrink", mebibytes(least))));
        }
        if blocks > device {
            let why = "extend the LUN, and rescan it on this machine";
            return Err(refuse(format!("the device has only {} MiB: {why}", mebibytes(device))));
        }
        let grow = |copy: &Superblock| copy.grown(blocks).map_err(|e| refuse(e.to_string()));
        let grown = [grow(first)?, grow(second)?];
        let adds_groups = grown[0].group_count > first.group_count;
        if adds_groups {
            ensure_may_grow(first)?;
        }
        Ok(adds_groups.then_some(grown))
    }
}

/// Fails if version 0.3.0 can mount the volume. A mount that had read the superblock before a
/// growth would lose a journal in the new space.
pub fn ensure_may_grow(superblock: &Superblock) -> Result<()> {
    let why = "version 0.3.0 can still mount this volume, and cannot follow a growth; nothing was \
               changed. Mount it, or run `lunfs upgrade` first";
    if superblock.has_subextents() { Ok(()) } else { Err(Error::new(Kind::Invalid, why)) }
}

impl Volume {
    /// Grows the volume to `size` bytes or to its device, while other hosts use it. Returns `false`
    /// if there is no room.
    ///
    /// # Errors
    /// `Busy`: the message names the hosts in the way. It can be repeated after any error.
    pub fn grow(&self, size: Option<u64>) -> Boxed<'_, Result<bool>> {
        Box::pin(async move {
            self.members.options.ensure_writable()?;
            let _operation = self.lifecycle.operation()?;
            let device = self.members.measure_device()?;
            let has_grown = match self.read_copies().await?.grown(size, device)? {
                Some([planned, _]) => {
                    self.members.await_hosts(planned.volume_blocks, Readiness::SeesDevice).await?;
                    self.announce_and_commit(size, device).await?
                }
                None => false,
            };
            self.members.read_sizes().await?;
            Ok(has_grown)
        })
    }

    async fn announce_and_commit(&self, size: Option<u64>, device: u64) -> Result<bool> {
        let (_guard, copies) = self.lock_copies().await?;
        let Some([first, second]) = copies.grown(size, device)? else { return Ok(false) };
        let write = async |number: usize, copy: &Superblock| {
            let at = SUPERBLOCK_COPIES[number];
            self.device.write(at, copy.encode(at).to_vec(), true).await
        };
        // Durable before the scan: a host that joins after it must find the announcement.
        write(1, &second).await?;
        // The scan leaves out this host.
        let accepted = match self.members.read_sizes().await {
            Ok(_) if self.members.geometry().volume_blocks < first.volume_blocks => {
                Err(Error::new(Kind::Io, "this host cannot confirm the new size"))
            }
            Ok(_) => {
                self.members.await_hosts(first.volume_blocks, Readiness::AcceptsAddresses).await
            }
            Err(e) => Err(e),
        };
        match accepted {
            Ok(()) => write(0, &first).await.map(|()| true),
            // The announcement would keep machines from mounting until they have rescanned.
            Err(e) => write(1, &copies.0[1]).await.and(Err(e)),
        }
    }
}

/// Grows a volume that no host has mounted. Returns `false` if there is no room.
///
/// `identity` and `others_are_gone`: see [`exclude_hosts`].
///
/// # Errors
/// `Busy`: it may be mounted. It can be repeated after any error.
pub fn grow_unmounted<'a>(
    env: &'a Env,
    size: Option<u64>,
    identity: &'a Identity,
    others_are_gone: bool,
) -> Boxed<'a, Result<bool>> {
    Box::pin(async move {
        // It refuses a device that is too small.
        read_superblock(env).await?;
        let device = env.lun.capabilities().size / BLOCK as u64;
        if Copies::read(env).await?.grown(size, device)?.is_none() {
            return Ok(false);
        }
        let exclusion = exclude_hosts(env, identity, others_are_gone).await?;
        let work = async {
            let Some(grown) = Copies::read(env).await?.grown(size, device)? else {
                return Ok(false);
            };
            // The second first: a crash between the two leaves an announcement, as when mounted.
            for (at, copy) in SUPERBLOCK_COPIES.into_iter().zip(grown).rev() {
                env.lun.write(at.offset(), copy.encode(at).to_vec(), true, Instant::FAR).await?;
            }
            Ok(true)
        };
        exclusion.end(work.await).await
    })
}
