//! Control requests that describe disks. They take no lock of a disk that another host uses.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use lunfs_api::reply::{self, Disk, DiskBatch, DiskUsage, ListedDisk, ListedSnapshot};
use lunfs_api::transfer::Role;
use lunfs_core::{
    Attr, DirEntry, DiskStatus, Error, Figures, FileId, FileKind, Kind, Result, SnapshotSpace,
    SnapshotStatus, SourceMode, SourceRecord,
};
use lunfs_format::xattr::VM_XATTR;
use lunfs_format::xattr::{ANCHOR_XATTR, NEEDED_BY_XATTR, ROLE_XATTR, SHARED_XATTR, SOURCE_XATTR};
use lunfs_rules::disk_state::{Condition, DiskState, Fact};
use lunfs_sys::process::process_name;
use lunfs_sys::text::encode;

use super::disks::{bytes, snapshot};
use super::error::Outcome;
use super::findings::Part;
use super::jobs::decode_description;
use super::server::Server;
use crate::observe::attributes::state_of;

/// Directory entries per response. Each may cost a read from the LUN.
const ENTRIES_MAX: usize = 100;

/// How much is reported about a disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    Root(Figures),
    /// The group lunfs gets no figures that tell of other disks, or that take a scan.
    Group,
}

impl Server {
    /// Describes a disk and its snapshots.
    pub(super) async fn disk(&self, path: &str, space: bool) -> Outcome<Disk> {
        let figures = if space { Figures::All } else { Figures::OfLayers };
        self.describe_disk(path, self.find_disk(path).await?, Detail::Root(figures)).await
    }

    pub(super) async fn describe_disk(
        &self,
        path: &str,
        file: Attr,
        detail: Detail,
    ) -> Outcome<Disk> {
        let disk = self.ensure_disk(path, file)?.id;
        let gone = || Error::new(Kind::Stale, "the disk was deleted");
        let (usage, snapshots, mut state) = self.usage(disk, detail).await?.ok_or_else(gone)?;
        if detail == Detail::Root(Figures::All) {
            state.facts.extend(Box::pin(self.known_damage(disk, Part::Whole)).await?.facts);
        }
        let DiskUsage {
            size,
            allocated,
            kept,
            shared_max,
            writer,
            multi_writer,
            anchored,
            referenced,
            freeing,
            flush_log,
            thick,
            role,
            source_state,
            source,
            needed_by,
            ..
        } = usage;
        let (path, serial) = (path.into(), self.exports.serials.of(disk).await?);
        Ok(Disk {
            path,
            size,
            allocated,
            kept,
            shared_max,
            serial,
            snapshots,
            writer,
            multi_writer,
            anchored,
            referenced,
            freeing,
            flush_log,
            thick,
            role,
            source_state,
            source,
            needed_by,
            conditions: (detail == Detail::Root(Figures::All)).then(|| conditions(state)),
            ..Disk::default()
        })
    }

    /// Lists a batch of the disks and subdirectories in a directory. The `next` cookie is `null` at
    /// the end, and if the directory was removed concurrently.
    pub(super) async fn disks(
        &self,
        path: &str,
        after: u64,
        space: bool,
        is_brief: bool,
    ) -> Outcome<DiskBatch> {
        let figures = match (space, is_brief) {
            (true, _) => Figures::All,
            (false, false) => Figures::OfDisk,
            (false, true) => Figures::OfLayers,
        };
        self.disks_in(path, self.find(path).await, after, Detail::Root(figures)).await
    }

    /// Like `disks`, with the result of looking up `path`.
    pub(super) async fn disks_in(
        &self,
        path: &str,
        dir: Result<FileId>,
        after: u64,
        detail: Detail,
    ) -> Outcome<DiskBatch> {
        let entries = match self.entries(dir, after).await {
            Err(e) if matches!(e.kind, Kind::NotFound | Kind::Stale) => Vec::new(),
            other => other.map_err(|e| self.with_context(path, e))?,
        };
        let (mut disks, mut directories) = (Vec::new(), Vec::new());
        for entry in &entries {
            let name = encode(OsStr::from_bytes(&entry.name));
            match entry.kind {
                FileKind::Directory => directories.push(Some(name)),
                FileKind::File => disks.extend(self.row_or_error(name, entry.id, detail).await),
                _ => {}
            }
        }
        let next = entries.last().map(|entry| entry.cookie);
        Ok(DiskBatch { disks, directories, next, denied: None })
    }

