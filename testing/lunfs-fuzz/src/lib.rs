//! Fuzz targets as plain functions.
//!
//! | module | role |
//! |---|---|
//! | `decode` | one target per decoder |
//! | `volume` | whole images and journals: damage, mount, use, check, repair |
//! | `import` | the parsers of disk images, compressed streams and archives |
//! | `stream`, `restic` | the parsers of send streams, and of backup repositories |
//! | `history` | an undamaged volume and its earlier states |
//! | `damage` | turns an input into damage |
//! | `session` | the workload on a damaged volume |
//! | `oracle` | invariants of the results |
//! | `world` | the bounded in-memory environment |
//!
//! A target panics when an invariant is violated. It depends only on its input, so a finding
//! reproduces under libFuzzer (`fuzz/`), in `cargo test` and from a file (`cargo run -p
//! lunfs-fuzz`). See docs/reference/testing.md.

#![forbid(unsafe_code)]

mod damage;
mod decode;
mod history;
mod import;
mod input;
mod oracle;
mod restic;
mod seal;
mod session;
mod stream;
mod vmfs;
mod vmware;
mod volume;
mod world;

/// A fuzz target.
#[derive(Clone, Copy)]
pub struct Target {
    /// Also the name of its binary under `fuzz/` and its directory under `corpus/`.
    pub name: &'static str,
    /// Runs one input; panics on a violation.
    pub run: fn(&[u8]),
    /// Inputs from which a fuzzer starts.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets.
pub const TARGETS: [Target; 33] = [
    Target { name: "header", run: decode::header, seeds: decode::header_seeds },
    Target { name: "superblock", run: decode::superblock, seeds: decode::superblock_seeds },
    Target { name: "heartbeat", run: decode::heartbeat, seeds: decode::heartbeat_seeds },
    Target { name: "doorbell", run: decode::doorbell, seeds: decode::doorbell_seeds },
    Target {
        name: "intent_record",
        run: decode::intent_record,
        seeds: decode::intent_record_seeds,
    },
    Target { name: "board", run: decode::board, seeds: decode::board_seeds },
    Target { name: "lock", run: decode::lock, seeds: decode::lock_seeds },
    Target { name: "group", run: decode::group, seeds: decode::group_seeds },
    Target { name: "inode", run: decode::inode, seeds: decode::inode_seeds },
    Target { name: "node", run: decode::node, seeds: decode::node_seeds },
    Target { name: "journal_header", run: decode::journal_header, seeds: decode::tail_seeds },
    Target { name: "journal_record", run: decode::journal_record, seeds: decode::record_seeds },
    Target { name: "flush_record", run: decode::flush_record, seeds: decode::flush_record_seeds },
    Target { name: "map_entry", run: decode::map_entry, seeds: decode::map_entry_seeds },
    Target { name: "entry_value", run: decode::entry_value, seeds: decode::entry_value_seeds },
    Target { name: "range_lock", run: decode::range_lock, seeds: decode::range_lock_seeds },
    Target { name: "opener", run: decode::opener, seeds: decode::opener_seeds },
    Target { name: "acl", run: decode::acl, seeds: decode::acl_seeds },
    Target { name: "snapshot", run: decode::snapshot, seeds: decode::snapshot_seeds },
    Target { name: "layers_below", run: decode::layers_below, seeds: decode::layers_below_seeds },
    Target { name: "journal", run: volume::journal, seeds: volume::seeds },
    Target { name: "image", run: volume::image, seeds: volume::seeds },
    Target { name: "extremes", run: volume::extremes, seeds: volume::extreme_seeds },
    Target { name: "import_detect", run: import::detect, seeds: import::seeds::raw },
    Target { name: "import_tables", run: import::tables, seeds: import::seeds::images },
    Target { name: "import_unpack", run: import::unpack, seeds: import::seeds::packed },
    Target { name: "import_names", run: import::names, seeds: import::seeds::names },
    Target { name: "vmware_texts", run: vmware::texts, seeds: vmware::text_seeds },
    Target { name: "vmware_store", run: vmware::store, seeds: vmware::store_seeds },
    Target { name: "vmfs", run: vmfs::volume, seeds: vmfs::seeds },
    Target { name: "stream", run: stream::stream, seeds: stream::seeds },
    Target { name: "restic_files", run: restic::files, seeds: restic::seeds },
    Target { name: "restic_keys", run: restic::unauthenticated, seeds: restic::seeds },
];

/// The target with this name.
pub fn target(name: &str) -> Option<Target> {
    TARGETS.into_iter().find(|target| target.name == name)
}

/// Runs the named target: the entry point of the binaries under `fuzz/`.
///
/// # Panics
/// If the target does not exist or finds a violation.
pub fn run(name: &str, input: &[u8]) {
    let target = target(name).unwrap_or_else(|| panic!("no target {name}"));
    (target.run)(input);
}

/// The reproducible pseudo-random input with this number: a mutated seed, or noise.
pub fn generated(target: &Target, number: u64) -> Vec<u8> {
    input::Random::new(number).varied(&(target.seeds)())
}
