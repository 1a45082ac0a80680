//! Disks, snapshots and clones, as the control socket speaks of them.
//!
//! What changed is durable before it is answered: who types a command may pull the plug after it.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::time::{Duration, Instant};

use lunfs_core::{
    Attr, DirEntry, DiskSpace, Error, FileId, FileKind, Kind, New, RangeRequest, Result,
    SnapshotStatus,
};
use lunfs_format::{BLOCK, LOCK_LAST, LockCall, RangeLock, RangeMode, Timestamp};
use serde_json::{Value, json};

use super::SnapshotName;
use super::server::Served;
use crate::export::{holders, must_be_disk};
use crate::socket::Owner;
use crate::text::{decode, encode};

/// How long a program that has ended may seem to have a disk open, and a pause between two looks.
const CLOSE_MAX: Duration = Duration::from_secs(1);
const CLOSE_PAUSE: Duration = Duration::from_millis(20);

/// Entries of a directory in one answer: each may be a look at the storage.
const ENTRIES_MAX: usize = 100;
/// A disk is for who made it, until he says otherwise.
const MODE: u32 = 0o600;
/// A group is inherited from a directory that has this bit.
const SET_GROUP_ID: u32 = 0o2000;

impl Served {
    /// An empty disk.
    pub(super) async fn create_disk(&self, path: &str, size: u64, owner: Owner) -> Result<Value> {
        let (dir, name) = self.new_name(path).await?;
        let new = Self::new_disk(&dir, owner);
        let made = self.volume.create_disk(dir.id, &name, new, size).await;
        let made = made.map_err(|e| self.explained(path, e))?;
        self.exports.serials.give_new(made.id).await;
        self.volume.fsync(made.id).await?;
        self.disk(path).await
    }

    /// A disk that begins as another one was at a snapshot, or is now.
    pub(super) async fn clone_disk(
        &self,
        (source, snapshot): (&str, Option<&str>),
        path: &str,
        owner: Owner,
    ) -> Result<Value> {
        let disk = self.find_disk(source).await?.id;
        let (dir, name) = self.new_name(path).await?;
        let new = Self::new_disk(&dir, owner);
        let from = (disk, snapshot.map(str::as_bytes));
        let made = self.volume.clone_disk(from, dir.id, &name, new).await;
        let made = made.map_err(|e| self.explained(source, e))?;
        self.exports.serials.give_new(made.id).await;
        self.volume.fsync(made.id).await?;
        self.disk(path).await
    }

    /// A plain file becomes a disk.
    pub(super) async fn convert_to_disk(&self, path: &str, raw: bool) -> Result<Value> {
        let (dir, name) = self.parent(path).await?;
        let file = self.volume.lookup(dir.id, &name).await;
        let file = file.map_err(|e| self.explained(path, e))?;
        if file.kind == FileKind::File && !raw {
            let shown = |e: Error| Error::new(e.kind, format!("{}: {}", self.shown(path), e.what));
            must_be_disk(&self.volume, file.id).await.map_err(shown)?;
        }
        // A machine that waits for the file will not find it any more, which is what was asked for.
        self.exports.kept.release(file.id).await;
        // Before it is a disk: a crash between the two leaves a file or a disk with this serial.
        if file.kind == FileKind::File {
            self.exports.serials.keep(file.id).await.map_err(|e| self.explained(path, e))?;
        }
        let made = match self.volume.convert_to_disk(dir.id, &name).await {
            Err(e) if e.kind == Kind::Busy => return Err(self.in_use(path, file.id, e).await),
            made => made.map_err(|e| self.explained(path, e))?,
        };
        self.volume.fsync(made.id).await?;
        self.disk(path).await
    }

    async fn in_use(&self, path: &str, file: FileId, error: Error) -> Error {
        let locks = self.volume.range_locks(file).await.unwrap_or_default();
        let by = match locks.is_empty() {
            true => String::new(),
            false => format!(" ({})", holders(&self.volume, &locks).await),
        };
        let (shown, what) = (self.shown(path), error.what);
        let why = format!("{shown}: {what}{by}; nothing was done: end that program first");
        Error::new(error.kind, why)
    }

