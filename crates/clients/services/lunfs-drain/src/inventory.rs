//! The files of all members, with their space, their ties, and what keeps them in place.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Result;
use lunfs_api::request::{self, PARTIAL_SUFFIX};
use lunfs_api::transfer::RoleKind;
use lunfs_api::{ErrorKind, reply};
use lunfs_client::disk::call;
use lunfs_client::failure::{failure_of, is_reply, refuse, require};
use lunfs_disks::finish::disk_on;
use lunfs_mover::overlay;
use lunfs_paths::pool::placement::group_of;
use lunfs_paths::pool::verdict::{ARRIVING, LEAVING, LEFT};
use lunfs_paths::pool::{Member, Pool, tree};
use lunfs_rules::vm_files;
use lunfs_sys::FILE_EXPORTS;
use lunfs_sys::text::{decode, encode};
use rustix::fs::OFlags;

use crate::planner::{Item, Volume};
use crate::queue::Queue;

/// The longest backing chain that is put in order.
const DEPTH_MAX: usize = 200;

/// Why a medium cannot move a second time.
pub const STILL_READ: &str = "its original is still on another member: end the VMs that read \
                              that, and run `lunfs pool work`";

/// What an entry of a directory is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    Disk,
    #[default]
    Plain,
    Link,
    /// The source of a move that is in its last steps.
    Original,
    /// The target of an unfinished move.
    Copy,
}

/// An entry other than a directory.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    /// Its name in the pool, without the suffix of a move.
    pub name: PathBuf,
    /// Its absolute path.
    pub path: PathBuf,
    pub kind: Kind,
    pub item: Item,
    /// The host that writes it.
    pub writer: Option<String>,
    /// Why it cannot move, and the cure.
    pub obstacle: Option<String>,
    /// For an image that names another or is named: the entries that it names.
    pub after: Option<Vec<usize>>,
    /// Its name, or a guest's use of it, shows that it belongs to a VM.
    is_of_vm: bool,
    /// The backing and data files in its header.
    needed: Vec<PathBuf>,
}

/// A pool's contents.
pub struct Inventory {
    pub volumes: Vec<Volume>,
    pub entries: Vec<Entry>,
}

impl Entry {
    fn read(&mut self, member: &Member, found: &Metadata) -> Result<()> {
        self.item.size = found.blocks() * 512;
        for (suffix, kind) in
            [(LEAVING, Kind::Original), (LEFT, Kind::Original), (ARRIVING, Kind::Copy)]
        {
            if self.strip(suffix) {
                self.kind = kind;
                return Ok(());
            }
        }
        self.is_of_vm = vm_files::is_of_vm(&self.name);
        if found.is_symlink() {
            self.kind = Kind::Link;
            return Ok(());
        }
        require!(found.is_file(), Unsupported, "it is a device, a socket or a pipe: delete it");
        require!(
            !is_in_repository(&member.point, &self.name)?,
            Unsupported,
            "it is in a repository of backups: move that as a whole, and change its users"
        );
        // swtpm keeps it closed while its VM runs, and would create another.
        require!(
            !["tpm-00.permall", "tpm2-00.permall"].iter().any(|state| self.name.ends_with(state)),
            Busy,
            "it is in the directory of a TPM: stop its VM, move that, and name it in the domain"
        );
        match call(member.mount()?, request::Disk { path: encode(&self.name), space: false }) {
            Err(error) if is_reply(&error, &ErrorKind::NotADisk) => {
                self.is_of_vm |= disk_on(member, &self.name)?.is_raw()?;
                self.read_header(member)?;
            }
            disk => self.read_disk(member, disk?)?,
        }
        require!(found.nlink() == 1, Invalid, "it has several names: remove all but one");
        Ok(())
    }

    /// Removes a suffix from its name, and returns whether it had that.
    fn strip(&mut self, suffix: &str) -> bool {
        let stem = encode(&self.name).strip_suffix(suffix).map(decode);
        let stem = stem.filter(|_| self.name.file_name().is_some_and(|file| file != suffix));
        stem.map(|stem| self.name = stem.into()).is_some()
    }

