//! The entries of the watchlist, and the chains that a host reads without locks.

use std::rc::Rc;

use futures_util::future::join;
use lunfs_core::{Attributes, SurveyedChain, Volume};

use crate::support::disks::{clone, disk};
use crate::support::*;

#[test]
fn two_hosts_change_entries_at_once_and_each_reads_all_without_a_lock() {
    let (env, time) = env(256 << 20);
    let scenario = async |a: &Rc<Volume>, b: &Rc<Volume>| {
        assert_eq!(b.survey_watchlist(&["list"]).await.expect("read"), Attributes::new());
        let dir = a.dirs.create(a.root(), b"list", directory()).await.expect("mkdir").id;
        let add = async |host: &Volume, own: u8| {
            for _ in 0..150 {
                let change = |all: &mut Attributes| {
                    all.insert(format!("{}", all.len()).into(), vec![own; 10 * all.len()]);
                };
                host.files.change_watchlist(dir, &change).await.expect("change");
            }
        };
        join(add(a, 1), add(b, 2)).await;
        let remove = |all: &mut Attributes| drop(all.remove(&b"1"[..]));
        a.files.change_watchlist(dir, &remove).await.expect("change");
        let acquired = b.counters().locks_acquired;
        let all = b.survey_watchlist(&["list"]).await.expect("read");
        assert_eq!((all.len(), all[&b"299"[..]].len()), (299, 2990));
        assert_eq!(b.counters().locks_acquired, acquired);
    };
    block_on(&time, mkfs(&env));
    block_on(&time, on_two_hosts(&env, scenario));
}

#[test]
fn a_chain_is_long_by_its_snapshots_or_by_those_of_its_original() {
    let (env, time) = env(256 << 20);
    let scenario = async |v: &Rc<Volume>, _: &Rc<Volume>| {
        let original = disk(v, "disk", 1 << 20).await;
        for name in 0..6_u8 {
            v.disks.snapshot_all(&[(original, &[b'a' + name][..])]).await.expect("snapshot");
        }
        let clone = clone(v, original, Some("f"), "clone").await;
        for (disk, threshold, layers) in
            [(original, 7, None), (original, 6, Some(6)), (clone, 5, Some(6))]
        {
            let wanted = SurveyedChain { layers, is_thick: false, has_holes: true };
            assert_eq!(v.survey_chain(disk, threshold).await.expect("read"), Some(wanted));
        }
        assert_eq!(v.survey_chain(v.root(), 1).await.expect("read"), None);
    };
    block_on(&time, mkfs(&env));
    block_on(&time, on_two_hosts(&env, scenario));
}

/// While the directory of HA was unreadable, `status` showed a volume without workloads.
#[test]
fn a_path_that_cannot_be_read_is_not_missing() {
    let (env, time, lun) = env_with_lun(256 << 20);
    let scenario = async |a: &Rc<Volume>, b: &Rc<Volume>| {
        let dir = a.dirs.create(a.root(), b"ha", directory()).await.expect("mkdir").id;
        sleep(&env, 10_000).await;
        assert_eq!(b.survey_path("ha").await, Ok(true));
        assert_eq!(b.survey_path("ha/table").await, Ok(false));
        let inode = dir.addr.plus(1).offset();
        lun.set_rule(move |request| request.covers(inode).then_some(Fault::Fail));
        assert!(b.survey_path("ha/table").await.is_err());
        lun.set_rule(|_| None);
    };
    block_on(&time, mkfs(&env));
    block_on(&time, on_two_hosts(&env, scenario));
}
