//! A year of nightly snapshots with retention, beside rollbacks, clones and crashes.
//!
//! The model knows nothing of layers. It has the last write of each block in each disk and
//! snapshot, and the volume may hold each such write once.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use lunfs_core::{
    Access, DiskStatus, DiskVersion, Fallocate, Figures, FileId, FileKind, NewFile, Volume,
};
use lunfs_sim::lun::faults::SECOND;
use lunfs_sim::rng::SeededRng;
use lunfs_sim::script::{Host, Sim};

const BLOCK: u64 = 4096;
const BLOCKS: u64 = 1024;
const DISKS_MAX: usize = 4;
/// Nodes of snapshot tables and orphan lists, which belong to no figure.
const SLACK: u64 = 3;

/// The number of the last write of each block; zero after a trim.
type Version = Vec<u32>;

struct Disk {
    name: String,
    id: FileId,
    /// The host whose guest has it open.
    host: Host,
    now: Version,
    /// By night.
    snapshots: BTreeMap<u64, Version>,
}

struct Year {
    sim: Sim,
    rng: SeededRng,
    hosts: [Host; 2],
    disks: Vec<Disk>,
    writes: u32,
    /// The free blocks without any disk.
    empty: u64,
}

fn new_file() -> NewFile {
    NewFile {
        kind: FileKind::File,
        mode: 0o600,
        umask: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Vec::new(),
    }
}

fn bytes(version: &[u32]) -> Vec<u8> {
    let blocks: Vec<_> = version.iter().map(|write| write.to_le_bytes().repeat(1024)).collect();
    blocks.concat()
}

/// Seven daily snapshots, three weekly ones and two monthly ones.
fn is_retained(night: u64, today: u64) -> bool {
    [(1, 7), (7, 3), (30, 2)]
        .iter()
        .any(|(every, count)| night.is_multiple_of(*every) && today - night < every * count)
}

