//! Checks one object: its lock, its inode and its trees.

use lunfs_core::Result;
use lunfs_format::{
    BlockNo, Content, FileKind, Inode, LayerRef, Lock, LockMode, LockObject, Snapshot, Tree,
    stored_checksum,
};

use super::content::{self, Faults, Orphan, escaped};
use super::layers::Referrer;
use super::media::LockedBlock;
use super::references::{Purpose, Reference};
use super::rules;
use super::suspects::Basis;
use super::tree::{self, Entry, TreeScan};
use super::walk::{Origin, Walk};

/// Longest name of a snapshot in bytes.
pub(super) const SNAPSHOT_NAME_MAX: usize = 255;

/// The role in which an object was reached.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Named,
    Orphan,
    OrphanList,
    Layer,
}

impl Walk<'_, '_> {
    /// Checks an object and follows its references.
    pub async fn examine(&mut self, at: BlockNo, pair: &LockedBlock) -> Result<()> {
        self.locks.insert(at, pair.lock.ok());
        let role = match self.objects.get(&at).map(|object| &object.origin) {
            Some(Origin::Root | Origin::Name { .. }) => Role::Named,
            Some(Origin::OrphanList(_)) => Role::OrphanList,
            Some(Origin::Orphan { .. }) => Role::Orphan,
            Some(Origin::Layer { .. }) => Role::Layer,
            None => return Ok(()),
        };
        match self.decode_inode(at, role, pair) {
            Ok(Some(inode)) => self.follow(at, role, inode).await,
            Ok(None) => Ok(()),
            Err(why) => {
                self.error(at, at, &format!("{why}; its contents are lost"));
                Ok(())
            }
        }
    }

    /// Decodes and validates the inode. `None`: a deleted orphan. `Err`: unusable.
    fn decode_inode(
        &mut self,
        at: BlockNo,
        role: Role,
        pair: &LockedBlock,
    ) -> std::result::Result<Option<Inode>, String> {
        let lock = pair.lock.map_err(|why| format!("its lock is damaged: {why}"))?;
        self.check_birth(at, &lock)?;
        let is_deleted = role == Role::Orphan && lock.mode == LockMode::Deleted;
        if !is_deleted && let Some(why) = rules::lock(&lock, LockObject::Inode) {
            return Err(why);
        }
        let inode = Inode::decode(&pair.protected, self.media.volume(), at.plus(1))
            .map_err(|why| format!("its inode is damaged: {why}"))?;
        let lvb = rules::lvb(&lock, inode.version, stored_checksum(&pair.protected));
        let faults = [
            rules::owner(inode.owner, at),
            rules::birth(inode.version, &lock),
            lvb.filter(|_| !is_deleted),
        ];
        self.report(at, faults.into_iter().flatten().collect());
        match (role, inode.kind) {
            (Role::Orphan, FileKind::Deleted) => {
                self.report(at, rules::deleted(&inode).into_iter().collect());
                Ok(None)
            }
            (_, FileKind::Deleted) => Err("it was deleted but is still referred to".into()),
            _ if is_deleted => Err("its lock is marked deleted but its inode is not".into()),
            _ => {
                self.check_kind(at, &inode);
                Ok(Some(inode))
            }
        }
    }

    fn check_birth(&self, at: BlockNo, lock: &Lock) -> std::result::Result<(), String> {
        let expected = self.objects.get(&at).and_then(|object| object.birth);
        let found = lock.generation.birth;
        match expected {
            Some(expected) if expected != found => Err(format!(
                "its reference expects birth {expected}, but an inode of birth {found} is there"
            )),
            Some(_) | None => Ok(()),
        }
    }

    fn check_kind(&mut self, at: BlockNo, inode: &Inode) {
        if let Some(expected) = self.objects.get(&at).and_then(|object| object.kind)
            && expected != inode.kind
        {
            let (expected, found) = (kind_name(expected), kind_name(inode.kind));
            self.error(
                at.plus(1),
                at,
                &format!("according to its directory entry it is {expected}, it is {found}"),
            );
        }
    }

