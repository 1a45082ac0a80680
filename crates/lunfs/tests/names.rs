//! Untrusted names in all commands: no control sequence reaches the terminal, and every name that
//! Linux allows works.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use lunfs_harness::{Fixture, stderr_of};
use lunfs_needs::test_needs;
use lunfs_sys::text::printable;
use serde_json::Value;

/// A colour escape, BEL, a bidi override, a C1 escape, a newline and invalid UTF-8.
const EVIL: &[u8] = b"e\x1b[31m\x07\xe2\x80\xae\xc2\x9b2J\nINJECTED\xff";
/// The subset that labels, host names and snapshot names may contain.
const LABEL: &str = "e\u{202e}vil";

struct Commands {
    fixture: Fixture,
    /// The command lines run so far.
    tried: Vec<String>,
}

/// An argument with `%` for the hostile name.
fn argument(text: &str) -> OsString {
    let mut parts = text.split('%');
    let mut bytes = parts.next().expect("there is one").as_bytes().to_vec();
    for part in parts {
        bytes.extend_from_slice(EVIL);
        bytes.extend_from_slice(part.as_bytes());
    }
    OsString::from_vec(bytes)
}

impl Commands {
    fn run(&mut self, line: &str) -> Output {
        self.tried.push(line.to_owned());
        let mut command = self.fixture.command(&[]);
        let output = lunfs_harness::output_of(command.args(line.split(' ').map(argument)));
        for message in [&output.stdout, &output.stderr] {
            let message = std::str::from_utf8(message).expect("it is UTF-8");
            for shown in message.lines() {
                assert_eq!(printable(shown), shown, "{line}: {message:?}");
                assert!(!shown.starts_with("INJECTED"), "{line}: {message:?}");
            }
        }
        output
    }

