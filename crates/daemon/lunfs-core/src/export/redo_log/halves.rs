//! Reads the entries of daemons before 0.6.0.
//!
//! ```text
//!  header, two halves   { sealed sequence number, kind, offset, length | data | the first again }
//! ```

use super::Change;
use crate::env::Bytes;
use crate::log_buffer::layout::{EntryKind, HEADER_LEN};

const HALF_LEN: u64 = 64 << 20;
/// The greatest size of such a log.
pub const FILE_LEN: u64 = HEADER_LEN + 2 * HALF_LEN;
const ENTRY_HEADER: usize = 32;
const ENTRY_TRAILER: usize = 8;
/// Flag in `kind`: the change failed.
const FAILED: u64 = 1 << 8;

struct Entry {
    sequence: u64,
    has_failed: bool,
    change: Change,
}

/// The changes in a log from sequence number `from` on, each with its number.
pub fn changes(log: &Bytes, seal: u64, from: u64) -> Vec<(u64, Change)> {
    let halves = log[HEADER_LEN as usize..].chunks(HALF_LEN as usize);
    let entries = halves.flat_map(|half| decode_entries(log.slice_ref(half), seal));
    let valid = entries.filter(|entry| entry.sequence >= from && !entry.has_failed);
    valid.map(|entry| (entry.sequence, entry.change)).collect()
}

/// The consecutive entries at the start of a half. Remains of older entries or a torn one follow.
fn decode_entries(mut rest: Bytes, seal: u64) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    while let Some(entry) = decode_entry(&mut rest, seal)
        && entries.last().is_none_or(|last| entry.sequence == last.sequence + 1)
    {
        entries.push(entry);
    }
    entries
}

fn decode_entry(rest: &mut Bytes, seal: u64) -> Option<Entry> {
    let mut take = |len: usize| (len <= rest.len()).then(|| rest.split_to(len));
    let fields = take(ENTRY_HEADER)?;
    let fields: [[u8; 8]; 4] = *fields.as_chunks().0.first_chunk()?;
    let [sealed, kind, at, len] = fields.map(u64::from_le_bytes);
    let entry_kind = EntryKind::of(kind & !FAILED)?;
    let data = take(usize::try_from(entry_kind.data_len(len)).ok()?)?;
    let change = Change::of_entry(entry_kind, at, len, data);
    let is_whole = sealed > 0 && take(ENTRY_TRAILER)?[..] == fields[0];
    is_whole.then_some(Entry { sequence: sealed ^ seal, has_failed: kind & FAILED != 0, change })
}
