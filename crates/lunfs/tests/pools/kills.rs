//! Commands that are killed at each of their steps.

use std::process::Stdio;

use lunfs_harness::steps;
use lunfs_needs::test_needs;

use super::site::{Machine, images};
use crate::gate::Gate;

/// Runs a command, and kills it on entering the `count`th of these system calls. Returns whether it
/// has come that far.
fn is_killed(machine: &Machine<'_>, line: &str, call: &str, count: usize) -> bool {
    let kill =
        format!("strace -o /dev/null -e trace={call} -e inject={call}:signal=KILL:when={count}");
    let code = machine.ok(&format!("{kill} lunfs {line} >&2 && echo 0 || echo $?"));
    assert!(["0", "137"].contains(&&*code), "{line}: {code}");
    code != "0"
}

#[test_needs(fuse, strace)]
fn a_change_of_the_members_is_completed_by_another_machine() {
    let fixture = images("kill-members");
    let [one, two] = Machine::pair(&fixture);
    one.ok("new a/d 1; lunfs pool create p a b");
    for count in steps(0).map(|step| step + 1) {
        let were_killed = [("add p c", " c:active"), ("remove c", "")].map(|(change, more)| {
            let was_killed = is_killed(&one, &format!("pool {change}"), "pwrite64", count);
            assert_eq!(one.members(), two.members());
            two.ok(&format!("at /@p/d; lunfs pool {change}"));
            assert_eq!(one.members(), format!("a:active b:active{more}"));
            was_killed
        });
        if were_killed == [false; 2] {
            return assert!(count > 8);
        }
    }
}

/// A VM starts on the other machine and writes, or the drain is resumed there at once.
fn recover(two: &Machine<'_>, starts_vm: bool) {
    if starts_vm {
        two.ok("hook prepare $PWD/a/vm/d; disk=$X$PWD/a/vm/d; cmp expected $disk
            echo later 1<>$disk; echo later 1<>expected; hook release $PWD/a/vm/d");
    }
    two.ok("lunfs pool drain a --include a; cmp expected b/vm/d; [ $(stat -c %a b/vm) = 710 ]");
}

#[test_needs(fuse, strace, linux_6_9)]
fn a_plain_file_and_a_link_survive_a_kill_after_each_change() {
    let fixture = images("kill-plain");
    let [one, two] = Machine::pair(&fixture);
    one.ok("mkdir -m 710 a/vm; lunfs pool create p a b");
    let (mut has_no_name, mut starts) = (false, 0);
    for step in steps(0).flat_map(|step| [2 * step + 2, 2 * step + 3]) {
        // A starting VM makes a difference only then.
        if step % 2 == 1 && !has_no_name {
            continue;
        }
        one.ok("rm -rf b/vm; head -c 9000 /dev/urandom | tee a/vm/d >expected; ln -s d a/vm/link");
        one.ok("lunfs pool drain a --include a --no-wait");
        if !is_killed(&one, "pool work", "fsync", step / 2) {
            return assert!(step > 20 && starts > 0, "{step} steps, {starts} VMs");
        }
        has_no_name = two.ok("files").contains("d.lunfs-le");
        recover(&two, step % 2 == 1);
        starts += step % 2;
        assert_eq!(two.ok("files"), "b/vm/d b/vm/link", "step {step}");
    }
}

#[test_needs(fuse, python, linux_6_9)]
fn a_vm_starts_on_another_machine_after_a_death_at_any_step_of_its_move() {
    let fixture = images("kill-disk");
    let [one, two] = Machine::pair(&fixture);
    one.ok("mkdir -m 710 a/vm; lunfs pool create p a b");
    for step in steps(0) {
        one.ok("rm -rf b/vm; new a/vm/d 1; cp a/vm/d expected; lunfs pool drain a --no-wait");
        let daemons = one.ok("echo $(daemon a) $(daemon b)");
        let (mut gate, mut changes) = (Gate::new(), 0..);
        let mut worker = one.shell("exec lunfs pool work").stdout(Stdio::null()).spawn().unwrap();
        if !gate.run_until(&mut worker, |_| changes.next() == Some(step)) {
            return assert!(step > 10 && worker.wait().unwrap().success(), "{step}");
        }
        drop((worker.kill(), worker.wait(), gate));
        one.ok(&format!("kill -KILL {daemons}"));
        recover(&two, true);
        assert_eq!(two.ok("files"), "b/vm/d", "step {step}");
        for volume in ["a", "b"] {
            let again = format!("lunfs unmount --force {volume} || :; up {volume}");
            lunfs_harness::wait_until("a mount", || {
                one.shell(&again).output().unwrap().status.success()
            });
        }
    }
}
