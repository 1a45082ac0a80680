//! Output and exit codes of commands that need neither root nor FUSE.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lunfs_format::{BLOCK, BlockNo, Heartbeat, HeartbeatState, Incarnation, SlotNo, Superblock};
use lunfs_harness::{Fixture, run_ok, stderr_of};

/// Exit code and stderr of a command that is expected to fail.
fn run_err(fixture: &Fixture, arguments: &[&str]) -> (i32, String) {
    let output = fixture.lunfs(arguments);
    (output.status.code().expect("it ended by itself"), stderr_of(&output))
}

#[test]
fn a_formatted_image_is_an_empty_clean_volume() {
    let fixture = Fixture::empty("formatted");
    let message = run_ok(&fixture, &["format", "--label", "ds1", "--size", "256M", "volume.img"]);
    assert!(message.contains("\"ds1\", 256 MiB"), "{message}");
    assert!(message.contains("next: lunfs mount"), "{message}");

    let message = run_ok(&fixture, &["check", "--offline", "volume.img"]);
    let lines: Vec<&str> = message.lines().collect();
    assert_eq!(lines[0], "0 files, 1 directories, 0 symlinks, 0 others");
    assert_eq!(lines.last(), Some(&"clean"));

    let message = run_ok(&fixture, &["info", "volume.img", "--json"]);
    assert!(message.contains("\"label\":\"ds1\""), "{message}");
    assert!(message.contains("\"slots_in_use\":0"), "{message}");
    let message = run_ok(&fixture, &["hosts", "volume.img", "--json"]);
    assert_eq!(message.trim(), "{\"hosts\":[]}");
    let message = run_ok(&fixture, &["inspect", "volume.img"]);
    assert!(message.starts_with("block 0: Superblock {"), "{message}");
    assert!(message.contains("\nblock 256: Superblock {"), "{message}");
}

#[test]
fn format_refuses_a_source_with_data() {
    let fixture = Fixture::empty("holds_data");
    fs::write(fixture.0.join("letter.img"), vec![b'x'; 64 << 20]).expect("a file");
    let (code, message) = run_err(&fixture, &["format", "letter.img"]);
    assert_eq!(code, 1);
    assert!(message.contains("letter.img holds data (unknown data"), "{message}");
    assert!(message.contains("add --force"), "{message}");
    run_ok(&fixture, &["format", "--force", "letter.img"]);
    run_ok(&fixture, &["check", "--offline", "letter.img"]);

    let (code, message) = run_err(&fixture, &["format", "letter.img"]);
    assert_eq!(code, 1);
    assert!(message.contains("the lunfs volume"), "{message}");
}

/// Regression: `format` erased the image before it validated the geometry.
#[test]
fn forced_format_validates_before_erasing() {
    let fixture = Fixture::empty("by_force");
    let letter = vec![b'x'; 64 << 20];
    fs::write(fixture.0.join("letter.img"), &letter).expect("a file");
    for impossible in [["--slots", "100"], ["--size", "1M"]] {
        let [option, value] = impossible;
        let (code, message) =
            run_err(&fixture, &["format", "--force", option, value, "letter.img"]);
        assert_eq!(code, 1, "{message}");
        assert!(message.contains("nothing was written"), "{message}");
        assert!(fs::read(fixture.0.join("letter.img")).expect("exists") == letter);
    }
}

/// Regression: `format` truncated the image before it noticed a host of another server, such as a
/// guest that uses the image as its LUN.
#[test]
fn forced_format_does_not_truncate_a_mounted_volume() {
    let fixture = Fixture::empty("by_force_cut");
    run_ok(&fixture, &["format", "--size", "256M", "volume.img"]);
    let image = fs::File::options().read(true).write(true).open(fixture.0.join("volume.img"));
    let image = image.expect("the image");
    let mut bytes = vec![0; BLOCK];
    image.read_exact_at(&mut bytes, 0).expect("a read");
    let volume = Superblock::decode(&bytes, BlockNo(0)).expect("a superblock");
    let mut heartbeat = Heartbeat {
        state: HeartbeatState::Live,
        machine: [9; 16],
        boot: [9; 16],
        timing: volume.timing,
        ..Heartbeat::free(SlotNo(1), Incarnation(1), 1)
    };
    let at = volume.geometry().slot_offset(SlotNo(1));
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                heartbeat.counter += 1;
                image.write_all_at(&heartbeat.encode(volume.volume)[..], at).expect("a write");
                std::thread::sleep(Duration::from_millis(200));
            }
        });
        let (code, message) =
            run_err(&fixture, &["format", "--force", "--size", "128M", "volume.img"]);
        stop.store(true, Ordering::Relaxed);
        assert!(code == 1 && message.contains("nothing was written"), "{message}");
    });
    assert_eq!(image.metadata().expect("exists").len(), 256 << 20);

    let left = Heartbeat::free(SlotNo(1), Incarnation(2), 1);
    image.write_all_at(&left.encode(volume.volume)[..], at).expect("a write");
    run_ok(&fixture, &["format", "--force", "--size", "128M", "volume.img"]);
    assert_eq!(image.metadata().expect("exists").len(), 128 << 20);
    run_ok(&fixture, &["check", "--offline", "volume.img"]);
}

