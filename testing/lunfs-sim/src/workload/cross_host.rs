//! Operations on objects shared with other hosts.

use std::collections::BTreeMap;

use lunfs_core::{Access, Attr, DirEntry, FileId, FileKind, Kind, RenameMode, Result, SetAttr};

use super::naming::new;
use super::{Next, Worker};
use crate::model::content::{BLOCK, tagged_bytes};
use crate::model::file::Change;
use crate::model::linear::{NameOp, NameReply};
use crate::model::names::{NodeKind, name};
use crate::model::shared_prefix;

/// Entries per `readdir` call.
const PAGE: usize = 40;
/// Number of contended names.
const COMMON_NAMES: u64 = 3;
/// Errors that are legitimate in the arena directories.
const ARENA_REFUSALS: [Kind; 8] = [
    Kind::NotFound,
    Kind::Exists,
    Kind::NotEmpty,
    Kind::IsDirectory,
    Kind::NotDirectory,
    Kind::Invalid,
    Kind::Stale,
    Kind::TooManyLinks,
];

impl Worker {
    pub(super) async fn use_shared(&self) -> Next {
        match self.rng.below(100) {
            0..25 => self.write_common().await,
            25..50 => self.read_common().await,
            50..58 => self.fsync_common().await,
            58..74 => self.lookup_shared().await,
            74..80 => self.list_shared().await,
            80..88 => self.use_arena().await,
            88..96 => self.compete().await,
            98 if self.rng.percent(20) => self.query_status().await,
            _ => self.sync().await,
        }
    }

    pub(super) fn pick_common(&self) -> Option<(u64, FileId)> {
        (!self.fixture.common.is_empty()).then(|| *self.rng.pick(&self.fixture.common))
    }

    fn common_range(&self, number: u64) -> (u64, usize) {
        let blocks = self.world.model.size(number) / BLOCK as u64;
        let first = self.rng.below(blocks);
        let count = self.rng.between(1, 8).min(blocks - first);
        (first * BLOCK as u64, usize::try_from(count).unwrap_or(1) * BLOCK)
    }

    async fn write_common(&self) -> Next {
        let Some((number, id)) = self.pick_common() else { return Next::Continue };
        let (at, len) = self.common_range(number);
        let change = Change::Write(at..at + len as u64);
        self.bytes("write", number, &change, async |write| {
            self.volume.data.write(id, at, tagged_bytes(number, at, len, write)).await
        })
        .await
    }

    async fn read_common(&self) -> Next {
        let Some((number, id)) = self.pick_common() else { return Next::Continue };
        let (at, len) = self.common_range(number);
        self.world.count(|stats| stats.shared_reads += 1);
        self.read_range(number, id, at, len).await
    }

    async fn fsync_common(&self) -> Next {
        let Some((number, id)) = self.pick_common() else { return Next::Continue };
        let tick = self.world.model.tick();
        let _step = self.world.progress.begin(self.owner, "fsync");
        match self.volume.data.fsync(id).await {
            Ok(()) => {
                self.log(|| format!("worker {} did fsync of file {number}", self.index));
                self.file_synced(number, tick);
                self.done()
            }
            Err(error) => self.check_error("fsync", &error),
        }
    }

    /// Looks up another worker's shared name and reads the file.
    pub(super) async fn lookup_shared(&self) -> Next {
        let names = self.world.model.shared_names();
        let Some(shared) = self.fixture.shared.filter(|_| !names.is_empty()) else {
            return Next::Continue;
        };
        self.world.count(|stats| stats.shared_reads += 1);
        let wanted = self.rng.pick(&names).clone();
        let observation = self.world.model.begin_observation();
        self.log(|| format!("worker {} looks up {wanted}", self.index));
        let step = self.world.progress.begin(self.owner, "lookup");
        let found: Option<Attr> = match self.volume.dirs.lookup(shared, wanted.as_bytes()).await {
            Ok(attr) => Some(attr),
            Err(error) if error.kind == Kind::NotFound => None,
            Err(error) if error.kind == Kind::Stale => return Next::Continue,
            Err(error) => return self.check_error("lookup", &error),
        };
        drop(step);
        let id = found.as_ref().map(|attr| attr.id);
        let number = self.world.model.check_shared(&wanted, id, self.owner, observation.from);
        match (number, found) {
            (Some(number), Some(attr)) if attr.kind == FileKind::File => {
                self.world.model.check_size(number, attr.size, self.owner, observation.from);
                self.read_shared(number, &attr).await
            }
            _ => self.done(),
        }
    }

