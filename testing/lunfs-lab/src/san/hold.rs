//! Holds a write below the target of the array's guest, where no abort reaches it.
//!
//! ```text
//! target ─→ switch ─┬───────────────────→ /dev/vda
//!                   └─→ counter ─→ gate ─→ /dev/vda
//! ```
//!
//! dm-switch reroutes a region without a suspend, so later writes pass one that waits at the
//! suspended gate. The kernel counts a waiting write only in the device above the gate.
//!
//! dm-switch drops flushes, so no scenario on it may cut the power of the array.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context, Result, ensure};

use super::{Bed, LUN_IMAGE};

/// The device that the target exports.
pub const SWITCH: &str = "/dev/dm-2";

const REGION_SECTORS: u64 = 512;
/// Prints the number of writes that wait at the gate.
const WAITING: &str = "awk '{ print $2 }' /sys/block/dm-1/inflight";
/// Prints the number of writes that have passed it.
const PASSED: &str = "awk '{ print $5 }' /sys/block/dm-0/stat";

/// Creates the devices, with every region on the direct route. A kernel that then crashes ends its
/// guest, so that commands fail instead of hanging.
pub fn stack() -> String {
    format!(
        r#"echo 1 > /proc/sys/kernel/panic_on_oops
        sectors=$(cat /sys/block/vda/size)
        create() {{ dmsetup create $1 --noudevsync --table "0 $sectors $2"; }}
        create gate "linear /dev/vda 0"
        create counter "linear /dev/dm-0 0"
        create switch "switch 2 {REGION_SECTORS} 0 /dev/vda 0 /dev/dm-1 0"
        rest=$(printf %x $((sectors / {REGION_SECTORS} - 1)))
        dmsetup message switch 0 set_region_mappings 0:0 R1,$rest"#
    )
}

impl Bed {
    /// The offset on the LUN of the first aligned block that equals `block`.
    pub fn find_block(&self, block: &[u8]) -> Result<u64> {
        let (image, mut found) = (File::open(self.path(LUN_IMAGE))?, vec![0; block.len()]);
        let mut offsets = (0..image.metadata()?.len()).step_by(block.len());
        let offset =
            offsets.find(|at| image.read_exact_at(&mut found, *at).is_ok() && found == block);
        offset.context("the LUN does not have the block")
    }

    /// Holds the one write to `offset` that `send` causes. Later writes to it pass.
    pub fn hold_write<T>(&self, offset: u64, send: impl FnOnce() -> Result<T>) -> Result<T> {
        let (guest, region) = (self.array_guest()?, offset / 512 / REGION_SECTORS);
        let route = |to| format!("dmsetup message switch 0 set_region_mappings {region:x}:{to}");
        guest.check(&format!("dmsetup suspend --noudevsync --nolockfs gate; {}", route(1)))?;
        let sent = send()?;
        guest.check(&format!("until [ $({WAITING}) != 0 ]; do sleep 0.1; done; {}", route(0)))?;
        Ok(sent)
    }

    /// Returns when the held write has landed. Fails unless it has waited until now.
    pub fn release_write(&self) -> Result<()> {
        let counts = self.array_guest()?.check(&format!(
            "waiting=$({WAITING}); passed=$({PASSED})
            dmsetup resume --noudevsync gate
            until [ $({WAITING}) = 0 ]; do sleep 0.1; done
            echo $waiting waited, $(($({PASSED}) - passed)) landed"
        ))?;
        ensure!(counts.trim() == "1 waited, 1 landed", "no write was held: {}", counts.trim());
        Ok(())
    }
}
