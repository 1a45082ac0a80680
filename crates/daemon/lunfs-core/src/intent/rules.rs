//! Decides who may change a sector, and when a position passes on. No I/O.

use std::collections::BTreeSet;

use lunfs_format::{
    HeartbeatState, Holder, INTENT_COPIES, Incarnation, IntentRecord, Mark, Position,
    ReservationKey, VolumeId,
};

/// The copy and the sequence number of every opening. No announcement has either, so an opening
/// hides nothing, however late it lands.
pub const OPENING: (u32, u64) = (0, 1);
/// Abandoned positions that joining hosts pass over. Each makes every read of the area longer.
const ABANDONED_MAX: usize = 8;

/// What the copies at one position hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The valid copy with the highest sequence number, other than an opening.
    pub record: Option<IntentRecord>,
    /// The key in the opening.
    pub opener: Option<ReservationKey>,
    /// What tells that opening from all others. Versions up to 0.5.0 write none.
    pub nonce: Option<u64>,
    /// The bytes of the copies that are neither valid nor zero. One may be the newest.
    pub damage: Vec<u8>,
}

impl Entry {
    /// Decodes the copies of a position.
    pub fn decode(bytes: &[u8], volume: VolumeId, position: Position) -> Entry {
        let mut entry = Entry::default();
        for (copy, bytes) in (0..).zip(bytes.chunks(bytes.len() / INTENT_COPIES as usize)) {
            match IntentRecord::decode(bytes, volume, position, copy) {
                Ok(record) => entry.add(record),
                Err(_) if bytes.iter().any(|byte| *byte != 0) => entry.damage.extend(bytes),
                Err(_) => {}
            }
        }
        entry
    }

    /// Takes a valid copy into account.
    pub fn add(&mut self, copy: IntentRecord) {
        if copy.mark == Some(Mark::Opening) {
            (self.opener, self.nonce) = (Some(copy.key), copy.sectors.first().copied());
        // Equivalent mutation (> with >=): each write at a position has its own sequence number.
        } else if copy.sequence > self.sequence() {
            self.record = Some(copy);
        }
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

    /// Whether its host leaves the slot of this one alone, although it may name that.
    pub fn exempts(&self, host: Holder) -> bool {
        self.intact().is_some_and(|record| record.exempts(host))
    }

    /// Whether its host may be changing any sector.
    pub fn is_busy(&self) -> bool {
        !self.damage.is_empty() || self.record.as_ref().is_some_and(|it| !it.sectors.is_empty())
    }

    /// The key of the host that announces changes here. `None`: any key of the position.
    pub fn announcer(&self) -> Option<ReservationKey> {
        self.intact().map(|record| record.key)
    }

    /// The same, unless another registration has begun here since.
    pub fn only_writer(&self) -> Option<ReservationKey> {
        self.announcer().filter(|key| self.opener.is_none_or(|opener| opener == *key))
    }

    /// The incarnation whose end is also that of all changes announced here.
    pub fn member(&self) -> Option<Holder> {
        match self.intact()?.mark? {
            Mark::Member { holder, .. } => Some(holder),
            Mark::Opening | Mark::Slotless => None,
        }
    }

    /// Whether a preemption of the record's key may miss a write of its host. Without a slot, a
    /// host does not show how many paths it has.
    pub fn is_partial(&self) -> bool {
        let mark = self.record.as_ref().and_then(|record| record.mark);
        self.only_writer().is_none()
            || matches!(mark, Some(Mark::Slotless | Mark::Member { is_partial: true, .. }))
    }

    /// Whether nothing but an opening can still land at a position that no slot names (R35).
    /// `has_ended` tells what was known before this entry was read.
    pub fn is_closed(&self, has_ended: impl Fn(Holder) -> bool) -> bool {
        let is_last = self.intact().is_some_and(|it| it.mark.is_none() && it.sectors.is_empty());
        let is_over = is_last || self.member().is_some_and(has_ended);
        self.is_blank() || (is_over && self.only_writer().is_some())
    }

    fn intact(&self) -> Option<&IntentRecord> {
        self.record.as_ref().filter(|_| self.damage.is_empty())
    }
}

/// The first incarnation of a slot that a change cannot meet, if it expects this image. Once that
/// one has taken the slot, the comparison fails for good.
pub fn first_exempt(state: HeartbeatState, expected: Incarnation) -> Incarnation {
    Incarnation(expected.0.saturating_add(u64::from(state != HeartbeatState::Free)))
}

/// The next step of a host that wants to change a sector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IntentStep {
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
pub fn decide_step(own: Position, is_announced: bool, rival: Option<Position>) -> IntentStep {
    match rival {
        None if is_announced => IntentStep::Enter,
        None => IntentStep::Announce,
        // Equivalent mutation (< with <=): a rival has another position.
        Some(rival) if is_announced && own < rival => IntentStep::Announce,
        Some(_) => IntentStep::Withdraw,
    }
}

/// The position for a joining host. `named`: the positions of hosts with a slot. `keyed`: those of
/// other registered keys, which are avoided where there is a choice.
///
/// One that was abandoned without being closed costs a wait. That is worthwhile if it names a
/// sector, for which every other host would have to wait too.
pub fn choose_position(
    area: &[Entry],
    named: &BTreeSet<Position>,
    keyed: &BTreeSet<Position>,
    has_ended: impl Fn(Holder) -> bool,
) -> Option<Position> {
    // No host reads behind the first blank one.
    let visible = area.iter().position(Entry::is_blank).map_or(area.len(), |blank| blank + 1);
    let positions = (0..).map(Position).zip(&area[..visible]);
    let unnamed = positions.filter(|(position, _)| !named.contains(position));
    let is_abandoned = |entry: &Entry| {
        let blocks = entry.is_busy() && !entry.member().is_some_and(&has_ended);
        !blocks && !entry.is_closed(&has_ended)
    };
    let abandoned = unnamed.clone().filter(|(at, it)| !keyed.contains(at) && is_abandoned(it));
    let are_few = abandoned.count() <= ABANDONED_MAX;
    let is_avoided = |entry: &Entry| if are_few { is_abandoned(entry) } else { entry.is_blank() };
    let rank = |(at, it): &(_, &Entry)| (is_avoided(it), keyed.contains(at), is_abandoned(it));
    unnamed.min_by_key(rank).map(|(position, _)| position)
}

#[cfg(test)]
mod tests {
    use lunfs_format::{Incarnation, SECTOR, SlotNo};

