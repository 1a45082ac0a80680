//! Detects other mounts on this machine that use the same LUN under another name, or a copy of it.
//!
//! ```text
//! liveness locks held by processes -> their LUNs -> same volume?
//!  -> read the host's slot there, here, and there again
//!       unchanged there, different here     two LUNs, one a copy of the other
//!       advancing on both                   one LUN under two names
//!       neither within three heartbeats     unknown: treated as one LUN
//! ```
//!
//! Of two LUNs, the copy is the one whose slots name a process that uses the other. If the original
//! was remounted after it was copied, neither does, and they cannot be told apart.
//!
//! A read of a hung LUN cannot be cancelled. Its thread keeps the process from exiting, and so
//! keeps its locks on sound storage too. Each mount therefore shows its volume identity in a lock,
//! and the LUNs of other volumes are not read. The rest are read at once, under one deadline.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use std::{fs, io};

use lunfs_format::{Heartbeat, HeartbeatState, SLOT_COUNT_MAX, SlotNo, VolumeId};
use lunfs_sys::process::{is_exiting, process_name, try_is_trusted_process};
use lunfs_sys::timeout::with_timeout;
use lunfs_sys::{HostError, Result, boottime, device_name, ofd};

use crate::lun::{Access, FileKey, Source};
use crate::machine::fence::{FenceState, liveness_byte, may_be_running};
use crate::machine::heartbeats::Heartbeats;
use crate::sys::identity::identity;

/// How long a process may take to exit after releasing its liveness lock.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Heartbeats that a host may miss before its LUN is assumed to be this one.
const HEARTBEATS: u32 = 3;
/// Interval for polling a slot.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between scans of all processes.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// I/O timeout for the LUN of another mount, on top of the wait for heartbeats.
const IO_TIMEOUT: Duration = Duration::from_secs(2);
/// First byte of the shared locks that show volume identities. The range has 2^60 bytes.
const IDENTITY_BASE: u64 = 3 << 61;

/// How another mount of this machine is related to a source on which it has no liveness lock.
#[derive(Clone, Debug)]
pub enum Duplicate {
    /// It uses the same LUN under another name. Each host would miss the other's liveness lock and
    /// consider it dead.
    SameLun(String),
    /// These hosts use the original, of which the source is a copy.
    Copied(Vec<Heartbeat>),
    /// It uses another LUN with the same identity. Either may be the copy.
    SameIdentity(String),
}

/// Finds mounts on this machine that use the volume on `source` through another file or device.
pub fn find_duplicate(source: &Arc<Source>) -> Result<Option<Duplicate>> {
    // The caller reports a missing volume.
    let Some(here) = Heartbeats::try_of(source)? else { return Ok(None) };
    let fence = FenceState::new(Arc::clone(source), identity(false)?);
    let started = boottime();
    loop {
        let found = scan(&here, &fence)?;
        // The lock or process of a host lingers briefly after a kill or unmount.
        let is_final = matches!(found, None | Some(Duplicate::Copied(_)));
        if is_final || boottime().since(started) > EXIT_TIMEOUT {
            return Ok(found);
        }
        std::thread::sleep(SCAN_INTERVAL);
    }
}

/// The identity of the volume on a LUN; `None` if there is none.
pub(crate) fn identity_at(lun: &Path) -> Result<Option<VolumeId>> {
    let timed_out = HostError::timeout(format!("{} does not respond", lun.display()));
    let lun = lun.to_owned();
    with_timeout(IO_TIMEOUT, move || Some(read_identity(&lun))).ok_or(timed_out)?
}

fn read_identity(lun: &Path) -> Result<Option<VolumeId>> {
    Ok(heartbeats_at(lun)?.map(|heartbeats| heartbeats.superblock().identity))
}

/// Shows the identity of the volume on `source` to other mounts, until that is closed. After a
/// failure they read it from the LUN, as they do for hosts of version 0.6.0.
pub(crate) fn show_identity(source: &Arc<Source>) {
    if let Some(here) = Heartbeats::of(source) {
        drop(ofd::try_share(&**source, identity_byte(here.superblock().identity), 1));
    }
}

