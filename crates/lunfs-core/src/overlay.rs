//! A disk on which nothing is written: what was written is in memory, and covers what is there.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::env::{Capabilities, Compared, Instant, IoError, IoFuture, Lun};

/// The smallest unit in which any disk is written.
const SECTOR: usize = 512;

type Written = Rc<RefCell<BTreeMap<u64, Box<[u8]>>>>;

/// A disk, with what was written in memory.
pub struct Overlay {
    below: Rc<dyn Lun>,
    /// Sectors, by their offsets.
    written: Written,
}

impl Overlay {
    /// Covers a disk that nobody else changes.
    pub fn new(below: Rc<dyn Lun>) -> Overlay {
        Overlay { below, written: Rc::default() }
    }
}

/// Puts what was written over what was read at `at`.
fn cover(written: &Written, at: u64, bytes: &mut [u8]) {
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
        // A block that cannot be read can be once it was written.
        let covered = self.written.borrow().range(at..at + len as u64).count() * SECTOR;
        Box::pin(async move {
            let mut bytes = if covered == len { vec![0; len] } else { read.await? };
            cover(&written, at, &mut bytes);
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
            // From here on nothing waits: the disk does not change, and the rest is in memory.
            cover(&written, at, &mut found);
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
