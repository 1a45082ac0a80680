//! The fence of images and of devices used by one machine: marks and pidfds.
//!
//! Every program holds the liveness lock of its slot on the open file description that carries its
//! I/O (ofd.rs). So a free mark means: the program is gone, and all it submitted has landed or
//! never will. A held mark of a silent program means: verify that its process is the one the slot
//! describes, kill it, and wait until the mark is free.
//!
//! ```text
//! mark free -> its process is gone: fenced (of a device: if it was on this machine, or if an
//!              administrator says that the other one is off)
//! mark held -> same boot, machine, pid namespace?  no: refused
//!           -> pidfd                               gone: wait for the mark
//!           -> same start time?                    no: refused
//!           -> SIGKILL -> wait for the mark        free: fenced; not within 10 s: refused
//! ```
//!
//! Invariant: nothing is killed whose start time was not read after its pidfd was opened.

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
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::clock::boottime;
use crate::disk::{Source, SourceKind};
use crate::elsewhere::other_disk_in_use;
use crate::heartbeats::superblock;
use crate::identity::process_start;
use crate::ofd;
use crate::rng::random_bytes;

/// How often a mount looks whether another disk with its identity is mounted at the same moment,
/// and 1/255 of the longest rest between two looks.
const TWIN_TRIES: u32 = 6;
const TWIN_REST: Duration = Duration::from_millis(2);
/// How often the mark of a killed program is looked at.
const POLL: Duration = Duration::from_millis(2);
/// How long a killed program may take to end and its I/O to land.
const DRAIN_MAX: Duration = Duration::from_secs(10);

/// The fence by liveness locks and pidfds.
pub struct ImageFence {
    inner: Rc<Inner>,
}

pub(crate) struct Inner {
    source: Arc<Source>,
    identity: Identity,
    /// Lives of which an administrator says that their machines are off.
    gone: Vec<Holder>,
    /// Programs of which it is proven that they use the original of this copy.
    copied: Vec<[u8; 16]>,
    /// For a mount: no other disk with the identity of this volume may be in use here.
    is_for_mount: bool,
    own: Cell<Option<SlotNo>>,
    drain_max: Duration,
}

impl Inner {
    pub(crate) fn new(source: Arc<Source>, identity: Identity) -> Inner {
        let (gone, own, copied) = (Vec::new(), Cell::new(None), Vec::new());
        let (is_for_mount, drain_max) = (false, DRAIN_MAX);
        Inner { source, identity, gone, copied, is_for_mount, own, drain_max }
    }
}

impl ImageFence {
    /// A fence for the program `identity`, whose I/O goes through `source`. An administrator says
    /// that the machines of the lives in `gone` are off, which nothing else proves of a device.
    pub fn new(source: Arc<Source>, identity: Identity, gone: Vec<Holder>) -> ImageFence {
        ImageFence { inner: Rc::new(Inner { gone, ..Inner::new(source, identity) }) }
    }

    /// The same for a mount: it takes no slot while another disk of this machine is mounted that
    /// has the identity of this volume.
    pub fn of_mount(source: Arc<Source>, identity: Identity, gone: Vec<Holder>) -> ImageFence {
        let inner = Inner { gone, is_for_mount: true, ..Inner::new(source, identity) };
        ImageFence { inner: Rc::new(inner) }
    }

    /// The same of a copy whose original these hosts use: they write nothing here.
    pub fn of_copy(source: Arc<Source>, identity: Identity, copied: &[Heartbeat]) -> ImageFence {
        let copied = copied.iter().map(|heartbeat| heartbeat.run).collect();
        ImageFence { inner: Rc::new(Inner { copied, ..Inner::new(source, identity) }) }
    }
}

impl Fence for ImageFence {
    fn enter(&self, slot: SlotNo) -> Result<bool, FenceError> {
        let take = || {
            ofd::try_lock(&*self.inner.source, liveness_byte(slot))
                .map_err(|e| FenceError(format!("cannot take the life mark of slot {slot}: {e}")))
        };
        let mut taken = take()?;
        // Two mounts that begin at once, of a volume and of its copy, both passed the look before
        // the daemon was started. Each lock is taken before the look for others, so at least one of
        // the two sees the other, and nothing was written yet. Both may: then one comes back while
        // the other one rests.
        let mut tries = 0;
        while taken
            && self.inner.is_for_mount
            && let Some(other) = other_disk_in_use(&self.inner.source)
        {
            self.leave(slot);
            tries += 1;
            if tries == TWIN_TRIES {
                return Err(FenceError(other));
            }
            let [rest] = random_bytes();
            std::thread::sleep(TWIN_REST * u32::from(rest));
            taken = take()?;
        }
        if taken {
            self.inner.own.set(Some(slot));
        }
        Ok(taken)
    }

