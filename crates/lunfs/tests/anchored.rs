//! `lunfs disk share --anchor`: disks that the guests of several hosts write without a lock.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Instant;

use lunfs_harness::guest::{DISCARD, Guest, READ, WRITE, ZERO, export};
use lunfs_harness::nbd::{self, Client};
use lunfs_harness::vmdk::Vm;
use lunfs_harness::{Fixture, Host, LoopDevice, Mount, daemon_of, json, run_ok, wait_until};
use lunfs_needs::test_needs;
use rustix::process::{Signal, kill_process};

use crate::file_exports::Qemu;
use crate::libvirt::hook;
use crate::lines::{ok, refused};

const HOSTS: [&str; 4] = ["a", "b", "c", "d"];
/// The blocks in which each guest has one sector.
const BLOCKS: u64 = 8;

/// Four hosts that export the anchored disk `disk` as `a.raw` and so on.
fn cluster(fixture: &Fixture) -> [Host; 4] {
    let hosts = HOSTS.map(|name| fixture.mount(name));
    ok(fixture, "lunfs disk create a/disk --size 8M; lunfs disk share a/disk --anchor");
    ok(fixture, "for h in a b c d; do lunfs export file $h/disk --shared --at $h.raw; done");
    hosts
}

/// The offset and the pattern of a guest's write.
fn write_of(guest: u64, number: u64) -> (u64, u64) {
    (number % BLOCKS * 4096 + guest * 512, 1 + number % 251)
}

/// Overwrites its sectors in turn, each after a check that it still has the last write.
fn write_and_verify(mut qemu: Qemu, guest: u64, written: &AtomicU64, is_over: &AtomicBool) {
    while !is_over.load(Relaxed) {
        let number = written.load(Relaxed);
        let (at, new) = write_of(guest, number);
        let old = number.checked_sub(BLOCKS).map_or(0, |earlier| write_of(guest, earlier).1);
        qemu.run(&[&format!("read -q -P {old} {at} 512"), &format!("write -q -P {new} {at} 512")]);
        written.fetch_add(1, Relaxed);
    }
    qemu.kill();
}

/// Ends the guests, also if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

#[test_needs(fuse, qemu, linux_6_9)]
fn four_hosts_write_neighbouring_sectors_while_hosts_hang_die_and_restart() {
    let fixture = Fixture::new("anchored-cluster");
    let mut hosts = cluster(&fixture);
    let (written, is_over) = (HOSTS.map(|_| AtomicU64::new(0)), AtomicBool::new(false));
    let all_go_on = |except: Option<usize>| {
        for (_, count) in written.iter().enumerate().filter(|(guest, _)| Some(*guest) != except) {
            let before = count.load(Relaxed);
            wait_until("further writes", || count.load(Relaxed) > before + 2 * BLOCKS);
        }
    };
    std::thread::scope(|scope| {
        let _stop = Stop(&is_over);
        for ((guest, name), count) in (0..).zip(HOSTS).zip(&written) {
            let (qemu, is_over) = (Qemu::start(&fixture, &format!("{name}.raw")), &is_over);
            scope.spawn(move || write_and_verify(qemu, guest, count, is_over));
        }
        for (index, name) in HOSTS.into_iter().enumerate() {
            all_go_on(None);
            // It holds the locks of the disk when it hangs. A takeover would kill it.
            run_ok(&fixture, &["disk", "resize", &format!("{name}/disk"), "8M"]);
            let daemon = daemon_of(&fixture, &hosts[index]);
            kill_process(daemon, Signal::STOP).unwrap();
            let other = format!("{}.raw", HOSTS[(index + 1) % 4]);
            let opens = format!("for n in $(seq 20); do true <>{other} & done; wait");
            let opener = crate::lines::shell(&fixture, &opens).spawn().unwrap();
            all_go_on(Some(index));
            ok(&fixture, &format!("chown 0 {other}"));
            assert_eq!(fs::metadata(fixture.0.join(other)).unwrap().len(), 8 << 20);
            all_go_on(Some(index));
            kill_process(daemon, Signal::CONT).unwrap();
            assert!(lunfs_harness::finish(opener).status.success());
            all_go_on(None);
            assert_eq!(daemon_of(&fixture, &hosts[index]), daemon, "it was not taken over");
            if index % 2 == 0 {
                run_ok(&fixture, &["restart", name]);
                continue;
            }
            kill_process(daemon, Signal::KILL).unwrap();
            hosts[index].wait_for_exit();
            all_go_on(Some(index));
            run_ok(&fixture, &["unmount", name]);
            let dead = std::mem::replace(&mut hosts[index], fixture.mount(name));
            drop(dead.without_clean_up());
        }
        all_go_on(None);
    });
    refused(&fixture, "lunfs disk share a/disk --undo", "in use by an export");
    ok(
        &fixture,
        "for h in a b c d; do lunfs unexport $h.raw; done; lunfs disk share b/disk --undo",
    );
    let disk = fs::read(hosts[2].path("disk")).unwrap();
    for (guest, count) in (0..).zip(written.map(AtomicU64::into_inner)) {
        for (at, pattern) in (count - BLOCKS..count).map(|number| write_of(guest, number)) {
            assert!(disk[at as usize..][..512] == [pattern as u8; 512], "{guest}: {at}");
        }
    }
    run_ok(&fixture, &["check", "a"]);
}

