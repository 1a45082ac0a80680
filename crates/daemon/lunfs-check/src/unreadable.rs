//! A read-only view of a LUN in which unreadable blocks are merely invalid.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use lunfs_core::env::{Capabilities, Compared, Instant, IoError, IoFuture, Lun};
use lunfs_core::journal::headers::UNREADABLE;
use lunfs_format::BLOCK;

/// More unreadable blocks are a failure of the storage, which may end.
const BLOCKS_MAX: usize = 1024;
const ATTEMPTS: usize = 3;

#[derive(Clone)]
pub(super) struct Tolerant {
    below: Rc<dyn Lun>,
    /// Offsets of blocks. They stay unreadable, so that all passes see the same volume.
    bad: Rc<RefCell<BTreeSet<u64>>>,
    /// The offset of the last block that was readable.
    good: Rc<RefCell<Option<u64>>>,
}

impl Tolerant {
    pub fn new(below: &Rc<dyn Lun>) -> Tolerant {
        Tolerant { below: Rc::clone(below), bad: Rc::default(), good: Rc::default() }
    }

    /// Whether a read has found one of the blocks at these offsets unreadable.
    pub fn has_given_up(&self, bytes: Range<u64>) -> bool {
        self.bad.borrow().range(bytes).next().is_some()
    }

    async fn block(&self, at: u64) -> Result<Vec<u8>, IoError> {
        let mut attempts = 0;
        while !self.bad.borrow().contains(&at) {
            let error = match self.below.read(at, BLOCK).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => error,
            };
            // A failed path must not cost the blocks that were read meanwhile.
            let good = *self.good.borrow();
            if let Some(good) = good {
                self.below.read(good, BLOCK).await?;
            }
            if self.bad.borrow().len() >= BLOCKS_MAX {
                return Err(error);
            }
            attempts += 1;
            self.bad.borrow_mut().extend((attempts == ATTEMPTS).then_some(at));
        }
        Ok(UNREADABLE.to_vec())
    }
}

fn refuse<T: 'static>() -> IoFuture<Result<T, IoError>> {
    Box::pin(async { Err(IoError::Failed("this view is read-only".into())) })
}

impl Lun for Tolerant {
    fn capabilities(&self) -> Capabilities {
        self.below.capabilities()
    }

    fn read(&self, at: u64, len: usize) -> IoFuture<Result<Vec<u8>, IoError>> {
        let (this, blocks) = (self.clone(), at - at % BLOCK as u64..at + len as u64);
        Box::pin(async move {
            if !this.has_given_up(blocks.clone())
                && let Ok(bytes) = this.below.read(at, len).await
            {
                this.good.replace(Some(blocks.start));
                return Ok(bytes);
            }
            let mut bytes = Vec::new();
            for block in blocks.step_by(BLOCK) {
                bytes.extend(this.block(block).await?);
            }
            Ok(bytes[at as usize % BLOCK..][..len].to_vec())
        })
    }

    fn write(&self, _: u64, _: Vec<u8>, _: bool, _: Instant) -> IoFuture<Result<(), IoError>> {
        refuse()
    }

    fn flush(&self) -> IoFuture<Result<(), IoError>> {
        refuse()
    }

    fn compare_and_write(
        &self,
        _: u64,
        _: Vec<u8>,
        _: Vec<u8>,
        _: Instant,
    ) -> IoFuture<Result<Compared, IoError>> {
        refuse()
    }

    fn unmap(&self, _: u64, _: u64, _: Instant) -> IoFuture<Result<(), IoError>> {
        refuse()
    }
}
