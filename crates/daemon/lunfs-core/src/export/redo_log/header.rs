//! The header of a redo log: its clients, and the incarnations that served them.
//!
//! Daemons of all versions share the directory of the logs, so [`RawHeader`] keeps its layout.
//!
//! Invariants (R47):
//! - While a log may have entries, its clients are *hidden*: they count among the refused ones. A
//!   daemon that cannot read segments then refuses them, and keeps the log.
//! - This daemon refuses the clients of a log that it cannot replay.

use lunfs_format::{Holder, Incarnation, SlotNo};
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, FromZeros as _, Immutable, IntoBytes};

use crate::export::machine::Client;
use crate::log_buffer::layout::HEADER_LEN;

const MAGIC: u64 = u64::from_le_bytes(*b"lunfsun3");
const INCARNATIONS_MAX: usize = 61;
/// Capacity for served and refused clients together.
const CLIENTS_MAX: usize = 126;
/// In `first_entry`: the log has no entries.
const NO_ENTRIES: u64 = u64::MAX;

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RawHeader {
    /// [`MAGIC`], sealed with the boot.
    magic: U64,
    /// The sequence number of the first entry that is replayed.
    first_entry: U64,
    has_lost_writes: U64,
    _unused: U64,
    /// Slot and number. Unused ones have the number 0.
    incarnations: [[U64; 2]; INCARNATIONS_MAX],
    /// One more than the hidden clients if the entries are in segments; otherwise 0.
    segments: Padded,
    /// 1 if its daemon keeps a listing in the file.
    has_listing: Padded,
    durable_ctime: Padded,
    served_count: U64,
    refused_count: U64,
    /// PID, start time and socket: the served ones, the hidden ones, then the refused ones.
    clients: [[U64; 3]; CLIENTS_MAX],
}

const _: () = assert!(size_of::<RawHeader>() as u64 == HEADER_LEN);

/// A field that 0.7.0 takes for an unused incarnation while it looks for those.
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Padded {
    value: U64,
    _zero: U64,
}

/// Which entries follow a header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entries {
    None,
    InSegments {
        /// The sequence number of the first that is replayed.
        from: u64,
    },
}

/// The first page of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// One for each connection.
    pub clients: Vec<Client>,
    /// Clients of dead daemons whose caches are stale because another writer has used the file.
    pub refused: Vec<Client>,
    /// The incarnations of this host that the disk may name as its user.
    pub incarnations: Vec<Holder>,
    /// A flush failed, and no client is known to have received the error.
    pub has_lost_writes: bool,
    /// Change time of the file that the last flush made durable, in nanoseconds since the epoch; 0:
    /// unknown. A file with an older one was restored, or is a copy.
    pub durable_ctime: u64,
}

impl Header {
    /// The incarnation that last served the clients. Those that only attempted a replay precede it.
    pub fn served_by(&self) -> Option<Holder> {
        self.incarnations.last().copied()
    }

    /// Served clients, then refused ones.
    pub(super) fn all(&self) -> impl Iterator<Item = &Client> {
        self.clients.iter().chain(&self.refused)
    }

    pub(super) fn has_room(&self) -> bool {
        self.clients.len() + self.refused.len() < CLIENTS_MAX
    }

    pub(super) fn encode(&self, seal: u64, entries: Entries) -> Vec<u8> {
        let served = self.clients.len() as u64;
        let refused = self.refused.len() as u64;
        let mut raw = RawHeader::new_zeroed();
        raw.magic.set(MAGIC ^ seal);
        raw.has_lost_writes.set(self.has_lost_writes.into());
        raw.has_listing.value.set(1);
        raw.durable_ctime.value.set(self.durable_ctime);
        match entries {
            Entries::None => {
                raw.first_entry.set(NO_ENTRIES);
                raw.served_count.set(served);
                raw.refused_count.set(refused);
            }
            Entries::InSegments { from } => {
                raw.first_entry.set(from);
                raw.segments.value.set(1 + served);
                raw.refused_count.set(served + refused);
            }
        }
        for (field, host) in raw.incarnations.iter_mut().zip(&self.incarnations) {
            *field = [host.slot.0.into(), host.incarnation.0].map(U64::new);
        }
        for (field, client) in raw.clients.iter_mut().zip(self.all()) {
            *field = [client.pid, client.start, client.socket].map(U64::new);
        }
        raw.as_bytes().to_vec()
    }

