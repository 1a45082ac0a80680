//! The job of a transfer, whose data a command moves. It shows the command's progress, passes a
//! cancellation on, and holds the locks that keep a second command away from the target disk.
//!
//! Invariant: the job ends only when its command says so, or has exited.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use lunfs_api::ErrorKind;
use lunfs_api::reply::{Done, Job, JobKind};
use lunfs_api::request::PARTIAL_SUFFIX;
use lunfs_api::transfer::{Ending, TargetChange, TransferStep, Version};
use lunfs_core::{Error, FileId, Kind, Progress, Result, Volume};
use lunfs_format::Timestamp;
use lunfs_rules::disk_state::Operation;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tokio::sync::Notify;

use super::{End, Plan};
use crate::control::error::{Outcome, RequestError};
use crate::control::offload::Copies;
use crate::control::server::Server;

/// How long a command that is invisible to the daemon may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(50);
const RESUME: &str = "the same command resumes the work";

/// The running transfers, by the ID of their job.
#[derive(Default)]
pub(in crate::control) struct Transfers(RefCell<BTreeMap<String, Weak<Transfer>>>);

/// What a job and its command know of each other.
pub(in crate::control) struct Transfer {
    /// The target disk, and the owners of the locks that this has on it.
    pub(super) target: RefCell<Option<(FileId, Vec<u64>)>>,
    command: Option<OwnedFd>,
    copies: Copies,
    progress: Cell<(TransferStep, u64, u64)>,
    heard: Cell<Instant>,
    ending: RefCell<Option<End>>,
    has_news: Notify,
}

impl Transfer {
    /// For the command with this process ID; 0 if that is invisible.
    pub(super) fn new(pid: i32) -> Rc<Transfer> {
        let command = Pid::from_raw(pid.max(0));
        Rc::new(Transfer {
            target: RefCell::default(),
            command: command.and_then(|it| pidfd_open(it, PidfdFlags::empty()).ok()),
            copies: Copies::default(),
            progress: Cell::default(),
            heard: Cell::new(Instant::now()),
            ending: RefCell::default(),
            has_news: Notify::new(),
        })
    }

    /// Takes a report. One that has timed out may arrive after the last.
    pub(super) fn hear(&self, progress: Option<(TransferStep, u64, u64)>, end: Option<End>) {
        self.progress.set(progress.unwrap_or(self.progress.get()));
        self.heard.set(Instant::now());
        if let Some(end) = end {
            self.ending.borrow_mut().get_or_insert(end);
            self.has_news.notify_one();
        }
    }

    /// Shows the command's progress until it reports its end. `None`: it has exited instead.
    pub(super) async fn follow(&self, volume: &Volume, progress: &Progress) -> Option<End> {
        loop {
            self.show(progress);
            let end = self.ending.take();
            if end.is_some() || self.has_exited(|disk| volume.inodes.is_open(disk)) {
                return end;
            }
            drop(tokio::time::timeout(POLL, self.has_news.notified()).await);
        }
    }

    fn has_exited(&self, is_open: impl Fn(FileId) -> bool) -> bool {
        match &self.command {
            Some(command) => {
                let at_once = Some(&Timespec { tv_sec: 0, tv_nsec: 0 });
                poll(&mut [PollFd::new(command, PollFlags::IN)], at_once) == Ok(1)
            }
            None => {
                self.heard.get().elapsed() > SILENCE_MAX
                    && !self.target.borrow().as_ref().is_some_and(|(disk, _)| is_open(*disk))
            }
        }
    }

    fn show(&self, progress: &Progress) {
        let (step, done, total) = self.progress.get();
        let (before, shown) = progress.bytes();
        if (progress.step(), shown) != (step.name(), total) || done < before {
            progress.begin(step.name(), total);
        }
        progress.reach(done);
    }
}

impl Server {
    pub(in crate::control) async fn start_transfer(
        &self,
        kind: JobKind,
        path: String,
        fills: bool,
        repeats: bool,
        pid: i32,
    ) -> Outcome<Job> {
        let transfer = Transfer::new(pid);
        if fills {
            transfer.target.replace(Some(self.lock_target(&path).await?));
        }
        let plan = Plan { kind, path: Some(path), keeps_mount_busy: true, if_lost: RESUME.into() };
        let (server, own) = (self.shared(), Rc::clone(&transfer));
        let job = self.jobs.start(plan, async move |it| server.follow_transfer(&own, it).await);
        let Ok(Job { id, .. }) = &job else {
            self.release_target(&transfer).await;
            return job;
        };
        self.jobs.set_repeated(id, repeats.then_some(pid.unsigned_abs()));
        self.add_transfer(id, &transfer);
        job
    }

