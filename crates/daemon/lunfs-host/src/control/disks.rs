//! Control requests for disks, snapshots and clones.
//!
//! Every change is durable before the response: power may fail right after a command returns.

use std::os::unix::ffi::OsStringExt as _;

use lunfs_api::ErrorKind;
use lunfs_api::reply::{DeletedDisk, Disk, Done, NewSnapshot, ResizedDisk, Serial, Snapshot};
use lunfs_api::request::SnapshotName;
use lunfs_core::{
    Attr, DiskVersion, Error, Figures, FileId, FileKind, Kind, NewFile, Result, SnapshotStatus,
};
use lunfs_format::{BLOCK, Timestamp};
use lunfs_rules::advice;
use lunfs_rules::disk_state::{Condition, Operation};
use lunfs_sys::process::process_name;
use lunfs_sys::text::{decode, encode};

use super::damaged::Deletion;
use super::error::{Outcome, RequestError};
use super::listing::Detail;
use super::server::Server;
use super::timestamp::rfc3339;
use crate::export::{ensure_convertible, ensure_raw, forget_guest};
use crate::sys::socket::Owner;

/// A new disk is accessible to its creator only.
const MODE: u32 = 0o600;
/// A group is inherited from a directory that has this bit.
const SET_GROUP_ID: u32 = 0o2000;

impl Server {
    /// Creates an empty disk.
    pub(super) async fn create_disk(&self, path: &str, size: u64, owner: Owner) -> Outcome<Disk> {
        let (dir, name) = self.new_name(path).await?;
        let new = Self::new_disk(&dir, owner);
        let created = self.volume.disks.create_disk(dir.id, &name, new, size).await;
        let created = created.map_err(|e| self.with_context(path, e))?;
        self.exports.serials.assign_new(created.id).await;
        self.sync_and_describe(path, created).await
    }

    /// Clones a snapshot of a disk, or its current state.
    pub(super) async fn clone_disk(
        &self,
        source: &str,
        snapshot: Option<&str>,
        path: &str,
        owner: Owner,
        accepts_damage: bool,
    ) -> Outcome<Disk> {
        let disk = self.find_disk(source).await?.id;
        if !accepts_damage {
            let operation = snapshot.map_or(Operation::Clone, |_| Operation::CloneSnapshot);
            self.admit_data(source, disk, operation, snapshot).await?;
        }
        let (dir, name) = self.new_name(path).await?;
        let new = Self::new_disk(&dir, owner);
        let from = DiskVersion { disk, snapshot: snapshot.map(str::as_bytes) };
        let created = self.volume.disks.clone_disk(from, dir.id, &name, new).await;
        let created = created.map_err(|e| self.with_context(source, e))?;
        self.disk_names.remember(disk, source);
        self.publish(disk).await;
        self.watch_disk(disk, source).await;
        self.exports.serials.assign_new(created.id).await;
        self.sync_and_describe(path, created).await
    }

    /// Converts a regular file to a disk.
    pub(super) async fn convert_to_disk(&self, path: &str, raw: bool) -> Outcome<Disk> {
        let (dir, name) = self.parent(path).await?;
        let file = self.volume.dirs.lookup(dir.id, &name).await;
        let file = file.map_err(|e| self.with_context(path, e))?;
        if file.kind == FileKind::File && !raw {
            let shown =
                |e: Error| Error::new(e.kind, format!("{}: {}", self.display_path(path), e.what));
            ensure_convertible(&self.volume, file.id).await.map_err(shown)?;
        }
        // A guest that waits to reconnect loses the file, as the request implies.
        self.exports.held.release(file.id).await;
        // Store the serial first: a crash then leaves a file or a disk with this serial.
        if file.kind == FileKind::File {
            self.exports.serials.persist(file.id).await.map_err(|e| self.with_context(path, e))?;
        }
        let created = self.volume.disks.convert_to_disk(dir.id, &name).await;
        let created = created.map_err(|e| self.with_context(path, e))?;
        crate::privacy::close_to_others(&self.volume, created.id).await?;
        self.sync_and_describe(path, created).await
    }

