//! Importing local and remote images.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::process::{Child, Command, Output, Stdio};

use lunfs_harness::images::{MIB, assert_volume_empty, data, qemu_img, read, setup, shell};
use lunfs_harness::{Fixture, Host, json, run_ok, stderr_of, wait_until, web};
use lunfs_needs::test_needs;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

#[test_needs(fuse, qemu)]
fn an_image_becomes_a_disk() {
    let (fixture, _a) = setup("import");
    let raw = read(&fixture, "image.raw");
    for format in ["raw", "qcow2", "vmdk", "vhdx", "vdi"] {
        let image = format!("image.{format}");
        if format != "raw" {
            qemu_img(&fixture, &["convert", "-f", "raw", "-O", format, "image.raw", &image]);
        }
        let disk = format!("a/{format}");
        let made = json(&fixture, &["disk", "create", &disk, "--from", &image]);
        let info = json(&fixture, &["disk", "info", &disk]);
        assert!(made.as_object().expect("an object").iter().all(|(key, it)| info[key] == *it));
        assert_eq!((&made["size"], &made["allocated"]), (&(8 * MIB).into(), &MIB.into()));
        assert!(read(&fixture, &disk) == raw, "{format}");
    }
    let longer = ["--size", "16M", "--provision", "thick", "--from-format", "raw"];
    let arguments = [&["disk", "create", "a/longer", "--from", "image.raw"][..], &longer].concat();
    let made = json(&fixture, &arguments);
    assert_eq!(made["size"], 16 * MIB);
    assert!(made["allocated"].as_u64() >= Some(16 * MIB), "{made}");
    let longer = read(&fixture, "a/longer");
    assert!(longer[..8 << 20] == raw && longer[8 << 20..].iter().all(|byte| *byte == 0));
}

/// A disk need not end on a block boundary. A partial sector means truncation, unless the user
/// declares the image raw.
#[test_needs(fuse, qemu)]
fn an_image_of_any_number_of_sectors_becomes_a_disk() {
    let (fixture, _a) = setup("import-odd");
    let odd = &data()[..1_000_001];
    fs::write(fixture.0.join("odd.raw"), odd).expect("an image");
    let message = fixture.refused(&["disk", "create", "a/d", "--from", "odd.raw"]);
    assert!(
        message.contains("whole sectors") && message.contains("--from-format raw"),
        "{message}"
    );
    let raw = ["--from-format", "raw"];
    let made =
        json(&fixture, &[&["disk", "create", "a/d", "--from", "odd.raw"], &raw[..]].concat());
    assert_eq!(made["size"], 1_000_448);
    let disk = read(&fixture, "a/d");
    assert!(disk.len() == 1_000_448 && disk.starts_with(odd));
}

#[test_needs(fuse, qemu)]
fn backing_chain_is_flattened() {
    let (fixture, _a) = setup("import-chain");
    qemu_img(&fixture, &["create", "-f", "qcow2", "-b", "image.raw", "-F", "raw", "top.qcow2"]);
    let mut write = Command::new("qemu-io");
    write.args(["-c", "write -P 7 4M 64k", "top.qcow2"]).current_dir(&fixture.0);
    let wrote = write.output().expect("qemu-io starts");
    assert!(wrote.status.success(), "{}", stderr_of(&wrote));
    run_ok(&fixture, &["disk", "create", "a/d", "--from", "top.qcow2"]);
    let mut expected = read(&fixture, "image.raw");
    expected[4 << 20..][..64 << 10].fill(7);
    assert!(read(&fixture, "a/d") == expected);

    fs::remove_file(fixture.0.join("image.raw")).expect("its base is gone");
    let message = fixture.refused(&["disk", "create", "a/e", "--from", "top.qcow2"]);
    assert!(message.contains("image.raw") && message.contains("nothing was done"), "{message}");
}

