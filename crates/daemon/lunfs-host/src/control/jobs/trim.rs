//! The job that gives all free space back to the storage.

use lunfs_api::reply::{Job, JobKind};
use lunfs_core::{Error, Kind};

use super::{End, Plan};
use crate::control::error::Outcome;
use crate::control::server::Server;

const PARTLY: &str = "no file has changed, and a part of the free space may have been given back";

impl Server {
    pub(in crate::control) fn start_trim(&self) -> Outcome<Job> {
        let (server, if_lost) = (self.shared(), format!("{PARTLY}: run `lunfs trim` again"));
        let plan = Plan { kind: JobKind::Trim, path: None, keeps_mount_busy: false, if_lost };
        self.jobs.start(plan, async move |progress| {
            match server.volume.store.trim(progress).await {
                Ok(bytes) => End::Done(format!("{} MiB of free space were unmapped", bytes >> 20)),
                Err(e) if matches!(e.kind, Kind::Interrupted | Kind::Stopped) => {
                    End::Cancelled(PARTLY.into())
                }
                Err(e) => {
                    End::Failed(Error::new(e.kind, format!("cannot trim: {e}; {PARTLY}")).into())
                }
            }
        })
    }
}
