//! Tracks the names and attributes that the kernel may have cached. Pure.
//!
//! The kernel applies a reply, and starts its timeouts, only when the calling thread runs again.
//! Until that is *confirmed*, a grant can neither expire nor be revoked.
//!
//! ```text
//!  reply sent --> unconfirmed --the thread is known to have run--> expiring --> expired or revoked
//! ```

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use lunfs_core::env::Instant;
use lunfs_core::{CACHE_TIME, FileId};

/// The timeout of grants that cannot be revoked, and so have to expire.
pub const SHORT_TIME: Duration = Duration::from_millis(100);
/// The kernel rounds a timeout up to a tick of up to 10 ms, and includes the last tick.
const TICKS: Duration = Duration::from_millis(20);
/// Cached names of one file, and cached missing names of one directory.
const NAMES_MAX: usize = 8;
const ABSENT_MAX: usize = 1024;

/// A name in the directory with this node id.
pub type Name = (u64, Vec<u8>);

/// What a grant covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cached {
    Attributes,
    /// Names of the file.
    Name,
    /// Names that the directory lacks.
    Absence,
}

/// The grants of one kind for one file.
#[derive(Clone, Copy, Default)]
struct Validity {
    unconfirmed: u32,
    /// When the confirmed ones have expired.
    until: Instant,
}

impl Validity {
    fn is_live(self, now: Instant) -> bool {
        self.unconfirmed > 0 || now < self.until
    }
}

/// The grants under the lock of one file.
#[derive(Default)]
struct Granted {
    /// By `Cached`.
    validity: [Validity; 3],
    names: Vec<Name>,
    absent: HashSet<Name>,
    /// The number of renames.
    moves: u64,
}

impl Granted {
    fn has(&self, kind: Cached, now: Instant) -> bool {
        self.validity[kind as usize].is_live(now)
    }

    fn is_live(&self, now: Instant) -> bool {
        self.validity.iter().any(|validity| validity.is_live(now))
    }

    /// Registers a name, unless there are too many.
    fn add_name(&mut self, kind: Cached, name: Name, now: Instant) -> bool {
        if !self.has(Cached::Name, now) {
            self.names.clear();
        }
        if !self.has(Cached::Absence, now) {
            self.absent.clear();
        }
        match kind {
            Cached::Name if self.names.contains(&name) => {}
            Cached::Name if self.names.len() < NAMES_MAX => self.names.push(name),
            Cached::Absence if self.absent.len() < ABSENT_MAX => drop(self.absent.insert(name)),
            _ => return false,
        }
        true
    }
}

/// The grants in the last reply to a thread.
#[derive(Default)]
struct Unconfirmed {
    /// Changes with each grant.
    serial: u64,
    grants: Vec<(FileId, Cached)>,
}

/// All grants that may be in use.
pub struct GrantTable {
    /// The timeout of names.
    name_time: Duration,
    files: HashMap<FileId, Granted>,
    threads: HashMap<u32, Unconfirmed>,
    serial: u64,
}

impl GrantTable {
    pub fn new(name_time: Duration) -> GrantTable {
        GrantTable { name_time, files: HashMap::new(), threads: HashMap::new(), serial: 0 }
    }

    /// The timeout of a grant.
    pub fn time(&self, kind: Cached) -> Duration {
        match kind {
            Cached::Attributes => CACHE_TIME,
            Cached::Name => self.name_time,
            Cached::Absence => SHORT_TIME,
        }
    }

    /// Registers a grant in the reply that `thread` is about to get. Returns `false` if the file
    /// has too many names.
    pub fn add(
        &mut self,
        thread: u32,
        file: FileId,
        kind: Cached,
        name: Option<Name>,
        now: Instant,
    ) -> bool {
        if self.files.len() == self.files.capacity() {
            self.files.retain(|_, granted| granted.is_live(now));
            self.files.shrink_to(2 * self.files.len());
            self.files.reserve(self.files.len());
        }
        let granted = self.files.entry(file).or_default();
        if name.is_some_and(|name| !granted.add_name(kind, name, now)) {
            return false;
        }
        granted.validity[kind as usize].unconfirmed += 1;
        self.serial += 1;
        let reply = self.threads.entry(thread).or_default();
        reply.serial = self.serial;
        reply.grants.push((file, kind));
        true
    }

