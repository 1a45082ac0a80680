//! The heartbeat sector of a slot: liveness and takeover state of one host.
//!
//! Invariants: a claimer is present exactly in state claimed; the header version is (incarnation,
//! counter), so it never decreases.
//!
//! Layout: docs/reference/format.md#heartbeat.

use zerocopy::little_endian::{U16, U32, U64};

use crate::error::{DecodeError, assert_valid, require};
use crate::geometry::{is_slot, sector_address};
use crate::header::{HeaderFields, RawHeader, Structure, decode_raw, encode_with, kind};
use crate::schema::{Layout, numbered, raw};
use crate::superblock::{Timing, check_text, put_text, text};
use crate::units::{
    BlockNo, Holder, Incarnation, ReservationKey, SECTOR, Sector, SlotNo, Version, VolumeId,
};
use crate::upgrade::Feature;

const HAS_PARENT: u16 = 1;
const PROGRAM_ONLY: u16 = 2;
const IO_CLEAN: u16 = 4;
/// Version 0.3.0 refuses a heartbeat with this flag, as with any that it does not know.
const SEALED: u16 = 8;
/// Versions up to 0.5.0 refuse this one. It occurs only together with `SEALED`.
const SEALED_FOR_ANCHORS: u16 = 16;
/// Versions up to 0.6.0 refuse this one. It occurs only together with both.
const SEALED_FOR_FLUSH_LOGS: u16 = 32;
/// A bit of `fence_progress`: the only field that all older versions accept with any value, keep
/// when they claim a slot, and zero when they free or take one.
const KNOWS_SUBEXTENTS: u64 = 1 << 63;
/// Ends the `run` of versions from 0.5.0 on. Older versions accept any.
const NOTES_CHANGES: [u8; 6] = *b"notes5";
/// Precedes that from 0.6.0 on.
const KNOWS_ANCHORS: [u8; 4] = *b"anch";
/// Precedes that from 0.7.0 on. An older host has it by chance once in 65,536 mounts, so the safety
/// of no data may rest on it.
const MANAGES_SOCKETS: [u8; 2] = *b"v7";
/// The top of a nonce whose next byte is a `Tag`. Older versions accept any nonce.
const TAGGED: u64 = 0xc0_ded5;

raw! {
    RawHeartbeat, LAYOUT, "Heartbeat" {
        header: RawHeader,
        state: U16,
        flags: U16,
        slot: U32,
        incarnation: U64,
        counter: U64,
        progress: U64,
        nonce: U64,
        run: [u8; 16],
        boot: [u8; 16],
        machine: [u8; 16],
        name: [u8; 64],
        journal: U64,
        heartbeat_ms: U32,
        lease_ms: U32,
        claim_ms: U32,
        pid: U32,
        pid_start: U64,
        pid_namespace: U64,
        fence_key: U64,
        claimer_slot: U32,
        claim_attempts: U32,
        claimer_incarnation: U64,
        fence_progress: U64,
        claim_failure: U32,
        reserved1: U32 = zero,
        geometry_epoch: U64,
        layer_epoch: U64 = zero,
        ballot: [u8; 64] = zero,
        reserved2: [u8; 136] = zero,
    }
}

const _: () = assert!(size_of::<RawHeartbeat>() == SECTOR);

impl Structure for RawHeartbeat {
    const KIND: u16 = kind::HEARTBEAT;
    const FIELDS: Layout = LAYOUT;
}

numbered! {
    /// The state of a slot.
    pub enum HeartbeatState, "state" {
        /// Unused.
        Free = 1,
        /// A host is joining.
        Joining = 2,
        /// A host has the volume mounted.
        Live = 3,
        /// Another host is recovering the slot.
        Claimed = 4,
        /// The slot holds an exit record and is not claimed yet.
        Dead = 5,
    }
}

numbered! {
    /// The reason why the last claim of a slot was abandoned.
    pub enum ClaimFailure, "claim_failure" {
        /// No claim has failed.
        None = 0,
        /// The fence was not confirmed.
        Fence = 1,
        /// An I/O error occurred.
        Io = 2,
        /// The journal is corrupt.
        Corrupt = 3,
    }
}

