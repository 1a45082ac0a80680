//! A command whose output cannot be written says so, and finishes its work.

use lunfs_harness::{Fixture, stderr_of};
use lunfs_needs::test_needs;

use crate::lines::{ok, run, state};

#[test_needs(fuse)]
fn the_exit_code_is_that_of_the_work_unless_the_output_is_all() {
    let fixture = Fixture::new("output");
    let _a = fixture.mount("a");
    ok(
        &fixture,
        "mkdir conf
        for n in 1 2; do echo nbd $PWD/a/d --shared --socket $PWD/$n; done > conf/exports",
    );
    // A full file, and a pipe whose reader has left.
    for redirection in ["exec 3>/dev/full", "mkfifo pipe; exec 4<>pipe 3>pipe 4<&-; rm pipe"] {
        for (command, code) in [
            ("disk create a/d --size 1M --provision thick", 0),
            ("disk provision a/d thin", 0),
            ("disk resize a/d +1M --json", 0),
            ("snapshot create a/d@1", 0),
            ("snapshot create a/d@2", 0),
            ("snapshot rollback a/d@1", 0),
            ("clone a/d a/c", 0),
            ("disk serial a/c --new", 0),
            ("diff --json a/d@1 a/d@2", 2),
            ("disk serial a/d", 2),
            ("disk info a/d", 2),
            ("snapshot list a/d", 2),
            ("snapshot delete a/d@1 a/d@2", 0),
            ("export all --config conf", 0),
            ("export list a", 2),
            ("status a", 0),
            ("unexport 1", 0),
            ("unexport 2", 0),
            ("disk delete a/d --if-no-snapshots", 0),
            ("disk delete a/c", 0),
            ("job list a", 2),
            ("ls a", 2),
            ("df a", 2),
            ("info a", 2),
            ("hosts a", 2),
            ("schema", 2),
        ] {
            let output = run(&fixture, &format!("{redirection}; lunfs {command} >&3"));
            let said = stderr_of(&output);
            assert_eq!(output.status.code(), Some(code), "{command}: {said}");
            assert_eq!(said.matches("cannot write the output").count(), 1, "{command}: {said}");
        }
        assert_eq!(state(&fixture, "a"), [""; 0]);
    }
}
