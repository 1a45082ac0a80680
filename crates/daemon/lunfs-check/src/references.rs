//! The set of referenced blocks, which detects blocks that are referenced twice.

use std::collections::BTreeMap;

use lunfs_format::BlockNo;

/// What a block is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// An inode and its lock.
    Inode,
    /// A node of a tree.
    Node,
    /// Contents of a file.
    Contents,
    /// A run on an orphan list.
    FreedRun,
    /// The flush log of a top.
    FlushLog,
}

impl Purpose {
    /// The name used in findings.
    pub fn name(self) -> &'static str {
        match self {
            Purpose::Inode => "the inode",
            Purpose::Node => "a tree node",
            Purpose::Contents => "contents",
            Purpose::FreedRun => "a freed run",
            Purpose::FlushLog => "a flush log",
        }
    }
}

/// A reference to a run of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reference {
    pub start: BlockNo,
    pub len: u64,
    /// The lock that covers the reference.
    pub owner: BlockNo,
    pub purpose: Purpose,
}

impl Reference {
    pub fn end(&self) -> u64 {
        self.start.0 + self.len
    }
}

/// All references, as disjoint runs.
#[derive(Default)]
pub(super) struct References {
    runs: BTreeMap<u64, Reference>,
    /// Blocks referenced.
    pub blocks: u64,
}

impl References {
    /// Adds blocks within one group; returns those parts of it that are referenced already.
    pub fn add(&mut self, new: Reference) -> Vec<Reference> {
        let before = self.runs.range(..=new.start.0).next_back().map(|(_, run)| *run);
        let before = before.filter(|run| run.end() > new.start.0);
        let inside = self.runs.range(new.start.0 + 1..new.end().max(new.start.0 + 1));
        let over: Vec<Reference> = before.into_iter().chain(inside.map(|(_, run)| *run)).collect();
        let mut clashes = Vec::new();
        let mut free_from = new.start.0;
        for old in over {
            let (start, end) = (old.start.0.max(new.start.0), old.end().min(new.end()));
            clashes.push(Reference { start: BlockNo(start), len: end - start, ..old });
            self.insert(free_from, start, new);
            free_from = end;
        }
        self.insert(free_from, new.end(), new);
        clashes
    }

    fn insert(&mut self, start: u64, end: u64, new: Reference) {
        let Some(len) = end.checked_sub(start).filter(|len| *len > 0) else { return };
        self.blocks += len;
        // Coalesce adjacent runs: a disk can have millions of extents, but they form few runs.
        let is_alike = |run: &Reference| (run.owner, run.purpose) == (new.owner, new.purpose);
        let following = self.runs.get(&end).filter(|run| is_alike(run)).map(|run| run.len);
        if following.is_some() {
            self.runs.remove(&end);
        }
        let len = len + following.unwrap_or_default();
        if let Some((_, before)) = self.runs.range_mut(..start).next_back()
            && before.end() == start
            && is_alike(before)
        {
            before.len += len;
            return;
        }
        self.runs.insert(start, Reference { start: BlockNo(start), len, ..new });
    }

    /// Is this block a node of a tree of `owner`?
    pub fn has_node(&self, at: BlockNo, owner: BlockNo) -> bool {
        let run = self.runs.range(..=at.0).next_back().map(|(_, run)| run);
        run.is_some_and(|run| {
            at.0 < run.end() && (run.owner, run.purpose) == (owner, Purpose::Node)
        })
    }

    pub fn within(&self, start: BlockNo, end: BlockNo) -> impl Iterator<Item = &Reference> {
        self.runs.range(start.0..end.0).map(|(_, run)| run)
    }
}

/// Names a run of blocks.
pub(super) fn blocks(start: u64, len: u64) -> String {
    match len {
        1 => format!("block {start}"),
        _ => format!("blocks {start} to {}", start.saturating_add(len.saturating_sub(1))),
    }
}
