//! The bytes of an image that QEMU locks, one for each permission that it has or denies to others.

/// Locked while it may read.
pub const READ_BYTE: u64 = 100;
/// Locked while it may write.
pub const WRITE_BYTE: u64 = 101;
/// Locked while it admits no other writer.
pub const NO_WRITER_BYTE: u64 = 201;