/// What a host with a key says in its nonce. An older host's nonce that looks like one only makes
/// others more cautious.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tag {
    /// How often the array listed its key when it last registered, up to 127; zero if unknown.
    pub registrations: usize,
    /// It has mounted on condition that no other machine had.
    pub wants_one_machine: bool,
}

impl Tag {
    /// A nonce with this tag.
    pub fn nonce(self, random: u64) -> u64 {
        match self.registrations.min(0x7f) as u64 | u64::from(self.wants_one_machine) << 7 {
            0 => random,
            byte => TAGGED << 40 | byte << 32 | random & u64::from(u32::MAX),
        }
    }
}

fn seal_flag(feature: Feature) -> u16 {
    match feature {
        Feature::Subextents => SEALED,
        Feature::Anchors => SEALED_FOR_ANCHORS,
        Feature::FlushLogs => SEALED_FOR_FLUSH_LOGS,
    }
}

/// The flags of a seal, and of all older ones.
fn seal_flags(seal: Option<Feature>) -> u16 {
    Feature::ALL.into_iter().filter(|feature| Some(*feature) <= seal).map(seal_flag).sum()
}

/// A decoded heartbeat sector.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Heartbeat {
    /// The slot number.
    pub slot: SlotNo,
    /// The slot's current incarnation.
    pub incarnation: Incarnation,
    /// The state of the slot.
    pub state: HeartbeatState,
    /// A parent process monitors the daemon.
    pub has_parent: bool,
    /// In an exit record: only the process ended, not the machine. In a joining or live slot: the
    /// host runs a version after 0.1.0.
    pub program_only: bool,
    /// The I/O of the host was proven drained.
    pub io_clean: bool,
    /// Heartbeats sent by this incarnation.
    pub counter: u64,
    /// Increases as the host serves its doorbells and commits.
    pub progress: u64,
    /// Random at each write, apart from its `tag`.
    pub nonce: u64,
    /// Random id chosen at process start.
    pub run: [u8; 16],
    /// Boot id of the machine.
    pub boot: [u8; 16],
    /// Machine id.
    pub machine: [u8; 16],
    /// Host name, at most 64 bytes.
    pub name: String,
    /// The journal's group.
    pub journal: Option<BlockNo>,
    /// The timing that this host uses.
    pub timing: Timing,
    /// The daemon's pid in `pid_namespace`.
    pub pid: u32,
    /// Start time of the process, in clock ticks since boot.
    pub pid_start: u64,
    /// Inode of the process's pid namespace.
    pub pid_namespace: u64,
    /// The key of this incarnation, on a volume that is fenced by persistent reservations.
    pub fence_key: Option<ReservationKey>,
    /// The recovering host; present exactly in state claimed.
    pub claimer: Option<Holder>,
    /// Claims started since this incarnation ended.
    pub claim_attempts: u32,
    /// The reason why the last claim was abandoned.
    pub claim_failure: ClaimFailure,
    /// The blocks of the device as this host sees it; zero if its version cannot follow a growth.
    pub device_blocks: u64,
    /// The highest geometry epoch whose addresses this host accepts.
    pub geometry_epoch: u64,
    /// The host's version supports the feature `subextents`, and follows an upgrade.
    pub knows_subextents: bool,
    /// Versions without this feature cannot decode the slot, and so cannot take it. No later image
    /// of the slot has an older one.
    pub seal: Option<Feature>,
}

impl Heartbeat {
    /// The first `progress` of a live host from 0.7.0 on. Older ones count from 1.
    pub const FIRST_PROGRESS: u64 = 1 << 62;

    /// The heartbeat sector of a free slot.
    pub fn free(slot: SlotNo, incarnation: Incarnation, nonce: u64) -> Heartbeat {
        Heartbeat {
            slot,
            incarnation,
            state: HeartbeatState::Free,
            has_parent: false,
            program_only: false,
            io_clean: false,
            counter: 0,
            progress: 0,
            nonce,
            run: [0; 16],
            boot: [0; 16],
            machine: [0; 16],
            name: String::new(),
            journal: None,
            timing: Timing::default(),
            pid: 0,
            pid_start: 0,
            pid_namespace: 0,
            fence_key: None,
            claimer: None,
            claim_attempts: 0,
            claim_failure: ClaimFailure::None,
            device_blocks: 0,
            geometry_epoch: 0,
            knows_subextents: false,
            seal: None,
        }
    }

