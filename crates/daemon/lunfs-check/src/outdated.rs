//! Weighs the start of a volume against the rest. It can return to an earlier state with valid
//! checksums, by an old stripe of the array or a saved copy.
//!
//! | outdated since | traces | consequence |
//! |---|---|---|
//! | the initialised limit rose | used groups beyond it | `plan` raises it |
//! | a growth | used groups beyond the end, and its size in a slot | the superblocks get it |
//! | a growth, with the slots | only those groups | the administrator chooses |
//! | an upgrade | map entries with subextents | the superblocks get that feature |
//! | a format | slots or groups of another volume | the administrator chooses |
//!
//! One trace proves nothing. A growth that was undone leaves its size in the slots, and the image
//! of a smaller volume that is restored over the LUN leaves used groups behind its end.

use lunfs_core::env::Lun;
use lunfs_core::{Boxed, Error, Kind, Result};
use lunfs_format::{
    BlockNo, HEARTBEAT_START, HeartbeatState, Holder, INIT_LIMIT_LOCK, Upgrade, peek_header,
};

use super::groups::Groups;
use super::media::Media;
use super::report::{Options, Repair};
use super::run::check;
use super::slots::Slots;
use super::suspects::Suspects;
use super::walk::Walk;

/// Groups in which another volume is looked for.
const SAMPLED_GROUPS: u64 = 64;

/// Fails if a mount may overwrite files that the start of the volume does not know. A sound volume
/// costs a few reads.
pub fn ensure_current_start(lun: &dyn Lun) -> Boxed<'_, Result<()>> {
    Box::pin(async move {
        match trace_of_outdated_start(lun).await {
            Ok(Some(trace)) => {
                let why = format!(
                    "the start of the volume is outdated: {trace}. A mount could overwrite files; \
                     nothing was changed. Unmount everywhere, and run `lunfs check --repair`"
                );
                Err(Error::new(Kind::Corrupt, why))
            }
            // A mount reports bad blocks and a device that is too small itself, if it needs them.
            Err(error) if !matches!(error.kind, Kind::Io | Kind::Invalid) => Err(error),
            Ok(None) | Err(_) => Ok(()),
        }
    })
}

async fn trace_of_outdated_start(lun: &dyn Lun) -> Result<Option<&'static str>> {
    let open = async || Media::open(lun, &mut Suspects::default()).await;
    let media = open().await?;
    let Some(known) = known_groups(&media).await? else { return Ok(None) };
    let sampled = known.min(SAMPLED_GROUPS);
    if is_foreign(&media, header_of(&media, sampled.saturating_sub(1))).await
        && count_foreign_groups(&media, sampled).await > sampled / 2
    {
        return Ok(Some("most groups belong to another volume"));
    }
    // Groups are initialised in order, so the first gap ends the search.
    if Groups::count_initialised(&media.whole_device(), known, 1).await? <= known {
        return Ok(None);
    }
    // A live host may raise the limit or grow the volume meanwhile.
    let is_unchanged =
        async || -> Result<bool> { Ok(known_groups(&open().await?).await? == Some(known)) };
    if !is_unchanged().await? {
        return Ok(None);
    }
    let report = check(lun, &Options::default()).await?;
    let is_outdated = (report.uses_unknown_groups || !report.is_clean()) && is_unchanged().await?;
    Ok(is_outdated.then_some("it does not know all groups that are in use"))
}

/// Whether a host in a slot holds a group beyond the initialised ones. Its journal may have the
/// only references to that.
pub(super) async fn is_held_beyond(media: &Media<'_>, groups: &Groups, slots: &Slots) -> bool {
    let device = media.whole_device();
    let is_in_slot = |holder: Holder| {
        slots.heartbeat(holder.slot).is_some_and(|host| {
            host.state != HeartbeatState::Free && host.incarnation == holder.incarnation
        })
    };
    for index in groups.uses.len() as u64..device.geometry.group_count {
        // A bad block in space that was never used is no damage.
        let Ok(Ok(lock)) = device.lock(device.geometry.group_start(index)).await else { break };
        if lock.holder.is_some_and(is_in_slot) {
            return true;
        }
    }
    false
}

/// The groups that both the superblock and the initialised limit have, unless that is damaged.
async fn known_groups(media: &Media<'_>) -> Result<Option<u64>> {
    let limit = media.lock(INIT_LIMIT_LOCK).await?.ok();
    Ok(limit.map(|limit| limit.payload.min(media.geometry.group_count)))
}

async fn has_used_groups_beyond_end(media: &Media<'_>) -> Result<bool> {
    let end = media.geometry.group_count;
    Ok(Groups::count_initialised(&media.whole_device(), end, Groups::GAP_MAX).await? > end)
}

/// Plans new superblocks, if a damaged volume provably has a size or feature that they lack.
pub(super) async fn superblocks(slots: &Slots, walk: &Walk<'_, '_>) -> Result<Option<Repair>> {
    let media = walk.media;
    let old = &media.superblock;
    let accepted = slots.geometry_epoch();
    let has_grown = (old.volume_blocks + 1..=media.device_blocks()).contains(&accepted)
        && has_used_groups_beyond_end(media).await?;
    let volume_blocks = if has_grown { accepted } else { old.volume_blocks };
    // Only volumes with subextents grow.
    let upgrade = old.upgrade().max(Upgrade::Subextents);
    let is_outdated = has_grown || walk.lacks_subextents;
    Ok(is_outdated.then_some(Repair::Outdated { volume_blocks, upgrade }))
}

/// Fails if a repair would drop a part of the volume that the superblocks may lack.
pub(super) async fn ensure_whole(lun: &dyn Lun) -> Result<()> {
    let media = Media::open(lun, &mut Suspects::default()).await?;
    let accepted = Slots::read(&media).await?.geometry_epoch();
    let (trace, remedy) = if has_used_groups_beyond_end(&media).await? {
        ("used groups lie beyond their end", "run `lunfs grow`")
    } else if accepted > media.device_blocks() {
        ("a host has seen a volume that is larger than this device", "rescan the LUN")
    } else {
        return Ok(());
    };
    let why = format!(
        "the superblocks may be outdated: {trace}; nothing was changed. If the volume has grown, \
         {remedy} and repair again. To give up all beyond the end, add --volume {}",
        lunfs_core::first_identity(media.volume())
    );
    Err(Error::new(Kind::Corrupt, why))
}

/// Whether the first slot or several groups are of another volume. One group may be a lost write.
pub(super) async fn shows_other_volume(media: &Media<'_>) -> bool {
    let known = known_groups(media).await.unwrap_or_default().unwrap_or(0);
    is_foreign(media, HEARTBEAT_START).await
        || count_foreign_groups(media, known.min(SAMPLED_GROUPS)).await > 1
}

async fn count_foreign_groups(media: &Media<'_>, sampled: u64) -> u64 {
    let mut count = 0;
    for index in 0..sampled {
        count += u64::from(is_foreign(media, header_of(media, index)).await);
    }
    count
}

fn header_of(media: &Media<'_>, group: u64) -> BlockNo {
    media.geometry.group_start(group).plus(1)
}

/// An unreadable block is no trace. The repair or the mount meets it again, and deals with it.
async fn is_foreign(media: &Media<'_>, at: BlockNo) -> bool {
    let bytes = media.blocks(at, 1).await.unwrap_or_default();
    peek_header(&bytes).is_ok_and(|header| header.volume != media.volume())
}
