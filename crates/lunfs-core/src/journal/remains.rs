//! What a journal still says that recovery refuses, for a volume whose owner gives up the rest.
//! Pure.
//!
//! A replay puts in place all that was durable or nothing. Here every image counts that is whole,
//! and every revoke that can be read, also in a record of which another block is damaged. So the
//! blocks that only the lost images changed are older than those around them, and a revoke may be
//! missing: whoever uses this looks at what comes of it before anything is written.

use std::collections::BTreeMap;

use lunfs_format::{RecordEntry, RecordHead, peek_header, stored_checksum};

use super::replay::{Image, Wanted};
use super::salvage::Ring;

/// What is left of a journal.
pub struct Remains {
    /// What it wants in place.
    pub wanted: Wanted,
    /// The last record of which anything is left.
    pub last: u64,
}

/// The heads of one record by their index, with their positions.
type Heads = BTreeMap<u16, (u64, RecordHead)>;

impl Ring<'_> {
    /// What is left of the records from number `tail` on.
    pub fn remains(&self, tail: u64) -> Remains {
        let mut records: BTreeMap<u64, Heads> = BTreeMap::new();
        for position in 0..self.len() {
            if let Some(head) = self.head(position).filter(|head| self.is_own(head)) {
                let record = records.entry(head.sequence).or_default();
                record.insert(head.head_index, (position, head));
            }
        }
        let mut wanted = Wanted::default();
        for heads in records.range(tail..).map(|(_, heads)| heads) {
            self.collect(heads, &mut wanted);
        }
        Remains { wanted, last: records.keys().next_back().copied().unwrap_or_default() }
    }

    fn collect(&self, heads: &Heads, wanted: &mut Wanted) {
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
                        wanted.images.insert(block, image);
                    }
                    at += 1;
                }
            }
            next = Some((index + 1, at));
        }
        // Last: they cancel the images of their own record, too.
        for entry in heads.values().flat_map(|(_, head)| &head.entries) {
            if let RecordEntry::Revoke { block } = entry {
                wanted.revoked += u64::from(wanted.images.remove(block).is_some());
            }
        }
        wanted.records += 1;
    }

    /// The image of an entry, if it is whole.
    fn image(&self, position: u64, entry: &RecordEntry) -> Option<Image> {
        let RecordEntry::Image { block, lock, lock_generation, version, checksum } = *entry else {
            return None;
        };
        let (bytes, _) = self.block(position);
        let found = peek_header(bytes).ok()?;
        let is_whole = stored_checksum(bytes) == checksum
            && found.volume == self.place.volume
            && (found.address, found.owner, found.version) == (block.0, lock, version)
            && self.place.groups.contains(&block);
        is_whole.then(|| Image { lock, lock_generation, version, bytes: bytes.to_vec() })
    }
}
