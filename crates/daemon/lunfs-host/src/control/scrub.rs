//! Control requests of `lunfs scrub` and `lunfs backup mend`.

use lunfs_api::reply::Done;
use lunfs_api::scrub::Summary;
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
    ) -> Outcome<Vec<String>> {
        let version = DiskVersion::snapshot(self.find_disk(path).await?.id, snapshot.as_bytes());
        let layers = self.volume.disks.layers_under(version).await?;
        let all = self.volume.disks.snapshots(self.find_disk(origin).await?.id).await?;
        let of_layer = |layer| all.iter().filter(move |snapshot| snapshot.layer == layer);
        Ok(layers.into_iter().flat_map(of_layer).map(|snapshot| id(snapshot.origin)).collect())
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
