//! Ends a daemon so that another one can continue for the clients of its exports.
//!
//! ```text
//!  sync -> no obstacle -> save the exports -> unmount, cover -> disconnect, free the slot -> exit
//!  `------------- a failure changes nothing -------------'
//! ```
//!
//! To its clients a restart is a crash with nothing to replay: they stay in the redo logs and
//! listings, so the next daemon knows if anything has written in between. To other hosts it is a
//! clean unmount.
//!
//! Open files belong to the FUSE connection and to this incarnation, and cannot be passed on. So
//! any user of the mount prevents a restart, which the kernel confirms by a plain unmount. A dead
//! mount then covers the directory, so that nothing is written to the file system below it.
//! While nothing is mounted there, the directory is immutable (seal.rs).
//!
//! Some users make way if nothing else prevents the restart. A backup begins again with the next
//! daemon. The reader of an instant disk's source is killed, and its daemon starts another. The HA
//! agent pauses.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use lunfs_api::reply::Restarted;
use lunfs_api::{ErrorKind, Response, request};
use lunfs_core::StopReason;
use lunfs_sys::mount_table::{FILE_SYSTEM, mounted_at};
use lunfs_sys::process::parent_of;
use lunfs_sys::run::cause;
use lunfs_sys::text::decode;
use lunfs_sys::{Mount, Result};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::task::{self, JoinHandle};
use tokio::time::{Instant, sleep, timeout};

use super::{
    BUSY_PAUSE, MAKE_WAY_TIMEOUT, MountExit, SCAN_TIMEOUT, Session, TRANSIENT_WAIT, stop_message,
};
use crate::daemon::seal::Seal;
use crate::export::{KeeperCommand, SavedExport};
use crate::fuse::FuseOptions;
use crate::machine::busy::Busy;
use crate::machine::users::subcommand_of;

/// How long the sync before a restart may take. Clients are served meanwhile.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for examining the exports.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(10);

/// The exports that were saved, and the seal under which the mount was replaced.
type Detached = (Vec<SavedExport>, Seal);

/// How a daemon relates to the one before it and the one after it.
pub struct Succession {
    /// It replaces a dead mount, and restores the exports of that one.
    pub resumes: bool,
    /// The seal under which that mount was removed.
    pub seal: Option<Seal>,
    /// A service manager starts another daemon if this one crashes.
    pub is_supervised: bool,
    /// Why no daemon would follow a restart now, if so.
    pub obstacle: Box<dyn Fn() -> Option<&'static str>>,
    /// Starts the process that keeps file exports for the next daemon.
    pub keeper: KeeperCommand,
}

impl Succession {
    /// For a mount without a parent.
    pub fn none() -> Succession {
        let obstacle = Box::new(|| Some("it has no parent to start another daemon"));
        let keeper = || Err(io::ErrorKind::Unsupported.into());
        Succession { resumes: false, seal: None, is_supervised: false, obstacle, keeper }
    }
}

impl Session {
    /// Returns the response for the client, and how the mount has ended unless it continues.
    pub(super) async fn restart(
        &mut self,
        serving: &mut JoinHandle<StopReason>,
        assume_reconnect: bool,
    ) -> (Response, Option<Result<MountExit>>) {
        let detached = tokio::select! {
            biased;
            reason = &mut *serving => {
                let why = stop_message(reason);
                let response = Response::error(ErrorKind::Stopped, &why);
                return (response, Some(Ok(MountExit::Stopped(why))));
            }
            detached = self.detach_for_restart(assume_reconnect) => detached,
        };
        let (saved, seal) = match detached {
            Ok(detached) => detached,
            Err(why) => {
                tracing::warn!(event = "restart", why, "the daemon is not restarted");
                let why = format!("{why}; nothing was done");
                return (Response::refused(ErrorKind::Failed, why), None);
            }
        };
        tokio::join!(self.make_way(serving, saved), seal.end()).0
    }

