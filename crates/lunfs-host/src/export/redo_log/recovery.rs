//! Locks and reads the redo logs of dead daemons.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use lunfs_format::Holder;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::header::{HEADER_LEN, Header};
use super::{Client, ENTRY_HEADER, ENTRY_TRAILER, Entry, FAILED, HALF, remove, seal};

/// Attempts to lock a log, which other daemons may hold briefly to inspect it.
const LOCK_TRIES: u32 = 10;
const LOCK_PAUSE: Duration = Duration::from_millis(1);

/// Opens and locks a log. `None` if a live daemon holds it.
fn lock(path: &Path, options: &OpenOptions) -> io::Result<Option<File>> {
    for _ in 0..LOCK_TRIES {
        let file = options.open(path)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Ok(None),
            locked => locked?,
        }
        // The previous owner may have removed it between `open` and `flock`.
        if file.metadata()?.nlink() > 0 {
            return Ok(Some(file));
        }
    }
    Ok(None)
}

/// Locks a dead daemon's log. `None` if there is no log or its daemon is alive.
pub fn lock_abandoned(path: &Path) -> io::Result<Option<File>> {
    match lock(path, File::options().read(true).write(true)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        log => log,
    }
}

/// The same with retries, for a client that would lose acknowledged writes if its log were missed.
fn lock_abandoned_with_retries(path: &Path) -> io::Result<Option<File>> {
    for _ in 0..LOCK_TRIES {
        match lock_abandoned(path)? {
            None if path.exists() => std::thread::sleep(LOCK_PAUSE),
            log => return Ok(log),
        }
    }
    Ok(None)
}

/// Creates a log or opens a dead daemon's, and locks it.
pub fn create_or_lock(path: &Path) -> io::Result<File> {
    let directory = path.parent().expect("a log path has a directory");
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let in_use = || io::Error::new(io::ErrorKind::WouldBlock, "another mount holds this log");
    lock(path, &options)?.ok_or_else(in_use)
}

/// The contents of a dead daemon's log, which stays locked against other mounts.
#[derive(Debug)]
pub struct DeadLog {
    pub header: Header,
    /// In sequence order.
    pub entries: Vec<Entry>,
    file: File,
    seal: u64,
    durable: u64,
}

impl DeadLog {
    /// Adds an incarnation that the next daemon may find as the disk's user.
    pub fn add_incarnation(&mut self, incarnation: Holder) {
        self.header.incarnations.retain(|it| *it != incarnation);
        self.header.incarnations.insert(0, incarnation);
    }

    pub fn write_header(&self) -> io::Result<()> {
        self.file.write_all_at(&self.header.encode(self.seal, self.durable), 0)
    }

    /// The locked log file, for reuse by this daemon.
    pub fn into_file(self) -> File {
        self.file
    }
}

/// Refuses a dead daemon's clients for their lifetime, because the file has changed since or is
/// older than their last flush. The caller has locked the log.
pub fn refuse_clients(log: &File) -> io::Result<()> {
    let Some(mut header) = read_header(log)? else { return Ok(()) };
    header.refused.append(&mut header.clients);
    // An overwrite allocates no memory, so this works even if `/run` is full.
    log.write_all_at(&header.encode(seal()?, u64::MAX), 0)?;
    log.set_len(HEADER_LEN)
}

/// Removes abandoned logs whose clients have all exited.
pub fn sweep(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Ok(Some(file)) = lock_abandoned(&entry.path()) else { continue };
        let is_waited_for = |header: &Header| header.all().any(Client::is_alive);
        if read_header(&file).is_ok_and(|header| !header.as_ref().is_some_and(is_waited_for)) {
            remove(&entry.path());
        }
    }
}

/// Whether a log other than `log` lists this client at the same socket.
pub fn had_another_file(directory: &Path, log: Option<&Path>, client: Client) -> bool {
    let others = fs::read_dir(directory).into_iter().flatten().flatten();
    others
        .map(|entry| entry.path())
        .filter(|path| Some(path.as_path()) != log)
        .any(|path| header_at(&path).is_some_and(|header| header.all().any(|it| *it == client)))
}

/// Whether the incarnation that last served the log's clients satisfies the predicate.
pub fn was_served_by(log: &File, predicate: impl Fn(Holder) -> bool) -> bool {
    let header = read_header(log).ok().flatten();
    header.and_then(|header| header.incarnations.last().copied()).is_some_and(predicate)
}

/// Reads a log's header without locking it.
pub fn header_at(path: &Path) -> Option<Header> {
    File::open(path).and_then(|log| read_header(&log)).ok()?
}

/// `None` if the header is incomplete or from another boot.
pub fn read_header(log: &File) -> io::Result<Option<Header>> {
    let mut head = vec![0; HEADER_LEN as usize];
    log.read_at(&mut head, 0)?;
    Ok(Header::decode(&head, seal()?).map(|(header, _)| header))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// Whether a dead daemon's log lists this client, as served or as refused.
pub fn dead_log_lists(path: &Path, client: Client) -> io::Result<bool> {
    let Some(log) = lock_abandoned_with_retries(path)? else { return Ok(false) };
    Ok(read_header(&log)?.is_some_and(|header| header.all().any(|it| it.is(Some(client)))))
}

/// Reads a dead daemon's log, if it has served this client.
pub fn read(path: &Path, client: Client) -> io::Result<Option<DeadLog>> {
    let Some(mut file) = lock_abandoned_with_retries(path)? else { return Ok(None) };
    // The daemon died while creating the log, or the machine has rebooted.
    let Some(header) = read_header(&file)? else { return Ok(None) };
    if !header.clients.iter().any(|it| it.is(Some(client))) {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let seal = seal()?;
    let Some((header, durable)) = Header::decode(&bytes, seal) else { return Ok(None) };
    let mut entries = Vec::new();
    for half in 0..2 {
        let from = (HEADER_LEN + half * HALF) as usize;
        let end = bytes.len().min(from + HALF as usize);
        entries.extend(decode_entries(bytes.get(from..end).unwrap_or_default(), seal));
    }
    entries.retain(|entry| entry.sequence >= durable && entry.kind & FAILED == 0);
    entries.sort_by_key(|entry| entry.sequence);
    Ok(Some(DeadLog { header, entries, file, seal, durable }))
}

/// The consecutive entries at the start of a half. Remains of older entries or a torn one follow.
fn decode_entries(half: &[u8], seal: u64) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    let mut rest = half;
    while let Some((entry, rest_after)) = decode_entry(rest, seal)
        && entries.last().is_none_or(|last| entry.sequence == last.sequence + 1)
    {
        entries.push(entry);
        rest = rest_after;
    }
    entries
}

fn decode_entry(bytes: &[u8], seal: u64) -> Option<(Entry, &[u8])> {
    let (before, rest_after) = bytes.split_at_checked(ENTRY_HEADER)?;
    let [sealed, kind, at, len] = [0, 8, 16, 24].map(|field| u64_at(before, field).unwrap_or(0));
    let data_len = if kind & !FAILED == 0 { usize::try_from(len).ok()? } else { 0 };
    let (data, rest_after) = rest_after.split_at_checked(data_len)?;
    let (after, rest_after) = rest_after.split_at_checked(ENTRY_TRAILER)?;
    let sequence = sealed ^ seal;
    let is_whole = sealed > 0 && kind & !FAILED <= 2 && after == sealed.to_le_bytes();
    is_whole.then(|| (Entry { sequence, kind, at, len, bytes: data.to_vec().into() }, rest_after))
}
