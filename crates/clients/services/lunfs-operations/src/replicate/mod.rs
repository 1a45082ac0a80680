//! `lunfs replicate` and `lunfs vm switch`, and what a failover does.
//!
//! | file | contents |
//! |---|---|
//! | `plan` | which snapshots are resumed, kept and deleted. No I/O |
//! | `site` | the requests to the other site |
//! | [`sites`], `answer` | what a site asks and tells about where a VM lives; what the other says |
//! | `resident` | the record of a VM that is being sent |
//! | `lookup`, `numbering`, `serve` | the replicas of a request; the number of a point; the reply |
//! | `sender`, `schedule` | sending one subject; the order of all subjects of a run |
//! | `inventory` | the VMs that have replicas here, and their recovery points |
//! | `takeover`, `switch` | taking a VM over; handing a VM over |

mod answer;
pub mod inventory;
pub mod lookup;
mod numbering;
mod plan;
mod resident;
mod schedule;
mod sender;
mod serve;
mod site;
pub mod sites;
pub mod switch;
pub mod takeover;

use anyhow::Result;
use lunfs_cli::replicate::Replicate;
use lunfs_client::disk::Disk;
use lunfs_client::terminal::out::errln;
use lunfs_mover::plan::REPLICATED;
use lunfs_mover::snapshots::{self, Leaving, Mode};

/// Runs `lunfs replicate`.
pub fn run(options: &Replicate, json: bool) -> Result<()> {
    if options.serve {
        return serve::run();
    }
    if options.selection.disks.is_empty() {
        schedule::prepare();
    }
    let rows = match &options.to {
        Some(to) => schedule::send(options, to, json)?,
        None => schedule::send_back(options, json)?,
    };
    schedule::report(rows, json)
}

/// Deletes snapshots of replication. A failure is a warning, and the next run tries again: one may
/// be in use, as by an export or a test.
fn delete_old<'a>(disk: &Disk, names: impl IntoIterator<Item = &'a str>) {
    let leaving = Vec::from_iter(names.into_iter().map(|name| Leaving { name, id: None }));
    let is_own = |snapshot: &Leaving<'_>| snapshot.name.starts_with(REPLICATED);
    assert!(leaving.iter().all(is_own), "replication deletes no snapshot of a user");
    let warn = |result: Result<()>| {
        if let Err(why) = result {
            errln!("an old snapshot of {} stays: {why:#}", disk.shown());
        }
    };
    warn(snapshots::delete(disk, &leaving, Mode::Routine, |_, deleted| {
        warn(deleted);
        Ok(())
    }));
}
