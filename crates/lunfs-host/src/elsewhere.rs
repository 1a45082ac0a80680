//! Volumes that other mounts of this machine use: is one of them on this disk, under another name,
//! or on a copy of it?
//!
//! ```text
//! liveness locks that processes hold -> the disks they lie on -> is it the same volume?
//!  -> the host's slot there, here, and there again
//!       unchanged there, and different here     two disks, one is a copy of the other
//!       it advances on both                     one disk under two names
//!       neither within three heartbeats         not known: taken for one disk
//! ```
//!
//! Of two disks the copy is the one whose slots name a process that uses the other one. If neither
//! does, since the original was mounted anew after it was copied, nobody can tell which is which.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use lunfs_format::{Heartbeat, HeartbeatState, SLOT_COUNT_MAX, SlotNo, VolumeId};

use crate::clock::boottime;
use crate::disk::{Access, FileKey, Source};
use crate::error::Result;
use crate::fence::{Inner, liveness_byte, lives};
use crate::heartbeats::Heartbeats;
use crate::identity::identity;
use crate::ofd;
use crate::users::processes;

/// How long a process may take from giving its liveness lock back to its end.
const END_MAX: Duration = Duration::from_secs(1);
/// How many heartbeats a host may miss before its disk is taken for this one.
const HEARTBEATS: u32 = 3;
/// Pause between two looks at a slot.
const LOOK: Duration = Duration::from_millis(20);
/// Pause between two looks at all processes.
const LOOK_AT_ALL: Duration = Duration::from_millis(200);
/// How long a disk of another mount may take to answer, beside the heartbeats that are awaited.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// How another mount of this machine is related to a source on which it has no liveness lock.
#[derive(Clone, Debug)]
pub enum Elsewhere {
    /// It uses the same disk under another name. Neither host would see the other, and each would
    /// take the other for dead.
    SameDisk(String),
    /// These hosts use the original, of which the source is a copy.
    Copied(Vec<Heartbeat>),
    /// It uses another disk with the same identity. Either may be the copy.
    Twin(String),
}

/// Looks for mounts of this machine that have the volume on `source`, but not through it.
pub fn hosts_elsewhere(source: &Arc<Source>) -> Result<Option<Elsewhere>> {
    // Whoever needs a volume there reports that there is none.
    let Some(here) = Heartbeats::of(source) else { return Ok(None) };
    let fence = Inner::new(Arc::clone(source), identity(false)?);
    let began = boottime();
    loop {
        let found = look(&here, &fence)?;
        // A host that was just killed or unmounted has its lock or its process a moment longer.
        let is_final = matches!(found, None | Some(Elsewhere::Copied(_)));
        if is_final || boottime().since(began) > END_MAX {
            return Ok(found);
        }
        std::thread::sleep(LOOK_AT_ALL);
    }
}

/// The identity of the volume on a disk. `None`: there is none, or it does not answer.
pub(crate) fn identity_at(disk: &Path) -> Option<VolumeId> {
    let disk = disk.to_owned();
    within(ANSWER_MAX, move || Some(heartbeats_at(&disk)?.superblock().identity))
}

/// Names a disk with the identity of the volume on `source` that another mount has just now.
pub(crate) fn other_disk_in_use(source: &Arc<Source>) -> Option<String> {
    let here = Heartbeats::of(source)?;
    let (ours, key) = (here.superblock().identity, source.file_key().ok()?);
    let has_it = |disk: &DiskInUse| identity_at(&disk.link) == Some(ours);
    let other = disks_in_use(key).into_iter().find(has_it)?;
    Some(format!(
        "{} has the same volume identity, and was mounted here at the same moment; nothing was \
         changed. Mount again, which tells what to do",
        other.path.display()
    ))
}

fn look(here: &Heartbeats, fence: &Inner) -> Result<Option<Elsewhere>> {
    let disks = disks_in_use(here.source().file_key()?);
    let neighbours: Vec<Neighbour> = disks.iter().filter_map(|disk| examine(disk, here)).collect();
    let is_hidden = |heartbeat: &Heartbeat| {
        heartbeat.state != HeartbeatState::Free
            && fence.check_kin(heartbeat).is_ok()
            && lives(heartbeat)
            && matches!(fence.is_marked(heartbeat.slot), Ok(false))
    };
    Ok(judge(&neighbours, here.read_all().into_iter().filter(is_hidden).collect()))
}

/// `hidden`: hosts in the slots here whose processes live, without a lock here.
fn judge(neighbours: &[Neighbour], hidden: Vec<Heartbeat>) -> Option<Elsewhere> {
    if let Some(same) = neighbours.iter().find(|it| !it.is_other_disk) {
        return Some(Elsewhere::SameDisk(format!("the same disk as {}", same.shown())));
    }
    let uses_original =
        |heartbeat: &Heartbeat| neighbours.iter().any(|it| it.host.run == heartbeat.run);
    if let Some(Heartbeat { name, pid, .. }) =
        hidden.iter().find(|heartbeat| !uses_original(heartbeat))
    {
        return Some(Elsewhere::SameDisk(format!(
            "the same disk as another device, which {name:?} (process {pid}) has mounted"
        )));
    }
    if !hidden.is_empty() {
        return Some(Elsewhere::Copied(hidden));
    }
    let twin = neighbours.iter().find(|it| it.has_same_identity)?;
    Some(Elsewhere::Twin(twin.shown()))
}

