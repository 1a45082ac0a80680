//! What a test or a scenario may need from its machine.
//!
//! The build script of `lunfs-needs` includes this file, so it uses only the standard library.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

/// Where `cargo xtask test` installs a current restic and rclone.
pub const CURRENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/tools/restic/bin");

/// Where it unpacks tgt, with the libraries that this machine lacks.
pub const TGT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/tools/tgt");

/// The name in `#[test_needs(..)]`, the words after "needs" in a report, and the probe.
pub const ALL: &[(&str, &str, fn() -> bool)] = &[
    ("root", "root", is_root),
    ("fuse", "root and /dev/fuse", || is_root() && opens("/dev/fuse")),
    ("loop_device", "root and loop devices", || is_root() && opens("/dev/loop-control")),
    ("cgroups", "root and cgroup2", || {
        let root = |dir: &&str| Path::new(dir).join("cgroup.controllers").exists();
        let root = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].into_iter().find(root);
        is_root() && root.is_some_and(|root| opens(&format!("{root}/cgroup.procs")))
    }),
    ("seccomp", "seccomp", || read("/proc/self/status").contains("Seccomp:")),
    ("huge_pages", "huge pages", || read("/proc/filesystems").contains("hugetlbfs")),
    ("linux_6_9", "Linux 6.9", || kernel_release() >= vec![6, 9]),
    ("linux_6_12", "Linux 6.12", || kernel_release() >= vec![6, 12]),
    ("ext4", "mkfs.ext4", || has("mkfs.ext4")),
    ("xfs", "mkfs.xfs", || has("mkfs.xfs")),
    ("python", "python3", || has("python3")),
    ("restic", "restic, rclone and openssl", || {
        ["restic", "rclone", "openssl"].into_iter().all(has)
    }),
    ("current_restic", "micromamba, for a current restic and rclone", || {
        Path::new(CURRENT).exists()
    }),
    ("tgt", "root and Debian's tgt", || is_root() && Path::new(TGT).exists()),
    ("faketime", "faketime", || has("faketime")),
    ("strace", "strace", || has("strace")),
    ("logrotate", "logrotate", || has("logrotate")),
    ("packers", "xz, zstd, bzip2 and zip", || ["xz", "zstd", "bzip2", "zip"].into_iter().all(has)),
    ("qemu", "qemu-img, qemu-io and qemu-nbd", || {
        ["qemu-img", "qemu-io", "qemu-nbd"].into_iter().all(has)
    }),
    ("qemu_without_http", "a qemu-img without HTTP", || {
        let error = output("qemu-img", &["info", "http://"]);
        error.contains("Unknown protocol") || error.contains("Unable to load module curl")
    }),
    ("nbdinfo", "nbdinfo", || has("nbdinfo")),
    ("nbdkit", "nbdkit with its curl plugin", || {
        output("nbdkit", &["curl", "--dump-plugin"]).contains("name=curl")
    }),
];

/// Probes one need of [`ALL`], and returns the reason if it is not met.
pub fn unmet(name: &str) -> Option<String> {
    let (_, what, is_met) = ALL.iter().find(|need| need.0 == name).expect("a known need");
    (!is_met()).then(|| format!("needs {what}"))
}

fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0)
}

fn opens(device: &str) -> bool {
    File::options().read(true).write(true).open(device).is_ok()
}

fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn kernel_release() -> Vec<u32> {
    let release = read("/proc/sys/kernel/osrelease");
    release.split(['.', '-']).map_while(|number| number.trim().parse().ok()).collect()
}

fn has(program: &str) -> bool {
    let path = std::env::var("PATH").unwrap_or_default();
    path.split(':').any(|dir| Path::new(dir).join(program).is_file())
}

fn output(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    let text = output.map(|output| [output.stdout, output.stderr].concat()).unwrap_or_default();
    String::from_utf8_lossy(&text).into_owned()
}
