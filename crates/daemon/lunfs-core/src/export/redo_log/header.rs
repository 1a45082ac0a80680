//! The header of a redo log: its clients, and the incarnations that served them.
//!
//! ```text
//!  magic, durable sequence number, flush failure, mtime after a partial replay
//!  incarnations: slot, number       those that attempted a replay, then the disk's user
//!  1 + hidden clients, 0            only if the entries are in segments
//!  1, 0                             0, 0 from daemons before 0.5.0
//!  change time of the file at the last flush, 0
//!  counts, clients, refused         each a PID, a start time and a socket
//! ```
//!
//! Daemons before 0.6.0 cannot read segments. While a log may have entries, its clients are
//! therefore *hidden*: they lead the refused ones. An older daemon then refuses them (R47), and
//! keeps the log until another client connects. It would delete a log with another magic.

use lunfs_format::{Holder, Incarnation, SlotNo};

use crate::export::machine::Client;
use crate::log_buffer::layout::HEADER_LEN;

const MAGIC: u64 = u64::from_le_bytes(*b"lunfsun3");
/// Three further pairs hold other fields. Older versions share the directory, and ignore those
/// pairs because their incarnation is 0.
const INCARNATIONS_MAX: usize = 61;
/// Fields before the clients.
const FIXED_FIELDS: usize = 4 + 2 * (INCARNATIONS_MAX + 3) + 2;
/// Capacity for served and refused clients together.
const ALL_MAX: usize = (HEADER_LEN as usize / 8 - FIXED_FIELDS) / 3;

/// Which entries follow a header, each with the sequence number of the first that is replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entries {
    None,
    InSegments {
        from: u64,
    },
    /// From a daemon before 0.6.0.
    InHalves {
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
    /// Its daemon kept a listing in the file, as those before 0.5.0 did not.
    pub has_listing: bool,
    /// A flush failed, and no client is known to have received the error.
    pub has_lost_writes: bool,
    /// From daemons before 0.5.0: the file's mtime after a failed replay, in nanoseconds since the
    /// epoch; otherwise 0. Any other mtime reveals another writer.
    pub partial_replay_mtime: u64,
    /// Change time of the file that the last flush made durable, in the same unit; 0: unknown. A
    /// file with an older one was restored, or is a copy.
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
        self.clients.len() + self.refused.len() < ALL_MAX
    }

    pub(super) fn encode(&self, seal: u64, entries: Entries) -> Vec<u8> {
        let (served, refused) = (self.clients.len() as u64, self.refused.len() as u64);
        let (durable, hidden, counts) = match entries {
            // Also where a daemon of any version would take a guest's data for an entry.
            Entries::None => (u64::MAX, 0, [served, refused]),
            Entries::InHalves { from } => (from, 0, [served, refused]),
            Entries::InSegments { from } => (from, 1 + served, [0, served + refused]),
        };
        let incarnations =
            self.incarnations.iter().map(|it| [u64::from(it.slot.0), it.incarnation.0]);
        let mut fields: Vec<u64> =
            [MAGIC ^ seal, durable, self.has_lost_writes.into(), self.partial_replay_mtime].into();
        fields.extend(incarnations.take(INCARNATIONS_MAX).flatten());
        fields.resize(FIXED_FIELDS - 8, 0);
        fields.extend([hidden, 0, self.has_listing.into(), 0, self.durable_ctime, 0]);
        fields.extend(counts);
        fields.extend(self.all().take(ALL_MAX).flat_map(|it| [it.pid, it.start, it.socket]));
        fields.resize(HEADER_LEN as usize / 8, 0);
        fields.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// `None` if incomplete or from another boot.
    pub(super) fn decode(bytes: &[u8], seal: u64) -> Option<(Header, Entries)> {
        let (fields, _) = bytes.get(..HEADER_LEN as usize)?.as_chunks();
        let fields: Vec<u64> = fields.iter().copied().map(u64::from_le_bytes).collect();
        let [
            magic,
            durable,
            lost,
            partial_replay_mtime,
            incarnations @ ..,
            change,
            none,
            clients,
            refused,
        ] = &fields[..FIXED_FIELDS]
        else {
            return None;
        };
        let holder = |of: &[u64]| {
            let slot = SlotNo(of[0].try_into().unwrap_or(0));
            Holder { slot, incarnation: Incarnation(of[1]) }
        };
        let has_listing = incarnations.ends_with(&[1, 0]);
        let (entries, hidden) = match (*durable, &incarnations[2 * INCARNATIONS_MAX..]) {
            (from, [marker @ (1..), 0, ..]) => (Entries::InSegments { from }, marker - 1),
            (u64::MAX, _) => (Entries::None, 0),
            (from, _) => (Entries::InHalves { from }, 0),
        };
        let incarnations =
            incarnations.chunks(2).map(holder).filter(|it| it.incarnation.0 > 0).collect();
        let (all, _) = fields[FIXED_FIELDS..].as_chunks();
        let mut all = all.iter().map(|[pid, start, socket]| Client {
            pid: *pid,
            start: *start,
            socket: *socket,
        });
        let mut take = |count: u64| all.by_ref().take(count.try_into().unwrap_or(0)).collect();
        let (clients, refused) =
            (take(clients.saturating_add(hidden)), take(refused.saturating_sub(hidden)));
        let (has_lost_writes, partial_replay_mtime) = (*lost > 0, *partial_replay_mtime);
        let durable_ctime = if *none == 0 { *change } else { 0 };
        let header = Header {
            clients,
            refused,
            incarnations,
            has_listing,
            has_lost_writes,
            partial_replay_mtime,
            durable_ctime,
        };
        (*magic == MAGIC ^ seal).then_some((header, entries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Version 0.1.0 reads and writes logs in the same directory.
    #[test]
    fn older_versions_ignore_the_change_time() {
        let incarnations = vec![Holder { slot: SlotNo(3), incarnation: Incarnation(5) }];
        let header = Header {
            incarnations,
            has_listing: true,
            durable_ctime: u64::MAX,
            ..Header::default()
        };
        let bytes = header.encode(1, Entries::InHalves { from: 2 });
        assert_eq!(Header::decode(&bytes, 1), Some((header, Entries::InHalves { from: 2 })));
        let at = 8 * (4 + 2 * 63);
        assert_eq!(bytes[at..at + 16], [[0xff; 8], [0; 8]].concat(), "it is of incarnation 0");
    }

    #[test]
    fn older_versions_refuse_the_clients_of_a_log_that_may_have_segments() {
        let [served, refused] = [7, 8].map(|pid| Client { pid, start: 1, socket: 2 });
        let header = Header { clients: vec![served], refused: vec![refused], ..Header::default() };
        // Clients, refused ones and the durable sequence number, as those versions read them.
        let as_older = |bytes: &[u8]| {
            let field = |n: usize| u64::from_le_bytes(bytes.as_chunks().0[n]);
            [field(132), field(133), field(1)]
        };
        for (entries, seen) in
            [(Entries::InSegments { from: 5 }, [0, 2, 5]), (Entries::None, [1, 1, u64::MAX])]
        {
            let bytes = header.encode(1, entries);
            assert_eq!(as_older(&bytes), seen);
            assert_eq!(Header::decode(&bytes, 1), Some((header.clone(), entries)));
        }
    }
}
