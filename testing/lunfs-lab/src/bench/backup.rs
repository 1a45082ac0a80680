//! `lunfs backup` beside restic and borg, which read the disk as a file.

use anyhow::Result;
use clap::Args;

use super::Binary;
use super::site::Site;

const NAMES: [&str; 3] = ["lunfs backup", "restic", "borg"];
const ENVIRONMENT: &str = "export RESTIC_PASSWORD=x BORG_PASSPHRASE=x BORG_BASE_DIR=$PWD/borg-home \
    RESTIC_CACHE_DIR=$PWD/cache";
/// For each program: a new repository, and a backup.
const LINES: [[&str; 2]; 3] = [
    ["rm -rf one; lunfs backup init -r one", "lunfs backup create -r one $a/disk"],
    ["rm -rf two; restic init -r two", "restic backup -r two $a/disk"],
    [
        "rm -rf three borg-home; borg init -e repokey three",
        "borg create -C zstd,1 --chunker-params fixed,1048576 --sparse three::$(date +%s%N) \
         $a/disk",
    ],
];

/// Options of `cargo xtask bench backup`.
#[derive(Args)]
pub struct Options {
    #[command(flatten)]
    binary: Binary,
    /// Files on the disk, in MiB
    #[arg(long, default_value_t = 2048)]
    mib: u64,
    /// Rounds of each measurement
    #[arg(long, default_value_t = 3)]
    rounds: u32,
}

/// Prints the table.
pub fn run(Options { binary, mib, rounds }: &Options) -> Result<()> {
    let site = Site::new(binary, "bench-backup", *mib)?;
    let lines = LINES.map(|pair| pair.map(|line| format!("{ENVIRONMENT}; {line}")));
    let first = site.times(*rounds, lines.each_ref().map(|[init, backup]| [&**init, backup]))?;
    let sizes = site.run("du -sm one two three | cut -f1")?;
    let change = site.change();
    let next =
        site.times(*rounds, [[&change, &*lines[0][1]], ["", &lines[1][1]], ["", &lines[2][1]]])?;
    site.run("lunfs disk resize $a/disk 1T")?;
    let sparse = "RESTIC_PASSWORD=x lunfs backup create -r one $a/disk";
    let memory = site.memory(&format!("{sparse} --full"))?.max(site.memory(sparse)?);

    println!(
        "\n| {} MiB of files | first, s | after 1 %, s | repository, MiB |\n|---|--:|--:|--:|",
        site.bytes >> 20
    );
    for (at, size) in sizes.lines().enumerate() {
        println!("| {} | {:.2} | {:.2} | {size} |", NAMES[at], first[at], next[at]);
    }
    let ratio = |times: [f64; 3]| times[1].min(times[2]) / times[0];
    println!("| speed of lunfs to the faster one | {:.1} | {:.1} | |", ratio(first), ratio(next));
    println!("\nmemory for a sparse disk of 1 TiB: {memory} MiB");
    site.end()
}
