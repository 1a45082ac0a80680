//! Decides who may change a sector, and which position a joining host takes. No I/O.

use std::collections::BTreeSet;

use lunfs_format::{INTENT_COPIES, IntentRecord, Position, VolumeId};

/// What the copies at one position hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The valid copy with the highest sequence number.
    pub record: Option<IntentRecord>,
    /// The bytes of the copies that are neither valid nor zero. One may be the newest.
    pub damage: Vec<u8>,
}

impl Entry {
    /// Decodes the copies of a position.
    pub fn decode(bytes: &[u8], volume: VolumeId, position: Position) -> Entry {
        let mut entry = Entry::default();
        for (copy, bytes) in (0..).zip(bytes.chunks(bytes.len() / INTENT_COPIES as usize)) {
            match IntentRecord::decode(bytes, volume, position, copy) {
                Ok(record) if record.sequence > entry.sequence() => entry.record = Some(record),
                Err(_) if bytes.iter().any(|byte| *byte != 0) => entry.damage.extend(bytes),
                Ok(_) | Err(_) => {}
            }
        }
        entry
    }

    /// Whether no host has ever written here.
    pub fn is_blank(&self) -> bool {
        *self == Entry::default()
    }

    /// The highest sequence number that can be read.
    pub fn sequence(&self) -> u64 {
        self.record.as_ref().map_or(0, |record| record.sequence)
    }

    /// Whether its host may be changing this sector.
    pub fn may_change(&self, at: u64) -> bool {
        !self.damage.is_empty() || self.record.as_ref().is_some_and(|it| it.sectors.contains(&at))
    }

    /// Whether its host may be changing any sector.
    pub fn is_busy(&self) -> bool {
        !self.damage.is_empty() || self.record.as_ref().is_some_and(|it| !it.sectors.is_empty())
    }
}

/// The next step of a host that wants to change a sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// No other host is changing it, or can begin to.
    Enter,
    /// Name it in our record, and read all records again.
    Announce,
    /// Do not name it, and read all records again.
    Withdraw,
}

/// Decides after a read of all records. `is_announced`: our record has named the sector since
/// before that read. `rival`: the lowest other position that names it.
///
/// Of two hosts that write and then read, at least one sees the other. If both do, the higher one
/// withdraws.
pub fn decide_step(own: Position, is_announced: bool, rival: Option<Position>) -> Step {
    match rival {
        None if is_announced => Step::Enter,
        None => Step::Announce,
        Some(rival) if is_announced && own < rival => Step::Announce,
        Some(_) => Step::Withdraw,
    }
}

/// The position for a joining host. `area` ends with the first blank one, behind which no host
/// reads. `named`: the positions of hosts with a slot. `keyed`: those of other registered keys,
/// which are avoided where there is a choice.
pub fn choose_position(
    area: &[Entry],
    named: &BTreeSet<Position>,
    keyed: &BTreeSet<Position>,
) -> Option<Position> {
    let positions = (0..).map(Position).zip(area);
    let unnamed = positions.filter(|(position, _)| !named.contains(position));
    unnamed.map(|(position, _)| position).min_by_key(|position| keyed.contains(position))
}

#[cfg(test)]
mod tests {
    use lunfs_format::SECTOR;

    use super::*;

    const VOLUME: VolumeId = VolumeId([7; 16]);

    fn record(sequence: u64, sectors: &[u64]) -> IntentRecord {
        IntentRecord { key: Position(1).key(999), sequence, sectors: sectors.to_vec() }
    }

    fn copies(records: &[IntentRecord]) -> Vec<u8> {
        let encoded = (0..).zip(records).flat_map(|(copy, record)| *record.encode(VOLUME, copy));
        let mut bytes: Vec<u8> = encoded.collect();
        bytes.resize(INTENT_COPIES as usize * SECTOR, 0);
        bytes
    }

    #[test]
    fn a_host_enters_only_if_it_has_announced_and_sees_no_rival() {
        use Step::{Announce, Enter, Withdraw};
        let rivals = [None, Some(Position(0)), Some(Position(2))];
        let steps = |is_announced| rivals.map(|it| decide_step(Position(1), is_announced, it));
        assert_eq!(steps(true), [Enter, Withdraw, Announce]);
        assert_eq!(steps(false), [Announce, Withdraw, Withdraw]);
    }

    #[test]
    fn the_newest_copy_counts_and_a_damaged_one_may_name_anything() {
        let mut bytes = copies(&[record(4, &[512]), record(6, &[1024]), record(5, &[])]);
        let entry = Entry::decode(&bytes, VOLUME, Position(1));
        assert!(entry.may_change(1024) && !entry.may_change(512));
        bytes[SECTOR + 100] ^= 1;
        let entry = Entry::decode(&bytes, VOLUME, Position(1));
        assert!(entry.sequence() == 5 && entry.may_change(512) && entry.is_busy());
        assert!(Entry::decode(&copies(&[]), VOLUME, Position(1)).is_blank());
    }

    #[test]
    fn a_joining_host_takes_the_first_position_without_a_slot_and_prefers_one_without_a_key() {
        let area = vec![Entry::default(); 3];
        let set = |numbers: &[u32]| numbers.iter().copied().map(Position).collect();
        let choose = |named, keyed| choose_position(&area, &set(named), &set(keyed));
        assert_eq!(choose(&[], &[]), Some(Position(0)));
        assert_eq!(choose(&[0], &[1]), Some(Position(2)));
        assert_eq!(choose(&[0, 1], &[2]), Some(Position(2)));
        assert_eq!(choose(&[0, 1, 2], &[]), None);
    }
}
