//! Operations on disks: snapshots, rollbacks and clones.

use std::rc::Rc;

use lunfs_core::{DiskVersion, FileId};

use super::{Next, Worker, naming};
use crate::model::names::{Node, NodeKind};
use crate::model::snapshots::Frozen;

/// Maximum number of snapshots per disk, not counting those in doubt.
const SNAPSHOTS_MAX: usize = 5;
/// Largest new disk.
const DISK_MAX: u64 = 1 << 20;

impl Worker {
    /// How large a new disk is to be; `None`: a plain file.
    pub(super) fn draw_disk(&self, percent: u32) -> Option<u64> {
        self.rng.percent(percent).then(|| self.rng.below(DISK_MAX))
    }

    /// Runs a random snapshot operation on one of this worker's disks.
    pub(super) async fn use_snapshots(&self) -> Next {
        let is_disk = |number| self.world.model.with_file(number, |file| file.is_disk);
        let wanted = |node: &Node| node.kind == NodeKind::File && is_disk(node.number);
        let Some((_, node)) = self.pick_node(wanted) else {
            return self.create_if_room().await;
        };
        let number = node.number;
        let Some(id) = self.world.model.id(number) else { return Next::Continue };
        if self.world.model.with_file(number, |file| file.in_doubt) {
            return self.read_whole(number, id).await;
        }
        if let Err(next) = self.list_snapshots(number, id).await {
            return next;
        }
        let existing = self.world.model.with_snapshots(|all| all.sure(number));
        let has_room = self.tree().nodes.len() < self.pace.names;
        match self.rng.below(100) {
            0..25 if existing.len() < SNAPSHOTS_MAX => self.make_snapshot(number, id).await,
            0..35 if !existing.is_empty() => self.delete_snapshot(number, id, &existing).await,
            35..50 if has_room => self.clone_now(number, id).await,
            35..65 if has_room && !existing.is_empty() => {
                let (name, frozen) = self.rng.pick(&existing);
                self.clone_from(id, Some(name.as_bytes()), frozen).await
            }
            65..75 if !existing.is_empty() => self.roll_back(number, id, &existing).await,
            75..85 if !existing.is_empty() => self.check_diff(number, id, &existing).await,
            _ if !existing.is_empty() => self.read_snapshot(number, id, &existing).await,
            _ => self.read_whole(number, id).await,
        }
    }

    /// Takes a snapshot, or deletes one, which starts a merge.
    pub(super) async fn cycle_snapshot(&self, number: u64, id: FileId) -> Next {
        if !self.world.model.with_file(number, |file| file.is_disk) {
            return self.remove().await;
        }
        if let Err(next) = self.list_snapshots(number, id).await {
            return next;
        }
        let existing = self.world.model.with_snapshots(|all| all.sure(number));
        if existing.len() > self.rng.index(2) {
            self.delete_snapshot(number, id, &existing).await
        } else {
            self.make_snapshot(number, id).await
        }
    }

    pub(super) async fn list_snapshots(&self, number: u64, id: FileId) -> Result<(), Next> {
        let _step = self.world.progress.begin(self.owner, "snapshots");
        match self.volume.disks.snapshots(id).await {
            Ok(found) => {
                let name = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
                let found: Vec<_> = found.iter().map(|s| (name(&s.name), s.created)).collect();
                self.world.model.check_snapshots(number, &found, self.owner);
                Ok(())
            }
            Err(error) => Err(self.check_error("snapshots", &error)),
        }
    }

    pub(super) async fn make_snapshot(&self, number: u64, id: FileId) -> Next {
        let Some(frozen) = self.frozen(number, id).await else { return Next::Continue };
        let name = format!("s{}", self.rng.below(8));
        let existing = self.world.model.with_snapshots(|all| all.sure(number));
        if existing.iter().any(|(existing, _)| *existing == name) {
            let again = self.volume.disks.snapshot(id, name.as_bytes());
            let kinds = [lunfs_core::Kind::Exists];
            return self.refused("snapshot of a name in use", &kinds, again).await;
        }
        self.log(|| format!("worker {} calls snapshot {name} of file {number}", self.index));
        self.world.model.with_snapshots(|all| all.begin(number, &name, &frozen));
        let tick = self.world.model.tick();
        let _step = self.world.progress.begin(self.owner, "snapshot");
        match self.volume.disks.snapshot(id, name.as_bytes()).await {
            Ok(()) => {
                self.log(|| format!("worker {} did snapshot {name}", self.index));
                self.world.model.with_snapshots(|all| all.made(number, &name));
                // A snapshot makes all earlier writes durable.
                self.file_synced(number, tick);
                self.world.count(|stats| stats.snapshots += 1);
                self.done()
            }
            Err(error) => self.check_error("snapshot", &error),
        }
    }

