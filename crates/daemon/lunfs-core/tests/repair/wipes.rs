//! Volumes of which a long range is overwritten, on a LUN that once had another volume.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use lunfs_check::{Lost, Plan, RepairOptions};
use lunfs_core::{FileId, Identity, Result, Volume, read_superblock};
use lunfs_format::{BLOCK, BlockNo, Heartbeat, Sizes, SlotNo, Superblock, VolumeId};

use super::harm::Lcg;
use super::sample::create;
use super::view::stamp;
use crate::support::disks::*;
use crate::support::*;

const SIZE: u64 = 128 * MIB;
const GROUP: u64 = 8 * MIB;
/// The bytes of each file that the first host has written. The second one appends an extent.
const OLD: u64 = 6 * MIB;

/// A file, and perhaps its snapshot.
type State = (FileId, Option<String>);

struct Site {
    world: World,
    superblock: Superblock,
    former: VolumeId,
    /// The offset of the second host's journal.
    journal: u64,
    contents: BTreeMap<State, Vec<u8>>,
}

async fn write(v: &Volume, id: FileId, range: Range<u64>, round: u64) {
    for at in range.step_by(EXTENT as usize) {
        let blocks = (at..at + EXTENT).step_by(BLOCK).map(|at| stamp(id, at, round));
        put(v, id, at, &Vec::from_iter(blocks).concat()).await;
    }
    v.data.fsync(id).await.expect("fsync");
}

async fn read_state(v: &Volume, state: &State) -> Vec<u8> {
    let (id, snapshot) = state;
    let mut bytes = Vec::new();
    for at in (0..=OLD).step_by(MIB as usize) {
        let read = match snapshot {
            Some(name) => v.disks.read_snapshot(*id, name.as_bytes(), at, MIB as usize).await,
            None => v.data.read(*id, at, MIB as usize).await,
        };
        bytes.extend(read.expect("read"));
    }
    bytes
}

/// The paths and all bytes of the files, after any recovery.
fn read_all(
    World { env, time, .. }: &World,
) -> (BTreeMap<FileId, String>, BTreeMap<State, Vec<u8>>) {
    block_on(time, async {
        let report = lunfs_check::check(&*env.lun, &Default::default()).await.expect("check");
        let (v, mut paths, mut contents) =
            (mount(env, "reader").await, BTreeMap::new(), BTreeMap::new());
        let work = Box::pin(async {
            within(env, 60_000, wait_for_takeovers(env, &v, report.live_slots.len() as u64)).await;
            let found =
                v.dirs.lookup(v.root(), b"lost+found").await.map(|dir| ("/lost+found", dir.id));
            for (prefix, dir) in [("", v.root())].into_iter().chain(found) {
                for entry in v.dirs.readdir(dir, 0, 1000).await.expect("readdir") {
                    let name = String::from_utf8_lossy(&entry.name);
                    if name.contains('.') || name == "lost+found" {
                        continue;
                    }
                    let id = v.dirs.lookup(dir, &entry.name).await.expect("lookup").id;
                    paths.insert(id, format!("{prefix}/{name}"));
                    let snapshots = v.disks.snapshots(id).await.unwrap_or_default().into_iter();
                    let names = snapshots.map(|snapshot| String::from_utf8(snapshot.name).ok());
                    for state in names.chain([None]).map(|name| (id, name)) {
                        contents.insert(state.clone(), read_state(&v, &state).await);
                    }
                }
            }
        });
        then_unmount(&v, work).await;
        env.fence.release_liveness_lock(v.slot());
        check_clean(env).await;
        (paths, contents)
    })
}

