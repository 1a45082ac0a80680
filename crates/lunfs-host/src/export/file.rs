//! A file of the volume as a disk: what every protocol of exports needs, and no protocol.
//!
//! What is exported is the file as it is, or a snapshot of a disk, which never changes.
//!
//! Invariants:
//! - The volume is never asked to copy more at once than the kernel asks for (`PIECE`): a longer
//!   read or write is made of pieces, one after the other, and is not one step for others.
//! - What lies behind the end of a file that was cut is an error, not zeroes.
//! - A snapshot is known by its origin: another one that gets its name later is not read.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::{
    Access, Error, Fallocate, FileId, Kind, Moment, Result, Seek, SnapshotStatus, Transfer, Volume,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::sync::Notify;

use super::unflushed::{Change, Unflushed};
use crate::disk::Source;

mod noted;

pub use noted::is_restored;

/// Bytes of one read or write of the volume, as FUSE has them.
const PIECE: u64 = 1 << 20;
/// Bytes of one transfer: what the largest requests of guests have, and a little more.
pub const TRANSFER_MAX: u32 = 2 << 20;
/// What the volume reads and writes as a whole: a grain of a file.
pub const GRAIN: u64 = 4096;
/// How often who waits for lost connections looks again.
const PAST_PAUSE: Duration = Duration::from_millis(10);

/// A run of bytes of which the same is true.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    pub len: u64,
    /// What was asked for: it has data, or it may have changed.
    pub holds: bool,
}

/// An open file of the volume; closed when dropped.
pub struct ExportedFile {
    pub(super) volume: Rc<Volume>,
    pub(super) id: FileId,
    snapshot: Option<SnapshotStatus>,
    /// The snapshot since which changes are told.
    since: Option<SnapshotStatus>,
    /// The last part of its name when it was exported.
    pub name: String,
    pub read_only: bool,
    pub past: Past,
    pub ways: Rc<Ways>,
    /// Where transfers go; `None`: there are none.
    pub disk: Option<Arc<Source>>,
    /// If clients may write.
    pub unflushed: Option<Rc<Unflushed>>,
    /// By what a machine tells it from its other disks.
    pub serial: String,
    /// Clients' writes to its first and last sector are looked at (`raw`).
    pub is_probed: Cell<bool>,
    /// Its size, as clients were last told.
    pub(super) end: Cell<u64>,
    /// The number under which it has image locks.
    pub locked: Cell<Option<u64>>,
}

/// How many reads and writes of clients went which way.
#[derive(Debug, Default)]
pub struct Ways {
    /// Straight between the disk and a guest's memory.
    pub moved: Cell<u64>,
    /// Through copies of their bytes.
    pub copied: Cell<u64>,
}

impl Ways {
    pub fn note_moved(&self) {
        self.moved.set(self.moved.get() + 1);
    }

    fn note_copied(&self) {
        self.copied.set(self.copied.get() + 1);
    }
}

/// Connections of an export. Who lost one asks again on the next, and must not be overtaken by what
/// it asked before: neither by what is under way, nor by what nobody has read yet.
#[derive(Default)]
pub struct Past {
    /// Sockets of those that are served.
    open: RefCell<Vec<Rc<OwnedFd>>>,
    /// Lost ones of which something is under way.
    lost: Cell<usize>,
    ended: Notify,
}

impl Past {
    /// A connection begins.
    pub fn enter(&self, socket: impl AsFd) -> io::Result<Rc<OwnedFd>> {
        let socket = Rc::new(socket.as_fd().try_clone_to_owned()?);
        self.open.borrow_mut().push(Rc::clone(&socket));
        Ok(socket)
    }

    /// It has ended; `drained` ends when nothing of it is under way.
    pub async fn take_in(&self, socket: Rc<OwnedFd>, drained: impl Future<Output = ()>) {
        self.lost.set(self.lost.get() + 1);
        self.open.borrow_mut().retain(|other| !Rc::ptr_eq(other, &socket));
        drop(socket);
        drained.await;
        self.lost.set(self.lost.get() - 1);
        self.ended.notify_waiters();
    }

