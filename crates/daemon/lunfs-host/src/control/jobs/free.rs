//! The job that shows how large deleted files and disks are freed. The core does the work, with or
//! without the job, and any host can resume it.

use std::rc::Rc;

use lunfs_api::reply::JobKind;
use lunfs_core::RunningFree;
use tokio::task::spawn_local;

use super::{End, Plan};
use crate::control::server::Server;
use crate::sys::allocator;

const RESUMES: &str = "the rest of the space is freed in the background";

impl Server {
    /// Lists the freeing of large files as jobs, as long as the server exists.
    pub(in crate::control) fn follow_freeing(self: &Rc<Self>) {
        let (mut all, server) = (self.volume.files.observe_freeing(), Rc::downgrade(self));
        spawn_local(async move {
            while let Some((free, server)) = all.recv().await.zip(server.upgrade()) {
                let if_lost = RESUMES.into();
                let plan =
                    Plan { kind: JobKind::Free, path: None, keeps_mount_busy: false, if_lost };
                server.jobs.follow(plan, Rc::clone(&free.progress), end_of(free));
            }
        });
    }
}

async fn end_of(RunningFree { progress, ended }: RunningFree) -> End {
    let is_complete = tokio::select! {
        is_complete = ended => is_complete.unwrap_or(false),
        () = progress.until_cancelled() => false,
    };
    allocator::return_free_memory();
    match is_complete {
        true => End::Done("the space is free".into()),
        false => End::Cancelled(RESUMES.into()),
    }
}
