//! `lunfs check --repair --give-up-journals`, for journals that recovery refuses.

use std::rc::Rc;

use lunfs_check::{GivenUp, RepairOptions};
use lunfs_core::env::Env;
use lunfs_core::{Identity, Volume};
use lunfs_format::{BLOCK, BlockNo, JOURNAL_RING, kind_of};

use crate::support::*;

const FILES: u32 = 90;
const LEN: usize = 5000;
const DAMAGED: [u8; BLOCK] = [7; BLOCK];

/// Returns the journal blocks that the dead host wrote.
async fn sync_files_and_die(env: &Env, lun: &MemoryLun) -> Vec<BlockNo> {
    mkfs(env).await;
    let a = mount(env, "a").await;
    served(&[&a], async {
        for number in 0..FILES {
            let id =
                a.dirs.create(a.root(), name(number).as_bytes(), file()).await.expect("create").id;
            a.data.write(id, 0, contents(number)).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
        }
    })
    .await;
    env.fence.release_liveness_lock(a.slot());
    let header = journal_headers(lun, &a)[0].0.0;
    let ring = BlockNo(header - header % 1024).plus(JOURNAL_RING);
    let written = (0..1024 - JOURNAL_RING).map(|offset| ring.plus(offset));
    written.filter(|at| kind_of(&lun.get(at.offset(), BLOCK)).is_some()).collect()
}

fn name(number: u32) -> String {
    format!("a file with a name that takes some space in its directory {number}")
}

fn contents(number: u32) -> Vec<u8> {
    pattern(LEN, u8::try_from(number).expect("few files"))
}

async fn give_up(env: &Env) -> Vec<GivenUp> {
    let options = RepairOptions { give_up_journals: true, ..RepairOptions::default() };
    lunfs_check::repair(env, &Identity::default(), options).await.expect("repair").given_up
}

/// Whether a file has its synced contents. Panics if it shows another file's data.
async fn is_intact(v: &Volume, number: u32) -> bool {
    let Ok(found) = v.dirs.lookup(v.root(), name(number).as_bytes()).await else { return false };
    let Ok(bytes) = v.data.read(found.id, 0, LEN).await else { return false };
    let wanted = contents(number);
    assert!(bytes.iter().zip(&wanted).all(|(is, was)| is == was || *is == 0), "foreign bytes");
    bytes == wanted
}

/// One bad block in a dead host's journal made the root directory, and so the whole volume,
/// permanently unreadable.
#[test]
fn one_bad_journal_block_loses_at_most_its_own_record() {
    let (env, time, lun) = env_with_lun(256 << 20);
    block_on(&time, async {
        let written = sync_files_and_die(&env, &lun).await;
        let mut refused = 0;
        for bad in written.iter().step_by(written.len() / 12) {
            let copy = Rc::new(lun.copy());
            let env = Env { lun: Rc::clone(&copy) as _, ..env.clone() };
            copy.put(bad.offset(), &DAMAGED);
            let given_up = give_up(&env).await;
            refused += given_up.len();
            for journal in &given_up {
                assert!(journal.in_doubt.contains(&"/".into()), "{journal:?}");
            }
            let b = mount(&env, "b").await;
            let intact = then_unmount(&b, async {
                within(&env, 60_000, wait_for_takeovers(&env, &b, given_up.is_empty().into()))
                    .await;
                let mut intact = 0;
                for number in 0..FILES {
                    intact += u32::from(is_intact(&b, number).await);
                }
                b.dirs.create(b.root(), b"new", file()).await.expect("the directory can be used");
                intact
            })
            .await;
            env.fence.release_liveness_lock(b.slot());
            assert!(intact + 1 >= FILES, "block {bad}: {intact} of {FILES} files");
            check_clean(&env).await;
        }
        assert!(refused > 2, "only {refused} were refused");
    });
}

#[test]
fn a_journal_that_can_be_replayed_is_not_given_up() {
    on_lun(256 << 20, async |env, lun| {
        sync_files_and_die(env, lun).await;
        let before = lun.copy();
        assert_eq!(give_up(env).await, []);
        assert!(lun.get(0, 256 << 20) == before.get(0, 256 << 20), "nothing was written");
    });
}