    /// Ends when a request of this connection may begin. `false`: its client has hung up, and asks
    /// for the same elsewhere, perhaps: nothing more of it begins.
    pub async fn may_begin(&self, socket: &Rc<OwnedFd>) -> bool {
        loop {
            let ended = self.ended.notified();
            let gone = self.hung_up();
            if gone.iter().any(|it| Rc::ptr_eq(it, socket)) {
                return false;
            }
            if self.lost.get() == 0 && gone.is_empty() {
                return true;
            }
            // Our own client may hang up meanwhile, and somebody else wait for us.
            drop(tokio::time::timeout(PAST_PAUSE, ended).await);
        }
    }

    /// Those that will hear no answer.
    fn hung_up(&self) -> Vec<Rc<OwnedFd>> {
        let open = self.open.borrow();
        let mut polled: Vec<_> =
            open.iter().map(|it| PollFd::new(it, PollFlags::empty())).collect();
        if !matches!(poll(&mut polled, Some(&Timespec::default())), Ok(1..)) {
            return Vec::new();
        }
        let gone = polled.iter().map(|it| !it.revents().is_empty());
        open.iter().zip(gone).filter(|(_, is)| *is).map(|(it, _)| Rc::clone(it)).collect()
    }
}

impl ExportedFile {
    pub async fn open(
        volume: &Rc<Volume>,
        id: FileId,
        name: String,
        read_only: bool,
    ) -> Result<ExportedFile> {
        volume.open(id, access(read_only)).await?;
        if !read_only {
            volume.begin_uncached_writes(id).await;
        }
        Ok(ExportedFile::new(volume, id, name, read_only))
    }

    /// A snapshot of a disk. The disk is not open because of it: other hosts may use it, and delete
    /// it, which ends the snapshot.
    pub async fn open_snapshot(volume: &Rc<Volume>, disk: FileId, name: &str) -> Result<Self> {
        let snapshot = Some(snapshot_named(volume, disk, name).await?);
        let mut file = ExportedFile::new(volume, disk, name.to_owned(), true);
        file.snapshot = snapshot;
        Ok(file)
    }

    fn new(volume: &Rc<Volume>, id: FileId, name: String, read_only: bool) -> ExportedFile {
        ExportedFile {
            volume: Rc::clone(volume),
            id,
            snapshot: None,
            since: None,
            name,
            read_only,
            past: Past::default(),
            ways: Rc::default(),
            disk: None,
            unflushed: None,
            serial: String::new(),
            is_probed: Cell::new(false),
            end: Cell::new(0),
            locked: Cell::new(None),
        }
    }

    /// The snapshot that it is, if it is one.
    pub fn snapshot(&self) -> Option<&SnapshotStatus> {
        self.snapshot.as_ref()
    }

    /// Has it tell what may have changed since a snapshot of the same disk.
    pub async fn compare_with(&mut self, name: &str) -> Result<()> {
        self.since = Some(snapshot_named(&self.volume, self.id, name).await?);
        Ok(())
    }

    /// The name of that snapshot.
    pub fn since(&self) -> Option<&str> {
        self.since.as_ref().and_then(|found| std::str::from_utf8(&found.name).ok())
    }

    pub async fn size(&self) -> Result<u64> {
        let size = match &self.snapshot {
            Some(snapshot) => snapshot.size,
            None => self.volume.getattr(self.id).await?.size,
        };
        self.end.set(size);
        Ok(size)
    }