    /// Walks the trees of an object and checks their entries.
    async fn follow(&mut self, at: BlockNo, role: Role, mut inode: Inode) -> Result<()> {
        let content = std::mem::take(&mut inode.content);
        self.check_content(at, role, &inode, &content);
        let has_map =
            inode.kind == FileKind::Layer || inode.kind == FileKind::File && inode.top.is_none();
        let (content, map) = match content {
            content if has_map => self.map(at, inode.size, &content).await?,
            Content::Tree(tree) => (self.tree(at, &tree).await?, content::Map::default()),
            Content::Empty | Content::Bytes(_) => Default::default(),
        };
        let xattrs = self.tree(at, &inode.xattrs).await?;
        if at == self.media.superblock.root {
            self.damage = content::damage_list(&xattrs.entries);
        }
        if inode.kind != FileKind::Layer {
            self.report(at, content::attributes(&xattrs.entries));
            if !xattrs.is_partial {
                self.report(at, content::acls(&xattrs.entries));
            }
        }
        if inode.kind == FileKind::Symlink && !content.entries.is_empty() && !content.is_partial {
            self.report(at, content::target(&content.entries, inode.size));
        }
        let is_intact = !content.is_partial && !xattrs.is_partial;
        let nodes = (content.nodes.len() + xattrs.nodes.len()) as u64;
        let held = match (role, inode.kind) {
            (Role::OrphanList, FileKind::Directory) => {
                self.orphans(at, &inode, &content);
                Some(0)
            }
            (_, FileKind::Directory) => {
                self.directory(at, role, &inode, content);
                Some(0)
            }
            (_, FileKind::File) if inode.top.is_some() => {
                self.disk(at, &inode, &content);
                Some(0)
            }
            (_, FileKind::Layer) => {
                self.layer(at, &inode);
                self.flush_log(&inode, role == Role::Orphan).await?;
                self.file(at, role, &inode, &map)
            }
            (_, FileKind::File) => self.file(at, role, &inode, &map),
            _ => Some(0),
        };
        if role != Role::Orphan
            && is_intact
            && let Some(held) = held
        {
            self.report(
                at,
                rules::count("blocks", inode.blocks, nodes + held).into_iter().collect(),
            );
        }
        self.check_nlink(at, role, &inode);
        Ok(())
    }

    /// Reads a tree, reports faulty nodes and accounts for its blocks.
    async fn tree(&mut self, at: BlockNo, tree: &Tree) -> Result<TreeScan> {
        let found = tree::read(self.media, at, tree).await?;
        Ok(self.add_nodes(at, found))
    }

    fn add_nodes(&mut self, at: BlockNo, mut found: TreeScan) -> TreeScan {
        for (node, why) in std::mem::take(&mut found.faults) {
            self.leads_beyond |= self.groups.is_beyond(self.media, node);
            self.error(node, at, &why);
        }
        for node in &found.nodes {
            self.refer(Reference { start: *node, len: 1, owner: at, purpose: Purpose::Node });
        }
        found
    }

    fn report(&mut self, at: BlockNo, faults: Faults) {
        for why in faults {
            self.error(at.plus(1), at, &why);
        }
    }

    /// Checks that the content fits the file kind.
    fn check_content(&mut self, at: BlockNo, role: Role, inode: &Inode, content: &Content) {
        let fault = match (inode.kind, content) {
            // An orphan that is being truncated already has size zero.
            _ if role == Role::Orphan => None,
            (FileKind::File, Content::Bytes(bytes)) if bytes.len() as u64 > inode.size => {
                Some(format!(
                    "it has {} bytes of content but a size of {}: the excess becomes visible when \
                     it grows",
                    bytes.len(),
                    inode.size
                ))
            }
            (FileKind::File | FileKind::Directory | FileKind::Deleted | FileKind::Layer, _) => None,
            (FileKind::Symlink, Content::Bytes(target)) => {
                rules::count("bytes of its target", inode.size, target.len() as u64)
            }
            // A long target is checked after its tree has been read.
            (FileKind::Symlink, Content::Tree(_)) => None,
            (FileKind::Symlink, Content::Empty) => Some("its target is lost".into()),
            (_, Content::Empty) => None,
            (kind, _) => Some(format!("it is {} but has content", kind_name(kind))),
        };
        self.report(at, fault.into_iter().collect());
    }