#[test_needs(fuse, qemu)]
fn invalid_imports_are_refused() {
    let (fixture, _a) = setup("import-refused");
    qemu_img(&fixture, &["convert", "-f", "raw", "-O", "qcow2", "image.raw", "image.qcow2"]);
    let import =
        |more: &[&str]| fixture.refused(&[&["disk", "create", "a/d", "--from"], more].concat());
    let message = import(&["image.raw", "--size", "1M"]);
    assert!(
        message.contains("the image has 8 MiB, more than 1 MiB; nothing was done"),
        "{message}"
    );
    assert!(import(&["no.img"]).contains("cannot find no.img"));
    let message = import(&["image.qcow2", "--from-format", "vmdk"]);
    assert!(message.contains("cannot read ") && message.contains("nothing was done"), "{message}");
    let output = Command::new(env!("CARGO_BIN_EXE_lunfs"))
        .args(["disk", "create", "a/d", "--from", "image.raw"])
        .current_dir(&fixture.0)
        .env("PATH", &fixture.0)
        .output()
        .expect("lunfs starts");
    assert!(
        stderr_of(&output).contains("qemu-img is not installed (Debian"),
        "{}",
        stderr_of(&output)
    );
    assert_volume_empty(&fixture);
}

/// The copy would be inconsistent, since the VM writes during it.
#[test_needs(fuse, qemu)]
fn image_in_use_is_refused() {
    let (fixture, _a) = setup("import-busy");
    qemu_img(&fixture, &["convert", "-f", "raw", "-O", "qcow2", "image.raw", "image.qcow2"]);
    for format in ["raw", "qcow2"] {
        let image = format!("image.{format}");
        let socket = fixture.0.join(format!("{format}.sock"));
        let mut vm = Command::new("qemu-nbd")
            .args(["--persistent", "-f", format, &image, "--socket"])
            .arg(&socket)
            .current_dir(&fixture.0)
            .spawn()
            .expect("qemu-nbd starts");
        wait_until("its socket", || socket.exists());
        let message = fixture.refused(&["disk", "create", "a/d", "--from", &image]);
        vm.kill().and_then(|()| vm.wait()).expect("it ends");
        assert!(message.contains("Is another process using the image"), "{message}");
        assert!(message.ends_with("Stop the VM that uses the image, or import a copy of it"));
        assert_volume_empty(&fixture);
    }
}

/// A mounted volume and a web server for the test's directory.
fn setup_with_server(test: &str) -> (Fixture, Host, SocketAddr) {
    let (fixture, host) = setup(test);
    let server = web::serve(&fixture.0);
    (fixture, host, server)
}

/// Creates `based.qcow2` and returns the absolute path of its backing file.
fn create_overlay(fixture: &Fixture) -> String {
    let secret = fixture.0.join("image.raw").to_str().expect("UTF-8").to_owned();
    qemu_img(fixture, &["create", "-f", "qcow2", "-b", &secret, "-F", "raw", "based.qcow2"]);
    secret
}

#[test_needs(fuse, qemu, nbdkit)]
fn image_is_imported_over_http() {
    let (fixture, _a, server) = setup_with_server("import-web");
    for format in ["raw", "qcow2", "vmdk"] {
        let image = format!("image.{format}");
        if format != "raw" {
            qemu_img(&fixture, &["convert", "-f", "raw", "-O", format, "image.raw", &image]);
        }
        let (disk, url) = (format!("a/{format}"), format!("http://{server}/{image}"));
        let made = json(&fixture, &["disk", "create", &disk, "--from", &url]);
        assert_eq!((&made["size"], &made["allocated"]), (&(8 * MIB).into(), &MIB.into()));
        assert!(read(&fixture, &disk) == read(&fixture, "image.raw"), "{format}");
    }
}

#[test_needs(fuse, packers, qemu, nbdkit)]
fn packed_image_is_imported_over_http() {
    let (fixture, _a, server) = setup_with_server("import-web-packed");
    let packed =
        Command::new("xz").args(["-0", "-k", "image.raw"]).current_dir(&fixture.0).status();
    assert!(packed.expect("xz starts").success());
    let url = format!("http://{server}/image.raw.xz?token=a.b");
    run_ok(&fixture, &["disk", "create", "a/d", "--from", &url]);
    assert!(read(&fixture, "a/d") == read(&fixture, "image.raw"));
    run_ok(&fixture, &["disk", "delete", "a/d"]);
    fs::write(fixture.0.join("page.qcow2"), "<!DOCTYPE html><p>Log in</p>").expect("a file");
    let url = format!("http://{server}/page.qcow2");
    let message = fixture.refused(&["disk", "create", "a/d", "--from", &url]);
    assert!(message.contains("a web page") && message.contains("nothing was done"), "{message}");
    assert_volume_empty(&fixture);
}

