//! Kinds of workers, each with its mix of operations.
//!
//! A new operation needs a variant of `Action` and weights here.

use super::{Next, Worker};

/// An action of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// A random data operation.
    Data,
    /// A random namespace operation.
    Names,
    /// A random operation on shared objects.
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
    Truncate,
    Allocate,
    Fsync,
    ReadWhole,
    WriteAndSync,
    WriteHot,
    ResizeHot,
    RecycleNodes,
    CycleSnapshot,
    Leave,
    /// Deletes a file, and often unmounts while that is being freed.
    RemoveAndLeave,
    /// Reads files that were just deleted, and a shared one.
    StatDeleted,
    /// A random snapshot operation.
    Snapshots,
    /// Byte-range locking on a common file.
    Ranges,
    /// A write to, or a joint snapshot of, a pair of disks.
    Pairs,
    /// A random operation on a disk with a source.
    Sources,
}

/// The operation mix of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Everything.
    Mixed,
    /// Names, in its private directory and in the one that all share.
    NameStorm,
    /// Large files with holes.
    BigFiles,
    /// Truncates, punches, grows.
    Truncator,
    /// Writes at the end.
    Appender,
    /// Renames across directories.
    Mover,
    /// Removes a name and makes it again at once.
    Reuser,
    /// Directories in directories.
    Digger,
    /// Extended attributes.
    Labeller,
    /// Snapshots and clones of disks, and writes to them.
    Guest,
    /// Byte-range locks, as databases and VMs use them.
    LockOwner,
    /// Works a little, then its host unmounts and mounts again.
    Visitor,
    /// Concurrent small writes, each followed by `fsync`.
    Database,
    /// Frees tree nodes and reuses their blocks for data.
    Recycler,
    /// Writes and resizes disks while their snapshots are merged.
    Merger,
    /// Instant and archived disks.
    Restorer,
    /// Deletes files just before it unmounts, and watches those of others without opening them.
    Deleter,
}

impl Kind {
    /// Those that any run may draw.
    pub const ALL: [Kind; 16] = [
        Kind::Mixed,
        Kind::NameStorm,
        Kind::BigFiles,
        Kind::Truncator,
        Kind::Appender,
        Kind::Mover,
        Kind::Reuser,
        Kind::Digger,
        Kind::Labeller,
        Kind::Guest,
        Kind::LockOwner,
        Kind::Visitor,
        Kind::Database,
        Kind::Recycler,
        Kind::Merger,
        Kind::Restorer,
    ];

    /// The percentage of new files that are disks.
    pub(super) fn disk_percent(self) -> u32 {
        match self {
            Kind::Merger | Kind::Restorer => 100,
            Kind::Recycler => 0,
            _ => 30,
        }
    }

    fn weights(self) -> &'static [(u64, Action)] {
        match self {
            Kind::Mixed => &[
                (43, Action::Data),
                (43, Action::Names),
                (10, Action::Snapshots),
                (4, Action::Ranges),
                (2, Action::Pairs),
            ],
            Kind::NameStorm => &[
                (40, Action::Create),
                (35, Action::Remove),
                (15, Action::Rename),
                (10, Action::List),
            ],
            Kind::BigFiles => &[
                (40, Action::WriteSparse),
                (20, Action::Data),
                (10, Action::Fsync),
                (5, Action::ReadWhole),
                (10, Action::Truncate),
                (15, Action::Names),
            ],
            Kind::Truncator => &[
                (40, Action::Truncate),
                (30, Action::Allocate),
                (20, Action::Data),
                (10, Action::Names),
            ],
            Kind::Appender => &[
                (60, Action::Append),
                (15, Action::Fsync),
                (10, Action::Data),
                (15, Action::Names),
            ],
            Kind::Mover => &[(70, Action::Rename), (15, Action::Create), (15, Action::Names)],
            Kind::Reuser => &[(70, Action::Reuse), (20, Action::Names), (10, Action::Data)],
            Kind::Digger => &[(60, Action::Dig), (20, Action::Rename), (20, Action::Names)],
            Kind::Labeller => &[(75, Action::Attributes), (25, Action::Names)],
            Kind::Guest => &[
                (40, Action::Snapshots),
                (20, Action::Pairs),
                (30, Action::Data),
                (10, Action::Truncate),
                (10, Action::Allocate),
                (10, Action::Names),
            ],
            Kind::LockOwner => &[(85, Action::Ranges), (10, Action::Data), (5, Action::Names)],
            Kind::Database => &[
                (45, Action::WriteAndSync),
                (15, Action::WriteHot),
                (15, Action::ResizeHot),
                (15, Action::Data),
                (10, Action::Names),
            ],
            Kind::Recycler => {
                &[(75, Action::RecycleNodes), (15, Action::Reuse), (10, Action::Names)]
            }
            Kind::Merger => &[
                (25, Action::CycleSnapshot),
                (40, Action::WriteHot),
                (10, Action::ResizeHot),
                (12, Action::Fsync),
                (8, Action::Snapshots),
                (5, Action::Allocate),
            ],
            Kind::Restorer => &[
                (55, Action::Sources),
                (25, Action::Data),
                (12, Action::Snapshots),
                (8, Action::Remove),
            ],
            Kind::Deleter => &[
                (15, Action::Create),
                (25, Action::Append),
                (15, Action::RemoveAndLeave),
                (45, Action::StatDeleted),
            ],
            Kind::Visitor => &[(3, Action::Leave), (57, Action::Data), (40, Action::Names)],
        }
    }
}

