//! Mounting: /dev/fuse, mount(2), and the loop that runs requests on the core thread.
//!
//! Dropping does not unmount: a self-fenced host must leave a mount that returns ENOTCONN.

use std::ffi::CString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use lunfs_core::Volume;
use lunfs_rules::advice;
use lunfs_sys::mount_table::{self, FILE_SYSTEM};
use lunfs_sys::text::decode;
use lunfs_sys::{HostError, Mount, Result};
use rustix::mount::{MountFlags, UnmountFlags};
use tokio::task::{self, JoinHandle};

use super::device::Requests;
use super::dispatch::dispatch;
use super::notify::Notifier;
use super::server::Server;
use crate::lun::UringLun;

/// How to mount.
#[derive(Clone, Debug)]
pub struct FuseOptions {
    /// An empty directory.
    pub mountpoint: PathBuf,
    /// The source shown in the mount table.
    pub source: String,
    /// Flags of mount(2): `nosuid`, `nodev`, ...
    pub flags: MountFlags,
    /// Labels for SELinux: `context=...`
    pub labels: Vec<String>,
}

/// A FUSE mount that is being served. Dropping it does not unmount.
#[derive(Debug)]
pub struct FuseMount {
    mount: Mount,
    /// `None` once the end was reported.
    ended: Option<JoinHandle<io::Result<()>>>,
}

impl FuseMount {
    /// Mounts and starts serving; must be called inside a `LocalSet` of the core thread.
    pub fn start(
        volume: &Rc<Volume>,
        options: &FuseOptions,
        direct: Option<UringLun>,
    ) -> Result<FuseMount> {
        let point = free_mount_point(&options.mountpoint)?;
        let device = mount(&point, options)?;
        match serve(volume, direct, device, &point) {
            Ok(ended) => Ok(FuseMount { mount: entry(&point)?, ended: Some(ended) }),
            Err(e) => {
                // Do not leave a mount without a daemon.
                let _ = rustix::mount::unmount(&point, UnmountFlags::DETACH);
                Err(e)
            }
        }
    }

    /// Its line in the mount table.
    pub fn mount(&self) -> &Mount {
        &self.mount
    }

    /// Waits until the kernel has unmounted the file system.
    pub async fn ended(&mut self) -> io::Result<()> {
        if let Some(ended) = &mut self.ended {
            let lost = |_| Err(io::Error::other("the FUSE task ended"));
            let outcome = ended.await.unwrap_or_else(lost);
            self.ended = None;
            return outcome;
        }
        Ok(())
    }
}

fn free_mount_point(wanted: &Path) -> Result<PathBuf> {
    let shown = wanted.display();
    let point = fs::canonicalize(wanted).map_err(|e| {
        let hint = match e.raw_os_error() {
            Some(libc::ENOTCONN) => {
                format!(
                    "; a dead mount is there, {unmount} removes it",
                    unmount = advice!("lunfs unmount {}", shown)
                )
            }
            _ => String::new(),
        };
        HostError::io(format!("cannot mount at {shown}{hint}"), e)
    })?;
    // The mount table comes first: a dead mount answers `stat` for a second, and then fails it.
    if let Some(mount) = mount_table::mounted_at(&point)?.filter(Mount::is_volume) {
        return Err(HostError::new(format!(
            "{} is mounted at {shown} already; if that mount is dead, {unmount} removes it",
            mount.source,
            unmount = advice!("lunfs unmount {}", shown)
        )));
    }
    if !point.is_dir() {
        return Err(HostError::new(format!("cannot mount at {shown}: it is not a directory")));
    }
    Ok(point)
}

fn mount(point: &Path, options: &FuseOptions) -> Result<File> {
    let device = OpenOptions::new().read(true).write(true).open("/dev/fuse").map_err(|e| {
        HostError::io("cannot open /dev/fuse; is the kernel module `fuse` loaded?", e)
    })?;
    // With allow_other, user_id restricts no access. It tells this mount from those of users.
    let mut data = format!(
        "fd={},rootmode=40000,user_id=0,group_id=0,default_permissions,allow_other",
        device.as_raw_fd()
    );
    for label in &options.labels {
        data = data + "," + label;
    }
    let data = CString::new(data).expect("no zero byte in it");
    let (source, flags) = (decode(&options.source), options.flags);
    rustix::mount::mount(source, point, FILE_SYSTEM, flags, data.as_c_str())
        .map_err(|e| HostError::io(format!("cannot mount at {}", point.display()), e))?;
    Ok(device)
}

fn serve(
    volume: &Rc<Volume>,
    direct: Option<UringLun>,
    device: File,
    point: &Path,
) -> Result<JoinHandle<io::Result<()>>> {
    let device = Arc::new(device);
    let notifier = Notifier(Arc::clone(&device));
    let requests = Requests::start(device)
        .map_err(|e| HostError::io(format!("cannot serve {}", point.display()), e))?;
    let server = Server::new(Rc::clone(volume), direct, notifier, requests.can_expire_names);
    Ok(task::spawn_local(run(Rc::new(server), requests)))
}

/// Spawns one local task per request. Requests serialise only inside the volume.
async fn run(server: Rc<Server>, mut requests: Requests) -> io::Result<()> {
    while let Some((request, reply)) = requests.next().await? {
        task::spawn_local(dispatch(Rc::clone(&server), request, reply));
        // Heartbeats share this thread, and the kernel may have requests without a pause.
        task::coop::consume_budget().await;
    }
    Ok(())
}

fn entry(point: &Path) -> Result<Mount> {
    mount_table::mounted_at(point)?.ok_or_else(|| {
        HostError::new(format!("{} was unmounted while it was being mounted", point.display()))
    })
}
