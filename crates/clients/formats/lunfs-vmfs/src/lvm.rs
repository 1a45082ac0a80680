//! VMware's volume manager, which maps a datastore to ranges of its devices, the extents.
//!
//! Only the tables tell where a range is: each 16 TiB are followed by a gap, and a device that has
//! grown holds ranges that are far apart in the volume.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::{Context, Result, bail, ensure};

use crate::layout::{MAGICS, SUPERBLOCK};
use crate::raw::{LvmEntry, LvmHeader, LvmRegion, LvmVolume, Superblock, decode};
use crate::{Device, MIB, Run, name, padded, partition, require};

const MAGIC: u32 = 0xc001_d00d;
/// The state of a volume that is not being given a new signature.
const READY: u32 = 1;
/// Bytes between a header and its first map. The names of the devices end them.
const VOLUME_TABLE: u64 = 512 << 10;
const NAMES: usize = 32 * 256;
/// Entries of a map, and their length.
const ENTRIES: u64 = 8192;
const ENTRY: usize = size_of::<LvmEntry>();
/// 64 TiB take four regions of eight maps.
const REGIONS_MAX: usize = 5;
const MAPS_MAX: u32 = 8;
const SIZE_MAX: u64 = 1 << 47;

/// What one device has of a datastore.
pub struct Extent {
    /// Its UUID. A snapshot of the LUN has the same.
    pub id: String,
    /// All extents of a datastore have the same text here.
    pub volume: String,
    device: Arc<dyn Device>,
    /// Bytes of the datastore.
    size: u64,
    runs: Vec<Run>,
    /// What ESXi calls all extents. Only the first knows that.
    names: Vec<String>,
}

impl Extent {
    /// `None` if the device has no VMFS.
    pub fn probe(device: &Arc<dyn Device>) -> Result<Option<Extent>> {
        let (mut found, shown) = (None::<Extent>, device.shown());
        for partition in partition::find(&**device)? {
            let next =
                Extent::read(device, &partition).with_context(|| format!("cannot read {shown}"))?;
            match (&mut found, next) {
                (Some(first), Some(next)) if first.volume == next.volume => {
                    first.size = first.size.max(next.size);
                    first.runs.extend(next.runs);
                }
                (Some(_), Some(_)) => bail!("{shown} has several datastores: give one partition"),
                (_, next) => found = found.or(next),
            }
            let mut runs = found.as_ref().map_or(Vec::new(), |extent| extent.runs.clone());
            runs.sort_by_key(|run| run.from);
            require!(
                runs.is_sorted_by(|a, b| a.from + a.len <= b.from),
                "the ranges of {shown} overlap"
            );
        }
        Ok(found)
    }

    fn read(device: &Arc<dyn Device>, partition: &Range<u64>) -> Result<Option<Extent>> {
        let read = |at: u64, len| padded(&**device, partition.start.saturating_add(at), len);
        let (header, device) = (decode::<LvmHeader>(&read(MIB, 512)?)?, Arc::clone(device));
        if header.magic.get() != MAGIC {
            // A dump of the logical volume.
            let superblock: Superblock = decode(&read(SUPERBLOCK, 512)?)?;
            let (id, size) =
                (superblock.uuid.to_string(), partition.end.saturating_sub(partition.start));
            let runs = vec![Run { at: 0, len: size, from: partition.start }];
            let bare = Extent { volume: id.clone(), id, device, size, runs, names: Vec::new() };
            return Ok(MAGICS.contains(&superblock.magic.get()).then_some(bare));
        }
        let (version, alignment) = (header.version.get(), header.alignment.get());
        let (sector, volumes) = (header.sector_size.get(), header.volumes.get());
        require!(sector == 512, "it has sectors of {sector} bytes, as on a 4Kn device");
        let is_known = matches!((version, alignment), (3..=5, _) | (6, 4096)) && volumes == 1;
        require!(
            is_known,
            "its volume manager is of the unknown kind {version}/{alignment}/{volumes}"
        );
        let unit = if version == 6 { alignment.into() } else { 512 };
        let volume: LvmVolume = decode(&read(MIB + unit, 512)?)?;
        require!(volume.state.get() == READY, "ESXi has not finished giving it a new signature");
        let mut runs = Vec::new();
        for Run { at, len, from } in entries(&read, &header, unit, volume.id.get())? {
            let from = partition.start + from;
            ensure!(
                from + len <= partition.end,
                "it ends at byte {}, before its datastore. Rescan a LUN that has grown, or copy \
                 the image again",
                partition.end
            );
            runs.push(Run { at, len, from });
        }
        let names = read(MIB + unit + VOLUME_TABLE - NAMES as u64, NAMES)?;
        let names = names.chunks(256).map(name).filter(|name| !name.is_empty());
        Ok(Some(Extent {
            id: header.uuid.to_string(),
            volume: format!("{}/{}", volume.uuid, volume.snapshot_id.get()),
            names: names.map(|name| String::from_utf8_lossy(name).into()).collect(),
            size: volume.size.get(),
            device,
            runs,
        }))
    }
}

