//! Damage to superblocks, slots, groups and journals.

use lunfs_format::{
    BlockNo, Holder, INIT_LIMIT_LOCK, Incarnation, JOURNAL_HEADERS, LockMode, LockObject,
    RENAME_LOCK, SlotNo, Superblock, Version,
};

use super::sample::{INCARNATION, SLOT, Sample};
use super::{each_is_found, offline};

#[test]
fn a_superblock_that_is_damaged_or_different_is_found() {
    each_is_found(
        1,
        &[
            ("block 0: a copy of the superblock is unusable", |s| s.flip(BlockNo(0), 100)),
            ("block 256: a copy of the superblock is unusable", |s| s.flip(BlockNo(256), 9)),
            ("the two copies of the superblock differ", |s| {
                let other = Superblock { label: "other".into(), ..s.superblock.clone() };
                s.put(BlockNo(256), &other.encode(BlockNo(256))[..]);
            }),
        ],
    );
}

#[test]
fn a_damaged_heartbeat_or_doorbell_is_found() {
    each_is_found(
        2,
        &[
            ("the heartbeat of slot 9 is damaged", |s| s.flip(s.slot_block(SlotNo(9)), 80)),
            ("doorbell entry 2 of slot 9 is damaged", |s| {
                s.flip(s.slot_block(SlotNo(9)), 3 * 512 + 70);
            }),
        ],
    );
}

#[test]
fn an_impossible_holder_is_found() {
    fn hold(s: &Sample, slot: SlotNo, incarnation: Incarnation) {
        s.edit_lock(s.file, |lock| {
            (lock.mode, lock.holder) = (LockMode::Exclusive, Some(Holder { slot, incarnation }));
        });
    }
    each_is_found(
        1,
        &[
            ("incarnation 4 of slot 3 has not begun: it is free at 4", |s| {
                hold(s, SLOT, INCARNATION);
            }),
            ("incarnation 9 of slot 3 has not begun", |s| hold(s, SLOT, Incarnation(9))),
        ],
    );
    let sample = Sample::new();
    hold(&sample, SLOT, Incarnation(3));
    assert!(offline(&sample.lun).is_clean(), "a stale holder is no damage");
}

#[test]
fn a_damaged_system_lock_is_found() {
    each_is_found(
        2,
        &[
            ("the system lock \"rename\" cannot be taken", |s| s.flip(RENAME_LOCK, 70)),
            ("the system lock \"initialised limit\" cannot be taken", |s| {
                s.flip(INIT_LIMIT_LOCK, 70);
            }),
            ("covers a group, not a system object", |s| {
                s.edit_lock(RENAME_LOCK, |lock| lock.object = LockObject::Group);
            }),
            ("the initialised limit reports that 5 of 4 groups", |s| {
                s.edit_lock(INIT_LIMIT_LOCK, |lock| lock.payload = 5);
            }),
            ("which was never initialised; it was not followed", |s| {
                s.edit_lock(INIT_LIMIT_LOCK, |lock| lock.payload = 0);
            }),
        ],
    );
}

#[test]
fn a_damaged_group_is_found() {
    fn start(s: &Sample, index: u64) -> BlockNo {
        s.superblock.geometry().group_start(index)
    }
    each_is_found(
        1,
        &[
            ("group 0: its lock is damaged", |s| s.flip(start(s, 0), 70)),
            ("group 2: its header is damaged", |s| s.flip(start(s, 2).plus(1), 900)),
            ("group 2: its header is that of group 3", |s| s.edit_group(2, |c| c.index = 3)),
            ("group 2: its protected block belongs to the lock in block 77", |s| {
                s.edit_group(2, |c| c.owner = BlockNo(77));
            }),
            ("its header has 2048 blocks, the volume's groups 1024", |s| {
                s.edit_group(2, |c| {
                    let (version, owner) = (c.version, c.owner);
                    *c = lunfs_format::Group::new(2, 2048);
                    (c.version, c.owner) = (version, owner);
                });
            }),
            ("group 2: its lock covers an inode, not a group", |s| {
                s.edit_lock(start(s, 2), |lock| lock.object = LockObject::Inode);
            }),
            (
                "group 2: its protected block has version 0.1, its lock records 0.9: \
                 a write was lost",
                |s| {
                    s.edit_lock(start(s, 2), |lock| lock.lvb.version.count = 9);
                },
            ),
            ("group 2: its protected block has the checksum", |s| {
                s.edit_lock(start(s, 2), |lock| lock.lvb.checksum ^= 1);
            }),
        ],
    );
}

#[test]
fn a_damaged_journal_is_found() {
    fn both(s: &Sample, change: impl Fn(&mut lunfs_format::JournalHeader)) {
        s.edit_header(0, &change);
        s.edit_header(1, &change);
    }
    each_is_found(
        2,
        &[
            ("both copies of its header are damaged", |s| {
                s.flip(s.journal.plus(JOURNAL_HEADERS[0]), 70);
                s.flip(s.journal.plus(JOURNAL_HEADERS[1]), 70);
            }),
            ("the journal of slot 3: its header is that of slot 4", |s| {
                both(s, |header| header.slot = SlotNo(4));
            }),
            ("it was written by 3/4, but incarnation 4 of slot 3 has not begun", |s| {
                both(s, |header| header.incarnation = INCARNATION);
            }),
            ("its tail is at 1018 of a ring of 1018 blocks", |s| {
                both(s, |header| header.tail_position = 1018);
            }),
            ("the orphan list of slot 3: its lock is damaged", |s| s.flip(s.orphans, 70)),
            ("the orphan list of slot 3: its inode is damaged", |s| {
                s.flip(s.orphans.plus(1), 70);
            }),
            ("the orphan list of slot 3: orphans: the stored count is 6, there are 5", |s| {
                s.edit(s.orphans, |d| d.size = 6);
            }),
        ],
    );
}

#[test]
fn one_torn_journal_header_is_only_a_note() {
    let sample = Sample::new();
    sample.flip(sample.journal.plus(JOURNAL_HEADERS[1]), 700);
    let report = offline(&sample.lun);
    assert!(report.is_clean());
    assert!(report.findings.iter().any(|f| f.what.contains("one copy of its header")));
}

#[test]
fn a_journal_whose_host_died_before_its_header_is_not_damage() {
    let sample = Sample::new();
    // Group 2 once held files; a host took it for its journal and died.
    let start = sample.superblock.geometry().group_start(2);
    let left = sample.lock(sample.reaped);
    sample.put_lock(start.plus(2), &left);
    sample.edit_lock(start, |lock| {
        (lock.object, lock.payload) = (LockObject::Journal, 11);
        lock.generation = Version { birth: 0, count: 9 };
    });
    let report = offline(&sample.lun);
    assert!(report.is_clean(), "{:#?}", report.findings);
    let notes = [
        "the journal of slot 11 was never begun",
        "is not the one that the slot's heartbeat names",
    ];
    for note in notes {
        assert!(report.findings.iter().any(|f| f.what.contains(note)), "{note}");
    }
}

#[test]
fn a_journal_of_a_nonexistent_slot_is_found() {
    each_is_found(
        8,
        &[("is the journal of slot 1024, which does not exist", |s| {
            s.edit_lock(s.journal, |lock| lock.payload = 1024);
        })],
    );
}