    fn leave(&self, slot: SlotNo) {
        if let Err(e) = ofd::unlock(&*self.inner.source, liveness_byte(slot)) {
            tracing::warn!(event = "life_mark", %slot, "cannot give the life mark back: {e}");
        }
        if self.inner.own.get() == Some(slot) {
            self.inner.own.set(None);
        }
    }

    /// Speaks for programs of this boot of this machine only: the core asks for no others. (A
    /// host of another machine leaves no mark here.)
    fn process_state(&self, slot: SlotNo) -> ProcessState {
        match self.inner.is_marked(slot) {
            Ok(true) => ProcessState::Present,
            Ok(false) => ProcessState::Gone,
            Err(e) => {
                tracing::warn!(event = "life_mark", %slot, "cannot look at the life mark: {e}");
                ProcessState::Unknown
            }
        }
    }

    /// All marks at once: it is asked at each deletion.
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

    fn ended(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        let (inner, victim) = (Rc::clone(&self.inner), victim.clone());
        Box::pin(async move {
            inner.judge_free_mark(&victim)?;
            inner.wait_for_end(&victim).await
        })
    }

    /// If nobody can tell, it is not said to be silent: a fence that is wrong loses data.
    fn is_blocked(&self, victim: &Heartbeat, at: u64, slots: Range<u64>) -> bool {
        self.inner.is_blocked(victim, at, &slots).unwrap_or_else(|e| {
            let slot = victim.slot;
            tracing::warn!(event = "life_mark", %slot, "cannot tell who has the slot's unit: {e}");
            true
        })
    }

    fn method(&self) -> &'static str {
        match self.inner.source.kind() {
            SourceKind::Image => "image file",
            SourceKind::BlockDevice => "block device of one machine",
        }
    }
}

/// Where the liveness lock of a slot is.
pub(crate) fn liveness_byte(slot: SlotNo) -> u64 {
    ofd::LIVENESS_BASE + u64::from(slot.0)
}

impl Inner {
    /// Does a program run this slot? Who reads a copy shares all marks, and runs none.
    pub(crate) fn is_marked(&self, slot: SlotNo) -> io::Result<bool> {
        if self.own.get() == Some(slot) {
            return Ok(true);
        }
        ofd::held_alone(&*self.source, liveness_byte(slot))
    }

    /// A program that cannot be told from here is not ended from here either.
    fn is_blocked(&self, victim: &Heartbeat, at: u64, slots: &Range<u64>) -> io::Result<bool> {
        if self.check_kin(victim).is_err() || !self.source.is_unit_marked(at)? {
            return Ok(false);
        }
        let marks = ofd::CAW_BASE + slots.start..ofd::CAW_BASE + slots.end;
        Ok(!ofd::process_holds(victim.pid, &marks)?)
    }

    async fn fence(&self, victim: &Heartbeat) -> Result<(), FenceError> {
        let slot = victim.slot;
        let looked = |e| FenceError(format!("cannot look at the life mark of slot {slot}: {e}"));
        if self.own.get() == Some(slot) {
            return Err(FenceError(format!("slot {slot} is this program's own")));
        }
        if !self.is_marked(slot).map_err(looked)? {
            self.judge_free_mark(victim)?;
            return self.wait_for_end(victim).await;
        }
        self.check_kin(victim)?;
        match open_verified(victim)? {
            Found::Process(process) => {
                tracing::warn!(event = "kill", %slot, pid = victim.pid, "stopping a silent host");
                kill(&process).map_err(|e| {
                    FenceError(format!("cannot kill process {} of slot {slot}: {e}", victim.pid))
                })?;
            }
            Found::Gone => {}
            Found::Another => {
                return Err(refuse(victim, "its process number now belongs to another process"));
            }
        }
        self.wait_for_free_mark(victim).await
    }

