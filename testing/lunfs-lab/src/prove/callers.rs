//! `callers`: malformed input on a mount's sockets must not harm it.
//!
//! Concurrent clients send control and NBD requests with changed, truncated or repeated bytes and
//! boundary values. The daemon must keep replying within a time bound, stay within a memory bound,
//! write files, unmount cleanly and leave an undamaged volume.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use lunfs_harness::nbd;
use xtask::shell;

use super::world::{Host, World};
use super::writer::Rng;
use super::{Measurement, Params, TIMEOUT, format_duration};

/// Concurrent connections per socket.
const CALLERS: u64 = 4;
/// Length of a round. The default run takes ten minutes.
const ROUND: Duration = Duration::from_secs(10);
/// The default of `--rounds`.
pub const ROUNDS: u32 = 60;
/// Planned latency of a valid request under this load.
const REPLY_PLANNED: Duration = Duration::from_secs(10);
/// How long a client waits for a reply, which may never come.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(200);
/// Limit of the daemon's resident memory, in KiB.
const MEMORY_MAX: u64 = 1 << 20;

/// Seed requests. None unmounts, removes the export or creates one at an arbitrary socket path,
/// because the daemon would carry that out.
const REQUESTS: &[&str] = &[
    r#"{"op":"info"}"#,
    r#"{"op":"hosts"}"#,
    r#"{"op":"locks","path":"dir/file"}"#,
    r#"{"op":"counters"}"#,
    r#"{"op":"sync"}"#,
    r#"{"op":"exports"}"#,
    r#"{"op":"disk","path":"disk"}"#,
    r#"{"op":"disks","path":"","after":0}"#,
    r#"{"op":"create_disk","path":"dir/d7","size":1048576}"#,
    r#"{"op":"resize_disk","path":"dir/d7","size":18446744073709551615}"#,
    r#"{"op":"delete_disk","path":"dir/d7"}"#,
    r#"{"op":"clone_disk","source":"disk","snapshot":"s1","path":"dir/d8"}"#,
    r#"{"op":"clone_disk","source":"disk","path":"dir/d7"}"#,
    r#"{"op":"create_snapshots","all":[{"path":"disk","name":"s1"}]}"#,
    r#"{"op":"create_snapshots","all":[{"path":"disk","name":"s2"},{"path":"disk","name":"s2"}]}"#,
    r#"{"op":"rollback","path":"disk","name":"s1"}"#,
    r#"{"op":"delete_snapshot","path":"disk","name":"s1"}"#,
    r#"{"op":"unexport","path":"disk"}"#,
    r#"{"op":"range_locks","path":"dir/file"}"#,
    r#"{"op":"adopt_disk","path":"dir/file"}"#,
    r#"{"op":"changes","since_path":"disk","since":"s1","path":"disk","from":0}"#,
    r#"{"op":"map","path":"disk","snapshot":"s1","from":1048576}"#,
];

/// The client side of an NBD handshake.
const HANDSHAKE: &[u8] = b"\0\0\0\x03IHAVEOPT\0\0\0\x07\0\0\0\x06\0\0\0\0\0\0";

/// Sends malformed requests to one mount and monitors its health.
pub fn run(params: &Params) -> Result<Measurement> {
    let rounds = params.rounds.unwrap_or(if params.is_slice { 1 } else { ROUNDS });
    let mut world = World::new("callers", params.is_slice)?;
    world.format_image("1G")?;
    let host = world.mount("a")?;
    let exported = prepare(&world, &host)?;
    let control = control_socket(&host)?;

    let (stop, sent) = (AtomicBool::new(false), AtomicU64::new(0));
    let mut slowest = Duration::ZERO;
    let health = std::thread::scope(|scope| {
        for number in 0..CALLERS {
            let seed = params.seed.wrapping_mul(31) + 2 * number + 1;
            let (stop, sent, control, exported) = (&stop, &sent, &control, &exported);
            let run_client =
                move |socket: &Path, mut rng: Rng, generate: fn(&mut Rng) -> Vec<u8>| {
                    while !stop.load(Ordering::Relaxed) {
                        send(socket, &generate(&mut rng));
                        sent.fetch_add(1, Ordering::Relaxed);
                    }
                };
            scope.spawn(move || run_client(control, Rng(seed), request));
            scope.spawn(move || run_client(exported, Rng(seed + 1), client));
        }
        let health = (0..rounds).try_for_each(|_| {
            std::thread::sleep(ROUND);
            slowest = slowest.max(check_health(&world, &host)?);
            anyhow::Ok(())
        });
        stop.store(true, Ordering::Relaxed);
        health
    });
    health?;
    shell::run(world.lunfs(["unexport", "--force"]).arg(&exported))?;
    world.unmount(host)?;
    for log in fs::read_dir(world.path("logs"))? {
        let text = fs::read_to_string(log?.path())?;
        let damage = text.lines().find(|line| line.contains("run `lunfs check`"));
        ensure!(damage.is_none(), "the log reports damage: {damage:?}");
    }
    world.check()?;
    world.done();
    let (sent, slowest) = (sent.into_inner(), format_duration(slowest, REPLY_PLANNED));
    Ok(Measurement {
        measured: format!("{sent} callers, slowest valid request {slowest}"),
        bound: "the daemon stays responsive, the volume is clean".into(),
        passed: sent > 0,
    })
}

