//! `lunfs import`, and the chains of VMware in `disk create --from`.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::process::{Child, Stdio};

use lunfs_harness::vmdk::{Delta, IDENTITY, Vm, ovf, scribble};
use lunfs_harness::{Fixture, Host, json, wait_until};
use lunfs_needs::test_needs;
use serde_json::Value;

use crate::lines::{ok, refused, run, shell};

const IMPORT: &str = "lunfs import old --to a";
/// `poke FILE OFFSET BYTES`.
const POKE: &str = "poke() { printf $3 | dd of=$1 bs=1 seek=$2 conv=notrunc status=none; }";

/// Takes a snapshot, and changes each disk.
pub fn write(vm: &mut Vm, format: Delta, seed: u64) {
    vm.snapshot(format, |disks| disks.iter_mut().for_each(|it| scribble(it, seed, 12)));
}

/// The VM `web` in `old`, with two disks and two snapshots. One disk ends within a block.
pub fn site(test: &str) -> (Fixture, Host, Vm) {
    let (fixture, mut disks) =
        (Fixture::new(test), vec![vec![0; 18 << 20], vec![7; (3 << 20) + 512]]);
    scribble(&mut disks[0], 1, 100);
    let (host, mut vm) = (fixture.mount("a"), Vm::create(&fixture.0.join("old/web"), disks));
    ok(&fixture, "fallocate --dig-holes old/web/d0-flat.vmdk");
    write(&mut vm, Delta::Vmfs, 2);
    write(&mut vm, Delta::Se, 3);
    (fixture, host, vm)
}

/// `#` in the path stands for the number of the disk.
#[track_caller]
pub fn assert_disks(fixture: &Fixture, path: &str, state: &[Vec<u8>]) {
    for (index, disk) in state.iter().enumerate() {
        let path = path.replace('#', &index.to_string());
        assert!(fs::read(fixture.0.join(&path)).unwrap() == *disk, "{path}");
    }
}

/// Compares the disks of `web` and all their snapshots.
#[track_caller]
pub fn assert_history(fixture: &Fixture, vm: &Vm) {
    let (now, earlier) = vm.states.split_last().unwrap();
    assert_disks(fixture, "a/web/web-#.raw", now);
    let all = json(fixture, &["disk", "info", "a/web/web-0.raw"])["snapshots"].clone();
    assert_eq!(all.as_array().unwrap().len(), earlier.len(), "{all}");
    for (number, state) in (1..).zip(earlier) {
        assert!(all[number - 1].to_string().contains("2024-06-"), "{all}");
        ok(
            fixture,
            &format!("for i in 0 1; do lunfs clone a/web/web-$i.raw@s{number} a/c$i; done"),
        );
        assert_disks(fixture, "a/c#", state);
        ok(fixture, "rm a/c?");
    }
}

/// The bytes that an import reads, which must exit with this code.
#[track_caller]
fn transferred(fixture: &Fixture, options: &str, code: i32) -> u64 {
    let output = run(fixture, &format!("{IMPORT} --json {options}"));
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    serde_json::from_slice::<Value>(&output.stdout).unwrap()["transferred"].as_u64().unwrap()
}

