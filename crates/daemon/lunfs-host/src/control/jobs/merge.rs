//! The job that merges the layers of a disk's deleted snapshots. The core does the work, on request
//! or in the background. It can stop after any step, and any host can resume it.

use std::rc::Rc;

use lunfs_api::reply::{Job, JobKind};
use lunfs_core::{Error, FileId, Kind, MERGE_POSTPONEMENT, Progress, RunningMerge};
use lunfs_rules::disk_state::Operation;
use tokio::task::spawn_local;

use super::{End, Plan};
use crate::control::disks::id;
use crate::control::error::Outcome;
use crate::control::server::Server;

const RESUMES: &str = "the disk and its snapshots are intact, and merging resumes by itself";

impl Server {
    /// Starts the job for a disk that no other host uses.
    pub(in crate::control) async fn start_merge(&self, path: String) -> Outcome<Job> {
        let disk = self.find_disk(&path).await?.id;
        self.admit(&path, disk, Operation::Use).await?;
        self.disk_names.remember(disk, &path);
        let server = self.shared();
        self.jobs.start(plan(Some(path)), async move |progress| server.merge(disk, progress).await)
    }

    async fn merge(&self, disk: FileId, progress: &Rc<Progress>) -> End {
        let end = match self.volume.disks.start_merge(disk, Rc::clone(progress)) {
            Ok(merge) => self.end_of(merge).await,
            Err(e) => End::Failed(e.into()),
        };
        let End::Done(_) = end else { return end };
        // The last blocks are free once the journal is committed.
        self.volume.sync().await.map_or_else(failed, |()| end)
    }

    /// Lists the merges that the core starts as jobs, as long as the server exists.
    pub(in crate::control) fn follow_merges(self: &Rc<Self>) {
        let (mut merges, server) = (self.volume.disks.observe_merges(), Rc::downgrade(self));
        spawn_local(async move {
            while let Some((merge, server)) = merges.recv().await.zip(server.upgrade()) {
                let (plan, progress) =
                    (plan(server.name_of(merge.disk)), Rc::clone(&merge.progress));
                Rc::clone(&server.jobs)
                    .follow(plan, progress, async move { server.end_of(merge).await });
            }
        });
    }

    pub(super) fn name_of(&self, disk: FileId) -> Option<String> {
        let exported = self.exports.list().into_iter().find(|export| export.file == id(disk));
        exported.and_then(|export| export.path).or_else(|| self.disk_names.of(disk))
    }

    async fn end_of(&self, merge: RunningMerge) -> End {
        match merge.ended.await {
            Ok(Ok(())) => End::Done("nothing is left to merge".into()),
            Ok(Err(e)) if !self.jobs.is_closed.get() && e.kind != Kind::Interrupted => failed(e),
            Ok(Err(_)) if !self.jobs.is_closed.get() => End::Cancelled(format!(
                "{RESUMES} within {} minutes, or with `lunfs disk merge`",
                MERGE_POSTPONEMENT.as_secs() / 60
            )),
            Ok(Err(_)) | Err(_) => End::Cancelled(RESUMES.into()),
        }
    }
}

fn plan(path: Option<String>) -> Plan {
    Plan { kind: JobKind::Merge, path, keeps_mount_busy: false, if_lost: RESUMES.into() }
}

fn failed(Error { kind, what, .. }: Error) -> End {
    End::Failed(Error::new(kind, format!("cannot merge: {what}; it is tried again later")).into())
}
