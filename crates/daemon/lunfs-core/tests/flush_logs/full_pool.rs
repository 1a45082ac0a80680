//! A full thin pool holds up a disk with a flush log no more than one without.

use super::*;

/// Refuses journal records, flush records or both, but no overwrite of a head.
fn refuse(guest: &Guest, kinds: &'static [u16]) {
    guest.lun.set_rule(move |request| {
        let is_overwrite = request.writes(kind::FLUSH_RECORD) && request.fua;
        let is_refused = !is_overwrite && kinds.iter().any(|kind| request.writes(*kind));
        is_refused.then_some(Fault::PoolFull)
    });
}

/// The flush repeated its record under the disk's guards, and all I/O of the guest waited.
#[test]
fn a_flush_commits_if_a_full_pool_refuses_its_record() {
    let work = async |guest: &Guest| {
        refuse(guest, &[kind::FLUSH_RECORD]);
        for block in 0..3 {
            guest.write(block * B, B, 1).await;
            assert!(within(&guest.env, 50, guest.flush()).await);
        }
        assert_eq!(guest.host.counters().pool_refusals, 1, "it sends no further record");
    };
    assert_durable(work, &[(0, 3 * B, 1)]);
}

/// Only a commit retired records, so each flush waited for the journal.
#[test]
fn overwrites_are_flushed_while_the_pool_refuses_the_journal() {
    let at = SIZE - B;
    let both = &[kind::JOURNAL_RECORD, kind::FLUSH_RECORD];
    for (kinds, does_journal_land) in [(&both[..1], false), (&both[..1], true), (both, false)] {
        let work = async |guest: &Guest| {
            // With an entry in the redo log, an overwrite of a committed block gets a record.
            guest.export.write(at, &[1; B as usize]).await;
            guest.record(at, B, 2).await;
            refuse(guest, kinds);
            for byte in 3..100 {
                guest.write(at, B, byte).await;
                within(&guest.env, 50, guest.flush()).await;
                sleep(&guest.env, 10).await;
            }
            assert!(guest.host.counters().pool_refusals > 0);
            if does_journal_land {
                guest.lun.clear_rules();
                sleep(&guest.env, 2000).await;
            }
        };
        assert_durable(work, &[(at, B, 99)]);
    }
}

/// Its closing waited for the journal under the guard of the top.
#[test]
fn a_guest_runs_on_while_the_pool_refuses_the_closing_of_its_log() {
    let at = SIZE - B;
    let work = async |guest: &Guest| {
        sleep(&guest.env, 8000).await;
        refuse(guest, &[kind::JOURNAL_RECORD]);
        for _ in 0..100 {
            within(&guest.env, 50, guest.host.data.read(guest.disk, 0, 1)).await.expect("read");
            sleep(&guest.env, 100).await;
        }
        assert!(!guest.has_log() && guest.host.counters().pool_refusals > 0);
        within(&guest.env, 50, guest.write(at, B, 1)).await;
        within(&guest.env, 50, guest.flush()).await;
    };
    assert_durable(work, &[(at, B, 1)]);
}
