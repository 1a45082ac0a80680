//! The stores of one import, and what the names in VMware's files lead to.
//!
//! Invariant: a name leads into one of the stores, or is refused.

use std::collections::VecDeque;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use lunfs_sys::text::encode;

use crate::blob::{Blob, Joined};
use crate::refusal::{NotFound, if_found};
use crate::store::Store;
use crate::vmdk::{Chain, Descriptor, LINKS_MAX, Link};

/// The extensions of the files that describe a VM.
pub(crate) const OF_VMS: [&str; 3] = [".vmx", ".vmtx", ".ovf"];

/// The most files of a listing, and the longest path of a directory in it.
const FILES_MAX: usize = 1 << 20;
const PATH_MAX: usize = 1024;

/// One store.
pub struct Source {
    pub(crate) store: Arc<dyn Store>,
    /// The names by which VMware's files refer to it.
    pub(crate) names: Vec<String>,
    /// It is a further extent of the source with this index.
    pub(crate) first: Option<usize>,
    /// Where its VMs are looked for: a file, or "". `None`: it only has files of other VMs.
    pub(crate) start: Option<String>,
}

/// A file or directory of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The index of the store.
    pub source: usize,
    /// Its path there.
    pub path: String,
}

impl Location {
    pub(crate) fn dir(&self) -> Location {
        let (dir, _) = self.path.rsplit_once('/').unwrap_or_default();
        Location { path: dir.into(), ..*self }
    }

    pub(crate) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    pub(crate) fn join(&self, name: &str) -> Location {
        let slash = if self.path.is_empty() { "" } else { "/" };
        Location { path: format!("{}{slash}{name}", self.path), ..*self }
    }
}

/// Whether a name has one of these ends, in any letter case.
pub(crate) fn ends_with(name: &str, ends: &[&str]) -> bool {
    let name = name.to_ascii_lowercase();
    ends.iter().any(|end| name.ends_with(end))
}

impl Source {
    /// A store without a name.
    pub fn of(store: impl Store + 'static) -> Source {
        Source {
            store: Arc::new(store),
            names: Vec::new(),
            first: None,
            start: Some(String::new()),
        }
    }
}

/// All stores.
pub struct Sources(pub Vec<Source>);

/// A chain, and what is known of its links.
pub struct Opened {
    /// Its readable links.
    pub chain: Chain,
    /// The descriptors of all links, base first.
    pub(crate) links: Vec<Location>,
    /// Bytes of the disk.
    pub(crate) size: u64,
    /// All files that were opened by a name in a descriptor.
    pub(crate) files: Vec<Location>,
}

/// A link whose extents are not open.
pub(crate) struct Described {
    descriptor: Descriptor,
    file: Arc<dyn Blob>,
    pub at: Location,
}

impl Sources {
    /// The name of a file in messages.
    pub fn shown(&self, at: &Location) -> String {
        self.store(at).shown(&at.path)
    }

    pub(crate) fn store(&self, at: &Location) -> &dyn Store {
        &*self.0[at.source].store
    }

    pub(crate) fn open(&self, at: &Location) -> Result<Arc<dyn Blob>> {
        self.0.get(at.source).context("there is no such source")?.store.open(&at.path)
    }

    /// Opens a file that may be in chunks.
    pub fn open_joined(&self, chunks: &[Location]) -> Result<Arc<dyn Blob>> {
        let mut files = chunks.iter().map(|chunk| self.open(chunk)).collect::<Result<Vec<_>>>()?;
        let shown = files.first().context("the disk has no file")?.shown().into();
        if files.len() == 1 {
            return Ok(files.remove(0));
        }
        let parts = files.iter().map(|file| (Arc::clone(file), 0..file.size())).collect();
        Ok(Arc::new(Joined { shown, parts }))
    }

    pub(crate) fn names(&self, dir: &Location) -> Result<Vec<String>> {
        Ok(self.store(dir).list(&dir.path)?.into_iter().map(|entry| entry.name).collect())
    }

