//! Turns what maps have lost into the losses of files, disks and snapshots, and notes them on the
//! volume for backups, replicas and `status`.

use std::collections::BTreeMap;

use lunfs_core::Result;
use lunfs_format::xattr::CLIENTS_XATTR;
use lunfs_format::{Altered, BlockNo, Damage, REPAIRED};

use super::Model;
use super::disks::snapshots;
use super::object::{Extent, Object};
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
}

impl Model<'_> {
    pub(super) async fn report_losses(&mut self) -> Result<()> {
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
        let (has_losses, now) = (!self.result.losses.is_empty(), self.now);
        let root = &mut self.object(self.media.superblock.root).xattrs;
        root.set_attribute(Damage::XATTR, &[]);
        if has_losses {
            root.set_attribute(REPAIRED, &now.seconds.to_le_bytes());
        }
        Ok(())
    }

    async fn affected(&self, object: &Object, below: Option<&Affected>) -> Result<Affected> {
        let visible = 0..object.inode.layer.visible;
        let mut lost = object.map.lost.clone();
        lost.extend(below.iter().flat_map(|below| below.lost.within(&visible)));
        let mut doubts: Ranges =
            below.iter().flat_map(|below| below.doubts.within(&visible)).collect();
        let overwritten = Ranges::from_iter([self.source.evidence.overwritten.clone()]);
        for leaf in &object.map.leaves {
            let is_hit = leaf.runs.iter().any(|run| overwritten.overlaps(run));
            if !is_hit && !lost.overlaps(&leaf.keys) && !doubts.overlaps(&leaf.keys) {
                continue;
            }
            for extent in self.source.entries(leaf).await?.iter().filter_map(Extent::of) {
                let defined = if object.is_layer() { extent.entry.defined() } else { u64::MAX };
                lost = lost.without(extent.bytes(defined));
                doubts = doubts.without(extent.bytes(defined));
                if extent.blocks(extent.entry.mask).any(|run| overwritten.overlaps(&run)) {
                    lost.extend(extent.bytes(extent.entry.mask));
                }
            }
        }
        doubts.extend(object.map.doubts.iter());
        Ok(Affected { doubts: doubts.without(lost.iter()), lost })
    }

    fn report_file(&mut self, at: BlockNo, affected: &BTreeMap<BlockNo, Affected>) {
        let (object, path) = (&self.objects[&at], self.path(at));
        let top = object.inode.top.map_or(object, |top| &self.objects[&top.addr]);
        let holders = [object, top].map(|object| object.lock.and_then(|lock| lock.holder));
        let hosts =
            self.source.evidence.given_up.iter().filter(|host| holders.contains(&Some(**host)));
        self.result.locked.extend(hosts.map(|host| (*host, path.clone())));
        let parts = object.lost.union(&top.lost);
        let mut losses: Vec<Loss> = parts.map(|what| Loss::of(path.clone(), None, *what)).collect();
        let snapshots = if object.inode.top.is_some() { snapshots(object) } else { Vec::new() };
        let states = snapshots
            .iter()
            .map(|(name, snapshot)| (Some(&name[..]), snapshot.layer.addr, snapshot.size));
        for (name, layer, size) in
            [(None, top.inode.owner, top.inode.size)].into_iter().chain(states)
        {
            let Some(Affected { lost, doubts }) = affected.get(&layer) else { continue };
            for (what, ranges) in [(Lost::Data, lost), (Lost::Writes, doubts)] {
                let ranges: Vec<_> = ranges.within(&(0..size)).collect();
                if !ranges.is_empty() {
                    losses.push(Loss { ranges, ..Loss::of(path.clone(), name, what) });
                }
            }
        }
        let ranges: Vec<_> = losses.iter().flat_map(|loss| loss.ranges.clone()).collect();
        let (top, now) = (top.inode.owner, self.now);
        if top != at && losses.iter().any(|loss| loss.what != Lost::Links) {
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
            altered.add(until, ranges);
            xattrs.set_attribute(Altered::NAME, &altered.encode());
        }
    }
}
