//! The steps within one volume, and those of guests and daemons.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use lunfs_harness::nbd::{self, Client};
use lunfs_harness::stderr_of;
use rustix::fs::{FallocateFlags, fallocate};

use super::model::{Disk, Guest, Image, Lives};

const SECTOR: usize = 512;
const SIZE_MAX: usize = 6 << 20;
const SNAPSHOTS_MAX: usize = 5;

impl Lives {
    fn size(&mut self) -> usize {
        (64 + self.below(SIZE_MAX / SECTOR)) * SECTOR
    }

    /// A command that a guest refuses waits a second for its end, so few are tried.
    pub fn spares(&mut self, disk: &Disk) -> bool {
        disk.guest.is_some() && !self.one_in(5)
    }

    pub fn create(&mut self) -> Result<()> {
        let (size, way) = (self.size(), self.below(5));
        let bytes = Rc::new(if way < 3 { vec![0; size] } else { self.rng.bytes(size as u64) });
        fs::write(self.site.path("image"), &*bytes)?;
        let disk = self.new_disk(Image { bytes, is_thick: way < 2, ..Image::default() });
        let path = self.path(&disk);
        self.site.ok(&match ["lazy", "eager", "thin"].get(way) {
            Some(format) => format!("lunfs disk create {path} --size {size} --format {format}"),
            None if way == 3 => format!("lunfs disk create {path} --from image --from-format raw"),
            None => format!("install -m 600 image {path}; lunfs disk convert {path} --format raw"),
        })?;
        self.add(disk)
    }

    /// Writes and trims a few ranges.
    pub fn write(&mut self, disk: &mut Disk) -> Result<()> {
        let path = self.path(disk);
        if disk.is_replica {
            return self.site.expect(false, &format!("echo 1<>{path}")).map(drop);
        }
        let open = || File::options().write(true).open(self.site.path(&path));
        let file = disk.guest.is_none().then(open).transpose()?;
        for _ in 0..=self.below(8) {
            let (size, longest) = (disk.image.bytes.len(), [8, 64, 3000][self.below(3)]);
            let at = self.below(size / SECTOR) * SECTOR;
            let (len, is_trim) =
                ((size - at).min((1 + self.below(longest)) * SECTOR), self.one_in(5));
            let data = if is_trim { vec![0; len] } else { self.rng.bytes(len as u64) };
            Rc::make_mut(&mut disk.image.bytes)[at..][..len].copy_from_slice(&data);
            let (at, hole) = (at as u64, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE);
            match (&file, &mut disk.guest) {
                (Some(file), _) if is_trim => fallocate(file, hole, at, len as u64)?,
                (Some(file), _) => file.write_all_at(&data, at)?,
                (None, Some(Guest { client, .. })) => {
                    let (kind, payload) =
                        if is_trim { (nbd::WRITE_ZEROES, &[][..]) } else { (nbd::WRITE, &*data) };
                    let done = client.execute(kind, 0, at, len.try_into()?, payload);
                    done.map_err(|code| anyhow!("a write to {path} fails with {code}"))?;
                }
                (None, None) => unreachable!("the file is open"),
            }
        }
        Ok(file.iter().try_for_each(File::sync_all)?)
    }

    pub fn toggle_guest(&mut self, disk: &mut Disk) -> Result<()> {
        if disk.guest.is_some() {
            return self.stop_guest(disk);
        }
        let host = self.below(2);
        self.connect(disk, host)
    }

    /// Connects a guest, or connects it again.
    pub fn connect(&mut self, disk: &mut Disk, host: usize) -> Result<()> {
        let (mount, socket) = (format!("{}{host}", disk.volume), disk.socket());
        disk.guest = None;
        let export = format!("lunfs export nbd {mount}/{} --socket {socket}", disk.name);
        let line = format!("[[ $(lunfs export list {mount}) = *{socket}* ]] || {export}");
        if self.site.expect(!disk.is_replica, &line)? {
            disk.guest = Some(Guest { host, client: Client::connect(socket.as_ref()) });
        }
        Ok(())
    }

    pub fn stop_guest(&mut self, disk: &mut Disk) -> Result<()> {
        let Some(Guest { mut client, .. }) = disk.guest.take() else { return Ok(()) };
        ensure!(client.execute(nbd::FLUSH, 0, 0, 0, &[]).is_ok(), "a flush fails");
        drop(client);
        self.site.ok(&format!("lunfs unexport --force {}", disk.socket()))
    }

    pub fn snapshot(&mut self, disk: &mut Disk) -> Result<()> {
        if disk.snapshots.len() >= SNAPSHOTS_MAX {
            self.delete_snapshot(disk)?;
        }
        let (path, name) = (self.name(disk), self.new_name());
        if self.site.expect(!disk.is_replica, &format!("lunfs snapshot create {path}@{name}"))? {
            disk.snapshots.push((name, disk.image.bytes.clone()));
        }
        Ok(())
    }

    /// The number and the path of a snapshot, if the disk has any.
    pub fn any_snapshot(&mut self, disk: &Disk) -> Option<(usize, String)> {
        let at = (!disk.snapshots.is_empty()).then(|| self.below(disk.snapshots.len()))?;
        Some((at, format!("{}@{}", self.path(disk), disk.snapshots[at].0)))
    }

    pub fn delete_snapshot(&mut self, disk: &mut Disk) -> Result<()> {
        let Some((at, path)) = self.any_snapshot(disk) else { return Ok(()) };
        let is_needed = disk.is_replica && at + 1 == disk.snapshots.len();
        if self.site.expect(!is_needed, &format!("lunfs snapshot delete {path}"))? {
            disk.snapshots.remove(at);
        }
        Ok(())
    }

