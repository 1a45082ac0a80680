//! What a request may do: take long, or change files.

use super::Request;

impl Request {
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
                    | Request::Serial { .. }
                    | Request::Changes { .. }
                    | Request::Map { .. }
                    | Request::Disk { .. }
                    | Request::History { .. }
                    | Request::Check { .. }
                    | Request::SourceOf { .. }
                    | Request::Extents { .. }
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
            | Request::AcceptRepair
            | Request::Mend { .. }
            | Request::Grow { .. }
            | Request::StartProvision { .. }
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
            | Request::ReportTransfer { .. }
            | Request::GuestLoad
            | Request::Locate { .. }
            | Request::Watch { .. }
            | Request::Lease { .. }
            | Request::Departure { .. }
            | Request::ReportHa { .. }
            | Request::AnnounceRecords
            | Request::ConfirmSpace { .. }
            | Request::Sync
            | Request::Jobs
            | Request::Job { .. }
            | Request::CancelJob { .. } => false,
        }
    }
}