    /// By what a machine tells a file from its other disks; changes it first, if that is wanted.
    pub(super) async fn serial(&self, path: &str, change: Option<&str>) -> Result<Value> {
        let (file, serials) = (self.find_plain(path).await?, &self.exports.serials);
        let serial = match change {
            None => serials.of(file).await,
            Some("") => serials.give(file, None).await,
            Some(serial) => serials.give(file, Some(serial)).await,
        };
        Ok(json!({ "path": path, "serial": serial.map_err(|e| self.explained(path, e))? }))
    }

    /// What a disk is.
    pub(super) async fn disk(&self, path: &str) -> Result<Value> {
        let disk = self.find_disk(path).await?;
        let snapshots = self.volume.snapshots(disk.id).await?;
        let space = self.volume.disk_space(disk.id).await?;
        let each = snapshots.iter().map(|status| {
            let mut told = snapshot(status);
            // One that was deleted meanwhile takes nothing.
            if let Some(space) = space.snapshots.get(&status.name) {
                told["allocated"] = bytes(space.own);
                told["freed_min"] = bytes(space.freed_min);
                told["freed_max"] = space.freed_max.map_or(Value::Null, bytes);
            }
            told
        });
        let mut told = with_space(row(path, &disk, each.collect()), &space);
        told["serial"] = self.exports.serials.of(disk.id).await?.into();
        Ok(told)
    }

    /// Some disks and directories of a directory, and where to go on: `null` at its end, and in one
    /// that was removed meanwhile.
    pub(super) async fn disks(&self, path: &str, after: u64) -> Result<Value> {
        let entries = match self.entries(path, after).await {
            Err(e) if matches!(e.kind, Kind::NotFound | Kind::Stale) => Vec::new(),
            other => other.map_err(|e| self.explained(path, e))?,
        };
        let (mut disks, mut directories) = (Vec::new(), Vec::new());
        for entry in &entries {
            let name = encode(OsStr::from_bytes(&entry.name));
            match entry.kind {
                FileKind::Directory => directories.push(name),
                FileKind::File => disks.extend(self.listed(&name, entry.id).await),
                _ => {}
            }
        }
        let next = entries.last().map(|entry| entry.cookie);
        Ok(json!({ "disks": disks, "directories": directories, "next": next }))
    }

    async fn entries(&self, path: &str, after: u64) -> Result<Vec<DirEntry>> {
        let dir = self.find(path).await?;
        self.volume.readdir(dir, after, ENTRIES_MAX).await
    }

    /// One that is damaged does not hide the others.
    async fn listed(&self, name: &str, file: FileId) -> Option<Value> {
        match self.counted(name, file).await {
            // It was deleted meanwhile.
            Err(e) if matches!(e.kind, Kind::NotFound | Kind::Stale) => None,
            Err(e) => Some(json!({ "path": name, "error": e.to_string() })),
            Ok(row) => row,
        }
    }

    async fn counted(&self, name: &str, file: FileId) -> Result<Option<Value>> {
        let attr = self.volume.getattr(file).await?;
        if !attr.is_disk {
            return Ok(None);
        }
        let space = self.volume.disk_space(file).await?;
        Ok(Some(with_space(row(name, &attr, json!(space.snapshots.len())), &space)))
    }

    /// Makes a disk longer, or cuts it, whichever host uses it.
    pub(super) async fn resize_disk(&self, path: &str, size: u64) -> Result<Value> {
        let disk = self.find_disk(path).await?.id;
        self.volume.resize_disk(disk, size).await.map_err(|e| self.explained(path, e))?;
        Ok(row(path, &self.volume.getattr(disk).await?, Value::Null))
    }

