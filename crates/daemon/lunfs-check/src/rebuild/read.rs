//! Reads the bitmaps, and the objects that references lead to.
//!
//! Invariant: each object is read once and each node once per tree, so reading ends on any input.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use lunfs_core::{Boxed, Result};
use lunfs_format::{
    BlockNo, Content, Entry, EntryValue, FileKind, Group, LayerRef, Lock, LockMode, LockObject,
    Lvb, RangeLock, SIZE_MAX, Snapshot, Tree, peek_header, stored_checksum,
};

use super::Model;
use super::object::{Extent, Leaf, Object, Table, Trust, WHOLE, block, pair};
use crate::content::{self, EXTENT, Orphan};
use crate::groups::{GroupUse, Groups, Journal, RESERVED_BLOCKS};
use crate::loss::Lost;
use crate::media::{LockedBlock, PARALLEL};
use crate::rules;
use crate::tree::NodeSpec;

/// An object and the kind that its referrer expects. Without a kind, a lost one stays lost.
pub(super) type Wanted = (LayerRef, Option<FileKind>);

/// A node that a tree refers to.
struct Visit {
    spec: NodeSpec,
    trust: Trust,
    /// Its block, if that has this image.
    home: Option<BlockNo>,
    is_inline: bool,
    /// The entries, if it is a leaf.
    leaf: Option<Vec<Entry>>,
    /// Its keys agree with its parent.
    fits: bool,
}