    /// Leaves the volume, once the mount is gone.
    async fn make_way(
        &mut self,
        serving: &mut JoinHandle<StopReason>,
        saved: Vec<SavedExport>,
    ) -> (Response, Option<Result<MountExit>>) {
        if !self.wait_for_session_end(false).await {
            return (Response::error(ErrorKind::Busy, self.in_use_elsewhere().await), None);
        }
        self.jobs.close().await;
        tracing::info!(event = "restart", exports = saved.len(), "the daemon makes way");
        let sockets: Vec<_> = saved.into_iter().map(|export| export.socket).collect();
        self.exports.has_successor.set(true);
        let exit = match self.leave_volume(serving).await {
            // The redo logs report the loss to the clients that it concerns.
            Ok(MountExit::Lossy(why)) => {
                tracing::error!(event = "unwritten", why, "some data was not written");
                MountExit::Restart
            }
            Ok(MountExit::Unmounted) => MountExit::Restart,
            failed => {
                let why = "the daemon failed to leave, and the mount is dead; its log shows why. \
                           Synced data is safe: unmount, mount, and export again";
                return (Response::error(ErrorKind::Stopped, why), Some(failed));
            }
        };
        (Response::ok::<request::Restart>(&Restarted { sockets }), Some(Ok(exit)))
    }

    /// Saves the exports and replaces the mount by a dead one, or tells why not.
    async fn detach_for_restart(&self, assume_reconnect: bool) -> Result<Detached, String> {
        if let Some(why) = (self.succession.obstacle)() {
            return Err(why.to_owned());
        }
        self.sync().await?;
        // The new program has checked all that it can without a slot.
        match timeout(SYNC_TIMEOUT, self.volume.ensure_one_reservation()).await {
            Ok(checked) => checked.map_err(|e| e.to_string())?,
            Err(_) => return Err("the array does not list the keys of all hosts".to_owned()),
        }
        let started = Instant::now();
        let mut end = started + TRANSIENT_WAIT;
        loop {
            match self.try_detach(assume_reconnect).await {
                Ok(Some(detached)) => return Ok(detached),
                Ok(None) if started.elapsed() > MAKE_WAY_TIMEOUT => {
                    return Err("a backup, a fill or the HA agent does not make way".into());
                }
                Ok(None) => end = Instant::now() + TRANSIENT_WAIT,
                // A user or client may be about to leave.
                Err(_) if Instant::now() < end => {}
                Err(why) => return Err(why),
            }
            sleep(BUSY_PAUSE).await;
        }
    }

    /// Shortens the stall, and proves that the storage responds.
    async fn sync(&self) -> Result<(), String> {
        let volume = Rc::clone(&self.volume);
        // In a task, since an operation on the volume must not be cancelled.
        let syncing = task::spawn_local(async move { volume.sync().await });
        match timeout(SYNC_TIMEOUT, syncing).await {
            Ok(Ok(synced)) => synced.map_err(|e| format!("the volume cannot be synced: {e}")),
            _ => Err("the storage does not respond".to_owned()),
        }
    }

    /// `None`: users were told to make way.
    async fn try_detach(&self, assume_reconnect: bool) -> Result<Option<Detached>, String> {
        self.reports.make_way();
        let examined = self.exports.fingerprint();
        let (mut obstacles, saved) = self.examine_exports(assume_reconnect).await?;
        let (mut busy, suppliers) = users_of(self.kernel.mount()).await?;
        let backups = self.jobs.repeating_commands();
        busy.extract_users(|user| backups.contains(&user.pid) && user.has_only_open_files());
        let is_ha_busy = busy.extract_ha();
        obstacles.extend(busy.names());
        obstacles.extend(self.jobs.obstacles_to_restart());
        if self.exports.fingerprint() != examined {
            obstacles.push("exports or their clients keep changing".to_owned());
        }
        if !obstacles.is_empty() {
            return Err(format!("it would interrupt {}", obstacles.join("; ")));
        }
        if !backups.is_empty() {
            self.jobs.make_way();
            return Ok(None);
        }
        if is_ha_busy || !suppliers.is_empty() {
            for supplier in suppliers {
                // It may have ended.
                let _ = pidfd_send_signal(supplier, Signal::KILL);
            }
            return Ok(None);
        }
        self.saved.write(&saved).map_err(|e| format!("cannot save the exports: {e}"))?;
        let mount = self.kernel.mount().clone();
        // On another thread, since unmounting may call this daemon.
        match task::spawn_blocking(move || unmount_and_cover(&mount)).await {
            Ok(Ok(seal)) => Ok(Some((saved, seal))),
            Ok(Err(e)) => Err(format!("cannot unmount: {e}")),
            Err(e) => Err(format!("cannot unmount: {e}")),
        }
    }