    fn check_nlink(&mut self, at: BlockNo, role: Role, inode: &Inode) {
        match role {
            Role::Orphan if inode.nlink > 0 => {
                let what = format!("it is an orphan but counts {} links", inode.nlink);
                self.error(at.plus(1), at, &what);
            }
            Role::Orphan | Role::OrphanList | Role::Layer => {}
            Role::Named => {
                let count = match inode.kind {
                    FileKind::File => &mut self.tally.files,
                    FileKind::Directory => &mut self.tally.directories,
                    FileKind::Symlink => &mut self.tally.symlinks,
                    _ => &mut self.tally.others,
                };
                *count += 1;
                if inode.kind != FileKind::Directory
                    && let Some(object) = self.objects.get_mut(&at)
                {
                    object.nlink = Some(inode.nlink);
                }
            }
        }
    }

    /// Checks the entries of a directory.
    fn directory(&mut self, at: BlockNo, role: Role, inode: &Inode, found: TreeScan) {
        let count = found.entries.len() as u64;
        if role == Role::Orphan {
            if count > 0 {
                let what = format!("it is a deleted directory with {count} names: all are lost");
                self.report(at, vec![what]);
            }
            return;
        }
        let (names, faults) = content::names(found.entries, &self.media.superblock.hash_key);
        let is_intact = !found.is_partial && faults.is_empty();
        self.report(at, faults);
        if is_intact {
            let is_directory = |kind: FileKind| kind == FileKind::Directory;
            let below = names.iter().filter(|named| is_directory(named.value.kind)).count() as u64;
            let links = rules::count("links", inode.nlink.into(), 2 + below);
            let size = rules::count("names", inode.size, count);
            self.report(at, [links, size].into_iter().flatten().collect());
        }
        self.check_parent(at, inode);
        for named in names {
            let origin = Origin::Name { directory: at, name: named.name };
            let value = named.value;
            self.reach(value.addr, Some(value.birth), Some(value.kind), origin);
        }
    }

    fn check_parent(&mut self, at: BlockNo, inode: &Inode) {
        let parent = match self.objects.get(&at).map(|object| &object.origin) {
            Some(Origin::Root) => at,
            Some(Origin::Name { directory, .. }) => *directory,
            Some(Origin::OrphanList(_) | Origin::Orphan { .. } | Origin::Layer { .. }) | None => {
                return;
            }
        };
        let birth = self.objects.get(&parent).and_then(|object| object.birth);
        let is_right =
            inode.parent == parent && birth.is_none_or(|birth| birth == inode.parent_birth);
        if !is_right {
            let what = format!(
                "its stored parent is the directory {} of birth {}, it is in {parent} of birth {}: \
                 \"..\" is wrong",
                inode.parent,
                inode.parent_birth,
                birth.unwrap_or_default()
            );
            self.error(at.plus(1), at, &what);
        }
    }

    /// Reads a file's map and accounts for its runs. They are streamed, as there can be millions.
    async fn map(
        &mut self,
        at: BlockNo,
        size: u64,
        content: &Content,
    ) -> Result<(TreeScan, content::Map)> {
        let mut map = content::Map::default();
        let Content::Tree(tree) = content else { return Ok((TreeScan::default(), map)) };
        let media = self.media;
        let each = |leaf| self.add_runs(at, size, &mut map, leaf);
        let found = tree::read_leaves(media, at, tree, each).await?;
        Ok((self.add_nodes(at, found), map))
    }

    fn add_runs(&mut self, at: BlockNo, size: u64, map: &mut content::Map, leaf: Vec<Entry>) {
        let may_split = self.media.superblock.has_subextents();
        self.lacks_subextents |= !may_split && content::has_subextents(&leaf);
        let (runs, faults) = content::runs(leaf, may_split);
        map.is_partial |= !faults.is_empty();
        self.report(at, faults);
        for run in runs {
            map.add(&run, size);
            let purpose = Purpose::Contents;
            self.refer(Reference { start: run.start, len: run.len, owner: at, purpose });
        }
    }

