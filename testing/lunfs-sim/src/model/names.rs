//! The possible states of one worker's namespace.
//!
//! A worker changes only its own names, sequentially. A crash preserves a prefix of those changes,
//! so the namespace must equal the state after one of the operations, no older than the last
//! durable one.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The type of a named object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link with its target.
    Symlink(Vec<u8>),
}

/// A named object. Hard links share its model number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Number in the model.
    pub number: u64,
    /// Its type.
    pub kind: NodeKind,
}

/// Extended attributes of one file.
pub type Attributes = BTreeMap<Vec<u8>, Vec<u8>>;

/// All names of one worker. Paths start with `p` (its private directory) or `s` (the shared one).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree {
    /// Objects by path.
    pub nodes: BTreeMap<String, Node>,
    /// Extended attributes by number.
    pub attributes: BTreeMap<u64, Attributes>,
}

/// The directory part of a path.
pub fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// The last part of a path.
pub fn name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}

impl Tree {
    /// Names of a directory, without deeper ones.
    pub fn children<'a>(
        &'a self,
        directory: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a Node)> {
        self.nodes.iter().filter(move |(path, _)| parent(path) == directory)
    }

    /// Paths at `path` and below.
    fn subtree(&self, path: &str) -> Vec<String> {
        let below = format!("{path}/");
        let inside = |known: &&String| *known == path || known.starts_with(&below);
        self.nodes.keys().filter(inside).cloned().collect()
    }

    /// Moves `from` with all below it to `to`, replacing what is there.
    pub fn rename(&mut self, from: &str, to: &str) {
        let moved: Vec<(String, Node)> = self
            .subtree(from)
            .into_iter()
            .filter_map(|path| {
                let node = self.nodes.remove(&path)?;
                Some((format!("{to}{}", &path[from.len()..]), node))
            })
            .collect();
        self.nodes.remove(to);
        self.nodes.extend(moved);
        self.forget_unnamed();
    }

    /// Exchanges two names.
    pub fn exchange(&mut self, one: &str, other: &str) {
        let aside = "\u{1}";
        self.rename(one, aside);
        self.rename(other, one);
        self.rename(aside, other);
    }

    /// Removes a name.
    pub fn remove(&mut self, path: &str) {
        self.nodes.remove(path);
        self.forget_unnamed();
    }

    fn forget_unnamed(&mut self) {
        let numbers: BTreeSet<u64> = self.nodes.values().map(|node| node.number).collect();
        self.attributes.retain(|number, _| numbers.contains(number));
    }

    /// Names of one file.
    pub fn links(&self, number: u64) -> usize {
        self.nodes.values().filter(|node| node.number == number).count()
    }

    /// Numbers of all files.
    pub fn numbers(&self) -> BTreeSet<u64> {
        self.nodes.values().map(|node| node.number).collect()
    }

    /// The shared names that differ between `self` and `other`, with their targets in `other`.
    pub fn shared_changes(&self, other: &Tree) -> Vec<(String, Option<u64>)> {
        let shared = |tree: &Tree| -> BTreeMap<String, u64> {
            tree.children("s").map(|(path, node)| (name(path).to_owned(), node.number)).collect()
        };
        let (old, new) = (shared(self), shared(other));
        let all: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        all.into_iter()
            .filter(|name| old.get(*name) != new.get(*name))
            .map(|name| (name.clone(), new.get(name).copied()))
            .collect()
    }

    /// Describes the first difference from `other`.
    pub fn difference(&self, other: &Tree) -> String {
        for (path, node) in &self.nodes {
            match other.nodes.get(path) {
                None => return format!("{path} is missing"),
                Some(found) if found != node => {
                    return format!("{path} is {found:?} instead of {node:?}");
                }
                Some(_) => {}
            }
        }
        if let Some(path) = other.nodes.keys().find(|path| !self.nodes.contains_key(*path)) {
            return format!("{path} should not be there");
        }
        "other attributes".to_owned()
    }
}

#[derive(Clone, Debug)]
struct Version {
    sequence: u64,
    tree: Rc<Tree>,
    touches: Vec<u64>,
    acknowledged: Option<u64>,
}

/// The names of one worker through time.
#[derive(Clone, Debug)]
pub struct Names {
    /// The first version is durable; the last reflects all calls so far.
    history: Vec<Version>,
    next_sequence: u64,
    /// An operation ended in doubt or the process died: an audit is needed.
    pub in_doubt: bool,
}

impl Default for Names {
    fn default() -> Names {
        Names {
            history: vec![Version {
                sequence: 0,
                tree: Rc::default(),
                touches: Vec::new(),
                acknowledged: Some(0),
            }],
            next_sequence: 1,
            in_doubt: false,
        }
    }
}

impl Names {
    /// The namespace after all calls so far.
    pub fn newest(&self) -> Rc<Tree> {
        let last = self.history.last().expect("there is always a version");
        Rc::clone(&last.tree)
    }

    /// Begins an operation that results in `tree` and affects the files `touches`.
    pub fn begin(&mut self, tree: Tree, touches: Vec<u64>) -> u64 {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.history.push(Version { sequence, tree: Rc::new(tree), touches, acknowledged: None });
        sequence
    }

    /// An operation was acknowledged.
    pub fn acknowledge(&mut self, sequence: u64, tick: u64) {
        for version in self.history.iter_mut().filter(|version| version.sequence == sequence) {
            version.acknowledged = Some(tick);
        }
    }

