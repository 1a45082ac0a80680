//! Sizes and counts of requests, on which the daemon and its clients agree.

/// The bytes of an instant disk that are fetched together: four extents.
pub const PIECE: u64 = 1 << 20;
/// The most bytes of one copy by the array. It bounds what is in flight when the lease expires.
pub const OFFLOAD_MAX: u64 = 4 << 20;
/// The most disks in one atomic snapshot. Its record must fit the smallest journal.
pub const DISKS_AT_ONCE_MAX: usize = 32;
