//! Gathers what a LUN without a trusted superblock shows of volumes and other file systems.
//!
//! Invariant: no volume is chosen for a repair while anything else on the LUN may be the right one.

use std::collections::BTreeSet;

use futures_util::FutureExt as _;
use lunfs_format::{
    BLOCK, BlockNo, Group, HEARTBEAT_START, INIT_LIMIT_LOCK, Lock, SUPERBLOCK_COPIES, VolumeId,
    foreign, kind, peek_header,
};

use crate::env::Lun;
use crate::error::{Error, Kind, Result};
use crate::format::first_identity;

/// Groups begin at multiples of this.
const ALIGN: u64 = 1024;
/// The last block at which the first group can begin.
const START_MAX: u64 = 9 * ALIGN;
/// The search covers four of the largest groups.
const SEARCH_END: u64 = START_MAX + 64 * ALIGN;
/// Partitions begin at multiples of this, and logical volumes this far into their physical volume.
const MIB: u64 = 1 << 20;

/// A volume, as the headers of its groups show it.
#[derive(Clone, Copy)]
pub struct TracedVolume {
    /// The ID in its blocks.
    pub id: VolumeId,
    /// The blocks of a group.
    pub group_blocks: u32,
    /// The first block of the first group.
    pub groups_start: BlockNo,
    /// How many headers were found.
    headers: u32,
}

/// All traces on a LUN.
pub struct Traces {
    volumes: Vec<TracedVolume>,
    /// For people: what a repair of any of those may harm.
    others: BTreeSet<String>,
}

/// A device, and the reading of whole blocks.
struct Search<R> {
    size: u64,
    read: R,
}

fn search_of(lun: &dyn Lun) -> Search<impl AsyncFn(u64, usize) -> Result<Vec<u8>>> {
    let read = async |at, len| Ok(lun.read(at, len).await?);
    Search { size: lun.capabilities().size, read }
}

impl Traces {
    /// Searches a LUN without a usable superblock. `None`: it has no groups of any volume.
    pub async fn find(lun: &dyn Lun) -> Result<Option<Traces>> {
        search_of(lun).all().await
    }

    /// The same for a device of `size` bytes whose reads block. `None` also if one fails.
    pub fn find_blocking(
        size: u64,
        read: impl Fn(u64, usize) -> Option<Vec<u8>>,
    ) -> Option<Traces> {
        let search = Search { size, read: async |at, len| read(at, len).ok_or(Kind::Io.into()) };
        search.all().now_or_never()?.ok()?
    }

    /// Fails if the LUN of a volume that has lost its first superblock holds something else too.
    pub async fn ensure_alone(lun: &dyn Lun, volume: VolumeId) -> Result<()> {
        let others = search_of(lun).others().await?;
        if others.is_empty() {
            return Ok(());
        }
        let own = format!("the lunfs volume {volume}, whose start was overwritten");
        Err(Error::new(Kind::Corrupt, dispute([own].into_iter().chain(others))))
    }

    /// Searches a LUN whose superblocks name `volume`. `None`: it has no groups of another one.
    pub async fn find_beside(lun: &dyn Lun, volume: VolumeId) -> Result<Option<Traces>> {
        let mut volumes = search_of(lun).volumes().await?;
        volumes.retain(|other| other.id != volume);
        let identity = first_identity(volume);
        let own = format!("the lunfs volume {identity}, whose superblocks may be outdated");
        Ok((!volumes.is_empty()).then(|| Traces { volumes, others: BTreeSet::from([own]) }))
    }

    /// The volume to repair: the one with the ID that was `chosen`, or else the only one.
    pub fn choose(&self, chosen: Option<&str>) -> Result<TracedVolume> {
        let found = match chosen {
            Some(id) => {
                self.volumes.iter().find(|volume| first_identity(volume.id).to_string() == id)
            }
            None => self.only(),
        };
        found.copied().ok_or_else(|| Error::new(Kind::Corrupt, dispute(self.list())))
    }

    fn only(&self) -> Option<&TracedVolume> {
        self.volumes.first().filter(|_| self.volumes.len() == 1 && self.others.is_empty())
    }

    fn list(&self) -> impl Iterator<Item = String> {
        let describe = |TracedVolume { id, group_blocks, headers, .. }: &TracedVolume| {
            let mib = BlockNo((*group_blocks).into()).offset() / MIB;
            let id = first_identity(*id);
            format!("the overwritten lunfs volume {id} ({headers} groups of {mib} MiB were seen)")
        };
        self.volumes.iter().map(describe).chain(self.others.iter().cloned())
    }

    /// What the LUN holds.
    pub fn describe(&self) -> String {
        match self.only() {
            Some(TracedVolume { id, .. }) => format!(
                "the overwritten lunfs volume {}, which `lunfs check --repair` can bring back",
                first_identity(*id)
            ),
            None => Vec::from_iter(self.list()).join("; "),
        }
    }

    /// What has happened, and what to do.
    pub fn advice(&self) -> String {
        let Some(TracedVolume { id, .. }) = self.only() else { return dispute(self.list()) };
        let id = first_identity(*id);
        format!(
            "the lunfs volume {id} is here, but both its superblocks were overwritten, as by a \
             partition or a physical volume. Stop the system that did it, and write nothing: \
             `lunfs check --repair` can bring the volume back"
        )
    }
}

fn dispute(traces: impl Iterator<Item = String>) -> String {
    format!(
        "this device has traces of {}. Nothing was changed. If you meant a partition or another \
         device, name that. A repair destroys all but one volume, so it needs `--volume ID`; with \
         --dry-run it only shows its plan",
        Vec::from_iter(traces).join("; of ")
    )
}