    pub(super) fn add_transfer(&self, id: &str, transfer: &Rc<Transfer>) {
        let mut all = self.transfers.0.borrow_mut();
        all.retain(|_, transfer| transfer.strong_count() > 0);
        all.insert(id.into(), Rc::downgrade(transfer));
    }

    async fn lock_target(&self, path: &str) -> Outcome<(FileId, Vec<u64>)> {
        let disk = self.find_disk(path).await?.id;
        match self.lock_settled(disk).await {
            Err(e) if e.kind == Kind::Locked => {
                let shown = self.display_path(path);
                let why = format!("another job writes {shown} (`lunfs job list` on each host)");
                Err(RequestError::new(ErrorKind::Busy, why))
            }
            owners => Ok((disk, owners?)),
        }
    }

    async fn follow_transfer(&self, transfer: &Transfer, progress: &Progress) -> End {
        let end = transfer.follow(&self.volume, progress).await;
        self.release_target(transfer).await;
        end.unwrap_or_else(|| failed(format!("its command has ended; {RESUME}")))
    }

    pub(super) async fn release_target(&self, transfer: &Transfer) {
        let Some((disk, owners)) = transfer.target.take() else { return };
        self.volume.files.admit_transfer(disk, false);
        self.end_copies(disk, &transfer.copies).await;
        self.unlock_job(disk, &owners).await;
    }

    pub(super) fn transfer(&self, id: &str) -> Option<Rc<Transfer>> {
        self.transfers.0.borrow().get(id).and_then(Weak::upgrade)
    }

    pub(in crate::control) async fn report_transfer(
        &self,
        id: &str,
        progress: (TransferStep, u64, u64),
        ending: Option<Ending>,
    ) -> Outcome<Job> {
        if let Some(transfer) = self.transfer(id) {
            let is_last = ending.is_some();
            let end = ending.map(|ending| match ending {
                Ending::Done(result) => End::Done(result),
                Ending::Cancelled(left) => End::Cancelled(left),
                Ending::Failed(why) => failed(why),
            });
            transfer.hear(Some(progress), end);
            if is_last {
                // An unmount may follow at once.
                self.jobs.until_ended(id).await;
            }
        }
        self.jobs.get(id)
    }

    /// A running transfer, and the disk that it writes.
    fn target_of(&self, id: &str) -> Result<(Rc<Transfer>, FileId)> {
        let disk = self.transfer(id).and_then(|it| Some(it.target.borrow().as_ref()?.0));
        let found = self.transfer(id).zip(disk);
        found.ok_or_else(|| Error::new(Kind::NotFound, format!("job {id} has ended")))
    }

    pub(in crate::control) async fn change_target(
        &self,
        id: &str,
        change: TargetChange,
    ) -> Outcome<Done> {
        let ((transfer, disk), disks) = (self.target_of(id)?, &self.volume.disks);
        match change {
            TargetChange::Reset { base, size } => {
                disks.check_patiently(disk, Operation::Reset).await?;
                disks.reset_target(disk, base.as_deref().map(str::as_bytes), size).await?;
            }
            TargetChange::Admit => {
                // Writes of a killed command must not follow those of this one.
                disks.check_patiently(disk, Operation::Reset).await?;
                self.volume.files.admit_transfer(self.target_of(id)?.1, true);
            }
            TargetChange::Offload { range: (at, len), from } => {
                self.copy_into(disk, &transfer.copies, at, len, from).await?;
            }
            TargetChange::Snapshot(Version { name, created: (seconds, nanos), .. }) => {
                let created = Timestamp { seconds, nanos: nanos.min(999_999_999) };
                disks.snapshot_target(disk, name.as_bytes(), created).await?;
                self.publish(disk).await;
                let path = self.jobs.path_of(id).filter(|path| !path.ends_with(PARTIAL_SUFFIX));
                if let Some(path) = path {
                    self.watch_disk(disk, &path).await;
                }
            }
            TargetChange::Role(role) => {
                disks.check(disk, Operation::Extend).await?;
                let role = serde_json::to_vec(&role).expect("a role is JSON");
                disks.set_role(self.target_of(id)?.1, Some(&role), None).await?;
                self.publish(disk).await;
            }
            TargetChange::Release => self.release_target(&transfer).await,
        }
        Ok(Done)
    }
}

fn failed(why: String) -> End {
    End::Failed(RequestError::new(ErrorKind::Failed, why))
}