    /// Takes the name of a disk away; with the last one goes the disk, and with it its snapshots.
    pub(super) async fn delete_disk(&self, path: &str, if_no_snapshots: bool) -> Result<Value> {
        let disk = self.find_disk(path).await?;
        let (dir, name) = self.parent(path).await?;
        let elsewhere = self.volume.is_used_elsewhere(disk.id).await;
        elsewhere.map_err(|e| self.explained(path, e))?;
        let began = Instant::now();
        while disk.nlink <= 1 && self.volume.is_open(disk.id) {
            // The kernel tells of a closed file when its program is gone already.
            if began.elapsed() > CLOSE_MAX {
                let why = "a program of this host uses the disk; nothing was done. Stop the \
                           machine on it, or `lunfs unexport` it, and delete it then";
                return Err(Error::new(Kind::Busy, format!("{}: {why}", self.shown(path))));
            }
            tokio::time::sleep(CLOSE_PAUSE).await;
        }
        if disk.nlink <= 1 {
            self.must_be_unlocked(disk.id).await.map_err(|e| self.explained(path, e))?;
        }
        let gone = self.volume.delete_disk(dir.id, &name, if_no_snapshots).await;
        let gone = gone.map_err(|e| match e.kind {
            Kind::NotEmpty => self.has_snapshots(path),
            _ => self.explained(path, e),
        })?;
        self.volume.fsync(dir.id).await?;
        let names: Vec<_> = gone.iter().map(|name| String::from_utf8_lossy(name)).collect();
        Ok(json!({
            "path": path,
            "snapshots": gone.len(),
            "deleted_snapshots": names,
            "names_left": disk.nlink.saturating_sub(1),
        }))
    }

    /// Refuses a disk that a program or an export of any host has locked. QEMU locks its disks when
    /// it opens them, but a disk belongs to a host from the first I/O on only.
    async fn must_be_unlocked(&self, disk: FileId) -> Result<()> {
        if let Some(machine) = self.exports.kept.waiting_for(disk) {
            let why = format!("{machine} waits for the disk since its daemon died");
            return Err(Error::new(Kind::Busy, why));
        }
        self.exports.kept.release(disk).await;
        let began = Instant::now();
        while let Some(lock) = self.any_lock(disk).await? {
            // Locks of a program that has ended are free a moment later.
            if began.elapsed() > CLOSE_MAX {
                let why = format!("the disk is locked by {}", holders(&self.volume, &[lock]).await);
                return Err(Error::new(Kind::Busy, why));
            }
            tokio::time::sleep(CLOSE_PAUSE).await;
        }
        Ok(())
    }