    /// What the nonce says.
    pub fn tag(&self) -> Tag {
        let byte = if self.nonce >> 40 == TAGGED { (self.nonce >> 32) as u8 } else { 0 };
        Tag { registrations: usize::from(byte & 0x7f), wants_one_machine: byte & 0x80 != 0 }
    }

    /// The `run` of a process of this version.
    pub fn new_run(mut random: [u8; 16]) -> [u8; 16] {
        random[4..6].copy_from_slice(&MANAGES_SOCKETS);
        random[6..10].copy_from_slice(&KNOWS_ANCHORS);
        random[10..].copy_from_slice(&NOTES_CHANGES);
        random
    }

    /// Whether an offline command has marked the host dead, which erases its `run`.
    pub fn is_marked_dead(&self) -> bool {
        matches!(self.state, HeartbeatState::Dead | HeartbeatState::Claimed) && self.run == [0; 16]
    }

    /// A `run` that names the host's version. Of an erased one, `progress` proves that of 0.7.0.
    fn versioned_run(&self) -> [u8; 16] {
        if self.is_marked_dead() && self.progress >= Self::FIRST_PROGRESS {
            return Self::new_run(self.run);
        }
        self.run
    }

    /// Whether the host's version notes its changes in the listings of dead daemons.
    fn notes_changes(&self) -> bool {
        self.versioned_run().ends_with(&NOTES_CHANGES)
    }

    /// Whether the host's version gives the domains of libvirt their vhost-user-blk exports.
    pub fn manages_sockets(&self) -> bool {
        self.knows(Feature::Anchors) && self.versioned_run()[4..6] == MANAGES_SOCKETS
    }

    /// Whether the host's version supports a feature, and follows the upgrade to it.
    pub fn knows(&self, feature: Feature) -> bool {
        match feature {
            Feature::Subextents => self.knows_subextents,
            Feature::Anchors => {
                self.notes_changes() && self.versioned_run()[6..10] == KNOWS_ANCHORS
            }
            Feature::FlushLogs => self.manages_sockets() && self.progress >= Self::FIRST_PROGRESS,
        }
    }

    /// Decodes the heartbeat of `slot`.
    pub fn decode(bytes: &[u8], volume: VolumeId, slot: SlotNo) -> Result<Heartbeat, DecodeError> {
        let raw = decode_raw::<RawHeartbeat>(bytes, Some(volume), sector_address(slot, 0))?;
        raw.header.require_no_owner()?;
        require(raw.slot == slot.0, "slot", raw.slot)?;
        require(raw.header.birth == raw.incarnation, "birth", raw.header.birth)?;
        require(raw.header.version == raw.counter, "version", raw.header.version)?;
        let flags = raw.flags.get();
        let seal = Feature::ALL.into_iter().rfind(|feature| flags & seal_flag(*feature) != 0);
        let others = flags & !(HAS_PARENT | PROGRAM_ONLY | IO_CLEAN);
        require(others == seal_flags(seal), "flags", flags)?;
        let state = HeartbeatState::from_number(raw.state)?;
        let claimer = match state {
            HeartbeatState::Claimed => Some(Holder {
                slot: SlotNo(raw.claimer_slot.get()),
                incarnation: Incarnation(raw.claimer_incarnation.get()),
            }),
            _ => {
                require(raw.claimer_slot == 0, "claimer_slot", raw.claimer_slot)?;
                let incarnation = raw.claimer_incarnation;
                require(incarnation == 0, "claimer_incarnation", incarnation)?;
                None
            }
        };
        let heartbeat = Heartbeat {
            slot,
            incarnation: Incarnation(raw.incarnation.get()),
            state,
            has_parent: flags & HAS_PARENT != 0,
            program_only: flags & PROGRAM_ONLY != 0,
            io_clean: flags & IO_CLEAN != 0,
            counter: raw.counter.get(),
            progress: raw.progress.get(),
            nonce: raw.nonce.get(),
            run: raw.run,
            boot: raw.boot,
            machine: raw.machine,
            name: text("name", &raw.name)?,
            journal: (raw.journal != 0).then(|| BlockNo(raw.journal.get())),
            timing: Timing {
                heartbeat_ms: raw.heartbeat_ms.get(),
                lease_ms: raw.lease_ms.get(),
                claim_ms: raw.claim_ms.get(),
            },
            pid: raw.pid.get(),
            pid_start: raw.pid_start.get(),
            pid_namespace: raw.pid_namespace.get(),
            fence_key: ReservationKey::new(raw.fence_key.get()),
            claimer,
            claim_attempts: raw.claim_attempts.get(),
            claim_failure: ClaimFailure::from_number(raw.claim_failure)?,
            device_blocks: raw.fence_progress.get() & !KNOWS_SUBEXTENTS,
            geometry_epoch: raw.geometry_epoch.get(),
            knows_subextents: raw.fence_progress.get() & KNOWS_SUBEXTENTS != 0,
            seal,
        };
        heartbeat.check()?;
        Ok(heartbeat)
    }