    pub(super) async fn delete_snapshot(
        &self,
        number: u64,
        id: FileId,
        existing: &[(String, Rc<Frozen>)],
    ) -> Next {
        let (name, _) = self.rng.pick(existing);
        self.log(|| format!("worker {} deletes snapshot {name} of {number}", self.index));
        self.world.model.with_snapshots(|all| all.begin_deletion(number, name));
        let _step = self.world.progress.begin(self.owner, "delete_snapshot");
        match self.volume.disks.delete_snapshot(id, name.as_bytes()).await {
            Ok(()) => {
                self.world.model.with_snapshots(|all| all.deleted(number, name, self.owner));
                self.done()
            }
            Err(error) => self.check_error("delete_snapshot", &error),
        }
    }

    async fn roll_back(&self, number: u64, id: FileId, existing: &[(String, Rc<Frozen>)]) -> Next {
        let (name, frozen) = self.rng.pick(existing);
        self.log(|| format!("worker {} rolls {number} back to {name}", self.index));
        let pending = self.world.model.begin_rollback(number, frozen, self.owner);
        let _step = self.world.progress.begin(self.owner, "rollback");
        match self.volume.disks.rollback(id, name.as_bytes()).await {
            Ok(()) => {
                self.log(|| format!("worker {} did roll back to {name}", self.index));
                self.world.model.acknowledge_bytes(number, &pending);
                // A rollback is durable when it returns.
                let tick = self.world.model.tick();
                self.file_synced(number, tick);
                self.world.count(|stats| stats.rollbacks += 1);
                self.done()
            }
            Err(error) => {
                self.world.model.doubt_bytes(number, &pending);
                self.check_error("rollback", &error)
            }
        }
    }

    async fn read_snapshot(
        &self,
        number: u64,
        id: FileId,
        existing: &[(String, Rc<Frozen>)],
    ) -> Next {
        let (name, frozen) = self.rng.pick(existing);
        let at = self.rng.below(frozen.size + 1);
        let len = usize::try_from(self.rng.between(1, 128 * 1024)).unwrap_or(1);
        let _step = self.world.progress.begin(self.owner, "read_snapshot");
        match self.volume.disks.read_snapshot(id, name.as_bytes(), at, len).await {
            Ok(found) => {
                self.world.count(|stats| stats.snapshots_read += 1);
                let wanted = frozen.bytes(at, len);
                if let Some(text) = difference(&wanted, &found, at) {
                    let text = format!("snapshot {name} of file {number}: {text}");
                    self.world.findings.add(self.owner, text);
                }
                self.done()
            }
            Err(error) => self.check_error("read_snapshot", &error),
        }
    }

    async fn clone_now(&self, number: u64, id: FileId) -> Next {
        match self.frozen(number, id).await {
            Some(frozen) => self.clone_from(id, None, &frozen).await,
            None => Next::Continue,
        }
    }

    async fn clone_from(&self, disk: FileId, snapshot: Option<&[u8]>, frozen: &Rc<Frozen>) -> Next {
        let directory = self.pick_directory();
        let name = self.pick_name(&directory);
        let Some(dir) = self.id_at(&directory) else { return Next::Continue };
        let path = format!("{directory}/{name}");
        let mut tree = (*self.tree()).clone();
        if tree.nodes.contains_key(&path) {
            return Next::Continue;
        }
        let may_have_source = !self.world.sources.is_empty();
        if may_have_source && !matches!(self.volume.disks.source_of(disk).await, Ok(None)) {
            return Next::Continue;
        }
        let model = &self.world.model;
        let number = model.new_file();
        model.with_file(number, |file| file.begin_as(frozen));
        tree.nodes.insert(path, Node { number, kind: NodeKind::File });
        let new = naming::new(lunfs_core::FileKind::File, &[]);
        let cloning =
            self.volume.disks.clone_disk(DiskVersion { disk, snapshot }, dir, name.as_bytes(), new);
        match self.naming("clone", tree, vec![number], cloning).await {
            Ok(attr) => {
                model.identify(number, attr.id);
                self.world.count(|stats| stats.clones += 1);
                self.done()
            }
            Err(next) => next,
        }
    }

    /// Reads a whole file and returns its contents if they are unambiguous.
    pub(super) async fn frozen(&self, number: u64, id: FileId) -> Option<Rc<Frozen>> {
        match self.read_whole(number, id).await {
            Next::Continue => self.world.model.freeze(number),
            Next::Stop => None,
        }
    }
}

fn difference(wanted: &[u8], found: &[u8], at: u64) -> Option<String> {
    if wanted.len() != found.len() {
        return Some(format!("{} bytes from {at} on instead of {}", found.len(), wanted.len()));
    }
    let offset = wanted.iter().zip(found).position(|(wanted, found)| wanted != found)?;
    let describe = crate::model::content::describe;
    let sector = |bytes: &[u8]| describe(&bytes[offset..bytes.len().min(offset + 512)]);
    let (wanted, found) = (sector(wanted), sector(found));
    Some(format!("byte {} is of {found} instead of {wanted}", at + offset as u64))
}
