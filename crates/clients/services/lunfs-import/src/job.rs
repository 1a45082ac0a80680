//! The command's part of an import job: it copies the image onto the partial disk that the daemon
//! has made, and reports how far it is. The daemon names the disk, or deletes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::reply::{Job, JobState};
use lunfs_api::request::{self, ImportReport, Provisioning};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refusal, refuse, require};
use lunfs_client::job::{self, Display, Found};
use lunfs_client::terminal::out::errln;
use lunfs_client::terminal::size::Size;
use lunfs_client::{background, control, location};
use lunfs_mover::job::Pace;
use lunfs_sys::Mount;
use rustix::fs::StatVfs;
use rustix::io::Errno;

use crate::image::{Image, advice};
use crate::partial::{Partial, open_partial};
use crate::qemu_img;

/// The pause between two reports before the copy.
const WAIT_PAUSE: Duration = Duration::from_millis(20);
/// The pause between two reports during the copy.
const COPY_PAUSE: Duration = Duration::from_millis(200);
/// How long a report may take.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The text of ENOSPC in the output of qemu-img.
const NO_SPACE: &str = "No space left on device";

/// An import.
pub struct Import {
    /// The mount of the new disk.
    pub mount: Mount,
    /// Its name.
    pub target: Disk,
    /// Size in bytes.
    pub size: u64,
    /// Provisioning mode.
    pub provisioning: Provisioning,
    /// Image to copy.
    pub image: Image,
}

impl Import {
    /// Starts the job, and returns when it has ended. It is interrupted once `signalled`.
    pub fn run(&self, signalled: &AtomicBool) -> Result<()> {
        let room = self.check_room()?;
        let job = background::start_part(&self.mount, &|| {
            let (path, size, provisioning) = (self.target.path(), self.size, self.provisioning);
            location::call(&self.mount, request::StartImport { path, size, provisioning, pid: 0 })
        })?;
        let mut reporter = Reporter {
            mount: &self.mount,
            job,
            answered: Instant::now(),
            display: Display::default(),
        };
        let (mut disk, mut next) = (None, String::new());
        if let Some(inode) = reporter.wait_for_disk(signalled)? {
            let copied = open_partial(&self.target, inode)
                .and_then(|opened| self.copy(disk.insert(opened), &mut reporter, signalled));
            next = copied.as_ref().err().map(advice).unwrap_or_default();
            reporter.deliver(&match copied {
                _ if signalled.load(Ordering::Relaxed) => ImportReport::Interrupted,
                Ok(()) => ImportReport::Copied,
                Err(why) => failure(&why, &room),
            })?;
        }
        drop((disk, reporter.display));
        let is_signalled = || signalled.load(Ordering::Relaxed);
        let job = Found::on(&self.mount, reporter.job).follow(is_signalled, None)?;
        match (&job.state, &job.result) {
            (JobState::Done, _) => Ok(()),
            (JobState::Cancelled, Some(left)) if is_signalled() => {
                refuse!(Failed, "{job} was interrupted by a signal; {left}")
            }
            (JobState::Failed, Some(why)) => Err(job::failure(&job, format!("{why}{next}"))),
            _ => refuse!(Failed, "{}", job::outcome(&job)),
        }
    }

    /// Refuses or warns if the disk may not fit. Returns both sizes, for a later error.
    fn check_room(&self) -> Result<String> {
        let needed =
            if self.provisioning == Provisioning::Thin { self.image.data_max() } else { self.size };
        let stats = self.target.space_for(needed)?;
        let [needed_shown, free_shown] = Size::contrasted(needed, free_space(&stats));
        if self.provisioning != Provisioning::Thin {
            let refused = || format!("cannot create {}; nothing was done", self.target.shown());
            ensure_room(needed, &stats).with_context(refused)?;
        } else if needed > free_space(&stats) {
            errln!(
                "the image has up to {needed_shown} of data, and {free_shown} are free: it fits \
                 only if much of that is zeroes"
            );
        }
        Ok(format!("it needs up to {needed_shown}, {free_shown} were free"))
    }