/// Two identities that share a byte only cost a read.
fn identity_byte(VolumeId(bytes): VolumeId) -> u64 {
    IDENTITY_BASE + (u128::from_le_bytes(bytes) >> 68) as u64
}

/// Returns an error message if another LUN with the same volume identity is mounted right now, or
/// if this one cannot be compared.
pub(crate) fn duplicate_in_use(source: &Arc<Source>) -> Option<String> {
    match twin_in_use(source) {
        Ok(twin) => twin.map(|twin| {
            format!(
                "{} has the same volume identity, and was mounted here at the same moment; \
                 nothing was changed. Mount again for advice",
                twin.path.display()
            )
        }),
        Err(e) => Some(format!("{}; nothing was changed: mount again", e.full_message())),
    }
}

fn twin_in_use(source: &Arc<Source>) -> Result<Option<LunInUse>> {
    let Some(here) = Heartbeats::try_of(source)? else { return Ok(None) };
    let ours = here.superblock().identity;
    let luns = luns_in_use(source.file_key()?, |lun| lun.may_have(ours))?;
    let if_twin =
        move |lun: &LunInUse| Ok((read_identity(&lun.link)? == Some(ours)).then(|| lun.clone()));
    Ok(read_all(luns, IO_TIMEOUT, if_twin).pop())
}

fn scan(here: &Heartbeats, fence: &FenceState) -> Result<Option<Duplicate>> {
    let is_hidden = |heartbeat: &Heartbeat| {
        heartbeat.state != HeartbeatState::Free
            && fence.ensure_verifiable(heartbeat).is_ok()
            && may_be_running(heartbeat)
            && matches!(fence.is_liveness_locked(heartbeat.slot), Ok(false))
    };
    let mut hidden = Vec::from_iter(here.read_all().into_iter().filter(is_hidden));
    let superblock = here.superblock();
    // The original of a copy that has its own identity matters only if the slots name its host.
    let may_matter = |lun: &LunInUse| {
        lun.may_have(superblock.identity) || hidden.iter().any(|host| host.pid == lun.pid)
    };
    let luns = luns_in_use(here.source().file_key()?, may_matter)?;
    let wait = Duration::from_millis(superblock.timing.heartbeat_ms.into()) * HEARTBEATS;
    let here = here.clone();
    let others = read_all(luns, wait + IO_TIMEOUT, move |lun| examine(lun, &here, wait));
    // A host may have exited meanwhile.
    hidden.retain(is_hidden);
    Ok(classify(&others, hidden))
}

/// Reads all LUNs at once, and returns what was found, in their order. Those that fail or hang are
/// logged and skipped, since they must not block this volume.
fn read_all<T: Send + 'static>(
    luns: Vec<LunInUse>,
    timeout: Duration,
    read: impl Fn(&LunInUse) -> Result<Option<T>> + Clone + Send + 'static,
) -> Vec<T> {
    let deadline = Instant::now() + timeout;
    let start = |lun: LunInUse| {
        let (sender, receiver) = channel();
        let path = device_name::shown(&lun.path);
        let read = read.clone();
        std::thread::spawn(move || drop(sender.send(read(&lun))));
        (path, receiver)
    };
    let mut found = Vec::new();
    for (path, receiver) in Vec::from_iter(luns.into_iter().map(start)) {
        let answer = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        match answer.unwrap_or_else(|_| Err(HostError::timeout("it does not respond"))) {
            Ok(answer) => found.extend(answer),
            Err(error) => tracing::warn!(
                event = "lun_skipped",
                why = error.full_message(),
                "cannot check whether {}, which is mounted here, has this volume too",
                path.display()
            ),
        }
    }
    found
}

