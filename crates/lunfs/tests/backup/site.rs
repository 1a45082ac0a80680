//! A volume, a repository, and lines of a shell that know both.

use std::process::{Command, Output, Stdio};

use lunfs_harness::{Fixture, Host, program, stderr_of};
use serde_json::Value;

/// The `config` and key of an empty repository with the password `hunter2`. Its scrypt has N = 16:
/// with the usual effort, opening the repository would take most of the time of these tests.
const EMPTY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/backup/empty-repository");

/// `init` creates the repository, and replaces its key with that of [`EMPTY`].
/// `cmp` compares copies, since the program would read a disk in requests of 4 KiB.
/// `put DISK MIB COUNT` writes that many random blocks. `same BACKUP FILE` compares what restic and
/// lunfs restore of `a/d` with a file. `configure` writes the machine's settings. `spoil`
/// damages the largest pack, and sets `pack`.
const FUNCTIONS: &str = r#"
PATH=$PWD/bin:$(dirname "$0"):$PATH
init() { lunfs backup init; rm repo/config repo/keys/*; cp -r "$EMPTY"/* repo; }
cmp() (
    [ $# = 2 ] || exec cmp "$@"
    copies=$(mktemp -d); trap 'rm -r "$copies"' EXIT
    cat "$1" >"$copies/first" && cat "$2" >"$copies/second" || exit 2
    command cmp "$copies/first" "$copies/second"
)
restic() { command restic --no-cache --quiet "$@"; }
put() { dd if=/dev/urandom of=$1 ibs=4k obs=1M seek=$2 count=$3 conv=notrunc status=none; }
configure() {
    printf 'RESTIC_REPOSITORY=%s\nRESTIC_PASSWORD=hunter2\n' $PWD/repo >/etc/lunfs/backup.env
}
spoil() {
    pack=$(ls -S $(find repo/data -type f) | head -n 1)
    printf sixteen-bytes-16 | dd of=$pack bs=1 seek=1500000 conv=notrunc status=none
}
same() {
    restic dump $1 $PWD/a/d | cmp - $2
    lunfs backup restore $1 --file d --to a/restored; cmp a/restored $2; rm a/restored
}"#;

/// The volume is mounted at `a`.
pub struct Site {
    _host: Host,
    pub fixture: Fixture,
    pub repository: String,
    /// Further variables of the environment.
    pub variables: Vec<(&'static str, &'static str)>,
}

impl Site {
    /// The repository is a directory, and does not exist yet.
    pub fn new(test: &str) -> Site {
        let fixture = Fixture::new(&format!("backup-{test}"));
        Site {
            _host: fixture.mount("a"),
            fixture,
            repository: "repo".into(),
            variables: Vec::new(),
        }
    }

    /// Like [`Site::new`], with a current restic instead of Debian's.
    pub fn current(test: &str) -> Site {
        let site = Site::new(test);
        site.ok(&format!("mkdir bin; ln -s '{}/restic' bin", lunfs_harness::needs::CURRENT));
        site
    }

    /// The codes of `status` that concern backups.
    pub fn codes(&self) -> String {
        let mut all = lunfs_harness::problems(&self.fixture, "a");
        all.retain(|code| {
            ["backup", "archive", "pin", "retention"].iter().any(|of| code.starts_with(of))
        });
        all.join(" ")
    }

    pub fn shell(&self, line: &str) -> Command {
        let mut sh = Command::new("sh");
        sh.arg("-ec")
            .arg(format!("{FUNCTIONS}\n{line}"))
            .arg(program())
            .current_dir(&self.fixture.0);
        sh.env("RESTIC_REPOSITORY", &self.repository).env("RESTIC_PASSWORD", "hunter2");
        sh.env("AWS_ACCESS_KEY_ID", "access").env("AWS_SECRET_ACCESS_KEY", "secret");
        sh.env("EMPTY", EMPTY)
            .env("RESTIC_CACHE_DIR", "cache")
            .envs(self.variables.iter().copied())
            .stdin(Stdio::null());
        sh
    }

    pub fn run(&self, line: &str) -> Output {
        lunfs_harness::output_of(&mut self.shell(line))
    }

    #[track_caller]
    pub fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{line}: {text} {}", stderr_of(&output));
        text.trim().into()
    }

    #[track_caller]
    pub fn refused(&self, line: &str, why: &str) {
        let output = self.run(line);
        let said = stderr_of(&output);
        assert!(output.status.code() == Some(1) && said.contains(why), "{line}: {said}");
        assert!(!said.contains("hunter2"), "{said}");
    }

    /// Makes one backup, and returns the MiB that it has read.
    #[track_caller]
    pub fn read_by_backup(&self, what: &str) -> u64 {
        let (_, read) = self.back_up(what);
        read
    }

    /// Makes one backup, and returns its ID and the MiB that it has read.
    #[track_caller]
    pub fn back_up(&self, what: &str) -> (String, u64) {
        let output = self.ok(&format!("lunfs backup create --json {what}"));
        let made = &serde_json::from_str::<Value>(&output).unwrap()["backups"][0];
        (made["id"].as_str().unwrap().into(), made["read"].as_u64().unwrap() >> 20)
    }
}
