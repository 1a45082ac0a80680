//! The role of a disk and the mode of its source, as replies have them.

use lunfs_api::source::SourceState;
use lunfs_core::SourceMode;

pub(crate) fn state_of(mode: SourceMode) -> SourceState {
    match mode {
        SourceMode::Filling => SourceState::Filling,
        SourceMode::Archived => SourceState::Archived,
        SourceMode::View => SourceState::Mounted,
        SourceMode::ReadOnlyView => SourceState::MountedReadOnly,
    }
}
