//! Reading a journal although some of its blocks are bad.
//!
//! A block that cannot be read is treated like one whose bytes are damaged: either may hold
//! anything, and neither may hide what the other blocks prove.

use lunfs_format::{BLOCK, BlockNo, JOURNAL_HEADERS, JournalHeader, VolumeId};

use crate::error::{Error, Kind, Result};

/// What stands for a block of a ring that cannot be read. It decodes to nothing, and is not blank.
pub const UNREADABLE: [u8; BLOCK] = [0xEE; BLOCK];
/// Unreadable blocks among those that are read at once. Where there are more, the path fails.
const UNREADABLE_MAX: usize = 8;

/// The two copies of a journal's header, as they were read.
#[derive(Debug, Default)]
pub struct Headers {
    /// The valid copy with the highest version.
    pub newest: Option<JournalHeader>,
    /// Valid copies.
    pub valid: usize,
    /// A copy was written once and is damaged or unreadable by now. One that reads as zeroes may
    /// never have been written, or may be lost together with the blocks behind it.
    pub has_damage: bool,
    /// Why a copy could not be read.
    pub unread: Option<Error>,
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
                    headers.unread = Some(e);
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