    /// The contents of a file; `None` if it is no regular file, or has more than `max` bytes.
    pub(crate) fn read_if_small(&self, at: &Location, max: usize) -> Result<Option<Vec<u8>>> {
        let file = if_found(self.open(at))?.filter(|file| file.size() <= max as u64);
        file.map(|file| file.whole(max)).transpose()
    }

    /// An entry of a directory. Files from Windows may differ from their names in letter case.
    pub(crate) fn entry(&self, dir: &Location, name: &str) -> Result<Option<Location>> {
        let (mut alike, lower) = (self.names(dir)?, name.to_lowercase());
        alike.retain(|other| other.to_lowercase() == lower);
        if alike.iter().any(|other| other == name) {
            return Ok(Some(dir.join(name)));
        }
        ensure!(alike.len() < 2, "{name} could be any of {}", alike.join(", "));
        Ok(alike.first().map(|other| dir.join(other)))
    }

    fn roots(&self) -> impl Iterator<Item = Location> + Clone {
        let own = (0..self.0.len()).filter(|index| self.0[*index].first.is_none());
        own.map(|source| Location { source, path: String::new() })
    }

    /// The indices of the sources that these files need.
    pub fn needed_by(&self, files: &[Location]) -> Vec<usize> {
        let is_needed = |index: &usize| {
            files.iter().any(|file| file.source == self.0[*index].first.unwrap_or(*index))
        };
        (0..self.0.len()).filter(is_needed).collect()
    }

    /// Visits each file with its name in messages, and each directory that cannot be listed.
    pub fn each_file(&self, visit: &mut dyn FnMut(String, Result<Arc<dyn Blob>>)) -> Result<()> {
        let (mut dirs, mut count) = (VecDeque::from_iter(self.roots()), 0);
        while let Some(dir) = dirs.pop_front() {
            ensure!(dir.path.len() <= PATH_MAX, "{:.80}... is too deep", self.shown(&dir));
            let entries = match self.store(&dir).list(&dir.path) {
                Ok(entries) => entries,
                Err(why) => {
                    visit(self.shown(&dir), Err(why));
                    continue;
                }
            };
            for entry in entries {
                count += 1;
                ensure!(count <= FILES_MAX, "there are more than {FILES_MAX} files");
                let at = dir.join(&entry.name);
                if entry.is_dir {
                    dirs.push_back(at);
                } else {
                    visit(self.shown(&at), self.open(&at));
                }
            }
        }
        Ok(())
    }

    /// Opens a file by its name in messages or on ESXi, or by its path in the only source.
    pub fn open_named(&self, name: &str) -> Result<Arc<dyn Blob>> {
        let within = |root: Location| {
            let names =
                self.0[root.source].names.iter().map(|alias| format!("/vmfs/volumes/{alias}/"));
            let path =
                names.chain([self.shown(&root)]).find_map(|prefix| name.strip_prefix(&prefix));
            Some(root.join(path.or((self.roots().count() == 1).then_some(name))?))
        };
        let found = Vec::from_iter(self.roots().filter_map(within));
        ensure!(
            found.len() == 1,
            "give only the source of {name}, or its path as --files prints it"
        );
        self.open(&found[0])
    }

    /// The root of a datastore: a source of that name, or its directory, as in `/vmfs/volumes`.
    fn datastore(&self, name: &str) -> Result<Location> {
        let roots = self.roots();
        let mut found = Vec::from_iter(
            roots
                .clone()
                .filter(|root| self.0[root.source].names.iter().any(|alias| alias == name)),
        );
        if found.iter().any(|root| self.0[root.source].start.is_none()) {
            found.retain(|root| self.0[root.source].start.is_none());
        }
        if found.is_empty() {
            for root in roots {
                found.extend(self.entry(&root, name)?);
            }
        }
        let why = format!(
            "it is on the datastore {name}: give its LUNs too, or mount it and add \
             --datastore '{name}=DIRECTORY'"
        );
        ensure!(found.len() == 1 && !name.is_empty(), NotFound(why));
        Ok(found.remove(0))
    }

    /// The file that `owner` refers to by a name.
    pub(crate) fn resolve(&self, owner: &Location, name: &str) -> Result<Location> {
        let found = self.walk(owner.dir(), name);
        found.with_context(|| format!("{} needs {name}", self.shown(owner)))
    }

