//! Changed-block reports between snapshots and disks, including a random history with merges.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use fastrand::Rng;

use crate::support::disks::*;
use crate::support::*;
use lunfs_core::{Change, DiskVersion, Fallocate, FileId, Kind, Volume};

fn now(disk: FileId) -> DiskVersion<'static> {
    DiskVersion { disk, snapshot: None }
}

/// Collects all pages of a diff and joins adjacent runs.
async fn changes(v: &Volume, since: (FileId, &str), moment: DiskVersion<'_>) -> Vec<Change> {
    let (mut all, mut next) = (Vec::<Change>::new(), Some(0));
    while let Some(from) = next {
        let page =
            v.disks.changes((since.0, since.1.as_bytes()), moment, from).await.expect("changes");
        assert!(page.next.is_none_or(|next| next > from), "the cursor must advance");
        for run in page.runs {
            match all.last_mut() {
                Some(last) if last.at + last.len == run.at && last.has_data == run.has_data => {
                    last.len += run.len;
                }
                last => {
                    assert!(last.is_none_or(|last| last.at + last.len <= run.at), "in order");
                    all.push(run);
                }
            }
        }
        next = page.next;
    }
    all
}

fn change(at: u64, len: u64, has_data: bool) -> Change {
    Change { at, len, has_data }
}

#[test]
fn changes_since_a_snapshot_are_reported_per_block() {
    on_shared_volume(512 * MIB, async |_, _, a, b| {
        let d = disk(a, "d", 64 * MIB).await;
        put(a, d, 0, &pattern(3 * MIB as usize, 1)).await;
        a.disks.snapshot(d, b"one").await.expect("snapshot");
        assert_eq!(changes(a, (d, "one"), now(d)).await, []);
        put(a, d, 5000, b"x").await;
        put(a, d, 40 * MIB - 1, b"yz").await;
        a.data.fallocate(d, MIB, MIB, Fallocate::PunchHole).await.expect("fallocate");
        // Punching an existing hole is not a change.
        a.data.fallocate(d, 50 * MIB, MIB, Fallocate::PunchHole).await.expect("fallocate");
        let first = [
            change(BLOCK_SIZE, BLOCK_SIZE, true),
            change(MIB, MIB, false),
            change(40 * MIB - BLOCK_SIZE, 2 * BLOCK_SIZE, true),
        ];
        assert_eq!(changes(a, (d, "one"), now(d)).await, first, "written a moment ago");
        a.disks.snapshot(d, b"two").await.expect("snapshot");
        put(a, d, 8 * MIB, b"later").await;
        let two = DiskVersion { disk: d, snapshot: Some(b"two") };
        assert_eq!(changes(b, (d, "one"), two).await, first, "from the other host");
        assert_eq!(changes(b, (d, "two"), now(d)).await, [change(8 * MIB, BLOCK_SIZE, true)]);
        // In reverse, newly written ranges are reported as holes.
        let one = DiskVersion { disk: d, snapshot: Some(b"one") };
        let back = [
            change(BLOCK_SIZE, BLOCK_SIZE, true),
            change(MIB, MIB, true),
            change(40 * MIB - BLOCK_SIZE, 2 * BLOCK_SIZE, false),
        ];
        assert_eq!(changes(a, (d, "two"), one).await, back);
    });
}

#[test]
fn truncated_and_added_ranges_are_reported() {
    on_shared_volume(512 * MIB, async |_, _, a, _| {
        let d = disk(a, "d", 4 * MIB).await;
        put(a, d, 2 * MIB, &pattern(MIB as usize, 1)).await;
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        resize(a, d, 2 * MIB + BLOCK_SIZE + 5).await;
        assert_eq!(changes(a, (d, "s"), now(d)).await, [], "the remainder is unchanged");
        resize(a, d, 4 * MIB).await;
        let cut = [change(2 * MIB + BLOCK_SIZE, MIB - BLOCK_SIZE, false)];
        let found = changes(a, (d, "s"), now(d)).await;
        // The block at the truncation point may combine both layers.
        let end = found.last().map(|last| last.at + last.len);
        assert_eq!((found[0].at, end), (cut[0].at, Some(3 * MIB)), "{found:?}");
        resize(a, d, 1 << 40).await;
        let found = changes(a, (d, "s"), now(d)).await;
        assert_eq!(found.last(), Some(&change(4 * MIB, (1 << 40) - 4 * MIB, false)));
    });
}