impl<R: AsyncFn(u64, usize) -> Result<Vec<u8>>> Search<R> {
    fn end(&self) -> u64 {
        SEARCH_END.min(self.size / BLOCK as u64)
    }

    async fn all(&self) -> Result<Option<Traces>> {
        if self.end() <= 2 * ALIGN {
            return Ok(None);
        }
        for at in SUPERBLOCK_COPIES {
            match peek_header(&self.bytes(at.offset(), BLOCK).await?) {
                // A newer version has written it.
                Ok(it) if (it.kind, it.address) == (kind::SUPERBLOCK, at.0) => return Ok(None),
                Err(lunfs_format::DecodeError::WrongFormat { .. }) => return Ok(None),
                _ => {}
            }
        }
        let mut volumes = self.volumes().await?;
        if volumes.is_empty() {
            return Ok(None);
        }
        let mut others = self.others().await?;
        // Groups of an earlier volume survive a format, but not its first slot.
        match peek_header(&self.bytes(HEARTBEAT_START.offset(), BLOCK).await?)
            .map(|slot| slot.volume)
        {
            Ok(last) if volumes.iter().any(|volume| volume.id == last) => {
                volumes.retain(|volume| volume.id == last);
            }
            Ok(last) => _ = others.insert(format!("a slot of the lunfs volume {last}")),
            Err(_) => {}
        }
        let limit = self.bytes(INIT_LIMIT_LOCK.offset(), BLOCK).await?;
        for TracedVolume { id, group_blocks, groups_start, .. } in &volumes {
            let groups = Lock::decode(&limit, *id, INIT_LIMIT_LOCK).map_or(0, |lock| lock.payload);
            let blocks = groups.saturating_mul((*group_blocks).into());
            if blocks > (self.size / BLOCK as u64).saturating_sub(groups_start.0) {
                let id = first_identity(*id);
                others.insert(format!("groups of {id} beyond the end of the device"));
            }
        }
        Ok(Some(Traces { volumes, others }))
    }

    async fn volumes(&self) -> Result<Vec<TracedVolume>> {
        let mut volumes: Vec<TracedVolume> = Vec::new();
        for at in (2 * ALIGN + 1..self.end()).step_by(ALIGN as usize).map(BlockNo) {
            let Some(found) = volume_of(&self.bytes(at.offset(), BLOCK).await?, at) else {
                continue;
            };
            match volumes.iter_mut().find(|known| known.id == found.id) {
                Some(known) => known.headers += 1,
                None => volumes.push(found),
            }
        }
        Ok(volumes)
    }

    /// The file systems, and the volumes that begin within the device.
    async fn others(&self) -> Result<BTreeSet<String>> {
        let table = self.bytes(0, 6 * BLOCK).await?;
        // A partition table may be gone. No file of a volume lies before its slots.
        let mut starts = BTreeSet::from_iter((0..HEARTBEAT_START.offset()).step_by(MIB as usize));
        for start in foreign::partition_starts(&table).into_iter().filter(|at| *at < self.size) {
            starts.extend([start, start + MIB]);
        }
        let mut found = BTreeSet::new();
        for start in &starts {
            let signature = foreign::identify(&self.bytes(*start, foreign::HEAD).await?);
            let holder = signature.filter(|signature| !signature.is_container);
            found.extend(holder.map(|holder| format!("{} at {}", holder.name, place(*start))));
        }
        starts.extend((0..BlockNo(self.end()).offset()).step_by(MIB as usize));
        for at in starts {
            if let Ok(header) = peek_header(&self.bytes(at, BLOCK).await?)
                && header.kind == kind::SUPERBLOCK
                && let Some(start @ 1..) =
                    at.checked_sub(header.address.saturating_mul(BLOCK as u64))
            {
                let (id, start) = (first_identity(header.volume), place(start));
                found.insert(format!("the lunfs volume {id}, which begins at {start}"));
            }
        }
        Ok(found)
    }

    /// Fewer at the end of the device.
    async fn bytes(&self, at: u64, len: usize) -> Result<Vec<u8>> {
        let (mut bytes, block) = (Vec::new(), BLOCK as u64);
        let end = (at + len as u64).next_multiple_of(block).min(self.size - self.size % block);
        for start in (at - at % block..end).step_by(MIB as usize) {
            bytes.extend((self.read)(start, MIB.min(end - start) as usize).await?);
        }
        bytes.drain(..bytes.len().min((at % block) as usize));
        bytes.truncate(len);
        Ok(bytes)
    }
}

fn place(at: u64) -> String {
    if at.is_multiple_of(MIB) { format!("{} MiB", at / MIB) } else { format!("byte {at}") }
}

fn volume_of(bytes: &[u8], at: BlockNo) -> Option<TracedVolume> {
    let id = peek_header(bytes).ok()?.volume;
    let group = Group::decode(bytes, id, at).ok()?;
    let start = (at.0 - 1).checked_sub(group.index.checked_mul(group.blocks.into())?)?;
    let (group_blocks, groups_start) = (group.blocks, BlockNo(start));
    (start <= START_MAX).then_some(TracedVolume { id, group_blocks, groups_start, headers: 1 })
}

/// Replaces the error for a LUN without superblocks, if it has traces of a volume.
pub async fn explain(lun: &dyn Lun, error: Error) -> Error {
    if error.kind == Kind::Corrupt
        && let Ok(Some(traces)) = Box::pin(Traces::find(lun)).await
    {
        return Error::new(Kind::Corrupt, traces.advice());
    }
    error
}