    /// The files that `owner` refers to by these names, as far as the sources have them.
    pub(crate) fn resolve_existing<'a>(
        &self,
        owner: &Location,
        names: impl Iterator<Item = &'a String>,
    ) -> Result<Vec<Location>> {
        names.filter_map(|name| if_found(self.resolve(owner, name)).transpose()).collect()
    }

    fn walk(&self, dir: Location, name: &str) -> Result<Location> {
        const OUTSIDE: &str = "it is outside the source. Give a source that has both files, and \
                               refer to it by a relative path";
        let (is_of_windows, name) = (name.contains('\\'), &*name.replace('\\', "/"));
        let on_datastore =
            name.strip_prefix("/vmfs/volumes/").and_then(|path| path.split_once('/'));
        let bracketed = name.strip_prefix('[').and_then(|path| path.split_once("] "));
        let (mut at, rest) = match on_datastore.or(bracketed.filter(|(_, rest)| rest.contains('/')))
        {
            Some((datastore, rest)) => (self.datastore(datastore)?, rest),
            None if name.starts_with('/') || name.contains(":/") => bail!(NotFound(OUTSIDE.into())),
            None => (dir, name),
        };
        let mut parts = rest.split('/').filter(|part| !matches!(*part, "" | ".")).peekable();
        while let Some(part) = parts.next() {
            ensure!(part != ".." || !at.path.is_empty(), NotFound(OUTSIDE.into()));
            // On ESXi, a directory in other letters belongs to another VM.
            let fits =
                |entry: &Location| entry.name() == part || is_of_windows || parts.peek().is_none();
            at = match part {
                ".." => at.dir(),
                _ => self
                    .entry(&at, part)?
                    .filter(fits)
                    .ok_or_else(|| NotFound("it is missing".into()))?,
            };
        }
        Ok(at)
    }

    /// A file that the descriptor at `owner` names.
    fn find(&self, owner: &Location, descriptor: &Descriptor, name: &[u8]) -> Result<Location> {
        descriptor.find(name, |name| self.resolve(owner, &encode(name)))
    }

    /// The links of the chain that ends in a file, last first.
    pub(crate) fn descriptors(
        &self,
        top: &Location,
        file: Arc<dyn Blob>,
    ) -> Result<Vec<Described>> {
        let (mut found, mut next) = (Vec::new(), Some((file, top.clone())));
        while let Some((file, at)) = next.take() {
            ensure!(
                found.len() < LINKS_MAX,
                "{} is its own ancestor, or has over {LINKS_MAX}",
                file.shown()
            );
            let descriptor = Descriptor::of(&*file)?;
            if let Some(parent) = &descriptor.parent {
                let parent = self.find(&at, &descriptor, parent)?;
                next = Some((self.open(&parent)?, parent));
            }
            found.push(Described { descriptor, file, at });
        }
        Ok(found)
    }

    /// Opens the chain that ends in a file. If that `is_written`, it opens only the links below.
    pub fn chain(&self, top: &Location, file: Arc<dyn Blob>, is_written: bool) -> Result<Opened> {
        let mut found = self.descriptors(top, file)?;
        let mut files = Vec::from_iter(found.iter().skip(1).map(|parent| parent.at.clone()));
        let (mut chain, mut links, mut size) = (Chain::default(), Vec::new(), 0);
        while let Some(Described { descriptor, file, at }) = found.pop() {
            if found.is_empty() && is_written {
                chain.ensure_parent_of(&descriptor, file.shown())?;
                size = descriptor.size();
            } else {
                let mut link = Link::open(descriptor.clone(), file, &mut |extent| {
                    let found = self.find(&at, &descriptor, &extent.name)?;
                    self.open(&found).inspect(|_| files.push(found))
                })?;
                (size, link.is_last) = (link.size, found.is_empty());
                chain.push(link)?;
            }
            links.push(at);
        }
        let advice = "Restore the right files, or correct the descriptor";
        chain.ensure_sizes_agree().map_err(|why| anyhow::anyhow!("{why}. {advice}"))?;
        Ok(Opened { chain, links, size, files })
    }
}
