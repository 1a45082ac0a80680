//! The data mover beside other programs that copy a disk from one volume to another.

use anyhow::{Context, Result};
use clap::Args;
use serde_json::Value;
use xtask::tools;

use super::Binary;
use super::site::Site;
use crate::prove::{fio, median};

const CLEAR: &str = "[ ! -e $b/copy ] || lunfs rm $b/copy >&2";
const EMPTY: &str = "[ ! -e $b/copy ] || lunfs rm $b/copy >&2
    lunfs disk create $b/copy --size $(stat -c %s $a/disk)";
/// A guest that reads and writes 4 KiB at random, for four seconds.
const GUEST: &str = "fio --output-format=json --name=guest --ioengine=nbd --size=64M --rw=randrw \
    --uri=nbd+unix:///?socket=guest.sock --bs=4k --iodepth=4 --time_based --runtime=4";

/// A guest that writes 1,000 blocks a second at random, until it gets a signal.
const WRITER: &str = "fio --output-format=json --name=writer --ioengine=psync --direct=1 --thread \
    --rw=randwrite --bs=4k --rate_iops=1000 --time_based --runtime=600";

/// Options of `cargo xtask bench mover`, `import` and `scrub`.
#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    pub(super) binary: Binary,
    /// Files on the disk, in MiB
    #[arg(long, default_value_t = 2048)]
    pub(super) mib: u64,
    /// Rounds of each measurement
    #[arg(long, default_value_t = 3)]
    pub(super) rounds: u32,
}

/// Prints the tables.
pub fn run(Options { binary, mib, rounds }: &Options) -> Result<()> {
    let site = Site::new(binary, "bench-mover", *mib)?;
    let copies = site.times(
        *rounds,
        [
            [CLEAR, "lunfs disk copy $a/disk $b/copy"],
            [
                EMPTY,
                "qemu-img convert -W -m 16 -n --target-is-zero -t none -T none -f raw -O raw \
             $a/disk $b/copy; sync $b/copy",
            ],
            [EMPTY, "nbdcopy --destination-is-zero --flush $a/disk $b/copy"],
            [
                EMPTY,
                "dd if=$a/disk of=$b/copy bs=1M iflag=direct oflag=direct \
             conv=sparse,notrunc,fsync status=none",
            ],
        ],
    )?;
    let send = "lunfs send --for $(lunfs receive --state $b/copy) $a/disk@$(cat last) | lunfs \
         receive $b/copy";
    let snapshot = "date +%s%N >last; lunfs snapshot create $a/disk@$(cat last)";
    let (full, changed) =
        (format!("{CLEAR}; {snapshot}"), format!("{}; {snapshot}", site.change()));
    let [full, incremental] = site.times(*rounds, [[&full, send], [&changed, send]])?;
    let kept = guest_beside(
        &site,
        *rounds,
        "[ ! -e $b/copy ] || lunfs rm $b/copy >&2; lunfs disk copy $a/disk $b/copy",
    )?;
    let [pause, longest, stall] = pauses(&site)?;
    site.run("rm $b/copy; lunfs disk create $a/ones --size 1G; yes | head -c 1G 1<>$a/ones")?;
    let memory = site.memory("lunfs disk copy $a/ones $b/copy")?;
    site.run("rm $b/copy $a/ones")?;
    let larger = site.memory("lunfs disk copy $a/disk $b/copy")?;

    println!(
        "\n| copy of {} MiB | seconds | speed of lunfs to it |\n|---|--:|--:|",
        site.bytes >> 20
    );
    for (name, seconds) in
        ["lunfs disk copy", "qemu-img convert", "nbdcopy", "dd"].iter().zip(copies)
    {
        println!("| `{name}` | {seconds:.2} | {:.2} |", seconds / copies[0]);
    }
    println!(
        "\nsend: {full:.2} s in full, {incremental:.2} s for 1 %: {:.1} %",
        incremental * 100.0 / full
    );
    println!("a guest keeps {kept:.2} of its IOPS");
    println!(
        "a move pauses a file export for {pause} ms, at most {longest}; its client waits for up to \
         {stall:.0} ms"
    );
    println!("memory: {memory} MiB for 1024 MiB, {larger} MiB for {} MiB", site.bytes >> 20);
    site.end()
}

/// Moves a disk back and forth in a pool, while a client writes it through a file export. Returns
/// the median and the longest pause, and the longest request of the client, in milliseconds.
fn pauses(site: &Site) -> Result<[f64; 3]> {
    let printed = site.run(&format!(
        "lunfs pool create bench $a $b >&2
        lunfs disk create $a/moved --size 64M --provision eager >&2
        {WRITER} --filename=$(lunfs attach /@bench/moved) --output=writer.json & sleep 1
        for to in $b $a $b $a $b $a $b $a $b $a; do lunfs disk move /@bench/moved $to --json; done
        kill -INT $!; wait $! || :; lunfs detach /@bench/moved
        lunfs rm $a/moved >&2; lunfs pool remove --force $a $b >&2"
    ))?;
    let pause_of = |line| serde_json::from_str::<Value>(line).ok()?["pause_ms"].as_f64();
    let mut pauses =
        printed.lines().map(pause_of).collect::<Option<Vec<_>>>().context("no pause")?;
    let writer = fio::jobs(&site.run("sed -n '/^{/,$p' writer.json")?)?.pop().context("no job")?;
    let stall = writer["write"]["lat_ns"]["max"].as_f64().context("no latency")? / 1e6;
    Ok([median(&mut pauses), pauses.iter().copied().fold(0.0, f64::max), stall])
}

/// The part of its IOPS that a guest keeps while a line is repeated.
pub(super) fn guest_beside(site: &Site, rounds: u32, work: &str) -> Result<f64> {
    tools::install_fio()?;
    site.run(
        "lunfs disk create $a/guest --size 64M --provision eager; lunfs export nbd $a/guest \
         --socket guest.sock",
    )?;
    let iops = |line: &str| {
        let job = fio::jobs(&site.run(line)?)?.pop().context("fio had no job")?;
        Ok::<f64, anyhow::Error>(
            ["read", "write"].iter().filter_map(|op| job[op]["iops"].as_f64()).sum(),
        )
    };
    let repeated = format!("while [ ! -e stop ]; do {work}; done");
    let beside = format!("rm -f stop; ({repeated}) >/dev/null &\n{GUEST}; touch stop; wait $!");
    let [mut alone, mut shared] = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        alone.push(iops(GUEST)?);
        shared.push(iops(&beside)?);
    }
    println!("IOPS alone {alone:.0?}, beside the work {shared:.0?}");
    site.run("lunfs unexport guest.sock")?;
    Ok(median(&mut shared) / median(&mut alone))
}