    /// Makes a change durable. It has succeeded, even if the file was deleted afterwards.
    pub(super) async fn sync_change(&self, file: FileId) -> Result<()> {
        match self.volume.data.fsync(file).await {
            Err(e) if e.kind == Kind::Stale => self.volume.sync().await,
            synced => synced,
        }
    }

    /// The same for a disk, whose change then shows in the listings of all hosts.
    pub(super) async fn sync_disk(&self, disk: FileId) -> Result<()> {
        self.sync_change(disk).await?;
        self.publish(disk).await;
        Ok(())
    }

    pub(super) async fn publish(&self, disk: FileId) {
        // After a failure, the next checkpoint shows the change.
        drop(self.volume.disks.publish(disk).await);
    }

    /// Like `sync_disk`, and describes the disk as far as it is still possible.
    pub(super) async fn sync_and_describe(&self, path: &str, disk: Attr) -> Outcome<Disk> {
        self.sync_disk(disk.id).await?;
        self.watch_disk(disk.id, path).await;
        let known = Disk {
            path: path.into(),
            size: disk.size,
            allocated: bytes(disk.blocks),
            ..Disk::default()
        };
        let Ok(now) = self.volume.files.getattr(disk.id).await else { return Ok(known) };
        Ok(self.describe_disk(path, now, Detail::Root(Figures::OfLayers)).await.unwrap_or(known))
    }

    /// Returns the serial number that guests see, after changing it if requested.
    pub(super) async fn serial(&self, path: &str, change: Option<&str>) -> Outcome<Serial> {
        let (file, serials) = (self.find_regular(path).await?, &self.exports.serials);
        let serial = match change {
            None => serials.of(file).await,
            Some("") => serials.assign(file, None).await,
            Some(serial) => serials.assign(file, Some(serial)).await,
        };
        let serial = serial.map_err(|e| self.with_context(path, e))?;
        Ok(Serial { path: path.into(), serial, ..Serial::default() })
    }

    /// Grows or shrinks a disk, whichever host uses it. `None`: its size is not `from`.
    pub(super) async fn resize_disk(
        &self,
        path: &str,
        from: Option<u64>,
        size: u64,
    ) -> Outcome<Option<ResizedDisk>> {
        let disk = self.find_disk(path).await?;
        match ensure_raw(&self.volume, disk.id).await {
            Err(e) if e.kind == Kind::Invalid => {
                let why =
                    "it holds an image that is not raw; nothing was done: use `qemu-img resize`";
                return Err(self.with_context(path, Error::new(Kind::Invalid, why)).into());
            }
            // Shrinking would destroy an image whose header cannot be read now.
            Err(e) if e.kind == Kind::Io && size < disk.size => {
                return Err(self.with_context(path, e).into());
            }
            // A disk that another host uses cannot be read here, but may be resized.
            _ => {}
        }
        let is_resized = self.volume.disks.resize_disk_from(disk.id, from, size).await;
        let is_resized = is_resized.map_err(|e| self.with_context(path, e))?;
        self.publish(disk.id).await;
        self.exports.grow_loop_devices(disk.id).await;
        let allocated = bytes(self.volume.files.getattr(disk.id).await.unwrap_or(disk).blocks);
        Ok(is_resized.then(|| ResizedDisk { path: path.into(), size, allocated, snapshots: None }))
    }

    pub(super) async fn rename_original(&self, path: &str, name: &str) -> Outcome<Done> {
        let ((dir, old), new) = (self.parent(path).await?, decode(name).into_vec());
        let renamed = self.volume.dirs.rename_original(dir.id, &old, &new);
        renamed.await.map_err(|e| self.with_context(path, e))?;
        self.sync_change(dir.id).await?;
        Ok(Done)
    }

    pub(super) async fn delete_original(&self, path: &str, modified: (i64, u32)) -> Outcome<Done> {
        let ((dir, name), (seconds, nanos)) = (self.parent(path).await?, modified);
        let deleted = self.volume.dirs.delete_original(dir.id, &name, Timestamp { seconds, nanos });
        deleted.await.map_err(|e| self.with_context(path, e))?;
        self.sync_change(dir.id).await?;
        Ok(Done)
    }