    /// Leave to move the bytes of a range between the disk and somebody's memory. `None`: it takes
    /// `read` or `write`.
    pub async fn transfer(&self, at: u64, len: u32, is_write: bool) -> Result<Option<Transfer>> {
        let notes = self.unflushed.as_ref().filter(|_| is_write);
        let is_noted = || notes.is_some_and(|notes| notes.covers(at, len.into()));
        if is_noted() || (is_write && self.may_become_image(at, len.into())) {
            return Ok(None);
        }
        let Some(disk) = self.disk.as_ref().filter(|_| self.snapshot.is_none()) else {
            return Ok(None);
        };
        self.see_mappings(at, len.into()).await;
        let transfer = match is_write {
            true => self.volume.transfer_to(self.id, at, len.into()).await?,
            false => self.volume.transfer_from(self.id, at, len.into()).await?,
        };
        // Until a flush nobody but this program knows of a new place: such a write has to be noted.
        // So has one where a note was made meanwhile, which would later be put over it.
        let transfer = transfer.filter(|_| !is_noted());
        // Of a corrupt address the volume will say what is wrong; an image would grow there.
        let size = disk.capabilities().size;
        let is_inside = |at: u64, len| at.checked_add(len).is_some_and(|end| end <= size);
        Ok(transfer.filter(|transfer| {
            transfer.pieces.iter().all(|piece| piece.at.is_none_or(|at| is_inside(at, piece.len)))
        }))
    }

    /// All of a range, in pieces.
    pub async fn read(&self, at: u64, len: u32) -> Result<Vec<Vec<u8>>> {
        self.ways.note_copied();
        self.see_mappings(at, len.into()).await;
        let mut read = Vec::new();
        for (at, len) in pieces(at, len) {
            let piece = match &self.snapshot {
                Some(found) => self.volume.read_snapshot(self.id, &found.name, at, len).await?,
                None => self.volume.read(self.id, at, len).await?,
            };
            if piece.len() < len {
                return Err(self.cut());
            }
            read.push(piece);
        }
        self.must_be_the_same().await?;
        Ok(read)
    }

    /// Brings what programs of this host stored through mappings to the file. While clients may
    /// write, no program can (`begin_uncached_writes`).
    async fn see_mappings(&self, at: u64, len: u64) {
        if self.read_only && self.snapshot.is_none() {
            self.volume.flush_pages(self.id, at, len).await;
        }
    }

    /// A layer gets a name once: if the name is still that of our snapshot, it was while we read.
    async fn must_be_the_same(&self) -> Result<()> {
        let Some(ours) = &self.snapshot else { return Ok(()) };
        match find_snapshot(&self.volume, self.id, &ours.name).await? {
            Some(found) if found.origin == ours.origin => Ok(()),
            _ => Err(Error::new(Kind::Stale, format!("the snapshot \"{}\" is gone", self.name))),
        }
    }

    /// Writes pieces that lie one behind the other from `at`.
    pub async fn write(&self, mut at: u64, pieces: Vec<Vec<u8>>) -> Result<()> {
        self.ways.note_copied();
        for piece in pieces {
            self.stay_raw(at, &piece).await?;
            let (from, len) = (at, piece.len() as u64);
            let note = self.note(Change::Write { at, bytes: &piece }).await;
            self.noted(note, (at, len), self.volume.write_inside(self.id, from, piece)).await?;
            at += len;
        }
        Ok(())
    }

    /// The range reads zero, and its space is given back where that is possible.
    pub async fn punch(&self, at: u64, len: u64) -> Result<()> {
        let note = self.note(Change::Zero { at, len, in_place: false }).await;
        self.noted(note, (at, len), self.zero(at, len, false)).await
    }

    /// The range reads zero and has its place: a later write there does not lack space.
    pub async fn zero_in_place(&self, at: u64, len: u64) -> Result<()> {
        let note = self.note(Change::Zero { at, len, in_place: true }).await;
        self.noted(note, (at, len), self.zero(at, len, true)).await
    }

    async fn zero(&self, at: u64, len: u64, in_place: bool) -> Result<()> {
        if !in_place {
            return self.volume.fallocate(self.id, at, len, Fallocate::PunchHole).await;
        }
        self.volume.fallocate(self.id, at, len, Fallocate::ZeroRange { keep_size: true }).await?;
        self.volume.fallocate(self.id, at, len, Fallocate::Allocate { keep_size: true }).await
    }

