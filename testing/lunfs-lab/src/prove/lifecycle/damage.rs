//! The step in which the storage changes a snapshot that has checksums.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::rc::Rc;

use anyhow::{Context, Result, ensure};
use lunfs_harness::stderr_of;
use serde_json::Value;

use super::model::{Disk, Lives};

const SECTOR: usize = 512;

impl Lives {
    /// The first reader must notice the flip, and all later ones be refused until it is mended.
    pub fn flip_bit(&mut self, disk: &mut Disk) -> Result<()> {
        if disk.is_replica {
            return Ok(());
        }
        self.stop_guest(disk)?;
        self.fill(disk)?;
        // New data, which no clone shares.
        let path = format!("{}0/{}", disk.volume, disk.name);
        let at = self.below(disk.image.bytes.len() / SECTOR) * SECTOR;
        let data = self.rng.bytes(SECTOR as u64);
        File::options().write(true).open(self.site.path(&path))?.write_all_at(&data, at as u64)?;
        Rc::make_mut(&mut disk.image.bytes)[at..][..SECTOR].copy_from_slice(&data);
        self.snapshot(disk)?;
        let (name, _) = disk.snapshots.last().context("no snapshot")?;
        let snapshot = format!("{path}@{name}");
        let first_readers = [format!("scrub {}1", disk.volume), format!("send {snapshot}")];
        let first_reader = &first_readers[self.below(2)];
        self.site.ok(&format!("lunfs {first_reader} >/dev/null"))?;
        self.back_up(disk)?;
        self.site.ok(&format!("lunfs disk merge {path}"))?;
        self.flip_on_lun(disk, &snapshot, at)?;
        self.try_exits(disk, &path, &snapshot)?;
        self.site.ok(&format!("lunfs backup mend {path}"))?;
        self.compare_snapshots(disk)
    }

    fn flip_on_lun(&mut self, disk: &Disk, snapshot: &str, at: usize) -> Result<()> {
        let map = self.site.json(&format!("lunfs disk map {snapshot}"))?;
        let place = |run: &Value| {
            Some((at as u64).checked_sub(run["start"].as_u64()?)? + run["offset"].as_u64()?)
        };
        let place = map["map"].as_array().into_iter().flatten().rev().find_map(place);
        let lun =
            File::options().write(true).open(self.site.path(&format!("{}.img", disk.volume)))?;
        let flipped = disk.image.bytes[at] ^ 1 << self.below(8);
        lun.write_all_at(&[flipped], place.context("it is not mapped")?)?;
        Ok(lun.sync_data()?)
    }

    fn try_exits(&mut self, disk: &Disk, path: &str, snapshot: &str) -> Result<()> {
        // A pool has each name only once.
        let to = format!("{}0/{}-copy", if disk.volume == "a" { "b" } else { "a" }, disk.name);
        let readers = [
            format!("disk copy {snapshot} {to}"),
            format!("disk copy {path} {to}"),
            format!("disk copy --snapshots {path} {to}"),
            format!("disk move {path} {to}"),
            format!("send {snapshot} | lunfs receive {to}"),
            format!("send {path} | lunfs receive {to}"),
            format!("backup create --full {path}"),
        ];
        let others = [
            format!("snapshot delete {snapshot}"),
            format!("clone {path} {path}-clone"),
            format!("disk copy --instant {snapshot} {to}"),
            format!("backup create {path}"),
        ];
        let [first, second] = [(); 2].map(|()| &readers[self.below(readers.len())]);
        for line in [first, second, &others[self.below(others.len())]] {
            let output = self.site.run(&format!("lunfs {line}"))?;
            let said = stderr_of(&output);
            ensure!(!output.status.success() && said.contains("is damaged"), "`{line}`: {said}");
            ensure!(!self.site.path(&to).exists(), "`{line}` has made a copy");
            self.site.refusals += 1;
            self.site.ok(&format!("test ! -e {to}.partial || lunfs disk delete {to}.partial"))?;
        }
        Ok(())
    }
}
