//! The data path against a byte model, on a LUN whose unwritten blocks hold noise.

mod cases;
mod errors;
mod guards;
mod interruptions;
mod large_maps;
mod pipelining;

use std::ops::Range;
use std::rc::Rc;

use fastrand::Rng;

use crate::support::disks::{BLOCK_SIZE as B, EXTENT as E, MIB, bytes, disk, put, resize};
use crate::support::*;
use FileOp::*;
use futures_util::future::{Either, join, select};
use lunfs_core::env::Env;
use lunfs_core::{Fallocate, FileId, Kind, Result, Seek, SetAttr, Volume, WriteBackLimits};
use lunfs_format::{kind, kind_of};
use lunfs_testkit::Image;

/// An operation on a file. Pairs are start and end offsets.
#[derive(Clone, Copy, Debug, PartialEq)]
enum FileOp {
    Write(u64, u64),
    /// Falls back to a copying write, as an export does.
    Direct(u64, u64),
    Append(u64),
    Resize(u64),
    /// Unlike `Resize`, also frees the blocks beyond an unchanged size.
    ResizeDisk(u64),
    Punch(u64, u64),
    Zero(u64, u64),
    Allocate(u64, u64),
    /// Allocates without changing the size.
    Reserve(u64, u64),
    Fsync,
    Snapshot,
}

/// Non-zero bytes with a period that divides no block size.
fn payload(len: u64, salt: u8) -> Vec<u8> {
    let period: Vec<u8> = (0..61_u8).map(|n| n.wrapping_add(salt) | 0x80).collect();
    period.repeat(len as usize / 61 + 1)[..len as usize].to_vec()
}

impl FileOp {
    async fn run(self, env: &Env, v: &Volume, id: FileId, salt: u8) -> Result<()> {
        let fallocate = |from, to, mode| v.data.fallocate(id, from, to - from, mode);
        match self {
            Write(from, to) => v.data.write(id, from, payload(to - from, salt)).await,
            Direct(from, to) => {
                let mut data = payload(to - from, salt);
                let Some(io) = v.data.map_direct_write(id, from, to - from).await? else {
                    return v.data.write(id, from, data).await;
                };
                for segment in &io.segments {
                    let rest = data.split_off(segment.len as usize);
                    env.lun.write(segment.at.expect("mapped"), data, false, io.until).await?;
                    data = rest;
                }
                io.complete_write();
                Ok(())
            }
            Append(len) => v.data.append(id, payload(len, salt)).await.map(drop),
            Resize(size) => {
                let set = SetAttr { size: Some(size), ..SetAttr::default() };
                v.files.setattr(id, set).await.map(drop)
            }
            ResizeDisk(size) => v.disks.resize_disk(id, size).await,
            Punch(from, to) => fallocate(from, to, Fallocate::PunchHole).await,
            Zero(from, to) => fallocate(from, to, Fallocate::ZeroRange { keep_size: false }).await,
            Allocate(from, to) => {
                fallocate(from, to, Fallocate::Allocate { keep_size: false }).await
            }
            Reserve(from, to) => fallocate(from, to, Fallocate::Allocate { keep_size: true }).await,
            Fsync => v.data.fsync(id).await,
            Snapshot => v.disks.snapshot(id, format!("s{salt}").as_bytes()).await,
        }
    }

    /// The expected contents after this step.
    fn applied_to(self, old: &[u8], salt: u8) -> Vec<u8> {
        let size = old.len() as u64;
        let zeroes = |len| vec![0; len as usize];
        let (size, at, data) = match self {
            Write(from, to) | Direct(from, to) => (size.max(to), from, payload(to - from, salt)),
            Append(len) => (size + len, size, payload(len, salt)),
            Resize(size) | ResizeDisk(size) => (size, 0, Vec::new()),
            Punch(from, to) => (size, from.min(size), zeroes(to.min(size) - from.min(size))),
            Zero(from, to) => (size.max(to), from, zeroes(to - from)),
            Allocate(_, to) => (size.max(to), 0, Vec::new()),
            Reserve(..) | Fsync | Snapshot => (size, 0, Vec::new()),
        };
        let (mut new, common) = (zeroes(size), old.len().min(size as usize));
        new[..common].copy_from_slice(&old[..common]);
        new[at as usize..][..data.len()].copy_from_slice(&data);
        new
    }
}

/// Runs `scenario` on a new volume of `size` bytes.
fn on_used_volume<T>(size: u64, scenario: impl AsyncFnOnce(&Env, &Rc<MemoryLun>) -> T) -> T {
    on_image(Image::used(size), async |env, lun| {
        mkfs(env).await;
        scenario(env, lun).await
    })
}

fn on_image<T>(image: Image, scenario: impl AsyncFnOnce(&Env, &Rc<MemoryLun>) -> T) -> T {
    let time = Time::begin();
    let lun = Rc::new(MemoryLun::new(image, &time));
    let env = lun.env();
    block_on(&time, within(&env, 300_000, scenario(&env, &lun)))
}

/// Mounts, runs `work` and unmounts.
async fn mounted<T>(env: &Env, work: impl AsyncFnOnce(&Volume) -> T) -> T {
    let v = mount(env, "a").await;
    let out = then_unmount(&v, work(&v)).await;
    env.fence.release_liveness_lock(v.slot());
    out
}

/// Runs `scenario` on one host, then checks the volume.
fn on_host(size: u64, scenario: impl AsyncFnOnce(&Env, &Rc<MemoryLun>, &Volume)) {
    on_used_volume(size, async |env, lun| {
        mounted(env, async |v| scenario(env, lun, v).await).await;
        check_clean(env).await;
    });
}