    async fn examine_exports(
        &self,
        assume_reconnect: bool,
    ) -> Result<(Vec<String>, Vec<SavedExport>), String> {
        let exports = Rc::clone(&self.exports);
        let examining = task::spawn_local(async move {
            (exports.obstacles_to_restart(assume_reconnect).await, exports.to_saved().await)
        });
        let examined = timeout(EXAMINE_TIMEOUT, examining).await;
        examined.ok().and_then(Result::ok).ok_or_else(|| "the exports do not respond".to_owned())
    }
}

/// The users other than readers of sources, and those.
async fn users_of(mount: &Mount) -> Result<(Busy, Vec<OwnedFd>), String> {
    let mount = mount.clone();
    let scan = move || {
        let mut busy = Busy::scan(&mount);
        let readers = busy.extract_users(|user| supplier_of(user.pid).is_some());
        (busy, readers.into_iter().filter_map(open_supplier).collect())
    };
    let scanned = timeout(SCAN_TIMEOUT, task::spawn_blocking(scan)).await;
    scanned.ok().and_then(Result::ok).ok_or_else(|| "the users of the mount are unknown".to_owned())
}

/// A pidfd of the supplier of a process. The ID is examined again, since it may have been reused.
fn open_supplier(pid: u32) -> Option<OwnedFd> {
    let supplier = supplier_of(pid)?;
    let process = pidfd_open(supplier, PidfdFlags::empty()).ok()?;
    (supplier_of(pid) == Some(supplier)).then_some(process)
}

/// The process or its parent, if that is a daemon's `lunfs supply`. Its children end with it.
fn supplier_of(pid: u32) -> Option<Pid> {
    let is_supplier = |pid: &u32| subcommand_of(*pid).is_some_and(|it| it == "supply");
    Pid::from_raw([pid].into_iter().chain(parent_of(pid)).find(is_supplier)?.cast_signed())
}

fn unmount_and_cover(mount: &Mount) -> io::Result<Seal> {
    // Read again for the current options. Another mount may also have replaced ours.
    let now = mounted_at(&mount.point).ok().flatten().filter(|top| mount.is(top));
    let now = now.ok_or(Errno::INVAL)?;
    let device = open_fuse()?;
    let seal = Seal::new(&now.point);
    rustix::mount::unmount(&now.point, UnmountFlags::empty())?;
    let cause = "its daemon has left for a restart, and no other has followed yet";
    cover(Ok(device), &now.source_path(), &now.point, now.flags(), cause);
    Ok(seal)
}

/// Puts a dead mount in place of the one that a failed daemon has removed, for the next daemon.
pub(super) fn cover_again(fuse: &FuseOptions) {
    if matches!(mounted_at(&fuse.mountpoint), Ok(None)) {
        let cause = "its daemon has ended, and the next one could not mount";
        cover(open_fuse(), decode(&fuse.source).as_ref(), &fuse.mountpoint, fuse.flags, cause);
    }
}

fn open_fuse() -> io::Result<File> {
    File::options().read(true).write(true).open("/dev/fuse")
}

/// Makes a dead mount: its connection ends when the `device` is closed.
fn cover(device: io::Result<File>, source: &Path, point: &Path, flags: MountFlags, cause: &str) {
    let covered = device.and_then(|device| {
        let fd = device.as_raw_fd();
        let data =
            CString::new(format!("fd={fd},rootmode=40000,user_id=0,group_id=0,allow_other"))?;
        Ok(rustix::mount::mount(source, point, FILE_SYSTEM, flags, &*data)?)
    });
    if let Err(error) = covered {
        tracing::error!(event = "restart", %error, "cannot cover the mount point: mount again");
    } else if let Ok(Some(cover)) = mounted_at(point) {
        cause::forget(&cover);
        cause::store(&cover, cause.into());
    }
}
