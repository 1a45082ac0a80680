//! `lunfs import` beside qemu-img, for a chain of ESXi and for the compressed disk of an OVF.
//! From a LUN with VMFS, it runs beside dd.

use std::fs;
use std::path::Path;

use anyhow::Result;
use lunfs_harness::LoopDevice;
use lunfs_harness::vmdk::{Delta, Vm, scribble};
use lunfs_harness::vmfs::{Datastore, Table};

use super::mover::Options;
use super::site::Site;

const CLEAR: &str = "rm -rf $b/old $b/copy";
const EMPTY: &str = "rm -rf $b/old $b/copy; lunfs disk create $b/copy --size 1T";
/// `packed` is a VM with the same contents, and `huge` one with a hole of 1 TiB after them.
const OTHERS: &str = "mkdir packed huge; cp old/old.vmx packed; cp old/old.vmx huge
qemu-img convert -O vmdk -o subformat=streamOptimized old/d0-000002.vmdk packed/d0-000002.vmdk
qemu-img create -f vmdk huge/d0-000002.vmdk 1T
qemu-img convert -n --target-is-zero -O vmdk old/d0-000002.vmdk huge/d0-000002.vmdk";

/// Prints the table.
pub fn run(Options { binary, mib, rounds }: &Options) -> Result<()> {
    let site = Site::new(binary, "bench-import", *mib)?;
    let (dir, disk) = (site.run("pwd")?, fs::read(site.run("echo $a/disk")?.trim())?);
    let mut vm = Vm::create(&Path::new(dir.trim()).join("old"), vec![disk]);
    for seed in [1, 2] {
        vm.snapshot(Delta::Se, |disks| scribble(&mut disks[0], seed, 2 * *mib as usize));
    }
    drop(vm);
    site.run(&format!("fallocate --dig-holes old/d0-flat.vmdk; {OTHERS}"))?;
    let mut table =
        "\n| VM | lunfs, s | qemu-img, s | speed | MiB |\n|---|--:|--:|--:|--:|".to_owned();
    for name in ["old", "packed", "huge"] {
        let import = format!("lunfs import {name} --to $b");
        let convert = format!(
            "qemu-img convert -W -m 16 -n --target-is-zero -t none -O raw {name}/d0-000002.vmdk \
             $b/copy; sync $b/copy"
        );
        let [ours, theirs] = site.times(*rounds, [[CLEAR, &import], [EMPTY, &convert]])?;
        site.run(&format!("dd bs=1M count={} <$b/copy | cksum >sum; {CLEAR}", 2 * mib))?;
        let (memory, speed) = (site.memory(&import)?, theirs / ours);
        site.run(&format!("dd bs=1M count={} <$b/old/old-0.raw | cksum | cmp sum", 2 * mib))?;
        table += &format!("\n| {name} | {ours:.2} | {theirs:.2} | {speed:.2} | {memory} |");
    }
    println!("{table}\n\n{}", from_lun(&site, Path::new(dir.trim()), *mib as usize, *rounds)?);
    site.end()
}

/// dd reads as many bytes from the device: onto a disk, and to nowhere.
fn from_lun(site: &Site, dir: &Path, mib: usize, rounds: u32) -> Result<String> {
    site.run("rm -r old packed huge")?;
    Vm::create(&dir.join("old"), vec![vec![1; mib << 20]]);
    let mut store = Datastore::new(6, "bench", 2 + (mib >> 10));
    store.add_directory("old", &dir.join("old"));
    store.finish();
    store.luns(&[Table::Gpt])[0].save(&dir.join("lun"));
    let lun = LoopDevice::over(&dir.join("lun"))?;
    // The first large block follows the partition table and the headers.
    let dd = format!(
        "dd if={} bs=1M skip=530 count={mib} iflag=direct status=none",
        lun.path().display()
    );
    let [ours, copy, read] = site.times(
        rounds,
        [
            [CLEAR, &format!("lunfs import {} --to $b", lun.path().display())],
            [EMPTY, &format!("{dd} of=$b/copy oflag=direct conv=notrunc,fsync")],
            [CLEAR, &format!("{dd} of=/dev/null")],
        ],
    )?;
    Ok(format!(
        "VMFS: {ours:.2} s, {:.2} of dd onto a disk, {:.2} of dd to nowhere",
        copy / ours,
        read / ours
    ))
}
