//! Checking a mounted volume: concurrent changes must not be reported as damage.

use lunfs_format::{BlockNo, FileKind, HeartbeatState, Holder, Incarnation, LockMode, SlotNo};

use super::sample::{SLOT, STALE, Sample};
use super::support::put_after_read;
use super::{Report, Severity, offline, online};

const HOST: Holder = Holder { slot: SlotNo(7), incarnation: Incarnation(1) };

fn hold(sample: &Sample, at: BlockNo, holder: Holder) {
    sample.edit_lock(at, |lock| (lock.mode, lock.holder) = (LockMode::Exclusive, Some(holder)));
}

/// The severity of the first finding that contains `needle`.
fn severity(report: &Report, needle: &str) -> Option<Severity> {
    report.findings.iter().find(|f| f.what.contains(needle)).map(|f| f.severity)
}

#[test]
fn objects_held_by_a_live_host_may_be_outdated() {
    let sample = Sample::new();
    sample.live(HOST.slot, 1);
    hold(&sample, sample.file, HOST);
    sample.flip(sample.file.plus(1), 2000);
    let report = online(&sample.lun);
    assert!(report.is_clean(), "{:#?}", report.findings);
    assert_eq!(severity(&report, "/file: its inode is damaged"), Some(Severity::Note));
    assert_eq!(severity(&report, "space was not compared"), Some(Severity::Note));
    assert_eq!(report.live_slots, [HOST.slot]);
}

#[test]
fn damage_to_unheld_objects_is_an_error_on_a_live_volume() {
    let sample = Sample::new();
    sample.live(HOST.slot, 1);
    hold(&sample, sample.file, STALE);
    sample.flip(sample.file.plus(1), 2000);
    sample.flip(sample.link.plus(1), 2000);
    let report = online(&sample.lun);
    assert_eq!(severity(&report, "/file: its inode is damaged"), Some(Severity::Error));
    assert_eq!(severity(&report, "/link: its inode is damaged"), Some(Severity::Error));
    assert_eq!(report.errors().count(), 2, "{:#?}", report.findings);
}

#[test]
fn space_and_links_are_not_judged_while_hosts_are_live() {
    let sample = Sample::new();
    sample.live(HOST.slot, 1);
    sample.edit(sample.many, |d| d.nlink = 9);
    sample.edit_group(2, |group| group.bitmap.set_run(10, 1, true));
    let report = online(&sample.lun);
    assert!(report.is_clean(), "{:#?}", report.findings);
    assert_eq!(
        severity(&report, "links: the stored count is 9, there are 6"),
        Some(Severity::Note)
    );
    assert_eq!(severity(&report, "leaked"), None);
}

/// The file is deleted after the checker has read its directory.
#[test]
fn a_concurrently_deleted_file_is_not_damage() {
    let sample = Sample::new();
    sample.live(HOST.slot, 1);
    let deleted = sample.changed_lock(sample.pipe, |lock| {
        (lock.mode, lock.generation) = (LockMode::Deleted, lock.generation.next());
    });
    let dir = sample.changed_lock(sample.root, |lock| lock.generation = lock.generation.next());
    put_after_read(&sample.lun, sample.root, sample.pipe, &deleted);
    put_after_read(&sample.lun, sample.root, sample.root, &dir);
    let report = online(&sample.lun);
    assert!(report.is_clean(), "{:#?}", report.findings);
    assert_eq!(severity(&report, "/pipe: its lock is marked deleted"), Some(Severity::Note));
}

#[test]
fn a_dangling_name_under_unchanged_locks_is_damage() {
    let sample = Sample::new();
    sample.live(HOST.slot, 1);
    sample.edit_lock(sample.pipe, |lock| lock.mode = LockMode::Deleted);
    let report = online(&sample.lun);
    assert_eq!(severity(&report, "/pipe: its lock is marked deleted"), Some(Severity::Error));
}

/// An inode read just before a release does not match the lock read just after it.
#[test]
fn an_inode_older_than_its_lock_is_reread() {
    let sample = Sample::new();
    sample.live(HOST.slot, 1);
    let inode = sample.block(sample.file.plus(1));
    sample.edit_lock(sample.file, |lock| lock.mode = LockMode::Free);
    sample.put(sample.file.plus(1), &[7; 4096]);
    put_after_read(&sample.lun, sample.file, sample.file.plus(1), &inode);
    let report = online(&sample.lun);
    assert_eq!(severity(&report, "/file"), None, "{:#?}", report.findings);
}

#[test]
fn a_future_incarnation_is_damage_even_on_a_live_volume() {
    let sample = Sample::new();
    sample.live(HOST.slot, 1);
    hold(&sample, sample.file, Holder { incarnation: Incarnation(2), ..HOST });
    let report = online(&sample.lun);
    assert_eq!(severity(&report, "incarnation 2 of slot 7 has not begun"), Some(Severity::Error));
}

#[test]
fn a_concurrently_joining_host_is_not_a_future_incarnation() {
    let sample = Sample::new();
    hold(&sample, sample.file, HOST);
    let at = sample.slot_block(HOST.slot);
    let free = sample.block(at);
    sample.live(HOST.slot, 1);
    let live = sample.block(at);
    sample.put(at, &free);
    put_after_read(&sample.lun, sample.root, at, &live);
    let report = online(&sample.lun);
    assert!(report.is_clean(), "{:#?}", report.findings);
    assert_eq!(report.live_slots, [HOST.slot]);
    sample.put(at, &free);
    put_after_read(&sample.lun, sample.root, at, &live);
    assert!(!offline(&sample.lun).is_clean(), "a join fails an offline check");
}

#[test]
fn the_journal_of_an_unrecovered_incarnation_is_pending() {
    let sample = Sample::new();
    for state in [HeartbeatState::Live, HeartbeatState::Dead] {
        sample.edit_heartbeat(SLOT, |heartbeat| {
            (heartbeat.state, heartbeat.incarnation) = (state, STALE.incarnation);
        });
        let report = online(&sample.lun);
        assert!(report.is_clean(), "{:#?}", report.findings);
        assert_eq!(
            (&report.pending_journals[..], &report.live_slots[..]),
            (&[SLOT][..], &[SLOT][..])
        );
    }
    // The half-freed orphan and /held may be outdated until their holder is recovered.
    sample.flip(sample.held.plus(1), 99);
    assert!(online(&sample.lun).is_clean());
}

#[test]
fn a_shared_block_is_damage_only_if_neither_owner_is_held() {
    let sample = Sample::new();
    sample.live(HOST.slot, 1);
    sample.edit_entries(sample.big, |map| map.pop().map_or((), drop));
    let entry = sample.entry("again", sample.file.plus(1), FileKind::File);
    sample.edit_entries(sample.root, |entries| entries.push(entry));
    let needle = "used twice, as the inode of";
    assert_eq!(severity(&online(&sample.lun), needle), Some(Severity::Error));
    hold(&sample, sample.root, HOST);
    assert_eq!(severity(&online(&sample.lun), needle), Some(Severity::Note));
}
