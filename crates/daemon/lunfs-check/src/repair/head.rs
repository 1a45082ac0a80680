//! The start of a volume, which another system overwrites with a partition table or a label.
//!
//! Groups and slots give the geometry of a volume without superblocks. Its label, the key of its
//! directory hash and its settings are lost.

use lunfs_core::env::{Env, Lun};
use lunfs_core::offline::{erase_intents, new_superblock, repair_mark, with_repair_mark};
use lunfs_core::{Error, FormatOptions, Kind, Result, TracedVolume, Traces, first_identity};
use lunfs_format::{
    BLOCK, BlockNo, DecodeError, Geometry, Group, HEARTBEAT_START, Heartbeat, Locking, SECTOR,
    SIGNATURE, SLOT_COUNT_MAX, SUPERBLOCK_COPIES, Sizes, SlotNo, Superblock, Timing, is_blank,
    kind, peek_header,
};

use super::Draft;
use crate::media::Media;
use crate::outdated::shows_other_volume;
use crate::rebuild::Evidence;
use crate::report::Repair;
use crate::suspects::Suspects;

/// Bytes read at once.
const READ_LEN: usize = 1 << 20;
/// Bytes of the entries that precede the backup header of a GPT.
const GPT_ENTRIES: usize = 16384;

/// The superblock with any mark, and whether it had to be inferred. `env` tells the fence. `chosen`
/// is the ID that the administrator has named.
pub(super) async fn find(
    env: &Env,
    lun: &dyn Lun,
    chosen: Option<&str>,
) -> Result<(Superblock, bool)> {
    let error = match Media::open(lun, &mut Suspects::default()).await {
        Ok(media) => {
            // The first copy gets a mark first and loses it last, and decides for a mount.
            let first = media.blocks(SUPERBLOCK_COPIES[0], 1).await.unwrap_or_default();
            let first = Superblock::decode(&first, SUPERBLOCK_COPIES[0]);
            let id = media.volume();
            let mark = repair_mark(first.as_ref().unwrap_or(&media.superblock));
            let name = first_identity(id).to_string();
            // An interrupted repair has chosen already.
            let is_chosen = chosen.map_or(mark.is_some(), |chosen| chosen == name);
            if !is_chosen
                && shows_other_volume(&media).await
                && let Some(traces) = Traces::find_beside(lun, id).await?
                && let Some(other) = infer(env, lun, &traces.choose(chosen)?).await?
            {
                return Ok((other, true));
            }
            match chosen {
                Some(chosen) if chosen != name => {
                    let why =
                        format!("this is the volume {name}, not {chosen}; nothing was changed");
                    return Err(Error::new(Kind::Invalid, why));
                }
                None if first.is_err() => Traces::ensure_alone(lun, id).await?,
                Some(_) | None => {}
            }
            return Ok((with_repair_mark(&media.superblock, mark.unwrap_or(0)), false));
        }
        Err(error) if error.kind == Kind::Corrupt => error,
        Err(error) => return Err(error),
    };
    let Some(traces) = Traces::find(lun).await? else { return Err(error) };
    Ok((infer(env, lun, &traces.choose(chosen)?).await?.ok_or(error)?, true))
}

async fn infer(env: &Env, lun: &dyn Lun, traces: &TracedVolume) -> Result<Option<Superblock>> {
    let (start, device) = (HEARTBEAT_START.offset(), lun.capabilities());
    let mut hosts = Vec::new();
    let mut units = vec![device.logical_block, 512, 4096];
    for at in (start..traces.groups_start.offset()).step_by(READ_LEN) {
        let bytes = lun.read(at, READ_LEN).await?;
        for (offset, sector) in (at - start..).step_by(SECTOR).zip(bytes.chunks(SECTOR)) {
            let Ok(header) = peek_header(sector) else { continue };
            let fits = |unit: &u32| header.address.checked_mul((*unit).into()) == Some(offset);
            let is_own = (header.volume, header.kind) == (traces.id, kind::HEARTBEAT);
            if is_own && units.iter().any(fits) {
                units.retain(fits);
                let slot = SlotNo((header.address / 8) as u32);
                hosts.extend(Heartbeat::decode(sector, traces.id, slot));
            }
        }
    }
    // Without any slot, take the most that fit: journals and locks may name any of them.
    let mut counts: Vec<u32> = (0..=SLOT_COUNT_MAX.ilog2()).map(|bits| 1 << bits).collect();
    match hosts.last() {
        Some(last) => counts.retain(|count| *count > last.slot.0),
        None => counts.reverse(),
    }
    let group_blocks = Some(traces.group_blocks);
    let mut sizes = units.iter().flat_map(|unit| {
        let logical_block = Some(*unit);
        counts.iter().map(move |count| Sizes {
            group_blocks,
            slot_count: Some(*count),
            logical_block,
        })
    });
    let Some(sizes) = sizes.find(|sizes| {
        let geometry = Geometry::plan(device.size, device.logical_block, *sizes);
        geometry.is_ok_and(|geometry| geometry.groups_start == traces.groups_start)
    }) else {
        return Ok(None);
    };
    let locking = match sizes.logical_block >= Some(device.logical_block) {
        true => Locking::Intents,
        false => Locking::CompareAndWrite,
    };
    // A host that still runs may be silent for as long as its own timing allows.
    let usual = if env.lun.reservations().is_some() { Timing::CALM } else { Timing::FAST };
    let claim_ms = hosts.iter().map(|host| host.timing.claim_ms).fold(usual.claim_ms, u32::max);
    let timing = Timing { claim_ms: claim_ms.min(3_600_000), ..usual };
    let options = FormatOptions {
        trust: lunfs_format::Trust::default(),
        label: String::new(),
        timing,
        sizes,
        locking,
        upgrade: lunfs_format::Upgrade::Complete,
    };
    let new = new_superblock(env, &options)?;
    let has_grown = hosts.iter().any(|host| host.geometry_epoch > 1);
    let geometry_epoch = if has_grown { new.volume_blocks } else { 1 };
    let inferred = Superblock { volume: traces.id, geometry_epoch, ..new };
    Ok(Some(inferred.with_identity(first_identity(traces.id))))
}

