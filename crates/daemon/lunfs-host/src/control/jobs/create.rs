//! The job that creates a disk and allocates its space.
//!
//! Invariant: a disk gets its name only when it is complete and durable, so no VM starts from half
//! a disk. Until then it is called `NAME.partial`, which also keeps other hosts from creating the
//! same disk. That file is deleted on failure, and remains only if the daemon dies. While it is
//! written it has an export's locks, which keep its name in place and VMs away from it, and a
//! marker for which every host refuses to resize, snapshot, clone, link or export it.

use std::rc::Rc;

use futures_util::future::join_all;
use lunfs_api::reply::{Job, JobKind};
use lunfs_api::request::{PARTIAL_SUFFIX, Provisioning};
use lunfs_core::env::Offload;
use lunfs_core::range_lock::ImagePart;
use lunfs_core::{Access, Error, Fallocate, FileId, Kind, Progress, Result};
use lunfs_format::xattr::THICK_XATTR;
use lunfs_rules::advice;
use lunfs_rules::limits::OFFLOAD_MAX;
use tokio::task::yield_now;

use super::transfer::Transfer;
use super::{End, Plan};
use crate::control::error::Outcome;
use crate::control::server::Server;
use crate::export::while_locked;
use crate::sys::allocator;
use crate::sys::socket::Owner;

/// Bytes per allocation and per write of zeroes. Other work runs in between.
const ALLOCATE: u64 = 256 << 20;
const ZEROES: u64 = 1 << 20;
/// The marker comes first and goes last.
const LOCKS: [ImagePart; 3] = [ImagePart::CREATING, ImagePart::Permissions, ImagePart::Writer];

/// A disk to create.
pub(in crate::control) struct NewDisk {
    /// Below the mount point.
    pub path: String,
    pub size: u64,
    pub provisioning: Provisioning,
    /// The array is to write the zeroes.
    pub offload: bool,
    pub owner: Owner,
}

/// A disk under its temporary name.
struct Partial {
    id: FileId,
    dir: FileId,
    name: Vec<u8>,
    final_name: Vec<u8>,
}

impl Server {
    /// Starts the job. With `import`, a command writes the contents.
    pub(in crate::control) fn start_creation(
        &self,
        order: NewDisk,
        import: Option<Rc<Transfer>>,
    ) -> Outcome<Job> {
        let shown = self.display_path(&order.path);
        let plan = Plan {
            kind: if import.is_some() { JobKind::Import } else { JobKind::Create },
            path: Some(order.path.clone()),
            keeps_mount_busy: true,
            if_lost: format!(
                "if {shown} exists, it is complete. Otherwise create it again, after {delete} if \
                 that exists. No other file is affected",
                delete = advice!("lunfs disk delete {}{}", shown, PARTIAL_SUFFIX)
            ),
        };
        let server = self.shared();
        self.jobs.start(plan, async move |progress| {
            server.create(&order, import.as_deref(), progress).await
        })
    }

    async fn create(&self, order: &NewDisk, import: Option<&Transfer>, progress: &Progress) -> End {
        let NewDisk { path, size, provisioning, owner, .. } = order;
        let done = End::Done(format!("{} is created", self.display_path(path)));
        if *provisioning == Provisioning::Thin && import.is_none() {
            return self.create_disk(path, *size, *owner).await.map_or_else(End::Failed, |_| done);
        }
        let partial = match self.create_partial(order).await {
            Ok(partial) => partial,
            Err(e) => return End::Failed(e.into()),
        };
        let filling = async {
            // With the locks, so that nobody takes what is left for a complete disk.
            Ok(match self.write_contents(partial.id, order, import, progress).await {
                Ok(()) => None,
                Err(e) => Some(self.clean_up(&partial, path, e).await),
            })
        };
        let filled = match while_locked(&self.volume, partial.id, &LOCKS, filling).await {
            Ok(None) => self.rename(&partial, progress).await,
            Ok(Some(end)) => return end,
            Err(e) => Err(e),
        };
        match filled {
            Ok(()) => {}
            Err(e) if e.kind == Kind::Exists => {
                let shown = self.display_path(path);
                let why = format!(
                    "the new disk is complete, but {shown} exists by now: `mv` \
                     {shown}{PARTIAL_SUFFIX} to another name"
                );
                return End::Failed(Error::new(e.kind, why).into());
            }
            Err(e) => return self.clean_up(&partial, path, e).await,
        }
        match self.sync_change(partial.dir).await {
            Ok(()) => done,
            Err(e) => End::Failed(self.with_context(path, e).into()),
        }
    }

    async fn create_partial(&self, NewDisk { path, size, owner, .. }: &NewDisk) -> Result<Partial> {
        let (dir, final_name) = self.new_name(path).await?;
        let name = [&final_name, PARTIAL_SUFFIX.as_bytes()].concat();
        let new = Self::new_disk(&dir, *owner);
        let created = self.volume.disks.create_disk(dir.id, &name, new, *size).await;
        let id = created.map_err(|e| self.with_context(&format!("{path}{PARTIAL_SUFFIX}"), e))?.id;
        Ok(Partial { id, dir: dir.id, name, final_name })
    }

