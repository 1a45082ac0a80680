//! Disks whose data is at a source: instant ones, archived ones, and changes where they are absent.

use std::rc::Rc;

use lunfs_core::{Error, FileId, FileKind, Kind, NewSource, SourceMode};
use lunfs_rules::limits::PIECE;

use super::{Next, Worker, naming};
use crate::model::content::{BLOCK, tagged_bytes};
use crate::model::names::{Node, NodeKind};
use crate::model::snapshots::Frozen;
use crate::sources::Network;

const BLOCKS_PER_PIECE: u64 = PIECE / BLOCK as u64;

impl Worker {
    pub(super) async fn use_sources(&self) -> Next {
        let is_disk =
            |number| self.world.model.with_file(number, |file| file.is_disk && !file.in_doubt);
        let disk = self.pick_node(|node| node.kind == NodeKind::File && is_disk(node.number));
        let disk =
            disk.and_then(|(_, node)| Some((node.number, self.world.model.id(node.number)?)));
        let Some((number, id)) = disk.filter(|_| self.rng.percent(85)) else {
            return self.create_from_source().await;
        };
        match self.rng.below(10) {
            0 => self.unless_refused("start_fill", self.volume.disks.start_fill(id, None)).await,
            1..3 => self.archive(number, id).await,
            3..5 => self.cycle_snapshot(number, id).await,
            5 => self.seek(number, id).await,
            6..8 => self.allocate(number, id).await,
            _ => {
                let at = self.rng.below(self.world.model.size(number) + 1);
                self.write_range(number, id, at..at + self.rng.between(1, 6000)).await
            }
        }
    }

    /// A few runs of blocks in several pieces, of which some stay zeroes.
    fn draw_contents(&self, number: u64) -> Rc<Frozen> {
        let mut contents = Frozen { size: self.rng.between(1, 5 * PIECE), ..Frozen::default() };
        for _ in 0..self.rng.below(6) {
            let first = self.rng.below(5 * BLOCKS_PER_PIECE);
            for block in first..(first + self.rng.between(1, 150)).min(contents.size / BLOCK as u64)
            {
                contents
                    .blocks
                    .insert(block, tagged_bytes(number, block * BLOCK as u64, BLOCK, 0).into());
            }
        }
        Rc::new(contents)
    }

    async fn create_from_source(&self) -> Next {
        let directory = self.pick_directory();
        let (name, mut tree) = (self.pick_name(&directory), (*self.tree()).clone());
        let (path, model) = (format!("{directory}/{name}"), &self.world.model);
        let has_room = tree.nodes.len() < self.pace.names && !tree.nodes.contains_key(&path);
        let (true, Some(dir)) = (has_room, self.id_at(&directory)) else {
            return self.change_names().await;
        };
        let number = model.new_file();
        let contents = self.draw_contents(number);
        model.with_file(number, |file| file.begin_as(&contents));
        tree.nodes.insert(path, Node { number, kind: NodeKind::File });
        let new = NewSource {
            description: &self.world.sources.add(&contents),
            mode: *self.rng.pick(&[SourceMode::Filling, SourceMode::View]),
            file: naming::new(FileKind::File, &[]),
            is_raw: true,
            attributes: Vec::new(),
        };
        let network = Network(Rc::clone(&self.world));
        let creating = self.volume.disks.create_from_source(dir, name.as_bytes(), new, &network);
        match self.naming("create_from_source", tree, vec![number], creating).await {
            Ok(attr) => {
                model.identify(number, attr.id);
                self.done()
            }
            Err(next) => next,
        }
    }

    /// Archives a disk if it equals its only snapshot, and otherwise works towards that.
    async fn archive(&self, number: u64, id: FileId) -> Next {
        if let Err(next) = self.list_snapshots(number, id).await {
            return next;
        }
        let existing = || self.world.model.with_snapshots(|all| all.sure(number));
        let next = match existing().len() {
            0 => self.make_snapshot(number, id).await,
            1 if self.rng.percent(50) => Next::Continue,
            _ => return self.delete_snapshot(number, id, &existing()).await,
        };
        let (Next::Continue, [(name, contents)]) = (&next, &existing()[..]) else { return next };
        if contents.size == 0 {
            return Next::Continue;
        }
        let (description, network) =
            (self.world.sources.add(contents), Network(Rc::clone(&self.world)));
        self.world.model.with_snapshots(|all| all.begin_deletion(number, name));
        let archiving = async {
            self.volume.disks.archive(id, name.as_bytes(), &description, &network).await?;
            self.world.model.with_snapshots(|all| all.deleted(number, name, self.owner));
            self.world.count(|stats| stats.archives += 1);
            Ok(())
        };
        self.unless_refused("archive", archiving).await
    }

    /// Runs an operation that changes no contents, and that the state of a disk may rule out.
    async fn unless_refused<T>(
        &self,
        what: &'static str,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Next {
        let _step = self.world.progress.begin(self.owner, what);
        match work.await {
            Err(e) if matches!(e.kind, Kind::Absent | Kind::Busy | Kind::Unsupported) => {
                Next::Continue
            }
            Err(error) => self.check_error(what, &error),
            Ok(_) => self.done(),
        }
    }
}
