//! Mounts a copy of a live volume, such as an array snapshot, without modifying it.
//!
//! ```text
//!  core --writes--> in-memory overlay
//!       --reads---> the overlay, else the copy
//! ```
//!
//! The journals in the copy are replayed and the mount has a slot and a journal as usual, but no
//! write reaches the copy or the original. The overlay holds the metadata that was not yet
//! checkpointed, the data of replayed flush logs, and one sector for each frequently read file.
//!
//! Invariants:
//! - The copy is open read-only.
//! - Only the core reads files from it: the mount has no handle for direct I/O (`MountConfig`).
//! - This process holds all liveness locks of the copy shared, so no process on this machine can
//!   mount it for writing, format it or repair it meanwhile.
//! - No host writes a heartbeat to it. If one does, the source is a volume in use, perhaps by
//!   another machine or under another name, and blocks read from it may have been reused by other
//!   files. Such a source is refused, and a mount that detects it later ends.
//! - No process is fenced: those named in the copy's slots belong to the original.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::env::{Env, Fence, FenceError, IoFuture, ProcessState};
use lunfs_core::{Identity, Overlay};
use lunfs_format::{Heartbeat, HeartbeatState, SLOT_COUNT_MAX, SlotNo};
use lunfs_sys::{HostError, Result, boottime, ofd};

use crate::lun::{IoEngine, Source, SourceKind, UringLun};
use crate::machine::duplicates::{Duplicate, find_duplicate};
use crate::machine::fence::may_be_running;
use crate::machine::heartbeats::Heartbeats;
use crate::sys::clock::HostClock;
use crate::sys::rng::HostRng;

/// An open copy.
pub struct OpenCopy {
    /// The environment for its mount.
    pub env: Env,
    /// The copy itself.
    pub source: Arc<Source>,
    /// The I/O engine.
    pub engine: IoEngine,
    /// Its heartbeats, which must not change.
    pub heartbeats: CopiedHeartbeats,
}

/// Opens a copy and marks its hosts dead in the overlay.
///
/// # Errors
/// Fails if a host writes to the source, which then is not a copy.
pub async fn open_copy(source: Source, identity: &Identity) -> Result<OpenCopy> {
    let source = Arc::new(source);
    let shown = source.path().display();
    let shared = ofd::try_share(&*source, ofd::LIVENESS_BASE, SLOT_COUNT_MAX.into())
        .map_err(|e| HostError::io(format!("cannot take the liveness locks of {shown}"), e))?;
    if !shared {
        return Err(HostError::new(format!(
            "{shown} is mounted here as a volume that can be written; nothing was done"
        )));
    }
    let heartbeats = CopiedHeartbeats::of(&source)?;
    heartbeats.ensure_no_heartbeats(identity)?;
    let copy = UringLun::start(Arc::clone(&source))?;
    let engine = copy.engine();
    let env = Env {
        lun: Rc::new(Overlay::new(Rc::new(copy))),
        fence: Rc::new(OverlayFence::default()),
        clock: Rc::new(HostClock),
        rng: Rc::new(HostRng::default()),
        on_takeover: None,
    };
    lunfs_core::mark_slots_dead(&env, identity).await.map_err(|e| HostError::new(e.to_string()))?;
    Ok(OpenCopy { env, source, engine, heartbeats })
}

/// Interval for polling the heartbeats before the mount.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The heartbeats in a copy, as they were when it was opened.
pub struct CopiedHeartbeats {
    heartbeats: Heartbeats,
    first: Arc<[Heartbeat]>,
}

impl CopiedHeartbeats {
    fn of(source: &Arc<Source>) -> Result<CopiedHeartbeats> {
        let heartbeats = Heartbeats::of(source).ok_or_else(|| {
            HostError::new(format!("{} holds no lunfs volume", source.path().display()))
        })?;
        let first = heartbeats.read_used().into();
        Ok(CopiedHeartbeats { heartbeats, first })
    }

    /// Refuses a volume in use. A host that may be alive is observed for one lease: if it stays
    /// silent that long, it cannot write before its next heartbeat, which ends this mount.
    fn ensure_no_heartbeats(&self, identity: &Identity) -> Result<()> {
        let original = match find_duplicate(self.heartbeats.source())? {
            Some(Duplicate::Copied(hosts)) => hosts,
            _ => Vec::new(),
        };
        let is_image = self.heartbeats.source().kind() == SourceKind::Image;
        let may_live = |heartbeat: &&Heartbeat| {
            let has_ended = if heartbeat.boot == identity.boot {
                heartbeat.pid_namespace == identity.pid_namespace && !may_be_running(heartbeat)
            } else {
                // No other machine can access an image file.
                is_image
            };
            let is_in_use = !matches!(heartbeat.state, HeartbeatState::Free | HeartbeatState::Dead);
            is_in_use && !has_ended && original.iter().all(|host| host.run != heartbeat.run)
        };
        let leases = self.first.iter().filter(may_live).map(|heartbeat| heartbeat.timing.lease_ms);
        let Some(lease) = leases.max() else { return Ok(()) };
        let (started, lease) = (boottime(), Duration::from_millis(lease.into()));
        loop {
            let is_last = boottime().since(started) > lease;
            if let Some(host) = self.heartbeats.changed_since(&self.first) {
                return Err(HostError::new(format!(
                    "{}; nothing was done. Mount it without --copy, or name the copy",
                    self.in_use_by(&host)
                )));
            }
            if is_last {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until a host writes a heartbeat to the copy, and returns the error message.
    pub async fn changed(&self) -> String {
        let pause = Duration::from_millis(self.heartbeats.superblock().timing.heartbeat_ms.into());
        loop {
            tokio::time::sleep(pause).await;
            let (heartbeats, first) = (self.heartbeats.clone(), Arc::clone(&self.first));
            let check = tokio::task::spawn_blocking(move || heartbeats.changed_since(&first));
            if let Ok(Some(host)) = check.await {
                return self.in_use_by(&host);
            }
        }
    }

    fn in_use_by(&self, host: &Heartbeat) -> String {
        let (shown, Heartbeat { name, slot, .. }) =
            (self.heartbeats.source().path().display(), host);
        format!(
            "{shown} is not a copy but a volume in use: host {name:?} (slot {slot}) writes to it"
        )
    }
}

/// The fence of an overlay, to which no other host can write.
#[derive(Default)]
struct OverlayFence {
    own: Cell<Option<SlotNo>>,
}

impl Fence for OverlayFence {
    fn acquire_liveness_lock(&self, slot: SlotNo) -> std::result::Result<bool, FenceError> {
        self.own.set(Some(slot));
        Ok(true)
    }

    fn release_liveness_lock(&self, slot: SlotNo) {
        if self.own.get() == Some(slot) {
            self.own.set(None);
        }
    }

    fn process_state(&self, slot: SlotNo) -> ProcessState {
        if self.own.get() == Some(slot) { ProcessState::Present } else { ProcessState::Gone }
    }

    fn fence(&self, _victim: &Heartbeat) -> IoFuture<std::result::Result<(), FenceError>> {
        Box::pin(async { Ok(()) })
    }

    fn wait_for_exit(&self, _victim: &Heartbeat) -> IoFuture<std::result::Result<(), FenceError>> {
        Box::pin(async { Ok(()) })
    }

    fn method(&self) -> &'static str {
        "copy, changed in memory only"
    }
}