    /// What lies from `at`, in at most about `count_max` runs; at least one, at most `len` bytes.
    pub async fn extents(&self, at: u64, len: u64, count_max: usize) -> Result<Vec<Extent>> {
        let end = at + len;
        let mut extents = Extents { at, list: Vec::new() };
        if let Some(found) = &self.snapshot {
            let moment = Moment { disk: self.id, snapshot: Some(&found.name) };
            let (mut next, wanted) = (at, [found.origin]);
            while extents.at < end && extents.list.len() < count_max {
                let page = self.volume.map(moment, next).await?;
                must_be(&page.origins, &wanted, &self.name)?;
                for run in page.runs {
                    let has_data = run.said.is_some_and(|said| said.place.is_some());
                    extents.reach((run.at + run.len).min(end), has_data);
                }
                next = page.next.unwrap_or(end);
            }
            return Ok(extents.list);
        }
        self.see_mappings(at, len).await;
        while extents.at < end && extents.list.len() < count_max {
            let from = extents.at;
            let Some(data) = self.seek((from, end), Seek::Data).await? else {
                let size = self.size().await?;
                if size <= from && extents.list.is_empty() {
                    return Err(self.cut());
                }
                extents.reach(end.min(size), false);
                break;
            };
            extents.reach(data.min(end), false);
            if data < end {
                // Somebody may have punched it since: the hole may begin right there.
                let hole = self.seek((data, end), Seek::Hole).await?.unwrap_or(end);
                extents.reach(hole.min(end).max(data + 1), true);
            }
        }
        Ok(extents.list)
    }

    /// What may have changed since the snapshot with which it is compared, as `extents`.
    pub async fn changes(&self, at: u64, len: u64, count_max: usize) -> Result<Vec<Extent>> {
        let since = self.since.as_ref().ok_or(Kind::Invalid)?;
        let name = self.snapshot.as_ref().map(|found| found.name.as_slice());
        let moment = Moment { disk: self.id, snapshot: name };
        let wanted: Vec<_> =
            self.snapshot.iter().chain(&self.since).map(|found| found.origin).collect();
        let (end, mut next) = (at + len, at);
        let mut extents = Extents { at, list: Vec::new() };
        while extents.at < end && extents.list.len() < count_max {
            let page = self.volume.changes((self.id, &since.name), moment, next).await?;
            must_be(&page.origins, &wanted, &String::from_utf8_lossy(&since.name))?;
            for run in page.runs {
                extents.reach(run.at.min(end), false);
                extents.reach((run.at + run.len).min(end), true);
            }
            next = page.next.unwrap_or(end);
            extents.reach(next.min(end), false);
        }
        Ok(extents.list)
    }