/// A mount of the same volume, seen from the source in question.
struct Neighbour {
    path: PathBuf,
    pid: u32,
    host: Heartbeat,
    /// It is proven that it uses another disk.
    is_other_disk: bool,
    has_same_identity: bool,
}

impl Neighbour {
    fn shown(&self) -> String {
        let (path, name, pid) = (self.path.display(), &self.host.name, self.pid);
        format!("{path}, which {name:?} (process {pid}) has mounted")
    }
}

/// `None`: it is another volume, or is not mounted any more. Or its storage hangs: that must keep
/// nobody from other volumes, and what the slots here say of its host still counts.
fn examine(disk: &DiskInUse, here: &Heartbeats) -> Option<Neighbour> {
    let timing = here.superblock().timing;
    let patience = Duration::from_millis(timing.heartbeat_ms.into()) * HEARTBEATS;
    let (disk, here) = (disk.clone(), here.clone());
    within(patience + ANSWER_MAX, move || {
        let there = heartbeats_at(&disk.link)?;
        let (ours, theirs) = (here.superblock(), there.superblock());
        if ours.volume != theirs.volume {
            return None;
        }
        let has_same_identity = ours.identity == theirs.identity;
        let is_other_disk =
            !has_same_identity || are_two_disks(&there, &here, disk.slot, patience)?;
        let (host, DiskInUse { path, pid, .. }) = (there.read(disk.slot)?, disk);
        Some(Neighbour { path, pid, host, is_other_disk, has_same_identity })
    })
}

fn heartbeats_at(link: &Path) -> Option<Heartbeats> {
    Heartbeats::of(&Arc::new(Source::open(link, Access::ReadOnly).ok()?))
}

/// Compares the slot of a host that is mounted `there`. `None`: it has ended.
fn are_two_disks(
    there: &Heartbeats,
    here: &Heartbeats,
    slot: SlotNo,
    patience: Duration,
) -> Option<bool> {
    let (first, began) = (there.read(slot), boottime());
    while boottime().since(began) <= patience {
        if !ofd::held_alone(&**there.source(), liveness_byte(slot)).unwrap_or(true) {
            return None;
        }
        let (before, copy, after) = (there.read(slot), here.read(slot), there.read(slot));
        if before.is_some() && before == after {
            if before != copy {
                return Some(true);
            }
            if before != first {
                return Some(false);
            }
        }
        std::thread::sleep(LOOK);
    }
    Some(false)
}

/// The answer of `job`, unless a disk that hangs keeps it: then its thread ends with the program.
fn within<T: Send + 'static>(
    limit: Duration,
    job: impl FnOnce() -> Option<T> + Send + 'static,
) -> Option<T> {
    let (say, said) = channel();
    std::thread::spawn(move || say.send(job()));
    said.recv_timeout(limit).ok()?
}

// ---- liveness locks of this machine ----------------------------------------------------------

/// A disk with the liveness lock of a host.
#[derive(Clone)]
struct DiskInUse {
    pid: u32,
    /// Leads to the open file, whatever has its name by now.
    link: PathBuf,
    path: PathBuf,
    slot: SlotNo,
}

/// Those on other files and devices than `but`, as far as this program sees the processes.
fn disks_in_use(but: FileKey) -> Vec<DiskInUse> {
    let is_other = |disk: &DiskInUse| {
        fs::metadata(&disk.link).is_ok_and(|about| FileKey::of(about.dev(), about.ino()) != but)
    };
    processes().flat_map(disks_of).filter(is_other).collect()
}

fn disks_of(pid: u32) -> Vec<DiskInUse> {
    let dir = PathBuf::from(format!("/proc/{pid}"));
    // Processes come and go meanwhile: what cannot be read is not there.
    let files = fs::read_dir(dir.join("fd")).into_iter().flatten().filter_map(Result::ok);
    let disk = |file: fs::DirEntry| {
        let path = fs::read_link(file.path()).ok()?;
        // Sockets, pipes and the like, of which there are many, have none.
        let about = path.is_absolute().then(|| dir.join("fdinfo").join(file.file_name()))?;
        let slot = fs::read_to_string(about).ok()?.lines().find_map(slot_locked)?;
        Some(DiskInUse { pid, link: file.path(), path, slot })
    };
    files.filter_map(disk).collect()
}

/// The slot whose liveness lock a line of `/proc/PID/fdinfo/FD` shows:
/// `lock: 1: OFDLCK ADVISORY WRITE -1 fe:00:1234 4611686018427387905 4611686018427387905`.
///
/// Readers of a copy share the locks of all slots, and a repair or `format` has all of them: those
/// are no hosts.
fn slot_locked(line: &str) -> Option<SlotNo> {
    let fields: Vec<&str> = line.strip_prefix("lock:")?.split_ascii_whitespace().collect();
    let [_, "OFDLCK", _, "WRITE", _, _, start, end] = fields[..] else { return None };
    let slot = start.parse::<u64>().ok()?.checked_sub(ofd::LIVENESS_BASE)?;
    let slot = u32::try_from(slot).ok().filter(|slot| start == end && *slot < SLOT_COUNT_MAX)?;
    Some(SlotNo(slot))
}

#[cfg(test)]
#[path = "elsewhere_tests.rs"]
mod tests;
