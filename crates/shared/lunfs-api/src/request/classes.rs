//! What a request may do: take long, change files, or come from a user other than root.

use super::Request;

impl Request {
    /// Whether members of the group `lunfs` may send the request. The match has no wildcard, so
    /// that a new request must be classified. One that takes or returns names also needs a case in
    /// the daemon's `answer_member`.
    pub fn is_open_to_group(&self) -> bool {
        match self {
            Request::Info
            | Request::Hosts
            | Request::Counters
            | Request::Watch { .. }
            | Request::Watchlist { .. }
            | Request::Locks { path: None }
            | Request::RangeLocks { path: None }
            | Request::Exports
            | Request::Jobs
            | Request::Job { .. }
            | Request::Disk { .. }
            | Request::Disks { .. } => true,
            // These change nothing, but take the locks of a file from the host that uses it.
            Request::Locks { path: Some(_) }
            | Request::RangeLocks { path: Some(_) }
            | Request::Changes { .. }
            | Request::Map { .. }
            | Request::ConfirmSpace { .. }
            | Request::Sync => false,
            Request::Fence { .. }
            | Request::Lease { .. }
            | Request::Departure { .. }
            | Request::ReportHa { .. }
            | Request::AnnounceRecords
            | Request::ReleaseLocks { .. }
            | Request::Upgrade
            | Request::StartTrim
            | Request::RecordScrub { .. }
            | Request::ChangeWatchlist { .. }
            | Request::AcceptRepair
            | Request::Mend { .. }
            | Request::Grow { .. }
            // Reading the keys stalls some arrays.
            | Request::ForgetKeys
            | Request::Unmount { .. }
            | Request::Restart { .. }
            | Request::Export { .. }
            | Request::Unexport { .. }
            | Request::CreateDisk { .. }
            | Request::AdoptDisk { .. }
            | Request::Serial { .. }
            | Request::AnnounceVm { .. }
            | Request::ShareDisk { .. }
            | Request::MarkDirectory { .. }
            | Request::ResizeDisk { .. }
            | Request::DeleteDisk { .. }
            | Request::DeleteOriginal { .. }
            | Request::RenameOriginal { .. }
            | Request::DeleteDiskIfNoSnapshots { .. }
            | Request::CloneDisk { .. }
            | Request::CreateSnapshots { .. }
            | Request::Rollback { .. }
            | Request::DeleteSnapshot { .. }
            | Request::DeleteSnapshotWithId { .. }
            | Request::StartCreate { .. }
            | Request::StartImport { .. }
            | Request::ReportImport { .. }
            | Request::ResizeDiskFrom { .. }
            | Request::ListenAgain { .. }
            | Request::FindExports { .. }
            | Request::ExportsOf { .. }
            | Request::DirectoryPath { .. }
            | Request::StartProvision { .. }
            | Request::StartAnchor { .. }
            | Request::StartMerge { .. }
            | Request::History { .. }
            | Request::Check { .. }
            | Request::DiscardSnapshot { .. }
            | Request::Hold { .. }
            | Request::PassSource { .. }
            | Request::CreateFromSource { .. }
            | Request::ArchiveDisk { .. }
            | Request::SourceOf { .. }
            | Request::StartFill { .. }
            | Request::GiveUpSource { .. }
            | Request::Extents { .. }
            | Request::Ancestors { .. }
            | Request::Origins { .. }
            | Request::ReportTransfer { .. }
            | Request::GuestLoad
            | Request::Locate { .. }
            | Request::SetRole { .. }
            | Request::StartTransfer { .. }
            | Request::FillDisk { .. }
            | Request::SuspendExports { .. }
            | Request::OfferExports { .. }
            | Request::AdoptExports { .. }
            | Request::CancelJob { .. } => false,
        }
    }

