//! Drains and balances.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::process::Stdio;

use lunfs_harness::nbd::Client;
use lunfs_harness::{problems, stderr_of, wait_until};
use lunfs_needs::test_needs;

use super::site::{Machine, images};

/// Prints the attributes and checksums of all below the current directory.
const DESCRIBE: &str = "find * -printf '%p %y %m %U:%G %l\\n' -type f -printf '%p %T@\\n' \
    -exec cksum {} + | sort";

#[test_needs(fuse, qemu, linux_6_9)]
fn a_drain_takes_disks_plain_files_links_and_directories_along() {
    let fixture = images("drain");
    let one = Machine::first(&fixture);
    one.ok("mkdir -m 750 a/vm a/base a/empty; new a/vm/d 4; lunfs snapshot create a/vm/d@s
        lunfs clone a/vm/d@s a/vm/clone; head -c 1234567 /dev/urandom >a/vm/odd; : >a/vm/none
        truncate -s 9M a/sparse.iso; echo end >>a/sparse.iso; ln -s d a/vm/link
        qemu-img create -f qcow2 a/base/b.qcow2 4M; qemu-io -c 'write -P 7 0 1M' a/base/b.qcow2
        lunfs disk mark a/vm; qemu-img create -f qcow2 -F qcow2 -b ../base/b.qcow2 a/vm/a.qcow2
        chown -hR 7:8 a/vm; chmod 4711 a/vm/odd; lunfs pool create p a b");
    let before = one.ok(&format!("cd a; {DESCRIBE}; lunfs disk serial vm/odd"));
    let plan = one.json("pool drain a --include a/vm --dry-run")["pending"].take();
    let clone = plan.as_array().unwrap().iter().find(|row| row["name"] == "/@p/vm/clone").unwrap();
    assert!(clone["growth"].as_u64() >= Some(4 << 20), "{plan}");
    assert_eq!(one.members() + &one.ok("ls b"), "a:active b:active");
    assert_eq!(one.json("pool drain a --include a/vm")["moved"].as_array().unwrap().len(), 8);
    assert_eq!(one.ok(&format!("cd b; {DESCRIBE}; lunfs disk serial vm/odd")), before);
    assert_eq!(one.json("disk info b/vm/d")["snapshots"][0]["name"], "s");
    assert_eq!(one.json("disk mark b/vm --show")["marked"], true);
    one.refused("lunfs disk info b/vm/odd", "a plain file");
    one.refused("lunfs pool drain b", "no member would be left");
    one.ok("lunfs disk create /@p/new --size 1M; lunfs pool remove a; lunfs unmount a");
    // Through exports, the images of a chain may even be on different members.
    one.ok("lunfs pool add p c; lunfs disk move --force /@p/vm/a.qcow2 c
        hook prepare $PWD/a/vm/a.qcow2 qcow2; qemu-io -c 'read -P 7 0 1M' $X$PWD/a/vm/a.qcow2");
}

#[test_needs(fuse, qemu, cgroups)]
fn what_cannot_move_is_listed_and_stays_whole() {
    let fixture = images("obstacles");
    let [one, two] = Machine::pair(&fixture);
    one.ok("lunfs pool create p a b; mkfifo a/pipe; echo 1 >a/h1; ln a/h1 a/h2; echo 1 >a/open
        echo 1 >a/locked; echo 1 >a/twice; echo 2 >b/twice; new a/base.raw 1
        qemu-img create -f qcow2 -F raw -b $PWD/a/base.raw b/top.qcow2
        lunfs ha add --volume a w --stopped -- sleep 1");
    let (open, locked) =
        (lunfs_harness::open(&fixture, "a/open"), File::open(fixture.0.join("a/locked")).unwrap());
    locked.lock_shared().unwrap();
    let before = one.ok("files");
    for machine in [&two, &one] {
        let said = machine.ok("! lunfs pool drain a --include a");
        for (name, why) in [
            ("pipe", "delete it"),
            ("h1", "several names"),
            ("open", "while it is unused"),
            ("locked", "while it is unused"),
            ("twice", "that name too"),
            ("base.raw", "qemu-img rebase"),
            (".lunfs", "ha move-records"),
        ] {
            let is_listed =
                |line: &str| line.contains(&format!("/a/{name}: ")) && line.contains(why);
            assert!(said.lines().any(is_listed), "{name}: {said}");
        }
    }
    assert_eq!(one.ok("files"), before);
    assert!(problems(&fixture, "a").contains(&"moves_blocked".into()));
    one.ok("lunfs metrics | grep '^lunfs_member_moves_blocked.*/a\",pool=\"p\"} 8$'");
    open.write_all_at(b"2", 0).unwrap();
    drop((open, locked));
    two.ok("rm a/pipe a/h2 b/twice b/top.qcow2; ! lunfs pool drain a --include a");
    two.refused("[ $(cat b/open) = 2 ]; lunfs pool remove a", "ha move-records");
    one.ok("lunfs ha remove --volume a w; lunfs pool drain a; lunfs unmount b");
    assert!(problems(&fixture, "a").contains(&"member_missing".into()));
}

#[test_needs(fuse)]
fn a_plain_file_that_is_written_during_its_copy_keeps_that_write() {
    let fixture = images("written");
    let [one, two] = Machine::pair(&fixture);
    one.ok("dd if=/dev/urandom bs=1M count=6 >a/f; cp -p a/f expected; lunfs pool create p a b");
    let mut drain = one
        .shell("lunfs pool drain a --include a --rate 1M")
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    wait_until("a part is copied", || one.ok("du -m b/f.lunfs-arriving | cut -c1").as_str() >= "2");
    // Neither its size nor its time tells.
    two.ok("head -c 6M /dev/urandom >new; cat new 1<>a/f; touch -r expected a/f");
    assert_eq!((drain.wait().unwrap().code(), &*one.ok("files")), (Some(1), "a/f"));
    one.ok("lunfs pool drain a --include a; cmp new b/f");
}

#[test_needs(fuse)]
fn a_disk_in_use_moves_on_its_own_machine_and_the_command_waits_for_that() {
    let fixture = images("machines");
    let [one, two] = Machine::pair(&fixture);
    one.ok(
        "new a/d 1; new a/e 1; lunfs pool create p a b; lunfs export nbd a/d --socket /run/lunfs/s",
    );
    let mut guest = Client::connect("/run/lunfs/s".as_ref());
    guest.write(0, 0, &[7; 512]).unwrap();
    two.refused("lunfs pool drain a --timeout 0s", "on host one");
    assert_eq!(one.ok("files"), "a/d b/e");
    two.ok("lunfs pool drain a --undo; new a/f 1");
    assert_eq!(one.ok("lunfs pool work; files") + &one.members(), "a/d a/f b/ea:active b:active");
    let mut drain = two.shell("lunfs pool drain a --assume-reconnect");
    let drain = drain.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_until("its own share", || fixture.0.join("b/f").exists());
    wait_until("the other's", || one.ok("lunfs pool work").contains("moved /@p/d"));
    let output = lunfs_harness::finish(drain);
    assert!(output.status.success(), "{}", stderr_of(&output));
    assert_eq!(Client::connect("/run/lunfs/s".as_ref()).read(0, 512).unwrap(), [7; 512]);
    two.ok("lunfs pool remove a");
}

#[test_needs(fuse)]
fn a_full_member_gets_nothing_and_holds_up_no_other() {
    let fixture = images("full");
    let one = Machine::first(&fixture);
    one.ok("new b/d 30; lunfs pool create p a b; lunfs pool drain b --no-wait");
    one.ok("fallocate -l $(($(stat -f -c '%a * %S' a) - 4096)) a/filler");
    assert!(one.ok("lunfs pool work").contains("MiB are free"));
    assert!(one.ok("! lunfs pool drain b").contains("no member has room"));
    assert_eq!(one.ok("files"), "a/filler b/d");
    one.ok("truncate -s 512M c.img; lunfs grow c; lunfs pool add p c; ! cat /dev/zero >>a/filler");
    one.ok("lunfs disk create /@p/filler-2 --size 1M; lunfs pool drain b");
    one.ok("truncate -s 190M a/filler");
    wait_until("space is free", || one.ok("stat -f -c %a a") != "0");
    one.ok("lunfs pool drain a --include a");
    assert_eq!(one.ok("files"), "c/d c/filler c/filler-2");
}

#[test_needs(fuse)]
fn a_balance_moves_whole_vms_once() {
    let fixture = images("balance");
    let [one, two] = Machine::pair(&fixture);
    one.ok("for vm in x y; do mkdir a/$vm; new a/$vm/d 12; new a/$vm/e 12; done");
    one.ok("lunfs pool create p a b; lunfs pool balance p --no-wait; lunfs pool balance p --undo");
    assert_eq!(two.ok("lunfs pool work; ls b"), "");
    one.ok("lunfs pool balance p --no-wait");
    assert_eq!(two.json("pool balance p")["moved"].as_array().unwrap().len(), 2);
    assert_eq!(one.ok("lunfs pool balance p"), "nothing is left to move");
    assert_eq!(one.ok("files"), "a/x/d a/x/e b/y/d b/y/e");
}

#[test_needs(fuse)]
fn a_file_that_a_domain_names_without_an_export_holds_up_no_other() {
    let fixture = images("direct");
    let one = Machine::first(&fixture);
    one.ok(
        "mkdir upper work; mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work etc /etc
        mkdir -p /etc/libvirt/qemu; for d in d e f; do new a/$d 1; done; lunfs pool create p a b
        for d in d e; do
            domain $PWD/a/$d | sed \"s,<devices>,<name>$d</name>&,\" >/etc/libvirt/qemu/$d.xml
        done",
    );
    let drain = |options: &str| one.ok(&format!("! lunfs pool drain a {options} 2>&1"));
    one.ok("echo '<domain>' >/etc/libvirt/qemu/vm.xml");
    assert!(drain("").contains("qemu/vm.xml"));
    assert_eq!(one.ok("rm /etc/libvirt/qemu/vm.xml; files"), "a/d a/e a/f");
    let plan = drain("--dry-run");
    assert!(plan.contains("/@p/f from") && plan.contains("vm add"), "{plan}");
    drain("");
    assert_eq!(one.ok("files"), "a/d a/e b/f");
    drain("--force-domain d");
    assert_eq!(one.ok("files"), "a/e b/d b/f");
    one.ok("domain $X$PWD/a/e >/etc/libvirt/qemu/e.xml; lunfs pool drain a; umount -l /etc");
}

#[test_needs(fuse, linux_6_9)]
fn a_member_is_drained_and_unmounted_under_a_domain_that_is_older_than_the_pool() {
    let fixture = images("live");
    let [one, two] = Machine::pair(&fixture);
    let path = one.ok("new a/d 2; hook prepare $PWD/a/d; echo $X$PWD/a/d");
    let guest = File::options().write(true).open(path).unwrap();
    guest.write_all_at(b"before ", 0).unwrap();
    two.refused("lunfs pool create p a b; lunfs pool drain a --timeout 0s", "on host one");
    assert!(one.ok("lunfs pool work").contains("moved /@p/d"));
    two.ok("lunfs pool remove a; lunfs unmount a");
    one.ok("lunfs unmount a");
    guest.write_all_at(b"after", 7).and_then(|()| guest.sync_all()).unwrap();
    one.ok("hook prepare $PWD/a/d");
    two.ok("hook migrate $PWD/a/d");
    drop(guest);
    wait_until("its end", || one.ok("hook release $PWD/a/d; ls $X$PWD/a || :").is_empty());
    assert_eq!(two.ok("head -c 12 $X$PWD/a/d"), "before after");
}

/// Each of these was moved, or stopped the drain with "Invalid argument".
#[test_needs(fuse)]
fn a_drain_spares_what_would_break_on_another_member() {
    let fixture = images("spared");
    let [one, two] = Machine::pair(&fixture);
    one.ok(
        "mkdir -p a/own a/repo/keys a/repo/index b/own; lunfs pool create p a b; chmod 700 a/own
        for name in own/f repo/config vars byte gone; do echo >a/$name; done",
    );
    two.ok(
        "mkdir upper work; mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work etc /etc
        mkdir -p /etc/libvirt/qemu; domain $PWD/a/vars >/etc/libvirt/qemu/vm.xml; lunfs pool work",
    );
    let said = one
        .ok("lunfs pool drain a --include a --no-wait || :; mv a/gone b/gone.lunfs-arriving
        lunfs pool work");
    for why in ["owner and mode", "repository", "a domain of host two", "its unfinished copy"] {
        assert!(said.contains(why), "{why}: {said}");
    }
    assert_eq!(one.ok("files"), "a/own/f a/repo/config a/vars b/byte b/gone.lunfs-arriving");
}

#[test_needs(fuse, qemu)]
fn a_backing_file_and_a_link_from_outside_are_found_on_another_member() {
    let fixture = images("parted");
    let one = Machine::first(&fixture);
    one.ok("new a/base.raw 1; qemu-img create -f qcow2 -F raw -b base.raw a/top.qcow2
        ln -s $PWD/a/base.raw c/old; lunfs pool create p a b
        lunfs disk move --force /@p/base.raw b");
    one.refused("lunfs disk delete /@p/base.raw", "top.qcow2");
    one.ok("cmp $(lunfs attach c/old) b/base.raw");
}

/// A restored file of that name was taken for the copy, and the newer original deleted.
#[test_needs(fuse)]
fn the_original_of_a_move_to_a_lost_member_stays() {
    let fixture = images("original");
    let one = Machine::first(&fixture);
    one.ok(
        "lunfs pool create p a b; echo new >a/f.lunfs-left; echo old >b/f; ! lunfs pool drain a",
    );
    assert_eq!(one.ok("files"), "a/f.lunfs-left b/f");
}

/// A stalled open wrote to the original after the commit, and the original was deleted.
#[test_needs(fuse)]
fn an_original_that_was_written_after_its_move_stays() {
    let fixture = images("late-write");
    let one = Machine::first(&fixture);
    one.ok("lunfs pool create p a b; echo old >a/f.lunfs-left
        cp -p a/f.lunfs-left b/f.lunfs-arriving; echo new >>a/f.lunfs-left; ! lunfs pool drain a");
    assert_eq!(one.ok("files"), "a/f.lunfs-left b/f");
}

#[test_needs(fuse)]
fn an_unwritten_original_is_deleted_although_its_copy_was_written() {
    let fixture = images("written-copy");
    let one = Machine::first(&fixture);
    one.ok("echo old >a/f; cp -p a/f kept; lunfs pool create p a b; lunfs pool drain a --include a
        cp -p kept a/f.lunfs-left; echo new >>b/f; lunfs pool drain a");
    assert_eq!(one.ok("files"), "b/f");
}

/// Only the first member knew the new one, which was lost with it.
#[test_needs(fuse)]
fn a_killed_change_is_completed_before_a_new_member_gets_a_file() {
    let fixture = images("completed");
    let one = Machine::first(&fixture);
    one.ok("lunfs pool create p a b; cp b/.lunfs/pool/members old; lunfs pool add p c
        cat old 1<>b/.lunfs/pool/members; new c/d 1; cmp b/.lunfs/pool/members old && exit 1; :");
}