    /// Checks a file's map. Returns its block count, unless entries are lost.
    fn file(&mut self, at: BlockNo, role: Role, inode: &Inode, map: &content::Map) -> Option<u64> {
        if map.beyond > 0 && role != Role::Orphan {
            let what =
                format!("{}: {} extents are allocated beyond the end", self.path(at), map.beyond);
            self.suspects.note(at.plus(1), what);
        }
        if let Some(index) = map.exposed
            && role != Role::Orphan
            && (inode.nlink > 0 || role == Role::Layer)
        {
            let what = format!(
                "extent {index} has data beyond the end of the file, which would show if the file \
                 grew; truncate it to its own size"
            );
            self.error(at.plus(1), at, &what);
        }
        (!map.is_partial).then_some(map.held)
    }

    /// Checks the entries of an orphan list.
    fn orphans(&mut self, at: BlockNo, inode: &Inode, found: &TreeScan) {
        let (orphans, faults) = content::orphans(&found.entries);
        self.report(at, faults);
        if !found.is_partial {
            let size = rules::count("orphans", inode.size, found.entries.len() as u64);
            self.report(at, size.into_iter().collect());
        }
        for orphan in orphans {
            self.tally.orphans += u64::from(!matches!(orphan, Orphan::Layer));
            match orphan {
                Orphan::Layer => {}
                Orphan::File { addr, birth } => {
                    self.reach(addr, Some(birth), None, Origin::Orphan { directory: at });
                }
                Orphan::Run { start, len: 0 } => {
                    self.error(at.plus(1), at, &format!("the run at block {start} is empty"));
                }
                Orphan::Run { start, len } => {
                    self.refer(Reference { start, len, owner: at, purpose: Purpose::FreedRun });
                }
            }
        }
    }

    /// Follows a disk's top layer and snapshots.
    fn disk(&mut self, at: BlockNo, inode: &Inode, found: &TreeScan) {
        if let Some(top) = inode.top {
            self.reach_layer(top, at, &Referrer::Top);
        }
        for (name, value) in &found.entries {
            let escaped = escaped(name);
            if name.is_empty() || name.len() > SNAPSHOT_NAME_MAX {
                self.error(
                    at.plus(1),
                    at,
                    &format!("the snapshot \"{escaped}\" has no valid name"),
                );
            }
            match Snapshot::decode(value) {
                Ok(snapshot) => self.reach_layer(snapshot.layer, at, &Referrer::Snapshot),
                Err(why) => {
                    let what = format!("the snapshot \"{escaped}\" has a damaged target: {why}");
                    self.error(at.plus(1), at, &what);
                }
            }
        }
        if inode.size != 0 {
            self.error(
                at.plus(1),
                at,
                "it is a disk and has a size, which only its top layer may have",
            );
        }
    }

    /// Records a layer's stored fields and follows its backing layer.
    fn layer(&mut self, at: BlockNo, inode: &Inode) {
        let birth = inode.version.birth;
        let layer = inode.layer;
        self.layers.set_stored(at, layer, inode.size);
        if let Some(below) = layer.below {
            let id = LayerRef { addr: at, birth };
            self.reach_layer(below, at, &Referrer::Child { id, layer });
        }
    }

    fn reach_layer(&mut self, layer: LayerRef, above: BlockNo, by: &Referrer) {
        self.layers.add_reference(layer, by);
        let origin = Origin::Layer { above };
        self.reach(layer.addr, Some(layer.birth), Some(FileKind::Layer), origin);
    }

    /// Reports wrong reference counts. Conclusive only after a complete walk of an idle volume.
    pub(super) fn check_layers(&mut self) {
        for (at, fault) in self.layers.faults() {
            let what = format!("{}: {fault}", self.path(at));
            self.suspects.error(at.plus(1), Basis::Volume, what);
        }
    }
}

fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "a file",
        FileKind::Directory => "a directory",
        FileKind::Symlink => "a symbolic link",
        FileKind::Fifo => "a fifo",
        FileKind::Socket => "a socket",
        FileKind::CharDevice => "a character device",
        FileKind::BlockDevice => "a block device",
        FileKind::Deleted => "deleted",
        FileKind::Layer => "a layer",
    }
}
