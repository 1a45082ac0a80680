//! This machine for the core's export rules: processes in `/proc`, and redo logs in `/run`.
//!
//! A log is locked with `flock`, which ends with its daemon.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::export::machine::{Client, LogFile, LogLayout, Machine, Open};
use lunfs_core::{Error, Kind, Result};
use lunfs_rules::loop_client;
use lunfs_sys::loop_device::AttachedLoop;
use lunfs_sys::process::{is_exiting, process_name};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::geteuid;
use tokio::net::UnixStream;

use super::log_file::{LAYOUT, Log};
use crate::sys::identity::{boot_id, open_process, process_start, thread_group};

/// The directory of the redo logs. It is in memory and shared by all daemons of one boot.
pub const REDO_LOGS: &str = "/run/lunfs/unflushed";
/// Attempts to lock a log, which other daemons may hold briefly to inspect it.
const LOCK_TRIES: u32 = 10;
const LOCK_PAUSE: Duration = Duration::from_millis(1);

pub struct HostMachine {
    /// Of the redo logs.
    pub directory: PathBuf,
    pub failed_flushes: u64,
}

/// A daemon works without the logs of another user, and without that user's directory. The listings
/// refuse the clients of that user's daemons.
fn means_no_log(path: &Path, error: &io::Error) -> bool {
    let is_ours = |file: fs::Metadata| file.uid() == geteuid().as_raw();
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => true,
        io::ErrorKind::PermissionDenied => !fs::metadata(path).is_ok_and(is_ours),
        _ => false,
    }
}

impl Machine for HostMachine {
    fn boot_id(&self) -> io::Result<[u8; 16]> {
        boot_id().map_err(io::Error::other)
    }

    fn is_alive(&self, client: &Client) -> bool {
        is_alive(client)
    }

    fn process_name(&self, pid: u64) -> Option<String> {
        process_name(pid)
    }

    fn failed_flushes(&self) -> u64 {
        self.failed_flushes
    }

    fn log_layout(&self) -> LogLayout {
        LAYOUT
    }