impl Model<'_> {
    pub(super) async fn read_all(&mut self, groups: &Groups) -> Result<()> {
        let (geometry, superblock) = (self.media.geometry, &self.media.superblock);
        let uses: Vec<(u64, &GroupUse)> = (0..).zip(&groups.uses).collect();
        for batch in uses.chunks(PARALLEL) {
            let reads =
                batch.iter().map(|(index, _)| self.media.pair(geometry.group_start(*index)));
            for ((index, found), read) in batch.iter().zip(join_all(reads).await) {
                if let GroupUse::Files(sound) = found {
                    self.add_group(*index, &read?, sound.is_some());
                }
            }
        }
        let root = LayerRef { addr: superblock.root, birth: superblock.root_birth };
        let mut root = self.read_directory(root).await?;
        if root.trust == Trust::Lost {
            root.inode.mode = 0o755;
        }
        let damage = content::damage_list(&root.xattrs.list());
        self.deleted = damage.iter().filter(|it| it.is_deleted).map(|it| it.object).collect();
        let mut wanted = references(&root);
        self.objects.insert(superblock.root, root);
        for journal in groups.journals.iter().filter(|journal| journal.has_begun) {
            wanted.extend(self.read_orphans(journal).await?);
        }
        self.follow(wanted).await.map(drop)
    }

    fn add_group(&mut self, index: u64, read: &LockedBlock, is_sound: bool) {
        let (at, len) = (self.media.geometry.group_start(index), self.media.geometry.group_blocks);
        self.space.all.insert(at.0 + RESERVED_BLOCKS..at.0 + u64::from(len));
        let header = Group::decode(&read.protected, self.media.volume(), at.plus(1)).ok();
        header.iter().for_each(|header| self.source.note(header.version));
        let lock = self.noted(read);
        let logged = &self.source.logged;
        let header =
            header.filter(|header| logged.newer(at.plus(1), Some(header.version)).is_none());
        let Some((header, lock)) = header.zip(lock).filter(|_| is_sound) else {
            self.space.untrusted.insert(index);
            return;
        };
        let value = Lvb { version: header.version, checksum: stored_checksum(&read.protected) };
        self.space.proven.extend(logged.is_last(at, &lock, value).then_some(index));
        self.space.touched.extend((!self.may_stay(&lock)).then_some(index));
        self.space.abandoned.extend(self.source.evidence.is_abandoned(&lock).then_some(index));
        self.space.versions.insert(index, header.version.count);
        let mut end = 0;
        while let Some(start) = header.bitmap.find_run(1, end) {
            end = start + header.bitmap.free_from(start);
            self.space.free.insert(at.0 + u64::from(start)..at.0 + u64::from(end));
        }
    }

    fn noted(&self, read: &LockedBlock) -> Option<Lock> {
        let lock = read.lock.ok()?;
        self.source.note(lock.generation);
        self.source.note(lock.lvb.version);
        Some(lock)
    }

    /// A record that was given up may have used the next version of the protected block.
    fn may_stay(&self, lock: &Lock) -> bool {
        rules::holder(lock, &self.slots).is_none() && !self.source.evidence.is_abandoned(lock)
    }

    /// Reads a directory that must exist.
    async fn read_directory(&mut self, id: LayerRef) -> Result<Object> {
        let found = self.read_object(id, None).await?.filter(Object::is_directory);
        let found = found.unwrap_or_else(|| self.lost_object(id, FileKind::Directory));
        Ok(Object { is_present: true, ..found })
    }

    /// Reads an orphan list, and leaves only its merges: all else is freed by this repair.
    async fn read_orphans(&mut self, journal: &Journal) -> Result<Vec<Wanted>> {
        let addr = journal.orphans();
        let mut birth = 1;
        for at in [journal.start.plus(1), addr, addr.plus(1)] {
            let header = peek_header(&self.media.blocks(at, 1).await?).ok();
            let version =
                header.filter(|header| header.address == at.0).map(|header| header.version);
            let version = version.unwrap_or_default();
            birth = birth.max(if at < addr { version.count + 1 } else { version.birth });
        }
        let mut list = self.read_directory(LayerRef { addr, birth }).await?;
        let mut wanted = Vec::new();
        let (orphans, _) = content::orphans(&list.table.list());
        for orphan in orphans {
            match orphan {
                Orphan::File { addr, birth } => wanted.push((LayerRef { addr, birth }, None)),
                Orphan::Run { start, len } => {
                    self.space.orphaned.insert(start.0..start.plus(len).0);
                }
                Orphan::Layer => {}
            }
        }
        let is_merge = |(key, value): &Entry| {
            value.is_empty() && matches!(content::orphan(key), Some(Orphan::Layer))
        };
        list.table.replace(list.table.list().into_iter().filter(is_merge));
        (list.is_orphan_list, list.inode.size) = (true, list.table.entries.len() as u64);
        self.objects.insert(addr, list);
        Ok(wanted)
    }

    /// Reads these objects and all that they lead to. Returns the new ones.
    pub(super) async fn follow(&mut self, mut wanted: Vec<Wanted>) -> Result<Vec<BlockNo>> {
        let mut added = Vec::new();
        while let Some((id @ LayerRef { addr, .. }, kind)) = wanted.pop() {
            if !self.objects.contains_key(&addr)
                && self.space.all.covers(&pair(addr))
                && let Some(object) = self.read_object(id, kind).await?
            {
                wanted.extend(references(&object));
                self.objects.insert(addr, object);
                added.push(addr);
            }
        }
        Ok(added)
    }

    fn lost_object(&self, id: LayerRef, kind: FileKind) -> Object {
        let mut object = Object::new(id, kind, self.now, Trust::Lost);
        object.table.is_partial = true;
        object.lost.insert(Lost::Inode);
        if object.has_map() {
            object.map.gaps.insert(WHOLE);
        }
        object
    }

    /// `None`: it was deleted, or nothing is left of it.
    fn read_object(
        &mut self,
        id: LayerRef,
        kind: Option<FileKind>,
    ) -> Boxed<'_, Result<Option<Object>>> {
        Box::pin(async move {
            let read = self.media.pair(id.addr).await?;
            let lock = self.noted(&read).filter(|lock| lock.object == LockObject::Inode);
            let own = lock.filter(|lock| lock.generation.birth == id.birth);
            let best = self.source.inode(id.addr, own.as_ref(), &read.protected).await?;
            let births =
                [lock.map(|lock| lock.generation), best.as_ref().map(|best| best.value.version)];
            let is_reused = births.iter().flatten().any(|version| version.birth > id.birth);
            let best = best.filter(|best| best.value.version.birth == id.birth);
            if is_reused || own.is_some_and(|lock| lock.mode == LockMode::Deleted) {
                return Ok(None);
            }
            let Some(best) = best else {
                let kinds = [FileKind::File, FileKind::Directory, FileKind::Layer];
                let kind = kind.filter(|kind| kinds.contains(kind) && id.birth < 1 << 63);
                let lost = kind.map(|kind| self.lost_object(id, kind));
                return Ok(lost.map(|lost| Object {
                    lock: own,
                    is_present: own.is_some(),
                    ..lost
                }));
            };
            let is_sound = |lock: Lock| {
                let lvb = rules::lvb(&lock, best.value.version, best.value.checksum);
                lvb.or(rules::lock(&lock, LockObject::Inode)).is_none() && self.may_stay(&lock)
            };
            let mut object = Object::new(id, best.image.kind, self.now, best.trust);
            object.stored = (best.is_home && own.is_some_and(is_sound)).then(|| best.image.clone());
            (object.lock, object.is_present) = (own, own.is_some() || best.is_home);
            (object.inode, object.inode.owner) = (best.image, id.addr);
            let is_usable = self.read_trees(&mut object, best.value).await?;
            if !is_usable {
                self.erased.push(id.addr);
            }
            Ok(is_usable.then_some(object))
        })
    }

    /// Returns whether the object has any use.
    async fn read_trees(&mut self, object: &mut Object, value: Lvb) -> Result<bool> {
        object.xattrs = self.read_table(object, object.inode.xattrs.clone(), value).await?;
        if !object.is_layer() {
            drop_invalid_attributes(&mut object.xattrs);
            object.lost.extend(object.xattrs.is_partial.then_some(Lost::Attributes));
        }
        let tree = match &object.inode.content {
            Content::Tree(tree) => tree.clone(),
            Content::Empty | Content::Bytes(_) => Tree::Empty,
        };
        if object.has_map() {
            self.read_map(object, tree, value).await?;
        } else {
            object.table = self.read_table(object, tree, value).await?;
        }
        if object.trust == Trust::Outdated {
            object.lost.insert(Lost::Inode);
            object.table.is_partial = true;
        }
        let (inode, table) = (&mut object.inode, &mut object.table);
        match (inode.kind, &inode.content) {
            (FileKind::Deleted, _) | (FileKind::Symlink, Content::Empty) => return Ok(false),
            (FileKind::Symlink, Content::Tree(_)) => {
                return Ok(content::target(&table.list(), inode.size).is_empty());
            }
            (FileKind::Symlink, Content::Bytes(target)) => inode.size = target.len() as u64,
            (FileKind::File, Content::Bytes(data)) if data.len() as u64 > inode.size => {
                inode.size = data.len() as u64;
                object.lost.insert(Lost::Inode);
            }
            (FileKind::File | FileKind::Directory | FileKind::Layer, _) | (_, Content::Empty) => {}
            _ => (table.entries, table.is_changed) = (Default::default(), true),
        }
        Ok(true)
    }

    /// An outdated entry does no harm here: a reference has the birth of its target.
    async fn read_table(&self, of: &mut Object, tree: Tree, value: Lvb) -> Result<Table> {
        let (mut table, owner) = (Table::default(), of.inode.owner);
        self.walk(owner, tree, value, &mut |visit| {
            let is_misplaced = visit.home.is_none() && !visit.is_inline;
            table.is_partial |= visit.trust >= Trust::Outdated || !visit.fits;
            table.is_changed |= table.is_partial || is_misplaced;
            table.nodes.extend(visit.home);
            of.bad.extend(is_misplaced.then_some(visit.spec.at));
            let entries = visit.leaf.into_iter().flatten();
            table.entries.extend(entries.filter(|entry| !crate::tree::is_too_long(entry)));
            true
        })
        .await?;
        Ok(table)
    }

    async fn read_map(&mut self, of: &mut Object, tree: Tree, value: Lvb) -> Result<()> {
        let (owner, mut unproven) = (of.inode.owner, Vec::new());
        if of.trust == Trust::Outdated {
            // Its root may have been freed. The scan finds the leaves that still exist.
            if let Tree::Inline(leaf) = tree {
                self.unproven.insert(owner, leaf.entries);
            }
            match of.inode.content {
                Content::Bytes(_) => of.map.doubts.insert(WHOLE),
                Content::Empty | Content::Tree(_) => of.map.is_changed = true,
            }
            of.map.gaps.insert(WHOLE);
            return Ok(());
        }
        self.walk(owner, tree, value, &mut |visit| self.add_to_map(of, visit, &mut unproven))
            .await?;
        let is_whole = of.map.gaps.is_empty() && of.map.lost.is_empty() && !of.xattrs.is_partial;
        of.map.is_miscounted = is_whole && of.blocks() != of.inode.blocks;
        if !unproven.is_empty() {
            self.unproven.insert(owner, unproven);
        }
        Ok(())
    }

    /// Returns whether the children of the node count.
    fn add_to_map(&self, of: &mut Object, visit: Visit, unproven: &mut Vec<Entry>) -> bool {
        let Visit { spec, trust, home, is_inline, leaf, fits } = visit;
        let span = offset(&spec.lower)..spec.upper.as_deref().map_or(SIZE_MAX, offset);
        let is_valid = leaf.iter().flatten().all(|entry| self.is_extent(entry));
        let is_usable = trust < Trust::Outdated && is_valid;
        let is_bad = !is_inline && (home.is_none() || !is_usable);
        of.bad.extend(is_bad.then_some(spec.at));
        // Only an outdated inode leads to a root that was freed.
        let is_freed = spec.level.is_none() && home.is_some() && trust == Trust::Outdated;
        of.lost.extend(is_freed.then_some(Lost::Inode));
        of.map.is_changed |= is_bad || !is_usable || !fits;
        match leaf {
            // Either it or its parent is outdated.
            _ if is_usable && !fits => of.map.gaps.insert(span),
            Some(entries) if is_usable => {
                let trust = if is_inline { of.trust } else { trust.max(of.trust) };
                of.map.leaves.push(Leaf { span, ..Leaf::new(entries, home, trust) });
            }
            None if is_usable => of.map.inner.extend(home),
            entries => {
                unproven.extend(entries.into_iter().flatten());
                if spec.level == Some(0) { &mut of.map.lost } else { &mut of.map.gaps }
                    .insert(span);
            }
        }
        is_usable && fits
    }

    /// Whether a map of this volume can have this entry.
    pub(super) fn is_extent(&self, entry: &Entry) -> bool {
        Extent::of(entry)
            .is_some_and(|extent| extent.blocks(u64::MAX).all(|run| self.space.all.covers(&run)))
    }

    /// Visits the nodes of a tree, and the children of those for which `each` returns true.
    async fn walk(
        &self,
        owner: BlockNo,
        tree: Tree,
        inode: Lvb,
        each: &mut dyn FnMut(Visit) -> bool,
    ) -> Result<()> {
        let lost = |spec| Visit {
            spec,
            trust: Trust::Lost,
            home: None,
            is_inline: false,
            leaf: None,
            fits: true,
        };
        let mut specs = match tree {
            Tree::Empty => return Ok(()),
            Tree::Inline(node) => {
                let spec = NodeSpec::of_root(owner.plus(1));
                let fits = node.level == 0 && spec.faults(&node).is_empty();
                let leaf = (node.level == 0).then_some(node.entries);
                each(Visit { trust: Trust::Plausible, is_inline: true, leaf, fits, ..lost(spec) });
                return Ok(());
            }
            Tree::Root(root) => vec![NodeSpec::of_root(root)],
        };
        let mut seen = BTreeSet::new();
        while !specs.is_empty() {
            let batch = specs.split_off(specs.len().saturating_sub(PARALLEL));
            let reads =
                batch.iter().map(async |spec| match self.space.all.covers(&block(spec.at)) {
                    true => {
                        let home = self.media.blocks(spec.at, 1).await?;
                        self.source.node(spec.at, &home, Some(inode)).await
                    }
                    false => Ok(None),
                });
            let reads = join_all(reads).await;
            for (spec, best) in batch.into_iter().zip(reads) {
                let found = best?.and_then(|best| {
                    let trust = self.trust_by_bitmap(spec.at, best.value.version.birth, best.trust);
                    Some((spec.validate(best.image, owner).ok()?, trust, best.is_home))
                });
                let Some((node, trust, is_home)) = found.filter(|_| seen.insert(spec.at)) else {
                    each(lost(spec));
                    continue;
                };
                let children: Vec<_> =
                    spec.children(&node).take_while(|_| node.level > 0).collect();
                let (home, fits) = (is_home.then_some(spec.at), spec.faults(&node).is_empty());
                let leaf = (node.level == 0).then_some(node.entries);
                if each(Visit { trust, home, leaf, fits, ..lost(spec) }) {
                    specs.extend(children);
                }
            }
        }
        Ok(())
    }
}