    /// Whether the request may take long, because it waits for locks or durability. A client waits
    /// for it as long as the daemon sends keepalives.
    pub fn may_take_long(&self) -> bool {
        // Reporting the space of disks needs their locks from the hosts that use them.
        self.changes_files()
            || matches!(
                self,
                Request::Sync
                    | Request::ConfirmSpace { .. }
                    | Request::Unmount { force: false, .. }
                    | Request::Restart { .. }
                    | Request::Fence { .. }
                    | Request::Export { .. }
                    | Request::Unexport { .. }
                    | Request::ListenAgain { .. }
                    | Request::ExportsOf { .. }
                    | Request::Serial { .. }
                    | Request::Changes { .. }
                    | Request::Map { .. }
                    | Request::Disk { .. }
                    | Request::History { .. }
                    | Request::Check { .. }
                    | Request::SourceOf { .. }
                    | Request::Extents { .. }
                    | Request::Ancestors { .. }
                    | Request::Origins { .. }
                    | Request::Locate { .. }
                    | Request::Disks { .. }
            )
    }

    /// Whether a read-only mount must refuse the request. The match has no wildcard, so that a new
    /// request must be classified.
    pub fn changes_files(&self) -> bool {
        match self {
            Request::CreateDisk { .. }
            | Request::AdoptDisk { .. }
            | Request::Serial { change: Some(_), .. }
            | Request::AnnounceVm { .. }
            | Request::ShareDisk { .. }
            | Request::MarkDirectory { marked: Some(_), .. }
            | Request::ResizeDisk { .. }
            | Request::DeleteDisk { .. } | Request::DeleteOriginal { .. }
            | Request::RenameOriginal { .. }
            | Request::DeleteDiskIfNoSnapshots { .. }
            | Request::CloneDisk { .. }
            | Request::CreateSnapshots { .. }
            | Request::Rollback { .. }
            | Request::DeleteSnapshot { .. }
            | Request::DeleteSnapshotWithId { .. }
            | Request::StartCreate { .. }
            | Request::StartImport { .. }
            | Request::ResizeDiskFrom { .. }
            | Request::Upgrade
            | Request::StartTrim
            | Request::RecordScrub { .. }
            | Request::ChangeWatchlist { .. }
            | Request::AcceptRepair
            | Request::Mend { .. }
            | Request::Grow { .. }
            | Request::StartProvision { .. }
            | Request::StartAnchor { .. }
            | Request::SetRole { .. }
            | Request::DiscardSnapshot { .. }
            | Request::Hold { .. }
            | Request::PassSource { .. }
            | Request::StartTransfer { .. }
            | Request::FillDisk { .. }
            | Request::SuspendExports { .. }
            | Request::OfferExports { .. }
            | Request::AdoptExports { .. }
            | Request::CreateFromSource { .. }
            | Request::ArchiveDisk { .. }
            | Request::StartFill { .. }
            | Request::GiveUpSource { .. }
            | Request::StartMerge { .. } => true,
            Request::Info
            | Request::MarkDirectory { marked: None, .. }
            | Request::ForgetKeys
            | Request::Hosts
            // Read-only mounts recover other hosts, too.
            | Request::Fence { .. }
            | Request::Locks { .. }
            | Request::RangeLocks { .. }
            | Request::Unmount { .. }
            | Request::Restart { .. }
            // A read-only mount makes the export read-only.
            | Request::Export { .. }
            | Request::Exports
            | Request::ListenAgain { .. } | Request::FindExports { .. }
            | Request::ExportsOf { .. }
            | Request::DirectoryPath { .. }
            | Request::ReportImport { .. }
            | Request::Unexport { .. }
            | Request::Disk { .. }
            | Request::Disks { .. }
            | Request::Serial { change: None, .. }
            | Request::Changes { .. }
            | Request::Map { .. }
            | Request::Counters
            | Request::Check { .. }
            | Request::SourceOf { .. }
            | Request::History { .. }
            | Request::Extents { .. }
            | Request::Ancestors { .. }
            | Request::Origins { .. }
            | Request::ReportTransfer { .. }
            | Request::GuestLoad
            | Request::Locate { .. }
            | Request::Watch { .. }
            | Request::Watchlist { .. }
            | Request::Lease { .. }
            | Request::Departure { .. }
            | Request::ReportHa { .. }
            | Request::AnnounceRecords
            | Request::ReleaseLocks { .. }
            | Request::ConfirmSpace { .. }
            | Request::Sync
            | Request::Jobs
            | Request::Job { .. }
            | Request::CancelJob { .. } => false,
        }
    }
}
