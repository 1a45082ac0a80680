//! Finds the disks above a layer, which stores only the number of its children and their XOR.
//!
//! A layer names the disk it was made for, and the XOR reveals the last unknown child. For more,
//! the directories of the volume are searched. All of this only yields hints: the counts show
//! whether a family is complete.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use lunfs_format::Layer;
use tokio::sync::Mutex;

use super::peek::Ask;
use super::read::READS_MAX;
use super::{Family, Member};
use crate::env::Instant;
use crate::error::{Kind, Result};
use crate::types::{Boxed, FileId, FileKind};
use crate::vdisk::Disks;
use crate::vdisk::origins::Fork;

/// The pause after a search, relative to its duration.
const PAUSE_FACTOR: u32 = 4;

/// The result of the last search.
#[derive(Default)]
pub(in crate::vdisk) struct ForkIndex {
    /// By each layer with several children.
    found: RefCell<BTreeMap<FileId, IndexedFork>>,
    not_before: Cell<Instant>,
    searching: Mutex<()>,
}

#[derive(Clone, Default)]
struct IndexedFork {
    /// As the search has read it.
    layer: Layer,
    /// The nearest disks above it.
    nearest: BTreeSet<FileId>,
    /// All disks above it.
    all: BTreeSet<FileId>,
}

impl Disks {
    /// Up to `max` of the disks above a fork. The volume is searched only if the fork does not know
    /// them all, the last search has found fewer, and the fork has changed or one of those disks
    /// has gone since.
    pub fn disks_above<'a>(&'a self, fork: &'a Fork, max: usize) -> Boxed<'a, Result<Vec<FileId>>> {
        Box::pin(async move {
            if let Some(readers) = &fork.readers {
                return Ok(readers.iter().copied().take(max).collect());
            }
            let _operation = self.lifecycle.operation()?;
            let _searching = self.forks.searching.lock().await;
            let known = self.indexed_above(fork.id, max).await?;
            let is_current =
                |old: &IndexedFork| old.layer == fork.layer && old.all.len() == known.len();
            if known.len() == max || self.forks.found.borrow().get(&fork.id).is_some_and(is_current)
            {
                return Ok(known);
            }
            self.renew_index().await?;
            self.indexed_above(fork.id, max).await
        })
    }

    /// Leaves out the disks that were deleted after the search, and damaged ones.
    async fn indexed_above(&self, fork: FileId, max: usize) -> Result<Vec<FileId>> {
        let indexed = self.forks.found.borrow().get(&fork).cloned().unwrap_or_default();
        let mut found = Vec::new();
        for disk in indexed.all {
            if found.len() == max {
                break;
            }
            match self.peek(disk, Ask::Never).await {
                Err(e) if matches!(e.kind, Kind::Stale | Kind::Corrupt) => {}
                peeked => found.extend((peeked?.inode.nlink > 0).then_some(disk)),
            }
        }
        Ok(found)
    }

    /// Adds the disks that reach `layer`, as far as they can be found.
    pub(in crate::vdisk) async fn add_readers(
        &self,
        family: &mut Family,
        layer: FileId,
    ) -> Result<()> {
        self.follow_hints(family, layer).await?;
        let has_many_unknown =
            |id: &FileId| family.layers[id].unknown_children().is_some_and(|it| it.children > 1);
        if family.above(layer, |_| true).iter().any(has_many_unknown) {
            Box::pin(self.search_if_due()).await?;
            self.follow_hints(family, layer).await?;
        }
        Ok(())
    }

    /// Ends because each round looks for an inode that no earlier one did.
    async fn follow_hints(&self, family: &mut Family, layer: FileId) -> Result<()> {
        loop {
            let (visited, mut open) = (family.visited.len(), family.above(layer, |_| true));
            open.retain(|id| !family.has_all_referrers(*id));
            let mut disks = Vec::new();
            for id in &open {
                disks.extend(family.layers[id].layer.disk.map(FileId::from));
                let index = self.forks.found.borrow();
                disks.extend(index.get(id).into_iter().flat_map(|fork| &fork.nearest));
            }
            self.add_disks(family, &disks, Ask::UnlessRunning).await?;
            self.add_last_children(family, &open).await?;
            if family.visited.len() == visited {
                return Ok(());
            }
        }
    }

    /// Adds the child of each of these layers that lacks only one.
    pub(in crate::vdisk) async fn add_last_children(
        &self,
        family: &mut Family,
        layers: impl IntoIterator<Item = &FileId>,
    ) -> Result<()> {
        let last_child = |id| family.layers[id].unknown_children()?.only_child();
        // The child may be the top of a running disk.
        let children = layers.into_iter().filter_map(last_child).map(|it| (it.into(), Ask::Never));
        let children = children.collect();
        let fault = family.fault.clone();
        self.add_layers(family, children, Ask::UnlessRunning).await?;
        // Counts that were changing may have named no layer.
        family.fault = fault;
        Ok(())
    }

    async fn search_if_due(&self) -> Result<()> {
        let _searching = self.forks.searching.lock().await;
        if self.device.now() >= self.forks.not_before.get() {
            self.renew_index().await?;
        }
        Ok(())
    }

    /// The caller holds `searching`.
    async fn renew_index(&self) -> Result<()> {
        let began = self.device.now();
        let found = self.search().await?;
        self.forks.found.replace(found);
        let now = self.device.now();
        self.forks.not_before.set(now + now.since(began) * PAUSE_FACTOR);
        Ok(())
    }

    /// Reads all directories, and all disks in them.
    async fn search(&self) -> Result<BTreeMap<FileId, IndexedFork>> {
        let (root, mut index) = (FileId::root(&self.sb), BTreeMap::new());
        let (mut seen, mut next) = (BTreeSet::from([root]), vec![(root, 0)]);
        while let Some((dir, after)) = next.pop() {
            let entries = match self.dirs.readdir(dir, after, READS_MAX).await {
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                // The disks in a damaged directory stay unknown.
                entries => entries.unwrap_or_default(),
            };
            next.extend(entries.last().map(|last| (dir, last.cookie)));
            let of_kind = |kind| entries.iter().filter(move |it| it.kind == kind).map(|it| it.id);
            next.extend(
                of_kind(FileKind::Directory).filter(|id| seen.insert(*id)).map(|id| (id, 0)),
            );
            let is_disk = async |id| {
                // A disk is checkpointed when it is made, so no writer of a file is disturbed.
                self.peek(id, Ask::Never).await.ok()?.inode.top.map(|_| id)
            };
            let disks = join_all(of_kind(FileKind::File).map(is_disk)).await;
            let (disks, mut family): (Vec<_>, _) =
                (disks.into_iter().flatten().collect(), Family::default());
            self.add_disks(&mut family, &disks, Ask::UnlessRunning).await?;
            note_forks(&family, &mut index);
        }
        Ok(index)
    }
}

fn note_forks(family: &Family, index: &mut BTreeMap<FileId, IndexedFork>) {
    for (id, fork) in family.layers.iter().filter(|(_, member)| member.layer.children > 1) {
        let nearest = fork.children.iter().flat_map(|id| family.above(*id, Member::is_unnamed));
        let disk_of = |id| Some(family.owners.get(&id)?.disk);
        let indexed = index.entry(*id).or_default();
        indexed.layer = fork.layer;
        indexed.nearest.extend(nearest.filter_map(disk_of));
        indexed.all.extend(family.above(*id, |_| true).into_iter().filter_map(disk_of));
    }
}
