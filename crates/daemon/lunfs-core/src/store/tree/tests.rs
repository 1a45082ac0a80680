//! Tests the tree against `BTreeMap` and an independent checker, with failing stores and garbage.

mod bulk;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;

use futures_util::FutureExt;

use fastrand::Rng;

use super::*;
use crate::error::{Error, Kind};

const INLINE_MAX: usize = 3800;

fn random_bytes(random: &mut Rng, len: usize) -> EntryBytes {
    (0..len).map(|_| random.u8(..)).collect()
}

/// An in-memory store that injects faults and checks how it is used.
#[derive(Clone, Default)]
struct MemoryStore {
    nodes: BTreeMap<u64, Rc<Node>>,
    allocated: BTreeSet<u64>,
    /// Blocks written by the current operation.
    touched: BTreeSet<u64>,
    allocations_left: Option<usize>,
    reads_left: Cell<Option<usize>>,
    reads: Cell<usize>,
    /// Disables the checks that a corrupt tree may violate.
    is_garbage: bool,
}

impl NodeStore for MemoryStore {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        self.reads.set(self.reads.get() + 1);
        spend(self.reads_left.take(), |left| self.reads_left.set(left))?;
        let node = self.nodes.get(&at.0).ok_or_else(|| Error::new(Kind::Io, "no node there"))?;
        check_node(at, node).map(|()| node.clone())
    }
}

impl NodeStoreMut for MemoryStore {
    fn put(&mut self, at: BlockNo, node: Node) {
        assert!(node.encoded_len() <= NODE_CAPACITY, "a node is too long");
        assert!(self.is_garbage || self.allocated.contains(&at.0), "put into a free block");
        self.touched.insert(at.0);
        self.nodes.insert(at.0, Rc::new(node));
    }

    async fn allocate(&mut self) -> Result<BlockNo> {
        spend(self.allocations_left, |left| self.allocations_left = left)?;
        // The lowest free block, so that blocks are used again soon.
        let at = (1..).find(|at| !self.allocated.contains(at)).unwrap();
        self.allocated.insert(at);
        Ok(BlockNo(at))
    }

    fn free(&mut self, at: BlockNo) {
        assert!(self.allocated.remove(&at.0) || self.is_garbage, "freed twice");
        self.nodes.remove(&at.0);
    }
}

fn spend(left: Option<usize>, set: impl FnOnce(Option<usize>)) -> Result<()> {
    match left {
        Some(0) => {
            set(Some(0));
            Err(Error::new(Kind::NoSpace, "injected fault"))
        }
        Some(n) => {
            set(Some(n - 1));
            Ok(())
        }
        None => Ok(()),
    }
}

fn now<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("nothing to wait for")
}

fn own(bytes: impl AsRef<[u8]>) -> EntryBytes {
    bytes.as_ref().into()
}

/// A tree with its store and reference model.
struct Fixture {
    store: MemoryStore,
    tree: Tree,
    model: BTreeMap<EntryBytes, EntryBytes>,
    inline_max: usize,
}

impl Fixture {
    fn new(inline_max: usize) -> Fixture {
        let store = MemoryStore::default();
        Fixture { store, tree: Tree::Empty, model: BTreeMap::new(), inline_max }
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) {
        self.store.touched.clear();
        let old = now(insert(&mut self.store, &mut self.tree, self.inline_max, key, value));
        assert_eq!(old, Ok(self.model.insert(key.into(), value.into())));
        assert!(self.store.touched.len() <= NODES_TOUCHED_MAX);
    }

    fn remove(&mut self, key: &[u8]) {
        self.store.touched.clear();
        let old = now(remove(&mut self.store, &mut self.tree, self.inline_max, key));
        assert_eq!(old, Ok(self.model.remove(key)));
        assert!(self.store.touched.len() <= NODES_TOUCHED_MAX);
    }

    /// Checks everything: structure, content, and that no block is lost.
    fn check(&self) -> Shape {
        let shape = shape(&self.store, &self.tree);
        let model: Vec<Entry> = self.model.clone().into_iter().collect();
        assert_eq!(shape.entries, model);
        assert_eq!(shape.blocks, self.store.allocated, "blocks leaked");
        let listed = now(blocks(&self.store, &self.tree)).unwrap();
        assert_eq!(listed.len(), shape.blocks.len());
        assert_eq!(listed.iter().map(|at| at.0).collect::<BTreeSet<_>>(), shape.blocks);
        if let Tree::Inline(leaf) = &self.tree {
            assert!(leaf.encoded_len() <= self.inline_max);
        }
        assert_eq!(matches!(self.tree, Tree::Empty), self.model.is_empty());
        shape
    }

