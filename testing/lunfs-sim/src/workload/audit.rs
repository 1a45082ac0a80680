//! Audits: all files of a worker must match one of the states that the model allows.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

use lunfs_core::{Error, FileId, FileKind, Volume};

use super::naming::usual_mode;
use super::{Next, Worker};
use crate::executor::Owner;
use crate::model::names::{Attributes, Node, NodeKind, Tree};
use crate::model::shared_prefix;
use crate::rng::SeededRng;
use crate::world::World;

/// The object found under one name.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Found {
    id: FileId,
    kind: NodeKind,
    links: u32,
    mode: u32,
}

/// The namespace found for one worker.
#[derive(Debug, Default)]
struct Listing {
    names: BTreeMap<String, Found>,
    attributes: BTreeMap<FileId, Attributes>,
}

impl Listing {
    /// Compares with `tree`; the error describes the first difference.
    fn compare(&self, tree: &Tree, known: impl Fn(u64) -> Option<FileId>) -> Result<(), String> {
        let mut ids: BTreeMap<u64, FileId> = BTreeMap::new();
        for (path, node) in &tree.nodes {
            let Some(found) = self.names.get(path) else {
                return Err(format!("{path} is missing"));
            };
            if found.kind != node.kind {
                return Err(format!("{path} is {:?} instead of {:?}", found.kind, node.kind));
            }
            let id = *ids.entry(node.number).or_insert(found.id);
            if id != found.id || known(node.number).is_some_and(|known| known != found.id) {
                return Err(format!("{path} is {:?}, not file {}", found.id, node.number));
            }
            self.compare_node(path, node, found, tree)?;
        }
        match self.names.keys().find(|path| !tree.nodes.contains_key(*path)) {
            Some(path) => Err(format!("{path} should not be there")),
            None => Ok(()),
        }
    }

    /// How many names of `tree` lead to a file that is known to be the one that was found.
    fn known_in(&self, tree: &Tree, known: impl Fn(u64) -> Option<FileId>) -> usize {
        let is_it = |(path, node): &(&String, &Node)| {
            known(node.number).is_some_and(|id| self.names.get(*path).is_some_and(|f| f.id == id))
        };
        tree.nodes.iter().filter(is_it).count()
    }

    fn compare_node(
        &self,
        path: &str,
        node: &Node,
        found: &Found,
        tree: &Tree,
    ) -> Result<(), String> {
        let links = match node.kind {
            NodeKind::Directory => {
                let below = tree.children(path);
                2 + below.filter(|(_, node)| node.kind == NodeKind::Directory).count()
            }
            NodeKind::File | NodeKind::Symlink(_) => tree.links(node.number),
        };
        if found.links as usize != links {
            return Err(format!("{path} has {} links instead of {links}", found.links));
        }
        let wanted = tree.attributes.get(&node.number).cloned().unwrap_or_default();
        let attributes = self.attributes.get(&found.id).cloned().unwrap_or_default();
        if attributes != wanted {
            return Err(format!("{path} has other attributes"));
        }
        Ok(())
    }
}

/// Compares everything that worker `index` has with the model, through a mount of another process.
pub async fn audit_as(world: Rc<World>, owner: Owner, volume: Rc<Volume>, index: usize) {
    let process = world.host_process(owner);
    let fixture = world.fixture.borrow().clone();
    let pace = world.pace.get();
    let rng = SeededRng::new(0);
    let map_caches = std::cell::RefCell::default();
    let worker = Worker { world, owner, process, volume, index, rng, fixture, pace, map_caches };
    worker.audit(true).await;
    if index == 0 {
        for &(number, id) in &worker.fixture.common {
            worker.read_whole(number, id).await;
        }
    }
}