    /// A file of another worker stays whole while it is open here, whatever becomes of its names.
    async fn keep_open(&self, number: u64, file: FileId) -> Next {
        let access = *self.rng.pick(&[Access::Read, Access::Write]);
        self.log(|| format!("worker {} opens file {number} of another one", self.index));
        let step = self.world.progress.begin(self.owner, "open");
        match self.volume.files.open(file, access).await {
            Ok(_) => {}
            Err(error) if error.kind == Kind::Stale => {
                if !self.world.model.with_file(number, |file| file.is_unlinking) {
                    let text = format!("file {number} has a name and cannot be opened: {error}");
                    self.world.findings.add(self.owner, text);
                }
                return Next::Continue;
            }
            Err(error) => return self.check_error("open", &error),
        }
        drop(step);
        let mut next = Next::Continue;
        for _ in 0..self.rng.between(1, 6) {
            self.rest().await;
            let observation = self.world.model.begin_observation();
            let step = self.world.progress.begin(self.owner, "read of an open file");
            let result = self.volume.data.read(file, 0, 64 * 1024).await;
            drop(step);
            match result {
                Ok(found) => {
                    let range = 0..64 * 1024;
                    self.world.model.check_bytes(
                        number,
                        range,
                        &found,
                        self.owner,
                        observation.from,
                    );
                }
                Err(error) if error.kind == Kind::Stale => {
                    let text = format!("file {number} is open and became stale: {error}");
                    self.world.findings.add(self.owner, text);
                }
                Err(error) => next = self.check_error("read", &error),
            }
            if let Next::Stop = next {
                return next;
            }
        }
        self.volume.files.close(file, access);
        self.done()
    }

    async fn read_shared(&self, number: u64, attr: &Attr) -> Next {
        if !attr.is_disk && self.rng.percent(30) {
            return self.keep_open(number, attr.id).await;
        }
        let at = self.rng.below(attr.size + 1);
        let len = usize::try_from(self.rng.between(1, 64 * 1024)).unwrap_or(1);
        let observation = self.world.model.begin_observation();
        let step = self.world.progress.begin(self.owner, "read");
        let result = self.volume.data.read(attr.id, at, len).await;
        drop(step);
        match result {
            Ok(found) => {
                let range = at..at + len as u64;
                self.world.model.check_bytes(number, range, &found, self.owner, observation.from);
                self.done()
            }
            Err(error) if matches!(error.kind, Kind::Stale | Kind::NotFound) => {
                if !self.world.model.with_file(number, |file| file.is_unlinking) {
                    let text = format!("file {number} has a name and is gone: {error}");
                    self.world.findings.add(self.owner, text);
                }
                Next::Continue
            }
            // Its owner has the disk open. The final audit reads it.
            Err(error) if error.kind == Kind::Busy && attr.is_disk => {
                self.world.count(|stats| stats.refusals += 1);
                Next::Continue
            }
            Err(error) => self.check_error("read", &error),
        }
    }