    /// An image cannot be reached by another machine, and an earlier boot of this one is over. A
    /// device could be: its mark speaks for programs of this machine only. What an earlier boot is
    /// known by is no machine id, which clones share (identity.rs).
    ///
    /// An exit record does not help: it says that the kernel there had answered every request. A
    /// write that it had answered with an error may still wait in a controller or an iSCSI queue.
    fn judge_free_mark(&self, victim: &Heartbeat) -> Result<(), FenceError> {
        let life = Holder { slot: victim.slot, incarnation: victim.incarnation };
        let is_known = self.source.kind() == SourceKind::Image
            || self.is_of_this_boot(victim)
            || self.is_of_this_machine(victim);
        if is_known || self.gone.contains(&life) {
            return Ok(());
        }
        Err(refuse(victim, &is_elsewhere(victim, life)))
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

    /// A free mark whose process lives: it has its mark elsewhere, because it reaches the disk
    /// under another name (a loop device and its image, two paths). Its writes are not over.
    async fn wait_for_end(&self, victim: &Heartbeat) -> Result<(), FenceError> {
        if self.copied.contains(&victim.run) || self.check_kin(victim).is_err() {
            return Ok(());
        }
        let began = boottime();
        while lives(victim) {
            if boottime().since(began) > self.drain_max {
                return Err(refuse(
                    victim,
                    "its life mark is free here, but its process lives: it uses this disk under \
                     another name, such as a loop device or another path; unmount one of the two. \
                     If this disk is a copy, `lunfs resignature` makes it a volume of its own",
                ));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Can the victim's process be told from here? Its boot is one of this kernel, whatever machine
    /// id its file system has.
    pub(crate) fn check_kin(&self, victim: &Heartbeat) -> Result<(), FenceError> {
        let us = &self.identity;
        let differs = if victim.boot != us.boot {
            "its boot id is not ours, but its life mark is held on this machine"
        } else if victim.pid_namespace != us.pid_namespace {
            "it runs in another pid namespace; stop it there (or its container)"
        } else if victim.run == us.run || victim.pid == us.pid {
            "it is this program itself"
        } else if victim.pid == 0 || victim.pid_start == 0 {
            "it does not say which process it is"
        } else {
            return Ok(());
        };
        Err(refuse(victim, differs))
    }

    async fn wait_for_free_mark(&self, victim: &Heartbeat) -> Result<(), FenceError> {
        let began = boottime();
        while self.is_marked(victim.slot).unwrap_or(true) {
            if boottime().since(began) > self.drain_max {
                let wait = self.drain_max;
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

/// Why nothing here proves the end of a host, and what an administrator can do.
fn is_elsewhere(victim: &Heartbeat, life: Holder) -> String {
    let (found, cure) = match victim.state {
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
        "{found}; {cure}, or if that machine was switched off or started anew, mount here with \
         `--gone {life}`. If this disk is a copy, such as a snapshot made by the storage, add \
         `--copy` to read it, or run `lunfs resignature --others-are-gone` on it to write to it"
    )
}

fn refuse(victim: &Heartbeat, why: &str) -> FenceError {
    let Heartbeat { slot, name, pid, .. } = victim;
    FenceError(format!("host {name:?} (slot {slot}, process {pid}) cannot be fenced: {why}"))
}

/// What has the number of a victim's process.
enum Found {
    /// The process itself.
    Process(OwnedFd),
    /// Nothing.
    Gone,
    /// One that began later.
    Another,
}

/// Looks for the victim's process. An error: nobody can tell.
///
/// The order makes it free of races: the start time is read after the pidfd was opened. If the
/// number was given to another process before that, the start time differs; if it is after, the
/// pidfd still names the old one, and the signal finds nobody.
fn open_verified(victim: &Heartbeat) -> Result<Found, FenceError> {
    let pid = i32::try_from(victim.pid).ok().and_then(Pid::from_raw);
    let pid = pid.ok_or_else(|| refuse(victim, "its process number makes no sense"))?;
    let process = match pidfd_open(pid, PidfdFlags::empty()) {
        Ok(process) => process,
        Err(Errno::SRCH) => return Ok(Found::Gone),
        Err(e) => return Err(refuse(victim, &format!("its process cannot be opened: {e}"))),
    };
    match process_start(victim.pid) {
        Ok(Some(start)) if start == victim.pid_start => Ok(Found::Process(process)),
        Ok(_) => Ok(Found::Another),
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => Ok(Found::Gone),
        Err(e) => Err(refuse(victim, &format!("its process cannot be verified: {e}"))),
    }
}

/// Is the victim's process there, and has it not ended?
pub(crate) fn lives(victim: &Heartbeat) -> bool {
    let process = match open_verified(victim) {
        Ok(Found::Process(process)) => process,
        Ok(Found::Gone | Found::Another) => return false,
        // Nobody can tell.
        Err(_) => return true,
    };
    let mut polled = [PollFd::new(&process, PollFlags::IN)];
    // A pidfd can be read from when its process has ended, also before anybody waited for it.
    !matches!(poll(&mut polled, Some(&Timespec::default())), Ok(1))
}

fn kill(process: &OwnedFd) -> Result<(), Errno> {
    match pidfd_send_signal(process, Signal::KILL) {
        Err(Errno::SRCH) => Ok(()),
        answer => answer,
    }
}

#[cfg(test)]
#[path = "fence_tests.rs"]
mod tests;
