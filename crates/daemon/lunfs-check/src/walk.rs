//! Traverses all objects from the root and the orphan lists, recording their paths and references.
//!
//! Invariant: an object is queued once, at its first reference.

use std::collections::{BTreeMap, VecDeque};

use futures_util::future::join_all;
use lunfs_core::Result;
use lunfs_format::{BlockNo, Damage, FileKind, INIT_LIMIT_LOCK, Lock, SlotNo};

use super::content::escaped;
use super::groups::Groups;
use super::layers::Layers;
use super::media::{Media, PARALLEL};
use super::references::{Purpose, Reference, References, blocks};
use super::rules;
use super::slots::Slots;
use super::suspects::{Basis, Suspects};

/// Maximum number of path components shown.
const NAMES_SHOWN: usize = 64;

/// How an object was first reached.
pub(super) enum Origin {
    Root,
    OrphanList(SlotNo),
    Name {
        directory: BlockNo,
        name: Vec<u8>,
    },
    Orphan {
        directory: BlockNo,
    },
    /// The top of a disk, or below a layer.
    Layer {
        above: BlockNo,
    },
}

/// An object that the walk has reached.
pub(super) struct Object {
    pub origin: Origin,
    /// Its birth, according to the first reference.
    pub birth: Option<u64>,
    /// Its kind, according to the first reference.
    pub kind: Option<FileKind>,
    /// Names found.
    pub names: u64,
    /// The inode's link count, for named objects other than directories.
    pub nlink: Option<u32>,
}

/// Objects counted.
#[derive(Default)]
pub(super) struct Tally {
    pub files: u64,
    pub directories: u64,
    pub symlinks: u64,
    pub others: u64,
    pub orphans: u64,
}

/// The state of a traversal.
pub(super) struct Walk<'a, 'd> {
    pub media: &'a Media<'d>,
    pub groups: &'a Groups,
    pub slots: &'a Slots,
    /// Provisional findings.
    pub suspects: Suspects,
    pub objects: BTreeMap<BlockNo, Object>,
    /// Locks as first read.
    pub locks: BTreeMap<BlockNo, Option<Lock>>,
    pub references: References,
    /// References to layers.
    pub layers: Layers,
    /// The damage list.
    pub damage: Vec<Damage>,
    pub tally: Tally,
    /// A map entry has subextents, but the superblock lacks that feature.
    pub lacks_subextents: bool,
    /// A reference leads beyond the initialised groups.
    pub leads_beyond: bool,
    queue: VecDeque<BlockNo>,
}

impl<'a, 'd> Walk<'a, 'd> {
    /// Creates an empty walk.
    pub fn new(media: &'a Media<'d>, groups: &'a Groups, slots: &'a Slots) -> Walk<'a, 'd> {
        Walk {
            media,
            groups,
            slots,
            suspects: Suspects::default(),
            objects: BTreeMap::new(),
            locks: groups.locks.clone(),
            references: References::default(),
            layers: Layers::default(),
            damage: Vec::new(),
            lacks_subextents: false,
            leads_beyond: false,
            tally: Tally::default(),
            queue: VecDeque::new(),
        }
    }

    /// Walks everything. `progress` is called with the blocks accounted for.
    pub async fn run(&mut self, progress: impl Fn(u64)) -> Result<()> {
        let root = &self.media.superblock;
        self.reach(root.root, Some(root.root_birth), Some(FileKind::Directory), Origin::Root);
        let begun = self.groups.journals.iter().filter(|journal| journal.has_begun);
        for journal in begun {
            // The orphan list lies within the journal, which has no bitmap.
            let origin = Origin::OrphanList(journal.slot);
            self.enter(journal.orphans(), None, Some(FileKind::Directory), origin);
        }
        while !self.queue.is_empty() {
            let batch: Vec<BlockNo> = self.queue.drain(..PARALLEL.min(self.queue.len())).collect();
            let reads = batch.iter().map(|at| self.media.pair(*at));
            for (at, pair) in batch.iter().zip(join_all(reads).await) {
                self.examine(*at, &pair?).await?;
            }
            progress(self.references.blocks);
        }
        Ok(())
    }

