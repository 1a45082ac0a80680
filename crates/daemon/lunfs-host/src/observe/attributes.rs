//! The role of a disk and the mode of its source, as replies have them.

use lunfs_api::source::SourceState;
use lunfs_api::transfer::Role;
use lunfs_core::SourceMode;

/// A value that cannot be decoded is a role of an unknown kind.
pub(crate) fn decode_role(value: &[u8]) -> Role {
    serde_json::from_slice(value).unwrap_or_default()
}

pub(crate) fn state_of(mode: SourceMode) -> SourceState {
    match mode {
        SourceMode::Filling => SourceState::Filling,
        SourceMode::Archived => SourceState::Archived,
        SourceMode::View => SourceState::Mounted,
        SourceMode::ReadOnlyView => SourceState::MountedReadOnly,
    }
}
