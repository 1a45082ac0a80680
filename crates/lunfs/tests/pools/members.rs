//! Creating pools, and adding and removing members.

use lunfs_needs::test_needs;

use super::site::{Machine, images};

#[test_needs(fuse)]
fn a_volume_joins_one_pool_without_collisions_and_leaves_when_empty() {
    let fixture = images("members");
    let [one, two] = Machine::pair(&fixture);
    one.ok("mkdir a/vm b/vm; new a/vm/d 1; touch b/vm/d; chmod 750 a; lunfs disk mark a");
    one.refused("lunfs pool create p a b", "vm/d is on");
    one.refused("rm b/vm/d; chmod 700 b/vm; lunfs pool create p a b", "another owner or mode");
    assert_eq!(two.members(), "");
    one.ok("chmod --reference a/vm b/vm; lunfs pool create p a b; lunfs pool create p a b");
    two.refused("lunfs pool create p c", "exists");
    two.refused("lunfs pool create q c b", "belongs to the pool p");
    two.ok("lunfs pool add p c; [ $(stat -c %a c) = 750 ]; touch c/e; lunfs rm c/e");
    assert_eq!(one.members(), "a:active b:active c:active");
    one.refused("lunfs pool remove a", "still has files");
    one.ok("lunfs pool remove b; lunfs pool remove b; lunfs pool create q b");
    assert_eq!(two.members(), "a:active c:active");
    one.ok("lunfs rm /@p/vm/d; lunfs pool remove a c; lunfs pool remove b");
    assert_eq!(two.members(), "");
}

#[test_needs(fuse)]
fn two_machines_change_the_members_at_once() {
    let fixture = images("concurrent");
    let [one, two] = Machine::pair(&fixture);
    one.ok("lunfs pool create p a");
    let churn = |volume| {
        format!("for n in 1 2 3; do lunfs pool add p {volume}; lunfs pool remove {volume}; done")
    };
    std::thread::scope(|scope| {
        scope.spawn(|| one.ok(&format!("{}; lunfs pool add p b", churn("b"))));
        two.ok(&churn("c"));
    });
    assert_eq!([one.members(), two.members()], ["a:active b:active"; 2]);
    one.ok("for vol in a b; do grep -aq '\"generation\":14,' $vol/.lunfs/pool/members; done");
}

#[test_needs(fuse)]
fn a_resignatured_copy_is_no_member_even_in_its_place() {
    let fixture = images("copy");
    let one = Machine::first(&fixture);
    one.ok("new b/d 1; lunfs pool create p a b; lunfs unmount b; lunfs unmount c");
    one.ok("cp b.img c.img; lunfs resignature c.img; lunfs mount c.img b --log copy.log");
    assert_eq!(one.members(), "a:active b:unreachable");
    one.refused("lunfs attach b/d", "another volume is in its place");
    one.ok("lunfs unmount b; up b c; [ $(at /@p/d) = b ]");
    one.refused("lunfs pool locate c/d", "in no pool");
    one.refused("lunfs pool add p c", "collide");
}

#[test_needs(fuse)]
fn a_lost_member_is_removed_by_force_and_stays_out_when_it_returns() {
    let fixture = images("lost");
    let one = Machine::first(&fixture);
    one.ok("new b/d 1; lunfs pool create p a b; lunfs unmount b");
    one.refused("lunfs pool remove b", "--force");
    one.refused("lunfs pool add p c", "needs all members");
    one.ok("lunfs pool remove --force b; lunfs disk create /@p/d --size 1M; [ $(at b/d) = a ]");
    one.refused("lunfs unmount a; up b; lunfs pool locate /@p/d", "unreachable");
    one.refused("lunfs attach b/d", "unreachable");
    one.refused("up a; lunfs attach b/d", "names two files");
    assert_eq!(one.members(), "a:active");
    one.refused("lunfs pool remove --forget b; lunfs pool locate b/d", "in no pool");
    one.ok("mv b/d b/old; lunfs pool add p b; [ $(at /@p/old) = b ]");
}

#[test_needs(fuse)]
fn members_that_have_removed_each_other_resolve_nothing_until_one_is_given_up() {
    let fixture = images("split");
    let [one, two] = Machine::pair(&fixture);
    one.ok("new a/d 1; lunfs pool create p a b; lunfs unmount b; lunfs pool remove --force b");
    two.ok("lunfs unmount a; lunfs pool remove --force a; up a");
    two.refused("lunfs pool locate /@p/d", "removed each other");
    two.ok("lunfs status b --json | grep members_split");
    one.ok("up b; lunfs pool remove --force b");
    assert_eq!([one.ok("at /@p/d"), two.ok("at /@p/d")], ["a"; 2]);
}
