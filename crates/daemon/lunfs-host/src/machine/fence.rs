//! Fencing for image files and for devices used by one machine, by liveness locks and pidfds.
//!
//! Every daemon holds the liveness lock of its slot on the open file description that carries its
//! I/O (ofd.rs). A free lock therefore proves that the daemon is gone and that each of its writes
//! has landed or never will. If a silent host still holds its lock, the fence verifies that the
//! process matches the slot, kills it, and waits for the lock.
//!
//! ```text
//! lock free -> process gone: fenced (on a device only if it ran on this machine, or if an
//!              administrator confirms that the other machine is off)
//! lock held -> same boot and pid namespace?   no: refused
//!           -> pidfd, same start time?        no, so it has exited: wait for the lock
//!           -> SIGKILL -> wait for the lock   free: fenced; not within 10 s: refused
//! ```
//!
//! Invariant: a process is killed only if its start time was read after its pidfd was opened.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::Identity;
use lunfs_core::env::{Fence, FenceError, IoFuture, ProcessState};
use lunfs_format::{Heartbeat, HeartbeatState, Holder, SlotNo};
use lunfs_rules::advice;
use lunfs_sys::{boottime, ofd, random_bytes};
use rustix::io::Errno;
use rustix::process::{Signal, pidfd_send_signal};

use crate::lun::{Source, SourceKind};
use crate::machine::duplicates::{duplicate_in_use, show_identity};
use crate::machine::heartbeats::{Heartbeats, superblock};
use crate::sys::identity::open_process;

/// Attempts when another LUN with the same identity is being mounted concurrently, and the unit of
/// the random backoff (0 to 255 units).
const DUPLICATE_ATTEMPTS: u32 = 6;
const BACKOFF_UNIT: Duration = Duration::from_millis(2);
/// Interval for polling the liveness lock of a killed process.
const POLL: Duration = Duration::from_millis(2);
/// How long a killed process may take to exit and drain its I/O.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a mount waits for the kernel to close the io_urings of a process that has exited.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The fence by liveness locks and pidfds.
pub struct ImageFence {
    inner: Rc<FenceState>,
}

pub(crate) struct FenceState {
    source: Arc<Source>,
    identity: Identity,
    /// Incarnations whose machines an administrator has declared off.
    gone: Vec<Holder>,
    /// Run ids of hosts that provably use the original of this copy.
    copied: Vec<[u8; 16]>,
    /// Set for a mount: no other LUN with this volume's identity may be in use on this machine.
    is_for_mount: bool,
    own: Cell<Option<SlotNo>>,
    drain_timeout: Duration,
}

impl FenceState {
    pub(crate) fn new(source: Arc<Source>, identity: Identity) -> FenceState {
        let (gone, own, copied) = (Vec::new(), Cell::new(None), Vec::new());
        let (is_for_mount, drain_timeout) = (false, DRAIN_TIMEOUT);
        FenceState { source, identity, gone, copied, is_for_mount, own, drain_timeout }
    }
}

impl ImageFence {
    /// Creates a fence for the process `identity`, whose I/O goes through `source`. `gone` lists
    /// incarnations whose machines an administrator has declared off, the only proof on a device.
    pub fn new(source: Arc<Source>, identity: Identity, gone: Vec<Holder>) -> ImageFence {
        ImageFence { inner: Rc::new(FenceState { gone, ..FenceState::new(source, identity) }) }
    }

    /// Like `new`, but refuses to enter a slot while another LUN with the same volume identity is
    /// mounted on this machine.
    pub fn for_mount(source: Arc<Source>, identity: Identity, gone: Vec<Holder>) -> ImageFence {
        let inner = FenceState { gone, is_for_mount: true, ..FenceState::new(source, identity) };
        ImageFence { inner: Rc::new(inner) }
    }

