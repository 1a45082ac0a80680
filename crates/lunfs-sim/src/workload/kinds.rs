//! Named kinds of workers: what one does most.
//!
//! A later kind of operation gets a line in `Act` and weights here.

use super::{Next, Worker};

/// One thing that a worker can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Act {
    /// Something with bytes, as drawn there.
    Data,
    /// Something with names, as drawn there.
    Names,
    /// Something where other hosts are.
    Across,
    Create,
    Remove,
    Rename,
    Attributes,
    List,
    Dig,
    Reuse,
    Append,
    WriteSparse,
    Cut,
    Allocate,
    Fsync,
    ReadWhole,
    WriteAndSync,
    WriteHot,
    ResizeHot,
    RecycleNodes,
    CycleSnapshot,
    Leave,
    /// Something with the snapshots of a disk.
    Snapshots,
    /// Something with locks of ranges of a common file.
    Ranges,
    /// Something with two disks that are frozen together.
    Pairs,
}

/// What a worker does most.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Everything.
    Mixed,
    /// Names, in its private directory and in the one that all share.
    NameStorm,
    /// Large files with holes.
    BigFiles,
    /// Truncates, punches, grows.
    Cutter,
    /// Writes at the end.
    Appender,
    /// Renames across directories.
    Mover,
    /// Removes a name and makes it again at once.
    Reuser,
    /// Directories in directories.
    Digger,
    /// Extended attributes.
    Labeler,
    /// Snapshots and clones of disks, and writes to them.
    Guest,
    /// Locks of ranges, as databases and machines take them.
    LockOwner,
    /// Works a little, then its host unmounts and mounts again.
    Visitor,
    /// Concurrent small writes, each followed by `fsync`.
    Database,
    /// Frees tree nodes and reuses their blocks for data.
    Recycler,
    /// Writes and resizes disks while their snapshots are merged.
    Merger,
}

impl Kind {
    /// All of them.
    pub const ALL: [Kind; 15] = [
        Kind::Mixed,
        Kind::NameStorm,
        Kind::BigFiles,
        Kind::Cutter,
        Kind::Appender,
        Kind::Mover,
        Kind::Reuser,
        Kind::Digger,
        Kind::Labeler,
        Kind::Guest,
        Kind::LockOwner,
        Kind::Visitor,
        Kind::Database,
        Kind::Recycler,
        Kind::Merger,
    ];

    /// The percentage of new files that are disks.
    pub(super) fn disk_percent(self) -> u32 {
        match self {
            Kind::Merger => 100,
            Kind::Recycler => 0,
            _ => 30,
        }
    }

    fn weights(self) -> &'static [(u64, Act)] {
        match self {
            Kind::Mixed => &[
                (43, Act::Data),
                (43, Act::Names),
                (10, Act::Snapshots),
                (4, Act::Ranges),
                (2, Act::Pairs),
            ],
            Kind::NameStorm => {
                &[(40, Act::Create), (35, Act::Remove), (15, Act::Rename), (10, Act::List)]
            }
            Kind::BigFiles => &[
                (40, Act::WriteSparse),
                (20, Act::Data),
                (10, Act::Fsync),
                (5, Act::ReadWhole),
                (10, Act::Cut),
                (15, Act::Names),
            ],
            Kind::Cutter => {
                &[(40, Act::Cut), (30, Act::Allocate), (20, Act::Data), (10, Act::Names)]
            }
            Kind::Appender => {
                &[(60, Act::Append), (15, Act::Fsync), (10, Act::Data), (15, Act::Names)]
            }
            Kind::Mover => &[(70, Act::Rename), (15, Act::Create), (15, Act::Names)],
            Kind::Reuser => &[(70, Act::Reuse), (20, Act::Names), (10, Act::Data)],
            Kind::Digger => &[(60, Act::Dig), (20, Act::Rename), (20, Act::Names)],
            Kind::Labeler => &[(75, Act::Attributes), (25, Act::Names)],
            Kind::Guest => &[
                (40, Act::Snapshots),
                (20, Act::Pairs),
                (30, Act::Data),
                (10, Act::Cut),
                (10, Act::Allocate),
                (10, Act::Names),
            ],
            Kind::LockOwner => &[(85, Act::Ranges), (10, Act::Data), (5, Act::Names)],
            Kind::Database => &[
                (45, Act::WriteAndSync),
                (15, Act::WriteHot),
                (15, Act::ResizeHot),
                (15, Act::Data),
                (10, Act::Names),
            ],
            Kind::Recycler => &[(75, Act::RecycleNodes), (15, Act::Reuse), (10, Act::Names)],
            Kind::Merger => &[
                (25, Act::CycleSnapshot),
                (40, Act::WriteHot),
                (10, Act::ResizeHot),
                (12, Act::Fsync),
                (8, Act::Snapshots),
                (5, Act::Allocate),
            ],
            Kind::Visitor => &[(3, Act::Leave), (57, Act::Data), (40, Act::Names)],
        }
    }
}