    /// Unlinks a disk. Removing the last link deletes the disk and its snapshots.
    pub(super) async fn delete_disk(&self, path: &str, deletion: Deletion) -> Outcome<DeletedDisk> {
        match self.delete_sound_disk(path, deletion == Deletion::IfNoSnapshots).await {
            Err(RequestError(e)) if e.kind == ErrorKind::Corrupt => {
                self.delete_damaged_disk(path, deletion).await
            }
            deleted => deleted,
        }
    }

    async fn delete_sound_disk(&self, path: &str, if_no_snapshots: bool) -> Outcome<DeletedDisk> {
        let disk = self.find_disk(path).await?;
        let (dir, name) = self.parent(path).await?;
        self.settle(disk.id).await?;
        let deleted = self.volume.dirs.delete_disk(dir.id, &name, if_no_snapshots).await;
        let deleted = deleted.map_err(|e| match e.kind {
            Kind::NotEmpty => self.has_snapshots_error(path),
            _ => self.with_context(path, e),
        })?;
        self.sync_change(dir.id).await?;
        let names = deleted.iter().map(|name| String::from_utf8_lossy(name).into_owned());
        Ok(DeletedDisk {
            path: path.into(),
            names_left: disk.nlink.saturating_sub(1).into(),
            snapshots: deleted.len(),
            deleted_snapshots: names.collect(),
            ..DeletedDisk::default()
        })
    }

    fn has_snapshots_error(&self, path: &str) -> Error {
        let shown = self.display_path(path);
        let why = format!(
            "{shown} has snapshots, which would be deleted with it; nothing was done. {list} \
             shows them",
            list = advice!("lunfs snapshot list {}", shown)
        );
        Error::new(Kind::NotEmpty, why)
    }

    /// Snapshots several disks atomically, including all writes completed so far.
    pub(super) async fn create_snapshots(&self, all: &[SnapshotName]) -> Outcome<Vec<NewSnapshot>> {
        let mut disks = Vec::new();
        for SnapshotName { path, name } in all {
            let disk = self.find_disk(path).await?.id;
            if self.find_snapshot(disk, name).await?.is_some() {
                let why = format!(
                    "{} has a snapshot \"{name}\" already; nothing was done: give another name, or \
                     delete that one first",
                    self.display_path(path)
                );
                return Err(RequestError::new(ErrorKind::Exists, why));
            }
            if all.len() > 1 {
                // The core's refusal would not say which disk it is about.
                self.admit(path, disk, Operation::Snapshot).await?;
            }
            disks.push((disk, name.as_bytes()));
        }
        let first = all.first().map_or("", |first| &first.path);
        let taken = self.volume.disks.snapshot_all(&disks).await;
        // Also after a refusal: an older version may have made the chain that has caused it.
        for (SnapshotName { path, .. }, (disk, _)) in all.iter().zip(&disks) {
            self.watch_disk(*disk, path).await;
        }
        taken.map_err(|e| self.with_context(first, e))?;
        let mut created = Vec::new();
        for (SnapshotName { path, name }, (disk, _)) in all.iter().zip(disks) {
            self.publish(disk).await;
            // It may have been deleted concurrently, or its disk.
            let found = self.find_snapshot(disk, name).await.unwrap_or_default();
            let gone = || Snapshot { name: name.clone(), ..Snapshot::default() };
            let snapshot = found.as_ref().map_or_else(gone, snapshot);
            created.push(NewSnapshot { path: path.clone(), snapshot, ..NewSnapshot::default() });
        }
        Ok(created)
    }

    async fn find_snapshot(&self, disk: FileId, name: &str) -> Result<Option<SnapshotStatus>> {
        let all = self.volume.disks.snapshots(disk).await?;
        Ok(all.into_iter().find(|found| found.name == name.as_bytes()))
    }

