//! `lunfs import` from the LUNs of a VMFS datastore.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use lunfs_harness::vmfs::{DATA, Datastore, MIB, Provision, Table};
use lunfs_harness::{Fixture, LoopDevice, json, open, wait_until};
use lunfs_needs::test_needs;

use crate::lines::{ok, refused, run};
use crate::vmware::{assert_disks, assert_history, site};

/// Offsets in a lock.
const MODE: usize = 0x24;
const TOKEN: usize = 0x1c;

/// Saves its LUNs as `NAME0`, `NAME1` and so on.
fn save(fixture: &Fixture, store: &Datastore, name: &str, tables: &[Table]) {
    for (index, lun) in store.luns(tables).iter().enumerate() {
        lun.save(&fixture.0.join(format!("{name}{index}")));
    }
}

/// A datastore of that name with a directory as `web`.
fn datastore(fixture: &Fixture, version: u8, name: &str, dir: &str) -> Datastore {
    let mut store = Datastore::new(version, name, 1);
    store.add_directory("web", &fixture.0.join(dir));
    store.finish();
    store
}

/// Changes a byte of an inode in `lun0`, which has no partitions.
fn poke(fixture: &Fixture, store: &Datastore, file: &str, at: usize, value: u8) {
    let at = DATA + store.inodes[&format!("web/{file}.vmdk")][0] + at;
    open(fixture, "lun0").write_all_at(&[value], at as u64).unwrap();
}

#[test]
fn each_kind_of_block_and_pointer_is_read_across_extents() {
    for version in [5, 6] {
        let (fixture, mut store) =
            (Fixture::empty(&format!("vmfs-{version}")), Datastore::new(version, "ds", 2));
        let samples = store.add_samples();
        let lengths = [0, 1024, 9000, 70_000, 300_000];
        lengths.iter().for_each(|len| {
            store.add(&format!("d/{len}"), &b"ab\n".repeat(*len)[..*len], Provision::Thin);
        });
        store.finish();
        save(&fixture, &store, "lun", &[Table::Gpt, Table::Mbr, Table::None]);
        let import = "lunfs import lun2 lun0 lun1";
        for (name, size, blocks) in samples {
            ok(&fixture, &format!("{import} --extract /vmfs/volumes/ds/{name} --output {name}"));
            let (copy, mut found) =
                (File::open(fixture.0.join(name)).unwrap(), vec![0; name.len()]);
            let stat = copy.metadata().unwrap();
            assert!(stat.len() == size as u64 && stat.blocks() < 100, "junk in {name}: {stat:?}");
            for block in blocks {
                copy.read_exact_at(&mut found, (block * MIB) as u64).unwrap();
                assert_eq!(found, name.as_bytes(), "block {block}");
            }
        }
        let lines = lengths.map(|len| (format!("d/{len}"), format!("yes ab | head -c {len}")));
        for (name, line) in lines.into_iter().chain([("direct".into(), "cat direct".into())]) {
            let sum = ok(&fixture, &format!("{line} | sha256sum"));
            assert_eq!(ok(&fixture, &format!("{import} --sha256 {name}"))[..64], sum[..64]);
        }
        refused(&fixture, &format!("{import} --extract thick --output lun0"), "exists");
        refused(&fixture, "lunfs import lun0 lun2", "ESXi calls naa.0:1, naa.1:1");
        refused(&fixture, &format!("{import} lun1"), "the same part");
        refused(&fixture, &format!("truncate -s -1M lun2; {import}"), "before its datastore");
    }
}

#[test]
fn what_cannot_be_proved_is_refused_with_a_way_out() {
    let fixture = Fixture::empty("vmfs-refusals");
    for version in [5, 6] {
        let mut store = Datastore::new(version, "ds", 1);
        for name in ["f", "other", "sound"] {
            store.add_blocks(name, 2 * MIB, &[(0, &b"a"[..])].into(), Provision::Thick);
        }
        store.finish();
        let ([inode, _], sound, width) = (store.inodes["f"], store.volume.clone(), store.width);
        let (own, map, first) = (inode + store.lock, inode + store.addresses, store.block(250));
        let unknown: &[usize] = if version == 6 { &[3, 5, 8, 14, 47, 60] } else { &[3, 4] };
        let bits = unknown.iter().map(|bit| (map, width, first | 1 << bit, "unknown bits"));
        for (at, width, value, why) in bits.chain([
            (map, width, store.block(251), "overlap at"),
            (map, width, store.block(252), "those of another file"),
            (map, width, store.block(2), "those of another file"),
            (map, width, store.block(1024), "outside the datastore"),
            (map, width, 0, "1 blocks, but ESXi has counted 2"),
            (map + width, width, store.block(251), "0 unzeroed blocks, but ESXi has counted 1"),
            (map + 5 * width, width, 0xdead_beef, "unknown bits"),
            (own + 0x14, 8, 0, "data after its end"),
            (own + 0x4c, 4, 1, "copy-on-write"),
            (own + 0x44, 4, 9, "unknown addressing"),
            (own + 4, 4, 2, "belongs to another file"),
            (inode + 4, 4, 0, "damaged"),
            (inode + MODE, 4, 1, "locked"),
            (inode + MODE, 4, 3, "locked"),
        ]) {
            store.volume = sound.clone();
            store.volume.set(at, width, &[value]);
            save(&fixture, &store, "lun", &[Table::None]);
            let way_out = if why == "locked" { "Shut its VM down" } else { "vmkfstools" };
            refused(&fixture, "lunfs import lun0 --extract f --output f", why);
            let files = json(&fixture, &["import", "lun0", "--files"])["files"].clone();
            assert!(files[8]["obstacle"].to_string().contains(way_out), "{files}");
            assert_eq!(files[10]["data"], MIB, "{files}");
        }
    }
}

