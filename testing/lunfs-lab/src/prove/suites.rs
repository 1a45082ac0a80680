//! `posix`, `fsx` and `holetest`: standard file system test suites, run on a mount.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_harness::LoopDevice;
use xtask::{shell, tools};

use super::world::World;
use super::{Measurement, Params};

/// pjdfstest settings: the optional features that Linux has, and two users that exist everywhere.
const POSIX: &str = r#"
[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}
[settings]
naptime = 0.01
allow_remount = false
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
"#;

/// Name and operation weights of each fsx run. All kinds of I/O must be coherent.
const FSX: &[(&str, &str)] = &[
    ("read and written", "mapread = 0.0\nmapwrite = 0.0"),
    ("mapped", "mapread = 5.0\nmapwrite = 5.0\ninvalidate = 1.0"),
];
const FSX_ALSO: &str = "close_open = 0.5\nfsync = 0.5\nposix_fallocate = 1.0\npunch_hole = 1.0\n\
                        sendfile = 1.0\ncopy_file_range = 1.0\n";
/// Operations of fsx on each file.
const OPERATIONS: u64 = 100_000;
const OPERATIONS_OF_SLICE: u64 = 2000;
/// The default of `--rounds` for `holetest`.
pub const HOLETEST_ROUNDS: u32 = 20;

/// Runs pjdfstest.
pub fn posix(params: &Params) -> Result<Measurement> {
    let program = tools::crate_binary("pjdfstest")?;
    let mut world = World::new("posix", params.is_slice)?;
    world.format_image("1G")?;
    let host = world.mount("a")?;
    let settings = world.path("settings.toml");
    fs::write(&settings, POSIX)?;
    let mut suite = shell::command(program, ["--configuration-file"]);
    suite.arg(&settings).arg("--path").arg(&host.point).env("NO_COLOR", "1");
    println!("$ {}", shell::line(&suite));
    let output = suite.output().context("cannot start pjdfstest")?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let failed = text.lines().skip_while(|line| !line.ends_with("FAILED"));
    failed.for_each(|line| println!("{line}"));
    let summary = text.lines().rev().find(|line| line.starts_with("Summary"));
    let measured = summary.context("no summary")?.trim_start_matches("Summary: ").into();
    world.unmount(host)?;
    world.check()?;
    world.done();
    Ok(Measurement { measured, bound: "0 failed".into(), passed: output.status.success() })
}

/// Runs fsx with reads and writes, with mappings as well, and with direct I/O through a loop
/// device.
pub fn fsx(params: &Params) -> Result<Measurement> {
    let program = tools::crate_binary("fsx")?;
    let operations = if params.is_slice { OPERATIONS_OF_SLICE } else { OPERATIONS };
    let rounds = params.rounds.unwrap_or(1);
    let mut world = World::new("fsx", params.is_slice)?;
    world.format_image("1G")?;
    let host = world.mount("a")?;
    let run = |what: &str, settings: &str, file: &Path, seed: u64| -> Result<()> {
        let path = world.path("settings.toml");
        fs::write(&path, settings)?;
        println!("fsx, {what}:");
        let mut fsx = shell::command(&program, ["-N", &operations.to_string()]);
        fsx.args(["-S", &seed.to_string(), "-P"]).arg(world.path("logs")).arg("-f").arg(path);
        shell::run(fsx.arg(file))
    };
    for round in 0..rounds {
        let seed = params.seed.wrapping_add(round.into()) & u64::from(u32::MAX);
        for (what, weights) in FSX {
            let settings = format!("flen = 1048576\n[weights]\n{weights}\n{FSX_ALSO}");
            run(what, &settings, &host.point.join(what.replace(' ', "-")), seed)?;
        }
        let backing = host.point.join("direct");
        File::create(&backing)?.set_len(1 << 20)?;
        let device = LoopDevice::over(&backing)?;
        let settings = "blockmode = true\n[opsize]\nalign = 4096\n[weights]\ntruncate = 0.0\n";
        run("direct", settings, device.path(), seed)?;
    }
    world.unmount(host)?;
    world.check()?;
    world.done();
    let files = u64::from(rounds) * (FSX.len() as u64 + 1);
    Ok(Measurement {
        measured: format!("{} operations on {files} files", files * operations),
        bound: "each read returns the latest data".into(),
        passed: files > 0,
    })
}

/// Several processes concurrently fill disjoint bytes of each page of a sparse file, through shared
/// mappings or `pwrite`. Another writes every fourth page with direct I/O. Prints the number of
/// wrong pages.
const HOLETEST: &str = "
import mmap, os, struct, sys
PAGE, PAGES, WRITERS = 4096, 256, 6
mark = lambda writer, page: struct.pack('<II', writer + 1, page)
is_direct = lambda page: page % 4 == 3
path = sys.argv[1]
with open(path, 'wb') as file:
    file.truncate(2 * PAGES * PAGE)

def fill(writer, wait):
    if writer == WRITERS:
        wait()
        file, whole = os.open(path, os.O_RDWR | os.O_DIRECT), mmap.mmap(-1, PAGE)
        for page in filter(is_direct, range(PAGES)):
            whole[:] = bytes([page]) * PAGE
            assert os.pwritev(file, [whole], page * PAGE) == PAGE
        return
    file = os.open(path, os.O_RDWR)
    mapping = mmap.mmap(file, 2 * PAGES * PAGE) if writer % 2 == 0 else None
    wait()
    for step in range(PAGES):
        page = (step * (2 * writer + 3) + writer * 31) % PAGES
        at = page * PAGE + writer * 8
        if is_direct(page):
            continue
        elif mapping:
            mapping[at:at + 8] = mark(writer, page)
        else:
            assert os.pwrite(file, mark(writer, page), at) == 8

(are_ready, ready), (begin, begun) = os.pipe(), os.pipe()
writers = []
for writer in range(WRITERS + 1):
    child = os.fork()
    if child == 0:
        os.close(begun)
        fill(writer, lambda: (os.write(ready, b'.'), os.read(begin, 1)))
        os._exit(0)
    writers.append(child)
for _ in writers:
    os.read(are_ready, 1)
os.close(begun)
assert all(os.waitpid(writer, 0)[1] == 0 for writer in writers)
marks = lambda page: b''.join(mark(writer, page) for writer in range(WRITERS))
with open(path, 'rb') as file:
    whole = lambda p: bytes([p]) * PAGE if is_direct(p) else marks(p).ljust(PAGE, b'\\0')
    print(sum(file.read(PAGE) != whole(page) for page in range(PAGES)))
";

/// Runs holetest in a few files, one after the other.
pub fn holetest(params: &Params) -> Result<Measurement> {
    let rounds = params.rounds.unwrap_or(if params.is_slice { 3 } else { HOLETEST_ROUNDS });
    let mut world = World::new("holetest", params.is_slice)?;
    world.format_image("1G")?;
    let host = world.mount("a")?;
    let mut bad_pages = 0;
    for round in 0..rounds {
        let mut test = shell::command("python3", ["-c", HOLETEST]);
        let text = shell::output(test.arg(host.point.join(format!("sparse-{round}"))))?;
        bad_pages += text.trim().parse::<u64>().context("holetest printed no number")?;
    }
    world.unmount(host)?;
    world.check()?;
    if bad_pages == 0 {
        world.done();
    }
    Ok(Measurement {
        measured: format!("{bad_pages} pages of {rounds} files lack bytes"),
        bound: "0".into(),
        passed: bad_pages == 0 && rounds > 0,
    })
}