impl Site {
    fn new(has_dead_host: bool) -> Site {
        let (env, time, lun) = env_with_lun(SIZE);
        let (former, superblock) = block_on(&time, async {
            let sizes = |blocks| Sizes {
                group_blocks: Some(blocks),
                slot_count: Some(64),
                logical_block: None,
            };
            mkfs_with(&env, sizes(1024)).await;
            let former = read_superblock(&env).await.expect("formatted").identity;
            mkfs_with(&env, sizes((GROUP / BLOCK_SIZE) as u32)).await;
            let (a, b) = (mount(&env, "a").await, mount(&env, "b").await);
            let first = Box::pin(async {
                let mut ids = vec![create(&a, a.root(), "plain", file()).await];
                for name in ["one", "two", "three"] {
                    ids.push(disk(&a, name, OLD + EXTENT).await);
                }
                for id in &ids {
                    write(&a, *id, 0..OLD, 0).await;
                }
                a.disks.snapshot(ids[1], b"s").await.expect("snapshot");
                write(&a, ids[1], MIB..3 * MIB, 1).await;
                ids
            });
            let both = Box::pin(async {
                for id in then_unmount(&a, first).await {
                    write(&b, id, OLD..OLD + EXTENT, 2).await;
                }
                write(&b, create(&b, b.root(), "new", file()).await, 0..EXTENT, 2).await;
            });
            if has_dead_host {
                served(&[&b], both).await;
            } else {
                then_unmount(&b, both).await;
            }
            (former, b.superblock().clone())
        });
        let slot = lun.get(superblock.geometry().slot_offset(SlotNo(1)), 512);
        let slot = Heartbeat::decode(&slot, superblock.volume, SlotNo(1)).expect("a slot");
        let (journal, world) =
            (slot.journal.expect("a journal").offset(), World { env, time, lun });
        let mut site = Site { world, superblock, former, journal, contents: BTreeMap::new() };
        (_, site.contents) = read_all(&site.with(0, &[]));
        site
    }

    /// A copy with these bytes.
    fn with(&self, at: u64, bytes: &[u8]) -> World {
        let lun = Rc::new(self.world.lun.copy());
        lun.put(at, bytes);
        World { env: lun.env(), time: self.world.time.clone(), lun }
    }

    fn repair_at_any_price(&self, world: &World) -> Plan {
        let id = self.superblock.identity.to_string();
        let options =
            RepairOptions { give_up_journals: true, volume: Some(&id), ..Default::default() };
        repair(world, options).expect("repair")
    }

    /// Asserts that the plan names each byte that has changed.
    fn assert_named(&self, world: &World, plan: &Plan) {
        let (paths, contents) = read_all(world);
        let is_in_doubt = |path: &str| {
            plan.given_up.iter().any(|journal| journal.in_doubt.contains(&path.into()))
        };
        for (state @ (id, snapshot), old) in &self.contents {
            let path = paths.get(id).map_or("/", |path| path);
            let losses = || plan.losses.iter().filter(|loss| loss.path == path);
            let new = contents.get(state).map_or(&[][..], |new| new);
            let kinds = [Lost::Names, Lost::Inode, Lost::Snapshots];
            let may_be_cut = is_in_doubt(path) || losses().any(|loss| kinds.contains(&loss.what));
            assert!(
                new.len() >= old.len() || may_be_cut,
                "{path} {state:?} is cut: {:?}",
                plan.losses
            );
            let blocks = (0..).step_by(BLOCK).zip(old.chunks(BLOCK).zip(new.chunks(BLOCK)));
            for (at, (_, new)) in blocks.filter(|(_, (old, new))| old != new) {
                let mut ranges = losses()
                    .filter(|loss| loss.snapshot == *snapshot)
                    .flat_map(|loss| &loss.ranges);
                let is_unlogged = at >= OLD && is_in_doubt(path) && lunfs_format::is_blank(new);
                let is_named = is_unlogged || ranges.any(|range| range.contains(&at));
                assert!(is_named, "{path} {snapshot:?} has changed at {at}: {:?}", plan.losses);
            }
        }
    }
}

fn repair(world: &World, options: RepairOptions<'_>) -> Result<Plan> {
    block_on(&world.time, lunfs_check::repair(&world.env, &Identity::default(), options))
}

/// The refusal of a repair without options, which must not have written.
fn refusal(world: &World) -> String {
    let before = world.lun.get(0, SIZE as usize);
    let why = repair(world, RepairOptions::default()).map(drop).expect_err("is refused").what;
    assert!(world.lun.get(0, SIZE as usize) == before);
    why
}

