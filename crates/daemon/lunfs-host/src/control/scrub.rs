//! Control requests of `lunfs scrub` and `lunfs backup mend`.

use std::collections::BTreeSet;

use lunfs_api::reply::Done;
use lunfs_api::scrub::{Ancestry, Summary};
use lunfs_core::{DiskVersion, FileId, Fork, Kind, Patch, Result};
use lunfs_format::REPAIRED;
use lunfs_format::xattr::SCRUB_XATTR;

use super::disks::{id, origin_of};
use super::error::Outcome;
use super::server::Server;

/// How many of the disks above a fork are examined, in rounds, until one has checksums.
const SIBLINGS: [usize; 4] = [8, 64, 512, 4096];

impl Server {
    pub(super) async fn record_scrub(&self, summary: &Summary) -> Outcome<Done> {
        let value = serde_json::to_vec(summary).expect("a summary is JSON");
        self.watch.damage.set_note(SCRUB_XATTR, Some(&value)).await?;
        Ok(Done)
    }

    pub(super) async fn accept_repair(&self) -> Outcome<Done> {
        self.watch.damage.set_note(REPAIRED, None).await?;
        Ok(Done)
    }

    pub(super) async fn ancestors(
        &self,
        path: &str,
        snapshot: &str,
        origin: &str,
    ) -> Outcome<Ancestry> {
        let (disk, origin) = (self.find_disk(path).await?.id, self.find_disk(origin).await?.id);
        let disks = &self.volume.disks;
        let layers = disks.layers_under(DiskVersion::snapshot(disk, snapshot.as_bytes())).await?;
        let all = disks.snapshots(origin).await?;
        let mut others = Vec::from_iter(all.iter().filter(|other| !layers.contains(&other.layer)));
        if let Some(first) = others.first() {
            let first = DiskVersion::snapshot(origin, &first.name);
            if disk == origin || disks.layers_under(first).await?.last() != layers.last() {
                others.clear();
            }
        }
        let of_layer = |layer| all.iter().filter(move |snapshot| snapshot.layer == layer);
        let ancestors = layers.iter().copied().flat_map(of_layer);
        Ok(Ancestry {
            ancestors: ancestors.map(|snapshot| id(snapshot.origin)).collect(),
            relatives: others.into_iter().map(|snapshot| id(snapshot.origin)).collect(),
            has_other_base: all.iter().all(|snapshot| layers.last() != Some(&snapshot.layer)),
        })
    }

    /// The disks that the layers of a snapshot were made for. Where no checksums cover a shared
    /// layer, as when its template is deleted, some of the other disks above it stand in.
    pub(super) async fn origins(&self, path: &str, snapshot: &str) -> Outcome<Vec<String>> {
        let own = self.find_disk(path).await?.id;
        let layers = self.volume.disks.backing_layers(own, snapshot.as_bytes()).await;
        let layers = layers.map_err(|e| self.with_context(path, e))?;
        let mut disks = Vec::from_iter(layers.iter().filter_map(|layer| layer.made_for));
        for layer in &layers {
            let is_covered = match layer.made_for.zip(layer.snapshot.as_ref()) {
                Some((disk, snapshot)) => self.has_checksums(disk, snapshot).await?,
                None => false,
            };
            match &layer.fork {
                _ if is_covered && layer.made_for != Some(own) => break,
                Some(fork) if !is_covered => disks.extend(self.siblings(fork, own).await?),
                _ => {}
            }
        }
        let mut seen = BTreeSet::from([own]);
        disks.retain(|disk| seen.insert(*disk));
        Ok(self.disk_paths(&disks).await?)
    }

    /// Some of the other disks above a fork that have checksums.
    async fn siblings(&self, fork: &Fork, own: FileId) -> Result<Vec<FileId>> {
        let mut found = Vec::new();
        for max in SIBLINGS {
            let above = self.volume.disks.disks_above(fork, max).await?;
            for disk in above.iter().copied().filter(|disk| *disk != own) {
                match self.has_any_checksums(disk).await {
                    // A deleted or damaged disk must not stop the backups of the others.
                    Err(e) if matches!(e.kind, Kind::NotFound | Kind::Stale | Kind::Corrupt) => {}
                    has_any => found.extend(has_any?.then_some(disk)),
                }
            }
            if !found.is_empty() || above.len() < max {
                break;
            }
        }
        found.truncate(SIBLINGS[0]);
        Ok(found)
    }

    async fn has_any_checksums(&self, disk: FileId) -> Result<bool> {
        for snapshot in self.volume.disks.snapshots(disk).await? {
            if self.has_checksums(disk, &snapshot).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) async fn mend(
        &self,
        path: &str,
        snapshot: &str,
        origin: &str,
        at: u64,
        data: &[u8],
    ) -> Outcome<Vec<String>> {
        let (disk, origin) = (self.find_disk(path).await?.id, origin_of(origin)?);
        let patch = Patch { disk, snapshot: snapshot.as_bytes(), origin, at, data };
        let changed = self.volume.disks.mend(patch).await;
        Ok(changed.map_err(|e| self.with_context(path, e))?.into_iter().map(id).collect())
    }
}