    /// Whether all references to blocks are known.
    ///
    /// A lost write leaves a valid old image, such as a leaf without a new name. The only symptom
    /// is a mismatched count or version elsewhere, so any error may hide references.
    pub fn is_intact(&self) -> bool {
        !self.suspects.have_errors()
    }

    /// Records a reference to an object.
    pub fn reach(
        &mut self,
        at: BlockNo,
        birth: Option<u64>,
        kind: Option<FileKind>,
        origin: Origin,
    ) {
        if self.objects.contains_key(&at) {
            self.reach_again(at, birth, kind, &origin);
            return;
        }
        let reference = Reference { start: at, len: 2, owner: at, purpose: Purpose::Inode };
        if let Some(why) = self.groups.address_fault(self.media, at, 2) {
            let what = format!("{} refers to block {at}: {why}", self.path_of(&origin));
            self.misplaced(at, lock_of(&origin), &what);
            return;
        }
        self.enter(at, birth, kind, origin);
        self.add(reference);
    }

    fn enter(&mut self, at: BlockNo, birth: Option<u64>, kind: Option<FileKind>, origin: Origin) {
        let names = u64::from(matches!(origin, Origin::Name { .. }));
        self.objects.insert(at, Object { origin, birth, kind, names, nlink: None });
        self.queue.push_back(at);
    }

    fn reach_again(
        &mut self,
        at: BlockNo,
        birth: Option<u64>,
        kind: Option<FileKind>,
        origin: &Origin,
    ) {
        let (here, before) = (self.path_of(origin), self.path(at));
        let Some(object) = self.objects.get_mut(&at) else { return };
        let mut locks: Vec<BlockNo> =
            [lock_of(&object.origin), lock_of(origin)].into_iter().flatten().collect();
        locks.dedup();
        let is_directory = [kind, object.kind].contains(&Some(FileKind::Directory));
        let what = match (&object.origin, origin) {
            (Origin::Name { .. }, Origin::Name { .. }) => {
                object.names += 1;
                if is_directory {
                    Some(format!("the directory {before} has a second name, {here}"))
                } else if (object.birth, object.kind) != (birth, kind) {
                    Some(format!("{before} and {here} lead to one file but disagree about it"))
                } else {
                    None
                }
            }
            (Origin::Layer { .. }, Origin::Layer { .. }) if object.birth == birth => None,
            (Origin::Layer { .. }, Origin::Layer { .. }) => {
                Some(format!("{before} is referred to as a layer of two births"))
            }
            (Origin::OrphanList(_), _) => {
                Some(format!("{here} leads to {before}, which must not have a name"))
            }
            (Origin::Orphan { .. }, Origin::Orphan { .. }) => {
                Some(format!("{before} is listed as an orphan twice: it will be freed twice"))
            }
            (Origin::Orphan { .. }, _) => {
                Some(format!("{here} is listed as an orphan: it will be freed under its name"))
            }
            (_, Origin::Orphan { .. }) => {
                Some(format!("{before} is listed as an orphan: it will be freed under its name"))
            }
            _ => Some(format!("{here} is the same as {before}: directories form a cycle")),
        };
        if let Some(what) = what {
            self.suspects.error(at, Basis::Locks(locks), what);
        }
    }

    /// Records a reference to blocks other than an inode.
    pub fn refer(&mut self, new: Reference) {
        if let Some(why) = self.groups.address_fault(self.media, new.start, new.len) {
            let (path, purpose) = (self.path(new.owner), new.purpose.name());
            let what = format!("{path} has {purpose} at {}: {why}", blocks(new.start.0, new.len));
            self.misplaced(new.start, Some(new.owner), &what);
            return;
        }
        self.add(new);
    }

