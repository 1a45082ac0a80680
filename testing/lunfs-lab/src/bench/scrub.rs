//! A scrub beside `dd`, and a guest beside a scrub.

use anyhow::Result;

use super::mover::{Options, guest_beside};
use super::site::Site;

const SCRUB: &str = "lunfs scrub $a";

/// Prints both ratios.
pub fn run(Options { binary, mib, rounds }: &Options) -> Result<()> {
    let site = Site::new(binary, "bench-scrub", *mib)?;
    site.run(&format!("lunfs snapshot create $a/disk@s; {SCRUB}"))?;
    let dd = format!(
        "dd if=$(findmnt -no SOURCE $a) of=/dev/null bs=1M count={} iflag=direct status=none",
        site.bytes >> 20
    );
    let [scrub, dd] = site.times(*rounds, [["", SCRUB], ["", &dd]])?;
    let kept = guest_beside(&site, *rounds, SCRUB)?;
    println!("\na scrub of {} MiB has {:.2} of the speed of dd", site.bytes >> 20, dd / scrub);
    println!("a guest keeps {kept:.2} of its IOPS");
    site.end()
}
