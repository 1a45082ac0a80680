//! A copy of a volume that is in use elsewhere, as a snapshot of the storage makes it: mounted
//! without a change to it.
//!
//! ```text
//!  core --writes--> memory of this mount, which also answers reads of what was written
//!       --reads---> memory, else the copy
//! ```
//!
//! So the journals in the copy are replayed, and the mount has a slot and a journal, as on any
//! volume; nothing of it reaches the copy, nor the original. Its size is that of the metadata that
//! hosts had not put in place, and a record for each file that is read often.
//!
//! Invariants:
//! - The copy is open for reading only.
//! - While it is mounted so, this program shares all liveness locks of the copy: nobody of this
//!   machine can mount it for writing, format or repair it under the reader.
//! - No host writes a heartbeat to it. If one does, the source is not a copy but a volume in use,
//!   perhaps by another machine or under another name: what is read of it may belong to other
//!   files by then. Such a source is refused, and a mount that meets it later ends.
//! - No process is looked for or ended: those named in the copy's slots belong to the original.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::env::{Env, Fence, FenceError, IoFuture, ProcessState};
use lunfs_core::{Identity, Overlay};
use lunfs_format::{Heartbeat, HeartbeatState, SLOT_COUNT_MAX, SlotNo};

use crate::clock::{HostClock, boottime};
use crate::disk::{Carrier, Source, SourceKind, UringLun};
use crate::elsewhere::{Elsewhere, hosts_elsewhere};
use crate::error::{HostError, Result};
use crate::fence::lives;
use crate::heartbeats::Heartbeats;
use crate::ofd;
use crate::rng::HostRng;

/// A copy that is open.
pub struct OpenCopy {
    /// The doors of its mount.
    pub env: Env,
    /// The copy itself.
    pub source: Arc<Source>,
    /// What carries its reads.
    pub carrier: Carrier,
    /// Its heartbeats, which stay as they are.
    pub heartbeats: CopiedHeartbeats,
}

/// Opens a copy, whose hosts are dead for whoever mounts it so.
///
/// # Errors
/// Also if a host writes to it: then it is no copy.
pub async fn open_copy(source: Source, identity: &Identity) -> Result<OpenCopy> {
    let source = Arc::new(source);
    let shown = source.path().display();
    let shared = ofd::try_share(&*source, ofd::LIVENESS_BASE, SLOT_COUNT_MAX.into())
        .map_err(|e| HostError::io(format!("cannot take the life marks of {shown}"), e))?;
    if !shared {
        return Err(HostError::new(format!(
            "{shown} is mounted here as a volume that can be written; nothing was done"
        )));
    }
    let heartbeats = CopiedHeartbeats::of(&source)?;
    heartbeats.must_be_silent(identity)?;
    let copy = UringLun::start(Arc::clone(&source))?;
    let carrier = copy.carrier();
    let env = Env {
        lun: Rc::new(Overlay::new(Rc::new(copy))),
        fence: Rc::new(NobodyElse::default()),
        clock: Rc::new(HostClock),
        rng: Rc::new(HostRng::default()),
    };
    lunfs_core::mark_slots_dead(&env, identity).await.map_err(|e| HostError::new(e.to_string()))?;
    Ok(OpenCopy { env, source, carrier, heartbeats })
}

/// Pause between two looks at the heartbeats before the mount.
const LOOK: Duration = Duration::from_millis(100);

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

    /// Refuses a volume in use. A host that may live is given the time of a lease to show it: one
    /// that is silent for longer writes nothing before its next heartbeat, which ends this mount.
    fn must_be_silent(&self, identity: &Identity) -> Result<()> {
        let original = match hosts_elsewhere(self.heartbeats.source())? {
            Some(Elsewhere::Copied(hosts)) => hosts,
            _ => Vec::new(),
        };
        let is_image = self.heartbeats.source().kind() == SourceKind::Image;
        let may_live = |heartbeat: &&Heartbeat| {
            let has_ended = if heartbeat.boot == identity.boot {
                heartbeat.pid_namespace == identity.pid_namespace && !lives(heartbeat)
            } else {
                // No other machine can reach it.
                is_image
            };
            let is_in_use = !matches!(heartbeat.state, HeartbeatState::Free | HeartbeatState::Dead);
            is_in_use && !has_ended && original.iter().all(|host| host.run != heartbeat.run)
        };
        let leases = self.first.iter().filter(may_live).map(|heartbeat| heartbeat.timing.lease_ms);
        let Some(lease) = leases.max() else { return Ok(()) };
        let (began, lease) = (boottime(), Duration::from_millis(lease.into()));
        loop {
            let is_last = boottime().since(began) > lease;
            if let Some(host) = self.heartbeats.changed_since(&self.first) {
                return Err(HostError::new(format!(
                    "{}; nothing was done. Mount it without --copy, or name the copy",
                    self.in_use_by(&host)
                )));
            }
            if is_last {
                return Ok(());
            }
            std::thread::sleep(LOOK);
        }
    }

    /// Waits until a host writes a heartbeat to the copy; returns what that means.
    pub async fn changed(&self) -> String {
        let pause = Duration::from_millis(self.heartbeats.superblock().timing.heartbeat_ms.into());
        loop {
            tokio::time::sleep(pause).await;
            let (heartbeats, first) = (self.heartbeats.clone(), Arc::clone(&self.first));
            let look = tokio::task::spawn_blocking(move || heartbeats.changed_since(&first));
            if let Ok(Some(host)) = look.await {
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

/// The fence of a disk that nobody else can write to.
#[derive(Default)]
struct NobodyElse {
    own: Cell<Option<SlotNo>>,
}

impl Fence for NobodyElse {
    fn enter(&self, slot: SlotNo) -> std::result::Result<bool, FenceError> {
        self.own.set(Some(slot));
        Ok(true)
    }

    fn leave(&self, slot: SlotNo) {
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

    fn ended(&self, _victim: &Heartbeat) -> IoFuture<std::result::Result<(), FenceError>> {
        Box::pin(async { Ok(()) })
    }

    fn method(&self) -> &'static str {
        "copy, changed in memory only"
    }
}
