//! Holds the files of VMs that outlived their daemon. Each stays locked until its VM reconnects or
//! exits, because another writer would either lose its data or break the VM.
//!
//! A VM is refused for good if its file is older than its last flush, which means that the LUN was
//! restored. That is checked at mount, before anything can change the file.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use lunfs_core::export::redo_log::WaitingVm;
use lunfs_core::range_lock::{ImagePart, ImageUse, is_of_daemon};
use lunfs_core::{FileId, Volume};
use tokio::sync::oneshot;
use tokio::task;

use super::locks::{holders, image_use};

/// How often to check whether a VM has reconnected or exited.
const POLL: Duration = Duration::from_millis(200);
/// Timeout for all locks together, since the mount waits for them.
const LOCK_MAX: Duration = Duration::from_secs(5);

/// The held files of one volume.
pub struct HeldFiles {
    volume: Rc<Volume>,
    files: RefCell<BTreeMap<FileId, Locked>>,
}

struct Locked {
    /// The export number that owns the image locks.
    export: u64,
    vm: Rc<WaitingVm>,
}

impl HeldFiles {
    pub fn new(volume: &Rc<Volume>) -> Rc<HeldFiles> {
        Rc::new(HeldFiles { volume: Rc::clone(volume), files: RefCell::default() })
    }

    /// Locks the files of these VMs, before the mount serves requests. `number` allocates export
    /// numbers.
    pub async fn lock_all(self: &Rc<Self>, waiting: Vec<WaitingVm>, number: impl Fn() -> u64) {
        // In tasks, which outlast the timeout. A check may drive the takeover of the dead daemon,
        // and a host that gives that up halfway fences itself.
        let check = |vm: WaitingVm| {
            let volume = Rc::clone(&self.volume);
            task::spawn_local(async move { (!vm.refuse_if_restored(&volume).await).then_some(vm) })
        };
        let checks: Vec<_> = waiting.into_iter().map(check).collect();
        let locking = async {
            for check in checks {
                if let Some(vm) = check.await.expect("the check is not aborted") {
                    self.lock(Rc::new(vm), number()).await;
                }
            }
        };
        if tokio::time::timeout(LOCK_MAX, locking).await.is_err() {
            tracing::warn!(event = "export", "timed out locking the disks of waiting VMs");
        }
    }

    async fn lock(self: &Rc<Self>, vm: Rc<WaitingVm>, export: u64) {
        let file = vm.file;
        let using = image_use(export, true, false);
        let locked = Locked { export, vm: Rc::clone(&vm) };
        self.files.borrow_mut().insert(file, locked);
        let (held, awaiting) = (Rc::clone(self), Rc::clone(&vm));
        let (is_locked, locked) = oneshot::channel::<()>();
        task::spawn_local(async move {
            drop(locked.await);
            while !awaiting.clients().is_empty() {
                tokio::time::sleep(POLL).await;
            }
            held.release(file).await;
        });
        let pid = vm.clients().first().map_or(0, |client| client.pid.try_into().unwrap_or(0));
        // Its redo log may have writes that the file lacks, even if another process has locked it.
        let marker = ImageUse { part: ImagePart::AWAITED, pid, ..using };
        drop(self.volume.file_locks.lock_image(file, &marker).await);
        let others = self.volume.file_locks.lock_image(file, &using).await;
        drop(is_locked);
        match others {
            // The marker of its destination keeps other writers away, too.
            Ok(others) if others.iter().all(is_of_daemon) => {
                tracing::info!(
                    event = "export",
                    "the file at {} is locked for {}, whose daemon died: export the file to it \
                     again, or stop the VM",
                    file.addr,
                    vm.label()
                );
            }
            Ok(others) => tracing::warn!(
                event = "export",
                "a VM waits for its disk, the file at {}, which {} has locked since: stop one \
                 of them",
                file.addr,
                holders(&self.volume, &others).await
            ),
            // For example because it was deleted.
            Err(e) => tracing::debug!(event = "export", "cannot lock {}: {e}", file.addr),
        }
    }

    /// Names the processes for which a file is held, if any.
    pub fn waiting_for(&self, file: FileId) -> Option<String> {
        let files = self.files.borrow();
        files.get(&file).map(|locked| locked.vm.label()).filter(|label| !label.is_empty())
    }

    /// The export number under which a file is held.
    pub fn number_of(&self, file: FileId) -> Option<u64> {
        self.files.borrow().get(&file).map(|locked| locked.export)
    }

    /// Unlocks a file that its VM no longer needs or must not get back.
    pub async fn release(&self, file: FileId) {
        let locked = self.files.borrow_mut().remove(&file);
        if let Some(Locked { export, .. }) = locked {
            self.volume.file_locks.unlock_image(file, export).await;
        }
    }
}
