//! Reading an object: under its lock, or without it as a snapshot that is checked afterwards.
//!
//! Taking a lock costs a flush. Who looks at an object once or twice (a listing, a copy of a tree)
//! reads it without; who comes back takes the lock, and then reads from memory.
//!
//! A lock that nobody holds exclusively changes its image before its object changes. So what was
//! read between two readings of one image is consistent (docs/protocol.md#locks).

use std::collections::BTreeMap;
use std::rc::Rc;

use lunfs_format::{
    BlockNo, Content, FileKind, Holder, Inode, Lock, LockObject, Node, Tree, Version,
};

use super::Inodes;
use crate::error::{Error, Kind, Result};
use crate::lock::lvb_matches;
use crate::lock::state::{Judged, judge};
use crate::lock::table::{LockId, ReadGuard};
use crate::store::tree::NodeStore;
use crate::types::FileId;

/// Attempts without the lock before it is taken.
const ATTEMPTS_MAX: u32 = 4;
/// Requests to let go before the lock is asked for by name: a writer that takes it again at once
/// must not keep readers waiting.
const ASKED_MAX: u32 = 2;
/// Readings without the lock before it is taken for more of them. A listing reads each object once
/// to three times; a copy of a file about eight times, which costs more than the lock.
const READINGS_MAX: u32 = 3;
/// Objects whose readings are counted. Beyond it counting begins anew.
const COUNTED_MAX: usize = 16_384;

/// How often objects were read without their locks.
#[derive(Default)]
pub struct UnlockedReads(BTreeMap<FileId, u32>);

impl UnlockedReads {
    /// Counts one more; true when it is time to take the lock.
    fn is_worth_the_lock(&mut self, id: FileId) -> bool {
        if self.0.len() >= COUNTED_MAX {
            self.0.clear();
        }
        let count = self.0.entry(id).or_default();
        *count += 1;
        if *count <= READINGS_MAX {
            return false;
        }
        self.0.remove(&id);
        true
    }
}

/// How the object was reached.
enum Hold {
    /// Its lock is ours.
    Held { _guard: ReadGuard },
    /// Nobody holds it; this image must still be there afterwards.
    Seen { lock: Lock },
}

/// One object, for reading.
pub struct View<'v> {
    inodes: &'v Inodes,
    /// Which file.
    pub id: FileId,
    /// Its body, pending changes included.
    pub body: Rc<Inode>,
    hold: Hold,
}

impl<'v> View<'v> {
    /// An object whose guard the caller had.
    pub fn held(inodes: &'v Inodes, id: FileId, guard: ReadGuard) -> View<'v> {
        let body = Rc::new(inodes.current(id));
        View { inodes, id, body, hold: Hold::Held { _guard: guard } }
    }
}

impl View<'_> {
    /// Is what was read through this view consistent?
    pub async fn is_valid(&self) -> Result<bool> {
        let Hold::Seen { lock } = &self.hold else { return Ok(true) };
        let (now, _) = self.inodes.locks.read_lock(self.id.addr).await?;
        Ok(now.as_ref() == Some(lock))
    }

    /// Does this host hold the lock?
    pub fn is_held(&self) -> bool {
        matches!(self.hold, Hold::Held { .. })
    }

    /// The content as a tree.
    pub fn content_tree(&self) -> Tree {
        match &self.body.content {
            Content::Tree(tree) => tree.clone(),
            Content::Empty | Content::Bytes(_) => Tree::Empty,
        }
    }
}

impl NodeStore for View<'_> {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        match &self.hold {
            Hold::Held { .. } => self.inodes.store.node_of(self.id.addr, at).await,
            Hold::Seen { .. } => {
                Ok(Rc::new(self.inodes.store.read_node(self.id.addr, at).await?.node))
            }
        }
    }
}

enum Look {
    Seen(Box<Inode>, Lock),
    Torn,
    Take,
    Ask(Holder, Version),
}