/// The image's author could name any file on this server, which a guest would then read.
#[test_needs(fuse, qemu, nbdkit)]
fn remote_image_cannot_refer_to_local_files() {
    let (fixture, _a, server) = setup_with_server("import-foreign");
    let secret = create_overlay(&fixture);
    let flat = ["convert", "-O", "vmdk", "-o", "subformat=monolithicFlat", "image.raw"];
    qemu_img(&fixture, &[&flat[..], &["flat.vmdk"]].concat());
    // qemu-img names the extent by a relative path: substitute one that resolves locally.
    let flat = fs::read_to_string(fixture.0.join("flat.vmdk")).expect("a text");
    fs::write(fixture.0.join("flat.vmdk"), flat.replace("flat-flat.vmdk", &secret))
        .expect("a write");
    for image in ["based.qcow2", "flat.vmdk"] {
        let url = format!("http://{server}/{image}");
        let message = fixture.refused(&["disk", "create", "a/d", "--from", &url]);
        assert!(message.contains("refers to other files"), "{message}");
        assert!(message.contains("nothing was done"), "{message}");
    }
    assert_volume_empty(&fixture);
}

/// Regression: the server sent a harmless image for the check, and one that names a local file for
/// the copy.
#[test_needs(fuse, qemu, nbdkit)]
fn swapped_remote_image_cannot_refer_to_local_files() {
    let (fixture, _a, server) = setup_with_server("import-changed");
    create_overlay(&fixture);
    qemu_img(&fixture, &["create", "-f", "qcow2", "image.qcow2", "8M"]);
    let (based, image) = (fixture.0.join("based.qcow2"), fixture.0.join("image.qcow2"));
    let change = format!("mv '{}' '{}' 2>&-", based.display(), image.display());
    let path = with_qemu_img(&fixture, &format!("[ \"$1\" = convert ] && {change}"));
    let url = format!("http://{server}/image.qcow2");
    let mut import = fixture.command(&["disk", "create", "a/d", "--from", &url]);
    let output = import.env("PATH", path).output().expect("lunfs starts");
    let message = stderr_of(&output);
    assert!(!based.exists(), "it was asked again: {message}");
    assert!(message.contains("refers to other files"), "{message}");
    assert!(message.contains("the partial copy was deleted"), "{message}");
    assert_volume_empty(&fixture);
}

#[test_needs(fuse, qemu, nbdkit)]
fn failed_download_leaves_nothing() {
    let (fixture, _a, server) = setup_with_server("import-torn");
    let import = |image: &str| {
        let url = format!("http://{server}/{image}");
        let message = fixture.refused(&["disk", "create", "a/d", "--from", &url]);
        assert!(message.contains(&url) && !message.contains("json:"), "{message}");
        message
    };
    let message = import("no.img");
    assert!(message.contains("404") && message.contains("nothing was done"), "{message}");
    fs::write(fixture.0.join("image.raw.xz"), b"packed").expect("a file");
    assert!(import("image.raw.xz").contains("is packed; nothing was done. Unpack it"));
    fs::copy(fixture.0.join("image.raw"), fixture.0.join("torn.raw")).expect("a copy");
    let message = import("torn.raw");
    assert!(
        message.contains("503") && message.contains("the partial copy was deleted"),
        "{message}"
    );
    assert_volume_empty(&fixture);
}

#[test_needs(fuse, qemu, qemu_without_http)]
fn missing_protocol_driver_names_its_package() {
    let (fixture, _a) = setup("import-no-curl");
    let path = std::env::var_os("PATH").expect("a path");
    let tool = std::env::split_paths(&path).map(|dir| dir.join("qemu-img")).find(|it| it.exists());
    let bin = fixture.0.join("bin");
    fs::create_dir(&bin).expect("a directory");
    std::os::unix::fs::symlink(tool.expect("it has run"), bin.join("qemu-img")).expect("a link");
    for (url, package) in [("http://h/i", "nbdkit with its curl plugin"), ("ssh://h/i", "-ssh")] {
        let mut import = Command::new(env!("CARGO_BIN_EXE_lunfs"));
        import.args(["disk", "create", "a/d", "--from", url]).current_dir(&fixture.0);
        let message = stderr_of(&import.env("PATH", &bin).output().expect("lunfs starts"));
        assert!(
            message.contains("nothing was done. Install the qemu-img driver")
                && message.contains(package),
            "{message}"
        );
    }
    assert_volume_empty(&fixture);
}