/// Creates a file and a disk with a snapshot, exports the file and returns the socket.
fn prepare(world: &World, host: &Host) -> Result<PathBuf> {
    fs::create_dir(host.point.join("dir"))?;
    let file = host.point.join("dir/file");
    fs::File::create(&file)?.set_len(64 << 20)?;
    let disk = host.point.join("disk");
    shell::run(world.lunfs(["disk", "create", "--size", "16M"]).arg(&disk))?;
    shell::run(world.lunfs(["snapshot", "create"]).arg(format!("{}@s1", disk.display())))?;
    let socket = world.path("file.sock");
    shell::run(world.lunfs(["export", "nbd"]).arg(&file).arg("--socket").arg(&socket))?;
    Ok(socket)
}

fn control_socket(host: &Host) -> Result<PathBuf> {
    use std::os::unix::fs::MetadataExt as _;
    let device = fs::metadata(&host.point)?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    Ok(format!("/run/lunfs/{major}-{minor}.sock").into())
}

/// Connects, sends `bytes` and drains the reply. The daemon may disconnect at any time.
fn send(socket: &Path, bytes: &[u8]) {
    let Ok(mut stream) = UnixStream::connect(socket) else { return };
    let is_set = stream.set_read_timeout(Some(CLIENT_TIMEOUT)).is_ok()
        && stream.set_write_timeout(Some(CLIENT_TIMEOUT)).is_ok();
    if !is_set || stream.write_all(bytes).is_err() {
        return;
    }
    let mut reply = [0; 4096];
    while stream.read(&mut reply).is_ok_and(|count| count > 0) {}
}

/// Checks that the mount serves a valid request and a write within its memory limit.
fn check_health(world: &World, host: &Host) -> Result<Duration> {
    let started = Instant::now();
    let info = world.json(["info"], &host.point)?;
    let took = started.elapsed();
    if !info["stopped"].is_null() || took > TIMEOUT {
        bail!("info after {} ms: {info}", took.as_millis());
    }
    fs::write(host.point.join("alive"), b"yes")?;
    let daemon = host.daemon().context("the daemon is gone")?.as_raw_nonzero();
    let status = fs::read_to_string(format!("/proc/{daemon}/status"))?;
    let memory = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let memory: u64 = memory.context("no VmRSS")?.trim().trim_end_matches(" kB").parse()?;
    if memory > MEMORY_MAX {
        bail!("the daemon has {memory} KiB of memory, {MEMORY_MAX} are allowed");
    }
    Ok(took)
}

/// A line for the control socket.
fn request(rng: &mut Rng) -> Vec<u8> {
    let mut line = pick(REQUESTS, rng).as_bytes().to_vec();
    mutate(&mut line, rng);
    line.push(b'\n');
    line
}

/// The byte stream of an NBD client, usually with a valid handshake.
fn client(rng: &mut Rng) -> Vec<u8> {
    let mut bytes = HANDSHAKE.to_vec();
    if rng.below(4) == 0 {
        mutate(&mut bytes, rng);
    }
    for _ in 0..rng.below(24) {
        let flags = if rng.below(4) == 0 { rng.below(1 << 16) } else { 0 };
        let (kind, cookie) = (rng.below(9) as u16, rng.below(u64::MAX));
        let (at, len) = (number(rng, 64 << 20), number(rng, 1 << 16));
        bytes.extend(nbd::header(kind, flags as u16, cookie, at, len as u32));
        if kind == nbd::WRITE {
            // A short payload simulates a client that disconnects.
            bytes.extend(rng.bytes(len.min(1 << 16)));
        }
    }
    if rng.below(8) == 0 {
        mutate(&mut bytes, rng);
    }
    bytes
}

/// Usually a value below `limit`, sometimes a boundary value.
fn number(rng: &mut Rng, limit: u64) -> u64 {
    match rng.below(16) {
        0 => u64::MAX - rng.below(8),
        1 => limit.wrapping_sub(rng.below(8)),
        2 => u64::from(u32::MAX) - rng.below(8),
        _ => rng.below(limit),
    }
}

/// Applies a few random changes, deletions or repetitions.
fn mutate(bytes: &mut Vec<u8>, rng: &mut Rng) {
    for _ in 0..rng.below(5) {
        let len = bytes.len() as u64;
        if len < 2 {
            return;
        }
        let [one, other] = [rng.below(len), rng.below(len)].map(|at| at as usize);
        let (from, to) = (one.min(other), one.max(other));
        match rng.below(5) {
            0 | 1 => bytes[one] = rng.below(256) as u8,
            2 => bytes.truncate(to),
            3 => drop(bytes.drain(from..to)),
            _ => {
                let part = bytes[from..to].to_vec();
                let times = 1 + rng.below(64) as usize;
                bytes.splice(from..from, part.repeat(times));
            }
        }
    }
}

fn pick<'a>(list: &[&'a str], rng: &mut Rng) -> &'a str {
    list[rng.below(list.len() as u64) as usize]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The scenario would test nothing if every handshake were rejected.
    #[test]
    fn the_handshake_is_valid() {
        let (flags, rest) = HANDSHAKE.split_at(4);
        assert_eq!(flags, [0, 0, 0, 3]);
        let (magic, rest) = rest.split_at(8);
        assert_eq!(magic, b"IHAVEOPT");
        let (option, rest) = rest.split_at(4);
        assert_eq!(option, [0, 0, 0, 7], "NBD_OPT_GO");
        let (len, data) = rest.split_at(4);
        assert_eq!(len, (data.len() as u32).to_be_bytes());
    }
}