    /// The display name of this fence on a source.
    pub fn method_on(source: SourceKind) -> &'static str {
        match source {
            SourceKind::Image => "image file",
            SourceKind::BlockDevice => "block device of one machine",
        }
    }

    /// Creates a fence for a copy. The hosts in `copied` use the original and never write here.
    pub fn for_copy(source: Arc<Source>, identity: Identity, copied: &[Heartbeat]) -> ImageFence {
        let copied = copied.iter().map(|heartbeat| heartbeat.run).collect();
        ImageFence { inner: Rc::new(FenceState { copied, ..FenceState::new(source, identity) }) }
    }

    /// Waits briefly for the liveness locks of processes that have exited. The kernel closes their
    /// io_urings in the background, and until then a mount would take them for live hosts.
    pub async fn wait_for_exited_hosts(&self) {
        let heartbeats = Heartbeats::of(&self.inner.source).map(|all| all.read_used());
        self.inner.wait_for_exited(heartbeats.unwrap_or_default()).await;
    }
}

impl Fence for ImageFence {
    fn acquire_liveness_lock(&self, slot: SlotNo) -> Result<bool, FenceError> {
        let take = || {
            ofd::try_lock(&*self.inner.source, liveness_byte(slot)).map_err(|e| {
                FenceError(format!("cannot take the liveness lock of slot {slot}: {e}"))
            })
        };
        if self.inner.is_for_mount {
            // An upgrade locks every free slot in turn. That is no new mount, and each scan below
            // reads the descriptors of all processes.
            if self.inner.own.get().is_some() {
                return take();
            }
            // Before the liveness lock, so that no other mount reads this LUN if it hangs from now.
            show_identity(&self.inner.source);
        }
        let mut taken = take()?;
        // Concurrent mounts of a volume and its copy may both pass the check made before the daemon
        // starts. Each takes its lock before scanning for others, so at least one sees the other
        // before anything is written. If both do, the random backoff breaks the tie.
        let mut tries = 0;
        while taken
            && self.inner.is_for_mount
            && let Some(other) = duplicate_in_use(&self.inner.source)
        {
            self.release_liveness_lock(slot);
            tries += 1;
            if tries == DUPLICATE_ATTEMPTS {
                return Err(FenceError(other));
            }
            let [backoff] = random_bytes();
            std::thread::sleep(BACKOFF_UNIT * u32::from(backoff));
            taken = take()?;
        }
        if taken {
            self.inner.own.set(Some(slot));
        }
        Ok(taken)
    }

    fn release_liveness_lock(&self, slot: SlotNo) {
        if let Err(e) = ofd::unlock(&*self.inner.source, liveness_byte(slot)) {
            tracing::warn!(event = "life_mark", %slot, "cannot release the liveness lock: {e}");
        }
        if self.inner.own.get() == Some(slot) {
            self.inner.own.set(None);
        }
    }

    /// Valid only for processes of this boot, and the core queries no others. A host on another
    /// machine holds no lock here.
    fn process_state(&self, slot: SlotNo) -> ProcessState {
        match self.inner.is_liveness_locked(slot) {
            Ok(true) => ProcessState::Present,
            Ok(false) => ProcessState::Gone,
            Err(e) => {
                tracing::warn!(event = "life_mark", %slot, "cannot test the liveness lock: {e}");
                ProcessState::Unknown
            }
        }
    }

    /// Tests all liveness locks in one call, since this runs for every deletion.
    fn is_alone(&self, _: SlotNo, slots: u32) -> bool {
        let others =
            ofd::held_elsewhere(&*self.inner.source, liveness_byte(SlotNo(0)), slots.into());
        matches!(others, Ok(None))
    }

    fn fence(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        let (inner, victim) = (Rc::clone(&self.inner), victim.clone());
        Box::pin(async move {
            let outcome = inner.fence(&victim).await;
            let (slot, pid) = (victim.slot, victim.pid);
            match &outcome {
                Ok(()) => tracing::info!(event = "fenced", %slot, pid, "the host is gone"),
                Err(e) => tracing::warn!(event = "fence_refused", %slot, pid, "{e}"),
            }
            outcome
        })
    }

    fn wait_for_exit(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        let (inner, victim) = (Rc::clone(&self.inner), victim.clone());
        Box::pin(async move {
            inner.ensure_free_lock_is_proof(&victim)?;
            inner.wait_for_exit(&victim).await
        })
    }

    /// In doubt the host counts as blocked rather than silent: a wrong fence loses data.
    fn is_blocked(&self, victim: &Heartbeat, at: u64, slots: Range<u64>) -> bool {
        self.inner.is_blocked(victim, at, &slots).unwrap_or_else(|e| {
            let slot = victim.slot;
            tracing::warn!(event = "life_mark", %slot, "cannot test the slot's write lock: {e}");
            true
        })
    }