    fn read_disk(&mut self, member: &Member, disk: reply::Disk) -> Result<()> {
        self.item.size = disk.allocated + disk.kept.unwrap_or(0);
        self.item.growth = disk.shared_max.unwrap_or(0);
        self.writer = disk.writer;
        self.kind = match disk.role {
            Some(RoleKind::Moved) => Kind::Original,
            Some(RoleKind::Incoming) => {
                self.strip(PARTIAL_SUFFIX);
                Kind::Copy
            }
            Some(RoleKind::Replica) => Kind::Disk,
            Some(_) => refuse!(Busy, "a copy or a restore fills it: finish that, or delete it"),
            None if disk.size == 0 && self.strip(PARTIAL_SUFFIX) => Kind::Copy,
            // A read would wait for its source.
            None if disk.source_state.is_some() => Kind::Disk,
            None => self.read_header(member).map(|()| Kind::Disk)?,
        };
        Ok(())
    }

    /// Finds the files that an image needs. The header of a raw disk is its guest's.
    fn read_header(&mut self, member: &Member) -> Result<()> {
        if self.name.extension().is_none_or(|end| end != "raw" && end != "iso") {
            let file = disk_on(member, &self.name)?;
            if !file.is_raw()? {
                self.needed = overlay::needed_by(&file.open(OFlags::RDONLY | OFlags::DIRECT)?)?;
            }
        }
        Ok(())
    }

    /// Whether it is what users see under its name.
    pub fn is_file(&self) -> bool {
        !matches!(self.kind, Kind::Original | Kind::Copy)
    }
}