    /// Encodes the sector.
    ///
    /// # Panics
    /// If `decode` would reject the result.
    pub fn encode(&self, volume: VolumeId) -> Box<Sector> {
        assert_valid("heartbeat", self.check());
        let fields = HeaderFields {
            volume,
            address: sector_address(self.slot, 0),
            version: Version { birth: self.incarnation.0, count: self.counter },
            owner: BlockNo(0),
        };
        encode_with(fields, |raw: &mut RawHeartbeat| {
            raw.state = u16::from(self.state.number()).into();
            raw.flags = self.flags().into();
            raw.slot = self.slot.0.into();
            raw.incarnation = self.incarnation.0.into();
            raw.counter = self.counter.into();
            raw.progress = self.progress.into();
            raw.nonce = self.nonce.into();
            raw.run = self.run;
            raw.boot = self.boot;
            raw.machine = self.machine;
            put_text(&mut raw.name, &self.name);
            raw.journal = self.journal.unwrap_or_default().0.into();
            raw.heartbeat_ms = self.timing.heartbeat_ms.into();
            raw.lease_ms = self.timing.lease_ms.into();
            raw.claim_ms = self.timing.claim_ms.into();
            raw.pid = self.pid.into();
            raw.pid_start = self.pid_start.into();
            raw.pid_namespace = self.pid_namespace.into();
            raw.fence_key = ReservationKey::number(self.fence_key).into();
            let claimer = self.claimer.unwrap_or_default();
            raw.claimer_slot = claimer.slot.0.into();
            raw.claim_attempts = self.claim_attempts.into();
            raw.claimer_incarnation = claimer.incarnation.0.into();
            let version = if self.knows_subextents { KNOWS_SUBEXTENTS } else { 0 };
            raw.fence_progress = (self.device_blocks | version).into();
            raw.claim_failure = u32::from(self.claim_failure.number()).into();
            raw.geometry_epoch = self.geometry_epoch.into();
        })
    }

    fn flags(&self) -> u16 {
        let flag = |set: bool, bit: u16| if set { bit } else { 0 };
        flag(self.has_parent, HAS_PARENT)
            | flag(self.program_only, PROGRAM_ONLY)
            | flag(self.io_clean, IO_CLEAN)
            | seal_flags(self.seal)
    }