    fn copy_image(
        &self,
        disk: &Partial,
        cancelled: &AtomicBool,
        percent: &AtomicU64,
    ) -> Result<()> {
        let pace = Arc::new(Pace::new(None));
        let _follower = pace.follow(vec![self.mount.clone()], |_| true);
        let reach = |offset: u64| {
            percent.store(offset / self.size.div_ceil(100), Ordering::Relaxed);
            require!(!cancelled.load(Ordering::Relaxed), Failed, "it was cancelled");
            Ok(())
        };
        let copied = self.image.copy_directly(&disk.handle, &pace, reach);
        copied.unwrap_or_else(|| self.image.copy_to(&disk.handle, cancelled, percent))
    }

    /// Copies and syncs on another thread, while this one reports.
    fn copy(
        &self,
        disk: &Partial,
        reporter: &mut Reporter<'_>,
        signalled: &AtomicBool,
    ) -> Result<()> {
        let cancelled = AtomicBool::new(false);
        let percent = AtomicU64::new(0);
        let (copying, ended) = channel::<()>();
        reporter.deliver(&ImportReport::Copying(0))?;
        std::thread::scope(|scope| {
            let copy = scope.spawn(|| {
                let _copying = copying;
                self.copy_image(disk, &cancelled, &percent)?;
                disk.file.sync_all().context("cannot sync the disk")
            });
            while ended.recv_timeout(COPY_PAUSE) == Err(RecvTimeoutError::Timeout) {
                let done = self.size / 100 * percent.load(Ordering::Relaxed);
                // A failed report cancels the copy.
                let is_running =
                    reporter.send(&ImportReport::Copying(done)).is_ok() && reporter.is_running();
                cancelled
                    .fetch_or(!is_running || signalled.load(Ordering::Relaxed), Ordering::Relaxed);
            }
            copy.join().unwrap_or_else(|_| Err(refusal!(Failed, "the copy has panicked")))
        })
    }
}

fn failure(why: &anyhow::Error, room: &str) -> ImportReport {
    let errno = why.downcast_ref().and_then(Errno::from_io_error);
    let is_out_of_space = errno == Some(Errno::NOSPC) || qemu_img::has_printed(why, NO_SPACE);
    let why = if is_out_of_space { format!("{why:#}: {room}") } else { format!("{why:#}") };
    ImportReport::Failed { why, is_out_of_space }
}

/// Reports to a job, and shows its progress.
struct Reporter<'a> {
    mount: &'a Mount,
    job: Job,
    answered: Instant,
    display: Display,
}

impl Reporter<'_> {
    fn is_running(&self) -> bool {
        self.job.state == JobState::Running
    }

    /// Returns the reply's inode number, or `None` if the daemon has not answered yet.
    fn send(&mut self, report: &ImportReport) -> Result<Option<Option<u64>>> {
        let report = request::ReportImport { id: self.job.id.clone(), report: report.clone() };
        let mut inode = None;
        match control::poll(self.mount, report, REPORT_TIMEOUT) {
            Ok(reply) => {
                self.job = reply.job;
                self.answered = Instant::now();
                inode = Some(reply.inode);
            }
            Err(e) => {
                self.job =
                    job::after_failure(self.mount, self.job.clone(), &e, self.answered.elapsed())?;
            }
        }
        self.display.show(Some(self.mount), &self.job);
        Ok(inode)
    }

    /// Repeats a report until the job has it, or no longer needs it.
    fn deliver(&mut self, report: &ImportReport) -> Result<()> {
        while self.is_running() && self.send(report)?.is_none() {
            std::thread::sleep(COPY_PAUSE);
        }
        Ok(())
    }

    /// The inode number of the partial disk. `None`: the job ends without our copy.
    fn wait_for_disk(&mut self, signalled: &AtomicBool) -> Result<Option<u64>> {
        while self.is_running() && !signalled.load(Ordering::Relaxed) {
            if let Some(inode) = self.send(&ImportReport::Waiting)?.flatten() {
                return Ok(Some(inode));
            }
            std::thread::sleep(WAIT_PAUSE);
        }
        Ok(None)
    }
}

/// Refuses to allocate more than is free: other writers would get ENOSPC while the attempt fills
/// the volume.
pub fn ensure_room(needed: u64, volume: &StatVfs) -> Result<()> {
    let free = free_space(volume);
    if needed > free {
        let [needed, free] = Size::contrasted(needed, free);
        refuse!(
            NoSpace,
            "it needs {needed}, {free} were free; if deleted disks are still being freed, wait"
        );
    }
    Ok(())
}

/// Includes the root reserve, since root fills the disk.
fn free_space(volume: &StatVfs) -> u64 {
    volume.f_bfree.saturating_mul(volume.f_frsize)
}