#[test_needs(fuse, qemu)]
fn a_write_of_four_hosts_takes_one_command() {
    const WRITES: u64 = 4000;
    let fixture = Fixture::new("anchored-commands");
    let _hosts = cluster(&fixture);
    let commands = || {
        let text = run_ok(&fixture, &["metrics"]);
        let counts =
            text.lines().filter(|line| line.starts_with("lunfs_io_duration_seconds_count"));
        counts.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
    };
    // The first client of an export reads the slots until the other mounts have shown life.
    ok(
        &fixture,
        "for h in a b c d; do qemu-io -f raw -t none -c 'write 0 512' $h.raw & done; wait",
    );
    let (before, start) = (commands(), Instant::now());
    ok(
        &fixture,
        &format!(
            "at=0; for h in a b c d; do
                qemu-img bench -f raw -t none -w -c {WRITES} -d 1 -s 512 -S 2048 -o $at $h.raw &
                at=$((at + 512))
            done; wait"
        ),
    );
    let after = commands();
    // Hosts poll the LUN by the clock, so a slow machine would count more of that for a write.
    std::thread::sleep(start.elapsed());
    let when_idle = commands() - after;
    let per_write = (after - before - when_idle) as f64 / (4 * WRITES) as f64;
    println!("{} commands for {} writes; {when_idle} while idle", after - before, 4 * WRITES);
    assert!((0.9..=1.1).contains(&per_write), "{per_write}");
    assert!(run_ok(&fixture, &["metrics"]).contains("lunfs_export_anchored{"));
    assert!(ok(&fixture, "lunfs status a || true").contains("1 of anchored disks"));
}

#[test_needs(fuse, qemu)]
fn each_protocol_ignores_trims_zeroes_in_place_and_follows_a_growth() {
    let fixture = Fixture::new("anchored-protocols");
    let (_a, b) = (fixture.mount("a"), fixture.mount("b"));
    ok(&fixture, "lunfs disk create a/d --size 1M; echo old 1<>a/d; cat b/d a/d >/dev/null");
    assert_eq!(json(&fixture, &["disk", "share", "a/d", "--anchor"])["anchored"], true);
    refused(&fixture, "lunfs export nbd b/d --socket n.sock", "--shared");
    ok(&fixture, "lunfs export nbd b/d --shared --socket n.sock");
    ok(&fixture, "lunfs export file b/d --shared --at f.raw; lunfs disk share a/d --anchor");
    let mut guest = Guest::connect(&export(&fixture, "a/d", &["--shared"]));
    let mut client = Client::connect(&fixture.0.join("n.sock"));
    guest.execute(WRITE, 8, &[7; 12288], 0).unwrap();
    guest.clear(DISCARD, 8, 24, 0).unwrap();
    client.execute(nbd::TRIM, 0, 4096, 12288, b"").unwrap();
    ok(&fixture, "qemu-io -f raw -t none -d unmap -c 'discard 4k 12k' f.raw");
    assert!(client.read(4096, 12288).unwrap() == [7; 12288]);
    guest.clear(ZERO, 8, 7, 1).unwrap();
    client.execute(nbd::WRITE_ZEROES, 0, 8192, 4096, b"").unwrap();
    ok(&fixture, "qemu-io -f raw -t none -d unmap -c 'write -z -u 12k 2k' f.raw");
    let expected = [vec![0; 3584], vec![7; 512], vec![0; 6144], vec![7; 2048]].concat();
    assert!(guest.execute(READ, 8, b"", 12288).unwrap() == expected);
    assert!(client.write(0, 1, b"x").is_err(), "a part of a sector");

    ok(&fixture, "lunfs disk resize b/d 2M; truncate -s 3M f.raw");
    wait_until("the guest's new size", || guest.sectors() == 6144);
    guest.execute(WRITE, 6143, &[9; 512], 0).unwrap();
    assert!(client.read((3 << 20) - 1024, 1024).unwrap() == [[0; 512], [9; 512]].concat());
    for command in ["snapshot create a/d@s", "clone a/d a/e", "disk resize a/d 1M --shrink"] {
        refused(&fixture, &format!("lunfs {command}"), "disk share --undo");
    }
    refused(&fixture, "cat a/d", "Device or resource busy");
    // libvirt skips the file in the refresh of a pool only after this error.
    refused(&fixture, "dd if=a/d iflag=nonblock", "No such device or address");

    drop((guest, client));
    ok(&fixture, "for e in guest.sock n.sock f.raw; do lunfs unexport --force $e; done");
    ok(
        &fixture,
        "lunfs disk share a/d --undo; cat a/d >copy; cmp copy b/d; lunfs snapshot create a/d@s",
    );
    let disk = fs::read(b.path("d")).unwrap();
    assert!(disk.starts_with(b"old\n") && disk[4096..16384] == expected);
}