impl Worker {
    /// Draws the next action and performs it.
    pub(super) async fn act(&self) -> Next {
        if self.rng.percent(self.pace.across) {
            return self.perform(Action::Across).await;
        }
        let weights = self.kind().weights();
        let mut draw = self.rng.below(weights.iter().map(|(weight, _)| weight).sum());
        for &(weight, act) in weights {
            if draw < weight {
                return self.perform(act).await;
            }
            draw -= weight;
        }
        Next::Continue
    }

    pub(super) fn kind(&self) -> Kind {
        self.world.kinds.borrow().get(self.index).copied().unwrap_or(Kind::Mixed)
    }

    async fn perform(&self, act: Action) -> Next {
        match act {
            Action::Data => self.change_data().await,
            Action::Names => self.change_names().await,
            Action::Across => self.use_shared().await,
            Action::Create => self.create_if_room().await,
            Action::Remove => self.remove().await,
            Action::RemoveAndLeave => self.remove_and_leave().await,
            Action::StatDeleted => self.stat_deleted().await,
            Action::Rename => self.rename().await,
            Action::Attributes => self.attributes().await,
            Action::List => self.list_directory().await,
            Action::Dig => self.dig().await,
            Action::Reuse => self.reuse().await,
            Action::Append
            | Action::WriteSparse
            | Action::Truncate
            | Action::Allocate
            | Action::Fsync
            | Action::WriteAndSync
            | Action::WriteHot
            | Action::ResizeHot
            | Action::RecycleNodes
            | Action::CycleSnapshot
            | Action::ReadWhole => self.change_file(act).await,
            Action::Snapshots => self.use_snapshots().await,
            Action::Ranges => self.use_ranges().await,
            Action::Sources => self.use_sources().await,
            Action::Pairs => self.use_pairs().await,
            // A brief mount recovers no dead host, so hosts stay mounted at the end.
            Action::Leave if self.world.is_quiet.get() => Next::Continue,
            Action::Leave => {
                self.process.leave.raise();
                Next::Continue
            }
        }
    }

    /// Runs a data action on one file, or reads the file if it is in doubt.
    async fn change_file(&self, act: Action) -> Next {
        let Some((_, number, id)) = self.pick_file() else {
            return self.create_private().await;
        };
        if self.world.model.with_file(number, |file| file.in_doubt) {
            return self.read_whole(number, id).await;
        }
        match act {
            Action::Append => self.append(number, id).await,
            Action::WriteSparse => self.write_sparse(number, id).await,
            Action::Truncate => self.truncate(number, id).await,
            Action::Allocate => self.allocate(number, id).await,
            Action::Fsync => self.fsync(number, id).await,
            Action::WriteAndSync => self.write_and_sync(number, id).await,
            Action::WriteHot => self.write_hot(number, id).await,
            Action::ResizeHot => self.resize_hot(number, id).await,
            Action::RecycleNodes => self.recycle_nodes(number, id).await,
            Action::CycleSnapshot => self.cycle_snapshot(number, id).await,
            _ => self.read_whole(number, id).await,
        }
    }
}
