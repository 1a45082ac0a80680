//! Gives each disk a top, each snapshot a layer, and each layer its backing layer and its counts.
//! No I/O.
//!
//! Invariant: a layer joins a disk or a chain only if one of the two names the other, with its
//! birth. Nothing is matched by likeness.

use std::collections::{BTreeMap, BTreeSet};

use lunfs_core::Result;
use lunfs_format::xattr::SOURCE_XATTR;
use lunfs_format::{BlockNo, Content, FileKind, Layer, LayerRef, Snapshot};

use super::Model;
use super::object::{Leaf, Map, Object, Trust, WHOLE};
use super::ranges::Ranges;
use crate::content::EXTENT;
use crate::examine::SNAPSHOT_NAME_MAX;
use crate::loss::{Loss, Lost};
use crate::report::Repair;

/// The value of [`SOURCE_XATTR`] for a source that an administrator has yet to name or to give up.
const UNKNOWN_SOURCE: [u8; 9] = [3, 0, 0, 0, 0, 0, 0, 0, 0];
/// The hint of a layer that lists its ancestors.
const ANCESTORS: &[u8] = b"below";

/// The snapshots of a disk, by name.
pub(super) fn snapshots(disk: &Object) -> Vec<(Vec<u8>, Snapshot)> {
    let entries = disk.table.entries.iter();
    entries
        .filter_map(|(name, value)| Some((name.to_vec(), Snapshot::decode(value).ok()?)))
        .collect()
}

