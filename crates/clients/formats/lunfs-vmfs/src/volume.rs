//! A datastore and its files. Only the maps of system files and open files stay in memory, so each
//! lookup sees what ESXi has changed since.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, bail, ensure};

use crate::directory::{self, Entry};
use crate::inode::{Inode, Kind};
use crate::layout::{Address, InodeLocation, Pool};
use crate::lvm::{Extent, Logical};
use crate::map::{Claims, Map, Space};
use crate::{refusal, require};

/// The most names in a datastore; ESXi allows about 130,000 files.
const NAMES_MAX: usize = 1 << 20;
/// The most bytes of all directories.
const LISTED_MAX: u64 = 4 << 30;

/// An open datastore. Paths are relative to its root, and lead through no link.
pub struct Volume {
    space: Arc<Space>,
    /// What several files occupy.
    twice: OnceLock<Claims>,
}

impl Volume {
    /// Takes all its extents, in any order.
    pub fn open(extents: &[Extent]) -> Result<Volume> {
        assert!(
            extents.iter().all(|extent| extent.volume == extents[0].volume),
            "they are of one volume"
        );
        Ok(Volume {
            space: Arc::new(Space::open(Logical::join(extents)?)?),
            twice: OnceLock::new(),
        })
    }

    /// Spares the first `open_file` the maps of all other files. The caller compares its
    /// [`File::fingerprint`] with one from a volume that has read them.
    pub fn skip_other_files(&self) {
        self.twice.get_or_init(Claims::default);
    }

    /// Its UUID, as in `/vmfs/volumes`.
    pub fn uuid(&self) -> &str {
        &self.space.layout.uuid
    }

    /// Its name there.
    pub fn label(&self) -> &[u8] {
        &self.space.layout.label
    }

    fn entries(&self, dir: &Inode) -> Result<BTreeMap<Vec<u8>, Entry>> {
        ensure!(dir.kind == Kind::Directory, "it is no directory");
        require!(dir.size <= directory::LEN_MAX, "a directory has {} bytes", dir.size);
        let mut bytes = vec![0; dir.size as usize];
        let (map, _) = self.space.map(dir)?;
        map.read(&self.space.logical, 0, &mut bytes)?;
        directory::parse(&bytes, self.space.layout.is_6)
    }

    fn inode_of(&self, Entry { address, generation, .. }: &Entry) -> Result<Inode> {
        let offset = match self.space.layout.address(*address)? {
            Address::Item(item) if item.pool == Pool::Inodes => {
                self.space.locate(item, self.space.layout.inode)?
            }
            _ => bail!(refusal(format!("the address {address:#x} is no inode"))),
        };
        let inode = self.space.inode(InodeLocation { offset, address: *address })?;
        require!(inode.generation == *generation, "its inode belongs to another file");
        Ok(inode)
    }

    /// The attributes of a file.
    pub fn inode(&self, path: &[u8]) -> Result<Inode> {
        let mut inode = self.space.inode(self.space.layout.early_inode(0))?;
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            inode = self.inode_of(self.entries(&inode)?.get(name).context("it does not exist")?)?;
        }
        Ok(inode)
    }

    /// The names in a directory, and whether each is a directory.
    pub fn list(&self, path: &[u8]) -> Result<Vec<(Vec<u8>, bool)>> {
        let dir = self.inode(path)?;
        dir.ensure_unlocked()?;
        let entries = self.entries(&dir)?;
        ensure!(self.space.inode(dir.location)? == dir, "ESXi is changing it; repeat the command");
        Ok(entries.into_iter().map(|(name, entry)| (name, entry.is_dir)).collect())
    }

    /// Opens a file or link.
    pub fn open_file(&self, path: &[u8]) -> Result<File> {
        let inode = self.inode(path)?;
        ensure!(inode.kind != Kind::Directory, "it is a directory");
        inode.ensure_unlocked()?;
        let (map, claims) = self.space.map(&inode)?;
        let twice = match self.twice.get() {
            Some(known) => known,
            None => self.find_overlaps().map(|found| self.twice.get_or_init(|| found))?,
        };
        require!(!twice.intersects(&claims), "its blocks overlap those of another file");
        let file = File { space: Arc::clone(&self.space), inode, map };
        file.ensure_unchanged().map(|()| file)
    }

    /// Walks all maps. A damaged file must not keep the others from being read, so errors are
    /// skipped. A failed read of a device is no damage, and fails the walk at its end.
    fn find_overlaps(&self) -> Result<Claims> {
        let (mut all, mut twice) = (Claims::default(), Claims::default());
        let (mut inodes, mut pointers, mut names) = (HashSet::new(), HashSet::new(), 0);
        let (root, mut listed) = (self.inode(b"")?, 0);
        let mut queue = vec![Entry {
            is_dir: true,
            address: root.location.address,
            generation: root.generation,
        }];
        while let Some(entry) = queue.pop() {
            let Ok(inode) = self.inode_of(&entry) else { continue };
            if !inodes.insert(entry.address) {
                // ESXi makes no second name for a directory. A listing would never end.
                require!(inode.kind != Kind::Directory, "a directory has two names");
                continue;
            }
            // The map of a locked file may still have blocks that its host has freed.
            if inode.writer.is_none() || inode.kind != Kind::File {
                all.add(&self.space.claims(&inode, &mut |at| pointers.insert(at)), &mut twice);
            }
            if inode.kind != Kind::Directory {
                continue;
            }
            listed += inode.size.min(directory::LEN_MAX);
            require!(listed <= LISTED_MAX, "its directories have more than {LISTED_MAX} bytes");
            let Ok(entries) = self.entries(&inode) else { continue };
            names += entries.len();
            require!(names <= NAMES_MAX, "the datastore has more than {NAMES_MAX} files");
            queue.extend(entries.into_values());
        }
        ensure!(
            !self.space.logical.has_failed(),
            "a read of the LUN has failed; repeat the command"
        );
        Ok(twice)
    }
}

/// An open file.
pub struct File {
    /// Its attributes when it was opened.
    pub inode: Inode,
    space: Arc<Space>,
    map: Map,
}

impl File {
    /// Fills a buffer, which ends within the file.
    pub fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        ensure!(at.saturating_add(bytes.len() as u64) <= self.inode.size, "it is too short");
        self.map.read(&self.space.logical, at, bytes)
    }

    /// The written ranges that end after an offset. All else is zeroes.
    pub fn data(&self, at: u64) -> impl Iterator<Item = Range<u64>> {
        self.map.from(at).iter().map(|run| run.at..run.end())
    }

    /// Numbers that change with its contents, but not when ESXi only reads it.
    pub fn fingerprint(&self) -> impl Iterator<Item = u64> {
        let Inode { location, generation, size, modified, changed, .. } = self.inode;
        let runs = self.map.runs.iter().flat_map(|run| [run.at, run.len, run.from]);
        [location.address, generation, size, modified, changed].into_iter().chain(runs)
    }

    /// Fails if ESXi has locked, changed or deleted it since it was opened.
    pub fn ensure_unchanged(&self) -> Result<()> {
        let now = self.space.inode(self.inode.location)?;
        now.ensure_unlocked()?;
        ensure!(
            now == self.inode,
            "ESXi has opened or changed it meanwhile. Leave its VM off, or read a \
             snapshot of the LUN"
        );
        Ok(())
    }
}
