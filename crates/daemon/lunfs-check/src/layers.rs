//! Checks disks and layers: compares the references to each layer with its stored counts.

use std::collections::BTreeMap;

use lunfs_format::{BlockNo, Layer, LayerRef};

/// The collected state of one layer.
#[derive(Default)]
struct LayerUse {
    /// The names and children found.
    found: Layer,
    /// A snapshot or child requires the layer to be frozen.
    needs_frozen: bool,
    /// A disk writes to the layer.
    needs_open: bool,
    /// The layer fields and size stored in its inode.
    stored: Option<(Layer, u64)>,
    /// The most bytes visible through any child.
    visible: u64,
}

/// All layers.
#[derive(Default)]
pub(super) struct Layers(BTreeMap<BlockNo, LayerUse>);

/// How a layer is referred to.
pub(super) enum Referrer {
    Top,
    Snapshot,
    Child { id: LayerRef, layer: Layer },
}

impl Layers {
    /// Records the fields and size stored in a layer's inode.
    pub fn set_stored(&mut self, at: BlockNo, layer: Layer, size: u64) {
        self.0.entry(at).or_default().stored = Some((layer, size));
    }

    /// Records a reference to a layer.
    pub fn add_reference(&mut self, layer: LayerRef, by: &Referrer) {
        let seen = self.0.entry(layer.addr).or_default();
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
                seen.found.toggle_child(*id);
                seen.needs_frozen = true;
                seen.visible = seen.visible.max(layer.visible);
            }
        }
    }

    /// The layers whose stored fields contradict the references.
    pub fn faults(&self) -> Vec<(BlockNo, String)> {
        let depths = self.depths();
        let depth = |at: &BlockNo| depths.get(at).copied().unwrap_or_default();
        self.0.iter().filter_map(|(at, seen)| seen.fault(depth(at)).map(|why| (*at, why))).collect()
    }

    /// The length of each layer's backing chain.
    fn depths(&self) -> BTreeMap<BlockNo, u32> {
        let below = |at: BlockNo| {
            let (layer, _) = self.0.get(&at)?.stored.as_ref()?;
            layer.below.map(|below| below.addr)
        };
        let mut depths: BTreeMap<BlockNo, u32> = BTreeMap::new();
        for start in self.0.keys() {
            let mut path = vec![*start];
            // The number of layers bounds a cycle.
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

impl LayerUse {
    fn fault(&self, depth: u32) -> Option<String> {
        let (stored, size) = self.stored?;
        let found = &self.found;
        let counts = |layer: &Layer| {
            (layer.names, layer.children, layer.children_addresses, layer.children_births)
        };
        if counts(&stored) != counts(found) {
            return Some(format!(
                "it counts {} names and {} children, there are {} and {}",
                stored.names, stored.children, found.names, found.children
            ));
        }
        if self.needs_frozen && !stored.frozen {
            return Some("a snapshot or a layer above needs it, and it is not frozen".into());
        }
        if self.needs_open && stored.frozen {
            return Some("a disk writes to it, and it is frozen".into());
        }
        if self.needs_open && found.names + found.children > 1 {
            return Some("a disk writes to it, and something else refers to it".into());
        }
        if stored.depth < depth {
            let stored = stored.depth;
            return Some(format!("it counts {stored} layers below at most, and there are {depth}"));
        }
        (self.visible > size).then(|| {
            format!("{} bytes of it are visible to a child, but it has {size}", self.visible)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depth_follows_the_backing_chain_and_terminates_on_a_cycle() {
        let seen = |below: Option<u64>| {
            let below = below.map(|at| LayerRef { addr: BlockNo(at), birth: 1 });
            LayerUse {
                stored: Some((Layer { below, ..Layer::default() }, 0)),
                ..LayerUse::default()
            }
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
