//! Reads a journal's headers and ring, tolerating bad blocks.
//!
//! An unreadable block is treated as damaged: its contents are unknown, but the other blocks remain
//! usable.

use lunfs_format::{BLOCK, BlockNo, JOURNAL_HEADERS, JournalHeader, VolumeId};

use crate::error::{Error, Kind, Result};

/// Placeholder for an unreadable ring block. It neither decodes nor is blank.
pub const UNREADABLE: [u8; BLOCK] = [0xEE; BLOCK];
/// Unreadable blocks tolerated per read. More indicate a path failure.
const UNREADABLE_MAX: usize = 8;

/// The location of a journal.
#[derive(Clone, Debug)]
pub struct JournalLocation {
    /// The volume.
    pub volume: VolumeId,
    /// First block of the journal's group.
    pub group: BlockNo,
    /// Blocks of that group.
    pub group_blocks: u64,
    /// The block range of all groups.
    pub groups: std::ops::Range<BlockNo>,
}

/// The two copies of a journal's header, as they were read.
#[derive(Debug, Default)]
pub struct Headers {
    /// The valid copy with the highest version.
    pub newest: Option<JournalHeader>,
    /// Valid copies.
    pub valid: usize,
    /// A copy was written but is damaged or unreadable. An all-zero copy does not count: it may
    /// never have been written, or may have been lost together with the following blocks.
    pub has_damage: bool,
    /// Why a copy could not be read.
    pub read_error: Option<Error>,
}

impl Headers {
    /// Reads both copies of the journal in the group that starts at `group`.
    pub async fn read(
        volume: VolumeId,
        group: BlockNo,
        read: impl AsyncFn(BlockNo, usize) -> Result<Vec<u8>>,
    ) -> Result<Headers> {
        let mut headers = Headers::default();
        for offset in JOURNAL_HEADERS {
            let at = group.plus(offset);
            match read(at, 1).await {
                Err(e) if e.kind == Kind::Io => {
                    headers.read_error = Some(e);
                    headers.has_damage = true;
                }
                read => headers.add(&read?, volume, at),
            }
        }
        Ok(headers)
    }

    fn add(&mut self, bytes: &[u8], volume: VolumeId, at: BlockNo) {
        let Ok(header) = JournalHeader::decode(bytes, volume, at) else {
            self.has_damage |= !is_blank(bytes);
            return;
        };
        self.valid += 1;
        if self.newest.as_ref().is_none_or(|newest| header.version > newest.version) {
            self.newest = Some(header);
        }
    }
}

/// Does a block hold zeroes only?
pub fn is_blank(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Reads blocks of a ring. One that cannot be read is [`UNREADABLE`].
pub async fn read_ring(
    at: BlockNo,
    count: usize,
    read: impl AsyncFn(BlockNo, usize) -> Result<Vec<u8>>,
) -> Result<Vec<u8>> {
    match read(at, count).await {
        Err(e) if e.kind == Kind::Io => {}
        read => return read,
    }
    let (mut bytes, mut unreadable) = (Vec::new(), 0);
    for offset in 0..count as u64 {
        match read(at.plus(offset), 1).await {
            Err(e) if e.kind == Kind::Io && unreadable < UNREADABLE_MAX => {
                unreadable += 1;
                bytes.extend(UNREADABLE);
            }
            read => bytes.extend(read?),
        }
    }
    Ok(bytes)
}
