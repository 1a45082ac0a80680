//! Pairs of disks that one worker per host writes alternately, like a database's log and tables,
//! and that any worker snapshots together.
//!
//! A number reaches the second disk only after it is durable in the first. A joint snapshot
//! therefore never has a smaller number in the first.

use lunfs_core::{Access, FileId};

use super::{Next, Worker};

/// Two disks, the first one written first.
pub type Pair = [FileId; 2];

impl Worker {
    /// Writes its own pair, or freezes any.
    pub(super) async fn use_pairs(&self) -> Next {
        let is_writer = self.world.workers_of(self.process.host).first() == Some(&self.index);
        if is_writer && self.rng.percent(50) {
            return self.write_pair().await;
        }
        let host = self.rng.below(self.fixture.pairs.len().max(1) as u64);
        let host = usize::try_from(host).unwrap_or(0);
        match self.fixture.pairs.get(host) {
            Some(pair) => self.freeze_pair(host, *pair).await,
            None => Next::Continue,
        }
    }

    async fn write_pair(&self) -> Next {
        let Some(pair) = self.fixture.pairs.get(self.process.host).copied() else {
            return Next::Continue;
        };
        for disk in pair {
            if let Err(error) = self.volume.files.open(disk, Access::Write).await {
                return self.check_error("open", &error);
            }
        }
        let mut next = Next::Continue;
        for _ in 0..self.rng.between(1, 8) {
            next = self.write_number(pair).await;
            if let Next::Stop = next {
                return next;
            }
            self.rest().await;
        }
        pair.iter().for_each(|disk| self.volume.files.close(*disk, Access::Write));
        next
    }

    async fn write_number(&self, pair: Pair) -> Next {
        let number = self.world.model.tick();
        let _step = self.world.progress.begin(self.owner, "a number in two disks");
        for disk in pair {
            let written = async {
                self.volume.data.write(disk, 0, number.to_le_bytes().to_vec()).await?;
                self.volume.data.fsync(disk).await
            };
            if let Err(error) = written.await {
                return self.check_error("a number in two disks", &error);
            }
        }
        self.world.model.count_pair(self.process.host, number);
        self.done()
    }

    async fn freeze_pair(&self, host: usize, pair: Pair) -> Next {
        let name = format!("{}-{}", self.index, self.world.model.tick());
        let before = self.world.model.counted_pair(host);
        let step = self.world.progress.begin(self.owner, "snapshot_all");
        self.log(|| format!("worker {} freezes pair {host} as {name}", self.index));
        let all = pair.map(|disk| (disk, name.as_bytes()));
        if let Err(error) = self.volume.disks.snapshot_all(&all).await {
            return self.check_error("snapshot_all", &error);
        }
        drop(step);
        let mut found = [0; 2];
        for (disk, found) in pair.iter().zip(&mut found) {
            let _step = self.world.progress.begin(self.owner, "read_snapshot");
            match self.volume.disks.read_snapshot(*disk, name.as_bytes(), 0, 8).await {
                Ok(bytes) => *found = bytes.try_into().map_or(0, u64::from_le_bytes),
                Err(error) => return self.check_error("read_snapshot", &error),
            }
        }
        self.world.count(|stats| stats.joint_snapshots += 1);
        if found[0] < found[1] || found[1] < before {
            let text = format!(
                "snapshots {name} of pair {host} have {found:?}: no instant had that, and \
                 {before} was acknowledged before"
            );
            self.world.findings.add(self.owner, text);
        }
        for disk in pair {
            let _step = self.world.progress.begin(self.owner, "delete_snapshot");
            if let Err(error) = self.volume.disks.delete_snapshot(disk, name.as_bytes()).await {
                return self.check_error("delete_snapshot", &error);
            }
        }
        self.done()
    }
}