    /// Rolls an unused disk back to a snapshot.
    pub(super) async fn roll_back(&self, path: &str, name: &str) -> Outcome<Disk> {
        let found = self.find_disk(path).await?;
        let disk = found.id;
        let done = self.volume.disks.rollback(disk, name.as_bytes()).await;
        done.map_err(|e| self.with_context(path, e))?;
        // After the rollback: a crash in between only refuses a guest that was saved with the
        // snapshot.
        match forget_guest(&self.volume, disk).await {
            Err(e) if e.kind != Kind::Stale => Err(self.with_context(path, e).into()),
            Ok(()) | Err(_) => self.sync_and_describe(path, found).await,
        }
    }

    /// Deletes a snapshot; with `id`, only the one that has it.
    pub(super) async fn delete_snapshot(
        &self,
        path: &str,
        name: &str,
        id: Option<&str>,
        operation: Operation,
    ) -> Outcome<Done> {
        let disk = self.find_disk(path).await?.id;
        self.disk_names.remember(disk, path);
        self.admit_data(path, disk, operation, Some(name)).await?;
        let (disks, origin) = (&self.volume.disks, id.map(origin_of).transpose()?);
        // Damage must not prevent a forced deletion. The next scrub then removes the checksums.
        let found = self.find_snapshot(disk, name).await.ok().flatten();
        let deleted = disks.delete_snapshot_from(disk, name.as_bytes(), origin, operation).await;
        deleted.map_err(|e| self.with_context(path, e))?;
        self.sync_disk(disk).await?;
        if let Some(found) = found {
            // Last: after a crash or a failure, the next scrub removes them.
            drop(self.remove_checksums(disk, &found).await);
        }
        Ok(Done)
    }

    /// Fails with the refusal that an operation would meet now.
    pub(super) async fn admit(&self, path: &str, disk: FileId, operation: Operation) -> Result<()> {
        let admitted = self.volume.disks.check_patiently(disk, operation).await;
        admitted.map_err(|e| self.with_context(path, e))
    }

    /// The same for a request.
    pub(super) async fn check(
        &self,
        path: &str,
        name: &str,
        snapshot: Option<String>,
    ) -> Outcome<Done> {
        // A VM may start on a plain file too.
        let disk = match name == Operation::Start.name() {
            true => self.find_regular(path).await?,
            false => self.find_disk(path).await?.id,
        };
        let Some(&operation) = Operation::ALL.iter().find(|known| known.name() == name) else {
            let why = format!("no operation {name:?}");
            return Err(RequestError::new(ErrorKind::UnknownRequest, why));
        };
        match (operation, &snapshot) {
            (Operation::DeleteSnapshot, Some(snapshot)) => {
                let admitted = self.volume.disks.check_snapshot(disk, snapshot.as_bytes()).await;
                admitted.map_err(|e| self.with_context(path, e))?;
            }
            // Only damage refuses these, so the disk's lock stays with its guest.
            (Operation::ReadSnapshot | Operation::Promote, _) => {}
            (Operation::Start, _) => {
                self.admit(path, disk, operation).await?;
                return Ok(Done);
            }
            _ => self.admit(path, disk, operation).await?,
        }
        self.admit_data(path, disk, operation, snapshot.as_deref()).await?;
        Ok(Done)
    }

    pub(super) async fn find_disk(&self, path: &str) -> Outcome<Attr> {
        self.ensure_disk(path, self.volume.files.getattr(self.find(path).await?).await?)
    }

    pub(super) fn ensure_disk(&self, path: &str, attr: Attr) -> Outcome<Attr> {
        if attr.is_disk {
            return Ok(attr);
        }
        let what = match attr.kind {
            FileKind::File => "a plain file",
            FileKind::Directory => "a directory",
            _ => "a special file",
        };
        let shown = self.display_path(path);
        let why = format!(
            "{shown} is {what}, not a disk; nothing was done. Disks are made by `lunfs disk \
             create` and `lunfs clone`; `lunfs disk convert` makes one of a plain file"
        );
        Err(RequestError::new(ErrorKind::NotADisk, why))
    }

