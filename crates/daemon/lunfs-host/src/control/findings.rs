//! The known damage of a disk as a part of its state, and the refusals for it (R36).
//!
//! It is read from the files of checksums and the marks of a repair, which hosts of 0.5.0 keep too.

use lunfs_api::scrub::{DIRECTORY, SOUND_HEADER, file_name};
use lunfs_core::{Attr, Error, FileId, FileKind, Kind, Result, SnapshotStatus};
use lunfs_format::REPAIRED;
use lunfs_rules::disk_state::{Condition, DiskState, Fact, Operation};
use lunfs_sys::trusted_path::is_trusted;

use super::disks::id;
use super::server::Server;

/// How often a scrub may replace a file between its lookup and its reading.
const READS_MAX: u32 = 8;

/// The part of a disk whose damage counts.
#[derive(Clone, Copy)]
pub(super) enum Part<'a> {
    /// All snapshots, with any of which the current state may share data.
    Whole,
    /// The data of a snapshot. Without checksums, it may have the damage of any other.
    Data(&'a str),
    /// The findings of a snapshot, which its deletion would hide.
    Findings(&'a str),
}

impl Server {
    /// Refuses an operation on a disk, or on its snapshot, that would spread or hide damage.
    pub(super) async fn admit_data(
        &self,
        path: &str,
        disk: FileId,
        operation: Operation,
        snapshot: Option<&str>,
    ) -> Result<()> {
        let part = match (operation, snapshot) {
            _ if !operation.is_refused_by(Condition::Damaged) => return Ok(()),
            (Operation::DeleteSnapshot, Some(name)) => Part::Findings(name),
            (_, Some(name)) => Part::Data(name),
            (_, None) => Part::Whole,
        };
        let admitted = match Box::pin(self.known_damage(disk, part)).await {
            Err(e) if e.kind == Kind::Corrupt && operation.tolerates_damage() => Ok(()),
            Err(error) => Err(error),
            Ok(state) => state.admit(operation).map_err(|fact| fact.clone().into()),
        };
        admitted.map_err(|error| self.with_context(path, error))
    }

    pub(super) async fn known_damage(&self, disk: FileId, part: Part<'_>) -> Result<DiskState> {
        let files = &self.volume.files;
        // The acceptance of losses removes only the mark of the root.
        let has_losses = files.has_flag(disk, REPAIRED).await?
            && files.has_flag(self.volume.root(), REPAIRED).await?;
        let damaged = self.has_findings(disk, part).await?.then_some(Condition::Damaged);
        let conditions = has_losses.then_some(Condition::Repaired).into_iter().chain(damaged);
        Ok(DiskState {
            facts: conditions.map(|condition| Fact { condition, user: None }).collect(),
        })
    }

    async fn has_findings(&self, disk: FileId, part: Part<'_>) -> Result<bool> {
        let Some(dir) = self.checksum_directory().await? else { return Ok(false) };
        let all = self.volume.disks.snapshots(disk).await?;
        if let Part::Data(name) | Part::Findings(name) = part {
            let own = match all.iter().find(|snapshot| snapshot.name == name.as_bytes()) {
                Some(snapshot) => self.lists_damage(dir, disk, snapshot).await?,
                None => None,
            };
            if own.is_some() || matches!(part, Part::Findings(_)) {
                return Ok(own == Some(true));
            }
        }
        for snapshot in &all {
            if self.lists_damage(dir, disk, snapshot).await? == Some(true) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) async fn has_checksums(
        &self,
        disk: FileId,
        snapshot: &SnapshotStatus,
    ) -> Result<bool> {
        let Some(dir) = self.checksum_directory().await? else { return Ok(false) };
        Ok(self.entry_in(dir, &checksum_file(disk, snapshot)).await?.is_some())
    }

    /// Removes the checksums of a snapshot whose deletion is durable, if it had any.
    pub(super) async fn remove_checksums(
        &self,
        disk: FileId,
        deleted: &SnapshotStatus,
    ) -> Result<()> {
        let Some(dir) = self.checksum_directory().await? else { return Ok(()) };
        let name = checksum_file(disk, deleted);
        match self.entry_in(dir, &name).await? {
            Some(_) => self.volume.dirs.delete_file(dir, name.as_bytes()).await,
            None => Ok(()),
        }
    }

    /// `None`: it is missing, or a user may have planted it, which must not stop backups.
    async fn checksum_directory(&self) -> Result<Option<FileId>> {
        let [outer, inner] = DIRECTORY;
        let is_directory = |found: &Attr| found.kind == FileKind::Directory;
        let outer = self.entry_in(self.volume.root(), outer).await?;
        let Some(outer) = outer.filter(is_directory) else { return Ok(None) };
        let inner = self.entry_in(outer.id, inner).await?.filter(is_directory);
        Ok(inner.filter(|dir| is_trusted(dir.uid) && dir.mode & 0o022 == 0).map(|dir| dir.id))
    }

    /// `None`: the snapshot has no checksums. Unreadable ones count as damage.
    async fn lists_damage(
        &self,
        dir: FileId,
        disk: FileId,
        snapshot: &SnapshotStatus,
    ) -> Result<Option<bool>> {
        let name = checksum_file(disk, snapshot);
        for _ in 0..READS_MAX {
            let Some(file) = self.entry_in(dir, &name).await? else { return Ok(None) };
            let header = self.volume.data.read(file.id, 0, SOUND_HEADER.len()).await;
            if header.as_ref().is_ok_and(|header| header == SOUND_HEADER) {
                return Ok(Some(false));
            }
            // The file is not open, so it may have been replaced and freed.
            if self.entry_in(dir, &name).await?.is_some_and(|now| now.id == file.id) {
                return match header {
                    Err(error) if error.kind != Kind::Corrupt => Err(error),
                    _ => Ok(Some(true)),
                };
            }
        }
        Err(Error::new(Kind::Busy, "the checksums of its snapshots keep changing"))
    }

    async fn entry_in(&self, dir: FileId, name: &str) -> Result<Option<Attr>> {
        match self.volume.dirs.lookup(dir, name.as_bytes()).await {
            Err(e) if e.kind == Kind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }
}

fn checksum_file(disk: FileId, SnapshotStatus { origin, created, .. }: &SnapshotStatus) -> String {
    file_name(disk.addr.0, &id(*origin), (created.seconds, created.nanos))
}