    /// Compares lookups and scans around a key with the model.
    fn check_reads(&self, key: &[u8], max: usize) {
        let (store, tree, model) = (&self.store, &self.tree, &self.model);
        let owned = |(k, v): (&EntryBytes, &EntryBytes)| (k.clone(), v.clone());
        assert_eq!(now(get(store, tree, key)), Ok(model.get(key).cloned()));
        for from in [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded] {
            let range = (from, Bound::Unbounded);
            let expected: Vec<Entry> = model.range::<[u8], _>(range).take(max).map(owned).collect();
            assert_eq!(now(scan(store, tree, from, max)), Ok(expected));
        }
        let onwards = (Bound::Included(key), Bound::Unbounded);
        let to = model.range::<[u8], _>(onwards).nth(max).map_or(&[255; 9][..], |(key, _)| key);
        if key <= to {
            let range = (Bound::Included(key), Bound::Excluded(to));
            let expected: Vec<Entry> = model.range::<[u8], _>(range).map(owned).collect();
            assert_eq!(now(between(store, tree, key, to)), Ok(expected));
        }
        let up_to = (Bound::Unbounded, Bound::Included(key));
        let expected = model.range::<[u8], _>(up_to).next_back().map(owned);
        assert_eq!(now(last(store, tree, Some(key))), Ok(expected));
        assert_eq!(now(last(store, tree, None)), Ok(model.last_key_value().map(owned)));
    }
}

/// The structure of a tree, from an independent traversal.
#[derive(Default)]
struct Shape {
    entries: Vec<Entry>,
    blocks: BTreeSet<u64>,
    depth: usize,
    leaf_bytes: usize,
    leaves: usize,
    inner_bytes: usize,
    inners: usize,
}

fn shape(store: &MemoryStore, tree: &Tree) -> Shape {
    let mut shape = Shape::default();
    match tree {
        Tree::Empty => {}
        Tree::Inline(leaf) => {
            assert_eq!(leaf.level, 0);
            assert!(!leaf.entries.is_empty());
            shape.entries.clone_from(&leaf.entries);
        }
        Tree::Root(at) => {
            let root = &store.nodes[&at.0];
            shape.depth = usize::from(root.level) + 1;
            assert!(root.level == 0 || root.entries.len() >= 2, "a root with one child");
            shape.walk(store, at.0, root.level, b"", None);
        }
    }
    assert!(shape.entries.is_sorted_by(|a, b| a.0 < b.0));
    shape
}

impl Shape {
    fn walk(
        &mut self,
        store: &MemoryStore,
        at: u64,
        level: u16,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) {
        assert!(self.blocks.insert(at), "two paths to one block");
        let node = &store.nodes[&at];
        assert_eq!(node.level, level);
        assert!(!node.entries.is_empty());
        assert!(node.encoded_len() <= NODE_CAPACITY);
        if level == 0 {
            self.leaves += 1;
            self.leaf_bytes += node.encoded_len();
            for (key, _) in &node.entries {
                assert!(
                    key.as_slice() >= lower && upper.is_none_or(|upper| key.as_slice() < upper)
                );
            }
            self.entries.extend(node.entries.iter().cloned());
            return;
        }
        self.inners += 1;
        self.inner_bytes += node.encoded_len();
        assert!(node.entries[0].0.is_empty());
        for (index, (key, value)) in node.entries.iter().enumerate() {
            let lower = if index == 0 { lower } else { key };
            let upper = node.entries.get(index + 1).map(|(key, _)| key.as_slice()).or(upper);
            assert!(upper.is_none_or(|upper| lower < upper), "a child without a range");
            let child = u64::from_le_bytes(value.as_slice().try_into().unwrap());
            self.walk(store, child, level - 1, lower, upper);
        }
    }
}

/// How a run makes keys.
#[derive(Clone, Copy, Debug)]
enum Keys {
    Rising,
    Falling,
    Numbers,
    Names,
    Long,
    Tiny,
}

/// How a run makes values.
#[derive(Clone, Copy, Debug)]
enum Values {
    Small,
    Big,
    Mixed,
}

const KEYS: [Keys; 6] =
    [Keys::Rising, Keys::Falling, Keys::Numbers, Keys::Names, Keys::Long, Keys::Tiny];
const VALUES: [Values; 3] = [Values::Small, Values::Big, Values::Mixed];

fn key(kind: Keys, step: usize, random: &mut Rng) -> EntryBytes {
    let step = step as u64;
    match kind {
        Keys::Rising => own(step.to_be_bytes()),
        Keys::Falling => own((u64::MAX / 2 - step).to_be_bytes()),
        Keys::Numbers => own(random.u64(..1000).to_be_bytes()),
        Keys::Names => name(random.u64(..2000)),
        Keys::Long => {
            // Differ only at the end, so that separators are as long as keys.
            let mut key = vec![7; 590 + random.usize(..7)];
            key.extend_from_slice(&random.u64(..400).to_be_bytes()[5..]);
            key.into()
        }
        Keys::Tiny => {
            let len = random.usize(..3);
            random_bytes(random, len)
        }
    }
}