/// `hidden`: hosts in this source's slots whose processes are alive but hold no lock on it.
fn classify(others: &[OtherMount], hidden: Vec<Heartbeat>) -> Option<Duplicate> {
    if let Some(same) = others.iter().find(|it| !it.is_other_lun) {
        return Some(Duplicate::SameLun(format!("the same LUN as {}", same.describe())));
    }
    let uses_original =
        |heartbeat: &Heartbeat| others.iter().any(|it| it.host.run == heartbeat.run);
    if let Some(Heartbeat { name, pid, .. }) =
        hidden.iter().find(|heartbeat| !uses_original(heartbeat))
    {
        return Some(Duplicate::SameLun(format!(
            "the same LUN as another device, which {name:?} (process {pid}) has mounted"
        )));
    }
    if !hidden.is_empty() {
        return Some(Duplicate::Copied(hidden));
    }
    let twin = others.iter().find(|it| it.has_same_identity)?;
    Some(Duplicate::SameIdentity(twin.describe()))
}

/// A mount of the same volume, seen from the source in question.
struct OtherMount {
    path: PathBuf,
    pid: u32,
    host: Heartbeat,
    /// It provably uses another LUN.
    is_other_lun: bool,
    has_same_identity: bool,
}

impl OtherMount {
    fn describe(&self) -> String {
        let (path, name, pid) = (self.path.display(), &self.host.name, self.pid);
        format!("{path}, which {name:?} (process {pid}) has mounted")
    }
}

/// Returns `None` for another volume or an ended mount. `wait` bounds the wait for a heartbeat.
fn examine(lun: &LunInUse, here: &Heartbeats, wait: Duration) -> Result<Option<OtherMount>> {
    let ours = here.superblock();
    let there = heartbeats_at(&lun.link)?.filter(|there| there.superblock().volume == ours.volume);
    Ok(there.and_then(|there| {
        let has_same_identity = ours.identity == there.superblock().identity;
        let is_other_lun = !has_same_identity || are_distinct_luns(&there, here, lun.slot, wait)?;
        let host = there.read(lun.slot)?;
        let path = lun.path.clone();
        Some(OtherMount { path, pid: lun.pid, host, is_other_lun, has_same_identity })
    }))
}

/// `None` if the LUN is gone or has no volume.
fn heartbeats_at(link: &Path) -> Result<Option<Heartbeats>> {
    match Source::open(link, Access::ReadOnly) {
        Err(e) if Source::is_no_lun(&e) => Ok(None),
        source => Heartbeats::try_of(&Arc::new(source?)),
    }
}

/// Compares the slot of a host that is mounted `there`; `None` if the host has exited.
fn are_distinct_luns(
    there: &Heartbeats,
    here: &Heartbeats,
    slot: SlotNo,
    timeout: Duration,
) -> Option<bool> {
    let (first, started) = (there.read(slot), boottime());
    while boottime().since(started) <= timeout {
        if !ofd::held_exclusively(&**there.source(), liveness_byte(slot)).unwrap_or(true) {
            return None;
        }
        let before = there.read(slot);
        let copy = here.try_read(slot);
        let after = there.read(slot);
        // A failed read shows no difference.
        if let Ok(copy) = copy
            && before.is_some()
            && before == after
        {
            if before != copy {
                return Some(true);
            }
            if before != first {
                return Some(false);
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Some(false)
}

// ---- liveness locks of this machine ----------------------------------------------------------

/// A LUN on which a host holds its liveness lock.
#[derive(Clone)]
struct LunInUse {
    pid: u32,
    /// The `/proc` link to the open file, which is immune to renames.
    link: PathBuf,
    path: PathBuf,
    slot: SlotNo,
    /// The byte by which the host shows its volume identity.
    identity_byte: Option<u64>,
}

impl LunInUse {
    fn may_have(&self, identity: VolumeId) -> bool {
        self.identity_byte.is_none_or(|byte| byte == identity_byte(identity))
    }
}

/// The LUNs in use by visible processes that `may_matter`, other than `except`. Any user can lock a
/// file that claims the identity of a volume.
fn luns_in_use(except: FileKey, may_matter: impl Fn(&LunInUse) -> bool) -> Result<Vec<LunInUse>> {
    let is_other = |lun: &LunInUse| match fs::metadata(&lun.link) {
        Ok(info) => FileKey::of(info.dev(), info.ino()) != except,
        // A LUN that fails is logged when it is read.
        Err(e) => !is_gone(&e),
    };
    let mut luns = Vec::new();
    let pids = numbers_in("/proc").map_err(|e| HostError::io("cannot list the processes", e))?;
    for pid in pids {
        match luns_of(pid) {
            Ok(found) => luns.extend(found),
            Err(e) if is_gone(&e) || is_out_of_sight(pid, &e) => {}
            Err(e) => {
                let what = format!("cannot check whether process {pid} has this volume mounted");
                return Err(HostError::io(what, e));
            }
        }
    }
    Ok(luns.into_iter().filter(may_matter).filter(is_other).collect())
}

/// Whether an error of `/proc` says that the process has exited, or has closed the file.
fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH))
}