/// Serves the bytes of a file; returns the server and its URL.
fn serve_nbd(fixture: &Fixture, image: &str) -> (Child, String) {
    let socket = fixture.0.join(format!("{image}.sock"));
    let server = Command::new("qemu-nbd")
        .args(["--persistent", "--read-only", "-f", "raw", image, "--socket"])
        .arg(&socket)
        .current_dir(&fixture.0)
        .spawn()
        .expect("qemu-nbd starts");
    wait_until("its socket", || socket.exists());
    (server, format!("nbd+unix:///?socket={}", socket.display()))
}

/// Regression: the footer was never examined, and the disk was 512 bytes too large.
#[test_needs(fuse, qemu)]
fn tail_of_a_remote_image_is_examined() {
    let (fixture, _a) = setup("import-nbd-end");
    let fixed = "subformat=fixed,force_size=on";
    qemu_img(&fixture, &["convert", "-O", "vpc", "-o", fixed, "image.raw", "fixed"]);
    fs::write(fixture.0.join("page"), "<p>Not found</p>\n".repeat(20_000)).expect("a file");
    let (mut server, url) = serve_nbd(&fixture, "fixed");
    run_ok(&fixture, &["disk", "create", "a/d", "--from", &url]);
    server.kill().and_then(|()| server.wait()).expect("it ends");
    assert!(read(&fixture, "a/d") == read(&fixture, "image.raw"));
    let (mut server, url) = serve_nbd(&fixture, "page");
    let message = fixture.refused(&["disk", "create", "a/e", "--from", &url]);
    server.kill().and_then(|()| server.wait()).expect("it ends");
    assert!(message.contains("a web page") && message.contains("nothing was done"), "{message}");
}

/// Regression: qemu-img pads the last sector, so a truncated image appeared complete.
#[test_needs(fuse, qemu, nbdkit)]
fn incomplete_remote_image_is_refused() {
    let (fixture, _a, server) = setup_with_server("import-web-part");
    fs::write(fixture.0.join("odd.raw"), &data()[..1_000_001]).expect("an image");
    shell(
        &fixture,
        "split -b 3M image.raw d.raw.; cp image.raw disk-1.raw; cp image.raw disk-2.raw",
    );
    let url = |image: &str| format!("http://{server}/{image}?token=a.b");
    for (image, cause) in [("odd.raw", "whole sectors"), ("d.raw.aa", "one part of a split image")]
    {
        let message = fixture.refused(&["disk", "create", "a/d", "--from", &url(image)]);
        assert!(message.contains(cause) && message.contains("nothing was done"), "{message}");
    }
    assert_volume_empty(&fixture);
    run_ok(&fixture, &["disk", "create", "a/d", "--from", &url("disk-1.raw")]);
    let raw = ["--from-format", "raw"];
    run_ok(&fixture, &[&["disk", "create", "a/e", "--from", &url("odd.raw")], &raw[..]].concat());
}

#[test_needs(fuse, qemu)]
fn image_is_imported_over_nbd() {
    let (fixture, _a) = setup("import-nbd");
    let (mut server, url) = serve_nbd(&fixture, "image.raw");
    run_ok(&fixture, &["disk", "create", "a/d", "--from", &url]);
    assert!(read(&fixture, "a/d") == read(&fixture, "image.raw"));
    server.kill().and_then(|()| server.wait()).expect("it ends");
    let message = fixture.refused(&["disk", "create", "a/e", "--from", &url]);
    assert!(message.contains(&url) && message.contains("nothing was done"), "{message}");
}

#[test_needs(fuse, qemu)]
fn an_image_that_does_not_fit_leaves_nothing() {
    let (fixture, _a) = setup("import-full");
    let image = File::create(fixture.0.join("large.raw")).expect("an image");
    (0..300).for_each(|at| image.write_all_at(&data(), at * MIB).expect("a write"));
    let message = fixture.refused(&["disk", "create", "a/d", "--from", "large.raw"]);
    assert!(message.starts_with("lunfs: the image has up to 300 MiB of data, and "), "{message}");
    assert!(message.contains("No space left on device"), "{message}");
    assert!(
        message.contains("it needs up to 300 MiB, ") && message.contains(" were free"),
        "{message}"
    );
    assert!(
        message.contains("the partial copy was deleted, and nothing else changed"),
        "{message}"
    );
    assert_volume_empty(&fixture);
    run_ok(&fixture, &["disk", "create", "a/d", "--from", "image.raw"]);
}