/// For a multipath map that did not exist yet, `format` advised `--size`, and then made an image in
/// memory under the name of the map.
#[test]
fn format_creates_no_image_in_the_place_of_a_missing_device() {
    let fixture = Fixture::empty("missing_device");
    let device = "/dev/lunfs-missing-lun";
    for arguments in [&["format", device][..], &["format", "--size", "256M", device]] {
        let (code, message) = run_err(&fixture, arguments);
        assert_eq!(code, 1);
        assert!(message.contains("the device /dev/lunfs-missing-lun does not exist"), "{message}");
        assert!(!fs::exists(device).expect("/dev is readable"));
    }
}

#[test]
fn format_needs_a_size_to_create_an_image_and_leaves_nothing_when_it_fails() {
    let fixture = Fixture::empty("needs_size");
    let (code, message) = run_err(&fixture, &["format", "new.img"]);
    assert_eq!(code, 1);
    assert_eq!(message, "lunfs: new.img does not exist; give --size to create an image");
    let (code, message) = run_err(&fixture, &["format", "--size", "1M", "new.img"]);
    assert_eq!(code, 1);
    assert!(message.contains("1 MiB is too small") && message.contains("MiB ("), "{message}");
    assert!(!fixture.0.join("new.img").exists());
    // Larger than the file system's maximum file size.
    let (code, message) = run_err(&fixture, &["format", "--size", "8000P", "new.img"]);
    assert_eq!(code, 1);
    assert!(message.contains("cannot hold a file of"), "{message}");
    assert!(!fixture.0.join("new.img").exists());
}

/// Regression: `format` reported that nothing was written, but had grown the file to 64 MiB.
#[test]
fn refused_format_leaves_the_file_unchanged() {
    let fixture = Fixture::empty("as_it_was");
    fs::write(fixture.0.join("letter"), "hello\n").expect("a file");
    let (code, message) = run_err(&fixture, &["format", "--size", "64M", "letter"]);
    assert_eq!(code, 1);
    assert!(message.contains("holds data") && message.contains("nothing was written"), "{message}");
    assert_eq!(fs::read_to_string(fixture.0.join("letter")).expect("exists"), "hello\n");
}

#[test]
fn check_exits_with_2_if_it_cannot_run() {
    let fixture = Fixture::empty("cannot_run");
    let (code, message) = run_err(&fixture, &["check", "missing.img"]);
    assert_eq!(code, 2, "{message}");
    fs::write(fixture.0.join("zeroes.img"), vec![0; 8 << 20]).expect("a file");
    let (code, message) = run_err(&fixture, &["check", "zeroes.img"]);
    assert_eq!(code, 2, "{message}");
    // With `--json` the error is JSON too.
    let output = fixture.lunfs(&["check", "--json", "zeroes.img"]);
    let message = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(2));
    assert!(
        message.starts_with("{\"error\":\"") && message.contains("nothing is known"),
        "{message}"
    );
}

#[test]
fn check_exits_with_1_if_it_finds_errors() {
    use std::os::unix::fs::FileExt as _;

    let fixture = Fixture::empty("finds");
    run_ok(&fixture, &["format", "--size", "256M", "volume.img"]);
    let info = run_ok(&fixture, &["inspect", "volume.img", "superblock"]);
    let root = info.lines().find_map(|line| line.trim().strip_prefix("root: BlockNo("));
    let root = root.and_then(|rest| rest.trim_end_matches("),").parse::<u64>().ok());
    let image = fs::File::options().write(true).open(fixture.0.join("volume.img"));
    let at = (root.expect("the superblock names the root") + 1) * 4096 + 300;
    image.expect("the image").write_all_at(b"not what was written", at).expect("a write");
    let output = fixture.lunfs(&["check", "--offline", "volume.img"]);
    let message = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("error: block"), "{message}");
    assert!(message.contains("nothing was changed"), "{message}");

    let output = fixture.lunfs(&["check", "--repair", "--undo-file=undo", "volume.img"]);
    let message = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("lost: /: names may be missing"), "{message}");
}