impl Year {
    fn on<T: 'static>(
        &self,
        host: Host,
        act: impl AsyncFnOnce(&Volume) -> lunfs_core::Result<T> + 'static,
    ) -> T {
        self.sim
            .with(host, async move |volume: Rc<Volume>| act(&volume).await)
            .expect("it succeeds")
    }

    fn any_host(&self) -> Host {
        *self.rng.pick(&self.hosts)
    }

    fn start_guest(&self, Disk { id, host, .. }: &Disk) {
        let id = *id;
        self.on(*host, async move |v| v.files.open(id, Access::Write).await);
        self.on(*host, async move |v| v.disks.acquire_disk(id, None).await);
    }

    fn stop_guest(&self, Disk { id, host, .. }: &Disk) {
        let id = *id;
        self.on(*host, async move |v| {
            v.files.close(id, Access::Write);
            Ok(())
        });
        self.sim.run_for(SECOND);
    }

    fn add_disk(&mut self, name: String, id: FileId, now: Version) {
        let disk = Disk { name, id, host: self.any_host(), now, snapshots: BTreeMap::new() };
        self.start_guest(&disk);
        self.disks.push(disk);
    }

    fn change(&mut self, at: usize, first: u64, count: u64, is_trim: bool) {
        self.writes += 1;
        let Disk { id, host, .. } = self.disks[at];
        let blocks = &mut self.disks[at].now[first as usize..][..count as usize];
        blocks.fill(if is_trim { 0 } else { self.writes });
        let data = bytes(blocks);
        self.on(host, async move |v| match is_trim {
            true => v.data.fallocate(id, first * BLOCK, count * BLOCK, Fallocate::PunchHole).await,
            false => v.data.write(id, first * BLOCK, data).await,
        });
    }

    fn work_and_snapshot(&mut self, at: usize, night: u64) {
        for _ in 0..12 {
            self.change(at, self.rng.below(BLOCKS), 1, false);
        }
        if self.rng.percent(30) {
            self.change(at, self.rng.below(BLOCKS / 64) * 64, 64, false);
        }
        if self.rng.percent(20) {
            self.change(at, self.rng.below(BLOCKS - 40), self.rng.between(1, 40), true);
        }
        let id = self.disks[at].id;
        self.on(self.any_host(), async move |v| {
            v.disks.snapshot(id, night.to_string().as_bytes()).await
        });
        let disk = &mut self.disks[at];
        disk.snapshots.insert(night, disk.now.clone());
    }

    fn any_snapshot(&self, at: usize) -> Option<(u64, Version)> {
        let all = &self.disks[at].snapshots;
        all.iter().nth(self.rng.index(all.len().max(1))).map(|(night, it)| (*night, it.clone()))
    }

    fn roll_back(&mut self, at: usize) {
        let Some((night, version)) = self.any_snapshot(at) else { return };
        let disk @ Disk { id, .. } = &self.disks[at];
        let id = *id;
        self.stop_guest(disk);
        self.on(disk.host, async move |v| v.disks.rollback(id, night.to_string().as_bytes()).await);
        self.start_guest(disk);
        self.disks[at].now = version;
    }

    fn clone_disk(&mut self, at: usize, name: String) {
        let snapshot = self.any_snapshot(at).filter(|_| self.rng.percent(70));
        let (source, new) = (self.disks[at].id, name.clone());
        let from = snapshot.as_ref().map(|(night, _)| night.to_string());
        let id = self.on(self.any_host(), async move |v| {
            let id = v
                .disks
                .clone_disk(
                    DiskVersion { disk: source, snapshot: from.as_ref().map(String::as_bytes) },
                    v.root(),
                    new.as_bytes(),
                    new_file(),
                )
                .await?
                .id;
            v.disks.publish(id).await.map(|()| id)
        });
        let now = snapshot.map_or_else(|| self.disks[at].now.clone(), |(_, version)| version);
        self.add_disk(name, id, now);
    }

    fn delete_snapshot(&mut self, at: usize, night: u64, host: Host) {
        let id = self.disks[at].id;
        self.on(host, async move |v| {
            v.disks.delete_snapshot(id, night.to_string().as_bytes()).await
        });
        self.disks[at].snapshots.remove(&night);
    }

    /// Kills a host in the middle of its merges, after all changes are durable.
    fn crash(&self) {
        self.hosts.iter().for_each(|host| self.on(*host, async |v| v.sync().await));
        let (victim, merged) =
            (self.any_host(), |host| self.sim.volume(host).counters().merges_copied);
        let (before, until) = (merged(victim), self.sim.now() + 6 * SECOND);
        self.sim.run_until(|sim| merged(victim) > before || sim.now() > until);
        self.sim.run_for(self.rng.below(SECOND / 100));
        self.sim.crash(victim);
        self.sim.begin(victim);
        self.disks
            .iter()
            .filter(|disk| disk.host == victim)
            .for_each(|disk| self.start_guest(disk));
    }

    fn status(&self, disk: &Disk) -> DiskStatus {
        let id = disk.id;
        let status = self
            .on(self.any_host(), async move |v| v.disks.disk_status(id, Figures::All, &[]).await);
        status.expect("it is a disk")
    }

    /// Waits for the work in the background, and returns the used blocks.
    fn settled(&self) -> u64 {
        let (mut last, until) = (None, self.sim.now() + 600 * SECOND);
        loop {
            self.sim.run_for(12 * SECOND);
            let used = self
                .empty
                .saturating_sub(self.on(self.hosts[0], async |v| v.store.space().await).free);
            if last.replace(used) == Some(used) {
                return used;
            }
            assert!(self.sim.now() < until, "the used space keeps changing");
        }
    }

    fn merge_all(&self) {
        for Disk { id, host, .. } in &self.disks {
            let id = *id;
            self.on(*host, async move |v| {
                v.disks.start_merge(id, Rc::default())?.ended.await.expect("it ends")
            });
        }
    }

    fn readable(&self) -> u64 {
        let versions =
            self.disks.iter().flat_map(|disk| disk.snapshots.values().chain([&disk.now]));
        let writes = versions.flat_map(|version| version.iter().enumerate());
        writes.filter(|(_, write)| **write != 0).collect::<BTreeSet<_>>().len() as u64
    }

    /// Deletes a snapshot or a disk, and compares its figure with the model and with the effect.
    fn check_deletion(&mut self, at: usize, night: u64) {
        self.merge_all();
        let (used, readable, status) =
            (self.settled(), self.readable(), self.status(&self.disks[at]));
        assert!(
            (readable..=readable + readable / 10).contains(&used),
            "night {night}: {used} for {readable}"
        );
        assert_eq!(status.space.freeing, Some(0), "night {night}");
        let reads = self.disks[at].now.iter().filter(|write| **write != 0).count() as u64;
        assert!(
            status.space.referenced.is_some_and(|it| it.abs_diff(reads) <= reads / 20),
            "night {night}: {status:?} for {reads}"
        );
        let (least, most) = match self.any_snapshot(at) {
            Some((night, _)) if self.disks.len() < 3 || self.rng.percent(80) => {
                self.delete_snapshot(at, night, self.disks[at].host);
                let found =
                    status.snapshots.iter().find(|(it, _)| it.name == night.to_string().as_bytes());
                let space = found.expect("it is listed").1;
                (space.freed_min, space.freed_max.expect("it is known"))
            }
            _ => {
                let disk = self.disks.remove(at);
                self.stop_guest(&disk);
                self.on(disk.host, async move |v| {
                    v.dirs.unlink(v.root(), disk.name.as_bytes()).await
                });
                // Its inode and its top's, and those of the forks that end with it.
                let figure = status.blocks + status.space.kept + 4;
                (figure, figure + 16)
            }
        };
        self.sim.run_for(70 * SECOND);
        let (freed, unreadable) = (used - self.settled(), readable - self.readable());
        let case = format!(
            "night {night}: {least} to {most} shown, {freed} freed, {unreadable} in the model"
        );
        assert!((least..=most + 2 * SLACK).contains(&(freed + SLACK)), "{case}");
        assert!(least.abs_diff(unreadable) <= unreadable / 10 + 32, "{case}");
    }

    fn check_contents(&self, Disk { id, host, now, snapshots, .. }: &Disk) {
        assert!(self.sim.read(*host, *id, 0..BLOCKS * BLOCK) == bytes(now));
        for (night, version) in snapshots {
            let (id, name, len) = (*id, night.to_string(), (BLOCKS * BLOCK) as usize);
            let found = self
                .on(*host, async move |v| v.disks.read_snapshot(id, name.as_bytes(), 0, len).await);
            assert!(found == bytes(version), "snapshot {night}");
        }
    }

    fn pass(&mut self, night: u64) {
        for at in 0..self.disks.len() {
            self.work_and_snapshot(at, night);
            let expired = self.disks[at].snapshots.keys().filter(|it| !is_retained(**it, night));
            for expired in expired.copied().collect::<Vec<_>>() {
                self.delete_snapshot(at, expired, self.any_host());
            }
        }
        let at = self.rng.index(self.disks.len());
        match self.rng.below(100) {
            0..10 => self.roll_back(at),
            10..20 if self.disks.len() < DISKS_MAX => self.clone_disk(at, format!("clone{night}")),
            20..25 => self.crash(),
            _ => self.sim.run_for(self.rng.below(10 * SECOND)),
        }
        if night.is_multiple_of(5) {
            self.check_deletion(at, night);
        }
        if night.is_multiple_of(30) {
            self.disks.iter().for_each(|disk| self.check_contents(disk));
        }
    }
}

#[test]
fn used_space_and_shown_figures_follow_what_is_readable() {
    let sim = Sim::named("used_space_and_shown_figures_follow_what_is_readable");
    let ([a, b, spare], rng) = (sim.hosts(), SeededRng::new(sim.seed()));
    // A host that restarts after a crash then finds a journal.
    sim.unmount(spare);
    let hosts = [a, b];
    let mut year = Year { sim, rng, hosts, disks: Vec::new(), writes: 0, empty: 0 };
    year.empty = year.on(hosts[0], async |v| v.store.space().await).free;
    let disk = year.on(hosts[0], async |v| {
        v.disks.create_disk(v.root(), b"vm", new_file(), BLOCKS * BLOCK).await
    });
    year.add_disk("vm".into(), disk.id, vec![0; BLOCKS as usize]);
    year.change(0, 0, BLOCKS, false);
    (1..=365).for_each(|night| year.pass(night));
    year.disks.iter().for_each(|disk| year.check_contents(disk));
    year.sim.check();
}