    /// Reports a reference to an invalid address. Our view of the groups may be stale, so the error
    /// also depends on their locks.
    fn misplaced(&mut self, at: BlockNo, owner: Option<BlockNo>, what: &str) {
        self.leads_beyond |= self.groups.is_beyond(self.media, at);
        let geometry = &self.media.geometry;
        let group = geometry.group_of(at).map(|index| geometry.group_start(index));
        let group = group.filter(|lock| self.locks.contains_key(lock));
        let locks = owner.into_iter().chain(group).chain([INIT_LIMIT_LOCK]).collect();
        self.suspects.error(at, Basis::Locks(locks), format!("{what}; it was not followed"));
    }

    fn add(&mut self, new: Reference) {
        for old in self.references.add(new) {
            let describe =
                |r: &Reference| format!("{} of {}", r.purpose.name(), self.path(r.owner));
            let what = format!(
                "{} are used twice, as {} and as {}: writing one destroys the other",
                blocks(old.start.0, old.len),
                describe(&old),
                describe(&new),
            );
            let locks = [self.basis_of(&old), self.basis_of(&new)].into_iter().flatten().collect();
            self.suspects.error(old.start, Basis::Locks(locks), what);
        }
    }

    /// The lock that protects the block containing this reference.
    fn basis_of(&self, reference: &Reference) -> Option<BlockNo> {
        match reference.purpose {
            Purpose::Inode => lock_of(&self.objects.get(&reference.owner)?.origin),
            Purpose::Node | Purpose::Contents | Purpose::FreedRun | Purpose::FlushLog => {
                Some(reference.owner)
            }
        }
    }

    /// Reports a fault of an object. It also depends on the lock of the object's parent.
    pub fn error(&mut self, at: BlockNo, object: BlockNo, what: &str) {
        let origin = self.objects.get(&object).and_then(|object| lock_of(&object.origin));
        let locks = [object].into_iter().chain(origin).collect();
        let what = format!("{}: {what}", self.path(object));
        self.suspects.error(at, Basis::Locks(locks), what);
    }

    /// Reports files whose link count differs from their number of names.
    pub fn check_links(&mut self) {
        let faults: Vec<(BlockNo, String)> = self
            .objects
            .iter()
            .filter_map(|(at, object)| {
                let links = u64::from(object.nlink?);
                Some((*at, rules::count("links", links, object.names)?))
            })
            .collect();
        for (at, fault) in faults {
            let what = format!("{}: {fault}", self.path(at));
            self.suspects.error(at.plus(1), Basis::Volume, what);
        }
    }

    /// The path of an object, by the names that first led to it.
    pub fn path(&self, at: BlockNo) -> String {
        match self.objects.get(&at) {
            Some(object) => match object.origin {
                Origin::Orphan { .. } => format!("the orphan {at}"),
                _ => self.path_of(&object.origin),
            },
            None => format!("the object {at}"),
        }
    }

    fn path_of(&self, origin: &Origin) -> String {
        let mut names = Vec::new();
        let mut origin = origin;
        for _ in 0..NAMES_SHOWN {
            match origin {
                Origin::Name { directory, name } => {
                    names.push(escaped(name));
                    match self.objects.get(directory) {
                        Some(object) => origin = &object.origin,
                        None => break,
                    }
                }
                Origin::Root => return format!("/{}", joined(&names)),
                Origin::OrphanList(slot) => {
                    return format!("the orphan list of slot {slot}");
                }
                Origin::Orphan { directory } => return self.path(*directory),
                Origin::Layer { above } => return format!("a layer of {}", self.path(*above)),
            }
        }
        format!(".../{}", joined(&names))
    }
}

/// The lock of the parent through which an object was reached.
fn lock_of(origin: &Origin) -> Option<BlockNo> {
    match origin {
        Origin::Root | Origin::OrphanList(_) => None,
        Origin::Name { directory, .. } | Origin::Orphan { directory } => Some(*directory),
        Origin::Layer { above } => Some(*above),
    }
}

fn joined(names: &[String]) -> String {
    let names: Vec<&str> = names.iter().rev().map(String::as_str).collect();
    names.join("/")
}
