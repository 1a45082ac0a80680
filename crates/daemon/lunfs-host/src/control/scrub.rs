//! Control requests of `lunfs scrub` and `lunfs backup mend`.

use lunfs_api::reply::Done;
use lunfs_api::scrub::{Ancestry, Summary};
use lunfs_core::{DiskVersion, Patch};
use lunfs_format::REPAIRED;
use lunfs_format::xattr::SCRUB_XATTR;

use super::disks::{id, origin_of};
use super::error::Outcome;
use super::server::Server;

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