#[test_needs(fuse, strace)]
fn a_running_vm_on_two_datastores_is_copied_in_advance_and_only_read() {
    let (fixture, _a, vm) = site("vmfs-advance");
    ok(
        &fixture,
        "mkdir base; cd old/web; mv d1.vmdk d1-flat.vmdk ../../base; touch web.vswp
        sed -i s,d1.vmdk,/vmfs/volumes/other/web/d1.vmdk, d1-000001.vmdk",
    );
    save(&fixture, &datastore(&fixture, 5, "other", "base"), "other", &[Table::Mbr; 2]);
    let store = datastore(&fixture, 6, "ds", "old/web");
    save(&fixture, &store, "lun", &[Table::None]);
    let lock = |file, mode| poke(&fixture, &store, file, MODE, mode);
    lock("d0-flat", 2);
    lock("d0-000002-sesparse", 1);
    let import = "import other1 lun0 other0 --to a";
    refused(&fixture, "lunfs import lun0 --to a", "on the datastore other");
    assert_eq!(run(&fixture, &format!("lunfs {import}")).status.code(), Some(3));
    refused(&fixture, &format!("lunfs {import} --source-is-frozen"), "locked");
    lock("d0-flat", 0);
    lock("d0-000002-sesparse", 0);
    let swap = (DATA + store.inodes["web/web.vswp"][0] + MODE) as u64;
    open(&fixture, "lun0").write_all_at(&[1], swap).unwrap();
    refused(&fixture, &format!("lunfs {import} --source-is-frozen --instant"), "the VM runs");
    open(&fixture, "lun0").write_all_at(&[0], swap).unwrap();
    let calls = ok(
        &fixture,
        &format!(
            "strace -fyo calls \"$0\" {import} --source-is-frozen --json >said; grep lun0 calls"
        ),
    );
    assert!(
        ["O_RDWR", "O_WRONLY", "O_EXCL", "ioctl("].iter().all(|it| !calls.contains(it)),
        "{calls}"
    );
    let read = lunfs_harness::number_after(&ok(&fixture, "cat said"), "\"transferred\":");
    assert!(read.unwrap() < 3 << 20, "{read:?}");
    assert_disks(&fixture, "a/web/web-#.raw", &vm.states[2]);
    ok(&fixture, &format!("lunfs {import} --source-is-frozen --instant --name i"));
    assert_disks(&fixture, "a/i/i-#.raw", &vm.states[2]);
}

#[test_needs(fuse, loop_device)]
fn an_instant_import_finds_renamed_devices_on_another_host_and_notices_esxi() {
    let (fixture, a, vm) = site("vmfs-instant");
    let store = datastore(&fixture, 6, &format!("ds{}", std::process::id()), "old/web");
    save(&fixture, &store, "lun", &[Table::None, Table::Gpt]);
    let attach = |names: [&str; 2]| names.map(|it| LoopDevice::new(&fixture, it, 512));
    let devices = attach(["lun0", "lun1"]);
    let [first, second] = devices.each_ref().map(|it| it.path().display().to_string());
    ok(&fixture, &format!("ln -s {first} sda; ln -s {second} sdb"));
    ok(&fixture, "lunfs import sda sdb --to a --snapshots");
    assert_history(&fixture, &vm);
    let import = "lunfs import sda sdb --to a --name i --instant --rate 1";
    refused(&fixture, import, "--source-is-frozen");
    ok(&fixture, &format!("{import} --source-is-frozen"));
    fixture.unmount(a);
    ok(&fixture, "mv sdb sda; cp lun0 kept0; cp lun1 kept1");
    let _b = fixture.mount("b");
    ok(&fixture, "lunfs disk fill --full-speed b/i/i-0.raw");
    for (at, why) in [(MODE, "locked"), (TOKEN, "has changed")] {
        poke(&fixture, &store, "d1-000002-sesparse", at, 1);
        if at != MODE {
            poke(&fixture, &store, "d1-000002-sesparse", MODE, 0);
        }
        ok(&fixture, "lunfs disk fill --full-speed --no-wait b/i/i-1.raw");
        wait_until(why, || {
            run(&fixture, &format!("lunfs status b | grep '{why}'")).status.success()
        });
    }
    let fill = "lunfs disk fill b/i/i-1.raw --source-is-frozen --from kept1";
    refused(&fixture, fill, "give all LUNs");
    refused(&fixture, &format!("{fill} --from lun0"), "another snapshot");
    ok(&fixture, &format!("{fill} --from kept0"));
    assert_disks(&fixture, "b/i/i-#.raw", &vm.states[2]);
}