/// Whether a denied access to the files of a process is to be expected. Other users never see those
/// of root, and a container or a security module hides some from root too. But root must be able to
/// examine each running lunfs.
fn is_out_of_sight(pid: u32, error: &io::Error) -> bool {
    let must_be_visible = || {
        rustix::process::geteuid().is_root()
            && process_name(pid.into()).is_some_and(|name| name.starts_with("lunfs"))
            && !is_exiting(pid.cast_signed())
    };
    error.kind() == io::ErrorKind::PermissionDenied && !must_be_visible()
}

/// The processes or file descriptors in a directory of `/proc`.
fn numbers_in(directory: &str) -> io::Result<Vec<u32>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory)? {
        numbers.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u32>().ok()));
    }
    Ok(numbers)
}

/// The LUNs that a process uses, if it is trusted.
fn luns_of(pid: u32) -> io::Result<Vec<LunInUse>> {
    let mut luns = Vec::new();
    if !try_is_trusted_process(pid)? {
        return Ok(luns);
    }
    for fd in numbers_in(&format!("/proc/{pid}/fd"))? {
        match lun_at(pid, fd) {
            Err(e) if is_gone(&e) => {}
            lun => luns.extend(lun?),
        }
    }
    Ok(luns)
}

/// The LUN behind a file descriptor, if that holds a liveness lock.
fn lun_at(pid: u32, fd: u32) -> io::Result<Option<LunInUse>> {
    let link = PathBuf::from(format!("/proc/{pid}/fd/{fd}"));
    let path = match fs::read_link(&link) {
        Err(e) if e.raw_os_error() == Some(libc::ENAMETOOLONG) => link.clone(),
        path => path?,
    };
    // Skip sockets and pipes, which are numerous and have no such locks.
    if !path.is_absolute() {
        return Ok(None);
    }
    let info = fs::read(format!("/proc/{pid}/fdinfo/{fd}"))?;
    let info = String::from_utf8_lossy(&info);
    let Some(slot) = info.lines().find_map(slot_locked) else { return Ok(None) };
    let mut shared = info.lines().filter_map(|line| byte_locked(line, "READ"));
    let identity_byte = shared.find(|byte| *byte >= IDENTITY_BASE);
    Ok(Some(LunInUse { pid, link, path, slot, identity_byte }))
}

/// Parses the slot of a liveness lock. Readers of a copy, repair and `format` lock all slots at
/// once and do not count as hosts.
fn slot_locked(line: &str) -> Option<SlotNo> {
    let slot = byte_locked(line, "WRITE")?.checked_sub(ofd::LIVENESS_BASE)?;
    u32::try_from(slot).ok().filter(|slot| *slot < SLOT_COUNT_MAX).map(SlotNo)
}

/// Parses a lock of one byte in this mode from a line of `/proc/PID/fdinfo/FD`:
/// `lock: 1: OFDLCK ADVISORY WRITE -1 fe:00:1234 4611686018427387905 4611686018427387905`.
fn byte_locked(line: &str, wanted: &str) -> Option<u64> {
    let fields: Vec<&str> = line.strip_prefix("lock:")?.split_ascii_whitespace().collect();
    let [_, "OFDLCK", _, mode, _, _, start, end] = fields[..] else { return None };
    start.parse().ok().filter(|_| mode == wanted && start == end)
}

#[cfg(test)]
#[path = "duplicates_tests.rs"]
mod tests;