    fn is_private(&self) -> bool {
        self.inner.source.kind() == SourceKind::Image
    }

    fn method(&self) -> &'static str {
        ImageFence::method_on(self.inner.source.kind())
    }
}

/// The offset of a slot's liveness lock.
pub(crate) fn liveness_byte(slot: SlotNo) -> u64 {
    ofd::LIVENESS_BASE + u64::from(slot.0)
}

impl FenceState {
    /// Whether a process holds the slot's liveness lock. Shared locks of a copy's readers do not
    /// count.
    pub(crate) fn is_liveness_locked(&self, slot: SlotNo) -> io::Result<bool> {
        if self.own.get() == Some(slot) {
            return Ok(true);
        }
        ofd::held_exclusively(&*self.source, liveness_byte(slot))
    }

    /// A process that cannot be verified from here cannot be killed from here either.
    fn is_blocked(&self, victim: &Heartbeat, at: u64, slots: &Range<u64>) -> io::Result<bool> {
        if self.ensure_verifiable(victim).is_err() || !self.source.is_unit_locked(at)? {
            return Ok(false);
        }
        let locks = ofd::CAW_BASE + slots.start..ofd::CAW_BASE + slots.end;
        Ok(!ofd::process_holds(victim.pid, &locks)?)
    }

    async fn fence(&self, victim: &Heartbeat) -> Result<(), FenceError> {
        let slot = victim.slot;
        let test_failed =
            |e| FenceError(format!("cannot test the liveness lock of slot {slot}: {e}"));
        if self.own.get() == Some(slot) {
            return Err(FenceError(format!("slot {slot} belongs to this process")));
        }
        if !self.is_liveness_locked(slot).map_err(test_failed)? {
            self.ensure_free_lock_is_proof(victim)?;
            return self.wait_for_exit(victim).await;
        }
        self.ensure_verifiable(victim)?;
        if let Some(process) = open_verified(victim)? {
            tracing::warn!(event = "kill", %slot, pid = victim.pid, "killing a silent host");
            kill(&process).map_err(|e| {
                FenceError(format!("cannot kill process {} of slot {slot}: {e}", victim.pid))
            })?;
        }
        self.wait_for_liveness_lock(victim).await
    }

    /// Checks that a free liveness lock proves the victim's end. It does on an image, which no
    /// other machine can access, and for this or an earlier boot of this machine. On a device it
    /// proves nothing about other machines. The machine id alone does not identify a machine, since
    /// clones share it (identity.rs).
    ///
    /// An exit record does not help: it only shows that the other kernel completed every request. A
    /// write that completed with an error may still be queued in a controller or iSCSI session.
    fn ensure_free_lock_is_proof(&self, victim: &Heartbeat) -> Result<(), FenceError> {
        let holder = Holder { slot: victim.slot, incarnation: victim.incarnation };
        let is_known = self.source.kind() == SourceKind::Image
            || self.is_of_this_boot(victim)
            || self.is_of_this_machine(victim);
        if is_known || self.gone.contains(&holder) {
            return Ok(());
        }
        Err(refuse(victim, &other_machine_message(victim, holder)))
    }

    pub(crate) fn is_of_this_boot(&self, heartbeat: &Heartbeat) -> bool {
        heartbeat.boot == self.identity.boot
    }

    pub(crate) fn kind(&self) -> SourceKind {
        self.source.kind()
    }

    fn is_of_this_machine(&self, victim: &Heartbeat) -> bool {
        let volume = superblock(&self.source).map(|superblock| superblock.volume);
        volume.is_some_and(|volume| victim.machine == self.identity.machine_on(volume))
    }