/// Whether a directory above a name on the member at `point` is a repository of restic.
fn is_in_repository(point: &Path, name: &Path) -> Result<bool> {
    for dir in name.ancestors().skip(1) {
        let has = |entry| anyhow::Ok(tree::stat(&point.join(dir).join(entry))?.is_some());
        if has("config")? && has("keys")? && has("index")? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// `lingering`: the names whose originals a worker deletes once their readers have ended.
fn entries_of(at: usize, member: &Member, lingering: &BTreeSet<String>) -> Result<Vec<Entry>> {
    let mut all = Vec::new();
    let mut walked = tree::walk(member.mount()?)?;
    walked.retain(|(name, _)| {
        !encode(name).strip_suffix(LEFT).is_some_and(|name| lingering.contains(name))
    });
    for (name, found) in walked.into_iter().filter(|(_, found)| !found.is_dir()) {
        let item = Item { member: at, group: group_of(&name), ..Item::default() };
        let mut entry = Entry { path: member.point.join(&name), name, item, ..Entry::default() };
        match entry.read(member, &found) {
            Err(error) if failure_of(&error).kind == ErrorKind::NotFound => continue,
            read => entry.obstacle = read.err().map(|why| format!("{why:#}")),
        }
        if lingering.contains(&encode(&entry.name)) {
            entry.obstacle = Some(STILL_READ.into());
        }
        // A transfer makes these for a moment, and removes those that a crash has left.
        if encode(entry.name.file_name().unwrap_or_default()).starts_with(".lunfs-reader-") {
            entry.obstacle = Some("a transfer has left it: delete it".into());
        }
        all.push(entry);
    }
    Ok(all)
}

impl Inventory {
    /// Reads all members. `included`: for each, the directories whose files may all move.
    pub fn take(pool: &Pool, included: &[BTreeSet<String>]) -> Result<Inventory> {
        pool.ensure_complete()?;
        let mut all = Inventory { volumes: Vec::new(), entries: Vec::new() };
        let queues = pool.members.iter().map(Queue::of).collect::<Result<Vec<_>>>()?;
        let lingering = queues
            .into_iter()
            .flat_map(|queue| queue.moves)
            .filter(|entry| entry.lingering.is_some());
        let lingering = BTreeSet::from_iter(lingering.map(|entry| entry.name));
        for (at, member) in pool.members.iter().enumerate() {
            let (entries, space) = (entries_of(at, member, &lingering)?, member.space()?);
            let listed = entries.iter().map(|entry| entry.item.size + entry.item.growth).sum();
            // Just after a move, another host may not have freed the old disk yet.
            let used = space.total.saturating_sub(space.available + space.freeing).min(listed);
            let (total, room, is_draining) = (space.total, space.room(), member.is_draining);
            all.volumes.push(Volume { total, used, room, is_draining });
            all.entries.extend(entries);
        }
        all.entries.iter_mut().enumerate().for_each(|(at, entry)| entry.item.chain = at);
        let names = all.match_names();
        all.tie_images(pool, &names);
        all.sort_out_others(&names, included);
        all.pin_chains();
        Ok(all)
    }

    /// Finds duplicates, and the sources of copies. Returns the entry of each name.
    fn match_names(&mut self) -> BTreeMap<PathBuf, usize> {
        let (entries, mut names) = (&mut self.entries, BTreeMap::new());
        for at in 0..entries.len() {
            if entries[at].is_file()
                && let Some(other) = names.insert(entries[at].name.clone(), at)
                && [at, other].iter().any(|index| entries[*index].kind != Kind::Link)
            {
                let why = "another member has that name too: rename or delete one of them";
                entries[at].obstacle = Some(why.into());
                entries[other].obstacle = Some(why.into());
            }
        }
        for at in Vec::from_iter((0..entries.len()).filter(|at| entries[*at].kind == Kind::Copy)) {
            let Entry { name, item, .. } = entries[at].clone();
            let is_source = |entry: &&mut Entry| {
                entry.name == name && entry.kind != Kind::Copy && entry.item.member != item.member
            };
            let Some(source) = entries.iter_mut().find(is_source) else {
                let why = "an unfinished move has left it: finish that, or see docs/pools.md";
                entries[at].obstacle = Some(why.into());
                continue;
            };
            source.item.begun = Some(item.member);
            self.volumes[item.member].room += if source.is_file() { item.size } else { 0 };
        }
        names
    }

    /// An image and a file that it names by a relative path move together. One that it names by its
    /// path on a member must stay. The path of an export is valid on any member.
    fn tie_images(&mut self, pool: &Pool, names: &BTreeMap<PathBuf, usize>) {
        let mut paths =
            BTreeMap::from_iter(names.values().map(|at| (self.entries[*at].path.clone(), *at)));
        paths.retain(|_, at| self.entries[*at].kind != Kind::Link);
        for at in 0..self.entries.len() {
            let Entry { name, path, needed, .. } = self.entries[at].clone();
            for file in needed.iter().filter(|file| !file.starts_with(FILE_EXPORTS)) {
                let direct = tree::beside(&name, file).and_then(|base| names.get(&base).copied());
                if let Some(base) = direct.filter(|base| self.entries[*base].kind != Kind::Link) {
                    self.tie(at, base);
                    continue;
                }
                let why = format!(
                    "{} names its backing or data file as {}: give it a relative name within {}, \
                     without links (`qemu-img rebase -u`)",
                    encode(&path),
                    encode(file),
                    encode(pool.path(Path::new("")))
                );
                // A header may name anything, so a failure here must not end the plan. The file
                // with that very path stays all the same.
                let given = path.with_file_name("").join(file);
                let base = paths.get(&given.canonicalize().unwrap_or(given)).copied();
                for pinned in base.into_iter().chain(direct).chain(file.is_relative().then_some(at))
                {
                    self.entries[pinned].obstacle = Some(why.clone());
                }
            }
        }
    }

    /// A file that belongs to no VM stays, unless its directory is included. Then the files of one
    /// directory move together, or not at all.
    fn sort_out_others(&mut self, names: &BTreeMap<PathBuf, usize>, included: &[BTreeSet<String>]) {
        let is_image =
            |entry: &Entry| entry.kind == Kind::Disk || entry.is_of_vm || entry.after.is_some();
        let images = self.entries.iter().filter(|entry| is_image(entry));
        let vms = BTreeSet::from_iter(images.map(|entry| entry.item.group.clone()));
        let leads_to_image = |link: &Entry| {
            let target = link.path.read_link().ok()?;
            let name = match target.is_absolute() {
                true => lunfs_paths::pool::named(&target).ok()??.name,
                false => tree::beside(&link.name, &target)?,
            };
            Some(is_image(&self.entries[*names.get(&name)?]))
        };
        let belongs_to_vm = |entry: &Entry| match entry.kind {
            Kind::Plain => {
                is_image(entry)
                    || vm_files::is_definition(&entry.name) && vms.contains(&entry.item.group)
            }
            Kind::Link => entry.is_of_vm || leads_to_image(entry) == Some(true),
            _ => true,
        };
        let others =
            Vec::from_iter((0..self.entries.len()).filter(|at| !belongs_to_vm(&self.entries[*at])));
        let mut chains = BTreeMap::new();
        for at in others {
            let Entry { name, path, item, obstacle, .. } = &mut self.entries[at];
            let mut dirs = included.get(item.member).into_iter().flatten().map(|dir| decode(dir));
            let Some(top) = dirs.find(|dir| name.starts_with(dir)) else {
                obstacle.get_or_insert_with(|| {
                    format!(
                        "it belongs to no VM, so its users would not find it afterwards: delete \
                         it, or add --include {}",
                        encode(path.parent().unwrap_or(path))
                    )
                });
                continue;
            };
            // The root is no directory of a program.
            if let Some(dir) = name.parent().filter(|dir| *dir != "") {
                item.chain = *chains.entry((item.member, dir.to_owned())).or_insert(item.chain);
                item.group = if top.is_empty() { dir.into() } else { top.into() };
            }
        }
    }

    fn tie(&mut self, image: usize, base: usize) {
        let [old, new] = [image, base].map(|at| self.entries[at].item.chain);
        for entry in self.entries.iter_mut().filter(|entry| entry.item.chain == old) {
            entry.item.chain = new;
        }
        self.entries[base].after.get_or_insert_default();
        self.entries[image].after.get_or_insert_default().push(base);
    }

    /// One file that cannot leave a member keeps the others of its chain there.
    pub fn pin_chains(&mut self) {
        let key = |entry: &Entry| (entry.item.chain, entry.item.member);
        let blocked = self.entries.iter().filter(|entry| entry.obstacle.is_some());
        let blocked = BTreeMap::from_iter(blocked.map(|entry| (key(entry), encode(&entry.path))));
        for entry in &mut self.entries {
            let shared =
                blocked.get(&key(entry)).map(|other| format!("it moves together with {other}"));
            entry.obstacle = entry.obstacle.take().or(shared);
            entry.item.is_pinned |= entry.obstacle.is_some() || !entry.is_file();
        }
    }

    /// The number of images below an entry.
    pub fn depth(&self, at: usize) -> usize {
        let below = |at: &usize| self.entries[*at].after.as_ref()?.first().copied();
        std::iter::successors(below(&at), below).take(DEPTH_MAX).count()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use lunfs_harness::Scratch;

    use super::*;

    /// A drain would have spread its files over the members.
    #[test]
    fn a_directory_that_cannot_be_examined_may_be_a_repository() {
        let scratch = Scratch::dir("repository");
        let (point, name) = (scratch.path(), Path::new("data/00/pack"));
        ["config", "keys"].iter().for_each(|entry| fs::write(point.join(entry), "").unwrap());
        assert!(!is_in_repository(point, name).unwrap());
        std::os::unix::fs::symlink("index", point.join("index")).unwrap();
        assert!(is_in_repository(point, name).is_err());
    }

    /// It moved, and its image no longer found it.
    #[test]
    fn a_backing_file_whose_path_cannot_be_resolved_stays() {
        let scratch = Scratch::dir("unresolved");
        let entry = |name: &str, needed| Entry {
            name: name.into(),
            path: scratch.path().join(name),
            needed,
            ..Entry::default()
        };
        let base = entry("base", Vec::new());
        let entries = vec![entry("top", vec![base.path.clone()]), base];
        let mut inventory = Inventory { volumes: Vec::new(), entries };
        let names = inventory.match_names();
        let pool = Pool { record: Default::default(), members: Vec::new(), is_split: false };
        inventory.tie_images(&pool, &names);
        assert!(inventory.entries[1].obstacle.is_some());
    }
}
