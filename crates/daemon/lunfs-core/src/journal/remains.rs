//! Extracts the usable parts of a journal that replay refuses, for `--give-up-journals`. No I/O.
//!
//! Replay is all or nothing. Here every intact image and readable revoke counts, even in a damaged
//! record. Blocks changed only by lost images stay outdated and revokes may be missing, so the
//! caller must check the result before writing it.

use std::collections::BTreeMap;

use lunfs_format::{RecordEntry, RecordHead, peek_header, stored_checksum};

use super::replay::{Image, ReplaySet};
use super::salvage::Ring;

/// The usable parts of a journal.
pub struct Remains {
    /// The images to write.
    pub replay_set: ReplaySet,
    /// The highest sequence number found.
    pub last: u64,
}

/// The heads of one record by their index, with their positions.
type Heads = BTreeMap<u16, (u64, RecordHead)>;

impl Ring<'_> {
    /// Collects the usable parts of the records from sequence number `tail` on.
    pub fn remains(&self, tail: u64) -> Remains {
        let mut records: BTreeMap<u64, Heads> = BTreeMap::new();
        for position in 0..self.len() {
            if let Some(head) = self.head(position).filter(|head| self.is_own(head)) {
                let record = records.entry(head.sequence).or_default();
                record.insert(head.head_index, (position, head));
            }
        }
        let mut replay_set = ReplaySet::default();
        for heads in records.range(tail..).map(|(_, heads)| heads) {
            self.collect(heads, &mut replay_set);
        }
        Remains { replay_set, last: records.keys().next_back().copied().unwrap_or_default() }
    }

    fn collect(&self, heads: &Heads, replay_set: &mut ReplaySet) {
        // The next head, and where its images begin: known while no head before it is missing.
        let mut next = None;
        for (index, (position, head)) in heads {
            let first = (*index == 0).then(|| position + u64::from(head.head_count));
            let Some(mut at) = first.or(next.filter(|(i, _)| i == index).map(|(_, at)| at)) else {
                continue;
            };
            for entry in &head.entries {
                if let RecordEntry::Image { block, .. } = *entry {
                    if let Some(image) = self.image(at, entry) {
                        replay_set.images.insert(block, image);
                    }
                    at += 1;
                }
            }
            next = Some((index + 1, at));
        }
        // Revokes last: they also cancel images of their own record.
        for entry in heads.values().flat_map(|(_, head)| &head.entries) {
            if let RecordEntry::Revoke { block } = entry {
                replay_set.revoked += u64::from(replay_set.images.remove(block).is_some());
            }
        }
        replay_set.records += 1;
    }

    /// The image of an entry, if it is intact.
    fn image(&self, position: u64, entry: &RecordEntry) -> Option<Image> {
        let RecordEntry::Image { block, lock, lock_generation, version, checksum } = *entry else {
            return None;
        };
        let (bytes, _) = self.block(position);
        let found = peek_header(bytes).ok()?;
        let is_intact = stored_checksum(bytes) == checksum
            && found.volume == self.location.volume
            && (found.address, found.owner, found.version) == (block.0, lock, version)
            && self.location.groups.contains(&block);
        is_intact.then(|| Image { lock, lock_generation, version, bytes: bytes.to_vec() })
    }
}
