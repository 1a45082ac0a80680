//! The workloads: the rows of the table.

use std::time::Duration;

const KIB: u64 = 1024;

/// What a disk has been through.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// A snapshot has just been taken, so a write is the first to its blocks.
    Fresh,
    /// All of it was written since.
    Warm,
}

/// Requests of one kind, of which `depth` are in flight.
#[derive(Clone, Copy)]
pub struct Stream {
    pub depth: usize,
    /// The lengths of its requests, in turn. Without any, it only flushes.
    pub lens: &'static [u64],
    pub is_sequential: bool,
    /// Percentages; all other requests are writes.
    pub reads: u64,
    pub trims: u64,
    /// A flush follows each request, and counts with it as one.
    pub flushes: bool,
    /// The pause before each request.
    pub pause: Duration,
    /// It counts towards the speed and the percentile of its workload.
    pub is_counted: bool,
}

#[derive(Clone, Copy)]
pub struct Workload {
    name: &'static str,
    pub state: State,
    /// Each of them runs all streams.
    pub disks: u64,
    pub streams: &'static [Stream],
}

pub const WRITE: Stream = Stream {
    depth: 1,
    lens: &[4 * KIB],
    is_sequential: false,
    reads: 0,
    trims: 0,
    flushes: false,
    pause: Duration::ZERO,
    is_counted: true,
};
pub const LARGE_WRITE: Stream =
    Stream { depth: 8, lens: &[1024 * KIB], is_sequential: true, ..WRITE };
const READ: Stream = Stream { reads: 100, ..WRITE };
const FLUSHED: Stream = Stream { flushes: true, ..WRITE };
const RARE: Stream = Stream { pause: Duration::from_millis(30), ..FLUSHED };
const READERS: Stream = Stream { depth: 4, is_counted: false, ..READ };
const LOG: Stream = Stream { lens: &[8 * KIB, 512], is_sequential: true, ..FLUSHED };
const TABLES: Stream = Stream { depth: 16, lens: &[8 * KIB], reads: 70, ..WRITE };
const COMMITS: &[Stream] = &[Stream { is_counted: false, ..TABLES }, LOG];
const FILE_LENS: &[u64] = &[4 * KIB, 64 * KIB, 4 * KIB, 16 * KIB, 256 * KIB, 4 * KIB, 1024 * KIB];
const FILES: Stream = Stream { depth: 8, lens: FILE_LENS, reads: 60, trims: 2, ..WRITE };
const SYNCS: Stream = Stream { lens: &[], pause: Duration::from_millis(50), ..FLUSHED };

const fn fresh(name: &'static str, streams: &'static [Stream]) -> Workload {
    Workload { name, state: State::Fresh, disks: 1, streams }
}

const fn warm(name: &'static str, streams: &'static [Stream]) -> Workload {
    Workload { name, state: State::Warm, disks: 1, streams }
}

const fn crowd(workload: Workload) -> Workload {
    Workload { disks: 16, ..workload }
}

const WARM_DATABASE: Workload = warm("database, warm", &[TABLES, LOG]);
const WARM_FILES: Workload = warm("file server, warm", &[FILES, SYNCS]);
const FRESH_DATABASE: Workload = fresh("database after a snapshot", &[TABLES, LOG]);
const FRESH_FILES: Workload = fresh("file server after a snapshot", &[FILES, SYNCS]);

/// In the order in which they run. The trims of the file server end the warm state.
pub const WORKLOADS: [Workload; 24] = [
    warm("4 KiB read at depth 1", &[READ]),
    warm("4 KiB read at depth 32", &[Stream { depth: 32, ..READ }]),
    warm("1 MiB read at depth 8", &[Stream { reads: 100, ..LARGE_WRITE }]),
    warm("512 B overwrite at depth 1", &[Stream { lens: &[512], ..WRITE }]),
    warm("4 KiB overwrite at depth 1", &[WRITE]),
    warm("4 KiB overwrite at depth 32", &[Stream { depth: 32, ..WRITE }]),
    warm("4 KiB overwrite + flush", &[FLUSHED]),
    warm("4 KiB overwrite + flush, 30 a second", &[RARE]),
    warm("commits of the database, warm", COMMITS),
    WARM_DATABASE,
    WARM_FILES,
    fresh("4 KiB first write at depth 1", &[WRITE]),
    fresh("4 KiB first write at depth 32", &[Stream { depth: 32, ..WRITE }]),
    fresh("1 MiB first write at depth 8", &[LARGE_WRITE]),
    fresh("4 KiB first write + flush", &[FLUSHED]),
    fresh("4 KiB first write + flush beside readers", &[READERS, FLUSHED]),
    fresh("commits of its log alone after a snapshot", &[LOG]),
    fresh("commits of the database after a snapshot", COMMITS),
    FRESH_DATABASE,
    FRESH_FILES,
    crowd(WARM_DATABASE),
    crowd(WARM_FILES),
    crowd(FRESH_DATABASE),
    crowd(FRESH_FILES),
];

impl Workload {
    pub fn name(self) -> String {
        match self.disks {
            1 => self.name.into(),
            disks => format!("{}, on {disks} disks", self.name),
        }
    }

    pub fn flushes(self) -> bool {
        self.streams.iter().any(|stream| stream.flushes)
    }

    /// Its speed is that of its requests without the pauses between them.
    pub fn is_paced(self) -> bool {
        self.streams.iter().all(|stream| !stream.pause.is_zero())
    }
}