    /// `None`: the file has none of it from there on.
    async fn seek(&self, range: (u64, u64), what: Seek) -> Result<Option<u64>> {
        match self.volume.seek_before(self.id, range, what).await {
            Err(e) if e.kind == Kind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    fn cut(&self) -> Error {
        Error::new(Kind::Io, format!("{} was cut while it is exported", self.name))
    }
}

impl Drop for ExportedFile {
    fn drop(&mut self) {
        self.rest();
        if let Some(export) = self.locked.get() {
            // It has ended while requests were under way, or could not begin.
            self.volume.unlock_image_soon(self.id, export);
        }
        if self.snapshot.is_none() {
            if !self.read_only {
                self.volume.end_uncached_writes(self.id);
            }
            self.volume.close(self.id, access(self.read_only));
        }
    }
}

fn access(read_only: bool) -> Access {
    if read_only { Access::Read } else { Access::Write }
}

/// Another snapshot may have got the name of ours.
fn must_be(found: &[FileId], wanted: &[FileId], name: &str) -> Result<()> {
    match found == wanted {
        true => Ok(()),
        false => Err(Error::new(Kind::Stale, format!("the snapshot \"{name}\" is gone"))),
    }
}

async fn snapshot_named(volume: &Volume, disk: FileId, name: &str) -> Result<SnapshotStatus> {
    let found = find_snapshot(volume, disk, name.as_bytes()).await?;
    let missing = || Error::new(Kind::NotFound, format!("the disk has no snapshot \"{name}\""));
    found.ok_or_else(missing)
}

async fn find_snapshot(
    volume: &Volume,
    disk: FileId,
    name: &[u8],
) -> Result<Option<SnapshotStatus>> {
    let all = volume.snapshots(disk).await?;
    Ok(all.into_iter().find(|found| found.name == name))
}

/// Runs that follow each other.
struct Extents {
    at: u64,
    list: Vec<Extent>,
}

impl Extents {
    fn reach(&mut self, to: u64, holds: bool) {
        if to <= self.at {
            return;
        }
        let len = to - self.at;
        self.at = to;
        match self.list.last_mut() {
            Some(last) if last.holds == holds => last.len += len,
            _ => self.list.push(Extent { len, holds }),
        }
    }
}

/// The parts of a range that the volume is asked for: they end at multiples of `PIECE`.
pub fn pieces(at: u64, len: u32) -> impl Iterator<Item = (u64, usize)> {
    let end = at.saturating_add(len.into());
    let mut next = at;
    std::iter::from_fn(move || {
        let from = next;
        next = end.min((from / PIECE + 1).saturating_mul(PIECE));
        let len = usize::try_from(next - from).expect("a piece fits the address space");
        (from < end).then_some((from, len))
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn pieces_cover_a_range_and_end_at_their_multiples() {
        let all = |at, len| pieces(at, len).collect::<Vec<_>>();
        assert_eq!(all(5, 0), []);
        // Clients may ask for any place.
        assert_eq!(all(u64::MAX - 9, 0), []);
        assert_eq!(all(u64::MAX - 9, 20), [(u64::MAX - 9, 9)]);
        assert_eq!(all(5, 7), [(5, 7)]);
        assert_eq!(all(PIECE - 1, 2), [(PIECE - 1, 1), (PIECE, 1)]);
        assert_eq!(all(0, 3 << 20).len(), 3);
        assert_eq!(all(1, 32 << 20).len(), 33);
        let far = (1 << 56) - 10;
        assert_eq!(all(far, 10), [(far, 10)]);
    }

    /// A machine lost its connection with a write in the socket that nobody had read, and wrote
    /// there again on the next one: then the old write came.
    #[tokio::test]
    async fn a_request_of_a_lost_connection_never_comes_after_those_of_the_next_one() {
        let past = Past::default();
        let ((old, client), (new, _next)) =
            (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
        let (old, new) = (past.enter(&old).unwrap(), past.enter(&new).unwrap());
        assert!(past.may_begin(&old).await && past.may_begin(&new).await, "side by side");
        drop(client);
        let mut next = Box::pin(past.may_begin(&new));
        assert!(
            next.as_mut().now_or_never().is_none(),
            "something of the old one may be under way"
        );
        assert!(!past.may_begin(&old).await, "nobody hears the answer");
        let drained = Notify::new();
        let mut lost = Box::pin(past.take_in(old, drained.notified()));
        assert!(lost.as_mut().now_or_never().is_none() && next.as_mut().now_or_never().is_none());
        drained.notify_one();
        lost.await;
        assert!(next.await);
    }

    #[test]
    fn runs_follow_each_other_and_none_is_empty() {
        let mut extents = Extents { at: 10, list: Vec::new() };
        extents.reach(10, false);
        extents.reach(14, true);
        extents.reach(12, false);
        extents.reach(18, false);
        extents.reach(20, false);
        let hole = Extent { len: 6, holds: false };
        assert_eq!(extents.list, [Extent { len: 4, holds: true }, hole], "those that say the same");
    }
}