/// NBD announced single bytes, and the others 512. So QEMU did not align its requests, and failed.
#[test_needs(fuse, qemu, loop_device)]
fn each_protocol_announces_the_least_write() {
    for sector in [512, 4096] {
        let fixture = Fixture::empty(&format!("anchored-{sector}"));
        ok(&fixture, "truncate -s 256M lun");
        let device = LoopDevice::new(&fixture, "lun", sector);
        ok(&fixture, &format!("lunfs format {}", device.0));
        let _a = Mount::new(&fixture, &device.0, "a");
        for (disk, flag, least) in [("shared", "", 1), ("anchored", "--anchor", sector)] {
            ok(
                &fixture,
                &format!(
                    "lunfs disk create a/{disk} --size 1M; lunfs disk share a/{disk} {flag}
                    lunfs export nbd a/{disk} --shared --socket n.sock
                    lunfs export file a/{disk} --shared --at f.raw
                    qemu-nbd --list --socket $PWD/n.sock | grep -x ' *min block: {least}'
                    qemu-io -f raw -c 'write -P 1 100 100' 'nbd+unix:///?socket=n.sock'
                    qemu-io -f raw -t none -c 'write -P 2 200 9' -c 'read -P 1 100 100' f.raw"
                ),
            );
            let socket = export(&fixture, &format!("a/{disk}"), &["--shared"]);
            assert_eq!(Guest::connect(&socket).logical_block(), least.max(512));
            ok(&fixture, "for e in guest.sock n.sock f.raw; do lunfs unexport --force $e; done");
        }
        // QEMU rewrote the sector around a smaller write, and so undid that of another guest.
        let switch = "echo \"<disk><source file='$PWD/a/anchored'/><shareable/></disk>\" |
            lunfs libvirt-xml | tee domain.xml";
        assert_eq!(ok(&fixture, switch).contains("logical_block_size='4096'"), sector == 4096);
        if sector == 4096 {
            ok(&fixture, "sed -i \"s/size='4096'/size='512'/g\" domain.xml");
            refused(&fixture, &hook("prepare"), "would undo the writes");
        }
    }
}

