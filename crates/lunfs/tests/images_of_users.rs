//! Users modify their images and directories while root works on them. Root must access only the
//! files that it specified.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::{PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;

use lunfs_harness::images::{assert_volume_empty, import, read, setup, shell};
use lunfs_harness::{Fixture, json, run_ok, stderr_of};
use lunfs_needs::test_needs;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

const ALICE: u32 = 61_234;

/// Returns a `PATH` with a qemu-img wrapper that runs `before` ahead of each copy.
fn with_qemu_img(fixture: &Fixture, before: &str) -> String {
    let bin = fixture.0.join("bin");
    fs::create_dir_all(&bin).expect("a directory");
    let real = std::env::var("PATH").expect("a path");
    let script = format!(
        "#!/bin/sh\nPATH='{real}'\ncd '{}'\nif [ \"$1 $2\" = 'convert -p' ]; then\n{before}\nfi\n\
         exec qemu-img \"$@\"\n",
        fixture.0.display()
    );
    fs::write(bin.join("qemu-img"), script).expect("a program");
    let mode = fs::Permissions::from_mode(0o755);
    fs::set_permissions(bin.join("qemu-img"), mode).expect("it can run");
    format!("{}:{real}", bin.display())
}

/// Regression: a guest wrote a qcow2 header to its disk and obtained the named backing file.
#[test_needs(fuse, qemu)]
fn a_guest_cannot_have_the_disks_of_others_copied() {
    let (fixture, _a) = setup("users-guest");
    run_ok(&fixture, &["disk", "create", "a/alice", "--size", "8M"]);
    shell(
        &fixture,
        "cp image.raw a/bob.raw; truncate -s 8M a/plain a/known.raw
         qemu-img create -q -u -f qcow2 -b bob.raw -F raw evil 8M
         dd if=evil of=a/alice conv=notrunc status=none",
    );
    // A guest writes to a plain file through an export.
    run_ok(&fixture, &["export", "nbd", "a/plain", "--socket", "plain.sock"]);
    shell(
        &fixture,
        "qemu-io -f raw -c \"write -s evil 0 $(stat -c %s evil)\" \
         \"nbd+unix:///?socket=$PWD/plain.sock\" > said; ! grep -i error said",
    );
    run_ok(&fixture, &["unexport", "plain.sock"]);
    shell(&fixture, "dd if=evil of=a/known.raw conv=notrunc status=none");
    for disk in ["a/alice", "a/plain"] {
        run_ok(&fixture, &["disk", "create", "a/new", "--from", disk]);
        assert!(
            read(&fixture, "a/new") == read(&fixture, disk),
            "{disk} is raw, whatever is on it"
        );
        run_ok(&fixture, &["disk", "delete", "a/new"]);
    }
    // A file that was written through the mount may be raw, unless its name says otherwise.
    crate::lines::ok(&fixture, "cp a/known.raw a/known.img");
    assert!(
        fixture.refused(&["disk", "create", "a/new", "--from", "a/known.img"]).contains("guest")
    );
    let message = fixture.refused(&["disk", "create", "a/new", "--from", "a/known.raw"]);
    assert!(
        message.contains("a guest can write") && message.contains("--from-format raw"),
        "{message}"
    );
}

/// A directory on tmpfs, where a store to a mapped page updates no timestamp.
struct InMemory(PathBuf);

impl Drop for InMemory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Replaces the contents of an image when QEMU starts to copy it, without changing its times.
const OWNER: &str = "
import mmap, os
os.mkfifo('go'); os.mkfifo('done')
evil, image = open('evil', 'rb').read(), open('image', 'r+b')
mapped = mmap.mmap(image.fileno(), 0)
mapped[:] = mapped[:]
print(flush=True)
open('go').read()
mapped[:] = evil[:len(mapped)].ljust(len(mapped), bytes(1))
open('done', 'w').write('x\\n')
open('go').read()
";

/// Regression: the image was harmless when checked, and named a local file when QEMU opened it.
#[test_needs(fuse, python, qemu)]
fn undetected_header_change_leaks_no_file() {
    let (fixture, _a) = setup("users-mapped");
    let dir = InMemory(format!("/dev/shm/lunfs-mapped-{}", std::process::id()).into());
    fs::create_dir_all(&dir.0).expect("a directory in memory");
    let here = dir.0.display();
    for (format, evil) in [
        ("qcow2", "qemu-img create -q -f qcow2 -o data_file=$PWD/secret,data_file_raw=on evil 8M"),
        (
            "vmdk",
            "python3 - <<'END'\nimport os\n\
             b = bytearray(open('image', 'rb').read())\nb[12:20] = bytes(8)\n\
             text = '# Disk DescriptorFile\\nversion=1\\nCID=1\\nparentCID=ffffffff\\n'\n\
             text += 'createType=\"monolithicFlat\"\\n'\n\
             text += 'RW 16384 FLAT \"%s/secret\" 0\\n' % os.getcwd()\n\
             b[512:10752] = text.encode().ljust(10240, b'\\0')\nopen('evil', 'wb').write(b)\nEND",
        ),
    ] {
        shell(
            &fixture,
            &format!(
                "rm -f {here}/*; cp image.raw given; cd {here}
                 qemu-img create -q -f {format} image 8M
                 {evil}
                 cp $OLDPWD/given secret
                 qemu-img compare -q -f {format} -F raw evil secret"
            ),
        );
        // A store to an already dirty page causes no page fault.
        let mut owner = Command::new("python3")
            .args(["-c", OWNER])
            .current_dir(&dir.0)
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3 starts");
        let mut ready = [0];
        owner.stdout.as_mut().expect("piped").read_exact(&mut ready).expect("it is mapped");
        let path = with_qemu_img(&fixture, &format!("echo > {here}/go; read x < {here}/done"));
        let image = format!("{here}/image");
        let mut import = fixture.command(&["disk", "create", "a/d", "--from", &image]);
        let output = import.env("PATH", path).output().expect("lunfs starts");
        owner.kill().and_then(|()| owner.wait()).expect("exits");
        if output.status.success() {
            let disk = read(&fixture, "a/d");
            assert!(disk.iter().all(|byte| *byte == 0), "{format}: a file that it did not name");
            run_ok(&fixture, &["disk", "delete", "a/d"]);
        }
        assert_volume_empty(&fixture);
    }
}