    /// `None` if incomplete or from another boot.
    pub(super) fn decode(bytes: &[u8], seal: u64) -> Option<(Header, Entries)> {
        let (raw, _) = RawHeader::read_from_prefix(bytes).ok()?;
        if raw.magic != MAGIC ^ seal {
            return None;
        }
        let (served, entries) = raw.replayable();
        let count = raw.served_count.get().saturating_add(raw.refused_count.get());
        let mut header = Header {
            has_lost_writes: raw.has_lost_writes != 0,
            durable_ctime: raw.durable_ctime.value.get(),
            ..Header::default()
        };
        for (index, fields) in (0..count).zip(raw.clients) {
            let [pid, start, socket] = fields.map(U64::get);
            let list = if index < served { &mut header.clients } else { &mut header.refused };
            list.push(Client { pid, start, socket });
        }
        for [slot, number] in raw.incarnations.map(|fields| fields.map(U64::get)) {
            if number > 0 {
                let slot = SlotNo(slot.try_into().unwrap_or(0));
                header.incarnations.push(Holder { slot, incarnation: Incarnation(number) });
            }
        }
        Some((header, entries))
    }
}

impl RawHeader {
    /// How many of the clients may resume, and after which entries.
    fn replayable(&self) -> (u64, Entries) {
        let served = self.served_count.get();
        let from = self.first_entry.get();
        match self.segments.value.get() {
            _ if self.has_listing.value == 0 => (0, Entries::None),
            0 if from == NO_ENTRIES => (served, Entries::None),
            // They are in the layout of a daemon before 0.6.0.
            0 => (0, Entries::None),
            marker => (served.saturating_add(marker - 1), Entries::InSegments { from }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVED: Client = Client { pid: 7, start: 1, socket: 2 };
    const REFUSED: Client = Client { pid: 8, ..SERVED };

    fn header() -> Header {
        Header {
            clients: vec![SERVED],
            refused: vec![REFUSED],
            incarnations: vec![Holder { slot: SlotNo(3), incarnation: Incarnation(5) }],
            has_lost_writes: true,
            durable_ctime: 99,
        }
    }

    #[test]
    fn the_fields_are_where_the_last_release_has_them() {
        for (entries, first, marker, counts) in
            [(Entries::InSegments { from: 5 }, 5, 2, [0, 2]), (Entries::None, u64::MAX, 0, [1, 1])]
        {
            let bytes = header().encode(1, entries);
            let fields = Vec::from_iter(bytes.as_chunks().0.iter().map(|n| u64::from_le_bytes(*n)));
            assert_eq!(fields[..7], [MAGIC ^ 1, first, 1, 0, 3, 5, 0]);
            assert_eq!(fields[126..132], [marker, 0, 1, 0, 99, 0]);
            assert_eq!(fields[132..134], counts);
            assert_eq!(fields[134..141], [7, 1, 2, 8, 1, 2, 0]);
            assert_eq!(Header::decode(&bytes, 1), Some((header(), entries)));
            assert_eq!(Header::decode(&bytes, 2), None);
        }
    }

    #[test]
    fn the_clients_of_a_log_without_a_listing_or_with_unknown_entries_are_refused() {
        for (field, value) in [(128, 0), (1, 2_u64)] {
            let mut bytes = header().encode(1, Entries::None);
            bytes[8 * field..][..8].copy_from_slice(&value.to_le_bytes());
            let refused = Header { clients: vec![], refused: vec![SERVED, REFUSED], ..header() };
            assert_eq!(Header::decode(&bytes, 1), Some((refused, Entries::None)));
        }
    }
}
