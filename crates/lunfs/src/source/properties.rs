//! The properties of a volume in JSON output.

use std::path::Path;

use lunfs_format::Superblock;
use lunfs_host::sys::text::encode;
use serde_json::{Value, json};

/// The properties that `format` has chosen.
pub fn of_superblock(source: &Path, superblock: &Superblock) -> Value {
    json!({
        "label": superblock.label,
        "volume": superblock.identity.to_string(),
        "source": encode(source),
        "logical_block": superblock.logical_block,
        "volume_blocks": superblock.volume_blocks,
        "cluster_blocks": superblock.group_blocks,
        "pulse_ms": superblock.timing.heartbeat_ms,
        "lease_ms": superblock.timing.lease_ms,
        "claim_ms": superblock.timing.claim_ms,
        "locking": superblock.locking().name(),
    })
}