fn is_precious(victim: &[u8]) -> bool {
    b"precious\n".repeat(victim.len().div_ceil(9)).starts_with(victim)
}

/// Regression: root overwrote one of its own files with the image.
#[test_needs(fuse, qemu)]
fn replacing_the_partial_disk_does_not_redirect_writes() {
    let (fixture, _a) = setup("users-create");
    shell(&fixture, "yes precious | head -c 9M > victim; chmod 600 victim; mkdir a/alice");
    lchown(fixture.0.join("a/alice"), Some(ALICE), Some(ALICE)).expect("owned by the user");
    let path = with_qemu_img(
        &fixture,
        "mv a/alice/x.raw.partial a/alice/old && ln -s ../../victim a/alice/x.raw.partial",
    );
    let mut create = fixture.command(&["disk", "create", "a/alice/x.raw", "--from", "image.raw"]);
    let output = create.env("PATH", path).output().expect("lunfs starts");
    assert!(output.status.success(), "{}", stderr_of(&output));
    assert!(is_precious(&read(&fixture, "victim")));
    assert!(read(&fixture, "a/alice/x.raw") == read(&fixture, "image.raw"));
}

/// Replaces `new.img` with a symlink once it has been opened or created `after` times.
fn exchange(dir: &Path, after: usize) -> thread::JoinHandle<()> {
    let watch = inotify::init(CreateFlags::CLOEXEC).expect("inotify");
    inotify::add_watch(&watch, dir, WatchFlags::OPEN | WatchFlags::DELETE).expect("a watch");
    let dir = dir.to_owned();
    thread::spawn(move || {
        let mut buffer = [const { std::mem::MaybeUninit::uninit() }; 4096];
        let mut events = inotify::Reader::new(&watch, &mut buffer);
        let mut opened = 0;
        while let Ok(event) = events.next() {
            let name = event.file_name().map(|name| name.to_bytes().to_owned());
            if event.events().contains(ReadFlags::DELETE) {
                return;
            }
            opened += usize::from(name.as_deref() == Some(b"new.img"));
            if opened == after {
                fs::rename(dir.join("new.img"), dir.join("old.img")).expect("exists");
                symlink("../victim", dir.join("new.img")).expect("a link");
                opened += 1;
            }
        }
    })
}

/// Regression: the name was replaced between the check and the write.
#[test_needs(fuse)]
fn format_writes_only_the_checked_file() {
    let fixture = Fixture::new("users-format");
    let dir = fixture.0.join("alice");
    shell(&fixture, "yes precious | head -c 64M > victim");
    for (after, is_there) in (1..8).flat_map(|after| [(after, true), (after, false)]) {
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir(&dir).expect("a directory");
        if is_there {
            shell(&fixture, "truncate -s 64M alice/new.img");
        }
        let stop = dir.join("stop");
        fs::write(&stop, "").expect("a file");
        let alice = exchange(&dir, after);
        fixture.lunfs(&["format", "--size", "64M", "--slots", "64", "alice/new.img"]);
        fs::remove_file(stop).expect("exists");
        alice.join().expect("exits");
        let victim = read(&fixture, "victim");
        let is_whole = is_precious(&victim) && victim.len() == 64 << 20;
        assert!(is_whole, "exchanged at opening {after}");
    }
}

/// Regression: root followed such symlinks, leaking its files or changing other users' disks.
#[test_needs(fuse, qemu)]
fn user_symlinks_are_followed_only_to_their_own_files() {
    let (fixture, _a) = setup("users-links");
    run_ok(&fixture, &["disk", "create", "a/bob", "--size", "1M"]);
    shell(
        &fixture,
        "mkdir alice a/alice; cp image.raw secret; chmod 600 secret; cp image.raw alice/own
         ln -s ../secret alice/link; ln -s own alice/own-link; ln -s ../bob a/alice/link
         ln -s ../volume.img alice/volume",
    );
    for path in
        ["alice", "alice/own", "alice/link", "alice/own-link", "a/alice/link", "alice/volume"]
    {
        lchown(fixture.0.join(path), Some(ALICE), Some(ALICE)).expect("owned by the user");
    }
    let serial = json(&fixture, &["disk", "serial", "a/bob"]);
    for command in [
        &["disk", "create", "a/d", "--from", "alice/link"][..],
        &["disk", "serial", "a/alice/link", "other"],
        &["disk", "serial", "a/alice/link", "--new"],
        &["resignature", "alice/volume"],
    ] {
        let message = fixture.refused(command);
        assert!(message.contains(&format!("a symbolic link that user {ALICE} made")), "{message}");
    }
    let repaired = fixture.lunfs(&["check", "--repair", "alice/volume"]);
    assert!(stderr_of(&repaired).contains("a symbolic link that user"), "{}", stderr_of(&repaired));
    assert_eq!(json(&fixture, &["disk", "serial", "a/bob"]), serial);
    run_ok(&fixture, &["disk", "delete", "a/bob"]);
    shell(&fixture, "rm -r a/alice");
    assert!(
        import(&fixture, "alice/own-link", &[]).expect("owned by the user")
            == read(&fixture, "image.raw")
    );
}