    fn check(&self) -> Result<(), DecodeError> {
        check_text("name", &self.name)?;
        let is_claimed = self.state == HeartbeatState::Claimed;
        require(self.claimer.is_some() == is_claimed, "state", self.state.number())?;
        if let Some(claimer) = self.claimer {
            require(is_slot(claimer.slot), "claimer_slot", claimer.slot.0)?;
        }
        require(self.journal != Some(BlockNo(0)), "journal", 0u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{self, VOLUME};
    use crate::testing::{codec_tests, with};

    fn dead() -> Heartbeat {
        Heartbeat {
            state: HeartbeatState::Dead,
            claimer: None,
            journal: None,
            fence_key: ReservationKey::new(u64::MAX),
            ..samples::heartbeat()
        }
    }

    codec_tests! {
        LAYOUT, samples::heartbeat(), dead(), Heartbeat::free(SlotNo(7), Incarnation(9), 1);
        encode: |heartbeat: &Heartbeat, volume, _| heartbeat.encode(volume),
        decode: |bytes: &[u8], volume, at| Heartbeat::decode(bytes, volume, SlotNo(at as u32)),
    }

    /// Found by fuzzing: hosts that read such a claim tried to read the claimer's slot.
    #[test]
    fn a_claimer_in_a_slot_that_does_not_exist_is_refused() {
        let bytes = samples::heartbeat().encode(VOLUME);
        let bytes = with(bytes.as_slice(), &LAYOUT, "claimer_slot", 1024);
        let error = Heartbeat::decode(&bytes, VOLUME, SlotNo(7)).unwrap_err();
        assert_eq!(error, DecodeError::BadField { field: "claimer_slot", value: 1024 });
    }

    #[test]
    fn fields_that_contradict_each_other_are_refused() {
        for (field, value) in [
            ("state", 0),
            ("state", 6),
            ("flags", 16),
            ("flags", 32),
            ("flags", 64),
            ("slot", 8),
            ("claimer_slot", 1),
            ("claimer_incarnation", 1),
            ("claim_failure", 4),
        ] {
            let bytes = with(dead().encode(VOLUME).as_slice(), &LAYOUT, field, value);
            let error = Heartbeat::decode(&bytes, VOLUME, SlotNo(7)).unwrap_err();
            assert_eq!(error, DecodeError::BadField { field, value });
        }
    }

    #[test]
    fn the_version_is_incarnation_and_counter() {
        let bytes = samples::heartbeat().encode(VOLUME);
        let header = crate::peek_header(bytes.as_slice()).unwrap();
        assert_eq!(header.version, Version { birth: 3, count: 1234 });
        assert_eq!((header.kind, header.address), (kind::HEARTBEAT, 56));
        let bytes = with(bytes.as_slice(), &LAYOUT, "counter", 1233);
        let error = Heartbeat::decode(&bytes, VOLUME, SlotNo(7)).unwrap_err();
        assert_eq!(error, DecodeError::BadField { field: "version", value: 1234 });
    }

    #[test]
    fn only_its_progress_proves_the_version_of_a_host_that_was_marked_dead() {
        for state in [HeartbeatState::Dead, HeartbeatState::Claimed] {
            for (progress, is_recent) in [(0, false), (1, false), (Heartbeat::FIRST_PROGRESS, true)]
            {
                let marked = Heartbeat { state, progress, run: [0; 16], ..dead() };
                assert_eq!(marked.knows(Feature::FlushLogs), is_recent);
                assert!(!Heartbeat { run: [1; 16], ..marked }.knows(Feature::FlushLogs));
            }
        }
    }

    #[test]
    fn a_nonce_holds_a_tag_only_behind_its_prefix() {
        let tag = Tag { registrations: 4, wants_one_machine: true };
        let of = |nonce| Heartbeat { nonce, ..samples::heartbeat() }.tag();
        assert_eq!(tag.nonce(u64::MAX), 0xc0de_d584_ffff_ffff);
        assert_eq!([tag.nonce(7), u64::MAX].map(of), [tag, Tag::default()]);
    }

    #[test]
    fn every_flag_round_trips() {
        for bits in 0..64 {
            let heartbeat = Heartbeat {
                has_parent: bits & 1 != 0,
                program_only: bits & 2 != 0,
                io_clean: bits & 4 != 0,
                knows_subextents: bits & 8 != 0,
                seal: Feature::ALL.get(bits / 16).copied(),
                ..samples::heartbeat()
            };
            let decoded = Heartbeat::decode(heartbeat.encode(VOLUME).as_slice(), VOLUME, SlotNo(7));
            assert_eq!(decoded, Ok(heartbeat));
        }
    }

    #[test]
    #[should_panic(expected = "refusing to write an invalid heartbeat")]
    fn a_claim_without_claimer_is_not_written() {
        Heartbeat { claimer: None, ..samples::heartbeat() }.encode(VOLUME);
    }
}