impl Worker {
    /// Draws what comes next and does it.
    pub(super) async fn act(&self) -> Next {
        if self.chance.percent(self.pace.across) {
            return self.perform(Act::Across).await;
        }
        let weights = self.kind().weights();
        let mut draw = self.chance.below(weights.iter().map(|(weight, _)| weight).sum());
        for &(weight, act) in weights {
            if draw < weight {
                return self.perform(act).await;
            }
            draw -= weight;
        }
        Next::Go
    }

    pub(super) fn kind(&self) -> Kind {
        self.world.kinds.borrow().get(self.index).copied().unwrap_or(Kind::Mixed)
    }

    async fn perform(&self, act: Act) -> Next {
        match act {
            Act::Data => self.change_data().await,
            Act::Names => self.change_names().await,
            Act::Across => self.look_across().await,
            Act::Create => self.create_if_room().await,
            Act::Remove => self.remove().await,
            Act::Rename => self.rename().await,
            Act::Attributes => self.attributes().await,
            Act::List => self.list_directory().await,
            Act::Dig => self.dig().await,
            Act::Reuse => self.reuse().await,
            Act::Append
            | Act::WriteSparse
            | Act::Cut
            | Act::Allocate
            | Act::Fsync
            | Act::WriteAndSync
            | Act::WriteHot
            | Act::ResizeHot
            | Act::RecycleNodes
            | Act::CycleSnapshot
            | Act::ReadWhole => self.change_file(act).await,
            Act::Snapshots => self.use_snapshots().await,
            Act::Ranges => self.use_ranges().await,
            Act::Pairs => self.use_pairs().await,
            // Who only passes by recovers nobody: at the end somebody stays.
            Act::Leave if self.world.is_quiet.get() => Next::Go,
            Act::Leave => {
                self.program.leave.raise();
                Next::Go
            }
        }
    }

    /// Something with the bytes of one file, which is looked at first if it is in doubt.
    async fn change_file(&self, act: Act) -> Next {
        let Some((_, number, id)) = self.pick_file() else {
            return self.create_private().await;
        };
        if self.world.model.with_file(number, |file| file.in_doubt) {
            return self.read_whole(number, id).await;
        }
        match act {
            Act::Append => self.append(number, id).await,
            Act::WriteSparse => self.write_sparse(number, id).await,
            Act::Cut => self.truncate(number, id).await,
            Act::Allocate => self.allocate(number, id).await,
            Act::Fsync => self.fsync(number, id).await,
            Act::WriteAndSync => self.write_and_sync(number, id).await,
            Act::WriteHot => self.write_hot(number, id).await,
            Act::ResizeHot => self.resize_hot(number, id).await,
            Act::RecycleNodes => self.recycle_nodes(number, id).await,
            Act::CycleSnapshot => self.cycle_snapshot(number, id).await,
            _ => self.read_whole(number, id).await,
        }
    }
}