#[test]
fn control_characters_in_names_are_refused() {
    let fixture = Fixture::empty("names");
    let (code, message) =
        run_err(&fixture, &["format", "--size", "64M", "--label", "a\nb", "volume.img"]);
    assert_eq!(code, 2);
    assert!(message.contains("a line break or another control character"), "{message}");
    assert!(!fixture.0.join("volume.img").exists());
    let (code, message) = run_err(&fixture, &["mount", "--host", "a\u{1b}b", "volume.img", "."]);
    assert_eq!(code, 2);
    assert!(message.contains("control character"), "{message}");
}

#[test]
fn path_outside_a_mount_is_reported() {
    let fixture = Fixture::empty("not_mounted");
    for command in ["unmount", "info", "hosts", "locks"] {
        let (code, message) = run_err(&fixture, &[command, "."]);
        assert_eq!(code, 1);
        assert!(message.contains("is not on a mounted lunfs volume"), "{command}: {message}");
    }
}

#[test]
fn invalid_size_is_refused_before_any_change() {
    let fixture = Fixture::empty("no_size");
    let (code, message) = run_err(&fixture, &["format", "--size", "huge", "volume.img"]);
    assert_eq!(code, 2);
    assert!(message.contains("a size is a number and K, M, G, T or P"), "{message}");
    assert!(!fixture.0.join("volume.img").exists());
}

#[test]
fn a_deadline_without_force_is_refused() {
    let fixture = Fixture::empty("deadline");
    let (code, message) = run_err(&fixture, &["unmount", "--deadline", "1s", "."]);
    assert_eq!(code, 2, "{message}");
    assert!(message.contains("--force"), "{message}");
}

#[test]
fn demo_checks_its_requirements_first() {
    let fixture = Fixture::empty("demo_lacks");
    let output = Command::new(env!("CARGO_BIN_EXE_lunfs"))
        .arg("demo")
        .current_dir(&fixture.0)
        .env("PATH", &fixture.0)
        .output()
        .expect("lunfs starts");
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{message}");
    assert!(
        message.contains("sha256sum, which compares the files, cannot be started"),
        "{message}"
    );
    assert!(output.stdout.is_empty(), "nothing was begun");
}

#[test]
fn help_explains_sizes_and_mount_points() {
    let fixture = Fixture::empty("help");
    let message = run_ok(&fixture, &["format", "--help"]);
    assert!(message.contains("powers of 1024"), "{message}");
    let message = run_ok(&fixture, &["mount", "--help"]);
    assert!(message.contains("Empty directory") && message.contains("--nonempty"), "{message}");
}

/// Runs the examples of docs/troubleshooting.md verbatim.
#[test]
fn inspect_examples_of_the_manual_work() {
    let fixture = Fixture::empty("operating");
    run_ok(&fixture, &["format", "--size", "256M", "SOURCE"]);
    let document = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/troubleshooting.md");
    let document = fs::read_to_string(document).expect("the document");
    let commands = document.lines().filter_map(|line| line.strip_prefix("    lunfs inspect "));
    let mut ran = 0;
    for command in commands {
        let words = command.split('#').next().unwrap_or(command).split_whitespace();
        let words: Vec<&str> = ["inspect"].into_iter().chain(words).collect();
        let message = run_ok(&fixture, &words);
        let is_shown = match words[2] {
            "superblock" => message.contains("root: BlockNo(2050)"),
            "slot" => message.contains("Heartbeat {") && message.contains("doorbell 6"),
            "lock" => message.contains("Lock {") && message.contains("kind: Directory"),
            "block" => message.contains("Group {"),
            "journal" => message.contains("slot 0 has no journal"),
            other => panic!("a new example: {other}; say here what it must show"),
        };
        assert!(is_shown, "{words:?}: {message}");
        ran += 1;
    }
    assert_eq!(ran, 5);
}