    pub fn prune(&mut self, disk: &mut Disk) -> Result<()> {
        let kept = self.below(3);
        self.prune_to(disk, kept)
    }

    pub fn prune_to(&mut self, disk: &mut Disk, kept: usize) -> Result<()> {
        let path = self.name(disk);
        disk.snapshots
            .drain(..disk.snapshots.len().saturating_sub(kept.max(disk.is_replica.into())));
        self.site.ok(&format!("lunfs snapshot prune {path} --keep-last {kept}"))
    }

    pub fn roll_back(&mut self, disk: &mut Disk) -> Result<()> {
        let Some((at, path)) = self.any_snapshot(disk).filter(|_| !self.spares(disk)) else {
            return Ok(());
        };
        if self.site.expect(disk.is_idle(), &format!("lunfs snapshot rollback {path}"))? {
            disk.image.bytes = disk.snapshots[at].1.clone();
        }
        Ok(())
    }

    pub fn resize(&mut self, disk: &mut Disk) -> Result<()> {
        let (path, size) = (self.name(disk), self.size());
        if self
            .site
            .expect(!disk.is_replica, &format!("lunfs disk resize {path} {size} --shrink"))?
        {
            Rc::make_mut(&mut disk.image.bytes).resize(size, 0);
        }
        // NBD tells the size only once.
        self.reconnect(disk)
    }

    pub fn reconnect(&mut self, disk: &mut Disk) -> Result<()> {
        disk.guest.as_ref().map(|guest| guest.host).map_or(Ok(()), |host| self.connect(disk, host))
    }

    /// The path of the disk or of a snapshot, the snapshots up to it, and its contents.
    pub fn any_version(&mut self, disk: &Disk) -> (String, usize, Rc<Vec<u8>>) {
        match self.any_snapshot(disk).filter(|_| disk.is_replica || self.one_in(2)) {
            Some((at, path)) => (path, at + 1, disk.snapshots[at].1.clone()),
            None => (self.path(disk), disk.snapshots.len(), disk.image.bytes.clone()),
        }
    }

    pub fn clone_disk(&mut self, disk: &mut Disk) -> Result<()> {
        self.fill(disk)?;
        let (from, _, bytes) = self.any_version(disk);
        let new =
            Disk { volume: disk.volume, ..self.new_disk(Image { bytes, ..Image::default() }) };
        self.site.ok(&format!("lunfs clone {from} {}/{}", &from[..2], new.name))?;
        self.add(new)
    }

    pub fn rename(&mut self, disk: &mut Disk) -> Result<()> {
        let (path, name) = (self.path(disk), self.new_name());
        let line = format!("mv {path} {0}/{name}; sync {0}", &path[..2]);
        if !self.spares(disk) && self.site.expect(disk.guest.is_none(), &line)? {
            disk.name = name;
        }
        Ok(())
    }

    pub fn delete(&mut self, disk: &mut Disk) -> Result<()> {
        let path = self.path(disk);
        let is_plain_rm = self.below(2) == 0 && disk.snapshots.is_empty() && !disk.is_replica;
        let command = if is_plain_rm { "rm" } else { "lunfs disk delete" };
        let line = format!("{command} {path}; sync {}", &path[..2]);
        disk.is_deleted = !self.spares(disk) && self.site.expect(disk.guest.is_none(), &line)?;
        Ok(())
    }

    pub fn change_trait(&mut self, disk: &mut Disk) -> Result<()> {
        let (path, is_admitted, image) = (self.local_path(disk), !disk.is_replica, &mut disk.image);
        match self.below(3) {
            0 if is_admitted => {
                image.owner = self.below(3).try_into()?;
                self.site.ok(&format!("chown {} {path}; sync {path}", image.owner))?;
            }
            1 => {
                let off = if image.is_shared { "--undo" } else { "" };
                image.is_shared ^=
                    self.site.expect(is_admitted, &format!("lunfs disk share {path} {off}"))?;
            }
            _ => {
                let way = if image.is_thick { "thin" } else { "thick" };
                image.is_thick ^=
                    self.site.expect(is_admitted, &format!("lunfs disk provision {path} {way}"))?;
            }
        }
        Ok(())
    }

    pub fn fill(&mut self, disk: &Disk) -> Result<()> {
        let path = self.local_path(disk);
        self.site.ok(&format!("lunfs disk fill --full-speed {path}"))
    }

    pub fn merge_or_fill(&mut self, disk: &mut Disk) -> Result<()> {
        let path = self.local_path(disk);
        if self.one_in(2) {
            self.fill(disk)
        } else {
            self.site.ok(&format!("lunfs disk merge {path}"))
        }
    }

    /// Restarts or kills a daemon.
    pub fn replace_daemon(&mut self, disk: &mut Disk) -> Result<()> {
        let mount = &self.path(disk)[..2];
        self.await_releases()?;
        if self.one_in(2) {
            self.site.interrupt("", Duration::ZERO, Some(mount))?;
        } else {
            let output = self.site.run(&format!("lunfs restart --assume-reconnect {mount}"))?;
            // The source of an instant copy is an open file.
            ensure!(
                output.status.success() || stderr_of(&output).contains(".lunfs/sources"),
                "{output:?}"
            );
            self.site.daemons += u32::from(output.status.success());
        }
        self.reconnect(disk)?;
        self.reconnect_others()
    }

    pub fn reconnect_others(&mut self) -> Result<()> {
        let mut all = std::mem::take(&mut self.disks);
        all.iter_mut().try_for_each(|disk| self.reconnect(disk))?;
        self.disks = all;
        Ok(())
    }
}
