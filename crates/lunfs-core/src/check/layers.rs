//! Disks and layers: what refers to each layer, against what it says of that itself.

use std::collections::BTreeMap;

use lunfs_format::{BlockNo, FileKind, Inode, Layer, LayerRef, Snapshot};

use super::claim::Basis;
use super::content::shown;
use super::tree::Found;
use super::walk::{Place, Walk};

/// Longest name of a snapshot in bytes.
const NAME_MAX: usize = 255;

/// What was found of one layer.
#[derive(Default)]
struct Seen {
    /// Of what refers to it: names, children.
    found: Layer,
    /// Something refers to it that needs it to be frozen.
    needs_frozen: bool,
    /// Something refers to it that writes to it.
    needs_open: bool,
    /// What its body says.
    says: Option<(Layer, u64)>,
    /// The longest reach of a reference to it.
    visible: u64,
}

/// All layers.
#[derive(Default)]
pub(super) struct Layers(BTreeMap<BlockNo, Seen>);

/// How a layer is referred to.
enum Referrer {
    Top,
    Snapshot,
    Child { id: LayerRef, layer: Layer },
}

impl Walk<'_, '_> {
    /// A disk: its top and its snapshots.
    pub(super) fn disk(&mut self, at: BlockNo, body: &Inode, found: &Found) {
        if let Some(top) = body.top {
            self.reach_layer(top, at, &Referrer::Top);
        }
        for (name, value) in &found.entries {
            let shown = shown(name);
            if name.is_empty() || name.len() > NAME_MAX {
                self.error(at.plus(1), at, &format!("the snapshot \"{shown}\" has no valid name"));
            }
            match Snapshot::decode(value) {
                Ok(snapshot) => self.reach_layer(snapshot.layer, at, &Referrer::Snapshot),
                Err(why) => {
                    let what = format!("what the snapshot \"{shown}\" refers to is lost: {why}");
                    self.error(at.plus(1), at, &what);
                }
            }
        }
        if body.size != 0 {
            self.error(at.plus(1), at, "it is a disk and has a size of its own, beside its top");
        }
    }

    /// A layer: what it says of itself, and what is below it.
    pub(super) fn layer(&mut self, at: BlockNo, body: &Inode) {
        let birth = body.version.birth;
        let layer = body.layer;
        self.layers.0.entry(at).or_default().says = Some((layer, body.size));
        if let Some(below) = layer.below {
            let id = LayerRef { addr: at, birth };
            self.reach_layer(below, at, &Referrer::Child { id, layer });
        }
    }

    fn reach_layer(&mut self, layer: LayerRef, above: BlockNo, by: &Referrer) {
        let seen = self.layers.0.entry(layer.addr).or_default();
        match by {
            Referrer::Top => {
                seen.found.names += 1;
                seen.needs_open = true;
            }
            Referrer::Snapshot => {
                seen.found.names += 1;
                seen.needs_frozen = true;
            }
            Referrer::Child { id, layer } => {
                seen.found.children += 1;
                seen.found.combine(*id);
                seen.needs_frozen = true;
                seen.visible = seen.visible.max(layer.visible);
            }
        }
        let place = Place::Layer { above };
        self.reach(layer.addr, Some(layer.birth), Some(FileKind::Layer), place);
    }

    /// Reports layers that count other referrers than they have. Only after a whole walk of a
    /// volume at rest is that known.
    pub(super) fn judge_layers(&mut self) {
        let depths = self.layers.depths();
        let depth = |at: &BlockNo| depths.get(at).copied().unwrap_or_default();
        let faults: Vec<(BlockNo, String)> = self
            .layers
            .0
            .iter()
            .filter_map(|(at, seen)| seen.fault(depth(at)).map(|why| (*at, why)))
            .collect();
        for (at, fault) in faults {
            let what = format!("{}: {fault}", self.path(at));
            self.claims.error(at.plus(1), Basis::Volume, what);
        }
    }
}

impl Layers {
    /// How many layers are below each.
    fn depths(&self) -> BTreeMap<BlockNo, u32> {
        let below = |at: BlockNo| self.0.get(&at)?.says.as_ref()?.0.below.map(|below| below.addr);
        let mut depths: BTreeMap<BlockNo, u32> = BTreeMap::new();
        for start in self.0.keys() {
            let mut path = vec![*start];
            // Layers that make a circle are as deep as there are layers.
            while let Some(next) = below(path[path.len() - 1])
                && !depths.contains_key(&next)
                && path.len() <= self.0.len()
            {
                path.push(next);
            }
            let lowest = path[path.len() - 1];
            let mut depth = match below(lowest) {
                Some(next) => depths.get(&next).map_or(u32::MAX, |below| below.saturating_add(1)),
                None => 0,
            };
            for at in path.into_iter().rev() {
                depths.insert(at, depth);
                depth = depth.saturating_add(1);
            }
        }
        depths
    }
}

impl Seen {
    fn fault(&self, depth: u32) -> Option<String> {
        let (says, size) = self.says?;
        let found = &self.found;
        let counts = |layer: &Layer| {
            (layer.names, layer.children, layer.children_addresses, layer.children_births)
        };
        if counts(&says) != counts(found) {
            return Some(format!(
                "it counts {} names and {} children, there are {} and {}",
                says.names, says.children, found.names, found.children
            ));
        }
        if self.needs_frozen && !says.frozen {
            return Some("a snapshot or a layer above needs it, and it is not frozen".into());
        }
        if self.needs_open && says.frozen {
            return Some("a disk writes to it, and it is frozen".into());
        }
        if self.needs_open && found.names + found.children > 1 {
            return Some("a disk writes to it, and something else refers to it".into());
        }
        if says.depth < depth {
            let says = says.depth;
            return Some(format!("it counts {says} layers below at most, and there are {depth}"));
        }
        (self.visible > size)
            .then(|| format!("{} bytes of it show above, but it has {size}", self.visible))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layers_are_counted_down_to_the_lowest_and_a_circle_ends() {
        let seen = |below: Option<u64>| {
            let below = below.map(|at| LayerRef { addr: BlockNo(at), birth: 1 });
            Seen { says: Some((Layer { below, ..Layer::default() }, 0)), ..Seen::default() }
        };
        let layers =
            [(1, None), (2, Some(1)), (3, Some(2)), (4, Some(2)), (5, Some(6)), (6, Some(5))];
        let layers = layers.map(|(at, below)| (BlockNo(at), seen(below)));
        let depths = Layers(layers.into()).depths();
        let of = |at| depths[&BlockNo(at)];
        assert_eq!([1, 2, 3, 4].map(of), [0, 1, 2, 2]);
        assert!([5, 6].map(of).iter().all(|depth| *depth > 1000));
    }
}