    /// A lock that a program of a live host has on a file.
    async fn any_lock(&self, file: FileId) -> Result<Option<RangeLock>> {
        for call in [LockCall::Fcntl, LockCall::Flock] {
            let (first, last, mode) = (0, LOCK_LAST, RangeMode::Write);
            let wish = RangeRequest { first, last, id: 0, handle: 0, pid: 0, call, mode };
            let found = self.volume.find_range_lock(file, &wish).await?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    fn has_snapshots(&self, path: &str) -> Error {
        let shown = self.shown(path);
        let why = format!(
            "{shown} has snapshots, which would be deleted with it; nothing was done. `lunfs \
             snapshot list {shown}` shows them"
        );
        Error::new(Kind::NotEmpty, why)
    }

    /// Snapshots of all that was answered before, at one instant.
    pub(super) async fn create_snapshots(&self, all: &[SnapshotName]) -> Result<Value> {
        let mut disks = Vec::new();
        for SnapshotName { path, name } in all {
            let disk = self.find_disk(path).await?.id;
            if self.find_snapshot(disk, name).await?.is_some() {
                let why = format!(
                    "{} has a snapshot \"{name}\" already; nothing was done: give another name, or \
                     delete that one first",
                    self.shown(path)
                );
                return Err(Error::new(Kind::Exists, why));
            }
            disks.push((disk, name.as_bytes()));
        }
        let first = all.first().map_or("", |first| &first.path);
        self.volume.snapshot_all(&disks).await.map_err(|e| self.explained(first, e))?;
        let mut made = Vec::new();
        for (SnapshotName { path, name }, (disk, _)) in all.iter().zip(disks) {
            let found = self.find_snapshot(disk, name).await?;
            let mut told = found.as_ref().map_or(json!({}), snapshot);
            told["path"] = path.as_str().into();
            made.push(told);
        }
        Ok(made.into())
    }

    async fn find_snapshot(&self, disk: FileId, name: &str) -> Result<Option<SnapshotStatus>> {
        let all = self.volume.snapshots(disk).await?;
        Ok(all.into_iter().find(|found| found.name == name.as_bytes()))
    }

    /// Makes a disk what it was at a snapshot, if nobody uses it.
    pub(super) async fn roll_back(&self, path: &str, name: &str) -> Result<Value> {
        let disk = self.find_disk(path).await?.id;
        let done = match self.must_be_unlocked(disk).await {
            Ok(()) => self.volume.rollback(disk, name.as_bytes()).await,
            locked => locked,
        };
        done.map_err(|e| match e.kind {
            Kind::Busy => Error::new(
                e.kind,
                format!(
                    "{}: {}; nothing was done. Stop the machine on it, `lunfs unexport` it and \
                     close it there: then roll back, and start the machine again",
                    self.shown(path),
                    e.what
                ),
            ),
            _ => self.explained(path, e),
        })?;
        self.disk(path).await
    }

    /// Takes the name of a snapshot away.
    pub(super) async fn delete_snapshot(&self, path: &str, name: &str) -> Result<Value> {
        let disk = self.find_disk(path).await?.id;
        let gone = self.volume.delete_snapshot(disk, name.as_bytes()).await;
        gone.map_err(|e| self.explained(path, e))?;
        self.volume.fsync(disk).await?;
        Ok(Value::Null)
    }

    pub(super) async fn find_disk(&self, path: &str) -> Result<Attr> {
        let attr = self.volume.getattr(self.find(path).await?).await?;
        if attr.is_disk {
            return Ok(attr);
        }
        let what = match attr.kind {
            FileKind::File => "a plain file",
            FileKind::Directory => "a directory",
            _ => "no file",
        };
        let shown = self.shown(path);
        let why = format!(
            "{shown} is {what}, not a disk; nothing was done. Disks are made by `lunfs disk \
             create` and `lunfs clone`; `lunfs disk adopt` makes one of a plain file"
        );
        Err(Error::new(Kind::Invalid, why))
    }

    /// The directory of a path, and the last name.
    async fn parent(&self, path: &str) -> Result<(Attr, Vec<u8>)> {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok((self.volume.getattr(self.find(dir).await?).await?, decode(name).into_vec()))
    }

    /// The same for a name that is free. The core looks again; a clone that finds out there has
    /// frozen its source for nothing.
    async fn new_name(&self, path: &str) -> Result<(Attr, Vec<u8>)> {
        let (dir, name) = self.parent(path).await?;
        match self.volume.lookup(dir.id, &name).await {
            Err(e) if e.kind == Kind::NotFound => Ok((dir, name)),
            Err(e) => Err(self.explained(path, e)),
            Ok(_) => Err(Error::new(
                Kind::Exists,
                format!("{} exists; nothing was done: give another name", self.shown(path)),
            )),
        }
    }

    fn new_disk(dir: &Attr, Owner { uid, gid }: Owner) -> New {
        let gid = if dir.mode & SET_GROUP_ID != 0 { dir.gid } else { gid };
        New { kind: FileKind::File, mode: MODE, umask: 0, uid, gid, rdev: 0, target: Vec::new() }
    }

    fn shown(&self, path: &str) -> String {
        // The mount point itself, without a slash behind it.
        let below = path.trim_start_matches('/');
        let point = &self.mount.point;
        encode(if below.is_empty() { point.clone() } else { point.join(decode(below)) })
    }

    /// Where it was, and what to do, for what an operator can do something about.
    pub(super) fn explained(&self, path: &str, Error { kind, what }: Error) -> Error {
        let (shown, point) = (self.shown(path), self.mount.point.display());
        let next = match kind {
            Kind::Busy => format!(
                "; nothing was done: do it there, or when nobody has the disk open there any more. \
                 `lunfs hosts {point}` says more of that host"
            ),
            Kind::NotFound => {
                format!("; nothing was done. `lunfs snapshot list {shown}` says what there is")
            }
            Kind::NoSpace => format!(
                "; nothing was done: delete something. `lunfs info {point}` shows the space"
            ),
            Kind::Exists | Kind::Invalid | Kind::TooLong | Kind::TooLarge | Kind::ReadOnly => {
                "; nothing was done".into()
            }
            _ => String::new(),
        };
        Error::new(kind, format!("{shown}: {what}{next}"))
    }
}

fn row(path: &str, disk: &Attr, snapshots: Value) -> Value {
    json!({
        "path": path,
        "size": disk.size,
        "allocated": bytes(disk.blocks),
        "snapshots": snapshots,
    })
}

/// With what lies in the layers below.
fn with_space(mut row: Value, space: &DiskSpace) -> Value {
    row["kept"] = bytes(space.kept);
    row["shared_max"] = bytes(space.shared);
    row
}

fn bytes(blocks: u64) -> Value {
    blocks.saturating_mul(BLOCK as u64).into()
}

fn snapshot(status: &SnapshotStatus) -> Value {
    json!({
        "name": String::from_utf8_lossy(&status.name),
        "size": status.size,
        "created": rfc3339(status.created),
        "id": id(status.origin),
    })
}

/// What tells a snapshot from all others of the volume, also from one that gets its name later.
pub(super) fn id(origin: FileId) -> String {
    format!("{:x}-{:x}", origin.addr.0, origin.birth)
}

/// A moment as RFC 3339 has it, in UTC, to the millisecond.
fn rfc3339(moment: Timestamp) -> String {
    const DAY: i64 = 24 * 60 * 60;
    let (year, month, day) = date(moment.seconds.div_euclid(DAY));
    let second = moment.seconds.rem_euclid(DAY);
    format!(
        "{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}.{:03}Z",
        second / 3600,
        second / 60 % 60,
        second % 60,
        moment.nanos / 1_000_000
    )
}

/// Year, month and day, from the days since 1970-01-01. Years begin in March here, so that the day
/// that is not always there is their last; 400 of them have the same days always.
fn date(days: i64) -> (i64, i64, i64) {
    const OF_400_YEARS: i64 = 146_097;
    const BEFORE_1970: i64 = 719_468;
    let days = days + BEFORE_1970;
    let of_era = days.rem_euclid(OF_400_YEARS);
    let year_of_era = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month = (5 * of_year + 2) / 153;
    let day = of_year - (153 * month + 2) / 5 + 1;
    let year = days.div_euclid(OF_400_YEARS) * 400 + year_of_era;
    if month < 10 { (year, month + 3, day) } else { (year + 1, month - 9, day) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_are_told_as_other_programs_tell_them() {
        let told = |seconds, nanos| rfc3339(Timestamp { seconds, nanos });
        assert_eq!(told(0, 0), "1970-01-01T00:00:00.000Z");
        assert_eq!(told(-1, 999_000_000), "1969-12-31T23:59:59.999Z");
        assert_eq!(told(951_782_400, 0), "2000-02-29T00:00:00.000Z");
        assert_eq!(told(951_868_799, 1_999_999), "2000-02-29T23:59:59.001Z");
        assert_eq!(told(1_709_164_800, 0), "2024-02-29T00:00:00.000Z");
        assert_eq!(told(1_795_757_500, 0), "2026-11-27T05:31:40.000Z");
        assert_eq!(told(4_107_542_400, 0), "2100-03-01T00:00:00.000Z");
        for any in [i64::MIN, i64::MAX] {
            told(any, u32::MAX);
        }
    }
}
