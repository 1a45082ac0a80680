//! The sources of instant and archived disks. They stall, fail and change while faults last.
//!
//! A released source fails for good, so a disk that still needs it stops making progress.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use lunfs_core::{Boxed, Error, Fetched, Kind, Piece, Result, RunningFill, Source, Sources};
use lunfs_rules::limits::PIECE;

use crate::lun::faults::{MILLISECOND, SECOND};
use crate::lun::index;
use crate::model::content::BLOCK;
use crate::model::snapshots::Frozen;
use crate::world::World;

/// All sources of a world. The description of one is its number.
#[derive(Default)]
pub struct SourceStore(RefCell<Vec<Rc<Stored>>>);

struct Stored {
    contents: Rc<Frozen>,
    is_released: Cell<bool>,
}

impl SourceStore {
    /// Whether there is none yet.
    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Adds a source, and returns its description.
    pub fn add(&self, contents: &Rc<Frozen>) -> [u8; 8] {
        let mut all = self.0.borrow_mut();
        all.push(Rc::new(Stored { contents: Rc::clone(contents), is_released: Cell::new(false) }));
        (all.len() as u64 - 1).to_le_bytes()
    }
}

/// A host's way to them.
pub struct Network(pub Rc<World>);

struct Link(Rc<World>, Option<Rc<Stored>>);

impl Sources for Network {
    fn open(&self, description: &[u8]) -> Rc<dyn Source> {
        let number = description.try_into().map(u64::from_le_bytes).ok();
        let stored = number.and_then(|it| self.0.sources.0.borrow().get(index(it)).cloned());
        Rc::new(Link(Rc::clone(&self.0), stored))
    }

    fn observe(&self, _: RunningFill) {}
}

impl Source for Link {
    fn fetch(&self, at: u64) -> Boxed<'_, Result<Fetched>> {
        Box::pin(async move {
            let Link(world, stored) = self;
            let happens = |percent| !world.is_quiet.get() && world.rng.percent(percent);
            let delay = if happens(10) { 20 * SECOND } else { 50 * MILLISECOND };
            world.executor.sleep(world.rng.below(delay)).await;
            let stored = stored.as_ref().filter(|it| !it.is_released.get() && !happens(15));
            let contents =
                &stored.ok_or_else(|| Error::new(Kind::Io, "the source fails"))?.contents;
            let (size, bytes) = (contents.size, contents.bytes(at, index(PIECE)));
            // A probe would accept a change of the first piece as the source's contents.
            if at > 0 && happens(15) {
                return Ok(Fetched {
                    identity: 2,
                    size,
                    piece: Piece::Data(vec![0xee; bytes.len()].into()),
                });
            }
            let next = contents.blocks.range(at / BLOCK as u64..).next();
            let piece = match next.map_or(size, |(block, _)| block * BLOCK as u64) {
                end if end >= at + bytes.len() as u64 && world.rng.percent(80) => {
                    Piece::Zeroes(end)
                }
                _ => Piece::Data(bytes.into()),
            };
            world.count(|stats| stats.pieces_fetched += 1);
            Ok(Fetched { identity: 1, size, piece })
        })
    }

    /// Slowly, so that other operations meet incomplete layers.
    fn admit(&self) -> Boxed<'_, ()> {
        Box::pin(self.0.executor.sleep(self.0.rng.below(5 * SECOND)))
    }

    fn release(&self) -> Boxed<'_, Result<()>> {
        self.1.iter().for_each(|stored| stored.is_released.set(true));
        self.0.count(|stats| stats.sources_released += 1);
        Box::pin(async { Ok(()) })
    }
}
