//! One object: its lock, its body, its trees.

use lunfs_format::{
    BlockNo, Content, FileKind, Inode, Lock, LockMode, LockObject, Tree, stored_checksum,
};

use super::content::{self, Faults, Orphan};
use super::media::Pair;
use super::rules;
use super::space::{Purpose, Reference};
use super::tree::{self, Entry, Found};
use super::walk::{Place, Walk};
use crate::error::Result;

/// What an object is to the walk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Named,
    Orphan,
    OrphanDirectory,
    Layer,
}

impl Walk<'_, '_> {
    /// Judges an object that was just read, and follows what it refers to.
    pub async fn examine(&mut self, at: BlockNo, pair: &Pair) -> Result<()> {
        self.locks.insert(at, pair.lock.ok());
        let role = match self.objects.get(&at).map(|object| &object.place) {
            Some(Place::Root | Place::Name { .. }) => Role::Named,
            Some(Place::OrphanDirectory(_)) => Role::OrphanDirectory,
            Some(Place::Orphan { .. }) => Role::Orphan,
            Some(Place::Layer { .. }) => Role::Layer,
            None => return Ok(()),
        };
        match self.opened(at, role, pair) {
            Ok(Some(body)) => self.follow(at, role, body).await,
            Ok(None) => Ok(()),
            Err(why) => {
                self.error(at, at, &format!("{why}; what it holds is lost"));
                Ok(())
            }
        }
    }

    /// The body, unless the object holds nothing any more. `Err`: it cannot be used.
    fn opened(
        &mut self,
        at: BlockNo,
        role: Role,
        pair: &Pair,
    ) -> std::result::Result<Option<Inode>, String> {
        let lock = pair.lock.map_err(|why| format!("its lock is damaged: {why}"))?;
        self.judge_birth(at, &lock)?;
        let is_deleted = role == Role::Orphan && lock.mode == LockMode::Deleted;
        if !is_deleted && let Some(why) = rules::lock(&lock, LockObject::Inode) {
            return Err(why);
        }
        let body = Inode::decode(&pair.body, self.media.volume(), at.plus(1))
            .map_err(|why| format!("its body is damaged: {why}"))?;
        let lvb = rules::lvb(&lock, body.version, stored_checksum(&pair.body));
        let faults = [
            rules::owner(body.owner, at),
            rules::birth(body.version, &lock),
            lvb.filter(|_| !is_deleted),
        ];
        self.report(at, faults.into_iter().flatten().collect());
        match (role, body.kind) {
            (Role::Orphan, FileKind::Deleted) => {
                self.report(at, rules::void(&body).into_iter().collect());
                Ok(None)
            }
            (_, FileKind::Deleted) => Err("it was deleted but is still referred to".into()),
            _ if is_deleted => Err("its lock is void but its body is not".into()),
            _ => {
                self.judge_kind(at, &body);
                Ok(Some(body))
            }
        }
    }

    fn judge_birth(&self, at: BlockNo, lock: &Lock) -> std::result::Result<(), String> {
        let wanted = self.objects.get(&at).and_then(|object| object.birth);
        let found = lock.generation.birth;
        match wanted {
            Some(wanted) if wanted != found => Err(format!(
                "what leads to it means a file of birth {wanted}, but one of birth {found} is there"
            )),
            Some(_) | None => Ok(()),
        }
    }

    fn judge_kind(&mut self, at: BlockNo, body: &Inode) {
        if let Some(wanted) = self.objects.get(&at).and_then(|object| object.kind)
            && wanted != body.kind
        {
            let (wanted, found) = (kind_name(wanted), kind_name(body.kind));
            self.error(
                at.plus(1),
                at,
                &format!("its name says that it is {wanted}, it is {found}"),
            );
        }
    }

