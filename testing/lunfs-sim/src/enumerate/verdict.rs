//! Decides whether a state is allowed after a crash (docs/reference/guarantees.md).
//!
//! Names, links and extended attributes must match one step, no earlier than the last durable one.
//! A file's permissions, size and logical blocks must each match some step, no earlier than the
//! last one durable for that file. A file being truncated may have lost only some of its extents.
//! Set-id bits and capabilities never return once cleared for a writer.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::listing::{FileState, Listing, hash, unit};
use super::model::{Node, Number, SET_IDS, Tree};
use super::recorder::UNIT;
use super::step::{CAPABILITY, VolumeOp};

/// Bytes of an extent.
const EXTENT: u64 = 256 << 10;

/// The range of steps that a crash may expose.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Limits {
    /// Names are as after this step or a later one.
    names: usize,
    /// Files are as after this step or a later one.
    files: BTreeMap<Number, usize>,
    /// Files whose privileges were cleared for a writer.
    unprivileged: BTreeSet<Number>,
    /// The last step that has begun.
    begun: usize,
}

/// The volume after each step; the first one is before all of them.
pub struct History {
    steps: Vec<VolumeOp>,
    trees: Vec<Tree>,
    succeeds: Vec<bool>,
}

impl History {
    /// Runs the steps on the model.
    pub fn new(start: Tree, steps: &[VolumeOp]) -> History {
        let (mut trees, mut succeeds) = (vec![start], Vec::new());
        for step in steps {
            let mut next = trees[trees.len() - 1].clone();
            succeeds.push(next.execute(step));
            trees.push(next);
        }
        History { steps: steps.to_vec(), trees, succeeds }
    }

    /// Whether this step must succeed.
    pub fn succeeds(&self, step: usize) -> bool {
        self.succeeds[step]
    }

    /// Step `index` has begun.
    pub fn begin(&self, limits: &mut Limits, index: usize) {
        limits.begun = index + 1;
    }

    /// Applies the guarantees that the return of step `index` gives.
    pub fn end(&self, limits: &mut Limits, index: usize) {
        let now = &self.trees[index + 1];
        let step = match &self.steps[index] {
            VolumeOp::Peer(step) => step,
            step => step,
        };
        match step {
            VolumeOp::Fsync(path) | VolumeOp::ResizeDisk(path, _) | VolumeOp::SetRole(path, _)
                if self.succeeds[index] =>
            {
                limits.names = index + 1;
                limits.files.extend(now.find(path).map(|number| (number, index + 1)));
            }
            VolumeOp::SnapshotAll(paths, _) if self.succeeds[index] => {
                limits.names = index + 1;
                let disks = paths.iter().filter_map(|path| now.find(path));
                limits.files.extend(disks.map(|number| (number, index + 1)));
            }
            VolumeOp::GuestFlush(path) => {
                limits.files.extend(now.find(path).map(|number| (number, index + 1)));
            }
            VolumeOp::ClearPrivileges(path) => limits.unprivileged.extend(now.find(path)),
            VolumeOp::Sync | VolumeOp::Unmount => {
                limits.names = index + 1;
                limits.files.extend(now.nodes.keys().map(|number| (*number, index + 1)));
            }
            // A snapshot makes its contents durable.
            VolumeOp::Snapshot(path, _)
            | VolumeOp::Rollback(path, _)
            | VolumeOp::SnapshotTarget(path, _)
            | VolumeOp::ResetTarget(path, ..)
            | VolumeOp::Clone { from: path, snapshot: None, .. }
                if self.succeeds[index] =>
            {
                let step = if matches!(step, VolumeOp::Clone { .. }) { index } else { index + 1 };
                limits.names = limits.names.max(step);
                limits.files.extend(now.find(path).map(|number| (number, index + 1)));
            }
            // A lock is released only after its blocks are checkpointed and flushed (R6).
            VolumeOp::PeerScans => limits.names = index + 1,
            _ => {}
        }
    }