    /// Records that the kernel has applied all replies to `thread`.
    pub fn confirm(&mut self, thread: u32, now: Instant) {
        for (file, kind) in self.threads.remove(&thread).unwrap_or_default().grants {
            let until = now + self.time(kind) + TICKS;
            let granted = self.files.get_mut(&file).expect("unconfirmed grants are kept");
            let validity = &mut granted.validity[kind as usize];
            *validity = Validity { unconfirmed: validity.unconfirmed - 1, until };
        }
    }

    /// All threads with unconfirmed grants.
    pub fn threads(&self) -> impl ExactSizeIterator<Item = u32> {
        self.threads.keys().copied()
    }

    /// The threads with unconfirmed grants for these files, and the serial numbers of the last.
    pub fn unconfirmed(&self, files: &HashSet<FileId>) -> Vec<(u32, u64)> {
        let concerns = |reply: &Unconfirmed| reply.grants.iter().any(|(id, _)| files.contains(id));
        let replies = self.threads.iter().filter(|(_, reply)| concerns(reply));
        replies.map(|(thread, reply)| (*thread, reply.serial)).collect()
    }

    /// The files for which a thread has unconfirmed grants.
    pub fn files_of(&self, thread: u32) -> HashSet<FileId> {
        let grants = self.threads.get(&thread).into_iter().flat_map(|reply| &reply.grants);
        grants.map(|(file, _)| *file).collect()
    }

    pub fn has_any(&self, file: FileId, now: Instant) -> bool {
        self.files.get(&file).is_some_and(|granted| granted.is_live(now))
    }

    pub fn has_attributes(&self, file: FileId, now: Instant) -> bool {
        self.files.get(&file).is_some_and(|granted| granted.has(Cached::Attributes, now))
    }

    /// Whether the kernel may yet apply attributes that were granted.
    pub fn has_unconfirmed_attributes(&self, file: FileId) -> bool {
        let validity = |granted: &Granted| granted.validity[Cached::Attributes as usize];
        self.files.get(&file).is_some_and(|granted| validity(granted).unconfirmed > 0)
    }

    /// The names of these files that the kernel may have cached.
    pub fn names(&self, files: &HashSet<FileId>, now: Instant) -> Vec<Name> {
        let granted = files.iter().filter_map(|file| self.files.get(file));
        let named = granted.filter(|granted| granted.has(Cached::Name, now));
        named.flat_map(|granted| granted.names.iter().cloned()).collect()
    }

    /// When the confirmed grants of these kinds have expired.
    pub fn expiry(&self, files: &HashSet<FileId>, kinds: &[Cached]) -> Instant {
        let granted = files.iter().filter_map(|file| self.files.get(file));
        let until =
            granted.flat_map(|of| kinds.iter().map(|kind| of.validity[*kind as usize].until));
        until.max().unwrap_or_default()
    }

    /// Records that a name in `dir` exists now. The kernel replaces its cached absence.
    pub fn name_added(&mut self, dir: FileId, name: &Name) {
        if let Some(granted) = self.files.get_mut(&dir)
            && granted.absent.remove(name)
            && granted.absent.is_empty()
        {
            granted.validity[Cached::Absence as usize].until = Instant(0);
        }
    }

    /// Records the reply to a rename by `thread`. The kernel moves a cached name together with its
    /// timeout when it applies that reply.
    pub fn name_moved(&mut self, thread: u32, file: FileId, [from, to]: [&Name; 2], now: Instant) {
        let Some(granted) = self.files.get_mut(&file) else { return };
        let is_cached = granted.has(Cached::Name, now);
        if let Some(name) = granted.names.iter_mut().find(|name| is_cached && *name == from) {
            name.clone_from(to);
            granted.moves += 1;
            self.add(thread, file, Cached::Name, None, now);
        }
    }