    /// Walks the trees of an object and judges what they hold.
    async fn follow(&mut self, at: BlockNo, role: Role, mut body: Inode) -> Result<()> {
        let content = std::mem::take(&mut body.content);
        self.judge_content(at, role, &body, &content);
        let has_map =
            body.kind == FileKind::Layer || body.kind == FileKind::File && body.top.is_none();
        let (content, map) = match content {
            content if has_map => self.map(at, body.size, &content).await?,
            Content::Tree(tree) => (self.tree(at, &tree).await?, content::Map::default()),
            Content::Empty | Content::Bytes(_) => Default::default(),
        };
        let xattrs = self.tree(at, &body.xattrs).await?;
        if body.kind != FileKind::Layer {
            self.report(at, content::attributes(&xattrs.entries));
            if !xattrs.is_partial {
                self.report(at, content::lists(&xattrs.entries));
            }
        }
        if body.kind == FileKind::Symlink && !content.entries.is_empty() && !content.is_partial {
            self.report(at, content::target(&content.entries, body.size));
        }
        let is_whole = !content.is_partial && !xattrs.is_partial;
        let nodes = (content.nodes.len() + xattrs.nodes.len()) as u64;
        let held = match (role, body.kind) {
            (Role::OrphanDirectory, FileKind::Directory) => {
                self.orphans(at, &body, &content);
                Some(0)
            }
            (_, FileKind::Directory) => {
                self.directory(at, role, &body, content);
                Some(0)
            }
            (_, FileKind::File) if body.top.is_some() => {
                self.disk(at, &body, &content);
                Some(0)
            }
            (_, FileKind::Layer) => {
                self.layer(at, &body);
                self.file(at, role, &body, &map)
            }
            (_, FileKind::File) => self.file(at, role, &body, &map),
            _ => Some(0),
        };
        if role != Role::Orphan
            && is_whole
            && let Some(held) = held
        {
            self.report(
                at,
                rules::count("blocks", body.blocks, nodes + held).into_iter().collect(),
            );
        }
        self.judge_nlink(at, role, &body);
        Ok(())
    }

    /// Reads a tree, reports what is wrong with its nodes, and refers to them.
    async fn tree(&mut self, at: BlockNo, tree: &Tree) -> Result<Found> {
        let found = tree::read(self.media, at, tree).await?;
        Ok(self.add_nodes(at, found))
    }