fn start(fixture: &Fixture, options: &str) -> Child {
    shell(fixture, &format!("exec \"$0\" import old --to a {options}"))
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

#[test_needs(fuse, qemu)]
fn a_vm_is_imported_as_qemu_reads_it_and_keeps_its_snapshots() {
    let (fixture, _a, vm) = site("vmware-whole");
    ok(&fixture, "for i in 0 1; do qemu-img convert old/web/d$i-000002.vmdk q$i; done");
    assert_disks(&fixture, "q#", &vm.states[2]);
    // As ESXi 8 writes it, which QEMU refuses.
    ok(
        &fixture,
        &format!("{POKE}; poke old/web/d0-000002-sesparse.vmdk 49 '\\2'; {IMPORT} --snapshots"),
    );
    assert_history(&fixture, &vm);
    ok(
        &fixture,
        "for how in '' --instant; do
            lunfs disk create a/d$how --from old/web/d0-000002.vmdk $how; cmp q0 a/d$how; done",
    );
    assert!(ok(&fixture, &format!("{IMPORT} --vmid 100 --storage ds")).contains("snapshot \"s2\""));
    assert_disks(&fixture, "a/images/100/vm-100-disk-#.raw", &vm.states[2]);
    ok(
        &fixture,
        "d=a/images/100; grep sata1:.ds:100/vm-100-disk-1.raw $d/100.conf
        [ $(stat -c %b $d/*-0.raw) -lt 20000 ]; echo guest 1<>a/web/web-0.raw",
    );
    assert_eq!(transferred(&fixture, "", 0), 0);
    refused(&fixture, &format!("{IMPORT} --devices virtio"), "web.xml exists, and differs");
    refused(&fixture, &format!("touch old/web/d0-flat.vmdk; {IMPORT}"), "web-0.raw exists");
    assert_eq!(ok(&fixture, "lunfs check a >&2; head -c 5 a/web/web-0.raw"), "guest");
}

/// A delta on a changed or smaller parent was imported, with exit code 0.
#[test_needs(fuse)]
fn a_broken_chain_is_refused_before_a_disk_exists() {
    let (fixture, _a, _) = site("vmware-broken");
    for (damage, why) in [
        ("sed -i s/^CID=c/CID=d/ d1.vmdk", "content ID"),
        ("sed -i 's/^RW 6145/RW 6000/' d1.vmdk", "capacity"),
        ("sed -i 's/^RW 6145/RW 3000/' d1.vmdk", "longer than its descriptor"),
        ("sed -i /Hint/d d1-000001.vmdk", "does not name its parent"),
        ("sed -i 's/ VMFS / VMFSRDM /' d1.vmdk", "raw device mapping"),
        ("sed -i s,d1-flat,vsan://1, d1.vmdk", "vSAN"),
        ("truncate -s -512 $delta", "truncated"),
        ("truncate -s -4096 $se", "truncated"),
        ("poke $delta 1648 x", "not closed cleanly"),
        ("poke $se 536 x", "not closed cleanly"),
        ("poke $se 40 x", "unknown version"),
        ("poke $se 2567 x", "invalid entry"),
        ("ln -sf ../old/web/d1-flat.vmdk", "outside"),
        ("sed -i s,d1-flat,../old/web/d1-flat, d1.vmdk", "outside"),
        ("sed -i s,d1.vmdk,$OLDPWD/old/web/d1.vmdk, d1-000001.vmdk", "outside"),
    ] {
        let names = "delta=d1-000001-delta.vmdk se=d1-000002-sesparse.vmdk";
        ok(&fixture, &format!("{POKE}; {names}; rm -rf w; cp -r old/web w; cd w; {damage}"));
        refused(&fixture, "lunfs import w --to a", why);
        refused(&fixture, "lunfs disk create a/d --from w/d1-000002.vmdk --instant", why);
    }
    assert_eq!(ok(&fixture, "ls a"), "");
}

/// The base of a chain was imported without a word about all that was written since.
#[test_needs(fuse, qemu)]
fn an_old_link_is_imported_only_on_request() {
    let (fixture, _a, vm) = site("vmware-old");
    let create = |from: &str| format!("lunfs disk create a/d --from {from}");
    for from in ["d0.vmdk", "d0-flat.vmdk --from-format raw", "d0-000001.vmdk --instant"] {
        refused(&fixture, &create(&format!("old/web/{from}")), "d0-000002.vmdk");
    }
    refused(&fixture, &format!("sed -i s/d0-000002/d0/ old/web/web.vmx; {IMPORT}"), "later writes");
    let second =
        format!("cp old/web/d0-000001.vmdk old/web/x.vmdk; {IMPORT} --omit d0-000001.vmdk");
    refused(&fixture, &second, "x.vmdk may have later writes");
    ok(&fixture, "rm old/web/x.vmdk");
    ok(&fixture, "rm old/web/web.vmx; tar cf all -C old web");
    refused(&fixture, &create("old/web/d0.vmdk"), "d0-000002.vmdk");
    refused(&fixture, &create("all --from-member web/d0-flat.vmdk"), "d0-00000");
    ok(&fixture, &create("old/web/d0.vmdk --from-as-is"));
    assert_disks(&fixture, "a/d", &vm.states[0][..1]);
}

#[test_needs(fuse)]
fn frozen_links_are_copied_in_advance_and_again_if_they_change() {
    let (fixture, _a, mut vm) = site("vmware-advance");
    // ESXi locks the files that it writes.
    ok(&fixture, "touch old/web/web.vswp; mv old/web/*sesparse.vmdk .");
    refused(&fixture, &format!("{IMPORT} --instant"), "the VM runs");
    let frozen = transferred(&fixture, "--snapshots", 3);
    assert_eq!(ok(&fixture, "ls a/web"), "web-0.raw.partial\nweb-1.raw.partial");
    assert_eq!(transferred(&fixture, "--snapshots", 3), 0);
    // A revert, after which names, times of snapshots and IDs recur with other data.
    vm.states.truncate(1);
    (4..7).for_each(|seed| write(&mut vm, Delta::Vmfs, seed));
    let again = transferred(&fixture, "--snapshots", 3);
    ok(&fixture, "rm old/web/web.vswp");
    refused(&fixture, &format!("{IMPORT} --instant"), "has a part already");
    let last = transferred(&fixture, "--snapshots", 0);
    assert!(0 < last && last < again && again < frozen / 2, "{frozen} {again} {last}");
    assert_history(&fixture, &vm);
}

#[test_needs(fuse)]
fn a_killed_import_resumes_and_notices_a_vm_that_has_run_meanwhile() {
    let (fixture, _a, mut vm) = site("vmware-killed");
    let wait_for = |test: &str| wait_until(test, || run(&fixture, test).status.success());
    let mut import = start(&fixture, "--snapshots --rate 2M");
    wait_for("[ $(stat -c %b a/web/web-0.raw.partial) -gt 3000 ]");
    import.kill().and_then(|()| import.wait()).unwrap();
    wait_for("! lunfs job list --json | grep -w running");
    let import = start(&fixture, "--snapshots --rate 4M");
    wait_for(&format!("lunfs job list --json | grep -w running; kill -STOP {}", import.id()));
    write(&mut vm, Delta::Se, 4);
    ok(&fixture, &format!("kill -CONT {}", import.id()));
    let said = lunfs_harness::stderr_of(&lunfs_harness::finish(import));
    assert!(said.contains("started or changed"), "{said}");
    assert_eq!(ok(&fixture, "ls a/web"), "web-0.raw.partial\nweb-1.raw.partial");
    assert!(transferred(&fixture, "--snapshots", 0) < 4 << 20);
    assert_history(&fixture, &vm);
}

#[test_needs(fuse)]
fn an_instant_import_reads_other_datastores_on_any_host_and_no_changed_link() {
    let (fixture, a, vm) = site("vmware-instant");
    ok(
        &fixture,
        "mkdir -p ds2/x; cd old/web; mv d0.vmdk d0-flat.vmdk ../../ds2/x
        sed -i 's,d0.vmdk,/vmfs/volumes/5f-aa/x/D0.vmdk,; s/$/\\r/' d0-000001.vmdk",
    );
    refused(&fixture, IMPORT, "--datastore '5f-aa=");
    ok(&fixture, &format!("{IMPORT} --datastore 5f-aa=ds2 --instant --rate 1"));
    refused(&fixture, &format!("{IMPORT} --datastore 5f-aa=ds2"), "still needs its source");
    fixture.unmount(a);
    ok(&fixture, "echo other 1<>old/web/d1-flat.vmdk");
    let _b = fixture.mount("b");
    ok(&fixture, "cp -r old new; rm old/web/d0*; lunfs disk fill b/web/web-0.raw --from new");
    assert_disks(&fixture, "b/web/web-#.raw", &vm.states[2][..1]);
    ok(&fixture, "lunfs disk fill --full-speed --no-wait b/web/web-1.raw");
    wait_until("the fill stalls", || {
        run(&fixture, "lunfs status b | grep changed").status.success()
    });
}

/// The VM was started on VMware during the fill. `disk fill --from`, which `status` advised, mixed
/// both states.
#[test_needs(fuse, qemu)]
fn an_instant_disk_takes_no_other_state_of_its_source() {
    let (fixture, _a, vm) = site("vmware-state");
    ok(
        &fixture,
        &format!(
            "{IMPORT} --instant --rate 1; cp -r old copy; cp -r old runs; touch runs/web/web.vswp
            qemu-img convert old/web/d0-000002.vmdk raw
            sed -i s/^CID=c/CID=d/ old/web/d0-000002.vmdk; touch old/web/*"
        ),
    );
    let fill = |from: &str| format!("lunfs disk fill a/web/web-0.raw --from {from}");
    for (from, why) in [
        ("old", "its VM has run since"),
        ("old/web/d0-000002.vmdk --from-as-is", "its VM has run since"),
        ("runs", "its VM runs"),
        ("runs/web/d0-000002.vmdk", "its VM runs"),
        ("raw", "no content IDs"),
    ] {
        refused(&fixture, &fill(from), why);
    }
    let mut waiting = shell(&fixture, "exec \"$0\" disk fill --full-speed a/web/web-1.raw 2>said");
    let mut waiting = waiting.spawn().unwrap();
    ok(&fixture, &fill("copy"));
    assert_disks(&fixture, "a/web/web-#.raw", &vm.states[2][..1]);
    wait_until("the cause", || run(&fixture, "grep 'source of.*changed' said").status.success());
    waiting.kill().and_then(|()| waiting.wait()).unwrap();
}

/// Each import compared only its own data with the free space.
#[test_needs(fuse)]
fn the_data_that_instant_disks_of_any_host_lack_counts_as_taken() {
    let fixture = Fixture::new("vmware-room");
    let _hosts = [fixture.mount("a"), fixture.mount("b")];
    let free =
        ok(&fixture, "df -B1M --output=avail a | tail -n 1").trim().parse::<usize>().unwrap();
    Vm::create(&fixture.0.join("old/web"), vec![vec![1; (free * 2 / 3) << 20]]);
    ok(&fixture, &format!("{IMPORT} --instant --rate 1"));
    let second = "lunfs import old --to b --name x";
    refused(&fixture, second, "instant disks have yet to fetch");
    assert_eq!(run(&fixture, &format!("{second} --dry-run")).status.code(), Some(1));
    ok(&fixture, &format!("{second} --instant --rate 1 --force"));
}

/// A table of zeroes in an OVA became zeroes in the disk, although its manifest told the damage.
#[test_needs(fuse, qemu, packers)]
fn an_ova_is_read_in_place_and_compared_with_its_manifest() {
    let (fixture, _a, vm) = site("vmware-ova");
    let mut want = vec![vm.states[2][1].clone(), vm.states[2][1].clone(), Vec::new()];
    want.iter_mut().for_each(|it| it.resize(4 << 20, 0));
    let files = ["ovf:href='a%20b.vmdk'", "ovf:href='c' ovf:chunkSize='10000'", ""];
    fs::write(fixture.0.join("app.ovf"), ovf(&files)).unwrap();
    ok(
        &fixture,
        "qemu-img convert -O vmdk -o subformat=streamOptimized old/web/d1-000002.vmdk 'a b.vmdk'
        split -da9 -b10000 *.vmdk c.; sha1sum --tag app.ovf c.* >app.mf
        sha256sum --tag *.vmdk >>app.mf; tar cf app.ova app.ovf *.vmdk c.* app.mf
        lunfs import app.ova --to a --instant; lunfs disk create a/d --from 'a b.vmdk'
        rm c.*; gzip <'a b.vmdk' >c; sed -i \"s/ovf:chunkSize='10000'//\" app.ovf",
    );
    assert_disks(&fixture, "a/app/app-#.raw", &want);
    refused(&fixture, "lunfs import app.ovf --to a --name z", "app.ovf differs from its SHA1");
    ok(&fixture, "lunfs import app.ovf --to a --name z --no-verify");
    assert_disks(&fixture, "a/z/z-#.raw", &want);
    ok(
        &fixture,
        "at() { echo $(od -An -tu4 -j $1 -N4 *.vmdk); }; sed -i /ovf/d app.mf
        dd if=/dev/zero of='a b.vmdk' seek=$(at $(($(at 56) * 512))) count=1 conv=notrunc
        tar cf bad.ova app.ovf *.vmdk c app.mf; tar czf bad.tgz *.vmdk app.mf
        zip bad.zip *.vmdk app.mf",
    );
    refused(&fixture, "lunfs import bad.ova --to a --name bad", "differs from its SHA256");
    for from in ["bad.tgz", "bad.zip", "*.vmdk"] {
        refused(
            &fixture,
            &format!("lunfs disk create a/e --from {from}"),
            "differs from its SHA256",
        );
    }
}

#[test_needs(fuse)]
fn names_and_notes_stay_text_in_a_domain_in_a_pool() {
    let (fixture, _a, vm) = site("vmware-text");
    ok(
        &fixture,
        r#"lunfs pool create p a; cd old/web
        printf '%s\r\n' 'DISPLAYNAME = "../<a>&|0A"' 'annotation = "</description>|01"' \
            'firmware = "EFI"' | cat web.vmx - | iconv -t UTF-16 >WEB.VMX; rm web.vmx"#,
    );
    for devices in ["common", "vmware", "virtio"] {
        let domain = ok(
            &fixture,
            &format!(
                "lunfs import old --to /@p --devices {devices} --bridge 'VM Network=br7' >&2
            lunfs libvirt-xml <$(ls a/*/*.xml); rm a/*/*.xml"
            ),
        );
        for part in IDENTITY.into_iter().chain(["'br7'", "/run/lunfs-disks/@p/", "&lt;/desc"]) {
            assert!(domain.contains(part), "{part}: {domain}");
        }
    }
    assert_disks(&fixture, "a/vm..__a___/vm..__a___-#.raw", &vm.states[2]);
}

/// A disk that a guest had written passed for a part of the next import.
#[test_needs(fuse)]
fn disks_of_an_earlier_import_stay_only_together_and_complete() {
    let (fixture, _a, _) = site("vmware-again");
    let after = |line: &str, why| refused(&fixture, &format!("{line}; {IMPORT}"), why);
    refused(&fixture, &format!("{IMPORT}; {IMPORT} --snapshots"), "lacks the snapshots");
    after("echo trial 1<>a/web/web-1.raw; rm a/web/web-0.raw", "another disk of the VM is gone");
    after("touch old/web/d0-flat.vmdk", "web-1.raw exists, and is no import");
    ok(&fixture, &format!("rm -r a/web; {IMPORT} --instant --rate 1"));
    // It made zeroes of what its source still had.
    refused(&fixture, "lunfs disk fill --give-up a/web/web-1.raw", "answers");
    ok(&fixture, "chmod 600 old/web/d0-flat.vmdk; lunfs restart a");
    refused(&fixture, "lunfs disk fill --give-up a/web/web-0.raw", "--from SOURCE");
    ok(&fixture, "mv old gone; lunfs restart a; lunfs disk fill --give-up a/web/web-0.raw");
    after("mv gone old", "web-0.raw exists, and is no import");
}

/// Only the directory of the VMX was searched for locks.
#[test_needs(fuse)]
fn the_list_shows_a_disk_of_a_running_vm_and_a_delta_that_was_left() {
    let (fixture, _a, _) = site("vmware-list");
    ok(
        &fixture,
        "cd old; sed 's,\"d\\([01]\\)-000002,\"../web/d\\1-000001,' web/web.vmx >x
        mkdir other; mv x other/other.vmx; touch web/.lck-1; sed -i s/^CID=c/CID=d/ web/*001.vmdk",
    );
    let vm = &json(&fixture, &["import", "old", "--vm", "OTHER"])["vms"][0];
    assert!(vm["running"] == true && vm["lost"].to_string().contains("d0-000002.vmdk"), "{vm}");
    refused(&fixture, IMPORT, "2 VMs match");
}