    /// Changes whenever one of these files is renamed while it has a grant.
    pub fn moves(&self, files: &HashSet<FileId>) -> u64 {
        files.iter().filter_map(|file| self.files.get(file)).map(|granted| granted.moves).sum()
    }

    /// Records that the kernel has given up all grants for a file.
    pub fn revoked(&mut self, file: FileId) {
        if let Some(granted) = self.files.get_mut(&file) {
            granted.validity.iter_mut().for_each(|validity| validity.until = Instant(0));
            granted.names.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use lunfs_format::BlockNo;

    use super::*;

    const FILE: FileId = FileId { addr: BlockNo(7), birth: 1 };
    const START: Instant = Instant(0);

    fn name(text: impl ToString) -> Name {
        (1, text.to_string().into_bytes())
    }

    fn later(seconds: u64) -> Instant {
        START + Duration::from_secs(seconds)
    }

    #[test]
    fn a_grant_starts_to_expire_when_all_its_threads_have_run() {
        let (mut grants, files) = (GrantTable::new(CACHE_TIME), HashSet::from([FILE]));
        for thread in [5, 6] {
            assert!(grants.add(thread, FILE, Cached::Attributes, None, START));
        }
        grants.confirm(5, START);
        assert!(grants.has_attributes(FILE, later(100)) && grants.has_unconfirmed_attributes(FILE));
        assert_eq!(grants.unconfirmed(&files), [(6, 2)]);
        grants.confirm(6, later(100));
        assert!(grants.has_any(FILE, later(101)) && !grants.has_any(FILE, later(102)));
        assert_eq!(grants.expiry(&files, &[Cached::Attributes]), later(101) + TICKS);
        assert_eq!(grants.expiry(&files, &[Cached::Name]), START);
    }

    #[test]
    fn a_rename_moves_a_cached_name_and_must_be_confirmed() {
        let (mut grants, files) = (GrantTable::new(CACHE_TIME), HashSet::from([FILE]));
        assert!(grants.add(5, FILE, Cached::Name, Some(name("old")), START));
        grants.confirm(5, START);
        grants.name_moved(6, FILE, [&name("old"), &name("new")], START);
        assert_eq!((grants.names(&files, later(9)), grants.moves(&files)), (vec![name("new")], 1));
        assert_eq!(grants.files_of(6), files);
        grants.confirm(6, START);
        assert_eq!(grants.names(&files, later(2)), []);
    }

    #[test]
    fn a_directory_has_no_grant_once_its_missing_names_are_created() {
        let mut grants = GrantTable::new(CACHE_TIME);
        for text in ["x", "y"] {
            assert!(grants.add(5, FILE, Cached::Absence, Some(name(text)), START));
        }
        grants.confirm(5, START);
        for (text, has_grant) in [("x", true), ("y", false)] {
            grants.name_added(FILE, &name(text));
            assert_eq!(grants.has_any(FILE, START), has_grant);
        }
    }

    #[test]
    fn names_are_bounded_until_they_have_expired() {
        for (kind, max) in [(Cached::Name, NAMES_MAX), (Cached::Absence, ABSENT_MAX)] {
            let mut grants = GrantTable::new(CACHE_TIME);
            let added = (0..=max).filter(|n| grants.add(5, FILE, kind, Some(name(n)), START));
            assert_eq!(added.count(), max);
            grants.confirm(5, START);
            assert!(grants.add(5, FILE, kind, Some(name(max)), later(2)));
        }
    }

    #[test]
    fn expired_files_are_forgotten() {
        let mut grants = GrantTable::new(CACHE_TIME);
        for second in 0..1000 {
            let file = FileId { birth: second, ..FILE };
            grants.add(5, file, Cached::Attributes, None, later(second));
            grants.confirm(5, later(second));
        }
        assert!(grants.files.len() < 20);
    }
}