/// `LUNFS_DAMAGED=0..2000` runs other seeds.
#[test]
fn random_damage_of_long_ranges_is_named_to_the_byte() {
    let sites = [false, true].map(Site::new);
    let passes = |seed: &u64| {
        let (site, rng) = (&sites[(seed % 2) as usize], &mut Lcg(*seed));
        let longest = [2, 8, 24, 64][rng.below(4) as usize] * MIB;
        let len = MIB + rng.below((longest - MIB) / 512) * 512;
        // Within one group, it may hit nothing but data, of which a repair cannot know.
        let group = GROUP * (1 + rng.below(SIZE / GROUP - 1));
        let at = group.saturating_sub(rng.below(len / 512 - 16) * 512).min(SIZE - len);
        let noise = Vec::from_iter((0..4099).map(|_| rng.below(256) as u8));
        let unit = [&[0][..], &[0xff], &noise][rng.below(3) as usize];
        println!("seed {seed}: {at}+{len} get {} bytes from {}", unit.len(), unit[0]);
        let world = site.with(at, &unit.repeat(len as usize / unit.len() + 1)[..len as usize]);
        let trial = || site.assert_named(&world, &site.repair_at_any_price(&world));
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(trial)).is_ok()
    };
    assert_eq!(Vec::from_iter(super::harm::seeds(0..16).filter(|seed| !passes(seed))), [0; 0]);
}

/// It was called replayed. With only its start lost, giving it up emptied the disks.
#[test]
fn an_overwritten_journal_must_be_given_up_and_costs_only_its_own_changes() {
    let site = Site::new(true);
    for blocks in [12, 16, 20, 256] {
        let world = site.with(site.journal, &vec![0; blocks * BLOCK]);
        assert!(refusal(&world).contains("--give-up-journals"));
        let plan = site.repair_at_any_price(&world);
        assert!(plan.given_up[0].in_doubt.contains(&"/two".into()), "{:?}", plan.given_up);
        site.assert_named(&world, &plan);
        let (_, contents) = read_all(&world);
        for (state, old) in site.contents.iter().filter(|(_, old)| old.len() as u64 > OLD) {
            assert!(contents[state][..OLD as usize] == old[..OLD as usize], "{blocks}: {state:?}");
        }
    }
}

#[test]
fn a_repair_does_not_choose_between_a_volume_and_its_predecessor() {
    let site = Site::new(false);
    let why = refusal(&site.with(0, &vec![0; 10 << 20]));
    assert!([site.former, site.superblock.identity].iter().all(|id| why.contains(&id.to_string())));
    // The first slot shows which was formatted last.
    let world = site.with(0, &vec![0; 4 << 20]);
    assert_eq!(repair(&world, RepairOptions::default()).expect("repair").losses, []);
}

#[test]
fn neither_a_mount_nor_a_repair_overlooks_what_a_partition_holds() {
    let (site, other) = (Site::new(false), VolumeId([9; 16]));
    let volume = Superblock { volume: other, ..site.superblock.clone() }.with_identity(other);
    let volume = volume.encode(BlockNo(0)).to_vec();
    for (lost, sector, head, named) in [
        (2 << 20, 2048u32, &volume[..], "which begins at 1 MiB"),
        (2 << 20, 63, b"XFSB", "an XFS file system at byte 32256"),
        (BLOCK, 100 << 11, b"XFSB", "an XFS file system at 100 MiB"),
    ] {
        let world = site.with(0, &vec![0; lost]);
        world.lun.put(454, &sector.to_le_bytes());
        world.lun.put(510, &[0x55, 0xaa]);
        world.lun.put(u64::from(sector) * 512, head);
        assert!(refusal(&world).contains(named), "{named}");
        let why = block_on(&world.time, read_superblock(&world.env)).expect_err("no mount");
        assert!(why.what.contains(named) && !why.what.contains("can bring"), "{why}");
        site.repair_at_any_price(&world);
    }
}