    fn run_ok(&mut self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", stderr_of(&output));
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    fn run_err(&mut self, line: &str) -> String {
        let output = self.run(line);
        assert!(!output.status.success(), "{line} works");
        stderr_of(&output)
    }

    fn json(&mut self, line: &str) -> Value {
        serde_json::from_str(&self.run_ok(&format!("{line} --json"))).expect("JSON")
    }

    fn path(&self, text: &str) -> PathBuf {
        self.fixture.0.join(argument(text))
    }
}

impl Drop for Commands {
    fn drop(&mut self) {
        self.fixture.command(&["unmount", "--force"]).arg(argument("%mnt")).status().ok();
    }
}

/// Decodes the `_b64` variant of a key.
fn bytes_of(value: &Value, key: &str) -> Vec<u8> {
    let text = value[format!("{key}_b64")].as_str().expect("its bytes are there");
    let mut decode = Command::new("sh");
    decode.args(["-c", "printf %s \"$1\" | base64 -d", "decode", text]);
    decode.output().expect("base64 starts").stdout
}

#[test_needs(fuse)]
fn untrusted_names_are_escaped_and_work_in_all_commands() {
    let fixture = Fixture::new("names");
    let mut all = Commands { fixture, tried: Vec::new() };
    all.run_ok(&format!("format --size 256M --label {LABEL} %.img"));
    fs::create_dir(all.path("%mnt")).expect("a mount point");
    all.run_ok(&format!("mount --host {LABEL} --log %.log %.img %mnt"));
    // A lock holder whose process name is hostile too.
    fs::copy("/usr/bin/flock", all.path("%")).expect("a program");
    fs::write(all.path("%mnt/%"), [b'x'; 4096]).expect("a file");
    let mut user = Command::new(all.path("%"));
    user.arg0("flock").arg(all.path("%mnt/%")).args(["sh", "-c", "echo; read x"]);
    let mut user = user.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
    let mut ready = [0];
    std::io::Read::read_exact(user.stdout.as_mut().expect("piped"), &mut ready).expect("it locks");

    for line in ["info %mnt", "info %.img", "hosts %mnt", "hosts %.img", "locks %mnt"] {
        all.run_ok(line);
        all.json(line);
    }
    assert!(all.run_ok("locks %mnt %mnt/%").contains("flock"));
    assert!(all.run_err("unmount %mnt").contains("the mount is busy"));
    assert!(all.run_err("disk convert %mnt/%").contains("nothing was done"));
    drop(user.stdin.take());
    user.wait().expect("it ends");
    all.run_ok("disk convert %mnt/%");

    fs::create_dir(all.path("%mnt/dir%")).expect("a directory");
    all.run_ok("disk create --size 1M %mnt/dir%/a%");
    all.run_ok("disk create --size 1M --provision thick %mnt/dir%/lazy%");
    let job = all.json("job list %mnt")["jobs"][0].take();
    assert_eq!(bytes_of(&job, "path"), all.path("%mnt/dir%/lazy%").as_os_str().as_bytes());
    assert!(all.run_ok("job list %mnt").contains("\\xff"));
    all.run_ok(&format!("job info {}", job["id"].as_str().expect("an ID")));
    all.run_ok("disk merge %mnt/dir%/a%");
    all.run_ok("disk resize %mnt/dir%/a% 2M");
    let disk = all.json("disk info %mnt/dir%/a%");
    let path = all.path("%mnt/dir%/a%");
    assert_eq!(bytes_of(&disk, "path"), path.as_os_str().as_bytes());
    let listed = all.json("disk list %mnt")["disks"].take();
    let listed = listed.as_array().expect("a list");
    assert!(listed.iter().any(|disk| bytes_of(disk, "path") == path.as_os_str().as_bytes()));
    assert!(
        all.run_ok("disk list").contains("a") && all.run_ok("disk list %mnt").contains("\\xff")
    );
    all.run_ok("disk map %mnt/dir%/a%");
    all.run_ok("disk serial %mnt/dir%/a%");

    all.run_ok(&format!("snapshot create %mnt/dir%/a%@{LABEL}"));
    all.run_ok("snapshot list %mnt/dir%/a%");
    all.run_ok(&format!("diff %mnt/dir%/a%@{LABEL}"));
    all.run_ok(&format!("clone %mnt/dir%/a%@{LABEL} %mnt/clone%"));
    all.run_ok(&format!("snapshot rollback %mnt/dir%/a%@{LABEL}"));
    all.run_ok("export nbd %mnt/dir%/a% --socket %.sock");
    let exports = all.json("export list")["exports"].take();
    let sockets = exports.as_array().expect("a list").iter().map(|it| bytes_of(it, "socket"));
    let socket = fs::canonicalize(all.path("%.sock")).expect("exists");
    assert!(sockets.into_iter().any(|it| OsStr::from_bytes(&it) == socket));
    all.run_ok("export list %mnt");
    all.run_ok("unexport %.sock");
    all.run_ok("export file %mnt/dir%/a% --at %.raw");
    all.run_ok("export list %mnt");
    all.run_ok("unexport %.raw");
    assert!(all.run_err("attach %mnt/dir%/a%").contains("not UTF-8"));
    all.run_err("detach %mnt/dir%/a%");
    all.run_ok(&format!("snapshot delete %mnt/dir%/a%@{LABEL}"));
    all.run_ok("disk delete %mnt/dir%/a%");
    all.run_ok("check %mnt");
    all.run_ok("scrub %mnt");
    for line in ["ls %mnt", "df %mnt", "metrics %mnt"] {
        all.run_ok(line);
        all.json(line);
    }
    all.run_ok("pool create p %mnt");
    all.run_ok("disk create --size 1M /@p/new%/%");
    let found = all.json("pool locate /@p/new%/%");
    assert_eq!(bytes_of(&found, "path"), all.path("%mnt/new%/%").as_os_str().as_bytes());
    all.run_ok("pool place /@p/new%/b%");
    all.run_err("pool locate /@%/%");
    all.run_err("pool remove %mnt");
    all.run_err("pool drain %mnt --dry-run");
    // The exit code depends on the machine's load.
    all.run("status %mnt");
    all.run_ok("inspect %.img");
    all.run_ok("inspect %.img slot 0");
    all.run_ok("unmount %.img");
    all.run_ok("tune --timing calm %.img");
    all.run_ok("resignature %.img");
    all.run_ok("check --offline %.img");

    // Error messages quote the name too.
    for line in [
        "%",
        "info --%",
        "format %",
        "mount % %mnt",
        "mount %.img %",
        "unmount %",
        "info %",
        "hosts %",
        "locks %",
        "disk create --size 1M %",
        "disk create --size 1M %/%",
        "disk convert %",
        "disk list %",
        "disk info %",
        "disk map %",
        "disk resize % 1M",
        "disk delete %",
        "disk merge %",
        "job list %",
        "job info %",
        "snapshot create %@a",
        "snapshot create a@%",
        "snapshot list %",
        "snapshot rollback %@a",
        "snapshot delete %@a",
        "clone % %",
        "diff %@a",
        "export nbd % --socket %",
        "export file % --at %",
        "libvirt-xml %",
        "export list %",
        "unexport %",
        "check %",
        "check --undo % %.img",
        "scrub %",
        "import %",
        "import . --vm % --to %mnt",
        "resignature %",
        "inspect %",
        "fence a %",
        "fence % %mnt",
        "tune --timing calm %",
        "restart %",
        "status %",
        "df %",
        "rm %",
        "schema %",
        "ui --listen %/%",
        "metrics --listen %/%",
        "hooks %",
        "lock % -- true",
        "backup list --repo % --password-file %",
        "send %@a",
        "receive %/%",
        "disk copy % %",
        "disk move % %",
        "disk fill %",
        "disk copy --instant % %",
        "archive % --idle 1d",
        "disk promote %",
        "replicate % --to /%",
        "vm failover % --from %",
        "vm add %",
        "vm snapshot create % %",
        "vm clone % %",
        "vm delete %",
        "setup % %",
        "expect remove backup %",
        "job dismiss %",
        "lock --volume % a -- true",
        "ha add %",
        "ha status --volume %",
        "ha move-records --volume % %",
        "grow %",
        "trim %",
        "probe %",
        "upgrade %",
    ] {
        all.run_err(line);
    }
    // Every new command must be added above.
    for command in lunfs_cli::help::groups().flat_map(|(_, names)| names) {
        let is_tried = all.tried.iter().any(|line| line.split(' ').next() == Some(command));
        assert!(is_tried || command == "demo", "{command} has not been tried");
    }
}