#[test_needs(fuse, linux_6_9)]
fn libvirt_and_proxmox_get_a_shared_export_or_learn_what_is_missing() {
    let fixture = Fixture::new("anchored-managers");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    let define = |more| {
        let source = format!("<source file='{}'/>", a.path("d").display());
        fs::write(fixture.0.join("old.xml"), format!("<disk type='file'>{source}{more}</disk>"))
            .unwrap();
        ok(&fixture, "lunfs libvirt-xml <old.xml 2>&1 >domain.xml")
    };
    ok(&fixture, "lunfs disk create a/d --size 1M");
    assert!(define("<shareable/>").contains("lunfs disk share --anchor"));
    ok(&fixture, "lunfs disk share a/d --anchor");
    assert_eq!(define(""), "");
    refused(&fixture, &hook("prepare"), "add <shareable/>");
    assert_eq!(define("<shareable/>"), "");
    ok(&fixture, &hook("prepare"));
    assert_eq!(define(""), "");
    refused(&fixture, &hook("prepare"), "add <shareable/>");
    refused(&fixture, "lunfs attach b/d --no-export", "needs an export");
    let path = ok(&fixture, "lunfs attach b/d --vm start");
    assert_eq!(path, format!("/run/lunfs-disks{}", b.path("d").display()));
    for host in ["a", "b"] {
        assert_eq!(json(&fixture, &["export", "list", host])["exports"][0]["anchored"], true);
    }
}

#[test_needs(fuse)]
fn the_multi_writer_disk_of_two_imported_vms_becomes_one_anchored_disk() {
    let fixture = Fixture::new("anchored-import");
    let _a = fixture.mount("a");
    let shared = [vec![5; 4096], vec![0; (1 << 20) - 4096]].concat();
    Vm::create(&fixture.0.join("old/one"), vec![vec![1; 1 << 20], shared.clone()]);
    Vm::create(&fixture.0.join("old/two"), vec![vec![2; 1 << 20]]);
    ok(
        &fixture,
        r#"cd old; echo 'scsi0:1.present = "TRUE"
        scsi0:1.fileName = "../one/d1.vmdk"' >>two/two.vmx; sed -i s/0e\ 0f/0e\ 10/ two/two.vmx
        echo 'scsi0:1.sharing = "multi-writer"' | tee -a one/one.vmx two/two.vmx"#,
    );
    let import = "lunfs import old --to a --vm";
    refused(&fixture, &format!("touch old/two/two.vmx.lck; {import} one"), "\"two\", which runs");
    refused(&fixture, "lunfs import old/one --to a", "no other VM of the sources");
    refused(&fixture, &format!("rm old/two/two.vmx.lck; {import} one --test"), "--omit scsi0:1");
    ok(&fixture, &format!("{import} one --instant; {import} two; {import} two"));
    let disk = ok(&fixture, "ls $PWD/a/vmware-shared/*");
    assert_eq!(json(&fixture, &["disk", "info", &disk])["anchored"], true);
    for xml in ["a/one/one.xml", "a/two/two.xml"] {
        ok(&fixture, &format!("grep {disk} {xml}; grep '<shareable/>' {xml}"));
    }
    refused(&fixture, "cp -a old copy; lunfs import copy --to a --vm two --name 3", "no import of");
    ok(&fixture, "lunfs import old --all --to a --vmid 100 --storage ds");
    let drives = ok(&fixture, "cat a/images/10?/*.conf | grep -o 'ds:999999999.*' | uniq -c");
    assert!(drives.starts_with("2 ") && drives.ends_with("backup=0,shared=1"), "{drives}");
    ok(&fixture, &format!("lunfs disk share --undo {disk}"));
    assert!(fs::read(disk).unwrap() == shared);
}

/// See volumes/README.md.
#[test_needs(fuse, packers)]
fn the_stored_volume_with_anchors_keeps_the_writes_of_its_dead_hosts() {
    let fixture = Fixture::empty("anchored-stored");
    let packed = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/volumes/anchors.img.zst");
    ok(&fixture, &format!("zstd -d --quiet --sparse {packed} -o volume.img"));
    let a = fixture.mount("a");
    refused(&fixture, "lunfs snapshot create a/cluster.raw@s", "anchored");
    ok(&fixture, "lunfs export nbd a/cluster.raw --shared --socket n.sock");
    let mut expected = vec![0; 6 << 20];
    for (at, byte) in [(0, 1), (1 << 20, 2), ((1 << 20) + 512, 3), ((6 << 20) - 512, 4)] {
        expected[at..at + 512].fill(byte);
    }
    assert!(Client::connect(&fixture.0.join("n.sock")).read(0, 6 << 20).unwrap() == expected);
    ok(&fixture, "lunfs unexport --force n.sock; lunfs disk share --undo a/cluster.raw");
    assert!(fs::read(a.path("cluster.raw")).unwrap() == expected);
    fixture.unmount(a);
    run_ok(&fixture, &["check", "--offline", "volume.img"]);
}