#[test]
fn a_clone_differs_from_its_origin_by_the_writes_of_both() {
    on_shared_volume(512 * MIB, async |_, _, a, b| {
        let d = disk(a, "d", 4 * MIB).await;
        put(a, d, 0, &pattern(4 * MIB as usize, 1)).await;
        a.disks.snapshot(d, b"base").await.expect("snapshot");
        let c = b
            .disks
            .clone_disk(DiskVersion::snapshot(d, b"base"), b.root(), b"c", file())
            .await
            .expect("clone_disk")
            .id;
        put(a, d, 0, b"mine").await;
        a.disks.snapshot(d, b"mine").await.expect("snapshot");
        put(b, c, 2 * MIB, b"yours").await;
        assert_eq!(changes(b, (d, "base"), now(c)).await, [change(2 * MIB, BLOCK_SIZE, true)]);
        let both = [change(0, BLOCK_SIZE, true), change(2 * MIB, BLOCK_SIZE, true)];
        assert_eq!(changes(b, (d, "mine"), now(c)).await, both);
        let other = disk(a, "other", MIB).await;
        let all = changes(a, (d, "base"), now(other)).await;
        assert_eq!(all, [change(0, MIB, false)], "nothing of it is the same");
    });
}

#[test]
fn invalid_comparisons_are_refused() {
    on_shared_volume(512 * MIB, async |_, _, a, b| {
        let d = disk(a, "d", MIB).await;
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        a.files.open(d, Access::Write).await.expect("open");
        put(a, d, 0, b"mine").await;
        let kind = async |v: &Volume, since: &[u8], moment| {
            v.disks.changes((d, since), moment, 0).await.expect_err("it is refused").kind
        };
        assert_eq!(kind(a, b"gone", now(d)).await, Kind::NotFound);
        assert_eq!(kind(b, b"s", now(d)).await, Kind::Busy, "in use on another host");
        let plain = a.dirs.create(a.root(), b"plain", file()).await.expect("create").id;
        put(a, plain, 0, &pattern(10_000, 1)).await;
        assert_eq!(kind(a, b"s", now(plain)).await, Kind::Invalid);
        a.files.close(d, Access::Write);
    });
}

/// Expected contents, and the blocks touched since each snapshot.
#[derive(Clone, Default)]
struct Image {
    bytes: Vec<u8>,
    since: BTreeMap<(usize, String), BTreeSet<u64>>,
}

impl Image {
    fn touch(&mut self, at: u64, end: u64) {
        for touched in self.since.values_mut() {
            touched.extend(at / BLOCK_SIZE..end.div_ceil(BLOCK_SIZE));
        }
    }
}

struct Model {
    id: FileId,
    now: Image,
    snapshots: BTreeMap<String, Image>,
}

async fn step(v: &Rc<Volume>, rng: &mut Rng, disks: &mut Vec<Model>, n: u64) {
    let number = rng.usize(..disks.len());
    let count = disks.len();
    let Model { id, now, snapshots } = &mut disks[number];
    let (id, size) = (*id, now.bytes.len() as u64);
    let (at, len) = random_range(rng, size);
    let range = at as usize..(at + len) as usize;
    match rng.u64(..20) {
        0..=6 => {
            let data = pattern(len as usize, n as u8 | 1);
            put(v, id, at, &data).await;
            now.bytes[range].copy_from_slice(&data);
            now.touch(at, at + len);
        }
        7..=9 if len > 0 => {
            let zero = Fallocate::ZeroRange { keep_size: true };
            let mode = if rng.u64(..2) == 0 { Fallocate::PunchHole } else { zero };
            v.data.fallocate(id, at, len, mode).await.expect("fallocate");
            now.bytes[range].fill(0);
            now.touch(at, at + len);
        }
        10 => {
            let to = rng.u64(..5 * EXTENT);
            resize(v, id, to).await;
            now.bytes.resize(to as usize, 0);
            now.touch(size.min(to), size.max(to));
        }
        11..=14 => {
            let name = format!("s{n}");
            v.disks.snapshot(id, name.as_bytes()).await.expect("snapshot");
            snapshots.insert(name.clone(), now.clone());
            now.since.insert((number, name), BTreeSet::new());
        }
        15..=16 if snapshots.len() > 1 => {
            let at = rng.usize(..snapshots.len());
            let name = snapshots.keys().nth(at).cloned().expect("below");
            v.disks.delete_snapshot(id, name.as_bytes()).await.expect("delete_snapshot");
            snapshots.remove(&name);
        }
        17 if count < 4 => {
            let Some((name, image)) = snapshots.iter().next_back() else { return };
            let from = DiskVersion { disk: id, snapshot: Some(name.as_bytes()) };
            let new = format!("d{n}");
            let made = v.disks.clone_disk(from, v.root(), new.as_bytes(), file()).await;
            let mut now = image.clone();
            now.since.insert((number, name.clone()), BTreeSet::new());
            let id = made.expect("clones").id;
            disks.push(Model { id, now, snapshots: BTreeMap::new() });
        }
        _ => {}
    }
}

