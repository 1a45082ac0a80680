//! A copy-on-write overlay that keeps all writes in memory and never modifies the LUN.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use lunfs_format::{BLOCK, BlockNo};

use crate::env::{Capabilities, Compared, Instant, IoError, IoFuture, Lun};

/// The smallest write unit of any LUN.
const SECTOR: usize = 512;

type Written = Rc<RefCell<BTreeMap<u64, Box<[u8]>>>>;

/// A LUN with an in-memory write overlay.
pub struct Overlay {
    below: Rc<dyn Lun>,
    /// Sectors, by their offsets.
    written: Written,
}

impl Overlay {
    /// Wraps a LUN, which must not change while the overlay exists.
    pub fn new(below: Rc<dyn Lun>) -> Overlay {
        Overlay { below, written: Rc::default() }
    }

    /// The blocks that were written.
    pub fn blocks(&self) -> BTreeSet<BlockNo> {
        self.written.borrow().keys().map(|at| BlockNo(at / BLOCK as u64)).collect()
    }
}

/// Copies overlaid sectors into `bytes`, which were read at `at`.
fn apply_overlay(written: &Written, at: u64, bytes: &mut [u8]) {
    let end = at + bytes.len() as u64;
    for (offset, block) in written.borrow().range(at..end) {
        let start = usize::try_from(offset - at).expect("within what was read");
        bytes[start..start + block.len()].copy_from_slice(block);
    }
}

fn put(written: &Written, at: u64, data: &[u8]) {
    let mut written = written.borrow_mut();
    for (offset, part) in (at..).step_by(SECTOR).zip(data.chunks(SECTOR)) {
        written.insert(offset, part.into());
    }
}

impl Lun for Overlay {
    fn capabilities(&self) -> Capabilities {
        self.below.capabilities()
    }

    fn read(&self, at: u64, len: usize) -> IoFuture<Result<Vec<u8>, IoError>> {
        let (read, written) = (self.below.read(at, len), Rc::clone(&self.written));
        // An unreadable block becomes readable once it is overwritten.
        let covered = self.written.borrow().range(at..at + len as u64).count() * SECTOR;
        Box::pin(async move {
            let mut bytes = if covered == len { vec![0; len] } else { read.await? };
            apply_overlay(&written, at, &mut bytes);
            Ok(bytes)
        })
    }

    fn write(
        &self,
        at: u64,
        data: Vec<u8>,
        _fua: bool,
        _until: Instant,
    ) -> IoFuture<Result<(), IoError>> {
        let written = Rc::clone(&self.written);
        Box::pin(async move {
            put(&written, at, &data);
            Ok(())
        })
    }

    fn flush(&self) -> IoFuture<Result<(), IoError>> {
        Box::pin(async { Ok(()) })
    }

    fn compare_and_write(
        &self,
        at: u64,
        expect: Vec<u8>,
        new: Vec<u8>,
        _until: Instant,
    ) -> IoFuture<Result<Compared, IoError>> {
        let (read, written) = (self.below.read(at, expect.len()), Rc::clone(&self.written));
        Box::pin(async move {
            let mut found = read.await?;
            // Atomic: the LUN does not change, and there is no await from here on.
            apply_overlay(&written, at, &mut found);
            if found != expect {
                return Ok(Compared::Miscompare);
            }
            put(&written, at, &new);
            Ok(Compared::Written)
        })
    }

    fn unmap(&self, _at: u64, _len: u64, _until: Instant) -> IoFuture<Result<(), IoError>> {
        Box::pin(async { Ok(()) })
    }
}