/// Creates a file, or a disk if `steps` include a snapshot, and runs `steps` on it.
async fn create(env: &Env, v: &Volume, steps: &[FileOp]) -> FileId {
    let name = env.rng.next().to_string();
    let id = if steps.contains(&Snapshot) {
        disk(v, &name, 0).await
    } else {
        v.dirs.create(v.root(), name.as_bytes(), file()).await.expect("create").id
    };
    for (n, step) in steps.iter().enumerate() {
        step.run(env, v, id, n as u8).await.expect("setup");
    }
    id
}

/// The expected contents after `create`.
fn contents(steps: &[FileOp]) -> Vec<u8> {
    (0..).zip(steps).fold(Vec::new(), |old, (salt, step)| step.applied_to(&old, salt))
}

async fn size_and_blocks(v: &Volume, id: FileId) -> (u64, u64) {
    v.files.getattr(id).await.map(|attr| (attr.size, attr.blocks)).expect("getattr")
}

/// The ranges that `SEEK_DATA` and `SEEK_HOLE` report as data.
async fn data_ranges(v: &Volume, id: FileId) -> Vec<(u64, u64)> {
    let (mut ranges, mut at) = (Vec::new(), 0);
    loop {
        let from = match v.data.seek(id, at, Seek::Data).await {
            Err(e) if e.kind == Kind::NotFound => return ranges,
            found => found.expect("seek"),
        };
        let to = v.data.seek(id, from, Seek::Hole).await.expect("seek");
        assert!(at <= from && from < to, "data at {from}..{to}, sought from {at}");
        ranges.push((from, to));
        at = to;
    }
}

async fn read_direct(lun: &MemoryLun, v: &Volume, id: FileId, at: Range<u64>) -> Option<Vec<u8>> {
    let io = v.data.map_direct_read(id, at.start, at.end - at.start).await.expect("map")?;
    for pair in io.segments.windows(2) {
        assert_ne!(pair[0].at.map(|at| at + pair[0].len), pair[1].at, "unmerged segments");
    }
    let parts = io.segments.iter().map(|segment| {
        let len = segment.len as usize;
        assert!(len > 0 && (segment.len | segment.at.unwrap_or(0)).is_multiple_of(512));
        segment.at.map_or_else(|| vec![0; len], |at| lun.get(at, len))
    });
    Some(parts.collect::<Vec<_>>().concat())
}

/// Whether `work` is still blocked after `ms`.
async fn is_blocked(env: &Env, ms: u64, work: impl Future) -> bool {
    matches!(select(Box::pin(work), Box::pin(sleep(env, ms))).await, Either::Right(_))
}

fn error_kind<T>(result: Result<T>) -> Option<Kind> {
    result.err().map(|e| e.kind)
}

/// Makes every state between two extents reach the journal.
fn commit_each_extent(v: &Volume, pending: usize) {
    v.inodes.limit_write_back(WriteBackLimits { pending, per_transaction: 1, commit_each: true });
}

/// A range whose ends lie at or near one of the first `reach` boundaries.
fn boundary_range(rng: &mut Rng, reach: u64) -> (u64, u64) {
    let boundaries = [0, 2048, B, 2 * B, 3 * B, 5 * B, 32 * B, E - B, E, E + B, E + 3 * B, 2 * E];
    let [a, b] = [(); 2].map(|()| {
        let offset = [0, 0, 0, 0, 1, -1, 512, -512][rng.usize(..8)];
        boundaries[rng.u64(..reach) as usize].saturating_add_signed(offset)
    });
    (a.min(b), a.max(b) + u64::from(a == b))
}

fn random_histories(setup: &[FileOp]) {
    on_host(256 * MIB, async |env, lun, v| {
        let rng = &mut Rng::with_seed(1);
        for round in 0..40 {
            let (id, mut model) = (create(env, v, setup).await, Vec::new());
            let mut history = Vec::new();
            for salt in 1..24 {
                let reach = (2 + round % 8 + u64::from(salt) / 3).min(12);
                let (from, to) = boundary_range(rng, reach);
                let step = match rng.u64(..16) {
                    0..=3 => Write(from, to),
                    4 => Direct(from, to),
                    5 => Append(to % 5000),
                    6 | 7 => Resize(to - rng.u64(..2)),
                    8 | 9 => Punch(from, to),
                    10 => Zero(from, to),
                    11 => [Allocate, Reserve][rng.usize(..2)](from, to),
                    12 => Fsync,
                    _ => setup.first().copied().unwrap_or(Write(to, to + B)),
                };
                history.push(step);
                step.run(env, v, id, salt).await.expect("step");
                model = step.applied_to(&model, salt);
                assert!(bytes(v, id).await == model, "{history:?}");
                if step == Snapshot {
                    let name = format!("s{salt}");
                    let found = v.disks.read_snapshot(id, name.as_bytes(), 0, 1 << 20).await;
                    assert!(found.expect("read_snapshot") == model, "{history:?}");
                }
                let (from, to) = boundary_range(rng, reach);
                let expected = &model[model.len().min(from as usize)..model.len().min(to as usize)];
                let found = v.data.read(id, from, (to - from) as usize).await.expect("read");
                assert!(found == expected, "{from}..{to} after {history:?}");
                let found = read_direct(lun, v, id, from..to).await;
                assert!(found.is_none_or(|found| found == expected), "{from}..{to}: {history:?}");
            }
            for (from, to) in data_ranges(v, id).await {
                model = Punch(from, to).applied_to(&model, 0);
            }
            assert!(model == vec![0; model.len()], "data in a hole after {history:?}");
        }
    });
}

#[test]
fn a_file_matches_the_model_at_all_boundaries() {
    random_histories(&[]);
}

#[test]
fn a_disk_with_snapshots_matches_the_model_at_all_boundaries() {
    random_histories(&[Snapshot]);
}