impl Inodes {
    /// An object for reading.
    async fn view_or_acquire(&self, id: FileId) -> Result<View<'_>> {
        let lock_id = LockId::from(id);
        let (mut torn, mut asked) = (0, 0);
        loop {
            if let Some(guard) = self.locks.shared_if_held(lock_id).await {
                return Ok(View::held(self, id, guard));
            }
            match self.look_unheld(id).await? {
                Look::Seen(body, lock) => {
                    let body = Rc::from(body);
                    return Ok(View { inodes: self, id, body, hold: Hold::Seen { lock } });
                }
                Look::Take => drop(self.locks.acquire(lock_id).await?),
                Look::Ask(holder, generation) if asked < ASKED_MAX => {
                    asked += 1;
                    self.locks.request_release(lock_id, holder, generation).await?;
                }
                Look::Ask(..) => drop(self.locks.acquire(lock_id).await?),
                Look::Torn if torn < ATTEMPTS_MAX => {
                    torn += 1;
                    self.device.count(|c| c.reads_retried += 1);
                }
                Look::Torn => drop(self.locks.acquire(lock_id).await?),
            }
        }
    }

    async fn look_unheld(&self, id: FileId) -> Result<Look> {
        let (lock, bytes) = loop {
            let began = self.members.lives_learned.get();
            let (lock, bytes) = self.locks.read_inode_lock(id.addr).await?;
            let holder = lock.and_then(|lock| lock.holder);
            // Only what was read after its holder was recovered has what that replay brought.
            if holder.is_none_or(|holder| !self.members.learned_since(holder.slot, began)) {
                break (lock, bytes);
            }
        };
        let gone = || Error::new(Kind::Stale, format!("the file at {} is gone", id.addr));
        let lock = lock.ok_or_else(gone)?;
        if lock.generation.birth != id.birth || lock.object != LockObject::Inode {
            return Err(gone());
        }
        let judged = judge(&lock, self.members.me(), |slot| self.members.known_incarnation(slot));
        let binds = match judged {
            Judged::Free => true,
            Judged::Stale(_) => false,
            Judged::Held(holder) => return Ok(Look::Ask(holder, lock.generation)),
            Judged::Ours | Judged::Unsupported => return Ok(Look::Take),
            Judged::Gone => return Err(gone()),
        };
        if !self.locks.is_contended(id.addr) && self.readings.borrow_mut().is_worth_the_lock(id) {
            return Ok(Look::Take);
        }
        let Ok(body) = Inode::decode(&bytes, self.sb.volume, id.addr.plus(1)) else {
            return Ok(Look::Torn);
        };
        let torn =
            if binds { !lvb_matches(&lock.lvb, &bytes) } else { body.version < lock.lvb.version };
        if torn {
            return Ok(Look::Torn);
        }
        if body.kind == FileKind::Deleted {
            return Err(gone());
        }
        self.remote_openers.borrow_mut().note(id, &body);
        self.note_lock(id, &lock, binds);
        Ok(Look::Seen(Box::new(body), lock))
    }

    /// Runs `read` on a view until what it read is consistent. Errors count only if it was.
    pub(crate) async fn with_view<T>(
        &self,
        id: FileId,
        mut read: impl AsyncFnMut(&View<'_>) -> Result<T>,
    ) -> Result<T> {
        let _operation = self.lifecycle.operation()?;
        let result = self.read_consistently(id, &mut read).await;
        // R1: a cached answer too is given only by a host whose lease is open.
        self.device.wait_for_lease().await?;
        result
    }

    async fn read_consistently<T>(
        &self,
        id: FileId,
        read: &mut impl AsyncFnMut(&View<'_>) -> Result<T>,
    ) -> Result<T> {
        for _ in 0..ATTEMPTS_MAX {
            let view = self.view_or_acquire(id).await?;
            let result = read(&view).await;
            if view.is_held() || view.is_valid().await? {
                return result;
            }
            self.device.count(|c| c.reads_retried += 1);
        }
        // Writers are faster than we read: read under the lock.
        loop {
            drop(self.locks.acquire(LockId::from(id)).await?);
            if let Some(guard) = self.locks.shared_if_held(LockId::from(id)).await {
                return read(&View::held(self, id, guard)).await;
            }
        }
    }
}
