//! Volumes with a dead host's journal that recovery refuses, and the way out:
//! `lunfs check --repair --give-up-journals`.

use std::rc::Rc;

use crate::support::{
    Ram, block_on, env_with_lun, file, formatted, journal_headers, left_after, mount, pattern,
    served, taken_over, within,
};
use lunfs_core::check::{self, GivenUp, Options};
use lunfs_core::env::Env;
use lunfs_core::{Identity, Kind, Volume};
use lunfs_format::{BLOCK, BlockNo, JOURNAL_RING, kind_of};

const FILES: u32 = 90;
const LEN: usize = 5000;
const DAMAGED: [u8; BLOCK] = [7; BLOCK];

/// A host makes files, one synced after the other, and dies. Returns the blocks of its journal that
/// it wrote.
async fn died(env: &Env, disk: &Ram) -> Vec<BlockNo> {
    formatted(env).await;
    let a = mount(env, "a").await;
    served(&[&a], async {
        for number in 0..FILES {
            let id = a.create(a.root(), name(number).as_bytes(), file()).await.expect("works").id;
            a.write(id, 0, contents(number)).await.expect("works");
            a.fsync(id).await.expect("works");
        }
    })
    .await;
    env.fence.leave(a.slot());
    let header = journal_headers(disk, &a)[0].0.0;
    let ring = BlockNo(header - header % 1024).plus(JOURNAL_RING);
    let written = (0..1024 - JOURNAL_RING).map(|offset| ring.plus(offset));
    written.filter(|at| kind_of(&disk.get(at.offset(), BLOCK)).is_some()).collect()
}

fn name(number: u32) -> String {
    format!("a file with a name that takes some space in its directory {number}")
}

fn contents(number: u32) -> Vec<u8> {
    pattern(LEN, u8::try_from(number).expect("few files"))
}

async fn give_up(env: &Env) -> Vec<GivenUp> {
    check::give_up_journals(env, &Identity::default(), false).await.expect("there is a way out")
}

/// Is it there as it was synced? What can be read is never another file's.
async fn is_whole(v: &Volume, number: u32) -> bool {
    let Ok(found) = v.lookup(v.root(), name(number).as_bytes()).await else { return false };
    let Ok(bytes) = v.read(found.id, 0, LEN).await else { return false };
    let wanted = contents(number);
    assert!(bytes.iter().zip(&wanted).all(|(is, was)| is == was || *is == 0), "foreign bytes");
    bytes == wanted
}

/// One bad block in the journal of a dead host, and nobody could ever read the root directory
/// again, nor anything else on the volume.
#[test]
fn one_bad_block_of_a_journal_costs_at_most_what_was_in_it() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        let written = died(&env, &disk).await;
        let mut refused = 0;
        for bad in written.iter().step_by(written.len() / 12) {
            let copy = Rc::new(disk.copy());
            let env = Env { lun: Rc::clone(&copy) as _, ..env.clone() };
            copy.put(bad.offset(), &DAMAGED);
            let given_up = give_up(&env).await;
            refused += given_up.len();
            for journal in &given_up {
                assert!(journal.in_doubt.contains(&"/".into()), "{journal:?}");
            }
            let b = mount(&env, "b").await;
            let whole = left_after(&b, async {
                within(&env, 60_000, taken_over(&env, &b, 1)).await;
                let mut whole = 0;
                for number in 0..FILES {
                    whole += u32::from(is_whole(&b, number).await);
                }
                b.create(b.root(), b"new", file()).await.expect("the directory can be used");
                whole
            })
            .await;
            env.fence.leave(b.slot());
            assert!(whole + 1 >= FILES, "block {bad}: {whole} of {FILES} files");
            let report = check::check(&*env.lun, &Options::default()).await.expect("checks");
            let is_unsafe = |what: &str| what.contains("twice") || what.contains("is free in");
            let errors = report.errors().filter(|error| is_unsafe(&error.what));
            assert_eq!(errors.count(), 0, "block {bad}: {:#?}", report.findings);
        }
        assert!(refused > 2, "only {refused} were refused");
    });
}

#[test]
fn a_journal_that_can_be_replayed_is_not_given_up() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        died(&env, &disk).await;
        let before = disk.copy();
        assert_eq!(give_up(&env).await, []);
        assert!(disk.get(0, 256 << 20) == before.get(0, 256 << 20), "nothing was written");
    });
}

#[test]
fn no_journal_is_given_up_while_a_host_lives() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        let written = died(&env, &disk).await;
        disk.put(written[0].offset(), &DAMAGED);
        let b = mount(&env, "b").await;
        let refused = check::give_up_journals(&env, &Identity::default(), false).await;
        assert_eq!(refused.expect_err("b is there").kind, Kind::Busy);
        left_after(&b, async {}).await;
    });
}
