//! A source in memory, with faults that a test switches.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use lunfs_core::env::Env;
use lunfs_core::{
    Boxed, Error, Fetched, FileId, Kind, NewSource, Piece, Result, RunningFill, Source, SourceMode,
    Sources, Volume,
};
use lunfs_rules::limits::PIECE;

use super::{file, sleep};

/// The source behind every description.
pub struct Remote {
    weak: Weak<Remote>,
    env: Env,
    pub bytes: RefCell<Vec<u8>>,
    pub identity: Cell<u64>,
    pub is_down: Cell<bool>,
    /// It admits no piece in the background.
    pub is_held: Cell<bool>,
    /// The pieces that it was asked for.
    pub asked: RefCell<Vec<u64>>,
    pub releases: Cell<u32>,
    pub fills: RefCell<Vec<RunningFill>>,
}

impl Remote {
    pub fn new(env: &Env, bytes: Vec<u8>) -> Rc<Remote> {
        let (identity, is_down, asked, releases, fills) = Default::default();
        let (env, bytes, is_held) = (env.clone(), RefCell::new(bytes), Cell::new(true));
        Rc::new_cyclic(|weak| Remote {
            weak: weak.clone(),
            env,
            bytes,
            identity,
            is_down,
            is_held,
            asked,
            releases,
            fills,
        })
    }

    /// Creates the disk `d`.
    pub async fn create(
        &self,
        v: &Volume,
        mode: SourceMode,
        attributes: Vec<(&[u8], Vec<u8>)>,
    ) -> Result<FileId> {
        let new = NewSource { description: b"one", mode, file: file(), is_raw: true, attributes };
        Ok(v.disks.create_from_source(v.root(), b"d", new, self).await?.id)
    }
}

impl Sources for Remote {
    fn open(&self, _: &[u8]) -> Rc<dyn Source> {
        self.weak.upgrade().expect("it is borrowed")
    }

    fn observe(&self, fill: RunningFill) {
        self.fills.borrow_mut().push(fill);
    }
}

impl Source for Remote {
    fn fetch(&self, at: u64) -> Boxed<'_, Result<Fetched>> {
        Box::pin(async move {
            self.asked.borrow_mut().push(at / PIECE);
            sleep(&self.env, 5).await;
            if self.is_down.get() {
                return Err(Error::new(Kind::Io, "it is down"));
            }
            let all = self.bytes.borrow();
            let (size, rest) = (all.len() as u64, &all[at as usize..]);
            let piece = match rest.iter().position(|byte| *byte != 0).unwrap_or(rest.len()) {
                zeroes if zeroes >= rest.len().min(PIECE as usize) => {
                    Piece::Zeroes(at + zeroes as u64)
                }
                _ => Piece::Data(rest[..rest.len().min(PIECE as usize)].to_vec().into()),
            };
            Ok(Fetched { identity: self.identity.get(), size, piece })
        })
    }

    fn admit(&self) -> Boxed<'_, ()> {
        Box::pin(async {
            while self.is_held.get() {
                sleep(&self.env, 50).await;
            }
        })
    }

    fn release(&self) -> Boxed<'_, Result<()>> {
        self.releases.update(|count| count + 1);
        Box::pin(async { Ok(()) })
    }
}
