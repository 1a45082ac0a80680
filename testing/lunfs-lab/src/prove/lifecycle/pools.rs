//! The steps of a pool of both volumes, and moves under the client of a file export.
//!
//! The members are `a0` and `b0`, so only host 0 has a worker.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use super::model::{Disk, Lives};
use crate::prove::writer::Rng;

const SECTOR: usize = 512;

pub fn other(volume: &str) -> &'static str {
    if volume == "a" { "b" } else { "a" }
}

/// Writes and reads sectors, without a flush, and returns what the file must hold.
fn write_until(
    is_done: &AtomicBool,
    file: &File,
    mut bytes: Vec<u8>,
    seed: u64,
) -> Result<Vec<u8>> {
    let (mut rng, mut found) = (Rng(seed | 1), [0; SECTOR]);
    while !is_done.load(Relaxed) {
        let [at, other] =
            [(); 2].map(|()| rng.below((bytes.len() / SECTOR) as u64) as usize * SECTOR);
        bytes[at..][..SECTOR].copy_from_slice(&rng.bytes(SECTOR as u64));
        file.write_all_at(&bytes[at..][..SECTOR], at as u64)?;
        file.read_exact_at(&mut found, other as u64)?;
        ensure!(found == bytes[other..][..SECTOR], "the client reads other data at {other}");
        std::thread::sleep(Duration::from_millis(3));
    }
    Ok(file.sync_all().map(|()| bytes)?)
}

impl Lives {
    /// Sometimes runs a line and kills it.
    pub fn may_kill(&mut self, line: &str, longest_ms: u64) -> Result<()> {
        let after = Duration::from_millis(self.rng.below(longest_ms));
        if self.one_in(2) { self.site.interrupt(line, after, None) } else { Ok(()) }
    }

    /// Runs a move unless it has ended. Outside the pool it may leave a link, which is removed.
    pub fn complete_move(&mut self, line: &str, from: &str) -> Result<()> {
        if self.site.path(from).symlink_metadata().is_ok_and(|it| it.is_file()) {
            self.site.ok(line)?;
        }
        if self.site.path(from).is_symlink() {
            ensure!(!self.is_pooled, "{from} is a link, and so duplicates a name");
            self.site.ok(&format!("rm {from}; sync {}", &from[..2]))?;
        }
        Ok(())
    }

    pub fn toggle_pool(&mut self) -> Result<()> {
        self.is_pooled = !self.is_pooled;
        if !self.is_pooled {
            return self.site.ok("lunfs pool remove --force a0 b0");
        }
        self.may_kill("lunfs pool create p a0 b0", 300)?;
        self.site.ok("lunfs pool create p a0 b0")
    }

    /// Any spelling of the path of an existing disk, such as `a0/n1`. Only host 0 has the pool.
    pub fn spelled(&mut self, path: &str) -> String {
        let (mount, name) = path.split_at(2);
        let roots = match mount.ends_with('0') {
            true if self.is_pooled => &["a0", "b0", "/@p", "/run/lunfs-disks/@p"][..],
            _ => &[mount],
        };
        format!("{}{name}", roots[self.below(roots.len())])
    }

    /// Any name of a disk on either host, for the commands of lunfs.
    pub fn name(&mut self, disk: &Disk) -> String {
        let path = self.path(disk);
        self.spelled(&path)
    }

    /// Fails unless a name of a disk leads to it, and is taken on the other member.
    pub fn compare_name(&mut self, Disk { volume, name, .. }: &Disk) -> Result<()> {
        let root = ["/@p", "a0", "b0"][self.below(3)];
        self.site.ok(&format!("[ $(lunfs pool locate {root}/{name}) -ef {volume}0/{name} ]"))?;
        let twin = format!("lunfs disk create {}{}/{name} --size 1M", other(volume), self.below(2));
        if self.one_in(8) { self.site.expect(false, &twin).map(drop) } else { Ok(()) }
    }

    /// Runs `work` while a client writes the disk through a file export, if it admits one.
    pub fn under_client(
        &mut self,
        disk: &mut Disk,
        work: impl FnOnce(&mut Lives) -> Result<()>,
    ) -> Result<()> {
        if !disk.is_idle() || disk.image.is_shared {
            return work(self);
        }
        let line = format!("lunfs export file {}0/{} --format raw", disk.volume, disk.name);
        let path = self.site.json(&line)?["socket"].as_str().unwrap_or_default().to_owned();
        let file = File::options().read(true).write(true).open(&path)?;
        let (is_done, bytes, seed) =
            (AtomicBool::new(false), disk.image.bytes.to_vec(), self.rng.0);
        let written = std::thread::scope(|scope| {
            let client = scope.spawn(|| write_until(&is_done, &file, bytes, seed));
            // A failed move may leave the client waiting.
            let end = format!("lunfs unexport --force {path}");
            let worked = work(self).inspect_err(|_| drop(self.site.run(&end)));
            is_done.store(true, Relaxed);
            worked.and(client.join().map_err(|_| anyhow!("the client has panicked"))?)
        });
        drop(file);
        disk.image.bytes = Rc::new(written?);
        self.site.ok(&format!("lunfs unexport --force {path}"))
    }

    pub fn relocate_under_client(&mut self, disk: &mut Disk) -> Result<()> {
        self.stop_guest(disk)?;
        let (from, volume) = (format!("{}0/{}", disk.volume, disk.name), other(disk.volume));
        let name = self.spelled(&from);
        let line = format!("lunfs disk move {name} {volume}0");
        self.under_client(disk, |lives| {
            lives.may_kill(&line, 1000)?;
            if lives.one_in(2) {
                lives.site.ok("lunfs pool work")?;
            }
            lives.complete_move(&line, &from)
        })?;
        disk.volume = volume;
        self.compare_snapshots(disk)
    }
}
