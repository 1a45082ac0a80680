//! Machines that have the volumes `a`, `b` and `c` at the same mount points.

use std::process::{Child, Command, Stdio};

use lunfs_harness::{Fixture, process, program, stderr_of};
use serde_json::Value;

/// `up` mounts volumes. `new DISK MIB` makes a disk of random data. `at NAME` prints its member,
/// and `files` those of all members. `hook OPERATION PATH [FORMAT]` is libvirt's for one disk.
/// `init` creates a repository whose key is quick to open.
const FUNCTIONS: &str = r#"
PATH=$(dirname "$0"):$PATH; cd "$1"; host=$2; X=/run/lunfs-disks
up() { for vol; do lunfs mount $vol.img $vol --host $host --log $host-$vol.log >/dev/null; done; }
daemon() { lunfs info $1 --json | sed 's/.*"pid":\([0-9]*\).*/\1/'; }
new() {
    lunfs disk create $1 --size $2M >/dev/null
    dd if=/dev/urandom of=$1 bs=1M count=$2 iflag=fullblock conv=notrunc,fsync status=none
}
at() { real=$(lunfs pool locate $1); real=${real#$PWD/}; echo ${real%%/*}; }
init() {
    mkdir repo repo/data repo/index repo/locks repo/snapshots; cp -r $EMPTY/* repo
    printf 'RESTIC_REPOSITORY=%s\nRESTIC_PASSWORD=hunter2\n' $PWD/repo >/etc/lunfs/backup.env
}
files() { echo $(find a b c -name .lunfs -prune -o ! -type d -print | LC_ALL=C sort); }
domain() {
    echo "<domain><devices><disk type='file'><driver type='${2:-raw}'/><source file='$1'/></disk>"
    echo "</devices></domain>"
}
hook() { domain $X$2 $3 | lunfs libvirt-hook vm $1 begin -; }"#;

/// Gives a new mount namespace the state of another machine.
const BOOT: &str = "for dir in /run/lunfs /run/lunfs-disks /run/lunfs-group /var/lib/lunfs; do
    mount -t tmpfs -o mode=755 tmpfs $dir
done
echo up; exec sleep 1000";

/// A directory with the three images.
pub fn images(test: &str) -> Fixture {
    let fixture = Fixture::empty(&format!("pool-{test}"));
    crate::lines::ok(
        &fixture,
        "for vol in a b c; do mkdir $vol; lunfs format --size 256M $vol.img; done",
    );
    fixture
}

/// A machine, whose mounts end on drop.
pub struct Machine<'f> {
    fixture: &'f Fixture,
    name: &'static str,
    /// Keeps its namespace, unless that is the test's.
    keeper: Option<Child>,
}

impl<'f> Machine<'f> {
    /// The test's own machine, called `one`.
    pub fn first(fixture: &'f Fixture) -> Machine<'f> {
        let machine = Machine { fixture, name: "one", keeper: None };
        machine.ok("up a b c");
        machine
    }

    /// The test's own machine, and a second one called `two`.
    pub fn pair(fixture: &'f Fixture) -> [Machine<'f>; 2] {
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--propagation=private", "sh", "-ec", BOOT]);
        let mut keeper = process::start_announcing(&mut unshare).unwrap();
        assert_eq!(process::first_line(&mut keeper).unwrap(), "up");
        let second = Machine { fixture, name: "two", keeper: Some(keeper) };
        second.ok("up a b c");
        [Machine::first(fixture), second]
    }

    pub fn shell(&self, line: &str) -> Command {
        let mut command = Command::new(if self.keeper.is_some() { "nsenter" } else { "env" });
        command
            .args(self.keeper.iter().map(|keeper| format!("--mount=/proc/{}/ns/mnt", keeper.id())));
        command.args(["sh", "-ec", &format!("{FUNCTIONS}\n{line}")]);
        command.arg(program()).arg(&self.fixture.0).arg(self.name).stdin(Stdio::null());
        command
            .env("RESTIC_REPOSITORY", self.fixture.0.join("repo"))
            .env("RESTIC_PASSWORD", "hunter2");
        command.env("EMPTY", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup/empty-repository"));
        command
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        let output = lunfs_harness::output_of(&mut self.shell(line));
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{line}: {text} {}", stderr_of(&output));
        text.trim().into()
    }

    #[track_caller]
    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("lunfs {line} --json"))).unwrap()
    }

    #[track_caller]
    pub fn refused(&self, line: &str, why: &str) {
        let output = lunfs_harness::output_of(&mut self.shell(line));
        let said = stderr_of(&output);
        assert!(output.status.code() == Some(1) && said.contains(why), "{line}: {output:?}");
    }

    /// The name and the state of each member of the first pool.
    pub fn members(&self) -> String {
        let list = self.json("pool list");
        let describe = |member: &Value| {
            let name = member["mountpoint"].as_str().unwrap().rsplit('/').next().unwrap();
            format!("{name}:{}", member["state"].as_str().unwrap())
        };
        let members = list["pools"][0]["members"].as_array().into_iter().flatten();
        Vec::from_iter(members.map(describe)).join(" ")
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        let exports = "for file in $(findmnt -ln -o TARGET | grep ^$X/); do
            lunfs unexport --force $file || :; done";
        drop(self.shell(exports).output());
        drop(self.shell("for vol in a b c; do lunfs unmount --force $vol || :; done").output());
        self.keeper.iter_mut().for_each(process::kill_group);
    }
}
