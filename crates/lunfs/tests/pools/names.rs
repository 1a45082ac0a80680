//! Finding and placing files by their names in a pool.

use lunfs_needs::test_needs;

use super::site::{Machine, images};

#[test_needs(fuse)]
fn commands_take_the_names_of_a_pool_and_duplicate_none() {
    let fixture = images("commands");
    let one = Machine::first(&fixture);
    one.ok("mkdir -m 750 a/web; chown 7:8 a/web; new a/web/d 20; lunfs pool create p a b");
    one.ok("for name in web/e db/d; do lunfs disk create /@p/$name --size 1M; done
        lunfs disk create /@p/web/large --size 1T; [ $(stat -c %a:%u:%g b/web) = 750:7:8 ]
        lunfs snapshot create /@p/web/e@s; lunfs clone /@p/web/e@s /@p/db/clone
        lunfs disk resize /@p/db/d 2M; lunfs disk copy /@p/web/e /@p/db; lunfs disk mark /@p/db
        lunfs send /@p/web/e@s | lunfs receive /@p/r; lunfs disk promote /@p/r; lunfs rm /@p/r
        lunfs export nbd /@p/db/d --socket /run/lunfs/s; lunfs unexport /@p/db/d");
    assert_eq!(one.ok("files"), "a/db/clone a/web/d a/web/e b/db/d b/db/e b/web/large");
    assert_eq!(one.json("disk list /@p/db")["disks"].as_array().unwrap().len(), 3);
    assert_eq!(one.json("disk mark b/db --show")["marked"], true);
    for line in [
        "disk create /@p/web/d --size 1M",
        "disk create b/web/d --size 1M",
        "clone b/db/d b/web/d",
        "clone /@p/db/d /@p/web/d",
        "disk copy a/web/e b/web",
        "disk move a/web/e b/web/d",
        "disk move c/d b/web/d",
        "pool place /@p/web/d",
    ] {
        one.refused(&format!("[ -e c/d ] || new c/d 1; lunfs {line}"), "exists");
    }
    one.ok("lunfs disk move /@p/web/e b; lunfs disk move b/db/d a/db; lunfs disk move c/d /@p/x/d");
    assert_eq!(
        one.ok("files | sed 's| c/d||'"),
        "a/db/clone a/db/d a/web/d b/db/e b/web/e b/web/large b/x/d"
    );
    one.refused("lunfs disk info /@p/none --json", "\"not_found\"");
    one.refused("lunfs disk info /@p/../c/d", "no valid name");
    one.refused("lunfs pool place /@p/.lunfs/x", "no valid name");
    one.refused("touch b/web/d; lunfs rm /@p/web/d --json", "\"duplicate\"");
    // A second machine must get the same answer, although the first has not created the file yet.
    one.ok("first=$(lunfs pool place /@p/y/d); new b/filler 40
        [ $(lunfs pool place /@p/y/d) = $first ]");
}

#[test_needs(fuse)]
fn links_lead_across_members_but_a_users_not_to_the_files_of_others() {
    let fixture = images("links");
    let one = Machine::first(&fixture);
    one.ok(
        "mkdir a/x b/vm; new b/vm/d 1; lunfs pool create p a b; ln -s a outer; ln -s loop a/loop
        ln -s ../vm/d a/x/near; ln -s $PWD/a/vm/d a/far; ln -s vm a/dir",
    );
    assert_eq!(one.ok("echo $(at /@p/x/near; at a/far; at /@p/dir/d; at outer/vm/d)"), "b b b b");
    one.refused("lunfs pool locate /@p/loop", "too many");
    one.refused("chown -h 4321 a/far; lunfs attach /@p/far", "another user");
}

#[test_needs(fuse)]
fn the_disks_of_a_member_that_is_down_are_unreachable_and_all_others_usable() {
    let fixture = images("down");
    let one = Machine::first(&fixture);
    one.ok("new a/d 1; new b/e 1; lunfs pool create p a b; daemon b >pid");
    for fault in ["kill -STOP $(cat pid)", "kill -KILL $(cat pid)", "lunfs unmount --force b || :"]
    {
        one.ok(fault);
        one.ok("[ $(at b/d) = a ]; lunfs disk info /@p/d");
        one.refused("lunfs pool locate /@p/e --json", "\"unreachable\"");
        one.refused("lunfs disk create /@p/e --size 1M", "needs all members");
    }
    one.refused("lunfs unmount a; lunfs pool locate a/d --json", "\"unreachable\"");
    assert_eq!(one.members(), "a:unreachable b:unreachable");
}

#[test_needs(fuse, linux_6_9)]
fn a_domain_finds_its_disk_by_the_path_that_it_had_before_the_pool() {
    let fixture = images("hook");
    let [one, two] = Machine::pair(&fixture);
    one.ok("new a/d 1; cp a/d expected; lunfs pool create p a b; lunfs disk move a/d b");
    for step in ["", "lunfs pool remove a", "lunfs unmount a"] {
        two.ok(step);
        two.ok("for name in $PWD/a/d /@p/d; do
            hook prepare $name; hook prepare $name; [ ! -L $X$name ]; cmp expected $X$name
            hook release $name; [ ! -e $X$name ]
            [ $(lunfs attach $name --vm start) = $X$name ]; lunfs detach $name; [ ! -e $X$name ]
            [ $(lunfs attach $name --no-export) = $PWD/b/d ]
            domain $name | lunfs libvirt-xml | grep \"'$X$name'\"
            domain $X$name | lunfs libvirt-xml --undo | grep \"'$PWD/b/d'\"
        done");
    }
    two.ok("lunfs unmount c; lunfs mount c.img a --host two --log new.log; new a/own 1");
    two.ok("hook prepare $PWD/a/own; cmp a/own $X$PWD/a/own");
    two.refused("new a/d 1; hook prepare $PWD/a/d", "names two files");
}

#[test_needs(fuse)]
fn a_listed_export_starts_with_whichever_member_has_its_disk() {
    let fixture = images("listed");
    let one = Machine::first(&fixture);
    one.ok("new a/d 1; lunfs pool create p a b; lunfs disk move a/d b
        echo nbd /@p/d --socket /run/lunfs/s >/etc/lunfs/exports
        lunfs unmount a; lunfs unmount b; up b a; [ -S /run/lunfs/s ]; lunfs export all");
}

/// After the rollback of a member, a VM got the old disk while the other member was down.
#[test_needs(fuse)]
fn a_duplicate_is_found_at_a_mount_and_is_not_used_while_its_twin_is_down() {
    let fixture = images("duplicate");
    let one = Machine::first(&fixture);
    one.ok("lunfs pool create p a b; new a/d 1; new a/e 1; lunfs unmount a; cp a.img older; up a
        lunfs disk move /@p/d b; lunfs unmount a; cp older a.img; up a
        lunfs status a --json | grep names_duplicate; lunfs pool work 2>&1 | grep /@p/d
        lunfs unmount b; [ $(at /@p/e) = a ]");
    one.refused("lunfs pool locate /@p/d", "may be outdated");
    one.ok(
        "up b; lunfs rm a/d; lunfs pool work; lunfs status; lunfs unmount a; [ $(at /@p/d) = b ]",
    );
}