    /// The parent directory and last component of a path.
    pub(super) async fn parent(&self, path: &str) -> Result<(Attr, Vec<u8>)> {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok((self.volume.files.getattr(self.find(dir).await?).await?, decode(name).into_vec()))
    }

    /// Like `parent`, but the name must not exist. The core checks again, but by then a clone has
    /// frozen its source needlessly.
    pub(super) async fn new_name(&self, path: &str) -> Result<(Attr, Vec<u8>)> {
        let (dir, name) = self.parent(path).await?;
        match self.volume.dirs.lookup(dir.id, &name).await {
            Err(e) if e.kind == Kind::NotFound => Ok((dir, name)),
            Err(e) => Err(self.with_context(path, e)),
            Ok(_) => Err(Error::new(
                Kind::Exists,
                format!("{} exists; nothing was done: give another name", self.display_path(path)),
            )),
        }
    }

    pub(super) fn new_disk(dir: &Attr, Owner { uid, gid }: Owner) -> NewFile {
        let gid = if dir.mode & SET_GROUP_ID != 0 { dir.gid } else { gid };
        NewFile {
            kind: FileKind::File,
            mode: MODE,
            umask: 0,
            uid,
            gid,
            rdev: 0,
            target: Vec::new(),
        }
    }

    pub(super) fn display_path(&self, path: &str) -> String {
        // Avoid a trailing slash after the mount point itself.
        let below = path.trim_start_matches('/');
        let point = &self.mount.point;
        encode(if below.is_empty() { point.clone() } else { point.join(decode(below)) })
    }

    /// Adds the path to an error, and advice where the operator can act.
    pub(super) fn with_context(&self, path: &str, mut error: Error) -> Error {
        let (shown, point) = (self.display_path(path), self.mount.point.display());
        if let Some(fact) = &error.refusal {
            let remedy = match self.jobs.creating(path) {
                Some(id) if fact.condition == Condition::Creating => {
                    format!(
                        "{wait} waits for it, and {cancel} ends it",
                        wait = advice!("lunfs job wait {}", id),
                        cancel = advice!("lunfs job cancel {}", id)
                    )
                }
                _ => fact.remedy(&shown),
            };
            let what =
                format!("{shown}: {}; nothing was done. {remedy}", fact.describe(process_name));
            error.what = what.trim_end().into();
            return error;
        }
        let Error { kind, what, .. } = error;
        let next = match kind {
            Kind::NotFound => {
                format!(
                    "; nothing was done. {list} lists its snapshots",
                    list = advice!("lunfs snapshot list {}", shown)
                )
            }
            Kind::NoSpace => {
                format!(
                    "; nothing was done: free some space. {info} shows the space",
                    info = advice!("lunfs info {}", point)
                )
            }
            Kind::Busy
            | Kind::Exists
            | Kind::Invalid
            | Kind::TooLong
            | Kind::TooLarge
            | Kind::ReadOnly => "; nothing was done".into(),
            _ => String::new(),
        };
        Error::new(kind, format!("{shown}: {what}{next}"))
    }
}

pub(super) fn bytes(blocks: u64) -> u64 {
    blocks.saturating_mul(BLOCK as u64)
}

pub(super) fn snapshot(status: &SnapshotStatus) -> Snapshot {
    Snapshot {
        name: String::from_utf8_lossy(&status.name).into_owned(),
        id: id(status.origin),
        created: rfc3339(status.created),
        size: status.size,
    }
}

/// A snapshot id that is unique in the volume, even if the name is reused.
pub(super) fn id(origin: FileId) -> String {
    format!("{:x}-{:x}", origin.addr.0, origin.birth)
}

/// The inverse of [`id`].
pub(super) fn origin_of(id: &str) -> Result<FileId> {
    let number = |text| u64::from_str_radix(text, 16).ok();
    let parse = |(addr, birth)| {
        Some(FileId { addr: lunfs_format::BlockNo(number(addr)?), birth: number(birth)? })
    };
    let origin = id.split_once('-').and_then(parse);
    origin.ok_or_else(|| Error::new(Kind::Invalid, "not the ID of a snapshot"))
}
