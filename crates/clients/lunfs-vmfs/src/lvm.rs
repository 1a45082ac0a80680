//! VMware's volume manager, which maps a datastore to ranges of its devices, the extents.
//!
//! Only the tables tell where a range is: each 16 TiB are followed by a gap, and a device that has
//! grown holds ranges that are far apart in the volume.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::{Context, Result, bail, ensure};

use crate::layout::{MAGICS, SUPERBLOCK};
use crate::{Device, MIB, Run, name, number, padded, partition, require, uuid};

const MAGIC: u64 = 0xc001_d00d;
/// Bytes between a header and its first map. The names of the devices end them.
const VOLUME_TABLE: u64 = 512 << 10;
const NAMES: usize = 32 * 256;
/// Entries of a map, and their length.
const ENTRIES: u64 = 8192;
const ENTRY: usize = 128;
/// 64 TiB take four regions of eight maps.
const REGIONS_MAX: usize = 5;
const MAPS_MAX: u64 = 8;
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
            let mut runs = found.as_ref().map_or(Vec::new(), |it| it.runs.clone());
            runs.sort_by_key(|it| it.from);
            require!(
                runs.is_sorted_by(|a, b| a.from + a.len <= b.from),
                "the ranges of {shown} overlap"
            );
        }
        Ok(found)
    }

    fn read(device: &Arc<dyn Device>, partition: &Range<u64>) -> Result<Option<Extent>> {
        let read = |at: u64, len| padded(&**device, partition.start.saturating_add(at), len);
        let (header, device) = (read(MIB, 512)?, Arc::clone(device));
        if number(&header, 0, 4) != MAGIC {
            // A dump of the logical volume.
            let (superblock, size) =
                (read(SUPERBLOCK, 512)?, partition.end.saturating_sub(partition.start));
            let (id, runs) =
                (uuid(&superblock, 9), vec![Run { at: 0, len: size, from: partition.start }]);
            let bare = Extent { volume: id.clone(), id, device, size, runs, names: Vec::new() };
            return Ok(MAGICS.contains(&number(&superblock, 0, 4)).then_some(bare));
        }
        let [version, sector, volumes, alignment] =
            [4, 0x5a, 0x66, 0xca].map(|at| number(&header, at, 4));
        require!(sector == 512, "it has sectors of {sector} bytes, as on a 4Kn device");
        let is_known = matches!((version, alignment), (3..=5, _) | (6, 4096)) && volumes == 1;
        require!(
            is_known,
            "its volume manager is of the unknown kind {version}/{alignment}/{volumes}"
        );
        let unit = if version == 6 { alignment } else { 512 };
        let volume = read(MIB + unit, 512)?;
        require!(number(&volume, 0x10, 4) == 1, "ESXi has not finished giving it a new signature");
        let mut runs = Vec::new();
        for Run { at, len, from } in entries(&read, &header, unit, number(&volume, 0x70, 4))? {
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
        let names = names.chunks(256).map(name).filter(|it| !it.is_empty());
        Ok(Some(Extent {
            id: uuid(&header, 0x82),
            volume: format!("{}/{}", uuid(&volume, 0x54), number(&volume, 0x64, 4)),
            names: names.map(|it| String::from_utf8_lossy(it).into()).collect(),
            size: number(&volume, 0, 8),
            device,
            runs,
        }))
    }
}

/// The ranges of a partition. `unit` is the length of a header.
fn entries(
    read: &dyn Fn(u64, usize) -> Result<Vec<u8>>,
    header: &[u8],
    unit: u64,
    volume: u64,
) -> Result<Vec<Run>> {
    let (mut region, mut maps, mut next) = (MIB, number(header, 0xbe, 4), number(header, 0xc2, 8));
    let (mut runs, mut left, bitmap) = (Vec::new(), number(header, 0x6e, 4) + 1, unit.max(1024));
    for _ in 0..REGIONS_MAX {
        for map in 0..maps.clamp(1, MAPS_MAX) {
            let at =
                region + unit + VOLUME_TABLE + map * (bitmap + ENTRIES * ENTRY as u64) + bitmap;
            let table = read(at, left.min(ENTRIES) as usize * ENTRY)?;
            for entry in table.chunks(ENTRY).filter(|it| it[0] != 0 && number(it, 5, 4) == volume) {
                let [from, at, len] = [9, 0x11, 0x19].map(|at| number(entry, at, 8));
                require!(from.max(at).max(len) < SIZE_MAX && len > 0, "it has an invalid range");
                Run { at, len, from }.append_to(&mut runs);
            }
            left = left.saturating_sub(ENTRIES);
        }
        if next == 0 || left == 0 {
            break;
        }
        let header = read(next, 512)?;
        require!(number(&header, 0, 4) == MAGIC, "its table at byte {next} is missing");
        (region, maps, next) = (next, number(&header, 4, 4), number(&header, 16, 8));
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
        let all =
            extents.iter().flat_map(|it| it.runs.iter().map(|run| (*run, Arc::clone(&it.device))));
        let (mut runs, mut end, mut last) = (Vec::from_iter(all), 0, "");
        runs.sort_by_key(|it| it.0.at);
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
        let size = extents.iter().map(|it| it.size).max().unwrap_or(0);
        let names = extents.iter().find(|it| !it.names.is_empty());
        let names = names.map(|it| format!(", which ESXi calls {}", it.names.join(", ")));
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
            let (run, device) = &self.runs[self.runs.partition_point(|it| it.0.at <= at) - 1];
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
