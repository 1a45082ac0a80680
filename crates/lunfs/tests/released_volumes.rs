//! Volumes written by released versions mount with all their contents, also if their migration is
//! interrupted (volumes/README.md).

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::{self, DirEntry, File, FileType};
use std::io::{ErrorKind, Read as _, Seek as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use lunfs_format::Feature;
use lunfs_harness::{Fixture, Host, json, run_ok, stderr_of, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::{OFlags, SeekFrom, getxattr, listxattr, readlinkat, seek};
use rustix::io::Errno;
use sha2::{Digest as _, Sha256};

use crate::upgrades::superblock_of;

const PIECE: u64 = 64 << 10;
/// Parallel readers: the first access to each file of a dead host waits for I/O.
const READERS: usize = 8;

/// Opens any file with `O_PATH`. Repeated path lookups would dominate the run time.
fn open_path(path: &Path) -> File {
    let flags = (OFlags::PATH | OFlags::NOFOLLOW).bits();
    let file = File::options().read(true).custom_flags(flags.cast_signed()).open(path);
    file.expect("exists")
}

/// A path to an open file that needs no lookup on the mount.
fn fd_path(file: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

fn hexadecimal(digest: Sha256, len: usize) -> String {
    let mut text = String::new();
    digest.finalize().iter().for_each(|byte| write!(text, "{byte:02x}").expect("a string"));
    text.truncate(len);
    text
}

/// Formats text or bytes like Python's `repr`.
fn quoted(bytes: &[u8], is_text: bool) -> String {
    // Binary data is mapped to one character per byte.
    let text = match std::str::from_utf8(bytes) {
        Ok(text) if is_text => text.to_owned(),
        _ => bytes.iter().copied().map(char::from).collect(),
    };
    let quote = if text.contains('\'') && !text.contains('"') { '"' } else { '\'' };
    let mut shown = String::from(quote);
    for c in text.chars() {
        match c {
            '\n' => shown.push_str("\\n"),
            '\r' => shown.push_str("\\r"),
            '\t' => shown.push_str("\\t"),
            c if c == quote || c == '\\' => shown.extend(['\\', c]),
            c if c.is_control() || !is_text && !c.is_ascii() => {
                write!(shown, "\\x{:02x}", u32::from(c)).expect("a string");
            }
            c => shown.push(c),
        }
    }
    shown.push(quote);
    shown
}

/// Skips zeroes by sectors: a loop over all bytes of the thick disks takes long in a debug build.
fn last_non_zero(bytes: &[u8]) -> Option<usize> {
    let sector = bytes.chunks(512).rposition(|sector| *sector != [0; 512][..sector.len()])?;
    bytes[..bytes.len().min(512 * (sector + 1))].iter().rposition(|byte| *byte != 0)
}

fn contents(path: &Path) -> String {
    let mut file = File::open(path).expect("it can be opened");
    let (size, mut digest) = (file.metadata().expect("its size").len(), Sha256::new());
    let mut at = 0;
    while at < size {
        // Skip holes, which may span terabytes.
        at = match seek(&file, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => break,
            found => found.expect("a seek"),
        };
        let end = seek(&file, SeekFrom::Hole(at)).expect("a seek");
        while at < end {
            let mut piece = vec![0; (PIECE - at % PIECE).min(end - at) as usize];
            file.seek(std::io::SeekFrom::Start(at)).expect("a seek");
            file.read_exact(&mut piece).expect("a read");
            if let Some(last) = last_non_zero(&piece) {
                digest.update(format!("{at}:"));
                digest.update(&piece[..=last]);
            }
            at += piece.len() as u64;
        }
    }
    hexadecimal(digest, 32)
}

fn attributes(path: &Path, kind: FileType) -> String {
    let (mut names, mut all) = (vec![0; 64 << 10], Vec::new());
    let len = if kind.is_fifo() { 0 } else { listxattr(path, &mut names).expect("a list") };
    let mut names: Vec<&[u8]> = names[..len].split(|byte| *byte == 0).collect();
    names.retain(|name| !name.is_empty());
    names.sort_unstable();
    for name in names {
        let mut value = vec![0; 64 << 10];
        let len = getxattr(path, name, &mut value).expect("a value");
        all.push(format!("({}, b{})", quoted(name, true), quoted(&value[..len], false)));
    }
    hexadecimal(Sha256::new_with_prefix(format!("[{}]", all.join(", "))), 8)
}

fn line(name: &Path, file: &File) -> String {
    let info = file.metadata().expect("its attributes");
    let kind = info.file_type();
    let what = match () {
        () if kind.is_file() => contents(&fd_path(file)),
        () if kind.is_symlink() => {
            readlinkat(file, "", Vec::new()).expect("a link").into_string().expect("UTF-8")
        }
        () => String::new(),
    };
    let name = name.as_os_str().as_bytes();
    let name = quoted(if name.is_empty() { b"." } else { name }, true);
    let size = if kind.is_dir() { "-".to_owned() } else { info.len().to_string() };
    let changed = i128::from(info.mtime()) * 1_000_000_000 + i128::from(info.mtime_nsec());
    let (mode, uid, gid, links) = (info.mode(), info.uid(), info.gid(), info.nlink());
    let attributes = attributes(&fd_path(file), kind);
    format!("{name} 0o{mode:o} {uid} {gid} {size} {changed} {links} {attributes} {what}")
}

/// A line for everything below a directory.
fn listed(root: &Path) -> BTreeSet<String> {
    let (mut lines, mut open) = (BTreeSet::new(), vec![(PathBuf::new(), open_path(root))]);
    while let Some((dir_name, dir)) = open.pop() {
        lines.insert(line(&dir_name, &dir));
        let entries = fs::read_dir(fd_path(&dir)).expect("a directory");
        let (dirs, files): (Vec<DirEntry>, Vec<DirEntry>) = entries
            .map(|entry| entry.expect("an entry"))
            .partition(|entry| entry.file_type().expect("its kind").is_dir());
        let named = |entry: &DirEntry| (dir_name.join(entry.file_name()), open_path(&entry.path()));
        open.extend(dirs.iter().map(named));
        let listed = |some: &[DirEntry]| -> Vec<String> {
            some.iter().map(named).map(|(name, file)| line(&name, &file)).collect()
        };
        std::thread::scope(|scope| {
            let parts = files.chunks(files.len().div_ceil(READERS).max(1));
            let readers: Vec<_> = parts.map(|part| scope.spawn(|| listed(part))).collect();
            readers.into_iter().for_each(|reader| lines.extend(reader.join().expect("it reads")));
        });
    }
    lines
}

/// A line for each snapshot of each disk.
fn snapshots(fixture: &Fixture) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for disk in json(fixture, &["disk", "list", "a"])["disks"].as_array().expect("a list") {
        let path = disk["path"].as_str().expect("a path");
        let name = Path::new(path).file_name().and_then(|name| name.to_str()).expect("a name");
        for snapshot in
            json(fixture, &["snapshot", "list", path])["snapshots"].as_array().expect("a list")
        {
            let snapshot = snapshot["name"].as_str().expect("a name");
            run_ok(fixture, &["clone", &format!("{path}@{snapshot}"), "a/.look"]);
            let copy = fixture.0.join("a/.look");
            let at = quoted(format!("{name}@{snapshot}").as_bytes(), true);
            lines.insert(format!("{at} {}", contents(&copy)));
            fs::remove_file(copy).expect("exists");
        }
    }
    lines
}

/// Verifies that the locks of dead hosts have been released.
fn lock_all(root: &Path, lines: &BTreeSet<String>) {
    let files =
        lines.iter().filter_map(|line| Some(line.strip_prefix('\'')?.split_once("' 0o100")?.0));
    for name in files.filter(|name| !name.starts_with("last/") && !name.contains("deep/")) {
        match File::open(root.join(name)) {
            Ok(file) => {
                file.try_lock().unwrap_or_else(|e| panic!("{name}: {e}"));
                // A child of another thread may have inherited it, and a hard link may follow.
                file.unlock().expect("it was locked");
            }
            Err(e) => assert_eq!(e.kind(), ErrorKind::NotFound, "{name}: {e}"),
        }
    }
}

fn assert_contents(fixture: &Fixture, volume: &Path, point: &Path) {
    let expected = fs::read_to_string(volume.join("expected.txt")).expect("the expected listing");
    let expected: BTreeSet<String> = expected.lines().map(str::to_owned).collect();
    let mut found = listed(point);
    lock_all(point, &found);
    let serials = fs::read_to_string(volume.join("serials.txt")).expect("the serials");
    for (serial, name) in serials.lines().filter_map(|line| line.split_once(' ')) {
        let reply = json(fixture, &["disk", "serial", &format!("a/{name}")]);
        assert_eq!(reply["serial"], serial, "{name}");
    }
    let root = fs::metadata(point).and_then(|root| root.modified()).expect("its time");
    found.extend(snapshots(fixture));
    // The clones that showed the snapshots have changed it.
    File::open(point).and_then(|dir| dir.set_modified(root)).expect("its time is set");
    let missing: Vec<&String> = expected.difference(&found).take(10).collect();
    let new: Vec<&String> = found.difference(&expected).take(10).collect();
    assert!(missing.is_empty() && new.is_empty(), "missing: {missing:#?}, new: {new:#?}");
}

/// Each mount dies while it seals the slots for another feature. The core's tests cut the power at
/// each write of a superblock.
fn kill_each_step_of_the_migration(fixture: &Fixture) {
    let has_begun = |feature: Feature| {
        superblock_of(fixture).is_some_and(|now| now.upgrade() >= feature.begun())
    };
    let log = fixture.0.join("a.log");
    for feature in Feature::ALL.into_iter().filter(|feature| !has_begun(*feature)) {
        let paths = [Path::new("volume.img"), Path::new("a"), &log];
        let mut host = Host::begin(fixture.command(&[]), "a", paths).expect("lunfs starts");
        wait_until("the next step", || has_begun(feature));
        host.kill();
    }
}

fn compare(fixture: &Fixture, volume: &Path) {
    let image = fixture.0.join("volume.img");
    fs::remove_file(&image).expect("the fixture's image");
    let mut unpack = Command::new("zstd");
    unpack
        .args(["-d", "--quiet", "--sparse"])
        .arg(volume.join("volume.img.zst"))
        .arg("-o")
        .arg(&image);
    assert!(unpack.status().expect("zstd starts").success());

    let hosts = json(fixture, &["hosts", "volume.img"]);
    assert!(!hosts["hosts"].as_array().expect("a list").is_empty(), "dead hosts have left it");
    if json(fixture, &["info", "volume.img"])["upgrade"] == "available" {
        assert!(fixture.refused(&["upgrade", "volume.img"]).contains("older version"));
    }
    kill_each_step_of_the_migration(fixture);
    let mut a = fixture.mount("a");
    assert_eq!(json(fixture, &["info", "a"])["upgrade"], "complete");
    assert_contents(fixture, volume, &a.point);
    fs::write(a.point.join("new"), "a later version writes, too").expect("a file");
    run_ok(fixture, &["unmount", "a"]);
    a.wait_for_exit();
    let check = fixture.lunfs(&["check", "--offline", "volume.img"]);
    assert!(
        check.status.success(),
        "{}{}",
        String::from_utf8_lossy(&check.stdout),
        stderr_of(&check)
    );
}

#[test_needs(fuse, packers)]
fn released_volumes_keep_their_contents() {
    // A concurrent run would mount a second copy of the same volume, which is refused.
    let one_run = File::create(std::env::temp_dir().join("lunfs-released-volumes.lock"));
    let one_run = one_run.expect("a file");
    one_run.lock().expect("a lock");
    let all = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/volumes");
    let volumes = fs::read_dir(all).expect("the volumes").map(|it| it.expect("an entry").path());
    // At once, since each mount waits for the silence of its dead hosts.
    std::thread::scope(|scope| {
        for (number, volume) in volumes.filter(|volume| volume.is_dir()).enumerate() {
            scope.spawn(move || compare(&Fixture::new(&number.to_string()), &volume));
        }
    });
}