    /// Waits for the victim's process to exit. If it lives although its lock is free, it uses the
    /// LUN under another name (loop device and image, two paths) and may still write.
    async fn wait_for_exit(&self, victim: &Heartbeat) -> Result<(), FenceError> {
        if self.copied.contains(&victim.run) || self.ensure_verifiable(victim).is_err() {
            return Ok(());
        }
        let started = boottime();
        while may_be_running(victim) {
            if boottime().since(started) > self.drain_timeout {
                return Err(refuse(
                    victim,
                    "its liveness lock is free, but its process is alive: it uses this LUN under \
                     another name, such as a loop device or another path; unmount one of the two. \
                     If this LUN is a copy, `lunfs resignature` makes it a volume of its own",
                ));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Checks that the victim's process can be identified from here. The boot id decides whether it
    /// runs under this kernel, regardless of its machine id.
    pub(crate) fn ensure_verifiable(&self, victim: &Heartbeat) -> Result<(), FenceError> {
        let us = &self.identity;
        let differs = if victim.boot != us.boot {
            "its boot id is not ours, but its liveness lock is held on this machine"
        } else if victim.pid_namespace != us.pid_namespace {
            "it runs in another pid namespace; stop it there (or its container)"
        } else if victim.run == us.run || (victim.pid, victim.pid_start) == (us.pid, us.pid_start) {
            "it is this process"
        } else if victim.pid == 0 || victim.pid_start == 0 {
            "its heartbeat names no process"
        } else {
            return Ok(());
        };
        Err(refuse(victim, differs))
    }

    async fn wait_for_exited(&self, mut hosts: Vec<Heartbeat>) {
        let is_locked = |host: &Heartbeat| self.is_liveness_locked(host.slot).unwrap_or(false);
        hosts.retain(|host| {
            self.ensure_verifiable(host).is_ok() && is_locked(host) && !may_be_running(host)
        });
        let deadline = boottime() + TEARDOWN_TIMEOUT;
        while hosts.iter().any(is_locked) && boottime() < deadline {
            tokio::time::sleep(POLL).await;
        }
    }

    async fn wait_for_liveness_lock(&self, victim: &Heartbeat) -> Result<(), FenceError> {
        let started = boottime();
        while self.is_liveness_locked(victim.slot).unwrap_or(true) {
            if boottime().since(started) > self.drain_timeout {
                let wait = self.drain_timeout;
                return Err(refuse(
                    victim,
                    &format!(
                        "its process was killed or is gone, but its I/O has not landed for \
                     {wait:?}; is the device of this machine stuck?"
                    ),
                ));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }
}

/// Explains why a host on another machine cannot be fenced, and what an administrator can do.
fn other_machine_message(victim: &Heartbeat, holder: Holder) -> String {
    let (found, advice) = match victim.state {
        HeartbeatState::Dead | HeartbeatState::Claimed => (
            "it died on another machine, or on one that cannot be told from this one, and what it \
             wrote last may still land on this block device",
            "mount the volume there, which recovers it",
        ),
        _ => (
            "it runs on another machine, or ran on one that cannot be told from this one, and that \
             can use this block device too",
            "unmount it there",
        ),
    };
    format!(
        "{found}; {advice}, or if that machine was switched off or rebooted, mount here with \
         {command}. If this LUN is a copy, such as a snapshot made by the storage, add `--copy` \
         to read it, or run `lunfs resignature --others-are-gone` on it to write to it",
        command = advice!("--gone {}", holder)
    )
}

fn refuse(victim: &Heartbeat, why: &str) -> FenceError {
    let Heartbeat { slot, name, pid, .. } = victim;
    FenceError(format!("host {name:?} (slot {slot}, process {pid}) cannot be fenced: {why}"))
}

/// Opens the victim's process, unless it has exited. An error means that its state is unknown.
fn open_verified(victim: &Heartbeat) -> Result<Option<OwnedFd>, FenceError> {
    if victim.pid == 0 {
        return Err(refuse(victim, "its heartbeat names no process"));
    }
    open_process(victim.pid, victim.pid_start)
        .map_err(|e| refuse(victim, &format!("its process cannot be verified: {e}")))
}

/// Whether the victim's process may still be running. Unknown counts as alive.
pub(crate) fn may_be_running(victim: &Heartbeat) -> bool {
    !matches!(open_verified(victim), Ok(None))
}

fn kill(process: &OwnedFd) -> Result<(), Errno> {
    match pidfd_send_signal(process, Signal::KILL) {
        Err(Errno::SRCH) => Ok(()),
        result => result,
    }
}

#[cfg(test)]
#[path = "fence_tests.rs"]
mod tests;