    use super::*;

    const VOLUME: VolumeId = VolumeId([7; 16]);

    fn record(sequence: u64, sectors: &[u64]) -> IntentRecord {
        IntentRecord { key: Position(1).key(999), sequence, sectors: sectors.to_vec(), mark: None }
    }

    fn copies(records: &[IntentRecord]) -> Vec<u8> {
        let encoded = (0..).zip(records).flat_map(|(copy, record)| *record.encode(VOLUME, copy));
        let mut bytes: Vec<u8> = encoded.collect();
        bytes.resize(INTENT_COPIES as usize * SECTOR, 0);
        bytes
    }

    #[test]
    fn a_host_enters_only_if_it_has_announced_and_sees_no_rival() {
        use IntentStep::{Announce, Enter, Withdraw};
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

    fn entry(mark: Option<Mark>, sectors: &[u64], opener: Option<u64>) -> Entry {
        let record = Some(IntentRecord { mark, ..record(2, sectors) });
        Entry {
            nonce: None,
            record,
            opener: opener.map(|key| Position(1).key(key)),
            damage: Vec::new(),
        }
    }

    const HOST: Holder = Holder { slot: SlotNo(0), incarnation: Incarnation(1) };

    fn member(is_partial: bool) -> Option<Mark> {
        Some(Mark::Member { holder: HOST, is_partial })
    }

    #[test]
    fn only_an_intact_record_exempts_a_host_that_its_change_cannot_meet() {
        let [free, live] = [HeartbeatState::Free, HeartbeatState::Live].map(|state| {
            let first = Holder { incarnation: first_exempt(state, HOST.incarnation), ..HOST };
            entry(None, &[512, IntentRecord::exemption(first).unwrap()], None)
        });
        assert!(free.exempts(HOST) && !live.exempts(HOST));
        assert!(!Entry { damage: vec![1], ..free }.exempts(HOST));
    }

    #[test]
    fn a_preemption_reaches_all_writes_only_of_a_member_that_has_kept_its_registration() {
        for (entry, is_partial) in [
            (entry(member(false), &[], Some(999)), false),
            (entry(member(false), &[], Some(5000)), true),
            (entry(member(true), &[], Some(999)), true),
            (entry(Some(Mark::Slotless), &[], Some(999)), true),
        ] {
            assert_eq!(entry.is_partial(), is_partial, "{entry:?}");
        }
    }

    #[test]
    fn a_position_is_closed_by_its_last_record_or_by_the_end_of_its_incarnation() {
        let member = |number| {
            let holder = Holder { slot: SlotNo(0), incarnation: Incarnation(number) };
            Some(Mark::Member { holder, is_partial: false })
        };
        for (entry, is_closed) in [
            (Entry::default(), true),
            (entry(None, &[], None), true),
            (entry(None, &[], Some(999)), true),
            (entry(member(1), &[512], Some(999)), true),
            (entry(member(2), &[], Some(999)), false),
            (entry(member(1), &[], Some(5000)), false),
            (entry(None, &[], Some(5000)), false),
            (entry(None, &[512], None), false),
            (entry(Some(Mark::Slotless), &[], Some(999)), false),
            (Entry { record: None, ..entry(None, &[], Some(999)) }, false),
            (Entry { damage: vec![1], ..entry(None, &[], None) }, false),
        ] {
            assert_eq!(entry.is_closed(|host| host.incarnation.0 < 2), is_closed, "{entry:?}");
        }
    }

    #[test]
    fn a_joining_host_takes_the_first_position_without_a_slot_a_key_and_a_needless_wait() {
        let set = |numbers: &[u32]| numbers.iter().copied().map(Position).collect();
        let entry = |letter| match letter {
            'c' => entry(None, &[], None),
            'a' => entry(Some(Mark::Slotless), &[], None),
            'b' => entry(Some(Mark::Slotless), &[512], None),
            'e' => entry(member(false), &[512], Some(5000)),
            _ => Entry::default(),
        };
        // Closed, abandoned, busy, ended with a later opening, and blank.
        for (area, named, keyed, expected) in [
            ("cc_", &[][..], &[][..], Some(0)),
            ("cc_", &[0], &[1], Some(2)),
            ("cc_", &[0, 1], &[2], Some(2)),
            ("cc_", &[0, 1, 2], &[], None),
            ("_c_", &[], &[0], Some(0)),
            ("abc_", &[], &[], Some(1)),
            ("aaaaaaaa_", &[], &[], Some(8)),
            ("aaaaaaaaa_", &[], &[], Some(0)),
            ("aaaaaaaaa_", &[], &[0], Some(9)),
            ("e_", &[], &[], Some(1)),
            ("aaaaaaaaac_", &[], &[], Some(9)),
        ] {
            let entries: Vec<Entry> = area.chars().map(entry).collect();
            let found = choose_position(&entries, &set(named), &set(keyed), |_| true);
            assert_eq!(found, expected.map(Position), "{area}");
        }
    }
}
