//! Changes of many entries at once.

use super::*;

#[test]
fn many_entries_are_inserted_at_once_anywhere_and_removed_by_leaves() {
    for seed in 0..8 {
        let mut random = Rng::with_seed(seed);
        let mut fx = Fixture::new(2000);
        for _ in 0..40 {
            // Ranges overlap each other, or have other keys in between.
            let first = random.usize(..60_000);
            let step = 1 + random.usize(..3);
            let keys = (first..).step_by(step).take(random.usize(..2000));
            let entries: Vec<Entry> =
                keys.map(|key| (own(key.to_be_bytes()), random_bytes(&mut random, 16))).collect();
            now(insert_all(&mut fx.store, &mut fx.tree, fx.inline_max, &entries)).unwrap();
            fx.model.extend(entries);
        }
        assert!(fx.check().depth > 1);
        let from = random.usize(..60_000).to_be_bytes();
        for at in now(last_leaves(&fx.store, &fx.tree, &from)).unwrap() {
            assert!(fx.store.nodes[&at.0].entries[0].0.as_slice() >= &from[..]);
        }
        while let Some(leaf) = now(last_leaf(&fx.store, &fx.tree)).unwrap() {
            let first = random.usize(..2) * random.usize(..leaf.entries.len());
            let (key, count) = (&leaf.entries[first].0, leaf.entries.len() - first);
            now(remove_in_leaf(&mut fx.store, &mut fx.tree, fx.inline_max, key, count)).unwrap();
            assert_eq!(fx.model.split_off(key).len(), count);
            if random.usize(..32) == 0 {
                fx.check();
            }
        }
        fx.check();
    }
}