    /// All entries of a directory, in as many pages as it needs.
    pub(super) async fn entries(&self, directory: FileId) -> Result<Vec<DirEntry>> {
        let _step = self.world.progress.begin(self.owner, "readdir");
        let mut all: Vec<DirEntry> = Vec::new();
        loop {
            let after = all.last().map_or(0, |entry| entry.cookie);
            let page = self.volume.dirs.readdir(directory, after, PAGE).await?;
            if page.is_empty() {
                return Ok(all);
            }
            if page.iter().any(|entry| entry.cookie <= after) {
                self.world.findings.add(self.owner, "readdir goes backwards");
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// Lists one of the worker's own directories.
    pub(super) async fn list_directory(&self) -> Next {
        let directory = self.pick_directory();
        if directory == "s" {
            return self.list_shared().await;
        }
        let Some(id) = self.id_at(&directory) else { return Next::Continue };
        let mut found: Vec<(String, FileId)> = match self.entries(id).await {
            Ok(entries) => entries.into_iter().map(|entry| (text(&entry.name), entry.id)).collect(),
            Err(error) => return self.check_error("readdir", &error),
        };
        found.sort();
        let tree = self.tree();
        let id_of = |number| self.world.model.id(number);
        let wanted: Vec<(String, FileId)> = tree
            .children(&directory)
            .filter_map(|(path, node)| Some((name(path).to_owned(), id_of(node.number)?)))
            .collect();
        self.expect(&directory, "entries", found, wanted);
        self.done()
    }

    /// Lists the shared directory and checks every name.
    async fn list_shared(&self) -> Next {
        let Some(shared) = self.fixture.shared else { return Next::Continue };
        self.world.count(|stats| stats.shared_reads += 1);
        let observation = self.world.model.begin_observation();
        self.log(|| format!("worker {} lists the shared directory", self.index));
        let entries = match self.entries(shared).await {
            Ok(entries) => entries,
            Err(error) => return self.check_error("readdir", &error),
        };
        // A name that is removed and made again while the pages are read may show twice.
        let ids: BTreeMap<&[u8], FileId> =
            entries.iter().map(|entry| (&entry.name[..], entry.id)).collect();
        for wanted in self.world.model.shared_names() {
            let id = ids.get(wanted.as_bytes()).copied();
            self.world.model.check_shared(&wanted, id, self.owner, observation.from);
        }
        let own = shared_prefix(self.index);
        let tree = self.tree();
        for entry in entries.iter().filter(|entry| entry.name.starts_with(own.as_bytes())) {
            let path = format!("s/{}", text(&entry.name));
            let kind = tree.nodes.get(&path).map(|node| match node.kind {
                NodeKind::File => FileKind::File,
                NodeKind::Directory => FileKind::Directory,
                NodeKind::Symlink(_) => FileKind::Symlink,
            });
            self.expect(&path, "kind", Some(entry.kind), kind);
        }
        self.done()
    }

    /// Creates, removes or looks up a contended name; the replies must be linearizable.
    async fn compete(&self) -> Next {
        let Some(&dir) = self.fixture.arena.last() else { return Next::Continue };
        let name = format!("r{}", self.rng.below(COMMON_NAMES));
        let request =
            *self.rng.pick(&[NameOp::Create, NameOp::Remove, NameOp::Lookup, NameOp::Lookup]);
        let (model, bytes) = (&self.world.model, name.as_bytes());
        let call = model.with_common_name(&name, |linear| linear.call(self.owner, request));
        self.log(|| format!("worker {} calls {request:?} of {name:?}", self.index));
        let step = self.world.progress.begin(self.owner, "compete");
        let answer = match request {
            NameOp::Create => {
                let made =
                    self.volume.dirs.create_buffered(dir, bytes, new(FileKind::File, &[])).await;
                made.map(|attr| NameReply::Created(attr.id))
            }
            NameOp::Remove => {
                self.volume.dirs.unlink(dir, bytes).await.map(|()| NameReply::Removed)
            }
            NameOp::Lookup => {
                self.volume.dirs.lookup(dir, bytes).await.map(|attr| NameReply::Found(attr.id))
            }
        };
        drop(step);
        let reply = match (&answer, request) {
            (Ok(reply), _) => *reply,
            (Err(error), NameOp::Create) if error.kind == Kind::Exists => NameReply::Exists,
            (Err(error), NameOp::Remove | NameOp::Lookup) if error.kind == Kind::NotFound => {
                NameReply::Missing
            }
            (Err(error), NameOp::Lookup) if error.kind == Kind::Stale => {
                // The file was removed during the lookup.
                model.with_common_name(&name, |linear| linear.fail(call));
                return Next::Continue;
            }
            (Err(error), _) => {
                model.with_common_name(&name, |linear| linear.fail(call));
                return self.check_error("compete", error);
            }
        };
        self.log(|| format!("worker {} receives {reply:?} for {name:?}", self.index));
        model.check_common_name(&name, call, reply, self.owner);
        self.world.count(|stats| stats.competitions += 1);
        self.done()
    }

    /// Runs an unmodelled operation in the arena. Only the offline check verifies the result.
    async fn use_arena(&self) -> Next {
        if self.fixture.arena.is_empty() {
            return Next::Continue;
        }
        let (dir, other) =
            (*self.rng.pick(&self.fixture.arena), *self.rng.pick(&self.fixture.arena));
        let number = self.rng.below(10);
        let one = format!("{}{number}", "a".repeat(if number > 6 { 150 } else { 1 })).into_bytes();
        let two = format!("a{}", self.rng.below(10)).into_bytes();
        let _step = self.world.progress.begin(self.owner, "arena operation");
        let result: Result<()> = match self.rng.below(8) {
            0 | 1 => {
                let kind = *self.rng.pick(&[FileKind::File, FileKind::Directory]);
                self.volume.dirs.create_buffered(dir, &one, new(kind, &[])).await.map(|_| ())
            }
            2 => self.volume.dirs.unlink(dir, &one).await,
            3 => self.volume.dirs.rmdir(dir, &one).await,
            4 => {
                let modes = [RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange];
                self.volume.dirs.rename(dir, &one, other, &two, *self.rng.pick(&modes)).await
            }
            5 => self.use_arena_subdirectory(dir, &one, other, &two).await,
            _ => self.use_arena_file(dir, &one).await,
        };
        match result {
            Err(error) if !ARENA_REFUSALS.contains(&error.kind) => {
                self.check_error("arena operation", &error)
            }
            Ok(()) | Err(_) => self.done(),
        }
    }

    /// Moves things into directories that others may move or remove at the same time.
    async fn use_arena_subdirectory(
        &self,
        dir: FileId,
        one: &[u8],
        other: FileId,
        two: &[u8],
    ) -> Result<()> {
        let deeper = self.volume.dirs.lookup(dir, one).await?.id;
        if self.rng.percent(50) {
            return self.volume.dirs.rename(other, two, deeper, two, RenameMode::Replace).await;
        }
        let file = self.volume.dirs.lookup(other, two).await?.id;
        self.volume.dirs.link(file, deeper, one).await.map(|_| ())
    }

    async fn use_arena_file(&self, dir: FileId, name: &[u8]) -> Result<()> {
        let attr = self.volume.dirs.lookup(dir, name).await?;
        if attr.kind != FileKind::File {
            return Ok(());
        }
        match self.rng.below(4) {
            0 => {
                let size = self.rng.below(300 * 1024);
                let set = SetAttr { size: Some(size), ..SetAttr::default() };
                self.volume.files.setattr(attr.id, set).await.map(|_| ())
            }
            1 => self.volume.data.fsync(attr.id).await,
            _ => {
                let len = usize::try_from(self.rng.between(1, 90_000)).unwrap_or(1);
                let at = self.rng.below(1 << 19);
                self.volume.data.write(attr.id, at, vec![0x5A; len]).await
            }
        }
    }

    /// Calls the status interfaces.
    async fn query_status(&self) -> Next {
        let _step = self.world.progress.begin(self.owner, "status");
        let space = match self.volume.store.space().await {
            Ok(space) => space,
            Err(error) => return self.check_error("space", &error),
        };
        if space.free > space.total {
            self.world.findings.add(self.owner, format!("more space than there is: {space:?}"));
        }
        let hosts = match self.volume.hosts().await {
            Ok(hosts) => hosts,
            Err(error) => return self.check_error("hosts", &error),
        };
        if !hosts.iter().any(|host| host.is_self) {
            self.world.findings.add(self.owner, "a host that does not see itself");
        }
        match self.volume.survey_hosts().await {
            Ok(hosts) if hosts.iter().any(|(host, _)| host.is_self) => {}
            Ok(_) => self.world.findings.add(self.owner, "a survey that lacks its own host"),
            Err(error) => return self.check_error("survey", &error),
        }
        drop(self.volume.locks());
        self.done()
    }
}

fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}