    /// An operation was refused and surely changed nothing.
    pub fn cancel(&mut self, sequence: u64) {
        self.history.retain(|version| version.sequence != sequence);
    }

    /// Marks all changes to file `number` as durable. Returns the last durable sequence number.
    pub fn harden(&mut self, number: u64) -> u64 {
        let touching = self.history.iter().rposition(|version| version.touches.contains(&number));
        self.harden_to(touching.unwrap_or(0))
    }

    /// Everything up to `sequence` is durable.
    pub fn harden_up_to(&mut self, sequence: u64) -> u64 {
        let last = self.history.iter().rposition(|version| version.sequence <= sequence);
        self.harden_to(last.unwrap_or(0))
    }

    /// Marks changes acknowledged before `tick` as durable. Returns the last durable sequence
    /// number.
    pub fn harden_before(&mut self, tick: u64) -> u64 {
        let last = self
            .history
            .iter()
            .rposition(|version| version.acknowledged.is_some_and(|known| known <= tick));
        self.harden_to(last.unwrap_or(0))
    }

    fn harden_to(&mut self, index: usize) -> u64 {
        self.history.drain(..index);
        self.history[0].sequence
    }

    /// The version that last changed `path`. Observing the path proves nothing about later
    /// versions.
    pub fn since(&self, path: &str) -> u64 {
        let number = |version: &Version| version.tree.nodes.get(path).map(|node| node.number);
        let last = self.history.last().expect("there is always a version");
        let same = self.history.iter().rev().take_while(|version| number(version) == number(last));
        same.last().map_or(last.sequence, |version| version.sequence)
    }

    /// Versions that could be lost, plus one.
    pub fn depth(&self) -> usize {
        self.history.len()
    }

    /// All possible versions, newest first.
    pub fn candidates(&self) -> Vec<(u64, Rc<Tree>)> {
        let newest_first = self.history.iter().rev();
        newest_first.map(|version| (version.sequence, Rc::clone(&version.tree))).collect()
    }

    /// Records that version `sequence` was found, so later ones did not happen. With `durable`,
    /// earlier ones cannot return.
    pub fn found(&mut self, sequence: u64, durable: bool) {
        self.history.retain(|version| version.sequence <= sequence);
        if durable {
            self.harden_up_to(sequence);
        }
        self.in_doubt = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(number: u64) -> Node {
        Node { number, kind: NodeKind::File }
    }

    fn tree(paths: &[(&str, u64)]) -> Tree {
        let nodes = paths.iter().map(|(path, number)| ((*path).to_owned(), file(*number)));
        Tree { nodes: nodes.collect(), ..Tree::default() }
    }

    #[test]
    fn a_directory_moves_with_all_below_it() {
        let mut names = tree(&[("p/a", 1), ("p/a/b", 2), ("p/ab", 3), ("p/c", 4)]);
        names.rename("p/a", "s/x");
        assert_eq!(names, tree(&[("s/x", 1), ("s/x/b", 2), ("p/ab", 3), ("p/c", 4)]));
        names.exchange("p/ab", "s/x");
        assert_eq!(names, tree(&[("p/ab", 1), ("p/ab/b", 2), ("s/x", 3), ("p/c", 4)]));
    }

    #[test]
    fn changes_of_shared_names_are_found() {
        let (old, new) = (tree(&[("s/a", 1), ("s/b", 2)]), tree(&[("s/b", 3), ("p/a", 1)]));
        let changes = old.shared_changes(&new);
        assert_eq!(changes, [("a".to_owned(), None), ("b".to_owned(), Some(3))]);
    }

    #[test]
    fn making_one_file_durable_makes_all_before_durable() {
        let mut names = Names::default();
        names.begin(tree(&[("p/a", 1)]), vec![1]);
        names.begin(tree(&[("p/a", 1), ("p/b", 2)]), vec![2]);
        names.begin(tree(&[("p/a", 1), ("p/b", 2), ("p/c", 3)]), vec![3]);
        names.harden(2);
        assert_eq!(names.candidates().len(), 2);
        let oldest = names.candidates().pop().map(|(_, tree)| tree);
        assert_eq!(oldest.as_deref(), Some(&tree(&[("p/a", 1), ("p/b", 2)])));
    }

    #[test]
    fn an_audit_leaves_one_candidate() {
        let mut names = Names::default();
        let sequence = names.begin(tree(&[("p/a", 1)]), vec![1]);
        names.begin(tree(&[]), vec![1]);
        names.in_doubt = true;
        names.found(sequence, true);
        assert_eq!(names.candidates().len(), 1);
        assert_eq!(*names.newest(), tree(&[("p/a", 1)]));
    }

    /// A worker audited its names after an operation in doubt, having created one since its last
    /// fsync. Another host saw an older name, and the model wrongly took the new one for durable.
    #[test]
    fn an_observed_name_dates_from_its_last_change() {
        let mut names = Names::default();
        for paths in [&[("s/a", 1)][..], &[("s/a", 1), ("p/b", 2)], &[("s/a", 3), ("p/b", 2)]] {
            names.begin(tree(paths), Vec::new());
        }
        assert_eq!((names.since("s/a"), names.since("p/b"), names.since("s/none")), (3, 2, 0));
        names.found(2, false);
        assert_eq!(names.since("s/a"), 1);
    }
}