fn value(kind: Values, random: &mut Rng) -> EntryBytes {
    let len = match kind {
        Values::Small => random.usize(..20),
        Values::Big => 900 + random.usize(..201),
        Values::Mixed if random.usize(..4) == 0 => random.usize(..1101),
        Values::Mixed => random.usize(..40),
    };
    random_bytes(random, len)
}

/// A key like a directory's: a hash, then the name.
fn name(number: u64) -> EntryBytes {
    let hash = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let hash = (hash ^ (hash >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 1;
    own([&hash.to_be_bytes(), format!("file-{number:08}.data").as_bytes()].concat())
}

/// One run of changes: grows for a while, shrinks for a while, empties at the end.
fn run(keys: Keys, values: Values, seed: u64, steps: usize) {
    let mut random = Rng::with_seed(seed);
    let inline_max = [0, 200, INLINE_MAX][random.usize(..3)];
    let mut fixture = Fixture::new(inline_max);
    let mut is_growing = true;
    for step in 0..steps {
        if random.usize(..steps / 4) == 0 {
            is_growing = !is_growing;
        }
        let mut key = key(keys, step, &mut random);
        if random.usize(..10) < if is_growing { 8 } else { 2 } {
            fixture.insert(&key, &value(values, &mut random));
        } else {
            // Mostly a key that exists.
            if random.usize(..8) > 0 {
                let next = fixture.model.range(key.clone()..).next();
                let present = next.or_else(|| fixture.model.last_key_value());
                key = present.map_or(key, |(key, _)| key.clone());
            }
            fixture.remove(&key);
        }
        if step % 64 == 0 {
            fixture.check();
        }
        if step % 8 == 0 {
            fixture.check_reads(&key, random.usize(..200));
            let end = random.usize(..key.len() + 1);
            fixture.check_reads(&key[..end], random.usize(..20));
        }
    }
    fixture.check();
    while !fixture.model.is_empty() {
        let index = random.usize(..fixture.model.len());
        let key = fixture.model.keys().nth(index).unwrap().clone();
        fixture.remove(&key);
        if fixture.model.len().is_multiple_of(32) {
            fixture.check();
        }
    }
    fixture.check();
    assert!(fixture.store.nodes.is_empty());
}

#[test]
fn random_operations_match_a_sorted_map() {
    for seed in 0..3 {
        for keys in KEYS {
            for values in VALUES {
                run(keys, values, seed, 1200);
            }
        }
    }
}

#[test]
fn a_tree_grows_and_shrinks_through_all_forms() {
    let mut fixture = Fixture::new(INLINE_MAX);
    let mut seen = Vec::new();
    let mut note = |tree: &Tree, depth: usize| {
        let form = match tree {
            Tree::Empty => "empty".to_string(),
            Tree::Inline(_) => "inline".to_string(),
            Tree::Root(_) => format!("depth {depth}"),
        };
        if seen.last() != Some(&form) {
            seen.push(form);
        }
    };
    note(&fixture.tree, 0);
    for number in 0..300 {
        fixture.insert(&name(number), &[1; 17]);
        note(&fixture.tree, fixture.check().depth);
    }
    for number in 0..300 {
        fixture.remove(&name(number));
        note(&fixture.tree, fixture.check().depth);
    }
    let forms = ["empty", "inline", "depth 1", "depth 2", "depth 1", "inline", "empty"];
    assert_eq!(seen, forms);
}

/// A root block costs a write per change, so the threshold needs hysteresis.
#[test]
fn a_root_does_not_flip_between_inline_and_block() {
    let mut fixture = Fixture::new(1000);
    let mut number = 0;
    while !matches!(fixture.tree, Tree::Root(_)) {
        fixture.insert(&name(number), b"value");
        number += 1;
    }
    for _ in 0..10 {
        number -= 1;
        fixture.remove(&name(number));
        assert!(matches!(fixture.tree, Tree::Root(_)));
    }
    fixture.check();
}

#[test]
fn an_inline_root_is_never_longer_than_a_node() {
    let mut fixture = Fixture::new(usize::MAX);
    for number in 0..200 {
        fixture.insert(&name(number), &[1; 17]);
    }
    assert_eq!(fixture.check().depth, 2);
}

/// The inode may lower the inline limit between two operations.
#[test]
fn an_inline_root_above_a_smaller_limit_moves_out_at_the_next_insertion() {
    let mut fixture = Fixture::new(INLINE_MAX);
    for number in 0..75 {
        fixture.insert(&name(number), &[1; 17]);
    }
    assert!(matches!(fixture.tree, Tree::Inline(_)));
    fixture.inline_max = 0;
    fixture.insert(&name(75), &[1; 1100]);
    assert_eq!(fixture.check().depth, 2);
}

#[test]
fn sequential_insertion_leaves_full_nodes() {
    let mut fixture = Fixture::new(INLINE_MAX);
    for number in 0..100_000_u64 {
        fixture.insert(&number.to_be_bytes(), &[1; 16]);
    }
    let shape = fixture.check();
    assert_eq!(shape.depth, 3);
    assert!(shape.leaf_bytes >= shape.leaves * NODE_CAPACITY * 98 / 100);
    // All but the root and the last.
    assert!(shape.inner_bytes >= (shape.inners - 2) * NODE_CAPACITY * 98 / 100);
}

#[test]
fn a_large_directory_is_flat() {
    let mut fixture = Fixture::new(INLINE_MAX);
    for number in 0..200_000 {
        fixture.insert(&name(number), &[1; 17]);
    }
    let shape = fixture.check();
    assert!(shape.depth <= 4, "{} levels", shape.depth);
    assert!(shape.leaf_bytes >= shape.leaves * NODE_CAPACITY * 60 / 100);
}

#[test]
fn an_emptied_directory_has_no_blocks() {
    let mut fixture = Fixture::new(INLINE_MAX);
    for number in 0..40_000 {
        fixture.insert(&name(number), &[1; 17]);
    }
    assert_eq!(fixture.check().depth, 3);
    for number in 0..40_000 {
        fixture.remove(&name(number));
        if number % 2000 == 0 {
            fixture.check();
        }
    }
    fixture.check();
    assert!(fixture.store.nodes.is_empty());
}

/// The access pattern of truncation.
#[test]
fn removing_from_the_end_frees_block_by_block() {
    let mut fixture = Fixture::new(INLINE_MAX);
    for number in 0..20_000_u64 {
        fixture.insert(&number.to_be_bytes(), &[1; 16]);
    }
    while let Some((key, _)) = now(last(&fixture.store, &fixture.tree, None)).unwrap() {
        fixture.remove(&key);
        if fixture.model.len().is_multiple_of(1000) {
            let shape = fixture.check();
            assert!(shape.leaves <= fixture.model.len() / 143 + 2);
        }
    }
    fixture.check();
}

#[test]
fn a_small_first_leaf_joins_the_next() {
    let mut fixture = Fixture::new(0);
    for number in (0..144_u64).rev() {
        fixture.insert(&number.to_be_bytes(), &[1; 16]);
    }
    assert_eq!(fixture.check().leaves, 2);
    for number in 0..50_u64 {
        fixture.remove(&number.to_be_bytes());
    }
    let shape = fixture.check();
    assert_eq!((shape.leaves, shape.depth), (1, 1));
}

#[test]
fn a_leaf_that_becomes_the_root_is_not_written_again() {
    let mut fixture = Fixture::new(0);
    for number in 0..144_u64 {
        fixture.insert(&number.to_be_bytes(), &[1; 16]);
    }
    assert_eq!(fixture.check().depth, 2);
    fixture.remove(&143_u64.to_be_bytes());
    assert_eq!(fixture.check().depth, 1);
    assert!(fixture.store.touched.is_empty());
}

#[test]
fn separators_are_minimal() {
    let mut fixture = Fixture::new(0);
    for number in 0..3000 {
        fixture.insert(&name(number), &[1; 17]);
    }
    let Tree::Root(root) = fixture.tree else { panic!("a tree in blocks") };
    let root = &fixture.store.nodes[&root.0];
    assert_eq!(root.level, 1);
    assert!(root.entries.iter().all(|(key, _)| key.len() <= 3));
}

/// The longest entries allowed, of which two and a bit fit, in every order.
#[test]
fn the_longest_entries_fit() {
    for seed in 0..20 {
        let mut random = Rng::with_seed(seed);
        let mut fixture = Fixture::new(INLINE_MAX);
        for _ in 0..60 {
            let mut key = vec![9; 599];
            key.push(random.u8(..));
            let len = if random.usize(..2) == 0 { ENTRY_MAX - 604 } else { random.usize(..30) };
            fixture.insert(&key, &vec![1; len]);
            fixture.check();
        }
    }
}

#[test]
#[should_panic(expected = "an entry must fit twice in a node")]
fn a_longer_entry_is_refused() {
    Fixture::new(0).insert(&[1; 600], &[1; ENTRY_MAX - 603]);
}

/// The value is short, but as a separator the key is stored with an address.
#[test]
#[should_panic(expected = "an entry must fit twice in a node")]
fn a_key_too_long_to_separate_is_refused() {
    Fixture::new(0).insert(&[1; ENTRY_MAX - 11], b"");
}

/// Fails each allocation and each read in turn.
#[test]
fn a_change_that_fails_changes_nothing() {
    for seed in 0..12 {
        let mut random = Rng::with_seed(seed);
        let keys = [Keys::Long, Keys::Names, Keys::Falling][random.usize(..3)];
        let mut fixture = Fixture::new([0, INLINE_MAX][random.usize(..2)]);
        for step in 0..250 {
            let key = key(keys, step, &mut random);
            let value = value(Values::Mixed, &mut random);
            let is_removal = random.usize(..10) < if step < 150 { 1 } else { 9 };
            let key = match fixture.model.range(key.clone()..).next() {
                Some((present, _)) if is_removal => present.clone(),
                _ => key,
            };
            for (allocations, reads) in
                (0..4).map(|n| (Some(n), None)).chain((0..5).map(|n| (None, Some(n))))
            {
                let mut store = fixture.store.clone();
                let mut tree = fixture.tree.clone();
                store.touched.clear();
                store.allocations_left = allocations;
                store.reads_left.set(reads);
                let changed = if is_removal {
                    now(remove(&mut store, &mut tree, fixture.inline_max, &key))
                } else {
                    now(insert(&mut store, &mut tree, fixture.inline_max, &key, &value))
                };
                if changed.is_err() {
                    assert!(tree == fixture.tree);
                    assert!(store.nodes == fixture.store.nodes);
                    assert!(store.allocated == fixture.store.allocated);
                } else if is_removal {
                    // Nothing is put only to be freed.
                    assert!(store.touched.is_subset(&store.allocated));
                }
            }
            if is_removal {
                fixture.remove(&key);
            } else {
                fixture.insert(&key, &value);
            }
        }
        fixture.check();
    }
}

/// A path of full nodes to the last leaf. The other children do not exist.
fn full_path(levels: u16) -> Fixture {
    let mut fixture = Fixture::new(0);
    for level in 0..levels {
        // Keys of lower levels sort after all keys above them.
        let first = u64::from(DEPTH_MAX - level) * 1000;
        let mut entries: Vec<Entry> = (first..first + 6)
            .map(|n| (long_key(n), if level == 0 { own([1; 60]) } else { address(level) }))
            .collect();
        if level > 0 {
            entries.insert(0, (EntryBytes::new(), address(level)));
        }
        let at = u64::from(level) + 1;
        fixture.store.nodes.insert(at, Rc::new(Node { level, entries }));
        fixture.store.allocated.insert(at);
    }
    fixture.tree = Tree::Root(BlockNo(u64::from(levels)));
    fixture
}

fn address(number: u16) -> EntryBytes {
    own(u64::from(number).to_le_bytes())
}

/// A key of 598 bytes; neighbours differ only at the end, so that separators are long too.
fn long_key(number: u64) -> EntryBytes {
    own([&[5; 590][..], &number.to_be_bytes()].concat())
}

#[test]
fn the_most_blocks_are_put_when_every_level_splits() {
    let new_key = long_key(u64::MAX);

    let mut fixture = full_path(DEPTH_MAX - 1);
    let inserted = now(insert(&mut fixture.store, &mut fixture.tree, 0, &new_key, &[1; 60]));
    assert_eq!(inserted, Ok(None));
    assert_eq!(fixture.store.touched.len(), NODES_TOUCHED_MAX);
    assert_eq!(now(get(&fixture.store, &fixture.tree, &new_key)), Ok(Some(own([1; 60]))));

    // One more level is refused.
    let mut fixture = full_path(DEPTH_MAX);
    let (nodes, tree) = (fixture.store.nodes.clone(), fixture.tree.clone());
    let refused = now(insert(&mut fixture.store, &mut fixture.tree, 0, &new_key, &[1; 60]));
    assert_eq!(refused.map_err(|e| e.kind), Err(Kind::NoSpace));
    assert!(fixture.store.nodes == nodes && fixture.tree == tree);
    assert_eq!(fixture.store.allocated.len(), usize::from(DEPTH_MAX));
}

/// A tree of four levels, for damaging.
fn four_levels() -> Fixture {
    let mut fixture = Fixture::new(0);
    for number in 0..300_u64 {
        fixture.insert(&long_key(number), &[1; 200]);
    }
    assert_eq!(fixture.check().depth, 4);
    fixture
}

/// Damages one node and expects an error that names the defect and the block.
#[track_caller]
fn expect_fault(why: &str, level: u16, damage: impl Fn(&mut Node)) {
    let mut fixture = four_levels();
    let (_, leaf) = now(async {
        let Tree::Root(root) = fixture.tree else { panic!("a tree in blocks") };
        walk::descend(&fixture.store, root, Some(&long_key(150))).await
    })
    .unwrap();
    let mut at = leaf.at.0;
    for above in 1..=level {
        let is_parent = |node: &Node| {
            node.level == above
                && node.entries.iter().any(|(_, value)| value.as_slice() == at.to_le_bytes())
        };
        at = *fixture.store.nodes.iter().find(|(_, node)| is_parent(node)).unwrap().0;
    }
    damage(Rc::make_mut(fixture.store.nodes.get_mut(&at).unwrap()));

    let (store, tree, key) = (&mut fixture.store, &mut fixture.tree, long_key(150));
    let errors = [
        now(get(store, tree, &key)).unwrap_err(),
        now(scan(store, tree, Bound::Unbounded, usize::MAX)).unwrap_err(),
        now(last(store, tree, Some(&key))).unwrap_err(),
        now(blocks(store, tree)).unwrap_err(),
        now(insert(store, tree, 0, &key, b"")).unwrap_err(),
        now(remove(store, tree, 0, &key)).unwrap_err(),
    ];
    for error in errors {
        assert_eq!(error.kind, Kind::Corrupt);
        assert!(error.what.contains(why), "{}", error.what);
        assert!(error.what.contains("block "), "{}", error.what);
    }
}

#[test]
fn errors_name_the_defect_and_block() {
    expect_fault("it is empty", 0, |node| node.entries.clear());
    expect_fault("it is empty", 1, |node| node.entries.clear());
    expect_fault("it is empty", 3, |node| node.entries.clear());
    expect_fault("level 1 below level 1", 0, |node| {
        *node = Node { level: 1, entries: vec![(EntryBytes::new(), own([0; 8]))] };
    });
    expect_fault("level 0 below level 2", 1, |node| node.level = 0);
    expect_fault("level 65535 below level 2", 1, |node| node.level = u16::MAX);
    expect_fault("a root at level 12", 3, |node| node.level = 12);
    expect_fault("out of order", 0, |node| node.entries.reverse());
    expect_fault("out of order", 2, |node| node.entries[1].0 = own([6; 1]));
    expect_fault("first key is not empty", 1, |node| {
        node.entries[0].0 = own([5; 1]);
    });
    expect_fault("no address", 1, |node| node.entries[1].1 = own([1; 7]));
    expect_fault("above its range", 0, |node| node.entries.last_mut().unwrap().0[0] = 6);
    expect_fault("above its range", 1, |node| node.entries.last_mut().unwrap().0[0] = 6);
    expect_fault("below its range", 0, |node| node.entries[0].0 = own([5; 1]));
    expect_fault("below its range", 1, |node| node.entries[1].0 = own([5; 1]));
    expect_fault("an entry is too long", 0, |node| {
        node.entries = vec![(own([5; 600]), own([1; 1500]))];
    });
    expect_fault("it is too long", 0, |node| node.entries[0].1 = own([1; 4000]));
}

/// Scans a tree of three levels with these keys; `middle` omits the empty first key.
fn read_all(middle: [&[&str]; 2], leaves: [&[&str]; 4]) -> Result<usize> {
    let child = |key: &str, at: u64| (own(key.as_bytes()), own(at.to_le_bytes()));
    let mut store = MemoryStore::default();
    for (at, keys) in (0..).zip(leaves) {
        let entries = keys.iter().map(|key| (own(key.as_bytes()), EntryBytes::new())).collect();
        store.nodes.insert(at, Rc::new(Node { level: 0, entries }));
    }
    for (at, keys) in (0..).zip(middle) {
        let mut entries = vec![child("", at * 2)];
        entries.extend(keys.iter().map(|key| child(key, at * 2 + 1)));
        store.nodes.insert(10 + at, Rc::new(Node { level: 1, entries }));
    }
    let entries = vec![child("", 10), child("m", 11)];
    store.nodes.insert(20, Rc::new(Node { level: 2, entries }));
    let tree = Tree::Root(BlockNo(20));
    let listed = now(blocks(&store, &tree)).map(|listed| listed.len());
    let found = now(scan(&store, &tree, Bound::Unbounded, usize::MAX)).map(|found| found.len());
    assert_eq!(listed.is_ok(), found.is_ok());
    found
}

#[test]
fn keys_must_be_within_the_ranges_of_all_ancestors() {
    let fine = read_all([&["d"], &["r"]], [&["a", "c"], &["d", "l"], &["m", "q"], &["r", "z"]]);
    assert_eq!(fine, Ok(8));
    let leaves = [["a"].as_slice(), &["e"], &["n"], &["s"]];
    assert_eq!(read_all([&["d"], &["r"]], leaves), Ok(4));
    let faults = [
        read_all([&["d"], &["r"]], [&["a"], &["m"], &["n"], &["s"]]),
        read_all([&["d"], &["r"]], [&["a"], &["e"], &["l"], &["s"]]),
        read_all([&["d"], &["r"]], [&["d"], &["e"], &["n"], &["s"]]),
        read_all([&["d"], &["r"]], [&["a"], &["c"], &["n"], &["s"]]),
        read_all([&["d"], &["r"]], [&["a", "a"], &["e"], &["n"], &["s"]]),
        read_all([&["m"], &["r"]], leaves),
        read_all([&["d"], &["m"]], leaves),
    ];
    for (index, fault) in faults.into_iter().enumerate() {
        assert_eq!(fault.map_err(|e| e.kind), Err(Kind::Corrupt), "fault {index}");
    }
}

#[test]
fn a_damaged_inline_root_is_rejected() {
    let entry = |key: &[u8]| (own(key), own([1; 8]));
    for root in [
        Node { level: 1, entries: vec![entry(b"")] },
        Node { level: 0, entries: vec![entry(b"b"), entry(b"a")] },
    ] {
        let mut store = MemoryStore::default();
        let mut tree = Tree::Inline(root.clone());
        let errors = [
            now(get(&store, &tree, b"a")).unwrap_err(),
            now(scan(&store, &tree, Bound::Unbounded, 9)).unwrap_err(),
            now(between(&store, &tree, b"a", b"c")).unwrap_err(),
            now(last(&store, &tree, None)).unwrap_err(),
            now(insert(&mut store, &mut tree, 0, b"a", b"")).unwrap_err(),
            now(remove(&mut store, &mut tree, 0, b"a")).unwrap_err(),
        ];
        assert!(errors.iter().all(|error| error.kind == Kind::Corrupt));
        assert!(tree == Tree::Inline(root));
    }
}

/// The only child of a collapsing root may point to itself.
#[test]
fn a_cycle_below_a_collapsing_root_is_rejected() {
    let child = |key: &[u8], at: u64| (own(key), own(at.to_le_bytes()));
    let mut store = MemoryStore { is_garbage: true, ..MemoryStore::default() };
    let leaf = Node { level: 0, entries: vec![(own(b"a"), EntryBytes::new())] };
    let root = Node { level: 2, entries: vec![child(b"", 1), child(b"b", 4)] };
    store.nodes.insert(0, Rc::new(leaf));
    store.nodes.insert(1, Rc::new(Node { level: 1, entries: vec![child(b"", 0)] }));
    store.nodes.insert(4, Rc::new(Node { level: 1, entries: vec![child(b"", 4)] }));
    store.nodes.insert(5, Rc::new(root));
    let mut tree = Tree::Root(BlockNo(5));
    let error = now(remove(&mut store, &mut tree, 0, b"a")).unwrap_err();
    assert_eq!(error.kind, Kind::Corrupt);
    assert!(tree == Tree::Root(BlockNo(5)));
}

/// All children of each node are one node, twelve levels deep: every path is finite, but their
/// number is astronomical.
#[test]
fn a_walk_of_a_tree_that_shares_nodes_ends() {
    let mut store = MemoryStore { is_garbage: true, ..MemoryStore::default() };
    let leaf = Node { level: 0, entries: vec![(own([255; 1]), EntryBytes::new())] };
    store.nodes.insert(0, Rc::new(leaf));
    for level in 1..DEPTH_MAX {
        let child = own((u64::from(level) - 1).to_le_bytes());
        let keys = (0..200_u8).map(|n| if n == 0 { EntryBytes::new() } else { own([n; 1]) });
        let entries = keys.map(|key| (key, child.clone())).collect();
        store.nodes.insert(level.into(), Rc::new(Node { level, entries }));
    }
    let tree = Tree::Root(BlockNo(u64::from(DEPTH_MAX) - 1));
    assert_eq!(now(blocks(&store, &tree)).unwrap_err().kind, Kind::Corrupt);
    assert!(now(scan(&store, &tree, Bound::Unbounded, usize::MAX)).is_err());
    assert!(store.reads.get() < 100_000);
}

/// Runs every operation on a possibly corrupt tree.
fn exercise(store: &mut MemoryStore, tree: &mut Tree, keys: &[EntryBytes], random: &mut Rng) {
    store.is_garbage = true;
    for key in keys {
        let _ = now(get(store, tree, key));
        let _ = now(scan(store, tree, Bound::Excluded(key), 100));
        let _ = now(last(store, tree, Some(key)));
        let _ = now(last(store, tree, None));
        let _ = now(blocks(store, tree));
        for _ in 0..3 {
            let value = value(Values::Mixed, random);
            let _ = now(insert(store, tree, [0, 500][random.usize(..2)], key, &value));
            let _ = now(remove(store, tree, [0, 500][random.usize(..2)], key));
        }
    }
}

#[test]
fn damaged_trees_never_panic() {
    for seed in 0..400 {
        let mut random = Rng::with_seed(seed);
        let kind = [Keys::Long, Keys::Names, Keys::Tiny][random.usize(..3)];
        let mut fixture = Fixture::new(0);
        for step in 0..150 {
            let key = key(kind, step, &mut random);
            fixture.insert(&key, &value(Values::Mixed, &mut random));
        }
        let mut keys: Vec<EntryBytes> = fixture.model.keys().step_by(7).cloned().collect();
        keys.push(EntryBytes::new());
        let blocks: Vec<u64> = fixture.store.nodes.keys().copied().collect();
        for _ in 0..=random.usize(..4) {
            let at = blocks[random.usize(..blocks.len())];
            let other = blocks[random.usize(..blocks.len())];
            damage(&mut fixture.store, at, other, &mut random);
        }
        exercise(&mut fixture.store, &mut fixture.tree, &keys, &mut random);
    }
}

fn damage(store: &mut MemoryStore, at: u64, other: u64, random: &mut Rng) {
    let donor = store.nodes[&other].clone();
    let node = Rc::make_mut(store.nodes.get_mut(&at).unwrap());
    let count = node.entries.len().max(1);
    let a = random.usize(..count);
    let b = random.usize(..count);
    match random.usize(..9) {
        0 => node.level = u16::try_from(random.usize(..14)).unwrap(),
        1 => node.entries.clear(),
        2 => node.entries.truncate(1),
        3 if !node.entries.is_empty() => node.entries.swap(a, b),
        4 => node.entries.iter_mut().for_each(|(_, value)| *value = own(other.to_le_bytes())),
        5 if !node.entries.is_empty() => node.entries[a].1 = own(other.to_le_bytes()),
        6 if !node.entries.is_empty() => {
            let len = random.usize(..8);
            node.entries[a].0 = random_bytes(random, len);
        }
        7 if !node.entries.is_empty() => node.entries[a].1 = random_bytes(random, 2000),
        _ => *node = (*donor).clone(),
    }
}

/// A store that returns a random node for every read.
struct Noise {
    random: RefCell<Rng>,
}

impl NodeStore for Noise {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        let random = &mut *self.random.borrow_mut();
        // The address encodes the expected level; otherwise no path would get deep.
        let level = u16::try_from(at.0 % 16).unwrap();
        let count = 1 + random.usize(..5);
        let mut keys: Vec<EntryBytes> = (0..count)
            .map(|_| {
                let len = random.usize(..10);
                random_bytes(random, len)
            })
            .collect();
        keys.sort();
        if level > 0 {
            keys[0] = EntryBytes::new();
        }
        if random.usize(..2) == 0 {
            keys.truncate(1);
        }
        let below = own(u64::from(level).wrapping_sub(1).to_le_bytes());
        let level = if random.usize(..30) == 0 { level + 1 } else { level };
        let node = Node { level, entries: keys.into_iter().map(|k| (k, below.clone())).collect() };
        check_node(at, &node).map(|()| Rc::new(node))
    }
}

impl NodeStoreMut for Noise {
    fn put(&mut self, _: BlockNo, node: Node) {
        assert!(node.encoded_len() <= NODE_CAPACITY);
    }

    async fn allocate(&mut self) -> Result<BlockNo> {
        Ok(BlockNo(self.random.get_mut().u64(..16)))
    }

    fn free(&mut self, _: BlockNo) {}
}

#[test]
fn noise_never_panics() {
    for seed in 0..3000 {
        let mut random = Rng::with_seed(seed);
        let mut store = Noise { random: RefCell::new(Rng::with_seed(seed + 10_000)) };
        let root = Tree::Root(BlockNo(random.u64(..16)));
        let len = random.usize(..4);
        let key = random_bytes(&mut random, len);
        let _ = now(get(&store, &root, &key));
        let _ = now(scan(&store, &root, Bound::Excluded(&key), 1000));
        let _ = now(last(&store, &root, Some(&key)));
        let _ = now(blocks(&store, &root));
        let mut tree = root.clone();
        let _ = now(insert(&mut store, &mut tree, 0, &key, &key));
        let mut tree = root.clone();
        let _ = now(remove(&mut store, &mut tree, 500, &key));
    }
}
