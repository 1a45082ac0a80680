//! Makes the directories one tree, and links all files that are not in it into `lost+found`.
//! No I/O.

use std::collections::{BTreeMap, BTreeSet};

use lunfs_core::Result;
use lunfs_format::{BlockNo, Entry, EntryValue, FileKind, LayerRef};

use super::Model;
use super::object::{Object, WHOLE};
use crate::content::{fault_of_name, name_hash};
use crate::loss::{Loss, Lost};
use crate::report::Repair;

const LOST_AND_FOUND: &str = "lost+found";
const OWN: &[u8] = b".lunfs";

/// The names of each directory.
type Listings = BTreeMap<BlockNo, BTreeMap<Vec<u8>, LayerRef>>;

fn parse(entry: &Entry) -> Option<(Vec<u8>, LayerRef)> {
    let (key, value) = entry;
    let name = key.get(8..).filter(|name| fault_of_name(name).is_none())?;
    let EntryValue { addr, birth, .. } = EntryValue::decode(value).ok()?;
    Some((name.to_vec(), LayerRef { addr, birth }))
}

impl Model<'_> {
    /// The object that a name can lead to.
    pub(super) fn file(&self, id: LayerRef) -> Option<&Object> {
        self.objects
            .get(&id.addr)
            .filter(|object| object.id() == id && !object.is_layer() && !object.is_orphan_list)
    }

    pub(super) fn path(&self, at: BlockNo) -> String {
        let name = |at: &BlockNo| self.objects.get(at)?.name.as_ref();
        let names = std::iter::successors(name(&at), |(directory, _)| name(directory));
        let mut names: Vec<_> = names.map(|(_, name)| String::from_utf8_lossy(name)).collect();
        names.reverse();
        format!("/{}", names.join("/"))
    }

    fn is_linked(&self, at: BlockNo) -> bool {
        at == self.media.superblock.root || self.objects[&at].name.is_some()
    }

    fn key(&self, name: &[u8]) -> Vec<u8> {
        [&name_hash(name, &self.media.superblock.hash_key).to_be_bytes(), name].concat()
    }

    fn entry(&self, name: &[u8], LayerRef { addr, birth }: LayerRef) -> Entry {
        let value = EntryValue { addr, birth, kind: self.objects[&addr].inode.kind };
        (self.key(name).into(), value.encode()[..].into())
    }

    pub(super) fn link_names(&mut self) -> Result<()> {
        let mut listings = self.listings();
        self.descend(self.media.superblock.root, &mut listings);
        let listed = targets(&listings);
        let mut rest: Vec<LayerRef> = self.objects.values().map(Object::id).collect();
        // A listed one is linked through its directory, unless directories form a cycle.
        rest.sort_by_key(|id| (listed.contains(id), !self.objects[&id.addr].is_directory()));
        for id in &rest {
            let links = self.file(*id).map_or(0, |object| object.inode.nlink);
            if !self.is_linked(id.addr) && links > u32::from(self.deleted.contains(id)) {
                match self.is_own_directory(id.addr, &listings) {
                    true => self.link(self.media.superblock.root, OWN.into(), *id),
                    false => self.link_found(*id, &format!("#{}", id.addr))?,
                }
                self.descend(id.addr, &mut listings);
            }
        }
        for id in rest {
            if self.file(id).is_some() && !self.is_linked(id.addr) {
                self.deleted.insert(id);
                self.erase(id.addr);
            }
        }
        Ok(())
    }

    /// Whether it has the checksums of scrubs, without which the next one would believe any damage.
    fn is_own_directory(&self, at: BlockNo, listings: &Listings) -> bool {
        let (root, inode) = (self.media.superblock.root, &self.objects[&at].inode);
        let has_lock = |scrub: &LayerRef| {
            listings.get(&scrub.addr).is_some_and(|names| names.contains_key(&b"lock"[..]))
        };
        (inode.parent, inode.uid) == (root, 0)
            && listings.get(&at).and_then(|names| names.get(&b"scrub"[..])).is_some_and(has_lock)
            && !self.objects[&root].table.entries.contains_key(&self.key(OWN)[..])
    }

    pub(super) fn erase(&mut self, at: BlockNo) {
        assert!(!self.is_linked(at), "an object that has a name is not freed");
        self.objects.remove(&at);
        self.unproven.remove(&at);
        self.erased.push(at);
    }

    fn listings(&mut self) -> Listings {
        let mut listings = Listings::new();
        for (at, directory) in self.objects.iter_mut().filter(|(_, object)| object.is_directory()) {
            let names: BTreeMap<_, _> = directory.table.list().iter().filter_map(parse).collect();
            directory.table.is_partial |= names.len() as u64 != directory.inode.size;
            listings.insert(*at, names);
        }
        let mut listed = targets(&listings);
        for (at, names) in listings.iter_mut().filter(|(at, _)| self.objects[at].table.is_partial) {
            for (name, id) in self.stray_entries(*at).iter().filter_map(parse) {
                let is_wanted = self.file(id).is_some_and(|file| file.inode.nlink > 0);
                if is_wanted && !names.contains_key(&name) && listed.insert(id) {
                    names.insert(name, id);
                }
            }
        }
        listings
    }

    /// Links everything below a directory that is linked.
    fn descend(&mut self, top: BlockNo, listings: &mut Listings) {
        let mut stack = vec![top];
        while let Some(at) = stack.pop() {
            let Some(names) = listings.remove(&at) else { continue };
            let mut entries = Vec::new();
            for (name, id) in names {
                if !self.may_name(id, listings) {
                    let (parent, name) = (self.path(at), String::from_utf8_lossy(&name));
                    let path = format!("{}/{name}", parent.trim_end_matches('/'));
                    self.result.losses.push(Loss::of(path, None, Lost::All));
                    self.object(at).table.is_partial = true;
                    continue;
                }
                entries.push(self.entry(&name, id));
                self.object(id.addr).name.get_or_insert((at, name));
                stack.push(id.addr);
            }
            let directory = self.object(at);
            directory.table.replace(entries);
            directory.lost.extend(directory.table.is_partial.then_some(Lost::Names));
        }
    }

    /// A directory has one name: that in its stored parent, if there is one.
    fn may_name(&self, id: LayerRef, others: &Listings) -> bool {
        let Some(object) = self.file(id) else { return false };
        let has_other = || {
            others
                .get(&object.inode.parent)
                .is_some_and(|names| names.values().any(|named| *named == id))
        };
        !object.is_directory() || !self.is_linked(id.addr) && !has_other()
    }

    /// Links an object into `lost+found`.
    pub(super) fn link_found(&mut self, id: LayerRef, name: &str) -> Result<()> {
        let root = self.media.superblock.root;
        // Others must not get to files whose directories may have kept them out.
        let is_private = |object: &Object| {
            object.is_directory()
                && object.inode.uid == 0
                && object.inode.mode.trailing_zeros() >= 6
        };
        let directory = match self.find_name(root, LOST_AND_FOUND, is_private) {
            (_, Some(found)) => found,
            (name, None) => {
                let new = self.create(FileKind::Directory)?;
                self.link(root, name, new);
                new.addr
            }
        };
        let (free_name, _) = self.find_name(directory, name, |_| false);
        self.link(directory, free_name, id);
        self.result.repairs.push(Repair::Found { path: self.path(id.addr) });
        Ok(())
    }

    /// The first of `name`, `name.1` and so on that is free, or leads to an object that `fits`.
    fn find_name(
        &self,
        directory: BlockNo,
        name: &str,
        fits: impl Fn(&Object) -> bool,
    ) -> (Vec<u8>, Option<BlockNo>) {
        let entries = &self.objects[&directory].table.entries;
        let found = (0..=entries.len()).find_map(|number| {
            let name = if number == 0 { name.to_owned() } else { format!("{name}.{number}") };
            let value = entries.get(&self.key(name.as_bytes())[..]);
            let target =
                value.and_then(|bytes| EntryValue::decode(bytes).ok()).map(|entry| entry.addr);
            target.is_none_or(|at| fits(&self.objects[&at])).then(|| (name.into_bytes(), target))
        });
        found.expect("there are more names than entries")
    }

    fn link(&mut self, directory: BlockNo, name: Vec<u8>, id: LayerRef) {
        assert!(!self.is_linked(id.addr), "only an object without a name gets a new one");
        let (key, value) = self.entry(&name, id);
        let table = &mut self.object(directory).table;
        assert!(!table.entries.contains_key(&key[..]), "a new name replaces no other");
        table.insert(&key, &value);
        self.object(id.addr).name = Some((directory, name));
    }

    /// Sets what inodes say about names.
    pub(super) fn count_links(&mut self) {
        let mut links: BTreeMap<BlockNo, u32> = BTreeMap::new();
        let mut parents = BTreeMap::new();
        for (at, directory) in self.objects.iter().filter(|(_, object)| object.is_directory()) {
            *links.entry(*at).or_default() += 2;
            for (_, target) in directory.table.list().iter().filter_map(parse) {
                let is_directory = self.objects[&target.addr].is_directory();
                *links.entry(if is_directory { *at } else { target.addr }).or_default() += 1;
                parents.insert(target.addr, directory.id());
            }
        }
        for (at, count) in links {
            let object = self.object(at);
            if object.is_directory() {
                let parent = parents.get(&at).copied().unwrap_or(object.id());
                (object.inode.parent, object.inode.parent_birth) = (parent.addr, parent.birth);
                object.inode.size = object.table.entries.len() as u64;
            } else if object.inode.nlink == 0 {
                // Its deletion may have begun.
                object.map.doubts.insert(WHOLE);
                object.lost.insert(Lost::Inode);
            } else if object.inode.nlink != count {
                object.lost.insert(Lost::Links);
            }
            object.inode.nlink = count;
        }
    }
}

fn targets(listings: &Listings) -> BTreeSet<LayerRef> {
    listings.values().flat_map(BTreeMap::values).copied().collect()
}