    async fn rename(&self, partial: &Partial, progress: &Progress) -> Result<()> {
        progress.ensure_not_cancelled()?;
        self.ensure_in_place(partial).await?;
        // The contents are durable: a crash now leaves a complete disk under either name.
        let Partial { id, dir, name, final_name } = partial;
        let renamed = self.volume.dirs.rename_uncached(*dir, name, final_name).await?;
        if renamed == *id { Ok(()) } else { Err(displaced()) }
    }

    async fn write_contents(
        &self,
        disk: FileId,
        order: &NewDisk,
        import: Option<&Transfer>,
        progress: &Progress,
    ) -> Result<()> {
        self.exports.serials.assign_new(disk).await;
        self.provision(disk, order.size, order.provisioning, order.offload, progress).await?;
        if let Some(import) = import {
            self.import(disk, import, progress).await?;
        }
        self.sync_disk(disk).await
    }

    /// Makes a disk thick, unless it is to be thin.
    pub(super) async fn provision(
        &self,
        disk: FileId,
        size: u64,
        provisioning: Provisioning,
        offload: bool,
        progress: &Progress,
    ) -> Result<()> {
        if provisioning == Provisioning::Thin {
            return Ok(());
        }
        let data = &self.volume.data;
        let steps = async {
            // First, so that no trim frees what is allocated already.
            self.volume.files.set_flag(disk, THICK_XATTR, true).await?;
            progress.begin("allocating", size);
            let mode = Fallocate::Allocate { keep_size: true };
            let allocate = async |at, len| {
                self.volume.store.prepare_allocation(size - at).await?;
                data.fallocate(disk, at, len, mode).await
            };
            self.in_steps(disk, progress, ALLOCATE, allocate).await?;
            allocator::return_free_memory();
            if provisioning == Provisioning::Eager {
                self.write_zeroes(disk, size, offload, progress).await?;
            }
            Ok(())
        };
        self.volume.files.open(disk, Access::Write).await?;
        let result = steps.await;
        self.volume.files.close(disk, Access::Write);
        result
    }

    async fn write_zeroes(
        &self,
        disk: FileId,
        size: u64,
        offload: bool,
        progress: &Progress,
    ) -> Result<()> {
        let data = &self.volume.data;
        progress.begin("writing zeroes", size);
        let write = async |at, len| {
            if offload {
                match data.offload(disk, at, len, &Offload::Zeroes).await {
                    Err(e) if e.kind == Kind::Unsupported => {}
                    done => return done,
                }
            }
            let part =
                |from: u64| data.write(disk, from, vec![0; ZEROES.min(at + len - from) as usize]);
            join_all((at..at + len).step_by(ZEROES as usize).map(part)).await.into_iter().collect()
        };
        self.in_steps(disk, progress, OFFLOAD_MAX, write).await
    }

    /// Calls `step` with the offset and length of each piece of the disk.
    async fn in_steps(
        &self,
        disk: FileId,
        progress: &Progress,
        piece: u64,
        step: impl AsyncFn(u64, u64) -> Result<()>,
    ) -> Result<()> {
        let (_, size) = progress.bytes();
        for at in (0..size).step_by(piece as usize) {
            progress.ensure_not_cancelled()?;
            // Hosts of older versions do not protect the name of a locked file.
            if at.is_multiple_of(ALLOCATE) && self.volume.files.getattr(disk).await?.nlink == 0 {
                return Err(displaced());
            }
            let len = piece.min(size - at);
            step(at, len).await?;
            progress.reach(at + len);
            yield_now().await;
        }
        Ok(())
    }

    /// The owner of the directory can rename and replace its entries at any time.
    async fn ensure_in_place(&self, Partial { id, dir, name, .. }: &Partial) -> Result<()> {
        match self.volume.dirs.lookup(*dir, name).await {
            Ok(found) if found.id == *id => Ok(()),
            Err(e) if !matches!(e.kind, Kind::NotFound | Kind::Stale) => Err(e),
            Ok(_) | Err(_) => Err(displaced()),
        }
    }

    async fn clean_up(&self, partial: &Partial, path: &str, why: Error) -> End {
        let shown = self.display_path(path);
        let left = match self.delete_partial(partial).await {
            Ok(()) if why.kind == Kind::Interrupted => {
                return End::Cancelled(DELETED.into());
            }
            Ok(()) => DELETED.into(),
            Err(e) if e.kind == Kind::NotFound => "if it has another name, delete it".into(),
            Err(e) => format!("{shown}{PARTIAL_SUFFIX} is left: {e}"),
        };
        End::Failed(Error::new(why.kind, format!("cannot create {shown}: {why}; {left}")).into())
    }

    async fn delete_partial(&self, partial: &Partial) -> Result<()> {
        self.ensure_in_place(partial).await?;
        self.volume.dirs.delete_partial_disk(partial.dir, &partial.name).await?;
        self.sync_change(partial.dir).await
    }
}

const DELETED: &str = "the partial copy was deleted, and nothing else changed";

fn displaced() -> Error {
    Error::new(Kind::NotFound, "another process has deleted or renamed the partial copy")
}