impl Model<'_> {
    fn layer(&self, id: LayerRef) -> Option<&Object> {
        self.objects.get(&id.addr).filter(|object| object.id() == id && object.is_layer())
    }

    fn layers(&self) -> impl Iterator<Item = &Object> {
        self.objects.values().filter(|object| object.is_layer())
    }

    fn disks(&self) -> Vec<LayerRef> {
        self.objects.values().filter(|object| object.inode.top.is_some()).map(Object::id).collect()
    }

    pub(super) fn link_disks(&mut self) -> Result<()> {
        self.link_chains();
        let mut named = BTreeSet::new();
        for disk in self.disks() {
            self.keep_snapshots(disk, &mut named);
        }
        let backing: BTreeSet<_> =
            self.layers().filter_map(|layer| layer.inode.layer.below).collect();
        let mut detached: BTreeMap<LayerRef, Vec<LayerRef>> = BTreeMap::new();
        for disk in self.disks() {
            let top = self.objects[&disk.addr].inode.top.and_then(|top| self.layer(top));
            let is_own = |top: &&Object| top.inode.layer.disk.is_none_or(|of| of == disk);
            let top = top.filter(is_own).filter(|top| is_open(top, &backing));
            if !top.is_some_and(|top| named.insert(top.id())) {
                detached.insert(disk, Vec::new());
            }
        }
        let topless: BTreeSet<LayerRef> = detached.keys().copied().collect();
        let is_lossy =
            self.deleted.is_empty() || self.layers().any(|layer| layer.trust >= Trust::Outdated);
        for layer in self.layers().filter(|layer| !named.contains(&layer.id())) {
            let Layer { names, children, disk, .. } = layer.inode.layer;
            let has_lost_children = is_lossy && children > 0 && !backing.contains(&layer.id());
            let disk = disk.unwrap_or(layer.id());
            let is_deleted = self.deleted.contains(&disk) || self.deleted.contains(&layer.id());
            if names > 0 && !is_deleted || has_lost_children {
                detached.entry(disk).or_default().push(layer.id());
            }
        }
        for (disk, mut layers) in detached {
            layers.sort_by_key(|layer| self.objects[&layer.addr].inode.btime);
            self.attach_layers(disk, topless.contains(&disk), layers, &backing)?;
        }
        self.recount();
        Ok(())
    }

    /// Finds the backing layers that are unknown, and breaks cycles.
    fn link_chains(&mut self) {
        // What each layer counts beyond the children that refer to it.
        let mut missing: BTreeMap<LayerRef, Layer> =
            self.layers().map(|layer| (layer.id(), layer.inode.layer)).collect();
        let mut loose = Vec::new();
        for layer in self.layers() {
            match layer.inode.layer.below.map(|below| missing.get_mut(&below)) {
                Some(Some(below)) => {
                    below.children = below.children.saturating_sub(1);
                    below.toggle_child(layer.id());
                }
                None if layer.trust < Trust::Outdated => {}
                Some(None) | None => loose.push(layer.id()),
            }
        }
        missing.retain(|_, layer| layer.children > 0);
        for id in loose {
            let exact = missing.iter().find(|(_, layer)| layer.only_child() == Some(id));
            let hinted =
                || self.ancestors(id).into_iter().find(|ancestor| missing.contains_key(ancestor));
            let below = exact.map(|(below, _)| *below).or_else(hinted);
            self.set_below(id, below, !missing.is_empty());
        }
        let mut seen = BTreeMap::new();
        for start in self.layers().map(Object::id).collect::<Vec<_>>() {
            let mut next = Some(start);
            while let Some(id) = next.filter(|id| !seen.contains_key(id)) {
                seen.insert(id, start);
                next = self.objects[&id.addr].inode.layer.below;
                if next.is_some_and(|below| seen.get(&below) == Some(&start)) {
                    self.set_below(id, None, true);
                }
            }
        }
    }

    /// The layers that were below `id` according to hints, nearest first.
    fn ancestors(&self, id: LayerRef) -> Vec<LayerRef> {
        let lists = self.layers().filter_map(|layer| {
            let listed = LayerRef::decode_all(layer.xattrs.entries.get(ANCESTORS)?);
            let chain = [layer.id()].into_iter().chain(listed);
            Some(chain.skip_while(move |link| *link != id).skip(1))
        });
        lists.flatten().collect()
    }

    fn set_below(&mut self, id: LayerRef, below: Option<LayerRef>, may_have_had_one: bool) {
        let size = below.map_or(0, |below| self.objects[&below.addr].inode.size);
        let is_alone = self.layers().filter(|layer| layer.trust >= Trust::Outdated).count() <= 1;
        let Object { inode, map, trust, .. } = self.object(id.addr);
        if may_have_had_one || inode.layer.below.is_some() || !is_alone {
            map.lost.insert(WHOLE);
        }
        if *trust == Trust::Lost {
            inode.size = inode.size.max(size);
        }
        (inode.layer.below, inode.layer.visible) = (below, size.min(inode.size));
        inode.layer.filled = inode.layer.filled.filter(|_| below.is_none());
    }

    /// Drops the snapshots whose layers are gone.
    fn keep_snapshots(&mut self, disk: LayerRef, named: &mut BTreeSet<LayerRef>) {
        let mut kept = Vec::new();
        for (name, value) in self.objects[&disk.addr].table.list() {
            let layer =
                Snapshot::decode(&value).ok().and_then(|snapshot| self.layer(snapshot.layer));
            let is_name = (1..=SNAPSHOT_NAME_MAX).contains(&name.len());
            if is_name && layer.is_some_and(|layer| named.insert(layer.id())) {
                kept.push((name, value));
            } else {
                self.result.losses.push(Loss::of(self.path(disk.addr), Some(&name), Lost::All));
            }
        }
        let disk = self.object(disk.addr);
        disk.table.replace(kept);
        disk.lost.extend(disk.table.is_partial.then_some(Lost::Snapshots));
    }

    /// Gives a disk the layers that were created for it and have lost their names, oldest first.
    fn attach_layers(
        &mut self,
        mut disk: LayerRef,
        is_topless: bool,
        mut layers: Vec<LayerRef>,
        backing: &BTreeSet<LayerRef>,
    ) -> Result<()> {
        let fits = |file: &Object| {
            let is_empty =
                file.trust >= Trust::Outdated && file.has_map() && file.map.leaves.is_empty();
            file.inode.top.is_some() || is_empty
        };
        if !self.file(disk).is_some_and(fits) {
            let name = format!("#{}", disk.addr);
            disk = self.create(FileKind::File)?;
            self.link_found(disk, &name)?;
        }
        let old = self.objects[&disk.addr].inode.top;
        if is_topless || old.is_none() {
            let open =
                layers.iter().rposition(|layer| is_open(&self.objects[&layer.addr], backing));
            let top = match open {
                Some(index) => layers.remove(index),
                None => self.new_top(disk, &layers)?,
            };
            let object = self.object(disk.addr);
            (object.inode.top, object.map) = (Some(top), Map::default());
            (object.inode.content, object.table.is_changed) = (Content::Empty, true);
            object.lost.extend([Lost::Inode, Lost::Snapshots]);
        }
        let strays = self.stray_entries(disk.addr);
        for layer in layers {
            let inode = &self.objects[&layer.addr].inode;
            let new = Snapshot { layer, size: inode.size, created: inode.btime, origin: layer };
            let Object { table, lost, .. } = self.object(disk.addr);
            let known = strays.iter().find(|(name, value)| {
                Snapshot::decode(value).is_ok_and(|snapshot| snapshot.layer == layer)
                    && (1..=SNAPSHOT_NAME_MAX).contains(&name.len())
                    && !table.entries.contains_key(name)
            });
            lost.insert(Lost::Snapshots);
            if let Some((name, value)) = known {
                table.insert(name, value);
                continue;
            }
            let name = format!("found-{}-{}", layer.addr, layer.birth);
            table.insert(name.as_bytes(), &new.encode());
            let path = format!("{}@{name}", self.path(disk.addr));
            self.result.repairs.push(Repair::Found { path });
        }
        Ok(())
    }

    /// Creates a top over the newest state that is left of a disk.
    fn new_top(&mut self, disk: LayerRef, found: &[LayerRef]) -> Result<LayerRef> {
        let object = &self.objects[&disk.addr];
        let states = snapshots(object).into_iter().map(|(_, snapshot)| snapshot.layer);
        let old = object.inode.top.and_then(|top| self.layer(top));
        let old = old.filter(|old| old.inode.layer.disk == Some(disk));
        let states = states.chain(found.iter().copied()).filter_map(|id| self.layer(id)).chain(old);
        let newest = states.max_by_key(|layer| layer.inode.btime);
        let (below, size) = (newest.map(Object::id), newest.map_or(0, |layer| layer.inode.size));
        let top = self.create(FileKind::Layer)?;
        self.object(top.addr).inode.size = size;
        self.set_below(top, below, true);
        Ok(top)
    }

    /// Sets the counts of the layers that disks need, and frees all others.
    fn recount(&mut self) {
        let mut found: BTreeMap<BlockNo, Layer> = BTreeMap::new();
        for disk in self.disks() {
            let object = self.object(disk.addr);
            object.inode.size = 0;
            let top = object.inode.top.map(|top| (top, None));
            let named = snapshots(object)
                .into_iter()
                .map(|(_, snapshot)| (snapshot.layer, Some(snapshot.size)));
            for (id, size) in named.chain(top) {
                self.count_chain(id, disk, &mut found);
                let layer = found.get_mut(&id.addr).expect("just counted");
                (layer.names, layer.frozen) = (1, size.is_some());
                layer.visible = layer.visible.max(size.unwrap_or(0));
                layer.disk = Some(disk);
            }
        }
        for at in self.layers().map(|layer| layer.inode.owner).collect::<Vec<_>>() {
            match found.get(&at) {
                Some(found) => self.correct(at, *found),
                None => self.erase(at),
            }
        }
    }

    /// Counts the references in a chain. `visible` collects the bytes that others see of a layer.
    fn count_chain(&self, top: LayerRef, disk: LayerRef, found: &mut BTreeMap<BlockNo, Layer>) {
        let stored = |id: &LayerRef| self.objects[&id.addr].inode.layer;
        let chain = std::iter::successors(Some(top), |id| stored(id).below);
        let new: Vec<LayerRef> = chain.take_while(|id| !found.contains_key(&id.addr)).collect();
        for id in new.into_iter().rev() {
            let mut depth = 0;
            if let Some(below) = stored(&id).below.and_then(|below| found.get_mut(&below.addr)) {
                below.children += 1;
                below.toggle_child(id);
                below.visible = below.visible.max(stored(&id).visible);
                depth = below.depth + 1;
            }
            let layer = Layer { frozen: true, depth, disk: Some(disk), ..Layer::default() };
            found.insert(id.addr, layer);
        }
    }

    fn correct(&mut self, at: BlockNo, found: Layer) {
        let stored = self.objects[&at].inode.layer;
        let disk = stored.disk.filter(|disk| {
            found.names == 0 && stored.filled.is_none() || self.file(*disk).is_some()
        });
        let disk = disk.filter(|_| found.frozen).or(found.disk);
        let owner = disk.and_then(|disk| self.file(disk));
        let has_source = owner.is_some_and(|disk| !disk.xattrs.attribute(SOURCE_XATTR).is_empty());
        let has_base = || {
            self.layers().any(|layer| layer.inode.layer.filled.and(layer.inode.layer.disk) == disk)
        };
        let is_lost_base = has_source
            && self.objects[&at].trust == Trust::Lost
            && (stored.below, found.names) == (None, 0)
            && !has_base();
        if let Some(disk) = disk.filter(|_| stored.filled.is_some() && !has_source) {
            self.object(disk.addr).xattrs.set_attribute(SOURCE_XATTR, &UNKNOWN_SOURCE);
            self.object(disk.addr).lost.insert(Lost::Source);
        }
        let Object { inode, map, trust, .. } = self.object(at);
        if *trust < Trust::Outdated && found.frozen != stored.frozen {
            map.doubts.insert(WHOLE);
        }
        if *trust == Trust::Outdated && stored.below.is_some() {
            // Less of the backing layer may have been visible since.
            map.lost.insert(WHOLE);
        }
        if found.visible > inode.size {
            map.lost.insert(inode.size..found.visible);
            inode.size = found.visible;
        }
        let (below, visible, depth) = (stored.below, stored.visible, stored.depth.max(found.depth));
        let flush_log = stored.flush_log.filter(|_| !found.frozen);
        inode.layer = Layer { below, visible, depth, disk, flush_log, ..found };
        if let Some(mark) = stored.filled.or(is_lost_base.then_some(0)) {
            // The source still has what the map has lost. Its entries never change.
            let unknown = map.lost.iter().chain(map.doubts.iter());
            inode.layer.filled =
                Some(unknown.fold(mark, |mark, range| mark.min(range.start / EXTENT)));
            // Without its inode, nothing proves that it was the incomplete layer.
            map.doubts = is_lost_base.then_some(WHOLE).into_iter().collect();
            map.lost = Ranges::default();
        }
    }

    /// Makes a disk in `lost+found` of the entries that were taken from each object.
    pub(super) fn keep_unproven(&mut self) -> Result<()> {
        for (owner, entries) in std::mem::take(&mut self.unproven) {
            let object = self.objects.get(&owner);
            if object.is_none() && self.deleted.iter().any(|id| id.addr == owner) {
                continue;
            }
            let named =
                object.and_then(|object| self.file(object.inode.layer.disk.unwrap_or(object.id())));
            let name = named.and_then(|file| file.name.as_ref()).map_or(&[][..], |(_, name)| name);
            let name: String = String::from_utf8_lossy(name).chars().take(50).collect();
            let (disk, top) = (self.create(FileKind::File)?, self.create(FileKind::Layer)?);
            self.object(disk.addr).inode.top = Some(top);
            let leaf = Leaf::new(entries, None, Trust::Outdated);
            let Object { inode, map, .. } = self.object(top.addr);
            (inode.size, inode.layer.names, inode.layer.disk) = (leaf.keys.end, 1, Some(disk));
            (map.leaves, map.is_changed) = (vec![leaf], true);
            self.link_found(disk, &format!("{name}#{owner}.unproven"))?;
        }
        Ok(())
    }
}

/// Whether a disk can write to this layer.
fn is_open(layer: &Object, backing: &BTreeSet<LayerRef>) -> bool {
    !layer.inode.layer.frozen && !backing.contains(&layer.id())
}