    fn logs(&self) -> io::Result<Vec<PathBuf>> {
        let entries = match fs::read_dir(&self.directory) {
            Err(e) if means_no_log(&self.directory, &e) => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut logs = Vec::new();
        for entry in entries {
            let entry = entry?;
            logs.extend(entry.file_type()?.is_file().then(|| entry.path()));
        }
        Ok(logs)
    }

    fn open_log(&self, path: &Path, how: Open) -> io::Result<Option<Arc<dyn LogFile>>> {
        let mut options = File::options();
        options.read(true).write(true);
        let opened = match how {
            Open::Unlocked => File::open(path).map(Some),
            Open::Locked => lock(path, &options),
            Open::LockedWithRetries => lock_with_retries(path, &options),
            Open::Created => {
                DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
                lock(path, options.create(true).truncate(false).mode(0o600))
            }
        };
        match opened {
            Err(e) if means_no_log(path, &e) && how != Open::Created => Ok(None),
            opened => Ok(opened?.map(|file| Arc::new(Log::new(file)) as _)),
        }
    }

    fn remove_log(&self, path: &Path) -> io::Result<()> {
        match fs::remove_file(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

/// Whether the process of a client still runs, or its loop device is still attached.
pub fn is_alive(client: &Client) -> bool {
    if let Some(device) = loop_device_of(client) {
        return !device.has_ended();
    }
    match open_process(u32::try_from(client.pid).unwrap_or(0), client.start) {
        Ok(process) => process.is_some(),
        Err(e) => !is_invisible(&e),
    }
}

/// Whether a client is unknown, has ended or is about to.
pub fn is_leaving(client: Option<Client>) -> bool {
    client.is_none_or(|client| match loop_device_of(&client) {
        Some(device) => device.has_ended(),
        None => !is_alive(&client) || is_exiting(client.pid.try_into().unwrap_or(0)),
    })
}

/// The loop device that a client is, if it is no process.
pub fn loop_device_of(client: &Client) -> Option<AttachedLoop> {
    Some(AttachedLoop { number: loop_client::device_of(client.pid)?, sequence: client.start })
}

/// A loop device as a client of the file export at `path`.
pub fn client_of_loop_device(number: u32, path: &Path) -> io::Result<Client> {
    let pid = loop_client::pid_of(number).ok_or(io::ErrorKind::NotFound)?;
    let start = AttachedLoop::current(number)?.sequence;
    Ok(Client { pid: pid.into(), start, socket: hash_path(path.as_os_str().as_bytes()) })
}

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

fn lock_with_retries(path: &Path, options: &OpenOptions) -> io::Result<Option<File>> {
    for _ in 0..LOCK_TRIES {
        match lock(path, options)? {
            None => std::thread::sleep(LOCK_PAUSE),
            log => return Ok(log),
        }
    }
    Ok(None)
}

/// `None` if this daemon cannot see the peer process. Such a client gets no replay.
pub fn client_of(stream: &UnixStream) -> Result<Option<Client>> {
    identified(|| {
        let pid = stream.peer_cred()?.pid().and_then(|pid| u32::try_from(pid).ok());
        let address = stream.local_addr()?;
        client(pid, address.as_pathname().unwrap_or(Path::new("")))
    })
}

/// The same for a thread that opens the file export at `path`.
pub fn client_of_thread(thread: u32, path: &Path) -> Result<Option<Client>> {
    identified(|| client(thread_group(thread)?, path))
}

fn client(pid: Option<u32>, socket: &Path) -> io::Result<Option<Client>> {
    let Some(pid) = pid else { return Ok(None) };
    let socket = hash_path(socket.as_os_str().as_bytes());
    Ok(process_start(pid)?.map(|start| Client { pid: pid.into(), start, socket }))
}

fn identified(identify: impl FnOnce() -> io::Result<Option<Client>>) -> Result<Option<Client>> {
    identify().or_else(|error| {
        let why = format!("cannot identify its process: {error}; nothing is lost: try again");
        if is_invisible(&error) { Ok(None) } else { Err(Error::new(Kind::Io, why)) }
    })
}

/// Whether a process has exited, is in another PID namespace, or is hidden from this user.
fn is_invisible(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH | libc::EPERM | libc::EACCES))
}

/// FNV-1a, which must stay the same in all versions.
fn hash_path(name: &[u8]) -> u64 {
    let mixed = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    name.iter().fold(0xcbf2_9ce4_8422_2325, mixed)
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use lunfs_core::env::Instant;
    use lunfs_core::export::redo_log::{Change, LogLocation, RedoLog, sweep};
    use lunfs_format::{Holder, Incarnation, SlotNo};
    use lunfs_needs::test_needs;

    use super::*;
    use crate::scratch::{NOBODY, as_nobody, block_on, without_descriptors};

    /// A log in a directory of its own, whose client is this process.
    struct Fixture(LogLocation, Client);

    impl Fixture {
        fn new() -> Fixture {
            let unique = u64::from_le_bytes(lunfs_sys::random_bytes());
            let directory = Path::new("/dev/shm").join(format!("lunfs-unflushed-{unique:016x}"));
            let (path, pid) = (directory.join("f"), std::process::id());
            let machine = Rc::new(HostMachine { directory, failed_flushes: 0 });
            let start = process_start(pid).unwrap().unwrap();
            Fixture(LogLocation { machine, path }, Client { pid: pid.into(), start, socket: 1 })
        }

        fn serving(&self, client: Client) -> Rc<RedoLog> {
            let log = Rc::new(RedoLog::new(self.0.clone()));
            log.join(Some(client), None, Holder { slot: SlotNo(3), incarnation: Incarnation(5) });
            log.arm(u64::MAX);
            log
        }

        /// `None`: no dead daemon has served the client.
        fn replayed(&self) -> Option<Vec<u64>> {
            let dead = RedoLog::new(self.0.clone()).lock_dead_log(Some(self.1)).unwrap()?;
            Some(dead.changes.iter().map(|change| change.range().0).collect())
        }

        fn memory(&self) -> u64 {
            fs::metadata(&self.0.path).unwrap().blocks() * 512
        }
    }

    impl Drop for Fixture {
        fn drop(&mut self) {
            drop(fs::remove_dir_all(self.0.path.parent().unwrap()));
        }
    }

    /// Returns `false` if the log is full.
    fn write(log: &RedoLog, at: u64, len: usize) -> bool {
        let change = Change::Write { at, bytes: vec![1; len].into() };
        log.begin(&change).unwrap().is_some_and(lunfs_core::LogEntry::publish)
    }

    #[test]
    fn a_log_keeps_its_memory_after_a_flush_until_it_is_idle() {
        let fixture = Fixture::new();
        let (log, after) = (fixture.serving(fixture.1), |s| Instant(0) + Duration::from_secs(s));
        while write(&log, 0, 1 << 20) {}
        log.flushed(log.start_flush(), None).expect("flushed");
        log.trim(after(10));
        assert!(write(&log, 4096, 1 << 20) && fixture.memory() > 128 << 20);
        log.trim(after(20));
        assert!(fixture.memory() < 5 << 20, "one segment has an entry");
        log.flushed(log.start_flush(), None).expect("flushed");
        log.trim(after(30));
        assert_eq!(fixture.memory(), 4096, "the header");
        assert!(write(&log, 1, 10) && write(&log, 2, 1 << 20));
        drop(log);
        assert_eq!(fixture.replayed(), Some(vec![1, 2]));
    }

    #[test]
    fn a_log_is_locked_while_its_daemon_lives_and_kept_while_its_client_does() {
        let fixture = Fixture::new();
        let log = fixture.serving(Client { start: 1, ..fixture.1 });
        sweep(&fixture.0.machine);
        assert!(fixture.0.path.exists(), "a live daemon may get new clients");
        drop(log);
        sweep(&fixture.0.machine);
        assert!(!fixture.0.path.exists(), "its client has exited");
        let log = fixture.serving(fixture.1);
        assert_eq!(fixture.replayed(), None, "its daemon lives");
        drop(log);
        sweep(&fixture.0.machine);
        assert_eq!(fixture.replayed(), Some(Vec::new()));
    }

    #[test]
    fn logs_that_cannot_be_listed_are_not_missing() {
        let fixture = Fixture::new();
        let directory = fixture.0.path.parent().unwrap().to_owned();
        let machine = HostMachine { directory: directory.clone(), failed_flushes: 0 };
        assert!(machine.logs().unwrap().is_empty());
        let _log = fixture.serving(fixture.1);
        fs::create_dir(directory.join("no log")).unwrap();
        assert!(without_descriptors(|| machine.logs()).is_err());
        assert_eq!(machine.logs().unwrap(), [fixture.0.path.as_path()]);
    }

    /// One log of root would otherwise keep a user's daemon from admitting any client.
    #[test_needs(root)]
    fn the_log_of_another_user_is_no_error() {
        let fixture = Fixture::new();
        let _log = fixture.serving(fixture.1);
        let path = &fixture.0.path;
        let machine = HostMachine { directory: path.parent().unwrap().into(), failed_flushes: 0 };
        std::os::unix::fs::chown(&machine.directory, Some(NOBODY), None).unwrap();
        assert!(as_nobody(|| machine.open_log(path, Open::Unlocked)).unwrap().is_none());
    }

    /// A daemon that was out of descriptors took a waiting VM for ended, and dropped it from its
    /// log.
    #[test]
    fn a_process_that_cannot_be_examined_counts_as_alive() {
        let machine = HostMachine { directory: PathBuf::new(), failed_flushes: 0 };
        let client = Fixture::new().1;
        assert!(without_descriptors(|| machine.is_alive(&client)));
        assert!(!machine.is_alive(&Client { pid: u32::MAX.into(), ..client }));
    }

    /// The disk of a killed VM waited for it until its parent had reaped it.
    #[test]
    fn a_zombie_and_a_client_whose_id_was_reused_have_ended() {
        let own = Fixture::new().1;
        assert!(is_alive(&own) && !is_leaving(Some(own)));
        let earlier = Client { start: own.start - 1, ..own };
        assert!(!is_alive(&earlier) && is_leaving(Some(earlier)));

        let mut child = std::process::Command::new("true").spawn().unwrap();
        let zombie = client(Some(child.id()), Path::new("f")).unwrap().unwrap();
        lunfs_harness::wait_until("its end", || !is_alive(&zombie));
        child.wait().unwrap();
    }

    /// A VM whose connection took the daemon's last descriptor was admitted as a stranger, without
    /// its unflushed writes.
    #[test]
    fn a_client_that_cannot_be_examined_is_not_anonymous() {
        block_on(async {
            let (stream, _peer) = UnixStream::pair().unwrap();
            assert!(client_of(&stream).unwrap().is_some());
            assert!(without_descriptors(|| client_of(&stream)).is_err());
        });
        let of_thread = |thread| client_of_thread(thread, Path::new("f"));
        assert!(of_thread(std::process::id()).unwrap().is_some());
        assert!(without_descriptors(|| of_thread(std::process::id())).is_err());
        assert_eq!(of_thread(0), Ok(None));
    }
}
