//! A scrub beside `dd`, a guest beside a scrub, and a copy with and without checksums.

use anyhow::Result;

use super::mover::{Options, guest_beside};
use super::site::Site;

const SCRUB: &str = "lunfs scrub $a";
const COPY: &str = "lunfs disk copy $a/disk $b/copy";
const HIDE_CHECKSUMS: &str = "rm -f $b/copy; mv $a/.lunfs/scrub $a/hidden";
const SHOW_CHECKSUMS: &str = "rm -f $b/copy; mv -T $a/hidden $a/.lunfs/scrub";

/// Prints the ratios.
pub fn run(Options { binary, mib, rounds }: &Options) -> Result<()> {
    let site = Site::new(binary, "bench-scrub", *mib)?;
    site.run(&format!("lunfs snapshot create $a/disk@s; {SCRUB}"))?;
    let dd = format!(
        "dd if=$(findmnt -no SOURCE $a) of=/dev/null bs=1M count={} iflag=direct status=none",
        site.bytes >> 20
    );
    let [scrub, dd] = site.times(*rounds, [["", SCRUB], ["", &dd]])?;
    let [plain, verified] =
        site.times(*rounds, [[HIDE_CHECKSUMS, COPY], [SHOW_CHECKSUMS, COPY]])?;
    let kept = guest_beside(&site, *rounds, SCRUB)?;
    println!("\na scrub of {} MiB has {:.2} of the speed of dd", site.bytes >> 20, dd / scrub);
    println!("a guest keeps {kept:.2} of its IOPS");
    println!("a copy that verifies has {:.2} of the speed of one that does not", plain / verified);
    site.end()
}