    async fn entries(&self, dir: Result<FileId>, after: u64) -> Result<Vec<DirEntry>> {
        self.volume.dirs.readdir(dir?, after, ENTRIES_MAX).await
    }

    /// Reports a damaged disk in its row, so that the others are still listed.
    async fn row_or_error(&self, path: String, file: FileId, detail: Detail) -> Option<ListedDisk> {
        let row = ListedDisk { path, ..ListedDisk::default() };
        match self.usage(file, detail).await {
            // Deleted concurrently.
            Err(e) if matches!(e.kind, Kind::NotFound | Kind::Stale) => None,
            Err(e) => Some(ListedDisk { error: Some(e.what), ..row }),
            Ok(found) => found.map(|(usage, snapshots, _)| ListedDisk {
                usage: Some(usage),
                snapshot_list: (detail == Detail::Root(Figures::All)).then_some(snapshots),
                ..row
            }),
        }
    }

    /// `None` for a plain file.
    async fn usage(
        &self,
        file: FileId,
        detail: Detail,
    ) -> Result<Option<(DiskUsage, Vec<ListedSnapshot>, DiskState)>> {
        let (figures, is_root) = match detail {
            Detail::Root(figures) => (figures, true),
            Detail::Group => (Figures::OfLayers, false),
        };
        let names =
            [SHARED_XATTR, ROLE_XATTR, SOURCE_XATTR, NEEDED_BY_XATTR, ANCHOR_XATTR, VM_XATTR];
        let status = self.volume.disks.disk_status(file, figures, &names).await?;
        let Some(DiskStatus {
            size,
            blocks,
            flush_log,
            user,
            is_thick,
            is_incomplete,
            state,
            attributes,
            snapshots,
            space,
        }) = status
        else {
            return Ok(None);
        };
        let writer = match user {
            Some(user) => self.volume.heartbeat_of(user).await?.map(|it| it.name),
            None => None,
        };
        let is_scanned = figures == Figures::All;
        let [shared, role, source, needed_by, anchor, vm] = &attributes[..] else {
            unreachable!("one value for each name")
        };
        let record = source.as_deref().and_then(|it| SourceRecord::decode(file, it).ok());
        let mode = record.as_ref().map_or(SourceMode::Filling, |record| record.mode);
        let source = record.and_then(|record| decode_description(&record.description));
        let usage = DiskUsage {
            size,
            allocated: bytes(blocks),
            kept: is_root.then(|| bytes(space.kept)),
            shared_max: is_root.then(|| bytes(space.shared)),
            snapshots: snapshots.len(),
            writer,
            multi_writer: shared.is_some(),
            anchored: anchor.is_some(),
            referenced: space.referenced.filter(|_| is_scanned).map(bytes),
            freeing: space.freeing.filter(|_| is_scanned).map(bytes),
            flush_log: bytes(flush_log),
            vm_uuid: vm.as_deref().map(|uuid| String::from_utf8_lossy(uuid).into()),
            thick: is_thick,
            role: role.as_deref().map(|value| Role::decode(value).kind),
            source_state: is_incomplete.then(|| state_of(mode)),
            source: source.filter(|_| is_incomplete && is_root).map(|source| source.name),
            needed_by: needed_by
                .as_deref()
                .filter(|_| is_root)
                .map(|it| String::from_utf8_lossy(it).into()),
        };
        Ok(Some((
            usage,
            snapshots.iter().map(|(status, space)| listed(status, space, is_root)).collect(),
            state,
        )))
    }
}

fn listed(status: &SnapshotStatus, space: &SnapshotSpace, has_space: bool) -> ListedSnapshot {
    let space = has_space.then(|| reply::SnapshotSpace {
        allocated: bytes(space.own),
        freed_min: bytes(space.freed_min),
        freed_max: space.freed_max.map(bytes),
        referenced: space.referenced.map(bytes),
    });
    ListedSnapshot { snapshot: snapshot(status), space, ..ListedSnapshot::default() }
}

fn conditions(state: DiskState) -> Vec<reply::DiskCondition> {
    let describe = |fact: Fact| reply::DiskCondition {
        name: fact.condition.name().into(),
        text: fact.describe(process_name),
        pid: fact
            .user
            .as_ref()
            .map(|user| user.pid)
            .filter(|pid| *pid > 0 && fact.loop_device().is_none()),
        host: fact.user.and_then(|user| user.name),
    };
    state.facts.into_iter().filter(|it| it.condition != Condition::Ordinary).map(describe).collect()
}