impl Worker {
    /// Finds out which of the possible states the worker's files are in. `after_death`: the process
    /// that changed them is gone and recovered.
    pub(super) async fn audit(&self, after_death: bool) -> Next {
        let observation = self.world.model.begin_observation();
        let listing = match self.listing().await {
            Ok(listing) => listing,
            Err(error) => return self.check_error("audit", &error),
        };
        let model = &self.world.model;
        let candidates = model.with_names(self.index, |names| names.candidates());
        let known = |number| model.id(number);
        // A name that was removed and recreated may match several states. Prefer the one with the
        // most known file ids, then the newest.
        let matching = (0..candidates.len())
            .filter(|position| listing.compare(&candidates[*position].1, known).is_ok())
            .min_by_key(|position| Reverse(listing.known_in(&candidates[*position].1, known)));
        let Some(position) = matching else {
            let reasons: Vec<String> = candidates
                .iter()
                .filter_map(|(sequence, tree)| {
                    Some((sequence, listing.compare(tree, known).err()?))
                })
                .map(|(sequence, why)| format!("{sequence}: {why}"))
                .collect();
            let text =
                format!("names of worker {} are in no possible state: {reasons:?}", self.index);
            self.world.findings.add(self.owner, text);
            return Next::Continue;
        };
        let (sequence, tree) = &candidates[position];
        self.world.count(|stats| {
            stats.audits += 1;
            stats.audits_with_loss += u64::from(position > 0);
        });
        self.world.log(self.owner, || {
            format!("audit of worker {}: state {sequence}, {position} lost", self.index)
        });
        for (path, node) in &tree.nodes {
            if let Some(found) = listing.names.get(path) {
                model.identify(node.number, found.id);
                model.check_mode(
                    node.number,
                    usual_mode(&node.kind),
                    found.mode & 0o7777,
                    self.owner,
                    observation.from,
                );
            }
        }
        model.found_names(self.index, *sequence, self.owner, after_death);
        self.read_all_files().await
    }

    async fn read_all_files(&self) -> Next {
        let tree = self.tree();
        let files: BTreeMap<u64, ()> = tree
            .nodes
            .values()
            .filter(|node| node.kind == NodeKind::File)
            .map(|node| (node.number, ()))
            .collect();
        for number in files.into_keys() {
            let Some(id) = self.world.model.id(number) else { continue };
            self.world.model.with_file(number, |file| {
                file.is_unlinking = false;
                // If this read fails, the model does not know which changes survived the crash, and
                // cannot predict a partial write. The file is then read again before its next use.
                file.in_doubt = true;
            });
            if let Next::Stop = self.read_whole(number, id).await {
                return Next::Stop;
            }
        }
        self.done()
    }

    async fn listing(&self) -> Result<Listing, Error> {
        let mut listing = Listing::default();
        let mut open: Vec<(String, FileId)> = Vec::new();
        open.extend(self.fixture.private.get(self.index).map(|&id| ("p".to_owned(), id)));
        open.extend(self.fixture.shared.map(|id| ("s".to_owned(), id)));
        let own = shared_prefix(self.index);
        while let Some((directory, id)) = open.pop() {
            for entry in self.entries(id).await? {
                if directory == "s" && !entry.name.starts_with(own.as_bytes()) {
                    continue;
                }
                let base = String::from_utf8_lossy(&entry.name).into_owned();
                let path = format!("{directory}/{base}");
                let found = self.found(&path, id, &entry.name, &mut listing).await?;
                // A cycle would never end. The comparison then names the surplus path.
                let is_seen = listing.names.values().any(|other| other.id == found.id);
                if found.kind == NodeKind::Directory && !is_seen {
                    open.push((path.clone(), found.id));
                }
                listing.names.insert(path, found);
            }
        }
        Ok(listing)
    }

    async fn found(
        &self,
        path: &str,
        directory: FileId,
        name: &[u8],
        listing: &mut Listing,
    ) -> Result<Found, Error> {
        let _step = self.world.progress.begin(self.owner, "audit");
        let attr = self.volume.dirs.lookup(directory, name).await?;
        let kind = match attr.kind {
            FileKind::Directory => NodeKind::Directory,
            FileKind::Symlink => NodeKind::Symlink(self.volume.dirs.readlink(attr.id).await?),
            FileKind::File => NodeKind::File,
            other => {
                let text = format!("{path} is a {other:?}");
                self.world.findings.add(self.owner, text);
                NodeKind::File
            }
        };
        if let std::collections::btree_map::Entry::Vacant(e) = listing.attributes.entry(attr.id) {
            let mut attributes = Attributes::new();
            for key in self.volume.files.list_xattrs(attr.id).await? {
                let value = self.volume.files.get_xattr(attr.id, &key).await?;
                attributes.insert(key, value);
            }
            e.insert(attributes);
        }
        Ok(Found { id: attr.id, kind, links: attr.nlink, mode: attr.mode })
    }
}