/// Writes the copies that are not `superblock`. If the first was lost, removes what would make
/// other programs use the LUN again.
pub(super) async fn restore(
    draft: &Draft<'_>,
    superblock: &Superblock,
    is_new: bool,
    evidence: &mut Evidence,
) -> Result<Vec<Repair>> {
    assert_eq!(repair_mark(superblock), None, "a repaired volume has no mark");
    assert!(draft.overlay.blocks().is_empty(), "zeroing the start erases no other repair");
    let mut repairs = Vec::from_iter(is_new.then_some(Repair::Head));
    if is_new && superblock.locking() == Locking::Intents {
        erase_intents(&draft.env).await?;
    }
    for at in SUPERBLOCK_COPIES {
        let bytes = draft.env.lun.read(at.offset(), BLOCK).await?;
        let copy = Superblock::decode(&bytes, at);
        if copy.as_ref().is_ok_and(|copy| copy.agrees_with(superblock)) {
            continue;
        }
        draft.write(at.offset(), superblock.encode(at).to_vec()).await?;
        repairs.extend((!is_new).then_some(Repair::Superblock { at }));
        if (is_new || copy.is_err()) && at == SUPERBLOCK_COPIES[0] {
            let len = SUPERBLOCK_COPIES[1].offset() as usize - BLOCK;
            draft.write(BlockNo(1).offset(), vec![0; len]).await?;
            draft.write(SIGNATURE.offset(), superblock.signature().to_vec()).await?;
        }
        // sfdisk keeps the start of the sector, as boot code.
        let is_foreign = copy == Err(DecodeError::BadMagic) || bytes[510..512] == [0x55, 0xaa];
        if is_foreign && at == SUPERBLOCK_COPIES[0] {
            repairs.extend(examine_end(draft, superblock, evidence).await?);
        }
    }
    Ok(repairs)
}

/// Partitioning programs write a backup GPT to the end of a LUN, or zero up to 1 MiB there.
async fn examine_end(
    draft: &Draft<'_>,
    of: &Superblock,
    evidence: &mut Evidence,
) -> Result<Option<Repair>> {
    let (lun, block) = (&draft.env.lun, BLOCK as u64);
    let size = lun.capabilities().size;
    let end = size / block;
    let mut bytes = lun.read(end * block - READ_LEN as u64, READ_LEN).await?;
    // The table of a guest names another sector as its own.
    let unit = [SECTOR, BLOCK].into_iter().find(|unit| {
        let header = &bytes[READ_LEN - unit..];
        header.starts_with(b"EFI PART") && header[24..32] == (size / *unit as u64 - 1).to_le_bytes()
    });
    if let Some(unit) = unit {
        draft.write(end * block - unit as u64, vec![0; unit]).await?;
        bytes[READ_LEN - unit - GPT_ENTRIES..].fill(0);
    }
    let zeroes = bytes.rchunks(SECTOR).take_while(|sector| is_blank(sector)).count() * SECTOR;
    let at = of.geometry().group_start(of.group_count - 1).plus(1);
    let last = Group::decode(&lun.read(at.offset(), BLOCK).await?, of.volume, at);
    if last.is_ok_and(|group| !group.is_empty()) {
        evidence.overwritten = end - zeroes.div_ceil(BLOCK) as u64..end;
    }
    Ok(unit.map(|_| Repair::PartitionTable))
}