/// Returns a `PATH` with a qemu-img wrapper that runs `before` first.
fn with_qemu_img(fixture: &Fixture, before: &str) -> String {
    let bin = fixture.0.join("bin");
    fs::create_dir_all(&bin).expect("a directory");
    let tool = bin.join("qemu-img");
    let real = std::env::var("PATH").expect("a path");
    let script = format!("#!/bin/sh\nPATH='{real}'\n{before}\nexec qemu-img \"$@\"\n");
    fs::write(&tool, script).expect("a program");
    fs::set_permissions(&tool, fs::Permissions::from_mode(0o755)).expect("it can run");
    format!("{}:{real}", bin.display())
}

/// Starts an import with a qemu-img that hangs, and returns both processes.
fn start_hung_import(fixture: &Fixture) -> (Child, Pid) {
    let pid = fixture.0.join("pid");
    let path = with_qemu_img(
        fixture,
        &format!(
            "[ \"$1 $2\" = 'convert -p' ] || exec qemu-img \"$@\"\n\
             echo $$ > '{0}.new'; mv '{0}.new' '{0}'\nexec sleep 1000",
            pid.display()
        ),
    );
    drop(fs::remove_file(&pid));
    shell(fixture, "qemu-img convert -O qcow2 image.raw hung.qcow2");
    let child = fixture
        .command(&["disk", "create", "a/d", "--from", "hung.qcow2"])
        .env("PATH", path)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("lunfs starts");
    wait_until("the copy", || pid.exists());
    let tool = fs::read_to_string(&pid).expect("a number").trim().parse().ok();
    (child, tool.and_then(Pid::from_raw).expect("a process"))
}

fn signal_and_wait(child: Child, signal: Signal) -> Output {
    kill_process(Pid::from_child(&child), signal).expect("it runs");
    lunfs_harness::finish(child)
}

#[test_needs(fuse, qemu)]
fn an_import_that_is_interrupted_leaves_nothing() {
    let (fixture, _a) = setup("import-signal");
    let (child, tool) = start_hung_import(&fixture);
    let output = signal_and_wait(child, Signal::INT);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr_of(&output).contains("interrupted by a signal; the partial copy was deleted"),
        "{}",
        stderr_of(&output)
    );
    assert!(test_kill_process(tool).is_err(), "qemu-img has ended, too");
    assert_volume_empty(&fixture);
}

#[test_needs(fuse, qemu)]
fn an_import_that_is_killed_leaves_nothing() {
    let (fixture, _a) = setup("import-killed");
    let (child, tool) = start_hung_import(&fixture);
    signal_and_wait(child, Signal::KILL);
    wait_until("the end of qemu-img", || test_kill_process(tool).is_err());
    let message = fixture.refused(&["job", "wait", &id_of_import(&fixture)]);
    assert!(message.contains("its command has ended; the partial copy was deleted"), "{message}");
    assert_volume_empty(&fixture);
}

fn id_of_import(fixture: &Fixture) -> String {
    let job = &json(fixture, &["job", "list", "a"])["jobs"][0];
    assert_eq!(job["kind"], "import");
    job["id"].as_str().expect("an ID").to_owned()
}

/// Half a disk could be cloned, and one that was cut short meanwhile got its name.
#[test_needs(fuse, qemu)]
fn an_import_is_a_job_whose_disk_nobody_can_use() {
    let (fixture, _a) = setup("import-job");
    let _b = fixture.mount("b");
    let (child, tool) = start_hung_import(&fixture);
    let id = id_of_import(&fixture);
    crate::jobs::assert_is_protected(&fixture, &id);
    run_ok(&fixture, &["job", "cancel", &id]);
    let output = lunfs_harness::finish(child);
    assert!(stderr_of(&output).contains("was cancelled"), "{output:?}");
    assert!(test_kill_process(tool).is_err(), "qemu-img has ended, too");
    assert_volume_empty(&fixture);
}

#[test_needs(fuse, qemu)]
fn an_import_follows_its_directory() {
    let (fixture, _a) = setup("import-renamed");
    let _b = fixture.mount("b");
    shell(&fixture, "mkdir a/old; qemu-img convert -O qcow2 image.raw new.qcow2");
    let path = with_qemu_img(&fixture, "[ \"$1 $2\" != 'convert -p' ] || mv b/old b/new");
    let mut import = fixture.command(&["disk", "create", "a/old/d", "--from", "new.qcow2"]);
    let output = import.env("PATH", path).output().expect("lunfs starts");
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    assert!(read(&fixture, "a/new/d") == read(&fixture, "image.raw"));
}
