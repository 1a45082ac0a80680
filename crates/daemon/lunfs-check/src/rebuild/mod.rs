//! Rebuilds files, directories and free space of an idle volume whose shared structures are sound.
//!
//! | module | contents |
//! |---|---|
//! | `ranges`, `object` | the model of the volume in memory |
//! | `source` | the best image of a block, and how far it can be trusted |
//! | `read` | reads what references lead to |
//! | `scan` | finds inodes and leaves in space that nothing refers to |
//! | `claims` | decides who owns each block |
//! | `names` | one tree of directories, with `lost+found` |
//! | `disks` | tops, snapshots and backing chains |
//! | `flush_logs` | the flush logs of tops |
//! | `wipes` | the data beside and between overwritten metadata |
//! | `losses` | what each file and snapshot has lost |
//! | `write` | encodes what has changed |
//!
//! Invariants:
//! - A leaf of a map that is known to be outdated gives its file nothing: its blocks may have
//!   belonged to another file since. They go to a disk in `lost+found` that only root can read.
//! - Every byte that may differ from what its file held is within a reported loss.
//! - Nothing is written here, and no block of data moves.

mod claims;
mod disks;
mod flush_logs;
mod losses;
mod names;
mod object;
mod ranges;
mod read;
mod scan;
mod source;
mod wipes;
mod write;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lunfs_core::Result;
use lunfs_core::env::Env;
use lunfs_format::{BlockNo, Entry, Holder, LayerRef, Lock, SlotNo, Timestamp};

use self::object::Object;
use self::ranges::Ranges;
use self::scan::Stray;
use self::source::Source;
use super::groups::Groups;
use super::logged::Logged;
use super::loss::Loss;
use super::media::Media;
use super::report::Repair;
use super::slots::Slots;
use super::suspects::Suspects;
use super::unreadable::Tolerant;

pub(super) use self::wipes::Wipes;

/// What earlier steps of a repair know.
#[derive(Default)]
pub(super) struct Evidence {
    /// Hosts whose journals were given up.
    pub given_up: Vec<Holder>,
    /// Images of dead hosts that were not replayed: their home blocks may hold data by now.
    pub images: BTreeMap<BlockNo, Vec<u8>>,
    /// Blocks that another system may have written.
    pub overwritten: Range<u64>,
    /// Slots that were rebuilt, and of which no journal is left.
    pub lost_slots: Vec<SlotNo>,
    /// Blocks that only this repair's replay may have written.
    pub unwritten: BTreeSet<BlockNo>,
    /// The view through which the volume is read, if unreadable blocks are given up.
    pub view: Option<Tolerant>,
}

impl Evidence {
    /// Whether a read of these blocks has given up one of them.
    fn is_unreadable(&self, at: BlockNo, count: usize) -> bool {
        let bytes = at.offset()..at.plus(count as u64).offset();
        self.view.as_ref().is_some_and(|view| view.has_given_up(bytes))
    }

    /// Whether the last changes under a lock may have been lost with a journal.
    fn is_abandoned(&self, lock: &Lock) -> bool {
        let is_lost =
            |host: Holder| self.given_up.contains(&host) || self.lost_slots.contains(&host.slot);
        lock.holder.is_some_and(is_lost)
    }
}

/// The result.
#[derive(Default)]
pub(super) struct Rebuilt {
    pub blocks: BTreeMap<BlockNo, Vec<u8>>,
    pub repairs: Vec<Repair>,
    pub losses: Vec<Loss>,
    /// The paths that hosts in `Evidence::given_up` had locked.
    pub locked: Vec<(Holder, String)>,
}

/// What the bitmaps say.
#[derive(Default)]
struct Space {
    /// The allocatable blocks of all groups of files.
    all: Ranges,
    /// The blocks that trusted bitmaps call free.
    free: Ranges,
    /// Groups whose bitmap is damaged or outdated.
    untrusted: BTreeSet<u64>,
    /// The versions of the bitmaps. A block that was allocated later has a higher birth.
    versions: BTreeMap<u64, u64>,
    /// Groups with a block that was allocated after their bitmap was written.
    overtaken: RefCell<BTreeSet<u64>>,
    /// Groups whose bitmap is provably current.
    proven: BTreeSet<u64>,
    /// Groups that need a new version, even with the same bitmap.
    touched: BTreeSet<u64>,
    /// Groups whose last allocations may have been lost with a journal.
    abandoned: BTreeSet<u64>,
    /// Blocks beside or between overwritten metadata.
    doubtful: Ranges,
    /// Runs on orphan lists.
    orphaned: Ranges,
    /// Blocks for new inodes and nodes, once all claims are decided.
    spare: Ranges,
    /// Damaged blocks, which are used last.
    damaged: Ranges,
}

/// The volume in memory.
struct Model<'a> {
    media: &'a Media<'a>,
    source: Source<'a>,
    slots: Slots,
    now: Timestamp,
    space: Space,
    /// By the addresses of their locks.
    objects: BTreeMap<BlockNo, Object>,
    strays: Vec<Stray>,
    /// Map entries that were taken from their owners.
    unproven: BTreeMap<BlockNo, Vec<Entry>>,
    /// Objects that users have deleted.
    deleted: BTreeSet<LayerRef>,
    /// Addresses of objects that are freed.
    erased: Vec<BlockNo>,
    result: Rebuilt,
}

/// Returns the blocks that make the volume consistent. `progress` gets the blocks that were
/// searched, and all that will be.
pub(super) async fn rebuild(
    env: &Env,
    evidence: &Evidence,
    wipes: &Wipes<'_>,
    progress: &dyn Fn(u64, u64),
) -> Result<Rebuilt> {
    let media = &Media::open(&*env.lun, &mut Suspects::default()).await?;
    let slots = Slots::read(media).await?;
    let groups = Groups::read(media, &slots, &mut Suspects::default()).await?;
    let mut model = Model {
        media,
        source: Source::new(media, Logged::read(media, &groups).await?, evidence),
        slots,
        now: env.clock.wall(),
        space: Space::default(),
        objects: BTreeMap::new(),
        strays: Vec::new(),
        unproven: BTreeMap::new(),
        deleted: BTreeSet::new(),
        erased: Vec::new(),
        result: Rebuilt::default(),
    };
    model.read_all(&groups).await?;
    model.judge_bitmaps();
    model.scan(progress).await?;
    model.judge_bitmaps();
    model.drop_contradicted().await?;
    model.adopt_strays().await?;
    model.settle_claims().await?;
    model.space.doubtful = wipes.doubtful(model.damaged_metadata()).await?;
    model.link_names()?;
    model.link_disks()?;
    model.keep_unproven()?;
    model.count_links();
    let fillers = model.bridge_flush_logs().await?;
    model.report_losses().await?;
    model.encode(&*env.rng).await?;
    model.result.blocks.extend(fillers);
    Ok(model.result)
}