    fn add_nodes(&mut self, at: BlockNo, mut found: Found) -> Found {
        for (node, why) in std::mem::take(&mut found.faults) {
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

    /// Does the content go with the kind?
    fn judge_content(&mut self, at: BlockNo, role: Role, body: &Inode, content: &Content) {
        let fault = match (body.kind, content) {
            // What is being emptied has a size of zero.
            _ if role == Role::Orphan => None,
            (FileKind::File, Content::Bytes(bytes)) if bytes.len() as u64 > body.size => {
                Some(format!(
                    "it has {} bytes of content but a size of {}: the others show when it grows",
                    bytes.len(),
                    body.size
                ))
            }
            (FileKind::File | FileKind::Directory | FileKind::Deleted | FileKind::Layer, _) => None,
            (FileKind::Symlink, Content::Bytes(target)) => {
                rules::count("bytes of its target", body.size, target.len() as u64)
            }
            // Long targets have a tree, which is judged when it was read.
            (FileKind::Symlink, Content::Tree(_)) => None,
            (FileKind::Symlink, Content::Empty) => Some("its target is lost".into()),
            (_, Content::Empty) => None,
            (kind, _) => Some(format!("it is {} but has content", kind_name(kind))),
        };
        self.report(at, fault.into_iter().collect());
    }

    fn judge_nlink(&mut self, at: BlockNo, role: Role, body: &Inode) {
        match role {
            Role::Orphan if body.nlink > 0 => {
                let what = format!("it is an orphan but counts {} links", body.nlink);
                self.error(at.plus(1), at, &what);
            }
            Role::Orphan | Role::OrphanDirectory | Role::Layer => {}
            Role::Named => {
                let count = match body.kind {
                    FileKind::File => &mut self.tally.files,
                    FileKind::Directory => &mut self.tally.directories,
                    FileKind::Symlink => &mut self.tally.symlinks,
                    _ => &mut self.tally.others,
                };
                *count += 1;
                if body.kind != FileKind::Directory
                    && let Some(object) = self.objects.get_mut(&at)
                {
                    object.nlink = Some(body.nlink);
                }
            }
        }
    }

    /// The names of a directory.
    fn directory(&mut self, at: BlockNo, role: Role, body: &Inode, found: Found) {
        let count = found.entries.len() as u64;
        if role == Role::Orphan {
            if count > 0 {
                let what = format!("it is a deleted directory with {count} names: all are lost");
                self.report(at, vec![what]);
            }
            return;
        }
        let (names, faults) = content::names(found.entries, &self.media.superblock.hash_key);
        let is_whole = !found.is_partial && faults.is_empty();
        self.report(at, faults);
        if is_whole {
            let is_directory = |kind: FileKind| kind == FileKind::Directory;
            let below = names.iter().filter(|named| is_directory(named.value.kind)).count() as u64;
            let links = rules::count("links", body.nlink.into(), 2 + below);
            let size = rules::count("names", body.size, count);
            self.report(at, [links, size].into_iter().flatten().collect());
        }
        self.judge_parent(at, body);
        for named in names {
            let place = Place::Name { directory: at, name: named.name };
            let value = named.value;
            self.reach(value.addr, Some(value.birth), Some(value.kind), place);
        }
    }

    fn judge_parent(&mut self, at: BlockNo, body: &Inode) {
        let parent = match self.objects.get(&at).map(|object| &object.place) {
            Some(Place::Root) => at,
            Some(Place::Name { directory, .. }) => *directory,
            Some(Place::OrphanDirectory(_) | Place::Orphan { .. } | Place::Layer { .. }) | None => {
                return;
            }
        };
        let birth = self.objects.get(&parent).and_then(|object| object.birth);
        let is_right =
            body.parent == parent && birth.is_none_or(|birth| birth == body.parent_birth);
        if !is_right {
            let what = format!(
                "it says that its parent is the directory {} of birth {}, it is in {parent} of \
                 birth {}: \"..\" leads astray",
                body.parent,
                body.parent_birth,
                birth.unwrap_or_default()
            );
            self.error(at.plus(1), at, &what);
        }
    }

    /// Reads the map of a file and refers to its runs. Their number goes into millions, so none of
    /// them is kept.
    async fn map(
        &mut self,
        at: BlockNo,
        size: u64,
        content: &Content,
    ) -> Result<(Found, content::Map)> {
        let mut map = content::Map::default();
        let Content::Tree(tree) = content else { return Ok((Found::default(), map)) };
        let media = self.media;
        let each = |leaf| self.add_runs(at, size, &mut map, leaf);
        let found = tree::read_leaves(media, at, tree, each).await?;
        Ok((self.add_nodes(at, found), map))
    }

    fn add_runs(&mut self, at: BlockNo, size: u64, map: &mut content::Map, leaf: Vec<Entry>) {
        let (runs, faults) = content::runs(leaf);
        map.is_partial |= !faults.is_empty();
        self.report(at, faults);
        for run in runs {
            map.add(&run, size);
            let purpose = Purpose::Contents;
            self.refer(Reference { start: run.start, len: run.len, owner: at, purpose });
        }
    }

    /// Judges the map of a file. Returns the blocks of its runs, unless some are lost.
    fn file(&mut self, at: BlockNo, role: Role, body: &Inode, map: &content::Map) -> Option<u64> {
        if map.beyond > 0 && role != Role::Orphan {
            let what = format!(
                "{}: {} file blocks are allocated beyond the end",
                self.path(at),
                map.beyond
            );
            self.claims.note(at.plus(1), what);
        }
        if let Some(index) = map.shows
            && role != Role::Orphan
            && (body.nlink > 0 || role == Role::Layer)
        {
            let what = format!(
                "file block {index} has data beyond the end of the file, which would show if the \
                 file grew; truncate it to its own size"
            );
            self.error(at.plus(1), at, &what);
        }
        (!map.is_partial).then_some(map.held)
    }

    /// The entries of an orphan directory.
    fn orphans(&mut self, at: BlockNo, body: &Inode, found: &Found) {
        let (orphans, faults) = content::orphans(&found.entries);
        self.report(at, faults);
        if !found.is_partial {
            let size = rules::count("orphans", body.size, found.entries.len() as u64);
            self.report(at, size.into_iter().collect());
        }
        for orphan in orphans {
            self.tally.orphans += u64::from(!matches!(orphan, Orphan::Layer));
            match orphan {
                Orphan::Layer => {}
                Orphan::File { addr, birth } => {
                    self.reach(addr, Some(birth), None, Place::Orphan { directory: at });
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
        FileKind::Deleted => "void",
        FileKind::Layer => "a layer",
    }
}
