//! Reports the space that this host has yet to free, and the progress with large files.
//!
//! All large files that are freed at one time share a report, which the daemon shows as a job.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use lunfs_format::{BLOCK, Inode};
use tokio::sync::{Mutex, mpsc, oneshot};

use super::Files;
use super::attributes::INODE_BLOCKS;
use crate::error::Result;
use crate::interrupt::Progress;
use crate::store::orphan::Orphan;
use crate::types::{Boxed, FileId};

/// Smaller files (below 1 GiB) are freed without a report.
const REPORTED_MIN: u64 = 1 << 18;
/// Entries of the orphan list that are counted, and of those the inodes that are read for it.
const ENTRIES_MAX: usize = 1 << 16;
const READS_MAX: u32 = 64;

/// The freeing of large files, as seen from outside.
pub struct RunningFree {
    /// Counts their bytes. The total grows with each further file.
    pub progress: Rc<Progress>,
    /// Whether all were freed. The rest stays on the orphan list.
    pub ended: oneshot::Receiver<bool>,
}

/// The large files that are being freed.
#[derive(Default)]
pub(super) struct Freeing {
    /// Held while the leaves of one file are cached and freed.
    pub turn: Mutex<()>,
    observer: RefCell<Option<mpsc::UnboundedSender<RunningFree>>>,
    running: RefCell<std::rc::Weak<Shared>>,
}

/// The other end of a [`RunningFree`], which ends when the last file drops it.
struct Shared {
    progress: Rc<Progress>,
    ended: Option<oneshot::Sender<bool>>,
    unfinished: Cell<u64>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        // It may have no observer.
        let _ = self.ended.take().map(|ended| ended.send(self.unfinished.get() == 0));
    }
}

/// One file's part in the report.
pub(super) struct Report<'f> {
    files: &'f Files,
    /// `None` for a small file.
    shared: Option<Rc<Shared>>,
    left: u64,
}

impl Report<'_> {
    /// Notes that the file has `blocks` left.
    pub fn note_left(&mut self, blocks: u64) {
        let freed = self.left.saturating_sub(blocks);
        self.left -= freed;
        if let Some(Shared { progress, .. }) = self.shared.as_deref() {
            progress.reach(progress.bytes().0.saturating_add(bytes(freed)));
        }
    }

    /// Notes that the file is gone. The report stays open until its listed runs are free, too.
    pub fn complete(mut self) {
        self.note_left(0);
        let Some(shared) = self.shared else { return };
        self.files.lifecycle.spawn(&self.files.weak, |files| async move {
            let is_freed = files.reap_orphans().await.is_ok()
                && files.store.journal().commit(&files.device).await.is_ok();
            files.store.reuse_freed().await;
            shared.unfinished.update(|count| count - u64::from(is_freed));
        });
    }
}

fn bytes(blocks: u64) -> u64 {
    blocks.saturating_mul(BLOCK as u64)
}

impl Files {
    /// Delivers each report that begins from now on, instead of to an earlier caller.
    pub fn observe_freeing(&self) -> mpsc::UnboundedReceiver<RunningFree> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.freeing.observer.replace(Some(sender));
        receiver
    }

    /// Begins to report on a file with this many blocks.
    pub(super) fn report_freeing(&self, blocks: u64) -> Report<'_> {
        let shared = (blocks >= REPORTED_MIN).then(|| self.shared_report());
        if let Some(shared) = &shared {
            shared.progress.extend(bytes(blocks));
            shared.unfinished.update(|count| count + 1);
        }
        Report { files: self, shared, left: blocks }
    }

    fn shared_report(&self) -> Rc<Shared> {
        let mut running = self.freeing.running.borrow_mut();
        running.upgrade().unwrap_or_else(|| {
            let (progress, (sender, ended)) = (Rc::<Progress>::default(), oneshot::channel());
            progress.begin("freeing", 0);
            if let Some(observer) = &*self.freeing.observer.borrow() {
                // The observer may be gone.
                drop(observer.send(RunningFree { progress: Rc::clone(&progress), ended }));
            }
            let shared =
                Rc::new(Shared { progress, ended: Some(sender), unfinished: Cell::new(0) });
            *running = Rc::downgrade(&shared);
            shared
        })
    }

    /// The blocks of deleted files, layers and runs that this host has yet to free, also of files
    /// that are still open. It waits for no other host, and is too low for a very long list.
    pub fn blocks_to_free(&self) -> Boxed<'_, Result<u64>> {
        Box::pin(async move {
            let list = self.store.orphan_list();
            let (mut sum, mut after, mut entries, mut reads) = (0_u64, None, 0, 0);
            while entries < ENTRIES_MAX {
                let Some(guard) = self.locks.shared_if_held(list.into()).await else { break };
                let batch = self.orphans_in(list, after.as_ref()).await?;
                drop(guard);
                let Some(last) = batch.last() else { break };
                (after, entries) = (Some(*last), entries + batch.len());
                for orphan in batch {
                    sum = sum.saturating_add(match orphan {
                        Orphan::File(id) => self.blocks_of_deleted(id, &mut reads).await,
                        Orphan::Run { len, .. } => len,
                        // A merge frees an unknown part of it.
                        Orphan::Layer(_) => 0,
                    });
                }
            }
            Ok(sum.saturating_add(self.store.quarantined()))
        })
    }

    /// A deleted disk counts with its top. Its other layers are listed once nothing refers to them.
    async fn blocks_of_deleted(&self, id: FileId, reads: &mut u32) -> u64 {
        let Some(inode) = self.inode_hint(id, reads).await else { return INODE_BLOCKS };
        let top = match inode.top {
            Some(top) => self.inode_hint(top.into(), reads).await.map_or(0, |top| top.blocks),
            None => 0,
        };
        inode.blocks.saturating_add(top).saturating_add(INODE_BLOCKS)
    }

    /// The inode as it is cached, or else as it was checkpointed. `None` only lowers an estimate.
    async fn inode_hint(&self, id: FileId, reads: &mut u32) -> Option<Rc<Inode>> {
        if self.locks.is_held(id.into()) {
            return Some(self.store.cached_inode_ref(id.addr));
        }
        *reads += 1;
        if *reads > READS_MAX || self.members.geometry().group_of(id.addr).is_none() {
            return None;
        }
        let block = self.device.read(id.addr.plus(1), 1).await.ok()?;
        let inode = Inode::decode(&block, self.sb.volume, id.addr.plus(1)).ok()?;
        (inode.version.birth == id.birth).then(|| Rc::new(inode))
    }
}