    /// The reason why this state is not allowed, if any.
    pub fn refuse(&self, limits: &Limits, listing: &Listing) -> Option<String> {
        let mut why = String::new();
        for index in (limits.names..=limits.begun).rev() {
            why = match self.differs(limits, index, listing) {
                None => return None,
                Some(difference) => format!("{why}\n      not as after step {index}: {difference}"),
            };
        }
        Some(why)
    }

    fn differs(&self, limits: &Limits, index: usize, listing: &Listing) -> Option<String> {
        let tree = &self.trees[index];
        let least = least_names(tree);
        let paths: Vec<&String> = listing.0.iter().map(|(path, ..)| path).collect();
        if !paths.iter().copied().eq(tree.names.keys()) {
            let other = paths.iter().find(|path| !tree.names.contains_key(**path));
            let missing = tree.names.keys().find(|path| !paths.contains(path));
            return Some(format!("{other:?} is there, {missing:?} is not"));
        }
        for (path, same, file_state) in &listing.0 {
            let number = tree.names[path];
            let node = &tree.nodes[&number];
            let links = tree.links(path, number);
            let fixed = (
                file_state.kind,
                file_state.owner,
                file_state.rdev,
                file_state.nlink,
                &file_state.xattrs,
            );
            let wanted = (node.kind as u8, node.owner, node.rdev, links, &node.xattrs);
            if fixed != wanted {
                return Some(format!("{path:?} is {fixed:?} instead of {wanted:?}"));
            }
            let hashed = |(name, content): (&String, &Rc<Vec<u8>>)| (name.clone(), hash(content));
            let snapshots: BTreeMap<String, u64> = node.snapshots.iter().map(hashed).collect();
            if file_state.snapshots != snapshots {
                let found: Vec<&String> = file_state.snapshots.keys().collect();
                return Some(format!("{path:?} has other snapshots, or others in them: {found:?}"));
            }
            if same != least[&number] {
                return Some(format!("{path:?} and {same:?} are one file"));
            }
            if let Some(what) = self.check_contents(limits, number, file_state) {
                return Some(format!("{path:?}: {what}"));
            }
        }
        None
    }

    /// Checks the properties that may be written back late.
    fn check_contents(
        &self,
        limits: &Limits,
        number: Number,
        file_state: &FileState,
    ) -> Option<String> {
        let first = limits.files.get(&number).copied().unwrap_or(0);
        let is_privileged =
            file_state.mode & SET_IDS != 0 || file_state.xattrs.contains_key(CAPABILITY);
        if is_privileged && limits.unprivileged.contains(&number) {
            return Some("it has its privileges back".into());
        }
        let versions: Vec<&Node> =
            self.trees[first..=limits.begun].iter().filter_map(|t| t.nodes.get(&number)).collect();
        if !versions.iter().any(|node| node.mode == file_state.mode) {
            return Some(format!("permissions {:o}", file_state.mode));
        }
        let sizes: Vec<u64> = versions.iter().map(|node| node.content.len() as u64).collect();
        if !sizes.contains(&file_state.size) && !is_between(&sizes, file_state.size) {
            return Some(format!("size {}", file_state.size));
        }
        let size = usize::try_from(file_state.size).unwrap_or(usize::MAX);
        for (index, found) in file_state.units.iter().enumerate() {
            let of = |node: &&Node| {
                let whole = &node.content[..node.content.len().min(size)];
                let from = (index * UNIT).min(whole.len());
                unit(&whole[from..whole.len().min(from + UNIT)])
            };
            if !versions.iter().any(|node| of(node) == *found) {
                return Some(format!("bytes from {} on are of no version", index * UNIT));
            }
        }
        None
    }
}

/// Truncation removes extents from the end, over several transactions.
fn is_between(sizes: &[u64], size: u64) -> bool {
    let is_cut = |pair: &[u64]| pair[1] < size && size < pair[0];
    size.is_multiple_of(EXTENT) && sizes.windows(2).any(is_cut)
}

fn least_names(tree: &Tree) -> BTreeMap<Number, &String> {
    let mut least = BTreeMap::new();
    for (path, number) in &tree.names {
        least.entry(*number).or_insert(path);
    }
    least
}