/// The offset in a file at which the key of an inner node divides it. Such keys are shortened.
fn offset(key: &[u8]) -> u64 {
    let index = u64::from_be_bytes(std::array::from_fn(|at| key.get(at).copied().unwrap_or(0)));
    index.saturating_mul(EXTENT).min(SIZE_MAX)
}

fn references(object: &Object) -> Vec<Wanted> {
    let values = || object.table.entries.values();
    if object.is_directory() {
        let targets = values().filter_map(|value| EntryValue::decode(value).ok());
        return targets
            .map(|target| (LayerRef { addr: target.addr, birth: target.birth }, Some(target.kind)))
            .collect();
    }
    let snapshots = values().filter_map(|value| Some(Snapshot::decode(value).ok()?.layer));
    let snapshots = snapshots.filter(|_| object.inode.top.is_some());
    let layers = snapshots.chain(object.inode.top).chain(object.inode.layer.below);
    layers.map(|layer| (layer, Some(FileKind::Layer))).collect()
}

fn drop_invalid_attributes(xattrs: &mut Table) {
    let entries = xattrs.list();
    let are_one = |(a, _): &Entry, (b, _): &Entry| {
        !RangeLock::is_key(a)
            && a.split_last().map(|(_, name)| name) == b.split_last().map(|(_, name)| name)
    };
    let is_partial = xattrs.is_partial;
    let is_valid = |pieces: &&[Entry]| {
        let may_be_cut =
            is_partial && pieces.last().is_some_and(|(_, value)| value.len() == content::PIECE);
        !may_be_cut && content::attributes(pieces).is_empty() && content::acls(pieces).is_empty()
    };
    xattrs.replace(entries.chunk_by(are_one).filter(is_valid).flatten().cloned());
    xattrs.is_partial |= xattrs.entries.len() < entries.len();
}