/// Every differing block is reported, and no untouched block is.
fn assert_exact(found: &[Change], old: &Image, new: &Image, touched: Option<&BTreeSet<u64>>) {
    let block = |image: &Image, block: u64| {
        let end = image.bytes.len().min((block + 1) as usize * BLOCK_SIZE as usize);
        image.bytes.get(block as usize * BLOCK_SIZE as usize..end).unwrap_or_default().to_vec()
    };
    let reported: BTreeMap<u64, bool> = found
        .iter()
        .flat_map(|run| {
            let blocks = run.at / BLOCK_SIZE..(run.at + run.len).div_ceil(BLOCK_SIZE);
            blocks.map(|block| (block, run.has_data))
        })
        .collect();
    for at in 0..(new.bytes.len() as u64).div_ceil(BLOCK_SIZE) {
        let (before, now) = (block(old, at), block(new, at));
        match reported.get(&at) {
            // Bytes beyond the new size are not reported.
            None => assert!(before.starts_with(&now), "changed block {at} is not reported"),
            Some(has_data) => assert!(*has_data || is_all_zero(&now), "block {at} has data"),
        }
        if let Some(touched) = touched {
            let is_justified = touched.contains(&at) || !reported.contains_key(&at);
            assert!(is_justified, "untouched block {at} is reported");
        }
    }
}

/// The map covers the whole disk, and its data runs point at the right bytes.
async fn assert_mapped(v: &Volume, lun: &MemoryLun, moment: DiskVersion<'_>, image: &Image) {
    let (mut at, mut next) = (0, Some(0));
    while let Some(from) = next {
        let page = v.disks.map(moment, from).await.expect("looks");
        for run in page.runs {
            assert_eq!(run.at, at, "without a gap");
            at += run.len;
            let bytes = &image.bytes[run.at as usize..at as usize];
            let Some(place) = run.source.and_then(|said| said.offset) else {
                assert!(is_all_zero(bytes), "no data from {} on", run.at);
                continue;
            };
            let found = lun.get(place, bytes.len().next_multiple_of(512));
            for (found, bytes) in
                found.chunks(BLOCK_SIZE as usize).zip(bytes.chunks(BLOCK_SIZE as usize))
            {
                // Bytes beyond a layer's limit read as zero, regardless of the LUN's contents.
                let len = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
                assert!(found[..len] == bytes[..len], "other data from {} on", run.at);
            }
        }
        next = page.next;
    }
    assert_eq!(at, image.bytes.len() as u64);
}

async fn compare_some(v: &Volume, lun: &MemoryLun, rng: &mut Rng, disks: &[Model]) {
    let mut pick = || (rng.usize(..disks.len()), rng.usize(..1 << 20));
    let ((one, at), (other, to)) = (pick(), pick());
    let (one, other) = (&disks[one], &disks[if at % 3 == 0 { other } else { one }]);
    let Some((name, old)) = one.snapshots.iter().nth(at % one.snapshots.len().max(1)) else {
        return;
    };
    let number = disks.iter().position(|model| std::ptr::eq(model, one)).expect("position");
    let later = other.snapshots.iter().nth(to % (other.snapshots.len() + 1));
    let snapshot = later.map(|(name, _)| name.as_bytes());
    let new = later.map_or(&other.now, |(_, image)| image);
    let moment = DiskVersion { disk: other.id, snapshot };
    assert_mapped(v, lun, moment, new).await;
    let found = changes(v, (one.id, name), moment).await;
    assert_exact(&found, old, new, new.since.get(&(number, name.clone())));
}

#[test]
fn diffs_of_a_random_history_are_exact() {
    let seeds = std::env::var("LUNFS_DISK_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    for seed in 0..seeds.unwrap_or(6) {
        let (env, time, lun) = env_with_lun(1024 * MIB);
        let mut merged = 0;
        block_on(&time, async {
            mkfs(&env).await;
            on_two_hosts(&env, async |a, b| {
                let mut rng = Rng::with_seed(seed);
                let id = disk(a, "d", 4 * EXTENT).await;
                let now = Image { bytes: vec![0; 4 * EXTENT as usize], ..Image::default() };
                let mut disks = vec![Model { id, now, snapshots: BTreeMap::new() }];
                for n in 0..200 {
                    let v = if rng.u64(..3) == 0 { b } else { a };
                    step(v, &mut rng, &mut disks, n).await;
                    if n % 20 == 19 {
                        // Let merges run.
                        sleep(&env, 20_000).await;
                    }
                    let v = if rng.u64(..3) == 0 { b } else { a };
                    compare_some(v, &lun, &mut rng, &disks).await;
                }
                merged = a.counters().layers_merged + b.counters().layers_merged;
            })
            .await;
        });
        assert!(merged > 0, "seed {seed}: nothing was merged");
    }
}
