//! Turns what maps have lost into the losses of files, disks and snapshots, and notes them on the
//! volume for backups, replicas and `status`.

use std::collections::{BTreeMap, BTreeSet};

use lunfs_core::Result;
use lunfs_format::xattr::CLIENTS_XATTR;
use lunfs_format::{Altered, BlockNo, Damage, Holder, REPAIRED};

use super::Model;
use super::disks::snapshots;
use super::object::{Extent, Object, WHOLE, block, pair};
use super::ranges::Ranges;
use crate::loss::{Loss, Lost};

/// Notes in each listing of clients that the file was emptied, so that no waiting guest resumes.
fn refuse_clients(mut listings: Vec<u8>) -> Vec<u8> {
    let (mut words, _) = listings.as_chunks_mut::<8>();
    while let [_, _, _, _, least_size, _, processes, rest @ ..] = words {
        *least_size = [0; 8];
        let skipped = u64::from_le_bytes(*processes).saturating_mul(2);
        words = rest.get_mut(skipped as usize..).unwrap_or_default();
    }
    listings
}

/// The bytes that a reader of a layer or plain file may find changed.
#[derive(Default)]
struct Affected {
    lost: Ranges,
    doubts: Ranges,
    overwritten: Ranges,
}

impl Model<'_> {
    /// The blocks of files that were once written as metadata, and are damaged or outdated.
    pub(super) fn damaged_metadata(&self) -> BTreeSet<u64> {
        let evidence = self.source.evidence;
        let data: Ranges = self.objects.values().flat_map(|object| object.map.runs()).collect();
        let mut damaged = BTreeSet::new();
        for (at, object) in &self.objects {
            if !object.lock.is_some_and(|lock| evidence.is_abandoned(&lock)) {
                damaged.extend(pair(*at).filter(|_| object.stored.is_none()).map(BlockNo));
                damaged.extend(&object.bad);
            }
        }
        damaged.retain(|at| !evidence.unwritten.contains(at) && !evidence.images.contains_key(at));
        damaged.retain(|at| self.space.all.covers(&block(*at)) && !data.overlaps(&block(*at)));
        damaged.into_iter().map(|BlockNo(at)| at).collect()
    }

    /// Only its locks show a host that is lost with both its slot and its journal.
    fn doubt_files_of_lost_slots(&mut self) {
        let lost_slots = &self.source.evidence.lost_slots;
        for object in self.objects.values_mut() {
            let holder = object.lock.and_then(|lock| lock.holder);
            if holder.is_some_and(|host| lost_slots.contains(&host.slot)) {
                object.lost.insert(Lost::Inode);
                object.lost.extend(object.is_directory().then_some(Lost::Names));
                object.lost.extend(object.inode.top.map(|_| Lost::Snapshots));
                object.map.doubts.insert(WHOLE);
            }
        }
    }

    pub(super) async fn report_losses(&mut self) -> Result<()> {
        self.doubt_files_of_lost_slots();
        let mut affected = BTreeMap::new();
        for start in self.objects.values().filter(|object| object.has_map()) {
            let below =
                |layer: &&Object| layer.inode.layer.below.map(|below| &self.objects[&below.addr]);
            let chain = std::iter::successors(Some(start), below);
            let chain = chain.take_while(|layer| !affected.contains_key(&layer.inode.owner));
            for object in chain.collect::<Vec<_>>().into_iter().rev() {
                let below = object.inode.layer.below.map(|below| &affected[&below.addr]);
                affected.insert(object.inode.owner, self.affected(object, below).await?);
            }
        }
        let root = &self.objects[&self.media.superblock.root];
        let is_accepted = root.lost.is_empty() && root.xattrs.attribute(REPAIRED).is_empty();
        let files = self.objects.values().filter(|object| self.file(object.id()).is_some());
        for at in files.map(|file| file.inode.owner).collect::<Vec<_>>() {
            if is_accepted {
                self.object(at).xattrs.set_attribute(REPAIRED, &[]);
            }
            self.report_file(at, &affected);
        }
        self.result.losses.sort_by(|a, b| a.path.cmp(&b.path));
        let has_losses = !self.result.losses.is_empty() || !self.result.locked.is_empty();
        let now = self.now;
        let root = &mut self.object(self.media.superblock.root).xattrs;
        root.set_attribute(Damage::XATTR, &[]);
        if has_losses {
            root.set_attribute(REPAIRED, &now.seconds.to_le_bytes());
        }
        Ok(())
    }

    async fn affected(&self, object: &Object, below: Option<&Affected>) -> Result<Affected> {
        let visible = 0..object.inode.layer.visible;
        let inherited = |part: fn(&Affected) -> &Ranges| -> Ranges {
            below.iter().flat_map(|below| part(below).within(&visible)).collect()
        };
        let mut lost = inherited(|below| &below.lost);
        let mut doubts = inherited(|below| &below.doubts);
        let mut overwritten = inherited(|below| &below.overwritten);
        lost.extend(object.map.lost.iter());
        let end = Ranges::from_iter([self.source.evidence.overwritten.clone()]);
        let doubtful = &self.space.doubtful;
        for leaf in &object.map.leaves {
            let is_hit = leaf.runs.iter().any(|run| end.overlaps(run) || doubtful.overlaps(run));
            if !is_hit && ![&lost, &doubts, &overwritten].iter().any(|all| all.overlaps(&leaf.keys))
            {
                continue;
            }
            for extent in self.source.entries(leaf).await?.iter().filter_map(Extent::of) {
                let defined = if object.is_layer() { extent.entry.defined() } else { u64::MAX };
                lost = lost.without(extent.bytes(defined));
                doubts = doubts.without(extent.bytes(defined));
                overwritten = overwritten.without(extent.bytes(defined));
                for (blocks, bytes) in [(&end, &mut lost), (doubtful, &mut overwritten)] {
                    if extent.blocks(extent.entry.mask).any(|run| blocks.overlaps(&run)) {
                        bytes.extend(extent.bytes(extent.entry.mask));
                    }
                }
            }
        }
        doubts.extend(object.map.doubts.iter());
        Ok(Affected { doubts: doubts.without(lost.iter()), lost, overwritten })
    }

    fn report_file(&mut self, at: BlockNo, affected: &BTreeMap<BlockNo, Affected>) {
        let (object, path) = (&self.objects[&at], self.path(at));
        let top = object.inode.top.map_or(object, |top| &self.objects[&top.addr]);
        // Any host may have held a lock that is lost.
        let is_new = object.inode.version.birth == self.source.new_version();
        let may_hold = |host: &&Holder| {
            let is_held = |part: &&Object| part.lock.is_none_or(|lock| lock.holder == Some(**host));
            !is_new && [object, top].iter().any(is_held)
        };
        let hosts = Vec::from_iter(self.source.evidence.given_up.iter().filter(may_hold).copied());
        self.result.locked.extend(hosts.iter().map(|host| (*host, path.clone())));
        let parts = object.lost.union(&top.lost);
        let mut losses: Vec<Loss> = parts.map(|what| Loss::of(path.clone(), None, *what)).collect();
        let snapshots = if object.inode.top.is_some() { snapshots(object) } else { Vec::new() };
        let states = snapshots
            .iter()
            .map(|(name, snapshot)| (Some(&name[..]), snapshot.layer.addr, snapshot.size));
        for (name, layer, size) in
            [(None, top.inode.owner, top.inode.size)].into_iter().chain(states)
        {
            let Some(Affected { lost, doubts, overwritten }) = affected.get(&layer) else {
                continue;
            };
            for (what, ranges) in
                [(Lost::Data, lost), (Lost::Writes, doubts), (Lost::Doubtful, overwritten)]
            {
                let ranges: Vec<_> = ranges.within(&(0..size)).collect();
                if !ranges.is_empty() {
                    losses.push(Loss { ranges, ..Loss::of(path.clone(), name, what) });
                }
            }
        }
        let ranges: Vec<_> = losses.iter().flat_map(|loss| loss.ranges.clone()).collect();
        let (top, now) = (top.inode.owner, self.now);
        if top != at && (!hosts.is_empty() || losses.iter().any(|loss| loss.what != Lost::Links)) {
            // Its backups wait until the losses are accepted.
            self.object(at).xattrs.set_attribute(REPAIRED, &now.seconds.to_le_bytes());
        }
        self.result.losses.extend(losses);
        if ranges.is_empty() {
            return;
        }
        // Programs that copy files notice a change by these.
        let inode = &mut self.object(top).inode;
        (inode.mtime, inode.ctime) = (now, now);
        let xattrs = &mut self.object(at).xattrs;
        xattrs.set_attribute(CLIENTS_XATTR, &refuse_clients(xattrs.attribute(CLIENTS_XATTR)));
        if let Some(until) = snapshots.iter().map(|(_, snapshot)| snapshot.created).max() {
            let mut altered = Altered::decode(&xattrs.attribute(Altered::NAME)).unwrap_or_default();
            altered.record(until, ranges);
            xattrs.set_attribute(Altered::NAME, &altered.encode());
        }
    }
}
