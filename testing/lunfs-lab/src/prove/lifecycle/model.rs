//! What each disk must be, and the comparison with what it is.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::rc::Rc;

use anyhow::{Context, Result, anyhow, ensure};
use lunfs_harness::nbd::Client;
use serde_json::Value;

use super::site::Site;
use crate::prove::wait_until;
use crate::prove::writer::Rng;

/// What every transfer keeps.
#[derive(Clone, Default)]
pub struct Image {
    pub bytes: Rc<Vec<u8>>,
    pub owner: u32,
    pub is_shared: bool,
    pub is_thick: bool,
}

/// A client of an NBD export, which never flushes.
pub struct Guest {
    pub host: usize,
    pub client: Client,
}

#[derive(Default)]
pub struct Disk {
    pub volume: &'static str,
    pub name: String,
    /// For a replica: as it will be promoted.
    pub image: Image,
    /// Oldest first.
    pub snapshots: Vec<(String, Rc<Vec<u8>>)>,
    /// Equal for disks whose streams a replica accepts alike.
    pub lineage: String,
    pub is_replica: bool,
    pub is_deleted: bool,
    pub guest: Option<Guest>,
}

impl Disk {
    pub fn is_idle(&self) -> bool {
        self.guest.is_none() && !self.is_replica
    }

    pub fn socket(&self) -> String {
        format!("/run/lunfs/{}.nbd", self.name)
    }
}

/// All disks and backups.
pub struct Lives {
    pub site: Site,
    pub rng: Rng,
    pub disks: Vec<Disk>,
    /// The ID and the contents of the last ones.
    pub backups: Vec<(String, Image)>,
    /// The volumes are the members of the pool `p`.
    pub is_pooled: bool,
    names: u32,
}

fn ensure_equal(what: &str, found: &[u8], wanted: &[u8]) -> Result<()> {
    let first = || found.iter().zip(wanted).position(|(a, b)| a != b);
    ensure!(found == wanted, "{what} differs at {:?} of {} bytes", first(), found.len());
    Ok(())
}

fn read(client: &mut Client, at: usize, len: usize) -> Result<Vec<u8>> {
    client.read(at as u64, len.try_into()?).map_err(|code| anyhow!("a read fails with {code}"))
}

impl Lives {
    pub fn new(site: Site, rng: Rng) -> Lives {
        Lives { site, rng, disks: Vec::new(), backups: Vec::new(), is_pooled: false, names: 0 }
    }

    pub fn below(&mut self, limit: usize) -> usize {
        self.rng.below(limit as u64) as usize
    }

    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub fn new_name(&mut self) -> String {
        self.names += 1;
        format!("n{}", self.names)
    }

    /// A disk with a new name on either volume.
    pub fn new_disk(&mut self, image: Image) -> Disk {
        let (volume, name) = (["a", "b"][self.below(2)], self.new_name());
        Disk { volume, lineage: name.clone(), name, image, ..Disk::default() }
    }

    /// Its path on either host.
    pub fn path(&mut self, disk: &Disk) -> String {
        format!("{}{}/{}", disk.volume, self.below(2), disk.name)
    }

    /// Its path on the host of its guest, if it has one.
    pub fn local_path(&mut self, disk: &Disk) -> String {
        let host = disk.guest.as_ref().map_or_else(|| self.below(2), |guest| guest.host);
        format!("{}{host}/{}", disk.volume, disk.name)
    }

    pub fn info(&mut self, disk: &Disk) -> Result<Value> {
        let path = self.local_path(disk);
        let path = self.spelled(&path);
        self.site.json(&format!("lunfs disk info {path}"))
    }

    /// Compares a disk, and adds it to the others.
    pub fn add(&mut self, mut disk: Disk) -> Result<()> {
        self.compare(&mut disk).with_context(|| format!("{}/{}", disk.volume, disk.name))?;
        if self.is_pooled {
            self.compare_name(&disk)?;
        }
        self.disks.push(disk);
        Ok(())
    }

    fn compare(&mut self, disk: &mut Disk) -> Result<()> {
        let (info, path) = (self.info(disk)?, self.path(disk));
        let (image, path) = (&disk.image, self.site.path(&path));
        let names =
            info["snapshots"].as_array().into_iter().flatten().filter_map(|it| it["name"].as_str());
        let mut wanted: Vec<&str> = disk.snapshots.iter().map(|(name, _)| &**name).collect();
        wanted.sort_unstable();
        ensure!(
            names.filter(|it| !it.starts_with("lunfs-backup-")).eq(wanted)
                && info["role"].as_str() == disk.is_replica.then_some("replica")
                && info["multi_writer"] == image.is_shared,
            "its snapshots, role or sharing differ: {info}"
        );
        if disk.is_replica {
            return Ok(());
        }
        let found = path.metadata()?;
        ensure!(info["thick"] == image.is_thick, "its provisioning differs: {info}");
        ensure!((found.uid(), found.len()) == (image.owner, image.bytes.len() as u64), "{found:?}");
        // A read fetches the data, and the disk is to stay incomplete for some steps.
        let is_sample = info["source_state"] == "filling" && !self.one_in(8);
        let len = if is_sample { 512 } else { image.bytes.len() };
        let mut bytes = vec![0; len];
        match &mut disk.guest {
            Some(guest) => bytes = read(&mut guest.client, 0, len)?,
            None => File::open(path)?.read_exact_at(&mut bytes, 0)?,
        }
        ensure_equal("it", &bytes, &image.bytes[..len])
    }

    /// Through exports, which replicas and incomplete disks admit too.
    pub fn compare_snapshots(&mut self, disk: &Disk) -> Result<()> {
        const SOCKET: &str = "/run/lunfs/snapshot.nbd";
        for (name, wanted) in &disk.snapshots {
            let snapshot = format!("{}@{name}", self.name(disk));
            self.site.ok(&format!("lunfs export nbd {snapshot} --read-only --socket {SOCKET}"))?;
            let mut client = Client::connect(SOCKET.as_ref());
            let size = client.size as usize;
            ensure_equal(&snapshot, &read(&mut client, 0, size)?, wanted)?;
            drop(client);
            self.site.ok(&format!("lunfs unexport --force {SOCKET}"))?;
        }
        Ok(())
    }

    /// Compares all disks and snapshots, and fails if a volume has any other file.
    pub fn compare_all(&mut self) -> Result<()> {
        for disk in std::mem::take(&mut self.disks) {
            self.compare_snapshots(&disk)?;
            self.add(disk)?;
        }
        for volume in ["a", "b"] {
            let disks = self.disks.iter().filter(|it| it.volume == volume);
            let mut wanted: Vec<&str> = disks.map(|it| &*it.name).chain([".lunfs"]).collect();
            wanted.sort_unstable();
            let found = self.site.names(format!("{volume}0"))?;
            ensure!(found == wanted, "{volume} has {found:?}, not {wanted:?}");
        }
        Ok(())
    }

    /// Waits until each clone that is kept for an instant copy is still needed.
    pub fn await_releases(&mut self) -> Result<()> {
        let is_exact = || {
            let all = self.site.json("lunfs disk list")?["disks"].take();
            let count = |is_wanted: fn(&&Value) -> bool| {
                all.as_array().into_iter().flatten().filter(is_wanted).count()
            };
            Ok(count(|it| it["path"].as_str().is_some_and(|it| it.contains("/.lunfs/")))
                == count(|it| it["source"].as_str().is_some_and(|it| it.starts_with('/'))))
        };
        wait_until("unneeded sources are released", is_exact).map(drop)
    }
}