/// The ranges of a partition. `unit` is the length of a header.
fn entries(
    read: &dyn Fn(u64, usize) -> Result<Vec<u8>>,
    header: &LvmHeader,
    unit: u64,
    volume_id: u32,
) -> Result<Vec<Run>> {
    let (mut region, mut maps, mut next) = (MIB, header.maps.get(), header.next_region.get());
    let mut left = u64::from(header.last_entry.get()) + 1;
    let (mut runs, bitmap) = (Vec::new(), unit.max(1024));
    for _ in 0..REGIONS_MAX {
        for map in 0..u64::from(maps.clamp(1, MAPS_MAX)) {
            let at =
                region + unit + VOLUME_TABLE + map * (bitmap + ENTRIES * ENTRY as u64) + bitmap;
            let table = read(at, left.min(ENTRIES) as usize * ENTRY)?;
            for bytes in table.chunks(ENTRY) {
                let entry: LvmEntry = decode(bytes)?;
                if entry.is_used == 0 || entry.volume_id.get() != volume_id {
                    continue;
                }
                let (from, at) = (entry.partition_offset.get(), entry.volume_offset.get());
                let len = entry.len.get();
                require!(from.max(at).max(len) < SIZE_MAX && len > 0, "it has an invalid range");
                Run { at, len, from }.append_to(&mut runs);
            }
            left = left.saturating_sub(ENTRIES);
        }
        if next == 0 || left == 0 {
            break;
        }
        let header: LvmRegion = decode(&read(next, 512)?)?;
        require!(header.magic.get() == MAGIC, "its table at byte {next} is missing");
        (region, maps, next) = (next, header.maps.get(), header.next_region.get());
    }
    Ok(runs)
}

/// The bytes of a datastore.
pub struct Logical {
    pub size: u64,
    /// In order, without gaps.
    runs: Vec<(Run, Arc<dyn Device>)>,
    has_failed: AtomicBool,
}

impl Logical {
    /// Takes the extents in any order.
    pub fn join(extents: &[Extent]) -> Result<Logical> {
        let all = extents
            .iter()
            .flat_map(|extent| extent.runs.iter().map(|run| (*run, Arc::clone(&extent.device))));
        let (mut runs, mut end, mut last) = (Vec::from_iter(all), 0, "");
        runs.sort_by_key(|(run, _)| run.at);
        for (run, device) in &runs {
            ensure!(
                run.at >= end,
                "{last} and {} hold the same part of the datastore. Give only the multipath \
                 device, and either a LUN or its snapshot",
                device.shown()
            );
            if run.at == end {
                (end, last) = (run.end(), device.shown());
            }
        }
        let size = extents.iter().map(|extent| extent.size).max().unwrap_or(0);
        let names = extents.iter().find(|extent| !extent.names.is_empty());
        let names = names.map(|first| format!(", which ESXi calls {}", first.names.join(", ")));
        ensure!(
            end >= size,
            "an extent of the datastore is missing, from its byte {end} on. Give all its LUNs{}",
            names.unwrap_or_default()
        );
        Ok(Logical { size, runs, has_failed: false.into() })
    }

    /// Whether a device has ever reported an error.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Relaxed)
    }

    pub fn read(&self, mut at: u64, mut bytes: &mut [u8]) -> Result<()> {
        require!(
            at.saturating_add(bytes.len() as u64) <= self.size,
            "byte {at} is outside the datastore"
        );
        while !bytes.is_empty() {
            let (run, device) = &self.runs[self.runs.partition_point(|(run, _)| run.at <= at) - 1];
            let (part, rest) =
                bytes.split_at_mut((run.end() - at).min(bytes.len() as u64) as usize);
            device
                .read(run.from + (at - run.at), part)
                .inspect_err(|_| self.has_failed.store(true, Relaxed))?;
            (at, bytes) = (at + part.len() as u64, rest);
        }
        Ok(())
    }

    pub fn bytes(&self, at: u64, len: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len as usize];
        self.read(at, &mut bytes).map(|()| bytes)
    }
}
